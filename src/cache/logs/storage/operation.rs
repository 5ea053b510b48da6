//! The changes to a partition's logs.
//!
//! The primary plans an operation, and every replica applies it. So each states an effect, never a condition.

use super::log::Receipt;
use super::{MessageId, Time};
use crate::cache::logs::Content;
use crate::types::Group;

/// A message to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) offset: u64,
    /// When it was published.
    pub(crate) time: Time,
    pub(crate) id: MessageId,
    /// Until when `id` is an idempotency key, if the message has one.
    pub(crate) key_deadline: Option<Time>,
    pub(crate) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Adds an empty log.
    Create { log: Group, id: u64, time: Time },
    /// Adds messages in `epoch`, with their keys and the writer's receipt, and then raises the floor.
    Append { log: Group, epoch: u64, messages: Vec<Message>, receipt: Option<Receipt>, floor: u64 },
    /// Deletes the message at `offset`.
    Remove { log: Group, offset: u64, stamp: u64, time: Time },
    /// Drops all messages, and restarts the offsets under a new ID. The receipts and the keys stay.
    Clear { log: Group, id: u64, time: Time },
    /// Expires or evicts from several logs.
    Trim(Vec<(Group, Trim)>),
}

/// The part of an [`Operation::Trim`] for one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trim {
    /// Raises the floor to this offset.
    Floor(u64),
    /// Drops the log.
    Drop,
    /// Renews the log's time, which postpones the drop of an empty log.
    Renew(Time),
}
