//! The I/O of a NATS node: drives discovery and the raw connections over its connection to the server.

mod traffic;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{MIN_MESSAGE, PROBE};
use super::directory::{Directory, DueDial};
use super::envelope::{DATA_PREFIX, Envelope, PresenceKind};
use super::opener::Opener;
use super::output::{Turn, Writer};
use super::recently_closed::RecentlyClosed;
use super::server::ServerConnection;
use super::subject::Subjects;
use super::table::ConnectionTable;
use super::{NatsLimits, Shared, within};
use crate::transport::driver::{Event, Io};
use crate::transport::link::{Packet, RawId, Refusal, Time};
use crate::types::{NodeId, Peer};

/// The number of NATS messages that one pass of the driver's task reads before it delivers the resulting frames.
const BATCH: usize = 256;
/// The interval for polling the client's connection state, in case the client reports no events.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a running NATS node, which the link driver's task owns.
pub(super) struct NatsIo {
    end: Arc<Shared>,
    server: ServerConnection,
    subjects: Subjects,
    directory: Directory,
    limits: NatsLimits,
    opener: Opener,
    writer: Writer,
    connections: ConnectionTable,
    recently_closed: RecentlyClosed,
    /// The buffer for the packets of one data message. Empty between messages.
    packets: Vec<Packet>,
    /// True once the node has announced its start with `Hello`.
    greeted: bool,
    /// True once the first round of discovery is complete.
    tried: bool,
    leaving: bool,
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
            let Some(message) = self.server.pop_message() else { break };
            self.handle_message(&message);
        }
        self.check_connection();
        self.server.has_messages()
    }

    fn handle_linked(&mut self, node: &NodeId) {
        self.directory.linked(node);
    }

    fn handle_refused(&mut self, raw: RawId, _: Option<&NodeId>, refusal: &Refusal) -> bool {
        self.end.stats().refused += 1;
        // Stop dialling an instance whose handshake was refused. The exception is `Known` (a stale incarnation), after
        // which the refused node retries with a higher one.
        if let Some(instance) = self.connections.instance_of(raw)
            && !matches!(refusal, Refusal::Known { .. })
        {
            self.directory.refused(instance);
        }
        // `true` says that this node was trying to link with the peer. That holds for every peer here, whoever dialled:
        // both ends have discovered each other, and only their names decide which dials.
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
            let window = self.opener.initial_window(instance);
            let [to, ..] = self.subjects.lanes(&node, instance);
            self.writer.publish(to, Envelope::Open { from, dialer, window }.encode());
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
                self.writer.publish(to, credit.encode());
            }
        }
    }

    fn poll_timeout(&self) -> Option<Time> {
        self.directory.timeout().into_iter().chain([self.end.driver.now() + STATE_POLL_INTERVAL]).min()
    }

    /// Sends queued messages and receives new ones. Ready if either made progress.
    fn poll_network(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let sent = self.server.send(self.writer.outbox_mut(), &self.end, context);
        let received = self.server.poll_receive(context);
        if self.server.poll_failover(context) || sent || received { Poll::Ready(()) } else { Poll::Pending }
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
            if (self.connections.is_empty() && self.writer.is_idle()) || Instant::now() >= until {
                break;
            }
            if !more {
                within(STATE_POLL_INTERVAL, std::future::poll_fn(|context| self.poll_network(context))).await;
            }
        }
        self.announce(PresenceKind::Leaving);
        let flushed = within(self.limits.shutdown_timeout, async {
            std::future::poll_fn(|context| {
                self.server.send(self.writer.outbox_mut(), &self.end, context);
                if self.writer.is_idle() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            // Wait until the server has dropped the subscriptions, so that the name is free when shutdown returns.
            let token = Envelope::Presence(self.directory.presence(PresenceKind::Leaving, 0)).encode();
            self.server.close(token).await;
        });
        if flushed.await.is_none() {
            tracing::warn!("timed out flushing the departure announcement to NATS");
        }
    }
}

impl NatsIo {
    pub(super) fn new(
        end: Arc<Shared>,
        server: ServerConnection,
        subjects: Subjects,
        directory: Directory,
        limits: NatsLimits,
        opener: Opener,
        writer: Writer,
    ) -> Self {
        Self {
            end,
            server,
            subjects,
            directory,
            limits,
            opener,
            writer,
            connections: ConnectionTable::default(),
            recently_closed: RecentlyClosed::default(),
            packets: Vec::new(),
            greeted: false,
            tried: false,
            leaving: false,
        }
    }

    /// Returns the reason why start-up cannot complete, if any.
    fn start_failure(&self, now: Time) -> Option<&'static str> {
        if self.tried {
            return None;
        }
        if self.server.is_closed() {
            return Some("the NATS client was closed during start-up");
        }
        if self.directory.start_timed_out(now) {
            return Some("the connection to NATS was lost during start-up and was not restored in time");
        }
        None
    }

    /// Detects that the node can no longer receive, or can again.
    fn check_connection(&mut self) {
        let now = self.end.driver.now();
        let connected = self.server.check_connected(self.directory.online, now);
        let was_connected = std::mem::replace(&mut self.end.stats().connected, connected);
        if was_connected && !connected {
            self.end.stats().disconnects += 1;
        }
        let denial = self.end.signals.denial.lock().take();
        let probes = self.server.check_subscriptions(connected, denial, now);
        match self.server.outage(connected).map(str::to_owned) {
            Some(reason) if self.directory.online => self.go_offline(reason, now),
            None if !self.directory.online => self.go_online(now),
            Some(_) | None => {}
        }
        for (subject, probe) in probes {
            self.writer.publish(subject, probe);
        }
    }

    /// Reports that the node cannot receive from NATS, closes all raw connections and pauses discovery.
    fn go_offline(&mut self, reason: String, now: Time) {
        tracing::warn!(me = %self.end.driver.node(), reason, "this node cannot receive from NATS");
        self.end.driver.push(Event::Offline(Some(reason)));
        // Messages in flight may have been lost, so close all raw connections.
        for raw in self.connections.ids() {
            self.close(raw, false);
        }
        self.directory.handle_disconnect(now);
        self.writer.reset();
    }

    /// Reports that the node can receive again, resumes discovery and tells the peers, so that they reconnect.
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
        self.writer.publish(self.subjects.presence(), Envelope::Presence(presence).encode());
    }

    /// Returns the number of peers with a session.
    fn linked(&self) -> usize {
        self.end.driver.links(|links| links.peers().count())
    }
}

// Output of the connections.
impl NatsIo {
    /// Sends an empty data message on the connections whose link handshake is overdue. During the handshake each end
    /// waits for the other's next message, and a loss is detected only when a later message arrives.
    fn probe_unlinked(&mut self, now: Time) {
        while let Some(raw) = self.connections.pop_due_probe(now) {
            let Some(connection) = self.connections.get_mut(raw) else { continue };
            let node = &connection.wire.node;
            if self.end.driver.links(|links| links.is_linked(node) && links.connection(node) == Some(raw)) {
                continue;
            }
            let probe = connection.wire.probe_message();
            let reply_to = connection.reply_to.clone();
            let [to, ..] = connection.subjects.clone();
            self.connections.schedule_probe(raw, now + PROBE);
            self.writer.publish_with(to, Some(reply_to), probe);
        }
    }

    /// Writes the output of all connections, one message of each in turn.
    fn write_connections(&mut self) {
        let now = self.end.driver.now();
        let mut ready = self.connections.take_blocked();
        self.end.driver.links(|links| {
            while let Some(raw) = links.poll_dirty() {
                ready.insert(raw);
            }
        });
        let mut last = self.writer.last_turn();
        loop {
            let following = ready.next_after(&last);
            let Some(&raw) = following.or(ready.first()) else { break };
            last = raw;
            if !self.write_turn(raw, now) {
                ready.remove(&raw);
            }
        }
        self.writer.repeat_overdue_mark(now);
    }

    /// Writes about one message of a connection, and returns whether it can write another.
    fn write_turn(&mut self, raw: RawId, now: Time) -> bool {
        let Some(connection) = self.connections.get_mut(raw) else { return false };
        let server_limit = self.server.max_payload().saturating_sub(DATA_PREFIX);
        let message = self.limits.message.min(server_limit).max(MIN_MESSAGE);
        let turn = self.writer.write_turn(connection, &self.end, message, self.leaving, now);
        match turn {
            Turn::Closed => {
                self.send_close(raw);
                self.forget(raw);
            }
            Turn::Blocked => self.connections.mark_blocked(raw),
            Turn::More | Turn::Idle => {}
        }
        turn == Turn::More
    }
}
