//! The only way to change the node: [`Driver::update`] runs an input and then carries out its effects.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::events::Event;
use super::member::Member;
use super::{Driver, ScopeState};
use crate::node::message::{Cast, DataMessage};
use crate::node::relay::{Attempt, NewCast, Sent, Wire};
use crate::node::{Action, Actions, Effect, Node, NodeEvent, Time};
use crate::transport::Cork;
use crate::transport::{Frame, Lane, SendError};
use crate::types::{Group, Peer};
use crate::wire;

/// Passes the relay's data frames straight to the transport.
pub(crate) struct Out<'a>(pub(super) &'a Driver);

impl Wire for Out<'_> {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        let Some(head) = wire::encode_data(&message) else { return Sent::NoLink };
        match self.0.offer(to, Frame::new(Lane::Data, head, body.clone())) {
            Some(Ok(())) => Sent::Accepted,
            None | Some(Err(SendError::Busy(_))) => Sent::Busy,
            Some(Err(SendError::NoLink(_))) => Sent::NoLink,
            // The limits were checked against `max_frame` at the start, so the transport breaks its contract.
            Some(Err(SendError::TooLarge(frame))) => {
                self.0.stats.frames_too_large.add(1);
                let (bytes, limit) = (frame.len(), self.0.carrier.max_frame());
                tracing::error!(peer = %to, bytes, limit, "broadcast exceeds the transport's frame limit");
                Sent::NoLink
            }
        }
    }

    fn records_broadcasts(&self) -> bool {
        self.0.gaps.needs_broadcasts()
    }

    fn broadcast_accepted(&mut self, group: &Group) {
        self.0.gaps.broadcast_accepted(group);
    }

    fn broadcast_abandoned(&mut self, peer: &Peer, cast: &Cast) {
        self.0.gaps.broadcast_abandoned(peer, cast);
    }

    fn absent_peers(&self) -> Vec<Peer> {
        self.0.gaps.absent_peers()
    }

    fn now(&self) -> Time {
        self.0.now()
    }
}

impl Driver {
    /// Gives the node one or more inputs, and carries out their effects. Wakers run, so the caller must hold no lock.
    pub(crate) fn update<R>(&self, act: impl FnOnce(&Node<Member>, &mut Out<'_>) -> R) -> R {
        let result = act(&self.node, &mut Out(self));
        let mut actions = Actions::new();
        let events = self.node.poll_actions(&mut actions);
        self.carry_out_all(&actions);
        if events {
            self.publish_events();
        }
        self.report_progress();
        result
    }

    /// Starts a broadcast and carries out its effects; see [`Node::start_broadcast`].
    pub(super) fn pass_to_relay(&self, cast: &NewCast, look_ahead: bool) -> Attempt {
        let (mut actions, cork) = (Actions::new(), Cork::all());
        let attempt = self.node.start_broadcast(cast, look_ahead, &mut Out(self), &mut actions);
        drop(cork);
        if !actions.is_empty() {
            self.carry_out_all(&actions);
            self.report_progress();
        }
        attempt
    }

    fn carry_out_all(&self, actions: &[Action]) {
        let receipts = actions.iter().filter_map(|action| match action {
            Action::Receipt(receipt) => Some(receipt),
            Action::Effect(_) | Action::Acknowledge(_) | Action::Retry(_) => None,
        });
        if receipts.clone().next().is_some() {
            self.broadcasts.receipts.record(receipts);
        }
        actions.iter().for_each(|action| self.carry_out(action));
    }

    /// Notifies [`Driver::pulse`] if a drain or a shutdown has begun.
    pub(crate) fn report_progress(&self) {
        if self.broadcasts.watched.load(Ordering::Relaxed) {
            self.pulse.notify_waiters();
        }
    }

    fn carry_out(&self, action: &Action) {
        match action {
            Action::Effect(Effect::Transmit(peer)) => self.wake_senders(peer),
            Action::Acknowledge(peer) => self.send_acks(peer),
            Action::Effect(Effect::Work) => self.work.notify_one(),
            Action::Effect(Effect::Joined { ticket, result }) => self.joins.answer(*ticket, result.clone()),
            Action::Effect(Effect::Changed) => self.publish_change(),
            Action::Effect(Effect::Release) => self.broadcasts.release_due.notify_one(),
            Action::Effect(Effect::Room) => self.retry_broadcasts(),
            Action::Retry(group) => {
                _ = self.broadcasts.with(&self.deliveries, |queue| queue.retry_group(group))
            }
            // `poll_actions` returns receipts as such, and leaves the events to `publish_events`.
            Action::Receipt(_) | Action::Effect(Effect::Settled(_) | Effect::Event(_)) => {}
        }
    }

    pub(super) fn wake_senders(&self, peer: &Peer) {
        if let Some(session) = self.session(peer) {
            session.wake_senders();
        }
    }

    /// Reads the node's state under the watch channel's lock, so that a slower thread cannot publish an older one.
    pub(super) fn publish_change(&self) {
        let mut views = None;
        self.state.send_if_modified(|state| {
            let published = self.node.published();
            let status = self.status_of(&published);
            let now = ScopeState { stopped: state.stopped, status, ..ScopeState::of(&published) };
            let before = std::mem::replace(state, now);
            let changed = before != *state;
            views = (before.view != state.view).then(|| (before.view, state.view.clone()));
            changed
        });
        if let Some((before, after)) = views {
            self.log_view_change(&before, &after);
        }
        self.events.publish_status(|| self.node.with_published(|p| (self.status_of(p), p.hash)));
        self.update_majority(|_| {});
        self.extensions().for_each(|extension| extension.view_changed(self));
        self.pulse.notify_waiters();
        self.retry_broadcasts();
    }

    /// Lock order: the event hub, then the node's effects.
    fn publish_events(&self) {
        let mut partitioned = Vec::new();
        self.events.publish_all(|| {
            let (lost, events) = self.node.poll_events();
            for event in &events {
                if let NodeEvent::Superseded { by } = event {
                    let _ = self.superseded_by.set(by.clone());
                }
                if let NodeEvent::Partitioned { peer, missing } = event {
                    partitioned.push((peer.clone(), missing.clone()));
                }
            }
            (lost > 0).then_some(Event::Lagged(lost)).into_iter().chain(events.into_iter().map(Event::from))
        });
        for (peer, missing) in partitioned {
            self.gate.lock().lacks_link = true;
            tracing::warn!(%peer, %missing, "a node in a peer's view is unreachable; flooding broadcasts");
        }
    }
}
