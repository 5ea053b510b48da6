//! What a transport reports beyond its sessions: refusals, unreachable seeds, a lost name, an outage, and the
//! orderly departure of a peer.

#[cfg(feature = "tcp")]
mod first_start;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "nats")]
mod nats_failover;
#[cfg(feature = "tcp")]
mod tcp;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::endpoint::Endpoint;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use muster_router::transport::{Frame, Inbound, Lane, Problem, Receiver, SendError, Terms};
use muster_router::transport::{Transport, TransportError};
use muster_router::{Config, Muster, NodeId, Peer, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::support::*;

/// Records every report but suspicion, as text.
#[derive(Default)]
struct Reports(Mutex<Vec<String>>);

impl Reports {
    async fn start(transport: &impl Transport, terms: Terms) -> (Arc<Self>, Peer) {
        let reports = Arc::new(Self::default());
        let me = transport.start(inbound(&reports, terms)).await.unwrap();
        (reports, me)
    }

    fn all(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    fn count(&self, prefix: &str) -> usize {
        self.all().iter().filter(|report| report.starts_with(prefix)).count()
    }

    async fn until(&self, prefix: &str) {
        eventually_with(|| format!("{prefix}: {:?}", self.all()), || self.count(prefix) > 0).await;
    }

    /// Returns the reports other than refused handshakes, whose number depends on timing.
    fn story(&self) -> Vec<String> {
        self.all().into_iter().filter(|report| report != "link refused").collect()
    }
}

impl Receiver for Reports {
    fn peer_up(&self, peer: Peer) {
        self.0.lock().push(format!("up {}", peer.node));
    }
    fn peer_suspect(&self, _: &Peer) {}
    fn peer_resumed(&self, _: &Peer) {}
    fn peer_left(&self, peer: &Peer) {
        self.0.lock().push(format!("left {}", peer.node));
    }
    fn peer_down(&self, peer: &Peer) {
        self.0.lock().push(format!("down {}", peer.node));
    }
    fn problem(&self, problem: Option<Problem>) {
        self.0.lock().push(problem.map_or("no problem".into(), |problem| format!("problem: {problem}")));
    }
    fn link_refused(&self) {
        self.0.lock().push("link refused".into());
    }
    fn discovery_started(&self) {
        self.0.lock().push("started".into());
    }
    fn discovery_settled(&self) {
        self.0.lock().push("settled".into());
    }
    fn frame(&self, _: &Peer, _: Frame) {
        self.0.lock().push("frame".into());
    }
}

async fn scope(transport: impl Transport, config: Config) -> Muster {
    Muster::builder("rooms").transport(transport).config(config).start().await.unwrap()
}

/// Returns the transport's problem, as the health check states it.
#[cfg_attr(not(any(feature = "tcp", feature = "nats")), allow(dead_code, reason = "only their tests use it"))]
fn problem(muster: &Muster) -> Option<Problem> {
    muster.health().serving.reasons.into_iter().find_map(|reason| match reason {
        Reason::Transport { problem } => Some(problem),
        _ => None,
    })
}

/// Asserts that a node with other `vnodes` learns of its refusal before discovery settles, that the running
/// node has no problem, and that the first session ends the refusal. `later` must find `x`; returns its reports.
async fn check_refusal<T: Transport>(
    a: &T,
    x: impl FnOnce() -> Arc<T>,
    later: impl FnOnce(&T) -> T,
) -> Vec<String> {
    let other = || Terms { vnodes: 64, ..terms("s") };
    let (at_a, _) = Reports::start(a, terms("s")).await;
    let x = x();
    let (at_x, _) = Reports::start(&x, other()).await;
    let story = at_x.story();
    assert!(story.len() == 3 && story[2] == "settled", "{story:?}");
    assert!(story[1].contains("refused this node: a: `vnodes` mismatch"), "{story:?}");
    at_a.until("link refused").await;
    let y = later(&x);
    let (at_y, _) = Reports::start(&y, other()).await;
    at_x.until("no problem").await;
    assert_eq!(at_x.story()[3..], ["up y", "no problem"]);
    at_y.until("up x").await;
    eventually("y has no problem", || at_y.count("problem") == at_y.count("no problem")).await;
    assert_eq!(at_a.story(), ["started", "settled"]);
    at_y.story()
}

/// The reports of a node that `x` accepts during its discovery, whether or not another node refuses it.
const ACCEPTED: [&str; 3] = ["started", "up x", "settled"];

/// Asserts that a shutdown is reported as a departure, after the frames that were still queued.
async fn check_departure<T: Transport>(a: &T, b: impl FnOnce() -> T) {
    let (at_a, to) = Reports::start(a, terms("s")).await;
    let b = b();
    let (at_b, _) = Reports::start(&b, terms("s")).await;
    at_b.until("up a").await;
    // The first frame shows that both ends have confirmed the session.
    b.try_send(&to, Frame::new(Lane::Data, "head", "")).unwrap();
    at_a.until("frame").await;
    b.try_send(&to, Frame::new(Lane::Bulk, "head", vec![0; 300_000])).unwrap();
    b.shutdown().await;
    at_a.until("down b").await;
    assert_eq!(at_a.all()[2..], ["up b", "frame", "frame", "left b", "down b"]);
}

// Catches: a misconfigured node that starts alone without a problem, or a running node that gets one.
#[tokio::test(start_paused = true)]
async fn a_refused_newcomer_has_a_problem_until_its_first_session() {
    let network = Network::new();
    let at_y = check_refusal(&network.node("a"), || Arc::new(network.node("x")), |_| network.node("y")).await;
    assert_eq!(at_y, ACCEPTED);
}

// Catches: a refused node that is `Ready` alone, so that a rollout goes on.
#[tokio::test(start_paused = true)]
async fn a_node_with_other_vnodes_is_not_ready_and_says_why() {
    let network = Network::new();
    let [a] = cluster(&network, ["a"]).await;
    let x = scope(network.node("x"), Config::default().vnodes(64)).await;
    let error = x.until_ready(Duration::from_secs(30)).await.unwrap_err().to_string();
    assert!(error.contains("`vnodes` mismatch: this node has 64, the peer 128"), "{error}");
    x.subscribe("room").await.expect("a refusal does not hold up joins");
    assert!(a.health().serving.ok);
}

// Catches: a goodbye that is reported as a plain `peer_down`.
#[tokio::test(start_paused = true)]
async fn a_shutdown_is_a_departure() {
    let network = Network::new();
    check_departure(&network.node("a"), || network.node("b")).await;
}

// Catches: taking every `Down` message for a departure, although frames were lost with the session.
#[tokio::test(start_paused = true)]
async fn a_session_that_loses_frames_is_no_departure() {
    for times_out in [true, false] {
        let network = Network::new();
        let (a, b) = (network.node("a"), network.node("b"));
        let (at_a, to) = Reports::start(&a, terms("s")).await;
        let (at_b, _) = Reports::start(&b, terms("s")).await;
        if times_out {
            network.slow("a", true);
        } else {
            network.rule("b", "a", Fault::Lose { percent: 100 });
        }
        b.try_send(&to, Frame::new(Lane::Data, "head", "")).unwrap();
        if times_out {
            at_b.until("down a").await;
        } else {
            b.shutdown().await;
        }
        at_a.until("down b").await;
        assert_eq!((at_a.count("frame"), at_a.count("left")), (0, 0), "{:?}", at_a.all());
    }
}

// Catches: a lost final acknowledgement that is never repeated, which ends the session as stalled.
#[tokio::test(start_paused = true)]
async fn a_lost_final_acknowledgement_is_repeated() {
    let network = Network::new();
    let (a, b) = (network.node("a"), network.node("b"));
    let (at_a, to) = Reports::start(&a, terms("s")).await;
    let (at_b, _) = Reports::start(&b, terms("s")).await;
    let rule = network.rule("a", "b", Fault::Lose { percent: 100 });
    b.try_send(&to, Frame::new(Lane::Data, "head", "")).unwrap();
    at_a.until("frame").await;
    network.remove_rule(rule);
    advance_time(Duration::from_secs(60)).await;
    assert_eq!((at_b.count("down"), network.link_stats("b").unwrap().stalled), (0, 0));
}

/// A transport that knows of one other node and never reaches it.
struct Stranded(Endpoint);

#[async_trait]
impl Transport for Stranded {
    fn node(&self) -> &NodeId {
        self.0.node()
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let seed = node_id("seed");
        self.0.start(inbound, |running| Ok(running.attempt(&seed).map(|_| seed))).await
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.send(to, frame).await
    }
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.try_send(to, frame)
    }
    fn max_frame(&self) -> usize {
        self.0.max_frame()
    }
    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

// Catches: settling after the first failed dial.
#[tokio::test(start_paused = true)]
async fn a_node_is_alone_only_after_singleton_timeout() {
    let (began, timeout) = (Instant::now(), Duration::from_secs(8));
    let transport = Stranded(Endpoint::new(node_id("a"), LinkConfig::default()));
    let a = scope(transport, Config::default().min_nodes(1).singleton_timeout(timeout)).await;
    assert_eq!(began.elapsed(), Duration::ZERO, "the start itself does not wait");
    a.until_ready(WATCHDOG).await.unwrap();
    assert_eq!(began.elapsed(), timeout);
}

// Catches: a second timer in the scope, which counts a pause and lets the node pass for a majority of one.
#[tokio::test(start_paused = true)]
async fn a_pause_does_not_end_the_wait_for_a_seed() {
    let transport = Stranded(Endpoint::new(node_id("a"), LinkConfig::default()));
    let a = scope(transport, Config::default()).await;
    let timeout = Config::default().singleton_timeout;
    tokio::time::advance(timeout).await;
    let resumed = Instant::now();
    a.subscribe("room").await.unwrap();
    assert!(a.health().majority.reasons.contains(&Reason::StartedAlone), "{:?}", a.health());
    assert!((timeout / 2..timeout).contains(&resumed.elapsed()), "{:?}", resumed.elapsed());
}

// Catches: starting alone right after a pause, before the seeds have been tried again.
#[tokio::test(start_paused = true)]
async fn a_pause_at_the_end_of_the_wait_for_a_seed_leaves_time_for_an_answer() {
    let timeout = Config::default().singleton_timeout;
    for (from, until) in [(4_750, 5_250), (4_750, 10_000), (4_010, 4_990)] {
        let transport = Stranded(Endpoint::new(node_id("a"), LinkConfig::default()));
        let a = scope(transport, Config::default().min_nodes(1)).await;
        tokio::time::sleep(Duration::from_millis(from)).await;
        tokio::time::advance(Duration::from_millis(until - from)).await;
        let resumed = Instant::now();
        a.until_ready(WATCHDOG).await.unwrap();
        assert!((timeout / 10..timeout / 5).contains(&resumed.elapsed()), "{:?}", resumed.elapsed());
    }
}

/// A transport without an `Endpoint`, which gives up on its seeds some time after `singleton_timeout`.
struct SlowDiscovery(Peer);

impl SlowDiscovery {
    const DURATION: Duration = Duration::from_secs(7);
}

#[async_trait]
impl Transport for SlowDiscovery {
    fn node(&self) -> &NodeId {
        &self.0.node
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        inbound.discovery_started();
        tokio::spawn(async move {
            tokio::time::sleep(Self::DURATION).await;
            inbound.started_alone();
            inbound.discovery_settled();
        });
        Ok(self.0.clone())
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.try_send(to, frame)
    }
    fn try_send(&self, to: &Peer, _: Frame) -> Result<(), SendError> {
        panic!("{to} was never reported up")
    }
    fn max_frame(&self) -> usize {
        64 << 20
    }
    async fn shutdown(&self) {}
}

// Catches: taking the node's own timer for the transport's report.
#[tokio::test(start_paused = true)]
async fn readiness_waits_for_the_promised_end_of_discovery_but_joins_do_not() {
    let began = Instant::now();
    let a = scope(SlowDiscovery(peer("a", 1)), Config::default().min_nodes(1)).await;
    a.subscribe("room").await.unwrap();
    assert!(began.elapsed() < SlowDiscovery::DURATION);
    a.until_ready(WATCHDOG).await.unwrap();
    assert_eq!(began.elapsed(), SlowDiscovery::DURATION);
    assert_eq!(a.health().majority.reasons, [Reason::StartedAlone]);
}

// Catches: a wait that only the built-in transports have, or that the node's own timer ends.
#[tokio::test(start_paused = true)]
async fn a_node_waits_for_a_peer_on_any_transport_that_reports_silent_seeds() {
    let logs = crate::logs::logs();
    let transport = Stranded(Endpoint::new(node_id("a"), LinkConfig::default()));
    let nodes = [
        scope(transport, Config::default()).await,
        scope(SlowDiscovery(peer("b", 1)), Config::default()).await,
    ];
    let waits = nodes.iter().map(async |node| {
        let (removal, receipt) = tokio::join!(node.close_members("room"), node.broadcast("room", ""));
        removal.unwrap_err();
        assert_eq!(receipt, Err(muster_router::BroadcastError::NoPeer));
        assert_eq!(node.until_ready(WATCHDOG).await.unwrap_err().reasons, [Reason::NoPeer]);
        assert_eq!(logs.lines(&[&format!("node={}", node.node()), "waits for a peer"]).len(), 1);
    });
    futures_util::future::join_all(waits).await;
}

// Catches: a cache that starts as a majority of one, before the transport has said that its seeds are silent.
#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn a_cache_waits_for_the_promised_end_of_discovery() {
    use muster_router::cache::{CacheConfig, KeyValue};

    for require_majority in [false, true] {
        let began = Instant::now();
        let a = scope(SlowDiscovery(peer("a", 1)), Config::default().min_nodes(1)).await;
        tokio::time::sleep(Config::default().singleton_timeout).await;
        let cache = a.cache(CacheConfig::new("shop").require_majority(require_majority)).await.unwrap();
        let stock: KeyValue<u64, u64> = cache.keyvalue("stock").unwrap();
        let written = stock.put(&1, &1).await;
        assert_eq!(written.is_err(), require_majority, "{written:?}");
        assert!(began.elapsed() >= SlowDiscovery::DURATION);
    }
}
