//! Building blocks for a custom transport.
//!
//! An [`Endpoint`] implements everything in a transport except the network. It owns the queues, tasks and
//! timers, drives the [link layer](super::link) and reports to the scope, and so upholds the
//! [`Transport`](super::Transport) contract. Your code discovers nodes and opens connections to them. A
//! connection is a `Stream` and a `Sink` of `Bytes` messages, which must arrive whole and in order.
//!
//! ```text
//!   your transport                         Endpoint                                  scope
//!   ──────────────                         ────────                                  ──────
//!   start ───────────────▶ Endpoint::start(inbound, |running| …)
//!   incoming connection ─▶ Running::accepted(stream, sink) ─┐
//!   discovered node ─────▶ Running::attempt(node) ──▶ dial  ├──▶ Links ──▶ peer_up, frame, peer_down, …
//!                          Attempt::carry(stream, sink) ────┘
//!   try_send, send, shutdown: forwarded to the Endpoint
//! ```
//!
//! The [`own_transport`](crate::guide::own_transport) guide shows a shorter way, in which the library does the
//! discovery and the authentication too.
//!
//! # Steps
//!
//! An endpoint dials nodes by name and has no seeds, so your discovery must list every node.
//! `tests/transport/own_transport/channels.rs` is a complete transport of this kind.
//!
//! 1. **Hold an `Endpoint`**, and forward `node`, `send`, `try_send`, `max_frame` and `shutdown` to it.
//! 2. **Set [`LinkConfig::max_frame`](crate::transport::link::LinkConfig::max_frame)** to your network's message limit
//!    minus [`MESSAGE_OVERHEAD`]. WebSocket libraries often allow 16 MiB. A message above the network's limit breaks
//!    the connection on every retransmission. The value must exceed the scope's `max_payload_len` and be equal on all
//!    nodes, and such a frame must take well under `ping_timeout` to send.
//! 3. **Start.** Bind your listener, then call [`Endpoint::start`], or [`Endpoint::start_async`] if a step must await.
//!    Do not dial before that. In its closure:
//!    * register the node's name with your discovery, through a guard that removes it again, and fail if the name is
//!      taken;
//!    * spawn your tasks with [`Running::spawn`], so that they end with the incarnation;
//!    * return the names of the known peers.
//! 4. **Accept.** Pass each inbound connection to [`Running::accepted`] in its own task. The call returns when the
//!    connection ends. Authenticate first and pass the verified name; otherwise the link layer trusts the name in the
//!    peer's greeting. By default, connections beyond [`MAX_CONNECTIONS`] are dropped and counted.
//! 5. **Dial.** Call [`Running::attempt`] for each known name, every 50 ms or more often, and when discovery changes.
//!    With a longer period, an outage just below `reconnect_grace` can end a session. The call returns `None` while the
//!    peer is connected or in back-off. Put a timeout on your own dial and handshake. If both ends dial, one connection
//!    is closed, so it is cheaper to dial only from the lower name.
//!
//! While your network is down, report [`Problem::Offline`](super::Problem::Offline) through a clone of the [`Inbound`]
//! handle, so that the node stops serving.
//!
//! An endpoint does not turn on [deferred sends](super::Transport::allows_deferred_sends), so the scope sends each
//! broadcast under a node-wide lock.
//!
//! # Common mistakes
//!
//! The last column names the tests of the conformance suite.
//!
//! | mistake | effect | detected by |
//! |---|---|---|
//! | one loop that alternates between reading and writing | both ends block while writing | `order_per_lane`, `shutdown_while_sending` |
//! | a message limit below `max_frame` plus overhead | the connection breaks on the same frame forever | `large_and_empty_frames` |
//! | an unbounded queue between endpoint and socket | memory grows when a peer stops reading | `back_pressure` |
//! | a sink that reports a flush too early | the last frames of a burst are delayed or lost | `order_per_lane`, `down_after_the_last_frame` |
//! | a sink that waits for one round trip for each message, as when it awaits a broker's reply to each publish | each frame costs a round trip; send without waiting, and collect the replies when the sink is flushed | timeouts in the tests of heavy load, such as `order_per_lane`, while frames are still arriving |
//! | dropping a connection instead of closing it | frames in flight are lost | `down_after_the_last_frame` |
//! | holding connections in tasks that `Running::spawn` did not start | they report events or keep the name after shutdown | `restart_on_the_same_value`, `shutdown_while_sending` |
//! | letting a second node register a live name | the first is no longer dialled, and peers confuse the two | `duplicate_identity`, if `Harness::refuses_duplicates` is true |
//! | a discovery entry that outlives its node | a restart is refused, or waits for a dead peer | `down_after_the_last_frame`, `restart_on_the_same_value`, `crash_is_down_for_the_others` |
//! | returning no names from `start` although peers are known | the node serves alone before it meets them | `discovery_settles_once` |
//! | dialling without a timeout | the start waits for an address that drops packets | not covered; write your own test |
//! | passing your protocol's pings or text messages to the endpoint | they fail to decode and break the connection | `malformed` in `Endpoint::stats` |
//!
//! To inject faults into an `Endpoint`, use [`Endpoint::break_connection`] for the suite's `blip` (a broken
//! connection), and [`Endpoint::abort`] for `crash`. For `cut` (a partition), break the connection and hide the two
//! nodes from each other in discovery. `testing::conformance::patient_links()` returns timeouts that are long enough
//! for a loaded machine.

mod connection;
mod dials;
mod io;

use std::fmt;
use std::future::{Future, ready};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use futures_sink::Sink;

use super::driver::{self, Awaited, LinkDriver, Slot, StartGuard, Stop, next_incarnation};
use super::link::{LinkConfig, LinkStats, Links};
use super::{Frame, Inbound, SendError, TransportError};
use crate::types::{NodeId, Peer, VecSet};
use io::{EndpointIo, Shared, Tasks};

/// The network-independent part of a transport. See the [module documentation](self).
///
/// A transport holds one `Endpoint` and forwards the methods of [`Transport`](super::Transport) to it.
/// Dropping a running endpoint shuts it down gracefully in the background. Requires a Tokio runtime with the
/// time driver enabled.
pub struct Endpoint {
    node: NodeId,
    config: LinkConfig,
    max_connections: usize,
    slot: Slot<Shared>,
}

// Dropping `slot` would begin the shutdown too. This impl stays because it is part of the released API.
impl Drop for Endpoint {
    fn drop(&mut self) {
        self.slot.begin_shutdown();
    }
}

impl Endpoint {
    /// Creates a stopped endpoint for `node`.
    ///
    /// Choose [`LinkConfig::max_frame`] so that the network can carry a message of that length plus
    /// [`MESSAGE_OVERHEAD`] in well under [`LinkConfig::ping_timeout`]. A scope whose
    /// [`Config`](crate::Config) allows longer frames fails to start.
    pub fn new(node: NodeId, config: LinkConfig) -> Self {
        Self { node, config, max_connections: MAX_CONNECTIONS, slot: Slot::new() }
    }

    /// Sets the limit on concurrent connections, incoming and outgoing together. The default is
    /// [`MAX_CONNECTIONS`], and 0 is treated as 1.
    ///
    /// A connection above the limit is dropped and counted in [`Endpoint::turned_away`]. A node needs one
    /// connection per peer, and briefly two.
    #[must_use]
    pub fn max_connections(mut self, connections: usize) -> Self {
        self.max_connections = connections.max(1);
        self
    }

    /// Returns the node's name. Implements [`Transport::node`](super::Transport::node).
    pub fn node(&self) -> &NodeId {
        &self.node
    }

    /// Returns [`LinkConfig::max_frame`]. Implements [`Transport::max_frame`](super::Transport::max_frame).
    pub fn max_frame(&self) -> usize {
        self.config.max_frame
    }

    /// Starts the endpoint under a new, higher incarnation. Implements
    /// [`Transport::start`](super::Transport::start).
    ///
    /// `join` receives a [`Running`] handle. It should spawn the tasks that accept and dial connections with
    /// [`Running::spawn`], and return the nodes known to exist, without waiting to connect to them.
    ///
    /// This method then waits until each of those nodes is linked, has refused the link or has proved unreachable. It
    /// waits for at most [`LinkConfig::handshake_timeout`]; a pause of the process counts as at most a tenth of that.
    /// Discovery settles (the scope is told that initial discovery is complete) at the same time, unless all those
    /// nodes were unreachable: it then settles with the first answer, or after [`Inbound::singleton_timeout`].
    ///
    /// # Errors
    ///
    /// * [`TransportError::AlreadyStarted`] if the endpoint is running.
    /// * [`TransportError::Superseded`] if a live node with the same name is found during the start.
    /// * [`TransportError::Failed`] if there is no Tokio runtime, or the endpoint is stopped during the
    ///   start.
    /// * Any error that `join` returns.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future stops the new incarnation and its tasks.
    pub async fn start<J, N>(&self, inbound: Inbound, join: J) -> Result<Peer, TransportError>
    where
        J: FnOnce(Running) -> Result<N, TransportError>,
        N: IntoIterator<Item = NodeId>,
    {
        self.start_async(inbound, |running| ready(join(running).map(Vec::from_iter))).await
    }

    /// Like [`Endpoint::start`], with a `join` that can await, for example to register with a discovery service or to
    /// subscribe at a broker.
    ///
    /// Connections that are accepted or dialled meanwhile carry nothing until `join` has finished. The endpoint puts
    /// no timeout on `join`, and its own timeouts begin afterwards.
    ///
    /// # Errors
    ///
    /// The same as for [`Endpoint::start`]. If `join` fails, the tasks that it has spawned are cancelled.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future drops that of `join`, and stops the new incarnation and its tasks. So does a
    /// shutdown during `join`.
    pub async fn start_async<J, F, N>(&self, inbound: Inbound, join: J) -> Result<Peer, TransportError>
    where
        J: FnOnce(Running) -> F,
        F: Future<Output = Result<N, TransportError>>,
        N: IntoIterator<Item = NodeId>,
    {
        let (shared, alive) = self.slot.begin(|last| {
            let me = Peer::new(self.node.clone(), next_incarnation(None, last));
            let (driver, alive) = LinkDriver::new(me, inbound, self.config.clone());
            // Fix the incarnation number now. Both ends may dial, and two connections from an incarnation that can
            // still change would look like two processes with the same name.
            driver.links(Links::settle);
            let resume_interval = self.config.resume_interval();
            driver.links(|links| links.allow_last_dial(resume_interval));
            Ok((Arc::new(Shared::new(driver, self.max_connections, resume_interval)), alive))
        })?;
        let guard = StartGuard::new(|| shared.driver.stop(Stop::Abort));
        let tasks = Tasks(shared.clone());
        let others = |nodes: N| nodes.into_iter().filter(|node| *node != self.node).collect::<VecSet<_>>();
        let joined = shared.driver.unless_stopped(join(Running(shared.clone()))).await.map(others);
        let known = match joined {
            Ok(known) => known,
            Err(error) => {
                drop(guard);
                tasks.shutdown().await;
                return Err(error);
            }
        };
        let awaited = Awaited::new(known, shared.driver.now(), self.config.handshake_timeout);
        let run = driver::run(shared.clone(), EndpointIo { shared: shared.clone(), awaited }, alive.clone());
        shared.joined.send_replace(true);
        tokio::spawn(async move {
            run.await;
            tasks.shutdown().await;
            drop(alive);
        });
        guard.started(&shared.driver).await
    }

    /// Queues a frame without waiting. Implements [`Transport::try_send`](super::Transport::try_send).
    ///
    /// # Errors
    ///
    /// Returns [`SendError::Busy`] if the queue is full, and otherwise the same errors as [`Endpoint::send`].
    pub fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.slot.try_send(to, frame)
    }

    /// Queues a frame, waiting for capacity. Implements [`Transport::send`](super::Transport::send).
    ///
    /// # Errors
    ///
    /// Returns [`SendError::NoLink`] if there is no session with `to` or it ends during the wait, and
    /// [`SendError::TooLarge`] if the frame exceeds [`Endpoint::max_frame`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. If the future is dropped before it completes, the frame was not accepted.
    pub async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.slot.send(to, frame).await
    }

    /// Shuts down gracefully. Implements [`Transport::shutdown`](super::Transport::shutdown).
    ///
    /// Spends at most one second on writing the queued frames and notifying the peers, then stops all tasks.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Once the future has been polled, the shutdown completes in the background.
    pub async fn shutdown(&self) {
        self.slot.stop(Stop::Graceful).await;
    }

    /// Stops without notifying the peers, as if the process had been killed. Intended for tests.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Once the future has been polled, the endpoint stops in the background.
    pub async fn abort(&self) {
        self.slot.stop(Stop::Abort).await;
    }

    /// Breaks the connections to `node` to simulate a network fault. The node may be redialled immediately.
    /// Intended for tests.
    pub fn break_connection(&self, node: &NodeId) {
        if let Some(shared) = self.slot.running() {
            shared.driver.break_connections(node);
        }
    }

    /// Returns the link counters of the current incarnation, or zeros if the endpoint is not running.
    pub fn stats(&self) -> LinkStats {
        self.slot.running().map(|shared| shared.driver.links(|links| links.stats())).unwrap_or_default()
    }

    /// Returns how many connections the current incarnation has dropped because of the [connection
    /// limit](Endpoint::max_connections), or 0 if the endpoint is not running.
    pub fn turned_away(&self) -> u64 {
        self.slot.running().map_or(0, |shared| shared.turned_away.load(std::sync::atomic::Ordering::Relaxed))
    }
}

/// The default for [`Endpoint::max_connections`].
pub const MAX_CONNECTIONS: usize = 4096;

/// An upper bound on the bytes that an [`Endpoint`] adds to a frame when it encodes it as a message.
pub const MESSAGE_OVERHEAD: usize = 64;

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("node", &self.node).finish_non_exhaustive()
    }
}

/// A handle to one incarnation of an [`Endpoint`], for use by the transport's tasks.
///
/// Cloning is cheap. Once that incarnation has stopped, the handle spawns no tasks and carries no
/// connections.
#[derive(Clone)]
pub struct Running(Arc<Shared>);

impl Running {
    /// Returns the local node's name.
    pub fn node(&self) -> &NodeId {
        self.0.driver.node()
    }

    /// Spawns a task that is tied to this incarnation.
    ///
    /// The task is cancelled when the endpoint stops. In a graceful shutdown that happens after the peers
    /// have been notified.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.0.tasks.lock() {
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(task, &self.0.runtime);
        }
    }

    /// Returns a permit to dial `node`, if it should be dialled now. Call this periodically for every
    /// discovered node.
    ///
    /// Returns `None` for the local node, while `node` has a connection or an attempt in progress, and during
    /// a backoff. The first retry is immediate. Later ones wait from 10 ms, doubling up to 1 s, with jitter.
    /// After a refusal the wait is 2 s.
    ///
    /// While a session with `node` can still resume, the backoff is at most 100 ms. Call this at least every
    /// 50 ms, so that an outage as long as [`LinkConfig::reconnect_grace`] loses no frame.
    pub fn attempt(&self, node: &NodeId) -> Option<Attempt> {
        let driver = &self.0.driver;
        let due = node != driver.node()
            && !driver.is_stopping()
            && !driver.links(|links| links.has_connection(node))
            && self.0.dials.lock().begin(node, driver.now());
        if !due {
            return None;
        }
        Some(Attempt { shared: self.0.clone(), node: node.clone() })
    }

    /// Runs an incoming connection until it breaks or is no longer needed, then drops both halves.
    ///
    /// If the network has authenticated the remote node, pass its name as `who`; a peer that claims another
    /// name then gets no link. With `None`, the claimed name is trusted.
    ///
    /// `stream` must yield exactly the messages written to the remote sink. It is read while `sink` is being
    /// written. Returns immediately if the [connection limit](Endpoint::max_connections) has been reached.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future breaks the connection, and the session can resume on another.
    pub async fn accepted<R, W, E>(&self, who: Option<NodeId>, stream: R, sink: W)
    where
        R: Stream<Item = Result<Bytes, E>>,
        W: Sink<Bytes>,
    {
        connection::carry(&self.0, who, false, stream, sink).await;
    }
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Running").field(self.node()).finish()
    }
}

/// A permit to dial one node once, returned by [`Running::attempt`].
///
/// Dropping it without calling [`Attempt::carry`] records a failed dial.
#[must_use = "dropping an `Attempt` records a failed dial"]
pub struct Attempt {
    shared: Arc<Shared>,
    node: NodeId,
}

impl Attempt {
    /// Returns the node to dial.
    pub fn node(&self) -> &NodeId {
        &self.node
    }

    /// Runs the dialled connection until it breaks or is no longer needed, then drops both halves.
    ///
    /// If a node other than [`Attempt::node`] answers, it gets no link.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe. Dropping the future breaks the connection, and the session can resume on another.
    pub async fn carry<R, W, E>(self, stream: R, sink: W)
    where
        R: Stream<Item = Result<Bytes, E>>,
        W: Sink<Bytes>,
    {
        connection::carry(&self.shared, Some(self.node.clone()), true, stream, sink).await;
    }
}

/// Schedules the next dial of the node. During the start, also tells the driver's task that the node has been tried.
impl Drop for Attempt {
    fn drop(&mut self) {
        let Shared { driver, dials, resume_interval, attempted, .. } = &*self.shared;
        let now = driver.now();
        let seed = driver.me().incarnation.get();
        let is_resuming = driver.links(|links| links.is_resuming(&self.node));
        let max_wait = if is_resuming { *resume_interval } else { Duration::MAX };
        dials.lock().end(&self.node, now, seed, max_wait);
        if driver.is_starting() {
            attempted.lock().push(self.node.clone());
            driver.waker().notify_one();
        }
    }
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Attempt").field(&self.node).finish()
    }
}
