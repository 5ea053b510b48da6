//! Raw connections: their phase, their queued control messages, and which of them have output.

use std::collections::VecDeque;

use super::dirty::Dirty;
use super::packet::ControlMessage;
use super::{Packet, RawId, Time, packet};
use crate::types::{NodeId, Peer, VecMap};

/// The handshake phase of a connection. The parent module shows the transitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the peer's `Hello`.
    #[default]
    Greeting,
    /// The peer's name already has the connection `of`, which was pinged with `token` to see whether it is alive. This
    /// connection waits for the result. `asked` records that the leader's `Ask` arrived during the wait.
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
    pub(super) fixed: bool,
    /// Packets that are written before any frame of the session.
    pub(super) out: VecDeque<Packet>,
    /// The token of the latest unanswered ping. Keeping only one bounds the memory spent on a peer that pings
    /// but never reads.
    pub(super) pong: Option<u64>,
    /// The deadline of the handshake step, or of the wait in `Phase::Probing`.
    pub(super) timer: Option<Time>,
}

/// All raw connections of a node, and the set of those that may have output.
#[derive(Debug, Default)]
#[cfg_attr(feature = "testing", derive(Clone))]
pub(super) struct RawConnections {
    states: VecMap<RawId, RawConnection>,
    dirty: Dirty,
}

impl RawConnections {
    #[inline]
    pub(super) fn get(&self, raw: RawId) -> Option<&RawConnection> {
        self.states.get(&raw)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, raw: RawId) -> Option<&mut RawConnection> {
        self.states.get_mut(&raw)
    }

    pub(super) fn ids(&self) -> Vec<RawId> {
        self.states.keys().copied().collect()
    }

    /// Returns the identity from the `Hello` that arrived on `raw`.
    pub(super) fn peer_of(&self, raw: RawId) -> Option<Peer> {
        self.states.get(&raw)?.peer.clone()
    }

    /// Returns the remote name from authentication or, without that, from the `Hello`.
    pub(super) fn name_of(&self, raw: RawId) -> Option<NodeId> {
        let state = self.states.get(&raw)?;
        state.authenticated.clone().or_else(|| state.peer.as_ref().map(|peer| peer.node.clone()))
    }

    /// Returns all connections on which `node` has identified itself.
    pub(super) fn of_node(&self, node: &NodeId) -> impl Iterator<Item = RawId> {
        let leads_there =
            move |state: &RawConnection| state.peer.as_ref().is_some_and(|peer| peer.node == *node);
        self.states.iter().filter(move |(_, state)| leads_there(state)).map(|(raw, _)| *raw)
    }

    /// Adds a connection that waits for the peer's `Hello`.
    pub(super) fn open(&mut self, raw: RawId) {
        self.states.insert(raw, RawConnection::default());
    }

    pub(super) fn remove(&mut self, raw: RawId) {
        self.states.remove(&raw);
        self.dirty.remove(raw);
    }

    /// Queues a control message. No-op if the connection is closing.
    pub(super) fn send_control(&mut self, raw: RawId, message: &ControlMessage) {
        if let Some(state) = self.states.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.out.push_back(packet::encode_control(message));
            self.dirty.insert(raw);
        }
    }

    /// Queues the reply to a ping, in place of any unwritten earlier reply. No-op if the connection is closing.
    pub(super) fn queue_pong(&mut self, raw: RawId, token: u64) {
        if let Some(state) = self.states.get_mut(&raw)
            && state.phase != Phase::Closing
        {
            state.pong = Some(token);
            self.dirty.insert(raw);
        }
    }

    pub(super) fn set_phase(&mut self, raw: RawId, phase: Phase) {
        if let Some(state) = self.states.get_mut(&raw) {
            state.phase = phase;
        }
    }

    /// Discards the queued packets, unless the connection is already closing and must still write them.
    pub(super) fn discard_output(&mut self, raw: RawId) {
        if let Some(state) = self.get_mut(raw)
            && state.phase != Phase::Closing
        {
            state.out.clear();
        }
    }

    /// Makes every connection close once its queued packets are written.
    pub(super) fn close_all(&mut self) {
        for (raw, state) in &mut self.states {
            state.phase = Phase::Closing;
            self.dirty.insert(*raw);
        }
    }

    /// Records that `raw` may have output, so that the driver polls it.
    #[inline]
    pub(super) fn mark_dirty(&mut self, raw: RawId) {
        self.dirty.insert(raw);
    }

    #[inline]
    pub(super) fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Takes the lowest connection that may have output.
    #[inline]
    pub(super) fn pop_dirty(&mut self) -> Option<RawId> {
        self.dirty.pop_first()
    }

    #[cfg(test)]
    pub(super) fn all(&self) -> &VecMap<RawId, RawConnection> {
        &self.states
    }
}
