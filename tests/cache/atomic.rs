//! Atomic operations.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use muster_router::cache::{Applied, CacheConfig, CacheError, CallOptions, KeyValue, Record, Table};
use muster_router::record;
use tokio::time::sleep;

use crate::cluster::*;

const MS: Duration = Duration::from_millis(1);

// Catches: executing an increment again at the next primary, and planning one before earlier writes are applied.
#[tokio::test(start_paused = true)]
async fn increments_are_counted_at_most_once_when_the_primary_is_killed() {
    for config in durable_configs() {
        let (network, _nodes, all) = three_nodes(&config).await;
        let (primary, others) = around(&all, "n");
        add_latency(&network);
        let calls = join_all((0..300u32).map(|i| {
            let cache = &others[i as usize % 2];
            async move {
                sleep(MS * (i / 3)).await;
                cache.increment("n", 1).await
            }
        }));
        let (results, ()) = tokio::join!(calls, async {
            sleep(MS * 50).await;
            network.crash(&primary);
        });
        let counts: Vec<i64> = results.iter().flatten().copied().collect();
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        let unknown = errors.filter(|error| error.applied() == Applied::Unknown).count() as i64;
        assert_eq!(BTreeSet::from_iter(&counts).len(), counts.len(), "two increments returned one count");
        let (acknowledged, total) = (counts.len() as i64, others[0].increment("n", 0).await.unwrap());
        let is_strong = config.write_mode == muster_router::cache::WriteMode::Strong;
        assert!(
            if is_strong { acknowledged > 10 && unknown > 0 } else { acknowledged == 300 },
            "{acknowledged} acknowledged, {unknown} unknown"
        );
        assert!((acknowledged..=acknowledged + unknown).contains(&total), "{acknowledged} {unknown} {total}");
    }
}

// Catches: a lost update, and a comparison that two callers both win.
#[tokio::test(start_paused = true)]
async fn concurrent_updates_and_comparisons_lose_nothing() {
    for config in durable_configs() {
        let (network, _nodes, all) = three_nodes(&config).await;
        add_latency(&network);
        let maps: Vec<KeyValue<u8, Vec<usize>>> =
            all.iter().map(|cache| cache.keyvalue("n").unwrap()).collect();
        let push =
            |i: usize| maps[i % 3].update(&1, move |list| Some([list.unwrap_or_default(), vec![i]].concat()));
        join_all((0..60).map(push)).await.into_iter().for_each(|result| drop(result.unwrap()));
        let list = maps[0].get(&1).await.unwrap().unwrap();
        assert_eq!((list.len(), BTreeSet::from_iter(list)), (60, (0..60).collect()));
        assert_eq!(maps[1].update(&1, |_| None).await, Ok(None));
        assert_eq!(maps[2].get(&1).await, Ok(None));

        let won = join_all((0..30).map(|i| all[i % 3].put_if_absent(record!["lock", i as i64]))).await;
        assert_eq!(won.iter().filter(|won| **won == Ok(true)).count(), 1, "{won:?}");
        let holder = all[0].get_key("lock").await.unwrap().remove(0);
        let won = join_all(all.iter().map(|cache| cache.compare_and_set(&holder, record!["lock", -1]))).await;
        assert_eq!(won.iter().filter(|won| **won == Ok(true)).count(), 1, "{won:?}");
        assert_eq!(all[1].compare_and_delete(&holder).await, Ok(false));
        assert_eq!(all[1].compare_and_delete(&record!["lock", -1]).await, Ok(true));
        assert_eq!(all[2].count().await, Ok(0));
    }
}

// Catches: comparing values by their encoding, which differs between equal hash sets.
#[tokio::test(start_paused = true)]
async fn typed_values_are_compared_by_equality() {
    let (_network, _nodes, all) = three_nodes(&config()).await;
    let sets: KeyValue<u8, HashSet<u8>> = all[0].keyvalue("n").unwrap();
    let set = |len: u8| (0..len).collect::<HashSet<u8>>();
    assert_eq!(sets.compare_and_set(&1, None, Some(&set(50))).await, Ok(true));
    assert_eq!(sets.put_if_absent(&1, &set(1)).await, Ok(false));
    assert_eq!(sets.compare_and_set(&1, Some(&set(49)), None).await, Ok(false));
    assert_eq!(sets.compare_and_set(&1, Some(&set(50)), Some(&set(2))).await, Ok(true));
    assert_eq!(sets.get(&1).await, Ok(Some(set(2))));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_atomic_operation_names_its_cause_and_changes_nothing() {
    let (_network, nodes, all) = three_nodes(&config()).await;
    let fails = |error: CacheError, cause: &str| {
        assert!(error.applied() == Applied::No && error.to_string().contains(cause), "{error}");
    };
    all[0].put_batch([record!["text", "x"], record!["max", i64::MAX]]).await.unwrap();
    for cache in &all {
        fails(cache.increment("text", 1).await.unwrap_err(), "expected int, found string");
        fails(cache.increment("max", 1).await.unwrap_err(), "leaves the counter's range");
        fails(cache.increment_field(record![1, 1], 0, 1).await.unwrap_err(), "but key_field");
        fails(cache.compare_and_set(&record![1, 1], record![2, 1]).await.unwrap_err(), "has one key");
        fails(cache.update("text", |_| Some(record!["max", 1])).await.unwrap_err(), "has one key");
    }
    let bytes: KeyValue<u8, u8> = all[0].keyvalue("n").unwrap();
    fails(bytes.increment(&1, -1).await.unwrap_err(), "0 to 255");
    assert_eq!(
        (bytes.increment(&1, 255).await, all[0].increment("max", -1).await),
        (Ok(255), Ok(i64::MAX - 1))
    );
    let bag = open(&nodes[0], &CacheConfig::new("bag").table(Table::Bag)).await;
    fails(bag.put_if_absent(record![1]).await.unwrap_err(), "atomic operations");
}

#[tokio::test(start_paused = true)]
async fn each_partition_value_has_its_own_counter() {
    let (_network, _nodes, all) = three_nodes(&config().partitions(2).partition_field(1)).await;
    for tenant in 0..6 {
        assert_eq!(all[0].increment_field(record!["hits", tenant, 10], 2, tenant).await, Ok(10 + tenant));
        let double = |old: Option<&Record>| Some(record!["hits", tenant, old?.get(2)?.as_int()? * 2]);
        all[1].update_by_key_partition("hits", tenant, double).await.unwrap();
    }
    for tenant in 0..6 {
        let load = || async { Err(CacheError::Busy) };
        let found = all[2].get_or_load_by_key_partition("hits", tenant, load).await;
        assert_eq!(found, Ok(record!["hits", tenant, 20 + 2 * tenant]));
    }
}

// Catches: an increment that extends its window, an update that clears the expiry, and a time to live that an
// atomic write ignores.
#[tokio::test(start_paused = true)]
async fn atomic_operations_carry_and_keep_a_time_to_live() {
    let (_network, _nodes, all) = three_nodes(&config()).await;
    let brief = all[0].with(CallOptions::new().ttl(MS * 1000));
    brief.increment("counted", 1).await.unwrap();
    brief.get_or_load("loaded", || async { Ok::<_, CacheError>(record!["loaded", 1]) }).await.unwrap();
    for key in ["updated", "renewed"] {
        assert_eq!(brief.put_if_absent(record![key, 1]).await, Ok(true));
    }
    sleep(MS * 600).await;
    assert_eq!(brief.increment("counted", 1).await, Ok(2));
    all[1].update("updated", |_| Some(record!["updated", 2])).await.unwrap();
    assert_eq!(brief.compare_and_set(&record!["renewed", 1], record!["renewed", 2]).await, Ok(true));
    assert_eq!(all[2].count().await, Ok(4));
    sleep(MS * 600).await;
    assert_eq!(
        (all[2].count().await, all[2].get_key("renewed").await),
        (Ok(1), Ok(vec![record!["renewed", 2]]))
    );
    assert_eq!(brief.increment("counted", 1).await, Ok(1));
}
