//! The read of a log, and its result.
//!
//! Offsets are sparse: a removed message leaves one without a message. So a page gives each message's offset, and says
//! how far it reaches. A reader tells a removed message from a trimmed one by the extent's `floor` alone.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Extent, Headers, Mark};
use crate::types::{VecMap, VecSet};

/// A message without its mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// The first mark of a message that the merge after a network split has appended again.
    pub(crate) former: Option<Mark>,
}

impl Content {
    /// Returns the bytes of the payload and the headers.
    pub(crate) fn bytes(&self) -> usize {
        self.payload.len() + self.headers.bytes()
    }
}

/// Messages with their offsets, in ascending order.
type Messages = [(u64, Content)];

/// The request for a [`Page`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Query {
    /// The first offset to read, or [`Query::END`].
    pub(crate) from: u64,
    /// The most messages to read. A page also ends at [`BATCH_LEN`](super::BATCH_LEN) and at
    /// [`BATCH_BYTES`](super::BATCH_BYTES).
    pub(crate) limit: u64,
    /// The numbers for which the page must know [where that many last messages begin](Page::before_last).
    pub(crate) counts: VecSet<u64>,
}

impl Query {
    /// The `from` of a read that needs no message.
    pub(crate) const END: u64 = u64::MAX;

    pub(crate) fn new(from: u64, limit: u64) -> Self {
        Self { from, limit, counts: VecSet::new() }
    }
}

/// All messages of a log in a range of offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) extent: Extent,
    /// The stamp of the log's last edit, or 0.
    pub(crate) stamp: u64,
    /// The offset before the range. It is at least the extent's `floor`.
    pub(crate) after: u64,
    /// The last offset of the range, which is empty if that is `after`.
    pub(crate) through: u64,
    /// With their offsets, in ascending order.
    pub(crate) messages: Vec<(u64, Content)>,
    /// For each of the query's `counts`, the offset before that many last messages.
    pub(crate) starts: VecMap<u64, u64>,
    /// The [channel epoch](super#terms), or `None` if the log is kept as records.
    pub(crate) channel_epoch: Option<u64>,
}

impl Page {
    /// Returns `true` if the fields agree with each other, which those from a peer need not.
    pub(crate) fn is_sound(&self) -> bool {
        let offsets = std::iter::once(self.after).chain(self.messages.iter().map(|(offset, _)| *offset));
        self.extent.is_sound()
            && offsets.clone().is_sorted_by(|earlier, later| earlier < later)
            && [self.extent.floor, self.after, offsets.last().unwrap_or(0), self.through, self.extent.last]
                .is_sorted()
    }

    /// Returns the offset before the log's last `count` messages. The query must have had that number, unless it is 0.
    pub(crate) fn before_last(&self, count: u64) -> u64 {
        self.starts.get(&count).copied().unwrap_or(self.extent.last)
    }

    /// Returns the mark of the offset of `claimed`, whose epoch is a channel epoch. Returns `None` unless the log has
    /// reached that offset under that epoch.
    #[cfg(feature = "centrifuge")]
    pub(crate) fn locate(&self, claimed: Mark) -> Option<Mark> {
        if self.channel_epoch == Some(claimed.epoch) {
            return (claimed.offset <= self.extent.last).then(|| self.extent.mark_at(claimed.offset));
        }
        // A log in records has the epochs of its segments in their place, and a client may have kept one.
        self.extent.locate(claimed)
    }

    /// Returns the messages up to and including `offset`, and the later ones.
    pub(crate) fn split_after(&self, offset: u64) -> (&Messages, &Messages) {
        self.messages.split_at(self.messages.partition_point(|(at, _)| *at <= offset))
    }

    /// Returns the bytes of all messages.
    pub(crate) fn bytes(&self) -> usize {
        self.messages.iter().map(|(_, content)| content.bytes()).sum()
    }
}
