//! The wire messages between the replicas of one `Strong` partition, and their validation. Fields and
//! variants are encoded by position, so their order is part of the wire format.

use serde::{Deserialize, Serialize};

use crate::cache::consensus::Decided;
use crate::cache::consensus::message::MAX_NUMBER;
use crate::cache::store::{Entry, SnapshotHeader, Write};
use crate::cache::version::{Epoch, Version};

/// The maximum number of epochs in the `tail` of a received `Opened`.
const MAX_TAIL_EPOCHS: usize = 4096;
/// The maximum number of entries in a received `Append` or `Piece`.
const MAX_ENTRIES: usize = 1 << 20;

/// A message on the replication stream of a `Strong` partition. The [module
/// documentation](crate::cache::consensus) describes the protocol. Every message carries its stream's ID, and
/// messages of a replaced stream are ignored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum CopyMessage {
    /// Primary to follower: opens a stream and asks for the follower's position. On an open stream, it announces
    /// the primary's next config, and the answer is ignored.
    Open {
        /// The ID of the new stream.
        stream: u64,
        /// The decided config that makes the sender the primary.
        config: Decided,
    },
    /// Follower to primary: answers `Open` with the replica's position.
    Opened {
        /// The ID from `Open`.
        stream: u64,
        /// True if the sender has a complete replica.
        whole: bool,
        /// The last write that the sender has applied.
        applied: Option<Version>,
        /// The logged writes after `applied`: each epoch with its last sequence number.
        tail: Vec<(Epoch, u64)>,
    },
    /// Primary to follower: starts a snapshot. The follower discards its replica.
    Snapshot {
        /// The ID from `Open`.
        stream: u64,
        /// The primary's lineage and last applied write at the start of the snapshot.
        header: SnapshotHeader,
    },
    /// Primary to follower: one chunk of the snapshot.
    Piece {
        /// The ID from `Open`.
        stream: u64,
        /// Records and tombstones, with their versions.
        entries: Vec<Entry>,
        /// True for the final chunk.
        last: bool,
    },
    /// Follower to primary: the chunk is installed, and the next may be sent.
    PieceIn {
        /// The ID from `Open`.
        stream: u64,
    },
    /// Primary to follower: the next writes to log (*prepare*), and the commit point (*commit*).
    Append {
        /// The ID from `Open`.
        stream: u64,
        /// The sequence number that precedes `entries`.
        after: u64,
        /// Consecutive writes; empty if only the commit point is sent.
        entries: Vec<(Version, Write)>,
        /// The sequence number up to which all writes are committed and may be applied.
        commit: u64,
    },
    /// Follower to primary: a cumulative acknowledgement.
    Logged {
        /// The ID from `Open`.
        stream: u64,
        /// The sequence number up to which the sender's log matches the primary's.
        end: u64,
    },
    /// Primary to follower: closes the stream, because the receiver is no longer needed.
    Drop {
        /// The ID from `Open`.
        stream: u64,
    },
}

fn is_bounded(version: &Version) -> bool {
    version.seq <= MAX_NUMBER && version.epoch.counter <= MAX_NUMBER
}

impl CopyMessage {
    /// Returns true if a received message is self-consistent and within the limits.
    pub(super) fn is_sound(&self) -> bool {
        match self {
            CopyMessage::Open { config, .. } => config.is_sound(),
            CopyMessage::Opened { applied, tail, .. } => {
                let bounded =
                    |(epoch, last): &(Epoch, u64)| epoch.counter <= MAX_NUMBER && *last <= MAX_NUMBER;
                tail.len() <= MAX_TAIL_EPOCHS
                    && applied.iter().all(is_bounded)
                    && tail.iter().all(bounded)
                    && tail.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1)
            }
            CopyMessage::Append { after, entries, .. } => {
                let follows = entries
                    .iter()
                    .zip(1..)
                    .all(|((version, _), at)| after.checked_add(at) == Some(version.seq));
                let rises = entries.windows(2).all(|pair| pair[0].0.epoch <= pair[1].0.epoch);
                // `Strong` partitions never diverge, so a merge write is invalid.
                let plain = entries.iter().all(|(_, write)| !matches!(write, Write::Merge(_)));
                let bounded = *after <= MAX_NUMBER && entries.iter().all(|(version, _)| is_bounded(version));
                entries.len() <= MAX_ENTRIES && follows && rises && plain && bounded
            }
            CopyMessage::Piece { entries, .. } => entries.len() <= MAX_ENTRIES,
            CopyMessage::Snapshot { header, .. } => {
                let epochs = header.lineage.entries().iter();
                header.applied.iter().all(is_bounded)
                    && epochs.clone().all(|(epoch, _)| epoch.counter <= MAX_NUMBER)
                    && epochs.flat_map(|(_, base)| base).all(is_bounded)
            }
            CopyMessage::PieceIn { .. } | CopyMessage::Logged { .. } | CopyMessage::Drop { .. } => true,
        }
    }
}
