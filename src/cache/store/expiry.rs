//! The expiry of records with a time to live.
//!
//! Every replica expires its records by its own clock, without a log entry. An expired record becomes a
//! tombstone with the record's own version. It therefore still overrides the older writes of its key, and neither
//! it nor a value that it replaced can return through a snapshot or a merge.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use super::Store;
use super::index::SlotId;
use super::slot::Slot;
use crate::cache::term::{Deadline, Record, encoded_field};

/// The deadlines of a store's records, earliest first. An entry becomes stale if its record is replaced or
/// deleted, so the slot decides whether a record is due.
///
/// Invariant: a set's record with a deadline has an entry that is no later. A put that postpones the deadline
/// therefore adds none, and the entry is renewed when it is due.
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

    fn push_in_bag(&mut self, record: &Record) {
        if record.expiry() != Deadline::NEVER {
            self.in_bag.push(Reverse((
                record.expiry(),
                Record::from_parts(record.encoded().clone(), Deadline::NEVER),
            )));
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
                let key = Arc::<[u8]>::from(self.slots.key(id));
                let stamp = stamp.clone();
                self.note_change(&key);
                self.replace(id, Slot::Deleted { key, stamp, serial: self.purge_queue.next_serial() });
                self.queue_tombstone(id, None, now);
            } else if *deadline != Deadline::NEVER {
                self.deadlines.in_set.push(Reverse((*deadline, id)));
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

    /// Schedules the expiry of a set's record that has just been stored in the slot `id`.
    pub(super) fn schedule_in_set(&mut self, id: SlotId, deadline: Deadline) {
        let in_set = &mut self.deadlines.in_set;
        if in_set.len() == in_set.capacity() {
            in_set.reserve_exact(in_set.len() / 4 + 2);
        }
        in_set.push(Reverse((deadline, id)));
        self.drop_stale_deadlines();
    }

    /// Schedules the expiry of a record that has just been stored in a bag.
    pub(super) fn schedule_in_bag(&mut self, record: &Record) {
        self.deadlines.push_in_bag(record);
        self.drop_stale_deadlines();
    }

    fn drop_stale_deadlines(&mut self) {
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
        let mut in_set = Vec::new();
        for (id, slot) in self.slots.iter_from(None) {
            match slot {
                Slot::Live { deadline: Deadline::NEVER, .. } | Slot::Deleted { .. } => {}
                Slot::Live { deadline, .. } => in_set.push(Reverse((*deadline, id))),
                Slot::Bag(_) => slot.records().for_each(|record| self.deadlines.push_in_bag(&record)),
            }
        }
        in_set.shrink_to_fit();
        self.deadlines.in_set = in_set.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::CacheConfig;
    use crate::cache::store::Write;
    use crate::cache::version::Epoch;

    // Catches: an entry for each postponement; a postponed record that expires early or never.
    #[test]
    fn a_record_expires_at_the_deadline_of_its_last_put() {
        let at = Duration::from_secs;
        for (deadlines, entries) in [
            ([Some(1), Some(2), Some(3)], 1),
            ([Some(5), Some(4), Some(3)], 3),
            ([Some(1), None, Some(3)], 2),
        ] {
            let mut store = Store::new(&CacheConfig::default());
            store.open_epoch(&Epoch::new(1, crate::golden::peer("a")), None).unwrap();
            for deadline in deadlines {
                let put = Write::Put(crate::record!["k"].with_deadline(deadline.map(at)));
                store.apply(&put, &store.next_version().unwrap(), Duration::ZERO).unwrap();
            }
            assert_eq!(store.deadlines.len(), entries, "{deadlines:?}");
            let lens = [1, 2, 3].map(|second| {
                store.expire(at(second));
                store.len()
            });
            assert_eq!(lens, [1, 1, 0], "{deadlines:?}");
        }
    }
}
