//! `Endpoint` on its own, with the test playing an unauthenticated peer at the other end of each connection.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{sink, stream};
use muster_router::transport::endpoint::{Endpoint, MESSAGE_OVERHEAD, Running};
use muster_router::transport::link::{LinkConfig, Links, Output, Packet, RawId};
use muster_router::transport::{Frame, Inbound, Lane, Receiver, SendError};
use muster_router::{NodeId, Peer};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::support::*;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Report {
    Up(Peer),
    Down(Peer),
}

/// Records ups and downs, and attempts a send from inside each `peer_down`.
struct Log {
    reports: Mutex<Vec<Report>>,
    sent_in_down: Mutex<Vec<bool>>,
    endpoint: OnceLock<std::sync::Weak<Endpoint>>,
}

impl Receiver for Log {
    fn peer_up(&self, peer: Peer) {
        self.reports.lock().push(Report::Up(peer));
    }
    fn peer_suspect(&self, _: &Peer) {}
    fn peer_resumed(&self, _: &Peer) {}
    fn peer_down(&self, peer: &Peer) {
        if let Some(endpoint) = self.endpoint.get().and_then(std::sync::Weak::upgrade) {
            let sent = endpoint.try_send(peer, Frame::new(Lane::Data, "late", ""));
            self.sent_in_down.lock().push(!matches!(sent, Err(SendError::NoLink(_))));
        }
        self.reports.lock().push(Report::Down(peer.clone()));
    }
    fn discovery_settled(&self) {}
    fn frame(&self, _: &Peer, _: Frame) {}
}

struct Node {
    endpoint: Arc<Endpoint>,
    running: Running,
    log: Arc<Log>,
    me: Peer,
}

async fn start(name: &str, connections: usize) -> Node {
    let log = Arc::new(Log {
        reports: Mutex::default(),
        sent_in_down: Mutex::default(),
        endpoint: OnceLock::new(),
    });
    let endpoint = Arc::new(Endpoint::new(node_id(name), tolerant_links()).max_connections(connections));
    log.endpoint.set(Arc::downgrade(&endpoint)).unwrap();
    let mut running = None;
    let inbound = inbound(&log, terms("s"));
    let no_peers = |r| {
        running = Some(r);
        Ok(Vec::<NodeId>::new())
    };
    let me = endpoint.start(inbound, no_peers).await.unwrap();
    Node { endpoint, running: running.unwrap(), log, me }
}

/// Opens an inbound connection. Returns the channels to and from the node.
fn connect(node: &Node) -> (mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>) {
    let ((to_node, mut from), (to, from_node)) = (mpsc::channel::<Bytes>(64), mpsc::channel::<Bytes>(64));
    let running = node.running.clone();
    node.running.spawn(async move {
        let stream =
            stream::poll_fn(move |context| from.poll_recv(context).map(|b| b.map(Ok::<_, Infallible>)));
        let sink = sink::unfold(to, |to, bytes| async move { to.send(bytes).await.map(|()| to) });
        running.accepted(None, stream, Box::pin(sink)).await;
    });
    (to_node, from_node)
}

fn links(of: &Peer, scope: &str) -> Links {
    let mut links = Links::new(of.clone(), terms(scope), LinkConfig::default());
    links.settle();
    links.handle_opened(RawId(1), Duration::ZERO);
    links
}

fn hello(of: &Peer, scope: &str) -> Bytes {
    match links(of, scope).poll_output(RawId(1), true) {
        Output::Packet(packet) => packet.to_bytes(),
        other => panic!("{other:?}"),
    }
}

/// Waits until the node closes the connection.
async fn closed(from: &mut mpsc::Receiver<Bytes>) {
    tokio::time::timeout(WATCHDOG, async { while from.recv().await.is_some() {} })
        .await
        .expect("the connection stayed open");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_inbound_peer_does_not_block_dialling() {
    let node = start("a", 16).await;
    let (to, mut from) = connect(&node);
    to.send(hello(&peer("b", 5), "another scope")).await.unwrap();
    closed(&mut from).await;
    assert!(node.running.attempt(&node_id("b")).is_some(), "the refusal blocks dialling b");
}

/// Pongs for a peer that does not read must not accumulate without limit.
#[tokio::test(start_paused = true)]
async fn pongs_for_a_peer_that_does_not_read_are_bounded() {
    let node = start("a", 16).await;
    let (to, mut from) = connect(&node);
    // The name sorts below "a", so the node is the follower and waits for the leader.
    to.send(hello(&peer("0", 5), "s")).await.unwrap();
    let ping = Packet { head: Bytes::from_static(&[7, 1, 0, 0, 0]), body: Bytes::new() }.to_bytes();
    let pings = 30_000;
    for _ in 0..pings {
        to.send(ping.clone()).await.unwrap();
    }
    // Counts the hello and the pongs, until the node is idle.
    let mut pongs = 0;
    while let Ok(Some(_)) = tokio::time::timeout(Duration::from_millis(500), from.recv()).await {
        pongs += 1;
    }
    assert!((1..5000).contains(&pongs), "{pongs} pongs were queued for {pings} pings");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_is_lost_after_the_start_is_reported() {
    let node = start("a", 16).await;
    let (to, mut from) = connect(&node);
    let later = Peer::new(node_id("a"), node.me.incarnation.next());
    to.send(hello(&later, "s")).await.unwrap();
    closed(&mut from).await;
    eventually("the report of the later incarnation", || {
        node.log.reports.lock().contains(&Report::Up(later.clone()))
    })
    .await;
    node.endpoint.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_beyond_the_bound_are_dropped_and_counted() {
    let node = start("a", 4).await;
    let mut kept = Vec::new();
    for _ in 0..4 {
        let (to, mut from) = connect(&node);
        // The hello shows that the connection was accepted.
        tokio::time::timeout(WATCHDOG, from.recv()).await.unwrap().expect("a hello");
        kept.push((to, from));
    }
    for _ in 0..10 {
        let (_to, mut from) = connect(&node);
        closed(&mut from).await;
    }
    assert_eq!(node.endpoint.turned_away(), 10);
    kept.pop();
    let deadline = tokio::time::Instant::now() + WATCHDOG;
    loop {
        let (_to, mut from) = connect(&node);
        if tokio::time::timeout(WATCHDOG, from.recv()).await.unwrap().is_some() {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "the closed connection's slot was not freed");
    }
}

/// Runs the leader's side of the handshake until it is linked. Later packets from the node stay in the
/// channel.
async fn link(leader: &mut Links, to: &mpsc::Sender<Bytes>, from: &mut mpsc::Receiver<Bytes>) {
    let carried = async {
        loop {
            while leader.poll_effect().is_some() {}
            while let Output::Packet(packet) = leader.poll_output(RawId(1), true) {
                to.send(packet.to_bytes()).await.unwrap();
            }
            if leader.is_linked(&node_id("z")) {
                return;
            }
            let bytes = from.recv().await.expect("the node closed the connection");
            leader.handle_packet(RawId(1), Packet::from_bytes(bytes).unwrap(), Duration::ZERO);
        }
    };
    tokio::time::timeout(WATCHDOG, carried).await.expect("linked");
}

#[tokio::test]
async fn a_message_exceeds_its_frame_by_at_most_the_overhead() {
    let node = start("z", 8).await;
    let (to, mut from) = connect(&node);
    let a = peer("a", 1);
    link(&mut links(&a, "s"), &to, &mut from).await;
    eventually("up", || node.log.reports.lock().contains(&Report::Up(a.clone()))).await;
    node.endpoint.try_send(&a, Frame::new(Lane::Data, vec![1; 100], vec![2; 900])).unwrap();
    loop {
        let length = tokio::time::timeout(WATCHDOG, from.recv()).await.unwrap().unwrap().len();
        if length >= 1000 {
            return assert!(length <= 1000 + MESSAGE_OVERHEAD, "{length}");
        }
    }
}

/// The leader reconnects without its session, so the node replaces its own session in one step.
#[tokio::test(flavor = "multi_thread")]
async fn there_is_no_link_while_a_session_that_was_replaced_is_reported_down() {
    let node = start("z", 16).await;
    let b = peer("b", 5);
    let (to, mut from) = connect(&node);
    let mut leader = links(&b, "s");
    link(&mut leader, &to, &mut from).await;
    let (to_again, mut from_again) = connect(&node);
    let mut leader = links(&b, "s");
    link(&mut leader, &to_again, &mut from_again).await;
    let reports = [Report::Up(b.clone()), Report::Down(b.clone()), Report::Up(b.clone())];
    eventually("replaced", || node.log.reports.lock().len() >= 3).await;
    assert_eq!(*node.log.reports.lock(), reports);
    assert_eq!(*node.log.sent_in_down.lock(), [false], "a frame was accepted for the next session");
    assert!(node.endpoint.try_send(&b, Frame::new(Lane::Data, "head", "")).is_ok());
}

/// Closing the guide's sink does nothing; only dropping it ends the connection. Shutdown must therefore drop
/// the sink before it waits for the peer.
#[tokio::test(start_paused = true)]
async fn a_goodbye_does_not_wait_for_a_sink_that_only_ends_when_it_is_dropped() {
    let node = start("a", 16).await;
    let (to, mut from) = connect(&node);
    tokio::time::timeout(WATCHDOG, from.recv()).await.unwrap().expect("a hello");
    let other = tokio::spawn(async move {
        while from.recv().await.is_some() {}
        drop(to);
    });
    let began = tokio::time::Instant::now();
    node.endpoint.shutdown().await;
    assert!(began.elapsed() < Duration::from_millis(500), "it took {:?}", began.elapsed());
    other.await.unwrap();
}

// Catches: a failed dial that is missed because it ended before the known peers were returned.
#[tokio::test(start_paused = true)]
async fn a_start_does_not_wait_for_a_dial_that_has_failed_at_once() {
    let endpoint = Endpoint::new(node_id("a"), LinkConfig::default());
    let fails = |running: Running| {
        assert!(running.attempt(&node_id("b")).is_some());
        Ok([node_id("b")])
    };
    let began = tokio::time::Instant::now();
    endpoint.start(Inbound::new(std::sync::Weak::<Log>::new(), terms("s")), fails).await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
}
