//! A history at `max_memory`.

use muster_router::transport::memory::Fault;

use super::*;
use crate::support::{settle, start};

pub(super) const LIMIT: u64 = 2 << 20;

pub(super) type Opened = (Network, [Muster; 3], Vec<History>);

/// Opens a history on three nodes with these values of `max_memory`.
async fn open_with(limits: [u64; 3]) -> Opened {
    open_limited(HistoryConfig::new("h"), limits).await
}

async fn open_limited(config: HistoryConfig, limits: [u64; 3]) -> Opened {
    open_beside(start, config, limits).await
}

/// `start_first` starts the node `a`.
pub(super) async fn open_beside(
    start_first: impl AsyncFn(&Network, &str) -> Muster,
    config: HistoryConfig,
    limits: [u64; 3],
) -> Opened {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 500));
    let nodes = [start_first(&network, "a").await, start(&network, "b").await, start(&network, "c").await];
    settle(&nodes).await;
    let mut all = Vec::new();
    for (node, limit) in nodes.iter().zip(limits) {
        all.push(node.history(config.clone().max_memory(limit)).await.unwrap());
    }
    for history in &all {
        history.until_ready(WATCHDOG).await.unwrap();
    }
    (network, nodes, all)
}

pub(super) fn rooms(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("room:{number}")).collect()
}

pub(super) async fn publish_to_each(history: &History, rooms: &[String], len: usize) -> Vec<Position> {
    join_all(rooms.iter().map(|room| history.publish(room, vec![b'x'; len]).map(Result::unwrap))).await
}

/// Returns the number of messages that a room retains. They must end at the offset `last`, and have no hole.
pub(super) async fn retained(history: &History, room: &str, last: u64) -> u64 {
    let page = history.read(room, Start::Last(10_000), 10_000).await.unwrap();
    let offsets: Vec<u64> = page.messages.iter().map(|message| message.position().offset()).collect();
    let count = offsets.len() as u64;
    assert_eq!(offsets, Vec::from_iter(last + 1 - count..=last), "{room}");
    count
}

pub(super) async fn assert_bounded(all: &[History]) {
    assert_within(all, 100).await;
}

/// Checks that the nodes soon take at most this many `percent` of their `max_memory`.
pub(super) async fn assert_within(all: &[History], percent: u64) {
    let mut slack = all[0].config().max_memory / 8;
    for _ in 0..2 {
        for history in all {
            let bytes = history.stats().memory_bytes;
            let limit = history.config().max_memory * percent / 100;
            assert!(bytes <= limit + slack, "{bytes} bytes, with a limit of {limit} and a slack of {slack}");
        }
        sleep(2 * SECOND).await;
        slack = 0;
    }
}

// Catches: small rooms or idempotency keys that pay for a large room, whether its primary or its backup is full.
#[tokio::test(start_paused = true)]
async fn only_the_largest_rooms_lose_messages() {
    let (_network, _nodes, all) = open_with([LIMIT, 100 * LIMIT, 100 * LIMIT]).await;
    let small = rooms(0..40);
    let large = rooms(40..48);
    for _ in 0..4 {
        publish_to_each(&all[0], &small, 3000).await;
    }
    let publish_first = || large.iter().map(|room| all[1].publish_once(room, "key", "x").map(Result::unwrap));
    let firsts = join_all(publish_first()).await;
    for _ in 0..80 {
        publish_to_each(&all[1], &large, 10_000).await;
    }
    assert_bounded(&all).await;
    for room in &small {
        assert_eq!(retained(&all[2], room, 4).await, 4, "{room}");
    }
    assert_eq!(join_all(publish_first()).await, firsts);
    for (room, first) in large.iter().zip(firsts) {
        let count = retained(&all[2], room, 81).await;
        assert!(count >= 8, "{count} in {room}");
        let mut subscription = all[2].subscribe(room, Start::After(first)).await.unwrap();
        assert_eq!(next(&mut subscription).await == "[trimmed]", count < 80);
    }
}

// Catches: the keys of evicted messages, remembered for a merge that ignores them.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_history_stays_within_its_limit_while_a_node_is_missing() {
    let (network, _nodes, all) = open_with([LIMIT; 3]).await;
    network.cut("a", "c");
    network.cut("b", "c");
    sleep(20 * SECOND).await;
    let busy = rooms(0..300);
    for _ in 0..150 {
        publish_to_each(&all[0], &busy, 100).await;
    }
    assert_bounded(&all[..2]).await;
}

// Catches: a few large messages that displace the only message of many small rooms.
#[tokio::test(start_paused = true)]
async fn among_newest_messages_the_largest_go_first() {
    let (_network, _nodes, all) = open_with([LIMIT; 3]).await;
    let small = rooms(0..100);
    publish_to_each(&all[0], &small, 100).await;
    for batch in rooms(100..160).chunks(2) {
        publish_to_each(&all[1], batch, 100_000).await;
    }
    assert_bounded(&all).await;
    for room in &small {
        assert_eq!(retained(&all[2], room, 1).await, 1, "{room}");
    }
}

// Catches: groups with one message or none, which eviction spares until all other groups are down to one message.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_flood_of_new_groups_leaves_other_rooms_their_messages() {
    for limits in [[LIMIT; 3], [LIMIT, 100 * LIMIT, 100 * LIMIT]] {
        for (count, name_len, payload_len) in [(200, 10, 65_000), (3000, 1000, 1)] {
            let (_network, _nodes, all) = open_with(limits).await;
            let chats = rooms(0..20);
            for _ in 0..10 {
                publish_to_each(&all[0], &chats, 20).await;
            }
            let flooded = Vec::from_iter((0..count).map(|number| format!("{number:0name_len$}")));
            for batch in flooded.chunks(4) {
                publish_to_each(&all[1], batch, payload_len).await;
            }
            sleep(2 * SECOND).await;
            assert_bounded(&all).await;
            for room in &chats {
                assert_eq!(retained(&all[2], room, 10).await, 10, "{room}, {payload_len} B, {limits:?}");
            }
        }
    }
}

/// A history that is within a hundredth of its first eviction.
pub(super) struct Full {
    pub(super) network: Network,
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "it keeps the nodes running"))]
    pub(super) nodes: [Muster; 3],
    pub(super) all: Vec<History>,
    chats: Vec<String>,
    /// The number of messages in each chat.
    count: u64,
    /// With subscribers, the primaries keep track of the changed groups.
    _subscriptions: Vec<HistorySubscription>,
}

impl Full {
    pub(super) async fn open(open: impl AsyncFn([u64; 3]) -> Opened, limits: [u64; 3]) -> Self {
        let overfull = Self::with_messages(open(limits).await, u64::MAX).await;
        let full = Self::with_messages(open(limits).await, overfull.count * 99 / 100).await;
        assert!(!full.has_evicted());
        full
    }

    /// Publishes `count` messages to each chat, or fewer if the history evicts.
    async fn with_messages((network, nodes, all): Opened, count: u64) -> Self {
        let quiet = rooms(1000..1100);
        let subscribe = |room| all[2].subscribe(room, Start::Now).map(Result::unwrap);
        let _subscriptions = join_all(quiet.iter().map(subscribe)).await;
        let mut full = Self { network, nodes, all, chats: rooms(0..10), count: 0, _subscriptions };
        while full.count < count && !full.has_evicted() {
            publish_to_each(&full.all[0], &full.chats, 4000).await;
            full.count += 1;
            sleep(SECOND / 4).await;
        }
        sleep(60 * SECOND).await;
        full
    }

    fn has_evicted(&self) -> bool {
        self.all.iter().any(|history| history.stats().evictions > 0)
    }

    /// Checks that all messages are there, and that the nodes take at most this many `percent` of their limit.
    pub(super) async fn assert_complete(&self, percent: u64, case: &str) {
        assert_within(&self.all, percent).await;
        for room in &self.chats {
            assert_eq!(retained(&self.all[2], room, self.count).await, self.count, "{room}, {case}");
        }
    }
}

/// Subscribes to 8,000 empty groups, `concurrency` at a time, and leaves each again.
pub(super) async fn subscribe_to_empty_groups(history: &History, name_len: usize, concurrency: usize) {
    let names = Vec::from_iter((0..8000).map(|number| format!("{number:0name_len$}")));
    for batch in names.chunks(concurrency) {
        join_all(batch.iter().map(|name| history.subscribe(name, Start::Now).map(Result::unwrap))).await;
    }
}

pub(super) async fn subscribe_to_each(history: &History, rooms: &[String]) -> Vec<HistorySubscription> {
    join_all(rooms.iter().map(|room| history.subscribe(room, Start::Now).map(Result::unwrap))).await
}

/// Checks that the first message of every tenth room reaches its subscriber without a reset.
pub(super) async fn assert_none_reset(
    history: &History,
    rooms: &[String],
    subscriptions: &mut [HistorySubscription],
) {
    for (room, subscription) in rooms.iter().zip(subscriptions).step_by(10) {
        history.publish(room, "first").await.unwrap();
        assert_eq!(next(subscription).await, "first", "{room}");
    }
}

// Catches: a full history that has no space for the heads of followed groups, or drops them for those of a flood. The
// next primary cannot tell that such a group has stayed empty.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_subscribers_of_empty_groups_outlast_a_flood_and_a_crash() {
    let Full { all, network, .. } = &Full::open(open_with, [4 * LIMIT; 3]).await;
    // Three times as many as fit in the reserve.
    let inboxes = rooms(2000..8000);
    let mut subscriptions = subscribe_to_each(&all[0], &inboxes).await;
    sleep(60 * SECOND).await;
    subscribe_to_empty_groups(&all[1], 500, 20).await;
    network.crash("c");
    sleep(20 * SECOND).await;
    assert_none_reset(&all[1], &inboxes, &mut subscriptions).await;
}

// Catches: a group that begins in the same epoch again after its messages and its head were evicted.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_reader_of_an_empty_group_is_told_if_it_has_had_messages_since() {
    let (_network, _nodes, all) = open_with([LIMIT; 3]).await;
    let watched = rooms(0..50);
    let starts = Vec::from_iter(subscribe_to_each(&all[2], &watched).await.iter().map(|it| it.position()));
    publish_to_each(&all[0], &watched, 200).await;
    for batch in Vec::from_iter((0..6000).map(|number| format!("{number:0500}"))).chunks(20) {
        publish_to_each(&all[0], batch, 1).await;
    }
    let mut lost = 0;
    for (room, start) in watched.iter().zip(starts) {
        let page = all[1].read(room, Start::After(start), 1).await.unwrap();
        assert!(page.reset.is_some() || page.messages.len() == 1, "{room}");
        lost += usize::from(page.reset.is_some_and(|reset| reset.cause() == ResetCause::Lost));
    }
    assert!(lost > 0, "no head was evicted");
}

// Catches: a returning node that evicts because it holds its outdated replicas beside their snapshots.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_catches_up_evicts_no_message() {
    let (network, _nodes, all) = open_limited(HistoryConfig::new("h").max_messages(19), [8 * LIMIT; 3]).await;
    let chats = rooms(0..10);
    let publish = async |rounds: u64| {
        for _ in 0..rounds {
            publish_to_each(&all[0], &chats, 80_000).await;
            sleep(SECOND).await;
        }
    };
    publish(19).await;
    network.cut("a", "c");
    network.cut("b", "c");
    sleep(20 * SECOND).await;
    publish(81).await;
    network.heal_all();
    sleep(60 * SECOND).await;
    for room in &chats {
        assert_eq!(retained(&all[2], room, 100).await, 19, "{room}");
    }
}

// Catches: a primary that keeps the results of reads, in the memory of the messages.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_flood_of_reads_evicts_no_message() {
    let full = Full::open(open_with, [4 * LIMIT; 3]).await;
    let quiet = rooms(1000..1100);
    for _ in 0..120 {
        join_all(quiet.iter().map(|room| full.all[1].read(room, Start::Now, 1).map(Result::unwrap))).await;
    }
    full.assert_complete(100, "reads").await;
}

// Catches: keys that are evicted, that grow without a limit, or that are refused for good.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_full_node_refuses_new_keys_and_forgets_none() {
    for limits in [[LIMIT; 3], [LIMIT, 100 * LIMIT, 100 * LIMIT]] {
        let (_network, _nodes, all) = open_limited(HistoryConfig::new("h").timeout(SECOND / 4), limits).await;
        let publish = async |number: usize| {
            all[1].publish_if_new(format!("{:01000}", number % 200), format!("{number:0250}"), "x").await
        };
        let mut accepted = Vec::new();
        for first in (0..3000).step_by(20) {
            for (number, result) in (first..).zip(join_all((first..first + 20).map(&publish)).await) {
                match result {
                    Ok(published) => accepted.push((number, published.position)),
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
            }
        }
        let bytes = all[0].stats().memory_bytes;
        assert!(bytes <= LIMIT + LIMIT / 8, "{bytes} bytes with {} keys, {limits:?}", accepted.len());
        for (number, position) in accepted {
            let repeat = publish(number).await.unwrap();
            assert!(repeat.is_repeat && repeat.position == position, "key {number}, {limits:?}");
        }
        all[1].publish("without a key", "x").await.unwrap();
        sleep(all[0].config().idempotency_window).await;
        assert!(!publish(0).await.unwrap().is_repeat);
    }
}
