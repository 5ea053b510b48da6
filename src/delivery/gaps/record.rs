//! An origin's bounded record of the broadcasts that a peer may lack, and the report that carries it.
//!
//! When a session ends, the origin records the broadcasts that the peer had not confirmed, and then counts its further
//! broadcasts per group. It reports the record when the peer returns, and keeps it until the peer confirms. A record
//! holds 1 MiB, at 64 bytes per group plus the name. All records of a node share 16 MiB, and each expires after an
//! hour. While no peer is absent, a broadcast costs one atomic load. The same record lists the broadcasts that left out
//! a stalled node with members.
//!
//! The record also has the sequence numbers of the unconfirmed broadcasts, in up to 32,768 runs (512 KiB). The receiver
//! looks them up in its deduplication window, as that was when the new session began and as it is when the report
//! arrives. It *discounts* those that it has delivered, so that its members are not told of a loss that did not happen.
//! It discounts no broadcast that it has dropped for being late, nor any earlier one.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::Group;

/// The bytes that an entry costs besides its group's name. Also bounds its overhead in a [`Report`].
const ENTRY_BYTES: usize = 64;
/// The bytes that a [`Run`] costs, in memory and at most in a [`Report`].
const RUN_BYTES: usize = 16;
/// The most runs in a record or a report.
const MAX_RUNS: usize = 32_768;
/// The first byte of a report with numbers. One without them begins with 0 or 1.
const NUMBERED: u8 = 2;

/// The broadcasts that a peer may lack although the record does not list them. Encoded by position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Unlisted {
    /// The list is complete.
    #[default]
    None,
    /// Broadcasts that began before the current session.
    BeforeSession,
    /// Broadcasts that began at any time.
    Any,
}

/// Consecutive sequence numbers. The short length bounds the receiver's work for a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) first: u64,
    pub(super) len: u8,
}

impl Run {
    fn numbers(self) -> Range<u64> {
        self.first..self.first.saturating_add(u64::from(self.len))
    }
}

#[derive(Clone, Debug, Default)]
struct Entry {
    count: u64,
    /// The numbers of some of the counted broadcasts, which may have arrived without being confirmed.
    runs: Vec<Run>,
}

/// The number of broadcasts per group.
///
/// Runs have a budget of their own, half that of the groups, so that they never displace a group. A broadcast that is
/// counted without its number is never discounted.
#[derive(Clone, Debug, Default)]
pub(super) struct Record {
    groups: BTreeMap<Group, Entry>,
    bytes: usize,
    runs: usize,
    pub(super) unlisted: Unlisted,
}

impl Record {
    /// Returns the size without the runs.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn run_bytes(&self) -> usize {
        self.runs * RUN_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.unlisted == Unlisted::None
    }

    /// Counts broadcasts to `group`, or marks them as unlisted if a new entry would exceed `limit` bytes.
    pub(super) fn add(&mut self, group: &Group, count: u64, limit: usize) {
        let cost = group.as_bytes().len() + ENTRY_BYTES;
        if let Some(entry) = self.groups.get_mut(group) {
            entry.count = entry.count.saturating_add(count);
        } else if self.bytes + cost <= limit {
            self.bytes += cost;
            self.groups.insert(group.clone(), Entry { count, runs: Vec::new() });
        } else {
            self.unlisted = Unlisted::Any;
        }
    }

    /// Like [`Record::add`] for one broadcast, whose number it keeps if there is capacity.
    pub(super) fn add_numbered(&mut self, group: &Group, seq: u64, limit: usize) {
        self.add(group, 1, limit);
        self.add_run(group, Run { first: seq, len: 1 }, limit);
    }

    /// Adds sequence numbers to the entry of `group`, extending its last run if possible. Omits them if the budget for
    /// runs is used up.
    fn add_run(&mut self, group: &Group, run: Run, limit: usize) {
        let Some(entry) = self.groups.get_mut(group) else { return };
        if let Some(last) = entry.runs.last_mut()
            && last.numbers().end == run.first
            && let Some(len) = last.len.checked_add(run.len)
        {
            last.len = len;
        } else if self.runs < MAX_RUNS.min(limit / 2 / RUN_BYTES) {
            self.runs += 1;
            entry.runs.push(run);
        }
    }

    /// Adds all broadcasts of `other`, within `limit` bytes.
    pub(super) fn merge(&mut self, other: &Record, limit: usize) {
        self.unlisted = self.unlisted.max(other.unlisted);
        for (group, entry) in &other.groups {
            self.add(group, entry.count, limit);
            for run in &entry.runs {
                self.add_run(group, *run, limit);
            }
        }
    }

    /// Drops the sequence numbers and keeps the counts, to save memory or for a peer that cannot read numbers.
    pub(super) fn forget_numbers(&mut self) {
        self.runs = 0;
        for entry in self.groups.values_mut() {
            entry.runs = Vec::new();
        }
    }

    /// Builds the report for the peer. `last` is true if this node is shutting down.
    pub(super) fn to_report(&self, last: bool) -> Report {
        let groups = self.groups.iter().map(|(group, entry)| (group.clone(), entry.count)).collect();
        let mut runs = Vec::new();
        if self.runs > 0 {
            runs.extend(self.groups.values().map(|entry| entry.runs.clone()));
        }
        Report { last, unlisted: self.unlisted, groups, runs }
    }
}

/// The body of a request to the `Gaps` call service. The empty response confirms it.
///
/// There are two messages. The plain one is the encoding of this struct. The numbered one is [`NUMBERED`], the plain
/// one and then `runs`. A report without sequence numbers is plain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// True if the origin is shutting down, and has reported everything with this report.
    pub(super) last: bool,
    pub(super) unlisted: Unlisted,
    pub(super) groups: Vec<(Group, u64)>,
    /// One list for each of `groups`. Empty in a plain report.
    #[serde(skip)]
    pub(super) runs: Vec<Vec<Run>>,
}

impl Report {
    pub(crate) fn encode(&self) -> Bytes {
        let body = match self.runs.is_empty() {
            true => postcard::to_allocvec(self),
            false => postcard::to_allocvec(&(NUMBERED, self, &self.runs)),
        };
        // Serializing into a `Vec` cannot fail, and an empty body would decode as a possible gap.
        body.unwrap_or_default().into()
    }

    /// Decodes a report and ignores trailing bytes. A malformed report means that anything may be missing.
    pub(crate) fn decode(body: &[u8]) -> Self {
        let report = match body {
            [NUMBERED, rest @ ..] => Self::decode_numbered(rest),
            _ => postcard::from_bytes(body).ok(),
        };
        report.unwrap_or(Self { last: false, unlisted: Unlisted::Any, groups: Vec::new(), runs: Vec::new() })
    }

    fn decode_numbered(body: &[u8]) -> Option<Self> {
        let (mut report, rest) = postcard::take_from_bytes::<Self>(body).ok()?;
        report.runs = postcard::from_bytes(rest).ok()?;
        let runs: usize = report.runs.iter().map(Vec::len).sum();
        let is_valid = report.runs.len() == report.groups.len() && runs <= MAX_RUNS;
        if is_valid { Some(report) } else { None }
    }

    /// Subtracts the numbered broadcasts that `is_delivered` selects, and removes the groups that then lack none.
    pub(crate) fn discount(&mut self, is_delivered: impl Fn(u64) -> bool) {
        let mut lists = std::mem::take(&mut self.runs).into_iter();
        self.groups.retain_mut(|(_, count)| {
            let Some(runs) = lists.next() else { return true };
            let delivered = runs.into_iter().flat_map(Run::numbers).filter(|seq| is_delivered(*seq)).count();
            *count = count.saturating_sub(delivered as u64);
            *count > 0
        });
    }
}
