//! The cost of many history groups, with default options on three nodes.

use std::ops::Range;
use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::Muster;
use muster_router::history::{History, HistoryConfig, HistoryEvent, HistorySubscription, ResetCause, Start};
use muster_router::transport::memory::Network;
use tokio::runtime::Runtime;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const GROUPS: usize = 100_000;

/// Nodes on one thread in virtual time, so that the allocator sees all their allocations.
struct Cluster {
    runtime: Runtime,
    nodes: Vec<Muster>,
    histories: Vec<History>,
}

impl Cluster {
    fn new() -> Self {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let network = Network::new();
        let start = |name| runtime.block_on(Muster::builder("s").transport(network.node(name)).start());
        let nodes = Vec::from(["a", "b", "c"].map(|name| start(name).unwrap()));
        let open = |node: &Muster| runtime.block_on(node.history("h")).unwrap();
        let histories: Vec<History> = nodes.iter().map(open).collect();
        for history in &histories {
            runtime.block_on(history.until_ready(60 * SECOND)).unwrap();
        }
        Self { runtime, nodes, histories }
    }

    fn wait(&self, time: Duration) {
        self.runtime.block_on(async { sleep(time).await });
    }

    /// Calls `call` for each group, on all nodes in turn.
    fn on_groups<T>(&self, groups: Range<usize>, call: impl AsyncFn(&History, String) -> T) -> Vec<T> {
        let mut results = Vec::new();
        for first in groups.clone().step_by(100) {
            let numbers = (first..groups.end).take(100);
            let calls = numbers.map(|number| call(&self.histories[number % 3], format!("room:{number}")));
            results.extend(self.runtime.block_on(join_all(calls)));
        }
        results
    }

    fn subscribe(&self, groups: Range<usize>) -> Vec<HistorySubscription> {
        self.on_groups(groups, async |history, group| history.subscribe(group, Start::Now).await.unwrap())
    }

    fn bytes_sent(&self) -> u64 {
        let sent = |node: &Muster| {
            let text = node.prometheus_text();
            let is_sent = |line: &&str| line.starts_with("muster_link_bytes_total") && line.contains("sent");
            text.lines().find(is_sent).unwrap().rsplit(' ').next().unwrap().parse::<u64>().unwrap()
        };
        self.nodes.iter().map(sent).sum()
    }

    /// Publishes `rate` messages a second to groups without subscribers. Returns the bytes that the nodes send, and
    /// their allocations.
    fn traffic(&self, seconds: usize, rate: usize) -> (u64, u64) {
        let before = self.bytes_sent();
        let allocated = measure(|| {
            self.runtime.block_on(async {
                for number in 0..seconds * rate {
                    self.histories[number % 3].publish(format!("busy:{number}"), "hello").await.unwrap();
                    sleep(SECOND / rate as u32).await;
                }
            });
        });
        (self.bytes_sent() - before, allocated.count_total)
    }
}

/// Returns the bytes and the allocations that `count` quiet subscribers add to a minute with `rate` messages a second.
fn cost_of_quiet_subscribers(count: usize, rate: usize) -> (u64, u64) {
    let cluster = Cluster::new();
    cluster.traffic(60, rate);
    let (bytes_without, allocations_without) = cluster.traffic(60, rate);
    let _subscriptions = cluster.subscribe(0..count);
    cluster.wait(65 * SECOND);
    let (bytes, allocations) = cluster.traffic(60, rate);
    let added = (bytes.saturating_sub(bytes_without), allocations.saturating_sub(allocations_without));
    println!("{count} quiet subscribers: {} B and {} allocations a minute", added.0, added.1);
    added
}

// Catches: a write that makes a node compare all the groups that it follows in that partition.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn quiet_subscribers_cost_under_100_kb_a_minute_beside_other_groups() {
    let (bytes, allocations) = cost_of_quiet_subscribers(GROUPS, 10);
    assert!(bytes < 100_000 && allocations < 50_000);
}

fn mebibytes(info: AllocationInfo) -> f64 {
    (info.bytes_current + 16 * info.count_current) as f64 / f64::from(1 << 20)
}

// Catches: the tombstones of expired messages, which take more than the groups' heads.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn groups_whose_messages_have_expired_take_little() {
    let cluster = Cluster::new();
    let before = cluster.subscribe(0..1)[0].position();
    let mut last = None;
    let full = mebibytes(measure(|| {
        let publish = async |history: &History, group| history.publish(group, "hello").await.unwrap();
        last = cluster.on_groups(0..GROUPS, publish).first().copied();
    }));
    let expired =
        full + mebibytes(measure(|| cluster.wait(cluster.histories[0].config().max_age + 90 * SECOND)));
    println!("{GROUPS} groups: {full:.0} MiB, and {expired:.0} MiB after their messages have expired");
    assert!(expired <= 63.0);

    cluster.runtime.block_on(async {
        let history = &cluster.histories[1];
        let mut current = history.subscribe("room:0", Start::After(last.unwrap())).await.unwrap();
        let mut behind = history.subscribe("room:0", Start::After(before)).await.unwrap();
        history.publish("room:0", "again").await.unwrap();
        assert!(matches!(current.recv().await, Some(HistoryEvent::Message(next)) if next.payload() == "again"));
        assert!(matches!(behind.recv().await, Some(HistoryEvent::Reset(reset)) if reset.cause() == ResetCause::Trimmed));
    });
}

/// Returns a node with two histories that keep one message of a group, so that they take little memory themselves.
fn lone_node() -> (Runtime, Muster, [History; 2]) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let node = runtime.block_on(Muster::builder("s").transport(Network::new().node("a")).start()).unwrap();
    let open = |name| runtime.block_on(node.history(HistoryConfig::new(name).max_messages(1))).unwrap();
    let histories = ["g", "h"].map(open);
    (runtime, node, histories)
}

// Catches: windows that are limited only one by one, or only for each history.
#[test]
fn the_windows_of_a_node_share_64_mib() {
    let (runtime, _node, histories) = lone_node();
    let large = Bytes::from(vec![0; 65_000]);
    let mut subscriptions = Vec::new();
    let heap = measure(|| {
        runtime.block_on(async {
            for (number, history) in histories.iter().cycle().take(150).enumerate() {
                let mut subscription = history.subscribe(number.to_string(), Start::Now).await.unwrap();
                for _ in 0..17 {
                    let position = history.publish(number.to_string(), large.clone()).await.unwrap();
                    let event = subscription.recv().await;
                    assert!(matches!(event, Some(HistoryEvent::Message(it)) if it.position() == position));
                }
                subscriptions.push(subscription);
            }
        });
    });
    let stored: u64 = histories.iter().map(|history| history.stats().memory_bytes).sum();
    println!("{} MiB, of which {} MiB are stored", heap.bytes_max >> 20, stored >> 20);
    assert!(heap.bytes_max <= stored + (66 << 20));
}

// Catches: a page for each subscriber that is behind, without a limit; a subscriber that skips a dropped page.
#[test]
fn subscribers_that_are_behind_share_the_same_budget() {
    let (runtime, node, _) = lone_node();
    let history = runtime.block_on(node.history("long")).unwrap();
    let large = Bytes::from(vec![0; 65_000]);
    let publish = |number: u64| history.publish((number % 4).to_string(), large.clone());
    runtime.block_on(join_all((0..4 * 125).map(publish)));
    let mut subscriptions = Vec::new();
    let heap = measure(|| {
        runtime.block_on(async {
            for number in 0..480 {
                let start = Start::Last(125 - number / 4);
                let mut subscription = history.subscribe((number % 4).to_string(), start).await.unwrap();
                subscription.recv().await.unwrap();
                subscriptions.push(subscription);
            }
        });
    });
    println!("{} MiB", heap.bytes_max >> 20);
    assert!(heap.bytes_max <= 66 << 20);
    for subscription in &mut subscriptions {
        let offset = subscription.position().offset();
        let event = runtime.block_on(subscription.recv());
        assert!(matches!(event, Some(HistoryEvent::Message(it)) if it.position().offset() == offset + 1));
    }
}
