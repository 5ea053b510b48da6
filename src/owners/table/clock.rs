//! The hybrid logical clock from which a service takes its fencing tokens.

use std::time::Duration;

/// Counts microseconds, and jumps ahead to any higher reading that a peer reports. It never runs backwards.
#[derive(Debug)]
pub(super) struct HybridClock {
    /// The reading at time zero.
    base: u64,
}

impl HybridClock {
    pub(super) fn starting_at(base: u64) -> Self {
        Self { base }
    }

    pub(super) fn read(&self, now: Duration) -> u64 {
        self.base.saturating_add(micros(now))
    }

    /// Advances the clock so that it shows at least `reading` from `now` on.
    pub(super) fn observe(&mut self, reading: u64, now: Duration) {
        let implied_base = reading.saturating_sub(micros(now));
        self.base = self.base.max(implied_base);
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
