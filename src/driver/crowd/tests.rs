use std::ops::RangeInclusive;
use std::sync::mpsc::channel;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::*;
use crate::node::message::{self, Cast, DataMessage};
use crate::transport::{Inbound, Lane, SendError, Transport, TransportError};
use crate::types::{Incarnation, NodeId};
use crate::view::ViewHash;
use crate::{Membership, Muster};

/// `AT_ONCE` broadcasts to so many are a piece.
const MEMBERS: usize = PIECE / AT_ONCE;
const AT_ONCE: usize = 20;
const PATIENCE: Duration = Duration::from_secs(20);

fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

/// A network that keeps what it is given.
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
    /// The numbers that one of the members has heard.
    heard: Arc<Mutex<Vec<u64>>>,
    _members: Vec<Membership>,
}

impl LargeGroup {
    async fn open() -> Self {
        Self::with(|_| {}).await
    }

    /// The member who listens does this first.
    async fn with(first: impl Fn(u64) + Send + Sync + 'static) -> Self {
        let network = Arc::new(Recorder { me: peer("a"), sent: Mutex::default() });
        let muster = Muster::builder("s").transport(network.clone()).start().await.unwrap();
        let heard = Arc::<Mutex<Vec<u64>>>::default();
        let ear = heard.clone();
        let listen = move |message: &Message| {
            first(message.id().seq);
            ear.lock().push(message.id().seq);
        };
        let mut members = vec![muster.join_fn("hall", listen).await.unwrap()];
        for _ in 1..MEMBERS {
            members.push(muster.join_fn("hall", |_: &Message| {}).await.unwrap());
        }
        muster.driver().peer_up(peer("b"));
        muster.driver().peer_up(peer("c"));
        Self { muster, network, heard, _members: members }
    }

    /// Another thread brings a run of 50, and stands in its first delivery until it is told to go on.
    async fn held_up() -> (Self, impl FnOnce()) {
        let ((arrived, middle), (go_on, held)) = (channel(), channel());
        let held = Mutex::new(held);
        let fixture = LargeGroup::with(move |seq| {
            if seq == 1 {
                arrived.send(()).unwrap();
                held.lock().recv_timeout(PATIENCE).unwrap();
            }
        })
        .await;
        let driver = fixture.muster.driver().clone();
        let thread = std::thread::spawn(move || driver.frames(&peer("b"), run(50)));
        middle.recv_timeout(PATIENCE).unwrap();
        (fixture, move || {
            go_on.send(()).unwrap();
            thread.join().unwrap();
        })
    }

    fn hear(&self, from: &str, frames: Vec<Frame>) {
        self.muster.driver().frames(&peer(from), frames);
    }

    fn heard(&self) -> Vec<u64> {
        self.heard.lock().clone()
    }

    /// The last hop that was acknowledged to this peer.
    fn acknowledged(&self, name: &str) -> u64 {
        let hop = |(to, frame): &(Peer, Frame)| match wire::decode(frame) {
            Ok(wire::Incoming::Control(message::Message::Progress(it))) if *to == peer(name) => Some(it.hop),
            _ => None,
        };
        self.network.sent.lock().iter().rev().find_map(hop).unwrap_or(0)
    }

    /// Lets the scope's tasks finish, and tells how many have been heard each time that this one has its turn.
    async fn watch(&self, mut look: impl FnMut(usize)) {
        for _ in 0..200 {
            look(self.heard().len());
            tokio::task::yield_now().await;
        }
    }

    /// One piece is heard now, and no more than one comes at a time.
    async fn hears_in_pieces(&self, count: u64) {
        let mut before = 0;
        assert_eq!(self.heard().len(), AT_ONCE);
        self.watch(|heard| assert!(heard - std::mem::replace(&mut before, heard) <= AT_ONCE)).await;
        assert_eq!(self.heard(), Vec::from_iter(1..=count), "in order, once");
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

/// These numbers, each in a frame of its own.
fn frames(numbers: RangeInclusive<u64>, first_hop: u64) -> Vec<Frame> {
    numbers.zip(first_hop..).map(|(seq, hop)| deliver(cast(seq, hop), "")).collect()
}

/// The numbers from 1 on in the first frame.
fn run(count: usize) -> Vec<Frame> {
    vec![deliver(Cast { lengths: vec![1; count], ..cast(1, 1) }, vec![0; count])]
}

// Catches: a burst that its bringer gives to all members, or a task that does so in one turn
#[tokio::test(start_paused = true)]
async fn who_brings_a_burst_for_many_gives_a_piece_of_it() {
    let fixture = LargeGroup::open().await;
    fixture.hear("b", frames(1..=100, 1));
    fixture.hears_in_pieces(100).await;
    // and who comes when they are few again gives all at once
    fixture.hear("b", frames(101..=105, 101));
    assert_eq!(fixture.heard().len(), 105);
}

// Catches: deliveries that are counted for each call of the transport anew
#[tokio::test(start_paused = true)]
async fn a_burst_that_is_reported_frame_by_frame_is_given_in_pieces() {
    let fixture = LargeGroup::open().await;
    frames(1..=100, 1).into_iter().for_each(|frame| fixture.muster.driver().frame(&peer("b"), frame));
    fixture.hears_in_pieces(100).await;
}

// Catches: a run that is given as a whole, or from its beginning again
#[tokio::test(start_paused = true)]
async fn a_run_is_given_in_pieces() {
    let fixture = LargeGroup::open().await;
    fixture.hear("b", run(100));
    fixture.hears_in_pieces(100).await;
}

// Catches: a second copy, or a frame that cannot be read, that is acknowledged when it comes
#[tokio::test(start_paused = true)]
async fn nothing_is_acknowledged_before_the_members_have_it() {
    let fixture = LargeGroup::open().await;
    fixture.hear("b", frames(1..=200, 1));
    fixture.hear("b", vec![Frame::new(Lane::Data, "?", "")]);
    fixture.hear("c", frames(200..=200, 1));
    fixture
        .watch(|heard| {
            let hops = (fixture.acknowledged("b"), fixture.acknowledged("c"));
            assert!(heard == 200 || (hops.0 <= heard as u64 && hops.1 == 0), "{heard} heard, {hops:?}");
        })
        .await;
    assert_eq!((fixture.heard().len(), fixture.acknowledged("b"), fixture.acknowledged("c")), (200, 201, 1));
}

// Catches: frames that end with their connection, or are acknowledged in the next one
#[tokio::test(start_paused = true)]
async fn the_last_words_of_a_connection_are_given_and_not_acknowledged_in_the_next() {
    let fixture = LargeGroup::open().await;
    fixture.hear("b", frames(1..=100, 1));
    fixture.muster.driver().peer_down(&peer("b"));
    fixture.muster.driver().peer_up(peer("b"));
    fixture.hear("b", frames(101..=200, 1));
    fixture.watch(|heard| assert!(fixture.acknowledged("b") <= heard.saturating_sub(100) as u64)).await;
    assert_eq!((fixture.heard(), fixture.acknowledged("b")), (Vec::from_iter(1..=200), 100));
}

// Catches: a frame that waits before it is routed
#[tokio::test(start_paused = true)]
async fn other_nodes_do_not_wait_for_the_members_of_their_router() {
    let fixture = LargeGroup::open().await;
    fixture.hear("b", frames(1..=100, 1));
    let route = DataMessage::Route { cast: cast(101, 101), hash: ViewHash::UNSETTLED, sent_to: None };
    fixture.hear("b", vec![frame(route, "for c")]);
    assert!(fixture.network.sent.lock().iter().any(|(to, frame)| *to == peer("c") && frame.body == "for c"));
    fixture.hears_in_pieces(101).await;
}

// Catches: a queue without a bound
#[tokio::test(start_paused = true)]
async fn who_brings_more_than_may_wait_helps() {
    let fixture = LargeGroup::open().await;
    for seq in 1..=200 {
        fixture.hear("b", vec![deliver(cast(seq, seq), vec![0; MOST / 50])]);
        assert!(seq - (fixture.heard().len() as u64) < 50);
    }
    fixture.watch(|_| {}).await;
    assert_eq!(fixture.heard(), Vec::from_iter(1..=200));
}

// Catches: two givers at a time; a lock in the place of the giver; the rest of a run that is put behind the others
#[tokio::test(start_paused = true)]
async fn a_second_thread_neither_waits_for_the_members_nor_overtakes() {
    let (fixture, go_on) = LargeGroup::held_up().await;
    fixture.hear("c", frames(50..=60, 1));
    fixture.watch(|heard| assert_eq!((heard, fixture.acknowledged("c")), (0, 0))).await;
    go_on();
    fixture.watch(|_| {}).await;
    assert_eq!((fixture.heard(), fixture.acknowledged("c")), (Vec::from_iter(1..=60), 11));
}

// Catches: a helper that gives beside the giver, or that nobody wakes
#[tokio::test(start_paused = true)]
async fn who_has_to_help_sleeps_until_the_giver_is_done() {
    let (fixture, go_on) = LargeGroup::held_up().await;
    let (driver, (done, helped)) = (fixture.muster.driver().clone(), channel());
    let helper = std::thread::spawn(move || {
        driver.frame(&peer("c"), deliver(cast(51, 1), vec![0; MOST]));
        done.send(()).unwrap();
    });
    while fixture.muster.driver().crowd.queue.lock().helpers == 0 && !helper.is_finished() {
        std::thread::yield_now();
    }
    go_on();
    helped.recv_timeout(PATIENCE).unwrap();
    assert_eq!(fixture.heard(), Vec::from_iter(1..=51));
}

/// Brings 2000 broadcasts for one member, which passes each on to the large group, and the first one so many times.
async fn feed(fixture: &LargeGroup, first: usize) -> Membership {
    // alone for a moment: joins wait for peers that do not answer
    let (muster, driver) = (fixture.muster.clone(), fixture.muster.driver());
    ["b", "c"].iter().for_each(|name| driver.peer_down(&peer(name)));
    let pass_on = move |message: &Message| {
        for _ in 0..if message.id().seq == 1 { first } else { 1 } {
            muster.broadcast_local("hall", "");
        }
    };
    let member = fixture.muster.join_fn("feed", pass_on).await.unwrap();
    driver.peer_up(peer("b"));
    let frame = |seq| deliver(Cast { group: "feed".into(), ..cast(seq, seq) }, "");
    fixture.hear("b", (1..=2000).map(frame).collect());
    member
}

// Catches: what members broadcast in a delivery, if it is no part of the piece
#[tokio::test(start_paused = true)]
async fn what_one_member_passes_on_to_many_is_given_in_pieces() {
    let fixture = LargeGroup::open().await;
    let _member = feed(&fixture, 1).await;
    assert_eq!(fixture.heard().len(), AT_ONCE);
    fixture.watch(|_| {}).await;
    assert_eq!(fixture.heard().len(), 2000);
}

// Catches: a task that makes one of them in a turn, in which a whole piece is brought
#[tokio::test(start_paused = true)]
async fn what_was_put_off_keeps_pace_with_what_comes() {
    let fixture = LargeGroup::open().await;
    let _member = feed(&fixture, 201).await;
    fixture.watch(|_| {}).await;
    assert_eq!(fixture.heard().len(), 2200);
}

// Catches: a queue that stays as long as a handle does
#[tokio::test(start_paused = true)]
async fn what_waits_ends_with_the_scope() {
    let fixture = LargeGroup::open().await;
    fixture.hear("b", frames(1..=1000, 1));
    assert_eq!(fixture.muster.summary().backlog, 1000 - AT_ONCE);
    fixture.muster.shutdown().await;
    assert_eq!(fixture.muster.summary().backlog, 0);
}
