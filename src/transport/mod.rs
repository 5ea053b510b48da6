//! The interface between the scope and the network, and its built-in implementations.
//!
//! The scope decides which peers must receive a message; a [`Transport`] carries the [`Frame`]s to them and reports
//! peers and incoming frames through an [`Inbound`] handle. Each node runs its own instance of both.
//!
//! | module | purpose |
//! |---|---|
//! | `tcp` (feature `tcp`) | direct connections between nodes, over TCP or the application's own sockets |
//! | `nats` (feature `nats`) | an existing NATS cluster |
//! | [`memory`] | an in-process network with fault injection, for tests |
//! | [`endpoint`] | building blocks for a custom transport |
//! | [`link`](mod@link) | the reliable session protocol that all of the above share |

// Terms, beside those in the glossary of `guide/internals.md` and in `link`:
//
// * The *link layer* is `link::Links`, which `driver` runs. Its *effects* are the actions that it asks of the driver,
//   such as announcing a peer or delivering a frame. A *report* is a call from the driver to the scope, through
//   `Inbound`.
// * A *link* is a session. A connection is *live* while it carries one, and its peer is then *linked*.
// * A connection's *reader* is the task that receives its packets, and its *writer* takes its output.
// * *Discovery* decides what to dial and when. It has *settled* once a starting node has finished its initial search
//   for peers. That begins with the *first round*, which tries every known node or address.

#[cfg(any(feature = "tcp-no-provider", feature = "nats-no-provider"))]
mod address;
mod cork;
mod driver;
pub mod endpoint;
pub mod link;
pub mod memory;
#[cfg(feature = "nats-no-provider")]
pub mod nats;
mod problem;
#[cfg(feature = "tcp-no-provider")]
pub mod tcp;
mod tick_timeout;
mod waiters;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::types::{NodeId, Peer};

pub use crate::types::Lane;
pub(crate) use cork::{Cork, Unhurried};
pub(crate) use driver::LinkAccess;
pub use problem::Problem;

/// One message to or from a peer.
///
/// A transport must treat `head` and `body` as opaque bytes and deliver them as two separate parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The lane on which the frame is ordered.
    pub lane: Lane,
    /// The protocol header, encoded by this crate.
    pub head: Bytes,
    /// The application's payload, passed through without copying. May be empty.
    pub body: Bytes,
}

impl Frame {
    /// Creates a frame on `lane`.
    pub fn new(lane: Lane, head: impl Into<Bytes>, body: impl Into<Bytes>) -> Self {
        Self { lane, head: head.into(), body: body.into() }
    }

    /// Returns the combined length of head and body, in bytes.
    pub fn len(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// Returns `true` if both head and body are empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The error returned when a transport does not accept a frame.
///
/// Nothing was sent. Every variant returns the frame to the caller.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The send queue for this peer and lane is full. Retry later, or wait with [`Transport::send`].
    #[error("the send queue for this peer is full")]
    Busy(Frame),
    /// There is no session with this incarnation of the peer.
    #[error("no link to this peer")]
    NoLink(Frame),
    /// The frame is longer than [`Transport::max_frame`].
    #[error("frame of {} bytes exceeds the transport's maximum frame length", .0.len())]
    TooLarge(Frame),
}

impl SendError {
    /// Returns the frame that was not sent.
    pub fn into_frame(self) -> Frame {
        match self {
            SendError::Busy(frame) | SendError::NoLink(frame) | SendError::TooLarge(frame) => frame,
        }
    }

    /// Returns `true` if the same send can succeed once the queue drains, which holds only for
    /// [`SendError::Busy`].
    pub fn is_retryable(&self) -> bool {
        matches!(self, SendError::Busy(_))
    }
}

impl fmt::Debug for SendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, frame) = match self {
            SendError::Busy(frame) => ("Busy", frame),
            SendError::NoLink(frame) => ("NoLink", frame),
            SendError::TooLarge(frame) => ("TooLarge", frame),
        };
        write!(f, "{name}({:?}, {} bytes)", frame.lane, frame.len())
    }
}

/// The error returned when a transport cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// The transport is already running. A transport serves one scope at a time.
    #[error("the transport of node {node} is already running; a transport serves one scope at a time")]
    AlreadyStarted {
        /// The name of the running node.
        node: NodeId,
    },
    /// Another live node on the network has the same name.
    #[error(
        "node name {node} is already in use on this network by incarnation {live}; choose another name, \
         stop that node, or give each scope its own network"
    )]
    Superseded {
        /// The contested name.
        node: NodeId,
        /// The incarnation of the node that holds the name.
        live: crate::types::Incarnation,
    },
    /// The node name is not a valid [`NodeId`].
    #[error("transport failed to start: {0}")]
    Name(#[from] crate::types::NameError),
    /// Any other failure, such as an address that cannot be bound or a server that rejects the connection.
    #[error("transport failed to start: {reason}")]
    Failed {
        /// A description of the cause.
        reason: String,
    },
}

/// Reliable, ordered delivery of frames between the nodes of one scope.
///
/// Another network rarely needs its own implementation: see the [`own_transport`](crate::guide::own_transport)
/// guide. [`endpoint::Endpoint`] implements the whole contract on top of any message-based connection.
///
/// # Contract
///
/// A *session* with a peer lasts from [`Receiver::peer_up`] to [`Receiver::peer_down`]. The conformance suite (feature
/// `conformance`) checks these rules:
///
/// * **Order.** Within a session, the frames of one lane arrive in order and without gaps or duplicates.
/// * **Session start.** `peer_up` returns at *both* ends before any frame of the session is transmitted or
///   delivered.
/// * **Session end.** `peer_down` follows the last frame from that peer. A frame of an ended session is never
///   delivered in a later one.
/// * **Acceptance.** A session accepts frames from the call of `peer_up` until the transport decides to end
///   it. From then until the next `peer_up`, sends fail with [`SendError::NoLink`]. This includes sends made
///   during `peer_down` and a `send` that is already waiting for capacity.
/// * **Symmetry.** Once one end has reported `peer_down`, the other end also reports it before either reports
///   the peer up again.
/// * **Restart.** When a node restarts under the same name, `peer_down` for the old incarnation precedes
///   `peer_up` for the new one.
/// * **No re-entrancy.** `try_send` and `send` never call the [`Inbound`] handle. The frames of one peer are
///   reported by one thread at a time.
///
/// # Panics in an implementation
///
/// With `panic = "unwind"`, a panic in `try_send`, `send` or `shutdown` is caught, logged and counted in
/// [`Counters::panics`](crate::Counters). The scope treats the frame as not accepted and sends it again, so
/// an implementation must not panic after it has accepted a frame.
///
/// # Reasons for the contract
///
/// | rule | reason |
/// |---|---|
/// | Frames to one peer on one lane arrive in order, exactly once. Lanes do not block each other. | Broadcast order and cumulative acknowledgements depend on it. |
/// | Both ends report a peer as up before either sends it a frame. | A flood would miss a peer that is connected but not yet reported. |
/// | Both ends report a peer as down before either reports it as up again. No frame of the old session arrives afterwards. | Both ends must reset their state about each other together. |
/// | A restarted node is a new peer with a higher incarnation. The old peer goes down first. | State from a dead process must not apply to its successor. |
/// | A short connection break loses no frame and takes no peer down. | Each view change causes flooding. |
/// | A full queue returns `Busy` with the frame. | Memory stays bounded, and the scope can use another path. |
/// | `send` and `try_send` do not call back into the scope. Reports about one peer are not concurrent. | The caller may hold a lock that a report needs. |
/// | Discovery settles once, after all known nodes have been tried. | A node that is certainly alone can serve at once. |
/// | Nothing is reported after `shutdown`. A later start has a new incarnation. | A scope can be stopped and started again. |
///
/// # Implementing the trait directly
///
/// An `Endpoint` also makes the following reports. They are optional for other transports, but readiness and gap
/// reports are less exact without them. Without the first two, a node that starts cut off serves alone.
/// If neither `discovery_started` nor `discovery_settled` is reported, joins and caches wait for `singleton_timeout`.
///
/// | report | when |
/// |---|---|
/// | `discovery_started` | First. The node is then not ready before `discovery_settled`. If it has met a peer, it waits at most `singleton_timeout`. |
/// | `started_alone` | Before `discovery_settled`, if other nodes or seeds are known and none has answered. |
/// | `expect_dials` | Before `discovery_settled`, if nodes that this one does not know may dial it, as they dial a seed. An `Endpoint` leaves this report to you. |
/// | `discovery_settled` | If none of the known nodes answers, only after `Inbound::singleton_timeout`. |
/// | `problem(Refused)` | Before `discovery_settled`, if every known node that answered refused the link. The first session clears it. |
/// | `problem(NameTaken)` | Another process has taken the name. During the start, `start` fails with `Superseded` instead. |
/// | `peer_left` | Just before `peer_down`, if the peer shut down and all its frames were delivered. |
/// | `peer_died` | Just before `peer_down`, if the peer's address refuses connections. Never for a peer that is only silent. |
/// | `link_refused` | For each refused handshake. |
///
/// You can implement the trait directly, for example on a system that already has ordered, acknowledged sessions. You
/// must then uphold the contract yourself, and should check it with the suite. Report `Problem::Offline` while the
/// transport cannot receive, and forward every report if you wrap another transport. To use the link layer without
/// Tokio, drive [`Links`](crate::transport::link::Links) directly.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Returns the name under which this transport joins the network.
    fn node(&self) -> &NodeId;

    /// Joins the network under a new, higher incarnation and returns the local node's identity.
    ///
    /// From then on the transport reports peers and frames to `inbound`. It can be started again after
    /// [`Transport::shutdown`].
    ///
    /// # Errors
    ///
    /// Returns a [`TransportError`] if the transport is already running, the name is invalid or taken, or the
    /// network cannot be joined. A failed call leaves nothing new running.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future abandons the start. An implementation should stop any task that the call spawned.
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError>;

    /// Queues a frame for `to`, waiting for capacity if the queue is full.
    ///
    /// `Ok` means that the frame was accepted for in-order delivery in the current session with this
    /// incarnation of the peer. It does not mean that the frame has arrived: if the session ends first, the
    /// frame may be lost.
    ///
    /// # Errors
    ///
    /// Returns [`SendError::NoLink`] if there is no session or it ends during the wait, and
    /// [`SendError::TooLarge`] if the frame exceeds [`Transport::max_frame`].
    ///
    /// # Cancel safety
    ///
    /// Must be cancel safe: if the future is dropped, the frame was accepted either whole or not at all.
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError>;

    /// Queues a frame for `to` without waiting. `Ok` has the same meaning as for [`Transport::send`].
    ///
    /// # Errors
    ///
    /// Returns [`SendError::Busy`] if the queue is full, and otherwise the same errors as
    /// [`Transport::send`].
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError>;

    /// Returns the maximum frame length (head plus body) in bytes. The value must never change.
    ///
    /// Only longer frames may fail with [`SendError::TooLarge`]. A scope whose configuration allows longer
    /// frames fails to start.
    fn max_frame(&self) -> usize;

    /// Returns `true` if the scope may accept a broadcast before it has offered the frame to [`Transport::try_send`].
    /// The value must never change.
    ///
    /// The scope then encodes and sends outside its node-wide lock, so its threads serve different peers at once. It
    /// keeps a refused frame and offers it again, and only later broadcasts find the queue full. The built-in
    /// transports return `true`, and a wrapper should pass the value on. An [`endpoint::Endpoint`] does not set it for
    /// the transport that holds it. With the default, `false`, the scope offers the frame first, and `Busy` refuses the
    /// broadcast that is being started.
    fn allows_deferred_sends(&self) -> bool {
        false
    }

    /// Leaves the network, closing every link and stopping every task of the transport.
    ///
    /// Nothing is reported to the [`Inbound`] handle after this returns.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, reports may still arrive. The built-in transports complete a shutdown in the
    /// background once it has begun.
    async fn shutdown(&self);
}

/// Implements `Transport` for a smart pointer, given the header of the `impl`.
macro_rules! forward {
    ($($header:tt)*) => {
        #[async_trait]
        $($header)* {
            fn node(&self) -> &NodeId {
                (**self).node()
            }
            async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
                (**self).start(inbound).await
            }
            async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
                (**self).send(to, frame).await
            }
            fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
                (**self).try_send(to, frame)
            }
            fn allows_deferred_sends(&self) -> bool {
                (**self).allows_deferred_sends()
            }
            fn max_frame(&self) -> usize {
                (**self).max_frame()
            }
            async fn shutdown(&self) {
                (**self).shutdown().await;
            }
        }
    };
}

forward!(impl<T: Transport + ?Sized> Transport for Arc<T>);
// Not for every `Box<T>`: that would conflict with an application's own `impl Transport for Box<Local>`.
forward!(impl Transport for Box<dyn Transport>);

/// The callbacks through which a transport reports to the scope.
///
/// No callback waits. A callback may call [`Transport::try_send`], so the transport must not hold a lock that
/// `try_send` needs while it reports.
pub trait Receiver: Send + Sync + 'static {
    /// Reports that a session with `peer` has begun. Returns before either end transmits a frame in it.
    ///
    /// A `peer` with the local node's own name and a later incarnation means that the local node has been
    /// superseded; the scope then stops participating.
    fn peer_up(&self, peer: Peer);
    /// Reports that the connection to `peer` broke or stopped responding. The session continues, and frames
    /// for the peer stay queued.
    fn peer_suspect(&self, peer: &Peer);
    /// Reports that a suspect session has recovered without losing a frame.
    fn peer_resumed(&self, peer: &Peer);
    /// Reports that the session with `peer` has ended. Follows the last frame from that peer.
    fn peer_down(&self, peer: &Peer);
    /// Reports that `peer` shut down in order and that all its frames were delivered. [`Receiver::peer_down`]
    /// follows at once.
    fn peer_left(&self, _peer: &Peer) {}
    /// Reports that the process of `peer` seems to have ended without an orderly shutdown: its connection closed, and
    /// its address refuses new ones. [`Receiver::peer_down`] follows at once. If the majority of the nodes agrees, the
    /// group members are told of the loss once and without delay, so do not report a peer that is only silent.
    fn peer_died(&self, _peer: &Peer) {}
    /// Reports the transport's current problem, which replaces the previous one. `None` means that it has
    /// none.
    fn problem(&self, _problem: Option<Problem>) {}
    /// Reports that a handshake was refused by either end, for example because the nodes' `Terms` differ or a secret is
    /// wrong.
    fn link_refused(&self) {}
    /// Reports that initial discovery has begun, and promises that [`Receiver::discovery_settled`] follows.
    /// The node is then not ready before that report. If it has met a peer, it waits at most
    /// [`Inbound::singleton_timeout`].
    fn discovery_started(&self) {}
    /// Reports, before [`Receiver::discovery_settled`], that other nodes or seeds are known and none has answered. The
    /// node then [waits for a peer](crate::guide::operations#silent-seeds). If its `min_nodes` is 1, it serves
    /// instead, outside the [majority](crate::guide::failures#the-majority) until it meets another.
    fn started_alone(&self) {}
    /// Reports, before [`Receiver::discovery_settled`], that nodes which knew an earlier process at this address may
    /// take `within` to dial it again. Until then, a node that has met no other acquires no
    /// partitions of a service.
    fn expect_dials(&self, _within: Duration) {}
    /// Reports that initial discovery is complete: every known address has been tried. If none answered, the
    /// transport should first retry them for [`Inbound::singleton_timeout`].
    fn discovery_settled(&self);
    /// Delivers one frame from `peer`.
    fn frame(&self, peer: &Peer, frame: Frame);
    /// Delivers a batch of frames from `peer`, in order.
    ///
    /// Equivalent to calling [`Receiver::frame`] for each, but lets the receiver acknowledge and wake tasks
    /// once per batch.
    fn frames(&self, peer: &Peer, frames: Vec<Frame>) {
        for frame in frames {
            self.frame(peer, frame);
        }
    }
}

/// The parameters on which two nodes must agree to form a link.
///
/// A transport reads them from [`Inbound::terms`] when it starts. The handshake refuses a peer whose values
/// differ, and the refusal states both values.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Terms {
    /// The name of the scope.
    pub scope: String,
    /// The number of ring tokens per node.
    pub vnodes: u32,
    /// The major version of the wire protocol.
    pub protocol: u16,
}

/// The handle through which a transport reports to the scope.
///
/// It holds a weak reference, so a transport never keeps its scope alive. Reports made after the scope has
/// been dropped are ignored.
#[derive(Clone)]
pub struct Inbound {
    receiver: Weak<dyn Receiver>,
    terms: Arc<Terms>,
    singleton_timeout: Duration,
    min_nodes: Option<usize>,
    link_access: LinkAccess,
}

impl Inbound {
    /// Creates a handle that reports to `receiver`, for a scope with the given `terms`.
    pub fn new(receiver: Weak<dyn Receiver>, terms: Terms) -> Self {
        Self {
            receiver,
            terms: Arc::new(terms),
            singleton_timeout: Duration::ZERO,
            min_nodes: Some(1),
            link_access: LinkAccess::default(),
        }
    }

    pub(crate) fn link_access(&self) -> LinkAccess {
        self.link_access.clone()
    }

    /// Sets how long the transport should retry unreachable seeds before it reports them as silent.
    pub(crate) fn with_singleton_timeout(self, singleton_timeout: Duration) -> Self {
        Self { singleton_timeout, ..self }
    }

    /// Sets the scope's `min_nodes`, without which the seeds are counted.
    pub(crate) fn with_min_nodes(self, min_nodes: Option<usize>) -> Self {
        self.link_access.set_counts_seeds(min_nodes.is_none());
        Self { min_nodes, ..self }
    }

    /// Returns how long the transport should retry unreachable seeds before it reports that discovery is
    /// complete. This is the scope's `singleton_timeout`, or zero for a handle made with [`Inbound::new`].
    pub fn singleton_timeout(&self) -> Duration {
        self.singleton_timeout
    }

    /// Returns `true` if the scope's `min_nodes` is 1, so that it need not wait for peers.
    #[cfg(feature = "tcp-no-provider")]
    pub(crate) fn may_start_alone(&self) -> bool {
        self.min_nodes == Some(1)
    }

    /// Returns the parameters that the link handshake must check.
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Calls the receiver, unless it has been dropped.
    fn report(&self, call: impl FnOnce(&dyn Receiver)) {
        if let Some(receiver) = self.receiver.upgrade() {
            call(&*receiver);
        }
    }

    /// Reports a new session. See [`Receiver::peer_up`].
    pub fn peer_up(&self, peer: Peer) {
        self.report(|receiver| receiver.peer_up(peer));
    }

    /// Reports a broken or unresponsive connection. See [`Receiver::peer_suspect`].
    pub fn peer_suspect(&self, peer: &Peer) {
        self.report(|receiver| receiver.peer_suspect(peer));
    }

    /// Reports that a suspect session has recovered. See [`Receiver::peer_resumed`].
    pub fn peer_resumed(&self, peer: &Peer) {
        self.report(|receiver| receiver.peer_resumed(peer));
    }

    /// Reports the end of a session. See [`Receiver::peer_down`].
    pub fn peer_down(&self, peer: &Peer) {
        self.report(|receiver| receiver.peer_down(peer));
    }

    /// Reports an orderly shutdown of a peer. See [`Receiver::peer_left`].
    pub fn peer_left(&self, peer: &Peer) {
        self.report(|receiver| receiver.peer_left(peer));
    }

    /// Reports the probable death of a peer. See [`Receiver::peer_died`].
    pub fn peer_died(&self, peer: &Peer) {
        self.report(|receiver| receiver.peer_died(peer));
    }

    /// Reports the transport's current problem. See [`Receiver::problem`].
    pub fn problem(&self, problem: Option<Problem>) {
        self.report(|receiver| receiver.problem(problem));
    }

    /// Reports a refused handshake. See [`Receiver::link_refused`].
    pub fn link_refused(&self) {
        self.report(|receiver| receiver.link_refused());
    }

    /// Reports that initial discovery has begun. See [`Receiver::discovery_started`].
    pub fn discovery_started(&self) {
        self.report(|receiver| receiver.discovery_started());
    }

    /// Reports that no seed has answered. See [`Receiver::started_alone`].
    pub fn started_alone(&self) {
        self.report(|receiver| receiver.started_alone());
    }

    /// Reports that other nodes may dial this one. See [`Receiver::expect_dials`].
    pub fn expect_dials(&self, within: Duration) {
        self.report(|receiver| receiver.expect_dials(within));
    }

    /// Reports that initial discovery is complete. See [`Receiver::discovery_settled`].
    pub fn discovery_settled(&self) {
        self.report(|receiver| receiver.discovery_settled());
    }

    /// Delivers one frame. See [`Receiver::frame`].
    pub fn frame(&self, peer: &Peer, frame: Frame) {
        self.report(|receiver| receiver.frame(peer, frame));
    }

    /// Delivers a batch of frames. See [`Receiver::frames`].
    pub fn frames(&self, peer: &Peer, frames: Vec<Frame>) {
        self.report(|receiver| receiver.frames(peer, frames));
    }
}

impl fmt::Debug for Inbound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbound").field("terms", &self.terms).finish_non_exhaustive()
    }
}
