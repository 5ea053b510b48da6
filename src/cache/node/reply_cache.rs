//! Deduplication of forwarded writes, for at-most-once execution at a primary.
//!
//! When a link fails, the origin resends the writes whose responses it has not received. The primary keeps a
//! reply cache per origin, so that a resent write gets its original result and is not executed again.
//!
//! # Invariants
//! * A result expires only after the origin's deadline, beyond which the write is never resent.
//! * The cache is bounded. Evicting a result early raises a low watermark of request IDs. An unknown resend
//!   at or below the watermark is never executed; it fails with `Applied::Unknown`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::cache::error::CacheError;
use crate::cache::operation::Reply;

/// The maximum number of results that a shard retains per origin.
const MAX_RESULTS: usize = 1024;
/// The number of results that a shard retains per origin even under memory pressure.
const MIN_RESULTS: usize = 16;
/// The size limit of a retained result, in bytes.
const MAX_RESULT_BYTES: usize = 1024;

/// The state of an incoming write.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Lookup {
    /// The write has not taken effect here and may be executed.
    New,
    /// The write is being executed.
    InFlight,
    /// The write has finished with this result.
    Answered(Result<Reply, CacheError>),
    /// The write may have been executed, but its result would have been evicted.
    Evicted,
}

/// A write that has not finished.
#[derive(Debug)]
struct Executing {
    /// The latest send attempt, which the response must answer.
    attempt: u32,
    /// The expiry time for its result, if that is retained.
    until: Option<Duration>,
}

/// The low watermark of the results that were evicted early.
#[derive(Clone, Copy, Debug, Default)]
struct Watermark {
    /// The highest evicted request ID.
    request: u64,
    /// The time at which all evicted results would have expired.
    until: Duration,
}

/// The retained result of a finished write.
#[derive(Debug)]
struct Answered {
    request: u64,
    until: Duration,
    result: Result<Reply, CacheError>,
}

/// The deduplication state for one origin.
#[derive(Debug, Default)]
pub(super) struct ReplyCache {
    /// By request ID.
    executing: BTreeMap<u64, Executing>,
    /// The results, in order of completion.
    answered: VecDeque<Answered>,
    evicted: Option<Watermark>,
}

impl ReplyCache {
    pub(super) fn len(&self) -> usize {
        self.executing.len() + self.answered.len()
    }

    pub(super) fn executing(&self) -> usize {
        self.executing.len()
    }

    /// Returns `true` if there is no state left, not even a watermark.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0 && self.evicted.is_none()
    }

    /// Looks up an incoming write. If it is still executing, notes `attempt` so that the response answers the
    /// latest attempt.
    pub(super) fn lookup(&mut self, request: u64, again: bool, attempt: u32) -> Lookup {
        if let Some(executing) = self.executing.get_mut(&request) {
            executing.attempt = executing.attempt.max(attempt);
            return Lookup::InFlight;
        }
        // Only a resend can have a stored result. Resends are rare, so a linear search is sufficient.
        if !again {
            return Lookup::New;
        }
        match self.answered.iter().find(|answer| answer.request == request) {
            Some(answer) => Lookup::Answered(answer.result.clone()),
            None if self.evicted.is_some_and(|evicted| request <= evicted.request) => Lookup::Evicted,
            None => Lookup::New,
        }
    }

    /// Records that a write is executing, so that a resend waits for its result. The result will be kept until `until`,
    /// or not at all.
    pub(super) fn begin(&mut self, request: u64, attempt: u32, until: Option<Duration>) {
        self.executing.insert(request, Executing { attempt, until });
    }

    /// Stores the result of an executing write. Returns the send attempt to answer, or `None` if the write is
    /// unknown.
    pub(super) fn end(
        &mut self,
        request: u64,
        result: &Result<Reply, CacheError>,
        now: Duration,
    ) -> Option<u32> {
        let Executing { attempt, until } = self.executing.remove(&request)?;
        if let Some(until) = until {
            self.store(request, until, result, now);
        }
        Some(attempt)
    }

    /// Stores a result until the time `until`, evicting the oldest result if the cache is full.
    pub(super) fn store(
        &mut self,
        request: u64,
        until: Duration,
        result: &Result<Reply, CacheError>,
        now: Duration,
    ) {
        self.expire(now);
        // A rejection without effect is not stored. Executing the retry is safe, and necessary if the
        // partition only lacked a primary.
        if matches!(result, Err(error) if error.applied() == crate::cache::error::Applied::No) {
            return;
        }
        self.evict_to(MAX_RESULTS - 1);
        // Only a failed compare-and-set has a large result, the record that it found. It changed nothing, so a resend
        // can safely be answered with `Busy`.
        let result = match result {
            Ok(reply) if reply.outcome.wire_len() > MAX_RESULT_BYTES => Err(CacheError::Busy),
            result => result.clone(),
        };
        self.answered.push_back(Answered { request, until, result });
    }

    /// Evicts the oldest results until at most `max` remain.
    fn evict_to(&mut self, max: usize) {
        while self.answered.len() > max
            && let Some(oldest) = self.answered.pop_front()
        {
            let evicted = self.evicted.get_or_insert_default();
            evicted.request = evicted.request.max(oldest.request);
            evicted.until = evicted.until.max(oldest.until);
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.answered.capacity() * size_of::<Answered>()
    }

    /// Shrinks the cache to about `max_bytes`, for a node that is at its memory limit.
    pub(super) fn shrink(&mut self, max_bytes: u64) {
        let max = (max_bytes as usize / size_of::<Answered>()).max(2 * MIN_RESULTS);
        if self.answered.capacity() > max {
            self.evict_to(max / 2);
            self.answered.shrink_to(max);
        }
    }

    /// Drops the expired results at the front of the queue, and the watermark if it has expired.
    pub(super) fn expire(&mut self, now: Duration) {
        while self.answered.front().is_some_and(|answer| answer.until < now) {
            self.answered.pop_front();
        }
        self.evicted = self.evicted.filter(|evicted| evicted.until >= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::operation::Outcome;

    const fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn done(n: u64) -> Result<Reply, CacheError> {
        Ok(Reply { outcome: Outcome::Written(n), version: None })
    }

    // Catches: a missing watermark, so that an evicted write is executed again.
    #[test]
    fn an_evicted_request_is_not_treated_as_new() {
        let mut reply_cache = ReplyCache::default();
        for request in 1..=MAX_RESULTS as u64 + 1 {
            reply_cache.begin(request, 1, Some(at(1000)));
            assert_eq!(reply_cache.lookup(request, true, 1), Lookup::InFlight);
            reply_cache.end(request, &done(request), at(1));
        }
        assert_eq!(reply_cache.lookup(1, true, 1), Lookup::Evicted);
        assert_eq!(reply_cache.lookup(1, false, 1), Lookup::New, "not a resend");
        assert_eq!(reply_cache.lookup(2, true, 1), Lookup::Answered(done(2)));
        assert_eq!(reply_cache.lookup(9999, true, 1), Lookup::New);
        assert_eq!(reply_cache.len(), MAX_RESULTS);
        reply_cache.expire(at(1001));
        assert!(reply_cache.is_empty());
    }

    #[test]
    fn a_request_that_failed_without_effect_is_executed_again() {
        let mut reply_cache = ReplyCache::default();
        reply_cache.begin(1, 1, Some(at(1000)));
        reply_cache.end(1, &Err(CacheError::Busy), at(1));
        assert_eq!(reply_cache.lookup(1, true, 1), Lookup::New);
        reply_cache.begin(2, 1, Some(at(1000)));
        reply_cache.end(2, &Err(CacheError::NotEnoughAcks { got: 1, need: 2 }), at(1));
        assert!(matches!(reply_cache.lookup(2, true, 1), Lookup::Answered(Err(_))));
    }

    // Catches: retaining a record of up to `max_record_len` for each failed comparison.
    #[test]
    fn a_large_result_is_neither_retained_nor_executed_again() {
        let mut reply_cache = ReplyCache::default();
        let outcome = Outcome::Records(vec![crate::record!["k", "x".repeat(MAX_RESULT_BYTES)]]);
        reply_cache.store(1, at(1000), &Ok(Reply { outcome, version: None }), at(1));
        assert_eq!(reply_cache.lookup(1, true, 2), Lookup::Answered(Err(CacheError::Busy)));
    }

    // Catches: answering the first send attempt instead of the latest.
    #[test]
    fn the_response_goes_to_the_latest_attempt() {
        let mut reply_cache = ReplyCache::default();
        reply_cache.begin(1, 1, Some(at(1000)));
        assert_eq!(reply_cache.lookup(1, true, 3), Lookup::InFlight);
        assert_eq!(reply_cache.lookup(1, true, 2), Lookup::InFlight);
        assert_eq!(reply_cache.end(1, &Err(CacheError::Busy), at(1)), Some(3));
        assert_eq!(reply_cache.end(1, &Err(CacheError::Busy), at(1)), None);
    }
}
