//! The part that a replica in write mode `Strong` takes in expiry and in the memory limit. The cache node decides when
//! to call these methods; see `node::expiry` and `node::memory`.

use std::time::Duration;

use super::{StrongContext, StrongReplica};
use crate::cache::store::Store;
use crate::cache::term::Term;

impl StrongReplica {
    /// Estimates the heap memory of the data and the log, in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.data.as_ref().map_or(0, |data| data.store.heap_bytes() + data.tail_bytes() as u64)
    }

    /// Removes the records whose deadline has passed.
    pub(crate) fn expire_records(&mut self, ctx: StrongContext<'_>) {
        let Some(data) = &mut self.data else { return };
        data.store.expire(ctx.base.now);
        data.plan_purge(ctx.base.config, ctx.base.now);
    }

    /// Chooses keys whose records take about `bytes`, for the primary to evict with an ordinary delete.
    pub(crate) fn plan_eviction(&mut self, bytes: u64) -> Vec<Term> {
        self.data.as_mut().map(|data| data.store.plan_eviction(bytes)).unwrap_or_default()
    }

    /// Returns the store, so that the caller can report or update the use counts that guide eviction.
    pub(crate) fn store_mut(&mut self) -> Option<&mut Store> {
        self.data.as_mut().map(|data| &mut data.store)
    }

    /// Purges all tombstones, whatever their age, to free memory. That is safe because every owner has logged each
    /// applied delete.
    pub(crate) fn reclaim(&mut self, ctx: StrongContext<'_>) {
        let Some(data) = self.data.as_mut().filter(|data| data.whole) else { return };
        if let Some(applied) = data.store.applied().cloned() {
            data.store.purge(ctx.base.now, Duration::ZERO, &applied, usize::MAX);
        }
    }
}
