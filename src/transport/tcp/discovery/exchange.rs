//! The wire format of discovery messages. They share a connection with the link layer's frames, but unlike those are
//! neither acknowledged nor retransmitted.
//!
//! ```text
//! | version: u8 | kind: u8 | fields, in postcard |
//! ```
//!
//! Kind 0 is a [`Notice`], and kind 1 is gossip. Other versions and kinds are ignored and counted, so a later
//! release can add them. Decoding never panics, and allocates at most a small multiple of the message's
//! length.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Address;
use crate::types::NodeId;

const VERSION: u8 = 1;
const NOTICE: u8 = 0;
const GOSSIP: u8 = 1;

/// Maximum size of a message. Longer ones are dropped and counted.
pub(crate) const MAX_MESSAGE_LEN: usize = 64 * 1024;
/// Maximum number of entries in a notice. With names of up to 255 bytes and addresses of about 20, a full
/// notice fits in [`MAX_MESSAGE_LEN`].
pub(super) const MAX_NOTICE_ENTRIES: usize = 200;
/// The number of entries that fit if the addresses are text, of up to 270 bytes.
pub(super) const MAX_TEXT_ENTRIES: usize = 100;

/// An update of the sender's list of linked peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notice {
    /// If true, this notice replaces the sender's earlier reports.
    pub(super) first: bool,
    /// Linked nodes, with their advertised addresses.
    pub(super) linked: Vec<(NodeId, Address)>,
    /// Nodes that are no longer linked.
    pub(super) gone: Vec<NodeId>,
}

/// A decoded discovery message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message<'a> {
    Notice(Notice),
    Gossip(&'a [u8]),
}

/// The reason why a message was ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ignored {
    /// This release does not know the version or the kind.
    Unknown,
    /// The message is invalid or exceeds a size limit.
    Malformed,
    /// Accepting the message would exceed the limit on known nodes.
    #[cfg_attr(
        not(feature = "gossip-no-provider"),
        allow(dead_code, reason = "only gossip messages are rejected as a whole")
    )]
    Overflow,
}

impl Notice {
    /// Encodes the notice. This does not fail in practice; the caller enforces [`MAX_NOTICE_ENTRIES`].
    pub(super) fn encode(&self) -> Option<Bytes> {
        postcard::to_extend(self, vec![VERSION, NOTICE]).ok().map(Bytes::from)
    }
}

/// Wraps a gossip payload in a discovery message.
pub(super) fn gossip(data: &[u8]) -> Bytes {
    [&[VERSION, GOSSIP], data].concat().into()
}

pub(super) fn decode(message: &[u8]) -> Result<Message<'_>, Ignored> {
    if message.len() > MAX_MESSAGE_LEN {
        return Err(Ignored::Malformed);
    }
    let Some((&[version, kind], fields)) = message.split_first_chunk::<2>() else {
        return Err(Ignored::Malformed);
    };
    match (version, kind) {
        (VERSION, NOTICE) => match postcard::take_from_bytes::<Notice>(fields) {
            Ok((notice, [])) if notice.linked.len() + notice.gone.len() <= MAX_NOTICE_ENTRIES => {
                Ok(Message::Notice(notice))
            }
            Ok(_) | Err(_) => Err(Ignored::Malformed),
        },
        (VERSION, GOSSIP) => Ok(Message::Gossip(fields)),
        _ => Err(Ignored::Unknown),
    }
}
