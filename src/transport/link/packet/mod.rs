//! The packets of the link layer and their wire format.
//!
//! ```text
//! frame:    | 0xf0 | lane: u8 | sequence number: u64 LE | frame head |      + frame body
//! chunk:    | 0xf1 | the same fields; more chunks of the frame follow |     + frame body
//! control:  | kind: u8 | fields (postcard) |                                + empty body
//! hello:    | 0x00 | "MSTR" | link version: u8 | fields (postcard) |        + empty body
//! ```
//!
//! The last chunk of a split frame has kind `0xf0`. A [`Packet`] consists of two byte strings, and the raw connection
//! is responsible for delimiting them. Decoding never panics and never allocates more than the length of the packet.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::Refusal;
use super::chunks::Chunk;
use crate::transport::{Frame, Lane, Terms};
use crate::types::Peer;

/// The version of the link layer. Nodes with different versions refuse each other.
pub(crate) const LINK_VERSION: u8 = 1;

const MAGIC: [u8; 4] = *b"MSTR";
const HELLO: u8 = 0;
const ACK: u8 = 6;
/// The number of variants of `ControlMessage`, whose kinds are the numbers below this one.
const CONTROL_KINDS: u8 = 11;
const FRAME: u8 = 0xf0;
/// The kind of every chunk of a split frame except the last.
const CHUNK: u8 = 0xf1;
/// The length of the kind, lane and sequence number that precede a frame's head.
pub(crate) const FRAME_PREFIX: usize = 10;

/// The token of a `Ping` that directly precedes the `Down` of a shutdown, and asserts that every accepted
/// frame has been written. Other tokens start at 1.
pub(crate) const LEAVING_TOKEN: u64 = 0;

/// The unit of transfer on a raw connection, which must deliver packets whole and in order until it breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// A control message, or the link header followed by the head of a frame.
    pub head: Bytes,
    /// The body of a frame, passed through without copying. Empty for control messages.
    pub body: Bytes,
}

impl Packet {
    /// Returns the combined length of head and body, in bytes.
    pub fn len(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// Returns `true` if both parts are empty. A valid packet is never empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the lane of the frame or chunk in this packet, or `None` for a control message.
    pub fn lane(&self) -> Option<Lane> {
        match self.head.get(..2) {
            Some(&[FRAME | CHUNK, lane]) => Lane::ALL.get(usize::from(lane)).copied(),
            _ => None,
        }
    }

    /// Encodes the packet as one message: `| head length: u32, little-endian | head | body |`.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(4 + self.len());
        bytes.put_u32_le(u32::try_from(self.head.len()).unwrap_or(u32::MAX));
        bytes.extend_from_slice(&self.head);
        bytes.extend_from_slice(&self.body);
        bytes.freeze()
    }

    /// Decodes the output of [`Packet::to_bytes`] without copying. Returns `None` if `bytes` is shorter than
    /// its length prefix requires.
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        if length > rest.len() {
            return None;
        }
        let body_start = 4 + length;
        Some(Self { head: bytes.slice(4..body_start), body: bytes.slice(body_start..) })
    }

    /// Returns the packet's cost against the size limit of a batch or a flow control window: 1, plus 1 per KiB.
    pub(crate) fn weight(&self) -> usize {
        1 + self.len() / 1024
    }

    /// Returns the link header of a frame or chunk, or `None` if the packet has no valid one.
    #[inline]
    pub(super) fn chunk_header(&self) -> Option<ChunkHeader> {
        let &[kind @ (FRAME | CHUNK), lane, number @ ..] = self.head.first_chunk::<FRAME_PREFIX>()? else {
            return None;
        };
        let lane = *Lane::ALL.get(usize::from(lane))?;
        Some(ChunkHeader { lane, number: u64::from_le_bytes(number), more: kind == CHUNK })
    }

    /// Returns the sequence numbers that the packet acknowledges, or `None` if it is not a valid `Ack`.
    #[inline]
    pub(super) fn acknowledgement(&self) -> Option<PerLane> {
        fields(self.head.strip_prefix(&[ACK])?).ok()
    }

    /// Returns `true` for an `Ack`. Acknowledgements are cumulative, so a later one replaces a lost one.
    pub(crate) fn is_acknowledgement(&self) -> bool {
        self.head.first() == Some(&ACK)
    }
}

/// The fields that precede the head of a frame or chunk.
pub(super) struct ChunkHeader {
    pub(super) lane: Lane,
    /// The sequence number within the lane.
    pub(super) number: u64,
    /// True if more chunks of the same frame follow.
    pub(super) more: bool,
}

/// The identity and parameters of the sender, which open the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) terms: Terms,
    pub(crate) peer: Peer,
    /// True if the sender's incarnation can no longer change.
    pub(crate) fixed: bool,
    /// The sender's `max_frame`, in bytes.
    pub(crate) max_frame: u64,
}

/// One sequence number per lane, in the order of [`Lane::ALL`].
pub(crate) type PerLane = [u64; 3];

/// A control message of the link layer. The variant index is the kind on the wire, so never reorder variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ControlMessage {
    /// The first message from each end.
    Hello(Hello),
    /// Leader to follower: selects this connection and requests `Propose`.
    Ask,
    /// Follower to leader: the follower's session, if any, and the last number received on each lane.
    Propose { session: Option<u64>, received: PerLane },
    /// Leader to follower: resumes the proposed session, with the last numbers that the leader received.
    Resume { received: PerLane },
    /// Leader to follower: ends any earlier session and begins this one.
    Fresh { session: u64 },
    /// The sender has reported `peer_up` for this session to its scope.
    Up { session: u64 },
    /// Cumulative acknowledgement. Every complete frame up to these numbers has been delivered to the scope.
    Ack { received: PerLane },
    /// Requests a `Pong`. Carries the last numbers written, so the receiver detects a loss at the end of a
    /// burst.
    Ping { token: u64, sent: PerLane },
    /// The reply to the `Ping` with this token.
    Pong { token: u64 },
    /// Ends the session.
    Down,
    /// Refuses the handshake.
    Refused(Refusal),
}

/// A decoded packet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    Control(ControlMessage),
    Chunk { number: u64, chunk: Chunk },
}

/// The reason why a packet could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PacketError {
    /// The packet is truncated or has invalid fields.
    #[error("malformed packet")]
    Malformed,
    /// The packet is longer than a frame of `max_frame` bytes with its header.
    #[error("packet exceeds `max_frame`")]
    TooLarge,
    #[error("unknown packet kind {0}")]
    UnknownKind(u8),
    /// The packet is a `Hello` of another link version.
    #[error("unsupported link version {0}")]
    OtherVersion(u8),
}

pub(crate) fn encode_control(message: &ControlMessage) -> Packet {
    let mut head = postcard::to_allocvec(message).unwrap_or_default();
    if head.first() == Some(&HELLO) {
        head.splice(1..1, MAGIC.into_iter().chain([LINK_VERSION]));
    }
    Packet { head: head.into(), body: Bytes::new() }
}

/// The longest encoding of an `Ack`.
#[cfg(feature = "tcp-no-provider")]
pub(crate) const MAX_ACK_LEN: usize = 31;

/// Encodes the head of an `Ack` into `buffer`. The bytes equal those of [`encode_control`], which allocates.
#[cfg(feature = "tcp-no-provider")]
#[inline]
pub(crate) fn encode_ack(received: PerLane, buffer: &mut [u8; MAX_ACK_LEN]) -> &[u8] {
    let mut free = buffer.iter_mut();
    let mut push = |byte| {
        if let Some(place) = free.next() {
            *place = byte;
        }
    };
    push(ACK);
    // Postcard writes each number as a varint: seven bits per byte, lowest first.
    for mut number in received {
        while number >= 0x80 {
            push(number as u8 | 0x80);
            number >>= 7;
        }
        push(number as u8);
    }
    let len = MAX_ACK_LEN - free.len();
    buffer.split_at(len).0
}

/// Returns the link header that precedes the head of a frame or chunk.
pub(crate) fn chunk_prefix(number: u64, chunk: &Chunk) -> [u8; FRAME_PREFIX] {
    let kind = if chunk.more { CHUNK } else { FRAME };
    let [a, b, c, d, e, f, g, h] = number.to_le_bytes();
    [kind, chunk.part.lane.index() as u8, a, b, c, d, e, f, g, h]
}

/// Encodes a frame or chunk. The head is allocated from `scratch`, so many packets share one allocation.
pub(crate) fn encode_chunk(number: u64, chunk: &Chunk, scratch: &mut BytesMut) -> Packet {
    let frame = &chunk.part;
    let needed = FRAME_PREFIX + frame.head.len();
    if scratch.capacity() < needed {
        scratch.reserve(needed.max(16 << 10));
    }
    scratch.extend_from_slice(&chunk_prefix(number, chunk));
    scratch.extend_from_slice(&frame.head);
    Packet { head: scratch.split().freeze(), body: frame.body.clone() }
}

/// Decodes a packet. `max_frame` limits the frame's head plus body, in bytes.
pub(crate) fn decode(packet: Packet, max_frame: usize) -> Result<Decoded, PacketError> {
    let Some(&kind) = packet.head.first() else { return Err(PacketError::Malformed) };
    if packet.len() > max_frame.saturating_add(FRAME_PREFIX) {
        return Err(PacketError::TooLarge);
    }
    match kind {
        FRAME | CHUNK => decode_chunk(packet, kind == CHUNK),
        HELLO => decode_hello(&packet.head),
        kind if kind < CONTROL_KINDS => fields(&packet.head).map(Decoded::Control),
        kind => Err(PacketError::UnknownKind(kind)),
    }
}

fn decode_chunk(mut packet: Packet, more: bool) -> Result<Decoded, PacketError> {
    let Some((&[_, lane, number @ ..], _)) = packet.head.split_first_chunk::<FRAME_PREFIX>() else {
        return Err(PacketError::Malformed);
    };
    let Some(&lane) = Lane::ALL.get(usize::from(lane)) else { return Err(PacketError::Malformed) };
    packet.head.advance(FRAME_PREFIX);
    let part = Frame { lane, head: packet.head, body: packet.body };
    Ok(Decoded::Chunk { number: u64::from_le_bytes(number), chunk: Chunk { part, more } })
}

fn decode_hello(head: &[u8]) -> Result<Decoded, PacketError> {
    let rest = head.get(1..).and_then(|rest| rest.strip_prefix(&MAGIC)).ok_or(PacketError::Malformed)?;
    match rest.split_first() {
        Some((&LINK_VERSION, rest)) => {
            fields(rest).map(|hello| Decoded::Control(ControlMessage::Hello(hello)))
        }
        Some((&other, _)) => Err(PacketError::OtherVersion(other)),
        None => Err(PacketError::Malformed),
    }
}

/// Decodes postcard fields that must fill `bytes` exactly.
pub(crate) fn fields<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, PacketError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok(_) | Err(_) => Err(PacketError::Malformed),
    }
}

#[cfg(test)]
mod tests;
