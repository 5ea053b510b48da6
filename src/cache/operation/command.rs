//! [`Command`]: any operation on one partition. The *basic* ones are those of [`Operation`].
//!
//! # Invariants
//! * A `Basic` command or a `Lookup` travels as a `Forward` message. Any other travels in a message of its own.
//! * Variants are encoded by position, so a new one goes after the others, but before `Lookup`, which serde
//!   skips.
//! * Only the primary evaluates a command. It logs plain [`Write`]s, which hold no condition.
//! * Results are expressed as [`Outcome`]s, so the responses keep their encoding. A write that changed data
//!   responds with `Written` or `Removed`, because a congested link replaces other outcomes with `Busy`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::{SmallVec, smallvec};

use super::atomic::{CompareAndSet, Increment};
use super::load::{Fill, LeaseAction, LeaseRequest};
use super::page::Page;
use super::scope::{self, Key};
use super::touch::Touch;
use super::{Operation, Outcome, ReadOp, WriteOp, belongs, check_batch_len, check_capacity, log};
use crate::cache::config::CacheConfig;
use crate::cache::error::CacheError;
use crate::cache::legacy_log::{Action, LogCommand};
use crate::cache::logs::{self, Tally};
use crate::cache::partition::PartitionId;
use crate::cache::pattern::RecordPattern;
use crate::cache::store::{OVERHEAD, Store, Write};
use crate::cache::term::{EncodedTerm, Record, Term};
use crate::types::Group;

/// The estimated wire size of a command's numbers and tags, in bytes.
const FIXED_LEN: usize = 64;

/// A read or a write that addresses one partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Command {
    Read(ReadCommand),
    Write(WriteCommand),
}

/// A command that leaves the partition's records unchanged.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ReadCommand {
    Basic(ReadOp),
    /// Returns the `Records` of a key and a partition value: the value of the field by which the cache is partitioned.
    Get(Box<Key>),
    /// Returns the number of matching records, or of all, as the only binding.
    Count(Option<RecordPattern>),
    /// Reads the next page of a pattern match, by cursor.
    Page(Box<Page>),
    /// Reserves the number 4 on the wire.
    Acquire(Retired),
    /// Reserves the number 5 on the wire.
    Release(Retired),
    /// Acquires, renews or releases the lease under which one caller of `get_or_load` loads a key.
    Lease(Box<LeaseRequest>),
    /// Lists a history's logs after the one with this name.
    Logs(Option<Group>),
    /// [`ReadOp::Get`] with a valid key, and sent as that operation. Having no encoding of its own, this
    /// variant must stay last.
    #[serde(skip)]
    Lookup(EncodedTerm),
}

/// The content of a variant that only keeps the later ones at their positions. It can be neither built nor decoded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Retired {}

/// A command that only the primary can execute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum WriteCommand {
    Basic(WriteOp),
    /// Removes the records of these keys and partition values.
    Delete(Vec<Key>),
    CompareAndSet(Box<CompareAndSet>),
    Increment(Box<Increment>),
    /// Changes the time to live of a key's records.
    Touch(Box<Touch>),
    /// Like [`WriteCommand::Log`], for a log that is kept as records. It also merges one.
    LegacyLog(Box<LogCommand>),
    /// Stores the record that `get_or_load` has loaded.
    Fill(Box<Fill>),
    /// Reads, appends to or edits the log of one group of a history.
    Log(Box<logs::Command>),
}

/// The effect of a write on the current contents of a partition.
#[derive(Debug, PartialEq)]
pub(crate) struct Plan {
    /// The log entries. There is at least one, so that the owners confirm even a write that changes nothing.
    pub(crate) writes: SmallVec<[Write; 1]>,
    /// The result, or `None` for that of [`WriteCommand::outcome`].
    pub(crate) outcome: Option<Outcome>,
    /// The numbers of history messages that the merge after a network split has appended again or lost. The primary
    /// counts them in its metrics, because the response to the caller can be lost.
    pub(crate) tally: Tally,
}

impl Plan {
    pub(crate) fn new(writes: SmallVec<[Write; 1]>, outcome: Option<Outcome>) -> Self {
        let writes = if writes.is_empty() { smallvec![Write::Nothing] } else { writes };
        Self { writes, outcome, tally: Tally::default() }
    }
}

impl From<Operation> for Command {
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::Read(ReadOp::Get(key)) => Command::Read(match EncodedTerm::new(&key) {
                Ok(key) => ReadCommand::Lookup(key),
                // `check` reports the error.
                Err(_) => ReadCommand::Basic(ReadOp::Get(key)),
            }),
            Operation::Read(read) => Command::Read(ReadCommand::Basic(read)),
            Operation::Write(write) => Command::Write(WriteCommand::Basic(write)),
        }
    }
}

impl From<ReadCommand> for Command {
    fn from(read: ReadCommand) -> Self {
        Command::Read(read)
    }
}

impl From<WriteCommand> for Command {
    fn from(write: WriteCommand) -> Self {
        Command::Write(write)
    }
}

impl From<&WriteOp> for WriteCommand {
    fn from(write: &WriteOp) -> Self {
        WriteCommand::Basic(write.clone())
    }
}

impl Command {
    /// Checks that the command is valid for this cache and addresses `partition`. See [`WriteOp::check`].
    pub(crate) fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        match self {
            Command::Read(ReadCommand::Basic(read)) => read.check(config, partition),
            // If the cache is partitioned by another field, the key's partition cannot be checked.
            Command::Read(ReadCommand::Lookup(_)) if config.key_field != config.partition_field => Ok(()),
            Command::Read(ReadCommand::Lookup(key)) => {
                belongs(PartitionId::of_hash(key.stable_hash(), config.partitions), partition)
            }
            Command::Read(ReadCommand::Acquire(retired) | ReadCommand::Release(retired)) => match *retired {},
            Command::Read(ReadCommand::Get(key)) => key.check(config, partition),
            Command::Read(ReadCommand::Lease(request)) => request.key.check(config, partition),
            Command::Read(ReadCommand::Count(None) | ReadCommand::Logs(_)) => Ok(()),
            Command::Read(ReadCommand::Count(Some(pattern))) => Ok(config.check_pattern(pattern)?),
            Command::Read(ReadCommand::Page(page)) => Ok(config.check_pattern(&page.pattern)?),
            Command::Write(WriteCommand::Basic(write)) => write.check(config, partition),
            Command::Write(WriteCommand::Delete(keys)) => {
                check_batch_len(keys.len(), config)?;
                keys.iter().try_for_each(|key| key.check(config, partition))
            }
            Command::Write(WriteCommand::CompareAndSet(swap)) => swap.check(config, partition),
            Command::Write(WriteCommand::Increment(increment)) => increment.check(config, partition),
            Command::Write(WriteCommand::Touch(touch)) => touch.check(config, partition),
            Command::Write(WriteCommand::LegacyLog(log)) => log.check(config, partition),
            Command::Write(WriteCommand::Log(command)) => log::check(command, config, partition),
            Command::Write(WriteCommand::Fill(fill)) => fill.swap.check(config, partition),
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Command::Write(_))
    }

    /// Returns `true` if the command may be executed again after an attempt whose outcome is unknown.
    pub(crate) fn is_idempotent(&self, config: &CacheConfig) -> bool {
        match self {
            Command::Read(_)
            | Command::Write(
                WriteCommand::Delete(_)
                | WriteCommand::Touch(_)
                | WriteCommand::LegacyLog(_)
                | WriteCommand::Log(_),
            ) => true,
            // A repeated fill changes nothing: the same primary finds the record, and another primary rejects the
            // fence, the token that was issued with the lease to load the key.
            Command::Write(WriteCommand::Fill(fill)) => fill.fence.is_some(),
            Command::Write(WriteCommand::Basic(write)) => write.is_idempotent(config),
            // A repeated comparison would fail against its own result, and report that nothing changed.
            Command::Write(WriteCommand::CompareAndSet(_) | WriteCommand::Increment(_)) => false,
        }
    }

    /// Tells the command that some primary may have executed an earlier attempt.
    pub(crate) fn mark_repeated(&mut self) {
        if let Command::Write(WriteCommand::Log(command)) = self {
            command.mark_repeated();
        }
    }

    /// Returns the approximate size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        match self {
            Command::Read(ReadCommand::Basic(read)) => read.wire_len(),
            Command::Read(ReadCommand::Lookup(key)) => key.bytes().len(),
            Command::Read(ReadCommand::Acquire(retired) | ReadCommand::Release(retired)) => match *retired {},
            Command::Read(ReadCommand::Get(key)) => key.wire_len(),
            Command::Read(ReadCommand::Lease(request)) => request.key.wire_len(),
            Command::Read(ReadCommand::Count(pattern)) => pattern.as_ref().map_or(0, RecordPattern::wire_len),
            Command::Read(ReadCommand::Page(page)) => page.wire_len(),
            Command::Read(ReadCommand::Logs(after)) => after.as_ref().map_or(0, |name| name.as_bytes().len()),
            Command::Write(write) => write.wire_len(),
        }
    }
}

impl ReadCommand {
    /// Executes the read against `store`.
    pub(crate) fn read(&self, store: &Store, config: &CacheConfig) -> Result<Outcome, CacheError> {
        let records_of = |key: &Key| {
            let found = key.find(store, config).into_iter();
            Outcome::Records(found.map(|record| scope::user_form(record, config)).collect())
        };
        Ok(match self {
            ReadCommand::Basic(read) => return scope::read(read, store, config),
            ReadCommand::Lookup(key) => Outcome::Records(store.lookup(key.bytes())),
            ReadCommand::Get(key) => records_of(key),
            ReadCommand::Acquire(retired) | ReadCommand::Release(retired) => match *retired {},
            ReadCommand::Lease(request) if request.action == LeaseAction::Acquire => records_of(&request.key),
            ReadCommand::Count(pattern) => {
                let count = match pattern {
                    Some(pattern) => scope::matches(pattern, store, config)?.len() as u64,
                    None => store.len(),
                };
                Outcome::Bindings(vec![vec![Term::Int(i64::try_from(count).unwrap_or(i64::MAX))]])
            }
            ReadCommand::Page(page) => return page.read(store, config),
            ReadCommand::Lease(_) => Outcome::Nothing,
            ReadCommand::Logs(after) => log::list(store, after.as_ref()),
        })
    }
}

impl WriteCommand {
    /// Converts a command on a history's log for a partition that keeps its logs as records. Returns `false` if those
    /// have no such command.
    #[inline]
    pub(crate) fn convert_for_records(&mut self, config: &CacheConfig) -> bool {
        let WriteCommand::Log(command) = self else { return true };
        let Some(converted) = LogCommand::of(logs::Command::clone(command), config.logs.retention) else {
            return false;
        };
        *self = WriteCommand::LegacyLog(Box::new(converted));
        true
    }

    /// Translates the command into log entries, based on the current contents of `store`.
    pub(crate) fn plan(
        &self,
        store: &Store,
        config: &CacheConfig,
        now: Duration,
    ) -> Result<Plan, CacheError> {
        match self {
            WriteCommand::Basic(write) => Ok(Plan::new(scope::plan(write, store, config)?, None)),
            WriteCommand::Delete(keys) => Ok(Plan::new(scope::plan_delete(keys, store, config), None)),
            WriteCommand::CompareAndSet(swap) => Ok(swap.plan(store, config, now)),
            WriteCommand::Increment(increment) => increment.plan(store, config, now),
            WriteCommand::Touch(touch) => Ok(touch.plan(store, config, now)),
            WriteCommand::LegacyLog(log) => log.plan(store, config.logs.rules, now),
            WriteCommand::Log(command) => log::plan(command, store, config, now),
            WriteCommand::Fill(fill) => Ok(fill.plan(store, config, now)),
        }
    }

    /// Returns `true` if the plan is correct only if `store` reflects every earlier write.
    pub(crate) fn reads_store(&self) -> bool {
        match self {
            WriteCommand::Basic(write) => matches!(write, WriteOp::DeleteMatch(_)),
            WriteCommand::Delete(_)
            | WriteCommand::CompareAndSet(_)
            | WriteCommand::Increment(_)
            | WriteCommand::Touch(_)
            | WriteCommand::LegacyLog(_)
            | WriteCommand::Log(_)
            | WriteCommand::Fill(_) => true,
        }
    }

    /// Returns `false` if a crash may take the command's effect unnoticed: it only deletes, reads or merges a log, or
    /// stores a value that can be loaded again.
    pub(crate) fn is_original(&self) -> bool {
        match self {
            WriteCommand::Basic(write) => matches!(write, WriteOp::Put(_)),
            WriteCommand::Delete(_) | WriteCommand::Fill(_) => false,
            WriteCommand::Log(command) => !command.is_read(),
            WriteCommand::LegacyLog(command) => match command.action {
                Action::Read(_) | Action::ReadAtMost { .. } | Action::Merge(_) => false,
                Action::Append(_) | Action::AppendWithHeaders(_) | Action::Edit(..) => true,
            },
            WriteCommand::CompareAndSet(_) | WriteCommand::Increment(_) | WriteCommand::Touch(_) => true,
        }
    }

    /// Returns the records that the command may add to the partition.
    pub(crate) fn added(&self) -> &[Record] {
        match self {
            WriteCommand::Basic(WriteOp::Put(records)) => records,
            WriteCommand::Basic(_) | WriteCommand::Delete(_) | WriteCommand::Touch(_) => &[],
            // A history's message log is limited by its retention and by eviction, not by the partition's capacity.
            WriteCommand::LegacyLog(_) | WriteCommand::Log(_) => &[],
            WriteCommand::CompareAndSet(swap) => swap.new.as_slice(),
            WriteCommand::Fill(fill) => fill.swap.new.as_slice(),
            WriteCommand::Increment(increment) => std::slice::from_ref(&increment.initial),
        }
    }

    /// Returns an upper bound on the bytes that [`Self::check_capacity`] charges.
    pub(crate) fn max_growth(&self) -> u64 {
        let entries = match self {
            WriteCommand::Basic(WriteOp::DeleteKeys(keys)) => keys.len(),
            WriteCommand::Delete(keys) => keys.len(),
            _ => self.added().len(),
        };
        self.wire_len() as u64 + entries as u64 * (OVERHEAD + scope::STORED_FORM_BYTES)
    }

    /// Rejects a write that would grow the partition beyond `max_partition_bytes`. See
    /// [`WriteOp::check_capacity`].
    pub(crate) fn check_capacity(&self, store: &Store, config: &CacheConfig) -> Result<(), CacheError> {
        let max = config.max_partition_bytes;
        match self {
            WriteCommand::Basic(write) => write.check_capacity(store, max),
            WriteCommand::Delete(keys) if keys.iter().all(|key| key.find(store, config).is_empty()) => {
                WriteOp::DeleteKeys(keys.iter().map(|key| key.stored(config)).collect())
                    .check_capacity(store, max)
            }
            _ if self.added().is_empty() => Ok(()),
            _ => {
                let added = self.added().iter().map(|record| scope::store_form(record.clone(), config));
                check_capacity(store.bytes_after_put(&added.collect::<Vec<_>>(), max), max)
            }
        }
    }

    /// Returns the outcome of a write whose plan has none, given the number of records that it removed.
    pub(crate) fn outcome(&self, removed: u64) -> Outcome {
        match self {
            WriteCommand::Basic(write) => write.outcome(removed),
            _ => Outcome::Removed(removed),
        }
    }

    /// Returns the approximate size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        match self {
            WriteCommand::Basic(write) => write.wire_len(),
            WriteCommand::Delete(keys) => keys.iter().map(Key::wire_len).sum(),
            WriteCommand::CompareAndSet(swap) => FIXED_LEN + swap.payload_len(),
            WriteCommand::Fill(fill) => FIXED_LEN + fill.swap.payload_len(),
            WriteCommand::Increment(increment) => FIXED_LEN + increment.initial.encoded_len(),
            WriteCommand::Touch(touch) => FIXED_LEN + touch.key.wire_len(),
            WriteCommand::LegacyLog(log) => FIXED_LEN + log.wire_len(),
            WriteCommand::Log(command) => FIXED_LEN + command.wire_len(),
        }
    }
}
