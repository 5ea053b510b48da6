//! A publisher to many quiet groups keeps a short queue, fills a long path, and is not stalled by other nodes' faults.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use muster_router::transport::Transport;
use muster_router::transport::memory::Network;
use muster_router::{Membership, Muster, Publisher};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::support::latency::Throttled;
use crate::support::*;

const GROUPS: usize = 64;
const NEAR: Duration = Duration::from_millis(1);
const FAR: Duration = Duration::from_millis(50);

/// Groups with one router, and a counting member on one node.
struct Rooms {
    names: Vec<String>,
    received: Counter,
    _members: Vec<Membership>,
}

impl Rooms {
    async fn new(holder: &Muster, router: &str) -> Self {
        let prefix = |number| format!("{}{number}-", holder.node());
        let names: Vec<String> =
            (0..GROUPS).map(|number| group_routed_by(holder, router, &prefix(number))).collect();
        let received = Counter::default();
        let mut members = Vec::new();
        for name in &names {
            members.push(holder.join(name, received.clone()).await.unwrap());
        }
        Self { names, received, _members: members }
    }

    fn name(&self, number: usize) -> &str {
        &self.names[number % GROUPS]
    }

    /// Publishes `count` payloads of 32 KiB as fast as possible, and returns the time until the last receipt.
    async fn burst(&self, publisher: &mut Publisher, count: usize) -> Duration {
        let start = Instant::now();
        let payload = Bytes::from(vec![0; 32 << 10]);
        for number in 0..count {
            publisher.publish(self.name(number), payload.clone()).await.unwrap();
        }
        publisher.flush().await.unwrap();
        start.elapsed()
    }
}

fn set_delay(network: &Network, [one, other]: [&str; 2], delay: Duration) {
    let range = delay - Duration::from_micros(100)..delay;
    network.delay(one, other, range.clone());
    network.delay(other, one, range);
}

/// Starts a, b and c, of which b has an uplink of 100 Mbit/s.
async fn cluster_with_slow_router(network: &Network) -> [Muster; 3] {
    let start = |transport: Box<dyn Transport>| Muster::builder("rooms").transport(transport).start();
    let a = start(Box::new(network.node("a"))).await.unwrap();
    let b = start(Box::new(Throttled::new(network.node("b")))).await.unwrap();
    let c = start(Box::new(network.node("c"))).await.unwrap();
    let all = [a, b, c];
    settle(&all).await;
    all
}

/// Sends 4 MiB to `rooms` from `publishers` tasks, and checks that the slow uplink is busy with a short queue.
async fn assert_short_queue(origin: &Muster, rooms: Rooms, publishers: usize) {
    const COUNT: usize = 1024;
    let rooms = Arc::new(rooms);
    let sent = Arc::new(AtomicUsize::new(0));
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for first in 0..publishers {
        let mut publisher = origin.publisher();
        let rooms = rooms.clone();
        let sent = sent.clone();
        tasks.spawn(async move {
            let mut deepest = 0;
            for number in (first..COUNT).step_by(publishers) {
                publisher.publish(rooms.name(number), vec![0; 4 << 10]).await.unwrap();
                let sent = sent.fetch_add(1, Ordering::Relaxed) + 1;
                deepest = deepest.max(sent.saturating_sub(rooms.received.deliveries()));
            }
            publisher.flush().await.unwrap();
            deepest
        });
    }
    let deepest = tasks.join_all().await.into_iter().max().unwrap();
    let took = start.elapsed();
    assert_eq!(rooms.received.deliveries(), COUNT);
    // The uplink takes 340 ms for all.
    assert!(
        deepest <= COUNT / 3 && took < Duration::from_millis(360),
        "{publishers} publishers queued {deepest} and took {took:?}"
    );
}

// Catches: no window behind the router, which queues all 1,024; a whole share for each publisher; an idle link
#[tokio::test(start_paused = true)]
async fn many_quiet_groups_have_a_short_queue_behind_their_router() {
    for publishers in [1, 16] {
        let network = Network::new();
        let [a, _b, c] = cluster_with_slow_router(&network).await;
        assert_short_queue(&a, Rooms::new(&c, "b").await, publishers).await;
    }
}

// Catches: publishers that wait only for other nodes, and queue thousands of deliveries to their own node's members
#[tokio::test(start_paused = true)]
async fn many_publishers_have_a_short_queue_to_their_own_node() {
    const PUBLISHERS: usize = 32;
    const EACH: usize = 512;
    const MEMBERS: usize = 64;
    const BURST: usize = 512;
    const TOTAL: usize = BURST + PUBLISHERS * EACH;
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let rooms = Arc::new(Rooms::new(&a, "a").await);
    let mut others = Vec::new();
    for number in 0..GROUPS * MEMBERS {
        others.push(a.join_fn(rooms.name(number), |_| {}).await.unwrap());
    }
    // A caller delivers to a small group itself, unless that has a backlog. This burst gives each group one.
    for number in 0..BURST {
        b.try_broadcast(rooms.name(number), "burst").unwrap();
    }
    while rooms.received.deliveries() < BURST / 4 {
        tokio::task::yield_now().await;
    }
    let sent = Arc::new(AtomicUsize::new(BURST));
    let mut tasks = JoinSet::new();
    for first in 0..PUBLISHERS {
        let mut publisher = a.publisher();
        let rooms = rooms.clone();
        let sent = sent.clone();
        tasks.spawn(async move {
            let mut deepest = 0;
            for number in first..first + EACH {
                publisher.publish(rooms.name(number), "tick").await.unwrap();
                let sent = sent.fetch_add(1, Ordering::Relaxed) + 1;
                deepest = deepest.max(sent.saturating_sub(rooms.received.deliveries()));
            }
            publisher.flush().await.unwrap();
            deepest
        });
    }
    let deepest = tasks.join_all().await.into_iter().max().unwrap();
    assert_eq!(rooms.received.deliveries(), TOTAL);
    assert!(deepest <= TOTAL / 4, "{deepest} of {TOTAL} were queued");
}

// Catches: a window that waits for the receipts of a minority; one that publishers share
#[tokio::test(start_paused = true)]
async fn a_slow_holder_delays_only_its_own_groups() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let healthy = Rooms::new(&b, "b").await;
    let slow = Rooms::new(&c, "b").await;
    network.slow("c", true);
    let start = Instant::now();
    let others = async {
        healthy.burst(&mut a.publisher(), 100).await;
        let mut mixed = a.publisher();
        for number in 0..600 {
            let rooms = if number % 3 == 0 { &slow } else { &healthy };
            mixed.publish(rooms.name(number), vec![0; 4 << 10]).await.unwrap();
        }
    };
    let mut stalled = a.publisher();
    tokio::select! {
        biased;
        took = slow.burst(&mut stalled, 100) => panic!("the other groups waited for {took:?}"),
        () = others => assert_eq!(start.elapsed(), Duration::ZERO),
    }
}

// Catches: a window that stays at its share, which takes 64 round trips
#[tokio::test(start_paused = true)]
async fn a_long_path_behind_the_router_is_filled() {
    let network = Network::new();
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let rooms = Rooms::new(&c, "b").await;
    set_delay(&network, ["b", "c"], FAR);
    let took = rooms.burst(&mut a.publisher(), 512).await;
    assert!(took <= 12 * 2 * FAR, "{took:?}");
}

// Catches: a window that oscillates, or that allows too little queueing for a span on a long path
#[tokio::test(start_paused = true)]
async fn a_long_path_with_a_bottleneck_is_kept_busy() {
    let network = Network::new();
    let [a, _b, c] = cluster_with_slow_router(&network).await;
    let rooms = Rooms::new(&c, "b").await;
    set_delay(&network, ["b", "c"], FAR);
    let took = rooms.burst(&mut a.publisher(), 1024).await;
    // The uplink takes 2.7 s, and the window a few round trips to open.
    assert!(took <= Duration::from_millis(3400), "{took:?}");
}

// Catches: a distant holder that is mistaken for a queue, because the publisher began with near ones
#[tokio::test(start_paused = true)]
async fn a_publisher_that_turns_to_distant_groups_fills_their_link() {
    let network = Network::new();
    let [a, _b, c, d] = cluster(&network, ["a", "b", "c", "d"]).await;
    let near = Rooms::new(&d, "b").await;
    let far = Rooms::new(&c, "c").await;
    set_delay(&network, ["b", "d"], NEAR);
    set_delay(&network, ["a", "c"], FAR);
    // Opens the link's own window.
    far.burst(&mut a.publisher(), 256).await;
    let mut publisher = a.publisher();
    near.burst(&mut publisher, 36).await;
    let took = far.burst(&mut publisher, 512).await;
    assert!(took <= 12 * 2 * FAR, "{took:?}");
}

// Catches: a window that stays small after a pause, or that never measures a longer path again
#[tokio::test(start_paused = true)]
async fn the_window_recovers_after_a_fault() {
    let network = Network::new();
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let rooms = Rooms::new(&c, "b").await;
    let mut publisher = a.publisher();
    set_delay(&network, ["b", "c"], NEAR);
    rooms.burst(&mut publisher, 36).await;
    set_delay(&network, ["b", "c"], FAR);
    sleep(Duration::from_secs(1)).await;
    let after_detour = rooms.burst(&mut publisher, 400).await;
    network.freeze("c");
    let thaw = async {
        sleep(Duration::from_millis(350)).await;
        network.thaw("c");
    };
    tokio::join!(rooms.burst(&mut publisher, 400), thaw);
    let after_pause = rooms.burst(&mut publisher, 400).await;
    assert!(after_detour <= 12 * 2 * FAR && after_pause <= after_detour, "{after_detour:?}, {after_pause:?}");
}

// Catches: a publisher's or a link's window that stays at its minimum until the traffic pauses
#[tokio::test(start_paused = true)]
async fn a_busy_publisher_fills_a_path_that_has_become_longer() {
    for link in [["a", "b"], ["b", "c"]] {
        let network = Network::new();
        let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
        let rooms = Rooms::new(&c, "b").await;
        let mut publisher = a.publisher();
        set_delay(&network, link, NEAR);
        rooms.burst(&mut publisher, 36).await;
        set_delay(&network, link, FAR);
        // The smallest windows would take more than 12 s.
        let took = rooms.burst(&mut publisher, 1024).await;
        assert!(took <= Duration::from_secs(7), "{link:?}: {took:?}");
    }
}

/// Publishes 16 MB a second to `rooms` for 1.2 s, and returns the longest time from a broadcast's due time until a
/// member on `holder` has it. Runs `fault` after 0.5 s.
async fn slowest_beside(
    origin: &Muster,
    rooms: &Rooms,
    holder: &Muster,
    fault: impl Future<Output = ()>,
) -> Duration {
    const COUNT: u32 = 600;
    let arrivals = Arc::<Mutex<Vec<Instant>>>::default();
    let mut members = Vec::new();
    for name in &rooms.names {
        let arrivals = arrivals.clone();
        members.push(
            holder.join_fn(name, move |_| arrivals.lock().unwrap().push(Instant::now())).await.unwrap(),
        );
    }
    let start = Instant::now();
    let due = |number: u32| start + Duration::from_millis(2) * number;
    let stream = async {
        let mut publisher = origin.publisher();
        let payload = Bytes::from(vec![0; 32 << 10]);
        for number in 0..COUNT {
            if due(number) > Instant::now() {
                sleep_until(due(number)).await;
            }
            publisher.publish(rooms.name(number as usize), payload.clone()).await.unwrap();
        }
        publisher.flush().await.unwrap();
    };
    let fault = async {
        sleep(Duration::from_millis(500)).await;
        fault.await;
    };
    tokio::join!(stream, fault);
    let arrivals = arrivals.lock().unwrap();
    assert_eq!(arrivals.len(), COUNT as usize);
    (0..COUNT).zip(&*arrivals).map(|(number, at)| at.saturating_duration_since(due(number))).max().unwrap()
}

/// A full window admits more at the next timer tick.
const TICK: Duration = Duration::from_millis(250);

// Catches: a window that stops the stream to the other holders until the frozen one is suspect
#[tokio::test(start_paused = true)]
async fn a_frozen_holder_does_not_stall_a_steady_stream() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let rooms = Rooms::new(&c, "b").await;
    let slowest = slowest_beside(&a, &rooms, &b, async { network.freeze("c") }).await;
    assert!(slowest <= TICK, "{slowest:?}");
}

// Catches: a new publisher that has no allowance, because it has not measured a delivery rate
#[tokio::test(start_paused = true)]
async fn a_holder_that_has_just_frozen_does_not_stall_a_new_publisher() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let rooms = Rooms::new(&c, "b").await;
    slowest_beside(&a, &rooms, &b, async {}).await;
    network.freeze("c");
    let slowest = slowest_beside(&a, &rooms, &b, async {}).await;
    assert!(slowest <= TICK, "{slowest:?}");
}

// Catches: a window that waits for the receipts which name a skipped node
#[tokio::test(start_paused = true)]
async fn a_dead_holder_does_not_stall_a_steady_stream() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let rooms = Rooms::new(&c, "b").await;
    let slowest = slowest_beside(&a, &rooms, &b, async { network.crash("c") }).await;
    assert!(slowest <= TICK / 10, "{slowest:?}");
}

// Catches: a window that misses the receipts of deferred or flooded broadcasts
#[tokio::test(start_paused = true)]
async fn a_rollout_does_not_stall_a_steady_stream() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let rooms = Rooms::new(&c, "c").await;
    let mut successor = None;
    let rollout = async {
        successor = Some(start(&network, "d").await);
        sleep(Duration::from_millis(100)).await;
        c.shutdown().await;
    };
    let slowest = slowest_beside(&a, &rooms, &b, rollout).await;
    assert!(slowest <= TICK / 10, "{slowest:?}");
}
