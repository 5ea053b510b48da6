//! Helpers shared by the `api`, `cache` and `transport` tests: clusters, waits and faulty transports.
//!
//! A test runs on a paused clock where it can. A test on the real clock waits for conditions under a
//! watchdog, uses the `tolerant_*` timeouts, and puts any other time bound behind [`timing_checks`].
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

pub mod counting;
pub mod duplex;
pub mod golden;
pub mod latency;
#[cfg(feature = "nats")]
pub mod nats;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{MemoryTransport, Network};
#[cfg(feature = "tcp")]
use muster_router::transport::tcp::{DiscoveryOptions, TcpBuilder, TcpLimits, TcpTransport};
use muster_router::transport::{Frame, Inbound, Lane, Receiver, SendError, Terms, Transport, TransportError};
use muster_router::*;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::sync::watch;

/// The limit of every wait: far longer than any operation needs. Virtual time on a paused clock.
pub const WATCHDOG: Duration = Duration::from_secs(60);

/// The longest stall that a test on the real clock survives, where a timeout must stay below [`WATCHDOG`].
pub const LONG_STALL: Duration = Duration::from_secs(15);

/// The answer of a peer that a test plays to a node's request for its capabilities, as 0.2.0 sends it.
pub fn introduction() -> Frame {
    Frame::new(Lane::Control, vec![1, 0, 2, 1, 0], vec![0xbf, 0xde, 0xff, 0xff, 0x0f, 0, 0, 0, 0, 0])
}

/// The size of a workload: `full` in release builds, and a fifth of it in debug builds, where the library
/// validates its tables after every input.
pub const fn scaled(full: usize) -> usize {
    if cfg!(debug_assertions) { full / 5 } else { full }
}

/// True with `MUSTER_TIMING=1`, which enables the checks that hold only if no thread stalls.
pub fn timing_checks() -> bool {
    std::env::var("MUSTER_TIMING").is_ok_and(|value| value == "1")
}

/// Link timeouts for tests on the real clock: a stalled thread makes no peer suspect and takes no link down.
pub fn tolerant_links() -> LinkConfig {
    LinkConfig {
        suspect_after: WATCHDOG,
        ping_timeout: WATCHDOG,
        reconnect_grace: LONG_STALL,
        stall_timeout: WATCHDOG,
        handshake_timeout: WATCHDOG,
        ..LinkConfig::default()
    }
}

/// A memory network with [`tolerant_links`].
pub fn tolerant_network() -> Network {
    tolerant_network_with_grace(LONG_STALL)
}

/// A memory network with [`tolerant_links`] and this reconnect grace. A short grace is safe under stalls,
/// because a memory connection breaks only when the test breaks it.
pub fn tolerant_network_with_grace(reconnect_grace: Duration) -> Network {
    Network::builder().link(LinkConfig { ping_interval: None, reconnect_grace, ..tolerant_links() }).build()
}

/// A TCP transport on a free loopback port, with timeouts that a stalled thread does not reach.
#[cfg(feature = "tcp")]
pub fn tolerant_tcp(name: &str) -> TcpBuilder {
    let limits = TcpLimits { handshake_timeout: WATCHDOG, connect_timeout: WATCHDOG, ..TcpLimits::default() };
    TcpTransport::builder(name)
        .listen("127.0.0.1:0")
        .link(tolerant_links())
        .limits(limits)
        .discovery(tolerant_discovery())
}

/// Makes a start wait for the answer of a seed whose thread has stalled.
#[cfg(feature = "tcp")]
pub fn tolerant_discovery() -> DiscoveryOptions {
    DiscoveryOptions { settle_within: LONG_STALL, ..DiscoveryOptions::default() }
}

pub async fn start(network: &Network, name: &str) -> Muster {
    Muster::builder("rooms").transport(network.node(name)).start().await.expect("starts")
}

/// Starts a node that its peers take for one of release 0.2.0, so that their histories keep records.
#[cfg(all(feature = "testing", feature = "history"))]
pub async fn start_as_older(network: &Network, name: &str) -> Muster {
    let config = muster_router::testing::history::posing_as_older(muster_router::Config::default());
    Muster::builder("rooms").config(config).transport(network.node(name)).start().await.expect("starts")
}

/// Starts a node that serves even if it reaches none of the others.
pub async fn start_alone(network: &Network, name: &str) -> Muster {
    Muster::builder("rooms").transport(network.node(name)).min_nodes(1).start().await.expect("starts")
}

/// Starts the named nodes and waits until they are ready with the same view.
pub async fn cluster<const N: usize>(network: &Network, names: [&str; N]) -> [Muster; N] {
    let mut all = Vec::new();
    for name in names {
        all.push(start(network, name).await);
    }
    settle(&all).await;
    all.try_into().expect("one node per name")
}

/// Waits until these nodes are ready and share a view of exactly this size.
pub async fn settle(all: &[Muster]) {
    for muster in all {
        muster
            .until(WATCHDOG, |s| s.status == Status::Ready && s.view.len() == all.len())
            .await
            .unwrap_or_else(|error| panic!("{error}\n{}", muster.dump()));
    }
    let hashes: BTreeSet<ViewHash> = all.iter().map(Muster::view_hash).collect();
    assert_eq!(hashes.len(), 1);
}

/// Polls until the condition holds, less often as the wait grows. Panics after [`WATCHDOG`].
pub async fn eventually(what: &str, holds: impl FnMut() -> bool) {
    eventually_with(|| what.to_owned(), holds).await;
}

/// Like [`eventually`], with a description that is built at the time of the failure.
pub async fn eventually_with(what: impl Fn() -> String, mut holds: impl FnMut() -> bool) {
    let start = tokio::time::Instant::now();
    while !holds() {
        assert!(start.elapsed() < WATCHDOG, "timed out waiting for: {}", what());
        // A yield would not do: a paused clock advances only while every task is idle.
        tokio::time::sleep((start.elapsed() / 32).clamp(Duration::from_millis(1), Duration::from_millis(50)))
            .await;
    }
}

/// Returns the sum of the series of a metric.
pub fn metric(muster: &Muster, name: &str) -> u64 {
    let text = muster.prometheus_text();
    let series = text.lines().filter(|line| line.starts_with(&format!("{name}{{")));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

pub fn node_id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub fn peer(name: &str, incarnation: u64) -> Peer {
    Peer::new(node_id(name), Incarnation::new(incarnation).unwrap())
}

/// The handshake terms of a scope with the default configuration.
pub fn terms(scope: &str) -> Terms {
    Terms { scope: scope.into(), vnodes: 128, protocol: 1 }
}

/// Directs a transport's reports to `receiver`, which the caller must keep alive.
pub fn inbound<R: Receiver + 'static>(receiver: &Arc<R>, terms: Terms) -> Inbound {
    Inbound::new(Arc::<R>::downgrade(receiver), terms)
}

/// A seeded generator: each call returns a number below its argument.
pub fn random_below(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    move |bound| rng.next_u64() % bound
}

/// The number of live tasks on the current runtime.
pub fn alive_tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

/// A loopback address that refuses connections. Its socket is bound for the rest of the process and never
/// listens, so no other test or program can take the port.
pub fn refusing_address() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    std::mem::forget(socket);
    address.to_string()
}

/// Advances virtual time. Only for tests on a paused clock.
pub async fn advance_time(time: Duration) {
    tokio::time::sleep(time).await;
}

/// Finds a group name that starts with `prefix` and whose router is `node`.
pub fn group_routed_by(muster: &Muster, node: &str, prefix: &str) -> String {
    let ring = muster.ring();
    (0..10_000)
        .map(|i| format!("{prefix}{i}"))
        .find(|group| ring.router_for(group).is_some_and(|router| router.as_str() == node))
        .expect("the node routes no group with this prefix")
}

/// Drains the mailbox without waiting and returns the payloads as text.
pub fn drain_texts(inbox: &mut Subscription) -> Vec<String> {
    std::iter::from_fn(|| inbox.try_recv())
        .map(|m| String::from_utf8_lossy(m.payload()).into_owned())
        .collect()
}

/// Waits for the next message and returns its payload as text.
pub async fn next_text(inbox: &mut Subscription) -> String {
    let message = tokio::time::timeout(WATCHDOG, inbox.recv())
        .await
        .expect("no message arrived")
        .expect("the subscription is closed");
    String::from_utf8_lossy(message.payload()).into_owned()
}

/// A subscriber that counts its deliveries and its live clones.
#[derive(Clone, Default)]
pub struct Counter {
    pub deliveries: Arc<AtomicUsize>,
    alive: Arc<()>,
}

impl Counter {
    pub fn deliveries(&self) -> usize {
        self.deliveries.load(Ordering::SeqCst)
    }

    /// The number of other live clones, which shows whether the library still holds the subscriber.
    pub fn other_clones(&self) -> usize {
        Arc::strong_count(&self.alive) - 1
    }
}

impl Subscriber for Counter {
    fn deliver(&self, _message: &Message) -> Delivered {
        self.deliveries.fetch_add(1, Ordering::SeqCst);
        Delivered::Accepted
    }
}

/// Controls which lanes of a [`GatedTransport`] transport are blocked, per destination.
#[derive(Clone)]
pub struct LaneGates(Arc<watch::Sender<BTreeSet<(String, usize)>>>);

impl LaneGates {
    pub fn block(&self, node: &str, lane: Lane) {
        self.0.send_modify(|blocked| {
            blocked.insert((node.into(), lane.index()));
        });
    }

    pub fn unblock(&self, node: &str, lane: Lane) {
        self.0.send_modify(|blocked| {
            blocked.remove(&(node.into(), lane.index()));
        });
    }

    fn is_blocked(&self, to: &Peer, lane: Lane) -> bool {
        self.0.borrow().contains(&(to.node.as_str().to_owned(), lane.index()))
    }
}

/// A memory transport whose lanes can be blocked. A blocked lane behaves like a full queue.
pub struct GatedTransport {
    inner: MemoryTransport,
    gates: LaneGates,
    hide_discovery: bool,
    promise_discovery: bool,
    filter: Mutex<Option<Arc<DiscoveryFilter>>>,
}

impl GatedTransport {
    pub fn new(network: &Network, name: &str) -> (Self, LaneGates) {
        let gates = LaneGates(Arc::new(watch::Sender::new(BTreeSet::new())));
        let this = Self {
            inner: network.node(name),
            gates: gates.clone(),
            hide_discovery: false,
            promise_discovery: false,
            filter: Mutex::new(None),
        };
        (this, gates)
    }

    /// Suppresses `discovery_settled`, so a lone node settles only after `singleton_timeout`.
    pub fn without_discovery(mut self) -> Self {
        self.hide_discovery = true;
        self
    }

    /// Reports `discovery_started`, but never `discovery_settled`.
    pub fn with_endless_discovery(mut self) -> Self {
        self.promise_discovery = true;
        self.without_discovery()
    }
}

/// Forwards every report except `discovery_settled`.
struct DiscoveryFilter(Inbound);

impl Receiver for DiscoveryFilter {
    fn peer_up(&self, peer: Peer) {
        self.0.peer_up(peer);
    }
    fn peer_suspect(&self, peer: &Peer) {
        self.0.peer_suspect(peer);
    }
    fn peer_resumed(&self, peer: &Peer) {
        self.0.peer_resumed(peer);
    }
    fn peer_down(&self, peer: &Peer) {
        self.0.peer_down(peer);
    }
    fn discovery_settled(&self) {}
    fn frame(&self, peer: &Peer, frame: Frame) {
        self.0.frame(peer, frame);
    }
}

#[async_trait]
impl Transport for GatedTransport {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        if !self.hide_discovery {
            return self.inner.start(inbound).await;
        }
        if self.promise_discovery {
            inbound.discovery_started();
        }
        let filter = Arc::new(DiscoveryFilter(inbound.clone()));
        *self.filter.lock().unwrap() = Some(filter.clone());
        self.inner.start(self::inbound(&filter, inbound.terms().clone())).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let mut changes = self.gates.0.subscribe();
        while self.gates.is_blocked(to, frame.lane) {
            changes.changed().await.expect("the transport holds the sender");
        }
        self.inner.send(to, frame).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        if self.gates.is_blocked(to, frame.lane) {
            return Err(SendError::Busy(frame));
        }
        self.inner.try_send(to, frame)
    }

    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }
    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// A memory transport that panics on every second send, before it accepts the frame, and after its shutdown.
pub struct PanickingTransport {
    inner: MemoryTransport,
    frames: AtomicUsize,
}

impl PanickingTransport {
    pub fn new(network: &Network, name: &str) -> Self {
        Self { inner: network.node(name), frames: AtomicUsize::new(0) }
    }

    fn panic_every_second_call(&self) {
        assert!(self.frames.fetch_add(1, Ordering::SeqCst) % 2 == 1, "injected panic in send");
    }
}

#[async_trait]
impl Transport for PanickingTransport {
    fn node(&self) -> &NodeId {
        self.inner.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.inner.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.panic_every_second_call();
        self.inner.send(to, frame).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.panic_every_second_call();
        self.inner.try_send(to, frame)
    }

    fn max_frame(&self) -> usize {
        self.inner.max_frame()
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
        panic!("injected panic in shutdown");
    }
}
