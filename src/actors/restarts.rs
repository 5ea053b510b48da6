//! Decides what follows when the actor of one key fails to start. This core does no I/O.
//!
//! A moved state has worked on another node, so it first goes to the other nodes in turn. If it fails on all, the last
//! one *examines* it with a trial start without the state, as it does for a `Service`. The state is the cause only if a
//! start without it succeeds between two failures with it. An outage that has ended in between would let the last start
//! succeed too. If the trial fails as well and nothing points to an outage, the key is the cause. Its state is then kept,
//! and no drain waits for it.

use std::time::Duration;

use crate::owners::Blame;
use crate::runtime::timing::exponential;

/// The range of the pause before a failed start is repeated without a call, which doubles each time.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(30);
/// For how long after its move a state is tried without a call.
const RETRY_FOR: Duration = Duration::from_secs(5 * 60);
/// For how long a key's starts must have failed before its state is dropped, or examined a second time.
const SUSPECT_STATE_AFTER: Duration = Duration::from_secs(10);
/// For how long a state goes from node to node. If each start hangs, the first node would otherwise be ready for it
/// again before the last has tried.
pub(super) const MAX_TOUR: Duration = Duration::from_secs(60);

/// The circumstances of a failed start.
#[derive(Clone, Copy)]
pub(super) struct Evidence {
    pub(super) blame: Blame,
    pub(super) has_state: bool,
    /// True if the state had failed on other nodes for [`MAX_TOUR`] when it arrived.
    pub(super) has_toured: bool,
    /// True if the state has come from another node on which no actor started with it.
    pub(super) has_failed_elsewhere: bool,
    /// True if another node would take the key's partition.
    pub(super) has_stand_in: bool,
    pub(super) has_timed_out: bool,
    /// True if the partition must stay, because its other actors would fail to stop.
    pub(super) is_pinned: bool,
}

pub(super) struct Verdict {
    /// The reason for which this node must decline the key's partition.
    pub(super) declines: Option<Blame>,
    pub(super) next: Next,
}

/// The task's next step.
pub(super) enum Next {
    /// Keep the calls waiting, because the partition may move.
    AwaitStandIn,
    FailCalls,
    /// Try a start without the state, and fail the calls unless it succeeds.
    Examine,
    DropState,
}

/// The starts of one key that have failed in a row on this node.
pub(super) struct FailedStarts {
    since: Duration,
    count: u32,
    /// True once no other node was left to try the state. It then stays here, or its partition would move forever.
    has_tried_all_nodes: bool,
    /// Whether the latest trial without the state has started.
    trial: Option<bool>,
}

impl FailedStarts {
    pub(super) fn new(now: Duration) -> Self {
        Self { since: now, count: 0, has_tried_all_nodes: false, trial: None }
    }

    /// Returns the pause before the next start, unless a call comes first. The state has been unused since `moved_at`.
    pub(super) fn delay(&self, moved_at: Duration, now: Duration) -> Duration {
        let delay = exponential(MIN_DELAY, MAX_DELAY, self.count.max(1));
        if now + delay <= moved_at.min(self.since) + RETRY_FOR { delay } else { Duration::MAX }
    }

    pub(super) fn fails_without_state(&self) -> bool {
        self.trial == Some(false)
    }

    /// Counts a failed start. Decides whether this node declines the partition, and what happens to the key's calls and
    /// state.
    pub(super) fn handle_failure(&mut self, evidence: Evidence, now: Duration) -> Verdict {
        let Evidence {
            blame,
            has_state,
            has_toured,
            has_failed_elsewhere,
            has_stand_in,
            has_timed_out,
            is_pinned,
        } = evidence;
        self.count = self.count.saturating_add(1);
        if is_pinned {
            return Verdict { declines: None, next: Next::FailCalls };
        }
        let may_move_state = has_state && !has_toured && !self.has_tried_all_nodes;
        // One quick failure may be an accident, which is not worth the move of a whole partition.
        let is_persistent = self.count > 1 || has_timed_out || has_failed_elsewhere;

        let declines = match blame {
            Blame::Node if has_stand_in || has_state => Some(Blame::Node),
            Blame::Other if may_move_state && is_persistent => Some(Blame::Other),
            Blame::Node | Blame::Other | Blame::Undecided => None,
        };
        // A decline for the node does not count, because the start of any other key ends it.
        if declines == Some(Blame::Other) && !has_stand_in {
            self.has_tried_all_nodes = true;
        }

        let has_lasted = self.since + SUSPECT_STATE_AFTER <= now;
        // A partition that is declined for its state may be about to return to its first node, which then examines it.
        let stays_here = self.count > 1 && declines != Some(Blame::Other);
        let is_trial_due = has_lasted || (stays_here && self.trial.is_none());
        let next = if self.trial == Some(true) && has_lasted {
            Next::DropState
        } else if has_stand_in && (blame != Blame::Other || may_move_state) {
            Next::AwaitStandIn
        } else if has_state && is_trial_due {
            Next::Examine
        } else {
            Next::FailCalls
        };
        Verdict { declines, next }
    }

    /// Records whether a trial without the state has started.
    pub(super) fn handle_trial(&mut self, has_started: bool) {
        self.trial = Some(has_started);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a state that stays on its last node undeclined, so that its first one fails `started` for a minute.
    #[test]
    fn a_state_is_declined_although_its_first_failure_was_blamed_on_the_node() {
        let mut starts = FailedStarts::new(Duration::ZERO);
        let declines = [Blame::Node, Blame::Other, Blame::Other].map(|blame| {
            let evidence = Evidence {
                blame,
                has_state: true,
                has_toured: false,
                has_failed_elsewhere: false,
                has_stand_in: false,
                has_timed_out: false,
                is_pinned: false,
            };
            starts.handle_failure(evidence, Duration::ZERO).declines
        });
        assert_eq!(declines, [Some(Blame::Node), Some(Blame::Other), None]);
    }
}
