//! The lease that keeps a paused or cut-off primary from returning what the others have overwritten.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use muster_router::cache::{Cache, CacheConfig, CacheError, CallOptions, ReadMode, WriteMode};
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, record};
use tokio::time::{Instant, sleep};

use crate::cluster::*;
use crate::support::*;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const SESSIONS: usize = 100;

fn sessions() -> CacheConfig {
    config()
}

/// Returns links with pings, as on TCP, and links without.
fn both_links() -> [LinkConfig; 2] {
    [LinkConfig::default(), LinkConfig { ping_interval: None, ..LinkConfig::default() }]
}

struct World {
    network: Network,
    nodes: Vec<Muster>,
    all: Vec<Cache>,
}

impl World {
    /// Starts the nodes on links of 1 to 2 ms, and lets each of them read all sessions.
    async fn new<const N: usize>(names: [&str; N], link: LinkConfig) -> Self {
        let network = Network::builder().link(link).seed(1).build();
        network.rule("*", "*", Fault::Delay(MILLISECOND..2 * MILLISECOND));
        let nodes = Vec::from(cluster(&network, names).await);
        let all = open_all(&nodes, &sessions()).await;
        sleep(SECOND).await;
        fill(&all[0], SESSIONS, "valid").await;
        for cache in &all {
            assert_eq!(count_readable(cache, SESSIONS, "valid").await, SESSIONS);
        }
        Self { network, nodes, all }
    }

    /// Freezes `c` for 10 s, while `a` deletes all sessions.
    async fn delete_while_c_is_frozen(&self) {
        self.network.freeze("c");
        let thaw_at = Instant::now() + 10 * SECOND;
        delete_sessions(&self.all[0]).await;
        tokio::time::sleep_until(thaw_at).await;
    }

    fn bytes_sent(&self) -> u64 {
        self.nodes.iter().map(|node| metric(node, "muster_link_bytes_total")).sum::<u64>() / 2
    }
}

fn session(number: usize) -> String {
    format!("user:{number}")
}

async fn delete_sessions(cache: &Cache) {
    for result in join_all((0..SESSIONS).map(|number| cache.delete_key(session(number)))).await {
        assert!(matches!(result, Ok(_) | Err(CacheError::Uncounted { .. })), "{result:?}");
    }
}

/// Reads all sessions at once, and counts those that are returned.
async fn count_returned(cache: &Cache) -> usize {
    let reads = join_all((0..SESSIONS).map(|number| cache.get_key(session(number)))).await;
    reads.into_iter().flatten().filter(|records| !records.is_empty()).count()
}

/// Returns `true` if the read of `key` succeeds without waiting.
fn reads_at_once(cache: &Cache, key: &str) -> bool {
    tokio::task::unconstrained(cache.get_key(key)).now_or_never().is_some_and(|result| result.is_ok())
}

// Catches: a primary that trusts its links.
#[tokio::test(start_paused = true)]
async fn a_waking_node_returns_no_deleted_session() {
    for link in both_links() {
        let world = World::new(["a", "b", "c"], link).await;
        world.delete_while_c_is_frozen().await;
        world.network.thaw("c");
        let read_after = async |millis: u32| {
            sleep(millis * MILLISECOND).await;
            count_returned(&world.all[2]).await
        };
        assert_eq!(join_all((0..30).map(read_after)).await, [0; 30]);
        settled(&world.nodes, &world.all).await;
        assert_eq!(world.all[2].count().await, Ok(0));
    }
}

// Catches: an answer from the stored records that no other owner confirms; a `Local` read that waits for the lease.
#[tokio::test(start_paused = true)]
async fn a_waking_node_answers_only_local_reads_from_its_old_records() {
    let world = World::new(["a", "b", "c"], LinkConfig::default()).await;
    let c = &world.all[2];
    let is_at_c = |key: &String| primary_of(c, key.as_str()).unwrap() == "c";
    let keys: Vec<String> = (0..SESSIONS).map(session).filter(is_at_c).collect();
    world.delete_while_c_is_frozen().await;
    world.network.thaw("c");

    let local = c.with(CallOptions::new().read_mode(ReadMode::Local));
    assert!(reads_at_once(&local, &keys[0]));
    let unconfirmed = c.with(CallOptions::new().write_mode(WriteMode::Async));
    let (ttl, put, async_put, incremented) = tokio::join!(
        c.ttl(&keys[0]),
        c.put_if_absent(record![&keys[1], "new"]),
        unconfirmed.put_if_absent(record![&keys[2], "new"]),
        c.increment(&keys[3], 1),
    );
    let has_found_session = [
        matches!(ttl, Ok(Some(_))),
        put == Ok(false),
        async_put == Ok(false),
        matches!(incremented, Err(CacheError::Term(_))),
    ];
    assert_eq!(has_found_session, [false; 4]);
}

// Catches: a history read that the other owner does not confirm.
#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
async fn a_waking_node_returns_no_cleared_history() {
    use muster_router::history::Start;

    let world = World::new(["a", "b", "c"], LinkConfig::default()).await;
    let open = world.nodes.iter().map(|node| node.history("rooms").map(Result::unwrap));
    let histories = join_all(open).await;
    for history in &histories {
        history.until_ready(WATCHDOG).await.unwrap();
    }
    let groups = || (0..30).map(session);
    join_all(groups().map(|group| histories[0].publish(group, "secret").map(Result::unwrap))).await;
    world.network.freeze("c");
    sleep(10 * SECOND).await;
    join_all(groups().map(|group| histories[0].clear(group).map(Result::unwrap))).await;
    world.network.thaw("c");
    for page in join_all(groups().map(|group| histories[2].read(group, Start::Last(1), 1))).await {
        assert!(!page.is_ok_and(|page| !page.messages.is_empty()));
    }
}

// Catches: a forwarded read without the lease, and a lease that outlasts the peers' `reconnect_grace`.
#[tokio::test(start_paused = true)]
async fn a_side_that_has_not_noticed_its_split_returns_no_deleted_session() {
    let short = LinkConfig { reconnect_grace: 300 * MILLISECOND, ..LinkConfig::default() };
    for link in both_links().into_iter().chain([short]) {
        let world = World::new(["a", "b", "c", "d", "e"], link).await;
        let [a, .., e] = &world.all[..] else { unreachable!() };
        let can_move = |key: &String| {
            let owners = a.status(a.partition_of(key.as_str())).unwrap().owners;
            owners[0].node.as_str() == "d" && owners[1].node.as_str() != "e"
        };
        let key = (0..SESSIONS).map(session).find(can_move).unwrap();
        for near in ["a", "b", "c"] {
            for far in ["d", "e"] {
                world.network.cut_seen_by(near, far);
            }
        }
        let deleted = a.delete_key(&key).await;
        assert!(matches!(deleted, Ok(_) | Err(CacheError::Uncounted { .. })), "{deleted:?}");
        let (local, forwarded) = tokio::join!(world.all[3].get_key(&key), e.get_key(&key));
        assert!(local.is_err() && forwarded.is_err(), "{local:?}, {forwarded:?}");
    }
}

// Catches: counting the answer of a reconnected peer that has not yet told of the takeover.
#[tokio::test(start_paused = true)]
async fn a_node_that_regains_one_link_returns_no_deleted_session() {
    for peer in ["a", "b"] {
        let world = World::new(["a", "b", "c"], LinkConfig::default()).await;
        world.network.cut_seen_by("a", "c");
        world.network.cut_seen_by("b", "c");
        delete_sessions(&world.all[0]).await;
        world.network.heal(peer, "c");
        assert_eq!(count_returned(&world.all[2]).await, 0);
    }
}

// Catches: a witness that lets the far end of a broken link commit before the deposed primary has stopped reading.
#[tokio::test(start_paused = true)]
async fn the_primary_behind_one_broken_link_returns_no_overwritten_session() {
    for delay in [1, 50, 200] {
        let world = World::new(["a", "b", "c"], LinkConfig::default()).await;
        let [a, b, _] = &world.all[..] else { unreachable!() };
        let is_shared = |key: &String| {
            let owners = a.status(a.partition_of(key.as_str())).unwrap().owners;
            owners[0].node.as_str() == "a" && owners[1].node.as_str() == "b"
        };
        world.network.delay("c", "a", delay * MILLISECOND..(delay + 1) * MILLISECOND);
        world.network.cut_seen_by("b", "a");
        let overwrite_and_read = async |key: String| {
            b.put(record![&key, "revoked"]).await.unwrap();
            a.get_key(&key).await.is_ok_and(|records| records != [record![&key, "revoked"]])
        };
        let stale = join_all((0..SESSIONS).map(session).filter(is_shared).map(overwrite_and_read)).await;
        assert!(stale.len() > 5 && !stale.contains(&true), "{stale:?} at {delay} ms");
    }
}

// Catches: a deposed primary that hears of each takeover in time to fence it.
#[tokio::test(start_paused = true)]
async fn a_slow_witness_of_one_broken_link_leaves_no_partition_without_an_owner() {
    let world = World::new(["a", "b", "c", "d", "e"], LinkConfig::default()).await;
    for (from, to, millis) in [("a", "d", 37), ("b", "c", 86), ("d", "a", 97), ("d", "b", 44), ("e", "c", 79)]
    {
        world.network.delay(from, to, millis * MILLISECOND..(millis + 5) * MILLISECOND);
    }
    world.network.cut_one_way("b", "e");
    world.network.cut_one_way("e", "b");
    join_all((0..1000).map(|number| world.all[0].put(record![session(number), "valid"]))).await;
    sleep(10 * SECOND).await;
    for _ in 0..10 {
        let reads = join_all((0..1000).map(|number| world.all[0].get_key(session(number)))).await;
        assert_eq!(reads.iter().filter(|read| read.is_err()).count(), 0);
        sleep(SECOND).await;
    }
}

// Catches: a lease from one fixed peer or from the other owner, and one that a change of the view ends.
#[tokio::test(start_paused = true)]
async fn one_crash_in_three_delays_no_other_read() {
    for (reader, crashed) in [(1, "a"), (1, "c"), (2, "b")] {
        for fail in [Network::crash, Network::freeze] {
            let world = World::new(["a", "b", "c"], LinkConfig::default()).await;
            let cache = &world.all[reader];
            let keys = [0, 1, 2, 3, 4, 5].map(|nth| key_with_primary(cache, &name(cache), nth));
            fail(&world.network, crashed);
            for _ in 0..500 {
                assert!(keys.iter().all(|key| reads_at_once(cache, key)), "{crashed} has crashed");
                sleep(10 * MILLISECOND).await;
            }
        }
    }
}

// Catches: a majority that is counted without the tie of two nodes.
#[tokio::test(start_paused = true)]
async fn a_lone_node_and_the_first_of_two_need_no_answer() {
    let lone = World::new(["a"], LinkConfig::default()).await;
    let two = World::new(["a", "b"], LinkConfig::default()).await;
    let key = key_with_primary(&two.all[0], "a", 0);
    sleep(100 * SECOND).await;
    two.network.freeze("b");
    for _ in 0..50 {
        assert!(reads_at_once(&lone.all[0], &key) && reads_at_once(&two.all[0], &key));
        sleep(100 * MILLISECOND).await;
    }
}

// Catches: renewals without reads, or for each shard; a first read that fails, or polls for its lease.
#[tokio::test(start_paused = true)]
async fn an_idle_node_stops_renewing_and_its_next_read_waits_for_one_round_trip() {
    let world =
        World::new(["a", "b", "c"], LinkConfig { ping_interval: None, ..LinkConfig::default() }).await;
    let bytes_per_link_and_second = async || {
        let before = world.bytes_sent();
        sleep(30 * SECOND).await;
        (world.bytes_sent() - before) / 6 / 30
    };
    sleep(10 * SECOND).await;
    let renewing = bytes_per_link_and_second().await;
    sleep(30 * SECOND).await;
    let idle = bytes_per_link_and_second().await;
    println!("{renewing} and {idle} bytes a second");
    assert!(renewing < 100 && idle < renewing / 3);

    world.network.clear_rules();
    world.network.rule("*", "*", Fault::Delay(100 * MILLISECOND..101 * MILLISECOND));
    for (primary, round_trips) in [("c", 1), ("b", 2)] {
        let began = Instant::now();
        assert_eq!(world.all[2].get_key(key_with_primary(&world.all[2], primary, 0)).await, Ok(vec![]));
        assert!(began.elapsed() < round_trips * 205 * MILLISECOND, "{:?}", began.elapsed());
    }
}

// Catches: a read that needs an answer to be younger than the lease when it arrives.
#[tokio::test(start_paused = true)]
async fn a_round_trip_that_is_longer_than_the_lease_fails_no_read() {
    let link = LinkConfig { reconnect_grace: 100 * MILLISECOND, ..LinkConfig::default() };
    let world = World::new(["a", "b", "c"], link).await;
    world.network.rule("*", "*", Fault::Delay(100 * MILLISECOND..101 * MILLISECOND));
    sleep(SECOND).await;
    assert_eq!(count_returned(&world.all[2]).await, SESSIONS);
}
