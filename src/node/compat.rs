//! Methods of [`Node`] that earlier releases made public. The driver no longer calls them; they remain for
//! compatibility, as wrappers around the code that it uses.

use bytes::Bytes;

use super::effect::Effects;
use super::message::{DataMessage, Message};
use super::relay::{Begun, LocalDelivery, NewCast, Relay, Wire};
use super::{Effect, Node, Outgoing, Time};
use crate::types::{Lane, Peer};

impl<M: Clone> Node<M> {
    /// Starts a broadcast; see [`Relay::broadcast`].
    pub fn broadcast(&self, cast: NewCast, wire: &mut impl Wire) -> Begun {
        self.try_broadcast(&cast, wire).begun
    }

    /// Records that `peer` understands [`SelectiveProgress`](super::message::SelectiveProgress), for the rest of
    /// its session. The caller must then poll with [`Node::poll_outbound`].
    pub fn enable_selective_acks(&self, peer: &Peer) {
        self.relay.with(|relay| relay.enable_selective_acks(peer));
    }

    /// Handles a data-lane frame and returns the broadcasts in it that are new to this node.
    ///
    /// Deliver them to the local members, then call [`Node::delivered`].
    pub fn handle_data_frame(
        &self,
        from: &Peer,
        message: DataMessage,
        body: Bytes,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<LocalDelivery> {
        self.relay.with(|relay| relay.handle_data(from, message, body, self, wire, now))
    }

    /// Records that the frames from `from` up to and including `hop` were delivered to the local members.
    pub fn delivered(&self, from: &Peer, hop: u64) {
        self.relay.with(|relay| relay.delivered(from, hop));
    }

    /// Returns the next pending effect. After every input or command, call this until it returns `None`.
    pub fn poll_effect(&self) -> Option<Effect> {
        self.effects.with(Effects::poll).or_else(|| self.relay.with(Relay::poll_action).map(Effect::from))
    }

    /// Returns the next control-lane or bulk-lane message for `to`.
    ///
    /// The node treats a returned message as sent. The caller must pass it to the transport or report the
    /// peer as down.
    pub fn poll_transmit(&self, to: &Peer, now: Time) -> Option<Outgoing> {
        Lane::ALL.into_iter().find_map(|lane| self.poll_transmit_on(to, lane, now))
    }

    /// Like [`Node::poll_transmit`], restricted to one lane. Always `None` for the data lane, which uses [`Wire`].
    pub fn poll_transmit_on(&self, to: &Peer, lane: Lane, now: Time) -> Option<Outgoing> {
        let progress = |relay: &mut Relay| relay.poll_progress(to).map(Message::Progress);
        self.poll_lane(to, lane, now, progress, |message| message).map(|message| Outgoing { lane, message })
    }
}
