//! A NATS node's event loop: feeds messages to the link layer, runs its effects, and publishes its output.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::message::OutboundMessage;
use async_nats::{Client, Message, Subject, Subscriber};
use futures_core::Stream;
use futures_sink::Sink;
use tokio::sync::watch;
use tokio::time::Instant;

use super::connection::RawConnection;
use super::directory::Directory;
use super::envelope::{Envelope, Key, PresenceKind};
use super::shared::{Progress, Shared, count};
use super::subject::{InstanceId, Subjects};
use super::{NatsLimits, Subscriptions, within};
use crate::transport::link::{Effect, Packet, RawId, Refusal, Time};
use crate::types::{Incarnation, Peer};

/// The number of messages taken from a subscription per poll.
const BATCH: usize = 64;
/// The interval for polling the client's connection state, in case the client reports no events.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An upper bound in bytes on the link layer's frame prefix and on its control packets.
const PACKET_EXTRA: usize = 4096;

pub(super) struct Connection {
    pub(super) wire: RawConnection,
    /// The peer's subjects, by lane.
    pub(super) subjects: [Subject; 3],
    /// The reply subject on which the server reports that the peer has no subscription.
    pub(super) reply_to: Subject,
}

pub(super) struct EventLoop {
    pub(super) end: Arc<Shared>,
    pub(super) client: Client,
    pub(super) subjects: Subjects,
    pub(super) directory: Directory,
    /// The prefix of the connections' reply subjects.
    pub(super) reply_to: String,
    pub(super) subscriptions: Subscriptions,
    pub(super) arrived: VecDeque<Message>,
    /// Set when a subscription ends, which means that the client was closed.
    pub(super) client_closed: bool,
    pub(super) limits: NatsLimits,
    pub(super) longest_packet: usize,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) online: bool,
    pub(super) connects: u64,
    pub(super) last_raw: u64,
    pub(super) connections: BTreeMap<RawId, Connection>,
    pub(super) keys: BTreeMap<Key, RawId>,
    pub(super) instances: BTreeMap<InstanceId, RawId>,
    pub(super) recently_closed: BTreeMap<Key, (Subject, Time)>,
    /// Reduced initial send windows, in bytes, for instances that dropped messages.
    pub(super) slow: BTreeMap<InstanceId, u32>,
    /// Connections that have output but no capacity.
    pub(super) blocked: BTreeSet<RawId>,
    /// Connections that have received data and may owe credit.
    pub(super) touched: BTreeSet<RawId>,
    /// Connections whose handshake is incomplete, by the time of their next probe.
    pub(super) unlinked: BTreeSet<(Time, RawId)>,
    pub(super) packets: Vec<Packet>,
    pub(super) outbox: VecDeque<OutboundMessage>,
    pub(super) outbox_bytes: usize,
    pub(super) greeted: bool,
    pub(super) leaving: bool,
    pub(super) superseded: Option<Incarnation>,
}

impl Drop for EventLoop {
    /// Runs on every exit, including cancellation of the task and a panic in an effect.
    fn drop(&mut self) {
        self.end.leave();
    }
}

// The loop.
impl EventLoop {
    pub(super) fn new(
        end: Arc<Shared>,
        client: Client,
        subjects: Subjects,
        (directory, instance): (Directory, InstanceId),
        subscriptions: Subscriptions,
        limits: &NatsLimits,
        progress: watch::Sender<Progress>,
    ) -> Self {
        let reply_to = subjects.reply_prefix(&end.links.lock().me().node, instance);
        Self {
            end,
            client,
            subjects,
            directory,
            reply_to,
            subscriptions,
            arrived: VecDeque::new(),
            client_closed: false,
            limits: limits.clone(),
            longest_packet: usize::MAX,
            progress,
            online: true,
            connects: 0,
            last_raw: 0,
            connections: BTreeMap::new(),
            keys: BTreeMap::new(),
            instances: BTreeMap::new(),
            recently_closed: BTreeMap::new(),
            slow: BTreeMap::new(),
            blocked: BTreeSet::new(),
            touched: BTreeSet::new(),
            unlinked: BTreeSet::new(),
            packets: Vec::new(),
            outbox: VecDeque::new(),
            outbox_bytes: 0,
            greeted: false,
            leaving: false,
            superseded: None,
        }
    }

    pub(super) fn longest_packet(mut self, max_frame: usize) -> Self {
        self.longest_packet = max_frame.saturating_add(PACKET_EXTRA);
        self
    }

    pub(super) async fn run(mut self) {
        self.connects = self.client.statistics().connects.load(Ordering::Relaxed);
        self.check_connection();
        loop {
            if self.end.crashed.load(Ordering::Acquire) {
                return;
            }
            if self.end.stopping.load(Ordering::Acquire) {
                self.goodbye().await;
                return;
            }
            let more = self.read();
            self.check_connection();
            self.carry_out();
            if let Some(live) = self.superseded {
                self.give_up(live).await;
                return;
            }
            if let Some(reason) = self.start_failure() {
                self.progress.send_replace(Progress::Failed(reason));
                return;
            }
            self.handle_due();
            self.write();
            if more {
                // Let other tasks run between batches.
                tokio::task::yield_now().await;
                continue;
            }
            self.wait(self.deadline()).await;
        }
    }

    /// Returns the reason why start-up cannot complete, if any.
    fn start_failure(&self) -> Option<&'static str> {
        if *self.progress.borrow() != Progress::Starting {
            return None;
        }
        if self.client_closed {
            return Some("the NATS client was closed during start-up");
        }
        let stranded = self.directory.start_timed_out(self.end.now());
        stranded.then_some("the connection to NATS was lost during start-up and was not restored in time")
    }

    fn deadline(&self) -> Instant {
        let timeout = self.end.links.lock().poll_timeout();
        let due = [timeout, self.directory.timeout()].into_iter().flatten().min();
        let poll_at = Instant::now() + STATE_POLL_INTERVAL;
        due.map_or(poll_at, |at| self.end.instant(at).min(poll_at))
    }

    /// Waits for network progress, a wake-up, or `until`.
    async fn wait(&mut self, until: Instant) {
        let end = self.end.clone();
        tokio::select! {
            biased;
            () = end.signals.wake.notified() => {}
            () = std::future::poll_fn(|context| self.poll_network(context)) => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }

    /// Sends queued messages and receives new ones. Ready if either made progress.
    fn poll_network(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let sent = self.push(context);
        let mut received = false;
        if !self.client_closed {
            for subscription in [
                &mut self.subscriptions.inbox,
                &mut self.subscriptions.name,
                &mut self.subscriptions.presence,
            ] {
                received |= listen(subscription, context, &mut self.arrived, &mut self.client_closed);
            }
        }
        if sent || received { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Passes messages to the client until it is full, and returns whether the outbox shrank.
    fn push(&mut self, context: &mut Context<'_>) -> bool {
        let mut any = false;
        while !self.outbox.is_empty() {
            match Pin::new(&mut self.client).poll_ready(context) {
                Poll::Pending => return any,
                Poll::Ready(Err(_)) => {
                    // The client is permanently closed.
                    self.outbox.clear();
                    self.outbox_bytes = 0;
                    return true;
                }
                Poll::Ready(Ok(())) => {}
            }
            let Some(message) = self.outbox.pop_front() else { return any };
            let len = message.payload.len();
            self.outbox_bytes -= len;
            any = true;
            let counters = &self.end.signals.counters;
            match Pin::new(&mut self.client).start_send(message) {
                Ok(()) => {
                    count(&counters.messages_out, 1);
                    count(&counters.bytes_out, len);
                }
                // The server's payload limit has shrunk. The peer will detect the gap.
                Err(_) => count(&counters.errors, 1),
            }
        }
        any
    }
}

fn listen(
    subscription: &mut Subscriber,
    context: &mut Context<'_>,
    into: &mut VecDeque<Message>,
    client_closed: &mut bool,
) -> bool {
    let mut received = false;
    for _ in 0..BATCH {
        match Pin::new(&mut *subscription).poll_next(context) {
            Poll::Ready(Some(message)) => {
                into.push_back(message);
                received = true;
            }
            Poll::Ready(None) => {
                tracing::error!("the NATS client was closed; this node can no longer reach its peers");
                *client_closed = true;
                return true;
            }
            Poll::Pending => return received,
        }
    }
    received
}

// Effects and timers.
impl EventLoop {
    /// Detects a lost or restored connection to NATS.
    fn check_connection(&mut self) {
        let connected = self.client.connection_state() == State::Connected && !self.client_closed;
        let connects = self.client.statistics().connects.load(Ordering::Relaxed);
        if self.online && (!connected || connects != self.connects) {
            self.online = false;
            count(&self.end.signals.counters.disconnects, 1);
            tracing::warn!(node = %self.end.links.lock().me(), "the connection to NATS was lost");
            // Messages in flight may have been lost, so close all raw connections.
            for raw in self.connections.keys().copied().collect::<Vec<_>>() {
                self.close(raw, false);
            }
            self.directory.handle_disconnect(self.end.now());
            self.outbox.clear();
            self.outbox_bytes = 0;
        }
        if !self.online && connected {
            self.online = true;
            self.connects = connects;
            self.directory.handle_reconnect(self.end.now());
            if self.greeted {
                self.announce(PresenceKind::Back);
            }
        }
        self.end.signals.counters.connected.store(self.online, Ordering::Relaxed);
    }

    /// Publishes this node's presence or departure to all nodes.
    pub(super) fn announce(&mut self, kind: PresenceKind) {
        let presence = self.directory.presence(kind, self.linked());
        self.publish(self.subjects.presence(), Envelope::Presence(presence).encode());
    }

    pub(super) fn linked(&self) -> usize {
        self.end.links.lock().peers().count()
    }

    fn carry_out(&mut self) {
        loop {
            let effects = self.end.links.lock().take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                if self.end.crashed.load(Ordering::Acquire) {
                    return;
                }
                self.effect(effect);
            }
        }
    }

    fn effect(&mut self, effect: Effect) {
        let inbound = &self.end.inbound;
        match effect {
            Effect::Frame(peer, frame) => inbound.frame(&peer, frame),
            Effect::Up(peer) => {
                self.directory.linked(&peer.node);
                inbound.peer_up(peer);
            }
            Effect::Suspect(peer) => inbound.peer_suspect(&peer),
            Effect::Resumed(peer) => {
                self.directory.linked(&peer.node);
                inbound.peer_resumed(&peer);
            }
            Effect::Down(peer, reason) => {
                tracing::debug!(%peer, %reason, "peer down");
                inbound.peer_down(&peer);
                self.end.waiters.forget(&peer);
            }
            Effect::Room(peer) => self.end.waiters.wake(&peer),
            Effect::Refused { raw, refusal, .. } => self.on_refused(raw, &refusal),
            Effect::Superseded { live } => self.superseded = Some(live),
            Effect::Reborn => {
                let me = self.end.links.lock().me().clone();
                tracing::info!(%me, "raised the incarnation above one that a peer knew for this name");
                self.directory.reborn(me);
            }
        }
    }

    fn on_refused(&mut self, raw: RawId, refusal: &Refusal) {
        count(&self.end.signals.counters.refused, 1);
        let Some(connection) = self.connections.get(&raw) else { return };
        tracing::warn!(node = %connection.wire.node, %refusal, "link refused");
        // After `Known`, the node returns with a higher incarnation.
        if !matches!(refusal, Refusal::Known { .. }) {
            self.directory.refused(connection.wire.instance);
        }
    }

    /// Sends the announcements, dials and probes that are due, and completes start-up.
    fn handle_due(&mut self) {
        let now = self.end.now();
        if !self.online {
            return;
        }
        if !std::mem::replace(&mut self.greeted, true) {
            self.announce(PresenceKind::Hello);
        }
        while let Some((node, instance, dialer)) = self.directory.due(now) {
            count(&self.end.signals.counters.dials, 1);
            let from = self.directory.presence(PresenceKind::Beat, self.linked());
            let (window, _) = self.window(instance);
            let [to, ..] = self.subjects.lanes(&node, instance);
            self.publish(to, Envelope::Open { from, dialer, window }.encode());
        }
        self.probe_unlinked(now);
        if self.directory.beat(now) {
            self.announce(PresenceKind::Beat);
        }
        if self.directory.settled(now) {
            // Peers now rely on this incarnation, so it must not change again.
            self.end.links.lock().settle();
            self.end.inbound.discovery_settled();
            self.progress.send_replace(Progress::Started);
        }
    }

    /// Shuts down because another live node has this name.
    async fn give_up(&mut self, live: Incarnation) {
        if *self.progress.borrow() == Progress::Starting {
            self.progress.send_replace(Progress::Superseded(live));
        } else {
            tracing::error!(incarnation = %live, "another live node has this name; shutting down");
        }
        let (me, peers) = {
            let mut links = self.end.links.lock();
            let peers = links.peers().cloned().collect::<Vec<Peer>>();
            // Reject further frames. `goodbye` writes the closing packets.
            links.shutdown(self.end.now());
            (links.me().node.clone(), peers)
        };
        // Inform the router first, because `goodbye` can be slow.
        if *self.progress.borrow() == Progress::Started {
            // Report the other incarnation, so that the router stops instead of concluding that it is alone.
            self.end.inbound.peer_up(Peer::new(me, live));
        }
        for peer in peers {
            self.end.inbound.peer_down(&peer);
            self.end.waiters.forget(&peer);
        }
        self.goodbye().await;
    }

    /// Shuts down gracefully, writing the queued frames for up to `shutdown_timeout`.
    async fn goodbye(&mut self) {
        self.leaving = true;
        self.end.links.lock().shutdown(self.end.now());
        let until = Instant::now() + self.limits.shutdown_timeout;
        loop {
            self.read();
            self.check_connection();
            self.write();
            let written = self.connections.is_empty() && self.outbox.is_empty();
            if written || !self.online || self.client_closed || Instant::now() >= until {
                break;
            }
            self.wait(until.min(Instant::now() + STATE_POLL_INTERVAL)).await;
        }
        if !self.online || self.client_closed {
            return;
        }
        self.announce(PresenceKind::Leaving);
        let flushed = within(self.limits.shutdown_timeout, async {
            std::future::poll_fn(|context| {
                self.push(context);
                if self.outbox.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            // Unsubscribe before the flush, so that the name is free when shutdown returns.
            let subscriptions = [
                &mut self.subscriptions.name,
                &mut self.subscriptions.inbox,
                &mut self.subscriptions.presence,
            ];
            for subscription in subscriptions {
                subscription.unsubscribe().await.ok();
            }
            self.client.flush().await.ok();
        });
        if flushed.await.is_none() {
            tracing::warn!("timed out flushing the departure announcement to NATS");
        }
    }
}
