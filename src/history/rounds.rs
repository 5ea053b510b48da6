//! Decides when a node checks the groups that it follows, and which of them it compares. Sans-IO.
//!
//! A notice can be lost, with or without a gap, so the feeds have to be compared with their logs. A node takes part
//! once its application has opened the history with `Muster::history`.
//!
//! A round asks every node for the versions of the partitions that it serves. For those that have moved on from their
//! [`Checkpoint`], it asks which logs have changed. It compares only the feeds of those logs with their heads, and the
//! feeds that are *unverified*: new, found to differ, or changed by a notice or a page. So a cluster at rest costs one
//! small request per node, and a busy one costs the names of its busy groups.
//!
//! Invariant: a feed that is not unverified was equal to its head at its partition's checkpoint or later, on each node
//! for which there is one.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::feed::MIN_INTERVAL;
use super::interval::{GrowingInterval, MAX_INTERVAL};
use crate::cache::logs::Mark;
use crate::cache::{PartitionId, Version};
use crate::types::{NodeId, VecMap};

/// The shortest pause between two rounds. A lost peer raises a gap in each group, and one round should serve them all.
const MIN_PAUSE: Duration = Duration::from_millis(50);

/// The delay of the round that shows the primary a new follower of an empty log. Until then, an eviction takes that log
/// for one that a client has only looked at.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(2);
/// The interval at which a round compares all feeds. A primary drops an empty log that no node has checked for a week.
const FULL_INTERVAL: Duration = Duration::from_secs(86_400);

/// A partition, and a hash of its last write on a node that serves it.
pub(super) type Served = (PartitionId, u64);

/// A request with which a node that has subscribers asks another node about the logs that it stores, to find the feeds
/// that have missed messages. Its variants are encoded by position, so new ones go last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Query {
    /// The reply is a `Vec<Served>`.
    Versions,
    /// Each log's name comes with the end position and the last edit that its feed has reached, combined in a `Mark`.
    /// The reply is an `Option<Vec<usize>>`: the indices of those that differ, if the node serves the partition.
    Compare(PartitionId, Vec<(Bytes, Mark)>),
    /// Each partition comes with the version of its checkpoint, if it has one. The reply is a
    /// `VecMap<PartitionId, Changes>` of those that the node serves.
    Changes(VecMap<PartitionId, Option<Version>>),
}

/// The changes of a partition since a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Changes {
    /// The last write of the partition.
    pub(super) version: Version,
    /// The [hashes](log_hash) of the logs whose heads may have changed, or `None` if any may have.
    pub(super) logs: Option<BTreeSet<u32>>,
}

/// Abbreviates the name of a log. A collision only adds a comparison.
pub(super) fn log_hash(log: &[u8]) -> u32 {
    xxh3_64(log) as u32
}

/// The state of a partition on a node, from before a comparison that the node has answered.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Checkpoint {
    /// The hash of the partition's last write, as in [`Served`].
    hash: u64,
    /// Unknown if the node cannot tell its changes.
    version: Option<Version>,
}

/// The checkpoints of the partitions that one node serves.
pub(super) type Checkpoints = VecMap<PartitionId, Checkpoint>;

/// The comparison of one partition with one node.
#[derive(Debug)]
pub(super) struct Comparison {
    /// The checkpoint that holds once the node has answered.
    next: Checkpoint,
    /// The hashes of the logs that may have changed, or `None` for all, as in [`Changes::logs`].
    changed: Option<BTreeSet<u32>>,
}

impl Comparison {
    /// Returns the query for the partitions that have moved on from their checkpoints, if any have.
    pub(super) fn query(served: &[Served], checkpoints: &Checkpoints) -> Option<Query> {
        let mut moved = VecMap::new();
        for (partition, hash) in served {
            let last = checkpoints.get(partition);
            if last.is_none_or(|last| last.hash != *hash) {
                moved.insert(*partition, last.and_then(|last| last.version.clone()));
            }
        }
        if moved.is_empty() { None } else { Some(Query::Changes(moved)) }
    }

    /// Decides which logs to compare, given the `hash` of the partition's last write and its `last` checkpoint.
    /// `changes` is the node's reply to [`Comparison::query`], if it has given one for this partition.
    pub(super) fn new(hash: u64, last: Option<Checkpoint>, changes: Option<Changes>) -> Self {
        match (last, changes) {
            (Some(last), _) if last.hash == hash => Self { next: last, changed: Some(BTreeSet::new()) },
            (last, Some(Changes { version, logs })) => {
                // Without an earlier checkpoint, any log may have changed.
                let changed = if last.is_some() { logs } else { None };
                Self { next: Checkpoint { hash, version: Some(version) }, changed }
            }
            (_, None) => Self { next: Checkpoint { hash, version: None }, changed: None },
        }
    }

    /// Returns `true` if the feed of `log` must be compared with its head.
    pub(super) fn includes(&self, log: &[u8], is_unverified: bool) -> bool {
        is_unverified || self.changed.as_ref().is_none_or(|changed| changed.contains(&log_hash(log)))
    }

    pub(super) fn into_checkpoint(self) -> Checkpoint {
        self.next
    }
}

#[derive(Debug)]
pub(super) struct Rounds {
    due: Duration,
    interval: GrowingInterval,
    not_before: Duration,
    /// From this time on, the next round compares all feeds.
    full_at: Duration,
    checkpoints: VecMap<NodeId, Checkpoints>,
}

impl Rounds {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            due: now + MAX_INTERVAL,
            interval: GrowingInterval::starting_at_max(MIN_INTERVAL),
            not_before: now,
            full_at: now + FULL_INTERVAL,
            checkpoints: VecMap::new(),
        }
    }

    /// Returns when the next round begins.
    pub(super) fn due(&self) -> Duration {
        self.due.max(self.not_before)
    }

    /// Schedules rounds at growing intervals, because notices of any group may be missing. The repeats find an append
    /// that was still in flight, and the result of the merge after a network split.
    pub(super) fn disturb(&mut self, now: Duration) {
        self.due = self.due.min(now);
        self.interval.reset();
    }

    /// Schedules a round for a feed that has begun to follow an empty log.
    pub(super) fn hasten(&mut self, now: Duration) {
        self.due = self.due.min(now + FIRST_CHECK_DELAY);
    }

    /// Begins a round, and hands it the checkpoints. Only those that it renews remain.
    pub(super) fn begin(&mut self, now: Duration) -> VecMap<NodeId, Checkpoints> {
        self.due = now + self.interval.advance();
        if self.full_at <= now {
            self.full_at = now + FULL_INTERVAL;
            self.checkpoints.clear();
        }
        std::mem::take(&mut self.checkpoints)
    }

    /// Ends a round. It is complete if some node has answered for each partition that has feeds.
    pub(super) fn end(&mut self, checkpoints: VecMap<NodeId, Checkpoints>, is_complete: bool, now: Duration) {
        self.checkpoints = checkpoints;
        self.not_before = now + if is_complete { MIN_PAUSE } else { MIN_INTERVAL };
        if !is_complete {
            self.disturb(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::Epoch;
    use crate::tests::golden::peer;

    // Catches: a quiet feed that is compared after a write to another log, and one that is skipped without a checkpoint or
    // beside a node that cannot tell its changes.
    #[test]
    fn a_comparison_includes_the_changed_logs_or_else_all() {
        let version = Version::new(Epoch::new(1, peer("a")), 1);
        let last = Some(Checkpoint { hash: 1, version: Some(version.clone()) });
        let one = Some(Changes { version: version.clone(), logs: Some([log_hash(b"busy")].into()) });
        let unknown = Some(Changes { version, logs: None });
        for (hash, last, changes, expected) in [
            (1, &last, &None, [false, false]),
            (2, &last, &one, [true, false]),
            (2, &last, &unknown, [true, true]),
            (2, &last, &None, [true, true]),
            (2, &None, &one, [true, true]),
        ] {
            let comparison = Comparison::new(hash, last.clone(), changes.clone());
            assert_eq!(
                [b"busy", b"idle"].map(|log| comparison.includes(log, false)),
                expected,
                "{comparison:?}"
            );
            assert!(comparison.includes(b"idle", true));
        }
    }
}
