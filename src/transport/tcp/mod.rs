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
//!   [TCP guide](crate::guide::tcp).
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
//!
//! # Dialling
//!
//! * **An outage of up to `reconnect_grace` (2 s) loses nothing**, such as the restart of a proxy that refuses or
//!   closes connections meanwhile. A peer whose connection broke is dialled every 50 to 100 ms, and its session is kept
//!   200 ms past the grace for the last dial and its handshake. A crashed peer is thus down after 2.2 s. Allow a longer
//!   grace if a handshake (up to six round trips) takes over 100 ms, or if dials hang during the outage.
//! * **Retries never stop.** Without a session, the back-off doubles from 50 ms to 5 s, less a random jitter of up to
//!   half. An isolated node therefore rejoins within seconds after the network recovers.
//! * **A node has at most one dial in progress to each peer**, and never dials its own advertised address or that of a
//!   linked peer.
//! * **A node's own advertised address takes precedence.** Addresses reported by others are used only while it is not
//!   linked. A node can thus restart at a new address, but no peer can redirect an existing link.
//! * **Stale addresses expire** after 10 minutes without a DNS answer, a peer's report or a link that confirms them.
//!   Seeds never expire. Addresses of dead nodes are not passed on.
//! * **Limits** are 4,096 addresses, 64 concurrent dials and 64 KiB per discovery message. The excess is ignored and
//!   counted in `TcpStats::discovery`.
//!
//! `.discovery(DiscoveryOptions)` sets these times, and `.resolver(..)` replaces the system's DNS resolver.
//!
//! # A load balancer as the seed
//!
//! A balancer may send a node to itself or to a peer that it knows, so nodes that start together can form separate
//! clusters at first. Each node therefore *probes* its seeds: it dials them and resolves their names again, until the
//! clusters have met. That usually takes under a second; 16 rounds of probes fit in 30 s. Set `min_nodes` if a node
//! must not serve in a smaller cluster meanwhile.
//!
//! | seed | probes |
//! |---|---|
//! | the address that a linked node advertises | None. |
//! | another address that always leads to one node, as behind NAT; a name whose answer stays the same | 20 rounds in the first two minutes, then none while that node is linked. |
//! | an address or a name that has led to two live nodes; an address that leads back to a node without links | The same 20, then one every 30 to 60 s. These also heal a split after which the sides have forgotten each other's addresses. |
//!
//! A round probes one address and one name, so several seeds take turns and add no traffic. Half of the rounds, chosen
//! at random, do so twice, which keeps nodes out of step with a round-robin balancer. The wait between rounds begins at
//! 50 ms and doubles after every second one. It begins again when a node loses its last link. Addresses from `.dns(..)`
//! are probed like seeds.
//!
//! A probe that reaches a linked peer is closed after authentication, and does not touch the session. Probes count as
//! dials in `TcpStats`. They are logged or counted as refusals only if they reach an incompatible node.
//!
//! The balancer must vary its choice for one client, so turn off affinity by client address. A rotating DNS record
//! changes only as often as your resolver's cache allows.
//!
//! # Start-up
//!
//! `start` returns when each known address has been tried once, after 5 s at most. Joins and readiness wait until
//! discovery has *settled*:
//!
//! | situation | discovery settles | the node is then |
//! |---|---|---|
//! | It has no seed but itself. | When a peer dials it, or [none has done so in time](crate::guide::operations#a-node-without-seeds); `start` waits for that. If the seed is not its advertised address, three rounds of probes (300 ms) must have led back to it too. | Ready with that peer's cluster. Without a peer: ready on loopback or with `min_nodes(1)`, and otherwise waiting for one. |
//! | A seed answers. | When the peers that the seed lists have been tried. Other seeds get 250 ms more to answer. | Ready with the cluster. A new cluster [waits for most of its seeds](crate::guide::operations#silent-seeds). |
//! | No seed can be reached or resolved. | With the first answer, or after `singleton_timeout` (5 s). Retries are at most 200 ms apart until then. | [Waiting for a peer](crate::guide::operations#silent-seeds). With `min_nodes(1)`: ready and alone, with a warning that lists the seeds. |
//! | Every seed that answers refuses it, for example for its secret, TLS, scope or `vnodes`. | At once. | Not ready and not serving until its first link. `until_ready` and `health()` give the refusals. |
//!
//! Silent seeds need a warning at once only if the node waits for them without `min_nodes`, or if that lets it serve
//! alone or with fewer than half of the nodes that it knows of. Otherwise the warning comes if they stay silent for a
//! minute. A name's failed lookups are also logged after a minute. A handshake that is interrupted or times out is
//! counted, and logged at debug level.
//!
//! Only a node's own dials during its start count as refusals, so a misconfigured newcomer never makes a running node
//! unready. A node without TLS closes a TLS connection silently. To tell that from a proxy without a backend, a
//! starting TLS node follows up with an anonymous plaintext greeting, which the other node logs as `tls-probe`.
//!
//! If two processes use one name, the later one takes it over as soon as it links with a third node. The earlier one
//! learns that when it redials: it stops serving, and its subscriptions close with `ClosedReason::Superseded`. A
//! process whose only seed has its own name is refused.
//!
//! # Gossip
//!
//! With gossip (SWIM, implemented by [foca](https://docs.rs/foca)), each node probes one peer per second. If the direct
//! probe fails, it asks three other peers to try. This adds three things:
//!
//! * **A broken link is distinguished from a dead node** by an actual probe. Without gossip, an unlinked node is
//!   `Unreachable` while some peer reports a link to it, and otherwise `Down`.
//! * **All nodes agree on liveness**, even with one-way packet loss. This takes about 5 s (`suspicion`) after the first
//!   failed probe, plus a few hundred milliseconds to spread. The first probe can take up to one `probe_interval` per
//!   node.
//! * **A node that shuts down announces it**, and is `Down` everywhere at once.
//!
//! `TcpTransport::members` returns a state for each node:
//!
//! | `MemberState` | meaning |
//! |---|---|
//! | `Linked` | This node has a link to it. |
//! | `Unreachable` | There is no link, but other nodes reach it. Check the network between the two. |
//! | `Suspect` | It has answered no probe, and can still refute the suspicion. |
//! | `Down` | It has failed or left. |
//!
//! Gossip affects only dialling and `members()`. It never takes a link up or down, and routing depends on the links
//! alone.
//!
//! `GossipOptions::lan()` suits one region and sends about three small messages per node and second.
//! `GossipOptions::wan()` has longer timeouts. Use the same options on all nodes. Gossip members also expire after 10
//! minutes; a node that has lost all of them recovers through its seeds and DNS names.
//!
//! # Security
//!
//! | threat | no protection | secret | TLS | both |
//! |---|---|---|---|---|
//! | an outsider joins the cluster | possible | prevented | prevented | prevented |
//! | an eavesdropper reads messages | possible | **possible** | prevented | prevented |
//! | an on-path attacker alters or injects messages | possible | **possible** | prevented | prevented |
//! | a node uses another node's name | possible | **possible** | prevented | prevented |
//! | a relay forwards the handshake between two nodes | possible | **possible** | prevented without their certificates | prevented, even with one |
//! | a node's files are stolen | | access under any name | access under one name, until the certificate expires | access under one name, only with the secret |
//! | unauthenticated peers exhaust memory, sockets or tasks | bounded | bounded | bounded | bounded |
//!
//! * **A shared secret** authenticates both ends when a connection opens. The secret is never sent, and a proof cannot
//!   be replayed or reflected. Later traffic is neither encrypted nor signed. Use it on a private network, and against
//!   mistakes such as a test node that dials production.
//! * **TLS** authenticates each node by name and protects the traffic. Use it if the network is untrusted, or if one
//!   compromised node must not be able to impersonate the others.
//! * **Neither** protects against an authenticated node that misbehaves, or an attacker who can cut or slow the
//!   network. Connection floods are bounded and counted ([`TcpLimits`]), but they can use up one address's share of
//!   handshakes and so delay other connections from that address.
//!
//! `build()` rejects an address other than loopback unless you configure a secret, TLS or `.insecure()`. Both ends must
//! use the same mechanisms; otherwise they refuse each other and report both modes.
//!
//! An unauthenticated peer may send 1 KiB (after the TLS handshake, which rustls bounds) within a few seconds, and the
//! number of such connections is limited. Port scanners, HTTP clients, unexpected TLS, random bytes and oversized
//! lengths are detected from their first bytes and get no response. A peer that speaks the protocol is told why it was
//! refused, so it can learn the node's name, scope and address. With TLS it learns only the contents of the
//! certificate.
//!
//! ## Certificates
//!
//! [`TlsOptions`] says how a certificate names its node. It must also be valid on the clocks of both ends. Certificates
//! are checked only when a connection opens, so existing connections outlive their expiry. Revocation lists are not
//! supported, so prefer short-lived certificates.
//!
//! The files must be PEM, and the key unencrypted. UTF-16 with a byte order mark, any line endings, indentation
//! and `\n` escapes on a single line are accepted, and the chain may be in any order.
//!
//! To switch a running cluster to a [shared identity](TlsBuilder::shared_identity), first issue certificates with both
//! the node's name and that identity. Then roll out `shared_identity`, and finally drop the node names.

// Terms, beside those in `transport/mod.rs` and `link`:
//
// * The *preamble* is each end's first message. It claims a node name and a scope, and its mode says whether the node
//   uses TLS and a secret. The *proof* shows that it knows the secret.
// * A *record* is a length-prefixed message after that handshake: a packet of the link layer, or a discovery message.
// * The *address book* is the state machine of discovery, and the *mesh* is the state that the transport's tasks share.

pub(crate) mod auth;
mod builder;
mod connection;
mod deferral;
mod dial;
mod discovery;
mod failing_names;
mod former_peers;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
#[cfg(feature = "conformance")]
mod injection;
mod io;
mod listener;
mod load;
mod mesh;
mod network;
mod outage;
pub(crate) mod preamble;
mod record;
mod resolver;
mod socket;
mod start_hook;
mod stats;
pub(crate) mod tls;
mod writer;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use async_trait::async_trait;
use tokio::net::TcpListener;

use crate::runtime::boxed_task::boxed;
use crate::runtime::sync::Mutex;
use crate::transport::driver::{
    self, Event, LinkDriver, Slot, StartGuard, Stop, TaskGuard, next_incarnation,
};
use crate::transport::{Frame, Inbound, SendError, Transport, TransportError};
use crate::types::{NodeId, Peer};
use builder::{HostPort, Network, Settings};
use dial::Dialer;
use discovery::{Address, AddressBook, Endpoint};
use former_peers::FormerPeers;
use mesh::{Input, Mesh};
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
    /// The reason why the network is down, as the application has reported it. It outlasts a restart.
    offline: Mutex<Option<String>>,
    slot: Slot<Mesh>,
}

// Dropping `slot` would begin the shutdown too. This impl stays because it is part of the released API.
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
        Self {
            settings: Arc::new(settings),
            counters: Arc::default(),
            offline: Mutex::default(),
            slot: Slot::new(),
        }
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

    /// Reports that the network under this transport is down, for example that the connection to a broker is lost.
    ///
    /// Until [`report_online`](Self::report_online), the node is not ready and fails its `serving` check with
    /// [`Problem::Offline`](super::Problem::Offline). The transport keeps its connections and goes on dialling. The
    /// report also applies to later starts. To keep a handle for this call, give the scope an `Arc` of the transport.
    pub fn report_offline(&self, reason: impl Into<String>) {
        let reason = reason.into();
        *self.offline.lock() = Some(reason);
        self.publish_offline();
    }

    /// Ends a [`report_offline`](Self::report_offline).
    ///
    /// The transport dials its lost peers at once. The node stays offline until they are linked, for at most a second,
    /// so that it does not serve alone meanwhile.
    pub fn report_online(&self) {
        *self.offline.lock() = None;
        self.publish_offline();
    }

    /// Passes the application's latest report to the running incarnation. The lock is held meanwhile, so that an
    /// earlier report cannot overtake a later one.
    fn publish_offline(&self) {
        let offline = self.offline.lock();
        let Some(mesh) = self.slot.running() else { return };
        if offline.is_some() {
            // Inputs are handled too late to keep a starting node from becoming ready.
            mesh.driver.push(Event::Offline(offline.clone()));
        }
        mesh.push(Input::Reported(offline.clone()));
    }

    /// Awaits the application's step of the start, if there is one. Returns all seeds of this start.
    async fn find_seeds(&self, driver: &LinkDriver) -> Result<Vec<Endpoint>, TransportError> {
        let mut seeds = self.settings.seeds.clone();
        if let Some(hook) = &self.settings.on_start {
            let found = driver.unless_stopped(hook.run()).await?;
            let invalid = |error| TransportError::Failed { reason: format!("on_start: {error}") };
            seeds.extend(self.settings.parse_seeds(&found).map_err(invalid)?);
        }
        Ok(seeds)
    }

    /// Creates the shared state of a new run of the transport, under a higher incarnation number. Fails if the
    /// transport is running. Each task of that run holds a clone of the guard, so that a shutdown can wait for them
    /// all.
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

    /// Binds the listen address, awaits [`TcpBuilder::on_start`], and returns when every known address has been tried
    /// once or [`DiscoveryOptions::settle_within`] has elapsed. If no seed has answered by then, discovery settles
    /// later: with the first answer, or after [`Inbound::singleton_timeout`]. A node
    /// [without seeds](crate::guide::operations#a-node-without-seeds) first waits for its former peers.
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
        let seeds = self.find_seeds(&mesh.driver).await?;
        self.publish_offline();
        launch(&mesh, alive, listener, advertise, seeds).map_err(failed)?;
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

/// Resolves `address` to at least one socket address. `option` names the builder option in the error message.
async fn resolve(option: &str, address: &HostPort) -> Result<Vec<SocketAddr>, String> {
    let text = address.as_str();
    let found: Vec<SocketAddr> = match tokio::net::lookup_host(text).await {
        Ok(found) => found.collect(),
        Err(error) => return Err(format!("{option} {text} could not be resolved: {error}")),
    };
    if found.is_empty() { Err(format!("{option} {text} resolved to no address")) } else { Ok(found) }
}

/// Returns the address to bind for `listen`. `0.0.0.0` becomes `[::]` if the advertised address is an IPv6 address of
/// this machine. `[::]` becomes `0.0.0.0` if the advertised address is IPv4 and the machine has no IPv6. `is_local`
/// tells whether this machine can bind an address.
fn wildcard_for(listen: SocketAddr, advertise: SocketAddr, is_local: impl Fn(IpAddr) -> bool) -> SocketAddr {
    let ip = match (listen.ip(), advertise.ip().to_canonical()) {
        (ip, _) if !ip.is_unspecified() => return listen,
        // An advertised IPv6 address that is not local belongs to a proxy, which may forward over IPv4.
        (IpAddr::V4(_), own @ IpAddr::V6(_)) if is_local(own) => Ipv6Addr::UNSPECIFIED.into(),
        (ip @ IpAddr::V6(_), IpAddr::V4(_)) if !is_local(ip) => Ipv4Addr::UNSPECIFIED.into(),
        _ => return listen,
    };
    SocketAddr::new(ip, listen.port())
}

/// Resolves and binds the listen address. Refuses a non-loopback address unless TLS, a secret or `insecure` allows it;
/// the builder cannot check that for a host name.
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
fn launch(
    mesh: &Arc<Mesh>,
    alive: TaskGuard,
    listener: Listener,
    advertise: Address,
    seeds: Vec<Endpoint>,
) -> Result<(), String> {
    let random =
        || getrandom::u64().map_err(|error| format!("the system's random generator failed: {error}"));
    let settings = &mesh.settings;
    let ours = Preamble {
        node: settings.node.clone(),
        scope: mesh.driver.inbound().terms().scope.clone(),
        advertise: advertise.to_string(),
        instance: random()?,
    };
    let has_any_port = matches!(&settings.network, Network::Tcp { listen, advertise: None } if listen.as_str().ends_with(":0"));
    let known_address = if has_any_port { None } else { Some(&advertise) };
    let former_peers =
        FormerPeers::new(known_address, &settings.discovery, mesh.driver.inbound(), mesh.driver.now());
    let me = mesh.driver.me();
    let config = discovery::Config {
        me,
        advertise,
        seeds,
        dns: settings.dns.clone(),
        options: settings.discovery.clone(),
        resume_interval: settings.link.resume_interval(),
        gossip: settings.gossip.clone(),
    };
    let mut book = AddressBook::new(config, random()?);
    book.set_retrying(!mesh.driver.inbound().singleton_timeout().is_zero());
    tokio::spawn(boxed(listener::listen(mesh.clone(), alive.clone(), ours.clone(), listener)));
    let dialer = Dialer { mesh: mesh.clone(), alive: alive.clone(), ours };
    tokio::spawn(boxed(driver::run(mesh.clone(), io::TcpIo::new(dialer, book, former_peers), alive)));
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
