//! Measures complete `Muster` nodes under a counting allocator. The `memory` benchmark prints the figures,
//! and `tests/footprint/memory.rs` asserts bounds on them.

use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::transport::memory::Network;
use muster_router::{Config, Group, Membership, Muster, Route, Status};
use tokio::runtime::Runtime;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Two nodes on one thread. The allocator counts per thread, so it sees every allocation of both.
pub(crate) struct Pair {
    runtime: Runtime,
    pub(crate) nodes: [Muster; 2],
}

impl Pair {
    pub(crate) fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let nodes = runtime.block_on(async {
            let network = Network::new();
            // The default shard count depends on the number of cores, and moves the sizes at which tables
            // grow.
            let mut config = Config::default();
            config.shards = 8;
            let start = |name: &str| {
                Muster::builder("bench").config(config.clone()).transport(network.node(name)).start()
            };
            let nodes = [start("a").await.unwrap(), start("b").await.unwrap()];
            for node in &nodes {
                let ready = node.until(TIMEOUT, |s| s.status == Status::Ready && s.view.len() == 2);
                ready.await.unwrap();
            }
            nodes
        });
        Self { runtime, nodes }
    }

    /// Returns `count` groups that the node with index `node` routes.
    pub(crate) fn routed_by(&self, node: usize, count: usize) -> Vec<Group> {
        let wanted = self.nodes[node].node();
        let routed =
            |group: &Group| matches!(self.nodes[0].router(group), Route::Router(by) if by == *wanted);
        (0u64..).map(|i| Group::from(format!("room:{i:010}"))).filter(routed).take(count).collect()
    }

    /// Joins each group on the first node. Returns the bytes retained per join on both nodes, excluding the
    /// `Membership` guards.
    fn bytes_per_join(&self, groups: &[Group]) -> f64 {
        let mut members: Vec<Membership> = Vec::with_capacity(groups.len());
        let info = measure(|| {
            self.runtime.block_on(async {
                for group in groups {
                    members.push(self.nodes[0].join_fn(group.clone(), |_| ()).await.unwrap());
                }
            });
        });
        info.bytes_current as f64 / groups.len() as f64
    }

    /// Returns a group that the node with index `router` routes, with one member on each node.
    pub(crate) fn held_by_both(&self, router: usize) -> (Group, [Membership; 2]) {
        let group = self.routed_by(router, 1).remove(0);
        let join = |node: &Muster| self.runtime.block_on(node.join_fn(group.clone(), |_| ())).unwrap();
        let members = self.nodes.each_ref().map(join);
        (group, members)
    }

    async fn broadcast(&self, group: &Group) {
        let receipt = self.nodes[0].broadcast(group.clone(), Bytes::from_static(&[7; 100])).await;
        assert_eq!(receipt.unwrap().nodes, Some(2));
    }

    /// Returns the allocations per sequential broadcast from the first node, over all nodes and tasks.
    pub(crate) fn broadcast_alone(&self, group: &Group) -> f64 {
        allocations(|| self.runtime.block_on(self.broadcast(group)))
    }

    /// Returns the allocations per broadcast with 256 concurrent callers.
    pub(crate) fn broadcast_under_load(&self, group: &Group) -> f64 {
        const CALLERS: usize = 256;
        const EACH: usize = 100;
        let caller = |_| async {
            for _ in 0..EACH {
                self.broadcast(group).await;
            }
        };
        let info = measure(|| drop(self.runtime.block_on(join_all((0..CALLERS).map(caller)))));
        info.count_total as f64 / (CALLERS * EACH) as f64
    }
}

/// Retained bytes per item, excluding the group's name.
#[derive(Debug)]
pub(crate) struct RetainedBytes {
    /// A row at the router.
    pub(crate) row: f64,
    /// A held group with one member.
    pub(crate) group: f64,
    /// Each further member of a group.
    pub(crate) member: f64,
}

impl RetainedBytes {
    /// Measures the averages over `size` items.
    pub(crate) fn of(size: usize) -> Self {
        let pair = Pair::new();
        let (own, others) = (pair.routed_by(0, size), pair.routed_by(1, size));
        let group = pair.bytes_per_join(&own);
        // A remote router adds its row and its own copy of the name to the cost of the group.
        let row = Pair::new().bytes_per_join(&others) - group - bytes_per_name(size);
        let member = Pair::new().bytes_per_join(&vec![own[0].clone(); size]);
        Self { row, group, member }
    }
}

fn bytes_per_name(count: usize) -> f64 {
    let names: Vec<String> = (0..count).map(|i| format!("room:{i:010}")).collect();
    let mut groups: Vec<Group> = Vec::with_capacity(count);
    measure(|| groups.extend(names.iter().map(|name| Group::from(name.as_str())))).bytes_current as f64
        / count as f64
}

/// Returns the mean allocations per call, after a warm-up.
pub(crate) fn allocations(mut call: impl FnMut()) -> f64 {
    const CALLS: u64 = 1000;
    (0..CALLS).for_each(|_| call());
    let info: AllocationInfo = measure(|| (0..CALLS).for_each(|_| call()));
    info.count_total as f64 / CALLS as f64
}
