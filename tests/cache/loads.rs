//! Loading a missing key once for the whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use muster_router::cache::{Applied, Cache, CacheError, KeyValue, Partition, Record};
use muster_router::{pattern, record};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::cluster::*;

const MS: Duration = Duration::from_millis(1);

/// Starts a caller whose load counts itself, takes `time` and then returns `result`.
fn spawn_load(
    cache: &Cache,
    loads: &Arc<AtomicUsize>,
    time: Duration,
    result: Result<i64, CacheError>,
) -> JoinHandle<Result<Record, CacheError>> {
    let (cache, loads) = (cache.clone(), loads.clone());
    let load = move || async move {
        loads.fetch_add(1, Ordering::Relaxed);
        sleep(time).await;
        Ok(record!["k", result?])
    };
    tokio::spawn(async move { cache.get_or_load("k", load).await })
}

// Catches: one load per node, and a lease that expires during a slow load.
#[tokio::test(start_paused = true)]
async fn a_thousand_callers_load_once() {
    for config in durable_configs() {
        let (network, _nodes, all) = three_nodes(&config).await;
        add_latency(&network);
        let (loads, start) = (Arc::default(), Instant::now());
        let callers = (0..1000).map(|i| spawn_load(&all[i % 3], &loads, MS * 7000, Ok(i as i64)));
        let results: BTreeSet<Record> =
            join_all(callers).await.into_iter().map(|r| r.unwrap().unwrap()).collect();
        assert_eq!((loads.load(Ordering::Relaxed), results.len()), (1, 1));
        assert!(start.elapsed() < MS * 7200, "the waiters took turns: {:?}", start.elapsed());
        all[0].get_key("k").await.unwrap();
        assert_eq!((all[0].stats().hits, all[0].stats().misses), (1, 334));
    }
}

// Catches: waiters that hang, or that all load, after the loader is gone; and waiting out a lease that its
// holder could have released.
#[tokio::test(start_paused = true)]
async fn a_waiter_takes_over_from_a_failed_cancelled_or_crashed_loader() {
    for (fault, within) in [("fails", 300), ("is cancelled", 300), ("crashes", 2500)] {
        let (network, _nodes, all) = three_nodes(&config().replicas(3)).await;
        let (_, others) = around(&all, "k");
        let loads = Arc::default();
        let time = if fault == "fails" { MS * 100 } else { MS * 600_000 };
        let first = spawn_load(&others[0], &loads, time, Err(CacheError::Busy));
        sleep(MS * 50).await;
        let survives = |cache: &&Cache| fault != "crashes" || name(cache) != name(&others[0]);
        let waiters = all.iter().filter(survives).cycle().take(30);
        let waiters: Vec<_> = waiters.map(|cache| spawn_load(cache, &loads, MS * 10, Ok(7))).collect();
        sleep(MS * 50).await;
        let start = Instant::now();
        match fault {
            "fails" => assert_eq!(first.await.unwrap(), Err(CacheError::Busy)),
            "is cancelled" => first.abort(),
            _ => network.crash(&name(&others[0])),
        }
        for waiter in waiters {
            assert_eq!(waiter.await.unwrap(), Ok(record!["k", 7]), "the loader {fault}");
        }
        assert_eq!(loads.load(Ordering::Relaxed), 2, "the loader {fault}");
        assert!(start.elapsed() < MS * within, "the loader {fault}: {:?}", start.elapsed());
    }
}

// Catches: a load that overwrites a newer put.
#[tokio::test(start_paused = true)]
async fn a_put_during_a_load_wins() {
    let (_network, _nodes, all) = three_nodes(&config()).await;
    let loader = spawn_load(&all[0], &Arc::default(), MS * 100, Ok(1));
    sleep(MS * 50).await;
    all[1].put(record!["k", 2]).await.unwrap();
    assert_eq!(loader.await.unwrap(), Ok(record!["k", 2]));
}

/// Keeps only the first `count` cases in a debug build.
fn sized<T>(count: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    cases.into_iter().take(if cfg!(debug_assertions) { count } else { usize::MAX })
}

fn uncached(all: &[Cache]) -> u64 {
    all.iter().map(|cache| cache.stats().loads_uncached).sum()
}

// Catches: an invalidation that leaves no trace of an absent key, and a later caller that shares the old row.
#[tokio::test(start_paused = true)]
async fn every_invalidation_wins_over_a_running_load() {
    for config in durable_configs() {
        let (_network, _nodes, all) = three_nodes(&config).await;
        for (kind, loader, writer) in
            (0..8).flat_map(|kind| (0..3).map(move |at| (kind, at, (at + kind) % 3)))
        {
            let (loads, cache) = (Arc::default(), &all[writer]);
            let old = spawn_load(&all[loader], &loads, MS * 20, Ok(1));
            sleep(MS * 10).await;
            match kind {
                0 => _ = cache.delete_key("k").await.unwrap(),
                1 => _ = cache.delete_keys(["j", "k"]).await.unwrap(),
                2 => _ = cache.delete_match(Partition::All, pattern!["k", _]).await.unwrap(),
                3 => _ = cache.delete_match(Partition::All, pattern![_, 1]).await.unwrap(),
                4 => _ = cache.delete_all().await.unwrap(),
                5 => _ = cache.update("k", |_| None).await.unwrap(),
                6 => _ = cache.compare_and_delete(&record!["k", 1]).await.unwrap(),
                _ => cache.put_with_ttl(record!["k", 2], MS).await.unwrap(),
            }
            sleep(MS * 5).await;
            let case = format!("invalidation {kind} on {writer}, load on {loader}");
            let new = spawn_load(cache, &loads, MS * 20, Ok(2));
            assert_eq!(old.await.unwrap(), Ok(record!["k", 1]), "{case}");
            assert_eq!(new.await.unwrap(), Ok(record!["k", 2]), "{case}");
            assert_eq!(cache.delete_match(Partition::All, pattern!["k", 2]).await, Ok(1), "{case}");
        }
        assert_eq!(uncached(&all), 24);
    }
}

// Catches: a write to another key, namespace or partition value that keeps a load from being stored.
#[tokio::test(start_paused = true)]
async fn an_invalidation_concerns_only_its_own_keys() {
    let slowly = |value| async move {
        sleep(MS * 20).await;
        Ok::<_, CacheError>(value)
    };
    let (_network, _nodes, all) = three_nodes(&config().partitions(1)).await;
    let [kept, cleared]: [KeyValue<u8, i64>; 2] = ["kept", "cleared"].map(|it| all[0].keyvalue(it).unwrap());
    let loads =
        [(&kept, &1), (&kept, &2), (&cleared, &1)].map(|(map, key)| map.get_or_load(key, || slowly(7)));
    tokio::join!(join_all(loads), async {
        sleep(MS * 10).await;
        kept.remove(&2).await.unwrap();
        cleared.clear().await.unwrap();
    });
    assert_eq!((kept.entries().await, cleared.count().await), (Ok(vec![(1, 7)]), Ok(0)));

    let (_network, _nodes, all) = three_nodes(&config().partitions(1).partition_field(1)).await;
    let load = |tenant| {
        let row = move || async move { slowly(tenant).await.map(|tenant| record!["k", tenant]) };
        all[0].get_or_load_by_key_partition("k", tenant, row)
    };
    tokio::join!(join_all([1, 2, 3, 4].map(load)), async {
        sleep(MS * 10).await;
        all[1].delete_by_key_partition("k", 2).await.unwrap();
        all[1].delete_match(Partition::All, pattern![_, 3]).await.unwrap();
        all[1].put_with_ttl(record!["k", 4], MS).await.unwrap();
    });
    assert_eq!(all[2].get_by_match_object(Partition::All, pattern![_, _]).await, Ok(vec![record!["k", 1]]));
}

// Catches: a new primary that accepts a load whose invalidation only its predecessor has seen, and a merged delete
// that a running load overwrites.
#[tokio::test(start_paused = true)]
async fn a_delete_wins_across_a_change_of_primary() {
    for (config, fault) in
        sized(3, durable_configs().iter().flat_map(|it| ["crash", "drain", "split"].map(|f| (it, f))))
    {
        if fault == "split" && config.expected_nodes.is_some() {
            continue;
        }
        let (network, nodes, all) = three_nodes(&if fault == "split" {
            config.clone().require_majority(false)
        } else {
            config.clone()
        })
        .await;
        let (primary, others) = around(&all, "k");
        let at = all.iter().position(|cache| name(cache) == primary).unwrap();
        if fault == "split" {
            split(&network, &nodes, &[&primary], &[&name(&others[0]), &name(&others[1])]).await;
        }
        let loader = spawn_load(&others[0], &Arc::default(), MS * 12_000, Ok(1));
        sleep(MS * 500).await;
        all[at].delete_match(Partition::All, pattern!["k", _]).await.unwrap();
        match fault {
            "crash" => network.crash(&primary),
            "drain" => nodes[at].drain(MS * 10_000).await.unwrap(),
            _ => heal(&network, &nodes, &all).await,
        }
        assert!(!loader.is_finished());
        assert_eq!(loader.await.unwrap(), Ok(record!["k", 1]), "{fault}");
        assert_eq!((others[1].get_key("k").await, uncached(&others)), (Ok(vec![]), 1), "{fault}");
    }
}

// Catches: a loaded row that wins the merge as the majority's write, or is adopted because a delete left no tombstone;
// a row that no longer counts as loaded on a new primary or after a touch; and dropping more than those rows.
#[tokio::test(start_paused = true)]
async fn a_delete_wins_over_a_load_across_a_split() {
    let cases =
        [(0, "touch"), (1, "remove"), (1, "drain"), (0, "clear"), (0, "remove"), (1, "clear"), (1, "touch")];
    for (loader, how) in sized(3, cases) {
        let (network, mut nodes, mut all) = three_nodes(&lenient().partitions(1)).await;
        let (primary, others) = around(&all, "k");
        let lone = all.iter().find(|cache| name(cache) == primary).unwrap();
        let sides: [KeyValue<u8, i64>; 2] = [lone, &others[0]].map(|it| it.keyvalue("rows").unwrap());
        let old = || async { Ok::<_, CacheError>(1) };
        let kept = || async { Ok::<_, CacheError>(record!["loaded before", 1]) };
        lone.get_or_load("loaded before", kept).await.unwrap();
        split(&network, &nodes, &[&primary], &[&name(&others[0]), &name(&others[1])]).await;
        lone.put(record!["minority", 1]).await.unwrap();
        others[0].put(record!["majority", 1]).await.unwrap();
        ready(&others).await;
        sides[loader].get_or_load(&1, old).await.unwrap();
        assert_eq!(sides[loader].get(&1).await, Ok(Some(1)), "each side caches its rows");
        match how {
            "remove" => _ = sides[1 - loader].remove(&1).await.unwrap(),
            _ => _ = sides[1 - loader].clear().await.unwrap(),
        }
        if how == "touch" {
            assert_eq!(sides[loader].touch(&1, MS * 600_000).await, Ok(true));
        } else if how == "drain" {
            let leaving = primary_of(&others[0], "k").unwrap();
            let node = nodes.iter().find(|node| node.node().as_str() == leaving).unwrap();
            node.graceful_shutdown(MS * 10_000).await.unwrap();
            remove_node(&leaving, &mut nodes, &mut all);
        }
        heal(&network, &nodes, &all).await;
        let left = (sides[0].get(&1).await, all[0].count().await);
        assert_eq!(left, (Ok(None), Ok(3)), "{how}, loaded on side {loader}");
    }
}

// Catches: a pause before the first retry, and a pause for a caller that has not waited for a failed load.
#[tokio::test(start_paused = true)]
async fn one_failure_delays_no_load() {
    let (_network, _nodes, all) = three_nodes(&config().partitions(1)).await;
    let (loads, start) = (Arc::default(), Instant::now());
    for _ in 0..6 {
        let failed = spawn_load(&all[0], &loads, MS * 10, Err(CacheError::Busy));
        assert_eq!(failed.await.unwrap(), Err(CacheError::Busy));
    }
    all[0].delete_key("k").await.unwrap();
    let first = spawn_load(&all[0], &loads, MS * 10, Err(CacheError::Busy));
    sleep(MS).await;
    for waiter in join_all((0..30).map(|i| spawn_load(&all[i % 3], &loads, MS * 10, Ok(7)))).await {
        assert_eq!(waiter.unwrap(), Ok(record!["k", 7]));
    }
    assert!(first.await.unwrap().is_err() && start.elapsed() < MS * 140, "{:?}", start.elapsed());
}

// Catches: waiters that load one after another, on one node or node by node.
#[tokio::test(start_paused = true)]
async fn failing_loads_answer_every_waiter_within_the_timeout() {
    for (nodes, time) in sized(2, [(3, 10), (3, 1000), (1, 10), (3, 100), (1, 1000), (3, 2000), (3, 4000)]) {
        let (network, _nodes, all) = three_nodes(&config().partitions(4)).await;
        add_latency(&network);
        let (loads, start) = (Arc::default(), Instant::now());
        let callers = (0..100).map(|i| spawn_load(&all[i % nodes], &loads, MS * time, Err(CacheError::Busy)));
        let errors: Vec<_> = join_all(callers).await.into_iter().map(|r| r.unwrap().unwrap_err()).collect();
        let (loads, elapsed) = (loads.load(Ordering::Relaxed), start.elapsed());
        assert!(elapsed <= MS * time + all[0].config().operation_timeout, "{elapsed:?}, {loads} loads");
        let count = |error: CacheError| errors.iter().filter(|it| **it == error).count();
        assert_eq!(count(CacheError::Timeout { applied: Applied::No }), 100 - loads);
        let most = if time < 1000 { 5 } else { 4 };
        assert!(loads <= most && count(CacheError::Busy) == loads, "{loads} loads");
        // The failures do not count against later callers.
        let callers = (0..6).map(|i| spawn_load(&all[i % 3], &Arc::default(), MS * 7000, Ok(1)));
        assert!(join_all(callers).await.into_iter().all(|result| result.unwrap().is_ok()));
    }
}

// Catches: a cache error in place of the row, and waiters that then load one after another.
#[tokio::test(start_paused = true)]
async fn a_row_that_does_not_fit_is_returned_uncached() {
    for (config, len) in [(config(), 2 << 20), (config().max_record_len(1024).max_partition_bytes(4096), 900)]
    {
        let (_network, _nodes, all) = three_nodes(&config.partitions(1)).await;
        all[0].put_batch((0..4).map(|i| user(i, &"x".repeat(800)))).await.unwrap();
        let (loads, start) = (AtomicUsize::new(0), Instant::now());
        let load = || async {
            loads.fetch_add(1, Ordering::Relaxed);
            sleep(MS * 1000).await;
            Ok::<_, CacheError>("x".repeat(len))
        };
        let maps: Vec<KeyValue<u8, String>> = all.iter().map(|cache| cache.keyvalue("n").unwrap()).collect();
        for row in join_all((0..30).map(|i| maps[i % 3].get_or_load(&1, load))).await {
            assert_eq!(row.map(|row| row.len()), Ok(len));
        }
        let loads = loads.into_inner() as u64;
        assert!(loads <= 4 && start.elapsed() < MS * 2200, "{loads} loads in {:?}", start.elapsed());
        assert_eq!((uncached(&all), maps[0].get(&1).await), (loads, Ok(None)));
        let misplaced = all[0].get_or_load("k", || async { Ok::<_, CacheError>(record!["other"]) }).await;
        assert!(misplaced.unwrap_err().to_string().contains("has one key"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_partition_returns_the_row_uncached() {
    for lost_during_the_load in [false, true] {
        let config = config().partitions(4).replicas(1).expected_nodes(Some(3));
        let (network, _nodes, all) = three_nodes(&config).await;
        let (primary, others) = around(&all, "k");
        let (loads, start) = (Arc::default(), Instant::now());
        let callers: Vec<_> = (0..30).map(|_| spawn_load(&others[0], &loads, MS * 1000, Ok(1))).collect();
        if lost_during_the_load {
            sleep(MS * 100).await;
        }
        network.crash(&primary);
        for caller in callers {
            assert_eq!(caller.await.unwrap(), Ok(record!["k", 1]));
        }
        let loads = loads.load(Ordering::Relaxed) as u64;
        assert!(loads <= 2 && start.elapsed() < MS * 7200, "{loads} loads in {:?}", start.elapsed());
        assert_eq!(uncached(&others), loads);
    }
}
