//! The outputs of a [`CacheNode`](super::CacheNode): effects for the driver, and status reports.

use serde::Serialize;

use crate::cache::error::CacheError;
use crate::cache::operation::Reply;
use crate::cache::partition::PartitionId;
use crate::cache::replica::{CacheEvent, OwnerState};
use crate::cache::version::Epoch;
use crate::types::Peer;
use crate::types::sort::sort;

/// The subset of a cache's partitions that one [`CacheNode`](super::CacheNode) manages: those whose number
/// modulo `of` equals `index`. All nodes must use the same number of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Shard {
    /// The number of the shard, in the range `0..of`.
    pub index: u32,
    /// The total number of shards. 0 is treated as 1.
    pub of: u32,
}

impl Shard {
    /// A single shard that contains every partition.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) const ALL: Self = Self { index: 0, of: 1 };

    /// Returns `true` if the shard contains `partition`.
    pub(crate) fn holds(self, partition: PartitionId) -> bool {
        partition.get() % self.of.max(1) == self.index
    }

    /// Returns the shard's partitions in ascending order, given the cache's partition count.
    pub(super) fn partitions(self, of_cache: u32) -> impl Iterator<Item = PartitionId> {
        (self.index..of_cache.max(1)).step_by(self.of.max(1) as usize).map(PartitionId::new)
    }

    /// Returns the index of one of the shard's partitions in [`Self::partitions`].
    pub(super) fn index_of(self, partition: PartitionId) -> usize {
        (partition.get() / self.of.max(1)) as usize
    }
}

/// An action for the driver, other than sending a message. Effects must be executed in the order in which they are
/// polled.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CacheEffect {
    /// An operation has finished. Emitted exactly once for each operation that was not cancelled.
    Done {
        /// The ticket with which the operation was started.
        ticket: u64,
        /// The result for the caller.
        result: Result<Reply, CacheError>,
    },
    /// Publish an event to the application.
    Event(CacheEvent),
    /// The status or the readiness may have changed. Consecutive notifications are coalesced.
    Changed,
}

/// The state of one partition as seen by this node. Returned by
/// [`Cache::status`](crate::cache::Cache::status).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The partition described.
    pub partition: PartitionId,
    /// The state of this node's replica.
    pub state: OwnerState,
    /// `true` if this node is the primary and accepts operations.
    pub serving: bool,
    /// The latest epoch that this node knows.
    pub epoch: Option<Epoch>,
    /// The primary of that epoch.
    pub primary: Option<Peer>,
    /// The owners in that epoch, the primary first.
    pub owners: Vec<Peer>,
    /// The owners that the ring assigns, the preferred primary first. They differ from `owners` until
    /// rebalancing is complete.
    pub wanted: Vec<Peer>,
    /// The number of records in this node's replica.
    pub records: u64,
    /// The size of the records and tombstones in this node's replica, in bytes.
    pub bytes: u64,
    /// The number of writes that the slowest owner has not acknowledged, or `None` if this node is not the
    /// primary.
    ///
    /// An owner that is receiving a snapshot counts as lacking all writes. Owners delay the acknowledgement
    /// of an `Async` write by up to 50 ms.
    pub lag: Option<u64>,
    /// The owners that have not acknowledged all writes. Empty if this node is not the primary.
    pub behind: Vec<Peer>,
}

/// A report on whether every partition of a cache is served and fully replicated, as seen by this node.
///
/// Returned by [`Cache::readiness`](crate::cache::Cache::readiness). It is not a readiness probe: one crash
/// makes [`is_ready`](Readiness::is_ready) false on all survivors. Use [`Muster::health`](crate::Muster::health).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Readiness {
    /// The total number of partitions.
    pub partitions: u32,
    /// The number of partitions that have a reachable primary.
    pub served: u32,
    /// The number of partitions that have a reachable primary and their full number of reachable owners. In a
    /// `Strong` cache, this is 0 while the consensus group lacks a leader or voters.
    pub complete: u32,
    /// The incomplete partitions in ascending order, truncated to [`Readiness::NAMED`] entries.
    pub missing: Vec<PartitionId>,
    /// The members of the view that have not yet announced whether they have the cache open.
    pub unknown: Vec<Peer>,
    /// The members of the view whose cache options conflict with this node's. They share no data with this
    /// node. [`CacheEvent::Disagrees`] names the option.
    ///
    /// [`CacheEvent::Disagrees`]: crate::cache::CacheEvent::Disagrees
    pub differs: Vec<Peer>,
    /// The participating nodes that have gone silent or whose connection is broken. Their replicas do not
    /// count until they return or are replaced.
    pub suspect: Vec<Peer>,
    /// The number of nodes that have the cache open with matching options, including this one.
    pub nodes: u32,
}

impl Readiness {
    /// The maximum length of [`missing`](Readiness::missing).
    pub const NAMED: usize = 64;

    /// Returns `true` if all partitions are complete, no member is [`unknown`](Readiness::unknown), and this
    /// node's options are those of a strict majority of the nodes that have the cache open.
    ///
    /// The last condition stops a rolling restart at the first node that starts with conflicting options,
    /// while the majority stays ready.
    pub fn is_ready(&self) -> bool {
        let outnumbered = !self.differs.is_empty() && self.differs.len() >= self.nodes as usize;
        self.complete == self.partitions && self.unknown.is_empty() && !outnumbered
    }

    /// Combines the reports for two disjoint sets of partitions of the same cache.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.partitions += other.partitions;
        self.served += other.served;
        self.complete += other.complete;
        self.missing.extend(other.missing);
        sort(&mut self.missing);
        self.missing.truncate(Self::NAMED);
        let named = [
            (&mut self.unknown, other.unknown),
            (&mut self.differs, other.differs),
            (&mut self.suspect, other.suspect),
        ];
        for (peers, others) in named {
            peers.extend(others);
            sort(peers);
            peers.dedup();
        }
        self.nodes = self.nodes.max(other.nodes);
        self
    }
}
