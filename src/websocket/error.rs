//! The errors of the WebSocket layer.

use crate::error::{BroadcastError, JoinError};
#[cfg(feature = "history")]
use crate::history::HistoryError;
#[cfg(feature = "presence")]
use crate::presence::PresenceError;
use crate::types::Group;

/// The text that a client gets for every error but a [`Refusal`].
pub(super) const INTERNAL_ERROR: &str = "internal error";

/// The error of a handler, or of one request. `?` converts any error to it.
///
/// Only a [`Refusal`] carries words to the client. For any other error, the client gets `internal error` and the log
/// gets a warning. A node logs up to ten of your errors a minute, and as many [`ClientError`]s; the field `skipped`
/// counts the rest.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// An error that is meant for the client: a text for its user, and a code for its program. It says that the request has
/// had no effect, and is not logged.
///
/// Pass it to [`reply`](super::ClientHandle::reply), or return it from the handler to make it the reason of the close.
/// It must be the [`HandlerError`] itself: inside another error, it stays as secret as that one.
///
/// # Examples
/// ```
/// use muster_router::websocket::{HandlerError, Refusal};
///
/// fn check_length(text: &str) -> Result<(), HandlerError> {
///     if text.len() > 500 {
///         return Err(Refusal::new("the message is too long").with_code("too_long").into());
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    text: String,
    code: &'static str,
    is_temporary: bool,
}

impl Refusal {
    /// Creates a final refusal with the code `refused`. A reply has the first 300 bytes of `text`, and a close frame
    /// the first 123.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: "refused", is_temporary: false }
    }

    /// Sets the code, such as `banned`. The layer has [a few of its own](crate::guide::format#errors).
    #[must_use]
    pub fn with_code(self, code: &'static str) -> Self {
        Self { code, ..self }
    }

    /// Makes the refusal temporary, so that the client repeats the request after a back-off.
    #[must_use]
    pub fn temporary(self) -> Self {
        Self { is_temporary: true, ..self }
    }

    /// Returns the code.
    pub fn code(&self) -> &'static str {
        self.code
    }

    /// Returns `true` if the request may succeed later.
    pub fn is_temporary(&self) -> bool {
        self.is_temporary
    }

    /// Returns the text for the client.
    pub fn text(&self) -> &str {
        &self.text
    }
}

/// The error returned by the methods of [`ClientHandle`](super::ClientHandle).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection is closing or closed. Nothing was sent to the client, and it has entered no group.
    #[error("the client's connection is closed")]
    Closed,
    /// The application has removed the client from this group. Nothing was sent to the group.
    #[error("the client was removed from group {group}")]
    #[non_exhaustive]
    Removed {
        /// The group.
        group: Group,
    },
    /// The client is in [`max_groups`](super::SocketOptions::max_groups) groups already.
    #[error("the client is in {max} groups already (max_groups); leave one first")]
    #[non_exhaustive]
    TooManyGroups {
        /// The limit.
        max: usize,
    },
    /// The client is in more than 16 groups, and the node has no memory for it to join, follow, watch or track another.
    ///
    /// Such calls of all clients share half of [`max_node_queued_bytes`](super::SocketOptions::max_node_queued_bytes),
    /// and at least 64 MiB.
    #[error("the server has no memory for another room of this client; leave one, or try again later")]
    NodeFull,
    /// No close frame may carry this code. The connection stays open.
    #[error("close code {given} is not allowed; expected 1000 to 1003, 1007 to 1014, or 3000 to 4999")]
    #[non_exhaustive]
    CloseCode {
        /// The rejected code.
        given: u16,
    },
    /// The client could not join a group.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// A broadcast has failed.
    #[error(transparent)]
    Broadcast(#[from] BroadcastError),
    /// A call to a history has failed.
    #[cfg(feature = "history")]
    #[error(transparent)]
    History(#[from] HistoryError),
    /// A call to presence has failed.
    #[cfg(feature = "presence")]
    #[error(transparent)]
    Presence(#[from] PresenceError),
}

impl ClientError {
    /// Returns `true` if the client's request may succeed when it is repeated, on this node or on another.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Closed | Self::NodeFull => true,
            Self::Removed { .. } | Self::TooManyGroups { .. } | Self::CloseCode { .. } => false,
            Self::Join(error) => !matches!(error, JoinError::Name(_)),
            Self::Broadcast(error) => error.is_retryable() || *error == BroadcastError::Stopped,
            #[cfg(feature = "history")]
            Self::History(error) => is_history_retryable(error),
            #[cfg(feature = "presence")]
            Self::Presence(error) => !matches!(
                error,
                PresenceError::Name(_) | PresenceError::KeyLength { .. } | PresenceError::MetaLength { .. }
            ),
        }
    }
}

/// A node that stops fails its calls for good, but the client can repeat them on another.
#[cfg(feature = "history")]
fn is_history_retryable(error: &HistoryError) -> bool {
    use crate::cache::CacheError::{Interrupted, Stopped};
    match error {
        HistoryError::Join(error) => !matches!(error, JoinError::Name(_)),
        HistoryError::Superseded | HistoryError::Cache(Stopped | Interrupted) => true,
        // The idempotency key makes it safe to repeat a publish whose outcome is unknown.
        other => other.is_retryable() || other.applied() != crate::cache::Applied::No,
    }
}

/// The error returned by [`Sockets::stop`](super::Sockets::stop). The connections are closed all the same.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the handlers of {handlers} clients were still running when the stop timed out")]
#[non_exhaustive]
pub struct StopTimeout {
    /// The number of handlers that have not ended. They go on running.
    pub handlers: usize,
}
