//! Turns the link layer's output into NATS messages. Connections take turns, and their frames wait for the
//! [congestion windows](super::congestion). Control messages wait for neither window.

use std::ops::Bound;

use async_nats::Subject;
use async_nats::message::OutboundMessage;
use bytes::Bytes;

use super::congestion::CongestionWindow;
use super::connection::{MIN_MESSAGE, PROBE, RawConnection};
use super::envelope::{DATA_PREFIX, Envelope, Key};
use super::io::NatsIo;
use crate::transport::Lane;
use crate::transport::driver::WriterStep;
use crate::transport::link::{Links, Output, RawId, Time};

/// The line from this node to its server. Its marks are credit messages that the node sends to itself.
pub(super) struct Uplink {
    pub(super) window: CongestionWindow,
    /// The key of the marks, which no connection has.
    pub(super) key: Key,
    pub(super) inbox: Subject,
    /// When the latest mark was published.
    pub(super) marked_at: Time,
    /// The connection that sent frames last.
    pub(super) turn: RawId,
}

impl NatsIo {
    pub(super) fn publish(&mut self, subject: Subject, payload: Bytes) {
        self.publish_with(subject, None, payload);
    }

    fn publish_with(&mut self, subject: Subject, reply: Option<Subject>, payload: Bytes) {
        self.outbox.push(OutboundMessage { subject, payload, reply, headers: None });
    }

    /// Probes the connections whose handshake is incomplete. Each end then waits for the other's next
    /// message, and a loss is detected only when a later message arrives.
    pub(super) fn probe_unlinked(&mut self, now: Time) {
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
            self.publish_with(to, Some(reply_to), probe);
        }
    }

    /// Writes the output of all connections, one message of each in turn.
    pub(super) fn write_connections(&mut self) {
        let now = self.end.driver.now();
        let mut ready = self.connections.take_blocked();
        self.end.driver.links(|links| {
            while let Some(raw) = links.poll_dirty() {
                ready.insert(raw);
            }
        });
        let mut last = self.uplink.turn;
        loop {
            let following = ready.range((Bound::Excluded(last), Bound::Unbounded)).next();
            let Some(&raw) = following.or(ready.first()) else { break };
            last = raw;
            if !self.write_turn(raw, now) {
                ready.remove(&raw);
            }
        }
        // Repeat an overdue mark. If NATS has dropped it, the uplink's window would stay full for ever.
        let Uplink { window, marked_at, .. } = &self.uplink;
        if window.capacity() == 0 && now >= *marked_at + window.min_round_trip() + PROBE {
            self.publish_mark(now);
        }
    }

    /// Writes about one message of a connection, and returns whether it can write another.
    fn write_turn(&mut self, raw: RawId, now: Time) -> bool {
        let Some(connection) = self.connections.get_mut(raw) else { return false };
        if self.outbox.is_full() {
            self.connections.mark_blocked(raw);
            return false;
        }
        let message = self.limits.message.min(self.client.max_payload().saturating_sub(DATA_PREFIX));
        let message = message.max(MIN_MESSAGE);
        let leaving = self.leaving;
        // A departing node ignores the congestion windows: it has no session left to protect, and little time.
        let budget = |own: &CongestionWindow, shared: &CongestionWindow| {
            if leaving { message } else { message.min(own.next_len()).min(shared.next_len()) }
        };
        let uplink = &mut self.uplink;
        let wire = &mut connection.wire;
        let window = &mut connection.window;
        let allowed = budget(window, &uplink.window);
        let (filled, packets) = self.end.driver.links(|links| fill(links, wire, message, allowed, leaving));
        self.end.stats().packets_out += packets as u64;
        let closed = filled == WriterStep::Closed;
        let has_frames = wire.has_frames();
        let more = !closed && wire.pending() >= allowed;
        let messages: Vec<_> = std::iter::from_fn(|| wire.next_message(message, closed)).collect();
        let mut probe = None;
        // Only frames are measured, because the credit for a control message may come much later.
        if has_frames && !messages.is_empty() && !leaving {
            let bytes = messages.iter().map(|(_, bytes)| bytes.len()).sum();
            uplink.turn = raw;
            uplink.window.handle_sent(bytes);
            window.handle_sent(bytes);
            window.mark(wire.sent(), now);
            // Ask for credit at once. Otherwise it would travel with the peer's delayed acknowledgement, and on a
            // short path that delay is long compared with the round trip.
            if window.capacity() == 0 && window.min_round_trip() < PROBE {
                probe = Some(wire.probe_message());
            }
        }
        if probe.is_none() {
            probe = wire.probe(now);
        }
        let waits = wire.pending() > 0 || !wire.has_capacity(budget(window, &uplink.window));
        let subjects = connection.subjects.clone();
        let reply_to = connection.reply_to.clone();
        let probe = probe.map(|probe| (Lane::Control, probe));
        for (lane, bytes) in messages.into_iter().chain(probe) {
            self.publish_with(subjects[lane.index()].clone(), Some(reply_to.clone()), bytes);
        }
        if self.uplink.window.needs_mark() {
            self.uplink.window.mark(self.uplink.window.position(), now);
            self.publish_mark(now);
        }
        if closed {
            self.send_close(raw);
            self.forget(raw);
        } else if waits {
            self.connections.mark_blocked(raw);
        }
        more && !waits
    }

    fn publish_mark(&mut self, now: Time) {
        self.uplink.marked_at = now;
        let mark = Envelope::Credit { key: self.uplink.key, taken: self.uplink.window.position() };
        self.publish(self.uplink.inbox.clone(), mark.encode());
    }
}

/// Moves packets from the link layer into `wire` until a message is full (`More`), the output or a window is used
/// up (`Idle`), or the link layer closes the connection. Takes frames only while fewer than `allowed` bytes are
/// buffered. Also returns the number of packets moved.
fn fill(
    links: &mut Links,
    wire: &mut RawConnection,
    message: usize,
    allowed: usize,
    leaving: bool,
) -> (WriterStep, usize) {
    let mut packets = 0;
    while wire.pending() < message {
        let has_capacity = wire.has_capacity(allowed);
        // After a shutdown the link layer returns its remaining frames regardless of capacity, so the window
        // has to be enforced here.
        if leaving && !has_capacity {
            return (WriterStep::Idle, packets);
        }
        match links.poll_output(wire.raw, has_capacity) {
            Output::Packet(packet) => {
                wire.push(packet);
                packets += 1;
            }
            Output::Close => return (WriterStep::Closed, packets),
            Output::Idle => return (WriterStep::Idle, packets),
        }
    }
    (WriterStep::More, packets)
}
