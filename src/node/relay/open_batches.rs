//! The table of this node's open batches, with the sums that admission compares with its budgets.

use std::ops::Range;

use super::NewCast;
use super::flow::Load;
use super::open::OpenBatch;
use super::seq_map::SeqMap;

/// The open batches, by the number of their first broadcast.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OpenBatches {
    batches: SeqMap<OpenBatch>,
    load: Load,
    deferred_load: Load,
}

// Getters.
impl OpenBatches {
    pub(super) fn new() -> Self {
        Self { batches: SeqMap::new(), load: Load::default(), deferred_load: Load::default() }
    }

    /// The number of batches.
    pub(super) fn len(&self) -> usize {
        self.batches.len()
    }

    /// The sum of all batches.
    pub(super) fn load(&self) -> Load {
        self.load
    }

    /// The sum of the deferred batches.
    pub(super) fn deferred_load(&self) -> Load {
        self.deferred_load
    }

    /// The number of the oldest batch.
    #[inline]
    pub(super) fn first(&self) -> Option<u64> {
        self.batches.first()
    }

    /// The newest batch, with its number.
    #[inline]
    pub(super) fn last(&self) -> Option<(u64, &OpenBatch)> {
        self.batches.last()
    }

    #[inline]
    pub(super) fn get(&self, seq: u64) -> Option<&OpenBatch> {
        self.batches.get(seq)
    }

    /// The caller must not append to the batch or change its `deferred` flag, because the sums would not follow.
    #[inline]
    pub(super) fn get_mut(&mut self, seq: u64) -> Option<&mut OpenBatch> {
        self.batches.get_mut(seq)
    }

    /// Iterates from the oldest batch to the newest.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &OpenBatch)> {
        self.batches.iter()
    }

    /// Iterates over the batches whose first number is in `numbers`, oldest first.
    pub(super) fn range(&self, numbers: Range<u64>) -> impl Iterator<Item = (u64, &OpenBatch)> {
        self.batches.range(numbers)
    }
}

// Commands.
impl OpenBatches {
    #[inline(always)]
    pub(super) fn insert(&mut self, batch: OpenBatch) {
        let load = batch.load();
        self.load += load;
        if batch.deferred {
            self.deferred_load += load;
        }
        self.batches.insert(batch.cast.id.seq, batch);
    }

    /// Appends broadcast `seq` to batch `first` if that is unsealed and `accepts` returns `true` for it. Returns the
    /// batch and the load that the broadcast has added.
    #[inline]
    pub(super) fn append_if(
        &mut self,
        first: u64,
        seq: u64,
        broadcast: &NewCast,
        accepts: impl FnOnce(&OpenBatch) -> bool,
    ) -> Option<(&OpenBatch, Load)> {
        let batch = self.batches.get_mut(first)?;
        if !accepts(batch) {
            return None;
        }
        let load = batch.append(seq, broadcast)?;
        if batch.deferred {
            self.deferred_load += load;
        }
        self.load += load;
        Some((&*batch, load))
    }

    /// Seals deferred batch `seq` and ends its deferral. The caller must then send it.
    pub(super) fn end_deferral(&mut self, seq: u64) -> Option<&OpenBatch> {
        let batch = self.batches.get_mut(seq)?;
        batch.seal();
        batch.deferred = false;
        self.deferred_load -= batch.load();
        Some(&*batch)
    }

    /// Removes batch `seq`, which is not deferred. The caller passes the batch's `load`, to save a second lookup.
    #[inline]
    pub(super) fn close(&mut self, seq: u64, load: Load) {
        self.load -= load;
        self.batches.discard(seq);
    }

    /// Frees the memory of past bursts.
    pub(super) fn shrink(&mut self) {
        self.batches.shrink();
    }
}
