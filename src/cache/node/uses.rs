//! Reports of the keys in use. A backup's tell the primary of the reads that it has served. The primary's let a backup
//! evict the right keys as soon as it takes over.
//!
//! Each owner sends the changes of its eviction marks at a fixed interval, and all marks to an owner that is new, has
//! reconnected or has received a snapshot. Reports are hints: they are not acknowledged, and a congested link drops
//! them. They share the lane of the log, so they follow the puts of their keys and precede a hand-over.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CacheNode, Message};
use crate::cache::partition::PartitionId;
use crate::cache::store::KeyUse;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The approximate size limit of a report, in bytes. Further marks follow in the next one.
const MAX_REPORT_BYTES: usize = 64 << 10;

/// A report between a primary and a backup. Even an empty one makes its receiver track uses. Needs the capability `CacheLoads`.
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
    informed: BTreeMap<usize, Vec<Peer>>,
    /// When the next reports are due; `None` while the shard tracks no uses or has no peer.
    pub(super) wake: Option<Duration>,
}

impl UseReports {
    pub(super) fn schedule(&mut self, now: Duration) {
        self.wake.get_or_insert(now.saturating_add(REPORT_INTERVAL));
    }

    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        self.informed.values_mut().for_each(|owners| owners.retain(|owner| owner != peer));
    }

    pub(super) fn forget_snapshot_receiver(&mut self, index: usize, peer: &Peer) {
        self.informed.entry(index).and_modify(|owners| owners.retain(|owner| owner != peer));
    }
}

impl CacheNode {
    /// Returns a primary's backups or a backup's primary, as far as they accept reports.
    fn report_receivers(&self, index: usize) -> Vec<Peer> {
        let config = self.replicas.get(index).and_then(|replica| replica.config());
        let Some(config) = config.filter(|config| config.owners.contains(&self.me)) else {
            return Vec::new();
        };
        let owners = config.owners.iter().filter(|owner| [*owner, &self.me].contains(&&config.epoch.primary));
        let accepts = |owner: &&Peer| {
            self.peers.is_up(owner) && self.peers.has(owner, Capability::CacheLoads) == Some(true)
        };
        owners.filter(|owner| **owner != self.me).filter(accepts).cloned().collect()
    }

    /// Reports without waiting for the interval if the owners have changed, because a hand-over may follow.
    pub(super) fn report_uses_to_new_owners(&mut self, index: usize) {
        let informed = self.uses.informed.get(&index).map_or(&[][..], Vec::as_slice);
        if self.uses.wake.is_some() && self.report_receivers(index) != informed {
            self.report_uses(index);
        }
    }

    fn report_uses(&mut self, index: usize) {
        let (receivers, partition) = (self.report_receivers(index), self.partition_at(index));
        let informed = self.uses.informed.insert(index, receivers.clone()).unwrap_or_default();
        let store = self.replicas.get_mut(index).and_then(|replica| replica.store_mut());
        let Some(store) = store.filter(|_| !receivers.is_empty()) else { return };
        let has_new_receiver = receivers.iter().any(|owner| !informed.contains(owner));
        if has_new_receiver {
            store.repeat_uses();
        }
        let keys = store.take_uses(self.config.chunk_bytes.min(MAX_REPORT_BYTES));
        for owner in receivers.into_iter().filter(|_| has_new_receiver || !keys.is_empty()) {
            self.send(owner, Lane::Bulk, Message::Uses(Uses { partition, keys: keys.clone() }));
        }
    }

    pub(super) fn handle_uses_timeout(&mut self, now: Duration) {
        if self.uses.wake.take_if(|wake| *wake <= now).is_some() && !self.members.up.is_empty() {
            (0..self.replicas.len()).for_each(|index| self.report_uses(index));
            self.uses.schedule(now);
        }
    }

    pub(super) fn handle_uses(&mut self, from: &Peer, report: &Uses, now: Duration) {
        let config = self.replica(report.partition).and_then(|replica| replica.config());
        let is_primary = config.is_some_and(|config| config.epoch.primary == self.me);
        let index = self.index_of(report.partition).filter(|_| self.peers.takes_part(from));
        if let Some(store) = index.and_then(|index| self.replicas.get_mut(index)?.store_mut()) {
            store.adopt_uses(&report.keys, is_primary);
            self.uses.schedule(now);
        }
    }
}
