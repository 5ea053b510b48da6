//! Length-prefixed framing of the byte stream after the handshake, and write coalescing.
//!
//! ```text
//!   | len: u32, little-endian | kind: u8 | ...          len includes the kind, not itself
//!   kind 0: | head length: u32, little-endian | head | body     a link-layer packet
//!   kind 1: | bytes                                             a discovery message
//! ```
//!
//! Records of an unknown kind are skipped and counted, so a later release can add kinds. A record's length is
//! checked against the limit of its kind before the record is buffered. Decoding does not copy.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::transport::Frame;
use crate::transport::link::Packet;
use crate::transport::link::chunks::Chunk;
use crate::transport::link::packet::{FRAME_PREFIX, chunk_prefix};

const LENGTH: usize = 4;
const PACKET: u8 = 0;
const MESSAGE: u8 = 1;
/// Size of a packet record's kind and head length.
const PACKET_PREFIX: usize = 5;
/// Maximum length of a record other than a packet, including its kind byte.
pub(super) const MAX_MESSAGE: usize = 64 << 10;
/// Parts below this size are copied into a block, which is cheaper than a separate `IoSlice`.
const COPY_BELOW: usize = 4 << 10;
/// Size of the blocks that small parts are copied into.
const BLOCK: usize = 32 << 10;
/// Maximum number of slices per vectored write.
const MAX_SLICES: usize = 64;
/// Upper bound on the bytes that the link layer adds to a frame.
const LINK_PREFIX: usize = 64;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Record {
    Packet(Packet),
    Message(Bytes),
    /// A record of a kind that this release does not know.
    Unknown,
}

/// A record is invalid or exceeds its size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a record is malformed or too long")]
pub(super) struct Malformed;

/// Splits all complete records off the front of `buffer`, without copying.
///
/// `max_frame` is the maximum size of a frame's head and body together, in bytes.
pub(super) fn split_whole(buffer: &mut BytesMut, max_frame: usize) -> Result<Bytes, Malformed> {
    let mut end = 0;
    while let Some((length, rest)) = buffer.get(end..).and_then(|rest| rest.split_first_chunk::<LENGTH>()) {
        let length = u32::from_le_bytes(*length) as usize;
        if length == 0 {
            return Err(Malformed);
        }
        let Some(&kind) = rest.first() else { break };
        let longest = match kind {
            PACKET => max_frame.saturating_add(PACKET_PREFIX + LINK_PREFIX),
            _ => MAX_MESSAGE,
        };
        if length > longest {
            return Err(Malformed);
        }
        if rest.len() < length {
            break;
        }
        end += LENGTH + length;
    }
    Ok(buffer.split_to(end).freeze())
}

/// Removes the next record from the output of [`split_whole`]. Returns `None` after the last one.
#[inline]
pub(super) fn decode(whole: &mut Bytes) -> Result<Option<Record>, Malformed> {
    let Some((length, rest)) = whole.split_first_chunk::<LENGTH>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    let kind = match rest.first() {
        Some(kind) if length <= rest.len() && length > 0 => *kind,
        _ => return Err(Malformed),
    };
    if kind != PACKET {
        whole.advance(LENGTH + 1);
        let message = whole.split_to(length - 1);
        return Ok(Some(if kind == MESSAGE { Record::Message(message) } else { Record::Unknown }));
    }
    let head = match rest.split_first_chunk::<PACKET_PREFIX>() {
        Some((&[_, a, b, c, d], _)) if length >= PACKET_PREFIX => u32::from_le_bytes([a, b, c, d]) as usize,
        _ => return Err(Malformed),
    };
    if head > length - PACKET_PREFIX {
        return Err(Malformed);
    }
    whole.advance(LENGTH + PACKET_PREFIX);
    let body = length - PACKET_PREFIX - head;
    let head = whole.split_to(head);
    let packet = Packet { head, body: if body == 0 { Bytes::new() } else { whole.split_to(body) } };
    Ok(Some(Record::Packet(packet)))
}

/// Returns how many more bytes the next record needs, or the size of the length prefix if that is incomplete.
pub(super) fn missing(buffer: &BytesMut) -> usize {
    match buffer.split_first_chunk::<LENGTH>() {
        Some((length, rest)) => (u32::from_le_bytes(*length) as usize).saturating_sub(rest.len()),
        None => LENGTH,
    }
}

/// Returns a packet record's prefix. The builder limits frames to less than 4 GiB, so the lengths fit.
#[inline]
fn packet_prefix(head: usize, body: usize) -> Option<[u8; LENGTH + PACKET_PREFIX]> {
    let [a, b, c, d] = u32::try_from(PACKET_PREFIX + head + body).ok()?.to_le_bytes();
    let [e, f, g, h] = u32::try_from(head).ok()?.to_le_bytes();
    Some([a, b, c, d, PACKET, e, f, g, h])
}

/// Encoded records that are waiting for a vectored write. Small parts are copied into `tail`; large ones are
/// referenced.
#[derive(Debug, Default)]
pub(super) struct Batch {
    parts: VecDeque<Bytes>,
    tail: BytesMut,
}

impl Batch {
    /// Appends the record of a link-layer packet.
    pub(super) fn packet(&mut self, packet: Packet) {
        if let Some(prefix) = packet_prefix(packet.head.len(), packet.body.len()) {
            self.reserve(prefix.len());
            self.tail.extend_from_slice(&prefix);
            self.part(&packet.head);
            self.part(&packet.body);
        }
    }

    /// Appends a packet with a short head and no body, such as an acknowledgement, without allocating a `Packet`.
    pub(super) fn control(&mut self, head: &[u8]) {
        if let Some(prefix) = packet_prefix(head.len(), 0) {
            self.reserve(prefix.len() + head.len());
            self.tail.extend_from_slice(&prefix);
            self.tail.extend_from_slice(head);
        }
    }

    /// Appends a chunk (a frame, or a part of a long one) with its sequence number. The bytes are the same as for its
    /// encoded [`Packet`], which is not built.
    pub(super) fn chunk(&mut self, number: u64, chunk: &Chunk) {
        let Frame { head, body, .. } = &chunk.part;
        if let Some(prefix) = packet_prefix(FRAME_PREFIX + head.len(), body.len()) {
            self.reserve(prefix.len() + FRAME_PREFIX);
            self.tail.extend_from_slice(&prefix);
            self.tail.extend_from_slice(&chunk_prefix(number, chunk));
            self.part(head);
            self.part(body);
        }
    }

    /// Appends a discovery message, or drops it if it exceeds [`MAX_MESSAGE`].
    pub(super) fn message(&mut self, message: Bytes) {
        let Ok(length) = u32::try_from(message.len() + 1) else { return };
        if length as usize > MAX_MESSAGE {
            return;
        }
        self.reserve(LENGTH + 1);
        self.tail.put_u32_le(length);
        self.tail.put_u8(MESSAGE);
        self.part(&message);
    }

    /// Makes space in `tail` for `bytes` more bytes.
    fn reserve(&mut self, bytes: usize) {
        if self.tail.capacity() - self.tail.len() < bytes {
            // start a new block, because growing this one would copy its contents
            self.seal();
            self.tail.reserve(bytes.max(BLOCK));
        }
    }

    /// Appends `part`: by copying it if it is small, and otherwise by reference.
    #[inline]
    fn part(&mut self, part: &Bytes) {
        if part.is_empty() {
            return;
        }
        if part.len() < COPY_BELOW {
            self.reserve(part.len());
            self.tail.extend_from_slice(part);
            return;
        }
        self.seal();
        self.parts.push_back(part.clone());
    }

    /// Moves the contents of `tail` to the end of `parts`, so that whatever is appended next follows them.
    fn seal(&mut self) {
        if !self.tail.is_empty() {
            self.parts.push_back(self.tail.split().freeze());
        }
    }

    /// Returns the whole batch if it is a single slice. Report the bytes written with [`Batch::written`].
    pub(super) fn contiguous(&self) -> Option<&[u8]> {
        if self.parts.is_empty() { Some(&self.tail) } else { None }
    }

    /// Collects the slices for the next write. Report the bytes written with [`Batch::written`], and repeat
    /// until the batch is empty.
    pub(super) fn slices<'a>(&'a mut self, slices: &mut Vec<IoSlice<'a>>) {
        self.seal();
        slices.extend(self.parts.iter().take(MAX_SLICES).map(|part| IoSlice::new(part)));
    }

    /// Removes the first `bytes` bytes, which the socket has accepted.
    pub(super) fn written(&mut self, mut bytes: usize) {
        while let Some(first) = self.parts.front_mut() {
            if bytes < first.len() {
                first.advance(bytes);
                return;
            }
            bytes -= first.len();
            self.parts.pop_front();
        }
        if bytes >= self.tail.len() { self.tail.clear() } else { self.tail.advance(bytes) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.tail.is_empty()
    }
}

#[cfg(test)]
mod tests;
