//! The failure detector of one session: when the peer is pinged, becomes suspect, or is down.

use super::{DownReason, LinkConfig, Time};
use crate::runtime::timing::earliest;

/// The action that a session's timer requires.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Nothing,
    Ping,
    /// Report the peer suspect and ping it.
    Suspect,
    Down(DownReason),
}

/// The facts about a session that decide which deadlines apply.
#[derive(Clone, Copy)]
pub(super) struct Status {
    /// True if any chunk is queued or unacknowledged.
    pub(super) outstanding: bool,
    /// True if the peer has been reported suspect.
    pub(super) suspect: bool,
}

/// The times of a session's latest events, from which its deadlines follow.
#[derive(Debug)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub(super) struct Liveness {
    /// When the last packet arrived.
    last_received_at: Time,
    /// The latest of: acknowledgement progress, the queues becoming non-empty, and resumption.
    progress_at: Time,
    /// Like `progress_at`, but not reset by resumption alone. Otherwise a series of connections that each
    /// break before delivering anything would hold frames forever.
    unacked_since: Time,
    /// When the latest ping was sent, if no packet has arrived since.
    ping_at: Option<Time>,
    /// When the latest ping was sent, answered or not.
    last_ping_at: Time,
    /// While the session has no connection, the time by which it must resume.
    resume_by: Option<Time>,
}

// Inputs.
impl Liveness {
    pub(super) fn new(now: Time) -> Self {
        Self {
            last_received_at: now,
            progress_at: now,
            unacked_since: now,
            ping_at: None,
            last_ping_at: now,
            resume_by: None,
        }
    }

    /// Records that a packet arrived, which also counts as the reply to any ping.
    #[inline]
    pub(super) fn record_received(&mut self, now: Time) {
        self.last_received_at = now;
        self.ping_at = None;
    }

    /// Restarts the wait for an acknowledgement, because a chunk was acknowledged or the queues became non-empty.
    #[inline]
    pub(super) fn record_progress(&mut self, now: Time) {
        self.progress_at = now;
        self.unacked_since = now;
    }

    /// Records that a ping was queued.
    pub(super) fn record_ping(&mut self, now: Time) {
        self.ping_at = Some(now);
        self.last_ping_at = now;
    }

    /// Records the loss of the connection, after which the session ends at `resume_by`.
    pub(super) fn record_detached(&mut self, resume_by: Time) {
        self.resume_by = Some(resume_by);
        self.ping_at = None;
    }

    /// Records that the session continues on a new connection.
    pub(super) fn record_resumed(&mut self, now: Time) {
        self.resume_by = None;
        self.ping_at = None;
        self.last_received_at = now;
        self.progress_at = now;
    }
}

// Deadlines.
impl Liveness {
    /// Returns when [`Liveness::due`] must be called next, if at all.
    pub(super) fn deadline(&self, status: Status, config: &LinkConfig) -> Option<Time> {
        if self.resume_by.is_some() {
            return earliest(self.resume_by, self.total_stall_deadline(status, config));
        }
        let down = earliest(self.silence_deadline(status, config), self.stall_deadline(status, config));
        let suspect_or_down = earliest(self.suspect_deadline(status, config), down);
        earliest(self.next_ping(status, config), suspect_or_down)
    }

    /// Returns the most severe action that is due at `now`.
    pub(super) fn due(&self, status: Status, config: &LinkConfig, now: Time) -> Due {
        let reached = |at: Option<Time>| at.is_some_and(|at| now >= at);
        if let Some(at) = self.resume_by {
            return if now >= at {
                Due::Down(DownReason::NoConnection)
            } else if reached(self.total_stall_deadline(status, config)) {
                Due::Down(DownReason::Stalled)
            } else {
                Due::Nothing
            };
        }
        if reached(self.silence_deadline(status, config)) {
            Due::Down(DownReason::Silent)
        } else if reached(self.stall_deadline(status, config)) {
            Due::Down(DownReason::Stalled)
        } else if reached(self.suspect_deadline(status, config)) {
            Due::Suspect
        } else if reached(self.next_ping(status, config)) {
            Due::Ping
        } else {
            Due::Nothing
        }
    }

    /// Returns since when the peer has owed an acknowledgement or the reply to a ping, if it owes either.
    fn reply_owed_since(&self, status: Status) -> Option<Time> {
        if status.outstanding { earliest(self.ping_at, Some(self.progress_at)) } else { self.ping_at }
    }

    /// Returns when the session ends as silent, unless a packet arrives first. Without a `ping_interval`, silence
    /// counts only while the peer owes a reply.
    fn silence_deadline(&self, status: Status, config: &LinkConfig) -> Option<Time> {
        let silent_since = if config.ping_interval.is_some() {
            self.last_received_at
        } else {
            self.reply_owed_since(status)?.max(self.last_received_at)
        };
        Some(silent_since + config.ping_timeout)
    }

    /// Returns when the next ping is due. An idle peer is pinged once. A suspect peer with outstanding frames
    /// is pinged repeatedly, because the ping lets it detect a loss and can itself be lost.
    fn next_ping(&self, status: Status, config: &LinkConfig) -> Option<Time> {
        let idle_ping = match (config.ping_interval, self.ping_at) {
            (Some(interval), None) => Some(self.last_received_at + interval),
            _ => None,
        };
        if status.suspect && status.outstanding {
            let interval = config.ping_interval.unwrap_or(config.suspect_after);
            return earliest(Some(self.last_ping_at + interval), idle_ping);
        }
        idle_ping
    }

    /// Returns when the peer becomes suspect, unless it responds first.
    fn suspect_deadline(&self, status: Status, config: &LinkConfig) -> Option<Time> {
        if status.suspect {
            return None;
        }
        Some(self.reply_owed_since(status)? + config.suspect_after)
    }

    /// Returns when the session ends as stalled, unless an acknowledgement arrives first.
    fn stall_deadline(&self, status: Status, config: &LinkConfig) -> Option<Time> {
        if !status.outstanding {
            return None;
        }
        let on_this_connection = self.progress_at + config.stall_timeout;
        earliest(Some(on_this_connection), self.total_stall_deadline(status, config))
    }

    /// Returns the stall deadline across reconnects. It allows for the worst case of one connection that
    /// stalls, then falls silent, and is replaced at the end of the grace period.
    fn total_stall_deadline(&self, status: Status, config: &LinkConfig) -> Option<Time> {
        if !status.outstanding {
            return None;
        }
        let longest = config.stall_timeout + config.ping_timeout + config.reconnect_grace;
        Some(self.unacked_since + longest)
    }
}
