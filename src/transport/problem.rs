//! [`Problem`]: a condition of the transport that keeps this node from serving.

use crate::types::Peer;

/// A condition that keeps this node from taking part in its cluster.
///
/// A transport reports it with [`Inbound::problem`](super::Inbound::problem). While it lasts, the scope is not
/// ready and not serving.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Problem {
    /// This node has had no session since it started, and every peer that answered its dials refused the link.
    /// The transport keeps dialling.
    #[error("every peer that answered refused this node: {}", .refusals.join("; "))]
    Refused {
        /// One entry per peer, with its name or address and the reason.
        refusals: Vec<String>,
    },
    /// The transport cannot receive frames, and is trying to recover.
    #[error("the transport is offline: {reason}")]
    Offline {
        /// A description of the cause.
        reason: String,
    },
    /// Another process has taken over this node's name. This is permanent.
    #[error("another process ({by}) has taken over this node's name; give each process its own name")]
    NameTaken {
        /// The incarnation that now holds the name.
        by: Peer,
    },
}
