//! Decides how long a store keeps each tombstone, and what it remembers of the purged ones.
//!
//! The [queue](super::purge) orders the tombstones by age. The minority side of a network split [spares](super::spared)
//! some beyond their lifetime. Every purge is [recorded](super::purged), so that a merge restores no deleted record.

use std::time::Duration;

use super::filter::KeyHash;
use super::index::Slots;
use super::ledger::Ledger;
use super::purge::{Popped, PurgeQueue, QueuedTombstone, TombstoneLifetime};
use super::purged::{PurgedCursor, PurgedDeletes, PurgedKeys};
use super::spared::Spared;
use super::stamp::Epochs;
use crate::cache::term::Record;
use crate::cache::version::Version;

/// The parts of a store that a purge changes.
pub(super) struct Contents<'a> {
    pub(super) slots: &'a mut Slots,
    pub(super) ledger: &'a mut Ledger,
    pub(super) epochs: &'a mut Epochs,
}

/// See the [module documentation](self).
#[derive(Clone, Debug, Default)]
pub(crate) struct Retention {
    queue: PurgeQueue,
    purged: PurgedDeletes,
    /// Selects the tombstones to keep beyond their lifetime, because the other side of a network split may still have
    /// the deleted records. `None` unless this node has been in the minority of a split that is not merged yet.
    spared: Option<Box<Spared>>,
}

// Construction and getters.
impl Retention {
    /// Starts from the version `through` which the sender of a snapshot may have purged tombstones.
    pub(super) fn purged_up_to(through: Option<Version>) -> Self {
        Self { purged: PurgedDeletes::up_to(through), ..Self::default() }
    }

    pub(super) fn queue(&self) -> &PurgeQueue {
        &self.queue
    }

    pub(super) fn purged(&self) -> &PurgedDeletes {
        &self.purged
    }

    /// Estimates the heap memory that is kept for a merge, in bytes. Purging tombstones does not free it.
    pub(super) fn merge_heap_bytes(&self) -> u64 {
        self.purged.heap_bytes() + self.spared.as_deref().map_or(0, Spared::heap_bytes)
    }

    /// Returns `true` if [`Self::purge_evictions`] has left tombstones of ordinary deletes in place, so that the
    /// memory limit cannot count on their space.
    pub(crate) fn has_skipped_deletes(&self) -> bool {
        self.queue.has_skipped()
    }

    /// Returns `true` while tombstones are kept for the merge after a split, as set by [`Self::spare_deletes`].
    pub(crate) fn spares_deletes(&self) -> bool {
        self.spared.is_some()
    }

    /// Returns `true` if every delete after `common`, the last write shared with another replica, still has its
    /// tombstone or has its key listed.
    pub(crate) fn knows_deletes_after(&self, common: Option<&Version>) -> bool {
        self.purged.knows_deletes_after(common)
    }

    /// Returns the next chunk of the remembered keys, for a snapshot.
    pub(crate) fn purged_keys(&self, cursor: &mut PurgedCursor) -> Option<PurgedKeys> {
        self.purged.chunk(cursor)
    }
}

// Inputs from the store's writes, and preparations for a merge.
impl Retention {
    /// Returns the queue, to which the store adds each new tombstone.
    pub(super) fn queue_mut(&mut self) -> &mut PurgeQueue {
        &mut self.queue
    }

    /// Must precede a write to `key`, or to one `record` of it. On the minority side of a network split, it notes that
    /// the write replaces state which the other side may have, so that a tombstone of the key is kept until the merge.
    #[inline]
    pub(super) fn note_overwrite(&mut self, slots: &Slots, key: &[u8], record: Option<&Record>) {
        if let Some(spared) = &mut self.spared
            && let Some(slot) = slots.find(key).and_then(|id| slots.at(id))
        {
            spared.note_overwrite(slot, key, record);
        }
    }

    /// Sets whether to keep, beyond their lifetime, the tombstones of the records that the other side of a split may
    /// still have. `applied` is the store's last write.
    pub(super) fn spare_deletes(&mut self, spares: bool, applied: Option<&Version>) {
        if !spares {
            self.spared = None;
        } else if self.spared.is_none() {
            self.spared = applied.map(|shared| Box::new(Spared::new(shared.clone())));
        }
    }

    /// Starts or continues to remember the keys of purged tombstones, so that a merge with a missing node does not
    /// restore their records. `absence` counts how often a node has gone missing; a store that had too many keys to
    /// remember starts again when it changes. `None` forgets the keys.
    pub(crate) fn remember_purges(&mut self, absence: Option<u64>) {
        match absence {
            Some(absence) => self.purged.remember_keys(absence),
            None => self.purged.forget_keys(),
        }
    }

    /// Limits the list of remembered keys, and each of their filters, to `max_bytes`. No snapshot may be in progress.
    pub(crate) fn shrink_purged_keys(&mut self, max_bytes: u64) {
        self.purged.shrink_to(max_bytes);
    }

    /// Remembers the keys that came with a snapshot.
    pub(super) fn inherit_purged_keys(&mut self, keys: PurgedKeys, epochs: &mut Epochs) {
        self.purged.inherit(keys, epochs);
    }
}

// Purges. `all_have` is the last write that all owners have applied, and no later tombstone is purged.
impl Retention {
    /// Purges the tombstones that have outlived `lifetime`, in arrival order, and returns their number. Removes at most
    /// `max` queue entries.
    pub(super) fn purge_older(
        &mut self,
        mut contents: Contents<'_>,
        now: Duration,
        lifetime: TombstoneLifetime,
        all_have: &Version,
        max: usize,
    ) -> usize {
        let mut purged = 0;
        let mut stale = 0;
        // Each entry is visited at most once, although the tombstones that are kept for a merge return to the queue.
        for _ in 0..self.queue.len() {
            if purged + stale >= max {
                break;
            }
            let ttl = lifetime.ttl_at(contents.ledger.tombstone_bytes());
            match self.queue.pop_due(contents.slots, now, ttl, all_have) {
                None => break,
                Some(Popped::Stale) => stale += 1,
                Some(Popped::Due(queued)) if self.is_spared(&queued, contents.slots) => {
                    self.queue.requeue(queued, now);
                }
                Some(Popped::Due(queued)) => {
                    self.purge_one(&mut contents, queued);
                    purged += 1;
                }
            }
        }
        self.queue.shrink();
        purged
    }

    /// Purges the oldest tombstones, whatever their age, until the rest fit in `budget` bytes. That includes the spared
    /// ones, whose deletes a merge then knows only by their remembered keys.
    pub(super) fn purge_down_to(&mut self, mut contents: Contents<'_>, budget: u64, all_have: &Version) {
        while contents.ledger.tombstone_bytes() > budget {
            let Some(queued) = self.queue.pop_oldest(contents.slots, all_have) else { break };
            self.purge_one(&mut contents, queued);
        }
        self.queue.shrink();
    }

    /// Purges the tombstones of the store's own evictions.
    pub(super) fn purge_evictions(&mut self, mut contents: Contents<'_>, all_have: &Version) {
        while let Some(queued) = self.queue.pop_eviction(contents.slots, all_have) {
            self.purge_one(&mut contents, queued);
        }
    }

    /// Returns `true` if the tombstone must outlive its lifetime, for the merge after a network split.
    fn is_spared(&self, queued: &QueuedTombstone, slots: &Slots) -> bool {
        self.spared.as_ref().is_some_and(|spared| queued.is_spared_by(spared, slots))
    }

    fn purge_one(&mut self, contents: &mut Contents<'_>, queued: QueuedTombstone) {
        // Hashed first, because the purge may remove the key's slot.
        let key = if self.purged.remembers_keys() {
            Some(KeyHash::of(contents.slots.key(queued.slot())))
        } else {
            None
        };
        let Some(tombstone) = queued.purge(contents.slots, contents.ledger) else { return };
        if let Some(key) = key {
            self.purged.record_key(key, &tombstone.version, contents.ledger.records(), contents.epochs);
        }
        self.purged.raise_to(tombstone.version);
        // A replica that has not reached `arrived` may lack the tombstone, even if the delete's own version is lower.
        self.purged.raise_to(tombstone.arrived.version());
    }
}
