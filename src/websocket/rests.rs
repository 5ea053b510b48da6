//! The busy clients of one writer, which wait so that their next writes carry more frames. Sans-IO.
//!
//! Each waits for the end of its write interval. A writer with many of them would still spend all spare CPU time on
//! short writes, so after each round they also wait for twice as long as that round has taken.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::node::Time;

/// The longest pause after a round, in write intervals.
const MAX_PAUSE_INTERVALS: u32 = 3;

pub(super) struct Rests<C> {
    /// By the millisecond in which the write interval ends.
    clients: BTreeMap<Time, Vec<C>>,
    max_pause: Duration,
    pause_end: Time,
}

impl<C> Rests<C> {
    pub(super) fn new(write_interval: Duration) -> Self {
        let max_pause = write_interval.saturating_mul(MAX_PAUSE_INTERVALS);
        Self { clients: BTreeMap::new(), max_pause, pause_end: Time::ZERO }
    }

    /// Returns the time at which the first client has rested.
    pub(super) fn next_end(&self) -> Option<Time> {
        let (due, _) = self.clients.first_key_value()?;
        Some(self.pause_end.max(*due))
    }

    pub(super) fn add(&mut self, client: C, until: Time) {
        let millisecond = Time::from_millis(until.as_micros().div_ceil(1000) as u64);
        self.clients.entry(millisecond).or_default().push(client);
    }

    /// Takes some of the clients that have rested.
    pub(super) fn take_rested(&mut self, now: Time) -> Option<Vec<C>> {
        if now < self.next_end()? {
            return None;
        }
        self.clients.pop_first().map(|(_, clients)| clients)
    }

    /// Records that the writer was at work during `round`.
    pub(super) fn handle_round(&mut self, round: Range<Time>) {
        let pause = 2 * round.end.saturating_sub(round.start);
        self.pause_end = self.pause_end.max(round.end + pause.min(self.max_pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_round_extends_the_rest_up_to_three_intervals() {
        let at = Time::from_millis;
        for (round_end, rest_end) in [(1, 10), (8, 24), (50, 80)] {
            let mut rests = Rests::new(at(10));
            rests.add("client", at(10));
            rests.handle_round(at(0)..at(round_end));
            // A quiet client's write during the pause does not end it.
            rests.handle_round(at(round_end)..at(round_end));
            assert_eq!(rests.take_rested(at(rest_end - 1)), None);
            assert_eq!(rests.take_rested(at(rest_end)), Some(vec!["client"]));
        }
    }
}
