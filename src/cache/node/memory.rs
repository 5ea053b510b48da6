//! A shard's part in keeping its node within `max_memory`.
//!
//! The driver adds up [`memory_demand`](super::CacheNode::memory_demand) over all shards. While the sum exceeds the
//! limit, it calls [`evict`](super::CacheNode::evict) on one shard after another. Each partition then gives up the same
//! fraction of its size, so partitions that receive more data keep more. A history instead surveys all shards, and
//! trims them to one [level](eviction), so that the same order of eviction holds for the whole node.
//!
//! * **Only a primary evicts**, by an ordinary delete, so replicas stay equal. A backup asks its primary.
//! * **A backup names the size to keep**, not the amount to evict. Its replica lags, so an amount would add to the
//!   evictions that are on their way to it.
//! * **No replica shrinks below a floor**, a part of its equal share of the limit. While some partitions cannot evict,
//!   as during a transfer or a takeover, the others would otherwise give up even their keys in use.
//! * **Tombstones and logs go first.** For [`PRESSURE`] after an eviction, the shard purges each tombstone as
//!   soon as all owners have it, and keeps its logs short.
//! * **Memory that is about to be freed is no demand**: those tombstones, and the records whose eviction has
//!   been requested. Otherwise the shard would keep evicting while it waits for other nodes.
//! * **No read evicts the messages of a history.** The demand of its replica is therefore only the records that have a
//!   rank, plus a fixed reserve. The reserve is for all that reads can increase: [empty heads](empty_heads), and the
//!   *surplus* of tombstones, unused slots, the journal and the log. The driver adds up separately what those take
//!   beyond it. If that is too much, it is freed without evicting any other record.
//! * **No short outage evicts them either.** A replica that has just arrived raises the limit by its
//!   [credit](super::transfer_credit).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::any_replica::Replica;
use super::history_usage::HistoryUsage;
use super::shared::Shared;
use super::tagged::Message;
use super::transfer_credit::TransferCredit;
use super::uses::UseReports;
use crate::cache::config::{PARTITION_BYTES, WriteMode};
use crate::cache::kind::CacheKind;
use crate::cache::legacy_log::empty_heads;
use crate::cache::legacy_log::eviction::{
    self, Census, Histogram, Level, Order, Request, Selection, WireRequest,
};
use crate::cache::operation::{WriteCommand, WriteOp};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Context, OwnerState, Writer};
use crate::cache::term::Term;
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::Peer;

/// How long a shard stays under pressure after an eviction, and waits for a requested one.
const PRESSURE: Duration = Duration::from_secs(1);
/// The interval at which a primary under pressure lets the backups of an idle partition purge.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The least fraction of each partition that an eviction takes, so that deletes are replicated in batches.
const MIN_FRACTION: f64 = 1.0 / 64.0;
/// The most bytes that one eviction takes from a partition, which bounds the time under the shard's lock.
const MAX_EVICTION_BYTES: u64 = 4 << 20;

/// How long a primary refuses new idempotency keys. A node that is still full asks again after [`PRESSURE`].
const KEY_REFUSAL: Duration = Duration::from_secs(2);

/// A primary's answer to a [`Shrink`] for which it has skipped all records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Evict {
    pub(crate) partition: PartitionId,
    /// Always 0, and never read. The field stays because 0.2.0 decodes it.
    pub(crate) bytes: u64,
}

impl Evict {
    pub(super) const TAG: u8 = 81;
}

/// A backup's request to its primary to evict all but this many records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shrink {
    partition: PartitionId,
    records: u64,
}

impl Shrink {
    pub(super) const TAG: u8 = 84;

    /// Converts the request to the number of bytes that the local replica must evict. Returns `None` if the replica is
    /// small enough already; the backup then has yet to apply the removals.
    fn excess_bytes(&self, shared: &Shared) -> Option<u64> {
        let store = shared.replicas.of(self.partition)?.store();
        let count = store.len().saturating_sub(self.records);
        let mean = store.mean_record_bytes()?;
        if count == 0 {
            return None;
        }
        Some(bytes_for(count, mean))
    }
}

/// A backup's request to its primary to evict records of a history, or to refuse new idempotency keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trim {
    partition: PartitionId,
    request: WireRequest,
}

impl Trim {
    pub(super) const TAG: u8 = 85;
}

/// Returns the bytes for which a primary, which rounds up, evicts `count` records of `mean` bytes.
fn bytes_for(count: u64, mean: u64) -> u64 {
    count.saturating_mul(mean).saturating_sub(mean / 2)
}

/// An eviction that has been requested or logged, but not applied here.
#[derive(Clone, Copy, Debug)]
struct Requested {
    bytes: u64,
    /// The store's removal count at the time.
    removals: u64,
    /// The request counts as served after more than this many further removals.
    margin: u64,
    until: Duration,
}

impl Requested {
    fn has_ended(&self, removals: u64, now: Duration) -> bool {
        removals.wrapping_sub(self.removals) > self.margin || self.until <= now
    }
}

/// The memory account of one replica.
#[derive(Debug, Default)]
struct Account {
    /// The heap bytes that the replica needs once its evictions in progress are complete.
    demand: u64,
    /// True if the node has a replica, or is about to.
    is_held: bool,
    /// Bytes that the replica has to give up, but that are less than a record.
    debt: u64,
    requested: Option<Requested>,
    /// Set in a history, from a survey until the next eviction.
    census: Option<Box<Census>>,
    usage: HistoryUsage,
    credit: TransferCredit,
    /// The eviction of empty heads that is in progress.
    heads_requested: Option<Requested>,
}

/// The memory state of a shard.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// By replica index. Empty until needed.
    accounts: Vec<Account>,
    /// The sum of the accounts' demands.
    demand: u64,
    /// The sum of the accounts' usages.
    usage: HistoryUsage,
    /// The number of accounts whose replica is held.
    held: u64,
    /// The end of the pressure, if there is any.
    pressure_until: Option<Duration>,
    /// When the timer of the pressure is due.
    wake: Option<Duration>,
    /// No account's credit ends before this time.
    credit_end: Option<Duration>,
    /// When the primaries may next be asked to refuse idempotency keys.
    next_key_refusal: Duration,
    /// The number of keys that this shard's primaries have evicted.
    evicted: u64,
}

/// Returns a shard's share of `max_memory`, by its number of partitions.
pub(super) fn share_of_limit(shared: &Shared) -> u64 {
    let share = shared.settings.config.memory_per_partition().unwrap_or(u64::MAX);
    share.saturating_mul(shared.replicas.len() as u64)
}

/// Estimates the memory that eviction cannot free, given the bytes of the reply caches. It counts for at most half of
/// the limit, so that reply caches never displace all records. Validation ensures that the partitions fit in that half.
pub(super) fn overhead_bytes(reply_bytes: usize, shared: &Shared) -> u64 {
    let overhead = shared.replicas.len() as u64 * PARTITION_BYTES + reply_bytes as u64;
    overhead.min(share_of_limit(shared) / 2)
}

/// Returns `true` if `primary`, which may be this node, can evict records of `replica`'s partition now.
fn can_evict(primary: &Peer, replica: &Replica, shared: &Shared) -> bool {
    if *primary == shared.settings.me {
        return replica.serving().is_some();
    }
    shared.peers().is_up(primary)
}

/// Returns `true` if this node serves the replica at `index`, and `backup` may ask it to evict.
fn evicts_for(backup: &Peer, index: usize, shared: &Shared) -> bool {
    let serves = shared.replicas.get(index).is_some_and(|replica| replica.serving().is_some());
    serves && shared.peers().takes_part(backup)
}

/// Has the primary of a history's replica refuse new idempotency keys.
fn request_key_refusal(index: usize, now: Duration, shared: &mut Shared) {
    let Some(config) = shared.replicas.get(index).and_then(Replica::config) else { return };
    let primary = config.epoch.primary.clone();
    let is_held = shared.replicas.get(index).is_some_and(|replica| replica.state() != OwnerState::Absent);
    if primary == shared.settings.me {
        refuse_keys(index, now, shared);
    } else if is_held && shared.peers().is_up(&primary) {
        send_trim(primary, index, Request::RefuseKeys, shared);
    }
}

fn send_trim(primary: Peer, index: usize, request: Request, shared: &mut Shared) {
    let request = WireRequest::new(request, Order::of(&shared.settings.config));
    let trim = Trim { partition: shared.replicas.partition_at(index), request };
    shared.send(primary, Lane::Control, Message::Trim(trim));
}

fn refuse_keys(index: usize, now: Duration, shared: &mut Shared) {
    shared.with_replica(index, now, |replica, _| {
        if let Some(store) = replica.store_mut() {
            store.refuse_keys_until(now.saturating_add(KEY_REFUSAL));
        }
    });
}

impl Memory {
    /// Returns the heap bytes that the replicas need once their evictions in progress are complete.
    pub(super) fn demand(&self) -> u64 {
        self.demand
    }

    pub(super) fn history_usage(&self) -> HistoryUsage {
        self.usage
    }

    /// Returns the number of replicas that share the demand.
    pub(super) fn held_replicas(&self) -> u64 {
        self.held
    }

    /// Returns the number of keys that this shard's primaries have evicted.
    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        earliest(self.wake, self.credit_end)
    }

    /// Updates a replica's account after an input. Under pressure, first frees the tombstones and log entries that the
    /// input has made obsolete.
    pub(super) fn account(
        &mut self,
        index: usize,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) {
        let under_pressure = self.pressure_until.is_some();
        if shared.settings.config.max_memory.is_none() && self.accounts.is_empty() {
            return;
        }
        uses.schedule(now);
        if under_pressure {
            let base = shared.settings.context(shared.membership.participants(), now);
            shared.replicas.input_without_effects(index, base, |replica, context| replica.reclaim(context));
        }
        self.accounts.resize_with(shared.replicas.len(), Account::default);
        let Some(replica) = shared.replicas.get(index) else { return };
        let Some(account) = self.accounts.get_mut(index) else { return };
        let store = replica.store();
        if account.requested.take_if(|request| request.has_ended(store.removals(), now)).is_some() {
            account.census = None;
        }
        account.heads_requested.take_if(|request| request.has_ended(store.removals(), now));
        let mut leaving = account.requested.map_or(0, |request| request.bytes);
        let is_held = replica.state() != OwnerState::Absent;
        let demand = if shared.settings.kind == CacheKind::Logs
            && let Some(replica) = replica.plain()
        {
            let order = Order::of(&shared.settings.config);
            let census_bytes = account.census.as_deref().map_or(0, Census::heap_bytes);
            account.credit.update(replica, now);
            self.credit_end = earliest(self.credit_end, account.credit.poll_timeout());
            let leaving_heads = account.heads_requested.map_or(0, |request| request.bytes);
            let usage =
                HistoryUsage::of(replica, order, account.credit.bytes(), leaving_heads, under_pressure);
            self.usage.replace_part(&mut account.usage, usage);
            // The reserve counts without a replica too, so that taking one over needs no memory beyond its credit.
            replica.ranked_heap_bytes().saturating_sub(leaving) + order.reserve() + census_bytes
        } else {
            if under_pressure && !store.retention().has_skipped_deletes() {
                leaving += store.tombstone_heap_bytes();
            }
            replica.heap_bytes().saturating_sub(leaving)
        };
        self.demand = self.demand - account.demand + demand;
        account.demand = demand;
        self.held = self.held + u64::from(is_held) - u64::from(account.is_held);
        account.is_held = is_held;
    }

    /// Puts the shard under pressure for `PRESSURE` from now, and starts the timer that ends it.
    fn begin_pressure(&mut self, now: Duration, shared: &Shared) {
        self.accounts.resize_with(shared.replicas.len(), Account::default);
        self.pressure_until = Some(now.saturating_add(PRESSURE));
        self.wake.get_or_insert(now.saturating_add(SWEEP_INTERVAL));
    }

    /// Shrinks every replica by `fraction` of its size, but its records not below `floor` bytes. Returns `false` if no
    /// replica can give up more for now. Implements [`CacheNode::evict`](super::CacheNode::evict).
    pub(super) fn evict(
        &mut self,
        fraction: f64,
        floor: u64,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) -> bool {
        self.begin_pressure(now, shared);
        let fraction = fraction.max(MIN_FRACTION);
        let mut progress = false;
        for index in 0..shared.replicas.len() {
            progress |= self.shrink_replica(index, fraction, floor, now, shared, uses).is_some();
        }
        progress
    }

    /// Adds `fraction` of a replica's size to its debt, and has the primary evict as many whole records as the debt
    /// amounts to. Returns `None` if the replica has no records to give up, or its primary cannot evict them.
    fn shrink_replica(
        &mut self,
        index: usize,
        fraction: f64,
        floor: u64,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) -> Option<()> {
        let before = self.accounts.get(index)?.demand;
        self.account(index, now, shared, uses);
        let replica = shared.replicas.get(index)?;
        let primary = replica.config()?.epoch.primary.clone();
        let account = self.accounts.get_mut(index)?;
        if !can_evict(&primary, replica, shared) || account.requested.is_some() {
            return None;
        }
        let store = replica.store();
        let mean = store.mean_record_bytes()?;
        let above_floor = store.records_above(floor);
        if above_floor == 0 {
            return None;
        }
        let target = before.saturating_sub((before as f64 * fraction) as u64);
        account.debt += account.demand.saturating_sub(target);
        if account.debt < mean {
            return Some(());
        }
        let count = (account.debt.min(MAX_EVICTION_BYTES) / mean).clamp(1, above_floor);
        let bytes = bytes_for(count, mean);
        account.debt %= mean;
        let until = now.saturating_add(PRESSURE);
        account.requested =
            Some(Requested { bytes: count * mean, removals: store.removals(), margin: 0, until });
        if primary != shared.settings.me {
            let partition = shared.replicas.partition_at(index);
            let shrink = Shrink { partition, records: store.len().saturating_sub(count) };
            shared.send(primary, Lane::Control, Message::Shrink(shrink));
        } else if !self.evict_from(
            index,
            Selection::ALL,
            Order::of(&shared.settings.config),
            bytes,
            now,
            shared,
        ) {
            self.withdraw_request(index);
        }
        self.account(index, now, shared, uses);
        Some(())
    }

    /// Implements [`CacheNode::free_surplus`](super::CacheNode::free_surplus).
    pub(super) fn free_surplus(&mut self, now: Duration, shared: &mut Shared, uses: &mut UseReports) {
        self.begin_pressure(now, shared);
        for index in 0..shared.replicas.len() {
            self.account(index, now, shared, uses);
        }
    }

    /// Implements [`CacheNode::evict_empty_heads`](super::CacheNode::evict_empty_heads).
    pub(super) fn evict_empty_heads(
        &mut self,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) -> bool {
        if self.usage.empty_heads == 0 {
            return false;
        }
        self.free_surplus(now, shared, uses);
        let mut progress = false;
        for index in 0..shared.replicas.len() {
            if self.request_empty_heads(index, now, shared).is_some() {
                self.account(index, now, shared, uses);
                progress = true;
            }
        }
        progress
    }

    /// Has the primary evict some of a replica's empty heads. Returns `None` if they have no excess, or it cannot now.
    fn request_empty_heads(&mut self, index: usize, now: Duration, shared: &mut Shared) -> Option<()> {
        let account = self.accounts.get_mut(index).filter(|account| account.heads_requested.is_none())?;
        let replica = shared.replicas.get(index)?;
        let primary = replica.config()?.epoch.primary.clone();
        let order = Order::of(&shared.settings.config);
        let bytes = empty_heads::batch_bytes(replica.store(), order).min(MAX_EVICTION_BYTES);
        if bytes == 0 || !can_evict(&primary, replica, shared) {
            return None;
        }
        let removals = replica.store().removals();
        let until = now.saturating_add(PRESSURE);
        account.heads_requested = Some(Requested { bytes, removals, margin: 0, until });
        if primary == shared.settings.me {
            self.delete_empty_heads(index, order, now, shared);
        } else {
            send_trim(primary, index, Request::EvictEmptyHeads, shared);
        }
        Some(())
    }

    fn delete_empty_heads(&mut self, index: usize, order: Order, now: Duration, shared: &mut Shared) {
        self.delete_planned(index, now, shared, |replica, _| {
            Some(empty_heads::plan(replica.store_mut()?, order, MAX_EVICTION_BYTES))
        });
    }

    /// Adds the records of a history's replicas to `histogram`. Those that cannot be evicted now count too, or smaller
    /// groups would lose messages in their place.
    pub(super) fn survey_logs(
        &mut self,
        histogram: &mut Histogram,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) {
        self.free_surplus(now, shared, uses);
        let order = Order::of(&shared.settings.config);
        for (account, replica) in self.accounts.iter_mut().zip(shared.replicas.iter()) {
            let store = replica.store();
            account.census.take_if(|census| census.is_outdated(store, now));
            histogram.add(account.census.get_or_insert_with(|| Census::of(store, order, now).into()));
        }
    }

    /// Implements [`CacheNode::trim_logs`](super::CacheNode::trim_logs).
    pub(super) fn trim_logs(
        &mut self,
        level: Level,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) -> bool {
        if level.refuses_keys && self.next_key_refusal <= now {
            self.next_key_refusal = now.saturating_add(PRESSURE);
            for index in 0..shared.replicas.len() {
                request_key_refusal(index, now, shared);
            }
        }
        let mut progress = false;
        for index in 0..shared.replicas.len() {
            if self.trim_replica(index, level, now, shared).is_some() {
                self.account(index, now, shared, uses);
                progress = true;
            }
        }
        progress
    }

    /// Has the primary evict the records that `level` selects. Returns `None` if there are none, or it cannot now.
    fn trim_replica(&mut self, index: usize, level: Level, now: Duration, shared: &mut Shared) -> Option<()> {
        let replica = shared.replicas.get(index)?;
        let primary = replica.config()?.epoch.primary.clone();
        let account = self.accounts.get_mut(index)?;
        let selection = level.selection?;
        let selected = account.census.as_ref()?.selected_by(selection);
        if selected.records == 0 || account.requested.is_some() || !can_evict(&primary, replica, shared) {
            return None;
        }
        let is_primary = primary == shared.settings.me;
        let count = selected.records.div_ceil(selected.bytes.div_ceil(MAX_EVICTION_BYTES).max(1));
        account.requested = Some(Requested {
            bytes: selected.bytes.min(MAX_EVICTION_BYTES),
            removals: replica.store().removals(),
            // Appends remove records too, which a backup must not take for the eviction.
            margin: if is_primary { 0 } else { count / 4 },
            until: now.saturating_add(PRESSURE),
        });
        let order = Order::of(&shared.settings.config);
        if is_primary {
            if !self.evict_from(index, selection, order, MAX_EVICTION_BYTES, now, shared) {
                self.withdraw_request(index);
            }
        } else {
            send_trim(primary, index, Request::Evict(selection), shared);
        }
        Some(())
    }

    /// Handles a backup's request. If that selects nothing, the backup has yet to apply the removals.
    pub(super) fn handle_trim(&mut self, from: &Peer, trim: &Trim, now: Duration, shared: &mut Shared) {
        let Some(index) = shared.replicas.index_of(trim.partition) else { return };
        if shared.settings.kind != CacheKind::Logs || !evicts_for(from, index, shared) {
            return;
        }
        match trim.request.request() {
            Request::Evict(selection) => {
                self.begin_pressure(now, shared);
                self.evict_from(index, selection, trim.request.order(), MAX_EVICTION_BYTES, now, shared);
            }
            Request::EvictEmptyHeads => {
                self.begin_pressure(now, shared);
                self.delete_empty_heads(index, trim.request.order(), now, shared);
            }
            Request::RefuseKeys => refuse_keys(index, now, shared),
        }
    }

    /// Forgets the eviction requested for a replica, because the primary evicted nothing. Its bytes count as demand
    /// again.
    fn withdraw_request(&mut self, index: usize) {
        if let Some(account) = self.accounts.get_mut(index) {
            account.requested = None;
        }
    }

    /// Handles the primary's answer that it has skipped all records.
    pub(super) fn handle_evict(
        &mut self,
        answer: &Evict,
        now: Duration,
        shared: &mut Shared,
        uses: &mut UseReports,
    ) {
        let Some(index) = shared.replicas.index_of(answer.partition) else { return };
        self.withdraw_request(index);
        self.account(index, now, shared, uses);
    }

    /// Handles a backup's request, and answers it if the policy has skipped all records.
    pub(super) fn handle_shrink(
        &mut self,
        from: &Peer,
        request: &Shrink,
        now: Duration,
        shared: &mut Shared,
    ) {
        let Some(index) = shared.replicas.index_of(request.partition) else { return };
        let Some(bytes) = request.excess_bytes(shared) else { return };
        if !evicts_for(from, index, shared) {
            return;
        }
        self.begin_pressure(now, shared);
        let order = Order::of(&shared.settings.config);
        let has_evicted =
            self.evict_from(index, Selection::ALL, order, bytes.min(MAX_EVICTION_BYTES), now, shared);
        if !has_evicted && shared.peers().is_up(from) {
            let answer = Evict { partition: request.partition, bytes: 0 };
            shared.send(from.clone(), Lane::Control, Message::Evict(answer));
        }
    }

    /// Deletes the least valuable keys of a partition that this node serves. No caller waits for the result.
    /// Returns `false` if the policy has skipped every key. `selection` and `order` apply only to a history.
    fn evict_from(
        &mut self,
        index: usize,
        selection: Selection,
        order: Order,
        bytes: u64,
        now: Duration,
        shared: &mut Shared,
    ) -> bool {
        if let Some(account) = self.accounts.get_mut(index) {
            account.census = None;
        }
        self.delete_planned(index, now, shared, |replica, base| match base.kind {
            CacheKind::Records => Some(replica.plan_eviction(bytes)),
            CacheKind::Logs => {
                Some(eviction::plan(replica.store_mut()?, selection, order, bytes, base.config, now))
            }
        })
    }

    /// Deletes the keys that `plan` chooses, as an eviction. Returns `false` if there are none.
    fn delete_planned(
        &mut self,
        index: usize,
        now: Duration,
        shared: &mut Shared,
        plan: impl FnOnce(&mut Replica, Context<'_>) -> Option<Vec<Term>>,
    ) -> bool {
        let keys = shared.with_replica(index, now, |replica, context| plan(replica, context.base));
        let Some(keys) = keys.flatten().filter(|keys| !keys.is_empty()) else { return false };
        if shared.settings.kind == CacheKind::Logs {
            let memory_share = share_of_limit(shared);
            shared.first_epochs.handle_eviction(&keys, memory_share);
        }
        let id = shared.next_id();
        let count = keys.len() as u64;
        let delete = WriteCommand::Basic(WriteOp::DeleteKeys(keys));
        let deadline = now.saturating_add(PRESSURE);
        let writer = Writer { ticket: id, mode: WriteMode::Async, deadline, call: None };
        let result =
            shared.with_replica(index, now, |replica, context| replica.write(delete, writer, context));
        if result.is_some_and(|result| result.is_ok()) {
            self.evicted += count;
        }
        true
    }

    /// Ends the credits and the pressure when their time is over, and lets the backups of idle partitions purge.
    pub(super) fn handle_timeout(&mut self, now: Duration, shared: &mut Shared, uses: &mut UseReports) {
        if self.credit_end.take_if(|end| *end <= now).is_some() {
            for index in 0..shared.replicas.len() {
                self.account(index, now, shared, uses);
            }
        }
        if self.wake.take_if(|wake| *wake <= now).is_none() {
            return;
        }
        self.pressure_until.take_if(|until| *until <= now);
        if self.pressure_until.is_some() {
            self.wake = Some(now.saturating_add(SWEEP_INTERVAL));
        }
        shared.with_each_replica(now, |replica, context| replica.share_watermark(context));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::{CacheNode, Output, Shard};
    use super::*;
    use crate::cache::operation::{Operation, Options};
    use crate::cache::{CacheConfig, ReadMode, Record};
    use crate::tests::golden::peer;

    const NOW: Duration = Duration::ZERO;

    fn exchange(nodes: &mut [CacheNode; 2]) {
        for sender in [0, 1].repeat(16) {
            let from = nodes[sender].me().clone();
            nodes[sender].handle_timeout(NOW);
            while let Some(output) = nodes[sender].poll_output() {
                if let Output::Send { message, .. } = output {
                    nodes[1 - sender].receive(&from, message, NOW);
                }
            }
        }
    }

    /// Returns the two owners of a partition with 300 records, the primary first.
    fn owners(name: &str) -> [CacheNode; 2] {
        let peers = [peer("a"), peer("b")];
        let config = Arc::new(CacheConfig::new(name).partitions(1).max_memory(Some(16 << 20)));
        let mut nodes = peers.clone().map(|me| CacheNode::new(me, config.clone(), Shard::ALL, 1, NOW));
        for (node, other) in nodes.iter_mut().zip(peers.iter().rev()) {
            node.handle_peer_up(other, None, NOW);
            node.handle_view(&peers, true, NOW);
        }
        exchange(&mut nodes);
        nodes.sort_by_key(|node| node.shared.replicas.of(PartitionId::new(0)).unwrap().serving().is_none());
        let records = (100..400).map(|key| Record::of_byte_strings(key.to_string().as_bytes(), b"value"));
        let put = Operation::Write(WriteOp::Put(records.collect()));
        let options = Options {
            write_mode: WriteMode::Sync,
            read_mode: ReadMode::Primary,
            at_least: Vec::new(),
            deadline: PRESSURE,
        };
        nodes[0].execute_command(1, PartitionId::new(0), put.into(), options, NOW);
        exchange(&mut nodes);
        assert_eq!(lens(&nodes), [300, 300]);
        nodes
    }

    fn lens(nodes: &[CacheNode; 2]) -> [u64; 2] {
        nodes.each_ref().map(|node| node.shared.replicas.of(PartitionId::new(0)).unwrap().store().len())
    }

    /// Lets the nodes from `first` on shrink at the same time, with a floor of 200 records.
    fn shrink(mut nodes: [CacheNode; 2], first: usize) -> [u64; 2] {
        let floor =
            nodes[0].shared.replicas.of(PartitionId::new(0)).unwrap().store().record_heap_bytes() * 2 / 3;
        for node in &mut nodes[first..] {
            node.evict(0.9, floor, NOW);
        }
        exchange(&mut nodes);
        lens(&nodes)
    }

    // Catches: a backup's request that adds to the primary's own eviction, and a floor that is measured in other bytes.
    #[test]
    fn owners_that_shrink_together_keep_the_floor() {
        let [primary, backup] = shrink(owners("c"), 0);
        assert!((199..=201).contains(&primary) && backup == primary, "{primary} and {backup}");
    }

    #[test]
    fn a_primary_trims_a_history_for_its_backup() {
        let mut nodes = owners(&CacheKind::Logs.cache_name(""));
        let bytes = nodes[1].shared.replicas.get(0).unwrap().store().record_heap_bytes();
        let mut histogram = Histogram::default();
        nodes[1].survey_logs(&mut histogram, NOW);
        assert!(nodes[1].trim_logs(histogram.level(bytes / 3, 0).unwrap(), NOW));
        exchange(&mut nodes);
        let [primary, backup] = lens(&nodes);
        // Bytes are converted to records by estimates of their sizes.
        assert!((195..=205).contains(&primary) && backup == primary, "{primary} and {backup}");
    }

    /// The wire format. Changing it breaks compatibility between releases.
    #[test]
    fn golden_bytes_of_a_trim() {
        let order = Order { reserve_bits: 14 };
        let golden = [85, 3, 128, 224, 1, 100];
        let request = WireRequest::new(Request::Evict(Selection::ALL), order);
        assert_eq!((request.request(), request.order()), (Request::Evict(Selection::ALL), order));
        let trim = Message::Trim(Trim { partition: PartitionId::new(3), request });
        assert_eq!(crate::tests::golden::cache::encode(&trim), golden);
        assert_eq!(crate::tests::golden::cache::decode(&golden), trim);
    }

    #[test]
    fn a_primary_evicts_for_its_backup() {
        let [primary, _] = shrink(owners("c"), 1);
        assert!((199..=201).contains(&primary), "{primary}");
    }

    // Catches: a backup that keeps counting on an eviction which its primary has declined.
    #[test]
    fn an_answer_of_zero_bytes_withdraws_the_request() {
        let [primary, mut backup] = owners("c");
        backup.evict(0.9, 0, NOW);
        assert!(backup.memory.accounts[0].requested.is_some());
        let answer = Evict { partition: PartitionId::new(0), bytes: 0 };
        backup.receive(primary.me(), Message::Evict(answer), NOW);
        assert!(backup.memory.accounts[0].requested.is_none());
    }
}
