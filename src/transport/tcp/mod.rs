//! A full-mesh TCP transport, with one connection per pair of nodes, secured by mutual TLS or a shared
//! secret.
//!
//! ```text
//!   try_send ─▶ links ──▶ writer ──▶ ┌─────────────────┐ ─▶ reader ──▶ links ──▶ scope
//!               queue,    batches    │ TLS (optional)  │    decodes    deduplicate,
//!               number,   frames     │ TCP, no delay   │    without    order,
//!               resend               └─────────────────┘    copying    acknowledge
//!
//!   listener ─▶ handshake ─▶ preamble, proof ─┐                one task runs timers, dials and discovery
//!               limit                         ├─▶ connection   (seeds, DNS, peer exchange, gossip)
//!   dial ──────────────────▶ preamble, proof ─┘
//! ```
//!
//! * **Session resumption.** The [`link`](crate::transport::link) layer numbers frames and retransmits
//!   unacknowledged ones on the next connection, so an outage that ends within the link's timeouts loses
//!   nothing. If two nodes dial each other at the same time, they keep one of the connections. A half-open
//!   connection does not block a new one.
//! * **Priorities.** Control frames are written before data, and data before bulk. Frames over 64 KiB are
//!   fragmented so that they do not block others, and small frames are coalesced into one write.
//! * **Failure detection and backpressure.** A peer that stops acknowledging becomes suspect and then down;
//!   [`LinkConfig`](super::link::LinkConfig) sets the timeouts. Send queues are bounded, so a sender waits or
//!   gets `Busy`.
//! * **Reconnection.** Seeds are redialled indefinitely, so an isolated node finds the cluster again. See the
//!   [discovery guide](crate::guide::discovery).
//! * **Limits on unauthenticated peers.** Handshakes are limited in size, duration and number, and refusals
//!   are counted by cause. Listening on a non-loopback address requires TLS, a secret or
//!   [`TcpBuilder::insecure`]. See the [security guide](crate::guide::security).
//!
//! # Examples
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::sync::Arc;
//! use muster_router::{Muster, transport::tcp::TcpTransport};
//!
//! let a = Arc::new(TcpTransport::builder("a").listen("127.0.0.1:0").build()?);
//! let rooms_at_a = Muster::builder("rooms").transport(a.clone()).start().await?;
//! let seed = a.local_addr().ok_or("not started")?;
//!
//! let b = TcpTransport::builder("b").listen("127.0.0.1:0").seed(seed.to_string()).build()?;
//! let rooms_at_b = Muster::builder("rooms").transport(b).start().await?;
//!
//! let mut inbox = rooms_at_b.subscribe("lobby").await?;
//! rooms_at_a.broadcast("lobby", "hello").await?;
//! assert_eq!(inbox.recv().await.ok_or("closed")?.payload(), "hello");
//! assert_eq!(a.stats().connections, 1);
//! # Ok(())
//! # }
//! ```

pub(crate) mod auth;
mod builder;
mod connection;
mod discovery;
mod driver;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod listener;
mod mesh;
pub(crate) mod preamble;
mod record;
mod resolver;
mod stats;
pub(crate) mod tls;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwapOption;
use async_trait::async_trait;
use tokio::net::TcpListener;

use crate::sync::Mutex;
use crate::transport::{Frame, Inbound, SendError, Transport, TransportError};
use crate::types::{Incarnation, NodeId, Peer};
use builder::{HostPort, Settings};
use discovery::AddressBook;
use driver::Driver;
use mesh::{Mesh, Phase, TaskGuard};
use preamble::Preamble;
use stats::Counters;

pub use auth::{RefusalCause, Secret, SecretError};
pub use builder::{TcpBuilder, TcpConfigError, TcpLimits};
#[cfg(feature = "gossip")]
pub use discovery::GossipOptions;
pub use discovery::{DiscoveryOptions, DiscoveryStats, MemberInfo, MemberState};
pub use stats::TcpStats;
pub use tls::{TlsError, TlsOptions};

/// One node of a TCP mesh. See the [module documentation](self).
pub struct TcpTransport {
    settings: Arc<Settings>,
    counters: Arc<Counters>,
    /// The current or most recent incarnation. Written under the `last` lock; every send reads it without
    /// locking.
    mesh: ArcSwapOption<Mesh>,
    /// The highest incarnation number used so far.
    last: Mutex<u64>,
}

impl TcpTransport {
    /// Creates a builder for the node named `node`. The name is validated by [`TcpBuilder::build`].
    pub fn builder(node: impl Into<String>) -> TcpBuilder {
        TcpBuilder::new(node.into())
    }

    fn new(settings: Settings) -> Self {
        let settings = Arc::new(settings);
        Self { settings, counters: Arc::default(), mesh: ArcSwapOption::empty(), last: Mutex::default() }
    }

    /// Returns the address that the transport listens on, or `None` if it is not running.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.mesh()?.local.get().copied()
    }

    /// Returns the other nodes that this node knows of and their states, ordered by name.
    ///
    /// The list is empty if the transport is not running. The state of a node that is not linked comes from
    /// other nodes and may be out of date.
    pub fn members(&self) -> Vec<MemberInfo> {
        self.mesh().map_or_else(Vec::new, |mesh| mesh.members.lock().to_vec())
    }

    /// Returns a snapshot of the transport's counters.
    pub fn stats(&self) -> TcpStats {
        let mut stats = self.counters.stats();
        if let Some(mesh) = self.mesh() {
            let state = mesh.state.lock();
            stats.link = state.links.stats();
            stats.connections = state.connections.len();
        }
        stats
    }

    /// Returns the current incarnation, unless all its tasks have ended.
    fn mesh(&self) -> Option<Arc<Mesh>> {
        self.mesh.load_full().filter(|mesh| !mesh.has_ended())
    }

    fn begin(&self, inbound: Inbound) -> Result<(Arc<Mesh>, TaskGuard), TransportError> {
        let mut last = self.last.lock();
        if self.mesh().is_some() {
            return Err(TransportError::AlreadyStarted { node: self.settings.node.clone() });
        }
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let clock = u64::try_from(clock).unwrap_or(u64::MAX);
        let clock = self.settings.incarnation.map_or(clock, Incarnation::get);
        // exceed every earlier incarnation of this transport, even if the clock went back
        *last = clock.max(last.saturating_add(1));
        let incarnation = Incarnation::new(*last).unwrap_or(Incarnation::MIN);
        let (mesh, alive) = Mesh::new(self.settings.clone(), self.counters.clone(), inbound, incarnation);
        self.mesh.store(Some(mesh.clone()));
        Ok((mesh, alive))
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport")
            .field("node", &self.settings.node)
            .field("listen", &self.settings.listen)
            .finish_non_exhaustive()
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        if let Some(mesh) = &*self.mesh.load() {
            mesh.stop();
        }
    }
}

/// Stops the mesh if `start` fails or is cancelled.
struct StartGuard(Option<Arc<Mesh>>);

impl Drop for StartGuard {
    fn drop(&mut self) {
        if let Some(mesh) = self.0.take() {
            mesh.stop();
        }
    }
}

#[async_trait]
impl Transport for TcpTransport {
    fn node(&self) -> &NodeId {
        &self.settings.node
    }

    fn max_frame(&self) -> usize {
        self.settings.link.max_frame
    }

    /// Binds the listen address, and returns when every known address has been tried once or
    /// [`DiscoveryOptions::settle_within`] has elapsed.
    ///
    /// # Cancel safety
    /// If the future is dropped, the transport stops in the background. It can be started again once it has
    /// stopped.
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let failed = |reason: String| TransportError::Failed { reason };
        tokio::runtime::Handle::try_current().map_err(|error| failed(error.to_string()))?;
        let (mesh, alive) = self.begin(inbound)?;
        let mut start_guard = StartGuard(Some(mesh.clone()));
        let listener = bind(&self.settings).await.map_err(failed)?;
        let local = listener.local_addr().map_err(|error| failed(error.to_string()))?;
        let advertise = match &self.settings.advertise {
            Some(address) => resolve("advertise", address).await.map_err(failed)?.remove(0),
            None => local,
        };
        let _ = mesh.local.set(local);
        launch(&mesh, alive, listener, advertise).map_err(failed)?;
        let mut phase = mesh.phase.clone();
        let started = phase.wait_for(|phase| !matches!(phase, Phase::Starting)).await;
        if !started.is_ok_and(|phase| matches!(*phase, Phase::Running)) {
            return Err(mesh.failure());
        }
        start_guard.0 = None;
        let me = mesh.settle();
        let mut last = self.last.lock();
        *last = (*last).max(me.incarnation.get());
        Ok(me)
    }

    /// Queues a frame for `to`, waiting for capacity if the queue is full.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the frame was not queued.
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let Some(mesh) = self.mesh() else { return Err(SendError::NoLink(frame)) };
        mesh.waiters.send(to, frame, |to, frame| mesh.try_send(to, frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        match &*self.mesh.load() {
            Some(mesh) if !mesh.has_ended() => mesh.try_send(to, frame),
            Some(_) | None => Err(SendError::NoLink(frame)),
        }
    }

    /// Closes all connections and waits for the transport's tasks to end.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The shutdown starts on the first poll and continues if the future is
    /// dropped.
    async fn shutdown(&self) {
        let Some(mesh) = self.mesh.load_full() else { return };
        mesh.stop();
        // every task holds the sender, so the channel closes when the last task ends
        let mut phase = mesh.phase.clone();
        while phase.changed().await.is_ok() {}
        let _last = self.last.lock();
        if self.mesh.load().as_ref().is_some_and(|there| Arc::ptr_eq(there, &mesh)) {
            self.mesh.store(None);
        }
    }
}

async fn resolve(option: &str, address: &HostPort) -> Result<Vec<SocketAddr>, String> {
    let text = address.as_str();
    let found: Vec<SocketAddr> = match tokio::net::lookup_host(text).await {
        Ok(found) => found.collect(),
        Err(error) => return Err(format!("{option} {text} could not be resolved: {error}")),
    };
    if found.is_empty() { Err(format!("{option} {text} resolved to no address")) } else { Ok(found) }
}

async fn bind(settings: &Settings) -> Result<TcpListener, String> {
    let addresses = resolve("listen", &settings.listen).await?;
    if let Some(open) =
        addresses.iter().find(|address| !address.ip().is_loopback() && !settings.allow_non_loopback)
    {
        return Err(format!(
            "listen {:?} resolves to the non-loopback address {open}, with neither TLS nor a secret",
            settings.listen
        ));
    }
    TcpListener::bind(addresses.as_slice())
        .await
        .map_err(|error| format!("could not listen on {:?}: {error}", settings.listen))
}

/// Spawns the listener and the driver task of a new incarnation.
fn launch(
    mesh: &Arc<Mesh>,
    alive: TaskGuard,
    listener: TcpListener,
    advertise: SocketAddr,
) -> Result<(), String> {
    let random =
        || getrandom::u64().map_err(|error| format!("the system's random generator failed: {error}"));
    let settings = &mesh.settings;
    let ours = Preamble {
        node: settings.node.clone(),
        scope: mesh.inbound.terms().scope.clone(),
        advertise: advertise.to_string(),
        instance: random()?,
    };
    let me = mesh.state.lock().links.me().clone();
    let config = discovery::Config {
        me,
        advertise,
        seeds: settings.seeds.clone(),
        dns: settings.dns.clone(),
        options: settings.discovery.clone(),
        gossip: settings.gossip.clone(),
    };
    let book = AddressBook::new(config, random()?);
    tokio::spawn(listener::listen(mesh.clone(), alive.clone(), ours.clone(), listener));
    tokio::spawn(Driver::new(mesh.clone(), alive, ours, book).run());
    Ok(())
}
