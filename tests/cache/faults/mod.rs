//! The cache while nodes join, crash, drain and are partitioned. The `measured_*` tests cover faults measured
//! in comparable systems, and the `cache_NN_*` tests cover publicly reported ones.

mod lag;
mod stale_reads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use muster_router::cache::OwnerState;
use muster_router::cache::{
    Applied, Cache, CacheConfig, CacheError, CallOptions, Partition, ReadMode, Term, WriteMode,
};
use muster_router::transport::memory::Network;
use muster_router::{Muster, pattern, record};

use crate::cluster::*;
use crate::support::*;

/// For tests on the real clock, where a stalled thread can delay an operation by seconds.
fn tolerant_config() -> CacheConfig {
    config().operation_timeout(WATCHDOG)
}

// ---- faults measured in comparable systems

#[tokio::test(start_paused = true)]
async fn measured_a_crash_with_two_replicas_leaves_everything_readable() {
    let (network, mut nodes, mut all) = three_nodes(&config()).await;
    fill(&all[0], 500, "v").await;
    network.crash("b");
    remove_node("b", &mut nodes, &mut all);
    // Reads succeed immediately after the crash: an operation waits for the takeover, up to its deadline.
    assert_eq!(count_readable(&all[0], 500, "v").await, 500);
    settled(&nodes, &all).await;
    for cache in &all {
        assert_eq!(count_readable(cache, 500, "v").await, 500);
    }
}

// Catches: readiness that counts a suspect node's replicas until its session ends, seconds later.
#[tokio::test(start_paused = true)]
async fn a_silent_or_crashed_node_makes_the_others_unready_before_its_session_ends() {
    let (network, nodes, all) = three_nodes(&config()).await;
    network.freeze("b");
    let b = all[1].peer().clone();
    for cache in [&all[0], &all[2]] {
        cache.until(WATCHDOG, |readiness| !readiness.suspect.is_empty()).await.unwrap();
        let readiness = cache.readiness();
        assert!(!readiness.is_ready() && readiness.complete < readiness.partitions, "{readiness:?}");
        assert_eq!(readiness.suspect, std::slice::from_ref(&b));
        let error = cache.until_ready(Duration::from_millis(1)).await.unwrap_err().to_string();
        assert!(error.contains(&format!("no progress on the link to {b}")), "{error}");
    }
    assert_eq!(nodes[0].members().len(), 3, "the suspect node is still in the view");
    network.thaw("b");
    ready(&all).await;
    assert_eq!(all[0].readiness().suspect, []);
}

#[tokio::test(start_paused = true)]
async fn measured_records_stay_readable_during_a_join() {
    const KEYS: usize = scaled(500);
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let mut all = open_all(&nodes, &config()).await;
    fill(&all[0], KEYS, "v").await;
    nodes.push(start(&network, "c").await);
    all.push(open(&nodes[2], &config()).await);
    // Once during the state transfer and once after it.
    for _ in 0..2 {
        for cache in &all {
            assert_eq!(count_readable(cache, KEYS, "v").await, KEYS, "{}", cache.peer());
        }
        settled(&nodes, &all).await;
    }
    let moved = partitions(&all[2]).filter(|status| status.serving).count();
    assert!(moved > 0, "the new node is primary for no partition");
}

#[tokio::test(start_paused = true)]
async fn measured_a_forward_that_fails_is_an_error() {
    let (network, _nodes, all) = three_nodes(&config().replicas(1)).await;
    let key = key_with_primary(&all[0], "c", 0);
    network.freeze("c");
    let short_timeout = with_timeout(&all[0], Duration::from_millis(300));
    let error = short_timeout.put(record![key.as_str(), 1]).await.unwrap_err();
    assert_eq!(error.applied(), Applied::Unknown, "{error}");
    network.thaw("c");
}

#[tokio::test(start_paused = true)]
async fn measured_replication_goes_on_when_the_node_that_wrote_first_has_ended() {
    let (_network, mut nodes, mut all) = three_nodes(&config()).await;
    fill(&all[0], 100, "v").await;
    nodes[0].shutdown().await;
    remove_node("a", &mut nodes, &mut all);
    settled(&nodes, &all).await;
    fill(&all[1], 100, "w").await;
    for partition in 0..32 {
        let partition = muster_router::cache::PartitionId::new(partition);
        assert_eq!(holders(&all, partition).len(), 2);
    }
    assert_eq!(count_readable(&all[0], 100, "w").await, 100);
}

#[tokio::test(start_paused = true)]
async fn measured_the_last_of_two_quick_writes_wins_on_every_replica() {
    let (_network, _nodes, all) = three_nodes(&config().replicas(3).write_mode(WriteMode::Async)).await;
    for i in 0..100 {
        all[i % 3].put(user(i, "first")).await.unwrap();
        all[i % 3].put(user(i, "last")).await.unwrap();
    }
    let values = |cache: &Cache| {
        let value = |mut values: BTreeMap<Term, Term>, record: &muster_router::cache::Record| {
            values.insert(record.get(0).unwrap().clone(), record.get(1).unwrap().clone());
            values
        };
        cache.scan(Partition::All, BTreeMap::new(), value).unwrap().value
    };
    eventually("the last write on every replica", || {
        all.iter()
            .map(values)
            .all(|copy| copy.len() == 100 && copy.values().all(|v| *v == Term::from("last")))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn measured_a_read_on_a_node_without_a_replica_finds_the_record() {
    let (_network, _nodes, all) = three_nodes(&config()).await;
    fill(&all[0], 200, "v").await;
    let local = CallOptions::new().read_mode(ReadMode::Local);
    let mut elsewhere = 0;
    for cache in &all {
        for i in 0..200 {
            let key = format!("user:{i}");
            let own = cache.status(cache.partition_of(key.as_str())).unwrap().state == OwnerState::Active;
            elsewhere += usize::from(!own);
            assert_eq!(cache.get_key(key.as_str()).await.unwrap(), [user(i, "v")], "{}", cache.peer());
            assert_eq!(cache.with(local).get_key(key.as_str()).await.unwrap(), [user(i, "v")]);
        }
    }
    assert_eq!(elsewhere, 200, "two replicas on three nodes");
}

#[tokio::test(start_paused = true)]
async fn measured_a_quorum_read_is_not_one_stale_answer() {
    let (network, _nodes, all) = three_nodes(&config().replicas(3)).await;
    let key = key_with_primary(&all[0], "a", 0);
    all[0].put(record![key.as_str(), "old"]).await.unwrap();
    // a's writes reach c late, so c's replica is stale when it is read.
    network.delay("a", "c", Duration::from_millis(300)..Duration::from_millis(301));
    all[0].put(record![key.as_str(), "new"]).await.unwrap();
    for cache in &all {
        let quorum = cache.with(CallOptions::new().read_mode(ReadMode::Quorum));
        let found = quorum.get_key(key.as_str()).await.unwrap();
        assert_eq!(found, [record![key.as_str(), "new"]], "{}", cache.peer());
    }
    // Without a majority of the owners, the read fails.
    network.freeze("a");
    network.freeze("b");
    let quorum = CallOptions::new().read_mode(ReadMode::Quorum).timeout(Duration::from_millis(300));
    assert!(all[2].with(quorum).get_key(key.as_str()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn measured_a_delete_on_one_side_of_a_split_survives_the_merge() {
    let (network, nodes, all) = three_nodes(&config().replicas(3).write_mode(WriteMode::Async)).await;
    fill(&all[0], 100, "v").await;
    split(&network, &nodes, &["a", "b"], &["c"]).await;
    for i in 0..50 {
        assert_eq!(all[0].delete_key(format!("user:{i}")).await.unwrap(), 1);
    }
    heal(&network, &nodes, &all).await;
    for cache in &all {
        for i in 0..100 {
            let found = cache.get_key(format!("user:{i}")).await.unwrap();
            assert_eq!(found.len(), usize::from(i >= 50), "user:{i} on {}", cache.peer());
        }
    }
    assert_replicas_agree(&all).await;
}

// ---- publicly reported faults

#[tokio::test(start_paused = true)]
async fn cache_01_third_join_empties() {
    const KEYS: usize = scaled(1000);
    let network = Network::new();
    let (mut nodes, mut all): (Vec<Muster>, Vec<Cache>) = (Vec::new(), Vec::new());
    for (i, name) in ["a", "b", "c", "d"].into_iter().enumerate() {
        nodes.push(start(&network, name).await);
        all.push(open(&nodes[i], &config()).await);
        settled(&nodes, &all).await;
        if i == 0 {
            fill(&all[0], KEYS, "v").await;
        }
        for cache in &all {
            assert_eq!(
                count_readable(cache, KEYS, "v").await,
                KEYS,
                "after {name} joined, on {}",
                cache.peer()
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cache_02_join_without_sync() {
    for connected_first in [false, true] {
        let network = Network::new();
        let a = start(&network, "a").await;
        let at_a = open(&a, &lenient()).await;
        ready(std::slice::from_ref(&at_a)).await;
        fill(&at_a, 200, "v").await;
        if !connected_first {
            network.cut("a", "b");
        }
        let b = start_alone(&network, "b").await;
        let at_b = if connected_first {
            settle(&[a.clone(), b.clone()]).await;
            open(&b, &lenient()).await
        } else {
            let at_b = open(&b, &lenient()).await;
            ready(std::slice::from_ref(&at_b)).await;
            network.heal_all();
            settle(&[a.clone(), b.clone()]).await;
            at_b
        };
        // Reads are correct immediately, whether local or forwarded.
        assert_eq!(count_readable(&at_b, 200, "v").await, 200, "connected first: {connected_first}");
        ready(&[at_a.clone(), at_b.clone()]).await;
        for cache in [&at_a, &at_b] {
            assert_eq!(count_readable(cache, 200, "v").await, 200);
            assert_eq!(local_len(cache), 200, "two replicas");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cache_04_no_active_repair() {
    const KEYS: usize = scaled(1000);
    let (network, mut nodes, mut all) = three_nodes(&config()).await;
    fill(&all[0], KEYS, "v").await;
    network.crash("c");
    remove_node("c", &mut nodes, &mut all);
    // Repair happens without any read.
    settled(&nodes, &all).await;
    for cache in &all {
        let here = cache.scan(Partition::All, 0, |n, _| n + 1).unwrap();
        assert_eq!((here.value, here.complete), (KEYS, true), "each of the two nodes has a full replica");
    }
    // A second crash therefore loses nothing either, once the first node has lost its vote.
    tokio::time::sleep(2 * config().loss_grace).await;
    network.crash("b");
    remove_node("b", &mut nodes, &mut all);
    settled(&nodes, &all).await;
    assert_eq!(count_readable(&all[0], KEYS, "v").await, KEYS);
}

#[tokio::test(start_paused = true)]
async fn cache_06_quorum_not_met_says_ok() {
    let (network, _nodes, all) = three_nodes(&config().replicas(3).min_copies(2)).await;
    let key = key_with_primary(&all[0], "a", 0);
    all[0].put(record![key.as_str(), "before"]).await.unwrap();
    network.cut("a", "b");
    network.cut("a", "c");
    let too_few = |error: &CacheError| {
        matches!(
            error,
            CacheError::NotEnoughAcks { got: 1, need: 2 } | CacheError::NoQuorum { got: 1, need: 2 }
        )
    };
    // Once before the cut is detected and once after.
    for _ in 0..2 {
        let put = all[0].put(record![key.as_str(), "during"]).await.unwrap_err();
        assert!(too_few(&put), "{put}");
        let delete = all[0].delete_key(key.as_str()).await.unwrap_err();
        assert!(too_few(&delete), "{delete}");
        match all[0].put_batch([record![key.as_str(), "batch"]]).await.unwrap_err() {
            CacheError::Batch { failed, applied: 0, .. } => assert!(too_few(&failed[0].1), "{}", failed[0].1),
            other => panic!("{other}"),
        }
        match all[0].delete_all().await.unwrap_err() {
            CacheError::Partial { missing, .. } => {
                assert_eq!(missing.len(), 32);
                let served_here = |partition| all[0].status(partition).is_some_and(|status| status.serving);
                let here = missing.iter().filter(|(partition, _)| served_here(*partition));
                let few: Vec<bool> = here.map(|(_, error)| too_few(error)).collect();
                assert!(!few.is_empty() && few.iter().all(|few| *few), "{missing:?}");
            }
            other => panic!("{other}"),
        }
    }
}

/// The converse: one silent replica does not fail a write, and an acknowledged write is on two replicas.
#[tokio::test(start_paused = true)]
async fn cache_06_an_acknowledged_write_is_replicated() {
    let (network, mut nodes, mut all) = three_nodes(&config().replicas(3)).await;
    let key = key_with_primary(&all[0], "a", 0);
    network.freeze("c");
    all[0].put(record![key.as_str(), 1]).await.unwrap();
    network.crash("a");
    network.thaw("c");
    remove_node("a", &mut nodes, &mut all);
    settled(&nodes, &all).await;
    assert_eq!(all[1].get_key(key.as_str()).await.unwrap(), [record![key.as_str(), 1]]);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn cache_08_put_during_state_transfer() {
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let small = config().chunk_bytes(1024).transfer_rate(64 << 10);
    let mut all = open_all(&nodes, &small).await;
    let large = "x".repeat(1000);
    fill(&all[0], 600, &large).await;
    // Slow links to the new node: each of the many chunks takes a round trip of 100 ms.
    for name in ["a", "b", "c"] {
        network.delay(name, "d", Duration::from_millis(50)..Duration::from_millis(51));
        network.delay("d", name, Duration::from_millis(50)..Duration::from_millis(51));
    }
    nodes.push(start(&network, "d").await);
    all.push(open(&nodes[3], &small).await);
    settle(&nodes).await;
    let filling = || partitions(&all[3]).filter(|status| status.state == OwnerState::Syncing).count();
    // Until the handshake, all 32 partitions count as syncing.
    eventually("the state transfer has started", || (1..32).contains(&filling())).await;
    let writes: Vec<_> = (0..600)
        .map(|i| {
            let new = all[3].clone();
            tokio::spawn(async move {
                match i % 3 {
                    0 => new.put(user(i, "new")).await.unwrap(),
                    1 => assert_eq!(new.delete_key(format!("user:{i}")).await.unwrap(), 1),
                    _ => {}
                }
            })
        })
        .collect();
    for write in writes {
        write.await.unwrap();
    }
    assert!(filling() > 0, "the writes must overlap the state transfer");
    ready(&all).await;
    for cache in &all {
        for i in 0..600 {
            let found = cache.get_key(format!("user:{i}")).await.unwrap();
            match i % 3 {
                0 => assert_eq!(found, [user(i, "new")]),
                1 => assert_eq!(found, []),
                _ => assert_eq!(found, [user(i, &large)]),
            }
        }
    }
}

/// Versions increase across deletes and across a takeover, so an old tombstone cannot remove a newer write.
#[tokio::test(start_paused = true)]
async fn versions_rise_over_deletes_and_a_takeover() {
    let (network, mut nodes, mut all) = three_nodes(&config()).await;
    let session = all[0].session();
    let partition = all[0].partition_of("k");
    let mut last = None;
    for round in 0..20 {
        session.put(record!["k", round]).await.unwrap();
        session.delete_key("k").await.unwrap();
        assert!(session.last_write(partition) > last, "versions must increase");
        last = session.last_write(partition);
    }
    let primary = primary_of(&all[0], "k").unwrap();
    network.crash(&primary);
    remove_node(&primary, &mut nodes, &mut all);
    settled(&nodes, &all).await;
    let session = all[0].session();
    session.put(record!["k", "v2"]).await.unwrap();
    assert!(session.last_write(partition) > last, "versions must increase across a takeover");
    for cache in &all {
        assert_eq!(
            cache.get_key("k").await.unwrap(),
            [record!["k", "v2"]],
            "an old tombstone removed the write"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn cache_13_merge_drops_primary_only() {
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let mut all = open_all(&nodes, &lenient()).await;
    let conflicts = Arc::new(AtomicUsize::new(0));
    for cache in &all {
        let conflicts = conflicts.clone();
        cache.on_conflict(move |_, _| {
            conflicts.fetch_add(1, Ordering::SeqCst);
            panic!("injected panic in the conflict callback");
        });
    }
    fill(&all[0], 60, "v").await;
    split(&network, &nodes, &["a"], &["b"]).await;
    for i in 0..60 {
        all[0].delete_key(format!("user:{i}")).await.unwrap();
        if i % 2 == 0 {
            all[1].put(user(i, "other side")).await.unwrap();
        }
    }
    heal(&network, &nodes, &all).await;
    assert_replicas_agree(&all).await;
    let merged = local_len(&all[0]);
    assert!(merged <= 30, "a key that only one side deleted must stay deleted");
    eventually("each loser is reported", || conflicts.load(Ordering::SeqCst) >= 30).await;
    eventually("each panic is counted", || all.iter().map(|c| c.stats().panics).sum::<u64>() >= 30).await;
    // A failover resurrects no deleted record.
    network.crash("a");
    remove_node("a", &mut nodes, &mut all);
    settled(&nodes, &all).await;
    let found = all[0].get_by_match_object(Partition::All, pattern![_, _]).await.unwrap();
    assert_eq!(found.len(), merged);
    assert!(found.iter().all(|record| record.get(1) == Some(&Term::from("other side"))));
}

#[tokio::test(start_paused = true)]
async fn cache_17_stopping_node_breaks_puts() {
    let (_network, nodes, all) = three_nodes(&config()).await;
    fill(&all[0], 300, "v").await;
    all[1].close();
    assert_eq!(nodes[0].connected().len(), 2, "its node stays");
    // Once immediately and once after its partitions have moved.
    for value in ["v", "w"] {
        for cache in [&all[0], &all[2]] {
            assert_eq!(count_readable(cache, 300, value).await, 300);
        }
        ready(&[all[0].clone(), all[2].clone()]).await;
        fill(&all[2], 300, "w").await;
    }
    assert_eq!(all[1].get_key("user:1").await.unwrap_err(), CacheError::Stopped);
}

// ---- lost responses

/// The primary applies the delete and crashes before its response arrives. The next primary answers the
/// repeat with the first count, and the session records the delete's version.
#[tokio::test(start_paused = true)]
async fn a_session_remembers_a_delete_whose_first_answer_was_lost() {
    let (network, mut nodes, mut all) = three_nodes(&config()).await;
    let keys = (0..1000).map(|i| format!("k{i}"));
    let key = keys.into_iter().find(|key| {
        let owners = all[2].status(all[2].partition_of(key.as_str())).unwrap().owners;
        owners.iter().map(|owner| owner.node.as_str()).eq(["a", "b"])
    });
    let key = key.expect("some partition is kept by a and b");
    let partition = all[2].partition_of(key.as_str());
    let session = all[2].session();
    session.put(record![key.as_str(), 1]).await.unwrap();
    let put = session.last_write(partition).unwrap();
    // a's response to c is slow; its replication to b is not.
    network.delay("a", "c", Duration::from_secs(2)..Duration::from_secs(3));
    let (deleting, k) = (session.clone(), key.clone());
    let delete = tokio::spawn(async move { deleting.delete_key(k.as_str()).await });
    let held = |cache: &Cache| cache.status(partition).unwrap().records;
    let before = held(&all[1]);
    eventually("b has the delete", || held(&all[1]) < before).await;
    assert!(!delete.is_finished());
    network.crash("a");
    remove_node("a", &mut nodes, &mut all);
    assert_eq!(delete.await.unwrap(), Ok(1));
    assert!(session.last_write(partition).unwrap() > put);
    let nearest = session.with(CallOptions::new().read_mode(ReadMode::Local));
    assert_eq!(nearest.get_key(key.as_str()).await.unwrap(), []);
}

// ---- draining

#[tokio::test(start_paused = true)]
async fn draining_a_node_loses_no_data() {
    let (_network, mut nodes, mut all) = three_nodes(&config()).await;
    fill(&all[0], 300, "v").await;
    nodes[1].drain(WATCHDOG).await.unwrap();
    assert!(partitions(&all[1]).all(|status| !status.serving));
    assert_eq!(count_readable(&all[1], 300, "v").await, 300, "it still forwards");
    nodes[1].shutdown().await;
    remove_node("b", &mut nodes, &mut all);
    assert_eq!(count_readable(&all[0], 300, "v").await, 300);
    settled(&nodes, &all).await;
    assert_eq!(count_readable(&all[1], 300, "v").await, 300);
}

/// With no node to take over, the drain fails without waiting for its deadline.
#[tokio::test(start_paused = true)]
async fn draining_the_last_node_fails_immediately() {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let all = open_all(&nodes, &config()).await;
    fill(&all[0], 100, "v").await;
    nodes[0].drain(WATCHDOG).await.unwrap();
    nodes[0].shutdown().await;
    let start = tokio::time::Instant::now();
    let of_cache = all[1].drain(WATCHDOG).await.unwrap_err();
    assert_eq!(of_cache.without_taker, ["users"]);
    let timeout = nodes[1].drain(WATCHDOG).await.unwrap_err();
    assert_eq!((timeout.caches, timeout.waiting_for), (vec!["users".to_owned()], vec![]));
    assert_eq!(timeout.without_taker, ["users"]);
    assert!(start.elapsed() < WATCHDOG, "{:?}", start.elapsed());
    assert_eq!(count_readable(&all[1], 100, "v").await, 100, "it keeps serving until shutdown");
    // An empty cache has nothing to hand over.
    all[1].delete_all().await.unwrap();
    nodes[1].drain(WATCHDOG).await.unwrap();
}

/// A drain returns `Ok` only if other nodes hold all of the data.
#[tokio::test(start_paused = true)]
async fn a_drain_interrupted_by_shutdown_fails() {
    for by_close in [true, false] {
        let network = Network::new();
        let slow = config().transfer_rate(64 << 10).max_record_len(32 << 10);
        let mut nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
        let all = open_all(&nodes, &slow).await;
        fill(&all[0], 200, &"x".repeat(10_000)).await;
        let drained = all[0].clone();
        let drain = tokio::spawn(async move { drained.drain(WATCHDOG).await });
        advance_time(Duration::from_secs(1)).await;
        assert!(!drain.is_finished(), "the transfer rate must keep the drain running");
        if by_close {
            all[0].close();
        } else {
            nodes.remove(0).shutdown().await;
        }
        let error = drain.await.unwrap().unwrap_err();
        assert!(error.stopped && !error.is_retryable(), "{error}");
        assert_eq!(error.caches, ["users"]);
        assert!(all[0].drain(WATCHDOG).await.unwrap_err().stopped, "a later drain fails too");
        // A completed drain stays `Ok` after the cache is closed.
        let rest = all[1].drain(WATCHDOG).await;
        rest.unwrap();
        all[1].close();
        all[1].drain(WATCHDOG).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_returning_node_regains_its_partitions() {
    const KEYS: usize = scaled(300);
    let (network, mut nodes, mut all) = three_nodes(&config()).await;
    fill(&all[0], KEYS, "v").await;
    for round in 0..3 {
        let name = ["a", "b", "c"][round];
        network.crash(name);
        remove_node(name, &mut nodes, &mut all);
        settled(&nodes, &all).await;
        nodes.push(start(&network, name).await);
        all.push(open(nodes.last().unwrap(), &config()).await);
        settled(&nodes, &all).await;
        for cache in &all {
            assert_eq!(count_readable(cache, KEYS, "v").await, KEYS, "round {round}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn measured_many_tasks_on_several_threads_lose_nothing_while_a_node_drains() {
    let network = tolerant_network();
    let nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let all = open_all(&nodes, &tolerant_config()).await;
    let mut tasks = Vec::new();
    for task in 0..8usize {
        let cache = all[[0, 2][task % 2]].clone();
        tasks.push(tokio::spawn(async move {
            for i in 0..200 {
                cache.put(record![format!("{task}:{i}"), i]).await.unwrap();
                let found = cache.get_key(format!("{task}:{i}")).await.unwrap();
                assert_eq!(found, [record![format!("{task}:{i}"), i]]);
            }
        }));
    }
    nodes[1].drain(WATCHDOG).await.unwrap();
    nodes[1].shutdown().await;
    for task in tasks {
        task.await.unwrap();
    }
    let records = all[0].get_by_match_object(Partition::All, pattern![_, _]).await.unwrap();
    assert_eq!(records.len(), 1600);
}

/// `transfer_rate` is shared by all partitions of a node, so concurrent transfers do not overload a new node.
#[tokio::test(start_paused = true)]
async fn the_transfer_rate_is_per_node_not_per_partition() {
    let network = Network::new();
    let slow = config().partitions(8).transfer_rate(64 << 10);
    let mut nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let mut all = open_all(&nodes, &slow).await;
    let large = "x".repeat(10_000);
    fill(&all[0], 128, &large).await;
    nodes.push(start(&network, "c").await);
    let start = tokio::time::Instant::now();
    all.push(open(&nodes[2], &slow).await);
    settled(&nodes, &all).await;
    eventually("the end of rebalancing", || partitions(&all[0]).all(|p| p.owners == p.wanted)).await;
    let taken: u64 = partitions(&all[2]).map(|status| status.bytes).sum();
    // Two senders, each at its own rate. Halving the time allows for their initial burst.
    let least = Duration::from_secs_f64(taken as f64 / f64::from(2 * (64 << 10))) / 2;
    assert!(taken > 300_000 && start.elapsed() > least, "{taken} bytes in {:?}", start.elapsed());
    for cache in &all {
        assert_eq!(count_readable(cache, 128, &large).await, 128);
    }
}

// ---- over a real network

#[cfg(feature = "tcp")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_over_tcp() {
    let mut nodes: Vec<Muster> = Vec::new();
    let mut seed = None;
    for name in ["a", "b", "c"] {
        let mut builder = tolerant_tcp(name);
        if let Some(seed) = &seed {
            builder = builder.seed(seed);
        }
        let transport = Arc::new(builder.build().unwrap());
        nodes.push(Muster::builder("rooms").transport(transport.clone()).start().await.unwrap());
        seed.get_or_insert_with(|| transport.local_addr().unwrap().to_string());
    }
    settle(&nodes).await;
    let mut all = open_all(&nodes, &tolerant_config()).await;
    let large = "x".repeat(20_000);
    fill(&all[0], 100, &large).await;
    for cache in &all {
        assert_eq!(count_readable(cache, 100, &large).await, 100);
    }
    let session = all[0].session();
    session.put(user(0, "mine")).await.unwrap();
    let followed = all[2].session_from(&session.token()).unwrap();
    assert_eq!(followed.get_key("user:0").await.unwrap(), [user(0, "mine")]);
    nodes[1].shutdown().await;
    remove_node("b", &mut nodes, &mut all);
    settled(&nodes, &all).await;
    assert_eq!(count_readable(&all[1], 100, &large).await, 99, "one record has a different value");
}
