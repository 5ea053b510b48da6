//! Dispatches the transport's reports and frames to the node, the calls and the extensions.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::backlog::Input;
use super::introduction::Introduction;
use super::out::Out;
use super::readiness::Reason;
use super::{Driver, majority, undecodable};
use crate::node::Time;
use crate::node::relay::Arrival;
use crate::transport::{Frame, Lane, Problem, SendError};
use crate::types::Peer;
use crate::wire::{self, CacheHead};

impl Driver {
    /// Handles an input that has passed the admission, or does not concern it.
    pub(super) fn apply(self: &Arc<Self>, input: Input) {
        match input {
            Input::Report(report) => report(self),
            Input::Down(peer) => self.peer_down(&peer),
            Input::Frame(peer, frame) => self.frames(&peer, [frame]),
            Input::Missed(peer, count) => self.missed_data(&peer, count),
        }
    }

    /// Starts the session with a peer that has been admitted, and tells all parts of the driver.
    pub(super) fn peer_up(self: &Arc<Self>, peer: &Peer, mut introduction: Introduction) {
        // Before the session exists, so that nothing of it reaches a member that should have been removed.
        self.gaps.handle_left_out(self, peer, introduction.left_out);
        let removals = std::mem::take(&mut introduction.removals);
        for extension in self.extensions() {
            extension.apply_missed_removals(self, &removals);
        }
        // The session precedes the node's input, because the node may have a message for the peer at once.
        let session = self.sessions.open(self, peer, introduction);
        self.update(|node, wire| node.handle_peer_up(peer.clone(), wire, self.now()));
        let delivered = self.node.delivered_from(peer);
        self.gaps.update(self, |gaps, now| gaps.handle_peer_up(peer, delivered, now));
        for extension in self.extensions() {
            extension.peer_up(self, &session);
        }
        session.spawn(self, "flood requests", undecodable::request_floods);
        session.spawn(self, "departures", majority::share_departures);
        session.schedule_departures();
        if self.readiness.handle_session() {
            self.publish_change();
        }
    }

    /// Handles a link that is up but has stopped making progress.
    pub(super) fn peer_suspect(&self, peer: &Peer) {
        self.update(|node, wire| node.handle_peer_suspect(peer, wire, self.now()));
        for extension in self.extensions() {
            extension.suspicion_changed(self);
        }
    }

    /// Handles a suspect link that makes progress again, and retries the data frames that it had refused.
    pub(super) fn peer_resumed(&self, peer: &Peer) {
        self.update(|node, wire| {
            node.handle_peer_resumed(peer, wire, self.now());
            wire.retry(self.session(peer));
        });
        for extension in self.extensions() {
            extension.suspicion_changed(self);
        }
    }

    /// Handles the orderly shutdown of a peer, which must not count as a crash or a split. `peer_down` follows.
    pub(super) fn peer_left(self: &Arc<Self>, peer: &Peer) {
        self.gaps.update(self, |gaps, _| gaps.handle_goodbye(peer));
        self.majority.handle_goodbye(self, peer);
        for extension in self.extensions() {
            extension.peer_left(self, peer);
        }
    }

    /// Ends the session with a peer, fails the calls to it, and tells all parts of the driver.
    pub(super) fn peer_down(self: &Arc<Self>, peer: &Peer) {
        // The session ends first, so that its senders take no message that is meant for the next one.
        self.sessions.close(peer);
        self.gaps.handle_peer_down(self, peer);
        self.majority.link_down(peer);
        self.update(|node, wire| node.handle_peer_down(peer, wire, self.now()));
        self.calls.peer_down(peer);
        for extension in self.extensions() {
            extension.peer_down(self, peer);
        }
    }

    /// Handles a start at which none of the known nodes has answered.
    pub(super) fn started_alone(&self) {
        self.majority.set_started_alone();
        // With `min_nodes`, the application has asked for a wait, which is then part of an ordinary start.
        if self.readiness.handle_started_alone() && self.config.min_nodes.is_none() {
            tracing::warn!(scope = self.scope, node = %self.node.me().node, "{}", Reason::NoPeer);
        }
    }

    /// Tells the node that the transport's initial discovery of peers has finished. Joins wait for that.
    pub(super) fn discovery_settled(&self) {
        self.readiness.handle_discovery_settled();
        self.update(|node, _| node.handle_discovery_settled(self.now()));
        // The node reports no change if its own timer has fired first.
        self.publish_change();
    }

    /// Records why the transport cannot take part in the cluster, or with `None` that it has recovered. If another
    /// process has taken this node's name, the node is superseded instead.
    pub(super) fn transport_problem(&self, problem: Option<Problem>) {
        if let Some(Problem::NameTaken { by }) = &problem {
            // The node gives up its name only to a later incarnation, but the transport may have let an earlier one
            // win.
            let me = self.node.me();
            let by = Peer::new(me.node.clone(), by.incarnation.max(me.incarnation.next()));
            self.update(|node, wire| node.handle_peer_up(by, wire, self.now()));
            return;
        }
        if !self.readiness.set_problem(problem.as_ref()) {
            return;
        }
        let is_alone = self.node.with_published(|published| published.view.len() <= 1);
        if is_alone && matches!(problem, Some(Problem::Refused { .. })) {
            // Its seeds run, so the node has a cluster that it has not met.
            self.majority.set_started_alone();
            self.readiness.handle_started_alone();
        }
        let node = &self.node.me().node;
        match problem {
            Some(problem) => tracing::warn!(scope = self.scope, %node, %problem, "not ready"),
            None => tracing::info!(scope = self.scope, %node, "the transport has recovered"),
        }
        self.publish_change();
    }

    /// Ends the wait of results for the rest of the cluster, if its time is up. Returns `true` then.
    fn end_wait_if_due(&self) -> bool {
        if !self.readiness.is_wait_due(self.now()) {
            return false;
        }
        // First, so that the results name the nodes for which they no longer wait.
        self.majority.refresh(self);
        self.readiness.expire_wait();
        if let Some(reason) = self.readiness.too_few_seeds() {
            tracing::warn!(scope = self.scope, node = %self.node.me().node, "{reason}");
        }
        true
    }

    /// Runs the timers of all parts. Called on each tick of the timer task.
    pub(super) fn handle_timeout(self: &Arc<Self>) {
        self.admission.handle_timeout(self);
        self.calls.handle_timeout(self.now());
        self.update(|node, wire| {
            node.handle_timeout(wire, self.now());
            if self.sessions.take_data_blocked() {
                wire.retry(self.sessions());
            }
        });
        self.sessions.shrink_queues();
        self.gaps.handle_timeout(self);
        let has_changed = self.readiness.handle_timeout(&self.node.published(), self.now());
        // The transport does not report that its count of the seeds has changed.
        if self.end_wait_if_due() || has_changed || self.readiness.awaits_seeds() {
            self.publish_change();
        }
        self.majority.handle_timeout(self);
        self.reminder.handle_timeout(self);
        self.registry.advance_to(self.join_clock());
        self.zone_watch.handle_timeout(self);
        self.deliveries.expire_bursts(self);
        // A transport does not report that a full queue has space again.
        self.broadcasts.retry();
        self.joins.trim();
        self.broadcasts.receipts().tick_windows(self.node.link_measurements());
        self.broadcasts.receipts().trim();
        for extension in self.extensions() {
            extension.tick(self);
        }
        self.pulse.notify_waiters();
    }

    /// Handles a batch of frames. Their effects are carried out once, which makes a burst cheap.
    pub(super) fn frames(self: &Arc<Self>, peer: &Peer, frames: impl IntoIterator<Item = Frame>) {
        let mut cache_frames = SmallVec::<[Frame; 2]>::new();
        // Read once, at the first frame for the node.
        let mut now = None;
        let mut count = 0;
        let mut bytes = 0;
        for frame in frames {
            count += 1;
            bytes += frame.len() as u64;
            if wire::is_cache(&frame) {
                self.gaps.heard_from(self, peer);
                cache_frames.push(frame);
                continue;
            }
            let now = *now.get_or_insert_with(|| self.now());
            if wire::is_groups(&frame) {
                if let Some(session) = self.session(peer) {
                    session.transfers().push(self, peer, frame);
                }
            } else if frame.lane == Lane::Data {
                self.data_frame(peer, frame, now);
            } else {
                self.dispatch(peer, frame, now);
            }
        }
        self.stats.frames_in.add(count);
        self.stats.bytes_in.add(bytes);
        // The frames of caches are no inputs of the node, so they need none of its locks.
        if now.is_some() {
            self.update(|_, wire| {
                if self.sessions.is_data_blocked() {
                    wire.retry(self.session(peer));
                }
            });
        }
        if !cache_frames.is_empty() {
            self.cache_frames(peer, &cache_frames);
        }
    }

    /// Decodes a frame of broadcasts and delivers them. If it is undecodable, tells the members that they may have
    /// missed messages, and asks the sender to send directly to all nodes the broadcasts that wait for this node to
    /// route them.
    fn data_frame(self: &Arc<Self>, peer: &Peer, frame: Frame, now: Time) {
        match wire::decode_data(&frame) {
            Ok(message) => {
                let is_unhurried = wire::allows_late_ack(&frame);
                let mut arrival = Arrival::new(peer, message, frame.body);
                arrival.is_unhurried = is_unhurried;
                self.deliveries.receive_broadcasts(self, &mut arrival, now);
            }
            Err(error) => {
                self.decode_errors.ignore_broadcast(peer, error);
                self.gaps.update(self, |gaps, now| gaps.handle_undecodable(peer, now));
                if let Some(session) = self.session(peer) {
                    session.schedule_flood_request();
                }
                // The frame had a number, and the frames behind it must not wait for it.
                self.node.handle_undecodable(peer);
            }
        }
    }

    /// Handles a frame of the control or bulk lane. [`Driver::update`] must carry out its effects.
    pub(super) fn dispatch(self: &Arc<Self>, peer: &Peer, frame: Frame, now: Time) {
        self.gaps.heard_from(self, peer);
        match wire::decode(&frame) {
            // `frames` does not pass these on.
            Ok(wire::Incoming::Data(_) | wire::Incoming::Cache(_)) => {}
            Ok(wire::Incoming::Control(message)) => {
                self.node.handle_message(peer, message, &mut Out::new(self), now);
            }
            Ok(wire::Incoming::Selective(acks)) => {
                self.node.handle_selective(peer, acks, &mut Out::new(self))
            }
            Ok(wire::Incoming::Call(message)) => self.calls.handle_message(self, peer, message, frame.body),
            Err(error) => self.decode_errors.ignore_frame(peer, error),
        }
    }

    /// Acknowledges the data frames that overflowed a backlog, and tells the members that they may have missed messages.
    fn missed_data(self: &Arc<Self>, peer: &Peer, count: u64) {
        self.stats.frames_in.add(count);
        self.gaps.update(self, |gaps, now| gaps.handle_undecodable(peer, now));
        self.update(|node, _| {
            for _ in 0..count {
                node.skip_data_frame(peer);
            }
        });
    }

    /// Passes the cache frames of a batch on together, so that their responses share frames.
    fn cache_frames(self: &Arc<Self>, peer: &Peer, frames: &[Frame]) {
        if !self.extensions().any(|extension| extension.cache_frames(self, peer, frames)) {
            for frame in frames {
                self.no_such_cache(peer, frame);
            }
        }
    }

    /// Tells the peer that this build has no caches. The peer's cache waits for that answer.
    fn no_such_cache(self: &Arc<Self>, peer: &Peer, frame: &Frame) {
        let cache = match wire::decode_cache(frame) {
            Ok(CacheHead::Messages { cache }) => cache,
            Ok(CacheHead::NotOpen { .. }) => return,
            Err(error) => return self.decode_errors.ignore_frame(peer, error),
        };
        let Some(head) = wire::encode_cache(&CacheHead::NotOpen { cache: cache.into() }) else { return };
        let frame = Frame::new(Lane::Control, head, Bytes::new());
        if let Err(SendError::Busy(frame)) = self.carrier.try_send(peer, frame) {
            let Some(session) = self.session(peer) else { return };
            let driver = self.clone();
            // Fails only if the session has ended.
            self.tasks.spawn_reply(async move { _ = session.send(&driver.carrier, frame).await });
        }
    }
}
