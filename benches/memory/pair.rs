//! Whole handles under a counting allocator: for the bench, which shows the figures, and `tests/footprint.rs`, which bounds them.

use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::transport::memory::Network;
use muster_router::{Config, Group, Membership, Muster, Route, Status};
use tokio::runtime::Runtime;

const PATIENCE: Duration = Duration::from_secs(60);

/// Two nodes on one thread, where every allocation is counted.
pub(crate) struct Pair {
    runtime: Runtime,
    pub(crate) nodes: [Muster; 2],
}

impl Pair {
    pub(crate) fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let nodes = runtime.block_on(async {
            let network = Network::new();
            // by default it follows the number of cores, and with it where tables grow
            let mut config = Config::default();
            config.shards = 8;
            let start = |name: &str| {
                Muster::builder("bench").config(config.clone()).transport(network.node(name)).start()
            };
            let nodes = [start("a").await.unwrap(), start("b").await.unwrap()];
            for node in &nodes {
                let whole = node.until(PATIENCE, |s| s.status == Status::Ready && s.view.len() == 2);
                whole.await.unwrap();
            }
            nodes
        });
        Self { runtime, nodes }
    }

    /// So many groups that this node routes.
    pub(crate) fn routed_by(&self, node: usize, count: usize) -> Vec<Group> {
        let wanted = self.nodes[node].node();
        let routed =
            |group: &Group| matches!(self.nodes[0].router(group), Route::Router(by) if by == *wanted);
        (0u64..).map(|i| Group::from(format!("room:{i:010}"))).filter(routed).take(count).collect()
    }

    /// What is kept after a member of the first node has joined each of these, guards aside: in bytes for each.
    fn kept(&self, groups: &[Group]) -> f64 {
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

    /// A group that this node routes, with a member on each node.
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

    /// Allocations of a broadcast of the first node, on all nodes and tasks.
    pub(crate) fn broadcast_alone(&self, group: &Group) -> f64 {
        allocations(|| self.runtime.block_on(self.broadcast(group)))
    }

    /// The same with 256 callers.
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

/// Bytes, beyond those of names.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) row: f64,
    /// With one member.
    pub(crate) group: f64,
    /// A further one.
    pub(crate) member: f64,
}

impl Kept {
    /// For each of so many.
    pub(crate) fn of(size: usize) -> Self {
        let pair = Pair::new();
        let (own, others) = (pair.routed_by(0, size), pair.routed_by(1, size));
        let group = pair.kept(&own);
        // the router's row is what is kept in addition when another node routes, but for its own copy of the name
        let row = Pair::new().kept(&others) - group - name_kept(size);
        let member = Pair::new().kept(&vec![own[0].clone(); size]);
        Self { row, group, member }
    }
}

fn name_kept(count: usize) -> f64 {
    let names: Vec<String> = (0..count).map(|i| format!("room:{i:010}")).collect();
    let mut groups: Vec<Group> = Vec::with_capacity(count);
    measure(|| groups.extend(names.iter().map(|name| Group::from(name.as_str())))).bytes_current as f64
        / count as f64
}

/// Of one call, after enough of them.
pub(crate) fn allocations(mut call: impl FnMut()) -> f64 {
    const CALLS: u64 = 1000;
    (0..CALLS).for_each(|_| call());
    let info: AllocationInfo = measure(|| (0..CALLS).for_each(|_| call()));
    info.count_total as f64 / CALLS as f64
}
