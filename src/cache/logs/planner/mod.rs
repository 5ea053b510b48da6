//! The decisions of a partition's primary. It turns each command, each offered piece and each eviction into operations.
//!
//! # Invariants
//! * **A mark names one message.** A primary appends only in an epoch that it derives from its [`Opening`] and the log's
//!   ID. Each takeover, each side of a split and each clear therefore has marks of its own.
//! * **The primary's options give the limits**, and a read first trims what has expired. So a log has no hole but for
//!   its removed messages, and a reader tells by the floor alone what it has missed.

mod append;
mod edit;
mod merge;
#[cfg(test)]
mod tests;
mod upkeep;

use std::time::Duration;

use serde::Serialize;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::operation::Trim;
use super::storage::{Limits, Log};
use super::{Action, Command, LogOptions, Logs, Mark, Opening, Operation, Page, Query, Time};
use crate::types::Group;
pub(crate) use merge::{Merge, Tally};
pub(crate) use upkeep::Evicted;

/// A read renews the time of a log if that is this old.
const RENEWAL_AGE: Duration = Duration::from_secs(86_400);

/// The operations of one command.
pub(crate) type Operations = SmallVec<[Operation; 1]>;

/// The reason why a command has no plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The log [may be outdated](Command::may_be_outdated). A reader that had seen the majority's could have to go back.
    Outdated,
    /// The writer has made a later append, so this is a delayed attempt for which no caller waits.
    Superseded,
}

/// Plans against one state of a partition's logs, which it does not change.
#[derive(Clone, Copy)]
pub(crate) struct Planner<'a> {
    logs: &'a Logs,
    opening: &'a Opening,
    options: &'a LogOptions,
    /// The sequence number of the next write.
    seq: u64,
    now: Time,
    /// True if an owner has reached its quota of keys.
    refuses_keys: bool,
}

fn encode(result: &impl Serialize) -> Vec<u8> {
    // Encoding these types into a vector cannot fail.
    postcard::to_stdvec(result).unwrap_or_default()
}

impl<'a> Planner<'a> {
    /// Returns `None` if the logs have not been opened. `seq` is the sequence number of the next write.
    pub(crate) fn new(logs: &'a Logs, options: &'a LogOptions, seq: u64, now: Time) -> Option<Self> {
        Some(Self { logs, opening: logs.opening()?, options, seq, now, refuses_keys: false })
    }

    #[must_use]
    pub(crate) fn refusing_keys(self, refuses_keys: bool) -> Self {
        Self { refuses_keys, ..self }
    }

    /// Returns the operations of `command`, and the encoding of its result.
    pub(crate) fn plan(&self, command: &Command) -> Result<(Operations, Vec<u8>), Refusal> {
        let name = &command.log;
        let mut operations = Operations::new();
        let stored = self.logs.get(name);
        let created;
        let log = if let Some(log) = stored {
            log
        } else {
            // Even a read creates the log. Its reader then has a mark, with which it notices if the log is lost.
            created = Log::new(self.draw(), 0, self.now);
            operations.push(Operation::Create { log: name.clone(), id: created.id(), time: self.now });
            &created
        };
        let result = match &command.action {
            Action::Read(_) if command.may_be_outdated && !self.has_appended_to(log) => {
                return Err(Refusal::Outdated);
            }
            Action::Read(query) => encode(&self.read(name, log, query, &mut operations)),
            Action::Append(append) | Action::AppendAt(_, append) => {
                encode(&self.append(command, append, log, stored.is_none(), &mut operations)?)
            }
            Action::Edit(edit) => encode(&self.edit(name, log, *edit, &mut operations)),
        };
        Ok((operations, result))
    }

    /// Returns `true` if a follower that has reached `identity` need not read the log.
    pub(crate) fn check(&self, name: &Group, identity: Mark) -> bool {
        let Some(log) = self.logs.get(name) else { return false };
        let stamp = log.past().stamp ^ self.logs.channel_epoch(log.id());
        log.extent().end().with_stamp(stamp) == identity && !self.needs_renewal(log)
    }

    fn read(&self, name: &Group, log: &Log, query: &Query, operations: &mut Operations) -> Page {
        let floor = log.floor_within(self.age_limit());
        let renewal = self.needs_renewal(log).then_some(Trim::Renew(self.now));
        for trim in floor.map(Trim::Floor).into_iter().chain(renewal) {
            operations.push(Operation::Trim(vec![(name.clone(), trim)]));
        }
        log.page(query, floor.unwrap_or(0), self.logs.channel_epoch(log.id()))
    }

    fn needs_renewal(&self, log: &Log) -> bool {
        log.time() <= self.now.minus(RENEWAL_AGE)
    }

    /// Returns the limits by which only expired messages go.
    fn age_limit(&self) -> Limits {
        let expired = self.now.minus(self.options.retention.max_age);
        Limits { messages: usize::MAX, bytes: usize::MAX, expired }
    }

    /// Returns a number that no other write of any partition gets.
    fn draw(&self) -> u64 {
        xxh3_64_with_seed(&self.seq.to_le_bytes(), self.opening.seed)
    }

    /// Returns the epoch in which this primary appends to the log with this ID.
    fn own_epoch(&self, log_id: u64) -> u64 {
        xxh3_64_with_seed(&self.opening.seed.to_le_bytes(), log_id)
    }

    /// Returns `true` if this primary has opened the last segment of `log`.
    fn has_appended_to(&self, log: &Log) -> bool {
        log.extent().end().epoch == self.own_epoch(log.id())
    }
}
