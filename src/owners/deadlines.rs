//! When the application's code is cancelled. This core does no I/O.
//!
//! Cancelling the code loses state, so by default it gets all the time that is safe to give.

use std::ops::Range;
use std::time::Duration;

/// The limit of a step without a `hook_timeout`.
const DEFAULT_LIMIT: Duration = Duration::from_secs(30);
/// The limit of an actor that has yet to be told to stop.
const MESSAGE_LIMIT: Duration = Duration::from_secs(5 * 60);
/// The most time that another node's drain gives. That drain may have no timeout, and its node is stopped regardless.
const MAX_MEMBER_DRAIN: Duration = Duration::from_secs(60 * 60);
/// The least time that a call has in a drain. An application may poll a drain with short timeouts.
const MIN_CALL_TIME: Duration = Duration::from_secs(5);
/// The least time from a warning to the end of a limit, unless that is more than half of the limit.
const MIN_WARNING: Duration = Duration::from_millis(250);

/// A piece of the application's code that has a time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// An acquire, a release, or the start of an actor.
    Hook,
    /// A running call that delays the release of its partition, and must leave time for that release.
    Call,
    /// An actor's work on a message, or on anything else, from its turn until it is told to stop.
    Message,
    /// The time from then until the actor returns its state.
    Stop,
}

/// The limits that apply on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Deadlines {
    pub(super) hook_timeout: Option<Duration>,
    /// The time from the loss of the majority until other nodes may take over.
    pub(super) cut_off: Option<Range<Duration>>,
    /// The time from the start to the timeout of the drain that ends last.
    pub(super) drain: Option<Range<Duration>>,
    /// The timeout of another node's drain, or zero. The shares of the remaining nodes change with it, so it also
    /// moves some of this node's actors.
    pub(super) member_drain: Duration,
}

impl Deadlines {
    /// Returns the time at which to cancel a step that began at `since`.
    pub(crate) fn end_of(&self, step: Step, since: Duration) -> Duration {
        let usual = match step {
            Step::Hook | Step::Call => DEFAULT_LIMIT,
            Step::Message => MESSAGE_LIMIT.max(self.member_drain),
            Step::Stop => DEFAULT_LIMIT.max(self.member_drain),
        };
        let limit = match (self.hook_timeout, &self.drain, step) {
            (Some(timeout), _, _) => since + timeout,
            (None, None, _) => since + usual,
            (None, Some(drain), Step::Hook | Step::Message | Step::Stop) => drain.end.max(since + usual),
            (None, Some(drain), Step::Call) => (drain.end - length(drain) / 5).max(since + MIN_CALL_TIME),
        };
        match (&self.cut_off, step) {
            (None, _) => limit,
            (Some(cut_off), Step::Hook | Step::Message | Step::Stop) => limit.min(cut_off.end),
            (Some(cut_off), Step::Call) => limit.min(cut_off.start + length(cut_off) / 2),
        }
    }

    /// Returns the time at which to warn a step that began at `since` of its end.
    pub(crate) fn warning_of(&self, step: Step, since: Duration) -> Duration {
        let end = self.end_of(step, since);
        match &self.cut_off {
            Some(cut_off) if cut_off.end == end => shortly_before(cut_off),
            Some(_) | None => shortly_before(&(since..end)),
        }
    }

    /// Returns the time at which to warn of a drain's timeout, unless that has passed. A shutdown usually follows it.
    pub(crate) fn warning_of_drain(&self, now: Duration) -> Option<Duration> {
        self.drain.as_ref().filter(|drain| now < drain.end).map(shortly_before)
    }

    /// Handles the longest `timeout` among the members that drain now. An earlier one still counts while this node
    /// `is_handing_over`, because its moves can outlast the drain. Returns `true` if the limits have changed.
    pub(super) fn handle_member_drain(&mut self, timeout: Duration, is_handing_over: bool) -> bool {
        let before = self.member_drain;
        let kept = if is_handing_over { before } else { Duration::ZERO };
        self.member_drain = timeout.min(MAX_MEMBER_DRAIN).max(kept);
        self.member_drain != before
    }
}

/// Returns the time at which a tenth of `time` is left, or [`MIN_WARNING`] if that is more.
pub(crate) fn shortly_before(time: &Range<Duration>) -> Duration {
    let length = length(time);
    time.end - (length / 10).max(MIN_WARNING).min(length / 2)
}

fn length(range: &Range<Duration>) -> Duration {
    range.end.saturating_sub(range.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_moves_the_default_limits_and_a_cut_ends_all() {
        let at = Duration::from_secs;
        let ends =
            |deadlines: &Deadlines| [Step::Call, Step::Hook].map(|step| deadlines.end_of(step, at(10)));
        let mut deadlines = Deadlines::default();
        assert_eq!(ends(&deadlines), [at(40), at(40)]);
        for (drain, expected) in [(11, [15, 40]), (35, [30, 40]), (110, [90, 110])] {
            deadlines.drain = Some(at(10)..at(drain));
            assert_eq!(ends(&deadlines), expected.map(at));
        }
        deadlines.hook_timeout = Some(at(3));
        assert_eq!(ends(&deadlines), [at(13), at(13)]);
        deadlines.cut_off = Some(at(10)..at(12));
        assert_eq!(ends(&deadlines), [at(11), at(12)]);
    }

    #[test]
    fn a_members_drain_extends_only_stops_and_only_until_the_moves_have_ended() {
        let limits = |deadlines: &Deadlines| {
            [Step::Hook, Step::Message, Step::Stop]
                .map(|step| deadlines.end_of(step, Duration::ZERO).as_secs())
        };
        let mut deadlines = Deadlines::default();
        deadlines.handle_member_drain(Duration::MAX, false);
        deadlines.handle_member_drain(Duration::ZERO, true);
        assert_eq!(limits(&deadlines), [30, 3600, 3600]);
        deadlines.handle_member_drain(Duration::ZERO, false);
        assert_eq!(limits(&deadlines), [30, 300, 30]);
    }
}
