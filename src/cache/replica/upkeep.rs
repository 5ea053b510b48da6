//! A replica's part in expiry and in the limits on memory and partition size. The shard decides when to expire
//! and to evict; see `node::expiry` and `node::memory`.

use std::time::Duration;

use super::split::has_outlasted;
use super::stream::Phase;
use super::{Context, Mutation, Replica, Role};
use crate::cache::config::PARTITION_BYTES;
use crate::cache::kind::CacheKind;
use crate::cache::store::{Store, TOMBSTONE_DIVISOR, TombstoneLifetime};
use crate::cache::term::Term;
use crate::cache::version::Version;

/// Under memory pressure, the log keeps writes that it has already sent only up to the store's size divided
/// by this. The results of calls keep the partition's share of `max_memory` divided by this.
const LOG_DIVISOR: u64 = 16;
/// A primary's log above this size is evicted on an acknowledgement, instead of at the next write.
const LARGE_LOG_BYTES: u64 = 32 << 10;
/// Tombstones may take the partition's size limit divided by this while a node that has been given up may still return.
/// [`TOMBSTONE_DIVISOR`] applies otherwise.
const GIVEN_UP_DIVISOR: u64 = 2;
/// In a full cache, the keys of purged deletes keep the partition's share of `max_memory` divided by this.
const PURGED_KEYS_DIVISOR: u64 = 32;

impl Replica {
    /// Estimates the heap memory of the data, the log, the calls' results and a partly received snapshot, in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        let own = self.store.heap_bytes() + self.log.heap_bytes() + self.call_results.heap_bytes();
        own + self.incoming_store().map_or(0, Store::heap_bytes)
    }

    /// Returns the part of a history's [`Replica::heap_bytes`] that no read can increase.
    pub(crate) fn ranked_heap_bytes(&self) -> u64 {
        self.store.ranked_heap_bytes() + self.incoming_store().map_or(0, Store::ranked_heap_bytes)
    }

    /// Returns the part of [`Replica::heap_bytes`] that a history's logs take, also in a partly received snapshot.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.store.log_bytes() + self.incoming_store().map_or(0, Store::log_bytes)
    }

    /// Returns the store that a snapshot is filling, if there is one.
    pub(crate) fn incoming_store(&self) -> Option<&Store> {
        match &self.role {
            Role::Following(following) => Some(&following.incoming.as_ref()?.store),
            Role::Idle | Role::Leading(_) => None,
        }
    }

    /// Removes the records whose deadline has passed.
    pub(crate) fn expire_records(&mut self, ctx: Context<'_>) {
        self.store.expire(ctx.now);
        self.plan_purge(ctx);
    }

    /// Chooses keys to evict, whose records take about `bytes`. The caller must delete them in its next write, which
    /// the store then treats as an eviction.
    pub(crate) fn plan_eviction(&mut self, bytes: u64) -> Vec<Term> {
        let keys = self.store.plan_eviction(bytes);
        if !keys.is_empty() {
            self.store.expect_eviction();
        }
        keys
    }

    /// Returns the data, for a change that is not replicated, such as to the use counts that guide eviction.
    pub(crate) fn store_mut(&mut self) -> &mut Store {
        &mut self.store
    }

    /// Returns the last write that all owners are known to have.
    fn all_have(&self, ctx: Context<'_>) -> Option<Version> {
        match &self.role {
            Role::Leading(_) => self.low_watermark(ctx).cloned(),
            Role::Following(following) if following.incoming.is_none() => following.all_have.clone(),
            Role::Following(_) | Role::Idle => None,
        }
    }

    /// Returns `true` if a node is missing, or has returned and may still offer its writes.
    fn may_merge(&self, ctx: Context<'_>) -> bool {
        self.rivals.expects_merge || !ctx.members.departed.missing.is_empty()
    }

    /// Returns how long tombstones are kept: the full `tombstone_ttl` while a merge may need them, and otherwise a
    /// shorter time if they take much space.
    pub(super) fn tombstone_lifetime(&self, ctx: Context<'_>) -> TombstoneLifetime {
        if ctx.rules.breaks(Mutation::TombstoneDroppedEarly) {
            TombstoneLifetime::fixed(Duration::ZERO)
        } else if self.may_merge(ctx) {
            TombstoneLifetime::fixed(ctx.config.tombstone_ttl)
        } else {
            TombstoneLifetime::without_merge(ctx.config)
        }
    }

    /// Purges tombstones before `tombstone_ttl` if they crowd the partition, or leave no room to grow by `growth`
    /// bytes.
    ///
    /// While a merge may be due, only a majority that has given the absent nodes up does so. Its deletes win the merge
    /// without their tombstones; those of a minority would be undone.
    pub(super) fn make_room(&mut self, growth: u64, ctx: Context<'_>) {
        let may_merge = self.may_merge(ctx);
        let divisor = if may_merge { GIVEN_UP_DIVISOR } else { TOMBSTONE_DIVISOR };
        let max = ctx.config.max_partition_bytes;
        let Some(budget) = self.store.exceeded_tombstone_budget(max, divisor, growth) else { return };
        if (!may_merge
            || (has_outlasted(ctx) && !self.is_contested())
            || ctx.rules.breaks(Mutation::NeededTombstonesPurged))
            && let Some(all_have) = self.all_have(ctx)
        {
            self.store.purge_down_to(budget, &all_have);
        }
    }

    /// Frees the memory that holds no record: the tombstones that all owners have, whatever their age, and
    /// most of the log. A contested primary or a minority keeps its users' deletes for the merge, as far as they fit.
    /// A history frees more, because it does not count that memory when it evicts.
    pub(crate) fn reclaim(&mut self, ctx: Context<'_>) {
        let sent = match &self.role {
            Role::Leading(leading) => {
                let open = leading.streams.values().filter(|stream| stream.phase == Phase::Open);
                open.map(|stream| stream.last_sent.as_ref().map_or(0, |sent| sent.seq)).min()
            }
            Role::Following(_) | Role::Idle => None,
        };
        if let Some(all_have) = self.all_have(ctx) {
            let contested = self.is_contested() || self.store.retention().spares_deletes();
            if contested {
                self.store.purge_evictions(&all_have);
            }
            if !contested || self.has_excess_tombstones(ctx) {
                self.store.purge(ctx.now, Duration::ZERO, &all_have, usize::MAX);
            }
            if self.store.retention().spares_deletes() && self.has_excess_tombstones(ctx) {
                self.store.purge_down_to(0, &all_have);
            }
            if let Some(share) = ctx.config.memory_per_partition() {
                let half = share.saturating_sub(PARTITION_BYTES) / 2;
                let unused = half.saturating_sub(self.store.record_heap_bytes());
                self.store.retention_mut().shrink_purged_keys(unused.max(share / PURGED_KEYS_DIVISOR));
            }
        }
        self.log.shrink(self.store.heap_bytes() / LOG_DIVISOR, sent.unwrap_or(u64::MAX));
        if let Some(share) = ctx.config.memory_per_partition() {
            self.call_results.shrink(share / LOG_DIVISOR);
        }
        if ctx.kind == CacheKind::Logs {
            self.store.shed();
            if let Some(through) = self.replicated_log(ctx) {
                self.log.shrink(0, through);
            }
        }
    }

    /// Evicts the writes that all followers have from a large log. A partition may stay idle after a bulk
    /// delete.
    pub(super) fn evict_large_log(&mut self, ctx: Context<'_>) {
        if self.log.heap_bytes() > LARGE_LOG_BYTES {
            self.evict_replicated(ctx);
        }
    }

    /// Evicts the writes that all followers have from a primary's log.
    pub(super) fn evict_replicated(&mut self, ctx: Context<'_>) {
        if let Role::Leading(leading) = &self.role
            && let Some(all_have) = self.stream_watermark(ctx).map(|all_have| all_have.seq)
        {
            let steady_epoch = leading.in_place.then_some(&leading.config.epoch);
            self.log.evict_through(all_have, steady_epoch, ctx.config.max_log_bytes);
        }
    }

    /// Returns the sequence number up to which no node needs the log, if evicting that far would free memory. An absent
    /// node that has been given up gets a snapshot when it returns.
    pub(super) fn unneeded_log(&self, ctx: Context<'_>) -> Option<u64> {
        let is_unneeded = |seq: &u64| {
            self.log.is_releasable(*seq)
                && ctx.members.departed.missing.is_subset(&ctx.members.departed.given_up)
        };
        self.replicated_log(ctx).filter(is_unneeded)
    }

    /// Returns the sequence number up to which all owners have the log, unless other nodes are about to become owners.
    fn replicated_log(&self, ctx: Context<'_>) -> Option<u64> {
        let all_have = match &self.role {
            Role::Leading(leading) if leading.in_place => self.stream_watermark(ctx),
            Role::Following(following) if following.incoming.is_none() => following.all_have.as_ref(),
            Role::Leading(_) | Role::Following(_) | Role::Idle => None,
        };
        all_have.map(|all_have| all_have.seq)
    }

    /// Sends the low watermark to the followers that lack it, so that they can purge in an idle partition.
    pub(crate) fn share_watermark(&mut self, ctx: Context<'_>) {
        self.probe_for_watermark(&self.low_watermark(ctx).cloned());
        self.advance_replication(ctx);
    }

    /// Returns true if unpurged tombstones take more than this partition's share of an eighth of
    /// `max_memory`.
    pub(super) fn has_excess_tombstones(&self, ctx: Context<'_>) -> bool {
        ctx.config.memory_per_partition().is_some_and(|share| self.store.tombstone_heap_bytes() > share / 8)
    }
}
