//! The node's outputs: effects for the driver, and control messages for peers.

use smallvec::SmallVec;

use super::message::{Message, SelectiveProgress};
use super::relay::{Acks, Confirmed};
use super::{Effect, Node, NodeEvent, Time};
use crate::types::{Group, Lane, Peer};

/// An [`Effect`] with the details that only the driver needs.
#[derive(Debug)]
pub(crate) enum Action {
    Effect(Effect),
    /// An [`Effect::Settled`], with the recipients that the broadcast did not wait for because they were suspect or
    /// unreachable.
    Receipt(Confirmed),
    /// An [`Effect::Transmit`] for acknowledgements of broadcasts, which a caller is waiting for.
    Acknowledge(Peer),
    /// An [`Effect::Room`] for one group, whose congestion window has opened.
    Retry(Group),
}

/// The effects of one input, which are usually few.
pub(crate) type Actions = SmallVec<[Action; 4]>;

impl From<Action> for Effect {
    fn from(action: Action) -> Self {
        match action {
            Action::Effect(effect) => effect,
            Action::Acknowledge(peer) => Effect::Transmit(peer),
            Action::Retry(_) => Effect::Room,
            Action::Receipt(receipt) => Effect::Settled(receipt.settled),
        }
    }
}

/// A control-lane or bulk-lane message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outbound {
    /// Any message but a selective acknowledgement.
    Message(Message),
    /// Selective acknowledgements.
    Selective(SelectiveProgress),
}

impl<M: Clone> Node<M> {
    /// Appends all pending effects except events to `into`, taking each lock once. Returns `true` if events
    /// are pending.
    pub(crate) fn poll_actions(&self, into: &mut Actions) -> bool {
        let events = self.effects.with(|effects| {
            while let Some(effect) = effects.poll_action() {
                into.push(Action::Effect(effect));
            }
            effects.has_events()
        });
        self.relay.with(|relay| relay.take_actions(into));
        events
    }

    /// Takes the number of events dropped on overflow since the last call, and the pending events.
    ///
    /// Separate from [`Node::poll_actions`] because events are the only effects whose order must be preserved
    /// across threads.
    pub(crate) fn poll_events(&self) -> (u64, SmallVec<[NodeEvent; 2]>) {
        self.effects.with(|effects| {
            let lost = effects.take_events_lost();
            let events = std::iter::from_fn(|| effects.poll_event()).collect();
            (lost, events)
        })
    }

    /// Takes all pending effects as the driver does, for a checker: the events come last.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn take_actions(&self) -> Actions {
        let mut actions = Actions::new();
        if self.poll_actions(&mut actions) {
            let (_lost, events) = self.poll_events();
            for event in events {
                actions.push(Action::Effect(Effect::Event(event)));
            }
        }
        actions
    }

    /// Returns the next message for `to` on the control or bulk lane. Always `None` for the data lane, which uses
    /// [`Wire`](super::relay::Wire).
    ///
    /// The node treats a returned message as sent. The caller must pass it to the transport or report the
    /// peer as down.
    pub fn poll_outbound(&self, to: &Peer, lane: Lane, now: Time) -> Option<Outbound> {
        // The coordinator, the relay and the outbox, in that order of priority.
        if let Some(message) = self.coordinator.with(|coordinator| coordinator.poll_transmit(to, lane, now)) {
            return Some(Outbound::Message(message));
        }
        if lane != Lane::Control {
            return None;
        }
        if let Some(acks) = self.poll_acks(to) {
            return Some(acks.message);
        }
        let message =
            self.outboxes.with(|outboxes| outboxes.get_mut(to)?.poll(now, self.settings.chunk_bytes));
        message.map(Outbound::Message)
    }

    /// Like [`Node::poll_outbound`], for the messages of an [`Action::Acknowledge`] only.
    pub(crate) fn poll_acks(&self, to: &Peer) -> Option<Acks> {
        self.relay.with(|relay| relay.poll_acks(to))
    }
}
