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
//! * **Other networks.** [`TcpBuilder::build_with`] runs the same mesh over connections that the application
//!   supplies, such as Unix sockets or WebSockets.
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
mod dial;
mod discovery;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod io;
mod listener;
mod mesh;
mod network;
pub(crate) mod preamble;
mod record;
mod resolver;
mod socket;
mod stats;
pub(crate) mod tls;
mod writer;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use async_trait::async_trait;
use tokio::net::TcpListener;

use crate::transport::driver::{self, LinkDriver, Slot, StartGuard, Stop, TaskGuard, next_incarnation};
use crate::transport::{Frame, Inbound, SendError, Transport, TransportError};
use crate::types::{NodeId, Peer};
use builder::{HostPort, Network, Settings};
use dial::Dialer;
use discovery::{Address, AddressBook};
use mesh::Mesh;
use network::Listener;
use preamble::Preamble;
use stats::Counters;

pub use auth::{RefusalCause, Secret, SecretError};
pub use builder::{TcpBuilder, TcpConfigError, TcpLimits};
#[cfg(feature = "gossip-no-provider")]
pub use discovery::GossipOptions;
pub use discovery::{DiscoveryOptions, DiscoveryStats, MemberInfo, MemberState};
pub use socket::Socket;
pub use stats::TcpStats;
pub use tls::{TlsBuilder, TlsError, TlsOptions};
pub use tokio_rustls::rustls;

/// One node of a TCP mesh. See the [module documentation](self).
pub struct TcpTransport {
    settings: Arc<Settings>,
    counters: Arc<Counters>,
    slot: Slot<Mesh>,
}

// The slot would do this too, but the impl is part of the released API.
impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.slot.begin_shutdown();
    }
}

impl TcpTransport {
    /// Creates a builder for the node named `node`. The name is validated by [`TcpBuilder::build`].
    pub fn builder(node: impl Into<String>) -> TcpBuilder {
        TcpBuilder::new(node.into())
    }

    fn new(settings: Settings) -> Self {
        Self { settings: Arc::new(settings), counters: Arc::default(), slot: Slot::new() }
    }

    /// Returns the address that the transport listens on, or `None` if it is not running or comes from
    /// [`TcpBuilder::build_with`].
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.slot.running()?.local.get().copied()
    }

    /// Returns the other nodes that this node knows of and their states, ordered by name.
    ///
    /// The list is empty if the transport is not running. The state of a node that is not linked comes from
    /// other nodes and may be out of date.
    pub fn members(&self) -> Vec<MemberInfo> {
        self.slot.running().map_or_else(Vec::new, |mesh| mesh.members.lock().to_vec())
    }

    /// Returns a snapshot of the transport's counters.
    pub fn stats(&self) -> TcpStats {
        let mut stats = self.counters.stats();
        if let Some(mesh) = self.slot.running() {
            stats.link = mesh.driver.links(|links| links.stats());
            stats.connections = mesh.connections.lock().len();
        }
        stats
    }

    fn begin(&self, inbound: Inbound) -> Result<(Arc<Mesh>, TaskGuard), TransportError> {
        let settings = &self.settings;
        self.slot.begin(|last| {
            let me = Peer::new(settings.node.clone(), next_incarnation(settings.incarnation, last));
            let (driver, alive) = LinkDriver::new(me, inbound, settings.link.clone());
            driver.links(crate::transport::link::Links::delay_acks);
            driver.links(|links| links.allow_last_dial(settings.link.resume_interval()));
            Ok((Arc::new(Mesh::new(driver, settings.clone(), self.counters.clone())), alive))
        })
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("TcpTransport");
        debug.field("node", &self.settings.node);
        match &self.settings.network {
            Network::Tcp { listen, .. } => debug.field("listen", listen),
            Network::Custom { advertise, .. } => debug.field("advertise", advertise),
        };
        debug.finish_non_exhaustive()
    }
}

#[async_trait]
impl Transport for TcpTransport {
    fn node(&self) -> &NodeId {
        &self.settings.node
    }

    fn allows_deferred_sends(&self) -> bool {
        true
    }

    fn max_frame(&self) -> usize {
        self.settings.link.max_frame
    }

    /// Binds the listen address, and returns when every known address has been tried once or
    /// [`DiscoveryOptions::settle_within`] has elapsed. If no seed has answered by then, discovery settles
    /// later: with the first answer, or after [`Inbound::singleton_timeout`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the transport stops in the background. It can be started again once it has
    /// stopped.
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let failed = |reason: String| TransportError::Failed { reason };
        let (mesh, alive) = self.begin(inbound)?;
        let guard = StartGuard::new(|| mesh.driver.stop(Stop::Graceful));
        let (listener, advertise) = match &self.settings.network {
            Network::Custom { sockets, advertise } => (Listener::Custom(sockets.clone()), advertise.clone()),
            Network::Tcp { listen, advertise } => {
                let advertise = match advertise {
                    Some(address) => Some(resolve("advertise", address).await.map_err(failed)?.remove(0)),
                    None => None,
                };
                let listener = bind(&self.settings, listen, advertise).await.map_err(failed)?;
                let local = listener.local_addr().map_err(|error| failed(error.to_string()))?;
                let _ = mesh.local.set(local);
                (Listener::Tcp(listener), advertise.unwrap_or(local).into())
            }
        };
        launch(&mesh, alive, listener, advertise).map_err(failed)?;
        guard.started(&mesh.driver).await
    }

    /// Queues a frame for `to`, waiting for capacity if the queue is full.
    ///
    /// # Cancel safety
    /// This method is cancel safe: if the future is dropped before it completes, the frame was not queued.
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.slot.send(to, frame).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.slot.try_send(to, frame)
    }

    /// Closes all connections and waits for the transport's tasks to end.
    ///
    /// # Cancel safety
    /// This method is cancel safe. The shutdown starts on the first poll and continues if the future is
    /// dropped.
    async fn shutdown(&self) {
        self.slot.stop(Stop::Graceful).await;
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

/// Returns the address to bind for `listen`. A wildcard that cannot serve the advertised address is exchanged for
/// that of the other family. `is_local` tells whether this machine can bind an address.
fn wildcard_for(listen: SocketAddr, advertise: SocketAddr, is_local: impl Fn(IpAddr) -> bool) -> SocketAddr {
    let ip = match (listen.ip(), advertise.ip().to_canonical()) {
        (ip, _) if !ip.is_unspecified() => return listen,
        // A foreign address belongs to a proxy, which may forward over IPv4.
        (IpAddr::V4(_), own @ IpAddr::V6(_)) if is_local(own) => Ipv6Addr::UNSPECIFIED.into(),
        (ip @ IpAddr::V6(_), IpAddr::V4(_)) if !is_local(ip) => Ipv4Addr::UNSPECIFIED.into(),
        _ => return listen,
    };
    SocketAddr::new(ip, listen.port())
}

async fn bind(
    settings: &Settings,
    listen: &HostPort,
    advertise: Option<SocketAddr>,
) -> Result<TcpListener, String> {
    let mut addresses = resolve("listen", listen).await?;
    if let Some(advertise) = advertise
        && let [listen] = &mut addresses[..]
    {
        *listen = wildcard_for(*listen, advertise, |ip| UdpSocket::bind((ip, 0)).is_ok());
    }
    if let Some(open) =
        addresses.iter().find(|address| !address.ip().is_loopback() && !settings.allow_non_loopback)
    {
        return Err(format!(
            "listen {listen:?} resolves to the non-loopback address {open}, with neither TLS nor a secret"
        ));
    }
    TcpListener::bind(addresses.as_slice())
        .await
        .map_err(|error| format!("could not listen on {listen:?}: {error}"))
}

/// Spawns the listener and the driver task of a new incarnation.
fn launch(mesh: &Arc<Mesh>, alive: TaskGuard, listener: Listener, advertise: Address) -> Result<(), String> {
    let random =
        || getrandom::u64().map_err(|error| format!("the system's random generator failed: {error}"));
    let settings = &mesh.settings;
    let ours = Preamble {
        node: settings.node.clone(),
        scope: mesh.driver.inbound().terms().scope.clone(),
        advertise: advertise.to_string(),
        instance: random()?,
    };
    let me = mesh.driver.me();
    let config = discovery::Config {
        me,
        advertise,
        seeds: settings.seeds.clone(),
        dns: settings.dns.clone(),
        options: settings.discovery.clone(),
        resume_interval: settings.link.resume_interval(),
        gossip: settings.gossip.clone(),
    };
    let mut book = AddressBook::new(config, random()?);
    book.set_retrying(!mesh.driver.inbound().singleton_timeout().is_zero());
    tokio::spawn(listener::listen(mesh.clone(), alive.clone(), ours.clone(), listener));
    let dialer = Dialer { mesh: mesh.clone(), alive: alive.clone(), ours };
    tokio::spawn(driver::run(mesh.clone(), io::TcpIo::new(dialer, book), alive));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a node that advertises its IPv6 address and listens on IPv4 only.
    #[test]
    fn a_wildcard_serves_the_advertised_family() {
        for (listen, advertise, is_local, bound) in [
            ("0.0.0.0:1", "[fd00::1]:2", true, "[::]:1"),
            ("0.0.0.0:1", "[fd00::1]:2", false, "0.0.0.0:1"),
            ("0.0.0.0:1", "10.0.0.1:2", true, "0.0.0.0:1"),
            ("[::]:1", "10.0.0.1:2", true, "[::]:1"),
            ("[::]:1", "10.0.0.1:2", false, "0.0.0.0:1"),
            ("127.0.0.1:1", "[fd00::1]:2", true, "127.0.0.1:1"),
        ] {
            let chosen = wildcard_for(listen.parse().unwrap(), advertise.parse().unwrap(), |_| is_local);
            assert_eq!(chosen.to_string(), bound, "{listen} for {advertise}");
        }
    }
}
