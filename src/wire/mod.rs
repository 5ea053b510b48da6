//! The envelope of every frame's head: a three-byte prefix, then the message in postcard.
//!
//! ```text
//! | major: u8 | minor: u8 | family: u8 | message, in postcard: its kind (one byte), its fields |
//! ```
//!
//! The link handshake has already compared the major version (`Terms::protocol`); each frame repeats it so that it
//! can be decoded alone. A payload is never in the head: it is the frame's body and is passed on without a copy.
//!
//! # Extending the protocol
//! The version stays 1.0, and existing messages are never extended or reordered. A new message gets a new kind
//! and is sent only to peers that have announced its capability (see `capabilities.rs`).
//!
//! # Untrusted input
//! Decoding never panics and allocates at most a small multiple of the head's length: each length field is checked
//! against the remaining bytes first.
//!
//! # What 0.2.0 and this release do with unknown input
//!
//! | a newer peer sends | the node |
//! |---|---|
//! | a higher minor version in the envelope | drops every frame, so the peer never joins |
//! | a new kind or an extra field on the data lane | acknowledges the frame, drops it, and gives its members a gap |
//! | an unknown cache message | drops the rest of that message's group |
//! | an extra entry in the compared cache options | reports `ConfigMismatch` |
//! | an extra field in the link's `Hello` | closes the connection |
//! | an unknown kind or family on the control or bulk lane | counts and ignores it (safe) |
//! | a request to an unknown call service | declines it as unknown (safe) |
//!
//! Enum variants are encoded by position, including those of `CacheError`. A router that forwards a new message must
//! check the capability too.
//!
//! Once a cache uses a new replicated feature, it must keep the nodes that lack it out with a clear error, so that they
//! never misread data.

pub(crate) mod calls;
pub(crate) mod capabilities;
mod data;
pub(crate) mod limits;
mod progress;

use std::borrow::Borrow;
use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use self::calls::CallMessage;
use crate::node::Outbound;
use crate::node::message::{Cast, DataMessage, Message, SelectiveProgress};
use crate::transport::{Frame, Lane};

/// The major protocol version. Nodes with different major versions refuse to link.
pub(crate) const MAJOR: u8 = 1;
/// The minor version. Never raise it: a peer drops every frame with a higher one.
pub(crate) const MINOR: u8 = 0;

const FAMILY_CONTROL: u8 = 0;
const FAMILY_DATA: u8 = 1;
const FAMILY_CALL: u8 = 2;
const FAMILY_CACHE: u8 = 3;
/// The messages of [`FAMILY_DATA`], from a sender that allows a late acknowledgement.
const FAMILY_UNHURRIED_DATA: u8 = 4;
// The number of message kinds in each family.
const CONTROL_KINDS: u8 = 17;
const DATA_KINDS: u8 = 2;
const CALL_KINDS: u8 = 4;
const CACHE_KINDS: u8 = 2;
/// The length of the envelope before the message, in bytes.
const PREFIX: usize = 3;

/// The decoded head of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Incoming {
    /// A routing protocol message, sent on the control or bulk lane.
    Control(Message),
    /// Selective acknowledgements, sent on the control lane.
    Selective(SelectiveProgress),
    /// A broadcast, sent on the data lane. The frame's body is the payload.
    Data(DataMessage),
    /// Part of a call, sent on the control or bulk lane. The frame's body is the request or response.
    Call(CallMessage),
    /// Cache traffic, sent on the control or bulk lane. The frame's body holds the messages.
    Cache(CacheHead),
}

/// The head of a cache frame. It identifies the cache by name, because nodes open caches in different orders.
///
/// A node built without the `cache` feature still decodes this head and replies `NotOpen`. Without that
/// reply, its peers could not tell whether it holds data that they lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CacheHead<Name = String> {
    /// The body holds messages for the named cache.
    Messages { cache: Name },
    /// The sender has not opened the named cache. The receiver never replies to this.
    NotOpen { cache: Name },
}

/// The reason why a frame could not be decoded. The driver counts the frame and drops it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("truncated frame")]
    Truncated,
    #[error("unsupported protocol version {0}; this node uses version {MAJOR}")]
    OtherMajor(u8),
    #[error("unsupported protocol version {MAJOR}.{0}; this node supports up to {MAJOR}.{MINOR}")]
    NewerMinor(u8),
    /// The family or the kind does not exist in this version.
    #[error("unknown frame kind {family}.{kind}")]
    UnknownKind { family: u8, kind: u8 },
    /// Broadcasts must use the data lane, and no other family may use it.
    #[error("frame of family {family} is not allowed on the {lane:?} lane")]
    WrongLane { family: u8, lane: Lane },
    /// A field is invalid, bytes follow the message, or a batch does not match the body's length.
    #[error("malformed frame")]
    Malformed,
    /// Part of a cache frame was skipped.
    #[cfg(feature = "cache")]
    #[error("unknown or malformed cache message")]
    UnknownCacheMessage,
}

/// Encodes the head of a routing protocol frame.
///
/// This and the other encoders return `None` if serialization fails, which no existing message causes.
pub(crate) fn encode_control(message: &Message) -> Option<Bytes> {
    encode(FAMILY_CONTROL, |mut head| {
        if let Message::Progress(acks) = message
            && progress::write(acks, &mut head).is_some()
        {
            return Some(head);
        }
        // The hand-written codec may have appended some bytes before it gave up.
        head.truncate(PREFIX);
        postcard::to_extend(message, head).ok()
    })
}

/// Encodes the head of a routing protocol frame.
pub(crate) fn encode_outbound(message: &Outbound) -> Option<Bytes> {
    match message {
        Outbound::Message(message) => encode_control(message),
        Outbound::Selective(progress) => encode(FAMILY_CONTROL, |head| {
            postcard::to_extend(&(SelectiveProgress::KIND, progress), head).ok()
        }),
    }
}

/// Encodes the head of a broadcast frame.
pub(crate) fn encode_data(message: &DataMessage<impl Borrow<Cast>>) -> Option<Bytes> {
    encode_data_as(FAMILY_DATA, message)
}

/// Encodes the head of a broadcast frame that [allows a late acknowledgement](allows_late_ack).
pub(crate) fn encode_unhurried_data(message: &DataMessage<impl Borrow<Cast>>) -> Option<Bytes> {
    encode_data_as(FAMILY_UNHURRIED_DATA, message)
}

fn encode_data_as(family: u8, message: &DataMessage<impl Borrow<Cast>>) -> Option<Bytes> {
    encode(family, |mut head| {
        data::write(message, &mut head);
        Some(head)
    })
}

/// Encodes the head of a call frame.
pub(crate) fn encode_call(message: &CallMessage) -> Option<Bytes> {
    encode(FAMILY_CALL, |head| postcard::to_extend(message, head).ok())
}

/// Encodes the head of a cache frame.
pub(crate) fn encode_cache(message: &CacheHead) -> Option<Bytes> {
    encode(FAMILY_CACHE, |head| postcard::to_extend(message, head).ok())
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// Per-thread buffers for encoding heads. Short heads are slices of a shared block. Otherwise each would need
/// one allocation, and another when the link clones it for retransmission, which together would be most of a
/// broadcast's allocations.
#[derive(Default)]
struct Scratch {
    head: Vec<u8>,
    block: BytesMut,
}

/// The size of a shared block. It is small because one retained head keeps its whole block alive.
const BLOCK_BYTES: usize = 4 << 10;
/// Heads longer than this many bytes get their own allocation.
const MAX_SHARED_LEN: usize = 512;

/// Builds a head: the prefix for `family`, followed by the message that `write` appends.
fn encode(family: u8, write: impl Fn(Vec<u8>) -> Option<Vec<u8>>) -> Option<Bytes> {
    let assemble = |scratch: &mut Scratch| {
        let Scratch { head: buffer, block } = scratch;
        let mut head = std::mem::take(buffer);
        head.extend_from_slice(&[MAJOR, MINOR, family]);
        let mut head = write(head)?;
        if head.len() > MAX_SHARED_LEN {
            return Some(Bytes::from(head));
        }
        if block.capacity() < head.len() {
            *block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        block.extend_from_slice(&head);
        head.clear();
        *buffer = head;
        Some(block.split().freeze())
    };
    let shared = SCRATCH.try_with(|cell| {
        let mut scratch = cell.try_borrow_mut().ok()?;
        Some(assemble(&mut scratch))
    });
    // Fall back to temporary buffers if the thread-local is borrowed or was destroyed at thread exit.
    shared.ok().flatten().unwrap_or_else(|| assemble(&mut Scratch::default()))
}

/// Returns `true` for a chunk of a peer's group table, the only routing message on the bulk lane. The receiver uses
/// this to queue such a frame without decoding it.
pub(crate) fn is_groups(frame: &Frame) -> bool {
    frame.lane == Lane::Bulk && frame.head.get(PREFIX - 1) == Some(&FAMILY_CONTROL)
}

/// Returns `true` for a broadcast frame whose acknowledgement may wait for another frame to its sender.
pub(crate) fn allows_late_ack(frame: &Frame) -> bool {
    frame.head.get(PREFIX - 1) == Some(&FAMILY_UNHURRIED_DATA)
}

/// Returns `true` for a frame of a cache, on a lane that caches use.
pub(crate) fn is_cache(frame: &Frame) -> bool {
    frame.lane != Lane::Data && frame.head.get(PREFIX - 1) == Some(&FAMILY_CACHE)
}

/// Like [`decode`], for a frame that [`is_cache`]. Borrows the cache's name from the frame instead of allocating it.
pub(crate) fn decode_cache(frame: &Frame) -> Result<CacheHead<&str>, WireError> {
    fields(open(frame)?.message)
}

/// Decodes a frame's head, after checking its version, kind and lane.
pub(crate) fn decode(frame: &Frame) -> Result<Incoming, WireError> {
    let Opened { family, kind, message } = open(frame)?;
    match family {
        FAMILY_DATA => decode_data(frame).map(Incoming::Data),
        FAMILY_CALL => fields(message).map(Incoming::Call),
        FAMILY_CACHE => fields(message).map(Incoming::Cache),
        _ if kind == SelectiveProgress::KIND => {
            let (_kind, acks): (u8, SelectiveProgress) = fields(message)?;
            Ok(Incoming::Selective(acks))
        }
        _ => match progress::read(message) {
            Some(progress) => Ok(Incoming::Control(Message::Progress(progress))),
            None => fields(message).map(Incoming::Control),
        },
    }
}

/// Like [`decode`], for a frame of the data lane. Also checks that the payload lengths of a batch match the frame's
/// body.
#[inline(always)]
pub(crate) fn decode_data(frame: &Frame) -> Result<DataMessage, WireError> {
    let message = data::read(open(frame)?.message)?;
    let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = &message;
    if cast.fits(frame.body.len()) { Ok(message) } else { Err(WireError::Malformed) }
}

/// A frame's head, after its envelope has been checked.
struct Opened<'a> {
    family: u8,
    kind: u8,
    /// The encoded message, which starts with `kind`.
    message: &'a [u8],
}

/// Checks a frame's version, kind and lane, and separates the envelope from the message.
#[inline]
fn open(frame: &Frame) -> Result<Opened<'_>, WireError> {
    let head: &[u8] = &frame.head;
    let Some((&[major, minor, family], message)) = head.split_first_chunk::<PREFIX>() else {
        return Err(WireError::Truncated);
    };
    if major != MAJOR {
        return Err(WireError::OtherMajor(major));
    }
    if minor > MINOR {
        return Err(WireError::NewerMinor(minor));
    }
    let Some(&kind) = message.first() else { return Err(WireError::Truncated) };
    let family = if family == FAMILY_UNHURRIED_DATA { FAMILY_DATA } else { family };
    let known_kinds = match family {
        FAMILY_CONTROL => CONTROL_KINDS,
        FAMILY_DATA => DATA_KINDS,
        FAMILY_CALL => CALL_KINDS,
        FAMILY_CACHE => CACHE_KINDS,
        _ => return Err(WireError::UnknownKind { family, kind }),
    };
    if kind >= known_kinds {
        return Err(WireError::UnknownKind { family, kind });
    }
    if (family == FAMILY_DATA) != (frame.lane == Lane::Data) {
        return Err(WireError::WrongLane { family, lane: frame.lane });
    }
    Ok(Opened { family, kind, message })
}

/// Decodes a whole message with postcard. Trailing bytes are an error.
fn fields<'a, T: Deserialize<'a>>(message: &'a [u8]) -> Result<T, WireError> {
    match postcard::take_from_bytes(message) {
        Ok((message, [])) => Ok(message),
        Ok(_) => Err(WireError::Malformed),
        Err(postcard::Error::DeserializeUnexpectedEnd) => Err(WireError::Truncated),
        Err(_) => Err(WireError::Malformed),
    }
}

#[cfg(test)]
mod tests;
