//! Timer arithmetic: the next of several deadlines, and the backoff between dials.

use std::time::Duration;

/// Caps a caller's timeout so that adding it to an `Instant` cannot overflow.
pub(crate) const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Returns the earlier of two optional deadlines.
pub(crate) fn earliest(a: Option<Duration>, b: Option<Duration>) -> Option<Duration> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}

/// Returns the wait after `failures` consecutive failures: none after zero, `base` after one, then doubling up
/// to `cap`.
pub(crate) fn exponential(base: Duration, cap: Duration, failures: u32) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else { return Duration::ZERO };
    base.saturating_mul(1 << doublings.min(30)).min(cap)
}

/// The backoff between the dials of one peer: none at first, then from 10 ms, doubling up to 1 s. The default
/// value is the state after a working link.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Counts a failure and returns the wait before the next dial.
    pub(crate) fn fail(&mut self) -> Duration {
        let wait = exponential(Duration::from_millis(10), Duration::from_secs(1), self.failures);
        self.failures = self.failures.saturating_add(1);
        wait
    }

    /// Like [`Self::fail`], but returns between 75% and 100% of the wait, so that the dials of many nodes do
    /// not coincide.
    pub(crate) fn fail_with_jitter(&mut self, random: u64) -> Duration {
        // The top 53 bits fill the mantissa of a fraction from 0 to below 1.
        let fraction = (random >> 11) as f64 / (1_u64 << 53) as f64;
        self.fail().mul_f64(0.75 + fraction / 4.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_cap_and_jitter_takes_off_at_most_a_quarter() {
        let [mut plain, mut shortest, mut longest] = <[Backoff; 3]>::default();
        for wait in
            [0, 10, 20, 40, 80, 160, 320, 640].into_iter().chain([1000; 40]).map(Duration::from_millis)
        {
            assert_eq!(plain.fail(), wait);
            assert_eq!(shortest.fail_with_jitter(0), wait * 3 / 4);
            assert_eq!(longest.fail_with_jitter(u64::MAX), wait);
        }
        assert_eq!(exponential(Duration::MAX, Duration::MAX, u32::MAX), Duration::MAX);
    }
}
