//! The link layer's current time and all its timers: one per connection, one per session, and one for delayed
//! acknowledgements.

use std::time::Duration;

use super::ack::AckTimer;
use super::raw::RawConnection;
use super::session::Session;
use super::{LinkConfig, RawId, Time};
use crate::runtime::timing::earliest;
use crate::types::{NodeId, VecSet};

/// The owner of a deadline.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The timeout of a connection's handshake step, or of the ping that tests whether an older connection to the same
    /// peer is alive.
    Raw(RawId),
    /// The next liveness check of the session with this name.
    Session(NodeId),
}

/// The deadlines in order of time. Each connection and session also stores its own, so that it can be cancelled.
#[derive(Clone, Debug, Default)]
pub(super) struct Timers {
    /// The latest time that any input has carried.
    now: Time,
    deadlines: VecSet<(Time, Timer)>,
    acks: AckTimer,
    /// How long a session without a connection outlasts `reconnect_grace`.
    redial_margin: Duration,
}

impl Timers {
    #[inline]
    pub(super) fn now(&self) -> Time {
        self.now
    }

    /// Advances the time to `now`. It never goes backwards.
    #[inline]
    pub(super) fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    #[inline]
    pub(super) fn acks(&self) -> &AckTimer {
        &self.acks
    }

    #[inline]
    pub(super) fn acks_mut(&mut self) -> &mut AckTimer {
        &mut self.acks
    }

    /// Returns the earliest time at which any timer fires.
    #[inline]
    pub(super) fn next_due(&self) -> Option<Time> {
        earliest(self.deadlines.first().map(|(at, _)| *at), self.acks.due())
    }

    /// Sets how long a session without a connection outlasts `reconnect_grace`, so that a last dial can complete.
    pub(super) fn set_redial_margin(&mut self, margin: Duration) {
        self.redial_margin = margin;
    }

    /// Returns the time by which a session that loses its connection now must have resumed.
    pub(super) fn resume_deadline(&self, config: &LinkConfig) -> Time {
        self.now + config.reconnect_grace + self.redial_margin
    }

    /// Replaces the deadline of connection `raw`, whose state is `state`. `None` cancels it.
    pub(super) fn set_raw(&mut self, raw: RawId, state: &mut RawConnection, at: Option<Time>) {
        if let Some(old) = std::mem::replace(&mut state.timer, at) {
            self.deadlines.remove(&(old, Timer::Raw(raw)));
        }
        if let Some(at) = at {
            self.deadlines.insert((at, Timer::Raw(raw)));
        }
    }

    /// Arms the session's timer, unless it is already armed for an earlier time. A timer that fires early finds
    /// nothing due and is re-armed, which is cheaper than moving it on every packet.
    pub(super) fn arm_session(&mut self, session: &mut Session, config: &LinkConfig) {
        let Some(deadline) = session.deadline(config) else { return };
        if session.armed.is_some_and(|armed| armed <= deadline) {
            return;
        }
        self.cancel_session(session);
        session.armed = Some(deadline);
        self.deadlines.insert((deadline, Timer::Session(session.peer.node.clone())));
    }

    /// Removes the deadline for which the session is armed, if any.
    pub(super) fn cancel_session(&mut self, session: &Session) {
        if let Some(armed) = session.armed {
            self.deadlines.remove(&(armed, Timer::Session(session.peer.node.clone())));
        }
    }

    /// Takes the earliest timer of a connection or session, if it is due.
    pub(super) fn pop_due(&mut self) -> Option<Timer> {
        let (at, _) = self.deadlines.first()?;
        if *at > self.now {
            return None;
        }
        self.deadlines.pop_first().map(|(_, timer)| timer)
    }

    pub(super) fn cancel_all(&mut self) {
        self.deadlines.clear();
        self.acks.cancel();
    }

    #[cfg(test)]
    pub(super) fn deadlines(&self) -> &VecSet<(Time, Timer)> {
        &self.deadlines
    }
}
