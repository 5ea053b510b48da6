//! The changes to a partition's logs.
//!
//! The primary plans an operation, and every replica applies it. So each states an effect, never a condition. Variants
//! and fields are encoded by position.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::past::{Clearing, Trace};
use super::{Content, Mark, MessageId, Segment, Skip, Time};
use crate::cache::version::Epoch;
use crate::types::{Group, VecMap};

/// The estimated size of a message, a key, a trace or a like item, apart from any name or content.
pub(super) const ITEM_BYTES: usize = 40;
/// The memory of a decoded message, apart from its content.
pub(super) const MESSAGE_BYTES: usize = size_of::<Message>();

/// A message with all that a replica stores of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    pub(crate) offset: u64,
    /// When it was first published.
    pub(crate) time: Time,
    pub(crate) id: MessageId,
    /// Until when `id` is among the partition's keys, if it is.
    pub(crate) key_deadline: Option<Time>,
    pub(crate) content: Content,
}

/// An ID under which no message is appended again: that of an idempotency key, or of an append that was repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) id: MessageId,
    /// Where its message was appended.
    pub(crate) mark: Mark,
    pub(crate) deadline: Time,
}

/// The result of a writer's last append, from which the primary answers a retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) writer: u64,
    pub(crate) number: u64,
    pub(crate) deadline: Time,
    /// The end of the log after the append.
    pub(crate) end: Mark,
    /// By the message's index. Few appends skip any.
    pub(crate) skipped: Option<Box<VecMap<usize, Skip>>>,
}

/// The start of a primary's work on the logs, in one epoch of the partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Opening {
    pub(crate) epoch: Epoch,
    /// A random number, from which the primary derives the IDs of new logs and the epochs of its segments.
    pub(crate) seed: u64,
    /// A random number, which stays for as long as no other side of a split can have it too.
    pub(crate) generation: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    Open(Opening),
    /// Adds an empty log.
    Create {
        log: Group,
        id: u64,
        time: Time,
    },
    Append(Addition),
    Remove(Removal),
    Clear(Restart),
    /// Expires or evicts from several logs.
    Trim(Vec<(Group, Trim)>),
    /// Adopts keys in a merge.
    Keys(Vec<Key>),
    /// Marks some logs as followed, which spares each once when an eviction would drop it.
    Use(Vec<Group>),
}

/// Extends a log up to the offset `last`, and then raises its floor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Addition {
    pub(super) log: Group,
    /// Those that begin among the new offsets. One that begins at 0 replaces the segment of a new log.
    pub(super) segments: Vec<Segment>,
    pub(super) messages: Vec<Message>,
    /// The log's last offset afterwards, and its epoch, in which the keys of `messages` get their marks.
    pub(super) end: Mark,
    pub(super) floor: u64,
    pub(super) receipt: Option<Receipt>,
    /// The marks of another log up to which a merge has come.
    pub(super) absorbed: Vec<Mark>,
}

/// Deletes messages, and adds traces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(super) log: Group,
    pub(super) offsets: Vec<u64>,
    pub(super) traces: Vec<Trace>,
    /// `None` if no trace is that of a removal.
    pub(super) stamp: Option<u64>,
    pub(super) time: Time,
}

/// Drops a log's messages, and restarts its offsets under a new ID. The receipts and the keys stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restart {
    pub(super) log: Group,
    pub(super) id: u64,
    /// The epoch of the new segment.
    pub(super) epoch: u64,
    pub(super) clearing: Clearing,
    /// The messages that move to the new segment, because the clear was on another side of a split and before them.
    pub(super) kept: Vec<RangeInclusive<u64>>,
}

/// The part of an [`Operation::Trim`] for one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Trim {
    /// Raises the floor to this offset.
    Floor(u64),
    /// Drops the log.
    Drop,
    /// Renews the log's time, which postpones the drop of an empty log.
    Renew(Time),
}

impl Message {
    pub(super) fn size(&self) -> usize {
        MESSAGE_BYTES + self.content.bytes()
    }

    pub(super) fn translate(&mut self, offset_us: i64) {
        self.time.translate(offset_us);
        if let Some(deadline) = &mut self.key_deadline {
            deadline.translate(offset_us);
        }
    }
}

impl Receipt {
    pub(super) fn heap_bytes(&self) -> usize {
        let of_map = |map: &VecMap<usize, Skip>| size_of_val(map) + map.len() * size_of::<(usize, Skip)>();
        size_of::<Self>() + self.skipped.as_deref().map_or(0, of_map)
    }
}

impl Addition {
    /// Returns the keys of the messages.
    pub(super) fn keys(&self) -> impl Iterator<Item = Key> {
        self.messages.iter().filter_map(|message| {
            let mark = Mark { offset: message.offset, ..self.end };
            Some(Key { id: message.id, mark, deadline: message.key_deadline? })
        })
    }
}

impl Operation {
    /// Estimates the memory in bytes, which exceeds the size on the wire.
    pub(crate) fn size(&self) -> usize {
        let named = |log: &Group, items: usize| log.as_bytes().len() + items * ITEM_BYTES;
        size_of::<Self>()
            + match self {
                Self::Open(_) => 0,
                Self::Create { log, .. } => named(log, 0),
                Self::Append(Addition { log, segments, messages, absorbed, .. }) => {
                    named(log, segments.len() + absorbed.len())
                        + messages.iter().map(Message::size).sum::<usize>()
                }
                Self::Remove(removal) => named(&removal.log, removal.offsets.len() + removal.traces.len()),
                Self::Clear(restart) => named(&restart.log, restart.kept.len()),
                Self::Trim(trims) => trims.iter().map(|(log, _)| named(log, 1)).sum(),
                Self::Keys(keys) => keys.len() * ITEM_BYTES,
                Self::Use(logs) => logs.iter().map(|log| named(log, 1)).sum(),
            }
    }

    /// Returns the log whose end or stamp the operation changes, if there is one.
    pub(crate) fn changed_log(&self) -> Option<&Group> {
        match self {
            Self::Create { log, .. }
            | Self::Append(Addition { log, .. })
            | Self::Remove(Removal { log, .. })
            | Self::Clear(Restart { log, .. }) => Some(log),
            Self::Open(_) | Self::Trim(_) | Self::Keys(_) | Self::Use(_) => None,
        }
    }

    /// Returns `true` if the followers of all logs must compare them again. That finds a new generation and a dropped
    /// log, and shows the primary which empty logs are still in use.
    pub(crate) fn concerns_all_followers(&self) -> bool {
        match self {
            Self::Open(_) => true,
            Self::Trim(trims) => trims.iter().any(|(_, trim)| !matches!(trim, Trim::Floor(_))),
            _ => false,
        }
    }

    /// Moves all times to a clock that is at least `offset_us` microseconds ahead of this node's.
    pub(crate) fn translate(&mut self, offset_us: i64) {
        match self {
            Self::Open(_) | Self::Use(_) => {}
            Self::Create { time, .. } => time.translate(offset_us),
            Self::Append(addition) => {
                addition.messages.iter_mut().for_each(|message| message.translate(offset_us));
                addition.receipt.iter_mut().for_each(|receipt| receipt.deadline.translate(offset_us));
            }
            Self::Remove(removal) => {
                removal.time.translate(offset_us);
                removal.traces.iter_mut().for_each(|trace| trace.translate(offset_us));
            }
            Self::Clear(restart) => restart.clearing.time.translate(offset_us),
            Self::Trim(trims) => {
                for (_, trim) in trims {
                    if let Trim::Renew(time) = trim {
                        time.translate(offset_us);
                    }
                }
            }
            Self::Keys(keys) => keys.iter_mut().for_each(|key| key.deadline.translate(offset_us)),
        }
    }
}
