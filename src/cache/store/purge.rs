//! The purging of tombstones, in the order of their arrival.

use std::collections::VecDeque;
use std::time::Duration;

use super::Store;
use super::index::{Renumbering, SlotId, Slots};
use super::slot::Slot;
use super::stamp::Stamp;
use crate::cache::term::Record;
use crate::cache::version::Version;

/// A tombstone in a bag: its version, and its record unless it covers the whole key.
pub(super) type BagTombstone = (Version, Option<Record>);

/// An entry of the purge queue. It becomes stale if its tombstone is overwritten.
#[derive(Clone, Debug)]
struct QueuedTombstone {
    /// The time at which this store received the tombstone.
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

    fn shrink(&mut self) {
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
        let (arrived, in_bag) = (self.epochs.stamp(&arrived), in_bag.map(Box::new));
        let since_nanos = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        let PurgeQueue { queue, next_serial } = &mut self.purge_queue;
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
    /// to the first that is not yet due. At most `max` queue entries are visited, which bounds the duration
    /// of a call.
    pub fn purge(&mut self, now: Duration, ttl: Duration, all_have: &Version, max: usize) -> usize {
        let mut purged = 0;
        for _ in 0..max {
            let Some(queued) = self.purge_queue.queue.front() else { break };
            let held = queued.is_held(&self.slots);
            let since = Duration::from_nanos(queued.since_nanos);
            let due = now.saturating_sub(since) >= ttl && queued.arrived <= *all_have;
            if held && !due {
                break;
            }
            let Some(queued) = self.purge_queue.queue.pop_front() else { break };
            if held {
                self.purge_one(queued);
                purged += 1;
            }
        }
        self.purge_queue.shrink();
        self.compact();
        purged
    }

    fn purge_one(&mut self, queued: QueuedTombstone) {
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
        // A replica that has not reached `arrived` may lack the tombstone, even if the delete's own version is
        // lower.
        self.purged_through = self.purged_through.take().max(version).max(Some(queued.arrived.version()));
    }
}
