//! New nodes that cannot reach the cluster's majority.

use std::time::Duration;

use muster_router::cache::{Cache, CacheError};
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Config, Muster};
use tokio::time::sleep;

use crate::cluster::*;
use crate::support::*;

const KEYS: usize = 60;
const SECOND: Duration = Duration::from_secs(1);

/// Starts nodes that cannot reach those in `beyond`.
async fn start_apart(network: &Network, names: &[&str], beyond: &[&str]) -> Vec<Muster> {
    start_with(&Config::default(), network, names, beyond).await
}

async fn start_with(config: &Config, network: &Network, names: &[&str], beyond: &[&str]) -> Vec<Muster> {
    let mut nodes = Vec::new();
    for name in names {
        for other in beyond {
            network.cut(name, other);
        }
        let scope =
            Muster::builder("rooms").config(config.clone()).transport(network.node(*name)).min_nodes(2);
        nodes.push(scope.start().await.unwrap());
    }
    nodes
}

// Catches: the cluster that has formed later, and so has the later epochs, winning the merge.
#[tokio::test(start_paused = true)]
async fn the_older_of_two_clusters_wins_and_adopts_the_others_keys() {
    for require_majority in [false, true] {
        let config = config().partitions(8).require_majority(require_majority);
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        add_latency(&network);
        nodes.extend(start_apart(&network, &["d", "e"], &["a", "b", "c"]).await);
        sleep(10 * SECOND).await;
        all.extend(open_all(&nodes[3..], &config).await);
        fill(&all[3], 2 * KEYS, "younger").await;
        fill(&all[0], KEYS, "older").await;
        heal(&network, &nodes, &all).await;
        for cache in [&all[0], &all[4]] {
            assert_eq!(count_readable(cache, KEYS, "older").await, KEYS);
            assert_eq!(count_readable(cache, 2 * KEYS, "younger").await, KEYS);
        }
        fill(&all[1], 2 * KEYS, "healed").await;
        assert_eq!(count_readable(&all[3], 2 * KEYS, "healed").await, 2 * KEYS);
    }
}

// Catches: a healthy cluster that loses its majority, because it has met only the minority of a younger one.
#[tokio::test(start_paused = true)]
async fn the_older_cluster_keeps_serving_when_it_meets_the_minority_of_a_younger_one() {
    for require_majority in [false, true] {
        let config = config().partitions(8).require_majority(require_majority);
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        add_latency(&network);
        nodes.extend(start_apart(&network, &["d", "e"], &["a", "b", "c"]).await);
        sleep(10 * SECOND).await;
        all.extend(open_all(&nodes[3..], &config).await);
        fill(&all[3], 2 * KEYS, "younger").await;
        fill(&all[0], KEYS, "older").await;
        network.crash("d");
        remove_node("d", &mut nodes, &mut all);
        sleep(5 * SECOND).await;
        heal(&network, &nodes, &all).await;
        for (node, cache) in nodes.iter().zip(&all) {
            assert!(node.health().majority.ok, "{}", node.health().majority);
            assert_eq!(count_readable(cache, KEYS, "older").await, KEYS);
            assert_eq!(count_readable(cache, 2 * KEYS, "younger").await, KEYS);
        }
        fill(&all[0], 2 * KEYS, "healed").await;
    }
}

// Catches: a minority that outranks its own majority along with the younger cluster, or keeps that cluster out forever.
#[tokio::test(start_paused = true)]
async fn the_older_majority_wins_after_its_minority_has_met_the_younger_cluster() {
    let config = config().partitions(8);
    let network = Network::new();
    let accepting = Config::default().accept_replacements(true);
    let mut nodes = start_with(&accepting, &network, &["a", "b", "c"], &[]).await;
    let mut all = open_all(&nodes, &config).await;
    add_latency(&network);
    split(&network, &nodes, &["a", "b"], &["c"]).await;
    nodes.extend(start_with(&accepting, &network, &["d", "e"], &["a", "b", "c"]).await);
    sleep(10 * SECOND).await;
    all.extend(open_all(&nodes[3..], &config).await);
    network.heal("c", "d");
    network.heal("c", "e");
    sleep(90 * SECOND).await;
    fill(&all[0], KEYS, "older").await;
    fill(&all[3], 2 * KEYS, "younger").await;
    assert_eq!(count_readable(&all[2], KEYS, "younger").await, KEYS);
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&all[4], KEYS, "older").await, KEYS);
    assert_eq!(count_readable(&all[0], 2 * KEYS, "younger").await, KEYS);
}

// Catches: a younger cluster that has purged tombstones, and so drops the keys of the older cluster's minority.
#[tokio::test(start_paused = true)]
async fn an_older_minority_keeps_its_keys_in_a_younger_cluster() {
    let config = lenient().partitions(8).tombstone_ttl(SECOND);
    let network = Network::new();
    add_latency(&network);
    let mut nodes = Vec::from(cluster(&network, ["a", "c"]).await);
    let mut all = open_all(&nodes, &config).await;
    split(&network, &nodes, &["a"], &["c"]).await;
    fill(&all[1], KEYS, "minority").await;
    nodes.extend(start_apart(&network, &["d", "e"], &["a", "c"]).await);
    sleep(10 * SECOND).await;
    all.extend(open_all(&nodes[2..], &config).await);
    for key in 0..KEYS {
        all[2].delete_key(format!("other:{key}")).await.unwrap();
    }
    sleep(5 * SECOND).await;
    network.heal("c", "d");
    network.heal("c", "e");
    sleep(20 * SECOND).await;
    assert_eq!(count_readable(&all[2], KEYS, "minority").await, KEYS);
}

async fn assert_refuses_writes(node: &Muster, cache: &Cache) {
    let result = cache.put(user(0, "minority")).await;
    assert!(matches!(result, Err(CacheError::NoQuorum { .. })), "{}: {result:?}", node.node());
    assert!(node.health().majority.to_string().contains("accept_loss"));
}

// Catches: a cache that takes the scope's replaced minority for the majority.
#[tokio::test(start_paused = true)]
async fn with_require_majority_a_replaced_minority_never_starts_the_cache() {
    for opens_after in [Duration::ZERO, 70 * SECOND] {
        let config = config().partitions(8).require_majority(true);
        let network = Network::new();
        add_latency(&network);
        let mut nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
        let mut all = open_all(&nodes[..2], &config).await;
        split(&network, &nodes, &["a", "b"], &["c"]).await;
        nodes.extend(start_apart(&network, &["d", "e"], &["a", "b"]).await);
        sleep(opens_after).await;
        for node in &nodes[3..] {
            all.push(open(node, &config).await);
        }
        sleep(75 * SECOND - opens_after).await;
        fill(&all[0], KEYS, "majority").await;
        assert_refuses_writes(&nodes[3], &all[2]).await;
        assert_refuses_writes(&nodes[4], &all[3]).await;
        heal(&network, &nodes, &all).await;
        assert_eq!(count_readable(&all[3], KEYS, "majority").await, KEYS);
        fill(&all[2], KEYS, "healed").await;
    }
}

/// Replaces two crashed nodes of three, waits for `time`, and opens a cache on one more node. It must refuse writes.
async fn open_after_replacement(time: Duration) -> (Network, Vec<Muster>, Cache) {
    let network = Network::new();
    add_latency(&network);
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    sleep(SECOND).await;
    network.crash("b");
    network.crash("c");
    nodes.extend(start_apart(&network, &["d", "e"], &[]).await);
    sleep(time).await;
    assert!(nodes[0].health().majority.ok);
    nodes.push(start(&network, "f").await);
    let config = config().partitions(8).require_majority(true);
    let cache = open(&nodes[5], &config).await;
    open(&nodes[4], &config).await;
    assert_refuses_writes(&nodes[5], &cache).await;
    (network, nodes, cache)
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn with_require_majority_a_replaced_minority_waits_for_the_operator_beyond_an_hour() {
    let (_network, nodes, cache) = open_after_replacement(3700 * SECOND).await;
    nodes[0].accept_loss();
    sleep(SECOND).await;
    fill(&cache, KEYS, "accepted").await;
}

#[tokio::test(start_paused = true)]
async fn with_require_majority_a_replaced_minority_continues_once_all_absent_nodes_have_restarted() {
    let (network, _nodes, cache) = open_after_replacement(70 * SECOND).await;
    let _restarted = start_apart(&network, &["b", "c"], &[]).await;
    sleep(SECOND).await;
    fill(&cache, KEYS, "restarted").await;
}

/// Starts a cluster, and a node with data that cannot reach it. Returns the lone node last.
async fn cluster_and_lone_node() -> (Network, Vec<Muster>, Cache, Muster) {
    let config = lenient().partitions(8);
    let (network, nodes, mut all) = three_nodes(&config).await;
    network.rule("*", "*", Fault::Delay(Duration::from_millis(10)..Duration::from_millis(20)));
    for other in ["a", "b", "c"] {
        network.cut("d", other);
    }
    let lone = start_alone(&network, "d").await;
    fill(&open(&lone, &config).await, KEYS, "alone").await;
    (network, nodes, all.remove(0), lone)
}

// Catches: a node that has started alone taking itself for the last node, and discarding its writes at once.
#[tokio::test(start_paused = true)]
async fn a_node_that_started_alone_waits_for_the_heal_before_it_stops() {
    for heals in [true, false] {
        let (network, _nodes, cache, lone) = cluster_and_lone_node().await;
        let stopping = tokio::spawn(async move { lone.graceful_shutdown(60 * SECOND).await });
        sleep(10 * SECOND).await;
        assert!(!stopping.is_finished());
        if heals {
            network.heal_all();
        }
        let report = tokio::time::timeout(20 * SECOND, stopping).await.unwrap().unwrap().unwrap();
        assert_eq!(report.discarded_caches.is_empty(), heals);
        if heals {
            assert_eq!(count_readable(&cache, KEYS, "alone").await, KEYS);
        }
    }
}

// Catches: a drain that finds no taker between the first session and the caches' handshake.
#[tokio::test(start_paused = true)]
async fn a_node_that_started_alone_hands_over_just_after_its_first_peer_arrives() {
    for delay in [0, 10, 30, 100] {
        let (network, _nodes, cache, lone) = cluster_and_lone_node().await;
        network.heal_all();
        lone.until(WATCHDOG, |state| state.view.len() > 1).await.unwrap();
        sleep(Duration::from_millis(delay)).await;
        let report = lone.graceful_shutdown(20 * SECOND).await.unwrap();
        assert!(report.discarded_caches.is_empty(), "after {delay} ms: {report:?}");
        assert_eq!(count_readable(&cache, KEYS, "alone").await, KEYS, "after {delay} ms");
    }
}

// Catches: a wait for the seeds that goes on although the operator has given them up.
#[tokio::test(start_paused = true)]
async fn accept_loss_skips_or_ends_the_wait_of_a_node_that_started_alone() {
    for is_draining in [false, true] {
        let (_network, _nodes, _cache, lone) = cluster_and_lone_node().await;
        let mut stopping = std::pin::pin!(lone.graceful_shutdown(60 * SECOND));
        if is_draining {
            tokio::time::timeout(5 * SECOND, &mut stopping).await.unwrap_err();
        }
        lone.accept_loss();
        let report = tokio::time::timeout(SECOND, stopping).await.unwrap().unwrap();
        assert_eq!(report.discarded_caches, ["users"]);
    }
}

// Catches: a wait for the seeds that uses up the timeout, so that the running requests are cut off.
#[tokio::test(start_paused = true)]
async fn a_node_that_started_alone_finishes_its_requests_within_a_short_timeout() {
    let (_network, _nodes, _cache, lone) = cluster_and_lone_node().await;
    let _slow = lone
        .serve("slow", |_| async {
            sleep(3 * SECOND).await;
            "done"
        })
        .unwrap();
    let caller = lone.clone();
    let calling = tokio::spawn(async move {
        loop {
            if let Err(error) = caller.request("d", "slow", "", 5 * SECOND).await {
                return error;
            }
        }
    });
    let report = lone.graceful_shutdown(10 * SECOND).await.unwrap();
    assert_eq!(report.discarded_caches, ["users"]);
    let error = calling.await.unwrap();
    assert!(!error.may_have_run(), "{error}");
}

// Catches: a linked node that holds replicas, but takes no part in a failover until its discovery has settled.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_still_discovering_does_not_stall_a_failover() {
    for require_majority in [false, true] {
        let config = config().require_majority(require_majority);
        let network = Network::new();
        add_latency(&network);
        let nodes = cluster(&network, ["a", "b"]).await;
        let all = open_all(&nodes, &config).await;
        let transport = GatedTransport::new(&network, "c").0.with_endless_discovery();
        let newcomer = Muster::builder("rooms").transport(transport).start().await.unwrap();
        let cache = open(&newcomer, &config).await;
        sleep(2 * SECOND).await;
        network.crash("b");
        sleep(10 * SECOND).await;
        fill(&all[0], KEYS, "after").await;
        assert_eq!(count_readable(&cache, KEYS, "after").await, KEYS);
    }
}

// Catches: a node that takes the silence of its seeds for an empty cluster, and one that delays its own stop for data
// that it cannot have.
#[tokio::test(start_paused = true)]
async fn a_node_whose_seeds_are_silent_grants_no_lock() {
    use futures_util::future::join_all;
    use muster_router::cache::{CacheConfig, KeyValue};

    async fn locks(node: &Muster) -> KeyValue<u64, String> {
        node.cache(CacheConfig::new("locks")).await.unwrap().keyvalue("locks").unwrap()
    }
    async fn granted(locks: &KeyValue<u64, String>) -> usize {
        let take = async |key| locks.put_if_absent(&key, &"held".to_owned()).await == Ok(true);
        join_all((0..100).map(take)).await.into_iter().filter(|is_granted| *is_granted).count()
    }

    let network = Network::new();
    let a = start(&network, "a").await;
    let on_a = locks(&a).await;
    assert_eq!(granted(&on_a).await, 100);
    for (one, other) in [("a", "b"), ("a", "c"), ("b", "c")] {
        network.cut(one, other);
    }
    let nodes = [a, start(&network, "b").await, start(&network, "c").await];
    let (on_b, _on_c) = tokio::join!(locks(&nodes[1]), locks(&nodes[2]));
    sleep(10 * SECOND).await;
    assert_eq!(granted(&on_b).await, 0);
    on_b.get(&0).await.unwrap_err();
    tokio::time::timeout(SECOND, nodes[2].graceful_shutdown(WATCHDOG)).await.unwrap().unwrap();

    network.heal_all();
    settle(&nodes[..2]).await;
    assert_eq!(granted(&on_b).await, 0);
    assert_eq!(on_b.get(&0).await, Ok(Some("held".to_owned())));
}

// Catches: a first publish or a second actor of a key, on a node that has not met its cluster.
#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
async fn a_node_whose_seeds_are_silent_accepts_no_publish_and_starts_no_actor() {
    use muster_router::actors::{Actor, Context, Event};

    struct Room;
    impl Actor for Room {
        type Message = ();
        type Reply = ();
        type Error = ();
        type State = ();
    }
    async fn run(mut context: Context<Room>) -> Result<(), ()> {
        while let Event::Message((), reply) = context.next().await {
            reply.send(Ok(()));
        }
        Ok(())
    }

    let network = Network::new();
    let a = start(&network, "a").await;
    let _backup = a.history("rooms").await.unwrap();
    network.cut("a", "b");
    let b = start(&network, "b").await;
    let history = b.history("rooms").await.unwrap();
    let _serving = b.serve_actors("rooms", |context, _| run(context)).unwrap();
    let room = b.actor::<Room>("rooms", 1);
    sleep(WATCHDOG).await;
    history.publish("room", "lost").await.unwrap_err();
    assert!(!room.call(()).await.unwrap_err().may_have_run());

    network.heal_all();
    b.until_ready(WATCHDOG).await.unwrap();
    room.call(()).await.unwrap();
    history.publish("room", "first").await.unwrap();
}

// Catches: a node with a wrong option that takes itself for the whole cluster, because its seeds have answered.
#[tokio::test(start_paused = true)]
async fn a_node_that_every_seed_refuses_grants_no_lock() {
    let network = Network::new();
    let _a = start(&network, "a").await;
    let b = Muster::builder("rooms").vnodes(7).transport(network.node("b")).start().await.unwrap();
    let cache = open(&b, &config()).await;
    sleep(WATCHDOG).await;
    assert!(cache.put_if_absent(user(0, "lock")).await.unwrap_err().is_retryable());
}
