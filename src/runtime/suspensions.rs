//! Measures for how long the machine has been suspended, for the leases and the times of joins.
//!
//! A suspended machine's monotonic clock may stand still, while its peers take over. Its wall clock is corrected when
//! it wakes, and so jumps ahead. A step by a time server looks the same, and shortens the running leases by its length.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use super::sync::Mutex;

/// The least jump that counts, in microseconds. The leases have a margin for less.
const MIN_JUMP_US: u64 = 50_000;

#[derive(Debug)]
pub(crate) struct Suspensions {
    /// `None` if the clocks are not watched. This is the system's clock, which Tokio's virtual time does not affect.
    start: Option<Instant>,
    /// The wall clock minus the time since `start`, as of the last jump.
    offset_us: AtomicI64,
    total_us: AtomicU64,
    /// Held while a jump is recorded.
    recording: Mutex<()>,
}

fn micros(time: Duration) -> i64 {
    i64::try_from(time.as_micros()).unwrap_or(i64::MAX)
}

#[inline]
fn wall_clock_us() -> i64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, micros)
}

impl Suspensions {
    pub(crate) fn new(is_watched: bool) -> Self {
        let (offset_us, total_us) = (AtomicI64::new(wall_clock_us()), AtomicU64::new(0));
        Self { start: is_watched.then(Instant::now), offset_us, total_us, recording: Mutex::default() }
    }

    /// Returns the sum of the wall clock's jumps ahead. `now` is the time since this value was created, which the
    /// caller has just read.
    #[inline]
    pub(crate) fn total(&self, now: Duration) -> Duration {
        if let Some(start) = self.start
            && self.has_jumped(wall_clock_us().saturating_sub(micros(now)))
        {
            self.measure(start);
        }
        Duration::from_micros(self.total_us.load(Ordering::Acquire))
    }

    #[inline]
    fn has_jumped(&self, offset_us: i64) -> bool {
        offset_us.abs_diff(self.offset_us.load(Ordering::Acquire)) >= MIN_JUMP_US
    }

    #[cold]
    fn measure(&self, start: Instant) {
        let _recording = self.recording.lock();
        // The thread can be preempted between two readings, which must not look like a jump.
        loop {
            let (before, wall_us, after) = (start.elapsed(), wall_clock_us(), start.elapsed());
            if after.saturating_sub(before) < Duration::from_millis(1) {
                return self.record(wall_us.saturating_sub(micros(after)));
            }
        }
    }

    fn record(&self, offset_us: i64) {
        if self.has_jumped(offset_us) {
            let ahead = offset_us.saturating_sub(self.offset_us.load(Ordering::Acquire));
            // The total comes first, because a reader that finds the new offset does not wait for the lock.
            self.total_us.fetch_add(u64::try_from(ahead).unwrap_or(0), Ordering::AcqRel);
            self.offset_us.store(offset_us, Ordering::Release);
        }
    }

    /// Acts as if the wall clock had jumped ahead by `time`.
    #[cfg(test)]
    pub(crate) fn simulate(&self, time: Duration) {
        self.record(self.offset_us.load(Ordering::Acquire) + micros(time));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_wall_clock_that_is_ahead_counts_once() {
        let suspensions = Suspensions::new(true);
        assert_eq!(suspensions.total(100 * SECOND), Duration::ZERO, "virtual time is no jump");
        suspensions.offset_us.fetch_sub(micros(10 * SECOND), Ordering::AcqRel);
        let total = suspensions.total(Duration::ZERO);
        assert!((9 * SECOND..11 * SECOND).contains(&total), "{total:?}");
        assert_eq!(suspensions.total(Duration::ZERO), total);
    }

    #[test]
    fn a_step_back_hides_no_later_suspension() {
        let suspensions = Suspensions::new(false);
        suspensions.record(suspensions.offset_us.load(Ordering::Acquire) - micros(3600 * SECOND));
        assert_eq!(suspensions.total(Duration::ZERO), Duration::ZERO);
        suspensions.simulate(10 * SECOND);
        assert_eq!(suspensions.total(Duration::ZERO), 10 * SECOND);
    }
}
