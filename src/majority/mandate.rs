//! Remembers that the scope has continued as a replaced minority, for the layers that accept no replacements.
//!
//! A cache or a service that is first opened on such a side knows none of the absent nodes, so its own vote would make
//! it the majority. The scope therefore stays provisional without a time limit, and its ballots tell new nodes so. That
//! ends with `accept_loss`, or when the former voters would be the majority again by the other rules. A cache that
//! has had all the replaced voters as members has counted them itself, and ignores the mandate.

use super::term::Term;
use super::{Shortfall, Voters};
use crate::types::{Peer, VecSet};

/// How the scope has got its voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mandate {
    /// By the vote, or from an operator.
    #[default]
    Voted,
    /// This node is joining, and still lacks its peers' ballots.
    Unknown,
    /// As a replaced minority. The numbers are those of the former voters.
    Assumed(Shortfall),
}

impl Mandate {
    #[cfg(feature = "cache")]
    pub(crate) fn shortfall(self) -> Option<Shortfall> {
        match self {
            Self::Assumed(shortfall) => Some(shortfall),
            Self::Voted | Self::Unknown => None,
        }
    }
}

/// The voters that this node counted before its side continued without a majority of them.
#[derive(Clone, Debug)]
pub(super) struct FormerVoters(pub(super) Voters);

impl FormerVoters {
    /// Returns `true` for each of them. A node that has joined later takes all given-up nodes for them.
    pub(super) fn may_include(&self, peer: &Peer) -> bool {
        self.0.term() == Term::ALONE || self.0.contains(peer)
    }

    /// Returns `None` if `view` has a majority of them, or if all the others have restarted or ended.
    pub(super) fn shortfall(
        &self,
        view: &VecSet<Peer>,
        has_ended: impl Fn(&Peer) -> bool,
    ) -> Option<Shortfall> {
        // A node that has joined later knows none of them, and waits for a peer's ballot.
        if self.0.term() == Term::ALONE {
            return Some(Shortfall::UNKNOWN_VOTERS);
        }
        if self.0.all().into_iter().all(|voter| view.contains(voter) || has_ended(voter)) {
            return None;
        }
        self.0.shortfall(|voter| view.contains(voter))
    }
}
