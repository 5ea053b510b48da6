//! The purging of tombstones, in the order of their arrival.
//!
//! A tombstone may be purged only once every owner has it (`all_have`). A merge needs tombstones to keep deleted
//! records from returning.

use std::collections::VecDeque;
use std::time::Duration;

use super::index::{Renumbering, SlotId, Slots};
use super::ledger::Ledger;
use super::slot::Slot;
use super::spared::Spared;
use super::stamp::Stamp;
use crate::cache::config::CacheConfig;
use crate::cache::term::Record;
use crate::cache::version::Version;

/// Identifies a tombstone in a bag.
#[derive(Clone, Debug)]
pub(super) struct BagTombstone {
    pub(super) version: Version,
    /// `None` if the tombstone covers the whole key.
    pub(super) record: Option<Record>,
}

/// The arrival time of an eviction's tombstone, whose age does not matter.
const EVICTED: u64 = u64::MAX;

/// Tombstones that all owners have may take at most a partition's size limit divided by this number.
pub(crate) const TOMBSTONE_DIVISOR: u64 = 8;

/// The bytes of tombstones that a cache keeps for `tombstone_ttl` although no owner needs them, over all partitions.
const ALLOWANCE_BYTES: u64 = 2 << 20;
/// Tombstones beyond that size are kept for `tombstone_ttl` divided by this.
const SURPLUS_TTL_DIVISOR: u32 = 20;

/// How long a store keeps the tombstones that all owners have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TombstoneLifetime {
    ttl: Duration,
    /// While the tombstones take more than `allowance_bytes`, `surplus_ttl` applies in place of `ttl`.
    allowance_bytes: u64,
    surplus_ttl: Duration,
}

impl TombstoneLifetime {
    /// Keeps every tombstone for `ttl`.
    pub(crate) fn fixed(ttl: Duration) -> Self {
        Self { ttl, allowance_bytes: u64::MAX, surplus_ttl: ttl }
    }

    /// The lifetime while no merge is due. A tombstone can then serve only a merge with a node that is not known yet.
    pub(crate) fn without_merge(config: &CacheConfig) -> Self {
        Self {
            ttl: config.tombstone_ttl,
            allowance_bytes: ALLOWANCE_BYTES / u64::from(config.partitions.max(1)),
            surplus_ttl: config.tombstone_ttl / SURPLUS_TTL_DIVISOR,
        }
    }

    /// Returns the lifetime in a store whose tombstones take `tombstone_bytes`.
    pub(super) fn ttl_at(self, tombstone_bytes: u64) -> Duration {
        if tombstone_bytes > self.allowance_bytes { self.surplus_ttl } else { self.ttl }
    }
}

/// An entry of the purge queue. It becomes stale if its tombstone is overwritten.
#[derive(Clone, Debug)]
pub(super) struct QueuedTombstone {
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

/// A tombstone that has been removed from its slot.
pub(super) struct PurgedTombstone {
    /// The version of the delete.
    pub(super) version: Version,
    /// The log position at which the tombstone had arrived.
    pub(super) arrived: Stamp,
}

impl QueuedTombstone {
    pub(super) fn slot(&self) -> SlotId {
        self.slot
    }

    fn is_eviction(&self) -> bool {
        self.since_nanos == EVICTED
    }

    /// Returns `true` if the slot still has this tombstone.
    fn is_held(&self, slots: &Slots) -> bool {
        match (slots.at(self.slot), self.in_bag.as_deref()) {
            (Some(Slot::Deleted { serial, .. }), _) => *serial == self.serial,
            (Some(Slot::Bag(bag)), Some(in_bag)) => {
                bag.tombstone(in_bag.record.as_ref()) == Some(&in_bag.version)
            }
            _ => false,
        }
    }

    /// Returns `true` if the tombstone has outlived `ttl`, and every owner has it.
    fn is_due(&self, now: Duration, ttl: Duration, all_have: &Version) -> bool {
        let age = now.saturating_sub(Duration::from_nanos(self.since_nanos));
        let is_old = self.is_eviction() || age >= ttl;
        is_old && self.arrived <= *all_have
    }

    /// Returns `true` if this replica, on the minority side of a split, must keep the tombstone until the merge.
    pub(super) fn is_spared_by(&self, spared: &Spared, slots: &Slots) -> bool {
        if self.is_eviction() {
            return false;
        }
        let record = self.in_bag.as_ref().and_then(|in_bag| in_bag.record.as_ref());
        match record {
            Some(record) => spared.covers(&self.arrived, record.encoded()),
            None => spared.covers(&self.arrived, slots.key(self.slot)),
        }
    }

    /// Removes the tombstone from its slot, which must still have it. A slot that becomes empty is removed too.
    pub(super) fn purge(self, slots: &mut Slots, ledger: &mut Ledger) -> Option<PurgedTombstone> {
        let (version, is_empty) = match (slots.at_mut(self.slot)?, self.in_bag) {
            (Slot::Bag(bag), Some(in_bag)) => {
                bag.purge(in_bag.record.as_ref(), ledger);
                (in_bag.version, bag.is_empty())
            }
            (slot, _) => {
                let version = slot.version()?;
                slot.discount(ledger);
                (version, true)
            }
        };
        if is_empty {
            slots.remove(self.slot);
        }
        Some(PurgedTombstone { version, arrived: self.arrived })
    }
}

/// An entry that [`PurgeQueue::pop_due`] has removed.
pub(super) enum Popped {
    /// Its tombstone had been overwritten.
    Stale,
    Due(QueuedTombstone),
}

/// The tombstones of a store in arrival order.
#[derive(Clone, Debug, Default)]
pub(super) struct PurgeQueue {
    queue: VecDeque<QueuedTombstone>,
    next_serial: u32,
    /// The sequence number of the latest write that evicts keys.
    eviction_seq: u64,
    /// The number of leading entries that [`PurgeQueue::pop_eviction`] has passed over, because they are no evictions.
    skipped: usize,
}

impl PurgeQueue {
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

    /// Returns `true` if [`PurgeQueue::pop_eviction`] has passed over tombstones of ordinary deletes.
    pub(super) fn has_skipped(&self) -> bool {
        self.skipped > 0
    }

    /// Marks the write with the sequence number `seq` as an eviction.
    pub(super) fn expect_eviction(&mut self, seq: u64) {
        self.eviction_seq = seq;
    }

    /// Adds a new tombstone, which has `arrived` at that log position.
    pub(super) fn push(&mut self, slot: SlotId, in_bag: Option<BagTombstone>, arrived: Stamp, now: Duration) {
        let since_nanos = if arrived.seq() == self.eviction_seq { EVICTED } else { nanos(now) };
        let in_bag = in_bag.map(Box::new);
        // Grows by a quarter, because doubling would waste up to an entry per tombstone.
        if self.queue.len() == self.queue.capacity() {
            self.queue.reserve_exact(self.queue.len() / 4 + 2);
        }
        self.queue.push_back(QueuedTombstone {
            since_nanos,
            arrived,
            slot,
            serial: self.next_serial,
            in_bag,
        });
        self.next_serial = self.next_serial.wrapping_add(1);
    }

    /// Puts a tombstone that is due back at the end, where it waits for another lifetime.
    pub(super) fn requeue(&mut self, queued: QueuedTombstone, now: Duration) {
        self.queue.push_back(QueuedTombstone { since_nanos: nanos(now), ..queued });
    }

    /// Drops the stale entries if there are many. A key that is repeatedly put and deleted leaves them. Compacting at
    /// twice the number of `tombstones` bounds the queue at constant amortized cost.
    pub(super) fn limit_stale(&mut self, slots: &Slots, tombstones: u64) {
        if self.queue.len() as u64 > 2 * tombstones + 16 {
            self.queue.retain(|queued| queued.is_held(slots));
            self.shrink();
        }
    }

    /// Removes the first entry if it is stale, or if its tombstone has outlived `ttl` and every owner has it.
    /// `all_have` is the last write that all owners have applied. Call [`PurgeQueue::shrink`] after the last removal.
    pub(super) fn pop_due(
        &mut self,
        slots: &Slots,
        now: Duration,
        ttl: Duration,
        all_have: &Version,
    ) -> Option<Popped> {
        let first = self.queue.front()?;
        if !first.is_held(slots) {
            self.queue.pop_front();
            return Some(Popped::Stale);
        }
        if !first.is_due(now, ttl, all_have) {
            return None;
        }
        self.queue.pop_front().map(Popped::Due)
    }

    /// Removes the oldest tombstone whatever its age, if every owner has it. Call [`PurgeQueue::shrink`] after the last
    /// removal.
    pub(super) fn pop_oldest(&mut self, slots: &Slots, all_have: &Version) -> Option<QueuedTombstone> {
        while !self.queue.front()?.is_held(slots) {
            self.queue.pop_front();
        }
        if self.queue.front()?.arrived > *all_have {
            return None;
        }
        self.queue.pop_front()
    }

    /// Removes the oldest tombstone of an eviction, if every owner has it.
    pub(super) fn pop_eviction(&mut self, slots: &Slots, all_have: &Version) -> Option<QueuedTombstone> {
        loop {
            let next = self.queue.get(self.skipped)?;
            if next.arrived > *all_have {
                return None;
            }
            if !next.is_eviction() {
                self.skipped += 1;
                continue;
            }
            let queued = self.queue.remove(self.skipped)?;
            if queued.is_held(slots) {
                return Some(queued);
            }
        }
    }

    /// Frees unused memory. Also resets `skipped`, so it must follow any removal of entries except by `pop_eviction`.
    pub(super) fn shrink(&mut self) {
        self.skipped = 0;
        if self.queue.capacity() > 4 * self.queue.len() {
            self.queue.shrink_to_fit();
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::Term;
    use crate::cache::store::{Store, Write};
    use crate::cache::version::Epoch;

    /// Returns the most tombstones in one of the default partitions, while it deletes two keys a second.
    fn most_tombstones(lifetime: fn(&CacheConfig) -> TombstoneLifetime) -> u64 {
        let config = CacheConfig::default();
        let mut store = Store::new(&config);
        store.open_epoch(&Epoch::new(1, crate::tests::golden::peer("a")), None).unwrap();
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
