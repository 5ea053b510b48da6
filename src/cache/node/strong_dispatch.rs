//! Passes a shard's inputs to the [parts that only a `Strong` cache has](super::strong), and their results on to the
//! replicas. In any other cache, each method does nothing.
//!
//! `strong_disabled.rs` takes this file's place in a build without the feature `consensus`.

use std::time::Duration;

use super::calls::Calls;
use super::message::CacheMessage;
use super::shared::Shared;
use super::strong::{GroupMessage, LossMessage, Step, StrongMessage};
use super::uses::UseReports;
use crate::cache::consensus::CopyMessage;
use crate::cache::replica::StrongEffect;
use crate::types::Peer;

/// A shard, borrowed for one input at the time `now`.
pub(super) struct StrongDispatch<'a> {
    shared: &'a mut Shared,
    now: Duration,
}

// The inputs that every build has.
impl<'a> StrongDispatch<'a> {
    #[inline]
    pub(super) fn new(shared: &'a mut Shared, now: Duration) -> Self {
        Self { shared, now }
    }

    /// Applies the shard's rules, after a mutation test has changed them.
    #[cfg(feature = "testing")]
    pub(super) fn handle_rules(self) {
        if let Some((strong, shard)) = self.shared.strong_mut() {
            strong.set_rules(shard.settings.rules);
        }
    }

    pub(super) fn handle_link_up(self, peer: &Peer) {
        if let Some((strong, shard)) = self.shared.strong_mut() {
            strong.handle_link_up(peer, self.now, &shard);
        }
    }

    pub(super) fn handle_peer_up(self, peer: &Peer) {
        if let Some((strong, _)) = self.shared.strong_mut() {
            strong.handle_peer_up(peer, self.now);
        }
    }

    pub(super) fn handle_peer_down(self, peer: &Peer) {
        if let Some((strong, _)) = self.shared.strong_mut() {
            strong.handle_peer_down(peer, self.now);
        }
    }

    pub(super) fn handle_members(self) {
        if let Some((strong, shard)) = self.shared.strong_mut() {
            strong.handle_members(self.now, &shard);
        }
    }

    pub(super) fn handle_timeout(self) {
        if let Some((strong, mut shard)) = self.shared.strong_mut() {
            strong.handle_timeout(self.now, &mut shard);
        }
    }

    /// Executes one effect of the consensus group. Returns `false` if there was none.
    #[inline]
    pub(super) fn step(self) -> bool {
        self.shared.replicas.strong().is_some() && self.step_group()
    }

    fn step_group(self) -> bool {
        let Self { shared, now } = self;
        let Some((strong, mut shard)) = shared.strong_mut() else { return false };
        match strong.step(now, &mut shard) {
            Step::Idle => return false,
            Step::Handled => {}
            Step::GroupReplaced => {
                shared.with_each_replica(now, |replica, context| replica.handle_new_group(context));
            }
            Step::Decided(partition) => {
                if let Some(index) = shared.replicas.index_of(partition) {
                    shared.with_replica(index, now, |replica, context| replica.handle_decided(context));
                }
                if let Some((strong, _)) = shared.strong_mut() {
                    strong.renew_leases(now);
                }
            }
        }
        true
    }
}

// The messages and effects that exist only with the feature `consensus`.
impl StrongDispatch<'_> {
    /// Passes a message of the current session to the consensus group, the leases or the partition's replica.
    pub(super) fn handle_message(self, from: &Peer, message: StrongMessage, calls: &mut Calls) {
        let Self { shared, now } = self;
        let Some((strong, mut shard)) = shared.strong_mut() else { return };
        match message {
            StrongMessage::Consensus(message) => strong.handle_consensus(from, message, now, &shard),
            StrongMessage::Ask { asked } => strong.handle_ask(from, asked, now, &mut shard),
            StrongMessage::Grant { asked, heard } => {
                strong.handle_grant(from, asked, heard, now, &mut shard);
                // The lease may unblock waiting reads.
                calls.retry_all();
            }
            StrongMessage::Copy { partition, message } => {
                if let Some(index) = shared.replicas.index_of(partition) {
                    shared.with_replica(index, now, |replica, context| {
                        replica.handle_strong_message(from, message, context)
                    });
                }
            }
        }
    }

    /// Handles a message about the replacement of the group or of owners. Returns `true` if it may have caused effects.
    pub(super) fn handle_group_message(self, from: &Peer, message: GroupMessage) -> bool {
        match message {
            GroupMessage::Inheritance(mut configs) => {
                configs.retain(|(partition, _)| self.shared.replicas.index_of(*partition).is_some());
                if let Some((strong, _)) = self.shared.strong_mut() {
                    strong.handle_inheritance(configs);
                }
                false
            }
            GroupMessage::Defunct(notice) => {
                if self.shared.peers().opening_of(from).is_none() {
                    return false;
                }
                let Some((strong, _)) = self.shared.strong_mut() else { return false };
                strong.handle_defunct(from, *notice, self.now);
                true
            }
            GroupMessage::Loss(loss) => {
                let is_current = self.shared.peers().session_up(from) == Some(loss.session);
                if is_current {
                    self.handle_loss(from, loss.message);
                }
                is_current
            }
        }
    }

    fn handle_loss(self, from: &Peer, message: LossMessage) {
        let Self { shared, now } = self;
        let Some((strong, shard)) = shared.strong_mut() else { return };
        match message {
            LossMessage::StalledGroup(group) => {
                if strong.handle_stalled_group(&group) {
                    shared.with_each_replica(now, |replica, context| {
                        replica.handle_stalled_member(from, context)
                    });
                }
            }
            LossMessage::Restarted(group, partition, config) => {
                if strong.handle_restart(from, &group, partition, &config, now, &shard)
                    && let Some(index) = shared.replicas.index_of(partition)
                {
                    shared
                        .with_replica(index, now, |replica, context| replica.handle_restart(config, context));
                }
            }
            LossMessage::Search(partition, message) => {
                if let Some(index) = shared.replicas.index_of(partition) {
                    shared.with_replica(index, now, |replica, context| {
                        replica.handle_search(from, message, context)
                    });
                }
            }
        }
    }

    /// Executes an effect of the replica at `index`.
    pub(super) fn execute(self, index: usize, effect: StrongEffect, uses: &mut UseReports) {
        let Self { shared, now } = self;
        let partition = shared.replicas.partition_at(index);
        match effect {
            StrongEffect::Send { to, lane, message } => {
                if matches!(message, CopyMessage::Piece { last: true, .. }) {
                    uses.forget_snapshot_receiver(index, &to);
                }
                if let Some(session) = shared.peers().session_up(&to) {
                    let message = StrongMessage::Copy { partition, message };
                    shared.send(to, lane, CacheMessage::Strong { session, message });
                }
            }
            StrongEffect::SendSearch { to, message } => {
                if let Some((_, mut shard)) = shared.strong_mut() {
                    shard.send_loss(to, LossMessage::Search(partition, message));
                }
            }
            StrongEffect::Propose(change) => {
                if let Some((strong, _)) = shared.strong_mut() {
                    strong.propose(change, now);
                }
            }
            StrongEffect::Withdraw(change) => {
                if let Some((strong, _)) = shared.strong_mut() {
                    strong.withdraw(&change);
                }
            }
        }
    }
}
