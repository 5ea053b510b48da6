//! The life of a connection: the handshake admits it and begins or resumes a session on it, and closing detaches it
//! again. The [parent module](super) shows the message flow.

use super::packet::{ControlMessage, Hello, PerLane};
use super::raw::{Phase, RawConnection};
use super::session::Session;
use super::{DownReason, Effect, LinkMutation, Links, RawId, Refusal, Time};
use crate::types::Incarnation;

impl Links {
    /// Dispatches a control message by the connection's phase. A message that is invalid in that phase closes the
    /// connection.
    pub(super) fn on_control(&mut self, raw: RawId, message: ControlMessage) {
        let Some(state) = self.raws.get(raw) else { return };
        let phase = state.phase;
        if phase == Phase::Live {
            self.on_live_control(raw, message);
            return;
        }
        if matches!(phase, Phase::Asked | Phase::Proposed { .. } | Phase::Offered { .. })
            && !self.is_current(raw)
        {
            // Another connection has been selected for this name in the meantime.
            self.abort_raw(raw);
            return;
        }
        match (phase, message) {
            (Phase::Greeting, ControlMessage::Hello(hello)) => self.on_hello(raw, hello),
            (_, ControlMessage::Refused(refusal)) => self.on_refused(raw, refusal),
            (Phase::Ready, ControlMessage::Ask) => self.on_ask(raw),
            (Phase::Probing { token, of, .. }, ControlMessage::Ask) => {
                self.raws.set_phase(raw, Phase::Probing { token, of, asked: true });
            }
            (Phase::Asked, ControlMessage::Propose { session, received }) => {
                self.on_propose(raw, session, received);
            }
            (Phase::Proposed { session }, ControlMessage::Resume { received }) => {
                self.on_resume(raw, session, received);
            }
            (Phase::Proposed { .. }, ControlMessage::Fresh { session }) => self.on_fresh(raw, session),
            (Phase::Offered { session }, ControlMessage::Up { session: theirs }) if session == theirs => {
                self.on_confirmed(raw, session);
            }
            (_, ControlMessage::Ping { token, .. }) if phase != Phase::Greeting => {
                self.raws.queue_pong(raw, token);
            }
            (_, ControlMessage::Pong { token }) => self.on_pong(raw, token),
            (_, ControlMessage::Down) => self.abort_raw(raw),
            (_, _) => self.unexpected(raw),
        }
    }

    /// Checks the parameters and the name in the peer's `Hello`, and passes an acceptable connection on to `admit`.
    fn on_hello(&mut self, raw: RawId, hello: Hello) {
        if let Some(refusal) = self.identity.mismatch(&hello.terms, hello.max_frame) {
            if let Some(state) = self.raws.get_mut(raw) {
                state.peer = Some(hello.peer);
            }
            self.refuse(raw, refusal);
            return;
        }
        let Hello { peer, fixed, .. } = hello;
        let authenticated = self.raws.get(raw).and_then(|state| state.authenticated.as_ref());
        if let Some(expected) = authenticated.filter(|authenticated| **authenticated != peer.node) {
            if self.warnings.first_occurrence(Some(expected), "impostor") {
                tracing::warn!(me = %self.identity.me(), %expected, node = %peer.node, "peer claimed another name");
            }
            self.stats.impostors += 1;
            self.abort_raw(raw);
            return;
        }
        if peer.node == self.identity.me().node {
            self.on_own_name(raw, peer.incarnation);
            return;
        }
        if let Some(state) = self.raws.get_mut(raw) {
            state.peer = Some(peer.clone());
            state.fixed = fixed;
        }
        // An excluded peer has had a session, so its incarnation is fixed. Any other is a new process.
        if fixed && self.excluded.seen_at(&peer).is_some() {
            self.excluded.record(&peer, self.timers.now());
            self.refuse(raw, self.identity.exclusion());
            return;
        }
        self.admit(raw, false);
    }

    /// Describes a refusal for logs and errors, as "this node has ..., the peer ...", whichever end refused.
    pub(crate) fn describe(&self, refusal: &Refusal) -> String {
        self.identity.describe(refusal)
    }

    /// Handles a `Hello` that carries the local node's own name. The higher incarnation keeps the name.
    fn on_own_name(&mut self, raw: RawId, theirs: Incarnation) {
        let ours = self.identity.me().incarnation;
        match theirs.cmp(&ours) {
            std::cmp::Ordering::Less => self.refuse(raw, Refusal::Superseded { theirs, live: ours }),
            // This node has dialled itself.
            std::cmp::Ordering::Equal => self.abort_raw(raw),
            std::cmp::Ordering::Greater => {
                self.effects.push(Effect::Superseded { live: theirs });
                self.abort_raw(raw);
            }
        }
    }

    /// Decides whether `raw` may become the connection of its name, by the rules under "Two nodes with the
    /// same name" in the [parent module](super). `asked` is true if the leader has already sent `Ask` on it.
    fn admit(&mut self, raw: RawId, asked: bool) {
        let Some(RawConnection { peer: Some(peer), fixed, .. }) = self.raws.get(raw) else { return };
        let peer = peer.clone();
        let fixed = *fixed;
        let leader = self.identity.me().node < peer.node;
        let in_session = self.sessions.get(&peer.node).map(|session| session.peer.incarnation);
        let current = self.selection.current(&peer.node).filter(|current| *current != raw);
        // The incarnation that holds the name already, by a session or by a handshake in progress.
        let rival = in_session.or_else(|| {
            let current = self.raws.get(current?)?;
            current.peer.as_ref().map(|peer| peer.incarnation)
        });
        let claimed = peer.incarnation;
        if rival.is_some_and(|rival| rival < claimed) {
            self.retire(&peer.node);
        } else if let Some(rival) = rival {
            // A peer with a session has fixed its incarnation, so a starting peer with the same number may be
            // another process.
            let older = claimed < rival || (in_session.is_some() && !fixed);
            if let Some(current) = current
                && (older || leader)
            {
                let suspect = self.sessions.get(&peer.node).is_some_and(|session| session.suspect);
                if older || !suspect {
                    self.probe(raw, current, asked);
                    return;
                }
                // The same incarnation has reconnected, and the suspect connection has been pinged already. The peer
                // ends the session after `reconnect_grace`, so do not spend that time on another probe.
                self.abort_raw(current);
                if let Some(earlier) = self.selection.unpark(&peer.node)
                    && earlier != raw
                {
                    self.abort_raw(earlier);
                }
            }
            if older && fixed {
                self.retire(&peer.node);
            } else if older {
                self.refuse(raw, Refusal::Known { theirs: claimed, incarnation: rival });
                return;
            }
        }
        if !fixed
            && let Some(known) = self.known.get(&peer.node)
            && claimed <= known
        {
            self.refuse(raw, Refusal::Known { theirs: claimed, incarnation: known });
            return;
        }
        self.set_raw_timer(raw, Some(self.timers.now() + self.config.handshake_timeout));
        if leader {
            self.selection.select(peer.node.clone(), raw);
            self.raws.set_phase(raw, Phase::Asked);
            self.raws.send_control(raw, &ControlMessage::Ask);
        } else {
            self.raws.set_phase(raw, Phase::Ready);
            if asked {
                self.on_ask(raw);
            }
        }
    }

    /// Pings the name's `current` connection, and parks `raw` until the reply or the timeout.
    ///
    /// At most one connection per name is parked. A later one closes the earlier one and inherits its token
    /// and deadline, so a stream of connections can neither multiply the pings nor extend the wait.
    fn probe(&mut self, raw: RawId, current: RawId, asked: bool) {
        let Some(node) = self.raws.peer_of(raw).map(|peer| peer.node) else { return };
        let earlier = self.selection.park(node, raw).filter(|earlier| *earlier != raw);
        let inherited = earlier.and_then(|earlier| match self.raws.get(earlier) {
            Some(RawConnection { phase: Phase::Probing { token, of, .. }, timer: Some(at), .. })
                if *of == current =>
            {
                Some((*token, *at))
            }
            _ => None,
        });
        if let Some(earlier) = earlier {
            self.abort_raw(earlier);
        }
        let (token, until) = match inherited {
            Some(token_and_deadline) => token_and_deadline,
            None => {
                self.last_token += 1;
                let sent = self.session_on(current).map_or([0; 3], |session| session.sent());
                self.raws.send_control(current, &ControlMessage::Ping { token: self.last_token, sent });
                (self.last_token, self.timers.now() + self.config.suspect_after)
            }
        };
        self.raws.set_phase(raw, Phase::Probing { token, of: current, asked });
        self.set_raw_timer(raw, Some(until));
    }

    /// Handles a ping reply. If it answers the probe or a later ping, the existing connection is alive and
    /// the parked one is closed.
    pub(super) fn on_pong(&mut self, current: RawId, answered: u64) {
        let Some(node) = self.raws.peer_of(current).map(|peer| peer.node) else { return };
        let Some(raw) = self.selection.parked(&node) else { return };
        let Some(RawConnection { phase: Phase::Probing { token, of, .. }, peer: Some(peer), fixed, .. }) =
            self.raws.get(raw)
        else {
            return;
        };
        if *of != current || *token > answered {
            return;
        }
        let theirs = peer.incarnation;
        let fixed = *fixed;
        let live = self.sessions.get(&node).map(|session| session.peer.incarnation);
        match live {
            // This is almost always one process that opened two connections while it started, so do not report a
            // refusal to the driver. If it is another process with the same incarnation, `Refused` still tells it that
            // the name is taken.
            Some(live) if !fixed && theirs == live => {
                self.raws.send_control(raw, &ControlMessage::Refused(Refusal::Superseded { theirs, live }));
                self.close(raw);
            }
            Some(live) if theirs < live || !fixed => self.refuse(raw, Refusal::Superseded { theirs, live }),
            Some(_) | None => self.abort_raw(raw),
        }
    }

    /// Repeats admission for the parked connection of each name that has lost its selected connection.
    pub(super) fn readmit(&mut self) {
        while let Some(node) = self.selection.pop_vacant() {
            let Some(raw) = self.selection.unpark(&node) else { continue };
            if let Some(Phase::Probing { asked, .. }) = self.raws.get(raw).map(|state| state.phase) {
                self.admit(raw, asked);
            }
        }
    }

    /// On the follower: selects `raw` as the leader has asked, closes any connection selected earlier, and reports the
    /// session that it holds, if any, in `Propose`.
    fn on_ask(&mut self, raw: RawId) {
        let Some(peer) = self.raws.peer_of(raw) else { return };
        // Each step gets the full timeout, so that the handshake completes on a slow network.
        self.set_raw_timer(raw, Some(self.timers.now() + self.config.handshake_timeout));
        if let Some(current) = self.selection.current(&peer.node)
            && current != raw
        {
            self.abort_raw(current);
        }
        self.selection.select(peer.node.clone(), raw);
        let held = self.sessions.get(&peer.node).filter(|session| session.peer == peer);
        let (session, received) = held.map_or((None, [0; 3]), |session| (Some(session.id), session.received));
        self.raws.set_phase(raw, Phase::Proposed { session });
        self.raws.send_control(raw, &ControlMessage::Propose { session, received });
    }

    /// On the leader: resumes the session if the follower holds the same one. Otherwise ends the local session, if any,
    /// and offers a new one with `Fresh`.
    fn on_propose(&mut self, raw: RawId, proposed: Option<u64>, received: PerLane) {
        let Some(peer) = self.raws.peer_of(raw) else { return };
        self.set_raw_timer(raw, Some(self.timers.now() + self.config.handshake_timeout));
        let held = self.sessions.get(&peer.node).map(|session| session.id);
        if held.is_some() && held == proposed {
            if self.resume(raw, &peer, received) {
                let received = self.session_on(raw).map_or([0; 3], |session| session.received);
                self.raws.send_control(raw, &ControlMessage::Resume { received });
            }
            return;
        }
        self.down(&peer.node, DownReason::Forgotten);
        self.last_session += 1;
        let session = self.last_session;
        self.raws.set_phase(raw, Phase::Offered { session });
        self.raws.send_control(raw, &ControlMessage::Fresh { session });
    }

    /// On the follower: resumes the session that it has `proposed`, unless that session has ended since.
    fn on_resume(&mut self, raw: RawId, proposed: Option<u64>, received: PerLane) {
        let Some(peer) = self.raws.peer_of(raw) else { return };
        let held = self.sessions.get(&peer.node).map(|session| session.id);
        if held.is_none() || held != proposed {
            // The session ended while `Resume` was in flight. The leader must end it too.
            self.raws.send_control(raw, &ControlMessage::Down);
            self.close(raw);
            return;
        }
        self.resume(raw, &peer, received);
    }

    /// On the follower: ends any earlier session with the peer, and begins the one that the leader has offered.
    fn on_fresh(&mut self, raw: RawId, session: u64) {
        let Some(peer) = self.raws.peer_of(raw) else { return };
        let mut unacked = Vec::new();
        if self.rules.breaks(LinkMutation::QueueOutlives)
            && let Some(earlier) = self.sessions.get(&peer.node)
        {
            unacked = earlier.unacked();
        }
        self.down(&peer.node, DownReason::Forgotten);
        self.up(raw, &peer, session);
        if let Some(session) = self.session_on(raw) {
            session.inherit(unacked);
        }
    }

    /// On the leader: begins the offered session after the follower's `Up`. The follower's scope knows of the session
    /// by now, so frames may be written at once.
    fn on_confirmed(&mut self, raw: RawId, session: u64) {
        let Some(peer) = self.raws.peer_of(raw) else { return };
        self.up(raw, &peer, session);
        if let Some(session) = self.session_on(raw) {
            session.confirmed = true;
        }
    }

    /// Handles the peer's refusal of this node, and closes the connection. If the peer has already seen this
    /// incarnation or a higher one, a starting node takes a higher incarnation and closes all its connections.
    fn on_refused(&mut self, raw: RawId, refusal: Refusal) {
        let node = self.raws.name_of(raw);
        match refusal {
            Refusal::Known { incarnation, .. } if !self.identity.is_fixed() => {
                self.identity.raise_above(incarnation);
                self.effects.push(Effect::Reborn);
                // Every open connection has announced the old incarnation.
                for raw in self.raws.ids() {
                    self.abort_raw(raw);
                }
                return;
            }
            Refusal::Superseded { live, .. }
                if live == self.identity.me().incarnation && self.identity.is_fixed() =>
            {
                // The live node is this very process, seen on another connection that may have closed since.
                // This happens when two nodes dial each other simultaneously.
                self.abort_raw(raw);
                return;
            }
            Refusal::Superseded { live, .. } => self.effects.push(Effect::Superseded { live }),
            Refusal::Known { .. }
            | Refusal::Scope { .. }
            | Refusal::Vnodes { .. }
            | Refusal::Protocol { .. }
            | Refusal::LinkVersion { .. }
            | Refusal::MaxFrame { .. } => {}
        }
        self.effects.push(Effect::Refused { raw, node, refusal });
        self.abort_raw(raw);
    }

    /// Refuses the handshake: tells the peer and the driver why, and closes the connection.
    pub(super) fn refuse(&mut self, raw: RawId, refusal: Refusal) {
        let node = self.raws.name_of(raw);
        self.raws.send_control(raw, &ControlMessage::Refused(refusal.clone()));
        self.effects.push(Effect::Refused { raw, node, refusal });
        self.close(raw);
    }
}

// The timers of connections, and their closing.
impl Links {
    /// Returns the session that `raw` carries.
    pub(super) fn session_on(&mut self, raw: RawId) -> Option<&mut Session> {
        let node = &self.raws.get(raw)?.peer.as_ref()?.node;
        self.sessions.get_mut(node).filter(|session| session.raw == Some(raw))
    }

    /// Returns `true` if `raw` is the selected connection of its name.
    fn is_current(&self, raw: RawId) -> bool {
        self.raws.peer_of(raw).is_some_and(|peer| self.selection.current(&peer.node) == Some(raw))
    }

    /// Sets or cancels the deadline of the connection's handshake step or probe.
    pub(super) fn set_raw_timer(&mut self, raw: RawId, at: Option<Time>) {
        let Some(state) = self.raws.get_mut(raw) else { return };
        self.timers.set_raw(raw, state, at);
    }

    /// Handles the timeout of a probe or of a handshake step, by closing the connection that did not answer.
    pub(super) fn on_raw_timer(&mut self, raw: RawId) {
        let Some(state) = self.raws.get_mut(raw) else { return };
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

    /// Counts a packet that is not valid in the connection's phase, and closes the connection.
    pub(super) fn unexpected(&mut self, raw: RawId) {
        self.stats.unexpected += 1;
        self.abort_raw(raw);
    }

    /// Closes a connection and discards its queued packets. Its session waits for a new connection.
    pub(super) fn abort_raw(&mut self, raw: RawId) {
        self.raws.discard_output(raw);
        self.close(raw);
    }

    /// Closes a connection once its queued packets are written.
    pub(super) fn close(&mut self, raw: RawId) {
        self.raws.set_phase(raw, Phase::Closing);
        self.set_raw_timer(raw, None);
        if let Some(state) = self.raws.get_mut(raw) {
            state.pong = None;
        }
        self.release(raw);
        self.raws.mark_dirty(raw);
    }

    /// Ends the connection's role as the selected or parked one of its name. If it carried a session, the peer becomes
    /// suspect and the session waits for a new connection.
    pub(super) fn release(&mut self, raw: RawId) {
        let resume_by = self.timers.resume_deadline(&self.config);
        let Some(peer) = self.raws.peer_of(raw) else { return };
        // A parked connection is admitted later, by `readmit`. Admission can close further connections, so doing it
        // here would recurse.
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

    /// Removes all state of a connection that has closed.
    pub(super) fn forget(&mut self, raw: RawId) {
        self.set_raw_timer(raw, None);
        self.raws.remove(raw);
    }
}
