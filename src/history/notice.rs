//! The wire format of a notice. Its variants are encoded by position, so new ones go last.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cache::logs::{Channel, HeaderTable, Headers, Mark, Trailer};
use crate::node::relay::{Audience, NewCast};
use crate::types::Group;

/// Upper bounds on the encoding of a notice without its payloads, and of the length of a payload.
const FIXED_BYTES: usize = 64;
const LENGTH_BYTES: usize = 4;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Notice {
    /// The receiver must read the log, which may have grown: the merge after a network split has moved messages, or an
    /// append has an unknown outcome or is too large for a broadcast.
    Check,
    Batch(Batch),
    /// A message up to this offset has been removed.
    Edited {
        through: u64,
    },
}

/// Committed messages of one epoch, which directly follow `previous`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) previous: Mark,
    pub(super) epoch: u64,
    pub(super) payloads: Vec<Bytes>,
    /// Absent if no message has headers, and the log is kept as records.
    ending: Trailer<(HeaderTable, Trailer<Channel>)>,
}

impl Notice {
    pub(super) fn encode(&self) -> Bytes {
        let capacity = match self {
            Notice::Batch(batch) => FIXED_BYTES + LENGTH_BYTES * batch.payloads.len() + batch.bytes(),
            Notice::Check | Notice::Edited { .. } => FIXED_BYTES,
        };
        // If encoding failed, the body would be empty, which receivers read as `Check`.
        postcard::to_io(self, Vec::with_capacity(capacity)).unwrap_or_default().into()
    }

    /// Decodes a notice. An unknown one counts as `Check`, which is always safe.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        postcard::from_bytes(bytes).unwrap_or(Notice::Check)
    }
}

impl Batch {
    pub(super) fn new(previous: Mark, epoch: u64, channel: Option<Channel>) -> Self {
        let ending = Trailer(channel.map(|channel| (HeaderTable::default(), Trailer(Some(channel)))));
        Self { previous, epoch, payloads: Vec::new(), ending }
    }

    pub(super) fn channel(&self) -> Option<Channel> {
        self.ending.0.as_ref()?.1.0
    }

    pub(super) fn push(&mut self, payload: Bytes, headers: &Headers) {
        if !headers.is_empty() {
            self.ending.0.get_or_insert_default().0.insert(self.payloads.len(), headers);
        }
        self.payloads.push(payload);
    }

    /// Returns the bytes of all payloads and headers.
    pub(super) fn bytes(&self) -> usize {
        self.payloads.iter().map(Bytes::len).sum::<usize>()
            + self.ending.0.as_ref().map_or(0, |(headers, _)| headers.bytes())
    }

    /// Returns the messages in their order.
    pub(super) fn into_messages(self) -> impl Iterator<Item = (Bytes, Headers)> {
        let (headers, _) = self.ending.0.unwrap_or_default();
        self.payloads.into_iter().enumerate().map(move |(index, payload)| (payload, headers.get(index)))
    }

    /// Returns the mark after the first `count` messages.
    pub(super) fn mark_after(&self, count: usize) -> Mark {
        match count {
            0 => self.previous,
            _ => Mark { epoch: self.epoch, offset: self.previous.offset.saturating_add(count as u64) },
        }
    }

    pub(super) fn end(&self) -> Mark {
        self.mark_after(self.payloads.len())
    }
}

/// Builds the broadcast of the encoded notice `body` to the members of `group`.
pub(super) fn broadcast(group: &Group, body: &Bytes) -> NewCast {
    NewCast {
        group: group.clone(),
        body: body.clone(),
        except: None,
        headers: Vec::new(),
        at_most_once: false,
        audience: Audience::Group,
        ticket: None,
    }
}
