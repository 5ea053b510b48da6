//! The errors of serving and of requests.

use super::MAX_NAME_LEN;
use crate::types::{NameError, NodeId};

/// The error returned by [`Muster::serve`](crate::Muster::serve).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The name is empty or too long.
    #[error("a handler name of {given} bytes was given; 1 to {MAX_NAME_LEN} bytes are allowed")]
    NameLength {
        /// The length of the rejected name, in bytes.
        given: usize,
    },
    /// Names that begin with `muster.` belong to the library.
    #[error("the handler name {name:?} is reserved; choose one that does not begin with \"muster.\"")]
    Reserved {
        /// The rejected name.
        name: String,
    },
    /// This node already serves a handler under the name.
    #[error("the handler {name:?} is already served on this node; drop its guard first")]
    AlreadyServed {
        /// The handler's name.
        name: String,
    },
    /// The scope has stopped.
    #[error("cannot serve a handler: the scope is stopped; start it again")]
    Stopped,
}

/// The reason why a request has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The node serves no handler under the name.
    #[error("the request did not run: node {node} has no handler {handler:?}")]
    NoSuchHandler {
        /// The node that was asked.
        node: NodeId,
        /// The name that was asked for.
        handler: String,
    },
    /// The node is not connected.
    #[error("the request did not run: node {node} is not connected")]
    NoSuchNode {
        /// The node that was to be asked.
        node: NodeId,
    },
    /// The handler's [budget](crate::requests#limits) for this caller is full.
    #[error("the request did not run: the handler on node {node} is busy; try again later")]
    Busy {
        /// The node that was asked.
        node: NodeId,
    },
    /// The name of the node or of the group is invalid.
    #[error("the request did not run: {0}")]
    Name(#[from] NameError),
    /// The payload is larger than `max_payload_len`.
    #[error(
        "the request did not run: the payload has {given} bytes; at most {max} are allowed (max_payload_len)"
    )]
    PayloadTooLarge {
        /// The size of the payload, in bytes.
        given: usize,
        /// The maximum size, in bytes.
        max: usize,
    },
    /// This node's scope had stopped before the call.
    #[error("the request did not run: the scope is stopped; start it again")]
    Stopped,
    /// No reply came within the timeout. The handler may be running, or may still start.
    #[error("node {node} did not reply in time; the request may have run")]
    TimedOut {
        /// The node that was asked.
        node: NodeId,
    },
    /// The link went down, or one of the two scopes stopped, before the reply came.
    #[error("node {node} was lost before it replied; the request may have run")]
    NodeLost {
        /// The node that was asked.
        node: NodeId,
    },
    /// The handler panicked. Its node logs the message, and goes on serving it.
    #[error("the handler on node {node} panicked")]
    Panicked {
        /// The node that was asked.
        node: NodeId,
    },
    /// The handler ran, but its reply is larger than its node's `max_payload_len`, or cannot be decoded.
    #[error("the handler on node {node} ran, but its reply exceeds max_payload_len or is malformed")]
    BadReply {
        /// The node that was asked.
        node: NodeId,
    },
    /// The node is at the end of a [graceful shutdown](crate::Muster::graceful_shutdown).
    #[error("the request did not run: node {node} is shutting down")]
    ShuttingDown {
        /// The node that was asked.
        node: NodeId,
    },
    /// This node [waits for a peer](crate::guide::operations#silent-seeds), so it cannot know which nodes have the
    /// group.
    #[error("nothing was sent: too few seeds have answered, so this node waits for them; try again later")]
    NoPeer,
}

impl RequestError {
    /// Returns `false` if the handler has not run for this request and never will.
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::TimedOut { .. } | Self::NodeLost { .. } | Self::Panicked { .. } | Self::BadReply { .. } => {
                true
            }
            Self::NoSuchHandler { .. }
            | Self::NoSuchNode { .. }
            | Self::Busy { .. }
            | Self::Name(_)
            | Self::PayloadTooLarge { .. }
            | Self::ShuttingDown { .. }
            | Self::NoPeer
            | Self::Stopped => false,
        }
    }
}
