//! What a full cache or partition keeps, and what an idle one frees.

use std::cell::Cell;
use std::time::Duration;

use futures_util::FutureExt;
use muster_router::cache::{Cache, CacheConfig, CacheError, KeyValue, ReadMode, WriteMode};
use muster_router::record;
use muster_router::transport::memory::Network;
use tokio::time::sleep;

use crate::cluster::*;
use crate::support::{WATCHDOG, cluster, start};

const MS: Duration = Duration::from_millis(1);

/// A debug build runs a fifth of the keys, the puts and the memory.
const SCALE: usize = if cfg!(debug_assertions) { 5 } else { 1 };
const HOT: usize = 500 / SCALE;

async fn count_hot(map: &KeyValue<usize, String>) -> Result<usize, CacheError> {
    Ok(map.get_many(&Vec::from_iter(0..HOT)).await?.iter().flatten().count())
}

/// For one second, reads each key in use once and puts 2,000 other keys. Calls may fail during a fault.
async fn traffic(cache: &Cache, next: &mut usize) {
    let map: KeyValue<usize, String> = with_timeout(cache, MS * 100).keyvalue("n").unwrap();
    let value = "x".repeat(100);
    _ = count_hot(&map).await;
    for _ in 0..10 {
        let keys = Vec::from_iter(*next..*next + 200 / SCALE);
        *next += 200 / SCALE;
        _ = tokio::join!(map.put_many(keys.iter().map(|key| (key, &value))), sleep(MS * 100));
    }
}

/// Returns how many of the keys that are only ever read outlast `fault` in a full cache.
async fn keys_in_use_after(fault: &str, mode: WriteMode) -> usize {
    let config = config()
        .partitions(8)
        .max_record_len(4 << 10)
        .max_memory(Some((48 << 10) + (720 << 10) / SCALE as u64))
        .write_mode(mode);
    let config = config.expected_nodes((mode == WriteMode::Strong).then_some(3));
    let (network, mut nodes, all) = three_nodes(&config).await;
    let (map, mut next): (KeyValue<usize, String>, _) = (all[0].keyvalue("n").unwrap(), HOT);
    let value = "x".repeat(100);
    map.put_many(Vec::from_iter(0..HOT).iter().map(|key| (key, &value))).await.unwrap();
    for _ in 0..3 {
        traffic(&all[0], &mut next).await;
    }
    assert_eq!(count_hot(&map).await, Ok(HOT));
    assert!(all.iter().map(|cache| cache.stats().evictions).sum::<u64>() > 0, "the cache is full");
    let faults = async {
        sleep(MS * 150).await;
        match fault {
            "restarts" => {
                for (index, name) in [(1, "b"), (2, "c")] {
                    nodes[index].graceful_shutdown(WATCHDOG).await.unwrap();
                    nodes[index] = start(&network, name).await;
                    ready(&[open(&nodes[index], &config).await, all[0].clone()]).await;
                }
            }
            "crash" => {
                network.crash("b");
                settled(&[nodes[0].clone(), nodes[2].clone()], &[all[0].clone(), all[2].clone()]).await;
            }
            _ => {
                split(&network, &nodes, &["a", "c"], &["b"]).await;
                sleep(MS * 500).await;
                heal(&network, &nodes, &all).await;
            }
        }
    };
    let is_over = Cell::new(false);
    tokio::join!(faults.map(|()| is_over.set(true)), async {
        while !is_over.get() {
            traffic(&all[0], &mut next).await;
        }
        traffic(&all[0], &mut next).await;
    });
    count_hot(&map).await.unwrap()
}

// Catches: a new primary that does not know which keys its predecessor has served, and partitions that are emptied
// because others cannot evict.
#[tokio::test(start_paused = true)]
async fn the_keys_in_use_outlast_a_change_of_primary() {
    let mut kept = Vec::new();
    let strong = cfg!(feature = "consensus").then_some(("restarts", WriteMode::Strong));
    let cases =
        ["split", "restarts", "crash"].map(|fault| (fault, WriteMode::Sync)).into_iter().chain(strong);
    for (fault, mode) in cases.take(if cfg!(debug_assertions) { 1 } else { 4 }) {
        kept.push((fault, keys_in_use_after(fault, mode).await));
    }
    println!("of {HOT} keys in use: {kept:?}");
    assert!(kept.iter().all(|(_, kept)| *kept >= 450 / SCALE), "{kept:?}");
}

// Catches: owners that each have a partition shrink by the same amount, which together empties it.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_keys_in_use_outlast_a_restart_with_default_options() {
    let config = CacheConfig::new("users").max_memory(Some(16 << 20));
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    let map: KeyValue<usize, String> = with_timeout(&all[0], MS * 100).keyvalue("n").unwrap();
    let value = "x".repeat(100);
    let hot = Vec::from_iter(0..500);
    let count = async || map.get_many(&hot).await.map(|found| found.iter().flatten().count());
    let next = Cell::new(hot.len());
    let put = async |count: usize| {
        let keys = Vec::from_iter(next.get()..next.get() + count);
        next.set(next.get() + count);
        _ = map.put_many(keys.iter().map(|key| (key, &value))).await;
    };
    map.put_many(hot.iter().map(|key| (key, &value))).await.unwrap();
    while all.iter().map(|cache| cache.stats().evictions).sum::<u64>() < 2_000 {
        put(2_000).await;
        assert_eq!(count().await, Ok(500));
        sleep(MS * 100).await;
    }
    add_latency(&network);
    let is_over = Cell::new(false);
    let restart = async {
        sleep(MS * 1150).await;
        nodes[1].graceful_shutdown(WATCHDOG).await.unwrap();
        nodes[1] = start(&network, "b").await;
        all[1] = open(&nodes[1], &config).await;
        ready(&all).await;
        sleep(MS * 1000).await;
        is_over.set(true);
    };
    tokio::join!(restart, async {
        while !is_over.get() {
            _ = count().await;
            tokio::join!(put(200), sleep(MS * 100));
        }
    });
    let kept = count().await.unwrap();
    println!("{kept} of 500 keys in use have stayed");
    assert!(kept >= 450);
}

// Catches: a primary that evicts the keys which only its backup serves, also if only one of them has a limit.
#[tokio::test(start_paused = true)]
async fn local_reads_on_a_backup_protect_their_keys() {
    let config = config().partitions(4).max_record_len(4 << 10).read_mode(ReadMode::Local);
    let limited = config.clone().max_memory(Some((48 << 10) + (1200 << 10) / SCALE as u64));
    let cases = [(&config, &limited), (&limited, &limited), (&limited, &config)];
    for (reader, other) in cases.into_iter().take(if cfg!(debug_assertions) { 1 } else { 3 }) {
        let nodes = cluster(&Network::new(), ["a", "b"]).await;
        let all = [open(&nodes[0], reader).await, open(&nodes[1], other).await];
        ready(&all).await;
        assert!(partitions(&all[0]).any(|status| !status.serving), "the reader is a backup");
        let (map, mut next): (KeyValue<usize, String>, _) = (all[0].keyvalue("n").unwrap(), HOT);
        let value = "x".repeat(100);
        map.put_many(Vec::from_iter(0..HOT).iter().map(|key| (key, &value))).await.unwrap();
        for _ in 0..5 {
            traffic(&all[0], &mut next).await;
        }
        assert!(all.iter().map(|cache| cache.stats().evictions).sum::<u64>() > HOT as u64);
        assert_eq!(count_hot(&map).await, Ok(HOT));
    }
}

/// Puts 4,000 new keys. Returns the fewest records and the most bytes of memory seen on the way.
async fn overfill(cache: &Cache, first: usize) -> (u64, u64) {
    let (mut fewest, mut most) = (u64::MAX, 0);
    for first in (first..first + 4000).step_by(20) {
        cache.put_batch((first..first + 20).map(|key| user(key, &"x".repeat(100)))).await.unwrap();
        sleep(MS * 20).await;
        fewest = fewest.min(partitions(cache).map(|status| status.records).sum());
        most = most.max(cache.stats().memory_bytes);
    }
    (fewest, most)
}

// Catches: evicted keys that are remembered for a merge, and displace records or exceed the limit.
#[tokio::test(start_paused = true)]
async fn a_missing_node_costs_a_full_cache_little_memory() {
    // Each partition has as much as with 8 MiB and the default partitions.
    const LIMIT: u64 = 128 << 10;
    let config = config().partitions(4).replicas(3).max_record_len(4096).max_memory(Some(LIMIT));
    let (network, nodes, all) = three_nodes(&config).await;
    add_latency(&network);
    overfill(&all[0], 0).await;
    let (healthy, _) = overfill(&all[0], 4000).await;
    split(&network, &nodes, &["c"], &["a", "b"]).await;
    sleep(MS * 1000).await;
    let (records, bytes) = overfill(&all[0], 8000).await;
    assert!(bytes <= LIMIT + LIMIT / 8, "{bytes} bytes, {records} of {healthy} records");
    assert!(records >= healthy - healthy / 8, "{records} of {healthy} records");
}

// Catches: logs that keep the writes which all owners have, on a primary, a backup or a node that is alone.
#[tokio::test(start_paused = true)]
async fn an_idle_cache_frees_its_logs() {
    for replicas in [1, 2] {
        let config = config().partitions(2).replicas(replicas).tombstone_ttl(MS * 4000);
        let nodes = cluster(&Network::new(), ["a", "b"]).await;
        let all = open_all(&nodes, &config).await;
        let memory = || all.iter().map(|cache| cache.stats().memory_bytes).sum::<u64>();
        let empty = memory();
        fill(&all[0], 200, &"x".repeat(100)).await;
        sleep(MS * 2500).await;
        let each = (memory() - empty) / (200 * replicas as u64);
        assert!(each <= 288, "{each} bytes for each of {replicas} replicas");
    }
}

// Catches: tombstones that no owner needs, and that stay for `tombstone_ttl` however many they are.
#[tokio::test(start_paused = true)]
async fn a_cache_with_default_options_keeps_2_mib_of_spare_tombstones() {
    let nodes = cluster(&Network::new(), ["a"]).await;
    let all = open_all(&nodes, &CacheConfig::new("users")).await;
    // Long keys, so that few of them take 6 MB.
    all[0].delete_keys((0..1_500).map(|key| format!("{key:4000}"))).await.unwrap();
    sleep(MS * 65_000).await;
    let bytes: u64 = partitions(&all[0]).map(|status| status.bytes).sum();
    assert!((1 << 19..=2 << 20).contains(&bytes), "{bytes}");
}

const PARTITION_BYTES: u64 = 16 << 10;

/// Puts and removes distinct keys whose tombstones take four times the partition's limit.
async fn churn(cache: &Cache, first: i64) -> Result<(), CacheError> {
    for first in (first..first + 500).step_by(10) {
        cache.put_batch((first..first + 10).map(|key| record![key, "v"])).await?;
        cache.delete_keys(first..first + 10).await?;
        sleep(MS * 10).await;
    }
    Ok(())
}

fn small_partition() -> CacheConfig {
    config().partitions(1).max_record_len(4 << 10).max_partition_bytes(PARTITION_BYTES)
}

// Catches: tombstones that fill an empty partition, on the primary or on a backup.
#[tokio::test(start_paused = true)]
async fn tombstones_make_way_for_records() {
    let strong = cfg!(feature = "consensus").then_some(WriteMode::Strong);
    for mode in [WriteMode::Async, WriteMode::Sync].into_iter().chain(strong) {
        let config = small_partition().write_mode(mode).expected_nodes(Some(3));
        let (_network, _nodes, all) = three_nodes(&config).await;
        churn(&all[0], 0).await.unwrap();
        for status in all.iter().flat_map(partitions) {
            assert!(status.bytes <= PARTITION_BYTES, "{mode}: {status:?}");
        }
        sleep(MS * 500).await;
        let fills_the_partition = (0..4).map(|i| user(i, &"x".repeat(3_900)));
        assert_eq!(all[0].put_batch(fills_the_partition).await, Ok(4), "{mode}");
    }
}

// Catches: freeing a tombstone that the other side of a split needs, and refusing puts for a node that never returns.
#[tokio::test(start_paused = true)]
async fn a_full_partition_undoes_no_delete_in_a_split() {
    let (network, nodes, all) = three_nodes(&small_partition().require_majority(false)).await;
    let (primary, others) = around(&all, "k");
    let lone = all.iter().find(|cache| name(cache) == primary).unwrap();
    fill(lone, 2, "v").await;
    sleep(MS * 500).await;
    split(&network, &nodes, &[&primary], &[&name(&others[0]), &name(&others[1])]).await;
    sleep(lone.config().loss_grace + MS * 1000).await;
    assert_eq!((lone.delete_key("user:0").await, others[0].delete_key("user:1").await), (Ok(1), Ok(1)));
    assert!(churn(lone, 0).await.unwrap_err().to_string().contains("max_partition_bytes"));
    churn(&others[0], 1000).await.unwrap();
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&others[0], 2, "v").await, 0);
    sleep(MS * 3000).await;
    churn(lone, 2000).await.unwrap();
}
