//! What a caller asks of a partition's primary, and the results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Edit, Headers, Mark, Query};
use crate::types::{Group, VecMap};

/// The estimated wire size of a message's tags and lengths, in bytes.
const MESSAGE_LEN: usize = 8;

/// A command on one log. Even a read is committed like a write, so that it shows no message that a crash could undo.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) log: Group,
    /// A random number that identifies the calling node. It differs between logs.
    pub(crate) writer: u64,
    pub(crate) action: Action,
    /// Set by the primary, if its side of a split lacks the majority, and that may have continued the log.
    #[serde(skip)]
    pub(crate) may_be_outdated: bool,
}

/// Variants are encoded by position, so new ones go last.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// The result is a [`Page`](super::Page).
    Read(Query),
    /// The result is [`Appended`].
    Append(Append),
    /// The result is the last offset that the edit affects, or 0.
    Edit(Edit),
    /// Appends all messages if the first gets this offset, and otherwise none. The result is [`Appended`].
    AppendAt(u64, Append),
}

/// Appends messages, once however often it is executed. A writer has one append per log in flight.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Append {
    /// Increases with each append of the writer.
    pub(crate) number: u64,
    /// True if some primary may have executed an earlier attempt.
    pub(crate) is_repeat: bool,
    /// At most [`BATCH_LEN`](super::BATCH_LEN).
    pub(crate) drafts: Vec<Draft>,
}

/// A message that has no offset yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Draft {
    pub(crate) key: Option<Bytes>,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
}

/// The reason why an append has not added one of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Skip {
    /// The message repeats the one that was appended at `mark`.
    Repeat {
        mark: Mark,
        /// False if the log no longer has that mark, or cannot tell.
        is_in_log: bool,
    },
    /// The message has a new idempotency key, and an owner of the partition has reached its quota of keys.
    TooManyKeys,
    /// The append has named an offset that is not the next, and the log has other messages there or none.
    Conflict,
}

/// The result of an append.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Appended {
    /// The end of the log before the new messages, which have consecutive offsets.
    pub(crate) previous: Mark,
    /// The end of the log afterwards.
    pub(crate) end: Mark,
    /// By the message's index.
    pub(crate) skipped: VecMap<usize, Skip>,
    /// `None` if the log is kept as records.
    pub(crate) channel: Option<Channel>,
}

/// What the followers of a log must know beside its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Channel {
    /// The [channel epoch](super#terms).
    pub(crate) epoch: u64,
    pub(crate) floor: u64,
}

impl Command {
    pub(crate) fn new(log: Group, writer: u64, action: Action) -> Self {
        Self { log, writer, action, may_be_outdated: false }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(self.action, Action::Read(_))
    }

    pub(crate) fn is_edit(&self) -> bool {
        matches!(self.action, Action::Edit(_))
    }

    pub(crate) fn drafts(&self) -> &[Draft] {
        match &self.action {
            Action::Append(append) | Action::AppendAt(_, append) => &append.drafts,
            Action::Read(_) | Action::Edit(_) => &[],
        }
    }

    /// Returns the approximate size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        let len = |Draft { key, payload, headers }: &Draft| {
            MESSAGE_LEN + key.as_ref().map_or(0, Bytes::len) + payload.len() + headers.bytes()
        };
        self.log.as_bytes().len() + self.drafts().iter().map(len).sum::<usize>()
    }

    /// Records that some primary may have executed an earlier attempt.
    pub(crate) fn mark_repeated(&mut self) {
        if let Action::Append(append) = &mut self.action {
            append.is_repeat = true;
        }
    }
}
