//! The logs of one partition, as each of its replicas stores them.
//!
//! ```text
//! Logs ─┬─ by name ── Log ─┬─ extent, stamp, receipts
//!       │                  └─ Messages ── Block, Block, …      entries, up to 4 KiB in each
//!       ├─ Index      the names by size class and age
//!       └─ Keys       message ID → mark and deadline
//! ```
//!
//! # Invariants
//! * Replicas that have applied the same [operations](Operation) have the same messages. Only keys and receipts expire
//!   without one.
//! * No call visits all logs, all keys or all messages of a log.
//!
//! Beyond the payloads, a replica takes at most 20 bytes for a small message, 55 for an idempotency key, 400 for a log
//! with one message, and 200 for a log that has only been read. `tests/heap.rs` measures that.

mod block;
mod index;
mod keys;
mod log;
mod messages;
mod operation;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::Mark;
use crate::types::Group;
use index::{Index, Rank};
use keys::Keys;
use log::Log;
use messages::Garbage;
use operation::{Message, Operation, Trim};

/// The memory of an empty log with a short name, with its parts of the two trees.
const LOG_BYTES: usize = 156;
/// The most blocks that one operation or one step of the upkeep frees, and the most keys that such a step visits.
const STEP_BLOCKS: usize = 256;
const STEP_KEYS: usize = 1024;

/// Milliseconds on this node's clock. A message can be older than the node, so the number is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Time(i64);

/// Identifies a message in all its copies: a hash of its idempotency key, or else of its first append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId([u8; 8]);

/// See the [module documentation](self). Methods are getters and inputs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logs {
    /// Boxed, because a tree's nodes are often half empty.
    logs: BTreeMap<Group, Box<Log>>,
    index: Index,
    keys: Keys,
    garbage: Garbage,
    /// The memory of all logs.
    log_bytes: usize,
}

/// Returns the memory of a log, and its place in the index.
fn measure(name: &Group, log: &Log) -> (usize, Rank) {
    let bytes = LOG_BYTES + name.heap_bytes() + log.heap_bytes();
    (bytes, Rank::of(log, bytes))
}

// Getters.
impl Logs {
    pub(crate) fn get(&self, name: &Group) -> Option<&Log> {
        self.logs.get(name).map(Box::as_ref)
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the oldest log of each class of the [`index`].
    pub(crate) fn oldest_by_class(&self) -> impl Iterator<Item = (&Group, &Log)> {
        self.index.firsts().filter_map(|name| Some((name, self.get(name)?)))
    }

    /// Estimates the heap memory, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.log_bytes + self.keys.heap_bytes() + self.garbage.heap_bytes()
    }

    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        let mut index = Index::default();
        let mut log_bytes = 0;
        for (name, log) in &self.logs {
            log.check_invariants().map_err(|error| format!("log {name}: {error}"))?;
            let (bytes, rank) = measure(name, log);
            index.update(name, None, Some(rank));
            log_bytes += bytes;
        }
        if index != self.index || log_bytes != self.log_bytes {
            return Err("the index or the sum of the bytes does not match the logs".into());
        }
        Ok(())
    }
}

// Inputs.
impl Logs {
    /// Applies the partition's write `seq`. A change to a log that does not exist is ignored, but its keys are stored.
    pub(crate) fn apply(&mut self, operation: &Operation, seq: u64, now: Time) {
        match operation {
            Operation::Create { log, id, time } => self.create(log, Log::new(*id, seq, *time)),
            Operation::Append { log, epoch, messages, receipt, floor } => {
                for message in messages {
                    if let Some(deadline) = message.key_deadline {
                        self.keys.insert(
                            message.id,
                            Mark { epoch: *epoch, offset: message.offset },
                            deadline,
                        );
                    }
                }
                self.change(log, seq, now, |log, garbage| {
                    for message in messages {
                        log.push(*epoch, message);
                    }
                    if let Some(receipt) = receipt {
                        log.set_receipt(receipt.clone());
                    }
                    log.trim(*floor, garbage);
                });
            }
            Operation::Remove { log, offset, stamp, time } => self.change(log, seq, now, |log, _| {
                log.remove(*offset, *stamp);
                log.renew(*time);
            }),
            Operation::Clear { log, id, time } => self.change(log, seq, now, |log, garbage| {
                log.clear(*id, garbage);
                log.renew(*time);
            }),
            Operation::Trim(trims) => {
                for (log, trim) in trims {
                    match *trim {
                        Trim::Floor(floor) => {
                            self.change(log, seq, now, |log, garbage| log.trim(floor, garbage))
                        }
                        Trim::Renew(time) => self.change(log, seq, now, |log, _| log.renew(time)),
                        Trim::Drop => self.drop_log(log),
                    }
                }
            }
        }
        self.garbage.free(STEP_BLOCKS);
    }

    /// Does a bounded part of releasing the memory of trimmed blocks and expired keys. Returns `true` once it has
    /// released all. A later call begins again.
    pub(crate) fn release_step(&mut self, now: Time) -> bool {
        self.garbage.free(STEP_BLOCKS);
        self.garbage.is_empty() && self.keys.sweep(STEP_KEYS, now)
    }

    fn create(&mut self, name: &Group, log: Log) {
        self.drop_log(name);
        let (bytes, rank) = measure(name, &log);
        self.log_bytes += bytes;
        self.index.update(name, None, Some(rank));
        self.logs.insert(name.clone(), Box::new(log));
    }

    fn drop_log(&mut self, name: &Group) {
        let Some(mut log) = self.logs.remove(name) else { return };
        let (bytes, rank) = measure(name, &log);
        self.log_bytes -= bytes;
        self.index.update(name, Some(rank), None);
        log.trim(u64::MAX, &mut self.garbage);
    }

    fn change(&mut self, name: &Group, seq: u64, now: Time, change: impl FnOnce(&mut Log, &mut Garbage)) {
        // The index must share the stored name, or a long one would be allocated twice.
        let Some((name, log)) = self.logs.range_mut::<Group, _>(name..=name).next() else { return };
        let (old_bytes, old_rank) = measure(name, log);
        log.begin_write(seq, now);
        change(log, &mut self.garbage);
        let (bytes, rank) = measure(name, log);
        self.log_bytes = self.log_bytes - old_bytes + bytes;
        self.index.update(name, Some(old_rank), Some(rank));
    }
}
