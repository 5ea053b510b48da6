//! The expiry of records with a time to live.
//!
//! Every replica expires its records by its own clock, without a log entry. An expired record becomes a
//! tombstone with the record's own version. It therefore still overrides the older writes of its key, and neither
//! it nor a value that it replaced can return through a snapshot or a merge.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::index::{SlotId, Slots};
use super::ledger::Ledger;
use super::slot::Slot;
use crate::cache::term::{Deadline, Record};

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

    /// Returns the earliest deadline. A store is a set or a bag, so only one of the heaps is in use.
    pub(super) fn next(&self) -> Option<Duration> {
        earliest(&self.in_set).or_else(|| earliest(&self.in_bag))?.time()
    }

    /// Removes an entry of a set whose deadline has passed. The slot's record may have a later deadline by now.
    #[inline]
    pub(super) fn pop_due_in_set(&mut self, now: Duration) -> Option<SlotId> {
        pop_due(&mut self.in_set, now)
    }

    /// Removes an entry of a bag whose deadline has passed.
    #[inline]
    pub(super) fn pop_due_in_bag(&mut self, now: Duration) -> Option<Record> {
        pop_due(&mut self.in_bag, now)
    }

    /// Schedules the expiry of a set's record that has just been stored in the slot `id`.
    pub(super) fn push_in_set(&mut self, id: SlotId, deadline: Deadline) {
        // Grows by a quarter, because doubling would waste up to an entry per record.
        if self.in_set.len() == self.in_set.capacity() {
            self.in_set.reserve_exact(self.in_set.len() / 4 + 2);
        }
        self.in_set.push(Reverse((deadline, id)));
    }

    /// Puts back an entry that has just been removed, because a put has postponed its record's deadline.
    pub(super) fn renew_in_set(&mut self, id: SlotId, deadline: Deadline) {
        self.in_set.push(Reverse((deadline, id)));
    }

    /// Schedules the expiry of a record that has just been stored in a bag, if it has a deadline.
    pub(super) fn push_in_bag(&mut self, record: &Record) {
        if record.expiry() != Deadline::NEVER {
            let undecoded = Record::from_parts(record.encoded().clone(), Deadline::NEVER);
            self.in_bag.push(Reverse((record.expiry(), undecoded)));
        }
    }

    /// Drops the stale entries if there are many. At this threshold, that costs constant amortized time.
    #[inline]
    pub(super) fn limit_stale(&mut self, slots: &Slots, ledger: &Ledger) {
        let limit = (ledger.records() + ledger.tombstones()) * 3 / 2 + 16;
        if self.len() as u64 > limit {
            self.rebuild(slots);
        }
    }

    /// Rebuilds the entries from the slots.
    pub(super) fn rebuild(&mut self, slots: &Slots) {
        let had_entries = self.len() > 0;
        *self = Self::default();
        if !had_entries {
            return;
        }
        let mut in_set = Vec::new();
        for (id, slot) in slots.iter_from(None) {
            match slot {
                Slot::Live { deadline: Deadline::NEVER, .. } | Slot::Deleted { .. } => {}
                Slot::Live { deadline, .. } => in_set.push(Reverse((*deadline, id))),
                Slot::Bag(_) => {
                    for record in slot.records() {
                        self.push_in_bag(&record);
                    }
                }
            }
        }
        in_set.shrink_to_fit();
        self.in_set = in_set.into();
    }
}

fn earliest<T: Ord>(heap: &BinaryHeap<Reverse<(Deadline, T)>>) -> Option<Deadline> {
    let Reverse((deadline, _)) = heap.peek()?;
    Some(*deadline)
}

/// Removes the earliest entry if its deadline has passed.
fn pop_due<T: Ord>(heap: &mut BinaryHeap<Reverse<(Deadline, T)>>, now: Duration) -> Option<T> {
    if !earliest(heap)?.has_passed(now) {
        return None;
    }
    let Reverse((_, due)) = heap.pop()?;
    if heap.capacity() > 4 * heap.len() {
        heap.shrink_to_fit();
    }
    Some(due)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::CacheConfig;
    use crate::cache::store::{Store, Write};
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
            store.open_epoch(&Epoch::new(1, crate::tests::golden::peer("a")), None).unwrap();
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
