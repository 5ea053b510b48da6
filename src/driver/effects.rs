//! The only way to change the node: [`Driver::update`] runs an input and then carries out its effects.

use super::events::Event;
use super::member::Member;
use super::out::Out;
use super::{Driver, ScopeState, readiness};
use crate::node::relay::{Approach, Attempt, NewCast};
use crate::node::{Action, Actions, Effect, Node, NodeEvent};
use crate::transport::Cork;

impl Driver {
    /// Gives the node one or more inputs, and carries out their effects. Wakers run, so the caller must hold no lock.
    pub(crate) fn update<R>(&self, act: impl FnOnce(&Node<Member>, &mut Out<'_>) -> R) -> R {
        let result = act(&self.node, &mut Out::new(self));
        let mut actions = Actions::new();
        let has_events = self.node.poll_actions(&mut actions);
        self.carry_out_all(&actions);
        if has_events {
            self.publish_events();
        }
        self.report_progress();
        result
    }

    /// Starts a broadcast and carries out its effects; see [`Node::start_broadcast`].
    pub(super) fn pass_to_relay(&self, broadcast: &NewCast, approach: Approach<'_>) -> Attempt {
        loop {
            let mut actions = Actions::new();
            let mut out = Out::new(self);
            let cork = Cork::all();
            let attempt = self.node.start_broadcast(broadcast, approach, &mut out, &mut actions);
            let reopened = out.flush();
            drop(cork);
            if !actions.is_empty() {
                self.carry_out_all(&actions);
                self.report_progress();
            }
            if reopened {
                self.update(|_, _| {});
            }
            // A session's full queue of data frames is no reason to refuse the broadcast if the transport has just
            // emptied it.
            if !reopened || attempt.blocker.is_none() {
                return attempt;
            }
        }
    }

    /// Carries out `actions`. Records all their broadcast receipts first, in one batch.
    fn carry_out_all(&self, actions: &[Action]) {
        let receipts = actions.iter().filter_map(|action| match action {
            Action::Receipt(receipt) => Some(receipt),
            Action::Effect(_) | Action::Acknowledge(_) | Action::Retry(_) => None,
        });
        if receipts.clone().next().is_some() {
            self.broadcasts.receipts().record(receipts, || self.now());
        }
        for action in actions {
            self.carry_out(action);
        }
    }

    /// Notifies [`Driver::pulse`] if a drain or a shutdown has begun, so that it checks again what it still waits for.
    pub(crate) fn report_progress(&self) {
        if self.broadcasts.is_watched() {
            self.pulse.notify_waiters();
        }
    }

    fn carry_out(&self, action: &Action) {
        match action {
            Action::Effect(Effect::Transmit(peer)) => {
                if let Some(session) = self.session(peer) {
                    session.wake_senders();
                }
            }
            Action::Acknowledge(peer) => {
                if let Some(session) = self.session(peer) {
                    session.send_acks(self);
                }
            }
            Action::Effect(Effect::Work) => self.tasks.wake_work_task(),
            Action::Effect(Effect::Joined { ticket, result }) => self.joins.answer(*ticket, result.clone()),
            Action::Effect(Effect::Changed) => self.publish_change(),
            Action::Effect(Effect::Release) => self.broadcasts.request_release(),
            Action::Effect(Effect::Room) => self.broadcasts.retry(),
            Action::Retry(group) => self.broadcasts.retry_group(group),
            // `poll_actions` returns receipts as such, and leaves the events to `publish_events`.
            Action::Receipt(_) | Action::Effect(Effect::Settled(_) | Effect::Event(_)) => {}
        }
    }

    /// Tells the watchers, the event readers and the extensions of the node's current status and view.
    ///
    /// Reads the node's state under the watch channel's lock, so that a slower thread cannot publish an older one.
    pub(super) fn publish_change(&self) {
        let mut views = None;
        let counts_seeds = self.readiness.counts_seeds() && !self.majority.knows_cluster();
        self.state.send_if_modified(|state| {
            let published = self.node.published();
            let is_in_view = |node: &_| published.view.peers().any(|peer| peer.node == *node);
            let lacking_seeds =
                if counts_seeds { self.link_access.lacking_seeds(is_in_view) } else { Vec::new() };
            self.readiness.handle_view(&published, lacking_seeds, self.now());
            let status = self.readiness.status_of(&published);
            let now = ScopeState { stopped: state.stopped, status, ..ScopeState::of(&published) };
            let before = std::mem::replace(state, now);
            let changed = before != *state;
            if before.view != state.view {
                views = Some((before.view, state.view.clone()));
            }
            changed
        });
        self.link_access.set_counts_seeds(counts_seeds && self.readiness.counts_seeds());
        if let Some((before, after)) = views {
            readiness::log_view_change(self, &before, &after);
        }
        self.events.publish_status(|| {
            self.node.with_published(|published| (self.readiness.status_of(published), published.hash))
        });
        self.majority.refresh(self);
        for extension in self.extensions() {
            extension.view_changed(self);
        }
        self.pulse.notify_waiters();
        self.broadcasts.retry();
    }

    /// Publishes the node's events. Lock order: the event hub, then the node's effects.
    fn publish_events(&self) {
        let mut partitioned = Vec::new();
        self.events.publish_all(|| {
            let (lost, events) = self.node.poll_events();
            for event in &events {
                if let NodeEvent::Superseded { by } = event {
                    self.readiness.handle_superseded(by);
                }
                if let NodeEvent::Partitioned { peer, missing } = event {
                    partitioned.push((peer.clone(), missing.clone()));
                }
            }
            let lagged = if lost > 0 { Some(Event::Lagged(lost)) } else { None };
            lagged.into_iter().chain(events.into_iter().map(Event::from))
        });
        for (peer, missing) in partitioned {
            self.readiness.handle_missing_link(&missing);
            self.majority.refresh_soon();
            tracing::warn!(%peer, missing = %missing.node, "a node in a peer's view is unreachable; flooding broadcasts");
        }
    }
}
