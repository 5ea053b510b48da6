//! The messages about absent nodes and voters. Never reorder variants or fields.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Voters;
use super::term::Term;
use crate::ring::key_hash;
use crate::types::{NodeId, Peer, VecSet};
use crate::wire::capabilities::{Capabilities, Capability};

/// One node's knowledge of former members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departures {
    /// The names of the voters, for a peer that reads no [`Ballot`]. Empty unless a peer is absent or given up.
    pub(crate) stable: Vec<NodeId>,
    pub(crate) absent: Vec<Peer>,
    pub(crate) ended: Vec<Peer>,
    /// A peer that is also listed as absent is only *nominated*: the sender has accepted voters without it.
    pub(crate) given_up: Vec<Peer>,
}

/// One node's voters, and the successors that it accepts. Needs the capability `VoterTerms`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ballot {
    pub(super) voters: Voters,
    pub(super) vote: Vote,
    /// If the sender's side has made itself the majority without a vote: for how much longer the former majority's
    /// writes win if it returns. Otherwise zero.
    pub(super) provisional_for: Duration,
}

/// The voters that a node accepts as the next ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Vote {
    /// No peer is absent. The node accepts as voters any members on which it agrees with its peers, without sending a
    /// new ballot.
    AnyAgreed,
    /// The node accepts only the sets that its ballot lists, and no drop.
    OnlyListed,
    /// The node accepts this drop of the missing voters.
    For(Proposal),
}

/// A proposal to make the members the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Proposal {
    pub(super) term: Term,
    /// The hash of the members.
    pub(super) members: u64,
}

impl Proposal {
    pub(super) fn new(members: &VecSet<Peer>, term: Term) -> Self {
        Self { term, members: key_hash(&postcard::to_allocvec(members).unwrap_or_default()) }
    }
}

/// The part that a peer's release takes in changing the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Voting {
    /// Its capabilities have not arrived.
    Unknown,
    /// Releases up to 0.1.1 send no vote, so a drop does not wait for them.
    Silent,
    /// Release 0.1.2 nominates the absent voters in its [`Departures`].
    Nominations,
    Ballots,
}

impl Voting {
    pub(crate) fn of(capabilities: Option<Capabilities>) -> Self {
        match capabilities {
            None => Self::Unknown,
            Some(theirs) if theirs.has(Capability::VoterTerms) => Self::Ballots,
            Some(theirs) if theirs.has(Capability::CacheSplits) => Self::Nominations,
            Some(_) => Self::Silent,
        }
    }

    /// Returns `true` for a release that reads no [`Ballot`].
    pub(super) fn is_older(self) -> bool {
        matches!(self, Self::Silent | Self::Nominations)
    }
}
