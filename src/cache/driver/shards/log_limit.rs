//! Keeps a history's logs within their limit, across the shards. The shards decide what to evict; see `node::log_memory`.
//!
//! The *limit* is two thirds of `max_memory`. The last third is a reserve for the replicas of other nodes. It is in use
//! for ten minutes after a change of the ring, and while the node holds every partition. So the loss of one among three
//! full nodes evicts nothing.
//!
//! A thread that has run a step evicts if it finds the node above its limit, so eviction keeps pace with the writes. It
//! holds one lock at a time, and leaves what exceeds a bounded amount of work to the next step.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::memory::update_sum;
use super::{Effects, HostedCache, SHARDS};
use crate::cache::config::{CacheConfig, PARTITION_BYTES};
use crate::cache::logs::Level;
use crate::cache::node::{CacheNode, KEY_REFUSAL, LogUsage};
use crate::driver::Driver;

/// Keys may take the limit divided by this.
const KEYS_DIVISOR: u64 = 4;
/// Once the logs with at most one message take more than the limit divided by this, they alone are evicted. A flood of
/// new groups thus leaves the others three quarters of their messages, although an eviction trims more than it must.
const SMALL_LOGS_DIVISOR: u64 = 5;
/// An eviction frees at least the limit divided by this, which spreads the cost of finding the heaviest logs.
const BATCH_DIVISOR: u64 = 256;
/// The most bytes that one call evicts, and the most levels that it tries.
const MAX_BYTES: u64 = 1 << 20;
const MAX_PASSES: usize = 16;

/// The fields of a shard's [`LogUsage`] after its last step, or their sums over all shards.
#[derive(Debug, Default)]
pub(super) struct SharedUsage {
    demand: AtomicU64,
    outdated: AtomicU64,
    small: AtomicU64,
    keys: AtomicU64,
    /// The number of shards that allow the use of the reserve.
    reserve_users: AtomicU64,
}

#[derive(Debug, Default)]
pub(super) struct LogLimit {
    /// `None` unless the cache is a history.
    max_memory: Option<u64>,
    /// The bytes that the partitions need without any log.
    fixed_bytes: u64,
    sum: SharedUsage,
    /// The shard to visit next, modulo their number.
    hand: AtomicUsize,
    /// When the primaries may next be asked to refuse keys, in milliseconds since the scope's start.
    next_refusal_ms: AtomicU64,
    /// True while a thread evicts.
    running: AtomicBool,
}

// Getters.
impl LogLimit {
    pub(super) fn new(config: &CacheConfig) -> Self {
        let max_memory = config.max_memory.filter(|_| config.logs.has_own_storage);
        Self { max_memory, fixed_bytes: u64::from(config.partitions) * PARTITION_BYTES, ..Self::default() }
    }

    /// Returns the usage of all shards.
    fn usage(&self) -> LogUsage {
        let SharedUsage { demand, outdated, small, keys, .. } = &self.sum;
        let [demand, outdated, small, keys] =
            [demand, outdated, small, keys].map(|sum| sum.load(Ordering::Relaxed));
        LogUsage { demand, outdated, small, keys }
    }

    /// Returns the bytes that the logs may take now.
    fn limit(&self) -> u64 {
        let uses_reserve = self.sum.reserve_users.load(Ordering::Relaxed) > 0;
        if uses_reserve { self.capacity() } else { self.capacity() / 3 * 2 }
    }

    /// Returns the bytes of keys at which the node refuses new ones.
    fn key_quota(&self) -> u64 {
        self.limit() / KEYS_DIVISOR
    }

    fn capacity(&self) -> u64 {
        self.max_memory.unwrap_or(u64::MAX).saturating_sub(self.fixed_bytes)
    }

    /// Returns `true` if half of the limit or of the quota is in use. `record_bytes` is the memory of the logs that are
    /// kept as records.
    #[cfg(all(feature = "history", feature = "websocket"))]
    pub(super) fn is_half_full(&self, record_bytes: u64) -> bool {
        let usage = self.usage();
        usage.demand + record_bytes >= self.limit() / 2 || usage.keys >= self.key_quota() / 2
    }

    fn excess(&self) -> u64 {
        self.usage().demand.saturating_sub(self.limit())
    }

    fn lacks_space_for_outdated(&self) -> bool {
        let usage = self.usage();
        usage.outdated > 0 && usage.demand + usage.outdated > self.capacity()
    }
}

// Inputs.
impl LogLimit {
    /// Records a shard's usage after a step. The caller holds the shard's lock.
    #[inline]
    pub(super) fn record_usage(&self, shard: &SharedUsage, node: &CacheNode) {
        if self.max_memory.is_none() {
            return;
        }
        let usage = node.log_usage();
        update_sum(&self.sum.demand, &shard.demand, usage.demand);
        update_sum(&self.sum.outdated, &shard.outdated, usage.outdated);
        update_sum(&self.sum.small, &shard.small, usage.small);
        update_sum(&self.sum.keys, &shard.keys, usage.keys);
        update_sum(&self.sum.reserve_users, &shard.reserve_users, node.may_use_reserve().into());
    }

    /// Works towards the limit and the quota. The caller holds no lock.
    #[inline]
    pub(super) fn enforce(&self, driver: &Driver, hosted: &HostedCache) {
        if self.max_memory.is_some() {
            self.relieve(driver, hosted);
        }
    }

    fn relieve(&self, driver: &Driver, hosted: &HostedCache) {
        let is_full = || self.excess() > 0 || self.lacks_space_for_outdated();
        let now_ms = || driver.now().as_millis() as u64;
        let has_many_keys =
            self.usage().keys >= self.key_quota() && now_ms() >= self.next_refusal_ms.load(Ordering::Relaxed);
        if !(is_full() || has_many_keys) || self.running.swap(true, Ordering::Acquire) {
            return;
        }
        if has_many_keys {
            self.next_refusal_ms.store(now_ms() + KEY_REFUSAL.as_millis() as u64 / 2, Ordering::Relaxed);
        }
        let mut effects = Effects::default();
        for cell in hosted.cells() {
            hosted.step(driver, cell, &mut effects, |state| {
                if has_many_keys {
                    state.node.refuse_log_keys(driver.now());
                }
                if is_full() {
                    state.node.reclaim_logs(self.lacks_space_for_outdated(), driver.now());
                }
            });
        }
        if self.excess() > 0 {
            self.evict(driver, hosted, &mut effects);
        }
        // Still marked as running, because carrying out the effects calls this method again.
        effects.carry_out(driver, hosted);
        self.running.store(false, Ordering::Release);
    }

    /// Evicts from the logs that have at least three quarters of the highest weight, again and again.
    fn evict(&self, driver: &Driver, hosted: &HostedCache, effects: &mut Effects) {
        let mut left = self.excess().max(self.limit() / BATCH_DIVISOR).min(MAX_BYTES);
        for _ in 0..MAX_PASSES {
            let is_only_small = self.usage().small > self.limit() / SMALL_LOGS_DIVISOR;
            let tops = hosted.inspect_all(|node| node.top_log_weight(is_only_small, driver.now()));
            let Some(top) = tops.into_iter().flatten().max() else { return };
            let level = Level { is_only_small, min_weight: top - top.abs() / 4 };
            let before = left;
            for _ in 0..SHARDS {
                let hand = self.hand.fetch_add(1, Ordering::Relaxed) % usize::from(SHARDS);
                let Some(cell) = hosted.cells().nth(hand) else { return };
                let freed = hosted
                    .step(driver, cell, effects, |state| state.node.evict_logs(level, left, driver.now()));
                left = left.saturating_sub(freed);
                if left == 0 {
                    return;
                }
            }
            if left == before {
                return;
            }
        }
    }
}
