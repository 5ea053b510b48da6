//! The calls by which the driver and a history reach a shard's [logs](crate::cache::logs), other than by a command.

use std::time::Duration;

use super::CacheNode;
use super::log_memory::LogUsage;
use crate::cache::logs::Level;

// Memory; see `log_memory`.
impl CacheNode {
    #[inline]
    pub(crate) fn log_usage(&self) -> LogUsage {
        self.log_memory.usage()
    }

    /// Returns `true` if the logs may use all of `max_memory`, because the ring has just changed or gives this node every
    /// partition.
    pub(crate) fn may_use_reserve(&self) -> bool {
        self.log_memory.may_use_reserve()
    }

    /// Returns about the highest weight of a log that can be evicted, or of one with at most one message.
    pub(crate) fn top_log_weight(&self, is_only_small: bool, now: Duration) -> Option<i128> {
        self.log_memory.top_weight(is_only_small, now, &self.shared)
    }

    /// Frees most of the replication logs, and with `drops_outdated` one replica that a snapshot is replacing.
    pub(crate) fn reclaim_logs(&mut self, drops_outdated: bool, now: Duration) {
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

#[cfg(feature = "history")]
impl CacheNode {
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

    /// Returns the logs that finished merges have changed since the last call.
    pub(crate) fn take_merged_logs(&mut self) -> Vec<crate::types::Group> {
        let replicas = &mut self.shared.replicas;
        let merged = |index| Some(replicas.get_mut(index)?.plain_mut()?.take_merged_logs());
        (0..self.shared.settings.partitions().count()).filter_map(merged).flatten().collect()
    }
}
