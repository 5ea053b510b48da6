//! Repeats the `Close` of a raw connection while the peer keeps sending on it, because any NATS message can be lost.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::Subject;

use super::envelope::Key;
use crate::transport::link::Time;

/// The number of closed connections that are remembered.
const MAX_CLOSED: usize = 256;
/// The minimum interval between repetitions of a `Close`.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

struct SentClose {
    to: Subject,
    at: Time,
}

/// The latest `Close` of each connection that this node has closed recently.
#[derive(Default)]
pub(super) struct RecentlyClosed(BTreeMap<Key, SentClose>);

impl RecentlyClosed {
    /// Records that a `Close` was sent to the subject `to`. At the limit, the oldest record is forgotten.
    pub(super) fn insert(&mut self, key: Key, to: Subject, now: Time) {
        if self.0.len() >= MAX_CLOSED
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, sent)| sent.at)
        {
            self.0.remove(&oldest);
        }
        self.0.insert(key, SentClose { to, at: now });
    }

    /// Returns the subject to which the caller must repeat the connection's `Close`, if a repetition is due.
    pub(super) fn poll_repeat(&mut self, key: Key, now: Time) -> Option<Subject> {
        let sent = self.0.get_mut(&key)?;
        if now < sent.at + REPEAT_INTERVAL {
            return None;
        }
        sent.at = now;
        Some(sent.to.clone())
    }
}
