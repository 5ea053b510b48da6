//! Decides when a connection's [unhurried](crate::transport::Unhurried) output is written alone. Sans-IO.
//!
//! The output waits for the connection's next write, or for a timer in the writer's task. That timer keeps running for
//! as long as output is being deferred, because waking the task each time would cost as much as the write that it saves.

use std::time::Duration;

use tokio::time::Instant;

/// The time for which output waits. Tokio's timer adds up to a millisecond.
const MAX_WAIT: Duration = Duration::from_millis(4);

#[derive(Debug, Default)]
pub(super) struct Deferral {
    /// The time since which output has waited.
    since: Option<Instant>,
    /// True if output has been deferred since the timer last fired.
    is_used: bool,
    is_timer_running: bool,
}

/// The answer to output that may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The connection is too quiet for other output to be likely.
    WriteNow,
    Wait,
    /// The output waits, and the task must be woken to call [`Deferral::next_check`].
    WaitAndStartTimer,
}

impl Deferral {
    /// Returns `true` if the connection has had such output in the last few milliseconds.
    pub(super) fn is_active(&self) -> bool {
        self.is_timer_running
    }

    pub(super) fn handle_output(&mut self, last_write: Instant, now: Instant) -> Verdict {
        if self.since.is_none() && last_write + MAX_WAIT <= now {
            return Verdict::WriteNow;
        }
        self.since.get_or_insert(now);
        self.is_used = true;
        let was_running = std::mem::replace(&mut self.is_timer_running, true);
        if was_running { Verdict::Wait } else { Verdict::WaitAndStartTimer }
    }

    /// Records that all output has been taken for a write.
    pub(super) fn handle_write(&mut self) {
        self.since = None;
    }

    /// Returns the time at which output is due, or at which to call again. Returns `None` if the timer can stop.
    pub(super) fn next_check(&mut self, now: Instant) -> Option<Instant> {
        self.is_timer_running = std::mem::take(&mut self.is_used) || self.since.is_some();
        if self.is_timer_running { Some(self.since.unwrap_or(now) + MAX_WAIT) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_waits_only_on_a_busy_connection_and_never_without_a_timer() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut deferral = Deferral::default();
        assert_eq!(deferral.handle_output(at(0), at(10)), Verdict::WriteNow);
        assert_eq!(deferral.next_check(at(10)), None);

        assert_eq!(deferral.handle_output(at(10), at(11)), Verdict::WaitAndStartTimer);
        assert_eq!(deferral.handle_output(at(10), at(14)), Verdict::Wait);
        assert_eq!(deferral.next_check(at(14)), Some(at(15)), "later output must not delay the first");
        assert_eq!(deferral.next_check(at(15)), Some(at(15)));
        deferral.handle_write();

        assert_eq!(deferral.handle_output(at(15), at(16)), Verdict::Wait);
        deferral.handle_write();
        assert_eq!(deferral.next_check(at(17)), Some(at(21)));
        assert_eq!(deferral.next_check(at(21)), None);
        assert_eq!(deferral.handle_output(at(21), at(22)), Verdict::WaitAndStartTimer);
    }
}
