//! Write mode `Strong` end to end, through the handle, the driver and the memory transport.

use std::time::Duration;

use muster_router::cache::{
    Applied, Cache, CacheConfig, CacheError, CallOptions, LossPolicy, ReadMode, WriteMode,
};
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, Reason, record};

use crate::cluster::*;
use crate::healing::{losses, placed, restart};
use crate::support::*;

fn strong() -> CacheConfig {
    CacheConfig::new("strong").partitions(16).write_mode(WriteMode::Strong).expected_nodes(Some(3))
}

#[tokio::test(start_paused = true)]
async fn strong_writes_survive_a_crash_a_join_and_a_drain() {
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let mut all = open_all(&nodes, &strong()).await;
    fill(&all[0], 300, "v").await;
    for cache in &all {
        assert_eq!(count_readable(cache, 300, "v").await, 300, "{}", cache.peer());
    }
    network.crash("b");
    remove_node("b", &mut nodes, &mut all);
    assert_eq!(count_readable(&all[0], 300, "v").await, 300, "an operation waits for the takeover");
    settled(&nodes, &all).await;
    for name in ["d", "e"] {
        nodes.push(start(&network, name).await);
        all.push(open(nodes.last().unwrap(), &strong()).await);
        settled(&nodes, &all).await;
        assert_eq!(count_readable(all.last().unwrap(), 300, "v").await, 300);
    }
    let key = key_with_primary(&all[0], "d", 0);
    all[0].put(record![key.as_str(), 1]).await.unwrap();
    assert_eq!(all[1].get_key(key.as_str()).await.unwrap(), [record![key.as_str(), 1]]);
    assert_eq!(all[1].delete_key(key.as_str()).await.unwrap(), 1);
    assert_eq!(all[2].get_key(key.as_str()).await.unwrap(), []);
    // a drains during writes and shuts down immediately afterwards.
    assert!(partitions(&all[0]).any(|status| status.serving), "a has something to hand over");
    let writer = all[1].clone();
    let writes = tokio::spawn(async move { fill(&writer, 300, "w").await });
    nodes[0].drain(WATCHDOG).await.unwrap();
    assert!(partitions(&all[0]).all(|status| !status.serving && status.records == 0));
    nodes[0].shutdown().await;
    remove_node("a", &mut nodes, &mut all);
    writes.await.unwrap();
    for cache in &all {
        assert_eq!(count_readable(cache, 300, "w").await, 300, "{}", cache.peer());
    }
    settled(&nodes, &all).await;
    // a's replicas have all moved, so another crash loses nothing.
    network.crash("c");
    remove_node("c", &mut nodes, &mut all);
    assert_eq!(count_readable(&all[0], 300, "w").await, 300);
}

/// An owner freezes during strong writes, so some commit and some cannot. An acknowledged write survives its
/// primary. A failed write may be visible only if its error allows that.
#[tokio::test(start_paused = true)]
async fn measured_a_failed_strong_write_is_an_error_and_an_acknowledged_one_survives() {
    let (network, mut nodes, mut all) = three_nodes(&strong().expected_nodes(Some(3))).await;
    fill(&all[0], 60, "before").await;
    network.freeze("c");
    // A write needs every owner to prepare it, so the writes to c's partitions must time out.
    let short_timeout = with_timeout(&all[0], Duration::from_millis(300));
    let kept_by_c: Vec<bool> = (0..60)
        .map(|i| {
            let status = all[0].status(all[0].partition_of(format!("user:{i}"))).unwrap();
            status.owners.iter().any(|owner| owner.node.as_str() == "c")
        })
        .collect();
    let writes: Vec<_> = (0..60)
        .map(|i| {
            let cache = short_timeout.clone();
            tokio::spawn(async move { cache.put(user(i, "after")).await })
        })
        .collect();
    let mut answers = Vec::new();
    for write in writes {
        answers.push(write.await.unwrap());
    }
    for (i, answer) in answers.iter().enumerate() {
        assert_eq!(answer.is_err(), kept_by_c[i], "user:{i}: {answer:?}");
    }
    assert!(answers.iter().any(Result::is_ok) && answers.iter().any(Result::is_err));
    network.thaw("c");
    settled(&nodes, &all).await;
    let mut now = Vec::new();
    for (i, answer) in answers.iter().enumerate() {
        let found = all[1].get_key(format!("user:{i}")).await.unwrap();
        let (old, new) = ([user(i, "before")], [user(i, "after")]);
        match answer.as_ref().map_err(CacheError::applied) {
            Ok(()) => assert_eq!(found, new, "user:{i} was acknowledged"),
            Err(Applied::No) => assert_eq!(found, old, "user:{i} has failed"),
            Err(Applied::Yes | Applied::Unknown) => assert!(found == old || found == new, "{found:?}"),
        }
        now.push(found);
    }
    // The results are the same on every node, before and after a crash.
    for round in 0..2 {
        for cache in &all {
            for (i, known) in now.iter().enumerate() {
                assert_eq!(cache.get_key(format!("user:{i}")).await.unwrap(), *known, "on {}", cache.peer());
            }
        }
        if round == 0 {
            network.crash("a");
            remove_node("a", &mut nodes, &mut all);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_side_of_a_split_continues_only_with_a_quorum() {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let all = open_all(&nodes, &strong()).await;
    fill(&all[0], 100, "before").await;
    let keys: Vec<_> = ["a", "b", "c"].into_iter().map(|node| key_with_primary(&all[0], node, 0)).collect();
    split(&network, &nodes, &["c"], &["a", "b"]).await;
    // The majority serves every partition.
    for key in &keys {
        all[0].put(record![key.as_str(), "after"]).await.unwrap();
    }
    // The minority can neither write nor read, as its data may be stale.
    let short_timeout = with_timeout(&all[2], Duration::from_millis(500));
    for key in &keys {
        short_timeout.put(record![key.as_str(), "alone"]).await.unwrap_err();
        short_timeout.get_key(key.as_str()).await.unwrap_err();
    }
    // Nor can an operator on the minority side discard the majority's data, now or after healing.
    for partition in partitions(&all[2]).map(|status| status.partition) {
        let refused = all[2].accept_loss(partition).unwrap_err();
        assert!(matches!(refused, CacheError::NoQuorum { .. }), "{refused}");
    }
    network.heal("c", "a");
    network.heal("c", "b");
    settled(&nodes, &all).await;
    for key in &keys {
        for cache in &all {
            assert_eq!(cache.get_key(key.as_str()).await.unwrap(), [record![key.as_str(), "after"]]);
        }
    }
}

// Catches: an epoch from before the start of a lineage that is treated as part of it, so that the read
// returns "not found".
#[tokio::test(start_paused = true)]
async fn a_session_reports_a_strong_write_lost_by_accept_loss() {
    let (network, mut nodes, mut all) = three_nodes(&strong().replicas(1)).await;
    let key = key_with_primary(&all[0], "c", 0);
    let session = all[0].session();
    session.put(record![key.as_str(), "mine"]).await.unwrap();
    network.crash("c");
    remove_node("c", &mut nodes, &mut all);
    settle(&nodes).await;
    let partition = all[0].partition_of(key.as_str());
    all[0].accept_loss(partition).unwrap();
    all[1].put(record![key.as_str(), "of another"]).await.unwrap();
    all[1].delete_key(key.as_str()).await.unwrap();
    for cache in &all {
        let session = cache.session_from(&session.token()).unwrap();
        let lost = session.get_key(key.as_str()).await.unwrap_err();
        assert!(matches!(lost, CacheError::WriteLost { .. }), "{}: {lost}", cache.peer());
        session.forget(partition);
        assert_eq!(session.get_key(key.as_str()).await.unwrap(), []);
    }
}

// Catches: epoch counters that restart with the cluster. A version from the earlier cluster would look newer
// than the primary's, and the read would wait until its deadline.
#[tokio::test(start_paused = true)]
async fn a_session_from_a_previous_cluster_fails_immediately() {
    let (network, mut nodes, mut all) = three_nodes(&strong()).await;
    let key = key_with_primary(&all[0], "c", 0);
    let young = all[0].session();
    young.put(record![key.as_str(), "mine"]).await.unwrap();
    // Each crash and rejoin raises the epoch.
    for _ in 0..2 {
        network.crash("c");
        remove_node("c", &mut nodes, &mut all);
        settle(&nodes).await;
        nodes.push(start(&network, "c").await);
        all.push(open(nodes.last().unwrap(), &strong()).await);
        settled(&nodes, &all).await;
    }
    let old = all[0].session();
    old.put(record![key.as_str(), "mine"]).await.unwrap();
    let tokens = [young.token(), old.token()];
    assert!(tokens[0] != tokens[1]);
    ["a", "b", "c"].iter().for_each(|name| network.crash(name));
    drop((nodes, all));
    let nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let all = open_all(&nodes, &strong()).await;
    for cache in &all {
        for token in &tokens {
            let began = tokio::time::Instant::now();
            let lost = cache.session_from(token).unwrap().get_key(key.as_str()).await.unwrap_err();
            assert!(matches!(lost, CacheError::WriteLost { .. }), "{}: {lost}", cache.peer());
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn startup_waits_for_all_expected_nodes() {
    let network = Network::new();
    let mut nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let mut all = vec![open(&nodes[0], &strong()).await, open(&nodes[1], &strong()).await];
    let short_timeout = with_timeout(&all[0], Duration::from_secs(5));
    let error = short_timeout.put(record!["k", 1]).await.unwrap_err();
    assert!(matches!(error, CacheError::NotActive { .. } | CacheError::NoQuorum { .. }), "{error}");
    nodes.push(start(&network, "c").await);
    all.push(open(&nodes[2], &strong()).await);
    settled(&nodes, &all).await;
    all[0].put(record!["k", 1]).await.unwrap();
    let by_quorum = all[1].with(CallOptions::new().read_mode(ReadMode::Quorum));
    assert_eq!(by_quorum.get_key("k").await.unwrap(), [record!["k", 1]]);
}

#[tokio::test(start_paused = true)]
async fn strong_without_expected_nodes_is_refused() {
    let network = Network::new();
    let nodes = cluster(&network, ["a"]).await;
    let error = nodes[0].cache(strong().expected_nodes(None)).await.err().unwrap();
    assert!(
        error.to_string().contains("expected_nodes is none; expected 3 to 1024 with write_mode strong"),
        "{error}"
    );
}

// Catches: a rate limit per partition, which lets concurrent transfers overload a new node.
#[tokio::test(start_paused = true)]
async fn replicas_of_a_strong_cache_are_filled_at_the_node_transfer_rate() {
    let network = Network::new();
    let slow = strong().partitions(32).transfer_rate(64 << 10);
    let mut nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let mut all = open_all(&nodes, &slow).await;
    let large = "x".repeat(10_000);
    fill(&all[0], 128, &large).await;
    nodes.push(start(&network, "d").await);
    let start = tokio::time::Instant::now();
    all.push(open(&nodes[3], &slow).await);
    settled(&nodes, &all).await;
    eventually("the end of rebalancing", || partitions(&all[0]).all(|p| p.owners == p.wanted)).await;
    let taken: u64 = partitions(&all[3]).map(|status| status.bytes).sum();
    // Three senders, each at its own rate. Halving the time allows for their initial burst.
    let least = Duration::from_secs_f64(taken as f64 / f64::from(3 * (64 << 10))) / 2;
    assert!(taken > 300_000 && start.elapsed() > least, "{taken} bytes in {:?}", start.elapsed());
}

// Catches: drained voters that still count towards the majority, including a drained Raft leader.
#[tokio::test(start_paused = true)]
async fn a_cache_that_is_drained_to_one_node_grows_back_to_full_replication() {
    let config = strong().partitions(4);
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    fill(&all[0], 50, "v").await;
    for name in ["a", "b"] {
        nodes[0].drain(WATCHDOG).await.unwrap();
        nodes[0].shutdown().await;
        remove_node(name, &mut nodes, &mut all);
        settled(&nodes, &all).await;
    }
    fill(&all[0], 50, "w").await;
    for name in ["d", "e"] {
        nodes.push(start(&network, name).await);
        all.push(open(nodes.last().unwrap(), &config).await);
    }
    settle(&nodes).await;
    placed(&all).await;
    assert!(partitions(&all[0]).all(|status| status.owners.len() == 2));
    network.crash("c");
    assert_eq!(count_readable(&all[1], 50, "w").await, 50);
}

// Catches: resting on two voters, of which a crash strands the other; `safe_to_restart` hiding that a crash
// would stop the group.
#[tokio::test(start_paused = true)]
async fn after_a_drain_to_two_nodes_either_may_crash_and_return() {
    let config = strong().partitions(2);
    for crashed in ["b", "c"] {
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        fill(&all[0], 20, "v").await;
        nodes[0].drain(WATCHDOG).await.unwrap();
        nodes[0].shutdown().await;
        remove_node("a", &mut nodes, &mut all);
        settled(&nodes, &all).await;
        for node in &nodes {
            let reasons = node.health().safe_to_restart.reasons;
            assert!(matches!(reasons[..], [Reason::CacheNoSpareVoter { .. }]), "{reasons:?}");
        }
        restart(&network, &[crashed], &config, (&mut nodes, &mut all)).await;
        nodes.push(start(&network, "a").await);
        all.push(open(&nodes[2], &config).await);
        settle(&nodes).await;
        placed(&all).await;
        assert_eq!(count_readable(&all[2], 20, "v").await, 20, "{crashed} crashed");
        // Each shard has its own group. One without a partition can add its voters a Raft heartbeat after `placed`.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(nodes[2].health().safe_to_restart.reasons, []);
    }
}

// Catches: a drain that leaves a majority of which one voter has stopped unnoticed.
#[tokio::test(start_paused = true)]
async fn a_drain_beside_a_silent_voter_keeps_the_majority() {
    let config = strong().partitions(2);
    for (drained, silent) in [(0, "b"), (1, "a"), (2, "b")] {
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        fill(&all[0], 20, "v").await;
        network.freeze(silent);
        nodes[drained].drain(WATCHDOG).await.unwrap();
        nodes[drained].shutdown().await;
        network.crash(silent);
        remove_node(["a", "b", "c"][drained], &mut nodes, &mut all);
        remove_node(silent, &mut nodes, &mut all);
        settled(&nodes, &all).await;
        assert_eq!(count_readable(&all[0], 20, "v").await, 20);
        fill(&all[0], 20, "w").await;
    }
}

// Catches: keeping a config of the lost group, which makes the new group's configs look outdated; an error that
// counts the connected nodes instead of naming the missing one.
#[tokio::test(start_paused = true)]
async fn a_cache_that_has_lost_two_of_three_voters_names_the_missing_node_and_keeps_the_survivors_data() {
    let config = strong().partitions(8);
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    placed(&all).await;
    fill(&all[0], 50, "v").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let (kept, key) = (local_len(&all[2]), key_with_primary(&all[2], "a", 0));
    assert!(kept > 0 && kept < 50);
    network.crash("b");
    remove_node("b", &mut nodes, &mut all);
    // A node with another name makes up `expected_nodes`, but does not show that b has stopped.
    restart(&network, &["a"], &config, (&mut nodes, &mut all)).await;
    nodes.push(start(&network, "d").await);
    all.push(open(&nodes[2], &config).await);
    settle(&nodes).await;
    let lacks_b = "the consensus group cannot decide: it has lost the majority of its voters, and waits for these \
                   nodes to return or restart: b; nothing was changed";
    for (cache, cause) in
        all.iter().zip([lacks_b, "has not admitted this node", "has not admitted this node"])
    {
        let put = cache.put(record![key.as_str(), 1]).await.unwrap_err();
        // A node that is not admitted fails its operations as at the first start.
        let of_put = if cause == lacks_b { cause } else { "has no active owner" };
        for (error, cause) in [(put, of_put), (cache.accept_all_losses().unwrap_err(), cause)] {
            assert!(error.to_string().contains(cause), "{}: {error}", cache.peer());
            assert!(error.is_retryable() && error.applied() == Applied::No);
        }
    }
    nodes.push(start(&network, "b").await);
    all.push(open(&nodes[3], &config).await);
    settle(&nodes).await;
    placed(&all).await;
    assert!(losses(&all) > 0);
    assert_eq!(count_readable(&all[1], 50, "v").await, kept);
    fill(&all[1], 50, "w").await;
}

// Catches: a new group that silently creates the partitions of which its founders have not heard
#[tokio::test(start_paused = true)]
async fn a_survivor_outside_the_group_keeps_its_copies_and_all_losses_are_reported() {
    survive_outside_the_group(256).await;
}

// Catches: a shard that has received no copy, and takes the new group for the cache's first
#[tokio::test(start_paused = true)]
async fn a_survivor_outside_the_group_reports_the_losses_of_every_shard() {
    survive_outside_the_group(4).await;
}

async fn survive_outside_the_group(partitions: u32) {
    let config = strong().partitions(partitions);
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    add_latency(&network);
    placed(&all).await;
    fill(&all[0], 300, "v").await;
    let served = |i: &usize| all[2].status(all[2].partition_of(format!("user:{i}"))).unwrap().serving;
    let kept = (0..300).filter(served).count();
    network.crash("b");
    remove_node("b", &mut nodes, &mut all);
    // The group cannot admit the new a, but c sends it copies of the partitions that it serves.
    restart(&network, &["a"], &config, (&mut nodes, &mut all)).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    restart(&network, &["c"], &config, (&mut nodes, &mut all)).await;
    nodes.push(start(&network, "b").await);
    all.push(open(&nodes[2], &config).await);
    settle(&nodes).await;
    placed(&all).await;
    assert_eq!(count_readable(&all[1], 300, "v").await, kept);
    assert_eq!(losses(&all), u64::from(partitions));
}

/// Returns a cluster in which only the first node has the 20 records of the one partition. It was replaced as an owner
/// during a split, and both owners crashed before the heal.
async fn with_only_a_former_owner() -> (Network, Vec<Muster>, Vec<Cache>) {
    // The first three become the voters. The ring prefers the first and the last two as owners.
    let names = ["a", "b", "e", "c", "d"];
    let config = strong().partitions(1);
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(2)));
    let mut nodes = Vec::from(cluster(&network, names).await);
    let mut all = open_all(&nodes[..3], &config).await;
    all.extend(open_all(&nodes[3..], &config).await);
    placed(&all).await;
    fill(&all[0], 20, "v").await;
    for other in &names[1..] {
        network.cut(names[0], other);
    }
    tokio::time::sleep(Duration::from_secs(20)).await;
    for owner in &names[3..] {
        network.crash(owner);
        remove_node(owner, &mut nodes, &mut all);
    }
    network.heal_all();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let copies = all.iter().flat_map(partitions).map(|status| (status.records, status.serving));
    assert_eq!(Vec::from_iter(copies), [(20, false), (0, false), (0, false)]);
    (network, nodes, all)
}

// Catches: an empty restart on the operator's node, which discards another node's copy
#[tokio::test(start_paused = true)]
async fn accept_loss_on_another_node_keeps_the_copy_of_a_former_owner() {
    let (_network, _nodes, all) = with_only_a_former_owner().await;
    all[1].accept_all_losses().unwrap();
    placed(&all).await;
    assert_eq!(count_readable(&all[2], 20, "v").await, 20);
    assert_eq!(losses(&all), 1);
}

// Catches: a drain that drops the last copy of a stalled partition, and returns `Ok`
#[tokio::test(start_paused = true)]
async fn a_former_owner_with_the_last_copy_drains_only_after_the_restart() {
    let (_network, nodes, all) = with_only_a_former_owner().await;
    all[0].drain(Duration::from_secs(20)).await.unwrap_err();
    all[1].accept_all_losses().unwrap();
    nodes[0].drain(WATCHDOG).await.unwrap();
    nodes[0].shutdown().await;
    assert_eq!(count_readable(&all[2], 20, "v").await, 20);
}

/// Returns three voters with 40 records, and a fourth node that has been cut off from them for 10 s.
async fn with_a_learner_cut_off(config: &CacheConfig) -> (Network, Vec<Muster>, Vec<Cache>) {
    let (network, mut nodes, mut all) = three_nodes(config).await;
    network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(2)));
    nodes.push(start(&network, "d").await);
    all.push(open(&nodes[3], config).await);
    settle(&nodes).await;
    placed(&all).await;
    fill(&all[0], 40, "v").await;
    for voter in ["a", "b", "c"] {
        network.cut("d", voter);
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    (network, nodes, all)
}

// Catches: a learner that still knows its leader, and keeps a restart pending until the heal
#[tokio::test(start_paused = true)]
async fn accept_loss_fails_on_a_learner_that_is_cut_off() {
    let (network, nodes, all) = with_a_learner_cut_off(&strong().partitions(4)).await;
    assert_eq!(all[3].accept_all_losses(), Err(CacheError::NoQuorum { got: 0, need: 2 }));
    network.heal_all();
    settled(&nodes, &all).await;
    assert_eq!(count_readable(&all[3], 40, "v").await, 40);
}

// Catches: a primary of the old group that overwrites the new group's, because its epoch is higher; a missing report
#[tokio::test(start_paused = true)]
async fn a_node_that_returns_after_all_others_have_restarted_reports_every_partition_lost() {
    let config = strong().partitions(4);
    let (network, mut nodes, mut all) = with_a_learner_cut_off(&config).await;
    let (node, cache) = (nodes.remove(3), all.remove(3));
    restart(&network, &["a", "b", "c"], &config, (&mut nodes, &mut all)).await;
    placed(&all).await;
    fill(&all[0], 20, "w").await;
    network.heal_all();
    nodes.push(node);
    all.push(cache);
    settle(&nodes).await;
    placed(&all).await;
    assert_eq!(losses(&all), 4);
    assert_eq!(count_readable(&all[3], 20, "w").await, 20);
}

/// The delay of every packet. It widens the windows, which last a few round trips.
const LATENCY: Duration = Duration::from_millis(20);

/// Crashes `victim` this long after c has begun to drain, or to rejoin. Both return, while the third node
/// keeps writing. Returns true if that took a new consensus group.
async fn crash_during_a_change(is_rejoin: bool, victim: &str, after: Duration) -> bool {
    let config = strong().partitions(1);
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    for (from, to) in [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a"), ("b", "c"), ("c", "b")] {
        network.delay(from, to, LATENCY..LATENCY + Duration::from_millis(1));
    }
    placed(&all).await;
    fill(&all[0], 20, "v").await;
    let survivor = all[usize::from(victim == "a")].clone();
    if is_rejoin {
        network.crash("c");
        remove_node("c", &mut nodes, &mut all);
        settle(&nodes).await;
        placed(&all).await;
    }
    let (writer, (stop, mut stopped)) = (survivor.clone(), tokio::sync::oneshot::channel::<()>());
    let writes = tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        for i in 100.. {
            acknowledged.extend(writer.put(user(i, "w")).await.is_ok().then_some(i));
            tokio::time::sleep(Duration::from_millis(100)).await;
            if stopped.try_recv().is_ok() {
                break;
            }
        }
        acknowledged
    });
    let crash = async {
        tokio::time::sleep(after).await;
        network.crash(victim);
    };
    if is_rejoin {
        nodes.push(start(&network, "c").await);
        all.push(open(&nodes[2], &config).await);
        crash.await;
        restart(&network, &[victim], &config, (&mut nodes, &mut all)).await;
    } else {
        let (draining, leaving) = (all[2].clone(), nodes[2].clone());
        let drain = tokio::spawn(async move { draining.drain(WATCHDOG).await });
        crash.await;
        restart(&network, &[victim], &config, (&mut nodes, &mut all)).await;
        drain.await.unwrap().unwrap();
        leaving.shutdown().await;
        restart(&network, &["c"], &config, (&mut nodes, &mut all)).await;
    }
    placed(&all).await;
    stop.send(()).unwrap();
    for i in writes.await.unwrap() {
        assert_eq!(all[2].get_key(format!("user:{i}")).await.unwrap(), [user(i, "w")], "after {after:?}");
    }
    assert_eq!(count_readable(&all[2], 20, "v").await, 20, "after {after:?}");
    fill(&survivor, 20, "w").await;
    partitions(&survivor).any(|status| status.epoch.unwrap().counter > u32::MAX.into())
}

// Catches: a group that stays without a majority, because a crash took one of two voters or a second one of four.
#[tokio::test(start_paused = true)]
async fn a_crash_at_any_time_of_a_drain_or_a_rejoin_loses_nothing() {
    let (drain, rejoin) = match cfg!(debug_assertions) {
        true => ((440..470).step_by(20), (100..101).step_by(1)),
        false => ((0..700).step_by(10), (0..700).step_by(20)),
    };
    for (is_rejoin, times) in [(false, drain), (true, rejoin)] {
        let mut new_groups = 0;
        for (millis, victim) in times.zip(["a", "b"].into_iter().cycle()) {
            let hit = crash_during_a_change(is_rejoin, victim, Duration::from_millis(millis)).await;
            new_groups += usize::from(hit);
        }
        assert!(new_groups > 0, "no crash fell into the window; rejoin: {is_rejoin}");
    }
}

// Catches: a learner that keeps the lost group from being replaced, or whose data the new group discards.
#[tokio::test(start_paused = true)]
async fn a_node_that_outlives_all_voters_keeps_its_partitions() {
    let config = strong().partitions(8);
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    nodes.push(start(&network, "d").await);
    all.push(open(&nodes[3], &config).await);
    settle(&nodes).await;
    placed(&all).await;
    fill(&all[0], 50, "v").await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let kept = local_len(&all[3]);
    assert!(kept > 0 && kept < 50);
    restart(&network, &["a", "b", "c"], &config, (&mut nodes, &mut all)).await;
    placed(&all).await;
    assert_eq!(count_readable(&all[1], 50, "v").await, kept);
    assert!(losses(&all) > 0);
}

#[tokio::test(start_paused = true)]
async fn a_strong_partition_without_owners_continues_by_policy_or_after_one_call() {
    for policy in [LossPolicy::Auto, LossPolicy::Majority] {
        let config = strong().partitions(8).replicas(1).loss_policy(policy);
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        placed(&all).await;
        let lost = partitions(&all[2]).filter(|status| status.serving).count();
        restart(&network, &["c"], &config, (&mut nodes, &mut all)).await;
        if policy == LossPolicy::Auto {
            assert!(all[0].until_ready(Duration::from_secs(2)).await.is_err());
            all[1].accept_all_losses().unwrap();
        }
        placed(&all).await;
        assert_eq!(losses(&all), lost as u64);
    }
}

// Catches: voters that wait for each other when all nodes leave.
#[tokio::test(start_paused = true)]
async fn all_nodes_shut_down_gracefully_together_or_in_turn() {
    for (keys, interval) in [0, 1, 40].into_iter().flat_map(|keys| [0, 5, 3000].map(|millis| (keys, millis)))
    {
        let (network, nodes, all) = three_nodes(&strong().partitions(4)).await;
        add_latency(&network);
        fill(&all[0], keys, "v").await;
        let stops = nodes.iter().zip(0..).map(|(node, turn)| async move {
            tokio::time::sleep(Duration::from_millis(interval * turn)).await;
            node.graceful_shutdown(Duration::from_secs(10)).await
        });
        let results = futures_util::future::join_all(stops).await;
        assert!(results.iter().all(Result::is_ok), "{keys} keys, {interval} ms: {results:?}");
    }
}
