//! Where a subscription or a read starts, and the items that it yields.

use std::fmt;

use bytes::Bytes;

use super::Position;
use crate::cache::logs::{Content, Headers};

/// The beginning of a subscription or a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Start {
    /// After the newest message.
    Now,
    /// At the last `n` messages, or as many as are retained. Removed messages do not count.
    Last(usize),
    /// After the message at this position.
    After(Position),
    /// At the group's first message. If that is no longer retained, a [`Trimmed`](ResetCause::Trimmed) reset comes
    /// first. Use it where the messages make sense only as a whole, such as the tokens of one answer. A group that the
    /// history has lost or forgotten altogether looks like a new one, and gives no reset.
    Beginning,
}

impl Start {
    /// Returns the offset of the first message to read, unless that depends on the end of the log.
    pub(super) fn first_offset(self) -> Option<u64> {
        match self {
            Self::After(position) => Some(position.mark.next()),
            Self::Beginning => Some(1),
            Self::Now | Self::Last(_) => None,
        }
    }

    /// Returns the number of messages by which the start precedes the end of the log, if it counts any.
    pub(super) fn count(self) -> Option<u64> {
        if let Self::Last(count) = self { Some(count as u64) } else { None }
    }
}

/// An item of a [`HistorySubscription`](super::HistorySubscription).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryEvent {
    /// The message that directly follows the previous item, apart from removed ones.
    Message(HistoryMessage),
    /// The stream cannot continue from the previous item, and continues elsewhere.
    Reset(Reset),
}

impl HistoryEvent {
    /// Returns the position from which to resume after this item.
    pub fn position(&self) -> Position {
        match self {
            Self::Message(message) => message.position,
            Self::Reset(reset) => reset.position,
        }
    }
}

/// A published message. Cloning it copies neither its payload nor its headers.
#[derive(Clone, Debug, Eq)]
pub struct HistoryMessage {
    pub(super) position: Position,
    pub(super) former: Option<Position>,
    pub(super) payload: Bytes,
    pub(super) headers: Headers,
    /// The [channel epoch](crate::cache::logs#terms) under which the offset names this message.
    #[cfg_attr(not(feature = "websocket"), allow(dead_code, reason = "only Centrifugo's protocol has it"))]
    pub(crate) channel_epoch: u64,
}

/// Ignores the channel epoch, which can differ between two reads of one message.
impl PartialEq for HistoryMessage {
    fn eq(&self, other: &Self) -> bool {
        let Self { position, former, payload, headers, channel_epoch: _ } = self;
        (position, former, payload, headers)
            == (&other.position, &other.former, &other.payload, &other.headers)
    }
}

impl HistoryMessage {
    /// Without a `channel_epoch`, the log is kept as records, and the epoch of each message takes its place.
    pub(super) fn new(position: Position, content: Content, channel_epoch: Option<u64>) -> Self {
        let Content { payload, headers, former } = content;
        let channel_epoch = channel_epoch.unwrap_or(position.epoch());
        Self {
            position,
            former: former.map(|mark| Position { mark, ..position }),
            payload,
            headers,
            channel_epoch,
        }
    }

    /// Returns the message's place in its group. The publisher was given this position, unless a network split
    /// has moved the message.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the position at which the message was first appended, if that was on the losing side of a network
    /// split and the message was appended again after the heal.
    ///
    /// A subscriber that was on that side has received the message before its [`Reset`], and can recognize it by
    /// this position. Further splits do not change it.
    pub fn former_position(&self) -> Option<Position> {
        self.former
    }

    /// Returns the payload.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Returns the headers, in the order in which the publisher added them.
    pub fn headers(&self) -> &[(String, Bytes)] {
        self.headers.as_slice()
    }

    /// Returns the size of the payload and the headers.
    #[cfg(feature = "centrifuge")]
    pub(super) fn bytes(&self) -> usize {
        self.payload.len() + self.headers.bytes()
    }

    /// Returns the value of the first header named `name`. Names are case-sensitive.
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers().iter().find(|(key, _)| key == name).map(|(_, value)| value)
    }
}

/// A notice that messages are missing, or that received ones are no longer part of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reset {
    pub(super) cause: ResetCause,
    pub(super) position: Position,
}

impl Reset {
    /// Returns the cause.
    pub fn cause(&self) -> ResetCause {
        self.cause
    }

    /// Returns the position after which the stream continues.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Combines this reset with one that directly precedes it. The result is `Lost` if either is.
    pub(super) fn following(self, earlier: Option<Self>) -> Self {
        let lost = earlier.is_some_and(|earlier| earlier.cause == ResetCause::Lost);
        Self { cause: if lost { ResetCause::Lost } else { self.cause }, ..self }
    }
}

/// The cause of a [`Reset`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ResetCause {
    /// The next messages have been trimmed, have expired or were evicted. The stream skips them.
    Trimmed,
    /// The previous position is not in the history: its epoch lost after a network split, or the group was
    /// cleared, lost or evicted. The stream goes back to the last position that it knows to have survived, or else
    /// to the oldest retained message. The messages of a losing epoch come again, behind those of the winner.
    Lost,
}

impl fmt::Display for ResetCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Trimmed => "trimmed",
            Self::Lost => "lost",
        })
    }
}

/// The result of [`History::read`](super::History::read) and [`History::read_before`](super::History::read_before).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryPage {
    /// Set if `messages` do not directly follow the requested position. In a page before a position, set if that
    /// position is lost or the messages before the page are gone.
    pub reset: Option<Reset>,
    /// Consecutive messages without the removed ones, oldest first.
    pub messages: Vec<HistoryMessage>,
    /// The position from which to continue in the same direction.
    pub next: Position,
    /// True if the group continues beyond `next` in that direction.
    pub has_more: bool,
}

/// The result of [`History::publish_if_new`](super::History::publish_if_new).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// The position of the first message with the key.
    pub position: Position,
    /// True if the group already had a message with the key, so that the new one was dropped.
    ///
    /// If both sides of a network split publish, a key can be new on both. A call that is in flight at the heal can
    /// find its own message, and then reports a repeat.
    pub is_repeat: bool,
}
