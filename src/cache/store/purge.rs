//! The purging of tombstones, in the order of their arrival.

use std::collections::VecDeque;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::Store;
use super::index::{Renumbering, SlotId, Slots};
use super::slot::Slot;
use super::stamp::Stamp;
use crate::cache::config::CacheConfig;
use crate::cache::term::Record;
use crate::cache::version::Version;

/// A tombstone in a bag: its version, and its record unless it covers the whole key.
pub(super) type BagTombstone = (Version, Option<Record>);

/// The arrival time of an eviction's tombstone, whose age does not matter.
const EVICTED: u64 = u64::MAX;

/// Tombstones that no owner needs may take a partition's size limit divided by this.
pub(crate) const TOMBSTONE_DIVISOR: u64 = 8;

/// The bytes of tombstones that a cache keeps for `tombstone_ttl` although no owner needs them, over all partitions.
const SPARE_BYTES: u64 = 2 << 20;
/// Further ones are kept for `tombstone_ttl` divided by this.
const SURPLUS_TTL_DIVISOR: u32 = 20;

/// How long a store keeps the tombstones that all owners have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TombstoneLifetime {
    ttl: Duration,
    /// While the tombstones take more than `spare_bytes`, `surplus_ttl` applies in place of `ttl`.
    spare_bytes: u64,
    surplus_ttl: Duration,
}

impl TombstoneLifetime {
    /// Keeps every tombstone for `ttl`.
    pub(crate) fn fixed(ttl: Duration) -> Self {
        Self { ttl, spare_bytes: u64::MAX, surplus_ttl: ttl }
    }

    /// The lifetime while no merge is due. A tombstone can then serve only a merge with a node that is not known yet.
    pub(crate) fn without_merge(config: &CacheConfig) -> Self {
        Self {
            ttl: config.tombstone_ttl,
            spare_bytes: SPARE_BYTES / u64::from(config.partitions.max(1)),
            surplus_ttl: config.tombstone_ttl / SURPLUS_TTL_DIVISOR,
        }
    }

    fn ttl_at(self, tombstone_bytes: u64) -> Duration {
        if tombstone_bytes > self.spare_bytes { self.surplus_ttl } else { self.ttl }
    }
}

/// An entry of the purge queue. It becomes stale if its tombstone is overwritten.
#[derive(Clone, Debug)]
struct QueuedTombstone {
    /// The time at which this store received the tombstone, or [`EVICTED`].
    since_nanos: u64,
    /// The log position at which the tombstone arrived. Every owner that has applied it has the tombstone. It
    /// differs from the tombstone's version after a merge, a snapshot or an expiry.
    arrived: Stamp,
    slot: SlotId,
    /// Identifies a set's tombstone; see [`Slot::Deleted`].
    serial: u32,
    in_bag: Option<Box<BagTombstone>>,
}

impl QueuedTombstone {
    fn is_held(&self, slots: &Slots) -> bool {
        match (slots.at(self.slot), self.in_bag.as_deref()) {
            (Some(Slot::Deleted { serial, .. }), _) => *serial == self.serial,
            (Some(Slot::Bag(bag)), Some((version, record))) => {
                bag.tombstone(record.as_ref()) == Some(version)
            }
            _ => false,
        }
    }
}

/// The tombstones of a store in arrival order.
#[derive(Clone, Debug, Default)]
pub(super) struct PurgeQueue {
    queue: VecDeque<QueuedTombstone>,
    next_serial: u32,
    /// The sequence number of the latest write that evicts keys.
    eviction_seq: u64,
    /// A number of leading entries that are known to be no evictions.
    spared: usize,
}

impl PurgeQueue {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the serial number of the next queued tombstone.
    pub(super) fn next_serial(&self) -> u32 {
        self.next_serial
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.queue.capacity() * size_of::<QueuedTombstone>()
    }

    pub(super) fn renumber(&mut self, renumbering: &Renumbering) {
        self.queue.retain_mut(|queued| renumbering.apply(&mut queued.slot));
        self.shrink();
    }

    /// Must be called after entries other than evictions have been removed.
    fn shrink(&mut self) {
        self.spared = 0;
        if self.queue.capacity() > 4 * self.queue.len() {
            self.queue.shrink_to_fit();
        }
    }
}

impl Store {
    /// Adds a new tombstone to the purge queue.
    pub(super) fn queue_tombstone(&mut self, slot: SlotId, in_bag: Option<BagTombstone>, now: Duration) {
        let own = || self.slots.at(slot)?.version();
        let Some(arrived) = self.applied.clone().or_else(own) else { return };
        let evicted = arrived.seq == self.purge_queue.eviction_seq;
        let (arrived, in_bag) = (self.epochs.stamp(&arrived), in_bag.map(Box::new));
        let since_nanos = u64::try_from(now.as_nanos()).ok().filter(|_| !evicted).unwrap_or(EVICTED);
        let PurgeQueue { queue, next_serial, .. } = &mut self.purge_queue;
        if queue.len() == queue.capacity() {
            queue.reserve_exact(queue.len() / 4 + 2);
        }
        queue.push_back(QueuedTombstone { since_nanos, arrived, slot, serial: *next_serial, in_bag });
        *next_serial = next_serial.wrapping_add(1);
        // A key that is repeatedly put and deleted leaves stale queue entries. Compacting at twice the number
        // of tombstones bounds the queue at constant amortized cost.
        if queue.len() as u64 > 2 * self.ledger.tombstones + 16 {
            queue.retain(|queued| queued.is_held(&self.slots));
            self.purge_queue.shrink();
        }
    }

    /// Purges the tombstones that are at least `ttl` old and that every owner has, and returns their number.
    ///
    /// `all_have` is the last write that all owners have applied. Tombstones are visited in arrival order, up
    /// to the first that is not yet due. At most `max` queue entries are removed, which bounds the duration
    /// of a call.
    pub fn purge(&mut self, now: Duration, ttl: Duration, all_have: &Version, max: usize) -> usize {
        self.purge_older(now, TombstoneLifetime::fixed(ttl), all_have, max)
    }

    /// Like [`Store::purge`], with a lifetime that can depend on the size of the tombstones.
    pub(crate) fn purge_older(
        &mut self,
        now: Duration,
        lifetime: TombstoneLifetime,
        all_have: &Version,
        max: usize,
    ) -> usize {
        let (mut purged, mut removed) = (0, 0);
        for _ in 0..self.purge_queue.queue.len() {
            let Some(queued) = self.purge_queue.queue.front().filter(|_| removed < max) else { break };
            let held = queued.is_held(&self.slots);
            let since = Duration::from_nanos(queued.since_nanos);
            let ttl = lifetime.ttl_at(self.ledger.tombstone_bytes);
            let is_old = queued.since_nanos == EVICTED || now.saturating_sub(since) >= ttl;
            let due = is_old && queued.arrived <= *all_have;
            if held && !due {
                break;
            }
            let Some(queued) = self.purge_queue.queue.pop_front() else { break };
            if held && self.is_spared(&queued) {
                let since_nanos = u64::try_from(now.as_nanos()).unwrap_or(EVICTED);
                self.purge_queue.queue.push_back(QueuedTombstone { since_nanos, ..queued });
                continue;
            }
            removed += 1;
            if held {
                self.purge_one(queued);
                purged += 1;
            }
        }
        self.purge_queue.shrink();
        self.compact();
        purged
    }

    fn is_spared(&self, queued: &QueuedTombstone) -> bool {
        let Some(spared) = self.spared.as_ref().filter(|_| queued.since_nanos != EVICTED) else {
            return false;
        };
        let record = queued.in_bag.as_ref().and_then(|in_bag| in_bag.1.as_ref());
        spared.covers(&queued.arrived, record.map_or(self.slots.key(queued.slot), |record| record.encoded()))
    }

    /// Returns the bytes that tombstones may keep, if they take more. They get at most `max / divisor` of a partition
    /// of `max` bytes, and nothing that the records need after growing by `growth`.
    pub(crate) fn exceeded_tombstone_budget(&self, max: u64, divisor: u64, growth: u64) -> Option<u64> {
        let budget = max.saturating_sub(self.ledger.bytes.saturating_add(growth)).min(max / divisor);
        (self.ledger.tombstone_bytes > budget).then_some(budget)
    }

    /// Purges the oldest tombstones that every owner has, whatever their age, until the rest fit in `budget` bytes.
    pub(crate) fn purge_down_to(&mut self, budget: u64, all_have: &Version) {
        while self.ledger.tombstone_bytes > budget {
            let Some(queued) = self.purge_queue.queue.pop_front() else { break };
            if !queued.is_held(&self.slots) {
                continue;
            }
            if queued.arrived > *all_have {
                self.purge_queue.queue.push_front(queued);
                break;
            }
            self.purge_one(queued);
        }
        self.purge_queue.shrink();
        self.compact();
    }

    /// Marks the next write as an eviction.
    pub(crate) fn expect_eviction(&mut self) {
        self.purge_queue.eviction_seq = self.next_seq();
        // The readers that follow keys then read them all again, which protects those keys from later evictions.
        self.journal = None;
    }

    /// Purges the tombstones of this store's own evictions that every owner has, and spares all others.
    pub(crate) fn purge_evictions(&mut self, all_have: &Version) {
        loop {
            let PurgeQueue { queue, spared, .. } = &mut self.purge_queue;
            let Some(next) = queue.get(*spared).filter(|queued| queued.arrived <= *all_have) else { break };
            if next.since_nanos != EVICTED {
                *spared += 1;
            } else if let Some(queued) = queue.remove(*spared).filter(|queued| queued.is_held(&self.slots)) {
                self.purge_one(queued);
            }
        }
        self.compact();
    }

    /// Returns `true` if [`Store::purge_evictions`] has spared tombstones.
    pub(crate) fn spares_tombstones(&self) -> bool {
        self.purge_queue.spared > 0
    }

    fn purge_one(&mut self, queued: QueuedTombstone) {
        // Not the index's hash, whose seed changes when the store has been empty.
        let key_hash = self.remembers_purges().then(|| xxh3_64(self.slots.key(queued.slot)));
        let Some(slot) = self.slots.at_mut(queued.slot) else { return };
        let (version, is_empty) = match (slot, queued.in_bag.map(|in_bag| *in_bag)) {
            (Slot::Bag(bag), Some((version, record))) => {
                bag.purge(record.as_ref(), &mut self.ledger);
                (Some(version), bag.is_empty())
            }
            (slot, _) => {
                slot.discount(&mut self.ledger);
                (slot.version(), true)
            }
        };
        if is_empty {
            self.slots.remove(queued.slot);
        }
        key_hash
            .zip(version.as_ref())
            .into_iter()
            .for_each(|(hash, version)| self.record_purge(hash, version));
        // A replica that has not reached `arrived` may lack the tombstone, even if the delete's own version is
        // lower.
        self.purged_through = self.purged_through.take().max(version).max(Some(queued.arrived.version()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::Term;
    use crate::cache::store::Write;
    use crate::cache::version::Epoch;

    /// Returns the most tombstones in one of the default partitions, while it deletes two keys a second.
    fn most_tombstones(lifetime: fn(&CacheConfig) -> TombstoneLifetime) -> u64 {
        let config = CacheConfig::default();
        let mut store = Store::new(&config);
        store.open_epoch(&Epoch::new(1, crate::golden::peer("a")), None).unwrap();
        let mut most = 0;
        for second in 0..700 {
            let now = Duration::from_secs(second as u64);
            let version = store.next_version().unwrap();
            let keys = vec![Term::from(2 * second), Term::from(2 * second + 1)];
            store.apply(&Write::DeleteKeys(keys), &version, now).unwrap();
            most = most.max(store.tombstones());
            if second % 30 == 0 {
                store.purge_older(now, lifetime(&config), &version, usize::MAX);
            }
        }
        most
    }

    // Catches: 500 deletes a second over the default partitions that all stay for `tombstone_ttl`.
    #[test]
    fn surplus_tombstones_go_early_unless_a_merge_is_due() {
        assert!((60..=150).contains(&most_tombstones(TombstoneLifetime::without_merge)));
        assert!(most_tombstones(|config| TombstoneLifetime::fixed(config.tombstone_ttl)) >= 1_200);
    }
}
