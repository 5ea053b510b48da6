//! The choice of keys to evict.
//!
//! The policy is S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023). A new
//! key enters a small FIFO queue, and moves to the main queue only if it is used before it reaches the end,
//! so a scan does not displace the working set. The main queue reinserts a key once for each use, up to three
//! times. A *ghost* table remembers the keys evicted from the small queue; such a key returns to the main
//! queue.
//!
//! A *sparse* store has too few records for a cold one to be among them. It uses one queue, as in CLOCK: a
//! new key is skipped once, and skipping a key counts as much as evicting it, so that the node moves on to its
//! other partitions.
//!
//! Only the primary visits the queues. A key's *mark* holds its use count and its queue. The primary and its backups
//! report changed marks to each other, so that each knows the keys in use on any of them. On a backup, a key of the
//! main queue stays in the small one, and moves when it reaches the end after a takeover.
//!
//! Invariant: a slot ID is in at most one queue, and exactly then marked as [`QUEUED`]. The ID of a deleted
//! key stays queued until it reaches the end or is reused.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use super::heap::HeapCosts;
use super::index::{Renumbering, SlotId, Slots};
use super::ledger::Ledger;
use super::slot::Slot;
use crate::cache::term::Term;

/// A key with its use count in the two lowest bits. Bit 4 is set if the key is in the main queue.
pub(crate) type KeyUse = (Term, u8);

/// An upper bound on the wire size of a [`KeyUse`] in addition to its key, in bytes.
const USE_BYTES: usize = 5;

/// The bits of a mark that count uses.
const USES: u8 = 3;
/// The slot ID is in one of the queues.
const QUEUED: u8 = 4;
/// The key has not reached the end of a queue since it was put.
const FRESH: u8 = 8;
/// The key belongs to the main queue.
const MAIN: u8 = 16;
/// The other owners have not been told the current `USES` and `MAIN`.
const UNREPORTED: u8 = 32;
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
    /// A summary of all marks: zero only if none is [`UNREPORTED`], which saves the search for one.
    summary: Mark,
    /// The slot at which the search for unreported marks continues.
    report_hand: SlotId,
}

/// Whether a plan may choose a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evictable {
    Now,
    /// The key stays queued for a later plan.
    Later,
    /// The policy forgets the key, which the caller must evict by a rule of its own.
    Never,
}

/// The fate of the key at the end of a queue.
enum Visit {
    Skipped,
    Victim { id: SlotId, from_small: bool },
}

/// Returns the bytes that skipping a key counts for, if the store is sparse.
pub(super) fn skipped_bytes(ledger: &Ledger, costs: HeapCosts) -> Option<u64> {
    (ledger.records() <= SPARSE_RECORDS).then(|| costs.mean_record(ledger).unwrap_or(0))
}

fn fingerprint(hash: u64) -> u16 {
    (hash >> 48) as u16 | 1
}

// The marks and the queues.
impl Policy {
    /// Starts tracking the existing keys on a node without `max_memory`, which evicts on behalf of another owner.
    pub(super) fn tracking(slots: &Slots) -> Self {
        let mut policy = Self::default();
        for (id, _) in slots.iter_from(None) {
            policy.record_put(id, 0, true);
        }
        policy
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let ids = self.small.capacity() + self.main.capacity() + self.planned.capacity();
        self.marks.capacity() + 2 * self.ghost.capacity() + ids * size_of::<SlotId>()
    }

    fn mark(&self, id: SlotId) -> u8 {
        self.marks.get(id as usize).map_or(0, Mark::get)
    }

    fn set_mark(&self, id: SlotId, mark: u8) {
        if let Some(held) = self.marks.get(id as usize) {
            held.set(mark);
        }
        if mark & UNREPORTED != 0 {
            self.summary.set(UNREPORTED);
        }
    }

    /// Returns the cell of the ghost table for a key with this hash.
    fn ghost_of(&mut self, hash: u64) -> Option<&mut u16> {
        let place = (hash as usize).checked_rem(self.ghost.len())?;
        self.ghost.get_mut(place)
    }

    /// Removes a key from the ghost table. Returns `true` if it was there.
    fn take_ghost(&mut self, hash: u64) -> bool {
        match self.ghost_of(hash) {
            Some(ghost) if *ghost == fingerprint(hash) => {
                *ghost = 0;
                true
            }
            Some(_) | None => false,
        }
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
            if is_new_slot {
                // The ID has been reused, so its mark is that of another key.
                self.set_mark(id, QUEUED | FRESH);
            } else {
                let added_use = u8::from(mark & USES < USES);
                self.set_mark(id, mark + added_use);
            }
            return;
        }
        if self.marks.len() <= id as usize {
            self.marks.resize_with(id as usize + 1, Mark::default);
        }
        if self.take_ghost(hash) {
            self.set_mark(id, QUEUED | FRESH | MAIN | UNREPORTED);
            self.main.push_back(id);
        } else {
            self.set_mark(id, QUEUED | FRESH);
            self.small.push_back(id);
        }
    }

    /// Updates the slot IDs in the marks and the queues after a compaction that has left this many `slots`.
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
    fn visit(&mut self, sparse: bool, is_candidate: impl Fn(SlotId) -> bool) -> Option<Visit> {
        if sparse {
            // With priority for the small queue, a new key would use up its chance before the older ones.
            self.main.append(&mut self.small);
        }
        loop {
            // The small queue should hold a tenth of the keys.
            let from_small = self.small.len() * 9 > self.main.len();
            let id = if from_small { self.small.pop_front() } else { self.main.pop_front() }?;
            let mark = self.mark(id);
            self.set_mark(id, 0);
            if !is_candidate(id) {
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
            return Some(Visit::Skipped);
        }
    }

    /// Chooses keys whose records take at least `bytes` of heap memory, or fewer if the store is sparse.
    pub(super) fn plan(
        &mut self,
        bytes: u64,
        slots: &Slots,
        costs: HeapCosts,
        skipped_bytes: Option<u64>,
        evictable: impl Fn(SlotId) -> Evictable,
    ) -> Vec<Term> {
        let has_records = |id| slots.at(id).is_some_and(|slot| slot.records().next().is_some());
        // The victims of the last plan that still exist were not deleted.
        for id in std::mem::take(&mut self.planned) {
            if has_records(id) && self.mark(id) & QUEUED == 0 {
                self.set_mark(id, QUEUED);
                self.small.push_back(id);
            }
        }
        if self.ghost.len() * 2 <= slots.len() {
            self.ghost = vec![0; slots.len()];
        }
        let is_candidate = |id| has_records(id) && evictable(id) != Evictable::Never;
        let mut deferred = Vec::new();
        let mut keys = Vec::new();
        let mut freed = 0;
        while freed < bytes {
            let Some(visit) = self.visit(skipped_bytes.is_some(), is_candidate) else { break };
            let Visit::Victim { id, from_small } = visit else {
                freed += skipped_bytes.unwrap_or(0);
                continue;
            };
            if evictable(id) == Evictable::Later {
                self.set_mark(id, QUEUED);
                deferred.push(id);
                continue;
            }
            if from_small {
                let hash = slots.hash(slots.key(id));
                if let Some(ghost) = self.ghost_of(hash) {
                    *ghost = fingerprint(hash);
                }
            }
            self.planned.push(id);
            if let Some(slot) = slots.at(id) {
                keys.push(slots.decode_key(slot));
                freed += slot.records().map(|record| costs.record(&record)).sum::<u64>();
            }
            freed += costs.per_key();
        }
        self.small.extend(deferred);
        keys
    }
}

// The exchange of marks between replicas.
impl Policy {
    /// Returns the keys whose marks the other replicas have not been told, with those marks: about `max_bytes` of them,
    /// and at least one. The next call continues with the rest.
    pub(super) fn take_uses(&mut self, slots: &Slots, max_bytes: usize) -> Vec<KeyUse> {
        let mut uses = Vec::new();
        if self.summary.get() == 0 {
            return uses;
        }
        let mut bytes = 0;
        let end = self.marks.len() as SlotId;
        let start = self.report_hand.min(end);
        for id in (start..end).chain(0..start) {
            let mark = self.mark(id);
            if mark & UNREPORTED == 0 {
                continue;
            }
            if let Some(slot) = slots.at(id).filter(|slot| !matches!(slot, Slot::Deleted { .. })) {
                bytes += slots.key(id).len() + USE_BYTES;
                if bytes > max_bytes && !uses.is_empty() {
                    self.report_hand = id;
                    return uses;
                }
                uses.push((slots.decode_key(slot), mark & (USES | MAIN)));
            }
            self.set_mark(id, mark & !UNREPORTED);
        }
        self.summary.set(0);
        uses
    }

    /// Makes the mark of every key in use unreported, so that a new receiver of the reports learns all of them.
    pub(super) fn repeat_reports(&self) {
        for (id, mark) in (0..).zip(&self.marks) {
            if mark.get() & (USES | MAIN) != 0 {
                self.set_mark(id, mark.get() | UNREPORTED);
            }
        }
    }

    /// Adopts the mark that another replica has reported for a key.
    ///
    /// A primary only raises its marks, and reports a raised one to the backups. A backup also lowers its mark, unless
    /// it has uses to report. The backup's next read of the key then changes the mark again, and so is reported to the
    /// primary.
    pub(super) fn adopt_mark(&self, id: SlotId, theirs: u8, is_primary: bool) {
        let ours = self.mark(id);
        let most_uses = (ours & USES).max(theirs & USES);
        let raised = (ours & !USES) | most_uses | (theirs & MAIN);
        let mark = if is_primary && raised != ours {
            raised | UNREPORTED
        } else if !is_primary && ours & UNREPORTED == 0 {
            (ours & !(USES | MAIN)) | (theirs & (USES | MAIN))
        } else {
            raised
        };
        self.set_mark(id, mark);
    }
}
