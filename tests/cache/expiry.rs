//! Times to live and eviction through the public API. The nodes start at different times, so their clocks
//! differ.

use std::time::Duration;

use muster_router::cache::{
    Cache, CacheConfig, CacheError, CallOptions, KeyValue, Partition, ReadMode, Record, Table, TimeToLive,
    WriteMode,
};
use muster_router::transport::memory::Network;
use muster_router::{Muster, pattern, record};
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::*;
use crate::support::{settle, start};

const SECOND: Duration = Duration::from_secs(1);
const READ_MODES: [ReadMode; 3] = [ReadMode::Local, ReadMode::Primary, ReadMode::Quorum];

fn small() -> CacheConfig {
    config().partitions(4)
}

async fn staggered(names: &[&str], config: &CacheConfig) -> (Network, Vec<Muster>, Vec<Cache>) {
    let (network, mut nodes) = (Network::new(), Vec::new());
    for name in names {
        nodes.push(start(&network, name).await);
        sleep(7 * SECOND).await;
    }
    settle(&nodes).await;
    let all = open_all(&nodes, config).await;
    (network, nodes, all)
}

/// Asserts that every node reads `count` of the first eight users, in every read mode.
async fn assert_readable(all: &[Cache], count: usize) {
    for (cache, mode) in all.iter().flat_map(|cache| READ_MODES.map(|mode| (cache, mode))) {
        let cache = cache.with(CallOptions::new().read_mode(mode));
        assert_eq!(count_readable(&cache, 8, "v").await, count, "{mode} on {}", cache.peer());
        assert_eq!(cache.get_by_match_object(Partition::All, pattern![_, "v"]).await.unwrap().len(), count);
    }
}

async fn remaining_secs(cache: &Cache, key: &str) -> Option<u64> {
    Some(cache.ttl(key).await.unwrap()?.remaining()?.as_secs_f64().round() as u64)
}

// Catches: a deadline that is read on another node's clock; a read path that waits for the expiry timer.
#[tokio::test(start_paused = true)]
async fn records_expire_on_time_in_every_mode() {
    let strong = cfg!(feature = "consensus").then_some(WriteMode::Strong);
    for mode in [WriteMode::Async, WriteMode::Sync].into_iter().chain(strong) {
        let config = small().write_mode(mode).expected_nodes(Some(3));
        let (_network, _nodes, all) = staggered(&["a", "b", "c"], &config).await;
        fill(&all[1].with(CallOptions::new().ttl(SECOND)), 8, "v").await;
        let ttl = Duration::from_millis(2_030);
        fill(&all[1].with(CallOptions::new().ttl(ttl)), 8, "v").await;
        let written = Instant::now();
        sleep(Duration::from_millis(1_500)).await;
        assert_readable(&all, 8).await;
        sleep_until(written + ttl).await;
        assert_eq!(all.iter().map(local_len).sum::<usize>(), 0, "{mode}");
        assert_readable(&all, 0).await;
        assert_eq!(all.iter().map(|cache| cache.stats().expirations).sum::<u64>(), 16, "{mode}");
    }
}

// Catches: a put that keeps the deadline of the record that it replaces, or of one that was read.
#[tokio::test(start_paused = true)]
async fn a_write_overrides_the_caches_ttl_and_touch_changes_it() {
    let (_network, _nodes, all) = staggered(&["a", "b", "c"], &small().ttl(Some(10 * SECOND))).await;
    let (cache, forever) = (&all[0], all[0].with(CallOptions::new().ttl(None)));
    cache.put(record!["default", 1]).await.unwrap();
    cache.put_with_ttl(record!["long", 1], 30 * SECOND).await.unwrap();
    cache.put_batch([record!["touched", 1], record!["persisted", 1], record!["copied", 1]]).await.unwrap();
    sleep(4 * SECOND).await;
    let read = all[1].get_key("copied").await.unwrap().remove(0);
    assert_eq!(serde_json::to_string(&read).unwrap(), serde_json::to_string(&record!["copied", 1]).unwrap());
    forever.put(read).await.unwrap();
    assert!(all[1].touch("touched", 20 * SECOND).await.unwrap());
    assert!(all[2].touch("persisted", None).await.unwrap());
    for cache in &all {
        for (key, secs) in [("default", 6), ("long", 26), ("touched", 20)] {
            assert_eq!(remaining_secs(cache, key).await, Some(secs), "{key} on {}", cache.peer());
        }
    }
    sleep(7 * SECOND).await;
    assert!(!cache.touch("default", SECOND).await.unwrap(), "an expired key stays expired");
    assert_eq!(cache.ttl("default").await.unwrap(), None);
    assert_eq!(remaining_secs(cache, "touched").await, Some(13));
    for key in ["persisted", "copied"] {
        assert_eq!(all[2].ttl(key).await.unwrap(), Some(TimeToLive::Unlimited), "{key}");
    }
}

// Catches: an increment that restarts the window of a rate limiter, or removes it.
#[tokio::test(start_paused = true)]
async fn typed_entries_expire_and_a_counter_keeps_its_deadline() {
    let (_network, _nodes, all) = staggered(&["a", "b"], &small()).await;
    let map: KeyValue<u8, i64> = all[0].keyvalue("hits").unwrap();
    let window = map.with(CallOptions::new().ttl(10 * SECOND));
    map.put_with_ttl(&1, &5, 2 * SECOND).await.unwrap();
    assert!(map.touch(&1, 7 * SECOND).await.unwrap());
    assert_eq!(window.increment(&2, 1).await.unwrap(), 1);
    sleep(6 * SECOND).await;
    assert_eq!((window.increment(&2, 1).await.unwrap(), map.increment(&2, 1).await.unwrap()), (2, 3));
    assert!(map.ttl(&1).await.unwrap().unwrap().remaining().unwrap() <= SECOND);
    sleep(4 * SECOND).await;
    assert_eq!(map.entries().await.unwrap(), []);
    assert_eq!(window.increment(&2, 1).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn each_record_of_a_bag_and_each_tenant_has_its_own_deadline() {
    for table in [Table::Set, Table::Bag, Table::DuplicateBag] {
        let (_network, _nodes, all) =
            staggered(&["a", "b"], &small().partitions(1).table(table).partition_field(1)).await;
        let cache = &all[0];
        cache.put_with_ttl(record!["k", "long"], 9 * SECOND).await.unwrap();
        cache.put_with_ttl(record!["k", "short"], SECOND).await.unwrap();
        cache.put_with_ttl(record!["k", "touched"], SECOND).await.unwrap();
        let touched = cache.touch_by_key_partition("k", "touched", None).await;
        assert_eq!(
            matches!(touched, Err(CacheError::Config(_))),
            table == Table::DuplicateBag,
            "{touched:?}"
        );
        sleep(2 * SECOND).await;
        let left: Vec<Record> = all[1].get_by_match_object(Partition::All, pattern![_, _]).await.unwrap();
        assert_eq!(left[..1], [record!["k", "long"]], "{table}");
        assert_eq!(left.len(), 1 + usize::from(touched.is_ok()), "{table}");
        let life = all[1].ttl_by_key_partition("k", "long").await.unwrap().unwrap().remaining().unwrap();
        assert!((6 * SECOND..=7 * SECOND).contains(&life), "{table}: {life:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_times_and_limits_are_refused() {
    let (_network, _nodes, all) = staggered(&["a"], &small()).await;
    for ttl in [Duration::ZERO, Duration::MAX] {
        let refused = all[0].put_with_ttl(record!["k", 1], ttl).await.unwrap_err();
        assert!(matches!(refused, CacheError::Config(_)) && refused.to_string().contains("ttl"), "{refused}");
        assert!(matches!(all[0].touch("k", ttl).await, Err(CacheError::Config(_))));
        assert!(small().ttl(Some(ttl)).validate().is_err());
    }
    assert_eq!(local_len(&all[0]), 0);
    let too_small = small().max_memory(Some(512 << 10)).validate().unwrap_err().to_string();
    assert!(too_small.contains("max_memory") && too_small.contains("max_record_len"), "{too_small}");
    let limited = |bytes| CacheConfig::new("c").max_memory(Some(bytes)).validate();
    let too_small = limited((3 << 20) - 1).unwrap_err().to_string();
    assert!(too_small.contains("max_memory") && too_small.contains("partitions"), "{too_small}");
    limited(3 << 20).unwrap();
}

// Catches: sending the remaining time, which every delay extends.
#[tokio::test(start_paused = true)]
async fn a_slow_hand_over_does_not_extend_a_life() {
    let (network, mut nodes, mut all) = staggered(&["a"], &small()).await;
    fill(&all[0].with(CallOptions::new().ttl(60 * SECOND)), 8, "v").await;
    let expires = Instant::now() + 60 * SECOND;
    nodes.push(start(&network, "b").await);
    settle(&nodes).await;
    network.delay("a", "b", Duration::from_millis(200)..Duration::from_millis(201));
    all.push(open(&nodes[1], &small()).await);
    nodes[0].drain(30 * SECOND).await.unwrap();
    nodes[0].shutdown().await;
    sleep_until(expires - SECOND).await;
    assert_readable(&all[1..], 8).await;
    sleep_until(expires).await;
    assert_readable(&all[1..], 0).await;
}

// Catches: dropping an expired record without a tombstone, so that the value that it replaced wins the merge.
#[tokio::test(start_paused = true)]
async fn neither_an_expired_value_nor_its_predecessor_returns_in_a_merge() {
    for writer in 0..2 {
        let (network, nodes, all) = staggered(&["a", "b"], &small().require_majority(false)).await;
        fill(&all[0], 8, "v").await;
        split(&network, &nodes, &["a"], &["b"]).await;
        fill(&all[writer].with(CallOptions::new().ttl(SECOND)), 8, "brief").await;
        all[1 - writer].put_with_ttl(record!["other", 1], 600 * SECOND).await.unwrap();
        sleep(2 * SECOND).await;
        heal(&network, &nodes, &all).await;
        assert_replicas_agree(&all).await;
        assert_eq!(local_len(&all[0]), 1, "written on {}", all[writer].peer());
        assert!(remaining_secs(&all[writer], "other").await.is_some_and(|secs| (500..599).contains(&secs)));
    }
}

// Catches: replicas that evict on their own; a backup whose primary has no limit; evicting the keys in use.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_with_a_limit_keeps_the_keys_in_use_and_equal_replicas() {
    const LIMIT: u64 = 128 << 10;
    let strong = cfg!(feature = "consensus").then_some(WriteMode::Strong);
    for mode in [WriteMode::Async, WriteMode::Sync].into_iter().chain(strong) {
        let network = Network::new();
        let nodes = crate::support::cluster(&network, ["a", "b", "c"]).await;
        let config = small().write_mode(mode).expected_nodes(Some(3)).max_record_len(4 << 10);
        let mut all = vec![open(&nodes[0], &config.clone().max_memory(Some(LIMIT))).await];
        all.extend([open(&nodes[1], &config).await, open(&nodes[2], &config).await]);
        ready(&all).await;
        sleep(SECOND).await;
        // A key in a partition that the node with the limit holds.
        let is_held = |key: &String| holders(&all, all[0].partition_of(key.as_str())).contains("a");
        let hot = (0..100).map(|i| format!("hot{i}")).find(is_held).unwrap();
        let value = "x".repeat(3_000);
        let mut misses = 0;
        for first in (0..400).step_by(4) {
            all[1].put_batch((first..first + 4).map(|i| user(i, &value))).await.unwrap();
            sleep(Duration::from_millis(5)).await;
            if all[2].get_key(hot.as_str()).await.unwrap().is_empty() {
                misses += 1;
                all[2].put(record![hot.as_str(), 1]).await.unwrap();
            }
        }
        // The first read misses. A primary without a limit counts uses only from its first eviction.
        assert!(misses <= 2, "{mode}: a key in use was missing {misses} times");
        sleep(2 * SECOND).await;
        let used = all[0].stats().memory_bytes;
        assert!((LIMIT * 3 / 4..=LIMIT).contains(&used), "{mode}: {used}");
        let stored = all[0].get_by_match(Partition::All, pattern![_, _]).await.unwrap().len();
        assert_eq!(all.iter().map(local_len).sum::<usize>(), 2 * stored, "{mode}");
        let evicted: u64 = all.iter().map(|cache| cache.stats().evictions).sum();
        assert!(evicted as usize >= 401 - stored, "{mode}: {evicted} evicted, {stored} stored");
    }
}

// Catches: reads that the eviction policy does not count. The hit rate hardly shows that, because a key that
// is put again soon after its eviction is protected too.
#[tokio::test(start_paused = true)]
async fn a_key_that_is_only_read_is_never_evicted() {
    let config = config().partitions(1).max_record_len(4 << 10).max_memory(Some(64 << 10));
    let (_network, _nodes, all) = staggered(&["a"], &config).await;
    all[0].put(record!["hot", 1]).await.unwrap();
    for i in 0..100 {
        assert_eq!(all[0].get_key("hot").await.unwrap().len(), 1, "after {i} other keys");
        all[0].put(user(i, &"x".repeat(3_000))).await.unwrap();
    }
    assert!(all[0].stats().evictions > 50);
}

// Catches: a partition with a few records that gives one up although it is new or in use.
#[tokio::test(start_paused = true)]
async fn large_records_that_are_new_or_in_use_outlast_a_scan() {
    for names in [&["a"][..], &["a", "b"]] {
        let config = config().partitions(32).max_record_len(32 << 10).max_memory(Some(768 << 10));
        let (_network, _nodes, all) = staggered(names, &config).await;
        let (cache, value) = (&all[0], "x".repeat(20_000));
        fill(cache, 4, &value).await;
        for i in 4..150 {
            cache.put(user(i, &value)).await.unwrap();
            sleep(Duration::from_millis(5)).await;
            assert_eq!(cache.get_key(format!("user:{}", i % 4)).await.unwrap().len(), 1, "after put {i}");
            assert_eq!(cache.get_key(format!("user:{i}")).await.unwrap().len(), 1, "put {i}");
        }
        assert!(cache.stats().memory_bytes <= 768 << 10, "{:?}", cache.stats());
    }
}
