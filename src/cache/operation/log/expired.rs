//! Finds the *expired* logs of a store, which are the first to go at `max_memory`.
//!
//! A log has expired once nothing but its head and the records of its clears is left, and its last write is older than
//! `max_age`. Those records stay for another [`HEAD_TTL`], only so that a reader who resumes needs no reset. No retry
//! needs them, because the writers' records and the idempotency keys have expired too.
//!
//! A log that has only been read is *fresh* for its first minutes. Anyone who may subscribe can create such logs, so
//! beyond a reserve of their own, they count as expired too.

use std::time::Duration;

use super::{HEAD_TTL, Slot};
use crate::cache::store::{Pair, Store};
use crate::types::VecSet;

/// The time after which the empty head that a read has created counts as expired. Its subscribers use it meanwhile.
const EMPTY_HEAD_AGE: Duration = Duration::from_secs(600);

/// Returns `true` for a head whose log may have expired. A store without one need not be searched.
pub(super) fn is_old_head(key: &[u8], deadline: Option<Duration>, now: Duration) -> bool {
    let is_head = key.first() == Some(&1);
    is_head && deadline.is_some_and(|end| end <= now.saturating_add(HEAD_TTL))
}

/// A record of an expired or a fresh log.
pub(super) struct Lingering<'a> {
    pub(super) key: &'a [u8],
    pub(super) bytes: u64,
    pub(super) is_fresh: bool,
}

pub(super) fn records(store: &Store, now: Duration) -> Vec<Lingering<'_>> {
    let mut lingering = Vec::new();
    let mut live_logs = Vec::new();
    for (pair, bytes) in store.sized_pairs() {
        let Some((log, lifetime)) = lingering_lifetime(&pair) else { continue };
        let is_lingering = |lifetime| pair.deadline.is_some_and(|end| end <= now.saturating_add(lifetime));
        if let Some(lifetime) = lifetime.filter(|_| is_lingering(HEAD_TTL)) {
            lingering.push((log, Lingering { key: pair.key, bytes, is_fresh: !is_lingering(lifetime) }));
        } else if live_logs.last() != Some(&log) {
            live_logs.push(log);
        }
    }
    if lingering.is_empty() {
        return Vec::new();
    }
    let live_logs = VecSet::from_iter(live_logs);
    lingering.retain(|(log, _)| !live_logs.contains(log));
    lingering.into_iter().map(|(_, record)| record).collect()
}

/// Returns a record's log, and the time by which the record outlasts the log's expiry, if it does.
fn lingering_lifetime<'a>(pair: &Pair<'a>) -> Option<(&'a [u8], Option<Duration>)> {
    /// The encoding of the absent epoch in the key of an empty head.
    const NO_EPOCH: &[u8] = &[0];
    let ((is_head, log, variant), fields) = postcard::take_from_bytes::<(bool, &[u8], u32)>(pair.key).ok()?;
    let lifetime = if is_head && fields == NO_EPOCH {
        Some(HEAD_TTL - EMPTY_HEAD_AGE)
    } else if is_head || variant == Slot::CLEAR {
        Some(HEAD_TTL)
    } else {
        None
    };
    Some((log, lifetime))
}
