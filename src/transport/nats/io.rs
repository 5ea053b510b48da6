//! The I/O of a NATS node: its subscriptions, its outbox, the state of its connection to NATS, and discovery.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, Message};
use futures_sink::Sink;
use tokio::time::Instant;

use super::directory::{Directory, DueDial};
use super::envelope::{Envelope, PresenceKind};
use super::failover::Failover;
use super::outbox::Outbox;
use super::output::Uplink;
use super::recently_closed::RecentlyClosed;
use super::subject::{InstanceId, Subjects};
use super::subscriptions::Subscriptions;
use super::table::ConnectionTable;
use super::{NatsLimits, Shared, within};
use crate::transport::driver::{Event, Io};
use crate::transport::link::{Packet, RawId, Refusal, Time};
use crate::types::{NodeId, Peer};

/// The number of messages processed before their effects are carried out.
const BATCH: usize = 256;
/// The interval for polling the client's connection state, in case the client reports no events.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct NatsIo {
    pub(super) end: Arc<Shared>,
    pub(super) client: Client,
    pub(super) failover: Failover,
    pub(super) subjects: Subjects,
    pub(super) directory: Directory,
    /// The prefix of the connections' reply subjects.
    pub(super) reply_to: String,
    pub(super) subscriptions: Subscriptions,
    pub(super) arrived: VecDeque<Message>,
    pub(super) limits: NatsLimits,
    pub(super) ping_timeout: Duration,
    pub(super) uplink: Uplink,
    pub(super) longest_packet: usize,
    /// The client's count of its connects at the last check. A change reveals a reconnect.
    pub(super) connects: u64,
    pub(super) connections: ConnectionTable,
    pub(super) recently_closed: RecentlyClosed,
    /// Reduced initial send windows, in bytes, for instances that dropped messages.
    pub(super) slow: BTreeMap<InstanceId, u32>,
    /// The buffer for the packets of one data message. Empty between messages.
    pub(super) packets: Vec<Packet>,
    pub(super) outbox: Outbox,
    /// True once the node has announced its start with `Hello`.
    pub(super) greeted: bool,
    /// True once the first round of discovery is complete.
    pub(super) tried: bool,
    pub(super) leaving: bool,
}

impl Drop for NatsIo {
    fn drop(&mut self) {
        self.end.stats().connected = false;
    }
}

impl Io for NatsIo {
    fn read(&mut self) -> bool {
        self.connections.forget_closed();
        for _ in 0..BATCH {
            let Some(message) = self.arrived.pop_front() else { break };
            self.handle_message(&message);
        }
        self.check_connection();
        !self.arrived.is_empty()
    }

    fn handle_linked(&mut self, node: &NodeId) {
        self.directory.linked(node);
    }

    fn handle_refused(&mut self, raw: RawId, _: Option<&NodeId>, refusal: &Refusal) -> bool {
        self.end.stats().refused += 1;
        // After `Known`, the node returns with a higher incarnation.
        if let Some(instance) = self.connections.instance_of(raw)
            && !matches!(refusal, Refusal::Known { .. })
        {
            self.directory.refused(instance);
        }
        // Every peer counts as sought: both ends have discovered each other, and only their names decide which dials.
        true
    }

    fn handle_reborn(&mut self, me: Peer) {
        self.directory.reborn(me);
    }

    /// Sends the announcements, dials and probes that are due.
    fn discover(&mut self, now: Time) {
        if let Some(reason) = self.start_failure(now) {
            self.end.driver.push(Event::StartFailed(reason));
        }
        if !self.directory.online {
            return;
        }
        if !self.greeted {
            self.greeted = true;
            self.announce(PresenceKind::Hello);
        }
        while let Some(DueDial { node, instance, dialer }) = self.directory.due(now) {
            self.end.stats().dials += 1;
            let from = self.directory.presence(PresenceKind::Beat, self.linked());
            let window = self.initial_window(instance);
            let [to, ..] = self.subjects.lanes(&node, instance);
            self.publish(to, Envelope::Open { from, dialer, window }.encode());
        }
        self.probe_unlinked(now);
        if self.directory.beat(now) {
            self.announce(PresenceKind::Beat);
        }
    }

    fn poll_tried(&mut self, now: Time) -> bool {
        self.tried |= self.directory.settled(now);
        self.tried
    }

    fn unreachable(&self) -> Vec<String> {
        self.directory.names()
    }

    fn write(&mut self) {
        self.write_connections();
        // Return credit last, because the data written above has already carried some of it.
        for raw in self.connections.take_received() {
            let Some(connection) = self.connections.get_mut(raw) else { continue };
            if let Some(credit) = connection.wire.credit() {
                let [to, ..] = connection.subjects.clone();
                self.publish(to, credit.encode());
            }
        }
    }

    fn poll_timeout(&self) -> Option<Time> {
        self.directory.timeout().into_iter().chain([self.end.driver.now() + STATE_POLL_INTERVAL]).min()
    }

    /// Sends queued messages and receives new ones. Ready if either made progress.
    fn poll_network(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let sent = self.push(context);
        let received = self.arrived.is_empty() && self.subscriptions.receive(context, &mut self.arrived);
        if self.failover.poll(context) || sent || received { Poll::Ready(()) } else { Poll::Pending }
    }

    fn leave(&mut self) {
        self.leaving = true;
    }

    /// Writes the queued frames for up to `shutdown_timeout`, then announces the departure.
    async fn flush(&mut self) {
        let until = Instant::now() + self.limits.shutdown_timeout;
        loop {
            let more = self.read();
            self.write();
            if !self.directory.online || self.end.driver.is_halted() {
                return;
            }
            if (self.connections.is_empty() && self.outbox.is_empty()) || Instant::now() >= until {
                break;
            }
            if !more {
                within(STATE_POLL_INTERVAL, std::future::poll_fn(|context| self.poll_network(context))).await;
            }
        }
        self.announce(PresenceKind::Leaving);
        let flushed = within(self.limits.shutdown_timeout, async {
            std::future::poll_fn(|context| {
                self.push(context);
                if self.outbox.is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            // Wait until the server has dropped the subscriptions, so that the name is free when shutdown returns.
            let token = Envelope::Presence(self.directory.presence(PresenceKind::Leaving, 0)).encode();
            self.subscriptions.close(&self.client, token).await;
            self.client.flush().await.ok();
        });
        if flushed.await.is_none() {
            tracing::warn!("timed out flushing the departure announcement to NATS");
        }
    }
}

impl NatsIo {
    /// Returns the reason why start-up cannot complete, if any.
    fn start_failure(&self, now: Time) -> Option<&'static str> {
        if self.tried {
            return None;
        }
        if self.subscriptions.is_closed() {
            return Some("the NATS client was closed during start-up");
        }
        if self.directory.start_timed_out(now) {
            return Some("the connection to NATS was lost during start-up and was not restored in time");
        }
        None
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
                    return true;
                }
                Poll::Ready(Ok(())) => {}
            }
            let Some(message) = self.outbox.pop() else { return any };
            let len = message.payload.len();
            any = true;
            match Pin::new(&mut self.client).start_send(message) {
                Ok(()) => {
                    self.end.stats().messages_out += 1;
                    self.end.stats().bytes_out += len as u64;
                }
                // The server's payload limit has shrunk. The peer will detect the gap.
                Err(_) => self.end.stats().errors += 1,
            }
        }
        any
    }

    /// Detects that the node can no longer receive, or can again.
    fn check_connection(&mut self) {
        let now = self.end.driver.now();
        let replaced = self.fail_over(now);
        let connects = self.client.statistics().connects.load(Ordering::Relaxed);
        // A reconnect between two checks counts as a disconnect until the next one.
        let reconnected = std::mem::replace(&mut self.connects, connects) != connects;
        let missed = replaced || (reconnected && self.directory.online);
        let connected =
            self.client.connection_state() == State::Connected && !missed && !self.subscriptions.is_closed();
        let was_connected = std::mem::replace(&mut self.end.stats().connected, connected);
        if was_connected && !connected {
            self.end.stats().disconnects += 1;
        }
        let denial = self.end.signals.denial.lock().take();
        let probes = self.subscriptions.check(&self.client, connected, denial, now);
        let outage = if self.subscriptions.is_closed() {
            Some("the NATS client was closed")
        } else if !connected {
            Some("the connection to NATS was lost")
        } else {
            self.subscriptions.outage()
        };
        match outage.map(str::to_owned) {
            Some(reason) if self.directory.online => self.go_offline(reason, now),
            None if !self.directory.online => self.go_online(now),
            Some(_) | None => {}
        }
        for (subject, probe) in probes {
            self.publish(subject, probe);
        }
    }

    /// Replaces the client if its server is silent and another connection is ready. Returns whether it did.
    fn fail_over(&mut self, now: Time) -> bool {
        if self.subscriptions.is_closed() {
            return false;
        }
        let Some(client) = self.failover.check(&self.client, now) else { return false };
        self.subscriptions.renew(&client);
        self.client = client;
        true
    }

    fn go_offline(&mut self, reason: String, now: Time) {
        tracing::warn!(me = %self.end.driver.node(), reason, "this node cannot receive from NATS");
        self.end.driver.push(Event::Offline(Some(reason)));
        // Messages in flight may have been lost, so close all raw connections.
        for raw in self.connections.ids() {
            self.close(raw, false);
        }
        self.directory.handle_disconnect(now);
        self.uplink.window.reset();
        self.outbox.clear();
    }

    fn go_online(&mut self, now: Time) {
        self.end.driver.push(Event::Offline(None));
        self.directory.handle_reconnect(now);
        if self.greeted {
            self.announce(PresenceKind::Back);
        }
    }

    /// Publishes this node's presence or departure to all nodes.
    fn announce(&mut self, kind: PresenceKind) {
        let presence = self.directory.presence(kind, self.linked());
        self.publish(self.subjects.presence(), Envelope::Presence(presence).encode());
    }

    pub(super) fn linked(&self) -> usize {
        self.end.driver.links(|links| links.peers().count())
    }
}
