//! A shard's part in keeping its node within `max_memory`.
//!
//! The driver adds up [`CacheNode::memory_demand`] over all shards. While the sum exceeds the limit, it calls
//! [`CacheNode::evict`] on one shard after another. Each partition then gives up the same fraction of its
//! size, so partitions that receive more data keep more.
//!
//! * **Only a primary evicts**, by an ordinary delete, so replicas stay equal. A backup asks its primary.
//! * **A backup names the size to keep**, not the amount to evict. Its replica lags, so an amount would add to the evictions
//!   that are on their way to it.
//! * **No replica shrinks below a floor**, a part of its equal share of the limit. While some partitions cannot evict,
//!   as during a transfer or a takeover, the others would otherwise give up even their keys in use.
//! * **Tombstones and logs go first.** For [`PRESSURE`] after an eviction, the shard purges each tombstone as
//!   soon as all owners have it, and keeps its logs short.
//! * **Memory that is about to be freed is no demand**: those tombstones, and the records whose eviction has
//!   been requested. Otherwise the shard would keep evicting while it waits for other nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CacheNode, Message};
use crate::cache::config::{PARTITION_BYTES, WriteMode};
use crate::cache::operation::{WriteCommand, WriteOp};
use crate::cache::partition::PartitionId;
use crate::cache::replica::OwnerState;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

/// How long a shard stays under pressure after an eviction, and waits for a requested one.
const PRESSURE: Duration = Duration::from_secs(1);
/// The interval at which a primary under pressure lets the backups of an idle partition purge.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The least fraction of each partition that an eviction takes, so that deletes are replicated in batches.
const MIN_FRACTION: f64 = 1.0 / 64.0;
/// The most bytes that one eviction takes from a partition, which bounds the time under the shard's lock.
const MAX_EVICTION_BYTES: u64 = 4 << 20;

/// A backup's request to its primary to evict records of about `bytes`. With 0 bytes, the primary's answer
/// that it has spared them all. A primary that knows [`Shrink`] gets that instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Evict {
    pub(crate) partition: PartitionId,
    pub(crate) bytes: u64,
}

impl Evict {
    pub(super) const TAG: u8 = 81;
}

/// A backup's request to its primary to evict all but this many records. Needs the capability `CacheShrinks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shrink {
    partition: PartitionId,
    records: u64,
}

impl Shrink {
    pub(super) const TAG: u8 = 84;
}

/// Returns the bytes to ask of a primary, which rounds up, so that it evicts `count` records of `mean` bytes.
fn bytes_for(count: u64, mean: u64) -> u64 {
    count.saturating_mul(mean).saturating_sub(mean / 2)
}

/// An eviction that has been requested or logged, but not applied here.
#[derive(Clone, Copy, Debug)]
struct Requested {
    bytes: u64,
    /// The store's removal count at the time. The request counts as served when that changes.
    removals: u64,
    until: Duration,
}

/// The memory account of one replica.
#[derive(Clone, Copy, Debug, Default)]
struct Account {
    demand: u64,
    /// True if the node has a replica, or is about to.
    is_held: bool,
    /// Bytes that the replica has to give up, but that are less than a record.
    debt: u64,
    requested: Option<Requested>,
}

/// The memory state of a shard.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// By replica index. Empty until needed.
    accounts: Vec<Account>,
    /// The sum of the accounts' demands.
    demand: u64,
    /// The number of accounts whose replica is held.
    held: u64,
    /// The end of the pressure, if there is any.
    pressure_until: Option<Duration>,
    /// When the timer is due.
    pub(super) wake: Option<Duration>,
    /// The number of keys that this shard's primaries have evicted.
    evicted: u64,
}

impl CacheNode {
    /// Estimates the heap memory of this shard, in bytes. Visits every partition.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.replicas.iter().map(|replica| replica.heap_bytes()).sum::<u64>() + self.overhead_bytes()
    }

    /// Returns the heap memory that the shard needs once its evictions in progress are complete.
    pub(crate) fn memory_demand(&self) -> u64 {
        self.memory.demand + self.overhead_bytes()
    }

    /// Returns the number of replicas that share the demand.
    pub(crate) fn held_replicas(&self) -> u64 {
        self.memory.held
    }

    /// Returns the number of keys that this shard's primaries have evicted.
    pub(crate) fn evictions(&self) -> u64 {
        self.memory.evicted
    }

    /// Returns this shard's share of `max_memory`, by its number of partitions.
    fn memory_share(&self) -> u64 {
        let max = self.config.max_memory.unwrap_or(u64::MAX);
        max / u64::from(self.config.partitions.max(1)) * self.replicas.len() as u64
    }

    /// Estimates the memory that eviction cannot free. It counts for at most half of the limit, so that
    /// reply caches never displace all records. Validation ensures that the partitions fit in that half.
    fn overhead_bytes(&self) -> u64 {
        let replies: usize = self.reply_caches.values().map(|replies| replies.heap_bytes()).sum();
        (self.replicas.len() as u64 * PARTITION_BYTES + replies as u64).min(self.memory_share() / 2)
    }

    /// Updates a replica's account after an input. Under pressure, first frees what the input has made
    /// obsolete.
    pub(super) fn account_memory(&mut self, index: usize, now: Duration) {
        let under_pressure = self.memory.pressure_until.is_some();
        if self.config.max_memory.is_none() && self.memory.accounts.is_empty() {
            return;
        }
        self.uses.schedule(now);
        if under_pressure {
            self.input_replica(index, now, |replica, context| replica.reclaim(context));
        }
        self.memory.accounts.resize_with(self.replicas.len(), Account::default);
        let Some((replica, account)) = self.replicas.get(index).zip(self.memory.accounts.get_mut(index))
        else {
            return;
        };
        let store = replica.store();
        account.requested.take_if(|request| request.removals != store.removals() || request.until <= now);
        let leaving = account.requested.map_or(0, |request| request.bytes)
            + if under_pressure && !store.spares_tombstones() { store.tombstone_heap_bytes() } else { 0 };
        let demand = replica.heap_bytes().saturating_sub(leaving);
        self.memory.demand = self.memory.demand - std::mem::replace(&mut account.demand, demand) + demand;
        let is_held = replica.state() != OwnerState::Absent;
        let was_held = std::mem::replace(&mut account.is_held, is_held);
        self.memory.held = self.memory.held + u64::from(is_held) - u64::from(was_held);
    }

    fn begin_pressure(&mut self, now: Duration) {
        self.memory.accounts.resize_with(self.replicas.len(), Account::default);
        self.memory.pressure_until = Some(now.saturating_add(PRESSURE));
        self.memory.wake.get_or_insert(now.saturating_add(SWEEP_INTERVAL));
    }

    /// Shrinks every replica by `fraction` of its size, but its records not below `floor` bytes. Returns `false` if a
    /// further call could not free more before other nodes have responded.
    pub(crate) fn evict(&mut self, fraction: f64, floor: u64, now: Duration) -> bool {
        if self.closed {
            return false;
        }
        self.expire(now);
        self.begin_pressure(now);
        let each = self.memory_share() / 8 / self.reply_caches.len().max(1) as u64;
        self.reply_caches.values_mut().for_each(|replies| replies.shrink(each));
        let mut progress = false;
        for index in 0..self.replicas.len() {
            progress |= self.shrink_replica(index, fraction.max(MIN_FRACTION), floor, now).is_some();
        }
        self.settle(now);
        progress
    }

    /// Returns `None` if the replica has no records to give up, or its primary cannot evict them.
    fn shrink_replica(&mut self, index: usize, fraction: f64, floor: u64, now: Duration) -> Option<()> {
        let before = self.memory.accounts.get(index)?.demand;
        self.account_memory(index, now);
        let (replica, partition) = (self.replicas.get(index)?, self.partition_at(index));
        let primary = replica.config()?.epoch.primary.clone();
        let can_evict = match primary == self.me {
            true => replica.serving().is_some(),
            false => self.peers.is_up(&primary) && self.peers.has(&primary, Capability::CacheEviction)?,
        };
        let account = self.memory.accounts.get_mut(index).filter(|it| can_evict && it.requested.is_none())?;
        let least = replica.store().mean_record_bytes()?;
        let above_floor = Some(replica.store().records_above(floor)).filter(|count| *count > 0)?;
        account.debt +=
            account.demand.saturating_sub(before.saturating_sub((before as f64 * fraction) as u64));
        if account.debt < least {
            return Some(());
        }
        let count = (account.debt.min(MAX_EVICTION_BYTES) / least).clamp(1, above_floor);
        let records = replica.store().len().saturating_sub(count);
        let bytes = bytes_for(count, least);
        account.debt %= least;
        let removals = replica.store().removals();
        account.requested =
            Some(Requested { bytes: count * least, removals, until: now.saturating_add(PRESSURE) });
        if primary == self.me {
            if !self.evict_from(index, bytes, now) {
                self.withdraw_request(index);
            }
        } else if self.peers.has(&primary, Capability::CacheShrinks) == Some(true) {
            self.send(primary, Lane::Control, Message::Shrink(Shrink { partition, records }));
        } else {
            self.send(primary, Lane::Control, Message::Evict(Evict { partition, bytes }));
        }
        self.account_memory(index, now);
        Some(())
    }

    fn withdraw_request(&mut self, index: usize) {
        if let Some(account) = self.memory.accounts.get_mut(index) {
            account.requested = None;
        }
    }

    pub(super) fn handle_evict(&mut self, from: &Peer, request: &Evict, now: Duration) {
        if let Some(index) = self.index_of(request.partition).filter(|_| request.bytes == 0) {
            self.withdraw_request(index);
            self.account_memory(index, now);
            return self.settle(now);
        }
        let serves = self.replica(request.partition).is_some_and(|replica| replica.serving().is_some());
        if let Some(index) =
            self.index_of(request.partition).filter(|_| serves && self.peers.takes_part(from))
        {
            self.begin_pressure(now);
            if !self.evict_from(index, request.bytes.min(MAX_EVICTION_BYTES), now) && self.peers.is_up(from) {
                self.send(from.clone(), Lane::Control, Message::Evict(Evict { bytes: 0, ..*request }));
            }
            self.settle(now);
        }
    }

    /// Does nothing if the partition is small enough already. The backup then has yet to apply the removals.
    pub(super) fn handle_shrink(&mut self, from: &Peer, request: &Shrink, now: Duration) {
        let Some(store) = self.replica(request.partition).map(|replica| replica.store()) else { return };
        let count = store.len().saturating_sub(request.records);
        if let Some(mean) = store.mean_record_bytes()
            && count > 0
        {
            self.handle_evict(
                from,
                &Evict { partition: request.partition, bytes: bytes_for(count, mean) },
                now,
            );
        }
    }

    /// Deletes the least valuable keys of a partition that this node serves. No caller waits for the result.
    /// Returns `false` if the policy has spared every key.
    fn evict_from(&mut self, index: usize, bytes: u64, now: Duration) -> bool {
        let (id, deadline) = (self.next_id(), now.saturating_add(PRESSURE));
        let evicted = self.with_replica(index, now, |replica, context| {
            let keys = replica.plan_eviction(bytes);
            let count = Some(keys.len() as u64).filter(|count| *count > 0)?;
            let delete = WriteCommand::Basic(WriteOp::DeleteKeys(keys));
            Some(replica.write(id, delete, WriteMode::Async, deadline, context).map_or(0, |_| count))
        });
        self.memory.evicted += evicted.flatten().unwrap_or(0);
        evicted.flatten().is_some()
    }

    pub(super) fn handle_memory_timeout(&mut self, now: Duration) {
        if self.memory.wake.take_if(|wake| *wake <= now).is_none() {
            return;
        }
        self.memory.pressure_until.take_if(|until| *until <= now);
        self.memory.wake = self.memory.pressure_until.map(|_| now.saturating_add(SWEEP_INTERVAL));
        for index in 0..self.replicas.len() {
            self.with_replica(index, now, |replica, context| replica.share_watermark(context));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::{Output, Shard};
    use super::*;
    use crate::cache::{CacheConfig, Operation, Options, ReadMode};
    use crate::golden::peer;
    use crate::record;
    use crate::wire::capabilities::Capabilities;

    const NOW: Duration = Duration::ZERO;

    fn exchange(nodes: &mut [CacheNode; 2]) {
        for sender in [0, 1].repeat(16) {
            let from = nodes[sender].me.clone();
            while let Some(output) = nodes[sender].poll_output() {
                if let Output::Send { message, .. } = output {
                    nodes[1 - sender].receive(&from, message, NOW);
                }
            }
        }
    }

    /// Returns the two owners of a partition with 300 records, the primary first.
    fn owners(capabilities: Capabilities) -> [CacheNode; 2] {
        let peers = [peer("a"), peer("b")];
        let config = Arc::new(CacheConfig::default().partitions(1).max_memory(Some(16 << 20)));
        let mut nodes = peers.clone().map(|me| CacheNode::new(me, config.clone(), Shard::ALL, 1, NOW));
        for (node, other) in nodes.iter_mut().zip(peers.iter().rev()) {
            node.handle_peer_up(other, NOW);
            node.handle_capabilities(other, capabilities, NOW);
            node.handle_view(&peers, true, NOW);
        }
        exchange(&mut nodes);
        nodes.sort_by_key(|node| node.replica(PartitionId::new(0)).unwrap().serving().is_none());
        let put = Operation::Write(WriteOp::Put((100..400).map(|key| record![key, "value"]).collect()));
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
        nodes.each_ref().map(|node| node.replica(PartitionId::new(0)).unwrap().store().len())
    }

    /// Lets the nodes from `first` on shrink at the same time, with a floor of 200 records.
    fn shrink(mut nodes: [CacheNode; 2], first: usize) -> [u64; 2] {
        let floor = nodes[0].replica(PartitionId::new(0)).unwrap().store().record_heap_bytes() * 2 / 3;
        for node in &mut nodes[first..] {
            node.evict(0.9, floor, NOW);
        }
        exchange(&mut nodes);
        lens(&nodes)
    }

    // Catches: a backup's request that adds to the primary's own eviction, and a floor that is measured in other bytes.
    #[test]
    fn owners_that_shrink_together_keep_the_floor() {
        let [primary, backup] = shrink(owners(Capabilities::current()), 0);
        assert!((199..=201).contains(&primary) && backup == primary, "{primary} and {backup}");
    }

    #[test]
    fn a_primary_of_any_release_evicts_for_its_backup() {
        let mut earlier = Capabilities::current().encode().to_vec();
        earlier[Capability::CacheShrinks as usize / 8] &= !(1 << (Capability::CacheShrinks as usize % 8));
        for capabilities in [Capabilities::current(), Capabilities::decode(&earlier)] {
            let [primary, _] = shrink(owners(capabilities), 1);
            assert!((199..=201).contains(&primary), "{primary}");
        }
    }
}
