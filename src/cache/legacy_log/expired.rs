//! Finds the *expired* logs of a store, which are the first to go at `max_memory`.
//!
//! A log has expired once nothing but its head and the records of its clears is left, and its last write is older than
//! `max_age`. Those records stay for another [`HEAD_TTL`], only so that a reader who resumes needs no reset. No retry
//! needs them, because the writers' records and the idempotency keys have expired too.

use std::time::Duration;

use super::{HEAD_TTL, Slot};
use crate::cache::kind::is_empty_head;
use crate::cache::store::Store;
use crate::types::VecSet;

/// Returns `true` for a head whose log may have expired. A store without one need not be searched.
pub(super) fn is_old_head(key: &[u8], deadline: Option<Duration>, now: Duration) -> bool {
    let is_head = key.first() == Some(&1);
    is_head && has_outlasted_log(deadline, now)
}

/// Returns the key and the bytes of each record of the expired logs.
pub(super) fn records(store: &Store, now: Duration) -> Vec<(&[u8], u64)> {
    let mut lingering = Vec::new();
    let mut live_logs = Vec::new();
    for (pair, bytes) in store.sized_pairs() {
        let Ok((is_head, log, variant)) = postcard::from_bytes::<(bool, &[u8], u32)>(pair.key) else {
            continue;
        };
        if is_empty_head(pair.key) {
            continue;
        }
        if (is_head || variant == Slot::CLEAR) && has_outlasted_log(pair.deadline, now) {
            lingering.push((log, pair.key, bytes));
        } else if live_logs.last() != Some(&log) {
            live_logs.push(log);
        }
    }
    if lingering.is_empty() {
        return Vec::new();
    }
    let live_logs = VecSet::from_iter(live_logs);
    lingering.retain(|(log, ..)| !live_logs.contains(log));
    lingering.into_iter().map(|(_, key, bytes)| (key, bytes)).collect()
}

/// Returns `true` if the last write of a head, or a clear, is older than `max_age`.
fn has_outlasted_log(deadline: Option<Duration>, now: Duration) -> bool {
    deadline.is_some_and(|end| end <= now.saturating_add(HEAD_TTL))
}
