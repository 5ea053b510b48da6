//! Enforces `max_memory` across the shards of a cache. The shards decide what to evict; see `node::memory`.
//!
//! A thread that has run a step evicts if it finds the node above its limit, so eviction keeps pace with the writes. A
//! hand moves over the shards as in CLOCK, one lock at a time.
//!
//! A shard's *demand* is the heap memory that it will need once its evictions in progress are complete. A history takes
//! its *surplus* and its empty heads in addition, as long as the node has the memory free.
//!
//! A history also has two *allowances* beyond `max_memory`. One raises the limit by the replicas that have just arrived
//! from other nodes. The other is for empty heads, so that a full history can keep all those with subscribers.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::{Effects, HostedCache, SHARDS, ShardCell, ShardState};
use crate::cache::config::{CacheConfig, PARTITION_BYTES};
use crate::cache::kind::CacheKind;
use crate::cache::legacy_log::eviction::Histogram;
use crate::cache::node::CacheNode;
use crate::driver::Driver;

/// The maximum number of passes over the shards in one call. Each pass asks a partition for at least 1/64 of its size,
/// so 64 passes add up to a whole record even if the partition has only one.
const MAX_PASSES: usize = 64;
/// The level of a history frees at least `max_memory` divided by this, which spreads the cost of ranking its records.
const BATCH_DIVISOR: u64 = 64;
/// The allowance for arrived replicas is `max_memory`, but at most this. The operator of a larger history may have left
/// no more room beside it.
const MAX_TRANSFER_ALLOWANCE: u64 = 256 << 20;
/// The allowance for empty heads is that one divided by this.
const EMPTY_HEADS_DIVISOR: u64 = 4;

/// The memory of a shard after its last step, or the sum over all shards.
#[derive(Debug, Default)]
pub(super) struct ShardDemand {
    /// [`CacheNode::memory_demand`].
    bytes: AtomicU64,
    /// [`CacheNode::held_replicas`].
    replicas: AtomicU64,
    // The fields of `CacheNode::history_usage`.
    surplus: AtomicU64,
    empty_heads: AtomicU64,
    credit: AtomicU64,
}

/// The eviction state of a cache on this node.
#[derive(Debug, Default)]
pub(super) struct Eviction {
    max_memory: Option<u64>,
    /// The bytes that the partitions need without any record.
    fixed_bytes: u64,
    sum: ShardDemand,
    /// The shard to visit next, modulo their number.
    hand: AtomicUsize,
    /// True while a thread evicts.
    running: AtomicBool,
}

/// Sets a shard's `part` of `sum`. The caller holds the shard's lock.
pub(super) fn update_sum(sum: &AtomicU64, part: &AtomicU64, value: u64) {
    let before = part.load(Ordering::Relaxed);
    if value != before {
        part.store(value, Ordering::Relaxed);
        // The sums wrap, so adding a wrapped difference also subtracts.
        sum.fetch_add(value.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Eviction {
    pub(super) fn new(config: &CacheConfig) -> Self {
        let fixed_bytes = u64::from(config.partitions) * PARTITION_BYTES;
        Self { max_memory: config.max_memory, fixed_bytes, ..Self::default() }
    }

    /// Records a shard's demand after a step. The caller holds the shard's lock.
    pub(super) fn record_demand(&self, shard: &ShardDemand, node: &CacheNode) {
        if self.max_memory.is_none() {
            return;
        }
        let usage = node.history_usage();
        update_sum(&self.sum.bytes, &shard.bytes, node.memory_demand());
        update_sum(&self.sum.replicas, &shard.replicas, node.held_replicas());
        update_sum(&self.sum.surplus, &shard.surplus, usage.surplus);
        update_sum(&self.sum.empty_heads, &shard.empty_heads, usage.empty_heads);
        update_sum(&self.sum.credit, &shard.credit, usage.credit);
    }

    pub(super) fn demand(&self) -> u64 {
        self.sum.bytes.load(Ordering::Relaxed)
    }

    fn transfer_allowance(&self) -> u64 {
        self.max_memory.unwrap_or(0).min(MAX_TRANSFER_ALLOWANCE)
    }

    /// Returns the limit of the node's demand, in bytes.
    fn limit(&self) -> Option<u64> {
        Some(self.max_memory? + self.sum.credit.load(Ordering::Relaxed).min(self.transfer_allowance()))
    }

    /// Returns the fraction of the node's demand that exceeds the limit, if any does.
    fn excess(&self) -> Option<f64> {
        let limit = self.limit()?;
        let demand = self.demand();
        if demand > limit { Some((demand - limit) as f64 / demand as f64) } else { None }
    }

    /// Returns `true` if the node has too little free memory for this many more `bytes`.
    fn lacks_room_for(&self, bytes: u64) -> bool {
        bytes > 0 && self.limit().is_some_and(|limit| self.demand() + bytes > limit)
    }

    /// Returns the bytes by which the empty heads exceed their reserves and their allowance.
    fn empty_head_bytes(&self) -> u64 {
        let allowance = self.transfer_allowance() / EMPTY_HEADS_DIVISOR;
        self.sum.empty_heads.load(Ordering::Relaxed).saturating_sub(allowance)
    }

    /// Returns `true` if the surplus and the empty heads need more than the free memory.
    fn has_excess_surplus(&self) -> bool {
        self.lacks_room_for(self.sum.surplus.load(Ordering::Relaxed) + self.empty_head_bytes())
    }

    /// Returns the memory beyond the fixed cost.
    fn variable_bytes(&self) -> u64 {
        self.max_memory.unwrap_or(0).saturating_sub(self.fixed_bytes)
    }

    /// Returns the bytes of records that each replica may keep: 5/8 of an equal share of the memory beyond the fixed
    /// cost. The rest is for logs, tombstones and replies, so a node whose replicas all keep this much is within its
    /// limit.
    fn protected_bytes(&self) -> u64 {
        self.variable_bytes() / 8 * 5 / self.sum.replicas.load(Ordering::Relaxed).max(1)
    }

    /// Evicts until the node is within its limit, or has to wait for other nodes. The caller holds no lock.
    pub(super) fn enforce(&self, driver: &Driver, hosted: &HostedCache) {
        let is_within_limit = self.excess().is_none() && !self.has_excess_surplus();
        if is_within_limit || self.running.swap(true, Ordering::Acquire) {
            return;
        }
        let mut effects = Effects::default();
        match hosted.kind {
            CacheKind::Records => self.shrink_replicas(driver, hosted, &mut effects),
            CacheKind::Logs => {
                self.free_surplus(driver, hosted, &mut effects);
                self.trim_logs(driver, hosted, &mut effects);
            }
        }
        // Still marked as running, because carrying out the effects calls this method again.
        effects.carry_out(driver, hosted);
        self.running.store(false, Ordering::Release);
    }

    fn shard_at_hand<'a>(&self, hosted: &'a HostedCache) -> Option<(u8, &'a ShardCell)> {
        hosted.cells().nth(self.hand.load(Ordering::Relaxed) % usize::from(SHARDS))
    }

    /// Evicts the records of a history down to a common level.
    fn trim_logs(&self, driver: &Driver, hosted: &HostedCache, effects: &mut Effects) {
        let Some(max) = self.max_memory else { return };
        // A transfer must not displace all records. Those of tiny groups need the other half for indexes and replies.
        let floor = self.variable_bytes() / 2;
        for _ in 0..MAX_PASSES {
            if self.excess().is_none() {
                return;
            }
            let mut histogram = Histogram::default();
            for cell in hosted.cells() {
                hosted.step(driver, cell, effects, |state| {
                    state.node.survey_logs(&mut histogram, driver.now())
                });
            }
            let excess = self.demand().saturating_sub(self.limit().unwrap_or(max));
            let Some(level) = histogram.level(excess.max(max / BATCH_DIVISOR), floor) else { return };
            let mut has_progressed = false;
            for _ in 0..SHARDS {
                if self.excess().is_none() {
                    return;
                }
                let Some(cell) = self.shard_at_hand(hosted) else { return };
                self.hand.fetch_add(1, Ordering::Relaxed);
                has_progressed |=
                    hosted.step(driver, cell, effects, |state| state.node.trim_logs(level, driver.now()));
            }
            if !has_progressed {
                return;
            }
        }
    }

    /// Frees the surplus of a history, and then its empty heads, until the rest fits in the free memory.
    fn free_surplus(&self, driver: &Driver, hosted: &HostedCache, effects: &mut Effects) {
        for cell in hosted.cells() {
            if !self.has_excess_surplus() {
                return;
            }
            hosted.step(driver, cell, effects, |state| state.node.free_surplus(driver.now()));
        }
        self.sweep(hosted, |cell| {
            let evict = |state: &mut ShardState| state.node.evict_empty_heads(driver.now());
            self.lacks_room_for(self.empty_head_bytes()).then(|| hosted.step(driver, cell, effects, evict))
        });
    }

    /// Shrinks all replicas by the same fraction, but none below the protected bytes.
    fn shrink_replicas(&self, driver: &Driver, hosted: &HostedCache, effects: &mut Effects) {
        let protected_bytes = self.protected_bytes();
        self.sweep(hosted, |cell| {
            let fraction = self.excess()?;
            let evict = |state: &mut ShardState| state.node.evict(fraction, protected_bytes, driver.now());
            Some(hosted.step(driver, cell, effects, evict))
        });
    }

    /// Visits one shard after another, until none makes progress. `visit` returns whether it has, or `None` if there is
    /// nothing left to do.
    fn sweep<'a>(&self, hosted: &'a HostedCache, mut visit: impl FnMut((u8, &'a ShardCell)) -> Option<bool>) {
        let shards = usize::from(SHARDS);
        // The number of consecutive shards that have made no progress.
        let mut idle = 0;
        for _ in 0..MAX_PASSES * shards {
            let Some(has_progressed) = self.shard_at_hand(hosted).and_then(&mut visit) else { break };
            self.hand.fetch_add(1, Ordering::Relaxed);
            idle = if has_progressed { 0 } else { idle + 1 };
            if idle >= shards {
                break;
            }
        }
    }
}
