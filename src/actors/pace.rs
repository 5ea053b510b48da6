//! Decides how many turns a drain needs in order to end in time. Sans-IO.
//!
//! The effect of a number of turns shows only after a *round*, in which that many actors have moved. A round also ends
//! after a tenth of the drain, because a single stop may take most of it.

use std::ops::Range;
use std::time::Duration;

/// A number of turns that limits nothing.
const MAX_TURNS: usize = 1 << 24;

pub(super) fn tenth_of(drain: &Range<Duration>) -> Duration {
    drain.end.saturating_sub(drain.start) / 10
}

pub(super) struct Pace {
    /// The time by which all actors should have moved, after three quarters of the drain.
    target: Duration,
    longest_round: Duration,
    turns: usize,
    round_start: Duration,
    left_at_round_start: usize,
}

impl Pace {
    /// Begins the first round of a drain that has `left` actors to move.
    pub(super) fn new(drain: &Range<Duration>, turns: usize, left: usize) -> Self {
        Self {
            target: drain.start + drain.end.saturating_sub(drain.start) / 4 * 3,
            longest_round: tenth_of(drain),
            turns,
            round_start: drain.start,
            left_at_round_start: left,
        }
    }

    pub(super) fn is_unlimited(&self) -> bool {
        self.turns >= MAX_TURNS
    }

    /// Returns the number of turns to add. At the end of a round, the turns grow by the factor by which it was too slow.
    pub(super) fn poll(&mut self, now: Duration, left: usize) -> usize {
        let moved = self.left_at_round_start.saturating_sub(left);
        let elapsed = now.saturating_sub(self.round_start);
        if moved < self.turns && elapsed < self.longest_round {
            return 0;
        }
        self.round_start = now;
        self.left_at_round_start = left;
        let time_needed = elapsed.as_secs_f64() * left as f64 / moved.max(1) as f64;
        let time_left = self.target.saturating_sub(now).as_secs_f64();
        // The cast saturates if no time is left.
        let wanted = (self.turns as f64 * time_needed / time_left).ceil() as usize;
        let added = wanted.min(MAX_TURNS).saturating_sub(self.turns);
        self.turns += added;
        added
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn pace(left: usize) -> Pace {
        Pace::new(&(Duration::ZERO..20 * SECOND), 64, left)
    }

    #[test]
    fn turns_grow_once_per_round_by_the_factor_that_is_missing() {
        let mut pace = pace(64 + 2 * 14 * 64);
        assert_eq!(pace.poll(SECOND / 2, 2 * 14 * 64 + 1), 0);
        assert_eq!(pace.poll(SECOND, 2 * 14 * 64), 64);
        assert_eq!(pace.poll(SECOND * 3 / 2, 2 * 14 * 64), 0);
        assert_eq!(pace.poll(2 * SECOND, 2 * 13 * 64), 0);
    }

    #[test]
    fn all_actors_get_a_turn_if_none_has_moved_in_a_tenth_of_the_drain() {
        assert!(pace(1000).poll(2 * SECOND, 1000) >= 1000);
    }

    #[test]
    fn no_limit_remains_after_the_target() {
        let mut pace = pace(1000);
        pace.poll(15 * SECOND, 1);
        assert!(pace.is_unlimited());
    }
}
