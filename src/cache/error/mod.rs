//! The errors of cache operations.
//!
//! Every [`CacheError`] reports whether the operation took effect ([`CacheError::applied`]) and whether a
//! retry can succeed ([`CacheError::is_retryable`]). An operation that might have changed data is never
//! reported as [`Applied::No`].

use std::fmt;

use serde::{Deserialize, Serialize};

use super::partition::PartitionId;
use super::pattern::PatternError;
use super::term::{Record, Term, TermError};
use super::version::{Epoch, Version};
use crate::config::ConfigError;
use crate::types::{NodeId, Peer};

mod depth;

/// Whether a failed operation took effect. Returned by [`CacheError::applied`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Applied {
    /// The operation changed nothing and will not take effect later.
    No,
    /// The operation took effect completely.
    Yes,
    /// The operation may have taken effect completely, partly or not at all, and may still do so.
    Unknown,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Applied::No => "nothing was changed",
            Applied::Yes => "the operation was applied",
            Applied::Unknown => "the operation may or may not have been applied",
        })
    }
}

/// The partial result in [`CacheError::Partial`], collected from the partitions that responded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Found {
    /// The values of the pattern's variables, one list per matching record.
    Bindings(Vec<Vec<Term>>),
    /// The matching records.
    Records(Vec<Record>),
    /// The number of records removed.
    Removed(u64),
    /// The number of records counted.
    Counted(u64),
}

/// The error type of cache operations.
///
/// A missing key is not an error: it produces an empty result. Conversely, a failure is never reported as an
/// empty result. Use [`applied`](CacheError::applied) to find out whether a failed write took effect, and
/// [`is_retryable`](CacheError::is_retryable) to decide whether to retry it.
///
/// The type is serializable because an error can originate on the node to which an operation was forwarded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CacheError {
    /// A cache with this name is already open in this scope with different options.
    #[error(
        "cache {name:?} is already open with different options: {option} is {open}, but {given} was requested"
    )]
    AlreadyOpen {
        /// The name of the cache.
        name: String,
        /// The first option that differs.
        option: String,
        /// The option's value in the open cache.
        open: String,
        /// The requested value.
        given: String,
    },
    /// A cache with this name was closed on this node, and cannot be reopened until the scope is restarted.
    ///
    /// A reopened cache would have lost its replication state, but its peers would mistake it for the old
    /// instance and rely on that state. A cache that has met only peers with other options can be reopened.
    #[error("cache {name:?} was closed on this node and cannot be reopened until the scope is restarted")]
    Closed {
        /// The name of the cache.
        name: String,
    },
    /// This node and a peer disagree on options that must match on all nodes.
    #[error(
        "cache {name:?}: {} must match on all nodes: open the cache with the cluster's values, or change \
         them by using a new cache name or by stopping all nodes",
        describe_mismatch(.option, .here, .there, .peer)
    )]
    ConfigMismatch {
        /// The name of the cache.
        name: String,
        /// The options that differ, separated by `", "`.
        option: String,
        /// Their values on this node, in the same form.
        here: String,
        /// Their values on the peer, in the same form.
        there: String,
        /// The peer with the other value.
        peer: Peer,
    },
    /// A value is not a valid term, or a conversion to or from a term failed.
    #[error("{0}; nothing was changed")]
    Term(#[from] TermError),
    /// A pattern is invalid, or does not have the number of fields that the `arity` option requires.
    #[error("invalid pattern: {0}")]
    Pattern(#[from] PatternError),
    /// A record lacks the key field or the partition field.
    #[error("record has {given} fields, but {option} requires a field at index {field}; nothing was changed")]
    RecordTooShort {
        /// The number of fields in the record.
        given: usize,
        /// The zero-based index of the missing field.
        field: usize,
        /// The option that requires the field: `"key_field"` or `"partition_field"`.
        option: String,
    },
    /// A record does not have the number of fields that the `arity` option requires.
    #[error("record has {given} fields, but the cache's arity is {allowed}; nothing was changed")]
    Arity {
        /// The number of fields in the record.
        given: usize,
        /// The required number of fields.
        allowed: usize,
    },
    /// A size or count exceeds its limit.
    #[error("limit exceeded for {what}: got {given}, maximum is {max} ({option}); nothing was changed")]
    TooLarge {
        /// A description of the quantity, such as `"the record in bytes"`.
        what: String,
        /// The actual value.
        given: u64,
        /// The largest allowed value.
        max: u64,
        /// The option that sets the limit.
        option: String,
    },
    /// The operation takes only a key, but this cache is partitioned by another field.
    ///
    /// Use a method that also takes the partition term, such as
    /// [`get_by_key_partition`](crate::cache::Cache::get_by_key_partition).
    #[error(
        "the key does not determine the partition (key_field is {key_field}, partition_field is \
         {partition_field}); use a method that takes both the key and the partition term"
    )]
    KeyIsNotPartition {
        /// The index of the key field.
        key_field: usize,
        /// The index of the partition field.
        partition_field: usize,
    },
    /// An operation reached a node that does not serve its partition. The forwarding node handles this error
    /// itself, by retrying at the indicated primary.
    #[error(
        "wrong owner for partition {partition}: the primary is {}",
        primary.as_ref().map_or("unknown".into(), Peer::to_string)
    )]
    WrongOwner {
        /// The partition of the operation.
        partition: PartitionId,
        /// The current primary, if the responding node knows it.
        primary: Option<Peer>,
        /// The epoch of that primary, if known.
        epoch: Option<Epoch>,
    },
    /// A primary does not have a write that a session's read depends on. The forwarding node handles this
    /// error itself: it retries until the timeout, and then reports [`WriteLost`](CacheError::WriteLost).
    #[error(
        "epoch mismatch in partition {partition}: the operation requires {given}, the owner is in {current}"
    )]
    StaleEpoch {
        /// The partition of the operation.
        partition: PartitionId,
        /// The epoch of the write that the read depends on.
        given: Epoch,
        /// The epoch in which the primary serves.
        current: Epoch,
    },
    /// No owner is ready to serve the partition, for example during startup or failover.
    #[error(
        "partition {partition} has no active owner; nothing was changed; if its owners will not return, call \
         Muster::accept_loss, or restart the lost voters of a Strong cache"
    )]
    NotActive {
        /// The partition without an active owner.
        partition: PartitionId,
    },
    /// The node that has to handle the operation is unreachable, and no other node can take its place.
    #[error("node {node} is unreachable for partition {partition}; {applied}")]
    Unreachable {
        /// The partition of the operation.
        partition: PartitionId,
        /// The unreachable node.
        node: NodeId,
        /// Whether the operation took effect.
        applied: Applied,
    },
    /// The operation did not complete within its timeout.
    #[error("operation timed out; {applied}")]
    Timeout {
        /// Whether the operation took effect.
        applied: Applied,
    },
    /// Too few owners acknowledged a write in time. The owners that applied the write keep it.
    ///
    /// This error is also returned if enough owners acknowledged the write, but the cluster lost its majority
    /// of `expected_nodes` in the meantime. The counts then refer to nodes instead of owners.
    #[error(
        "only {got} of {need} required nodes acknowledged the write; it may or may not have been applied"
    )]
    NotEnoughAcks {
        /// The number of owners that acknowledged the write, or the number of nodes present.
        got: usize,
        /// The number required.
        need: usize,
    },
    /// The operation did not start, because too few owners or too few of the `expected_nodes` are reachable, or
    /// because the node is outside the [majority](crate::guide::failures#the-majority).
    #[error(
        "no quorum: only {got} of {need} required nodes are reachable; nothing was changed, and a retry may succeed; \
         if the others will not return, call Muster::accept_loss, or restart the lost voters of a Strong cache"
    )]
    NoQuorum {
        /// The number of reachable owners or nodes.
        got: usize,
        /// The number required.
        need: usize,
    },
    /// The partition's current history does not contain one of the session's writes.
    ///
    /// Either the write was lost when its primary failed, or it was made on the losing side of a network
    /// split, in which case the merge has adopted it or reported it as a conflict. Check whether the data is
    /// present, then call [`Session::forget`](crate::cache::Session::forget) to resume reading the partition.
    #[error(
        "session write {version} is missing from the history of partition {partition}: it was lost, or a \
         merge adopted it or reported it as a conflict"
    )]
    WriteLost {
        /// The partition of the write.
        partition: PartitionId,
        /// The version of the missing write.
        version: Version,
    },
    /// An operation on all partitions succeeded in only some of them.
    #[error("operation failed in {} partitions: {}", missing.len(), describe_missing(missing))]
    Partial {
        /// The combined result of the partitions that succeeded.
        found: Found,
        /// The partitions that failed, each with its error.
        #[serde(deserialize_with = "depth::nested")]
        missing: Vec<(PartitionId, CacheError)>,
    },
    /// Part of a batch failed. The remaining records were applied.
    #[error("batch failed after applying {applied} records; {}", describe_batch(refused, failed))]
    Batch {
        /// The number of records applied.
        applied: u64,
        /// The invalid records, each as its zero-based index in the batch and its error. They were not sent.
        #[serde(deserialize_with = "depth::nested")]
        refused: Vec<(u64, CacheError)>,
        /// The partitions that failed, each with its error.
        #[serde(deserialize_with = "depth::nested")]
        failed: Vec<(PartitionId, CacheError)>,
    },
    /// A session token is malformed or belongs to another cache.
    #[error("invalid session token: {reason}")]
    Token {
        /// The reason why the token was rejected.
        reason: String,
    },
    /// Too many operations or bytes are queued. Retry after some operations have completed.
    #[error("too many pending operations; nothing was changed")]
    Busy,
    /// A peer sent an invalid response.
    #[error("malformed response from node {node}: {reason}")]
    Malformed {
        /// The node that sent the response.
        node: NodeId,
        /// A description of the defect.
        reason: String,
    },
    /// The cache cannot be opened, because the node is draining.
    #[error("the node is draining; nothing was changed")]
    Draining,
    /// The scope is stopped or the cache is closed.
    #[error("the scope is stopped or the cache is closed; nothing was changed")]
    Stopped,
    /// The scope was stopped or the cache was closed while a write was in flight.
    #[error("the scope was stopped or the cache was closed during the write; {}", Applied::Unknown)]
    Interrupted,
    /// A delete succeeded, but the number of records that it removed is unknown.
    ///
    /// It occurs only beside a node of release 0.2.0, where a delete is executed again after a change of primary.
    /// The records are gone, a session tracks the write as usual, and there is nothing
    /// to retry. If you do not need the count, treat this error as success ([`Applied::Yes`]).
    #[error(
        "the delete was applied, but a retry made its count unknown; at least {at_least} records were removed"
    )]
    Uncounted {
        /// The number of records that the last attempt removed.
        at_least: u64,
        /// The version of the delete, or `None` if it spanned several partitions.
        version: Option<Version>,
    },
    /// The consensus group of a `Strong` cache cannot decide, and the call needs it to. The cache continues by
    /// itself once the cause is gone; see the [guide](crate::guide::strong#recovery).
    #[error(
        "the consensus group cannot decide: {reason}{}{}; nothing was changed",
        if nodes.is_empty() { "" } else { ": " },
        nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
    )]
    #[non_exhaustive]
    NoConsensus {
        /// A description of the cause.
        reason: String,
        /// The nodes that the group waits for, if this node knows them.
        nodes: Vec<NodeId>,
    },
    /// An option of the cache or of a single call is invalid. The cache was not opened, or the call was not
    /// executed.
    // Never serialized. Variants are encoded by position, so skipped variants have to stay last.
    #[error("{0}; nothing was changed")]
    #[serde(skip)]
    Config(#[from] ConfigError),
    /// The call needs a feature that some nodes lack, or this node has been started into a cluster whose release is
    /// [too old](crate::guide::upgrade#older-clusters). The call can succeed once `nodes` are upgraded.
    #[error(
        "{feature} needs a newer release on {}; nothing was changed",
        nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
    )]
    #[serde(skip)]
    NeedsUpgrade {
        /// A description of what was asked for.
        feature: String,
        /// The nodes that are too old.
        nodes: Vec<NodeId>,
    },
    /// No other node of the cluster has ever opened the cache or history, so a `Sync` write would have no replica, and
    /// a crash of this node would lose it.
    #[error(
        "no other node has opened this cache or history, so a write would have no replica; nothing was changed; \
         open it on the other nodes too, or set replicas(1)"
    )]
    #[serde(skip)]
    NoReplica,
}

/// Formats the failed partitions of a [`CacheError::Partial`] and the first of their errors.
fn describe_missing(missing: &[(PartitionId, CacheError)]) -> String {
    let mut text = list_partitions(&missing.iter().map(|(partition, _)| *partition).collect::<Vec<_>>());
    if let Some((_, error)) = missing.first() {
        text.push_str(&format!(" (first error: {error})"));
    }
    text
}

/// Formats at most eight partition numbers.
fn list_partitions(partitions: &[PartitionId]) -> String {
    let mut text = partitions.iter().take(8).map(PartitionId::to_string).collect::<Vec<_>>().join(", ");
    if partitions.len() > 8 {
        text.push_str(", ...");
    }
    text
}

/// Formats the rejected records and the failed partitions of a [`CacheError::Batch`].
fn describe_batch(refused: &[(u64, CacheError)], failed: &[(PartitionId, CacheError)]) -> String {
    let mut text = Vec::new();
    if let Some((index, error)) = refused.first() {
        text.push(format!("{} rejected (first error, at index {index}: {error})", refused.len()));
    }
    if let Some((_, error)) = failed.first() {
        let ids: Vec<_> = failed.iter().map(|(partition, _)| *partition).collect();
        text.push(format!("failed partitions: {} (first error: {error})", list_partitions(&ids)));
    }
    text.join("; ")
}

/// Lets methods that accept `impl TryInto<RecordPattern>` take an already validated pattern.
impl From<std::convert::Infallible> for CacheError {
    fn from(never: std::convert::Infallible) -> Self {
        match never {}
    }
}

/// Lists the differences of a [`CacheError::ConfigMismatch`], ending with the subject of "must match".
fn describe_mismatch(options: &str, here: &str, there: &str, peer: &Peer) -> String {
    let rows = options.split(", ").zip(here.split(", ").zip(there.split(", ")));
    let describe = |(option, (here, there)): (&str, (&str, &str))| {
        format!("option {option} is {here} on this node and {there} on {peer}; ")
    };
    let rows: Vec<String> = rows.map(describe).collect();
    rows.concat() + if rows.len() == 1 { "it" } else { "they" }
}

impl CacheError {
    /// Returns `true` if the same call, unchanged, may succeed later.
    ///
    /// Check [`applied`](Self::applied) before retrying a write: after [`Applied::Unknown`], a retry can
    /// apply the write a second time.
    pub fn is_retryable(&self) -> bool {
        match self {
            CacheError::WrongOwner { .. }
            | CacheError::StaleEpoch { .. }
            | CacheError::NotActive { .. }
            | CacheError::Unreachable { .. }
            | CacheError::Timeout { .. }
            | CacheError::NotEnoughAcks { .. }
            | CacheError::NoQuorum { .. }
            | CacheError::NoConsensus { .. }
            | CacheError::NoReplica
            | CacheError::Busy => true,
            CacheError::Partial { missing, .. } => missing.iter().all(|(_, error)| error.is_retryable()),
            CacheError::Batch { refused, failed, .. } => {
                refused.is_empty() && failed.iter().all(|(_, error)| error.is_retryable())
            }
            CacheError::Config(_)
            | CacheError::NeedsUpgrade { .. }
            | CacheError::AlreadyOpen { .. }
            | CacheError::Closed { .. }
            | CacheError::Token { .. }
            | CacheError::ConfigMismatch { .. }
            | CacheError::Term(_)
            | CacheError::Pattern(_)
            | CacheError::RecordTooShort { .. }
            | CacheError::Arity { .. }
            | CacheError::TooLarge { .. }
            | CacheError::KeyIsNotPartition { .. }
            | CacheError::WriteLost { .. }
            | CacheError::Malformed { .. }
            | CacheError::Draining
            | CacheError::Stopped
            | CacheError::Interrupted
            | CacheError::Uncounted { .. } => false,
        }
    }

    /// Returns whether the failed operation took effect.
    pub fn applied(&self) -> Applied {
        match self {
            CacheError::Unreachable { applied, .. } | CacheError::Timeout { applied } => *applied,
            CacheError::NotEnoughAcks { .. } | CacheError::Malformed { .. } | CacheError::Interrupted => {
                Applied::Unknown
            }
            CacheError::Partial { found: Found::Removed(_), .. } => Applied::Unknown,
            CacheError::Uncounted { .. } => Applied::Yes,
            CacheError::Batch { applied, failed, .. } => {
                let nothing = *applied == 0 && failed.iter().all(|(_, error)| error.applied() == Applied::No);
                if nothing { Applied::No } else { Applied::Unknown }
            }
            CacheError::Config(_)
            | CacheError::NeedsUpgrade { .. }
            | CacheError::AlreadyOpen { .. }
            | CacheError::Closed { .. }
            | CacheError::Token { .. }
            | CacheError::ConfigMismatch { .. }
            | CacheError::Term(_)
            | CacheError::Pattern(_)
            | CacheError::RecordTooShort { .. }
            | CacheError::Arity { .. }
            | CacheError::TooLarge { .. }
            | CacheError::KeyIsNotPartition { .. }
            | CacheError::WrongOwner { .. }
            | CacheError::StaleEpoch { .. }
            | CacheError::NotActive { .. }
            | CacheError::NoQuorum { .. }
            | CacheError::NoConsensus { .. }
            | CacheError::NoReplica
            | CacheError::WriteLost { .. }
            | CacheError::Partial { .. }
            | CacheError::Busy
            | CacheError::Draining
            | CacheError::Stopped => Applied::No,
        }
    }
}

#[cfg(test)]
mod tests;
