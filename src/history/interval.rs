//! The interval of a repeated check, which is short after a disturbance, such as a change of the cluster or a lost
//! broadcast, and grows while nothing happens.

use std::time::Duration;

/// The interval in an undisturbed cluster.
pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(30);
const GROWTH_FACTOR: u32 = 4;

/// An interval that grows with each use, from its minimum to [`MAX_INTERVAL`].
#[derive(Debug)]
pub(super) struct GrowingInterval {
    min: Duration,
    current: Duration,
}

impl GrowingInterval {
    pub(super) fn starting_at_min(min: Duration) -> Self {
        Self { min, current: min }
    }

    pub(super) fn starting_at_max(min: Duration) -> Self {
        Self { min, current: MAX_INTERVAL }
    }

    pub(super) fn is_at_max(&self) -> bool {
        self.current >= MAX_INTERVAL
    }

    /// Goes back to the minimum.
    pub(super) fn reset(&mut self) {
        self.current = self.min;
    }

    /// Returns the current interval, and makes the next one longer.
    pub(super) fn advance(&mut self) -> Duration {
        let current = self.current;
        self.current = (current * GROWTH_FACTOR).min(MAX_INTERVAL);
        current
    }
}
