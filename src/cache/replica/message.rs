//! The wire messages between the replicas of one partition, and their validation.
//!
//! Fields and variants are encoded by position, so their order is part of the wire format. A message with a
//! counter or sequence number above [`MAX_NUMBER`] is ignored, so counting on from a received number cannot
//! overflow.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

use super::call_results::AppendedCalls;
use crate::cache::logs::Piece;
use crate::cache::store::{Entry, SnapshotHeader, Write};
use crate::cache::version::{Epoch, Lineage, Version};
use crate::types::Peer;

/// The maximum size of an owner set in a received config.
pub(super) const MAX_OWNERS: usize = 1024;
/// The maximum number of preceding owner sets in a received config.
pub(super) const MAX_SETS: usize = 64;
/// The highest epoch counter or sequence number that is accepted, and the highest epoch counter that is
/// issued.
///
/// One bad number from a faulty peer must not exhaust the counters. Accidental values lie near a power of
/// two, so they are either above this limit and ignored, or too far below it ever to reach it. Timestamps,
/// even in nanoseconds, are also far below it.
pub(super) const MAX_NUMBER: u64 = 3 << 61;

/// Returns the next epoch counter, or `None` if peers would reject it as out of range.
pub(super) fn next_counter(counter: u64) -> Option<u64> {
    counter.checked_add(1).filter(|next| *next <= MAX_NUMBER)
}

fn in_range(epoch: &Epoch) -> bool {
    epoch.counter <= MAX_NUMBER
}

fn is_bounded(version: &Version) -> bool {
    in_range(&version.epoch) && version.seq <= MAX_NUMBER
}

fn are_bounded(lineage: &Lineage) -> bool {
    lineage.entries().iter().all(|(epoch, base)| in_range(epoch) && base.iter().all(is_bounded))
}

fn write_in_range(write: &Write) -> bool {
    match write {
        Write::Merge(entries) => entries.iter().all(|entry| is_bounded(entry.version())),
        _ => true,
    }
}

fn header_in_range(header: &SnapshotHeader) -> bool {
    are_bounded(&header.lineage) && header.applied.iter().chain(&header.purged_through).all(is_bounded)
}

/// The owners of a partition in one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Config {
    /// The epoch. Its primary is the first owner.
    pub epoch: Epoch,
    /// The last write before the epoch; `None` if there was none.
    pub base: Option<Version>,
    /// The nodes that hold the partition, primary first.
    pub owners: Vec<Peer>,
    /// The preceding owner sets. This config becomes effective only when a quorum of each is fenced. Until it
    /// is known to be effective, a takeover may need a quorum of each as well.
    pub before: Vec<Vec<Peer>>,
}

impl Config {
    /// Returns the owners, followed by those of the preceding sets. A node may appear more than once.
    pub(crate) fn all_owners(&self) -> impl Iterator<Item = &Peer> {
        self.owners.iter().chain(self.before.iter().flatten())
    }

    /// Returns true if the preceding config had the same owners, as after a hand-over.
    pub(super) fn keeps_owners(&self) -> bool {
        let [before] = &self.before[..] else { return false };
        before.len() == self.owners.len() && before.iter().all(|owner| self.owners.contains(owner))
    }

    fn is_bounded(&self) -> bool {
        in_range(&self.epoch) && self.base.iter().all(is_bounded)
    }

    /// Returns true if a received config is self-consistent and within the size limits.
    pub(super) fn is_sound(&self) -> bool {
        let sets = || self.before.iter().chain(std::iter::once(&self.owners));
        self.owners.first() == Some(&self.epoch.primary)
            && self.before.len() <= MAX_SETS
            && sets().all(|owners| !owners.is_empty() && owners.len() <= MAX_OWNERS)
            && self.base.as_ref().is_none_or(|base| base.epoch < self.epoch)
    }
}

/// A node's state, as reported to a candidate with its promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// True if the node has a complete replica.
    pub whole: bool,
    /// The last write that the replica has applied.
    pub end: Option<Version>,
    /// The newest config that the node knows.
    pub config: Option<Config>,
    /// True if the node knows `config` to be effective.
    pub effective: bool,
}

/// A batch of versioned writes. One is stored inline: with many concurrent callers, most messages carry a
/// single write.
pub(crate) type Writes = SmallVec<[(Version, Write); 1]>;

fn write_writes<S: Serializer>(writes: &Writes, serializer: S) -> Result<S::Ok, S::Error> {
    writes.as_slice().serialize(serializer)
}

/// Deserializes through `Vec`, which does not trust the length prefix when it preallocates.
fn read_writes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Writes, D::Error> {
    Vec::deserialize(deserializer).map(SmallVec::from_vec)
}

/// A message between two replicas of one partition. The [module documentation](crate::cache::replica)
/// describes the protocol.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ReplicaMessage {
    /// Candidate to every member: requests a promise to accept nothing older than `attempt`.
    Inquire {
        /// The epoch that the candidate wants to begin.
        attempt: Epoch,
        /// The epoch of the candidate's newest config. A member that knows a newer one refuses.
        known: Option<Epoch>,
    },
    /// Member to candidate: grants the promise.
    Promise {
        /// The epoch that is promised.
        attempt: Epoch,
        /// The member's replica and newest config.
        report: Report,
    },
    /// Member to candidate: refuses the promise.
    Refuse {
        /// The epoch that is refused.
        attempt: Epoch,
        /// The highest epoch that the sender has promised.
        promised: Option<Epoch>,
        /// The newest config that the sender knows.
        config: Option<Config>,
        /// True if the sender knows `config` to be effective.
        effective: bool,
    },
    /// Asks the receiver to take over: its replica is more advanced than the sender's.
    Nominate {
        /// The highest epoch that the sender has promised. The takeover must use a later one.
        seen: Epoch,
        /// The config to be replaced.
        config: Option<Config>,
        /// True if the sender knows `config` to be effective.
        effective: bool,
        /// True if the operator has accepted the loss of committed writes.
        accept_loss: bool,
        /// Sent as `false`, and never read.
        replace: bool,
    },
    /// Forwards an operator's acceptance of data loss to the first owner in the view.
    AcceptLoss,
    /// Primary to follower: opens a stream, or continues it in a new epoch.
    NewConfig {
        /// The new config. It is accepted only from its own primary.
        config: Config,
        /// The primary's history, ending with the config's epoch.
        lineage: Lineage,
        /// The epoch that authorizes this one. A node refuses if it has promised a later epoch than `since`,
        /// other than the config's own. After a takeover `since` is the config's own epoch; after a
        /// reconfiguration or hand-over it is the preceding one.
        since: Epoch,
        /// True if the config is already effective.
        effective: bool,
        /// True if the stream continues with the next write. Otherwise the primary waits for a
        /// [`ReplicaMessage::Position`].
        goes_on: bool,
        /// The stream's ID, unique among the streams that the primary has opened for this partition.
        stream: u64,
    },
    /// Replica to primary: reports the replica's position.
    Position {
        /// The epoch of the newest config that the sender knows.
        epoch: Epoch,
        /// The replica's lineage and last write.
        header: SnapshotHeader,
        /// True if the replica is complete.
        whole: bool,
        /// True if the sender follows the primary's stream, false if it only holds a replica.
        follows: bool,
        /// The ID of the followed stream, or 0. A position from an earlier stream may be stale, because the
        /// replica can be released between two streams.
        stream: u64,
    },
    /// Primary to follower: the next writes of the stream.
    Append {
        /// The primary's epoch.
        epoch: Epoch,
        /// The write that precedes `entries`. It must be the follower's last write.
        prev: Option<Version>,
        /// Consecutive writes; empty in a probe.
        #[serde(serialize_with = "write_writes", deserialize_with = "read_writes")]
        entries: Writes,
        /// The low watermark: every owner has all writes up to here, so tombstones up to here may be purged
        /// after `tombstone_ttl`.
        all_have: Option<Version>,
        /// True if the primary is waiting for the acknowledgement. Otherwise the follower may delay it and
        /// acknowledge several messages at once.
        awaited: bool,
        /// The tracked calls of `entries`. They have an encoding of their own, which precedes the message.
        #[serde(skip)]
        calls: AppendedCalls,
    },
    /// Follower to primary: a cumulative acknowledgement.
    Ack {
        /// The epoch that the sender follows.
        epoch: Epoch,
        /// The last write that the sender has applied.
        end: Option<Version>,
        /// True if the replica is complete. Only then does the acknowledgement count towards a majority.
        whole: bool,
    },
    /// To a primary: the sender's promise forbids it to follow `epoch`.
    Reject {
        /// The epoch that is rejected.
        epoch: Epoch,
        /// The highest epoch that the sender has promised or followed.
        promised: Epoch,
        /// The newest config that the sender knows.
        config: Option<Config>,
        /// True if the sender knows `config` to be effective.
        effective: bool,
    },
    /// Primary to follower: starts a snapshot, replacing any partly received one.
    SnapshotBegin {
        /// The primary's epoch.
        epoch: Epoch,
        /// The primary's lineage and last write at the start of the snapshot.
        header: SnapshotHeader,
    },
    /// Primary to follower: one chunk of the snapshot.
    SnapshotChunk {
        /// The primary's epoch.
        epoch: Epoch,
        /// The chunk's number. It starts at 0 in each stream and continues across snapshots.
        number: u64,
        /// Records and tombstones, with their versions.
        entries: Vec<Entry>,
        /// True for the final chunk.
        last: bool,
        /// The primary's last write when the chunk was read. The replica is complete once it has all chunks
        /// and the `through` write of the final one.
        through: Option<Version>,
    },
    /// Follower to primary: the chunk is installed, and the next may be sent.
    SnapshotAck {
        /// The epoch that the sender follows.
        epoch: Epoch,
        /// The number of the installed chunk.
        number: u64,
    },
    /// Primary to every member: announces an effective config.
    Announce {
        /// The sender's config.
        config: Config,
        /// True if all wanted owners are active, so that other replicas can be released.
        settled: bool,
    },
    /// Primary to a non-owner that sent a [`ReplicaMessage::Position`]: its replica may be dropped.
    Release {
        /// The primary's epoch.
        epoch: Epoch,
    },
    /// Primary to a diverged replica: requests the entries that are not in the primary's history.
    Want {
        /// The primary's epoch.
        epoch: Epoch,
        /// The primary's history.
        lineage: Lineage,
        /// The primary's last write.
        end: Option<Version>,
    },
    /// Diverged replica to primary: one chunk of the entries requested by [`ReplicaMessage::Want`].
    Offer {
        /// The primary's epoch.
        epoch: Epoch,
        /// The chunk's number, from 0.
        number: u64,
        /// Records and tombstones, with their original versions. May be empty.
        entries: Vec<Entry>,
        /// True for the final chunk.
        last: bool,
    },
    /// Primary to diverged replica: the chunk is merged. After the final chunk the receiver drops its
    /// replica.
    OfferAck {
        /// The primary's epoch.
        epoch: Epoch,
        /// The number of the merged chunk.
        number: u64,
    },
    /// Primary to successor: the sender has stepped down, and the receiver, which has all writes, begins
    /// `epoch`.
    HandOver {
        /// The epoch that ends.
        from: Epoch,
        /// The epoch that begins. Its primary is the receiver.
        epoch: Epoch,
    },
    /// To the first owner in the view, which may have missed it: the newest config. Sent when the config's
    /// primary is gone, and ahead of [`ReplicaMessage::AcceptLoss`].
    Known {
        /// The newest config that the sender knows.
        config: Config,
        /// True if the sender knows `config` to be effective.
        effective: bool,
    },
    /// Like [`ReplicaMessage::SnapshotChunk`], for the logs of a history, which precede the records.
    LogChunk { epoch: Epoch, number: u64, pieces: Vec<Piece> },
    /// Like [`ReplicaMessage::Offer`], for the logs of a history, which precede the records.
    LogOffer { epoch: Epoch, number: u64, pieces: Vec<Piece> },
}

impl ReplicaMessage {
    /// Returns true if every epoch counter and write sequence number is at most [`MAX_NUMBER`].
    pub(super) fn is_bounded(&self) -> bool {
        use ReplicaMessage as M;
        let of = |config: &Option<Config>| config.iter().all(Config::is_bounded);
        match self {
            M::Inquire { attempt, known } => in_range(attempt) && known.iter().all(in_range),
            M::Promise { attempt, report } => {
                in_range(attempt) && report.end.iter().all(is_bounded) && of(&report.config)
            }
            M::Refuse { attempt, promised, config, .. } => {
                in_range(attempt) && promised.iter().all(in_range) && of(config)
            }
            M::Nominate { seen, config, .. } => in_range(seen) && of(config),
            M::AcceptLoss => true,
            M::NewConfig { config, lineage, since, .. } => {
                config.is_bounded() && are_bounded(lineage) && in_range(since)
            }
            M::Position { epoch, header, .. } | M::SnapshotBegin { epoch, header } => {
                in_range(epoch) && header_in_range(header)
            }
            M::Append { epoch, prev, entries, all_have, .. } => {
                let ends = prev.iter().chain(all_have);
                let write =
                    |(version, write): &(Version, Write)| is_bounded(version) && write_in_range(write);
                in_range(epoch) && ends.into_iter().all(is_bounded) && entries.iter().all(write)
            }
            M::Ack { epoch, end, .. } => in_range(epoch) && end.iter().all(is_bounded),
            M::Reject { epoch, promised, config, .. } => in_range(epoch) && in_range(promised) && of(config),
            M::SnapshotChunk { epoch, entries, through, .. } => {
                let entries = entries.iter().map(Entry::version);
                in_range(epoch) && entries.chain(through).all(is_bounded)
            }
            M::Offer { epoch, entries, .. } => {
                in_range(epoch) && entries.iter().map(Entry::version).all(is_bounded)
            }
            M::Announce { config, .. } | M::Known { config, .. } => config.is_bounded(),
            M::Want { epoch, lineage, end } => {
                in_range(epoch) && are_bounded(lineage) && end.iter().all(is_bounded)
            }
            M::HandOver { from, epoch } => in_range(from) && in_range(epoch),
            M::SnapshotAck { epoch, .. }
            | M::LogChunk { epoch, .. }
            | M::LogOffer { epoch, .. }
            | M::Release { epoch }
            | M::OfferAck { epoch, .. } => in_range(epoch),
        }
    }
}
