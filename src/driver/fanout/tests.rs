//! Tests of the fan-out on a node that is fed frames by hand. Its peers acknowledge cumulatively.

use std::ops::RangeInclusive;
use std::sync::mpsc::channel;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::*;
use crate::driver::introduction::Introduction;
use crate::node::message::DataMessage;
use crate::node::message::{self, Cast};
use crate::transport::{Frame, Inbound, Lane, SendError, Transport, TransportError};
use crate::types::Peer;
use crate::types::{BroadcastId, Incarnation, NodeId};
use crate::view::ViewHash;
use crate::{GapCause, Membership, Message, Muster, Received, Subscription, wire};

/// `PER_SLICE` broadcasts to this many members fill a slice.
const MEMBERS: usize = SLICE / PER_SLICE;
const PER_SLICE: usize = 20;
const WATCHDOG: Duration = Duration::from_secs(20);

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

/// Ends the sessions with b and c after an empty last report and a goodbye from each, so that no member gets a gap.
fn shut_down_peers(driver: &Arc<Driver>) {
    for peer in [peer("b"), peer("c")] {
        driver.gaps.serve_report(driver, &peer, &Bytes::from_static(&[1, 0, 0]));
        driver.peer_left(&peer);
        driver.peer_down(&peer);
    }
}

/// A transport that records the frames sent.
struct Recorder {
    me: Peer,
    sent: Mutex<Vec<(Peer, Frame)>>,
}

#[async_trait]
impl Transport for Recorder {
    fn node(&self) -> &NodeId {
        &self.me.node
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        inbound.discovery_settled();
        Ok(self.me.clone())
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.try_send(to, frame)
    }
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.sent.lock().push((to.clone(), frame));
        Ok(())
    }
    fn max_frame(&self) -> usize {
        64 << 20
    }
    async fn shutdown(&self) {}
}

/// Node a with a large group, and the peers b and c.
struct LargeGroup {
    muster: Muster,
    network: Arc<Recorder>,
    /// The sequence numbers that the first member has received.
    received: Arc<Mutex<Vec<u64>>>,
    _members: Vec<Membership>,
}

impl LargeGroup {
    async fn open() -> Self {
        Self::with(|_| {}).await
    }

    /// The first member calls `first` before it records a message.
    async fn with(first: impl Fn(u64) + Send + Sync + 'static) -> Self {
        let network = Arc::new(Recorder { me: peer("a"), sent: Mutex::default() });
        let builder = Muster::builder("s").transport(network.clone());
        // Small enough that the queue's limit is `MIN_QUEUE_BYTES`.
        let muster = builder.max_payload_len(1 << 16).max_unacknowledged(1 << 16).start().await.unwrap();
        let received = Arc::<Mutex<Vec<u64>>>::default();
        let recorder = received.clone();
        let listen = move |message: &Message| {
            first(message.id().seq);
            recorder.lock().push(message.id().seq);
        };
        let mut members = vec![muster.join_fn("hall", listen).await.unwrap()];
        for _ in 1..MEMBERS {
            members.push(muster.join_fn("hall", |_: &Message| {}).await.unwrap());
        }
        muster.driver().peer_up(&peer("b"), Introduction::default());
        muster.driver().peer_up(&peer("c"), Introduction::default());
        Self { muster, network, received, _members: members }
    }

    /// Another thread brings a batch of 50, and blocks in its first delivery until the returned closure is
    /// called.
    async fn blocked() -> (Self, impl FnOnce()) {
        let ((arrived, middle), (unblock, held)) = (channel(), channel());
        let held = Mutex::new(held);
        let fixture = LargeGroup::with(move |seq| {
            if seq == 1 {
                arrived.send(()).unwrap();
                held.lock().recv_timeout(WATCHDOG).unwrap();
            }
        })
        .await;
        let driver = fixture.muster.driver().clone();
        let thread = std::thread::spawn(move || driver.frames(&peer("b"), batch(50)));
        middle.recv_timeout(WATCHDOG).unwrap();
        (fixture, move || {
            unblock.send(()).unwrap();
            thread.join().unwrap();
        })
    }

    /// Subscribes while the peers are down, because they would never acknowledge a claim.
    async fn subscribe(&self, group: &str) -> Subscription {
        let driver = self.muster.driver();
        shut_down_peers(driver);
        let subscription = self.muster.subscribe(group).await.unwrap();
        ["b", "c"].iter().for_each(|name| driver.peer_up(&peer(name), Introduction::default()));
        subscription
    }

    fn feed(&self, from: &str, frames: Vec<Frame>) {
        self.muster.driver().frames(&peer(from), frames);
    }

    fn received(&self) -> Vec<u64> {
        self.received.lock().clone()
    }

    /// Returns the last frame number acknowledged to this peer.
    fn acknowledged(&self, name: &str) -> u64 {
        let hop = |(to, frame): &(Peer, Frame)| match wire::decode(frame) {
            Ok(wire::Incoming::Control(message::Message::Progress(it))) if *to == peer(name) => Some(it.hop),
            _ => None,
        };
        self.network.sent.lock().iter().rev().find_map(hop).unwrap_or(0)
    }

    /// Lets the scope's tasks finish, and passes the number of messages received to `look` after each yield.
    async fn watch(&self, mut look: impl FnMut(usize)) {
        for _ in 0..200 {
            look(self.received().len());
            tokio::task::yield_now().await;
        }
    }

    /// Checks that one slice was delivered inline, and at most one more between two yields.
    async fn receives_in_slices(&self, count: u64) {
        let mut before = 0;
        assert_eq!(self.received().len(), PER_SLICE);
        self.watch(|received| assert!(received - std::mem::replace(&mut before, received) <= PER_SLICE))
            .await;
        assert_eq!(self.received(), Vec::from_iter(1..=count), "in order, once");
    }
}

/// A broadcast of b.
fn cast(seq: u64, hop: u64) -> Cast {
    Cast {
        hop,
        id: BroadcastId::new(peer("b"), seq),
        floor: 1,
        group: "hall".into(),
        except: None,
        at_most_once: false,
        headers: Vec::new(),
        lengths: Vec::new(),
        turns: Vec::new(),
    }
}

fn frame(message: DataMessage, body: impl Into<Bytes>) -> Frame {
    Frame::new(Lane::Data, wire::encode_data(&message).unwrap(), body)
}

fn deliver(cast: Cast, body: impl Into<Bytes>) -> Frame {
    frame(DataMessage::Deliver { cast, targeted: false }, body)
}

/// One frame for each number.
fn frames(numbers: RangeInclusive<u64>, first_hop: u64) -> Vec<Frame> {
    numbers.zip(first_hop..).map(|(seq, hop)| deliver(cast(seq, hop), "")).collect()
}

/// One frame with the numbers 1 to `count`.
fn batch(count: usize) -> Vec<Frame> {
    vec![deliver(Cast { lengths: vec![1; count], ..cast(1, 1) }, vec![0; count])]
}

// Catches: a burst that is delivered whole, inline or by the task
#[tokio::test(start_paused = true)]
async fn a_burst_for_a_large_group_is_delivered_in_slices() {
    let fixture = LargeGroup::open().await;
    fixture.feed("b", frames(1..=100, 1));
    fixture.receives_in_slices(100).await;
    // Without a backlog, frames are delivered inline again.
    fixture.feed("b", frames(101..=105, 101));
    assert_eq!(fixture.received().len(), 105);
}

// Catches: a budget that is renewed by each call of the transport
#[tokio::test(start_paused = true)]
async fn a_burst_that_is_reported_frame_by_frame_is_delivered_in_slices() {
    let fixture = LargeGroup::open().await;
    frames(1..=100, 1).into_iter().for_each(|frame| fixture.muster.driver().frames(&peer("b"), [frame]));
    fixture.receives_in_slices(100).await;
}

// Catches: a batch that is delivered whole, or resumed at its start
#[tokio::test(start_paused = true)]
async fn a_batch_is_delivered_in_slices() {
    let fixture = LargeGroup::open().await;
    fixture.feed("b", batch(100));
    fixture.receives_in_slices(100).await;
}

// Catches: a duplicate or an undecodable frame that is acknowledged on arrival
#[tokio::test(start_paused = true)]
async fn nothing_is_acknowledged_before_the_members_have_it() {
    let fixture = LargeGroup::open().await;
    fixture.feed("b", frames(1..=200, 1));
    fixture.feed("b", vec![Frame::new(Lane::Data, "?", "")]);
    fixture.feed("c", frames(200..=200, 1));
    fixture
        .watch(|received| {
            let hops = (fixture.acknowledged("b"), fixture.acknowledged("c"));
            assert!(
                received == 200 || (hops.0 <= received as u64 && hops.1 == 0),
                "{received} received, {hops:?}"
            );
        })
        .await;
    assert_eq!(
        (fixture.received().len(), fixture.acknowledged("b"), fixture.acknowledged("c")),
        (200, 201, 1)
    );
}

// Catches: queued frames that are dropped with their session, or acknowledged in the next one
#[tokio::test(start_paused = true)]
async fn the_frames_of_an_ended_session_are_delivered_and_not_acknowledged_in_the_next() {
    let fixture = LargeGroup::open().await;
    fixture.feed("b", frames(1..=100, 1));
    fixture.muster.driver().peer_down(&peer("b"));
    fixture.network.sent.lock().clear();
    fixture.muster.driver().peer_up(&peer("b"), Introduction::default());
    fixture.feed("b", frames(101..=200, 1));
    fixture.watch(|received| assert!(fixture.acknowledged("b") <= received.saturating_sub(100) as u64)).await;
    assert_eq!((fixture.received(), fixture.acknowledged("b")), (Vec::from_iter(1..=200), 100));
}

// Catches: a frame that waits before it is routed
#[tokio::test(start_paused = true)]
async fn other_nodes_do_not_wait_for_the_members_of_their_router() {
    let fixture = LargeGroup::open().await;
    fixture.feed("b", frames(1..=100, 1));
    let route = DataMessage::Route { cast: cast(101, 101), hash: ViewHash::UNSETTLED, sent_to: None };
    fixture.feed("b", vec![frame(route, "for c")]);
    assert!(fixture.network.sent.lock().iter().any(|(to, frame)| *to == peer("c") && frame.body == "for c"));
    fixture.receives_in_slices(101).await;
}

// Catches: a queue without a bound; a producer that is made to deliver or to wait; a silent drop
#[tokio::test(start_paused = true)]
async fn at_most_once_frames_above_the_memory_limit_become_a_gap() {
    let fixture = LargeGroup::open().await;
    let mut inbox = fixture.subscribe("hall").await;
    for seq in 1..=200 {
        let cast = Cast { at_most_once: true, ..cast(seq, seq) };
        fixture.feed("b", vec![deliver(cast, vec![0; MIN_QUEUE_BYTES / 50])]);
    }
    assert!(fixture.received().len() <= PER_SLICE && fixture.muster.summary().backlog <= 52);
    fixture.watch(|_| {}).await;
    let kept = fixture.received().len() as u64;
    assert_eq!(fixture.received(), Vec::from_iter(1..=kept));
    let last = std::iter::from_fn(|| inbox.try_recv_or_gap()).last();
    assert!(matches!(last, Some(Received::Gap(gap)) if gap.missed() == 200 - kept));
    assert_eq!(fixture.muster.summary().counters.dropped, (200 - kept) * (MEMBERS as u64 + 1));
    assert_eq!(fixture.acknowledged("b"), 200);
}

// Catches: a turn during an inline frame; a lock held during delivery; a remainder that is queued last
#[tokio::test(start_paused = true)]
async fn a_second_thread_neither_waits_for_the_members_nor_overtakes() {
    let (fixture, unblock) = LargeGroup::blocked().await;
    fixture.feed("c", frames(50..=60, 1));
    fixture.watch(|received| assert_eq!((received, fixture.acknowledged("c")), (0, 0))).await;
    unblock();
    fixture.watch(|_| {}).await;
    assert_eq!((fixture.received(), fixture.acknowledged("c")), (Vec::from_iter(1..=60), 11));
}

// Catches: one queue for all groups
#[tokio::test(start_paused = true)]
async fn a_quiet_group_waits_for_one_slice_of_a_burst() {
    let fixture = LargeGroup::open().await;
    let mut quiet = fixture.subscribe("quiet").await;
    fixture.feed("b", frames(1..=1000, 1));
    fixture.feed("b", vec![deliver(Cast { group: "quiet".into(), ..cast(1001, 1001) }, "")]);
    quiet.recv().await.unwrap();
    assert!(fixture.received().len() <= 2 * PER_SLICE + 2, "{}", fixture.received().len());
}

// Catches: a batch of small groups that is queued once the slice is used up; one that delivers to a large group too
#[tokio::test(start_paused = true)]
async fn a_batch_of_small_groups_does_not_wait_for_the_next_slice() {
    let fixture = LargeGroup::open().await;
    let mut one = fixture.subscribe("one").await;
    let mut two = fixture.subscribe("two").await;
    let last = PER_SLICE as u64;
    fixture.feed("b", frames(1..=last, 1));
    let mut mixed = cast(last + 1, last + 1);
    for (seq, group) in (last + 1..).zip(["one", "two", "hall"]) {
        mixed.push(seq, &Group::from(group), 0);
    }
    fixture.feed("b", vec![deliver(mixed, "")]);
    assert!(one.try_recv().is_some() && two.try_recv().is_some());
    assert_eq!(fixture.muster.driver().backlog(), 1);
}

// Catches: small payloads that are slices of the transport's read buffer, inline or queued
#[tokio::test(start_paused = true)]
async fn unread_small_messages_do_not_keep_their_read_buffers() {
    let fixture = LargeGroup::open().await;
    let inbox = fixture.subscribe("hall").await;
    let buffer = Bytes::from(vec![0; 64 << 10]);
    for seq in 1..=100 {
        fixture.feed("b", vec![deliver(cast(seq, seq), buffer.slice(..50))]);
    }
    assert!(fixture.muster.summary().backlog > 0 && buffer.is_unique());
    fixture.watch(|_| {}).await;
    assert!(inbox.len() == 100 && buffer.is_unique());
}

/// Returns the sequence numbers in a mailbox, with 0 for a gap.
fn stream(inbox: &mut Subscription) -> Vec<u64> {
    let number = |item| match item {
        Received::Message(message) => message.id().seq,
        Received::Gap(_) => 0,
    };
    std::iter::from_fn(|| inbox.try_recv_or_gap()).map(number).collect()
}

// Catches: a gap that overtakes queued broadcasts or is overtaken by later ones; a sweep that tells a group
// twice
#[tokio::test(start_paused = true)]
async fn a_gap_keeps_its_place_in_the_stream() {
    for group in [Some(Group::from("hall")), None] {
        let fixture = LargeGroup::open().await;
        let (mut hall, mut idle) = (fixture.subscribe("hall").await, fixture.subscribe("idle").await);
        let driver = fixture.muster.driver();
        let older = 0..driver.registry.next_generation();
        let mut newer = fixture.subscribe("hall").await;
        fixture.feed("b", frames(1..=50, 1));
        driver.deliveries.raise_gap(driver, group.as_ref(), Gap::possible(GapCause::Overflow, None), older);
        fixture.feed("b", frames(51..=60, 51));
        fixture.watch(|_| {}).await;
        assert_eq!(stream(&mut hall), Vec::from_iter((1..=50).chain([0]).chain(51..=60)));
        assert_eq!(stream(&mut newer), Vec::from_iter(1..=60));
        assert_eq!(stream(&mut idle).len(), usize::from(group.is_none()));
    }
}

// Catches: a sweep that misses a join which waits for its router
#[tokio::test(start_paused = true)]
async fn a_waiting_join_is_told_of_a_gap_for_all_groups() {
    let network = crate::transport::memory::Network::new();
    let start = async |name| Muster::builder("s").transport(network.node(name)).start().await.unwrap();
    let (a, _b) = (start("a").await, start("b").await);
    a.until(WATCHDOG, |state| state.view.len() == 2 && state.settled).await.unwrap();
    let remote = |group: &String| a.ring().router_for(group).is_some_and(|router| router.as_str() == "b");
    let group = (0..).map(|number| format!("g{number}")).find(remote).unwrap();
    let mut join = Box::pin(a.subscribe(group));
    assert!(futures_util::poll!(&mut join).is_pending());
    a.driver().deliveries.raise_gap(a.driver(), None, Gap::possible(GapCause::Overflow, None), 0..u64::MAX);
    assert_eq!(a.driver().registry.pending_joins().len(), 1);
    assert_eq!(stream(&mut join.await.unwrap()), [0]);
    assert!(a.driver().registry.pending_joins().is_empty());
}

// Catches: a cutoff that ignores queued or undelivered broadcasts, or that waits for later ones
#[tokio::test(start_paused = true)]
async fn a_cutoff_counts_the_unfinished_broadcasts_before_it() {
    let fixture = LargeGroup::open().await;
    let driver = fixture.muster.driver();
    shut_down_peers(driver);
    (0..100).for_each(|_| fixture.muster.try_broadcast("hall", "").unwrap());
    let mut cutoff = driver.broadcast_cutoff();
    (0..1000).for_each(|_| fixture.muster.try_broadcast("hall", "").unwrap());
    assert_eq!(driver.unfinished_before(&mut cutoff), 100 - PER_SLICE);
    while driver.unfinished_before(&mut cutoff) > 0 {
        driver.pulse.notified().await;
    }
    assert!((100..1100).contains(&fixture.received().len()));
}

/// Feeds 2000 broadcasts to one member, which forwards each to the large group, and the first one `first`
/// times.
async fn forward(fixture: &LargeGroup, first: usize) -> Membership {
    // A join would wait for these peers, which never answer.
    let (muster, driver) = (fixture.muster.clone(), fixture.muster.driver());
    shut_down_peers(driver);
    let pass_on = move |message: &Message| {
        for _ in 0..if message.id().seq == 1 { first } else { 1 } {
            muster.broadcast_local("hall", "");
        }
    };
    let member = fixture.muster.join_fn("feed", pass_on).await.unwrap();
    driver.peer_up(&peer("b"), Introduction::default());
    let frame = |seq| deliver(Cast { group: "feed".into(), ..cast(seq, seq) }, "");
    fixture.feed("b", (1..=2000).map(frame).collect());
    member
}

// Catches: a subscriber's broadcasts that do not count against the budget
#[tokio::test(start_paused = true)]
async fn broadcasts_forwarded_to_a_large_group_are_delivered_in_slices() {
    let fixture = LargeGroup::open().await;
    let _member = forward(&fixture, 1).await;
    assert_eq!(fixture.received().len(), PER_SLICE);
    fixture.watch(|_| {}).await;
    assert_eq!(fixture.received().len(), 2000);
}

// Catches: a small group that outruns the large one that it feeds
#[tokio::test(start_paused = true)]
async fn deferred_broadcasts_keep_pace_with_their_source() {
    let fixture = LargeGroup::open().await;
    let _member = forward(&fixture, 201).await;
    fixture.watch(|_| {}).await;
    assert_eq!(fixture.received().len(), 2200);
}

// Catches: a backlog that lives as long as a handle
#[tokio::test(start_paused = true)]
async fn the_backlog_ends_with_the_scope() {
    let fixture = LargeGroup::open().await;
    fixture.feed("b", frames(1..=1000, 1));
    assert_eq!(fixture.muster.summary().backlog, 1000 - PER_SLICE);
    fixture.muster.shutdown().await;
    assert_eq!(fixture.muster.summary().backlog, 0);
}
