//! The times in a log.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Milliseconds on this node's clock. A message can be older than the node, so the number is signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Time(pub(super) i64);

pub(super) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl Time {
    /// Converts the time since this node's start.
    pub(crate) fn at(now: Duration) -> Self {
        Self(millis(now))
    }

    pub(super) fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(millis(duration)))
    }

    pub(crate) fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(millis(duration)))
    }

    /// Returns the milliseconds since `earlier`, which are negative if that is in fact later.
    pub(super) fn since(self, earlier: Self) -> i64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Moves the time to a clock that is at least `offset_us` microseconds ahead of this node's.
    pub(super) fn translate(&mut self, offset_us: i64) {
        self.0 = self.0.saturating_add(offset_us.div_euclid(1000));
    }
}
