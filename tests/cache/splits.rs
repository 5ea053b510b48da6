//! The cache under network partitions, with `require_majority(false)`: which side keeps serving, how replicas merge
//! afterwards, and how lost writes are reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_router::cache::{
    Applied, Cache, CacheError, CallOptions, Partition, PartitionId, Term, WriteMode,
};
use muster_router::cache::{CacheEvent, Loser, OwnerState};
use muster_router::transport::memory::Network;
use muster_router::{pattern, record};

use crate::cluster::*;
use crate::support::*;

fn short_timeout(cache: &Cache) -> Cache {
    with_timeout(cache, Duration::from_millis(500))
}

/// Collects the losing writes that these nodes report from now on.
fn losers(all: &[Cache]) -> Arc<Mutex<Vec<Loser>>> {
    let losers = Arc::new(Mutex::new(Vec::new()));
    for cache in all {
        let losers = losers.clone();
        cache.on_conflict(move |_, loser| losers.lock().unwrap().push(loser.clone()));
    }
    losers
}

// ---- writes whose primary is replaced

/// The write waits for a majority until its primary learns that it was replaced. It is then retried on the
/// new primary, and the caller sees only the success.
#[tokio::test(start_paused = true)]
async fn a_write_whose_primary_was_replaced_is_retried_within_its_deadline() {
    let (network, nodes, all) = three_nodes(&lenient().replicas(3)).await;
    let keys: Vec<String> = (0..20).map(|nth| key_with_primary(&all[0], "a", nth)).collect();
    for key in &keys {
        all[0].put(record![key.as_str(), "before"]).await.unwrap();
    }
    network.cut("a", "b");
    network.cut("a", "c");
    let long_timeout = with_timeout(&all[0], WATCHDOG);
    let writes: Vec<_> = keys
        .iter()
        .enumerate()
        .map(|(i, key)| {
            let (cache, key) = (long_timeout.clone(), key.clone());
            tokio::spawn(async move {
                match i % 2 {
                    0 => cache.put(record![key.as_str(), "after"]).await.map(|()| 1),
                    // The first attempt removed a record too, so in general the retry's count is unreliable.
                    _ => cache.delete_key(key.as_str()).await,
                }
            })
        })
        .collect();
    eventually("all writes are pending", || all[0].stats().pending == 20).await;
    split(&network, &nodes, &["a"], &["b", "c"]).await;
    ready(&all[1..]).await;
    // The majority side continues in a later epoch.
    for (i, key) in keys.iter().enumerate() {
        all[1].put(record![key.as_str(), i as i64]).await.unwrap();
    }
    assert_eq!(all[0].stats().pending, 20);
    heal(&network, &nodes, &all).await;
    for (i, write) in writes.into_iter().enumerate() {
        match write.await.unwrap() {
            Ok(count) => assert_eq!(count, 1, "write {i}"),
            Err(error) => panic!("write {i}: {error}"),
        }
    }
    for (i, key) in keys.iter().enumerate() {
        let expected = if i % 2 == 0 { vec![record![key.as_str(), "after"]] } else { vec![] };
        for cache in &all {
            assert_eq!(cache.get_key(key.as_str()).await.unwrap(), expected, "{key} on {}", cache.peer());
        }
    }
}

/// A write that is not idempotent is not retried: the caller gets an error with `Applied::Unknown`.
#[tokio::test(start_paused = true)]
async fn a_non_idempotent_write_is_not_retried_and_its_outcome_is_unknown() {
    use muster_router::cache::Table;
    let (network, nodes, all) = three_nodes(&lenient().replicas(3).table(Table::DuplicateBag)).await;
    let key = key_with_primary(&all[0], "a", 0);
    network.cut("a", "b");
    network.cut("a", "c");
    let (cache, k) = (with_timeout(&all[0], WATCHDOG), key.clone());
    let write = tokio::spawn(async move { cache.put(record![k.as_str(), 1]).await });
    split(&network, &nodes, &["a"], &["b", "c"]).await;
    ready(&all[1..]).await;
    heal(&network, &nodes, &all).await;
    let error = write.await.unwrap().unwrap_err();
    assert_eq!(error, CacheError::NotEnoughAcks { got: 1, need: 2 });
    assert_eq!(error.applied(), Applied::Unknown);
    let found = all[1].get_key(key.as_str()).await.unwrap();
    assert!(found.len() <= 1, "the write was applied twice: {found:?}");
}

// ---- which side keeps serving

#[tokio::test(start_paused = true)]
async fn accept_loss_is_the_way_out_when_too_few_owners_are_left() {
    let (network, mut nodes, mut all) = three_nodes(&lenient().replicas(3).partitions(4)).await;
    fill(&all[0], 100, "v").await;
    ready(&all).await;
    eventually("all records on every replica", || all.iter().all(|cache| local_len(cache) == 100)).await;
    let mut events = all[0].events();
    network.crash("b");
    network.crash("c");
    remove_node("b", &mut nodes, &mut all);
    remove_node("c", &mut nodes, &mut all);
    settle(&nodes).await;
    // One replica of three is left. A lost replica may have been ahead, so there is no automatic takeover.
    let stalled = async {
        let mut stalled = BTreeSet::new();
        while stalled.len() < 4 {
            if let CacheEvent::Stalled { partition, got, need } = events.recv().await.expect("open") {
                assert_eq!((got, need), (1, 2));
                stalled.insert(partition);
            }
        }
    };
    tokio::time::timeout(WATCHDOG, stalled).await.expect("a partition sent no Stalled event");
    let readiness = all[0].readiness();
    assert_eq!((readiness.complete, readiness.missing.len()), (0, 4));
    for key in ["user:1", "user:2", "user:3"] {
        let error = short_timeout(&all[0]).put(record![key, "w"]).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
    }
    let half: Vec<PartitionId> = (0..2).map(PartitionId::new).collect();
    for partition in &half {
        all[0].accept_loss(*partition).unwrap();
    }
    let served =
        |cache: &Cache| partitions(cache).filter(|p| p.serving).map(|p| p.partition).collect::<Vec<_>>();
    eventually("the accepted partitions serve", || half.iter().all(|p| served(&all[0]).contains(p))).await;
    assert!(
        all[0].until_ready(Duration::from_secs(5)).await.is_err(),
        "the other partitions must stay stalled"
    );
    for partition in PartitionId::all(4) {
        all[0].accept_loss(partition).unwrap();
    }
    ready(&all).await;
    assert_eq!(count_readable(&all[0], 100, "v").await, 100, "the surviving replica was complete");
    fill(&all[0], 100, "w").await;
}

#[tokio::test(start_paused = true)]
async fn expected_nodes_refuses_sync_writes_on_a_side_that_is_no_majority() {
    let (network, nodes, all) = three_nodes(&lenient().replicas(3).expected_nodes(Some(3))).await;
    fill(&all[0], 100, "before").await;
    let on_a: Vec<usize> =
        (0..100).filter(|i| primary_of(&all[0], format!("user:{i}")).as_deref() == Some("a")).collect();
    assert!(!on_a.is_empty());
    split(&network, &nodes, &["a"], &["b", "c"]).await;
    ready(&all[1..]).await;
    fill(&all[1], 100, "after").await;
    for i in &on_a {
        let error = short_timeout(&all[0]).put(user(*i, "alone")).await.unwrap_err();
        assert!(error.is_retryable(), "{error}");
    }
    heal(&network, &nodes, &all).await;
    for cache in &all {
        assert_eq!(
            count_readable(cache, 100, "after").await,
            100,
            "no acknowledged write lost: {}",
            cache.peer()
        );
    }
}

/// Exactly half is not a majority, so neither side acknowledges a sync write.
#[tokio::test(start_paused = true)]
async fn expected_nodes_lets_neither_half_write_sync_and_async_goes_on() {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let all = open_all(&nodes, &lenient().expected_nodes(Some(2))).await;
    fill(&all[0], 50, "v").await;
    split(&network, &nodes, &["a"], &["b"]).await;
    for cache in &all {
        let key = key_with_primary(cache, &name(cache), 0);
        let sync = cache.with(CallOptions::new().write_mode(WriteMode::Sync));
        let error = sync.put(record![key.as_str(), 1]).await.unwrap_err();
        assert_eq!(error, CacheError::NoQuorum { got: 1, need: 2 });
        assert_eq!(error.applied(), Applied::No);
        cache
            .with(CallOptions::new().write_mode(WriteMode::Async))
            .put(record![key.as_str(), 2])
            .await
            .unwrap();
        assert_eq!(cache.get_key(key.as_str()).await.unwrap(), [record![key.as_str(), 2]]);
    }
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&all[1], 50, "v").await, 50);
}

#[tokio::test(start_paused = true)]
async fn expected_nodes_delays_partition_creation_until_a_majority_has_met() {
    let network = Network::new();
    let config = lenient().expected_nodes(Some(3));
    let mut nodes = vec![start(&network, "a").await];
    let mut all = vec![open(&nodes[0], &config).await];
    let error = short_timeout(&all[0]).put(record!["k", 1]).await.unwrap_err();
    assert_eq!(error.applied(), Applied::No, "{error}");
    assert!(partitions(&all[0]).all(|status| status.state != OwnerState::Active));
    nodes.push(start(&network, "b").await);
    all.push(open(&nodes[1], &config).await);
    settled(&nodes, &all).await;
    all[0].put(record!["k", 1]).await.unwrap();
    assert_eq!(all[1].get_key("k").await.unwrap(), [record!["k", 1]]);
}

// ---- merging and conflict reports

/// Both replicas of the losing side offer the same records, but each losing write is reported once.
#[tokio::test(start_paused = true)]
async fn each_losing_write_is_reported_once_though_every_replica_offers_it() {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b", "c", "d"]).await);
    let all = open_all(&nodes, &lenient().replicas(4).write_mode(WriteMode::Async)).await;
    fill(&all[0], 40, "before").await;
    let losers = losers(&all);
    split(&network, &nodes, &["a", "b"], &["c", "d"]).await;
    ready(&all).await;
    for side in [0, 2] {
        fill(&all[side], 40, &format!("side {side}")).await;
        let both = [&all[side], &all[side + 1]];
        eventually("the write on both replicas of the side", || {
            both.iter().all(|cache| {
                let wanted = Term::from(format!("side {side}"));
                let count = |n: usize, record: &muster_router::cache::Record| {
                    n + usize::from(record.get(1) == Some(&wanted))
                };
                cache.scan(Partition::All, 0, count).unwrap().value == 40
            })
        })
        .await;
    }
    heal(&network, &nodes, &all).await;
    assert_replicas_agree(&all).await;
    eventually("a report for each losing write", || losers.lock().unwrap().len() >= 40).await;
    let mut reported: BTreeMap<(Option<Term>, String), usize> = BTreeMap::new();
    for loser in losers.lock().unwrap().iter() {
        *reported.entry((loser.key.clone(), loser.version.to_string())).or_default() += 1;
    }
    assert!(reported.values().all(|times| *times == 1), "{reported:?}");
    let keys: BTreeSet<_> = reported.keys().map(|(key, _)| key.clone()).collect();
    assert_eq!((keys.len(), reported.len()), (40, 40), "each key has one losing write");
}

/// A session that writes on both sides of a network partition reads its last write or gets `WriteLost`. It
/// never reads its earlier write.
// Catches: a session that keeps its highest version instead of its latest write.
#[tokio::test(start_paused = true)]
async fn a_session_on_both_sides_of_a_split_never_sees_its_older_write() {
    let (network, nodes, all) = three_nodes(&lenient().write_mode(WriteMode::Async)).await;
    fill(&all[0], 120, "v").await;
    ready(&all).await;
    let is_at_c = |i: usize| {
        let status = all[2].status(all[2].partition_of(format!("user:{i}"))).unwrap();
        status.state == OwnerState::Active
    };
    let keys: Vec<usize> = (0..120).filter(|i| is_at_c(*i)).collect();
    split(&network, &nodes, &["a", "b"], &["c"]).await;
    let mut tokens = Vec::new();
    for (at, i) in keys.iter().enumerate() {
        let sides = if at % 2 == 0 { [0, 2] } else { [2, 0] };
        let first = all[sides[0]].session();
        first.put(user(*i, "first")).await.unwrap();
        let then = all[sides[1]].session_from(&first.token()).unwrap();
        then.put(user(*i, "then")).await.unwrap();
        tokens.push(then.token());
    }
    heal(&network, &nodes, &all).await;
    assert_replica_sizes_agree(&all).await;
    let mut seen = BTreeMap::new();
    for (i, token) in keys.iter().zip(&tokens) {
        for cache in &all {
            let session = cache.session_from(token).unwrap();
            let read = match session.get_key(format!("user:{i}")).await {
                Ok(records) if records == [user(*i, "then")] => "then",
                Err(CacheError::WriteLost { .. }) => "told",
                other => panic!("user:{i} at {}: {other:?}", cache.peer()),
            };
            *seen.entry(read).or_insert(0) += 1;
        }
    }
    assert!(seen["told"] > 0, "{seen:?}");
}

/// During a long network partition, one side's tombstones expire. The other side's writes to those keys
/// still lose, and the rest of its replica is merged.
#[tokio::test(start_paused = true)]
async fn measured_writes_that_missed_purged_tombstones_lose_and_are_reported() {
    let brief = Duration::from_secs(2);
    let config = lenient().write_mode(WriteMode::Async).tombstone_ttl(brief);
    let (network, nodes, all) = three_nodes(&config).await;
    fill(&all[0], 120, "v").await;
    ready(&all).await;
    let mut events: Vec<_> = all.iter().map(Cache::events).collect();
    let losers = losers(&all);
    let is_at_c = |i: usize| {
        let status = all[2].status(all[2].partition_of(format!("user:{i}"))).unwrap();
        status.state == OwnerState::Active
    };
    let at_c: Vec<usize> = (0..120).filter(|i| is_at_c(*i)).collect();
    split(&network, &nodes, &["a", "b"], &["c"]).await;
    ready(&all[..2]).await;
    // One side deletes most records and outlasts its tombstones. The other writes one record to each of its
    // partitions.
    for i in 0..100 {
        assert_eq!(all[0].delete_key(format!("user:{i}")).await.unwrap(), 1);
    }
    let mut written = BTreeMap::new();
    for i in &at_c {
        written.entry(all[2].partition_of(format!("user:{i}"))).or_insert(*i);
    }
    for i in written.values() {
        all[2].put(user(*i, "other side")).await.unwrap();
    }
    let deleted_bytes = || partitions(&all[0]).filter(|p| p.records == 0).map(|p| p.bytes).sum::<u64>();
    eventually("the tombstones expire", || deleted_bytes() == 0).await;
    advance_time(brief * 10).await;
    heal(&network, &nodes, &all).await;
    assert_replica_sizes_agree(&all).await;
    for cache in &all {
        for i in 0..100 {
            let found = cache.get_key(format!("user:{i}")).await.unwrap();
            assert!(found.is_empty(), "user:{i} came back on {}: {found:?}", cache.peer());
        }
    }
    let mut discarded = 0;
    for events in &mut events {
        while let Some(event) = events.try_recv() {
            discarded += usize::from(matches!(event, CacheEvent::Discarded { .. }));
        }
    }
    assert_eq!(discarded, 0);
    let reported: BTreeSet<Option<Term>> =
        losers.lock().unwrap().iter().map(|loser| loser.key.clone()).collect();
    for i in written.values().filter(|i| **i < 100) {
        assert!(
            reported.contains(&Some(Term::from(format!("user:{i}")))),
            "the lost write of user:{i} was not reported"
        );
    }
    let left = all[1].get_by_match_object(Partition::All, pattern![_, _]).await.unwrap();
    assert_eq!(left.len(), 20);
}

/// In a bag, deleting a key removes the records that the delete has seen. A concurrent put on the other side
/// survives if its version is higher; the delete is then reported as the loser.
#[tokio::test(start_paused = true)]
async fn in_a_bag_a_delete_overridden_by_a_concurrent_put_is_reported() {
    use muster_router::cache::Table;
    for table in [Table::Bag, Table::DuplicateBag] {
        let network = Network::new();
        let nodes = Vec::from(cluster(&network, ["a", "b"]).await);
        let all = open_all(&nodes, &lenient().table(table)).await;
        fill(&all[0], 40, "before").await;
        let losers = losers(&all);
        split(&network, &nodes, &["a"], &["b"]).await;
        // Each side deletes half of the keys and puts to the other half, so both outcomes occur whichever
        // side has the higher versions.
        for i in 0..40 {
            let (deletes, puts) = (&all[i % 2], &all[1 - i % 2]);
            assert_eq!(deletes.delete_key(format!("user:{i}")).await.unwrap(), 1);
            puts.put(user(i, "after")).await.unwrap();
        }
        heal(&network, &nodes, &all).await;
        assert_replicas_agree(&all).await;
        let reported = || -> BTreeMap<Term, Vec<Loser>> {
            let mut reported: BTreeMap<Term, Vec<Loser>> = BTreeMap::new();
            for loser in losers.lock().unwrap().iter() {
                reported
                    .entry(loser.key.clone().expect("the loser has a key"))
                    .or_default()
                    .push(loser.clone());
            }
            reported
        };
        eventually("a report for each key", || reported().len() == 40).await;
        let mut outlived = 0;
        for (key, reported) in reported() {
            let found = all[0].get_key(key.clone()).await.unwrap();
            let stays = found.iter().any(|record| record.get(1) == Some(&Term::from("after")));
            outlived += usize::from(stays);
            let is_delete = |loser: &Loser| loser.record.is_none();
            assert_eq!(reported.len(), 1, "{key}: {reported:?}");
            assert_eq!(is_delete(&reported[0]), stays, "{table} {key}: {reported:?}, and {found:?} stays");
        }
        assert!(outlived > 0 && outlived < 40, "both outcomes must occur: {outlived}");
    }
}

/// Waits until the active replicas of each partition agree in record count and size. Unlike
/// `assert_replicas_agree`, this works with fewer replicas than nodes.
async fn assert_replica_sizes_agree(all: &[Cache]) {
    eventually("all replicas agree", || {
        PartitionId::all(all[0].config().partitions).all(|partition| {
            let states = all.iter().map(|cache| cache.status(partition).expect("the partition exists"));
            let sizes: BTreeSet<_> =
                states.filter(|p| p.state == OwnerState::Active).map(|p| (p.records, p.bytes)).collect();
            sizes.len() == 1
        })
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn with_two_replicas_both_sides_continue_and_one_of_two_writes_wins() {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let all = open_all(&nodes, &lenient().partitions(8)).await;
    fill(&all[0], 30, "before").await;
    let losers = losers(&all);
    split(&network, &nodes, &["a"], &["b"]).await;
    for (side, cache) in all.iter().enumerate() {
        fill(cache, 30, &format!("side {side}")).await;
    }
    heal(&network, &nodes, &all).await;
    assert_replicas_agree(&all).await;
    eventually("a report for each losing write", || losers.lock().unwrap().len() == 30).await;
    let reported = losers.lock().unwrap().clone();
    for loser in &reported {
        let key = loser.key.clone().unwrap();
        let kept = all[0].get_key(key.clone()).await.unwrap();
        assert_ne!(kept.first(), loser.record.as_ref(), "{key:?} was kept but reported as lost");
    }
}
