//! A burst or a frozen node holds up no other group or member for long.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::Network;
use muster_router::*;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::support::latency::{Load, Throttled, slowest_delivery};
use crate::support::*;

const BURST: usize = 50;

#[derive(Clone, Copy, Debug)]
enum Way {
    Awaited,
    Detached,
    Publishers,
    AtMostOnce,
    ToNode,
}

async fn send(way: Way, muster: Muster, group: String, payload: Bytes) {
    let once = BroadcastOptions::default().delivery(Delivery::AtMostOnce);
    match way {
        Way::Awaited => drop(muster.broadcast(group, payload).await.unwrap()),
        Way::Detached => muster.try_broadcast(group, payload).unwrap(),
        Way::Publishers => muster.publisher().publish(group, payload).await.unwrap(),
        Way::AtMostOnce => drop(muster.broadcast_with(group, payload, once).await.unwrap()),
        Way::ToNode => muster.send_to_node("c", group, payload).await.unwrap(),
    }
}

/// After `wait`, sends 50 MiB from a to `groups` groups on c, through the slow uplink of the groups' router. Returns
/// the slowest delivery to a quiet group on the same path, and the duration of the burst.
async fn beside_a_burst(wait: Duration, way: Way, router: &str, groups: usize) -> (Duration, Duration) {
    let network = Network::new();
    let mut all = Vec::new();
    for name in ["a", "b", "c"] {
        let transport: Box<dyn transport::Transport> = if name == router {
            Box::new(Throttled::new(network.node(name)))
        } else {
            Box::new(network.node(name))
        };
        all.push(Muster::builder("rooms").transport(transport).start().await.unwrap());
    }
    settle(&all).await;
    let (a, c, received, mut members) = (&all[0], &all[2], Counter::default(), Vec::new());
    let busy: Vec<String> = (0..groups).map(|n| group_routed_by(a, router, &format!("busy{n}-"))).collect();
    for group in &busy {
        members.push(c.join(group, received.clone()).await.unwrap());
    }
    let burst = async {
        // The quiet group has the link to itself at first, which must not open its window.
        sleep(wait).await;
        let (start, payload) = (Instant::now(), Bytes::from(vec![0; 1 << 20]));
        let calls =
            busy.iter().cycle().take(BURST).map(|group| send(way, a.clone(), group.clone(), payload.clone()));
        calls.collect::<JoinSet<()>>().join_all().await;
        eventually("the burst arrives", || received.deliveries() == BURST).await;
        start.elapsed()
    };
    let (quiet, load) =
        (group_routed_by(a, router, "quiet"), Load { per_second: 20, bytes: 100, lasts: WATCHDOG / 10 });
    tokio::join!(slowest_delivery((a, c), &quiet, load, || {}), burst)
}

// Catches: a way of sending without a window, which delays the quiet group by 4.2 s; a window that idles the link
#[tokio::test(start_paused = true)]
async fn a_burst_does_not_occupy_its_link() {
    use Way::*;
    let first_hop = [Awaited, Detached, Publishers, AtMostOnce, ToNode].map(|way| (way, "a", 1));
    for (way, router, groups) in first_hop.into_iter().chain([(Awaited, "a", BURST), (Awaited, "b", 1)]) {
        let (slowest, took) = beside_a_burst(Duration::from_secs(1), way, router, groups).await;
        // The link takes 84 ms for one payload, and 4.2 s for all.
        assert!(
            slowest <= Duration::from_millis(170) && took < Duration::from_millis(4500),
            "{way:?} to {groups} groups of {router}: waited {slowest:?} beside a burst of {took:?}"
        );
    }
}

// Catches: a link window that takes a payload's transmission for a longer path, and admits a second payload
#[tokio::test(start_paused = true)]
async fn a_quiet_group_waits_for_only_one_payload_on_the_first_hop() {
    // Each timer tick makes an unused window measure its path again. The burst begins when the quiet group has done so.
    let wait = Duration::from_millis(1125);
    for groups in [1, BURST] {
        let (slowest, _) = beside_a_burst(wait, Way::Awaited, "a", groups).await;
        // The link takes 84 ms for one payload.
        assert!(slowest <= Duration::from_millis(90), "{groups} groups: {slowest:?}");
    }
}

/// Starts a and b, with a round trip of 20 ms and an uplink of `megabits` per second on a.
async fn pair_with_uplink(network: &Network, megabits: u32) -> [Muster; 2] {
    let uplink = Throttled::with_megabits(network.node("a"), megabits);
    let a = Muster::builder("rooms").transport(uplink).start().await.unwrap();
    let pair = [a, start(network, "b").await];
    settle(&pair).await;
    set_round_trip(network, Duration::from_millis(20), Duration::from_micros(1));
    pair
}

/// Sets the round trip between a and b, and adds up to `jitter` each way.
fn set_round_trip(network: &Network, round_trip: Duration, jitter: Duration) {
    let delay = round_trip / 2..round_trip / 2 + jitter;
    network.delay("a", "b", delay.clone());
    network.delay("b", "a", delay);
}

// Catches: held batches that the link's window does not count; a group that loses its turn when the window refuses it
#[tokio::test(start_paused = true)]
async fn many_publishers_on_a_slow_link_delay_a_quiet_group_by_less_than_a_second() {
    for (busy_bytes, quiet_bytes) in [(1000, 100), (3000, 100), (8000, 100), (3000, 8000)] {
        let network = Network::new();
        let [a, b] = pair_with_uplink(&network, 10).await;
        let received = Counter::default();
        let groups: Vec<String> = (0..200).map(|number| format!("busy{number}")).collect();
        let mut members = vec![b.join("quiet", Counter::default()).await.unwrap()];
        for group in &groups {
            members.push(b.join(group, received.clone()).await.unwrap());
        }
        let mut publishers = JoinSet::new();
        for group in groups {
            let mut publisher = a.publisher();
            publishers
                .spawn(async move { while publisher.publish(&group, vec![0; busy_bytes]).await.is_ok() {} });
        }
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(5) {
            sleep(Duration::from_millis(100)).await;
            let receipt = timeout(Duration::from_secs(1), a.broadcast("quiet", vec![0; quiet_bytes])).await;
            assert!(matches!(receipt, Ok(Ok(_))), "{quiet_bytes} bytes beside {busy_bytes}: {receipt:?}");
        }
        let megabits = (8 * busy_bytes * received.deliveries()) as f64 / 1e6 / start.elapsed().as_secs_f64();
        assert!(megabits > 9.0, "{busy_bytes} bytes: {megabits} Mbit/s");
    }
}

/// Starts `count` nodes from a on, with links of 5 ms and an uplink of 10 Mbit/s on the `slow` one.
async fn cluster_with_uplink(count: usize, slow: &str) -> Vec<Muster> {
    let network = Network::new();
    let names: Vec<String> = ('a'..='z').take(count).map(String::from).collect();
    let mut all = Vec::new();
    for name in &names {
        let uplink = Throttled::with_megabits(network.node(name), if name == slow { 10 } else { 100 });
        all.push(Muster::builder("rooms").transport(uplink).start().await.unwrap());
        for to in names.iter().filter(|to| *to != name) {
            network.delay(name, to, Duration::from_micros(4999)..Duration::from_millis(5));
        }
    }
    settle(&all).await;
    all
}

/// Starts one publisher for each of `groups`, which `holder` joins. Each sends 1 kB payloads as fast as it can, and
/// moves on by `stride` groups after each.
async fn saturate(origin: &Muster, holder: &Muster, groups: Vec<String>, stride: usize) -> JoinSet<()> {
    let members = join_all(groups.iter().map(|group| holder.join(group, Counter::default()))).await;
    let groups = Arc::new(groups);
    let mut publishers = JoinSet::new();
    for (mut next, member) in members.into_iter().enumerate() {
        let mut publisher = origin.publisher();
        let groups = groups.clone();
        publishers.spawn(async move {
            let _member = member.unwrap();
            while publisher.publish(&groups[next], vec![0; 1000]).await.is_ok() {
                next = (next + stride) % groups.len();
            }
        });
    }
    publishers
}

async fn assert_receipts_within_a_second(origin: &Muster, group: &str, bytes: usize) {
    for _ in 0..10 {
        sleep(Duration::from_millis(100)).await;
        let receipt = timeout(Duration::from_secs(1), origin.broadcast(group, vec![0; bytes])).await;
        assert!(matches!(receipt, Ok(Ok(_))), "{bytes} bytes: {receipt:?}");
    }
}

fn busy_groups(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("busy{number}")).collect()
}

// Catches: an occasional broadcast that waits for a round of all busy groups
#[tokio::test(start_paused = true)]
async fn a_quiet_group_does_not_wait_for_each_of_thousands_of_publishers() {
    let [a, b] = pair_with_uplink(&Network::new(), 10).await;
    let _member = b.join("quiet", Counter::default()).await.unwrap();
    let _publishers = saturate(&a, &b, busy_groups(2000), 0).await;
    // Their first broadcasts are occasional ones too.
    sleep(Duration::from_secs(2)).await;
    assert_receipts_within_a_second(&a, "quiet", 100).await;
}

// Catches: a broadcast that starves, because it needs the windows of two busy links to be open at once
#[tokio::test(start_paused = true)]
async fn a_broadcast_passes_two_busy_links() {
    let all = cluster_with_uplink(3, "a").await;
    let quiet = group_routed_by(&all[0], "a", "quiet");
    let _on_b = all[1].join(&quiet, Counter::default()).await.unwrap();
    let _on_c = all[2].join(&quiet, Counter::default()).await.unwrap();
    let _publishers = saturate(&all[0], &all[2], busy_groups(200), 0).await;
    for bytes in [100, 8000] {
        assert_receipts_within_a_second(&all[0], &quiet, bytes).await;
    }
}

// Catches: links that take each other's queue for their path; a batch that grows beyond its link's window
#[tokio::test(start_paused = true)]
async fn links_that_share_an_uplink_keep_its_queue_short() {
    let all = cluster_with_uplink(12, "a").await;
    let _member = all[1].join("quiet", Counter::default()).await.unwrap();
    let _publishers = saturate(&all[0], &all[1], busy_groups(200), 0).await;
    sleep(Duration::from_secs(10)).await;
    assert_receipts_within_a_second(&all[0], "quiet", 100).await;
}

// Catches: a link that accepts a longer queue than the others, and so keeps their windows at the minimum
#[tokio::test(start_paused = true)]
async fn links_that_share_an_uplink_each_get_a_part_of_it() {
    let all = cluster_with_uplink(4, "a").await;
    let mut receivers = Vec::new();
    let mut callers = JoinSet::new();
    for holder in &all[1..] {
        let received = Counter::default();
        for name in busy_groups(50) {
            let group = group_routed_by(holder, holder.node().as_str(), &format!("{name}-"));
            let member = holder.join(&group, received.clone()).await.unwrap();
            let origin = all[0].clone();
            callers.spawn(async move {
                let _member = member;
                while origin.broadcast(&group, vec![0; 16_000]).await.is_ok() {}
            });
        }
        receivers.push(received);
    }
    for _ in 0..10 {
        let before: Vec<usize> = receivers.iter().map(Counter::deliveries).collect();
        sleep(Duration::from_secs(20)).await;
        let counts: Vec<usize> =
            receivers.iter().zip(before).map(|(it, then)| it.deliveries() - then).collect();
        let mean = counts.iter().sum::<usize>() / counts.len();
        assert!(counts.iter().all(|count| *count > mean / 2), "{counts:?}");
    }
}

// Catches: a saturated link that admits a whole budget while it reconnects
#[tokio::test(start_paused = true)]
async fn a_reconnect_does_not_fill_a_slow_link() {
    let network = Network::new();
    let [a, b] = pair_with_uplink(&network, 10).await;
    let _member = b.join("quiet", Counter::default()).await.unwrap();
    let _publishers = saturate(&a, &b, busy_groups(200), 0).await;
    sleep(Duration::from_secs(2)).await;
    network.blip("a", "b");
    assert_receipts_within_a_second(&a, "quiet", 100).await;
}

// Catches: a caller whose next broadcast takes the space that its last one has freed, ahead of the waiting groups
#[tokio::test(start_paused = true)]
async fn awaiting_callers_take_turns_on_a_slow_link() {
    let [a, _b] = pair_with_uplink(&Network::new(), 10).await;
    let callers = busy_groups(50).into_iter().map(|group| (a.clone(), group)).map(|(a, group)| async move {
        for _ in 0..10 {
            // A round of all callers takes 0.64 s.
            let sent = timeout(Duration::from_secs(1), a.send_to_node("b", &group, vec![0; 16_000])).await;
            assert!(matches!(sent, Ok(Ok(()))), "{group}: {sent:?}");
        }
    });
    callers.collect::<JoinSet<()>>().join_all().await;
}

// Catches: publishers that take their common queue for a pause or for a long path, and keep adding to it
#[tokio::test(start_paused = true)]
async fn many_publishers_keep_a_short_queue_behind_a_slow_router() {
    let all = cluster_with_uplink(3, "b").await;
    let routed = |name: &String| group_routed_by(&all[0], "b", &format!("{name}-"));
    let quiet = routed(&"quiet".to_owned());
    let _member = all[2].join(&quiet, Counter::default()).await.unwrap();
    // A publisher that stayed with one group would make it hot, and bypass the router.
    let _publishers = saturate(&all[0], &all[2], busy_groups(200).iter().map(routed).collect(), 1).await;
    // A window needs a few round trips to measure the queue.
    sleep(Duration::from_secs(8)).await;
    assert_receipts_within_a_second(&all[0], &quiet, 100).await;
}

// Catches: a window that stays at its minimum, because it takes the slower round trips of a longer path for a queue;
// one that takes a batch for a single large payload; one that alternates between one and two large payloads
#[tokio::test(start_paused = true)]
async fn a_stream_catches_up_on_a_longer_path_with_jitter() {
    let mut late = Vec::new();
    let cases = [
        (20_000, 70, 1010),
        (20_000, 70, 1070),
        (20_000, 70, 1190),
        (10_000, 40, 1070),
        (1000, 70, 1070),
        (1000, 140, 1010),
        (50_000, 70, 1010),
    ];
    for (bytes, round_trip, change_at) in cases {
        // 8 Mbit/s.
        let interval = Duration::from_micros(bytes as u64);
        let network = Network::new();
        let [a, b] = pair_with_uplink(&network, 1000).await;
        let received = Counter::default();
        let room = group_routed_by(&a, "a", "room");
        let _member = b.join(&room, received.clone()).await.unwrap();
        let start = Instant::now();
        let stream = tokio::spawn(async move {
            let mut publisher = a.publisher();
            let mut schedule = tokio::time::interval(interval);
            loop {
                schedule.tick().await;
                publisher.publish(&room, vec![0; bytes]).await.unwrap();
            }
        });
        // At several times, because each timer tick makes an unused window forget the short path.
        sleep(Duration::from_millis(change_at)).await;
        set_round_trip(&network, Duration::from_millis(round_trip), Duration::from_millis(20));
        sleep(Duration::from_secs(15)).await;
        stream.abort();
        let behind = start.elapsed().saturating_sub(interval * received.deliveries() as u32);
        if behind > Duration::from_millis(250) {
            late.push(format!("{bytes} bytes, {round_trip} ms from {change_at} ms: {behind:?} behind"));
        }
    }
    assert!(late.is_empty(), "{late:#?}");
}

// Catches: busy links that take a much longer path for their common queue, and stay at 0.3 Mbit/s
#[tokio::test(start_paused = true)]
async fn a_stream_on_two_links_recovers_on_much_longer_paths() {
    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let room = group_routed_by(&a, "a", "room");
    let _member = c.join(&room, Counter::default()).await.unwrap();
    let lengthen = async {
        for millis in [20, 400] {
            for to in ["b", "c"] {
                network.delay("a", to, Duration::from_millis(millis)..Duration::from_millis(millis + 20));
            }
            sleep(Duration::from_secs(2)).await;
        }
    };
    let load = Load { per_second: 250, bytes: 4000, lasts: Duration::from_secs(20) };
    let (slowest, ()) = tokio::join!(slowest_delivery((&a, &b), &room, load, || {}), lengthen);
    assert!(slowest < Duration::from_secs(15), "{slowest:?}");
}

// Catches: a window that refuses a burst which the budget allows
#[tokio::test(start_paused = true)]
async fn a_loop_that_never_yields_may_fill_the_budget() {
    let [a, b] = cluster(&Network::new(), ["a", "b"]).await;
    let received = Counter::default();
    let _member = b.join("room", received.clone()).await.unwrap();
    let payload = Bytes::from(vec![0; 16 << 10]);
    let accepted = (0..10_000).take_while(|_| a.try_broadcast("room", payload.clone()).is_ok()).count();
    assert!((4096..4200).contains(&accepted), "{accepted}");
    eventually("all arrive", || received.deliveries() == accepted).await;
}

// Catches: a group that waits for a frozen holder until its session ends; one that skips it without a gap
#[tokio::test(start_paused = true)]
async fn a_frozen_holder_delays_its_group_until_it_is_suspect_and_is_told() {
    for router in ["a", "b", "c"] {
        let network = Network::new();
        let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
        let room = group_routed_by(&a, router, "room");
        let mut frozen = c.subscribe_with(&room, MailboxOptions::default().capacity(1000)).await.unwrap();
        let load = Load { per_second: 200, bytes: 256 << 10, lasts: Duration::from_secs(2) };
        let slowest = slowest_delivery((&a, &b), &room, load, || network.freeze("c")).await;
        assert!(slowest <= LinkConfig::default().suspect_after, "router {router}: {slowest:?}");

        network.thaw("c");
        sleep(WATCHDOG).await;
        let seqs: Vec<u64> = std::iter::from_fn(|| frozen.try_recv()).map(|it| it.id().seq).collect();
        assert!(seqs.is_sorted() && seqs.len() >= 250, "router {router}: {seqs:?}");
        assert!(frozen.missed() > 0 && seqs.len() as u64 + frozen.missed() >= 400, "{}", frozen.missed());
    }
}

// Catches: a second frozen holder that the origin begins to suspect only when the router has given it up; a second
// change of path, which waits for the third
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn holders_that_freeze_one_after_another_delay_their_group_once() {
    for per_second in [20, 1000] {
        let network = Network::new();
        let [a, _b, c, d, e, f] = cluster(&network, ["a", "b", "c", "d", "e", "f"]).await;
        let (room, mut frozen) = (group_routed_by(&a, "b", "room"), Vec::new());
        for holder in [&c, &d, &f] {
            frozen.push(holder.subscribe(&room).await.unwrap());
        }
        let freeze = async {
            for name in ["c", "d", "f"] {
                sleep(Duration::from_millis(400)).await;
                network.freeze(name);
            }
        };
        let load = Load { per_second, bytes: 64, lasts: Duration::from_secs(2) };
        let (slowest, ()) = tokio::join!(slowest_delivery((&a, &e), &room, load, || {}), freeze);
        assert!(slowest <= LinkConfig::default().suspect_after, "{per_second} a second: {slowest:?}");
    }
}

// Catches: a window that holds a group up for each stall, so that the stalls add up
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn stalls_of_holders_do_not_add_up() {
    for (router, frozen) in [("a", ["c", "c", "c"]), ("b", ["c", "c", "c"]), ("b", ["c", "d", "f"])] {
        let (network, names) = (Network::new(), ["a", "b", "c", "d", "e", "f"]);
        let [a, _b, c, d, e, f] = cluster(&network, names).await;
        for (from, to) in names.iter().flat_map(|from| names.map(|to| (from, to))).filter(|(x, y)| *x != y) {
            network.delay(from, to, Duration::from_millis(1)..Duration::from_millis(2));
        }
        let room = group_routed_by(&a, router, "room");
        let mut members = Vec::new();
        for holder in [&c, &d, &f] {
            members.push(holder.join(&room, Counter::default()).await.unwrap());
        }
        let freeze = async {
            sleep(Duration::from_secs(1)).await;
            for name in frozen {
                network.freeze(name);
                sleep(Duration::from_millis(450)).await;
                network.thaw(name);
            }
        };
        let load = Load { per_second: 100, bytes: 50_000, lasts: Duration::from_secs(3) };
        let (slowest, ()) = tokio::join!(slowest_delivery((&a, &e), &room, load, || {}), freeze);
        assert!(slowest <= Duration::from_millis(400), "router {router}, {frozen:?}: {slowest:?}");
    }
}

// Catches: a shutdown that discards the broadcasts which wait for a window
#[tokio::test(start_paused = true)]
async fn a_shutdown_sends_a_burst_without_waiting_for_its_window() {
    let network = Network::new();
    let [a, b] = cluster(&network, ["a", "b"]).await;
    let received = Counter::default();
    let _member = b.join("room", received.clone()).await.unwrap();
    let delay = Duration::from_millis(49)..Duration::from_millis(50);
    network.delay("a", "b", delay.clone());
    network.delay("b", "a", delay);
    let payload = Bytes::from(vec![0; 4096]);
    (0..2000).for_each(|_| a.try_broadcast("room", payload.clone()).unwrap());
    a.shutdown().await;
    sleep(WATCHDOG).await;
    assert_eq!(received.deliveries(), 2000);
}
