//! Fan-out to large groups on one node: exactly-once delivery under churn, fairness to other tasks, and the
//! order and bounds of the delivery queue.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};

use futures_util::FutureExt;
use futures_util::future::{MaybeDone, maybe_done};
use muster_router::transport::memory::Network;
use muster_router::{
    BroadcastError, Event, Membership, Message, Muster, Receipt, Subscription, TryBroadcastError,
};
use parking_lot::Mutex;
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::support::*;

/// Smaller in debug builds, which validate the tables after every input.
const MEMBERS: usize = if cfg!(debug_assertions) { 2_000 } else { 100_000 };
const BROADCASTS: usize = 20;
const GUESTS: usize = 3;

async fn subscribe(muster: &Muster, count: usize) -> Vec<Subscription> {
    let mut inboxes = Vec::with_capacity(count);
    for _ in 0..count {
        inboxes.push(muster.subscribe("hall").await.unwrap());
    }
    inboxes
}

/// Drains the mailbox and parses each payload as a number.
fn numbers(inbox: &mut Subscription) -> Vec<usize> {
    drain_texts(inbox).iter().map(|text| text.parse().unwrap()).collect()
}

struct Progress {
    /// How many broadcasts have begun, and how many have finished.
    begun: AtomicUsize,
    finished: AtomicUsize,
    /// Holds back the first broadcast until every guest has joined.
    start: Barrier,
}

/// Joins and leaves until the last broadcast has finished. Each membership must receive every broadcast made
/// between its join and its leave, once and in order. Returns the number of such broadcasts.
async fn join_and_leave(muster: Muster, progress: Arc<Progress>) -> usize {
    let mut whole = 0;
    for turn in 0.. {
        if progress.finished.load(Ordering::SeqCst) == BROADCASTS {
            break;
        }
        let mut inbox = muster.subscribe("hall").await.unwrap();
        let first = progress.begun.load(Ordering::SeqCst);
        if turn == 0 {
            progress.start.wait().await;
        }
        // Every fourth membership lasts for at least one whole broadcast.
        while turn % 4 == 0 && progress.finished.load(Ordering::SeqCst) < (first + 1).min(BROADCASTS) {
            tokio::task::yield_now().await;
        }
        let last = progress.finished.load(Ordering::SeqCst);
        let got = numbers(&mut inbox);
        assert!(got.windows(2).all(|two| two[0] + 1 == two[1]), "{got:?}");
        assert!((first..last).all(|number| got.contains(&number)), "{first}..{last}: {got:?}");
        whole += last.saturating_sub(first);
    }
    whole
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_member_of_a_large_group_gets_each_broadcast_once_under_churn() {
    // A receipt does not wait for a suspect node, so no node may become suspect.
    let network = tolerant_network();
    let [here, there] = cluster(&network, ["a", "b"]).await;
    let mut members = subscribe(&here, MEMBERS).await;
    let (begun, finished, start) = (AtomicUsize::new(0), AtomicUsize::new(0), Barrier::new(GUESTS + 1));
    let progress = Arc::new(Progress { begun, finished, start });
    let guest = |_| tokio::spawn(join_and_leave(here.clone(), progress.clone()));
    let guests: Vec<_> = (0..GUESTS).map(guest).collect();
    progress.start.wait().await;
    for number in 0..BROADCASTS {
        let caller = if number % 2 == 0 { &here } else { &there };
        progress.begun.store(number + 1, Ordering::SeqCst);
        caller.broadcast("hall", number.to_string()).await.unwrap();
        progress.finished.store(number + 1, Ordering::SeqCst);
    }
    for guest in guests {
        assert!(guest.await.unwrap() > 0, "a guest was never a member for a whole broadcast");
    }
    for (place, inbox) in members.iter_mut().enumerate() {
        assert_eq!(numbers(inbox), (0..BROADCASTS).collect::<Vec<_>>(), "member {place}");
    }
}

/// No lock is held during fan-out: joins, leaves and other broadcasts proceed while one delivery blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broadcast_to_a_large_group_does_not_block_other_calls() {
    let [muster] = cluster(&Network::new(), ["a"]).await;
    let mut members = subscribe(&muster, MEMBERS / 2).await;
    let ((arrived, middle), (go_on, held)) = (channel(), channel::<()>());
    let (held, timed_out) = (std::sync::Mutex::new(held), Arc::new(AtomicBool::new(false)));
    let gave_up = timed_out.clone();
    let stops = move |_: &_| {
        arrived.send(()).unwrap();
        // Blocks until the sender is dropped.
        let waited = held.lock().unwrap().recv_timeout(WATCHDOG);
        gave_up.store(waited == Err(RecvTimeoutError::Timeout), Ordering::SeqCst);
    };
    let blocker = muster.join_fn("hall", stops).await.unwrap();
    members.extend(subscribe(&muster, MEMBERS / 2).await);

    let caller = muster.clone();
    let broadcast = std::thread::spawn(move || caller.broadcast_local("hall", "0"));
    middle.recv_timeout(WATCHDOG).unwrap();
    let others = async {
        let (same, mut other) = (muster.subscribe("hall").await, muster.subscribe("room").await.unwrap());
        muster.broadcast("room", "1").await.unwrap();
        assert_eq!(numbers(&mut other), [1]);
        drop((same, other, members.pop()));
    };
    others.await;
    drop(go_on);
    assert_eq!(broadcast.join().unwrap(), MEMBERS + 1);
    assert!(!timed_out.load(Ordering::SeqCst), "other calls waited for the blocked broadcast");
    assert!(members.iter_mut().all(|inbox| numbers(inbox) == [0]));
    drop(blocker);
}

/// A node with a group of 1,000 members, one of which records every broadcast.
struct LargeGroup {
    muster: Muster,
    received: Arc<Mutex<Vec<usize>>>,
    members: Vec<Membership>,
}

impl LargeGroup {
    /// How many broadcasts to this group fit in one scheduling slice of 10,000 deliveries.
    const PER_SLICE: usize = 10;

    async fn open() -> Self {
        let [muster] = cluster(&Network::new(), ["a"]).await;
        let received = Arc::<Mutex<Vec<usize>>>::default();
        let recorder = received.clone();
        let listen = move |message: &Message| recorder.lock().push(message.payload().len());
        let mut members = vec![muster.join_fn("hall", listen).await.unwrap()];
        for _ in 1..1000 {
            members.push(muster.join_fn("hall", |_: &_| {}).await.unwrap());
        }
        Self { muster, received, members }
    }

    /// Starts a broadcast and polls it once. The payload's length encodes `number`.
    fn call(&self, number: usize) -> Pin<Box<MaybeDone<impl Future<Output = BroadcastResult> + use<>>>> {
        let muster = self.muster.clone();
        let mut call = Box::pin(maybe_done(async move { muster.broadcast("hall", vec![0; number]).await }));
        call.as_mut().now_or_never();
        call
    }
}

type BroadcastResult = Result<Receipt, BroadcastError>;

/// The transport is one of those tasks: if it ran only after all callers, peers would declare the node down.
// Catches: callers that fan out to a large group without yielding.
#[tokio::test(start_paused = true)]
async fn other_tasks_run_between_the_broadcasts_of_many_callers() {
    let group = LargeGroup::open().await;
    let mut callers = JoinSet::new();
    for number in 0..200 {
        let muster = group.muster.clone();
        callers.spawn(async move { muster.broadcast("hall", vec![0; number]).await.unwrap() });
    }
    let mut before = 0;
    for _ in 0..200 {
        tokio::task::yield_now().await;
        let received = group.received.lock().len();
        assert!(received - std::mem::replace(&mut before, received) <= LargeGroup::PER_SLICE);
    }
    assert_eq!(*group.received.lock(), Vec::from_iter(0..200));
    callers.join_all().await;
}

// Catches: a queue that depends on its callers being polled; a cancelled call that is still delivered; a
// `try_broadcast`, or a broadcast to a group that has shrunk, that overtakes the queue.
#[tokio::test(start_paused = true)]
async fn queued_calls_keep_their_order_and_do_not_block_others() {
    let mut group = LargeGroup::open().await;
    let mut never_polled_again: Vec<_> = (0..=30).map(|number| group.call(number)).collect();
    assert_eq!(group.muster.summary().backlog, 31 - LargeGroup::PER_SLICE);
    never_polled_again.pop();
    group.muster.broadcast("small", "").now_or_never().expect("a small group bypasses the queue").unwrap();
    group.members.truncate(1);
    group.muster.try_broadcast("hall", vec![0; 30]).unwrap();
    group.muster.broadcast("hall", vec![0; 31]).await.unwrap();
    assert_eq!(*group.received.lock(), Vec::from_iter(0..=31));
}

// Catches: cancelled calls that stay queued; an unbounded queue of `try_broadcast` calls.
#[tokio::test(start_paused = true)]
async fn the_queue_of_calls_is_bounded() {
    let group = LargeGroup::open().await;
    let _waiting: Vec<_> = (0..=LargeGroup::PER_SLICE).map(|number| group.call(number)).collect();
    (0..5000).for_each(|_| drop(group.call(0)));
    assert!(group.muster.summary().backlog < 100);
    let taken = (0..5000).filter(|_| group.muster.try_broadcast("hall", "").is_ok()).count();
    assert_eq!(taken, 1023);
    group.muster.broadcast("hall", "").await.unwrap();
    assert_eq!(group.received.lock().len(), LargeGroup::PER_SLICE + 1 + taken + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_caller_that_does_not_await_receipts_keeps_its_order_on_many_threads() {
    let group = LargeGroup::open().await;
    let mut calls = Vec::new();
    for number in (0..900).step_by(2) {
        calls.push(group.call(number));
        group.muster.try_broadcast("hall", vec![0; number + 1]).unwrap();
    }
    group.muster.broadcast("hall", vec![0; 900]).await.unwrap();
    assert_eq!(*group.received.lock(), Vec::from_iter(0..=900));
}

// Catches: a queue that outlives its task.
#[tokio::test(start_paused = true)]
async fn calls_that_wait_end_with_the_scope() {
    let group = LargeGroup::open().await;
    let mut calls: Vec<_> = (0..500).map(|number| group.call(number)).collect();
    group.muster.shutdown().await;
    let mut last = calls.pop().unwrap();
    tokio::time::timeout(WATCHDOG, last.as_mut()).await.unwrap();
    assert_eq!(last.as_mut().take_output(), Some(Err(BroadcastError::Stopped)));
    assert!(!group.received.lock().contains(&499));
}

// Catches: `try_broadcast` calls that occupy the runtime without limit.
#[tokio::test(start_paused = true)]
async fn try_broadcast_is_busy_after_a_million_deliveries_until_the_caller_yields() {
    let group = LargeGroup::open().await;
    (0..1000).for_each(|_| group.muster.try_broadcast("hall", "").unwrap());
    assert_eq!(group.muster.try_broadcast("hall", ""), Err(TryBroadcastError::Busy));
    assert_eq!(group.muster.try_broadcast("small", ""), Ok(()));
    group.muster.broadcast("hall", "").await.unwrap();
    assert_eq!(group.muster.try_broadcast("hall", ""), Ok(()));
    assert_eq!(group.received.lock().len(), 1002);
}

// Catches: events that are taken from the node under one lock and published under another.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_group_is_occupied_and_vacant_in_turn_however_many_threads_come_and_go() {
    const ROUNDS: usize = scaled(100);
    let [muster] = cluster(&Network::new(), ["a"]).await;
    let (mut events, mut transitions) = (muster.events(), 0);
    for _ in 0..ROUNDS {
        // At most 960 events per round, so the reader's buffer does not overflow.
        let guest = |muster: Muster| async move {
            for _ in 0..120 {
                drop(muster.subscribe("booth").await.unwrap());
            }
        };
        (0..4).map(|_| guest(muster.clone())).collect::<JoinSet<()>>().join_all().await;
        while let Some(event) = events.try_recv() {
            match (event, transitions % 2) {
                (Event::Status { .. }, _) => {}
                (Event::Occupied(_), 0) | (Event::Vacant(_), 1) => transitions += 1,
                (event, _) => panic!("{event:?} after {transitions} others"),
            }
        }
    }
    assert!(transitions > ROUNDS);
}
