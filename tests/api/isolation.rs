//! A busy group, a slow node or a stopped reader delays no other traffic, and a burst loses nothing.
//!
//! On the paused clock, work takes no time. Latency is therefore counted in deliveries: 10,000 take about 1
//! ms.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_router::transport::Lane;
use muster_router::transport::memory::Network;
use muster_router::*;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::support::*;

const MEMBERS: usize = 1000;
const BURST: usize = 1000;
/// The deliveries that a quiet group may wait for: 20 ms of work.
const TOLERATED: usize = 200_000;

/// Counts deliveries without being timed.
struct Prompt(Arc<AtomicUsize>);

impl Subscriber for Prompt {
    fn deliver(&self, _: &Message) -> Delivered {
        self.0.fetch_add(1, Ordering::Relaxed);
        Delivered::Accepted
    }

    fn is_prompt(&self) -> bool {
        true
    }
}

// Catches: a receipt that waits for, or names, a holder of another group in the same batch.
#[tokio::test(start_paused = true)]
async fn a_frozen_node_delays_no_group_that_shares_a_batch_with_its_own() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let [stalled, quiet] = ["stalled", "quiet"].map(|prefix| group_routed_by(&a, "b", prefix));
    let _members = (c.join_fn(&stalled, |_| {}).await.unwrap(), b.join_fn(&quiet, |_| {}).await.unwrap());
    network.freeze("c");
    for _ in 0..90 {
        (0..20).for_each(|_| a.try_broadcast(&stalled, "x").unwrap());
        let began = Instant::now();
        assert_eq!(a.broadcast(&quiet, "x").await.unwrap().skipped, []);
        assert_eq!(began.elapsed(), Duration::ZERO);
        advance_time(Duration::from_millis(20)).await;
    }
}

// Catches: treating a reader whose task has not run yet as stopped.
#[tokio::test(start_paused = true)]
async fn a_reader_that_was_just_spawned_loses_nothing_to_a_burst() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let mut inbox = a.subscribe("room").await.unwrap();
    let reader = tokio::spawn(async move {
        while inbox.recv().await.is_some_and(|message| message.payload() != "last") {}
        inbox.missed()
    });
    for _ in 0..5000 {
        while a.try_broadcast("room", "x").is_err() {
            tokio::task::yield_now().await;
        }
    }
    a.broadcast("room", "last").await.unwrap();
    assert_eq!(reader.await.unwrap(), 0);
}

// Catches: one delivery queue for all groups; acknowledgements that wait for another group's backlog.
#[tokio::test(start_paused = true)]
async fn a_burst_for_a_large_group_delays_no_other_group() {
    let [a, b, c] = cluster(&Network::new(), ["a", "b", "c"]).await;
    let [hall, quiet, routed] = ["hall", "quiet", "routed"].map(|prefix| group_routed_by(&a, "b", prefix));
    let (deliveries, mut members) = (Arc::new(AtomicUsize::new(0)), Vec::new());
    for _ in 0..MEMBERS {
        members.push(b.join(&hall, Prompt(deliveries.clone())).await.unwrap());
    }
    let (mut on_b, mut on_c) = (b.subscribe(&quiet).await.unwrap(), c.subscribe(&routed).await.unwrap());
    advance_time(Duration::from_millis(10)).await;

    (0..BURST).for_each(|_| a.try_broadcast(&hall, "x").unwrap());
    while deliveries.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    // The burst's own sender shares its link with the burst.
    for (sender, group) in [(&c, &quiet), (&a, &quiet), (&a, &routed)] {
        let before = deliveries.load(Ordering::Relaxed);
        sender.broadcast(group, "x").await.unwrap();
        let after = deliveries.load(Ordering::Relaxed);
        assert!(after - before <= TOLERATED && after < MEMBERS * BURST, "{group}: from {before} to {after}");
    }
    assert_eq!((drain_texts(&mut on_b).len(), drain_texts(&mut on_c).len()), (2, 1));
    a.broadcast(&hall, "last").await.unwrap();
    assert_eq!(deliveries.load(Ordering::Relaxed), MEMBERS * (BURST + 1));
}

/// Returns three nodes, of which the first has a budget of 2 MiB and the last has gates.
async fn cluster_with_small_budget() -> ([Muster; 3], LaneGates) {
    let network = Network::new();
    let a = Muster::builder("rooms").transport(network.node("a")).max_unacknowledged(2 << 20);
    let (a, b) = (a.start().await.unwrap(), start(&network, "b").await);
    let (transport, gates) = GatedTransport::new(&network, "c");
    let c = Muster::builder("rooms").transport(transport).start().await.unwrap();
    let all = [a, b, c];
    settle(&all).await;
    (all, gates)
}

// Catches: `Busy` for an unrelated group while the origin asks the router for its holders.
#[tokio::test(start_paused = true)]
async fn a_slow_node_with_many_groups_makes_no_other_group_busy() {
    let ([a, b, c], gates) = cluster_with_small_budget().await;
    let (other, received) = (group_routed_by(&a, "b", "other"), Counter::default());
    let mut members = vec![b.join(&other, received.clone()).await.unwrap()];
    let slow: Vec<String> = (0..80).map(|n| group_routed_by(&a, "b", &format!("slow{n}-"))).collect();
    for group in &slow {
        members.push(c.join(group, Counter::default()).await.unwrap());
    }
    ["a", "b"].iter().for_each(|node| gates.block(node, Lane::Control));
    for group in &slow {
        let _ = a.try_broadcast(group, vec![0; 64 << 10]);
        advance_time(Duration::from_millis(1)).await;
    }
    assert_eq!(a.try_broadcast(&slow[79], vec![0; 64 << 10]), Err(TryBroadcastError::Busy));
    (0..3).for_each(|_| a.try_broadcast(&other, "x").unwrap());
    advance_time(Duration::from_millis(1)).await;
    assert_eq!(received.deliveries(), 3);
}

// Catches: callers that queue by router or share one budget.
#[tokio::test(start_paused = true)]
async fn a_slow_node_delays_only_the_groups_that_it_holds() {
    let ([a, b, c], gates) = cluster_with_small_budget().await;
    let [slow, other] = ["slow", "other"].map(|prefix| group_routed_by(&a, "b", prefix));
    let received = Counter::default();
    let _members =
        (c.join(&slow, received.clone()).await.unwrap(), b.join(&other, Counter::default()).await.unwrap());
    advance_time(Duration::from_millis(10)).await;

    // c stops acknowledging.
    ["a", "b"].iter().for_each(|node| gates.block(node, Lane::Control));
    let payload = Bytes::from(vec![0; 64 << 10]);
    let call = |_| {
        let (a, slow, payload) = (a.clone(), slow.clone(), payload.clone());
        tokio::spawn(async move { a.broadcast(slow, payload).await })
    };
    let callers: Vec<_> = (0..200).map(call).collect();
    advance_time(Duration::from_millis(10)).await;
    assert!(a.summary().backlog > 100);
    assert_eq!(a.try_broadcast(&slow, "x"), Err(TryBroadcastError::Busy));

    let start = Instant::now();
    for _ in 0..100 {
        tokio::time::timeout(WATCHDOG, a.broadcast(&other, payload.clone())).await.unwrap().unwrap();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    ["a", "b"].iter().for_each(|node| gates.unblock(node, Lane::Control));
    for caller in callers {
        caller.await.unwrap().unwrap();
    }
    assert_eq!(received.deliveries(), 200);
}

/// Starts a reader that counts messages up to one with the payload "end", and waits until it is idle.
async fn counting_reader(muster: &Muster) -> JoinHandle<(usize, u64)> {
    let mut inbox = muster.subscribe("g").await.unwrap();
    let (idle, is_idle) = tokio::sync::oneshot::channel();
    let reader = tokio::spawn(async move {
        let mut count = 0;
        let mut first = Box::pin(inbox.recv());
        assert!(futures_util::poll!(&mut first).is_pending());
        idle.send(()).unwrap();
        let mut next = first.await;
        while next.unwrap().payload() != "end" {
            count += 1;
            next = inbox.recv().await;
        }
        (count, inbox.missed())
    });
    is_idle.await.unwrap();
    reader
}

// Catches: a burst that overflows the mailbox of a reader that has not been scheduled yet.
#[tokio::test(start_paused = true)]
async fn readers_that_keep_up_lose_nothing_to_a_burst() {
    for local_reader in [true, false] {
        let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
        let mut readers = vec![counting_reader(&b).await, counting_reader(&b).await];
        if local_reader {
            readers.push(counting_reader(&a).await);
        }
        let (start, mut accepted) = (Instant::now(), 0);
        for _ in 0..3 {
            // This loop never yields.
            accepted += (0..5000).filter(|_| a.try_broadcast("g", "x").is_ok()).count();
            tokio::task::yield_now().await;
        }
        assert!(accepted > 1024 && (accepted < 15_000 || !local_reader), "{accepted}");
        a.broadcast("g", "end").await.unwrap();
        for reader in readers {
            assert_eq!(tokio::time::timeout(WATCHDOG, reader).await.unwrap().unwrap(), (accepted, 0));
        }
        assert_eq!(start.elapsed(), Duration::ZERO, "a reader must resume the deliveries itself");
        let counters = a.summary().counters;
        assert_eq!(counters.targeted + counters.flooded, accepted as u64 + 1);
    }
}

// Catches: a reader that is given up because the sender itself kept it from running.
#[tokio::test(start_paused = true)]
async fn a_reader_is_not_given_up_before_it_could_run() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let reader = counting_reader(&a).await;
    a.try_broadcast("g", "x").unwrap();
    // Polled once, this moves the clock without letting other tasks run.
    let _ = futures_util::poll!(Box::pin(tokio::time::advance(Duration::from_secs(2))));
    let accepted = 1 + (0..5000).filter(|_| a.try_broadcast("g", "x").is_ok()).count();
    a.broadcast("g", "end").await.unwrap();
    assert_eq!(tokio::time::timeout(WATCHDOG, reader).await.unwrap().unwrap(), (accepted, 0));
}

// Catches: a wait for a reader that has stopped, or one wait for each message.
#[tokio::test(start_paused = true)]
async fn a_stopped_reader_loses_messages_and_is_told() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (mut never_read, mut stopped) = (a.subscribe("g").await.unwrap(), a.subscribe("g").await.unwrap());
    assert!(tokio::time::timeout(Duration::from_millis(1), stopped.recv()).await.is_err());
    a.broadcast("g", "x").await.unwrap();
    advance_time(Duration::from_millis(50)).await;
    let start = Instant::now();
    for _ in 0..2999 {
        a.broadcast("g", "x").await.unwrap();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    for inbox in [&mut never_read, &mut stopped] {
        let last = std::iter::from_fn(|| inbox.try_recv_or_gap()).nth(1024);
        let Some(Received::Gap(gap)) = last else { panic!("{last:?}") };
        assert_eq!((gap.cause(), gap.missed()), (GapCause::Overflow, 1976));
    }
    assert_eq!(a.summary().counters.dropped, 2 * 1976);
}

// Catches: a slow reader that throttles its group to its own pace.
#[tokio::test(start_paused = true)]
async fn a_slow_reader_delays_a_burst_once_and_briefly() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    for capacity in [1, 1024] {
        let mut inbox = a.subscribe_with("g", MailboxOptions::default().capacity(capacity)).await.unwrap();
        let reader = tokio::spawn(async move {
            while inbox.recv().await.is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        tokio::task::yield_now().await;
        let start = Instant::now();
        for _ in 0..3000 {
            a.broadcast("g", "x").await.unwrap();
        }
        assert!(start.elapsed() < Duration::from_millis(50), "{:?}", start.elapsed());
        reader.abort();
    }
}

// Catches: a default mailbox that is bounded only by its number of messages.
#[tokio::test(start_paused = true)]
async fn an_unread_default_mailbox_is_bounded_in_bytes() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (inbox, payload) = (a.subscribe("g").await.unwrap(), Bytes::from(vec![0; 1 << 20]));
    for _ in 0..1024 {
        a.broadcast("g", payload.clone()).await.unwrap();
    }
    assert_eq!((inbox.len(), inbox.missed()), (16, 1008));
}

// Catches: a channel whose drops are invisible to its reader.
#[tokio::test(start_paused = true)]
async fn a_channel_learns_of_its_drops_from_the_next_message() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let _member = a.join("g", sender).await.unwrap();
    for (sent, missed) in [(4, 0), (1, 3), (1, 0)] {
        (0..sent).for_each(|_| a.try_broadcast("g", "x").unwrap());
        let message = receiver.recv().await.unwrap();
        assert_eq!((message.missed(), message.follows_gap()), (missed, missed > 0));
    }
}

// Catches: a shutdown that discards the rest of a broadcast which some members already have.
#[tokio::test(start_paused = true)]
async fn a_shutdown_finishes_the_local_delivery_of_started_broadcasts() {
    let [a] = cluster(&Network::new(), ["a"]).await;
    let (deliveries, mut members) = (Arc::new(AtomicUsize::new(0)), Vec::new());
    for _ in 0..300 {
        members.push(a.join("g", Prompt(deliveries.clone())).await.unwrap());
    }
    (0..1000).for_each(|_| a.try_broadcast("g", "x").unwrap());
    a.shutdown().await;
    assert_eq!(deliveries.load(Ordering::Relaxed), 300_000);
}
