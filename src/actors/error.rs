//! The error of a message to an actor.

use std::fmt::Debug;

use crate::owners::CallError;
use crate::owners::queue::MAX_KEPT;
use crate::types::NodeId;

/// The reason why a message to an actor has no reply. `E` is the actor's [`Error`](super::Actor::Error).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ActorError<E: Debug> {
    /// The actor has replied with this error.
    #[error("the actor has replied with an error: {0:?}")]
    Replied(E),
    /// The actor ended before it asked for its first event. The next message starts it again.
    #[error("the call did not run: the actor failed to start on node {node}{}", describe(.error))]
    NotStarted {
        /// The key's owner.
        node: NodeId,
        /// The error that it returned. `None` if it returned `Ok`, and after a panic, a timeout or an error that cannot
        /// be encoded, which that node has logged.
        error: Option<E>,
    },
    /// The actor took the call, and dropped its [`Reply`](super::Reply): it has failed, panicked or been cancelled, or
    /// chose not to reply.
    #[error("the actor on node {node} took the call, but did not reply")]
    NoReply {
        /// The key's owner.
        node: NodeId,
    },
    /// An actor has called its own key, and would wait for itself.
    #[error("the call did not run: an actor cannot call its own key; use `send`")]
    OwnKey,
    /// The message cannot be [encoded](super::Actor#encoding), or the key's owner cannot decode it.
    #[error("the call did not run: the message is invalid: {0}")]
    BadMessage(String),
    /// The actor has replied, but the reply cannot be [encoded](super::Actor#encoding), or this node cannot decode it.
    #[error("the actor has replied, but the reply is invalid: {0}")]
    BadReply(String),
    /// The message or its reply did not get through.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The actor took the call and kept its [`Reply`](super::Reply), but is at its [limit](crate::actors#limits) of those.
    #[error(
        "the actor on node {node} took the call, but already keeps {MAX_KEPT} replies, which is the limit"
    )]
    TooManyKeptReplies {
        /// The key's owner.
        node: NodeId,
    },
}

impl<E: Debug> ActorError<E> {
    /// Returns `false` if no actor has taken the message and none ever will.
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::Replied(_) | Self::NoReply { .. } | Self::BadReply(_) | Self::TooManyKeptReplies { .. } => {
                true
            }
            Self::NotStarted { .. } | Self::OwnKey | Self::BadMessage(_) => false,
            Self::Call(error) => error.may_have_run(),
        }
    }
}

fn describe(error: &Option<impl Debug>) -> String {
    error.as_ref().map(|error| format!(": {error:?}")).unwrap_or_default()
}
