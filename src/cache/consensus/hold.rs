//! Delays the operations of a node that returns to its Raft group, until it knows of any restart of its partitions.
//!
//! A primary with all its owners serves without the group. While it is cut off from a majority of the voters, the group
//! can thus restart the partition beside it. So the returning node awaits a [lease](super::lease) from each peer that
//! connects, even an unknown one: the group may have replaced its members meanwhile. A peer grants none while its own
//! proposal to replace that primary may be decided, and the grant names the decisions that the node must apply first.
//!
//! The hold has a deadline, because a partition with all its owners must keep serving if the group stays out of reach.
//! A peer that knows of a restart has sent its [notice](super::restarts) by then.

use std::time::Duration;

use crate::types::{Peer, VecSet};

#[derive(Debug, Default)]
pub(crate) struct Hold {
    /// Until this time, each peer that connects is awaited.
    deadline: Duration,
    /// The peers that have connected, and have not granted a lease since.
    awaited: VecSet<Peer>,
    /// The highest Raft index in the grants that were awaited.
    needed_index: u64,
}

impl Hold {
    /// Returns true if the primaries of a node that has applied the log up to `applied_index` must not serve.
    pub(crate) fn is_active(&self, applied_index: u64, now: Duration) -> bool {
        now < self.deadline && (!self.awaited.is_empty() || applied_index < self.needed_index)
    }

    pub(crate) fn awaited(&self) -> impl Iterator<Item = &Peer> {
        self.awaited.iter()
    }

    /// Begins to await the peers that connect. An active hold keeps its deadline, so that links cannot prolong it.
    pub(crate) fn begin(&mut self, deadline: Duration, applied_index: u64, now: Duration) {
        if !self.is_active(applied_index, now) {
            *self = Self { deadline, ..Self::default() };
        }
    }

    pub(crate) fn handle_link_up(&mut self, peer: &Peer, now: Duration) {
        if now < self.deadline {
            self.awaited.insert(peer.clone());
        }
    }

    pub(crate) fn handle_grant(&mut self, by: &Peer, applied_index: u64) {
        if self.awaited.remove(by) {
            self.needed_index = self.needed_index.max(applied_index);
        }
    }

    /// Stops awaiting the peers that can no longer answer.
    pub(crate) fn retain(&mut self, may_answer: impl FnMut(&Peer) -> bool) {
        self.awaited.retain(may_answer);
    }
}
