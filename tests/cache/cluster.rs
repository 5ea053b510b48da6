//! Helpers for the cache tests: building clusters, finding keys by placement, and network partitions.

#![allow(unreachable_pub)]

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::Muster;
use muster_router::cache::{Cache, CacheConfig, CallOptions, Partition, PartitionId, Record, Term};
use muster_router::cache::{OwnerState, PartitionStatus};
use muster_router::record;
use muster_router::transport::memory::Network;

use crate::support::{WATCHDOG, cluster, eventually, settle};

/// Two replicas and few partitions, which keeps the tests fast.
pub fn config() -> CacheConfig {
    CacheConfig::new("users").partitions(32)
}

/// The same, but all sides of a split keep serving.
pub fn lenient() -> CacheConfig {
    config().require_majority(false)
}

pub async fn open(muster: &Muster, config: &CacheConfig) -> Cache {
    muster.cache(config.clone()).await.expect("opens")
}

/// Opens the cache on these nodes and waits until every replica is in sync.
pub async fn open_all(nodes: &[Muster], config: &CacheConfig) -> Vec<Cache> {
    let mut caches = Vec::new();
    for node in nodes {
        caches.push(open(node, config).await);
    }
    ready(&caches).await;
    caches
}

/// Waits until these nodes share one view and every replica is in sync.
pub async fn settled(nodes: &[Muster], caches: &[Cache]) {
    settle(nodes).await;
    ready(caches).await;
}

/// Waits until each of these caches reports every replica in sync.
pub async fn ready(caches: &[Cache]) {
    for cache in caches {
        if let Err(error) = cache.until_ready(WATCHDOG).await {
            panic!("{}: {error}\n{:#?}", cache.peer(), first_unready_partition(cache));
        }
    }
}

fn first_unready_partition(cache: &Cache) -> Option<PartitionStatus> {
    cache.readiness().missing.first().and_then(|partition| cache.status(*partition))
}

pub fn partitions(cache: &Cache) -> impl Iterator<Item = PartitionStatus> + '_ {
    PartitionId::all(cache.config().partitions)
        .map(|partition| cache.status(partition).expect("the partition exists"))
}

/// The names of the nodes that report their own replica of the partition as active.
pub fn holders(caches: &[Cache], partition: PartitionId) -> BTreeSet<String> {
    let holds =
        |cache: &&Cache| cache.status(partition).expect("the partition exists").state == OwnerState::Active;
    caches.iter().filter(holds).map(name).collect()
}

pub fn name(cache: &Cache) -> String {
    cache.peer().node.as_str().to_owned()
}

/// The name of the key's primary, as `cache` sees it.
pub fn primary_of(cache: &Cache, key: impl Into<Term>) -> Option<String> {
    let partition = cache.partition_of(key);
    let primary = cache.status(partition).expect("the partition exists").primary;
    primary.map(|peer| peer.node.as_str().to_owned())
}

/// The `nth` key whose primary is `node`.
pub fn key_with_primary(cache: &Cache, node: &str, nth: usize) -> String {
    let served = |key: &String| primary_of(cache, key.as_str()).as_deref() == Some(node);
    (0..100_000)
        .map(|i| format!("k{i}"))
        .filter(served)
        .nth(nth)
        .expect("the node is primary for too few keys")
}

pub fn user(i: usize, value: &str) -> Record {
    record![format!("user:{i}"), value]
}

pub async fn fill(cache: &Cache, count: usize, value: &str) {
    let applied = cache.put_batch((0..count).map(|i| user(i, value))).await.expect("put");
    assert_eq!(applied, count as u64);
}

/// Reads the first `count` users one by one and counts those that have this value.
pub async fn count_readable(cache: &Cache, count: usize, value: &str) -> usize {
    let mut found = 0;
    for i in 0..count {
        let records = cache.get_key(format!("user:{i}")).await.unwrap_or_else(|error| {
            panic!("user:{i} on {}: {error}", cache.peer());
        });
        found += usize::from(records == [user(i, value)]);
    }
    found
}

/// A handle on the same cache whose calls time out after `timeout`.
pub fn with_timeout(cache: &Cache, timeout: Duration) -> Cache {
    cache.with(CallOptions::new().timeout(timeout))
}

/// The number of records in the replicas of this node.
pub fn local_len(cache: &Cache) -> usize {
    cache.scan(Partition::All, 0, |n, _| n + 1).unwrap().value
}

pub async fn three_nodes(config: &CacheConfig) -> (Network, Vec<Muster>, Vec<Cache>) {
    let network = Network::new();
    let nodes = Vec::from(cluster(&network, ["a", "b", "c"]).await);
    let all = open_all(&nodes, config).await;
    (network, nodes, all)
}

/// Delays every packet between the nodes of [`three_nodes`] by 1 to 2 ms.
pub fn add_latency(network: &Network) {
    for (from, to) in [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a"), ("b", "c"), ("c", "b")] {
        network.delay(from, to, Duration::from_millis(1)..Duration::from_millis(2));
    }
}

/// Removes a stopped node from both lists.
pub fn remove_node(name: &str, nodes: &mut Vec<Muster>, all: &mut Vec<Cache>) {
    nodes.retain(|node| node.node().as_str() != name);
    all.retain(|cache| cache.peer().node.as_str() != name);
}

/// Cuts every link between the two sides, and waits until each side has its own view.
pub async fn split(network: &Network, nodes: &[Muster], left: &[&str], right: &[&str]) {
    for a in left {
        for b in right {
            network.cut(a, b);
        }
    }
    for node in nodes {
        let side = if left.contains(&node.node().as_str()) { left.len() } else { right.len() };
        node.until(WATCHDOG, |s| s.status == muster_router::Status::Ready && s.view.len() == side)
            .await
            .unwrap();
    }
}

pub async fn heal(network: &Network, nodes: &[Muster], all: &[Cache]) {
    network.heal_all();
    settled(nodes, all).await;
}

/// Waits until all nodes hold the same records. Requires a replica of every partition on every node.
pub async fn assert_replicas_agree(all: &[Cache]) {
    let local_records = |cache: &Cache| {
        let add = |mut records: Vec<Record>, record: &Record| {
            records.push(record.clone());
            records
        };
        cache.scan(Partition::All, Vec::new(), add).unwrap().value
    };
    eventually("all replicas agree", || {
        let first = local_records(&all[0]);
        all.iter().all(|cache| local_records(cache) == first)
    })
    .await;
}

/// The configurations in which an acknowledged write survives a crash.
pub fn durable_configs() -> Vec<CacheConfig> {
    let mut configs = vec![config().partitions(4)];
    if cfg!(feature = "consensus") {
        let strong = muster_router::cache::WriteMode::Strong;
        configs.push(config().partitions(4).write_mode(strong).expected_nodes(Some(3)));
    }
    configs
}

/// Returns the name of the key's primary, and the handles of the other nodes.
pub fn around(all: &[Cache], key: &str) -> (String, Vec<Cache>) {
    let primary = primary_of(&all[0], key).unwrap();
    (primary.clone(), all.iter().filter(|cache| name(cache) != primary).cloned().collect())
}
