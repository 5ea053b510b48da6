//! Enforces `max_memory` across the shards of a cache. The shards decide what to evict; see `node::memory`.
//!
//! A thread that finds the node above its limit after a step evicts, so eviction keeps pace with the writes. A
//! hand moves over the shards as in CLOCK, one lock at a time.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::{Effects, HostedCache, SHARDS, ShardCell};
use crate::cache::config::PARTITION_BYTES;
use crate::cache::node::CacheNode;
use crate::driver::Driver;

/// The maximum number of passes over the shards in one call. A partition with a single record evicts it after
/// 64.
const MAX_PASSES: usize = 64;

/// The eviction state of a cache on this node.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    /// The sum of the shards' demands, in bytes.
    demand: AtomicU64,
    /// The sum of the shards' held replicas.
    replicas: AtomicU64,
    /// The shard to visit next, modulo their number.
    hand: AtomicUsize,
    /// True while a thread evicts.
    running: AtomicBool,
}

impl HostedCache {
    /// Records a shard's demand after a step. The caller holds its lock.
    pub(super) fn publish_demand(&self, cell: &ShardCell, node: &CacheNode) {
        if self.config.max_memory.is_some() {
            let demand = node.memory_demand();
            let change = demand.wrapping_sub(cell.demand.swap(demand, Ordering::Relaxed));
            self.eviction.demand.fetch_add(change, Ordering::Relaxed);
            let replicas = node.held_replicas();
            let before = cell.replicas.load(Ordering::Relaxed);
            if replicas != before {
                cell.replicas.store(replicas, Ordering::Relaxed);
                self.eviction.replicas.fetch_add(replicas.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }

    /// Returns the fraction of the node's demand that exceeds `max_memory`, if any does.
    fn excess(&self) -> Option<f64> {
        let (max, demand) = (self.config.max_memory?, self.eviction.demand.load(Ordering::Relaxed));
        (demand > max).then(|| (demand - max) as f64 / demand as f64)
    }

    /// Returns the bytes of records that each replica may keep: 5/8 of an equal share of the memory beyond the fixed
    /// cost. The rest is for logs, tombstones and replies, so a node with all replicas at the floor is within its limit.
    fn floor(&self) -> u64 {
        let fixed = u64::from(self.config.partitions) * PARTITION_BYTES;
        let variable = self.config.max_memory.unwrap_or(0).saturating_sub(fixed);
        variable / 8 * 5 / self.eviction.replicas.load(Ordering::Relaxed).max(1)
    }

    /// Evicts until the node is within its limit, or has to wait for other nodes. The caller holds no lock.
    pub(super) fn enforce_max_memory(&self, driver: &Driver) {
        if self.excess().is_none() || self.eviction.running.swap(true, Ordering::Acquire) {
            return;
        }
        let (mut effects, mut idle, shards) = (Effects::default(), 0, usize::from(SHARDS));
        let floor = self.floor();
        for _ in 0..MAX_PASSES * shards {
            let Some(fraction) = self.excess().filter(|_| idle < shards) else { break };
            let Some(cell) = self.cells().nth(self.eviction.hand.fetch_add(1, Ordering::Relaxed) % shards)
            else {
                break;
            };
            let progress = self
                .step(driver, cell, &mut effects, |state| state.node.evict(fraction, floor, driver.now()));
            idle = if progress { 0 } else { idle + 1 };
        }
        // Still marked as running, because carrying out the effects calls this method again.
        effects.carry_out(driver, self);
        self.eviction.running.store(false, Ordering::Release);
    }
}
