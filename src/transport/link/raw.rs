//! Raw connections: their phase, their queued control messages, their timer and their closing.

use std::collections::VecDeque;

use super::packet::ControlMessage;
use super::session::Session;
use super::{Effect, Links, Packet, RawId, Time, Timer, packet};
use crate::types::{NodeId, Peer};

/// The handshake phase of a connection. The parent module shows the transitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the peer's `Hello`.
    #[default]
    Greeting,
    /// The name already has the connection `of`, which was pinged with `token`. `asked` records that the
    /// leader's `Ask` arrived during the wait.
    Probing { token: u64, of: RawId, asked: bool },
    /// Follower: admitted, and waiting for `Ask`.
    Ready,
    /// Leader: sent `Ask`, and waiting for `Propose`.
    Asked,
    /// Follower: sent `Propose`, and waiting for `Resume` or `Fresh`.
    Proposed { session: Option<u64> },
    /// Leader: sent `Fresh`, and waiting for `Up`.
    Offered { session: u64 },
    /// Carries a session.
    Live,
    /// Ignores input, and closes once the queued packets are written.
    Closing,
}

/// The state of one raw connection.
#[derive(Debug, Default)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub(super) struct RawConnection {
    pub(super) phase: Phase,
    /// The identity from the peer's `Hello`.
    pub(super) peer: Option<Peer>,
    /// The name that the underlying connection authenticated, if any.
    pub(super) authenticated: Option<NodeId>,
    /// True if the peer's incarnation can no longer change.
    pub(super) settled: bool,
    /// Packets that are written before any frame of the session.
    pub(super) out: VecDeque<Packet>,
    /// The token of the latest unanswered ping. Keeping only one bounds the memory spent on a peer that pings
    /// but never reads.
    pub(super) pong: Option<u64>,
    /// The deadline of the handshake step or of the probe.
    pub(super) timer: Option<Time>,
}

impl Links {
    pub(super) fn peer_of(&self, raw: RawId) -> Option<Peer> {
        self.raws.get(&raw)?.peer.clone()
    }

    /// Returns the remote name from authentication or, without that, from the `Hello`.
    pub(super) fn name_of(&self, raw: RawId) -> Option<NodeId> {
        let state = self.raws.get(&raw)?;
        state.authenticated.clone().or_else(|| state.peer.as_ref().map(|peer| peer.node.clone()))
    }

    /// Returns the session that `raw` carries.
    pub(super) fn session_on(&mut self, raw: RawId) -> Option<&mut Session> {
        let node = &self.raws.get(&raw)?.peer.as_ref()?.node;
        self.sessions.get_mut(node).filter(|session| session.raw == Some(raw))
    }

    pub(super) fn is_current(&self, raw: RawId) -> bool {
        self.peer_of(raw).is_some_and(|peer| self.selection.current(&peer.node) == Some(raw))
    }

    pub(super) fn send_control(&mut self, raw: RawId, message: &ControlMessage) {
        if let Some(state) = self.raws.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.out.push_back(packet::encode_control(message));
            self.dirty.insert(raw);
        }
    }

    pub(super) fn queue_pong(&mut self, raw: RawId, token: u64) {
        if let Some(state) = self.raws.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.pong = Some(token);
            self.dirty.insert(raw);
        }
    }

    pub(super) fn set_phase(&mut self, raw: RawId, phase: Phase) {
        if let Some(state) = self.raws.get_mut(&raw) {
            state.phase = phase;
        }
    }

    pub(super) fn set_raw_timer(&mut self, raw: RawId, at: Option<Time>) {
        let Some(state) = self.raws.get_mut(&raw) else { return };
        if let Some(old) = std::mem::replace(&mut state.timer, at) {
            self.timers.remove(&(old, Timer::Raw(raw)));
        }
        if let Some(at) = at {
            self.timers.insert((at, Timer::Raw(raw)));
        }
    }

    pub(super) fn on_raw_timer(&mut self, raw: RawId) {
        let Some(state) = self.raws.get_mut(&raw) else { return };
        state.timer = None;
        match (state.phase, state.peer.clone()) {
            (Phase::Probing { of, .. }, Some(peer)) => {
                // The probe was not answered. Closing the probed connection admits the parked one.
                if self.selection.current(&peer.node) == Some(of) {
                    self.abort_raw(of);
                }
                self.selection.mark_vacant(peer.node);
            }
            (_, _) => self.abort_raw(raw),
        }
    }

    pub(super) fn unexpected(&mut self, raw: RawId) {
        self.stats.unexpected += 1;
        self.abort_raw(raw);
    }

    /// Closes a connection and discards its queued packets. Its session waits for a new connection.
    pub(super) fn abort_raw(&mut self, raw: RawId) {
        if let Some(state) = self.raws.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.out.clear();
        }
        self.close(raw);
    }

    /// Closes a connection once its queued packets are written.
    pub(super) fn close(&mut self, raw: RawId) {
        self.set_phase(raw, Phase::Closing);
        self.set_raw_timer(raw, None);
        if let Some(state) = self.raws.get_mut(&raw) {
            state.pong = None;
        }
        self.release(raw);
        self.dirty.insert(raw);
    }

    /// Detaches the connection from its name and from its session, which becomes suspect.
    pub(super) fn release(&mut self, raw: RawId) {
        let resume_by = self.now + self.config.reconnect_grace + self.redial_margin;
        let Some(peer) = self.peer_of(raw) else { return };
        // A parked connection is admitted later, by `readmit`. It may be admitted and lost in turn, and handling
        // that here would recurse.
        self.selection.release(&peer.node, raw);
        let Some(session) = self.sessions.get_mut(&peer.node).filter(|session| session.raw == Some(raw))
        else {
            return;
        };
        session.detach(resume_by);
        if !session.suspect {
            session.suspect = true;
            self.effects.push(Effect::Suspect(session.peer.clone()));
        }
        self.arm_session(&peer.node);
    }

    pub(super) fn forget(&mut self, raw: RawId) {
        self.set_raw_timer(raw, None);
        self.raws.remove(&raw);
        self.dirty.remove(raw);
    }
}
