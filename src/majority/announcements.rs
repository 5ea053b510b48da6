//! Decides which peers must be sent this node's departures and ballot again.

use super::message::Vote;
use super::term::Term;
use super::{Audience, Voters};
use crate::types::{Peer, VecSet};

/// The state whose changes all peers are told of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) term: Term,
    pub(super) vote: Vote,
    /// True while the scope is a replaced minority.
    pub(super) is_replaced: bool,
    pub(super) absent: VecSet<Peer>,
    /// The voters, or `None` while the vote is `AnyAgreed`, when a change of the voters needs no message.
    pub(super) voters: Option<Voters>,
}

/// The state that the peers were last told, and the peers that need to be told again.
#[derive(Clone, Debug)]
pub(super) struct Announcements {
    told: Summary,
    /// The peers that have stopped being absent with the last change of `told`.
    recently_gone: VecSet<Peer>,
    /// The peers that wait for a node which is gone.
    uninformed: VecSet<Peer>,
}

impl Announcements {
    pub(super) fn new() -> Self {
        Self {
            told: Summary {
                term: Term::ALONE,
                vote: Vote::OnlyListed,
                is_replaced: false,
                absent: VecSet::new(),
                voters: None,
            },
            recently_gone: VecSet::new(),
            uninformed: VecSet::new(),
        }
    }

    /// Returns `true` if `peer` was absent until the last announcement, so that other nodes may still wait for it.
    pub(super) fn is_recently_gone(&self, peer: &Peer) -> bool {
        self.recently_gone.contains(peer)
    }

    /// Notes that `peer` still waits for a node that this node knows to be gone, so that `peer` is sent the message
    /// again.
    pub(super) fn add_uninformed(&mut self, peer: &Peer) {
        self.uninformed.insert(peer.clone());
    }

    /// Returns the peers that must be told of `current`, and counts them as told.
    pub(super) fn take_audience(&mut self, current: Summary) -> Option<Audience> {
        let uninformed = std::mem::take(&mut self.uninformed);
        if current != self.told {
            self.recently_gone = self.told.absent.difference(&current.absent).cloned().collect();
            self.told = current;
            return Some(Audience::All);
        }
        if uninformed.is_empty() { None } else { Some(Audience::Only(uninformed)) }
    }
}
