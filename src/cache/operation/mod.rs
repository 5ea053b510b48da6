//! Cache operations and their results, represented as data.
//!
//! Operations contain no closures, so any node can validate an operation that it receives. The primary turns each
//! [`WriteOp`] into log entries with deterministic effects, so every owner reaches the same state.
//!
//! A [`ReadOp`] or [`WriteOp`] addresses exactly one partition. The calling node splits batches and
//! cache-wide matches into one operation per partition and combines the results.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::{SmallVec, smallvec};

use super::config::{CacheConfig, ReadMode, WriteMode};
use super::error::CacheError;
use super::partition::PartitionId;
use super::pattern::RecordPattern;
use super::store::{Store, Write};
use super::term::{Record, Term};
use super::version::Version;

mod atomic;
mod command;
mod load;
pub(crate) mod log;
mod page;
pub(crate) mod scope;
mod touch;

pub(crate) use atomic::{CompareAndSet, Increment, check_table};
pub(crate) use command::{Command, Plan, ReadCommand, WriteCommand};
pub(crate) use load::{Fill, LeaseAction, LeaseRequest, LeaseStatus, LoadEnd};
pub(crate) use page::Page;
pub(crate) use scope::Key;
pub(crate) use touch::Touch;

/// The approximate size limit of a log entry, in bytes. A larger delete is split into several entries.
const ENTRY_BYTES: usize = 256 << 10;
/// The estimated wire overhead of one result row (its length prefix), in bytes.
const ROW_OVERHEAD: usize = 4;

/// A write to one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WriteOp {
    /// Stores the records in order. Each record gets its own log entry and version.
    Put(Vec<Record>),
    /// Removes all records with these keys.
    DeleteKeys(Vec<Term>),
    /// Removes the matching records. Only the primary evaluates the pattern; it replicates the resulting
    /// deletes.
    DeleteMatch(RecordPattern),
    /// Removes all records of the partition.
    DeleteAll,
}

/// A read of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReadOp {
    /// Returns the records of a key, in value order.
    Get(Term),
    /// Returns the values of the pattern's variables, one list per matching record.
    Match(RecordPattern),
    /// Returns the matching records.
    MatchObject(RecordPattern),
}

/// A read or a write that addresses one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// An operation that leaves the partition unchanged.
    Read(ReadOp),
    /// An operation that only the primary can execute.
    Write(WriteOp),
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
pub enum Outcome {
    /// The number of records stored.
    Written(u64),
    /// The number of records removed.
    Removed(u64),
    /// The records found, possibly none.
    Records(Vec<Record>),
    /// The values of the pattern's variables, ordered by variable number, one list per matching record.
    Bindings(Vec<Vec<Term>>),
    /// A pattern was matched against an empty partition.
    Nothing,
}

/// The modes and the deadline of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Options {
    /// When a write is acknowledged. Reads ignore it.
    pub write_mode: WriteMode,
    /// Which replica answers a read. Writes ignore it.
    pub read_mode: ReadMode,
    /// The writes that a read must reflect: the session's last write to the partition, or its last write on
    /// each side of a network split.
    pub at_least: Vec<Version>,
    /// The time at which the operation fails, measured from the start of the node.
    pub deadline: Duration,
}

impl Options {
    /// Returns the cache's configured modes, with a deadline of `operation_timeout` after `now`.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn of(config: &CacheConfig, now: Duration) -> Self {
        Self {
            write_mode: config.write_mode,
            read_mode: config.read_mode,
            at_least: Vec::new(),
            deadline: now.saturating_add(config.operation_timeout),
        }
    }
}

/// The response to a successful operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply {
    /// The data read, or the number of records written or removed.
    pub outcome: Outcome,
    /// For a write, the version of its last log entry, which a session records. For a read, the last write
    /// that the replica had applied.
    pub version: Option<Version>,
}

impl WriteOp {
    /// Translates the operation into log entries, based on the current contents of `store`.
    ///
    /// There is always at least one entry. Even a delete that matches nothing is thus confirmed by the
    /// owners, and not just by a primary that may have been superseded.
    ///
    /// # Errors
    /// Returns [`CacheError::Pattern`] if the pattern lacks the key field.
    pub(crate) fn plan(&self, store: &Store) -> Result<SmallVec<[Write; 1]>, CacheError> {
        let mut writes: SmallVec<[Write; 1]> = match self {
            WriteOp::Put(records) => match records.as_slice() {
                [record] => return Ok(SmallVec::from_buf([Write::Put(record.clone())])),
                records => records.iter().cloned().map(Write::Put).collect(),
            },
            WriteOp::DeleteKeys(keys) => split_into_entries(keys, Term::encoded_len, Write::DeleteKeys),
            WriteOp::DeleteMatch(pattern) => match store.plan_delete_match(pattern)?.write {
                Write::DeleteKeys(keys) => split_into_entries(&keys, Term::encoded_len, Write::DeleteKeys),
                Write::DeleteRecords(records) => {
                    split_into_entries(&records, Record::encoded_len, Write::DeleteRecords)
                }
                other => smallvec![other],
            },
            WriteOp::DeleteAll => smallvec![Write::DeleteAll],
        };
        if writes.is_empty() {
            writes.push(Write::Nothing);
        }
        Ok(writes)
    }

    /// Rejects a write that would grow the partition beyond `max` bytes.
    ///
    /// A put is charged for its records, minus those that it replaces. A delete by key is charged for its
    /// tombstones only if none of its keys is present and the partition is more than half full. All other
    /// deletes are accepted.
    ///
    /// # Errors
    /// Returns [`CacheError::TooLarge`] if the limit would be exceeded.
    pub(crate) fn check_capacity(&self, store: &Store, max: u64) -> Result<(), CacheError> {
        let given = match self {
            WriteOp::Put(records) => store.bytes_after_put(records, max),
            WriteOp::DeleteKeys(keys) if store.bytes() > max / 2 => {
                store.bytes_after_deletes(keys).unwrap_or(0)
            }
            WriteOp::DeleteKeys(_) | WriteOp::DeleteMatch(_) | WriteOp::DeleteAll => 0,
        };
        check_capacity(given, max)
    }

    /// Returns the outcome of the write, given the number of records that its log entries removed.
    pub(crate) fn outcome(&self, removed: u64) -> Outcome {
        match self {
            WriteOp::Put(records) => Outcome::Written(records.len() as u64),
            WriteOp::DeleteKeys(_) | WriteOp::DeleteMatch(_) | WriteOp::DeleteAll => {
                Outcome::Removed(removed)
            }
        }
    }
}

/// Splits `items` into log entries of at most [`ENTRY_BYTES`]. A larger item gets an entry of its own.
pub(super) fn split_into_entries<T: Clone>(
    items: &[T],
    len: impl Fn(&T) -> usize,
    write: impl Fn(Vec<T>) -> Write,
) -> SmallVec<[Write; 1]> {
    let mut writes = SmallVec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for item in items {
        let length = len(item);
        if bytes + length > ENTRY_BYTES && !batch.is_empty() {
            writes.push(write(std::mem::take(&mut batch)));
            bytes = 0;
        }
        bytes += length;
        batch.push(item.clone());
    }
    if !batch.is_empty() {
        writes.push(write(batch));
    }
    writes
}

impl ReadOp {
    /// Executes the read against `store`.
    ///
    /// # Errors
    /// Returns [`CacheError::Pattern`] if the pattern lacks the key field.
    pub(crate) fn read(&self, store: &Store) -> Result<Outcome, CacheError> {
        Ok(match self {
            ReadOp::Get(key) => Outcome::Records(store.records_of(key)),
            ReadOp::Match(_) | ReadOp::MatchObject(_) if store.is_empty() => Outcome::Nothing,
            ReadOp::Match(pattern) => Outcome::Bindings(store.get_by_match(pattern)?),
            ReadOp::MatchObject(pattern) => Outcome::Records(store.match_object(pattern)?),
        })
    }
}

impl ReadOp {
    /// Checks that the read is valid for this cache and addresses `partition`. See [`WriteOp::check`].
    fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        match self {
            ReadOp::Get(key) => check_key(key, config, partition),
            ReadOp::Match(pattern) | ReadOp::MatchObject(pattern) => {
                check_pattern(pattern, config, partition)
            }
        }
    }

    fn wire_len(&self) -> usize {
        match self {
            ReadOp::Get(key) => key.encoded_len(),
            ReadOp::Match(pattern) | ReadOp::MatchObject(pattern) => pattern.wire_len(),
        }
    }
}

impl WriteOp {
    /// Checks that the write is valid for this cache and addresses `partition`.
    ///
    /// Both the calling node and the executing node run this check, because input from the network is not
    /// trusted.
    ///
    /// # Errors
    /// * The errors of [`CacheConfig::check_record`], [`CacheConfig::check_pattern`] and [`Term::check`].
    /// * [`CacheError::TooLarge`] for more than `max_batch_records` records or keys.
    /// * [`CacheError::WrongOwner`], without a hint, if a record, key or pattern belongs to another
    ///   partition.
    fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        match self {
            WriteOp::Put(records) => {
                check_batch_len(records.len(), config)?;
                for record in records {
                    let actual = if scope::has_stored_form(config) {
                        record.check()?;
                        config.checked_partition(&scope::user_form(record.clone(), config))?
                    } else {
                        config.checked_partition(record)?
                    };
                    belongs(actual, partition)?;
                }
                Ok(())
            }
            WriteOp::DeleteKeys(keys) => {
                check_batch_len(keys.len(), config)?;
                keys.iter().try_for_each(|key| check_key(key, config, partition))
            }
            WriteOp::DeleteMatch(pattern) => check_pattern(pattern, config, partition),
            WriteOp::DeleteAll => Ok(()),
        }
    }

    /// Returns `true` if executing the write twice in a row leaves the same records as executing it once.
    /// The only exception is a put into a `DuplicateBag`.
    fn is_idempotent(&self, config: &CacheConfig) -> bool {
        match self {
            WriteOp::Put(_) => config.table != super::config::Table::DuplicateBag,
            WriteOp::DeleteKeys(_) | WriteOp::DeleteMatch(_) | WriteOp::DeleteAll => true,
        }
    }

    fn wire_len(&self) -> usize {
        match self {
            WriteOp::Put(records) => records.iter().map(Record::encoded_len).sum(),
            WriteOp::DeleteKeys(keys) => keys.iter().map(Term::encoded_len).sum(),
            WriteOp::DeleteMatch(pattern) => pattern.wire_len(),
            WriteOp::DeleteAll => 8,
        }
    }
}

impl Operation {
    /// Returns the approximate size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        match self {
            Operation::Read(read) => read.wire_len(),
            Operation::Write(write) => write.wire_len(),
        }
    }
}

/// Fails with `WrongOwner` unless the data's partition is the one that the operation addresses.
pub(super) fn belongs(actual: PartitionId, addressed: PartitionId) -> Result<(), CacheError> {
    if actual != addressed {
        return Err(CacheError::WrongOwner { partition: actual, primary: None, epoch: None });
    }
    Ok(())
}

fn check_key(key: &Term, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
    key.check()?;
    // If the cache is partitioned by another field, the key's partition cannot be checked.
    config.partition_of_key(key).map_or(Ok(()), |actual| belongs(actual, partition))
}

fn check_pattern(
    pattern: &RecordPattern,
    config: &CacheConfig,
    partition: PartitionId,
) -> Result<(), CacheError> {
    config.check_pattern(pattern)?;
    match pattern.exact(config.partition_field) {
        Some(term) => belongs(config.partition_of(&term), partition),
        None => Ok(()),
    }
}

/// Fails with `TooLarge` if `given`, the size of a partition after a write, exceeds `max` bytes.
fn check_capacity(given: u64, max: u64) -> Result<(), CacheError> {
    if given <= max {
        return Ok(());
    }
    let what = "the partition in bytes".into();
    let option = "max_partition_bytes".into();
    Err(CacheError::TooLarge { what, given, max, option })
}

impl Outcome {
    /// Returns the approximate size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        match self {
            Outcome::Written(_) | Outcome::Removed(_) | Outcome::Nothing => 8,
            Outcome::Records(records) => {
                records.iter().map(|record| ROW_OVERHEAD + record.encoded_len()).sum()
            }
            Outcome::Bindings(rows) => rows.iter().map(|row| ROW_OVERHEAD + terms_len(row)).sum(),
        }
    }
}

fn terms_len(row: &[Term]) -> usize {
    row.iter().map(Term::encoded_len).sum()
}

pub(super) fn check_batch_len(count: usize, config: &CacheConfig) -> Result<(), CacheError> {
    let given = count as u64;
    let max = config.max_batch_records as u64;
    if given <= max {
        return Ok(());
    }
    let what = "the number of records in a batch".into();
    let option = "max_batch_records".into();
    Err(CacheError::TooLarge { what, given, max, option })
}

#[cfg(test)]
mod tests;
