//! The messages that the nodes of a cache exchange.
//!
//! These types define the wire format. Variants and fields are encoded by position, so they must not be
//! reordered or extended.

use serde::{Deserialize, Serialize};

use crate::cache::config::{CacheTerms, ReadMode, WriteMode};
use crate::cache::error::CacheError;
use crate::cache::operation::{Operation, Outcome, Reply};
use crate::cache::partition::PartitionId;
use crate::cache::replica::ReplicaMessage;
use crate::cache::version::{Epoch, Version};
use crate::types::Peer;

/// A message between the corresponding shards of two nodes. Any message may arrive on any lane.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum CacheMessage {
    /// Announces that the sender has the cache open.
    Hello {
        /// The options that must match on all nodes.
        terms: CacheTerms,
        /// The sender's number of shards, which must match too.
        shards: u32,
        /// The opening number, which distinguishes successive openings of the cache within one incarnation of
        /// the sender.
        life: u32,
        /// `true` if the sender is handing over its partitions.
        draining: bool,
        /// `true` if the sender has received the receiver's `Hello` on this link.
        heard: bool,
    },
    /// Announces that the sender has no cache of this name open. A driver without a
    /// [`CacheNode`](super::CacheNode) for the name answers any frame of messages for it with a `NotOpen` frame
    /// head, which the receiving driver passes to each shard as this message.
    NotOpen,
    /// Announces that the sender has closed the cache and serves nothing from now on.
    Bye,
    /// A replication message between two replicas of a partition.
    Replica {
        /// The partition being replicated.
        partition: PartitionId,
        /// The wrapping sum of both nodes' opening numbers. It fences off messages from or to another
        /// opening.
        session: u32,
        /// The payload for the receiving replica.
        message: ReplicaMessage,
    },
    /// An operation that the receiver must execute or reject. It is never forwarded a second time.
    Forward {
        /// The sender's request ID. A resend of the operation carries the same ID.
        request: u64,
        /// The partition that the operation addresses.
        partition: PartitionId,
        /// The operation to execute.
        operation: Operation,
        /// The modes, timeout and resend information.
        options: ForwardOptions,
        /// The latest epoch that the sender knows. A primary of an earlier one rejects the operation.
        epoch: Option<Epoch>,
    },
    /// The response to a `Forward`.
    Answer {
        /// The request ID of the `Forward`.
        request: u64,
        /// The send attempt being answered; see [`ForwardOptions::attempt`].
        attempt: u32,
        /// The result of the operation.
        #[serde(with = "super::codec::result_codec")]
        result: Result<Reply, CacheError>,
    },
    /// One owner's response to the `Forward` of a quorum read.
    Copy {
        /// The request ID of the `Forward`.
        request: u64,
        /// The latest epoch that the owner knows.
        epoch: Option<Epoch>,
        /// The owners of that epoch.
        owners: Vec<Peer>,
        /// Whether the replica has the session's writes: `Some(true)` if so, `Some(false)` if one was lost,
        /// and `None` if one has not arrived yet.
        covers: Option<bool>,
        /// The last write that the replica has applied.
        end: Option<Version>,
        /// The result of the read. It is an error if the replica is not active or the query is invalid for
        /// its records.
        #[serde(with = "super::codec::result_codec")]
        result: Result<Reply, CacheError>,
    },
    /// A read repair request: asks the primary to catch up an owner that a quorum read found to be behind.
    Nudge {
        /// The partition that was read.
        partition: PartitionId,
        /// The lagging owner.
        owner: Peer,
    },
    /// A message between the shards of a `Strong` cache. This variant must stay last, because it exists only
    /// with the `consensus` feature.
    #[cfg(feature = "consensus")]
    Strong {
        /// The wrapping sum of both nodes' opening numbers, as in [`CacheMessage::Replica`].
        session: u32,
        /// The consensus, lease or replication payload.
        message: super::strong::StrongMessage,
    },
}

impl CacheMessage {
    /// Returns the approximate bytes of operation or result data, for the driver's send queue limit.
    /// Replication messages count as zero, because their own flow control windows bound them.
    pub(crate) fn payload_len(&self) -> usize {
        match self {
            CacheMessage::Forward { operation, .. } => operation.wire_len(),
            CacheMessage::Answer { result: Ok(reply), .. } | CacheMessage::Copy { result: Ok(reply), .. } => {
                reply.outcome.wire_len()
            }
            _ => 0,
        }
    }

    /// Sheds load for a congested peer by replacing a read result with [`CacheError::Busy`]. The response to
    /// a write is kept: it is small, and the write has already been executed.
    pub(crate) fn shed_read_result(&mut self) {
        if let CacheMessage::Answer { result, .. } | CacheMessage::Copy { result, .. } = self
            && let Ok(Reply { outcome: Outcome::Records(_) | Outcome::Bindings(_), .. }) = result
        {
            *result = Err(CacheError::Busy);
        }
    }
}

/// The options that accompany a forwarded operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardOptions {
    /// When a write is acknowledged.
    pub write_mode: WriteMode,
    /// Which replicas may answer a read.
    pub read_mode: ReadMode,
    /// The session's writes, which a read must reflect.
    pub at_least: Vec<Version>,
    /// The receiver's timeout in milliseconds: the origin's remaining time, minus a reserve for the response.
    pub patience_ms: u32,
    /// `true` if an earlier attempt may have reached the receiver, which must then deduplicate the write.
    pub again: bool,
    /// The number of this send attempt. The response echoes it, because the rejection of an earlier attempt
    /// does not imply that a later one was rejected.
    pub attempt: u32,
}
