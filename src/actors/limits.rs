//! When an actor is cancelled, and when it is warned of that.
//!
//! | the actor | its limit counts from |
//! |---|---|
//! | has not started | the call of its function |
//! | has started, and its turn has not come | no limit |
//! | has not been told to stop, although its turn has come | that turn |
//! | has missed its turn, and its partition has come back to this node | the partition's next release |
//! | has been told | that moment, or its turn with a `hook_timeout` |

use std::time::Duration;

use super::run::{Attempt, Phase, Run};
use crate::owners::deadlines::{Deadlines, Step, shortly_before};
use crate::runtime::timing::earliest;

/// The time limit of an actor's current phase.
struct Limit {
    step: Step,
    since: Duration,
    /// For the log.
    cause: &'static str,
}

impl Limit {
    fn of(run: &Run) -> Option<Self> {
        let (phase, since) = run.phase();
        let (step, cause) = match phase {
            Phase::Starting => {
                return Some(Self { step: Step::Hook, since, cause: "its time to start is up" });
            }
            Phase::Running => (Step::Message, "its time to finish its message is up"),
            Phase::Stopping => (Step::Stop, "its time to stop is up"),
            Phase::Ended => return None,
        };
        Some(Self { step, since: since.max(run.mailbox.turn_since()?), cause })
    }
}

/// Completes when the actor must be cancelled, with the cause.
pub(super) async fn time_is_up(run: &Run) -> &'static str {
    loop {
        // Boxed, because every idle actor would pay for its size.
        if let Some(cause) = Box::pin(reach_limit(run)).await {
            return cause;
        }
        run.mailbox.until(|_| Limit::of(run).is_some() || has_ended_trial(run)).await;
    }
}

fn has_ended_trial(run: &Run) -> bool {
    run.attempt == Attempt::Trial && run.phase().0 != Phase::Starting
}

/// Returns the cause when the current limit is reached, or `None` as soon as it may have changed.
async fn reach_limit(run: &Run) -> Option<&'static str> {
    let mailbox = &run.mailbox;
    let changed = mailbox.changed();
    if has_ended_trial(run) {
        return Some("its trial has ended");
    }
    let Limit { step, since, cause } = Limit::of(run)?;
    let dismissal = mailbox.dismissal().map(|time| time.end);
    let end = |deadlines: &Deadlines| earliest(Some(deadlines.end_of(step, since)), dismissal);
    tokio::select! {
        biased;
        () = changed => None,
        () = mailbox.host.until_deadline(end) => Some(cause),
    }
}

/// Completes shortly before the actor's time or that of a drain is up, or once the actor has ended.
pub(super) async fn out_of_time(run: &Run) {
    let mailbox = &run.mailbox;
    loop {
        let changed = mailbox.changed();
        if run.phase().0 == Phase::Ended {
            return;
        }
        let limit = Limit::of(run);
        let dismissal = mailbox.dismissal().as_ref().map(shortly_before);
        let warning = |deadlines: &Deadlines| {
            let own = limit.as_ref().map(|limit| deadlines.warning_of(limit.step, limit.since));
            let drain = deadlines.warning_of_drain(mailbox.host.driver.now());
            [own, drain, dismissal].into_iter().flatten().min()
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = mailbox.host.until_deadline(warning) => return,
        }
    }
}
