//! The messages about absent nodes and voters. Never reorder variants or fields.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Voters;
use super::term::Term;
use crate::ring::key_hash;
use crate::types::{NodeId, Peer, VecSet};

/// One node's knowledge of former members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departures {
    /// Sent empty, and never read: the [`Ballot`] has the voters. The field stays because 0.2.0 decodes it.
    pub(crate) stable: Vec<NodeId>,
    pub(crate) absent: Vec<Peer>,
    pub(crate) ended: Vec<Peer>,
    pub(crate) given_up: Vec<Peer>,
}

/// One node's voters, and the successors that it accepts.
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
