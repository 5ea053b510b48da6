//! The adapter's error.

use muster_router::requests::{RequestError, ServeError};
use muster_router::{BroadcastError, JoinError, NodeId};
use socketioxide::AdapterError;

/// The reason why an operation of the adapter failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The scope has stopped, or already has a [`Cluster`](crate::Cluster) on this node.
    #[error("cannot start the Socket.IO adapter: {0}")]
    Serve(#[from] ServeError),
    /// The node cannot join a namespace's group.
    #[error("cannot join the namespace's group: {0}")]
    Join(#[from] JoinError),
    /// The operation was not sent to the other servers, for example because it exceeds `max_payload_len`.
    #[error(transparent)]
    Broadcast(#[from] BroadcastError),
    /// The operation cannot be encoded. Nothing was sent.
    #[error("cannot encode the operation: {0}")]
    Encode(String),
    /// A connected server did not answer.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A server runs another version of the adapter's wire format.
    #[error("node {0} runs an incompatible version of the Socket.IO adapter")]
    Incompatible(NodeId),
}

impl From<Error> for AdapterError {
    fn from(error: Error) -> Self {
        AdapterError(Box::new(error))
    }
}
