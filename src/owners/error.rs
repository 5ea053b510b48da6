//! The errors of serving partitions and of calls.

use super::wire::MAX_KEY_LEN;
use crate::cache::{CacheError, TermError};
use crate::config::ConfigError;
use crate::requests::{RequestError, ServeError};
use crate::types::NodeId;

/// The error returned by [`Muster::serve_partitions`](crate::Muster::serve_partitions).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// An option is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// This node serves the name, or has served it since its scope started.
    #[error("this node has already served {name:?}; a name can be served once until the scope restarts")]
    AlreadyServed {
        /// The service's name.
        name: String,
    },
    /// The cache that tracks the serving nodes cannot be opened, for example because the scope is draining.
    #[error(transparent)]
    Cache(#[from] CacheError),
    /// The service's handlers cannot be registered.
    #[error(transparent)]
    Handler(#[from] ServeError),
}

/// The reason why a [call](crate::Muster::call_owner) has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No connected node serves the name. The call has waited for one if this node has seen the name served, or a node
    /// has left within the last minute.
    #[error("the call did not run: no connected node serves {service:?}")]
    NotServed {
        /// The name that was asked for.
        service: String,
    },
    /// The partition had no reachable owner until the timeout, or this node is outside the
    /// [majority](crate::guide::failures#the-majority).
    #[error(
        "the call did not run: its partition had no reachable owner in time, or this node is outside the majority; a \
         retry may succeed"
    )]
    NoOwner,
    /// The key cannot be encoded.
    #[error("the call did not run: {0}")]
    Key(#[from] TermError),
    /// The encoded key is too long.
    #[error("the call did not run: the key has {given} bytes; at most {MAX_KEY_LEN} are allowed")]
    KeyTooLong {
        /// The size of the encoded key, in bytes.
        given: usize,
    },
    /// The handler was cancelled, because it delayed the partition's release or its scope stopped.
    #[error("the handler on node {node} was cancelled; it may have run in part")]
    Cancelled {
        /// The owner.
        node: NodeId,
    },
    /// The request to the owner failed. [`RequestError::Busy`] means that earlier calls used up this one's time.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// This node has been started into a cluster whose release is [too old](crate::guide::upgrade#older-clusters).
    #[error(
        "the call did not run: it needs release 0.2.0 or later on {}",
        nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
    )]
    NeedsUpgrade {
        /// The nodes that are older than 0.2.0.
        nodes: Vec<NodeId>,
    },
}

impl CallError {
    /// Returns `false` if the handler has not run for this call and never will.
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::Cancelled { .. } => true,
            Self::Request(error) => error.may_have_run(),
            Self::NotServed { .. }
            | Self::NoOwner
            | Self::Key(_)
            | Self::KeyTooLong { .. }
            | Self::NeedsUpgrade { .. } => false,
        }
    }
}
