//! A busy group or a slow node delays no other traffic.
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
    let detached = (0..2000).take_while(|_| a.try_broadcast(&slow, payload.clone()).is_ok()).count();
    assert_eq!(a.summary().backlog, 1024, "after {detached} detached broadcasts");

    let start = Instant::now();
    for _ in 0..100 {
        tokio::time::timeout(WATCHDOG, a.broadcast(&other, payload.clone())).await.unwrap().unwrap();
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    ["a", "b"].iter().for_each(|node| gates.unblock(node, Lane::Control));
    for caller in callers {
        caller.await.unwrap().unwrap();
    }
    eventually("the detached ones arrive", || received.deliveries() == 200 + detached).await;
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
