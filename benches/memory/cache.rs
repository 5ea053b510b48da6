//! Measures the memory and the hit rate of complete cache nodes. The `memory` benchmark prints the figures,
//! and `tests/footprint/cache.rs` asserts bounds on them at a reduced size.

use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use muster_router::Muster;
use muster_router::cache::{Cache, CacheConfig, KeyValue, PartitionId};
use muster_router::transport::memory::Network;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::traces::Trace;

/// The resident bytes per entry of Redis, with a million values of 100 B.
pub(crate) const REDIS_BYTES: f64 = 192.0;

/// A struct whose six fields hold 100 B.
#[derive(Serialize, Deserialize)]
pub(crate) struct User {
    id: u64,
    name: String,
    email: String,
    city: String,
    age: u32,
    score: f64,
}

pub(crate) fn user(id: u64) -> User {
    let (name, email, city) = (format!("{id:024}"), format!("{id:028}@example.com"), format!("{id:016}"));
    User { id, name, email, city, age: 36, score: 0.5 }
}

pub(crate) fn text(id: u64) -> String {
    format!("{id:0100}")
}

fn key(id: u64) -> String {
    format!("user:{id:07}")
}

/// Returns the retained bytes, with 16 B per allocation for the allocator's header and rounding.
pub(crate) fn resident(info: AllocationInfo) -> f64 {
    (info.bytes_current + 16 * info.count_current) as f64
}

/// Nodes on one thread in virtual time. The allocator counts per thread, so it sees every allocation of all.
pub(crate) struct Nodes {
    pub(crate) runtime: Runtime,
    nodes: Vec<Muster>,
    pub(crate) caches: Vec<Cache>,
}

impl Nodes {
    /// Starts `count` nodes, without a cache.
    pub(crate) fn new(count: usize) -> Self {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let network = Network::new();
        let start =
            |index: usize| Muster::builder("bench").transport(network.node(format!("n{index}"))).start();
        let nodes = (0..count).map(|index| runtime.block_on(start(index)).unwrap()).collect();
        let started = Self { runtime, nodes, caches: Vec::new() };
        started.wait(Duration::from_secs(2));
        started
    }

    pub(crate) fn open(&mut self, config: &CacheConfig) {
        let open = |node: &Muster| self.runtime.block_on(node.cache(config.clone())).unwrap();
        self.caches = self.nodes.iter().map(open).collect();
        for cache in &self.caches {
            self.runtime.block_on(cache.until_ready(Duration::from_secs(60))).unwrap();
        }
    }

    pub(crate) fn wait(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(time).await });
    }

    /// Puts the values with these IDs, `batch` at a time, through all nodes in turn.
    pub(crate) fn fill<V>(&self, ids: std::ops::Range<u64>, batch: usize, value: impl Fn(u64) -> V)
    where
        V: Serialize + DeserializeOwned,
    {
        for (first, cache) in ids.clone().step_by(batch).zip(self.caches.iter().cycle()) {
            let pairs: Vec<_> = (first..ids.end).take(batch).map(|id| (key(id), value(id))).collect();
            let map: KeyValue<String, V> = cache.keyvalue("users").unwrap();
            self.runtime.block_on(map.put_many(pairs.iter().map(|(key, value)| (key, value)))).unwrap();
        }
    }

    /// Returns the number of records in the replicas of all nodes.
    pub(crate) fn replicas(&self) -> u64 {
        let held = |cache: &Cache| -> u64 {
            let partitions = PartitionId::all(cache.config().partitions);
            partitions.map(|partition| cache.status(partition).unwrap().records).sum()
        };
        self.caches.iter().map(held).sum()
    }
}

/// Returns the bytes per replica that `count` entries add to two nodes, and the nodes.
pub(crate) fn bytes_per_replica<V>(config: &CacheConfig, count: u64, value: impl Fn(u64) -> V) -> (f64, Nodes)
where
    V: Serialize + DeserializeOwned,
{
    let mut nodes = Nodes::new(2);
    nodes.open(config);
    let info = measure(|| {
        nodes.fill(0..count, 16 * config.partitions as usize, value);
        nodes.wait(Duration::from_secs(1));
    });
    assert_eq!(nodes.replicas(), 2 * count);
    (resident(info) / (2 * count) as f64, nodes)
}

/// Opens a cache on three nodes and puts ten times as many bytes as fit into each, in entries of about
/// `entry_bytes`. Returns the highest heap per node between two batches, as a multiple of `max_memory`.
pub(crate) fn heap_over_limit<V>(
    config: &CacheConfig,
    batch: usize,
    entry_bytes: u64,
    value: fn(u64) -> V,
) -> f64
where
    V: Serialize + DeserializeOwned,
{
    let (mut nodes, limit) = (Nodes::new(3), config.max_memory.unwrap());
    let mut heap = resident(measure(|| nodes.open(config)));
    let mut highest = heap;
    // Each node holds two thirds of the entries.
    for first in (0..10 * limit / entry_bytes * 3 / 2).step_by(3 * batch) {
        heap += resident(measure(|| nodes.fill(first..first + 3 * batch as u64, batch, value)));
        highest = highest.max(heap);
    }
    highest / 3.0 / limit as f64
}

/// Replays a trace on one node. Returns the percentage of hits, and the most entries that the cache held.
pub(crate) fn hit_rate(config: &CacheConfig, trace: &Trace) -> (f64, u64) {
    let mut nodes = Nodes::new(1);
    nodes.open(config);
    let map: KeyValue<String, String> = nodes.caches[0].keyvalue("users").unwrap();
    let (mut requests, mut most) = (0, 0);
    let rate = trace.hit_rate(|id| {
        requests += 1;
        if requests % 500 == 0 {
            most = most.max(nodes.replicas());
        }
        nodes.runtime.block_on(async {
            let hit = map.contains(&key(id)).await.unwrap();
            if !hit {
                map.put(&key(id), &text(id)).await.unwrap();
            }
            hit
        })
    });
    (rate, most)
}
