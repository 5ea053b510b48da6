//! A node among peers of other releases. The test plays the peer with literal frames of wire format 1.0.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::memory::Network;
use muster_router::transport::{Frame, Inbound, Lane, SendError, Transport, TransportError};
use muster_router::{
    BroadcastOptions, Capabilities, Decision, Delivery, Incarnation, Muster, NodeId, Peer, Reason, Received,
    Route,
};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

const MOMENT: Duration = Duration::from_millis(10);
/// The heads of the responses to a's request for capabilities.
const ANSWER: [u8; 5] = [1, 0, 2, 1, 0];
const DECLINED_AS_BUSY: [u8; 6] = [1, 0, 2, 3, 0, 0];
const DECLINED_AS_UNKNOWN: [u8; 6] = [1, 0, 2, 3, 0, 1];
const RELEASED_CAPABILITIES: u64 = 0xF_FFFF_DEBF;

/// Returns the body of an answer with no zone, from a peer whose removals have left no node out.
fn introduction(capabilities: u64) -> Vec<u8> {
    [&capabilities.to_le_bytes()[..], &[0, 0]].concat()
}

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

/// The transport of node a: records what a sends, and lets the test send as b.
struct Scripted {
    me: Peer,
    other: Peer,
    inbound: OnceLock<Inbound>,
    sent: Mutex<Vec<Frame>>,
}

#[async_trait]
impl Transport for Scripted {
    fn node(&self) -> &NodeId {
        &self.me.node
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        inbound.peer_up(self.other.clone());
        inbound.discovery_settled();
        self.inbound.get_or_init(|| inbound);
        Ok(self.me.clone())
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.try_send(to, frame)
    }

    fn try_send(&self, _: &Peer, frame: Frame) -> Result<(), SendError> {
        self.sent.lock().push(frame);
        Ok(())
    }

    fn max_frame(&self) -> usize {
        64 << 20
    }

    async fn shutdown(&self) {}
}

impl Scripted {
    /// Starts node a, which has admitted b.
    async fn start() -> (Muster, Arc<Self>) {
        let (a, b) = Self::start_unanswered().await;
        b.introduce().await;
        (a, b)
    }

    /// Answers a's request as 0.2.0 does, and then asks the same.
    async fn introduce(&self) {
        self.receive(Lane::Control, &ANSWER, &introduction(RELEASED_CAPABILITIES)).await;
        self.receive(Lane::Control, &[1, 0, 2, 0, 1, 1], &[]).await;
    }

    async fn start_unanswered() -> (Muster, Arc<Self>) {
        Self::start_as(peer("a"), peer("b")).await
    }

    async fn start_as(me: Peer, other: Peer) -> (Muster, Arc<Self>) {
        let transport = Arc::new(Self { me, other, inbound: OnceLock::new(), sent: Mutex::default() });
        let muster = Muster::builder("s").transport(transport.clone()).start().await.unwrap();
        sleep(MOMENT).await;
        (muster, transport)
    }

    async fn receive(&self, lane: Lane, head: &[u8], body: &[u8]) {
        self.inbound.get().unwrap().frame(&self.other, Frame::new(lane, head.to_vec(), body.to_vec()));
        sleep(MOMENT).await;
    }

    /// The number of a's requests for capabilities.
    fn requests(&self) -> usize {
        self.sent.lock().iter().filter(|frame| frame.head[..] == [1, 0, 2, 0, 0, 1]).count()
    }
}

fn capabilities_of_b(muster: &Muster) -> Option<Capabilities> {
    muster.summary().capabilities.get(&peer("b").node).copied()
}

#[tokio::test(start_paused = true)]
async fn peers_learn_each_others_capabilities() {
    let network = Network::new();
    let a = Muster::builder("s").transport(network.node("a")).start().await.unwrap();
    let b = Muster::builder("s").transport(network.node("b")).start().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(!Capabilities::current().is_empty());
    assert_eq!(a.summary().capabilities, [(b.node().clone(), Capabilities::current())].into());
    assert_eq!(b.summary().capabilities, [(a.node().clone(), Capabilities::current())].into());
    b.shutdown().await;
    sleep(Duration::from_secs(1)).await;
    assert!(a.summary().capabilities.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_lacks_any_capability_but_presence_is_refused() {
    let all = RELEASED_CAPABILITIES;
    for bit in (0..64).filter(|bit| all & (1 << bit) != 0) {
        let (a, b) = Scripted::start_unanswered().await;
        b.receive(Lane::Control, &ANSWER, &introduction(all & !(1 << bit))).await;
        let is_presence = bit == 14;
        assert_eq!(a.changes().borrow().view.contains(&peer("b")), is_presence, "without bit {bit}");
        assert_eq!(a.health().serving.to_string().contains("node b is older than 0.2.0"), !is_presence);
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_whose_answer_is_incomplete_is_refused() {
    let answer = introduction(RELEASED_CAPABILITIES);
    for len in 0..answer.len() {
        let (a, b) = Scripted::start_unanswered().await;
        b.receive(Lane::Control, &ANSWER, &answer[..len]).await;
        assert_eq!(a.changes().borrow().view.len(), 1, "with {len} bytes");
        assert!(a.health().serving.to_string().contains("node b is older than 0.2.0"));
    }
}

/// This transport has no link layer, so the session cannot be ended.
#[tokio::test(start_paused = true)]
async fn a_peer_without_the_service_is_ignored_until_its_session_ends() {
    let (a, b) = Scripted::start_unanswered().await;
    let undecodable = [1, 0, 1, 9];
    b.receive(Lane::Data, &undecodable, &[]).await;
    b.receive(Lane::Control, &DECLINED_AS_UNKNOWN, &[]).await;
    b.receive(Lane::Data, &undecodable, &[]).await;
    b.introduce().await;
    sleep(Duration::from_secs(600)).await;
    assert_eq!((a.changes().borrow().view.len(), a.summary().counters.frames_ignored), (1, 0));
    assert_eq!((b.requests(), b.sent.lock().len()), (1, 1), "nothing but the request was sent");
    assert!(!a.health().serving.ok);

    let inbound = b.inbound.get().unwrap();
    inbound.peer_down(&peer("b"));
    inbound.peer_up(peer("b"));
    b.introduce().await;
    assert_eq!((a.changes().borrow().view.len(), b.requests()), (2, 2));
    assert!(!a.health().started.to_string().contains("older"));
}

#[tokio::test(start_paused = true)]
async fn a_busy_or_silent_peer_is_asked_again_and_not_taken_for_old() {
    let (a, b) = Scripted::start_unanswered().await;
    b.receive(Lane::Control, &DECLINED_AS_BUSY, &[]).await;
    let error = a.until_ready(Duration::from_secs(60)).await.unwrap_err();
    assert_eq!(error.reasons, [Reason::Starting]);
    assert!(b.requests() > 2 && b.requests() == b.sent.lock().len());
    // A later release: more bits, and more bytes.
    b.receive(Lane::Control, &ANSWER, &[introduction(u64::MAX), vec![0xff; 10]].concat()).await;
    assert_eq!(capabilities_of_b(&a), Some(Capabilities::current()));
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_only_peer_vanishes_unanswered_has_started_alone() {
    let (a, b) = Scripted::start_unanswered().await;
    b.inbound.get().unwrap().peer_down(&peer("b"));
    assert_eq!(a.until_ready(MOMENT).await.unwrap_err().reasons, [Reason::NoPeer]);
    assert_eq!(a.health().majority.reasons, [Reason::StartedAlone]);
}

/// The answer travels on another lane, so a peer's broadcasts can overtake it.
#[tokio::test(start_paused = true)]
async fn the_broadcasts_before_the_answer_are_delivered_or_cause_a_gap() {
    for expected in [10, 4] {
        // The frames with which a node floods its broadcasts to a peer that has not agreed on a view.
        let (origin, peer_of_origin) = Scripted::start_as(peer("b"), peer("a")).await;
        peer_of_origin.introduce().await;
        let options = BroadcastOptions::default().delivery(Delivery::AtMostOnce);
        for number in 0..10 {
            origin.broadcast_with("room", vec![number; 100], options.clone()).await.unwrap();
            sleep(MOMENT).await;
        }
        let mut frames = peer_of_origin.sent.lock().clone();
        frames.retain(|frame| frame.lane == Lane::Data);
        assert_eq!(frames.len(), 10);
        if let Some(frame) = frames.get_mut(usize::from(expected)) {
            // More than a node holds for one peer.
            frame.body = vec![0; 4 << 20].into();
        }

        let (a, b) = Scripted::start_unanswered().await;
        let inbound = b.inbound.get().unwrap();
        inbound.peer_down(&peer("b"));
        let mut member = a.subscribe("room").await.unwrap();
        sleep(MOMENT).await;
        while member.try_recv_or_gap().is_some() {}
        inbound.peer_up(peer("b"));
        inbound.frames(&peer("b"), frames);
        sleep(MOMENT).await;
        assert!(member.try_recv_or_gap().is_none());

        b.introduce().await;
        sleep(Duration::from_secs(5)).await;
        let mut numbers = Vec::new();
        let mut has_gap = false;
        while let Some(received) = member.try_recv_or_gap() {
            match received {
                Received::Message(message) => numbers.push(message.payload()[0]),
                Received::Gap(_) => has_gap = true,
            }
        }
        assert_eq!((numbers, has_gap), ((0..expected).collect(), expected < 10));
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_broadcast_is_counted() {
    let (a, b) = Scripted::start().await;
    let mut inbox = a.subscribe(crate::support::group_routed_by(&a, "a", "room").as_str()).await.unwrap();
    let (unknown_kind, newer_minor, truncated) = ([1, 0, 1, 9], [1, 1, 1, 0], [1, 0, 1, 0]);
    for head in [unknown_kind, newer_minor, truncated] {
        b.receive(Lane::Data, &head, b"payload").await;
    }
    b.receive(Lane::Control, &[1, 0, 0, 99], &[]).await;
    let counters = a.summary().counters;
    assert_eq!((counters.broadcasts_undecodable, counters.frames_ignored), (3, 4));
    let Some(muster_router::Received::Gap(gap)) = inbox.try_recv_or_gap() else { panic!("no gap") };
    assert_eq!((gap.cause(), gap.is_known()), (muster_router::GapCause::Undecodable, false));
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_that_its_router_cannot_decode_is_flooded() {
    let network = Network::new();
    let done = AtomicBool::new(false);
    let filter = move |mut frame: Frame| {
        if !done.swap(true, Ordering::SeqCst) {
            // A kind that no release knows.
            frame.head = vec![1, 0, 1, 9].into();
        }
        Ok(frame)
    };
    let transport = crate::data_frames::Filtered { inner: network.node("a"), filter };
    let a = Muster::builder("s").transport(transport).start().await.unwrap();
    let b = Muster::builder("s").transport(network.node("b")).start().await.unwrap();
    let c = Muster::builder("s").transport(network.node("c")).start().await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let routed_by_b = |group: &String| a.router(group) == Route::Router(b.node().clone());
    let group = (0..100).map(|number| format!("g{number}")).find(routed_by_b).unwrap();
    let mut inbox = c.subscribe(group.as_str()).await.unwrap();

    for (payload, decision) in [("corrupted", Decision::Flooded), ("intact", Decision::Targeted)] {
        let receipt = timeout(Duration::from_secs(60), a.broadcast(group.as_str(), payload)).await;
        assert_eq!(receipt.expect("the broadcast waits for its router").unwrap().decision, decision);
        assert_eq!(inbox.recv().await.unwrap().payload(), payload);
    }
    assert_eq!((b.summary().counters.broadcasts_undecodable, a.summary().broadcasts_open), (1, 0));
}

#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn the_neighbours_of_an_unknown_cache_message_are_handled() {
    let (a, b) = Scripted::start().await;
    let cache = a.cache(muster_router::cache::CacheConfig::new("c")).await.unwrap();
    // A `Hello` without options and with another number of shards. It conflicts, so it is answered at once.
    let known = [0, 0, 8, 1, 0, 0];
    let group = |shard: u8, bytes: &[u8]| [&[shard][..], &(bytes.len() as u32).to_le_bytes(), bytes].concat();
    let body = [group(0, &known), group(0, &[0x70, 1, 2, 3]), group(1, &known)].concat();
    let head = [1, 0, 3, 0, 1, b'c'];
    sleep(MOMENT).await;
    b.sent.lock().clear();
    b.receive(Lane::Control, &head, &body).await;

    // Each shard that received a Hello answers it.
    let mut answered = Vec::new();
    for frame in b.sent.lock().iter().filter(|frame| frame.head == head[..]) {
        let body = match frame.body.split_first() {
            Some((255, block)) => lz4_flex::block::decompress_size_prepended(block).unwrap(),
            _ => frame.body.to_vec(),
        };
        let mut rest = &body[..];
        while let Some((&[shard, a, b, c, d], after)) = rest.split_first_chunk() {
            let (messages, after) = after.split_at(u32::from_le_bytes([a, b, c, d]) as usize);
            answered.extend((messages[0] == known[0]).then_some(shard));
            rest = after;
        }
    }
    assert_eq!(answered, [0, 1]);
    assert_eq!((cache.stats().messages_skipped, cache.stats().frames_ignored), (1, 0));
}
