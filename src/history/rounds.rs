//! Decides when a node checks the groups that it follows, and which partitions it compares. Sans-IO.
//!
//! A *round* asks every node for the versions of the partitions that it serves, and compares the feeds of a partition
//! with their logs' heads unless that version is verified. So a cluster at rest costs one small request per node.
//!
//! Invariant: a version is *verified* only if all feeds of its partition were equal to its heads, and no feed has taken
//! a notice or a page since.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::feed::{MAX_INTERVAL, MIN_INTERVAL};
use crate::cache::PartitionId;
use crate::cache::operation::log::Mark;

/// The shortest pause between two rounds. A lost peer disturbs each group separately.
const MIN_PAUSE: Duration = Duration::from_millis(50);

/// A partition, and a hash of its last write on a node that serves it.
pub(super) type Served = (PartitionId, u64);

/// A request between the nodes that have a history open. Its variants are encoded by position, so new ones go last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Query {
    /// The reply is a `Vec<Served>`.
    Versions,
    /// Each log comes with the identity of the head that its feed has reached. The reply is an `Option<Vec<usize>>`: the
    /// indices of those that differ, if the node serves the partition.
    Compare(PartitionId, Vec<(Bytes, Mark)>),
}

/// A set of partitions. It may hold more than were inserted, if a history has over 64.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Partitions(pub(super) u64);

impl Partitions {
    pub(super) fn of(partition: PartitionId) -> Self {
        Self(1 << (partition.get() % u64::BITS))
    }

    fn contains(self, partition: PartitionId) -> bool {
        self.0 & Self::of(partition).0 != 0
    }
}

#[derive(Debug)]
pub(super) struct Rounds {
    due: Duration,
    interval: Duration,
    not_before: Duration,
    verified: BTreeSet<Served>,
}

impl Rounds {
    pub(super) fn new(now: Duration) -> Self {
        Self { due: now + MAX_INTERVAL, interval: MAX_INTERVAL, not_before: now, verified: BTreeSet::new() }
    }

    /// Returns when the next round begins.
    pub(super) fn due(&self) -> Duration {
        self.due.max(self.not_before)
    }

    /// Schedules rounds at growing intervals, because notices of any group may be missing. The repeats find an append
    /// that was still in flight, and the result of a merge.
    pub(super) fn disturb(&mut self, now: Duration) {
        (self.due, self.interval) = (self.due.min(now), MIN_INTERVAL);
    }

    /// Begins a round, and returns the versions that it need not compare. Feeds of `changed` have taken a notice or a
    /// page since the last round began.
    pub(super) fn begin(&mut self, changed: Partitions, now: Duration) -> BTreeSet<Served> {
        self.due = now + self.interval;
        self.interval = (self.interval * 4).min(MAX_INTERVAL);
        self.verified.retain(|(partition, _)| !changed.contains(*partition));
        std::mem::take(&mut self.verified)
    }

    /// Ends a round. It is complete if some node has answered for each partition that has feeds.
    pub(super) fn end(&mut self, verified: BTreeSet<Served>, is_complete: bool, now: Duration) {
        (self.verified, self.not_before) =
            (verified, now + if is_complete { MIN_PAUSE } else { MIN_INTERVAL });
        if !is_complete {
            self.disturb(now);
        }
    }
}
