//! Recovery without an operator: the loss policy, joins during writes, and changes of options.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::cache::{Cache, CacheConfig, CacheError, CacheEvent, LossPolicy, Table};
use muster_router::transport::memory::Network;
use muster_router::{Muster, record};
use tokio::time::{Instant, sleep};

use crate::cluster::*;
use crate::support::*;

const KEYS: usize = 100;
const GRACE: Duration = Duration::from_secs(2);

/// Crashes the named nodes together, and starts them again with the cache open.
pub(crate) async fn restart(
    network: &Network,
    names: &[&str],
    config: &CacheConfig,
    (nodes, all): (&mut Vec<Muster>, &mut Vec<Cache>),
) {
    for name in names {
        network.crash(name);
        remove_node(name, nodes, all);
    }
    for name in names {
        nodes.push(start(network, name).await);
    }
    settle(nodes).await;
    for node in &nodes[all.len()..] {
        all.push(open(node, config).await);
    }
}

pub(crate) fn losses(all: &[Cache]) -> u64 {
    all.iter().map(|cache| cache.stats().data_losses).sum()
}

async fn five_nodes(config: &CacheConfig) -> (Network, Vec<Muster>, Vec<Cache>) {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b", "c", "d", "e"]).await);
    let all = open_all(&nodes, config).await;
    placed(&all).await;
    fill(&all[0], KEYS, "v").await;
    (network, nodes, all)
}

/// Waits until every partition is on the owners that the ring assigns.
pub(crate) async fn placed(all: &[Cache]) {
    let sorted = |peers: &[_]| peers.iter().cloned().collect::<BTreeSet<muster_router::Peer>>();
    let is_placed = |cache| {
        partitions(cache)
            .all(|p| sorted(&p.owners) == sorted(&p.wanted) && p.owners.first() == p.wanted.first())
    };
    eventually("the end of rebalancing", || all.iter().all(is_placed)).await;
    ready(all).await;
}

// Catches: a partition that waits for owners which have restarted, and a loss that is not reported.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn two_of_three_nodes_restart_together_and_the_cache_serves_within_five_seconds() {
    let (network, mut nodes, mut all) = three_nodes(&config()).await;
    placed(&all).await;
    fill(&all[0], KEYS, "v").await;
    let kept = local_len(&all[0]);
    let lost = partitions(&all[0]).filter(|p| !p.owners.contains(all[0].peer())).count();
    assert!(lost > 0 && kept < KEYS);
    let (began, mut events) = (Instant::now(), vec![all[0].events()]);
    restart(&network, &["b", "c"], &config(), (&mut nodes, &mut all)).await;
    events.extend(all[1..].iter().map(Cache::events));
    ready(&all).await;
    for cache in &all {
        assert_eq!(count_readable(cache, KEYS, "v").await, kept);
    }
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
    assert_eq!(losses(&all), lost as u64);
    let events = events.iter_mut().flat_map(|events| std::iter::from_fn(|| events.try_recv()));
    let reports = events.filter(
        |event| matches!(event, CacheEvent::DataLoss { missing, records: 0, .. } if missing.len() == 2),
    );
    assert_eq!(reports.count(), lost);
}

// Catches: starting empty although a replica remains.
#[tokio::test(start_paused = true)]
async fn a_partition_continues_with_its_last_replica() {
    let config = config().replicas(3);
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    fill(&all[0], KEYS, "v").await;
    assert_replicas_agree(&all).await;
    restart(&network, &["b", "c"], &config, (&mut nodes, &mut all)).await;
    ready(&all).await;
    assert_eq!(count_readable(&all[2], KEYS, "v").await, KEYS);
}

// Catches: treating a goodbye like silence, and a newcomer that does not learn of it.
#[tokio::test(start_paused = true)]
async fn a_minority_continues_when_the_other_nodes_have_said_goodbye() {
    let config = config().loss_grace(Duration::from_secs(3600));
    let (network, mut nodes, mut all) = three_nodes(&config).await;
    placed(&all).await;
    fill(&all[0], KEYS, "v").await;
    let kept = local_len(&all[0]);
    all[1..].iter().for_each(Cache::close);
    tokio::join!(nodes[1].shutdown(), nodes[2].shutdown());
    nodes.truncate(1);
    all.truncate(1);
    nodes.push(start(&network, "d").await);
    all.push(open(&nodes[1], &config).await);
    settled(&nodes, &all).await;
    assert_eq!(count_readable(&all[1], KEYS, "v").await, kept);
    assert!(losses(&all) > 0);
}

/// Makes the named nodes fall silent, like machines that lose power.
async fn vanish(network: &Network, names: &[&str], (nodes, all): (&mut Vec<Muster>, &mut Vec<Cache>)) {
    let (gone, staying): (Vec<Muster>, _) =
        nodes.drain(..).partition(|it| names.contains(&it.node().as_str()));
    *nodes = staying;
    all.retain(|cache| !names.contains(&name(cache).as_str()));
    names.iter().for_each(|name| network.freeze(name));
    settle(nodes).await;
    names.iter().for_each(|name| network.crash(name));
    drop(gone);
}

// Catches: a loss policy that counts no restart while another node may be running, and so stalls.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn three_of_five_nodes_vanish_and_the_cache_continues_when_one_has_restarted() {
    let config = lenient().partitions(16).loss_grace(GRACE);
    let (network, mut nodes, mut all) = five_nodes(&config).await;
    vanish(&network, &["a", "b", "c"], (&mut nodes, &mut all)).await;
    sleep(2 * GRACE).await;
    assert_eq!(losses(&all), 0);
    nodes.push(start(&network, "c").await);
    all.push(open(&nodes[2], &config).await);
    sleep(2 * GRACE).await;
    assert!(losses(&all) > 0 && all.iter().all(|cache| cache.readiness().is_ready()));
    fill(&all[2], KEYS, "new").await;
    assert!(!nodes[0].health().majority.ok, "a and b may still be running");
}

// Catches: a loss policy that keeps counting the nodes from before a crash that every partition has survived.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_lone_survivor_that_has_grown_again_continues_after_the_next_loss() {
    let (network, config) = (Network::new(), lenient().partitions(32).loss_grace(GRACE));
    let mut nodes = Vec::from(cluster(&network, ["a", "b"]).await);
    let mut all = open_all(&nodes, &config).await;
    vanish(&network, &["a"], (&mut nodes, &mut all)).await;
    sleep(2 * GRACE).await;
    for name in ["c", "d", "e", "f"] {
        let node = start(&network, name).await;
        all.push(open(&node, &config).await);
        nodes.push(node);
    }
    placed(&all).await;
    vanish(&network, &["e", "f"], (&mut nodes, &mut all)).await;
    sleep(2 * GRACE).await;
    assert!(losses(&all) > 0 && all.iter().all(|cache| cache.readiness().is_ready()));
}

// Catches: continuing before the grace period is over, or on the minority side, even once it has grown.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn after_the_grace_period_only_the_majority_side_of_a_split_continues() {
    let config = lenient().partitions(16).loss_grace(GRACE);
    let (network, mut nodes, mut all) = five_nodes(&config).await;
    split(&network, &nodes, &["a", "b", "c"], &["d", "e"]).await;
    assert!(losses(&all) == 0 && !all[0].readiness().is_ready());
    for name in ["f", "g"] {
        ["a", "b", "c"].iter().for_each(|other| network.cut(name, other));
        nodes.push(start(&network, name).await);
    }
    settle(&nodes[3..]).await;
    for node in &nodes[5..] {
        all.push(open(node, &config).await);
    }
    ready(&all[..3]).await;
    sleep(2 * GRACE).await;
    assert!(losses(&all[..3]) > 0);
    assert_eq!(losses(&all[3..]), 0);
    assert!(!all[3].readiness().is_ready());
    heal(&network, &nodes, &all).await;
    assert_eq!(count_readable(&all[0], KEYS, "v").await, KEYS, "the merge restores the minority's records");
}

#[tokio::test(start_paused = true)]
async fn any_side_lets_a_minority_continue() {
    let (network, nodes, all) =
        three_nodes(&config().loss_policy(LossPolicy::AnySide).loss_grace(GRACE)).await;
    placed(&all).await;
    split(&network, &nodes, &["a"], &["b", "c"]).await;
    ready(&all[..1]).await;
    assert!(losses(&all[..1]) > 0);
    fill(&all[0], KEYS, "alone").await;
}

// Catches: a default that gives up data although the options ask for durability; an `accept_loss` that is
// forgotten when its node learns the partition's owners.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_cache_that_waits_resumes_after_one_call_on_any_node() {
    let configs =
        [config().loss_policy(LossPolicy::Wait), config().min_copies(2), config().expected_nodes(Some(3))];
    for (operator, config) in configs.into_iter().enumerate() {
        let config = config.loss_grace(GRACE);
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        placed(&all).await;
        fill(&all[0], KEYS, "v").await;
        let kept = local_len(&all[0]);
        restart(&network, &["b", "c"], &config, (&mut nodes, &mut all)).await;
        sleep(2 * GRACE).await;
        assert!(losses(&all) == 0 && !all[0].readiness().is_ready());
        all[operator].accept_all_losses().unwrap();
        ready(&all).await;
        assert_eq!(count_readable(&all[operator], KEYS, "v").await, kept);
        assert!(losses(&all) > 0);
    }
}

// Catches: counting only the owners that have confirmed the newest epoch towards `min_copies`; a joining node
// that deposes a primary, which fails the puts that cannot be repeated.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn no_put_fails_while_a_healthy_node_joins() {
    for (min_copies, table) in [(2, Table::DuplicateBag), (3, Table::Set)] {
        let config = config().table(table).partitions(8).replicas(3).min_copies(min_copies);
        let (network, mut nodes, mut all) = three_nodes(&config).await;
        placed(&all).await;
        for (from, to) in ["a", "b", "c", "d"].iter().flat_map(|a| ["a", "b", "c", "d"].map(|b| (*a, b))) {
            network.delay(from, to, Duration::from_millis(1)..Duration::from_millis(8));
        }
        nodes.push(start(&network, "d").await);
        settle(&nodes).await;
        all.push(open(&nodes[3], &config).await);
        let mut puts = Vec::new();
        for i in 0..400 {
            let cache = all[i % 3].clone();
            puts.push(tokio::spawn(async move { cache.put(user(i, "v")).await }));
            sleep(Duration::from_millis(1)).await;
        }
        assert!(local_len(&all[3]) > 0, "the join overlapped the puts");
        for put in puts {
            put.await.unwrap().unwrap();
        }
    }
}

// Catches: comparing size limits in the handshake, and refusing to replicate a record above the local limit.
#[tokio::test(start_paused = true)]
async fn a_rolling_restart_changes_the_record_size_limit() {
    let (network, mut nodes, mut all) = three_nodes(&config().partitions(8)).await;
    let large = "x".repeat(2_000);
    fill(&all[0], 20, &large).await;
    let smaller = config().partitions(8).max_record_len(1_000).max_log_bytes(1_000);
    for name in ["a", "b", "c"] {
        restart(&network, &[name], &smaller, (&mut nodes, &mut all)).await;
        placed(&all).await;
        assert_eq!(count_readable(&all[2], 20, &large).await, 20);
        all[2].put(record![name, 1]).await.unwrap();
        assert!(matches!(all[2].put(user(0, &large)).await, Err(CacheError::TooLarge { .. })));
    }
}

// Catches: naming only the first difference; barring a cache that never took part from being reopened; an old
// handle that closes the new opening.
#[tokio::test(start_paused = true)]
async fn a_node_with_wrong_options_learns_all_of_them_and_can_reopen_the_cache() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b", "c"]).await;
    let right = config().partitions(8);
    let mut all = open_all(&nodes[..2], &right).await;
    fill(&all[0], KEYS, "v").await;
    open(&nodes[2], &config().partitions(4)).await.close();
    let wrong = open(&nodes[2], &config().partitions(4).replicas(3)).await;
    wrong.until(WATCHDOG, |readiness| readiness.differs.len() == 2).await.unwrap();
    let text = wrong.get_key("k").await.unwrap_err().to_string();
    for part in ["partitions is 4 on this node and 8", "replicas is 3 on this node and 2", "a new cache name"]
    {
        assert!(text.contains(part), "{text}");
    }
    wrong.close();
    all.push(open(&nodes[2], &right).await);
    wrong.close();
    placed(&all).await;
    assert_eq!(count_readable(&all[2], KEYS, "v").await, KEYS);
    all[2].close();
    assert!(matches!(nodes[2].cache(right).await, Err(CacheError::Closed { .. })));
}
