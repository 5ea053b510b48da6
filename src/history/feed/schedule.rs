//! The times at which a feed reads its log without a subscriber asking for a page.
//!
//! These checks find the messages that the notices have missed.

use std::time::Duration;

use super::{MIN_INTERVAL, NEVER};
use crate::history::interval::GrowingInterval;

/// How long the notices of several publishers get to arrive in order.
const REORDER_WAIT: Duration = Duration::from_millis(20);

/// The timers of one feed. The first check is due at once.
#[derive(Debug)]
pub(super) struct Schedule {
    check_at: Duration,
    interval: GrowingInterval,
    /// When to stop waiting for the notice that extends the window.
    hole_until: Option<Duration>,
    /// No read begins before this time, because the last one has failed.
    paused_until: Duration,
}

impl Schedule {
    pub(super) fn new() -> Self {
        Self {
            check_at: Duration::ZERO,
            interval: GrowingInterval::starting_at_max(MIN_INTERVAL),
            hole_until: None,
            paused_until: Duration::ZERO,
        }
    }

    /// Returns when the next check is due, either because it was scheduled or to fill a hole.
    pub(super) fn next_check(&self) -> Duration {
        self.check_at.min(self.hole_deadline())
    }

    /// Returns when a check must fill the hole after the window. Without a hole, that time never comes.
    pub(super) fn hole_deadline(&self) -> Duration {
        self.hole_until.unwrap_or(NEVER)
    }

    pub(super) fn paused_until(&self) -> Duration {
        self.paused_until
    }

    pub(super) fn check_now(&mut self, now: Duration) {
        self.check_at = self.check_at.min(now);
    }

    /// Makes further checks follow the next one, at growing intervals.
    pub(super) fn repeat_checks(&mut self) {
        self.interval.reset();
    }

    /// Notes that a check begins, and schedules its repeat. Once the interval has reached its maximum, there is no
    /// repeat: the periodic comparison of all feeds with their logs (see `rounds`) takes over.
    pub(super) fn begin_check(&mut self, now: Duration) {
        if self.check_at <= now {
            self.check_at = if self.interval.is_at_max() { NEVER } else { now + self.interval.advance() };
        }
        self.hole_until = None;
    }

    /// Starts waiting for a missing notice, unless that wait has begun already.
    pub(super) fn open_hole(&mut self, now: Duration) {
        self.hole_until.get_or_insert(now + REORDER_WAIT);
    }

    /// Makes the check for the missing messages due, without waiting for their notices.
    pub(super) fn fill_hole_now(&mut self, now: Duration) {
        self.hole_until = Some(now);
    }

    pub(super) fn close_hole(&mut self) {
        self.hole_until = None;
    }

    /// Delays the next read, because the last one has failed.
    pub(super) fn pause(&mut self, now: Duration) {
        self.paused_until = now + MIN_INTERVAL;
    }
}
