//! The outputs of a [`Replica`](super::Replica): effects for its caller to execute in order, events for the
//! application, and the state that it reports.

use serde::{Deserialize, Serialize};

use super::call_results::CallResults;
use super::message::ReplicaMessage;
#[cfg(feature = "consensus")]
use crate::cache::consensus::{Change, CopyMessage, SearchMessage};
use crate::cache::error::CacheError;
use crate::cache::operation::Reply;
use crate::cache::partition::PartitionId;
use crate::cache::store::{Loser, PurgedKeys};
use crate::cache::version::{Epoch, Version};
use crate::transport::Lane;
use crate::types::Peer;

/// The state of one partition on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum OwnerState {
    /// The node holds no replica.
    #[default]
    Absent,
    /// The replica is being built or catching up, or is waiting to be made an owner or released.
    Syncing,
    /// The node is an owner and has a complete replica.
    Active,
}

/// Whether a replica contains a given write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// The replica has applied the write.
    Yes,
    /// The replica lacks the write, but may still receive it.
    NotYet,
    /// The write is not in the surviving history and will never arrive.
    Lost,
}

/// A notification from a cache to the operator or the application.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CacheEvent {
    /// A write that one side of a network split accepted has lost in the merge. The primary that merges
    /// reports each such write at least once. It may also report a write that an earlier merge brought in and
    /// a normal write has since overwritten, because the two cases cannot be told apart.
    Conflict {
        /// The partition that was merged.
        partition: PartitionId,
        /// The losing write.
        loser: Loser,
    },
    /// Another node has opened the cache with a different value for an option that must match. The two nodes
    /// share no data, and operations continue among the nodes that agree.
    Disagrees {
        /// A [`CacheError::ConfigMismatch`] with the option and both values.
        error: CacheError,
    },
    /// This node has started to serve a partition as primary. The event is not repeated when the same primary
    /// changes the owners.
    Primary {
        /// The partition that this node now serves.
        partition: PartitionId,
        /// The epoch in which it started to serve.
        epoch: Epoch,
    },
    /// The [`OwnerState`] of a partition on this node has changed.
    State {
        /// The partition whose state changed.
        partition: PartitionId,
        /// The new state.
        state: OwnerState,
    },
    /// Too few nodes are reachable to create a partition, take it over or change its owners without the risk
    /// of losing acknowledged writes. The attempt is repeated at each membership change. The partition
    /// continues with the reachable replicas when the [loss policy](crate::cache::LossPolicy) allows it or an
    /// operator accepts the loss.
    Stalled {
        /// The stalled partition.
        partition: PartitionId,
        /// The number available: owners with a complete replica for a takeover, owners that are in the view
        /// or known to have restarted for a change of owners, and nodes for a creation.
        got: usize,
        /// The number required.
        need: usize,
    },
    /// A replica may not have been merged completely, because tombstones had been purged on one side of the split.
    ///
    /// Its records that the surviving side may have deleted are reported as [`CacheEvent::Conflict`]. Deletes that
    /// only it applied are undone if `max_memory` has displaced their tombstones; no other event reports them.
    Discarded {
        /// The partition that was merged.
        partition: PartitionId,
        /// The node whose replica was discarded.
        owner: Peer,
        /// The last write that it shared with the surviving replica.
        common: Option<Version>,
    },
    /// A partition has continued without a quorum of its owners, by the
    /// [loss policy](crate::cache::LossPolicy) or by an operator's decision. Acknowledged writes that only the
    /// missing owners had are lost. The node that continues as primary reports it.
    ///
    /// If a `Strong` cache's new Raft group has not inherited the partition, each node that knew of the earlier group
    /// reports it, with no `missing` owners and no `records`.
    #[non_exhaustive]
    DataLoss {
        /// The partition that continued.
        partition: PartitionId,
        /// The owners without which it continued.
        missing: Vec<Peer>,
        /// The number of records with which it continued; 0 if no replica was left.
        records: u64,
    },
    /// A merge after a split has appended messages of a group's message history again, or has lost them. Only the cache
    /// that stores that history emits it.
    #[doc(hidden)]
    LogMerged { group: crate::types::Group, reappended: u64, lost: u64 },
}

/// An action for the caller of a replica, `Strong` or not, to execute, in the order of emission.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ReplicaEffect {
    /// Send `message` to the peer `to`.
    Send {
        to: Peer,
        /// Messages are ordered within a lane, but not across lanes.
        lane: Lane,
        message: ReplicaMessage,
    },
    /// Send `keys` to the receiver of a snapshot, on the lane of its chunks.
    SendPurged { to: Peer, keys: PurgedKeys },
    /// Send `results` likewise.
    SendCallResults { to: Peer, results: CallResults },
    #[cfg(feature = "consensus")]
    Strong(StrongEffect),
    /// A write has finished. Emitted exactly once for each [`write`](super::Replica::write) that returned
    /// `Ok(None)`, unless its ticket was forgotten.
    Written {
        /// The ticket passed to `write`.
        ticket: u64,
        result: Result<Reply, CacheError>,
    },
    /// Deliver an event to the application.
    Event(CacheEvent),
    /// The primary, the owners or this node's state may have changed.
    Changed,
}

/// An action that only the replica of a `Strong` cache asks for.
#[cfg(feature = "consensus")]
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StrongEffect {
    /// Like [`ReplicaEffect::Send`].
    Send { to: Peer, lane: Lane, message: CopyMessage },
    /// Like `Send`, in the search for a remaining copy.
    SendSearch { to: Peer, message: SearchMessage },
    /// Submit the change to the Raft group.
    Propose(Change),
    /// Stop resubmitting the change.
    Withdraw(Change),
}

#[cfg(feature = "consensus")]
impl From<StrongEffect> for ReplicaEffect {
    fn from(effect: StrongEffect) -> Self {
        Self::Strong(effect)
    }
}
