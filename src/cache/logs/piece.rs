//! The form in which a replica sends its logs to another, as a snapshot or as the offer of a merge.
//!
//! Variants and fields are encoded by position.

use serde::{Deserialize, Serialize};

use super::operation::{ITEM_BYTES, Key, Message, Opening, Receipt};
use super::past::Past;
use super::{Extent, Time};
use crate::types::Group;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Piece {
    Opening(Opening),
    /// It precedes the log's runs.
    Head(Group, Box<Head>),
    Run(Group, Run),
    Keys(Vec<Key>),
}

/// A log without its messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) id: u64,
    /// The sequence number of the last write to the log.
    pub(crate) seq: u64,
    pub(crate) time: Time,
    pub(crate) extent: Extent,
    pub(crate) receipts: Vec<Receipt>,
    pub(crate) past: Past,
    pub(crate) is_used: bool,
}

/// All messages of a log in a range of offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// The offset before the range.
    pub(crate) after: u64,
    /// The last offset of the range.
    pub(crate) through: u64,
    /// In ascending order.
    pub(crate) messages: Vec<Message>,
}

impl Run {
    pub(super) fn is_sound(&self) -> bool {
        let offsets = std::iter::once(self.after).chain(self.messages.iter().map(|message| message.offset));
        offsets.clone().is_sorted_by(|earlier, later| earlier < later) && offsets.last() <= Some(self.through)
    }
}

impl Piece {
    /// Returns an upper bound of the size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        ITEM_BYTES
            + match self {
                Self::Opening(opening) => opening.epoch.primary.node.as_bytes().len(),
                Self::Head(log, head) => {
                    let marks = head.extent.segments.len() + head.past.absorbed().len();
                    let receipts: usize = head.receipts.iter().map(Receipt::heap_bytes).sum();
                    log.as_bytes().len() + (2 + marks + head.past.traces().count()) * ITEM_BYTES + receipts
                }
                Self::Run(log, run) => {
                    let len = |message: &Message| ITEM_BYTES + message.content.bytes();
                    log.as_bytes().len() + run.messages.iter().map(len).sum::<usize>()
                }
                Self::Keys(keys) => keys.len() * ITEM_BYTES,
            }
    }

    /// Moves all times to a clock that is at least `offset_us` microseconds ahead of this node's.
    pub(crate) fn translate(&mut self, offset_us: i64) {
        match self {
            Self::Opening(_) => {}
            Self::Head(_, head) => {
                head.time.translate(offset_us);
                head.receipts.iter_mut().for_each(|receipt| receipt.deadline.translate(offset_us));
                head.past.translate(offset_us);
            }
            Self::Run(_, run) => run.messages.iter_mut().for_each(|message| message.translate(offset_us)),
            Self::Keys(keys) => keys.iter_mut().for_each(|key| key.deadline.translate(offset_us)),
        }
    }
}
