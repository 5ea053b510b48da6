//! Fault injection on the memory network, and the link layer's response: retransmission, suspicion, session
//! resumption and expiry. All but the threaded tests run on a paused clock.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, MemoryTransport, Network};
use muster_router::transport::{Frame, Lane, Receiver, SendError, Transport, TransportError};
use muster_router::{NodeId, Peer};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::support::*;

const MS: Duration = Duration::from_millis(1);
const SEC: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Report {
    Up(Peer),
    Suspect(Peer),
    Resumed(Peer),
    Down(Peer),
    Settled,
    Frame(Peer, Lane, u64),
}

#[derive(Default)]
struct Log {
    reports: Mutex<Vec<Report>>,
    changed: Notify,
}

impl Log {
    fn record(&self, report: Report) {
        self.reports.lock().push(report);
        self.changed.notify_one();
    }

    fn reports(&self) -> Vec<Report> {
        self.reports.lock().clone()
    }

    fn links(&self) -> Vec<Report> {
        self.reports().into_iter().filter(|t| matches!(t, Report::Up(_) | Report::Down(_))).collect()
    }

    fn frames(&self, from: &Peer, lane: Lane) -> Vec<u64> {
        self.reports()
            .into_iter()
            .filter_map(|reports| match reports {
                Report::Frame(peer, l, value) if peer == *from && l == lane => Some(value),
                _ => None,
            })
            .collect()
    }

    /// Waits until the reports satisfy `condition`, under a watchdog.
    async fn until(&self, what: &str, condition: impl Fn(&[Report]) -> bool) {
        let waiting = async {
            while !condition(&self.reports.lock()) {
                self.changed.notified().await;
            }
        };
        if tokio::time::timeout(Duration::from_secs(600), waiting).await.is_err() {
            panic!("timed out waiting for {what}: {:?}", self.reports());
        }
    }
}

impl Receiver for Log {
    fn peer_up(&self, peer: Peer) {
        self.record(Report::Up(peer));
    }
    fn peer_suspect(&self, peer: &Peer) {
        self.record(Report::Suspect(peer.clone()));
    }
    fn peer_resumed(&self, peer: &Peer) {
        self.record(Report::Resumed(peer.clone()));
    }
    fn peer_down(&self, peer: &Peer) {
        self.record(Report::Down(peer.clone()));
    }
    fn discovery_settled(&self) {
        self.record(Report::Settled);
    }
    fn frame(&self, peer: &Peer, frame: Frame) {
        let value = u64::from_le_bytes(frame.body[..8].try_into().unwrap());
        self.record(Report::Frame(peer.clone(), frame.lane, value));
    }
}

#[derive(Clone)]
struct Node {
    transport: MemoryTransport,
    log: Arc<Log>,
    me: Peer,
}

impl Node {
    async fn start(network: &Network, name: &str) -> Self {
        let transport = network.node(name);
        Self::with(transport, "s").await.unwrap()
    }

    async fn with(transport: MemoryTransport, scope: &str) -> Result<Self, TransportError> {
        let log = Arc::new(Log::default());
        let me = transport.start(inbound(&log, terms(scope))).await?;
        Ok(Self { transport, log, me })
    }

    fn try_send(&self, to: &Node, lane: Lane, value: u64) -> Result<(), SendError> {
        let frame = Frame::new(lane, "head", value.to_le_bytes().to_vec());
        self.transport.try_send(&to.me, frame)
    }
}

/// Waits for `count` frames from `from` on this lane, and asserts that they are numbered 0, 1, 2, and so on.
async fn frames(node: &Node, from: &Node, lane: Lane, count: u64) {
    let of = |reports: &[Report]| {
        reports.iter().filter(|t| matches!(t, Report::Frame(p, l, _) if *p == from.me && *l == lane)).count()
    };
    node.log.until("frames", |reports| of(reports) as u64 >= count).await;
    assert_eq!(node.log.frames(&from.me, lane), (0..count).collect::<Vec<_>>());
}

async fn pair(network: &Network) -> (Node, Node) {
    let a = Node::start(network, "a").await;
    let b = Node::start(network, "b").await;
    (a, b)
}

#[tokio::test(start_paused = true)]
async fn a_start_returns_when_all_are_linked() {
    let (a, b) = pair(&Network::new()).await;
    assert_eq!(a.log.reports(), [Report::Settled, Report::Up(b.me.clone())]);
    assert_eq!(b.log.reports(), [Report::Up(a.me.clone()), Report::Settled]);
}

/// Time during which the process was stalled must not count as time in which no peer answered.
#[tokio::test(start_paused = true)]
async fn a_process_pause_during_start_does_not_make_the_node_start_alone() {
    let network = Network::new();
    let a = Node::start(&network, "a").await;
    let mut starting = Box::pin(Node::start(&network, "b"));
    // Spawns the node's task, then advances the clock before the task can run.
    let begun = std::future::poll_fn(|context| Poll::Ready(starting.as_mut().poll(context).is_ready())).await;
    assert!(!begun);
    tokio::time::advance(100 * SEC).await;
    let b = starting.await;
    assert_eq!(b.log.reports(), [Report::Up(a.me.clone()), Report::Settled]);
}

#[tokio::test(start_paused = true)]
async fn a_start_waits_for_a_node_that_is_silent_and_not_for_ever() {
    let network = Network::new();
    let a = Node::start(&network, "a").await;
    network.freeze("a");
    let start = tokio::time::Instant::now();
    let b = Node::start(&network, "b").await;
    assert_eq!(b.log.reports(), [Report::Settled]);
    assert_eq!(start.elapsed(), 500 * MS);
    network.thaw("a");
    b.log.until("up", |reports| reports == [Report::Settled, Report::Up(a.me.clone())]).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_and_taken_names_are_refused() {
    let network = Network::new();
    for bad in [String::new(), "x".repeat(256)] {
        let refused = Node::with(network.node(bad), "s").await.err().unwrap();
        assert!(matches!(refused, TransportError::Name(_)), "{refused}");
    }
    let a = Node::start(&network, "a").await;
    let again = Node::with(a.transport.clone(), "s").await.err().unwrap();
    assert!(matches!(again, TransportError::AlreadyStarted { .. }), "{again}");
    let second = Node::with(network.node("a"), "s").await.err().unwrap();
    assert!(
        matches!(second, TransportError::Superseded { live, .. } if live == a.me.incarnation),
        "{second}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_transport_that_is_dropped_leaves_the_network() {
    let network = Network::new();
    let (a, b) = pair(&network).await;
    let gone = b.me.clone();
    drop(b);
    a.log.until("down", |reports| reports.last() == Some(&Report::Down(gone.clone()))).await;
    let b = Node::start(&network, "b").await;
    assert!(b.me.incarnation > gone.incarnation);
}

#[test]
fn a_runtime_that_ends_takes_its_nodes_off_the_network() {
    let network = Network::new();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let first = runtime();
    let a = first.block_on(Node::start(&network, "a"));
    drop(first);
    assert!(network.nodes().is_empty());
    assert!(matches!(a.try_send(&a, Lane::Data, 1), Err(SendError::NoLink(_))));
    let again = runtime().block_on(Node::with(a.transport.clone(), "s")).unwrap();
    assert!(again.me.incarnation > a.me.incarnation);
}

#[tokio::test(start_paused = true)]
async fn another_scope_is_refused_and_does_not_disturb() {
    let network = Network::new();
    let a = Node::start(&network, "a").await;
    let b = Node::with(network.node("b"), "other").await.unwrap();
    assert_eq!(b.log.reports(), [Report::Settled], "the dial was refused");
    let c = Node::start(&network, "c").await;
    assert_eq!(c.log.links(), [Report::Up(a.me.clone())]);
    assert_eq!(network.link_stats("a").unwrap().malformed, 0);
}

#[tokio::test(start_paused = true)]
async fn delay_keeps_the_order_and_reorder_only_within_a_lane() {
    let network = Network::with_seed(5);
    let (a, b) = pair(&network).await;
    network.delay("a", "b", 1 * MS..20 * MS);
    for value in 0..100 {
        a.try_send(&b, Lane::ALL[value as usize % 3], value).unwrap();
        // Sends each frame in a burst of its own.
        tokio::time::sleep(MS / 10).await;
    }
    let all = |reports: &[Report]| reports.iter().filter(|t| matches!(t, Report::Frame(..))).count() == 100;
    b.log.until("all frames", all).await;
    let values = |log: &Log| -> Vec<u64> {
        log.reports()
            .iter()
            .filter_map(|t| if let Report::Frame(_, _, v) = t { Some(*v) } else { None })
            .collect()
    };
    assert_eq!(values(&b.log), (0..100).collect::<Vec<_>>(), "a delay keeps the order across lanes");
    network.delay("a", "b", Duration::ZERO..Duration::ZERO);
    b.log.reports.lock().clear();
    let rule = network.rule("*", "b", Fault::Reorder(1 * MS..20 * MS));
    for value in 0..300 {
        a.try_send(&b, Lane::ALL[value as usize % 3], value).unwrap();
    }
    let all = |reports: &[Report]| reports.iter().filter(|t| matches!(t, Report::Frame(..))).count() == 300;
    b.log.until("all frames", all).await;
    assert_ne!(values(&b.log), (0..300).collect::<Vec<_>>(), "lanes may overtake each other");
    for (index, lane) in Lane::ALL.into_iter().enumerate() {
        let sent: Vec<u64> = (0..300).filter(|v| *v as usize % 3 == index).collect();
        assert_eq!(b.log.frames(&a.me, lane), sent, "a lane keeps its order");
    }
    network.remove_rule(rule);
    assert_eq!(network.link_stats("b").unwrap().gaps, 0);
}

#[tokio::test(start_paused = true)]
async fn one_seed_gives_one_run() {
    let run = || async {
        let network = Network::with_seed(11);
        let (a, b) = pair(&network).await;
        network.rule("*", "*", Fault::Reorder(Duration::ZERO..9 * MS));
        network.rule("*", "*", Fault::Duplicate { percent: 10 });
        network.rule("*", "*", Fault::Lose { percent: 1 });
        for value in 0..500 {
            a.try_send(&b, Lane::ALL[value as usize % 3], value).unwrap();
        }
        let all =
            |reports: &[Report]| reports.iter().filter(|t| matches!(t, Report::Frame(..))).count() == 500;
        b.log.until("all frames", all).await;
        let values: Vec<(Lane, u64)> = b
            .log
            .reports()
            .iter()
            .filter_map(|t| if let Report::Frame(_, lane, v) = t { Some((*lane, *v)) } else { None })
            .collect();
        values
    };
    assert_eq!(run().await, run().await);
}

#[tokio::test(start_paused = true)]
async fn lost_and_duplicated_packets_are_recovered() {
    let network = Network::with_seed(3);
    let (a, b) = pair(&network).await;
    network.rule("*", "*", Fault::Duplicate { percent: 20 });
    network.rule("*", "*", Fault::Lose { percent: 2 });
    for value in 0..2000 {
        a.transport.send(&b.me, Frame::new(Lane::Data, "", u64::to_le_bytes(value).to_vec())).await.unwrap();
        if value % 50 == 0 {
            tokio::time::sleep(MS).await;
        }
    }
    frames(&b, &a, Lane::Data, 2000).await;
    let stats = network.link_stats("b").unwrap();
    assert!(stats.duplicates > 0 && stats.gaps > 0 && stats.resumed > 0, "{stats:?}");
    assert!(!b.log.links().contains(&Report::Down(a.me.clone())), "the session must survive");
}

#[tokio::test(start_paused = true)]
async fn hazard_14_a_cut_shorter_than_the_grace_loses_nothing() {
    let network = Network::new();
    let (a, b) = pair(&network).await;
    for round in 0..20 {
        let kind = round % 4;
        match kind {
            0 => network.cut("a", "b"),
            1 => network.cut_seen_by("a", "b"),
            2 => network.cut_seen_by("b", "a"),
            _ => network.cut_one_way("a", "b"),
        }
        for value in round * 50..(round + 1) * 50 {
            a.try_send(&b, Lane::Data, value).unwrap();
            b.try_send(&a, Lane::Bulk, value).unwrap();
        }
        tokio::time::sleep(1500 * MS).await;
        network.heal("a", "b");
        frames(&b, &a, Lane::Data, (round + 1) * 50).await;
        frames(&a, &b, Lane::Bulk, (round + 1) * 50).await;
    }
    assert_eq!(a.log.links(), [Report::Up(b.me.clone())]);
    assert_eq!(b.log.links(), [Report::Up(a.me.clone())]);
    let suspect = a.log.reports().iter().filter(|t| matches!(t, Report::Suspect(_))).count();
    let resumed = a.log.reports().iter().filter(|t| matches!(t, Report::Resumed(_))).count();
    assert!(suspect >= 10 && suspect == resumed, "{suspect} {resumed}");
}

#[tokio::test(start_paused = true)]
async fn hazard_14_a_long_cut_is_down_at_both_ends_then_up_again() {
    let network = Network::new();
    let (a, b) = pair(&network).await;
    let c = Node::start(&network, "c").await;
    for seen in 0..4 {
        match seen {
            0 => network.cut("a", "b"),
            1 => network.cut_seen_by("a", "b"),
            2 => network.cut_seen_by("b", "a"),
            _ => network.cut_one_way("b", "a"),
        }
        // Outstanding frames make the end that saw no disconnect time out by itself.
        a.try_send(&b, Lane::Data, 1000).unwrap();
        b.try_send(&a, Lane::Data, 1000).unwrap();
        let (to_b, to_a) = (Report::Down(b.me.clone()), Report::Down(a.me.clone()));
        let count = |reports: &[Report], what: &Report| reports.iter().filter(|t| *t == what).count();
        if seen < 3 {
            a.log.until("down at a", |reports| count(reports, &to_b) == seen + 1).await;
            b.log.until("down at b", |reports| count(reports, &to_a) == seen + 1).await;
        } else {
            tokio::time::sleep(8 * SEC).await;
        }
        network.heal("a", "b");
        let (up_b, up_a) = (Report::Up(b.me.clone()), Report::Up(a.me.clone()));
        a.log.until("up at a", |reports| count(reports, &up_b) == seen + 2).await;
        b.log.until("up at b", |reports| count(reports, &up_a) == seen + 2).await;
        let value = seen as u64;
        a.log.reports.lock().retain(|t| !matches!(t, Report::Frame(..)));
        b.log.reports.lock().retain(|t| !matches!(t, Report::Frame(..)));
        a.try_send(&b, Lane::Data, value).unwrap();
        b.log.until("a frame", |reports| reports.iter().any(|t| matches!(t, Report::Frame(..)))).await;
        assert_eq!(b.log.frames(&a.me, Lane::Data), [value], "a frame of the closed session arrived");
    }
    assert_eq!(c.log.links().len(), 2, "the third node's links must stay up");
}

#[tokio::test(start_paused = true)]
async fn hazard_10_restart_under_the_same_name() {
    let network = Network::new();
    let (a, mut b) = pair(&network).await;
    for round in 0..6u64 {
        let old = b.me.clone();
        a.try_send(&b, Lane::Data, round).unwrap();
        match round % 3 {
            // Restart before the peer notices: the old incarnation's connections stay open.
            0 => {
                network.cut_seen_by("b", "a");
                network.crash("b");
                network.heal("a", "b");
            }
            // Restart during the peer's reconnect grace.
            1 => network.crash("b"),
            // Restart after the peer has reported the node down.
            _ => {
                network.crash("b");
                a.log.until("down", |reports| reports.contains(&Report::Down(old.clone()))).await;
            }
        }
        b = Node::with(b.transport.clone(), "s").await.unwrap();
        assert!(b.me.incarnation > old.incarnation);
        let up = Report::Up(b.me.clone());
        a.log.until("the next incarnation", |reports| reports.contains(&up)).await;
        assert!(matches!(
            a.try_send(&Node { me: old.clone(), ..b.clone() }, Lane::Data, 9),
            Err(SendError::NoLink(_))
        ));
        let links = a.log.links();
        assert_eq!(links[links.len() - 2..], [Report::Down(old), up], "the old incarnation goes down first");
    }
    assert_eq!(a.log.links().len(), 13);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_node_is_suspect_then_down_and_comes_back() {
    let network = Network::new();
    let (a, b) = pair(&network).await;
    network.freeze("b");
    let start = tokio::time::Instant::now();
    a.try_send(&b, Lane::Data, 0).unwrap();
    a.log.until("suspect", |reports| reports.last() == Some(&Report::Suspect(b.me.clone()))).await;
    assert_eq!(start.elapsed(), 500 * MS);
    network.thaw("b");
    frames(&b, &a, Lane::Data, 1).await;
    a.log.until("resumed", |reports| reports.last() == Some(&Report::Resumed(b.me.clone()))).await;
    network.freeze("b");
    a.try_send(&b, Lane::Data, 1).unwrap();
    a.log.until("down", |reports| reports.last() == Some(&Report::Down(b.me.clone()))).await;
    network.thaw("b");
    b.log
        .until("down, then up again", |reports| {
            reports.ends_with(&[Report::Down(a.me.clone()), Report::Up(a.me.clone())])
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_frozen_does_not_blame_the_others() {
    let network = Network::builder().link(LinkConfig::default()).build();
    let (a, b) = pair(&network).await;
    network.freeze("b");
    tokio::time::sleep(2500 * MS).await;
    network.thaw("b");
    a.try_send(&b, Lane::Data, 0).unwrap();
    frames(&b, &a, Lane::Data, 1).await;
    tokio::time::sleep(10 * SEC).await;
    assert_eq!(b.log.links(), [Report::Up(a.me.clone())], "queued pings are processed before the timeout");
}

#[tokio::test(start_paused = true)]
async fn hazard_20_a_peer_that_drains_nothing() {
    let network = Network::builder().link(LinkConfig { queue_frames: 100, ..LinkConfig::default() }).build();
    let (a, b) = pair(&network).await;
    let c = Node::start(&network, "c").await;
    network.slow("b", true);
    let start = tokio::time::Instant::now();
    let mut sent = 0;
    let busy = loop {
        match a.try_send(&b, Lane::Data, sent) {
            Ok(()) => sent += 1,
            Err(error) => break error,
        }
    };
    assert!(busy.is_retryable() && sent == 100, "{busy:?} after {sent}");
    a.try_send(&b, Lane::Control, 0).expect("another lane has capacity");
    // Other peers are not blocked.
    for value in 0..100 {
        a.try_send(&c, Lane::Data, value).unwrap();
    }
    frames(&c, &a, Lane::Data, 100).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
    let waiting = tokio::spawn({
        let (transport, to) = (a.transport.clone(), b.me.clone());
        async move { transport.send(&to, Frame::new(Lane::Data, "", vec![0; 8])).await }
    });
    a.log.until("down", |reports| reports.contains(&Report::Down(b.me.clone()))).await;
    assert_eq!(start.elapsed(), 10 * SEC, "stall_timeout");
    assert!(matches!(waiting.await.unwrap(), Err(SendError::NoLink(_))));
    assert_eq!(network.link_stats("a").unwrap().stalled, 1);
    network.slow("b", false);
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_that_recovers_gets_everything_and_wakes_waiting_senders() {
    let network = Network::builder().link(LinkConfig { queue_frames: 100, ..LinkConfig::default() }).build();
    let (a, b) = pair(&network).await;
    network.slow("b", true);
    let sender = tokio::spawn({
        let a = a.clone();
        let to = b.me.clone();
        async move {
            for value in 0..1000u64 {
                a.transport
                    .send(&to, Frame::new(Lane::Bulk, "", value.to_le_bytes().to_vec()))
                    .await
                    .unwrap();
            }
        }
    });
    tokio::time::sleep(2 * SEC).await;
    network.slow("b", false);
    frames(&b, &a, Lane::Bulk, 1000).await;
    sender.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn idle_links_cost_no_timer() {
    let network = Network::new();
    let (a, b) = pair(&network).await;
    tokio::time::sleep(Duration::from_secs(86_400)).await;
    assert_eq!((a.log.links().len(), b.log.links().len()), (1, 1));
    a.try_send(&b, Lane::Data, 0).unwrap();
    frames(&b, &a, Lane::Data, 1).await;
    assert!(!a.log.reports().iter().any(|t| matches!(t, Report::Suspect(_))));
}

/// Both ends must learn of a new connection before either one's first packet is delivered. Otherwise that
/// packet is lost and the session expires. The race is rare, hence the many rounds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_heal_brings_the_link_back() {
    let network = tolerant_network();
    let (a, b) = pair(&network).await;
    for round in 1..=300 {
        let times = |reports: &[Report], what: &Report| reports.iter().filter(|t| *t == what).count();
        network.cut("a", "b");
        for (end, peer) in [(&a, &b), (&b, &a)] {
            end.log
                .until("suspect", |reports| times(reports, &Report::Suspect(peer.me.clone())) == round)
                .await;
        }
        network.heal("a", "b");
        for (end, peer) in [(&a, &b), (&b, &a)] {
            end.log
                .until("resumed", |reports| times(reports, &Report::Resumed(peer.me.clone())) == round)
                .await;
        }
    }
    assert_eq!((a.log.links().len(), b.log.links().len()), (1, 1), "the session must survive");
}

/// 100 nodes by default, 20 in debug builds; `MUSTER_PEERS=1000` takes about a minute.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_peers_all_linked() {
    let count: usize = std::env::var("MUSTER_PEERS").ok().and_then(|n| n.parse().ok()).unwrap_or(scaled(100));
    // With the default timeouts, the last assertion also bounds the latency of acknowledgements.
    let network = if timing_checks() { Network::new() } else { tolerant_network() };
    let mut nodes = Vec::new();
    for index in 0..count {
        nodes.push(Node::start(&network, &format!("n{index:04}")).await);
    }
    for node in &nodes {
        let ups =
            |reports: &[Report]| reports.iter().filter(|t| matches!(t, Report::Up(_))).count() == count - 1;
        node.log.until("all peers", ups).await;
    }
    let (first, last) = (&nodes[0], &nodes[count - 1]);
    for node in &nodes[1..] {
        first.try_send(node, Lane::Data, 7).unwrap();
    }
    for node in &nodes[1..] {
        node.log
            .until("a frame", |reports| {
                reports.last() == Some(&Report::Frame(first.me.clone(), Lane::Data, 7))
            })
            .await;
    }
    first.transport.shutdown().await;
    last.log.until("down", |reports| reports.last() == Some(&Report::Down(first.me.clone()))).await;
    assert!(nodes.iter().skip(1).all(|n| !n.log.reports().iter().any(|t| matches!(t, Report::Suspect(_)))));
}

/// `cargo test --release --test transport throughput -- --ignored --nocapture` prints the frames per second.
#[ignore = "a measurement"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throughput() {
    struct Count(std::sync::atomic::AtomicU64, Notify);
    impl Receiver for Count {
        fn peer_up(&self, _: Peer) {}
        fn peer_suspect(&self, _: &Peer) {}
        fn peer_resumed(&self, _: &Peer) {}
        fn peer_down(&self, _: &Peer) {}
        fn discovery_settled(&self) {}
        fn frame(&self, _: &Peer, _: Frame) {
            if self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1 == 1_000_000 {
                self.1.notify_one();
            }
        }
    }
    let network = Network::new();
    let a = Node::start(&network, "a").await;
    let count = Arc::new(Count(0.into(), Notify::new()));
    let b = network.node("b");
    let to = b.start(inbound(&count, terms("s"))).await.unwrap();
    let frame = Frame::new(Lane::Data, vec![1; 60], vec![2; 200]);
    let start = std::time::Instant::now();
    for _ in 0..1_000_000 {
        if let Err(busy) = a.transport.try_send(&to, frame.clone()) {
            a.transport.send(&to, busy.into_frame()).await.unwrap();
        }
    }
    count.1.notified().await;
    println!("{:.0} frames per second", 1e6 / start.elapsed().as_secs_f64());
}

/// Random faults of every kind on three nodes, then a healed network. The reports must satisfy `verify`, and
/// every link must work again. `LINK_SEED` sets the first seed and `LINK_SEEDS` their number.
#[tokio::test(start_paused = true)]
async fn random_faults_keep_the_contract() {
    let seeds: u64 =
        std::env::var("LINK_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(scaled(25) as u64);
    let first: u64 = std::env::var("LINK_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    for seed in first..first + seeds {
        random_faults(seed).await;
    }
}

async fn random_faults(seed: u64) {
    let names = ["a", "b", "c"];
    let network = Network::with_seed(seed);
    let mut nodes = Vec::new();
    for name in names {
        nodes.push(Node::start(&network, name).await);
    }
    network.rule("*", "*", Fault::Reorder(Duration::ZERO..3 * MS));
    network.rule("*", "*", Fault::Duplicate { percent: 5 });
    let mut draw = random_below(seed);
    let mut value = 0;
    for _ in 0..300 {
        let (x, y) = (draw(3) as usize, draw(3) as usize);
        let (from, to) = (names[x], names[y]);
        match draw(40) {
            0 => network.cut(from, to),
            1 => network.cut_seen_by(from, to),
            2 => network.cut_one_way(from, to),
            3..=5 => network.heal(from, to),
            6 => network.blip(from, to),
            7 => network.freeze(from),
            8..=10 => network.thaw(from),
            11 => network.slow(from, draw(2) == 0),
            12 => {
                network.thaw(from);
                network.crash(from);
                nodes[x] = Node::with(nodes[x].transport.clone(), "s").await.unwrap();
            }
            13 => {
                let rule = network.rule(from, to, Fault::Lose { percent: 3 });
                tokio::time::sleep(Duration::from_millis(draw(100))).await;
                network.remove_rule(rule);
            }
            14..=19 => tokio::time::sleep(Duration::from_millis(draw(900))).await,
            _ if x != y => {
                for _ in 0..draw(20) {
                    value += 1;
                    let _ = nodes[x].try_send(&nodes[y], Lane::ALL[draw(3) as usize], value);
                }
                tokio::time::sleep(Duration::from_micros(draw(500))).await;
            }
            _ => {}
        }
    }
    names.iter().for_each(|name| {
        network.thaw(name);
        network.slow(name, false);
    });
    network.heal_all();
    network.clear_rules();
    tokio::time::sleep(30 * SEC).await;
    let mut sent = BTreeMap::new();
    for x in 0..3 {
        for y in (0..3).filter(|y| *y != x) {
            let up = Report::Up(nodes[y].me.clone());
            nodes[x]
                .log
                .until(&format!("seed {seed}: the link from {x} to {y}"), |reports| reports.contains(&up))
                .await;
            for lane in Lane::ALL {
                value += 1;
                nodes[x].try_send(&nodes[y], lane, value).unwrap();
                sent.insert((x, y, lane), value);
            }
        }
    }
    for ((x, y, lane), value) in sent {
        let frame = Report::Frame(nodes[x].me.clone(), lane, value);
        nodes[y].log.until(&format!("seed {seed}: the last frame"), |reports| reports.contains(&frame)).await;
    }
    for node in &nodes {
        verify(&node.log.reports(), seed);
    }
}

/// Checks that ups and downs alternate, that frames arrive only while their peer is up, and that each lane's
/// numbers increase.
fn verify(reports: &[Report], seed: u64) {
    let mut up: BTreeMap<Peer, bool> = BTreeMap::new();
    let mut highest: BTreeMap<(Peer, Lane), u64> = BTreeMap::new();
    let mut names: BTreeMap<NodeId, Peer> = BTreeMap::new();
    for one in reports {
        match one {
            Report::Up(peer) => {
                assert!(up.insert(peer.clone(), false).is_none(), "seed {seed}: up twice: {peer}");
                let before = names.insert(peer.node.clone(), peer.clone());
                assert!(before.is_none(), "seed {seed}: {peer} before the end of {before:?}");
            }
            Report::Down(peer) => {
                assert!(up.remove(peer).is_some(), "seed {seed}: down without up: {peer}");
                names.remove(&peer.node);
            }
            Report::Suspect(peer) => assert_eq!(up.insert(peer.clone(), true), Some(false), "seed {seed}"),
            Report::Resumed(peer) => assert_eq!(up.insert(peer.clone(), false), Some(true), "seed {seed}"),
            Report::Settled => {}
            Report::Frame(peer, lane, value) => {
                assert!(up.contains_key(peer), "seed {seed}: a frame of {peer}, which is not up");
                let last = highest.insert((peer.clone(), *lane), *value).unwrap_or(0);
                assert!(last < *value, "seed {seed}: {value} after {last}");
            }
        }
    }
    assert!(up.values().all(|suspect| !suspect), "seed {seed}: still suspect after healing: {up:?}");
}
