//! The results of a partition's recent calls, from which a new primary answers a repeat instead of executing it again.
//!
//! The method is that of Raft's client sessions (Ongaro's thesis, section 6.3) and of Kafka's idempotent producer. A
//! *tracked* call keeps one ID through all its attempts. Each log entry of the call carries that ID and the result, so
//! every replica that has a write also knows its call. The ID names the origin's oldest open call, and the results of
//! all earlier ones are dropped. The table therefore holds little more than the calls in flight.
//!
//! ```text
//!  origin ── call 7 ──▶ primary ── write, call 7 removed 1 ──▶ backup
//!         ◀─── lost ───  (crash)                                 │ takes over
//!         ── call 7, a repeat ─────────────────────────────────▶ │
//!         ◀─ removed 1 ───────────────────────────────────────── │
//! ```
//!
//! # Invariants
//! * The table has the result of every tracked call in the replica's history, from its origin's `known_from` on. A
//!   repeat below that number is never executed.
//! * A failed comparison is not recorded. It has changed nothing and no caller has seen it, so its repeat may take its
//!   place.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::cache::operation::Outcome;
use crate::types::VecMap;

/// The most results of one partition. It is twice the number of writes that fit in a stream's window, and the table
/// fits in one message.
const MAX_RESULTS: usize = 16 << 10;
/// This many results count as part of a partition's fixed memory, and are never released.
const MIN_RESULTS: usize = 16;
/// An origin that has been silent for this long has no open call, because no timeout exceeds ten minutes.
const ORIGIN_TTL: Duration = Duration::from_secs(11 * 60);

/// The identity of a tracked call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallId {
    /// A hash that identifies one opening of the shard on the caller's node.
    pub(crate) origin: u64,
    pub(crate) number: u64,
    /// The origin will repeat no call to this partition with a lower number.
    pub(crate) oldest_open: u64,
}

/// One attempt of a tracked call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrackedCall {
    pub(crate) id: CallId,
    /// True if a primary may have executed an earlier attempt.
    pub(crate) is_repeat: bool,
}

/// The outcomes that are recorded. Never reorder the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Count {
    Written(u64),
    Removed(u64),
}

impl Count {
    pub(super) fn of(outcome: &Outcome) -> Option<Self> {
        match outcome {
            Outcome::Written(count) => Some(Self::Written(*count)),
            Outcome::Removed(count) => Some(Self::Removed(*count)),
            Outcome::Records(_) | Outcome::Bindings(_) | Outcome::Nothing => None,
        }
    }

    pub(super) fn outcome(self) -> Outcome {
        match self {
            Self::Written(count) => Outcome::Written(count),
            Self::Removed(count) => Outcome::Removed(count),
        }
    }

    pub(super) fn removed(self) -> u64 {
        match self {
            Self::Written(_) => 0,
            Self::Removed(count) => count,
        }
    }
}

/// What a log entry says about its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallResult {
    pub(crate) call: CallId,
    /// For a delete, the records that it has removed up to this entry.
    pub(crate) count: Count,
    /// The number of the call's log entries that follow. A replica can end between the entries of a batch.
    pub(crate) entries_left: u32,
}

/// The calls of the entries in an `Append`, in their order. The entries beyond its end have none.
pub(crate) type AppendedCalls = SmallVec<[Option<CallResult>; 1]>;

/// How far the replica's history has executed a call. Never reorder the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Execution {
    number: u64,
    /// The sequence number of the call's last entry.
    pub(super) seq: u64,
    pub(super) count: Count,
    pub(super) entries_left: u32,
}

/// What the table knows of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The replica's history does not have the call.
    New,
    Executed(Execution),
    /// The call's result would have been dropped.
    Forgotten,
}

/// The results of one origin's calls. Never reorder the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    known_from: u64,
    /// In the order of their numbers.
    executions: VecDeque<Execution>,
    /// When this replica last recorded a call of the origin.
    #[serde(skip)]
    used_at: Duration,
}

impl Origin {
    /// Drops the results of the calls below `number`.
    fn forget_below(&mut self, number: u64) {
        self.known_from = self.known_from.max(number);
        while self.executions.front().is_some_and(|oldest| oldest.number < self.known_from) {
            self.executions.pop_front();
        }
        if self.executions.capacity() > MIN_RESULTS.max(4 * self.executions.len()) {
            self.executions.shrink_to(2 * self.executions.len());
        }
    }

    fn search(&self, number: u64) -> Result<usize, usize> {
        // Nearly all calls arrive in order.
        if self.executions.back().is_none_or(|newest| newest.number < number) {
            return Err(self.executions.len());
        }
        self.executions.binary_search_by_key(&number, |execution| execution.number)
    }

    fn insert(&mut self, execution: Execution) {
        if execution.number < self.known_from {
            return;
        }
        match self.search(execution.number) {
            Ok(index) => {
                if let Some(earlier) = self.executions.get_mut(index) {
                    *earlier = execution;
                }
            }
            Err(index) => self.executions.insert(index, execution),
        }
    }
}

/// See the [module documentation](self). It travels with a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallResults {
    origins: VecMap<u64, Origin>,
    /// The number of results of all origins.
    #[serde(skip)]
    len: usize,
}

// Getters.
impl CallResults {
    pub(super) fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    pub(super) fn lookup(&self, call: CallId) -> Lookup {
        let Some(origin) = self.origins.get(&call.origin) else { return Lookup::New };
        if call.number < origin.known_from {
            return Lookup::Forgotten;
        }
        let found = origin.search(call.number).ok().and_then(|index| origin.executions.get(index));
        found.copied().map_or(Lookup::New, Lookup::Executed)
    }

    /// Estimates the heap memory beyond the fixed part, in bytes.
    pub(super) fn heap_bytes(&self) -> u64 {
        (self.len.saturating_sub(MIN_RESULTS) * size_of::<Execution>()) as u64
    }

    /// Returns true if a burst has left results that [`Self::release_idle`] will drop.
    pub(super) fn is_releasable(&self) -> bool {
        self.len > MIN_RESULTS
    }
}

// Commands.
impl CallResults {
    /// Completes a table that has been received at `now`.
    pub(super) fn received(mut self, now: Duration) -> Self {
        for origin in self.origins.values_mut() {
            origin.used_at = now;
        }
        self.recount();
        self
    }

    /// Records the call of the log entry `seq`.
    #[inline]
    pub(super) fn record(&mut self, result: &CallResult, seq: u64, now: Duration) {
        let CallResult { call, count, entries_left } = *result;
        if !self.origins.contains_key(&call.origin) {
            self.origins.retain(|_, origin| now < origin.used_at.saturating_add(ORIGIN_TTL));
            self.recount();
        }
        let origin = self.origins.entry(call.origin).or_default();
        self.len -= origin.executions.len();
        origin.used_at = now;
        origin.forget_below(call.oldest_open);
        origin.insert(Execution { number: call.number, seq, count, entries_left });
        self.len += origin.executions.len();
        self.forget_down_to(MAX_RESULTS);
    }

    /// Drops the results of the origins that have made no call for `idle`.
    pub(super) fn release_idle(&mut self, idle: Duration, now: Duration) {
        if !self.is_releasable() {
            return;
        }
        for origin in self.origins.values_mut() {
            if let Some(newest) = origin.executions.back()
                && origin.used_at.saturating_add(idle) <= now
            {
                origin.forget_below(newest.number.saturating_add(1));
            }
        }
        self.recount();
    }

    /// Drops results until [`Self::heap_bytes`] is at most `max_bytes`.
    pub(super) fn shrink(&mut self, max_bytes: u64) {
        let more = usize::try_from(max_bytes).unwrap_or(usize::MAX) / size_of::<Execution>();
        self.forget_down_to(MIN_RESULTS.saturating_add(more));
    }

    /// Drops the oldest results of the origins that have the most, so that a busy node displaces only its own.
    #[inline]
    fn forget_down_to(&mut self, max: usize) {
        while self.len > max
            && let Some(origin) = self.origins.values_mut().max_by_key(|origin| origin.executions.len())
            && let Some(oldest) = origin.executions.pop_front()
        {
            self.len -= origin.executions.len() + 1;
            origin.forget_below(oldest.number.saturating_add(1));
            self.len += origin.executions.len();
        }
    }

    fn recount(&mut self) {
        self.len = self.origins.values().map(|origin| origin.executions.len()).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    fn call(origin: u64, number: u64, oldest_open: u64) -> CallId {
        CallId { origin, number, oldest_open }
    }

    fn record(table: &mut CallResults, call: CallId, now: Duration) {
        let result = CallResult { call, count: Count::Removed(call.number), entries_left: 0 };
        table.record(&result, call.number + 100, now);
    }

    fn is_known(table: &CallResults, origin: u64, number: u64) -> bool {
        let expected =
            Execution { number, seq: number + 100, count: Count::Removed(number), entries_left: 0 };
        table.lookup(call(origin, number, 0)) == Lookup::Executed(expected)
    }

    #[test]
    fn only_the_results_of_open_calls_are_kept() {
        let mut table = CallResults::default();
        for number in [1, 4, 3] {
            record(&mut table, call(7, number, 1), NOW);
        }
        assert!([1, 3, 4].iter().all(|number| is_known(&table, 7, *number)));
        assert_eq!(table.lookup(call(7, 2, 1)), Lookup::New);
        assert_eq!(table.lookup(call(8, 1, 1)), Lookup::New, "another origin");
        for number in 5..1000 {
            record(&mut table, call(7, number, number - 1), NOW);
        }
        assert_eq!(table.len, 2);
        assert_eq!(table.lookup(call(7, 997, 0)), Lookup::Forgotten);
    }

    #[test]
    fn a_burst_displaces_only_its_own_results_and_never_makes_a_call_new() {
        let mut table = CallResults::default();
        record(&mut table, call(1, 1, 1), NOW);
        let burst = 2 * MAX_RESULTS as u64;
        for number in 1..=burst {
            record(&mut table, call(2, number, 1), NOW);
        }
        assert_eq!(table.len, MAX_RESULTS);
        assert!(is_known(&table, 1, 1) && is_known(&table, 2, burst));
        assert!((1..=burst).all(|number| table.lookup(call(2, number, 1)) != Lookup::New));

        table.shrink(0);
        assert_eq!((table.len, table.heap_bytes()), (MIN_RESULTS, 0));
        assert!(is_known(&table, 1, 1) && is_known(&table, 2, burst));
    }

    #[test]
    fn the_results_of_a_silent_origin_are_released() {
        let mut table = CallResults::default();
        for number in 1..=1000 {
            record(&mut table, call(1, number, 1), NOW);
        }
        table.release_idle(NOW, NOW);
        assert!(is_known(&table, 1, 1));
        table.release_idle(NOW, 2 * NOW);
        assert_eq!(table.lookup(call(1, 1000, 1)), Lookup::Forgotten);
        assert_eq!(table.origins.get(&1).unwrap().executions.capacity(), 0);
        record(&mut table, call(2, 1, 1), NOW + ORIGIN_TTL);
        assert_eq!(table.origins.len(), 1);
    }

    #[test]
    fn a_full_table_fits_in_a_message() {
        let mut table = CallResults::default();
        for number in 0..MAX_RESULTS as u64 {
            let call = call(1, (1 << 55) + number, 0);
            table.record(
                &CallResult { call, count: Count::Written(u64::MAX), entries_left: 65_535 },
                1 << 48,
                NOW,
            );
        }
        let bytes = postcard::to_stdvec(&table).unwrap();
        assert!(bytes.len() < 512 << 10, "{}", bytes.len());
        assert_eq!(postcard::from_bytes::<CallResults>(&bytes).unwrap().received(NOW), table);
    }
}
