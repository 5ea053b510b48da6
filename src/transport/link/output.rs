//! The outputs of [`Links`]: effects for the router, packets for the connections, and the next timeout.

use std::collections::VecDeque;

use super::packet::ControlMessage;
use super::raw::Phase;
use super::{Effect, Links, Output, Packet, RawId, Time, packet};
use crate::timing::earliest;
use crate::types::Peer;

impl Links {
    pub(crate) fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }

    /// Returns `true` if [`Links::poll_dirty`] would return a connection.
    pub(crate) fn has_output(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Takes the next effect. All effects taken earlier must have been carried out.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.effects.pop()?;
        if let Effect::Up(peer) = &effect {
            self.mark_reported(peer);
        }
        Some(effect)
    }

    /// Takes a batch of effects. All effects taken earlier must have been carried out.
    ///
    /// Call this until it returns an empty batch. An [`Effect::Up`] is always the first of its batch, so the
    /// effects that precede it have been carried out when its session starts to accept frames.
    pub fn take_effects(&mut self) -> VecDeque<Effect> {
        if !self.effects.has_up() {
            return self.effects.take_all();
        }
        let taken = self.effects.take_until_next_up();
        if let Some(Effect::Up(peer)) = taken.front() {
            self.mark_reported(peer);
        }
        taken
    }

    /// Lets the session accept frames, now that the driver has taken its `Up`. If another `Up` for the name
    /// is still queued, the present session belongs to that one and has to wait for it.
    fn mark_reported(&mut self, peer: &Peer) {
        if self.effects.has_up_of(&peer.node) {
            return;
        }
        if let Some(session) = self.sessions.get_mut(&peer.node)
            && session.peer == *peer
        {
            session.reported = true;
        }
    }

    /// Takes a connection that may have output. It is returned once, so call [`Links::poll_output`] on it
    /// until that yields no more packets.
    pub fn poll_dirty(&mut self) -> Option<RawId> {
        self.dirty.pop_first()
    }

    /// Returns the next action on `raw`. Carry out all effects first.
    ///
    /// Pass `frames: false` while the connection's write buffer is full. The session's frames are then held
    /// back, but control messages are still returned: they are few and must not be delayed.
    pub fn poll_output(&mut self, raw: RawId, frames: bool) -> Output {
        let Some(state) = self.raws.get_mut(&raw) else { return Output::Idle };
        if let Some(packet) = state.out.pop_front() {
            return Output::Packet(packet);
        }
        if let Some(token) = state.pong.take() {
            return Output::Packet(packet::encode_control(&ControlMessage::Pong { token }));
        }
        match state.phase {
            Phase::Closing => {
                self.forget(raw);
                Output::Close
            }
            Phase::Live => self.poll_session(raw, frames).map_or(Output::Idle, Output::Packet),
            Phase::Greeting
            | Phase::Probing { .. }
            | Phase::Ready
            | Phase::Asked
            | Phase::Proposed { .. }
            | Phase::Offered { .. } => Output::Idle,
        }
    }

    /// Returns when [`Links::handle_timeout`] must be called next, or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Time> {
        earliest(self.timers.first().map(|(at, _)| *at), self.ack_timer.due())
    }

    fn poll_session(&mut self, raw: RawId, frames: bool) -> Option<Packet> {
        let node = &self.raws.get(&raw)?.peer.as_ref()?.node;
        let session = self.sessions.get_mut(node).filter(|session| session.raw == Some(raw))?;
        let ack = session.take_ack();
        if ack.is_some() || !frames || !session.confirmed {
            return ack;
        }
        let (number, chunk) = session.next_chunk()?;
        Some(packet::encode_chunk(number, chunk, &mut self.scratch))
    }
}
