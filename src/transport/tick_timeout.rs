//! A timeout that discounts process pauses, used to bound the wait for known nodes during start-up.
//!
//! A plain deadline can pass while the process is suspended or starved of CPU. The peers' answers may then be
//! waiting unread, or the requests may not have been sent yet, and a node that stopped waiting would start
//! alone beside a running cluster. The timeout is therefore counted in ticks, and one poll consumes at most
//! one tick, however late it comes. If a pause covers the end of the last tick, that tick is repeated: only once, so
//! that a process which is always late still stops waiting.

use std::time::Duration;

/// The number of ticks into which a timeout is divided.
const TICKS: u32 = 10;
/// A timer that is later than this indicates that the process was paused.
pub(super) const PAUSE_THRESHOLD: Duration = Duration::from_millis(100);

/// A timeout that expires once its duration has passed and each of its [`TICKS`] ticks has been polled.
#[derive(Clone, Debug)]
pub(crate) struct TickTimeout {
    /// The length of one tick.
    step: Duration,
    /// When the next tick is due.
    next: Duration,
    /// Ticks remaining.
    ticks: u32,
    /// True once the last tick has been repeated.
    has_repeated: bool,
}

impl TickTimeout {
    /// Starts a timeout at `now`. A zero `length` has already expired.
    pub(crate) fn new(now: Duration, length: Duration) -> Self {
        let step = length / TICKS;
        let ticks = if length.is_zero() { 0 } else { TICKS };
        Self { step, next: now.saturating_add(step), ticks, has_repeated: false }
    }

    /// Consumes one tick if it is due, and returns whether the timeout has expired.
    ///
    /// Call this at [`TickTimeout::next_tick`], after processing the input that has arrived by then.
    pub(crate) fn poll(&mut self, now: Duration) -> bool {
        let was_paused = now.saturating_sub(self.next) > PAUSE_THRESHOLD;
        if self.ticks == 1 && was_paused && !self.has_repeated {
            self.has_repeated = true;
            self.next = now.saturating_add(self.step);
        } else if self.ticks > 0 && now >= self.next {
            self.ticks -= 1;
            let on_time = self.next.saturating_add(self.step);
            self.next = if now < on_time && !was_paused { on_time } else { now.saturating_add(self.step) };
        }
        self.ticks == 0
    }

    /// Returns when the next tick is due, or `None` once the timeout has expired.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        if self.ticks > 0 { Some(self.next) } else { None }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    const SEC: Duration = Duration::from_secs(1);

    #[test]
    fn it_expires_after_its_duration() {
        let mut timeout = TickTimeout::new(SEC * 3, SEC * 10);
        let mut ticks = 0;
        let mut now = SEC * 3;
        while !timeout.poll(now) {
            now = timeout.next_tick().unwrap() + SEC / 10;
            ticks += 1;
        }
        assert!(now >= SEC * 13 && now <= SEC * 13 + SEC / 5, "{now:?}");
        assert_eq!(ticks, 10);
        assert!(timeout.poll(now), "an expired timeout stays expired");
        assert_eq!(timeout.next_tick(), None);
    }

    #[test]
    fn a_process_that_is_always_late_gets_one_more_tick() {
        let mut timeout = TickTimeout::new(Duration::ZERO, SEC);
        let polls = (1..100).find(|poll| timeout.poll(SEC * *poll));
        assert_eq!(polls, Some(TICKS + 1));
    }

    #[test]
    fn it_does_not_expire_while_it_is_not_polled() {
        let mut timeout = TickTimeout::new(SEC, SEC);
        assert!(!timeout.poll(SEC * 100));
        assert!(!timeout.poll(SEC * 100), "two polls at the same time consume one tick");
        let mut now = SEC * 100;
        while !timeout.poll(now) {
            now = timeout.next_tick().unwrap();
        }
        assert!(now >= SEC * 100 + SEC * 8 / 10 && now <= SEC * 101, "{now:?}");
        assert_eq!(
            TickTimeout::new(Duration::MAX, SEC).next_tick(),
            Some(Duration::MAX),
            "the deadline saturates"
        );
    }
}
