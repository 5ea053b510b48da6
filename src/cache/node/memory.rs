//! A shard's part in keeping its node within `max_memory`.
//!
//! The driver adds up [`CacheNode::memory_demand`] over all shards. While the sum exceeds the limit, it calls
//! [`CacheNode::evict`] on one shard after another. Each partition then gives up the same fraction of its
//! size, so partitions that receive more data keep more.
//!
//! * **Only a primary evicts**, by an ordinary delete, so replicas stay equal. A backup asks its primary.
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
/// that it has spared them all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Evict {
    pub(crate) partition: PartitionId,
    pub(crate) bytes: u64,
}

impl Evict {
    pub(super) const TAG: u8 = 81;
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
        let above_floor =
            replica.store().record_heap_bytes().checked_sub(floor).filter(|bytes| *bytes > 0)?;
        account.debt +=
            account.demand.saturating_sub(before.saturating_sub((before as f64 * fraction) as u64));
        if account.debt < least {
            return Some(());
        }
        // Whole records, because the primary rounds up.
        let bytes = (account.debt.min(above_floor).min(MAX_EVICTION_BYTES) / least).max(1) * least;
        account.debt %= least;
        let (removals, until) = (replica.store().removals(), now.saturating_add(PRESSURE));
        account.requested = Some(Requested { bytes, removals, until });
        match primary == self.me {
            true if self.evict_from(index, bytes - least / 2, now) => {}
            true => self.withdraw_request(index),
            false => self.send(
                primary,
                Lane::Control,
                Message::Evict(Evict { partition, bytes: bytes - least / 2 }),
            ),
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
