//! The options of a cache that are a choice among variants, and their names in configuration files.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

use super::one_of;
use crate::config::ConfigError;
use crate::config::choice::Choice;

/// The kind of table, which determines how many records a key can have.
///
/// In both kinds of bag, the records of a key are returned in value order, not in insertion order: they are
/// compared field by field, using the [order of terms](crate::cache::term#ordering-and-hashing).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Table {
    /// One record per key within a partition. A put replaces the existing record.
    #[default]
    Set,
    /// Like [`Set`](Table::Set), but pattern matches across all partitions are also sorted by key.
    OrderedSet,
    /// Any number of distinct records per key, returned in value order. Identical records are stored once.
    Bag,
    /// Any number of records per key, returned in value order. Every put adds a record, even an identical
    /// one.
    DuplicateBag,
}

impl Table {
    /// Returns `true` for the kinds in which a put replaces the key's record: `Set` and `OrderedSet`.
    pub fn is_set(self) -> bool {
        match self {
            Table::Set | Table::OrderedSet => true,
            Table::Bag | Table::DuplicateBag => false,
        }
    }
}

/// Determines when a write is acknowledged to the caller.
///
/// # Strong mode
///
/// The [guide](crate::guide::strong) shows how to start a `Strong` cache and how to recover it. Data flows from the
/// primary to the other owners. A Raft group among the nodes that have the cache open decides each partition's owners.
///
/// **Bootstrap.** `expected_nodes` is required and must be at least `2 * replicas - 1`. With nothing on disk, a
/// starting node cannot know whether the cluster already exists. The Raft group is therefore founded only when
/// `expected_nodes` nodes are connected and none knows of an existing group. Until then, operations fail with
/// `NotActive` or `NoQuorum`. A second group can form only among `expected_nodes` nodes that are cut off from the rest,
/// and only if each of them is new, has restarted, has outlived all the voters that it knows, or was cut off before any
/// of the nodes on the other side joined. It starts empty. A node that later joins it from a group that has lost its
/// voters discards its replicas, and reports `DataLoss` for every partition.
///
/// **Voters.** The group has `2 * replicas - 1` voters, so it tolerates as many crashes as the data does. A failed
/// voter is replaced by another node, and readiness waits for that. A draining voter gives up its vote before its drain
/// completes, so a cluster can be drained to one node and grow again. The voters change only once a majority of the new
/// ones has answered the leader, so a drain waits until an unnoticed crash has been detected. It also waits while the
/// node is cut off from the group.
///
/// * With fewer than `2 * replicas - 1` nodes left, the group tolerates fewer crashes, although the cache reports
///   ready. Once it tolerates none, `safe_to_restart` fails on every node with `CacheNoSpareVoter`. A drain is still
///   safe then. With `replicas(1)` there is only ever one voter, and the check does not report that.
/// * A drain to two nodes leaves one voter, so that the other node may crash.
/// * For a few round trips during a drain, a join or the replacement of a voter, the number of voters is even, and one
///   crash can take half of them. The cache is not ready during that time.
///
/// **Recovery.** A group that has lost half of its voters can decide nothing more. Partitions with all of their owners
/// keep serving, and the others stall. The nodes replace the group by themselves once both of these hold:
///
/// * Every node that is still in the group is connected, has restarted or has shut down. That includes the nodes
///   without a vote, unless all voters are gone: an absent one may have become a voter and may still be serving.
/// * `expected_nodes` nodes are connected.
///
/// Whatever the loss policy, each partition then continues with its surviving owners, or restarts if it has none.
/// `DataLoss` reports each partition that continues without one of its owners, because that owner may have gone on
/// alone under a decision that was lost with the group. No write is lost if an owner that knows the partition's latest
/// epoch has survived. If only new nodes survive, and they have not yet heard from any member of the group, the cache
/// starts as if all nodes had stopped.
///
/// **Writes** take a round trip to the slowest owner, and wait for a silent owner until the group removes it. If fewer
/// than `min_copies` owners then remain, the write fails with `NotEnoughAcks`; those owners have it, but it may be
/// lost. A write that fails with `Applied::No` never becomes visible.
///
/// **Reads** at the `Primary` are linearizable, and `Quorum` is the same. `Local` reads committed but possibly stale
/// data. The primary reads under 1.5 s leases from all other owners, and a successor waits for them to expire, so a
/// partition is unavailable for about two seconds after a crash. Clocks need not agree, but their rates must be within
/// 10%.
///
/// **Overhead.** Each node keeps the Raft log (a few hundred entries) and one configuration per partition. For each
/// shard of the cache, there is a heartbeat every 300 ms and a lease renewal every 400 ms. Each owner expires
/// tombstones by itself after `tombstone_ttl`, or [earlier](crate::cache#tombstones).
///
/// **`accept_loss`** restarts a partition if none of its owners is reachable. During a split, call it only if you
/// know that the other side serves no clients. It fails with `NoQuorum` or `NoConsensus` if the group cannot decide. It
/// has no effect if an owner returns or the Raft leader changes before the decision, so check the partition afterwards
/// and repeat the call if needed. A `loss_policy` of `Majority` or `AnySide` does the same by itself, and so gives up
/// linearizability for a partition whose owners are all across a long split. The heal then discards their replicas.
///
/// **A restart** uses the most advanced complete copy of a former or future owner, or starts empty. That copy may lack
/// the latest writes and deletes, so `DataLoss` is emitted either way. The node that begins the restart asks the peers
/// that it is connected to. It waits until the chosen one, too, reaches the Raft leader and none of the owners.
/// A node with a copy cannot finish a drain while the partition stalls.
///
/// A copy that returns after the restart is discarded, because its records would contradict the reads and atomic
/// operations since then. So reconnect the absent nodes before you call `accept_loss`. A former owner that still runs
/// serves stale reads, and accepts writes that will be lost, until a peer tells it of the restart. A node that has been
/// cut off from the voters therefore delays its operations when a peer connects, until it has that peer's decisions, or
/// for half of `operation_timeout` at most.
///
/// An atomic operation waits until the partition's earlier writes are committed, so a partition executes one per round
/// trip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteMode {
    /// Acknowledges once the primary has applied the write. The write can be lost if the primary crashes.
    Async,
    /// Acknowledges once a majority of the owners, including the primary, and at least
    /// [`min_copies`](super::CacheConfig#structfield.min_copies) owners have applied the write.
    #[default]
    Sync,
    /// Acknowledges once all owners have the write. Primaries and owners are chosen by consensus, which makes
    /// the cache linearizable per key, even during a network split.
    ///
    /// This mode applies to a whole cache, not to individual calls. It requires the `consensus` feature and
    /// [`expected_nodes`](super::CacheConfig#structfield.expected_nodes).
    Strong,
}

/// Determines which replica answers a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadMode {
    /// Reads the local replica if this node is an active owner. Otherwise reads from another owner, chosen
    /// consistently for this node, and falls back to the primary. The result can be stale.
    Local,
    /// Reads from the primary, and fails if the primary is unreachable.
    #[default]
    Primary,
    /// Reads from a majority of the owners and returns the result of the most up-to-date replica. In a
    /// [`Strong`](WriteMode::Strong) cache this is the same as `Primary`.
    Quorum,
}

/// Determines whether a partition continues by itself when too few of its owners remain for a safe takeover.
///
/// A partition that continues uses the most advanced remaining replica, or starts empty, and reports
/// [`CacheEvent::DataLoss`](crate::cache::CacheEvent::DataLoss).
///
/// If too few owners remain for a takeover, the partition *stalls* instead of serving a possibly stale replica. Its
/// operations wait, and fail with `NotActive` at their deadline. A `Stalled` event and the readiness report name it. A
/// primary that loses that many owners at once keeps serving reads, but adds no owners and confirms no `Sync` write.
/// The policy decides when the partition continues. The default is [`Auto`](Self::Auto), and these are the others:
///
/// | the missing owners | `Wait` | `Majority` | `AnySide` |
/// |---|---|---|---|
/// | have returned with their replicas | at once | at once | at once |
/// | have all restarted, shut down or closed the cache | never | at once | at once |
/// | stay away from every node of this side, which has a majority | never | after `loss_grace` | after `loss_grace` |
/// | stay away from every node of this side, which has no majority | never | never | after `loss_grace` |
///
/// The [majority](crate::guide::failures#the-majority) is counted among the nodes that have the cache open. For the
/// loss policy, a node that has restarted under its name counts at once, and an absent node stops counting once all
/// partitions have continued without it. A side that only these two rules make a majority serves, but loses to a true
/// one. If half of the nodes crash at once, the survivors wait to
/// [recover](crate::guide::failures#recovering-without-a-majority), except with `AnySide`. Under any policy, a minority
/// does not continue a partition if it has learned that the majority has continued it without the minority, because its
/// writes would then win the merge.
///
/// A partition continues with the most advanced remaining replica, or empty. Its new primary emits
/// [`DataLoss`](crate::cache::CacheEvent::DataLoss), logs a warning and counts it in `CacheStats::data_losses`. If the
/// missing owners were across a split, their records are [merged](crate::cache#network-splits-and-pauses) when it
/// heals. A `Strong` cache discards them instead.
///
/// Under any policy, an operator can resume one partition with [`accept_loss`](crate::cache::Cache::accept_loss), or
/// all with [`accept_all_losses`](crate::cache::Cache::accept_all_losses). One call on any node is enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LossPolicy {
    /// `Wait` if the cache is `Strong`, `min_copies` is above 1 or `expected_nodes` is set. Otherwise it continues once
    /// each missing owner has restarted or closed the cache. With `require_majority(false)`, a cache that does not
    /// `Wait` follows `Majority`.
    ///
    /// With the node's [`accept_replacements`](crate::Config#structfield.accept_replacements), it also continues
    /// once new nodes have kept the cache at its size from before the fault for 60 s, unless `require_majority` is
    /// `true`. The nodes that saw the owner go count that time.
    ///
    /// Unless the cache is `Strong`, the wait ends when a remaining owner drains and the missing ones have all
    /// restarted or closed the cache, because that owner's replica would be lost too.
    #[default]
    Auto,
    /// Stalls until the owners return or an operator calls [`accept_loss`](crate::cache::Cache::accept_loss).
    Wait,
    /// Continues once each missing owner has restarted, has closed the cache, or has been away for
    /// [`loss_grace`](super::CacheConfig#structfield.loss_grace). An owner that is merely away may be across a network
    /// split, so that case also requires the [majority](crate::guide::failures#the-majority).
    Majority,
    /// Like `Majority`, but without the need for a majority. All sides of a long split continue. An unset
    /// `require_majority` means `false` with this policy.
    AnySide,
}

/// Implements `Display`, `FromStr` and `Deserialize` with the names that configuration files use. List the
/// variants in declaration order, because the wire format encodes their positions.
macro_rules! names {
    ($type:ident, $option:literal: $($variant:ident = $name:literal),*) => {
        impl $type {
            const CHOICE: Choice<Self> = Choice { names: &[$($name),*], variants: &[$($type::$variant),*] };
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::CHOICE.read(stringify!($type), deserializer)
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $($type::$variant => $name),*
                })
            }
        }

        impl FromStr for $type {
            type Err = ConfigError;
            fn from_str(name: &str) -> Result<Self, ConfigError> {
                Self::CHOICE.find(name).ok_or_else(|| one_of($option, name, &Self::CHOICE.names.join(", ")))
            }
        }
    };
}

names! { Table, "table": Set = "set", OrderedSet = "ordered_set", Bag = "bag", DuplicateBag = "duplicate_bag" }
names! { WriteMode, "write_mode": Async = "async", Sync = "sync", Strong = "strong" }
names! {
    LossPolicy, "loss_policy": Auto = "auto", Wait = "wait", Majority = "majority", AnySide = "any_side"
}
names! { ReadMode, "read_mode": Local = "local", Primary = "primary", Quorum = "quorum" }
