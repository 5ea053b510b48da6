//! The progress of the first round of discovery.
//!
//! The round is settled once every address was tried or its timeout has expired. The node's start waits for that. When
//! a peer sends its list of peers, the cluster has been *reached*, and the addresses that have not answered get only a
//! short grace period.

use std::time::Duration;

use super::Time;
use crate::runtime::timing::earliest;
use crate::transport::tick_timeout::TickTimeout;

/// Once a peer has listed its peers, the time that other addresses and lookups still get to answer.
const REACHED_GRACE: Duration = Duration::from_millis(250);

/// The state and the timers of the first round. The default value has not begun.
#[derive(Debug, Default)]
pub(super) struct FirstRound {
    /// Bounds the round. `None` until it has begun.
    timeout: Option<TickTimeout>,
    settled: bool,
    /// True while the start waits for an answer from any seed, so that failures are retried quickly.
    retrying: bool,
    /// When the first peer list arrived.
    reached_at: Option<Time>,
}

impl FirstRound {
    pub(super) fn has_begun(&self) -> bool {
        self.timeout.is_some()
    }

    pub(super) fn is_settled(&self) -> bool {
        self.settled
    }

    /// Returns `true` while the start waits for any seed to answer, so that failed dials are retried quickly.
    pub(super) fn is_retrying(&self) -> bool {
        self.retrying
    }

    /// Returns `true` once the first peer list is [`REACHED_GRACE`] old. The round then stops waiting for addresses
    /// that no peer reports.
    pub(super) fn is_grace_over(&self, now: Time) -> bool {
        self.reached_at.is_some_and(|at| now >= at + REACHED_GRACE)
    }

    pub(super) fn begin(&mut self, now: Time, settle_within: Duration) {
        self.timeout = Some(TickTimeout::new(now, settle_within));
    }

    pub(super) fn set_retrying(&mut self, retrying: bool) {
        self.retrying = retrying;
    }

    /// Records that a peer has sent its list of peers.
    pub(super) fn handle_peer_list(&mut self, now: Time) {
        self.reached_at.get_or_insert(now);
    }

    /// Ends the round. The quick retries continue only for a node that has no link.
    pub(super) fn settle(&mut self, is_alone: bool) {
        self.settled = true;
        self.retrying &= is_alone;
    }

    /// Advances the timeout of the round, and returns whether it has expired.
    pub(super) fn poll_expired(&mut self, now: Time) -> bool {
        self.timeout.as_mut().is_some_and(|timeout| timeout.poll(now))
    }

    /// Returns when the progress of the start must be checked again.
    pub(super) fn poll_timeout(&self, now: Time) -> Option<Time> {
        let grace_ends = self.reached_at.map(|at| at + REACHED_GRACE).filter(|until| *until > now);
        if !self.settled {
            let next_tick = self.timeout.as_ref().and_then(TickTimeout::next_tick);
            return earliest(next_tick, grace_ends);
        }
        if self.retrying { grace_ends } else { None }
    }
}
