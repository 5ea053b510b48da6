//! A shard's part in expiring a history's logs, and in keeping them within the node's limit.
//!
//! The driver adds up the shards' [`LogUsage`]. While the sum exceeds the limit, it finds the highest weight of a log on
//! the node, and has each replica give up the logs that come close to it.
//!
//! * **Only a primary trims**, by a replicated operation, so replicas stay equal. A backup sends it the victims.
//! * **Each replica has one such request in flight**, whose bytes count as freed. Otherwise the node would keep evicting
//!   while it waits for the primaries.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::any_replica::Replica;
use super::shared::Shared;
use super::tagged::Message;
use crate::cache::logs::{Evicted, Level, Logs, Planner, Time, Victim, Victims};
use crate::cache::partition::PartitionId;
use crate::cache::store::Store;
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::{Group, Peer};

/// The interval at which the replicas release what has expired. Reads do not depend on it.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two bounded steps of that work.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// How long a backup waits for a requested eviction.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a primary refuses new keys. A node that is still at its quota asks again after half of that.
pub(crate) const KEY_REFUSAL: Duration = Duration::from_secs(2);
/// How long a node may use all of `max_memory` after a change of the ring. Kubernetes takes five minutes to give up the
/// pods of a failed host.
const TRANSITION_TIME: Duration = Duration::from_secs(600);

/// An owner's request to its primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogRequest {
    partition: PartitionId,
    demand: Demand,
}

impl LogRequest {
    pub(super) const TAG: u8 = 99;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Demand {
    Evict(Vec<(Group, Victim)>),
    RefuseKeys,
}

/// The memory of the logs of one replica, or of a shard, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogUsage {
    /// What they need once the requested evictions are complete, with the replication log and the journal.
    pub(crate) demand: u64,
    /// What outdated replicas take in addition, while snapshots replace them.
    pub(crate) outdated: u64,
    /// The part of `demand` that the logs with at most one message take.
    pub(crate) small: u64,
    /// The part of `demand` that the keys take.
    pub(crate) keys: u64,
}

/// An eviction that a backup has requested.
#[derive(Clone, Copy, Debug)]
struct Requested {
    bytes: u64,
    is_only_small: bool,
    /// The replica's count of trims at the time. The next one is taken for the answer.
    trims: u64,
    until: Duration,
}

#[derive(Debug, Default)]
struct Account {
    usage: LogUsage,
    requested: Option<Requested>,
}

/// See the [module documentation](self). Methods are getters, inputs and commands.
#[derive(Debug, Default)]
pub(super) struct LogMemory {
    /// By replica index. Empty until a replica has logs.
    accounts: Vec<Account>,
    /// The sum of the accounts' usages.
    usage: LogUsage,
    /// True if the ring gives this node every partition.
    holds_all: bool,
    transition_end: Option<Duration>,
    upkeep_at: Option<Duration>,
    /// The index of the replica with which the running upkeep continues.
    upkeep_index: usize,
    /// When to end the requests that have timed out, and to let the driver check the limits again.
    recheck_at: Option<Duration>,
    /// The number of times that this shard's primaries have evicted from a log.
    evicted: u64,
    evicted_messages: Evicted,
}

fn logs_of(replica: &Replica) -> Option<&Logs> {
    replica.store().logs()
}

/// Returns the primary that can evict from `replica` now, which may be this node.
fn evicting_primary<'a>(replica: &'a Replica, shared: &Shared) -> Option<&'a Peer> {
    let primary = &replica.config()?.epoch.primary;
    let is_ready = if *primary == shared.settings.me {
        replica.serving().is_some()
    } else {
        shared.peers().is_up(primary) && replica.plain()?.applies_stream()
    };
    is_ready.then_some(primary)
}

impl LogUsage {
    fn of(replica: &Replica, requested: Option<Requested>) -> Self {
        let store = replica.store();
        let incoming = replica.plain().and_then(|replica| replica.incoming_store());
        let Some(logs) = incoming.unwrap_or(store).logs() else { return Self::default() };
        let outdated = incoming.map_or(0, |_| store.log_bytes());
        let replication = replica.heap_bytes() - store.heap_bytes() - incoming.map_or(0, Store::heap_bytes);
        let leaving = requested.map_or(0, |request| request.bytes);
        let leaving_small =
            requested.filter(|request| request.is_only_small).map_or(0, |request| request.bytes);
        Self {
            demand: logs.heap_bytes().saturating_sub(leaving) + replication + store.journal_bytes(),
            outdated,
            small: logs.small_log_bytes().saturating_sub(leaving_small),
            keys: logs.key_bytes(),
        }
    }

    /// Updates this sum for a `part` of it that changes to `new`.
    fn replace_part(&mut self, part: &mut Self, new: Self) {
        self.demand = self.demand - part.demand + new.demand;
        self.outdated = self.outdated - part.outdated + new.outdated;
        self.small = self.small - part.small + new.small;
        self.keys = self.keys - part.keys + new.keys;
        *part = new;
    }
}

// Getters.
impl LogMemory {
    pub(super) fn usage(&self) -> LogUsage {
        self.usage
    }

    /// Returns `true` if the node may use all of `max_memory`, as far as this shard can tell.
    pub(super) fn may_use_reserve(&self) -> bool {
        self.holds_all || self.transition_end.is_some()
    }

    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    pub(super) fn evicted_messages(&self) -> Evicted {
        self.evicted_messages
    }

    /// Returns about the highest weight of a log that can be evicted.
    pub(super) fn top_weight(&self, is_only_small: bool, now: Duration, shared: &Shared) -> Option<i128> {
        let evictable = shared.replicas.iter().filter(|replica| evicting_primary(replica, shared).is_some());
        evictable.filter_map(|replica| logs_of(replica)?.top_weight(is_only_small, Time::at(now))).max()
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        earliest(earliest(self.upkeep_at, self.recheck_at), self.transition_end)
    }
}

// Inputs.
impl LogMemory {
    /// Updates a replica's account after an input.
    #[inline]
    pub(super) fn account(&mut self, index: usize, now: Duration, shared: &Shared) {
        if shared.settings.config.logs.has_own_storage {
            self.update_account(index, now, shared);
        }
    }

    fn update_account(&mut self, index: usize, now: Duration, shared: &Shared) {
        self.accounts.resize_with(shared.replicas.len(), Account::default);
        let Some((account, replica)) = self.accounts.get_mut(index).zip(shared.replicas.get(index)) else {
            return;
        };
        let trims = logs_of(replica).map(Logs::trim_count);
        account.requested.take_if(|request| Some(request.trims) != trims || request.until <= now);
        self.usage.replace_part(&mut account.usage, LogUsage::of(replica, account.requested));
        if trims.is_some() {
            self.upkeep_at.get_or_insert(now.saturating_add(UPKEEP_INTERVAL));
        }
    }

    /// Handles a change of the nodes on the ring.
    pub(super) fn handle_ring_change(&mut self, now: Duration, shared: &Shared) {
        if shared.settings.config.logs.has_own_storage {
            self.holds_all = shared.participants().on_ring().len() <= shared.settings.config.replicas;
            self.transition_end = Some(now.saturating_add(TRANSITION_TIME));
        }
    }

    /// Handles an owner's request, which may be this node's own.
    pub(super) fn handle_request(&mut self, request: LogRequest, now: Duration, shared: &mut Shared) {
        let Some(index) = shared.replicas.index_of(request.partition) else { return };
        shared.with_replica(index, now, |replica, context| {
            let replica = replica.plain_mut()?;
            match request.demand {
                Demand::RefuseKeys => replica.store_mut().refuse_keys_until(now.saturating_add(KEY_REFUSAL)),
                Demand::Evict(victims) => {
                    let evict =
                        |planner: &Planner<'_>| Some(planner.evict(&victims, &mut self.evicted_messages));
                    if replica.trim_logs(evict, context.base) {
                        self.evicted += victims.len() as u64;
                    }
                }
            }
            Some(())
        });
    }

    pub(super) fn handle_timeout(&mut self, now: Duration, shared: &mut Shared) {
        self.transition_end.take_if(|end| *end <= now);
        if self.recheck_at.take_if(|at| *at <= now).is_some() {
            (0..shared.replicas.len()).for_each(|index| self.update_account(index, now, shared));
            self.recheck_at = self.accounts.iter().filter_map(|account| Some(account.requested?.until)).min();
        }
        if self.upkeep_at.is_some_and(|at| at <= now) {
            self.step_upkeep(now, shared);
        }
    }

    /// Does a bounded part of the upkeep of each replica in turn, and stops at the first that has more to do.
    fn step_upkeep(&mut self, now: Duration, shared: &mut Shared) {
        while self.upkeep_index < shared.replicas.len() {
            let has_more = shared.with_replica(self.upkeep_index, now, |replica, context| {
                replica.plain_mut().is_some_and(|replica| {
                    replica.trim_logs(|planner| planner.expire(), context.base)
                        || !replica.store_mut().release_logs_step(now)
                })
            });
            if has_more == Some(true) {
                self.upkeep_at = Some(now.saturating_add(STEP_PAUSE));
                return;
            }
            self.upkeep_index += 1;
        }
        self.upkeep_index = 0;
        // The next account of a replica with logs starts the timer again.
        self.upkeep_at = None;
    }
}

// Commands.
impl LogMemory {
    /// Frees the memory that holds no current message: most of the replication logs, large journals, and with
    /// `drops_outdated` one outdated replica.
    pub(super) fn reclaim(&mut self, mut drops_outdated: bool, now: Duration, shared: &mut Shared) {
        for index in 0..shared.replicas.len() {
            shared.with_replica(index, now, |replica, context| {
                let replica = replica.plain_mut()?;
                drops_outdated = drops_outdated && !replica.drop_outdated(context.base);
                replica.reclaim(context.base);
                replica.store_mut().drop_large_journal();
                Some(())
            });
        }
        self.recheck_soon(now);
    }

    /// Has the primaries evict about `bytes` from the logs of `level`. Returns the bytes that this frees.
    pub(super) fn evict(&mut self, level: Level, bytes: u64, now: Duration, shared: &mut Shared) -> u64 {
        let mut freed = 0;
        for index in 0..shared.replicas.len() {
            if freed < bytes {
                freed += self.evict_from(index, level, bytes - freed, now, shared).unwrap_or(0);
            }
        }
        freed
    }

    fn evict_from(
        &mut self,
        index: usize,
        level: Level,
        bytes: u64,
        now: Duration,
        shared: &mut Shared,
    ) -> Option<u64> {
        let account = self.accounts.get_mut(index).filter(|account| account.requested.is_none())?;
        let replica = shared.replicas.get(index)?;
        let (primary, logs) = (evicting_primary(replica, shared)?.clone(), logs_of(replica)?);
        let Victims { logs: victims, bytes } = logs.victims(level, bytes, Time::at(now));
        if victims.is_empty() {
            return None;
        }
        let until = now.saturating_add(REQUEST_TIMEOUT);
        account.requested =
            Some(Requested { bytes, is_only_small: level.is_only_small, trims: logs.trim_count(), until });
        self.request(primary, index, Demand::Evict(victims), now, shared);
        self.update_account(index, now, shared);
        self.recheck_soon(now);
        Some(bytes)
    }

    /// Has the primaries of this node's replicas refuse new keys for a while, and looks for expired ones.
    pub(super) fn refuse_keys(&mut self, now: Duration, shared: &mut Shared) {
        self.upkeep_at = earliest(self.upkeep_at, Some(now.saturating_add(KEY_REFUSAL / 2)));
        for index in 0..shared.replicas.len() {
            let replica = shared.replicas.get(index).filter(|replica| logs_of(replica).is_some());
            if let Some(primary) = replica.and_then(|replica| evicting_primary(replica, shared)).cloned() {
                self.request(primary, index, Demand::RefuseKeys, now, shared);
            }
        }
    }

    fn request(&mut self, primary: Peer, index: usize, demand: Demand, now: Duration, shared: &mut Shared) {
        let request = LogRequest { partition: shared.replicas.partition_at(index), demand };
        if primary == shared.settings.me {
            self.handle_request(request, now, shared);
        } else {
            shared.send(primary, Lane::Control, Message::LogRequest(request));
        }
    }

    /// The driver checks the limits after each step of a shard, also after this timer.
    fn recheck_soon(&mut self, now: Duration) {
        self.recheck_at = earliest(self.recheck_at, Some(now.saturating_add(REQUEST_TIMEOUT / 4)));
    }
}
