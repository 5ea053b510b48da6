//! The errors of history calls.

use super::{ParsePositionError, Position};
use crate::cache::{Applied, CacheError};
use crate::config::ConfigError;
use crate::error::JoinError;
use crate::types::{Group, NameError};

/// The error returned by the methods of [`History`](super::History).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HistoryError {
    /// An option is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The group name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The payload exceeds [`MAX_PAYLOAD_LEN`](super::MAX_PAYLOAD_LEN) or the history's `max_bytes`.
    #[error("nothing was published: the payload has {given} bytes; at most {max} are allowed")]
    PayloadTooLarge {
        /// The size of the payload in bytes.
        given: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The headers are larger than [`MAX_HEADERS_LEN`](crate::MAX_HEADERS_LEN).
    #[error("nothing was published: the headers have {given} bytes; at most {max} are allowed")]
    HeadersTooLarge {
        /// The size of the names and values in bytes.
        given: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The messages of [`publish_at`](super::History::publish_at) do not fit in one append, or there are none.
    #[error(
        "nothing was published: a call must have 1 to {max_messages} messages, and several may have {max_bytes} bytes together"
    )]
    BatchSize {
        /// The limit of the messages: 256, or the history's `max_messages`.
        max_messages: usize,
        /// The limit of their payloads and headers: 256 KiB, or the history's `max_bytes`.
        max_bytes: usize,
    },
    /// The offset of [`publish_at`](super::History::publish_at) is not the group's next one, and the group does not have
    /// the same messages there.
    #[error("nothing was published: the group's next offset is {}", end.mark.next())]
    Conflict {
        /// The end of the group. Its offset is that of the last message, or 0 if there has been none.
        end: Position,
    },
    /// The idempotency key is empty or too long.
    #[error("nothing was published: the idempotency key has {given} bytes; 1 to {max} are allowed")]
    KeyLength {
        /// The size of the key in bytes.
        given: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// There is no memory for another idempotency key. The call can succeed once some keys have expired.
    ///
    /// Either a node that stores the group has used its [quota](crate::history#limits) of keys, or a WebSocket user
    /// has used its share. The quota refuses no repeat of a stored key. The share is `max_memory / 128` on each node in
    /// each `idempotency_window`, which by default is 57,000 keys in two minutes. It applies once the node is half full.
    #[error(
        "nothing was published: there are too many recent idempotency keys; try again later, or raise max_memory"
    )]
    TooManyKeys,
    /// A WebSocket user has used its share of the memory for messages. More would push out those of other users.
    ///
    /// The share is `max_memory / 64` on each node in each `max_age`, which by default is 6 MiB in an hour. It applies
    /// once the node is half full. A group counts for its senders only until it has got two thirds of a share through the
    /// node. From then on it refuses no user, because eviction takes the messages of large groups first.
    #[error("nothing was published: the sender writes to too many groups; try again later")]
    TooManyGroups,
    /// A string is not a position.
    #[error(transparent)]
    MalformedPosition(#[from] ParsePositionError),
    /// The position was issued for another group, history or scope.
    #[error("position {position} belongs to another group, history or scope than {group:?}")]
    ForeignPosition {
        /// The position that was passed.
        position: Position,
        /// The group that it was passed for.
        group: Group,
    },
    /// Another process has taken over this node's name.
    #[error("nothing was changed: a newer process has taken over this node's name")]
    Superseded,
    /// This node could not join the group.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The cache that stores the history has failed.
    #[error(transparent)]
    Cache(#[from] CacheError),
}

impl HistoryError {
    /// Returns `true` if the same call may succeed later on this node.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Join(error) => error.is_retryable(),
            Self::Cache(error) => error.is_retryable(),
            Self::TooManyKeys | Self::TooManyGroups => true,
            Self::Config(_)
            | Self::Name(_)
            | Self::PayloadTooLarge { .. }
            | Self::HeadersTooLarge { .. }
            | Self::BatchSize { .. }
            | Self::Conflict { .. }
            | Self::KeyLength { .. }
            | Self::MalformedPosition(_)
            | Self::ForeignPosition { .. }
            | Self::Superseded => false,
        }
    }

    /// Returns whether a failed publish, removal or clear has taken effect.
    pub fn applied(&self) -> Applied {
        if let Self::Cache(error) = self { error.applied() } else { Applied::No }
    }
}
