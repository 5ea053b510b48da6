//! Lets a congestion window recover when its path becomes longer while the window is in use.
//!
//! A window takes every delay beyond its fastest round trip for queueing. On a path that has become longer, it would
//! shrink to its minimum and stay there. A window is *starved* while slow round trips keep it near its minimum. After a
//! *period* of that, about a second, it takes a *step*: it accepts a delay a third above the period's fastest round
//! trip.
//!
//! The first step also accepts the period's *jitter*, by which its slowest round trip exceeds the fastest. Otherwise
//! the slower ones would keep the window small. In later steps, and beside known competitors, that variation is more
//! likely another window's queue.
//!
//! A delay below twice the accepted one may also be the queue of a competing window, which a step would starve in turn.
//! To keep the two from raising the queue quickly, such a *small step* waits for 4 s, or for a minute beside known
//! competitors, and each further one waits four times as long.
//!
//! A large payload's round trip is slow on a short path too. Small frames that pass the full window tell the two apart:
//! one that is sent shortly before the payload has arrived [returns soon](Tolerance::handle_passing_frame).
//!
//! On a slow path, the smallest window is itself the queue, and a step only lengthens that. A window that finds the
//! accepted delay exceeded before it has doubled can [undo](Tolerance::review_step) the step.

use crate::node::Time;

/// The least duration and number of round trips of a period. A single slow round trip may only mean that the peer
/// stopped for a moment.
const PERIOD: Time = Time::from_secs(1);
const PERIOD_ROUND_TRIPS: u32 = 4;
/// The starved periods before the first small step, without and with known competitors.
const SMALL_STEP_PERIODS: u32 = 4;
const CONTESTED_PERIODS: u32 = 60;
/// The factor by which each small step lengthens the wait for the next.
const BACKOFF_FACTOR: u32 = 4;
/// The most jitter that a step accepts, because a period may include a pause.
const MAX_JITTER: Time = Time::from_millis(50);

/// One timed round trip of a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip {
    pub(super) delay: Time,
    /// The delay at which the window would shrink by its own measure.
    pub(super) limit: Time,
    /// True if the window could not have been much smaller.
    pub(super) is_window_minimal: bool,
    /// True if other windows of this node are known to share its paths.
    pub(super) has_competitors: bool,
}

/// The delay that a window accepts because it has been starved. A window that has been idle starts with a new
/// `Tolerance`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Tolerance {
    /// Zero until the first step.
    accepted: PathDelay,
    /// The value of `accepted` before the last step, until [`Tolerance::review_step`] has kept or undone that step.
    before_step: Option<PathDelay>,
    small_steps: u32,
    /// The number of consecutive starved periods that have ended. `period` is the current one.
    starved_periods: u32,
    period: Option<Period>,
}

/// The round trips of a path without the window's own queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct PathDelay {
    fastest: Time,
    jitter: Time,
}

impl PathDelay {
    /// The delay at which a window on this path shrinks.
    fn limit(self) -> Time {
        self.fastest + self.fastest / 3 + self.jitter
    }
}

/// Consecutive round trips of a starved window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Period {
    since: Time,
    round_trips: u32,
    fastest: Time,
    slowest: Time,
}

impl Tolerance {
    /// Returns the path's own delay by the last step that was kept, or zero.
    pub(super) fn path(&self) -> Time {
        self.before_step.unwrap_or(self.accepted).fastest
    }

    /// Returns the delay that the last step has accepted, or zero.
    pub(super) fn limit(&self) -> Time {
        self.accepted.limit()
    }

    /// Records a round trip that has ended at `now`, and returns the delay at which the window shrinks.
    pub(super) fn handle_round_trip(&mut self, trip: RoundTrip, now: Time) -> Time {
        // A much faster round trip shows that the path is short again, or that the delay was a queue.
        if trip.delay < self.accepted.fastest * 2 / 3 {
            *self = Self::default();
        }
        let limit = trip.limit.max(self.accepted.limit());
        if !trip.is_window_minimal {
            self.starved_periods = 0;
            self.period = None;
        } else if let Some(period) = self.extend_period(trip.delay, now) {
            self.end_period(period, limit, trip.has_competitors);
        }
        limit.max(self.accepted.limit())
    }

    /// Records the round trip of a frame that has passed the full window. The path is no longer than that.
    pub(super) fn handle_passing_frame(&mut self, delay: Time) {
        if let Some(period) = &mut self.period {
            period.fastest = period.fastest.min(delay);
        }
    }

    /// Keeps the last step if the window `has_doubled` from its minimum. Undoes it if a round trip's
    /// `delay` exceeds the accepted one before that: the additional bytes have then only queued.
    pub(super) fn review_step(&mut self, delay: Time, has_doubled: bool) {
        if has_doubled {
            self.before_step = None;
        } else if delay > self.accepted.limit()
            && let Some(earlier) = self.before_step.take()
        {
            self.accepted = earlier;
        }
    }

    /// Adds a round trip to the current period. Returns the period if that completes it.
    fn extend_period(&mut self, delay: Time, now: Time) -> Option<Period> {
        let period =
            self.period.get_or_insert(Period { since: now, round_trips: 0, fastest: delay, slowest: delay });
        period.round_trips = period.round_trips.saturating_add(1);
        period.fastest = period.fastest.min(delay);
        period.slowest = period.slowest.max(delay);
        if period.round_trips < PERIOD_ROUND_TRIPS || now.saturating_sub(period.since) < PERIOD {
            return None;
        }
        self.period.take()
    }

    /// Takes a step if one is due, and if the path's own delay in the `period` has exceeded `limit`.
    fn end_period(&mut self, period: Period, limit: Time, has_competitors: bool) {
        let Period { fastest, slowest, .. } = period;
        let accepts_jitter = self.accepted == PathDelay::default() && !has_competitors;
        let jitter = if accepts_jitter { MAX_JITTER.min(slowest - fastest) } else { Time::ZERO };
        // A window that grows by an eighth exceeds its limit by that much even without jitter.
        if fastest < limit && fastest + jitter < limit + limit / 8 {
            self.starved_periods = 0;
            return;
        }
        self.starved_periods = self.starved_periods.saturating_add(1);
        if fastest / 2 < limit {
            let first_wait = if has_competitors { CONTESTED_PERIODS } else { SMALL_STEP_PERIODS };
            let wait = first_wait.saturating_mul(BACKOFF_FACTOR.saturating_pow(self.small_steps));
            if self.starved_periods < wait {
                return;
            }
            self.small_steps += 1;
        }
        self.before_step = Some(self.accepted);
        self.accepted = PathDelay { fastest, jitter };
        self.starved_periods = 0;
    }
}
