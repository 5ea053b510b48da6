//! A cache's counters on this node.

use std::sync::atomic::{AtomicUsize, Ordering};

use serde::Serialize;

use crate::cache::operation::Command;
use crate::cache::{Applied, CacheError};
use crate::driver::stats::Count;

/// The number of stripes for the counters that every local read updates.
const STRIPES: usize = 16;

/// One stripe of the lookup counters, on its own cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Lookups {
    hits: Count,
    misses: Count,
}

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident),* $(,)?) => {
        #[derive(Debug, Default)]
        pub(crate) struct Stats {
            $(pub(crate) $name: Count,)*
            lookups: [Lookups; STRIPES],
        }

        /// A cache's counters on this node since it was opened. All fields except `pending` and
        /// `memory_bytes` are monotonic.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
        #[non_exhaustive]
        pub struct CacheStats {
            $($(#[doc = $doc])+ pub $name: u64,)*
            /// Lookups by key on this node that found a record.
            pub hits: u64,
            /// Lookups by key on this node that found none.
            pub misses: u64,
            /// The subset of `reads` that the local replica answered without waiting.
            pub reads_at_once: u64,
            /// Operations currently waiting for a result.
            pub pending: u64,
            /// Keys that this node's primaries evicted because an owner was at its `max_memory`. A history counts each
            /// time that it chooses a group.
            pub evictions: u64,
            /// Messages of a history that this node's primaries have evicted.
            pub messages_evicted: u64,
            /// The sum of the ages that those messages had, in milliseconds. Divide its growth by theirs to learn how
            /// long a full history keeps its messages.
            pub evicted_age_ms: u64,
            /// Records that expired in this node's replicas.
            pub expirations: u64,
            /// The estimated heap memory of the cache on this node, which `max_memory` limits.
            pub memory_bytes: u64,
        }

        impl Stats {
            /// Returns a snapshot of the counters. It omits the reads answered without waiting, which the
            /// shards count.
            pub(crate) fn read(&self, pending: usize) -> CacheStats {
                CacheStats {
                    $($name: self.$name.get(),)*
                    hits: self.lookups.iter().map(|stripe| stripe.hits.get()).sum(),
                    misses: self.lookups.iter().map(|stripe| stripe.misses.get()).sum(),
                    pending: pending as u64,
                    ..CacheStats::default()
                }
            }
        }
    };
}

counters! {
    /// Reads started on this node. A read of several partitions counts once per partition.
    reads,
    /// Writes started on this node. A batch counts once per partition. The reads of a history count here
    /// too, because they are confirmed like writes.
    writes,
    /// Operations that failed without being applied.
    failed,
    /// Operations that failed and may or may not have been applied.
    unknown,
    /// Operations rejected with [`CacheError::Busy`].
    busy,
    /// Frames received for this cache.
    frames_in,
    /// Frames for this cache that could not be decoded.
    frames_ignored,
    /// Unknown or malformed messages that were skipped while the rest of their frame was handled. Messages
    /// that directly follow one for the same shard are skipped with it and are not counted.
    messages_skipped,
    /// Writes discarded by a merge after a network partition, counted on the node that is primary.
    conflicts,
    /// Times that a partition continued on this node without a quorum of its owners. See
    /// [`CacheEvent::DataLoss`](crate::cache::CacheEvent::DataLoss).
    data_losses,
    /// Messages of a history that this node has appended again after a network split.
    messages_reappended,
    /// Messages of a history that this node could not append again after a network split: they were trimmed,
    /// expired or evicted first. Some may never have been acknowledged.
    messages_lost,
    /// Loads on this node whose result `get_or_load` returned without storing it: the key was invalidated
    /// meanwhile, the record did not fit, or the partition was unavailable.
    loads_uncached,
    /// Events dropped because a reader or callback was too slow.
    events_missed,
    /// Panics caught in callbacks.
    panics,
}

impl Stats {
    pub(crate) fn record_start(&self, operation: &Command) {
        match operation {
            Command::Read(_) => self.reads.add(1),
            Command::Write(_) => self.writes.add(1),
        }
    }

    /// Counts a hit or a miss in the calling thread's stripe, so that threads rarely share a cache line.
    pub(crate) fn record_lookup(&self, found: bool) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES);
        if let Some(stripe) = self.lookups.get(STRIPE.with(|stripe| *stripe)) {
            if found { stripe.hits.add(1) } else { stripe.misses.add(1) }
        }
    }

    /// Counts a failed operation by whether it may have been applied. A success counts nothing.
    pub(crate) fn record_result<T>(&self, result: &Result<T, CacheError>) {
        let Err(error) = result else { return };
        if *error == CacheError::Busy {
            self.busy.add(1);
        }
        match error.applied() {
            Applied::Unknown => self.unknown.add(1),
            Applied::No => self.failed.add(1),
            // The operation was applied, and only its count is unknown.
            Applied::Yes => {}
        }
    }
}
