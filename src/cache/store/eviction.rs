//! The store's heap memory, and the choice of keys to evict.
//!
//! The policy is S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023). A new
//! key enters a small FIFO queue, and moves to the main queue only if it is used before it reaches the end,
//! so a scan does not displace the working set. The main queue reinserts a key once for each use, up to three
//! times. A *ghost* table remembers the keys evicted from the small queue; such a key returns to the main
//! queue.
//!
//! A *sparse* store has too few records for a cold one to be among them. It uses one queue, as in CLOCK: a
//! new key is spared once, and sparing a key counts as much as evicting it, so that the node moves on to its
//! other partitions.
//!
//! Only the primary visits the queues. It and its backups [report](super::uses) the marks that have changed to each
//! other. On a backup, a key of the main queue stays in the small one, and moves when it reaches the end after a
//! takeover.
//!
//! Invariant: a slot ID is in at most one queue, and exactly then marked as [`QUEUED`]. The ID of a deleted
//! key stays queued until it reaches the end or is reused.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use super::Store;
use super::index::{Renumbering, SLOT_BYTES, SlotId};
use super::ledger::OVERHEAD;
use super::slot::Slot;
use crate::cache::term::Term;

/// The bytes of an allocation in addition to its contents: reference counts, and the allocator's header and
/// rounding.
const ALLOCATION_BYTES: u64 = 32;
/// The bytes of a bag's key: the bag, and the first node of its tree.
const BAG_BYTES: u64 = 1400;
/// The bytes of a record or tombstone in a bag, in addition to its allocation.
const IN_BAG_BYTES: u64 = 288;

/// The bits of a mark that count uses.
pub(super) const USES: u8 = 3;
const QUEUED: u8 = 4;
/// The key has not reached the end of a queue since it was put.
const FRESH: u8 = 8;
/// The key belongs to the main queue.
pub(super) const MAIN: u8 = 16;
/// The other owners have not been told the current `USES` and `MAIN`.
pub(super) const UNREPORTED: u8 = 32;
/// The most records of a sparse store.
const SPARSE_RECORDS: u64 = 32;

/// The use count and queue membership of a slot. Atomic only because reads take `&self`.
#[derive(Debug, Default)]
struct Mark(AtomicU8);

impl Mark {
    fn get(&self) -> u8 {
        self.0.load(Relaxed)
    }

    fn set(&self, mark: u8) {
        self.0.store(mark, Relaxed);
    }
}

impl Clone for Mark {
    fn clone(&self) -> Self {
        Self(self.get().into())
    }
}

/// The state of the eviction policy. See the [module documentation](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Policy {
    /// By slot ID.
    marks: Vec<Mark>,
    small: VecDeque<SlotId>,
    main: VecDeque<SlotId>,
    /// A direct-mapped table of key fingerprints.
    ghost: Vec<u16>,
    /// The victims of the last plan. They are queued again if their delete was not applied.
    planned: Vec<SlotId>,
    /// Holds [`UNREPORTED`] if any mark may.
    summary: Mark,
    /// The slot at which the search for unreported marks continues.
    report_hand: SlotId,
}

/// The fate of the key at the end of a queue.
enum Visit {
    Spared,
    Victim { id: SlotId, from_small: bool },
}

fn fingerprint(hash: u64) -> u16 {
    (hash >> 48) as u16 | 1
}

impl Policy {
    fn heap_bytes(&self) -> usize {
        let ids = self.small.capacity() + self.main.capacity() + self.planned.capacity();
        self.marks.capacity() + 2 * self.ghost.capacity() + ids * size_of::<SlotId>()
    }

    pub(super) fn mark(&self, id: SlotId) -> u8 {
        self.marks.get(id as usize).map_or(0, Mark::get)
    }

    pub(super) fn set_mark(&self, id: SlotId, mark: u8) {
        if let Some(held) = self.marks.get(id as usize) {
            held.set(mark);
        }
        if mark & UNREPORTED != 0 {
            self.summary.set(UNREPORTED);
        }
    }

    /// Passes each unreported mark to `report`, until that returns `false`. The next call continues there.
    pub(super) fn drain_unreported(&mut self, mut report: impl FnMut(SlotId, u8) -> bool) {
        if self.summary.get() == 0 {
            return;
        }
        let end = self.marks.len() as SlotId;
        let start = self.report_hand.min(end);
        for id in (start..end).chain(0..start) {
            let mark = self.mark(id);
            if mark & UNREPORTED != 0 {
                if !report(id, mark) {
                    self.report_hand = id;
                    return;
                }
                self.set_mark(id, mark & !UNREPORTED);
            }
        }
        self.summary.set(0);
    }

    /// Makes the mark of every key in use unreported.
    pub(super) fn repeat_reports(&self) {
        for (id, mark) in (0..).zip(&self.marks).filter(|(_, mark)| mark.get() & (USES | MAIN) != 0) {
            self.set_mark(id, mark.get() | UNREPORTED);
        }
    }

    fn ghost_of(&mut self, hash: u64) -> Option<&mut u16> {
        let place = (hash as usize).checked_rem(self.ghost.len())?;
        self.ghost.get_mut(place)
    }

    pub(super) fn record_use(&self, id: SlotId) {
        let mark = self.mark(id);
        if mark & USES < USES {
            self.set_mark(id, (mark + 1) | UNREPORTED);
        }
    }

    /// Records a put. Overwriting a queued key counts as a use, which every replica sees by itself.
    pub(super) fn record_put(&mut self, id: SlotId, hash: u64, is_new_slot: bool) {
        let mark = self.mark(id);
        if mark & QUEUED != 0 {
            // The mark of a reused ID is that of another key.
            return self.set_mark(
                id,
                if is_new_slot { QUEUED | FRESH } else { mark + u8::from(mark & USES < USES) },
            );
        }
        if self.marks.len() <= id as usize {
            self.marks.resize_with(id as usize + 1, Mark::default);
        }
        if self.ghost_of(hash).filter(|ghost| **ghost == fingerprint(hash)).map(std::mem::take).is_some() {
            self.set_mark(id, QUEUED | FRESH | MAIN | UNREPORTED);
            self.main.push_back(id);
        } else {
            self.set_mark(id, QUEUED | FRESH);
            self.small.push_back(id);
        }
    }

    pub(super) fn renumber(&mut self, renumbering: &Renumbering, slots: usize) {
        let old = std::mem::replace(&mut self.marks, vec![Mark::default(); slots]);
        for (mut id, mark) in (0..).zip(old) {
            if renumbering.apply(&mut id) {
                self.set_mark(id, mark.get());
            }
        }
        self.planned.retain_mut(|id| renumbering.apply(id));
        for queue in [&mut self.small, &mut self.main] {
            queue.retain_mut(|id| renumbering.apply(id));
            queue.shrink_to_fit();
        }
        if self.ghost.len() > 4 * slots {
            self.ghost = Vec::new();
        }
    }

    /// Dequeues the next key, and queues it again unless it is a victim.
    fn visit(&mut self, sparse: bool, has_records: impl Fn(SlotId) -> bool) -> Option<Visit> {
        if sparse {
            // With priority for the small queue, a new key would use up its chance before the older ones.
            self.main.append(&mut self.small);
        }
        loop {
            let from_small = self.small.len() * 9 > self.main.len();
            let id = if from_small { self.small.pop_front() } else { self.main.pop_front() }?;
            let mark = self.mark(id);
            self.set_mark(id, 0);
            if !has_records(id) {
                continue;
            }
            if from_small && mark & MAIN != 0 {
                self.set_mark(id, mark);
            } else if mark & USES > 0 {
                // A promoted key keeps its other uses, because a store that shrinks may visit it again at once.
                let uses = (mark & USES) - 1;
                self.set_mark(id, QUEUED | MAIN | UNREPORTED | uses);
            } else if sparse && mark & FRESH != 0 {
                self.set_mark(id, QUEUED);
            } else {
                return Some(Visit::Victim { id, from_small });
            }
            self.main.push_back(id);
            return Some(Visit::Spared);
        }
    }
}

impl Store {
    /// Estimates the heap memory of the records, tombstones and indexes, in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        let policy = self.policy.as_deref().map_or(0, Policy::heap_bytes);
        let indexes = self.slots.heap_bytes() + self.deadlines.heap_bytes() + policy;
        let bags = if self.table.is_set() { 0 } else { self.slots.len() as u64 * BAG_BYTES };
        self.entries_heap_bytes(self.ledger.records, self.ledger.bytes)
            + self.tombstone_heap_bytes()
            + self.purged_keys.as_ref().map_or(0, |keys| keys.heap_bytes())
            + self.spared.as_ref().map_or(0, |spared| spared.heap_bytes())
            + self.journal.as_ref().map_or(0, |journal| journal.heap_bytes())
            + bags
            + indexes as u64
    }

    /// Returns the part of [`Store::heap_bytes`] that the records would take by themselves.
    pub(crate) fn record_heap_bytes(&self) -> u64 {
        let records = self.ledger.records;
        let keys = records.min(self.slots.len() as u64);
        let per_key = SLOT_BYTES as u64 + if self.table.is_set() { 0 } else { BAG_BYTES };
        self.entries_heap_bytes(records, self.ledger.bytes) + keys * per_key
    }

    /// Returns the number of records to evict, so that [`Store::record_heap_bytes`] is about `floor`.
    pub(crate) fn records_above(&self, floor: u64) -> u64 {
        let bytes = self.record_heap_bytes();
        let each = bytes.checked_div(self.ledger.records).unwrap_or(0).max(1);
        bytes.saturating_sub(floor).div_ceil(each)
    }

    /// Returns the part of [`Store::heap_bytes`] that purging all tombstones certainly frees.
    pub(crate) fn tombstone_heap_bytes(&self) -> u64 {
        self.entries_heap_bytes(self.ledger.tombstones, self.ledger.tombstone_bytes)
            + self.purge_queue.heap_bytes() as u64
    }

    /// Converts the ledger's total for `count` entries to heap memory.
    fn entries_heap_bytes(&self, count: u64, accounted: u64) -> u64 {
        let each = ALLOCATION_BYTES + if self.table.is_set() { 0 } else { IN_BAG_BYTES };
        accounted.saturating_sub(count * OVERHEAD) + count * each
    }

    /// Returns the bytes that evicting a record frees on average, or `None` if there are no records.
    pub(crate) fn mean_record_bytes(&self) -> Option<u64> {
        self.entries_heap_bytes(self.ledger.records, self.ledger.bytes).checked_div(self.ledger.records)
    }

    /// Returns the number of records that applied writes have removed from this store.
    pub(crate) fn removals(&self) -> u64 {
        self.removals
    }

    /// Chooses keys whose records take at least `bytes`, or fewer if the store is sparse. The primary evicts
    /// them with an ordinary delete, so that all replicas stay equal.
    pub(crate) fn plan_eviction(&mut self, bytes: u64) -> Vec<Term> {
        let mut policy = self.policy.take().unwrap_or_else(|| self.start_policy());
        let has_records = |id| self.slots.at(id).is_some_and(|slot| slot.records().next().is_some());
        for id in std::mem::take(&mut policy.planned) {
            if has_records(id) && policy.mark(id) & QUEUED == 0 {
                policy.set_mark(id, QUEUED);
                policy.small.push_back(id);
            }
        }
        if policy.ghost.len() * 2 <= self.slots.len() {
            policy.ghost = vec![0; self.slots.len()];
        }
        let (mut keys, mut freed) = (Vec::new(), 0);
        let sparse = self.ledger.records <= SPARSE_RECORDS;
        let spared_bytes = self.mean_record_bytes().filter(|_| sparse).unwrap_or(0);
        while freed < bytes {
            let Some(visit) = policy.visit(sparse, has_records) else { break };
            let Visit::Victim { id, from_small } = visit else {
                freed += spared_bytes;
                continue;
            };
            let hash = self.slots.hash(self.slots.key(id));
            if let Some(ghost) = policy.ghost_of(hash).filter(|_| from_small) {
                *ghost = fingerprint(hash);
            }
            policy.planned.push(id);
            let slot = self.slots.at(id);
            keys.extend(slot.map(|slot| slot.decode_key(self.key_field)));
            for record in slot.into_iter().flat_map(Slot::records) {
                freed += self.entries_heap_bytes(1, record.encoded_len() as u64 + OVERHEAD);
            }
            freed += if self.table.is_set() { 0 } else { BAG_BYTES };
        }
        self.policy = Some(policy);
        keys
    }

    /// Starts tracking uses on a node without `max_memory`, which evicts on behalf of another owner.
    pub(super) fn start_policy(&self) -> Box<Policy> {
        let mut policy = Box::<Policy>::default();
        self.slots.iter_from(None).for_each(|(id, _)| policy.record_put(id, 0, true));
        policy
    }
}
