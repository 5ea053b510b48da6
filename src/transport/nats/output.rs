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

/// The limit on bytes that wait for the NATS client. Above it, frames stay in the link layer's queues.
const OUTBOX: usize = 4 << 20;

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
        self.outbox_bytes += payload.len();
        self.outbox.push_back(OutboundMessage { subject, payload, reply, headers: None });
    }

    /// Probes the connections whose handshake is incomplete. Each end then waits for the other's next
    /// message, and a loss is detected only when a later message arrives.
    pub(super) fn probe_unlinked(&mut self, now: Time) {
        while let Some((_, raw)) = self.unlinked.first().copied().filter(|(at, _)| *at <= now) {
            self.unlinked.pop_first();
            let Some(connection) = self.connections.get_mut(&raw) else { continue };
            let node = &connection.wire.node;
            if self.end.driver.links(|links| links.is_linked(node) && links.connection(node) == Some(raw)) {
                continue;
            }
            self.unlinked.insert((now + PROBE, raw));
            let (probe, reply_to) = (connection.wire.probe_message(), connection.reply_to.clone());
            let [to, ..] = connection.subjects.clone();
            self.publish_with(to, Some(reply_to), probe);
        }
    }

    /// Writes the output of all connections, one message of each in turn.
    pub(super) fn write_connections(&mut self) {
        let now = self.end.driver.now();
        let mut ready = std::mem::take(&mut self.blocked);
        self.end.driver.links(|links| ready.extend(std::iter::from_fn(|| links.poll_dirty())));
        let mut last = self.uplink.turn;
        while let Some(&raw) = ready.range((Bound::Excluded(last), Bound::Unbounded)).next().or(ready.first())
        {
            last = raw;
            if !self.write_turn(raw, now) {
                ready.remove(&raw);
            }
        }
        // The latest mark may have been dropped.
        let Uplink { window, marked_at, .. } = &self.uplink;
        if window.capacity() == 0 && now >= *marked_at + window.min_round_trip() + PROBE {
            self.publish_mark(now);
        }
    }

    /// Writes about one message of a connection, and returns whether it can write another.
    fn write_turn(&mut self, raw: RawId, now: Time) -> bool {
        let Some(connection) = self.connections.get_mut(&raw) else { return false };
        if self.outbox_bytes >= OUTBOX {
            self.blocked.insert(raw);
            return false;
        }
        let message = self.limits.message.min(self.client.max_payload().saturating_sub(DATA_PREFIX));
        let message = message.max(MIN_MESSAGE);
        // A departing node has no session left to protect, and little time.
        let (leaving, uplink) = (self.leaving, &mut self.uplink);
        let budget = |own: &CongestionWindow, shared: &CongestionWindow| match leaving {
            true => message,
            false => message.min(own.next_len()).min(shared.next_len()),
        };
        let (wire, window) = (&mut connection.wire, &mut connection.window);
        let allowed = budget(window, &uplink.window);
        let (filled, packets) = self.end.driver.links(|links| fill(links, wire, message, allowed, leaving));
        self.end.stats().packets_out += packets as u64;
        let (closed, has_frames) = (filled == WriterStep::Closed, wire.has_frames());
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
            // Otherwise the credit would wait for a delayed acknowledgement, which matters on a short path.
            probe = (window.capacity() == 0 && window.min_round_trip() < PROBE).then(|| wire.probe_message());
        }
        let probe = probe.or_else(|| wire.probe(now)).map(|probe| (Lane::Control, probe));
        let waits = wire.pending() > 0 || !wire.has_capacity(budget(window, &uplink.window));
        let (subjects, reply_to) = (connection.subjects.clone(), connection.reply_to.clone());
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
            self.blocked.insert(raw);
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
        let room = wire.has_capacity(allowed);
        // After a shutdown the link layer returns its remaining frames regardless of capacity, so the window
        // has to be enforced here.
        if leaving && !room {
            return (WriterStep::Idle, packets);
        }
        match links.poll_output(wire.raw, room) {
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
