//! The errors of a scope, one type per operation.
//!
//! Each error documents whether the operation had any effect. `is_retryable()` returns `true` if the same
//! call may succeed later without any change by the caller.

use std::time::Duration;

use crate::config::ConfigError;
use crate::transport::TransportError;
use crate::types::sort::sort;
use crate::types::{Group, Incarnation, MemberId, NameError, NodeId, Peer};

/// The error returned by [`MusterBuilder::start`](crate::MusterBuilder::start). Nothing is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An option is invalid.
    #[error("the scope did not start: {0}")]
    Config(#[from] ConfigError),
    /// The transport failed to start.
    #[error("the scope did not start: {0}")]
    Transport(#[from] TransportError),
    /// The scope name is empty or longer than `max` bytes.
    #[error("the scope did not start: its name has {given} bytes; 1 to {max} bytes are allowed")]
    ScopeLength {
        /// The length of the name, in bytes.
        given: usize,
        /// The maximum length, in bytes.
        max: usize,
    },
    /// No transport was set on the builder.
    #[error("scope {scope:?} did not start: it has no transport; call `transport(..)` on the builder")]
    MissingTransport {
        /// The name of the scope.
        scope: String,
    },
    /// The transport cannot carry the largest frame that the options allow.
    #[error(
        "the scope did not start: its transport limits frames to {max_frame} bytes, and {needed} are needed \
         (max_payload_len {max_payload_len}, max_group_len {max_group_len}, 64 KiB of overhead); \
         lower these options, or raise the transport's max_frame"
    )]
    FrameLimit {
        /// The transport's frame size limit, in bytes.
        max_frame: usize,
        /// The largest frame that the options allow, in bytes.
        needed: usize,
        /// The configured maximum payload size, in bytes.
        max_payload_len: usize,
        /// The configured maximum group name length, in bytes.
        max_group_len: usize,
    },
    /// The Tokio runtime was built without timers.
    #[error(
        "the scope did not start: the Tokio runtime has no timers; call `enable_time` or `enable_all` on its \
         builder"
    )]
    NoTimers,
    /// The transport panicked while it started. Tokio panics if the runtime was built without I/O, and rustls
    /// if it cannot choose a cryptography provider.
    #[error("the scope did not start: its transport panicked: {message}")]
    TransportPanicked {
        /// The panic's message.
        message: String,
    },
    /// The transport is already running, so this node is already in a scope.
    #[error(
        "scope {scope:?} did not start: node {node} has joined it already; \
         clone the running handle, or shut it down first"
    )]
    AlreadyJoined {
        /// The name of the scope that failed to start.
        scope: String,
        /// The name of this node.
        node: NodeId,
    },
}

impl StartError {
    /// Returns `true` if starting again with the same options may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            StartError::Transport(error) => match error {
                TransportError::Failed { .. } => true,
                TransportError::AlreadyStarted { .. }
                | TransportError::Superseded { .. }
                | TransportError::Name(_) => false,
            },
            StartError::Config(_)
            | StartError::ScopeLength { .. }
            | StartError::MissingTransport { .. }
            | StartError::FrameLimit { .. }
            | StartError::NoTimers
            | StartError::TransportPanicked { .. }
            | StartError::AlreadyJoined { .. } => false,
        }
    }
}

/// The error returned when a join fails. The member is not registered and receives no further messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The group's router rejected this node's registration for the group or did not respond within `join_timeout`.
    #[error("failed to join group {group}: its router {router} could not be reached in time; retry the join")]
    RouterUnreachable {
        /// The group that was being joined.
        group: Group,
        /// The group's router.
        router: NodeId,
    },
    /// This node's initial discovery did not finish within `join_timeout`.
    #[error("failed to join group {group}: discovery did not finish within {waited:?}; retry the join")]
    NotSettled {
        /// The group that was being joined.
        group: Group,
        /// How long the join waited.
        waited: Duration,
    },
    /// This node is draining and accepts no new members.
    #[error("failed to join: this node is draining; join on another node")]
    Draining,
    /// The scope has stopped.
    #[error("failed to join: the scope is stopped; start it again")]
    Stopped,
    /// A newer incarnation of this node has replaced it in the cluster.
    #[error(
        "failed to join: node {node} was superseded by incarnation {live}; \
         stop this instance or rename it"
    )]
    Superseded {
        /// The name that both incarnations use.
        node: NodeId,
        /// The incarnation that replaced this one.
        live: Incarnation,
    },
    /// The group name is invalid.
    #[error("failed to join: {0}")]
    Name(#[from] NameError),
    /// The member id belongs to another node, or to another incarnation of this node.
    #[error("failed to join: member {member} does not belong to this node ({here})")]
    ForeignMember {
        /// The rejected member id.
        member: MemberId,
        /// This node's name and incarnation.
        here: Peer,
    },
    /// The [`Inbox`](crate::Inbox) was closed or dropped, or has overflowed under
    /// [`Overflow::Disconnect`](crate::Overflow::Disconnect).
    #[error("failed to join: the inbox is closed; create a new one")]
    InboxClosed,
}

impl JoinError {
    /// Returns `true` if the same join may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            JoinError::RouterUnreachable { .. } | JoinError::NotSettled { .. } => true,
            JoinError::Draining
            | JoinError::Stopped
            | JoinError::Superseded { .. }
            | JoinError::Name(_)
            | JoinError::InboxClosed
            | JoinError::ForeignMember { .. } => false,
        }
    }
}

/// The error returned by [`Muster::broadcast`](crate::Muster::broadcast) and the other sending methods that
/// wait.
///
/// Nothing was sent, except after [`Interrupted`](Self::Interrupted) and [`NodeLost`](Self::NodeLost).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BroadcastError {
    /// The scope has stopped.
    #[error("nothing was sent: the scope is stopped; start it again")]
    Stopped,
    /// The scope stopped while the broadcast was in flight. Some members may have received it.
    #[error("the scope was stopped before the broadcast was acknowledged; some members may have received it")]
    Interrupted,
    /// The group name or the node name is invalid.
    #[error("nothing was sent: {0}")]
    Name(#[from] NameError),
    /// The payload is larger than `max_payload_len`.
    #[error("nothing was sent: the payload has {given} bytes; at most {max} are allowed (max_payload_len)")]
    PayloadTooLarge {
        /// The size of the payload, in bytes.
        given: usize,
        /// The maximum size, in bytes.
        max: usize,
    },
    /// The headers are larger than [`MAX_HEADERS_LEN`](crate::MAX_HEADERS_LEN).
    #[error("nothing was sent: the headers have {given} bytes; at most {max} are allowed")]
    HeadersTooLarge {
        /// The total size of the header names and values, in bytes.
        given: usize,
        /// The maximum size, in bytes.
        max: usize,
    },
    /// The broadcast was made from inside a [`Subscriber`](crate::Subscriber), and the queue for such
    /// broadcasts is full.
    #[error("nothing was sent: too many broadcasts are queued; try again later")]
    Busy,
    /// The destination of [`Muster::send_to_node`](crate::Muster::send_to_node) is not connected.
    #[error("nothing was sent: node {node} is not connected; try again when it is")]
    NoSuchNode {
        /// The destination node.
        node: NodeId,
    },
    /// The link to the destination of [`Muster::send_to_node`](crate::Muster::send_to_node) went down during
    /// the call. Its members may or may not have received the message.
    #[error(
        "node {node} disconnected before it acknowledged; the message may or may not have been delivered"
    )]
    NodeLost {
        /// The destination node.
        node: NodeId,
    },
    /// A newer incarnation of this node has replaced it in the cluster.
    #[error(
        "nothing was sent: node {node} was superseded by incarnation {live}; \
         stop this instance or rename it"
    )]
    Superseded {
        /// The name that both incarnations use.
        node: NodeId,
        /// The incarnation that replaced this one.
        live: Incarnation,
    },
    /// The names in a [broadcast to several groups](crate::Muster::broadcast_to_groups) do not fit beside its payload.
    #[error("nothing was sent: the group names have {given} bytes; at most {max} fit beside this payload")]
    TooManyGroups {
        /// The size of the names with their lengths, in bytes.
        given: usize,
        /// The maximum size, in bytes.
        max: usize,
    },
    /// This node has been started into a cluster whose release is [too old](crate::guide::upgrade#older-clusters).
    #[error(
        "nothing was sent: it needs release 0.2.0 or later on {}",
        nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
    )]
    Unsupported {
        /// The nodes to upgrade.
        nodes: Vec<NodeId>,
    },
    /// Too few of this node's seeds have answered, so it [waits for a peer](crate::guide::operations#silent-seeds).
    #[error("nothing was sent: too few seeds have answered, so this node waits for them; try again later")]
    NoPeer,
}

impl BroadcastError {
    /// Returns `true` if the same broadcast may succeed later.
    ///
    /// A retry after [`BroadcastError::NodeLost`] is a new message, so members on that node may receive both.
    pub fn is_retryable(&self) -> bool {
        match self {
            BroadcastError::Busy
            | BroadcastError::NoSuchNode { .. }
            | BroadcastError::NodeLost { .. }
            | BroadcastError::NoPeer
            | BroadcastError::Unsupported { .. } => true,
            BroadcastError::Stopped
            | BroadcastError::Interrupted
            | BroadcastError::Name(_)
            | BroadcastError::PayloadTooLarge { .. }
            | BroadcastError::HeadersTooLarge { .. }
            | BroadcastError::TooManyGroups { .. }
            | BroadcastError::Superseded { .. } => false,
        }
    }
}

/// The error returned by [`Muster::try_broadcast`](crate::Muster::try_broadcast). Nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TryBroadcastError {
    /// There is no capacity now: a send queue is full, too many broadcasts are unacknowledged, or the
    /// group's members on this node are behind.
    #[error("nothing was sent: a queue is full; try again later, or use broadcast, which waits")]
    Busy,
    /// The scope has stopped.
    #[error("nothing was sent: the scope is stopped; start it again")]
    Stopped,
    /// The group name is invalid.
    #[error("nothing was sent: {0}")]
    Name(#[from] NameError),
    /// The payload is larger than `max_payload_len`.
    #[error("nothing was sent: the payload has {given} bytes; at most {max} are allowed (max_payload_len)")]
    PayloadTooLarge {
        /// The size of the payload, in bytes.
        given: usize,
        /// The maximum size, in bytes.
        max: usize,
    },
    /// The headers are larger than [`MAX_HEADERS_LEN`](crate::MAX_HEADERS_LEN).
    #[error("nothing was sent: the headers have {given} bytes; at most {max} are allowed")]
    HeadersTooLarge {
        /// The total size of the header names and values, in bytes.
        given: usize,
        /// The maximum size, in bytes.
        max: usize,
    },
    /// A newer incarnation of this node has replaced it in the cluster.
    #[error(
        "nothing was sent: node {node} was superseded by incarnation {live}; \
         stop this instance or rename it"
    )]
    Superseded {
        /// The name that both incarnations use.
        node: NodeId,
        /// The incarnation that replaced this one.
        live: Incarnation,
    },
}

impl TryBroadcastError {
    /// Returns `true` if the same broadcast may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            TryBroadcastError::Busy => true,
            TryBroadcastError::Stopped
            | TryBroadcastError::Name(_)
            | TryBroadcastError::PayloadTooLarge { .. }
            | TryBroadcastError::HeadersTooLarge { .. }
            | TryBroadcastError::Superseded { .. } => false,
        }
    }
}

impl From<TryBroadcastError> for BroadcastError {
    fn from(error: TryBroadcastError) -> Self {
        match error {
            TryBroadcastError::Busy => BroadcastError::Busy,
            TryBroadcastError::Stopped => BroadcastError::Stopped,
            TryBroadcastError::Name(error) => BroadcastError::Name(error),
            TryBroadcastError::PayloadTooLarge { given, max } => {
                BroadcastError::PayloadTooLarge { given, max }
            }
            TryBroadcastError::HeadersTooLarge { given, max } => {
                BroadcastError::HeadersTooLarge { given, max }
            }
            TryBroadcastError::Superseded { node, live } => BroadcastError::Superseded { node, live },
        }
    }
}

/// The error returned by [`Muster::member_count`](crate::Muster::member_count).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CountError {
    /// The scope has stopped.
    #[error("failed to count members: the scope is stopped; start it again")]
    Stopped,
    /// The group name is invalid.
    #[error("failed to count members: {0}")]
    Name(#[from] NameError),
    /// This node [waits for a peer](crate::guide::operations#silent-seeds), and has met none within `join_timeout`.
    #[error(
        "failed to count members: too few seeds have answered, so this node waits for them; try again later"
    )]
    NoPeer,
}

impl CountError {
    /// Returns `true` if the same call may succeed later. Nodes that do not respond are reported in
    /// [`MemberCount::missing`](crate::MemberCount::missing), not as an error.
    pub fn is_retryable(&self) -> bool {
        match self {
            CountError::NoPeer => true,
            CountError::Stopped | CountError::Name(_) => false,
        }
    }
}

/// The error returned when a drain does not finish.
///
/// Unless [`stopped`](Self::stopped) is set, the node keeps draining. Call `drain` again to keep waiting, or
/// shut down and accept that local members may miss broadcasts from the listed nodes and that the listed
/// caches may lose data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the drain did not finish: {}", describe_drain(self))]
#[non_exhaustive]
pub struct DrainTimeout {
    /// The nodes that have not confirmed the drain, sorted.
    pub waiting_for: Vec<NodeId>,
    /// The caches that have not handed over all their partitions, sorted.
    pub caches: Vec<String>,
    /// The subset of `caches` that no remaining node has open. Their data is lost when this node stops.
    /// Waiting helps only if another node opens them, so the drain may return before its timeout.
    pub without_taker: Vec<String>,
    /// True if the scope stopped or the cache closed during the drain. Data that was not handed over is no
    /// longer available from this node.
    pub stopped: bool,
    /// The number of this node's broadcasts that were accepted but have not been confirmed.
    pub broadcasts: usize,
    /// The number of this node's publishes to a history that were accepted but have not finished.
    pub publishes: usize,
    /// The number of requests that this node's handlers have accepted, and of its one-way messages to actors, that have
    /// not finished. Each [`DrainGuard`](crate::DrainGuard) counts as one.
    pub requests: usize,
    /// The number of states of partitions and actors that were lost, wholly or in part, because the application's code
    /// failed or was cancelled, their next owner crashed, or other nodes took over during a split. The log names them.
    /// Each loss is counted in only one result. A graceful shutdown that fails also counts the states that it had yet
    /// to release or to hand over.
    pub lost_states: usize,
    /// The number of one-way messages to actors that have failed during the drain, after their senders had dropped the
    /// `Delivery`. Each is counted in only one result.
    pub lost_messages: usize,
}

impl DrainTimeout {
    /// Creates an error for a drain that is still waiting for the given nodes.
    pub fn new(mut waiting_for: Vec<NodeId>) -> Self {
        sort(&mut waiting_for);
        waiting_for.dedup();
        Self {
            waiting_for,
            caches: Vec::new(),
            without_taker: Vec::new(),
            stopped: false,
            broadcasts: 0,
            publishes: 0,
            requests: 0,
            lost_states: 0,
            lost_messages: 0,
        }
    }

    /// Sets the caches that still have data to hand over.
    #[must_use]
    pub fn with_caches(mut self, mut caches: Vec<String>) -> Self {
        sort(&mut caches);
        self.caches = caches;
        self
    }

    /// Sets the caches that no other node can take over ([`without_taker`](Self::without_taker)).
    #[must_use]
    pub fn with_nobody_for(mut self, mut caches: Vec<String>) -> Self {
        sort(&mut caches);
        self.without_taker = caches;
        self
    }

    /// Marks the drain as ended by a stopped scope or a closed cache.
    #[must_use]
    pub fn with_stopped(mut self) -> Self {
        self.stopped = true;
        self
    }

    /// Returns `true` if calling `drain` again resumes the wait, which it does unless the scope has stopped
    /// or the cache has closed.
    pub fn is_retryable(&self) -> bool {
        !self.stopped
    }
}

fn describe_drain(error: &DrainTimeout) -> String {
    let DrainTimeout {
        waiting_for,
        caches,
        without_taker,
        stopped,
        broadcasts,
        publishes,
        requests,
        lost_states,
        lost_messages,
    } = error;
    let mut parts = Vec::new();
    let is_unfinished = !caches.is_empty() || broadcasts + publishes + requests > 0;
    let has_losses = lost_states + lost_messages > 0;
    if !waiting_for.is_empty() || (!is_unfinished && !has_losses) {
        parts.push(format!(
            "{} of the nodes have not confirmed it ({})",
            waiting_for.len(),
            names(waiting_for)
        ));
    }
    if !caches.is_empty() {
        parts.push(format!("{} of the caches have data to hand over ({})", caches.len(), caches.join(", ")));
    }
    if *broadcasts > 0 {
        parts.push(format!("{broadcasts} broadcasts are not confirmed"));
    }
    if *publishes > 0 {
        parts.push(format!("{publishes} publishes are not finished"));
    }
    if *requests > 0 {
        parts.push(format!("{requests} requests are not finished"));
    }
    if *lost_states > 0 {
        parts.push(format!("{lost_states} states of partitions or actors were lost"));
    }
    if *lost_messages > 0 {
        parts.push(format!("{lost_messages} one-way messages may be lost"));
    }
    let mut text = parts.join(", ");
    if has_losses && !is_unfinished && waiting_for.is_empty() {
        text.push_str("; everything else was handed over");
    } else if *stopped {
        text.push_str(
            "; the scope was stopped or the cache closed during the drain: \
             data that was not handed over is lost",
        );
    } else if without_taker.is_empty() {
        text.push_str("; drain again to wait longer");
    } else {
        let without_taker = without_taker.join(", ");
        text.push_str(&format!(
            "; no remaining node can take over ({without_taker}): their data is lost when this node stops"
        ));
    }
    text
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
