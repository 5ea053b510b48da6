//! Sessions as [`Links`] runs them: their start and end, the packets of a live connection, and their timers.

use super::chunks::Chunk;
use super::liveness::Due;
use super::packet::{ControlMessage, LEAVING_TOKEN, PerLane};
use super::raw::Phase;
use super::session::{Accepted, Session};
use super::{DownReason, Effect, LinkMutation, Links, RawId, session};
use crate::types::{NodeId, Peer};

impl Links {
    /// Begins session `id` with `peer` on `raw`, and announces it to the driver and to the peer. From now on the local
    /// incarnation cannot change.
    pub(super) fn up(&mut self, raw: RawId, peer: &Peer, id: u64) {
        self.identity.fix();
        self.known.remember(peer, |node| self.sessions.get(node).is_some());
        let session = Session::new(peer.clone(), id, raw, self.timers.now(), self.rules);
        self.sessions.insert(session);
        self.raws.set_phase(raw, Phase::Live);
        self.set_raw_timer(raw, None);
        self.effects.push(Effect::Up(peer.clone()));
        self.raws.send_control(raw, &ControlMessage::Up { session: id });
        self.arm_session(&peer.node);
    }

    /// Resumes the session on `raw` and returns `true`. Ends the session and returns `false` if `received`, the peer's
    /// last sequence number on each lane, is below an earlier acknowledgement or beyond the queued chunks.
    pub(super) fn resume(&mut self, raw: RawId, peer: &Peer, received: PerLane) -> bool {
        let now = self.timers.now();
        let Some(session) = self.sessions.get_mut(&peer.node) else { return false };
        if session.resume(raw, received, now).is_err() {
            self.raws.send_control(raw, &ControlMessage::Down);
            self.close(raw);
            self.down(&peer.node, DownReason::Broken);
            return false;
        }
        self.stats.resumed += 1;
        if std::mem::take(&mut session.suspect) {
            self.effects.push(Effect::Resumed(peer.clone()));
        }
        if std::mem::take(&mut session.wants_capacity) {
            self.effects.push(Effect::Room(peer.clone()));
        }
        self.raws.set_phase(raw, Phase::Live);
        self.set_raw_timer(raw, None);
        self.arm_session(&peer.node);
        self.raws.mark_dirty(raw);
        true
    }

    /// Handles a control message on a connection that carries a session. A handshake message is invalid there, and
    /// closes the connection, except for the `Up` that confirms the session.
    pub(super) fn on_live_control(&mut self, raw: RawId, message: ControlMessage) {
        let now = self.timers.now();
        let Some(session) = self.session_on(raw) else { return };
        session.record_received(now);
        self.clear_suspicion_if_idle(raw);
        let Some(session) = self.session_on(raw) else { return };
        match message {
            ControlMessage::Ack { received } => self.on_ack(raw, received),
            ControlMessage::Ping { token, sent } => {
                let lost = sent.iter().zip(session.received).any(|(sent, received)| *sent > received);
                if token == LEAVING_TOKEN && !lost {
                    session.leaving = true;
                    return;
                }
                // The last acknowledgement may have been lost, and no later frame may come to cause another.
                if sent != [0; 3] {
                    session.pending_ack.get_or_insert_default();
                }
                self.raws.queue_pong(raw, token);
                if lost {
                    self.stats.gaps += 1;
                    self.abort_raw(raw);
                }
            }
            ControlMessage::Pong { token } => self.on_pong(raw, token),
            ControlMessage::Up { session: id } if !session.confirmed && session.id == id => {
                session.confirmed = true;
                self.raws.mark_dirty(raw);
            }
            ControlMessage::Down => {
                let reason = if session.leaving { DownReason::Left } else { DownReason::Goodbye };
                let node = session.peer.node.clone();
                self.down(&node, reason);
                self.abort_raw(raw);
            }
            ControlMessage::Hello(_)
            | ControlMessage::Ask
            | ControlMessage::Propose { .. }
            | ControlMessage::Resume { .. }
            | ControlMessage::Fresh { .. }
            | ControlMessage::Up { .. }
            | ControlMessage::Refused(_) => self.unexpected(raw),
        }
    }

    /// Applies a cumulative acknowledgement. Progress wakes the senders that wait for capacity and ends suspicion. An
    /// acknowledgement of an unwritten chunk ends the session.
    fn on_ack(&mut self, raw: RawId, received: PerLane) {
        let now = self.timers.now();
        let Some(session) = self.session_on(raw) else { return };
        match session.acknowledge(received, now) {
            Ok(progress) => {
                if progress && std::mem::take(&mut session.wants_capacity) {
                    let peer = session.peer.clone();
                    self.effects.push(Effect::Room(peer));
                }
                if progress {
                    self.clear_suspicion(raw);
                }
            }
            Err(session::InvalidAck) => {
                let node = session.peer.node.clone();
                self.down(&node, DownReason::Broken);
            }
        }
    }

    /// Handles chunk `number` of its lane. The next one in sequence is accepted and a duplicate is dropped. A gap
    /// closes the connection, so that the peer retransmits on the next one.
    pub(super) fn on_chunk(&mut self, raw: RawId, number: u64, chunk: Chunk) {
        let max_frame = self.config.max_frame;
        let now = self.timers.now();
        let Some(state) = self.raws.get(raw).filter(|state| state.phase == Phase::Live) else {
            self.unexpected(raw);
            return;
        };
        let session = state.peer.as_ref().and_then(|peer| self.sessions.get_mut(&peer.node));
        let Some(session) = session.filter(|session| session.raw == Some(raw)) else { return };
        session.record_received(now);
        let lane = chunk.part.lane.index();
        let expected = session.received[lane] + 1;
        let mut is_accepted = number == expected;
        if self.rules.breaks(LinkMutation::GivesTwice) && number < expected {
            is_accepted = true;
        }
        if self.rules.breaks(LinkMutation::TakesBehindGap) && number > expected {
            is_accepted = true;
        }
        if is_accepted {
            // This differs from `number` only for a duplicate that the deliberate bug `GivesTwice` has let through.
            let highest = number.max(session.received[lane]);
            let accepted = session.accept_chunk(highest, chunk, max_frame, self.timers.acks().delay());
            let Ok(Accepted { frame, is_urgent }) = accepted else {
                // A retransmission would be too long as well, so a reconnect cannot help.
                let node = session.peer.node.clone();
                self.stats.malformed += 1;
                self.down(&node, DownReason::Broken);
                return;
            };
            let suspect = session.suspect;
            if let Some(frame) = frame {
                let peer = session.peer.clone();
                self.effects.push(Effect::Frame(peer, frame));
            }
            self.schedule_ack(raw, is_urgent, now);
            if suspect {
                self.clear_suspicion_if_idle(raw);
            }
        } else if number < expected {
            // Acknowledge again, in case the sender missed the first acknowledgement.
            session.pending_ack.get_or_insert_default();
            self.stats.duplicates += 1;
            self.raws.mark_dirty(raw);
        } else {
            self.stats.gaps += 1;
            self.abort_raw(raw);
        }
    }

    /// Clears suspicion after any packet, unless frames are outstanding. In that case only acknowledgement
    /// progress clears it.
    fn clear_suspicion_if_idle(&mut self, raw: RawId) {
        if self.session_on(raw).is_some_and(|session| session.suspect && !session.outstanding()) {
            self.clear_suspicion(raw);
        }
    }

    /// Reports that the peer on `raw` has recovered, if it was suspect.
    fn clear_suspicion(&mut self, raw: RawId) {
        let Some(session) = self.session_on(raw) else { return };
        if std::mem::take(&mut session.suspect) {
            let peer = session.peer.clone();
            self.effects.push(Effect::Resumed(peer.clone()));
            self.arm_session(&peer.node);
        }
    }

    /// Ends the session with `node`, if there is one, and closes its connection.
    pub(super) fn down(&mut self, node: &NodeId, reason: DownReason) {
        let Some(session) = self.sessions.remove(node) else { return };
        self.timers.cancel_session(&session);
        if reason == DownReason::Stalled {
            self.stats.stalled += 1;
        }
        if reason == DownReason::Broken && self.warnings.first_occurrence(Some(node), "broken") {
            tracing::warn!(
                me = %self.identity.me(), peer = %session.peer, %reason,
                "link closed after a protocol violation; repeats are logged at debug level"
            );
        }
        let silent = reason == DownReason::Forgotten && self.rules.breaks(LinkMutation::ReplacesInSilence);
        if !silent {
            self.effects.push(Effect::Down(session.peer, reason));
        }
        if let Some(raw) = session.raw {
            self.raws.send_control(raw, &ControlMessage::Down);
            self.close(raw);
        }
    }

    /// Ends the session of a replaced incarnation and closes the connection selected for its name.
    pub(super) fn retire(&mut self, node: &NodeId) {
        self.down(node, DownReason::Reborn);
        if let Some(current) = self.selection.current(node) {
            self.abort_raw(current);
        }
    }

    /// Carries out what the session's failure detector finds due (a ping, suspicion or the end of the session), and
    /// re-arms the timer.
    pub(super) fn on_session_timer(&mut self, node: &NodeId) {
        let now = self.timers.now();
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.armed = None;
        let due = session.due(&self.config, now);
        match due {
            Due::Nothing => {}
            Due::Ping => self.ping(node),
            Due::Suspect => {
                session.suspect = true;
                self.effects.push(Effect::Suspect(session.peer.clone()));
                self.ping(node);
            }
            Due::Down(reason) => {
                self.down(node, reason);
                return;
            }
        }
        self.arm_session(node);
    }

    /// Pings `node`, if its session has a connection. The ping carries the last sequence numbers written, so that the
    /// peer can detect a loss.
    fn ping(&mut self, node: &NodeId) {
        self.last_token += 1;
        let token = self.last_token;
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.pinged(self.timers.now());
        let sent = session.sent();
        if let Some(raw) = session.raw {
            self.raws.send_control(raw, &ControlMessage::Ping { token, sent });
        }
    }

    /// Arms the timer of the session with `node` for its next failure detection deadline.
    pub(super) fn arm_session(&mut self, node: &NodeId) {
        if let Some(session) = self.sessions.get_mut(node) {
            self.timers.arm_session(session, &self.config);
        }
    }
}
