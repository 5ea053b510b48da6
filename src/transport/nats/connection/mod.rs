//! A raw connection over NATS: a byte stream in each direction, split into numbered messages. Sans-IO.
//!
//! It carries the packets of the link layer.
//!
//! Packets are concatenated, each preceded by the lengths of its head and body (`u32`, little-endian). The
//! stream is split without regard to packet boundaries, so small packets share a message and a large packet
//! spans several. Messages must arrive in sequence. This layer never retransmits: a gap breaks the
//! connection, and the link layer recovers.
//!
//! NATS drops messages for a slow subscriber, so the sender uses credit-based flow control. A message's *cost* is its
//! length, but at least 4 KiB. The receiver reports the cumulative cost of the messages that it has received (its
//! credit), and the sender holds back frames while a full window is in flight. After a loss the next connection
//! starts with a quarter of the window, which then grows by a quarter for each window acknowledged.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::envelope::{Envelope, Key, encode_data};
use super::subject::InstanceId;
use crate::transport::Lane;
use crate::transport::link::{Packet, RawId, Time};
use crate::types::NodeId;

/// The size of the two length fields before each packet.
const PREFIX: usize = 8;
/// The minimum cost of a message in bytes, so that the window also bounds the number of messages.
const MIN_COST: u64 = 4096;
/// The smallest supported message size, in bytes.
pub(super) const MIN_MESSAGE: usize = 512;

/// How long a full window or an incomplete handshake may last before the peer is probed.
pub(super) const PROBE: Duration = Duration::from_millis(200);

/// The reason why a received message breaks the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BreakReason {
    /// A message is missing, duplicated or out of order.
    Gap,
    /// A packet has invalid length fields.
    Malformed,
}

/// One end of a raw connection.
#[derive(Debug)]
pub(super) struct RawConnection {
    pub(super) raw: RawId,
    pub(super) key: Key,
    pub(super) node: NodeId,
    pub(super) instance: InstanceId,
    /// The peer's count of its reconnects to NATS when the connection was opened. A higher count makes the connection
    /// obsolete.
    pub(super) epoch: u64,
    out: Outgoing,
    /// The next sequence number expected from the peer.
    number: u64,
    assembler: Assembler,
    /// The total cost of the messages received.
    taken: u64,
    /// The value of `taken` that was last reported to the peer.
    reported: u64,
    their_window: u64,
    /// True if the peer has sent a probe that is not yet answered.
    probed: bool,
}

#[derive(Debug, Default)]
struct Outgoing {
    pending: VecDeque<Bytes>,
    bytes: usize,
    /// The lane of the first packet pushed since the buffer was empty. It selects the subject.
    lane: Option<Lane>,
    /// True if a frame was pushed since the buffer was empty, so that the window applies.
    frames: bool,
    /// The sequence number of the next message.
    number: u64,
    /// The total cost of the messages sent.
    sent: u64,
    acknowledged: u64,
    window: u64,
    /// The size up to which `window` may grow.
    max_window: u64,
    /// The cost acknowledged since the window last grew.
    grown: u64,
    /// While the window is full and data is pending: when that began, or when the last probe was sent.
    stalled_since: Option<Time>,
}

impl RawConnection {
    pub(super) fn new(
        raw: RawId,
        key: Key,
        (node, instance): (NodeId, InstanceId),
        epoch: u64,
        max: usize,
    ) -> Self {
        Self {
            raw,
            key,
            node,
            instance,
            epoch,
            out: Outgoing::default(),
            number: 0,
            assembler: Assembler { partial: BytesMut::new(), max },
            taken: 0,
            reported: 0,
            their_window: 1,
            probed: false,
        }
    }

    /// Sets the initial and maximum local send window, and the peer's send window, in bytes.
    pub(super) fn windows(&mut self, ours: u32, max_window: u32, theirs: u32) {
        self.out.window = u64::from(ours);
        self.out.max_window = u64::from(max_window);
        self.their_window = u64::from(theirs).max(1);
    }

    /// Returns the initial window for the next connection after a loss. The same window would probably cause
    /// the same loss.
    pub(super) fn reduced_window(&self) -> u32 {
        u32::try_from((self.out.window / 4).max(MIN_COST)).unwrap_or(u32::MAX)
    }

    /// Returns whether a frame may be pushed: the window is open and less than one `message` is buffered.
    pub(super) fn has_capacity(&self, message: usize) -> bool {
        self.out.bytes < message && !self.out.is_full()
    }

    /// Returns the number of stream bytes that are buffered for sending.
    pub(super) fn pending(&self) -> usize {
        self.out.bytes
    }

    /// Returns whether the buffered bytes include a part of a frame.
    pub(super) fn has_frames(&self) -> bool {
        self.out.frames
    }

    /// Returns the credit with which the peer will confirm the messages sent so far.
    pub(super) fn sent(&self) -> u64 {
        self.out.sent
    }

    /// Appends a packet, with its length fields, to the outgoing stream.
    pub(super) fn push(&mut self, packet: Packet) {
        let out = &mut self.out;
        let mut head = BytesMut::with_capacity(PREFIX + packet.head.len());
        head.put_u32_le(u32::try_from(packet.head.len()).unwrap_or(u32::MAX));
        head.put_u32_le(u32::try_from(packet.body.len()).unwrap_or(u32::MAX));
        head.extend_from_slice(&packet.head);
        out.frames |= packet.lane().is_some();
        out.lane.get_or_insert(packet.lane().unwrap_or(Lane::Control));
        out.bytes += head.len() + packet.body.len();
        out.pending.push_back(head.freeze());
        if !packet.body.is_empty() {
            out.pending.push_back(packet.body);
        }
    }

    /// Takes the next message, with at most `message` bytes of the stream, and returns it with its lane.
    ///
    /// Control messages alone ignore the window, because they are few. With `all`, which flushes a closing
    /// connection, frames ignore it too.
    pub(super) fn next_message(&mut self, message: usize, all: bool) -> Option<(Lane, Bytes)> {
        let out = &mut self.out;
        if out.bytes == 0 || (out.frames && out.is_full() && !all) {
            return None;
        }
        let len = out.bytes.min(message);
        let bytes = encode_data(self.key, out.number, self.taken, len, |to| out.take(len, to));
        self.reported = self.taken;
        out.number += 1;
        out.sent += cost(len);
        let lane = out.lane.unwrap_or(Lane::Control);
        if out.bytes == 0 {
            out.lane = None;
            out.frames = false;
        }
        Some((lane, bytes))
    }

    /// Returns a probe if the window has been full for [`PROBE`] with data pending.
    ///
    /// If a data message was dropped, the probe reveals the gap. If a credit was dropped, the peer repeats
    /// it. Without the probe both ends could wait forever, because all other data waits for the window.
    pub(super) fn probe(&mut self, now: Time) -> Option<Bytes> {
        let out = &mut self.out;
        if out.bytes == 0 || !out.is_full() {
            out.stalled_since = None;
            return None;
        }
        let since = *out.stalled_since.get_or_insert(now);
        if now < since + PROBE {
            return None;
        }
        out.stalled_since = Some(now);
        Some(self.probe_message())
    }

    /// Returns a probe: an empty data message, which makes the peer check for a gap and return credit.
    pub(super) fn probe_message(&mut self) -> Bytes {
        let out = &mut self.out;
        let bytes = encode_data(self.key, out.number, self.taken, 0, |_| {});
        out.number += 1;
        out.sent += cost(0);
        bytes
    }

    /// Returns a credit message if the peer has probed, or a quarter of its window is unreported.
    pub(super) fn credit(&mut self) -> Option<Envelope> {
        let probed = std::mem::take(&mut self.probed);
        if !probed && self.taken - self.reported < (self.their_window / 4).max(1) {
            return None;
        }
        self.reported = self.taken;
        Some(Envelope::Credit { key: self.key, taken: self.taken })
    }

    /// Applies the peer's cumulative credit. Stale and impossible values are ignored.
    pub(super) fn acknowledged(&mut self, taken: u64) {
        let out = &mut self.out;
        if taken <= out.acknowledged || taken > out.sent {
            return;
        }
        out.stalled_since = None;
        out.grown += taken - out.acknowledged;
        out.acknowledged = taken;
        if out.grown >= out.window {
            out.grown = 0;
            let step = (out.window / 4).max(MIN_COST);
            let enlarged = (out.window + step).min(out.max_window);
            out.window = out.window.max(enlarged);
        }
    }

    /// Processes a data message, and appends the packets that it completes to `into`.
    pub(super) fn receive(
        &mut self,
        number: u64,
        segment: Bytes,
        into: &mut Vec<Packet>,
    ) -> Result<(), BreakReason> {
        if number != self.number {
            return Err(BreakReason::Gap);
        }
        self.number += 1;
        self.taken += cost(segment.len());
        self.probed |= segment.is_empty();
        self.assembler.feed(segment, into)
    }
}

/// Returns how much of the flow-control window a message with `len` stream bytes uses.
fn cost(len: usize) -> u64 {
    (len as u64).max(MIN_COST)
}

impl Outgoing {
    fn is_full(&self) -> bool {
        self.sent - self.acknowledged >= self.window
    }

    /// Moves the first `len` buffered bytes to `to`.
    fn take(&mut self, mut len: usize, to: &mut BytesMut) {
        self.bytes -= len;
        while len > 0 {
            let Some(first) = self.pending.front_mut() else { return };
            let part = first.len().min(len);
            to.extend_from_slice(&first[..part]);
            first.advance(part);
            len -= part;
            if first.is_empty() {
                self.pending.pop_front();
            }
        }
    }
}

/// Splits the byte stream into packets. A packet that lies within one message is not copied.
#[derive(Debug)]
struct Assembler {
    partial: BytesMut,
    /// The maximum packet length (head plus body), in bytes.
    max: usize,
}

/// The length fields before a packet, in bytes.
#[derive(Clone, Copy)]
struct Lengths {
    head: usize,
    body: usize,
}

impl Lengths {
    /// Returns the bytes that the packet takes in the stream, including the length fields.
    fn total(self) -> usize {
        PREFIX + self.head + self.body
    }
}

impl Assembler {
    /// Takes the next bytes of the stream, and appends the packets that they complete to `into`.
    fn feed(&mut self, mut segment: Bytes, into: &mut Vec<Packet>) -> Result<(), BreakReason> {
        while !segment.is_empty() {
            if self.partial.is_empty() {
                if let Some(lengths) = self.lengths(&segment)?
                    && segment.len() >= lengths.total()
                {
                    into.push(unpack(segment.split_to(lengths.total()), lengths.head));
                    continue;
                }
                self.partial.extend_from_slice(&segment);
                return Ok(());
            }
            // Complete the length fields first, and then the packet.
            let wanted = self.lengths(&self.partial)?.map_or(PREFIX, Lengths::total);
            let missing = wanted.saturating_sub(self.partial.len());
            self.partial.extend_from_slice(&segment.split_to(missing.min(segment.len())));
            // This also validates length fields that end with the segment.
            if let Some(lengths) = self.lengths(&self.partial)?
                && self.partial.len() == lengths.total()
            {
                let whole = std::mem::take(&mut self.partial).freeze();
                into.push(unpack(whole, lengths.head));
            }
        }
        Ok(())
    }

    /// Parses the length fields at the start of `bytes`. Returns `None` if they are incomplete.
    fn lengths(&self, mut bytes: &[u8]) -> Result<Option<Lengths>, BreakReason> {
        let Ok(head) = bytes.try_get_u32_le() else { return Ok(None) };
        let Ok(body) = bytes.try_get_u32_le() else { return Ok(None) };
        let head = head as usize;
        let body = body as usize;
        // Every packet has at least a kind byte.
        if head == 0 || head.saturating_add(body) > self.max {
            return Err(BreakReason::Malformed);
        }
        Ok(Some(Lengths { head, body }))
    }
}

/// Splits one packet of the stream, which starts with its length fields and has a head of `head` bytes.
fn unpack(mut bytes: Bytes, head: usize) -> Packet {
    bytes.advance(PREFIX);
    Packet { head: bytes.split_to(head), body: bytes }
}

#[cfg(test)]
mod tests;
