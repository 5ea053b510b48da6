//! The majority of a network split wins with `require_majority(false)`, and `true` keeps the minority from writing.
//!
//! Each test cuts off every node in turn, because the nodes' epochs start from their incarnations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use muster_router::cache::{Applied, Cache, CacheConfig, CacheError, LossPolicy, Record, Table, Term};
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, Reason, record};
use tokio::time::{Instant, sleep};

use crate::cluster::*;
use crate::support::*;

const NAMES: [&str; 3] = ["a", "b", "c"];
const KEYS: usize = 48;

/// Three nodes with a fault between one of them and the others.
struct Split {
    network: Network,
    nodes: Vec<Muster>,
    all: Vec<Cache>,
    minority: Cache,
    majority: Cache,
}

impl Split {
    /// Starts the nodes a second apart, and fills the cache.
    async fn prepare(config: CacheConfig, cut_off: usize) -> Self {
        let (network, mut nodes) = (Network::new(), Vec::new());
        for name in NAMES {
            nodes.push(start(&network, name).await);
            sleep(Duration::from_secs(1)).await;
        }
        settle(&nodes).await;
        let all = open_all(&nodes, &config).await;
        add_latency(&network);
        fill(&all[0], KEYS, "old").await;
        Self { minority: all[cut_off].clone(), majority: all[(cut_off + 1) % 3].clone(), network, nodes, all }
    }

    async fn cut(&self) {
        let alone = name(&self.minority);
        let others: Vec<&str> = NAMES.into_iter().filter(|name| *name != alone).collect();
        split(&self.network, &self.nodes, &[&alone], &others).await;
        sleep(Duration::from_secs(1)).await;
    }

    /// Heals the network while one task for each key repeats `step` on the majority.
    async fn heal_beside<F: Future<Output = ()> + Send>(
        &self,
        step: impl Fn(Cache, usize) -> F + Send + Clone + 'static,
    ) {
        let (healed, mut tasks) = (Arc::new(AtomicBool::new(false)), tokio::task::JoinSet::new());
        for key in 0..KEYS {
            let (cache, healed, step) = (self.majority.clone(), healed.clone(), step.clone());
            tasks.spawn(async move {
                while !healed.load(Ordering::Relaxed) {
                    step(cache.clone(), key).await;
                    sleep(Duration::from_millis(8)).await;
                }
            });
        }
        heal(&self.network, &self.nodes, &self.all).await;
        sleep(Duration::from_millis(100)).await;
        healed.store(true, Ordering::Relaxed);
        tasks.join_all().await;
    }

    /// Returns the keys that the cut-off node can write, because it has a replica.
    fn held_by_minority(&self, keys: impl Iterator<Item = usize>) -> Vec<usize> {
        let cache = &self.minority;
        keys.filter(|i| cache.status(cache.partition_of(format!("user:{i}"))).unwrap().serving).collect()
    }
}

// Catches: a minority that serves first after the heal, because its epochs are the later ones
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_majority_reads_nothing_stale_and_loses_no_increment_through_a_heal() {
    for (cut_off, expected_nodes) in [(0, None), (1, None), (2, None), (2, Some(3))] {
        let split = Split::prepare(lenient().expected_nodes(expected_nodes), cut_off).await;
        split.cut().await;
        fill(&split.majority, KEYS, "new").await;
        let counts = Arc::new([const { AtomicUsize::new(0) }; KEYS]);
        let step = move |cache: Cache, key: usize| {
            let counts = counts.clone();
            async move {
                assert_eq!(cache.get_key(format!("user:{key}")).await.unwrap(), [user(key, "new")]);
                let expected = counts[key].fetch_add(1, Ordering::Relaxed) as i64 + 1;
                assert_eq!(cache.increment(key as i64, 1).await, Ok(expected), "{cut_off} was cut off");
            }
        };
        for key in 0..KEYS {
            step(split.majority.clone(), key).await;
        }
        split.heal_beside(step).await;
    }
}

// Catches: a hold that begins with the returning peer's `Hello`, after the node has reported its majority
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_has_regained_the_majority_reads_nothing_stale() {
    for (cut_off, alone) in NAMES.into_iter().enumerate() {
        let split = Split::prepare(lenient(), cut_off).await;
        split.cut().await;
        fill(&split.majority, KEYS, "new").await;
        let keys = split.held_by_minority(0..KEYS);
        for other in NAMES.into_iter().filter(|name| *name != alone) {
            split.network.delay(other, alone, Duration::from_millis(20)..Duration::from_millis(120));
            split.network.delay(alone, other, Duration::from_millis(20)..Duration::from_millis(120));
        }
        split.network.heal_all();
        while !split.nodes[cut_off].health().majority.ok {
            sleep(Duration::from_millis(1)).await;
        }
        let reads = keys.iter().map(|key| split.minority.get_key(format!("user:{key}")));
        for (key, found) in keys.iter().zip(futures_util::future::join_all(reads).await) {
            assert_eq!(found.unwrap(), [user(*key, "new")], "{alone} was cut off");
        }
    }
}

// Catches: a hold that has ended when the successor of a crashed primary takes over
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_during_the_merge_loses_no_increment_of_the_returning_node() {
    for (crashes, survivor, pause) in [("b", 2, 0), ("c", 1, 20), ("b", 2, 50)] {
        let split = Split::prepare(lenient().partitions(16), 0).await;
        split.cut().await;
        let keys: Vec<String> =
            split.held_by_minority(1000..1040).iter().map(|key| format!("user:{key}")).collect();
        for key in &keys {
            assert_eq!(split.minority.increment(key.as_str(), 5).await, Ok(5));
        }
        for (from, to) in [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a")] {
            split.network.delay(from, to, Duration::from_millis(19)..Duration::from_millis(20));
        }
        split.network.heal_all();
        while !split.nodes[1..].iter().all(|node| node.summary().capabilities.contains_key(&node_id("a"))) {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(pause)).await;
        // Silence takes longer to detect than the hold lasts.
        split.network.freeze(crashes);
        let count = async |key: &String| loop {
            if let Ok(sum) = split.all[survivor].increment(key.as_str(), 0).await {
                break assert_eq!(sum, 5, "{crashes} crashed after {pause} ms");
            }
        };
        futures_util::future::join_all(keys.iter().map(count)).await;
    }
}

// Catches: an owner that is replaced just after it was cut off, takes over unopposed, and wins the merge
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_majority_wins_a_split_that_begins_while_partitions_move() {
    for (returning, alone, pause) in [(1, "a", 20), (0, "b", 40), (1, "c", 40), (2, "a", 60)] {
        let first = Split::prepare(lenient().partitions(8), returning).await;
        first.cut().await;
        for (from, to) in [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a"), ("b", "c"), ("c", "b")] {
            first.network.delay(from, to, Duration::from_millis(19)..Duration::from_millis(20));
        }
        first.network.heal_all();
        while !first.nodes[returning].health().majority.ok {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(pause)).await;
        let minority = first.all.iter().find(|cache| name(cache) == alone).unwrap().clone();
        let split = Split { minority, majority: first.minority.clone(), ..first };
        split.cut().await;
        for key in split.held_by_minority(0..KEYS) {
            split.minority.put(user(key, "alone")).await.unwrap();
        }
        fill(&split.majority, KEYS, "new").await;
        heal(&split.network, &split.nodes, &split.all).await;
        assert_eq!(count_readable(&split.majority, KEYS, "new").await, KEYS, "{alone} after {pause} ms");
    }
}

// Catches: a minority that takes new nodes for replacements of the absent ones, and outranks the majority
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn new_nodes_do_not_make_a_minority_win() {
    for (cut_off, alone) in NAMES.into_iter().enumerate() {
        let config = lenient().partitions(8).replicas(3).loss_policy(LossPolicy::AnySide);
        let mut split = Split::prepare(config.clone(), cut_off).await;
        split.cut().await;
        for new in ["x", "y"] {
            NAMES.iter().filter(|it| **it != alone).for_each(|other| split.network.cut(new, other));
            let node = start(&split.network, new).await;
            split.all.push(node.cache(config.clone()).await.unwrap());
            split.nodes.push(node);
        }
        sleep(Duration::from_secs(45)).await;
        fill(&split.minority, KEYS, "alone").await;
        fill(&split.majority, KEYS, "new").await;
        heal(&split.network, &split.nodes, &split.all).await;
        assert_eq!(count_readable(&split.majority, KEYS, "new").await, KEYS, "{} was cut off", alone);
    }
}

// Catches: a node that restarts on the minority's side and gives it the majority, with replicas from before the split
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_restart_across_the_split_does_not_make_a_minority_win() {
    for (cut_off, seconds, is_strict) in [(0, 5, true), (1, 40, true), (2, 5, false), (0, 40, false)] {
        let config = config().partitions(8).require_majority(is_strict);
        let mut split = Split::prepare(config.clone(), cut_off).await;
        split.cut().await;
        sleep(Duration::from_secs(seconds)).await;
        fill(&split.majority, KEYS, "new").await;
        let (stays, moves) = ((cut_off + 1) % 3, (cut_off + 2) % 3);
        split.network.crash(NAMES[moves]);
        split.network.cut(NAMES[moves], NAMES[stays]);
        split.network.heal(NAMES[moves], NAMES[cut_off]);
        split.nodes[moves] = start(&split.network, NAMES[moves]).await;
        split.all[moves] = split.nodes[moves].cache(config).await.unwrap();
        sleep(Duration::from_secs(45)).await;
        assert!(!split.nodes[cut_off].health().majority.ok && !split.nodes[moves].health().majority.ok);
        let puts = (0..KEYS).map(|key| split.minority.put(user(key, "alone")));
        let accepted = futures_util::future::join_all(puts).await.iter().flatten().count();
        assert_eq!(accepted == 0, is_strict);
        heal(&split.network, &split.nodes, &split.all).await;
        assert_eq!(
            count_readable(&split.majority, KEYS, "new").await,
            KEYS,
            "{} was cut off",
            NAMES[cut_off]
        );
    }
}

// Catches: increments that vanish unreported, because both sides have counted to the same value
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn equal_counters_of_both_sides_are_reported_as_conflicts() {
    for cut_off in 0..3 {
        let (split, reported) = (Split::prepare(lenient(), cut_off).await, Arc::new(AtomicUsize::new(0)));
        for (cache, reported) in split.all.iter().zip(std::iter::repeat(reported.clone())) {
            cache.on_conflict(move |_, _| _ = reported.fetch_add(1, Ordering::Relaxed));
        }
        for key in 1000..1020 {
            split.majority.increment(format!("user:{key}"), 1).await.unwrap();
        }
        split.cut().await;
        let (counters, users) = (split.held_by_minority(1000..1020), split.held_by_minority(0..KEYS));
        for side in [&split.minority, &split.majority] {
            for key in &counters {
                assert_eq!(side.increment(format!("user:{key}"), 1).await, Ok(2));
            }
            side.put_batch(users.iter().map(|key| user(*key, "same"))).await.unwrap();
        }
        heal(&split.network, &split.nodes, &split.all).await;
        assert!(counters.len() > 3 && reported.load(Ordering::Relaxed) == counters.len(), "{reported:?}");
    }
}

// Catches: a `touch` that brings a deleted session back, before or during the heal
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_majoritys_deletes_win_and_the_minoritys_touches_are_reported() {
    for cut_off in 0..3 {
        let split = Split::prepare(lenient(), cut_off).await;
        let (reported, ttl) = (Arc::new(AtomicUsize::new(0)), Duration::from_secs(600));
        for cache in &split.all {
            let reported = reported.clone();
            cache.on_conflict(move |_, loser| {
                _ = reported.fetch_add(loser.record.iter().count(), Ordering::Relaxed)
            });
        }
        split.cut().await;
        let touched = split.held_by_minority(0..KEYS / 2);
        for key in &touched {
            assert!(split.minority.touch(format!("user:{key}"), ttl).await.unwrap());
        }
        for key in 0..KEYS {
            split.majority.delete_key(format!("user:{key}")).await.unwrap();
        }
        let touch = move |cache: Cache, key| async move {
            assert_eq!(cache.touch(format!("user:{key}"), ttl).await, Ok(false), "{cut_off} was cut off");
        };
        split.heal_beside(touch).await;
        assert_eq!(count_readable(&split.minority, KEYS, "old").await, 0);
        assert!(touched.len() > 3 && reported.load(Ordering::Relaxed) == touched.len(), "{reported:?}");
    }
}

// Catches: a replica that is discarded because evictions have purged tombstones on the other side
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_full_cache_keeps_both_sides_deletes_and_new_keys() {
    let filler =
        |side: usize, i: usize| -> Record { record![format!("filler:{side}:{i}"), "x".repeat(4000)] };
    for cut_off in if cfg!(debug_assertions) { 2..3 } else { 0..3 } {
        let config = lenient().partitions(8).max_record_len(4096).max_memory(Some(1 << 20));
        let split = Split::prepare(config, cut_off).await;
        split.cut().await;
        let (ours, theirs): (Vec<_>, Vec<_>) =
            split.held_by_minority(0..KEYS).into_iter().partition(|i| i % 2 == 0);
        for key in &ours {
            split.minority.put(user(*key, "touched")).await.unwrap();
            split.majority.delete_key(format!("user:{key}")).await.unwrap();
        }
        for key in &theirs {
            split.minority.delete_key(format!("user:{key}")).await.unwrap();
        }
        let minority = with_timeout(&split.minority, Duration::from_millis(1));
        for i in 0..450 {
            split.majority.put(filler(0, i)).await.unwrap();
            let _fails_without_a_replica = minority.put(filler(1, i)).await;
            // Reads keep the records that must stay deleted from being evicted.
            let key = format!("user:{}", i % KEYS);
            let _ = (split.majority.get_key(key.as_str()).await, minority.get_key(key.as_str()).await);
        }
        assert!(split.all.iter().all(|cache| cache.stats().evictions > 0));
        let readable = count_readable(&split.majority, KEYS, "old").await;
        assert!(theirs.len() > 3 && readable >= theirs.len(), "{readable} readable, {theirs:?}");
        let new: Vec<usize> = split.held_by_minority(1000..1040).into_iter().chain(2000..2020).collect();
        for key in &new {
            let side = if *key < 2000 { &split.minority } else { &split.majority };
            side.put(user(*key, "new")).await.unwrap();
        }
        // Leaves space for the merge, which would evict otherwise.
        for i in 0..450 {
            split.majority.delete_key(format!("filler:0:{i}")).await.unwrap();
            let _fails_without_a_replica = minority.delete_key(format!("filler:1:{i}")).await;
        }
        heal(&split.network, &split.nodes, &split.all).await;
        for (key, expected) in
            ours.iter().chain(&theirs).map(|key| (key, 0)).chain(new.iter().map(|key| (key, 1)))
        {
            let found = split.majority.get_key(format!("user:{key}")).await.unwrap();
            assert_eq!(found.len(), expected, "user:{key} after {cut_off} was cut off");
        }
    }
}

// Catches: a node that starts alone and deposes the cluster's primaries, because it is the youngest
#[tokio::test(start_paused = true)]
async fn a_node_that_has_started_alone_is_the_minority() {
    let (network, mut nodes, mut all) = three_nodes(&lenient()).await;
    fill(&all[0], KEYS, "cluster").await;
    sleep(Duration::from_secs(1)).await;
    NAMES.into_iter().for_each(|name| network.cut("0", name));
    nodes.push(start_alone(&network, "0").await);
    all.push(open(&nodes[3], &lenient()).await);
    ready(&all[3..]).await;
    fill(&all[3], 2 * KEYS, "alone").await;
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&all[3], KEYS, "cluster").await, KEYS);
    assert_eq!(count_readable(&all[0], 2 * KEYS, "alone").await, KEYS);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn require_majority_refuses_the_minoritys_calls_until_the_heal() {
    for cut_off in 0..3 {
        let split = Split::prepare(config().require_majority(true), cut_off).await;
        split.cut().await;
        sleep(Duration::from_secs(12)).await;
        fill(&split.majority, KEYS, "new").await;
        for key in 0..KEYS {
            let error = split.minority.put(user(key, "alone")).await.unwrap_err();
            assert_eq!((error.applied(), error), (Applied::No, CacheError::NoQuorum { got: 1, need: 2 }));
            assert_eq!(
                split.minority.get_key(format!("user:{key}")).await.err(),
                Some(CacheError::NoQuorum { got: 1, need: 2 })
            );
        }
        heal(&split.network, &split.nodes, &split.all).await;
        assert_eq!(count_readable(&split.minority, KEYS, "new").await, KEYS);
        fill(&split.minority, KEYS, "healed").await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn require_majority_follows_a_rolling_restart_a_scale_out_and_drains() {
    let (network, mut nodes, mut all) = three_nodes(&lenient()).await;
    let strict = config().require_majority(true);
    fill(&all[0], KEYS, "v").await;
    for (leaves, joins) in
        [("a", "a"), ("b", "b"), ("c", "c"), ("", "d"), ("", "e"), ("a", ""), ("b", ""), ("c", ""), ("d", "")]
    {
        if let Some(node) = nodes.iter().find(|node| node.node().as_str() == leaves) {
            node.graceful_shutdown(WATCHDOG).await.unwrap();
            remove_node(leaves, &mut nodes, &mut all);
        }
        if !joins.is_empty() {
            nodes.push(start(&network, joins).await);
            all.push(open(&nodes[nodes.len() - 1], &strict).await);
        }
        settled(&nodes, &all).await;
        for cache in &all {
            assert_eq!(count_readable(cache, KEYS, "v").await, KEYS);
            fill(cache, KEYS, "v").await;
        }
    }
    assert!(nodes.len() == 1 && nodes[0].health().majority.ok);
}

#[tokio::test(start_paused = true)]
async fn the_survivors_of_crashes_write_again_once_the_operator_accepts_the_loss() {
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c", "d", "e"]).await);
    let mut all = open_all(&nodes, &config().require_majority(true)).await;
    for name in NAMES {
        network.crash(name);
        remove_node(name, &mut nodes, &mut all);
    }
    sleep(Duration::from_secs(60)).await;
    assert_eq!(all[0].put(user(0, "v")).await, Err(CacheError::NoQuorum { got: 2, need: 3 }));
    nodes[1].accept_loss();
    ready(&all).await;
    fill(&all[0], KEYS, "v").await;
    assert!(nodes.iter().all(|node| node.health().majority.ok));
}

// Catches: a rollout that drains the cluster below what `expected_nodes` needs
#[tokio::test(start_paused = true)]
async fn it_is_not_safe_to_restart_the_last_node_that_expected_nodes_needs() {
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c", "d", "e"]).await);
    let mut all = open_all(&nodes, &lenient().expected_nodes(Some(5))).await;
    for name in ["a", "b"] {
        eventually("a restart is safe", || nodes[0].health().safe_to_restart.ok).await;
        nodes[0].graceful_shutdown(WATCHDOG).await.unwrap();
        remove_node(name, &mut nodes, &mut all);
    }
    settled(&nodes, &all).await;
    let reason = Reason::CacheExpectedNodes { cache: "users".into(), nodes: 3, expected_nodes: 5 };
    assert_eq!(nodes[0].health().safe_to_restart.reasons, [reason]);
}

// Catches: a returning node that counts by the stable view from before it was given up; a node that counts by the view
// without a node that has just joined
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn require_majority_loses_nothing_when_one_split_follows_another() {
    for pause in [0, 40, 100] {
        let split = Split::prepare(config().partitions(8).require_majority(true), 0).await;
        split.cut().await;
        sleep(Duration::from_secs(12)).await;
        for (from, to) in [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a"), ("b", "c"), ("c", "b")] {
            split.network.delay(from, to, Duration::from_millis(19)..Duration::from_millis(20));
        }
        split.network.heal_all();
        sleep(Duration::from_millis(pause)).await;
        split.network.cut("b", "a");
        split.network.cut("b", "c");
        sleep(Duration::from_secs(20)).await;
        let mut writers = Vec::new();
        for cache in &split.all {
            writers.extend(cache.put(user(0, "new")).await.ok().map(|()| name(cache)));
        }
        assert!(writers == ["b"] || !writers.contains(&"b".to_owned()), "after {pause} ms: {writers:?}");
    }
}

// Catches: a check that passes on a node whose cache refuses every call, or whose writes will lose
#[tokio::test(start_paused = true)]
async fn the_majority_check_fails_while_a_cache_lacks_its_own_majority() {
    for strict in [true, false] {
        let network = Network::new();
        let nodes = cluster(&network, NAMES).await;
        let all = open_all(&nodes[..2], &config().partitions(4).require_majority(strict)).await;
        split(&network, &nodes, &["a"], &["b", "c"]).await;
        let refused = strict.then_some(CacheError::NoQuorum { got: 1, need: 2 });
        assert_eq!(all[1].put(user(0, "v")).await.err(), refused);
        let reason = Reason::CacheMinority { cache: "users".into(), present: 1, needed: 2 };
        assert_eq!(nodes[1].health().majority.reasons, [reason]);
        assert!(nodes[2].health().majority.ok);
        heal(&network, &nodes, &all).await;
        assert!(nodes.iter().all(|node| node.health().majority.ok));
    }
}

// Catches: a drain after a crash that leaves the last node without a majority
#[tokio::test(start_paused = true)]
async fn a_drain_waits_while_the_others_need_the_node_for_their_majority() {
    let (network, nodes, all) = three_nodes(&config().require_majority(true)).await;
    network.crash("a");
    settled(&nodes[1..], &all[1..]).await;
    assert_eq!(
        nodes[2].health().safe_to_restart.reasons,
        [Reason::CacheNoSpareVoter { cache: "users".into() }]
    );
    nodes[2].graceful_shutdown(WATCHDOG).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    fill(&all[1], KEYS, "v").await;
}

// Catches: a node that has missed the goodbyes, and keeps the healed cluster outside the majority
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_rollout_during_a_split_leaves_a_majority_after_the_heal() {
    for successors in [&["d", "e"][..], &["d", "e", "f", "g"]] {
        let config = lenient().partitions(8);
        let split = Split::prepare(config.clone(), 2).await;
        split.cut().await;
        let Split { network, mut nodes, mut all, .. } = split;
        for (old, new) in ["a", "b", "d", "e"].into_iter().zip(successors) {
            network.cut("c", new);
            nodes.push(start(&network, new).await);
            all.push(open(nodes.last().unwrap(), &config).await);
            sleep(Duration::from_secs(2)).await;
            let leaving = nodes.iter().find(|node| node.node().as_str() == old).unwrap();
            leaving.graceful_shutdown(WATCHDOG).await.unwrap();
            remove_node(old, &mut nodes, &mut all);
        }
        heal(&network, &nodes, &all).await;
        sleep(Duration::from_secs(1)).await;
        for node in &nodes {
            assert!(node.health().majority.ok, "{}: {}", node.node(), node.health().majority);
        }
        assert_eq!(count_readable(&all[0], KEYS, "old").await, KEYS);
    }
}

// Catches: new nodes that do not hear of a split that began long ago, and so forget which keys have been deleted
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_rollout_in_the_second_hour_of_a_split_keeps_the_minoritys_new_keys() {
    let config = lenient().partitions(8);
    let split = Split::prepare(config.clone(), 2).await;
    split.cut().await;
    let written = split.held_by_minority(KEYS..2 * KEYS);
    assert!(!written.is_empty());
    split.minority.put_batch(written.iter().map(|key| user(*key, "new"))).await.unwrap();
    for key in 0..KEYS {
        split.majority.delete_key(format!("user:{key}")).await.unwrap();
    }
    let Split { network, mut nodes, mut all, .. } = split;
    for (pause, old, new) in [(60, "a", "d"), (0, "b", "e"), (3700, "d", "f"), (0, "e", "g")] {
        sleep(Duration::from_secs(pause)).await;
        network.cut("c", new);
        nodes.push(start(&network, new).await);
        all.push(open(nodes.last().unwrap(), &config).await);
        sleep(Duration::from_secs(2)).await;
        let leaving = nodes.iter().find(|node| node.node().as_str() == old).unwrap();
        leaving.graceful_shutdown(WATCHDOG).await.unwrap();
        remove_node(old, &mut nodes, &mut all);
    }
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&all[1], 2 * KEYS, "new").await, written.len());
    assert_eq!(count_readable(&all[1], KEYS, "old").await, 0);
}

// Catches: a majority that has purged more deletes than it can list, and takes every new key for a deleted one
#[tokio::test(start_paused = true)]
async fn many_deletes_and_a_rollout_keep_the_minoritys_new_keys() {
    delete_many_during_a_split(lenient().partitions(1).tombstone_ttl(Duration::from_secs(2))).await;
}

// Catches: the same with a memory limit, which only the tombstones reach
#[tokio::test(start_paused = true)]
async fn many_deletes_keep_the_minoritys_new_keys_within_max_memory() {
    delete_many_during_a_split(lenient().partitions(1).max_record_len(4096).max_memory(Some(64 << 10))).await;
}

async fn delete_many_during_a_split(config: CacheConfig) {
    let split = Split::prepare(config.clone(), 0).await;
    split.cut().await;
    split.minority.put_batch((0..3 * KEYS).map(|key| user(key, "new"))).await.unwrap();
    // The majority deletes the old keys, half of the new ones, and many of its own.
    for key in (0..KEYS).chain(2 * KEYS..3000) {
        split.majority.delete_key(format!("user:{key}")).await.unwrap();
    }
    let Split { network, mut nodes, mut all, .. } = split;
    for (old, new) in [("b", "d"), ("c", "e")] {
        sleep(Duration::from_secs(60)).await;
        network.cut("a", new);
        nodes.push(start(&network, new).await);
        all.push(open(nodes.last().unwrap(), &config).await);
        sleep(Duration::from_secs(2)).await;
        let leaving = nodes.iter().find(|node| node.node().as_str() == old).unwrap();
        leaving.graceful_shutdown(WATCHDOG).await.unwrap();
        remove_node(old, &mut nodes, &mut all);
    }
    heal(&network, &nodes, &all).await;
    for key in 0..3 * KEYS {
        let found = all[1].get_key(format!("user:{key}")).await.unwrap();
        let expected = (KEYS..2 * KEYS).contains(&key).then(|| user(key, "new"));
        assert_eq!(found, expected.as_slice());
    }
}

// Catches: a majority that forgets its purged deletes before the merge, once the nodes that it missed have ended
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_rollout_of_the_minority_keeps_its_records() {
    for successors in [&[][..], &["d", "e"], &["f", "g"]] {
        for pause in [0, 1, 4] {
            let kept = records_after_a_rollout_of_the_minority(successors, Duration::from_secs(pause)).await;
            assert_eq!(kept, 4 * KEYS, "{successors:?}, {pause} s");
        }
    }
}

/// Replaces two cut-off nodes of five while the majority purges unrelated deletes, and heals one link in each `pause`.
async fn records_after_a_rollout_of_the_minority(successors: &[&str], pause: Duration) -> usize {
    let config = lenient().tombstone_ttl(Duration::from_secs(2));
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(2)));
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c", "d", "e"]).await);
    let mut all = open_all(&nodes, &config).await;
    sleep(Duration::from_secs(5)).await;
    split(&network, &nodes, &NAMES, &["d", "e"]).await;
    sleep(Duration::from_secs(40)).await;
    for key in 0..4 * KEYS {
        if all[3].put(user(key, "new")).await.is_err() {
            all[0].put(user(key, "new")).await.unwrap();
        }
    }
    all[0].delete_keys(0..200_i64).await.unwrap();
    for (index, successor) in (3..).zip(successors) {
        for other in NAMES {
            network.cut(other, successor);
        }
        nodes[index].graceful_shutdown(WATCHDOG).await.unwrap();
        nodes[index] = start(&network, successor).await;
        all[index] = open(&nodes[index], &config).await;
        sleep(Duration::from_secs(20)).await;
    }
    sleep(Duration::from_secs(20)).await;
    for cut_off in &all[3..] {
        for other in NAMES {
            network.heal(other, &name(cut_off));
            sleep(pause).await;
        }
    }
    settled(&nodes, &all).await;
    sleep(Duration::from_secs(10)).await;
    count_readable(&all[0], 4 * KEYS, "new").await
}

// Catches: a cut-off node that takes itself for the last one, and discards what it has acknowledged
#[tokio::test(start_paused = true)]
async fn a_graceful_shutdown_during_a_short_split_waits_for_the_heal() {
    let split = Split::prepare(lenient().partitions(8), 0).await;
    split.cut().await;
    shut_down_before_the_heal(split).await;
}

// Catches: the same behind a stopped proxy, whose refusals look like crashes
#[tokio::test(start_paused = true)]
async fn a_graceful_shutdown_waits_for_nodes_that_refuse_dials() {
    let split = Split::prepare(lenient().partitions(8), 0).await;
    split.network.refuse_between(&["a"], &["b", "c"]);
    sleep(Duration::from_secs(4)).await;
    shut_down_before_the_heal(split).await;
}

async fn shut_down_before_the_heal(split: Split) {
    let written = split.held_by_minority(0..KEYS);
    for key in &written {
        split.minority.put(user(*key, "alone")).await.unwrap();
    }
    let heal = async {
        sleep(Duration::from_secs(3)).await;
        split.network.heal_all();
    };
    let (report, ()) = tokio::join!(split.nodes[0].graceful_shutdown(WATCHDOG), heal);
    assert!(report.unwrap().discarded_caches.is_empty() && !written.is_empty());
    assert_eq!(count_readable(&split.majority, KEYS, "alone").await, written.len());
}

// Catches: a cut-off node that stops with unmerged puts or deletes, and reports success
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_graceful_shutdown_fails_if_its_data_may_be_needed_across_a_split() {
    for (deletes, has_crashed) in [(false, false), (true, false), (false, true), (true, true)] {
        let split = Split::prepare(lenient().partitions(8), 2).await;
        match has_crashed {
            true => ["a", "b"].into_iter().for_each(|name| split.network.crash(name)),
            false => split.cut().await,
        }
        sleep(Duration::from_secs(40)).await;
        for key in split.held_by_minority(0..KEYS).into_iter().filter(|_| deletes) {
            assert_eq!(split.minority.delete_key(format!("user:{key}")).await, Ok(1));
        }
        match split.nodes[2].graceful_shutdown(Duration::from_secs(60)).await {
            Ok(report) => assert!(has_crashed && report.discarded_caches.is_empty() == deletes, "{report:?}"),
            Err(error) => {
                let absent: Vec<&str> = error.waiting_for.iter().map(|node| node.as_str()).collect();
                assert!(!has_crashed && absent == ["a", "b"] && error.caches == ["users"], "{error}");
            }
        }
    }
}

// Catches: a counter that stays restarted because all its owners were cut off; one that is added twice, or after a delete
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn counters_that_the_majority_has_restarted_are_added_up_at_the_heal() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b", "c", "d", "e"]).await;
    let all = open_all(&nodes, &lenient().partitions(64).tombstone_ttl(Duration::from_secs(1))).await;
    let (cache, conflicts) = (&all[4], Arc::new(AtomicUsize::new(0)));
    for (cache, conflicts) in all.iter().zip(std::iter::repeat(conflicts.clone())) {
        cache.on_conflict(move |_, loser| {
            let is_added = loser.key.as_ref().and_then(Term::as_int) >= Some(100);
            conflicts.fetch_add(is_added.into(), Ordering::Relaxed);
        });
    }
    let add = async |key: i64, field, delta| {
        cache.increment_field(record![key, 0, 2026, 0], field, delta).await.unwrap()
    };
    for key in 0..200 {
        assert_eq!((add(key, 1, 5).await, add(key, 3, 70).await), (5, 70));
    }
    split(&network, &nodes, &["a", "b"], &["c", "d", "e"]).await;
    sleep(Duration::from_secs(13)).await;
    for key in 0..100 {
        cache.delete_key(key).await.unwrap();
    }
    sleep(Duration::from_secs(5)).await;
    let mut restarted = 0;
    for key in 0..200 {
        restarted += usize::from(add(key, 1, 5).await == 5 && key >= 100);
        add(key, 3, -1).await;
        assert_eq!(cache.touch(key, Duration::from_secs(600)).await, Ok(true));
    }
    // The marks outlast a change of primary.
    nodes[2].graceful_shutdown(WATCHDOG).await.unwrap();
    let (mut nodes, mut all, cache) = (Vec::from(nodes), all.clone(), cache.clone());
    remove_node("c", &mut nodes, &mut all);
    heal(&network, &nodes, &all).await;
    for key in 0..200 {
        let expected = if key < 100 { record![key, 5, 2026, -1] } else { record![key, 10, 2026, 69] };
        assert_eq!(cache.get_key(key).await.unwrap(), [expected]);
    }
    assert!(restarted > 3 && conflicts.load(Ordering::Relaxed) == 0, "{restarted}, {conflicts:?}");
}

// Catches: a minority's counter that is not added, because its epoch is later than the majority's empty start
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn restarted_counters_are_added_up_although_the_minority_has_reconfigured() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b", "c", "d", "e"]).await;
    let all = open_all(&nodes, &lenient().partitions(64)).await;
    let add = async |cache: &Cache, key: i64, delta| cache.increment_field(record![key, 0], 1, delta).await;
    for key in 0..200 {
        add(&all[4], key, 1).await.unwrap();
    }
    let is_cut_off = |key: &i64| holders(&all, all[0].partition_of(*key)).iter().all(|it| it.as_str() < "c");
    let keys: Vec<i64> = (0..200).filter(is_cut_off).collect();
    split(&network, &nodes, &["a", "b"], &["c", "d", "e"]).await;
    // These wait for the empty start, and so are written in its first epoch.
    sleep(Duration::from_secs(8)).await;
    let sums = futures_util::future::join_all(keys.iter().map(|key| add(&all[4], *key, 100))).await;
    assert!(sums.iter().all(|sum| *sum == Ok(100)), "{sums:?}");
    for _ in 0..5 {
        network.cut("a", "b");
        sleep(Duration::from_secs(4)).await;
        network.heal("a", "b");
        sleep(Duration::from_secs(4)).await;
    }
    for key in &keys {
        assert_eq!(add(&all[0], *key, 10).await, Ok(11));
    }
    heal(&network, &nodes, &all).await;
    for key in &keys {
        assert_eq!(all[4].get_key(*key).await.unwrap(), [record![*key, 111]]);
    }
    assert!(keys.len() > 3);
}

// Catches: a minority that purges its tombstones by age, so that the merge restores the records; one that keeps them all
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_minoritys_deletes_outlast_a_split_that_is_longer_than_tombstone_ttl() {
    for table in [Table::Set, Table::Bag] {
        let config = lenient().partitions(8).table(table).tombstone_ttl(Duration::from_secs(2));
        let split = Split::prepare(config, 2).await;
        split.cut().await;
        let (minority, deleted) = (&split.minority, split.held_by_minority(0..KEYS));
        for key in &deleted {
            if key % 2 == 0 {
                minority.put(user(*key, "old")).await.unwrap();
                sleep(Duration::from_millis(500)).await;
            }
            match key % 3 {
                0 => minority.delete(&user(*key, "old")).await.unwrap(),
                _ => minority.delete_key(format!("user:{key}")).await.unwrap(),
            };
        }
        let bytes = |cache: &Cache| partitions(cache).map(|status| status.bytes).sum::<u64>();
        let needed = bytes(minority);
        for key in split.held_by_minority(1000..1200) {
            minority.put(user(key, "brief")).await.unwrap();
            minority.delete(&user(key, "brief")).await.unwrap();
        }
        sleep(Duration::from_secs(20)).await;
        assert!(deleted.len() > 3 && bytes(minority) <= needed, "{table:?}");
        heal(&split.network, &split.nodes, &split.all).await;
        assert_eq!(count_readable(&split.majority, KEYS, "old").await, KEYS - deleted.len(), "{table:?}");
        let is_purged = |cache| partitions(cache).all(|status| status.records > 0 || status.bytes == 0);
        eventually("the tombstones are purged", || split.all.iter().all(is_purged)).await;
    }
}

// Catches: a restarted node that takes itself for the whole cluster although no seed has answered
#[tokio::test(start_paused = true)]
async fn require_majority_refuses_writes_on_a_node_that_restarts_while_it_is_cut_off() {
    let strict = config().partitions(8).require_majority(true);
    let Split { network, mut nodes, mut all, .. } = Split::prepare(strict.clone(), 0).await;
    split(&network, &nodes, &["a"], &["b", "c"]).await;
    nodes[0].shutdown().await;
    nodes[0] = start_alone(&network, "a").await;
    all[0] = open(&nodes[0], &strict).await;
    nodes[0].until_ready(WATCHDOG).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(all[0].put(user(0, "alone")).await, Err(CacheError::NoQuorum { got: 1, need: 2 }));
    assert!(nodes[0].health().started.ok && !nodes[0].health().majority.ok);
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&all[0], KEYS, "old").await, KEYS);
    assert!(nodes[0].health().majority.ok);

    // A node without seeds is a cluster of one.
    let only = start(&Network::new(), "a").await;
    open(&only, &strict).await.put(user(0, "only")).await.unwrap();
}

// Catches: a cache that counts only the nodes that it has met, although the other side can open it too
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_cache_that_each_side_opens_by_itself_belongs_to_the_majority() {
    for (strict, opens_before_the_cut) in [(true, false), (true, true), (false, false)] {
        let (network, config) = (Network::new(), config().partitions(4).require_majority(strict));
        let nodes = cluster(&network, ["a", "b", "c", "d", "e"]).await;
        let early = if opens_before_the_cut { open_all(&nodes[..2], &config).await } else { Vec::new() };
        split(&network, &nodes, &["a", "b"], &["c", "d", "e"]).await;
        let mut all = open_all(&nodes[2..], &config).await;
        fill(&all[0], KEYS, "majority").await;
        all.extend(early);
        for node in nodes[..2].iter().filter(|_| !opens_before_the_cut) {
            all.push(open(node, &config).await);
        }
        sleep(Duration::from_secs(2)).await;
        for key in 0..KEYS {
            let refused = strict.then_some(CacheError::NoQuorum { got: 2, need: 3 });
            assert_eq!(all[3].put(user(key, "minority")).await.err(), refused);
        }
        heal(&network, &nodes, &all).await;
        assert_eq!(count_readable(&all[3], KEYS, "majority").await, KEYS, "{strict}");
    }
}

// Catches: two owners that both continue a partition, each in a majority; giving up a node that others still reach
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn one_broken_link_loses_no_acknowledged_increment() {
    for (replicas, ends) in [(2, ["a", "b"]), (2, ["b", "c"]), (1, ["a", "c"])] {
        let split = Split::prepare(lenient().partitions(8).replicas(replicas), 0).await;
        let count = |cache: Cache, key: i64| async move {
            let (cache, mut acknowledged) = (with_timeout(&cache, Duration::from_millis(500)), Vec::new());
            let end = Instant::now() + Duration::from_secs(20);
            while Instant::now() < end {
                let sum = cache.increment(key, 1).await;
                acknowledged.extend(sum.ok().map(|sum| (key, sum)));
                sleep(Duration::from_millis(100)).await;
            }
            acknowledged
        };
        let callers = split.all.iter().flat_map(|cache| (0..12).map(|key| count(cache.clone(), key)));
        let callers: tokio::task::JoinSet<_> = callers.collect();
        split.network.cut(ends[0], ends[1]);
        let acknowledged = callers.join_all().await.concat();
        let distinct: BTreeSet<&(i64, i64)> = acknowledged.iter().collect();
        assert!(distinct.len() > 2000 && distinct.len() == acknowledged.len(), "{replicas} {ends:?}");
        heal(&split.network, &split.nodes, &split.all).await;
        for (key, sum) in BTreeMap::from_iter(distinct.into_iter().copied()) {
            assert!(split.majority.increment(key, 1).await.unwrap() > sum, "{replicas} {ends:?}");
        }
    }
}

// Catches: a primary that keeps serving because its successor cannot tell it of the takeover
#[tokio::test(start_paused = true)]
async fn a_primary_behind_a_link_that_fails_in_one_direction_serves_nothing_stale() {
    for (from, to) in [("a", "c"), ("c", "a")] {
        let split = Split::prepare(lenient().partitions(8), 0).await;
        split.network.cut_one_way(from, to);
        sleep(Duration::from_secs(10)).await;
        fill(&split.majority, KEYS, "new").await;
        for cache in split.all.iter().map(|cache| with_timeout(cache, Duration::from_millis(100))) {
            for key in 0..KEYS {
                let read = cache.get_key(format!("user:{key}")).await;
                assert!(read.iter().all(|found| *found == [user(key, "new")]), "{}: {read:?}", name(&cache));
            }
        }
    }
}

// Catches: a loss policy that waits for an agreed view although no node reaches the missing owner
#[tokio::test(start_paused = true)]
async fn a_crashed_owner_is_given_up_while_a_link_between_survivors_is_broken() {
    let (network, config) = (Network::new(), lenient().partitions(16).replicas(1));
    let nodes = cluster(&network, ["a", "b", "c", "d", "e"]).await;
    let all = open_all(&nodes, &config).await;
    fill(&all[0], KEYS, "old").await;
    let is_on_e = |key: &usize| all[4].status(all[4].partition_of(format!("user:{key}"))).unwrap().serving;
    let lost = (0..KEYS).filter(is_on_e).count();
    network.cut("a", "b");
    network.crash("e");
    nodes[4].shutdown().await;
    sleep(Duration::from_secs(20)).await;
    assert!(lost > 0);
    assert_eq!(count_readable(&all[2], KEYS, "old").await, KEYS - lost);
    fill(&all[2], KEYS, "new").await;
}
