//! The expiry of records with a time to live.
//!
//! Every replica expires its records by its own clock, without a log entry. An expired record becomes a
//! tombstone with the record's own version. It therefore still overrides the older writes of its key, and neither
//! it nor a value that it replaced can return through a snapshot or a merge.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::Store;
use super::index::SlotId;
use super::slot::Slot;
use crate::cache::term::{Deadline, Record, encoded_field};

/// The deadlines of a store's records, earliest first. An entry becomes stale if its record is replaced or
/// deleted, so the slot decides whether a record is due.
#[derive(Clone, Debug, Default)]
pub(super) struct Deadlines {
    in_set: BinaryHeap<Reverse<(Deadline, SlotId)>>,
    in_bag: BinaryHeap<Reverse<(Deadline, Record)>>,
}

impl Deadlines {
    fn len(&self) -> usize {
        self.in_set.len() + self.in_bag.len()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.in_set.capacity() * size_of::<(Deadline, SlotId)>()
            + self.in_bag.capacity() * size_of::<(Deadline, Record)>()
    }

    fn push(&mut self, id: SlotId, record: &Record, is_set: bool) {
        let deadline = record.expiry();
        if deadline == Deadline::NEVER {
            return;
        }
        if is_set {
            if self.in_set.len() == self.in_set.capacity() {
                self.in_set.reserve_exact(self.in_set.len() / 4 + 2);
            }
            self.in_set.push(Reverse((deadline, id)));
        } else {
            let record = Record::from_parts(record.encoded().clone(), Deadline::NEVER);
            self.in_bag.push(Reverse((deadline, record)));
        }
    }
}

/// Removes the earliest entry if its deadline has passed.
fn pop_due<T: Ord>(heap: &mut BinaryHeap<Reverse<(Deadline, T)>>, now: Duration) -> Option<T> {
    heap.peek().filter(|Reverse((deadline, _))| deadline.has_passed(now))?;
    let Reverse((_, due)) = heap.pop()?;
    if heap.capacity() > 4 * heap.len() {
        heap.shrink_to_fit();
    }
    Some(due)
}

impl Store {
    /// Returns the time at which to call [`Store::expire`]. No record expires earlier.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let in_set = self.deadlines.in_set.peek().map(|Reverse((deadline, _))| *deadline);
        in_set.or_else(|| self.deadlines.in_bag.peek().map(|Reverse((deadline, _))| *deadline))?.time()
    }

    /// Removes the records whose deadline is not after `now`.
    pub(crate) fn expire(&mut self, now: Duration) {
        while let Some(id) = pop_due(&mut self.deadlines.in_set, now) {
            let Some(Slot::Live { stamp, deadline, .. }) = self.slots.at(id) else { continue };
            if deadline.has_passed(now) {
                let (key, stamp) = (self.slots.key(id).into(), stamp.clone());
                self.replace(id, Slot::Deleted { key, stamp, serial: self.purge_queue.next_serial() });
                self.queue_tombstone(id, None, now);
            }
        }
        while let Some(record) = pop_due(&mut self.deadlines.in_bag, now) {
            let key = encoded_field(record.encoded(), self.key_field);
            let Some(id) = key.and_then(|key| self.slots.find(key)) else { continue };
            let Some(Slot::Bag(bag)) = self.slots.at_mut(id) else { continue };
            if let Some(version) = bag.expire(&record, now, self.table, &mut self.ledger) {
                self.queue_tombstone(id, Some((version, Some(record))), now);
            } else if bag.is_empty() {
                self.slots.remove(id);
            }
        }
        self.compact();
    }

    /// Schedules the expiry of a record that has just been stored in the slot `id`.
    pub(super) fn schedule(&mut self, id: SlotId, record: &Record) {
        self.deadlines.push(id, record, self.table.is_set());
        // Dropping the stale entries at this size costs constant amortized time.
        if self.deadlines.len() as u64 > (self.ledger.records + self.ledger.tombstones) * 3 / 2 + 16 {
            self.reschedule();
        }
    }

    /// Rebuilds the deadlines from the slots.
    pub(super) fn reschedule(&mut self) {
        if std::mem::take(&mut self.deadlines).len() == 0 {
            return;
        }
        for (id, slot) in self.slots.iter_from(None) {
            slot.records().for_each(|record| self.deadlines.push(id, &record, self.table.is_set()));
        }
    }
}
