//! The logs of one partition, as each of its replicas stores them.
//!
//! ```text
//! Logs ─┬─ by name ── Log ─┬─ extent, receipts, past
//!       │                  └─ Messages ── Block, Block, …      entries, up to 4 KiB in each
//!       ├─ Index      the names by size class and age
//!       └─ Keys       message ID → mark and deadline
//! ```
//!
//! # Invariants
//! * Replicas that have applied the same [operations](Operation) have the same messages. Only keys, receipts and
//!   traces expire without one.
//! * No call visits all logs, all keys or all messages of a log. The exception is a clear that a merge adopts.
//!
//! Beyond the payloads, a replica takes at most 20 bytes for a small message, 55 for an idempotency key, 400 for a log
//! with one message, and 200 for one that was only read or has expired. `tests/heap.rs` measures that.

mod block;
mod eviction;
mod index;
mod keys;
mod log;
mod messages;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::BTreeMap;
use std::ops::Bound;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::operation::{Opening, Operation, Trim};
use super::{Piece, Time};
use crate::types::Group;
pub(super) use block::Entry;
pub(crate) use eviction::{Level, Victim, Victims};
use index::{Index, Rank};
use keys::Keys;
pub(super) use log::Log;
use messages::Garbage;
pub(super) use messages::Limits;
pub(crate) use transfer::Transfer;

/// The memory of an empty log with a short name, with its parts of the two trees.
const LOG_BYTES: usize = 172;
/// The most blocks that one operation or one step of the upkeep frees, and the most keys that such a step visits.
const STEP_BLOCKS: usize = 256;
const STEP_KEYS: usize = 1024;

/// See the [module documentation](self). Methods are getters and inputs.
#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// The last one. Only an incomplete snapshot has none.
    opening: Option<Opening>,
    /// Boxed, because a tree's nodes are often half empty.
    logs: BTreeMap<Group, Box<Log>>,
    index: Index,
    keys: Keys,
    garbage: Garbage,
    totals: Totals,
    /// The number of applied [`Operation::Trim`].
    trims: u64,
}

/// The sums over some logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    messages: usize,
    bytes: usize,
    /// The part of `bytes` that the logs with at most one message take.
    small_bytes: usize,
}

/// A log's part of the totals, and its place in the index.
#[derive(Clone, Copy)]
struct Measure {
    totals: Totals,
    rank: Rank,
}

fn measure(name: &Group, log: &Log) -> Measure {
    let bytes = LOG_BYTES + name.heap_bytes() + log.heap_bytes();
    let totals = Totals { messages: log.len(), bytes, small_bytes: if log.len() <= 1 { bytes } else { 0 } };
    Measure { totals, rank: Rank::of(log, bytes) }
}

impl Totals {
    /// Replaces one log's part. `None` means that the log does not exist.
    fn replace(&mut self, old: Option<Measure>, new: Option<Measure>) {
        let [old, new] = [old, new].map(|measure| measure.map(|it| it.totals).unwrap_or_default());
        self.messages = self.messages - old.messages + new.messages;
        self.bytes = self.bytes - old.bytes + new.bytes;
        self.small_bytes = self.small_bytes - old.small_bytes + new.small_bytes;
    }
}

// Getters.
impl Logs {
    pub(crate) fn opening(&self) -> Option<&Opening> {
        self.opening.as_ref()
    }

    pub(super) fn get(&self, name: &Group) -> Option<&Log> {
        self.logs.get(name).map(Box::as_ref)
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the logs after the one named `name`, or all for `None`.
    pub(super) fn after<'a>(
        &'a self,
        name: Option<&Group>,
    ) -> impl Iterator<Item = (&'a Group, &'a Log)> + use<'a> {
        let start = name.map_or(Bound::Unbounded, Bound::Excluded);
        self.logs.range::<Group, _>((start, Bound::Unbounded)).map(|(name, log)| (name, &**log))
    }

    /// Returns the logs in each class of the [`index`], oldest first.
    pub(super) fn classes(&self) -> impl Iterator<Item = impl Iterator<Item = (&Group, &Log)>> {
        self.index.classes().map(|names| names.filter_map(|name| Some((name, self.get(name)?))))
    }

    pub(super) fn channel_epoch(&self, log_id: u64) -> u64 {
        xxh3_64_with_seed(
            &log_id.to_le_bytes(),
            self.opening.as_ref().map_or(0, |opening| opening.generation),
        )
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    pub(crate) fn message_count(&self) -> u64 {
        self.totals.messages as u64
    }

    pub(crate) fn trim_count(&self) -> u64 {
        self.trims
    }

    /// Estimates the heap memory, in bytes. It omits the trimmed blocks, which the next steps release.
    pub(crate) fn heap_bytes(&self) -> u64 {
        (self.totals.bytes + self.keys.heap_bytes()) as u64
    }

    /// Returns the part of [`Self::heap_bytes`] that the logs with at most one message take.
    pub(crate) fn small_log_bytes(&self) -> u64 {
        self.totals.small_bytes as u64
    }

    /// Returns the part of [`Self::heap_bytes`] that the keys take.
    pub(crate) fn key_bytes(&self) -> u64 {
        self.keys.heap_bytes() as u64
    }

    /// Returns the payloads of a log.
    #[cfg(all(feature = "testing", feature = "history"))]
    pub(crate) fn payloads(&self, name: &Group) -> Vec<bytes::Bytes> {
        self.get(name)
            .iter()
            .flat_map(|log| log.entries_from(0))
            .map(|entry| entry.content().payload)
            .collect()
    }

    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        let mut index = Index::default();
        let mut totals = Totals::default();
        for (name, log) in &self.logs {
            log.check_invariants().map_err(|error| format!("log {name}: {error}"))?;
            let measure = measure(name, log);
            index.update(name, None, Some(measure.rank));
            totals.replace(None, Some(measure));
        }
        if index != self.index || totals != self.totals {
            return Err("the index or the totals do not match the logs".into());
        }
        Ok(())
    }
}

// Inputs.
impl Logs {
    /// Applies the partition's write `seq`.
    ///
    /// A replica that is receiving a snapshot may lack the log, or have it in a later state. It then ignores the change
    /// to that log, but stores the keys.
    pub(crate) fn apply(&mut self, operation: &Operation, seq: u64, now: Time) {
        match operation {
            Operation::Open(opening) => self.opening = Some(opening.clone()),
            Operation::Create { log, id, time } => {
                if self.get(log).is_none_or(|known| known.seq() < seq) {
                    self.replace(log, Some(Log::new(*id, seq, *time)));
                }
            }
            Operation::Append(addition) => {
                addition.keys().for_each(|key| self.keys.insert(key));
                self.write(&addition.log, seq, now, |log, garbage| log.append(addition, garbage));
            }
            Operation::Remove(removal) => self.write(&removal.log, seq, now, |log, _| log.remove(removal)),
            Operation::Clear(restart) => {
                self.write(&restart.log, seq, now, |log, garbage| log.clear(restart, garbage));
            }
            Operation::Trim(trims) => {
                self.trims += 1;
                for (log, trim) in trims {
                    self.trim(log, *trim, seq, now);
                }
            }
            Operation::Keys(keys) => keys.iter().for_each(|key| self.keys.insert(*key)),
            Operation::Use(logs) => {
                for log in logs {
                    self.write(log, seq, now, |log, _| log.note_use());
                }
            }
        }
        self.garbage.free(STEP_BLOCKS);
    }

    /// Adds a piece of a [snapshot](Transfer::snapshot).
    pub(crate) fn install(&mut self, piece: &Piece) {
        match piece {
            Piece::Opening(opening) => self.opening = Some(opening.clone()),
            Piece::Head(name, head) => self.replace(name, Some(Log::from_head(head))),
            Piece::Run(name, run) => self.change(name, |log, _| log.prepend(run)),
            Piece::Keys(keys) => keys.iter().for_each(|key| self.keys.insert(*key)),
        }
    }

    /// Does a bounded part of releasing the memory of trimmed blocks and expired keys. Returns `true` once it has
    /// released all. A later call begins again.
    pub(crate) fn release_step(&mut self, now: Time) -> bool {
        self.garbage.free(STEP_BLOCKS);
        self.garbage.is_empty() && self.keys.sweep(STEP_KEYS, now)
    }

    fn trim(&mut self, name: &Group, trim: Trim, seq: u64, now: Time) {
        match trim {
            Trim::Floor(floor) => self.write(name, seq, now, |log, garbage| log.shorten(floor, garbage)),
            Trim::Renew(time) => self.write(name, seq, now, |log, _| log.renew(time)),
            Trim::Drop if self.get(name).is_some_and(|log| log.seq() < seq) => self.replace(name, None),
            Trim::Drop => {}
        }
    }

    /// Creates, replaces or drops a log.
    fn replace(&mut self, name: &Group, new: Option<Log>) {
        let old = self.logs.remove(name).map(|mut log| {
            let old = measure(name, &log);
            log.trim(u64::MAX, &mut self.garbage);
            old
        });
        let measured = new.as_ref().map(|log| measure(name, log));
        self.totals.replace(old, measured);
        // In two steps, so that the index shares the name that is stored now.
        self.index.update(name, old.map(|old| old.rank), None);
        self.index.update(name, None, measured.map(|new| new.rank));
        if let Some(log) = new {
            self.logs.insert(name.clone(), Box::new(log));
        }
    }

    fn write(&mut self, name: &Group, seq: u64, now: Time, write: impl FnOnce(&mut Log, &mut Garbage)) {
        self.change(name, |log, garbage| {
            if log.seq() < seq {
                log.begin_write(seq, now);
                write(log, garbage);
                log.drop_unneeded_body();
            }
        });
    }

    fn change(&mut self, name: &Group, change: impl FnOnce(&mut Log, &mut Garbage)) {
        // The index must share the stored name, or a long one would be allocated twice.
        let Some((name, log)) = self.logs.range_mut::<Group, _>(name..=name).next() else { return };
        let old = measure(name, log);
        change(log, &mut self.garbage);
        let new = measure(name, log);
        self.totals.replace(Some(old), Some(new));
        self.index.update(name, Some(old.rank), Some(new.rank));
    }
}
