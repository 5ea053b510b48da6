//! Chooses what a replica gives up when its node is above its limit.
//!
//! A log's *weight* is the product of its bytes and its age, which is that of its oldest message. The heaviest logs lose
//! their oldest messages, and are dropped once they are empty. Keys are never evicted.

use serde::{Deserialize, Serialize};

use super::{Log, Logs, measure};
use crate::cache::logs::operation::ITEM_BYTES;
use crate::cache::logs::{BATCH_BYTES, BATCH_LEN, Mark, Time};
use crate::types::Group;

/// An eviction trims a log's bytes divided by this, from one message up to [`BATCH_BYTES`].
const TRIM_DIVISOR: usize = 8;
/// The memory of a stored message, apart from its bytes.
const ENTRY_BYTES: usize = 16;

/// The logs from which a node evicts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Level {
    /// True to choose only among the logs with at most one message.
    pub(crate) is_only_small: bool,
    pub(crate) min_weight: i128,
}

/// What one log is to give up. A replica that lags can name it, and naming it again has no further effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Victim {
    /// The messages up to this mark.
    Messages(Mark),
    /// The empty log, if this is still the sequence number of its last write.
    Log { seq: u64 },
}

/// The result of [`Logs::victims`].
#[derive(Debug, Default)]
pub(crate) struct Victims {
    pub(crate) logs: Vec<(Group, Victim)>,
    /// An estimate of the memory that their eviction frees.
    pub(crate) bytes: u64,
}

/// A log that was spared has a time in the future, and so weighs less than all others.
fn weight(name: &Group, log: &Log, now: Time) -> i128 {
    let age_ms = i128::from(now.since(log.oldest_time()));
    if age_ms < 0 { age_ms } else { (age_ms + 1) * measure(name, log).totals.bytes as i128 }
}

/// Returns what `log` gives up in one eviction, and the memory of that.
fn victim_in(name: &Group, log: &Log) -> (Victim, usize) {
    let share = ((log.bytes() + log.len() * ENTRY_BYTES) / TRIM_DIVISOR).min(BATCH_BYTES);
    let mut trimmed = None;
    for entry in log.entries_from(0) {
        let bytes = trimmed.map_or(0, |(_, bytes)| bytes) + ENTRY_BYTES + entry.bytes();
        if bytes > share && trimmed.is_some() {
            break;
        }
        trimmed = Some((entry.offset, bytes));
    }
    match trimmed {
        Some((offset, bytes)) => (Victim::Messages(log.extent().mark_at(offset)), bytes),
        None => (Victim::Log { seq: log.seq() }, measure(name, log).totals.bytes),
    }
}

impl Logs {
    /// Returns about the highest weight of a log, or of one with at most one message.
    pub(crate) fn top_weight(&self, is_only_small: bool, now: Time) -> Option<i128> {
        let oldest = self.classes().filter_map(|mut class| class.next());
        oldest
            .filter(|(_, log)| !is_only_small || log.len() <= 1)
            .map(|(name, log)| weight(name, log, now))
            .max()
    }

    /// Chooses among the logs of `level`, until their eviction frees `bytes` or fills one operation.
    pub(crate) fn victims(&self, level: Level, bytes: u64, now: Time) -> Victims {
        let is_chosen = |(name, log): &(&Group, &Log)| {
            (!level.is_only_small || log.len() <= 1) && weight(name, log, now) >= level.min_weight
        };
        let mut victims = Victims::default();
        let mut wire_len = 0;
        for (name, log) in self.classes().flat_map(|class| class.take_while(is_chosen)).take(BATCH_LEN) {
            let (victim, freed) = victim_in(name, log);
            victims.logs.push((name.clone(), victim));
            victims.bytes += freed as u64;
            wire_len += ITEM_BYTES + name.as_bytes().len();
            if victims.bytes >= bytes || wire_len >= BATCH_BYTES {
                break;
            }
        }
        victims
    }
}
