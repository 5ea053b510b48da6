//! Reports of the keys in use. A backup reports the reads that it has served to the primary. The primary reports to the
//! backups, so that a backup can evict the right keys as soon as it takes over.
//!
//! Each owner sends the changes of its eviction marks at a fixed interval, and all marks to an owner that is new, has
//! reconnected or has received a snapshot. Reports are hints: they are not acknowledged, and a congested link drops
//! them. They share the lane of the log, so they follow the puts of their keys and precede a hand-over.
//!
//! `store::eviction` describes the marks.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::any_replica::Replica;
use super::shared::Shared;
use super::tagged::Message;
use crate::cache::partition::PartitionId;
use crate::cache::store::KeyUse;
use crate::transport::Lane;
use crate::types::{Peer, VecMap};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The approximate size limit of a report, in bytes. Further marks follow in the next one.
const MAX_REPORT_BYTES: usize = 64 << 10;

/// A report between a primary and a backup. Even an empty one makes its receiver track uses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Uses {
    pub(crate) partition: PartitionId,
    pub(crate) keys: Vec<KeyUse>,
}

impl Uses {
    pub(super) const TAG: u8 = 82;
}

/// The reporting state of a shard.
#[derive(Debug, Default)]
pub(super) struct UseReports {
    /// By replica index, the owners that have been sent every report since they got their replica.
    informed: VecMap<usize, Vec<Peer>>,
    /// When the next reports are due; `None` while the shard tracks no uses or has no peer.
    wake: Option<Duration>,
}

impl UseReports {
    /// Starts the timer, unless it is running.
    pub(super) fn schedule(&mut self, now: Duration) {
        self.wake.get_or_insert(now.saturating_add(REPORT_INTERVAL));
    }

    /// Makes the next report to `peer` repeat all marks of every partition, because its link has lost messages.
    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        for owners in self.informed.values_mut() {
            owners.retain(|owner| owner != peer);
        }
    }

    /// Makes the next report to `peer` repeat all marks of the replica at `index`, because a snapshot has replaced its
    /// store.
    pub(super) fn forget_snapshot_receiver(&mut self, index: usize, peer: &Peer) {
        if let Some(owners) = self.informed.get_mut(&index) {
            owners.retain(|owner| owner != peer);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.wake
    }

    /// Reports without waiting for the interval if the owners have changed, because a hand-over may follow.
    pub(super) fn report_to_new_owners(&mut self, index: usize, shared: &mut Shared) {
        let informed = self.informed.get(&index).map_or(&[][..], Vec::as_slice);
        if self.wake.is_some() && receivers(index, shared) != informed {
            self.report(index, shared);
        }
    }

    /// Sends the changed marks of the replica at `index` to its receivers, or starts over with all marks if one of them
    /// is new.
    fn report(&mut self, index: usize, shared: &mut Shared) {
        let receivers = receivers(index, shared);
        let partition = shared.replicas.partition_at(index);
        let informed = self.informed.insert(index, receivers.clone()).unwrap_or_default();
        let Some(store) = shared.replicas.get_mut(index).and_then(Replica::store_mut) else { return };
        if receivers.is_empty() {
            return;
        }
        let has_new_receiver = receivers.iter().any(|owner| !informed.contains(owner));
        if has_new_receiver {
            store.repeat_uses();
        }
        let keys = store.take_uses(shared.settings.config.chunk_bytes.min(MAX_REPORT_BYTES));
        if has_new_receiver || !keys.is_empty() {
            for owner in receivers {
                shared.send(owner, Lane::Bulk, Message::Uses(Uses { partition, keys: keys.clone() }));
            }
        }
    }

    /// Sends the reports of all replicas if they are due. The timer stops while no peer is up.
    pub(super) fn handle_timeout(&mut self, now: Duration, shared: &mut Shared) {
        let is_due = self.wake.take_if(|wake| *wake <= now).is_some();
        if is_due && !shared.participants().up.is_empty() {
            for index in 0..shared.replicas.len() {
                self.report(index, shared);
            }
            self.schedule(now);
        }
    }

    /// Adopts the marks that a peer has reported, and starts this shard's own reports.
    pub(super) fn handle_report(&mut self, from: &Peer, report: &Uses, now: Duration, shared: &mut Shared) {
        if !shared.peers().takes_part(from) {
            return;
        }
        let Some(index) = shared.replicas.index_of(report.partition) else { return };
        let Some(replica) = shared.replicas.get_mut(index) else { return };
        let is_primary = replica.config().is_some_and(|config| config.epoch.primary == shared.settings.me);
        if let Some(store) = replica.store_mut() {
            store.adopt_uses(&report.keys, is_primary);
            self.schedule(now);
        }
    }
}

/// Returns a primary's backups or a backup's primary, as far as they are up.
fn receivers(index: usize, shared: &Shared) -> Vec<Peer> {
    let me = &shared.settings.me;
    let peers = shared.peers();
    let config = shared.replicas.get(index).and_then(Replica::config);
    let Some(config) = config.filter(|config| config.owners.contains(me)) else {
        return Vec::new();
    };
    let primary = &config.epoch.primary;
    let is_receiver = |owner: &&Peer| {
        let is_counterpart = *owner != me && (me == primary || *owner == primary);
        is_counterpart && peers.is_up(owner)
    };
    config.owners.iter().filter(is_receiver).cloned().collect()
}
