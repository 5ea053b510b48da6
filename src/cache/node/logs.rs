//! The calls by which the driver and a history reach a shard's [logs](crate::cache::logs), other than by a command.

use std::time::Duration;

use super::CacheNode;
use super::log_memory::LogUsage;
use crate::cache::logs::{Evicted, Level};
use crate::transport::Lane;

// Memory; see `log_memory`.
impl CacheNode {
    /// Returns the memory of the logs, with the replies that this shard retains for their writers.
    #[inline]
    pub(crate) fn log_usage(&self) -> LogUsage {
        let usage = self.log_memory.usage();
        let replies = if usage.demand > 0 { self.server.heap_bytes() as u64 } else { 0 };
        LogUsage { demand: usage.demand + replies, ..usage }
    }

    /// Returns `true` if the logs may use all of `max_memory`, because the ring has just changed or gives this node every
    /// partition.
    pub(crate) fn may_use_reserve(&self) -> bool {
        self.log_memory.may_use_reserve()
    }

    /// Returns the messages that this shard's primaries have evicted.
    pub(crate) fn evicted_messages(&self) -> Evicted {
        self.log_memory.evicted_messages()
    }

    /// Returns about the highest weight of a log that can be evicted, or of one with at most one message.
    pub(crate) fn top_log_weight(&self, is_only_small: bool, now: Duration) -> Option<i128> {
        self.log_memory.top_weight(is_only_small, now, &self.shared)
    }

    /// Frees most of the replication logs and the retained replies, and with `drops_outdated` one replica that a snapshot is replacing.
    pub(crate) fn reclaim_logs(&mut self, drops_outdated: bool, now: Duration) {
        self.server.shrink(super::memory::share_of_limit(&self.shared) / 32);
        self.log_memory.reclaim(drops_outdated, now, &mut self.shared);
        self.run_to_quiescence(now);
    }

    /// Has the primaries evict about `bytes` from the logs of `level`. Returns the bytes that this frees.
    pub(crate) fn evict_logs(&mut self, level: Level, bytes: u64, now: Duration) -> u64 {
        let freed = self.log_memory.evict(level, bytes, now, &mut self.shared);
        self.run_to_quiescence(now);
        freed
    }

    /// Has the primaries of this node's replicas refuse new idempotency keys for a while.
    pub(crate) fn refuse_log_keys(&mut self, now: Duration) {
        self.log_memory.refuse_keys(now, &mut self.shared);
        self.run_to_quiescence(now);
    }
}

// The data format; see `peers::log_format`.
impl CacheNode {
    /// Returns `true` if this node sees no old node, and either a peer has adopted the format or all voters agree that
    /// there is none.
    pub(super) fn is_log_format_due(&self) -> bool {
        let membership = &self.shared.membership;
        let (peers, participants) = (membership.peers(), membership.participants());
        let has_met_all_voters = || {
            let is_agreed = participants.complete && participants.confirmed && participants.side.has_joined;
            is_agreed && membership.shortfall().is_none() && !membership.is_any_absent()
        };
        self.shared.settings.config.logs.has_own_storage
            && !peers.sees_older_release()
            && (peers.has_heard_of_log_format() || (!peers.has_older_release() && has_met_all_voters()))
    }

    pub(super) fn adopt_log_format(&mut self) {
        let shared = &mut self.shared;
        let Some(greetings) = shared.membership.peers_mut().adopt_log_format(&shared.settings.config) else {
            return;
        };
        for (peer, hello) in greetings {
            shared.send(peer, Lane::Control, hello);
        }
        shared.outbox.mark_changed();
    }
}

#[cfg(feature = "history")]
impl CacheNode {
    /// Returns `true` if this shard has adopted the data format with logs, so that a partition may have some.
    pub(crate) fn has_log_format(&self) -> bool {
        self.shared.peers().has_log_format()
    }

    /// Returns `true` if this node serves `partition`, and imports its records.
    pub(crate) fn imports_records(&self, partition: crate::cache::PartitionId) -> bool {
        self.served_store(partition).is_some_and(|store| self.shared.has_own_storage(store))
    }

    /// Sets the limits of the logs that this node serves, for a history that has been opened again.
    pub(crate) fn set_retention(&mut self, retention: crate::cache::logs::Retention) {
        if self.shared.settings.config.logs.retention != retention {
            std::sync::Arc::make_mut(&mut self.shared.settings.config).logs.retention = retention;
        }
    }

    /// Returns the planner of a partition that this node serves, if it has logs.
    pub(crate) fn log_planner(
        &self,
        partition: crate::cache::PartitionId,
        now: Duration,
    ) -> Option<crate::cache::logs::Planner<'_>> {
        self.served_store(partition)?.log_planner(&self.shared.settings.config, now)
    }

    /// Records that a follower has checked these logs of a partition that this node serves.
    pub(crate) fn note_log_uses(
        &mut self,
        partition: crate::cache::PartitionId,
        logs: &[crate::types::Group],
        now: Duration,
    ) {
        let Some(index) = self.shared.replicas.index_of(partition) else { return };
        for batch in logs.chunks(crate::cache::logs::BATCH_LEN) {
            self.shared.with_replica(index, now, |replica, context| {
                Some(replica.plain_mut()?.trim_logs(|planner| planner.note_uses(batch), context.base))
            });
        }
        self.run_to_quiescence(now);
    }

    /// Returns the logs that finished merges have changed since the last call.
    pub(crate) fn take_merged_logs(&mut self) -> Vec<crate::types::Group> {
        let replicas = &mut self.shared.replicas;
        let merged = |index| Some(replicas.get_mut(index)?.plain_mut()?.take_merged_logs());
        (0..self.shared.settings.partitions().count()).filter_map(merged).flatten().collect()
    }
}
