//! Nodes that come back under new names, as on platforms that name each process anew.

use std::time::Duration;

use futures_util::future::join_all;
use muster_router::cache::{Cache, CacheConfig, CacheError};
use muster_router::transport::memory::Network;
use muster_router::{Event, Events, Muster, Reason, Received};
use tokio::time::{sleep, timeout};

use crate::cluster::*;
use crate::healing::losses;
use crate::support::*;

const KEYS: usize = 48;
const SECOND: Duration = Duration::from_secs(1);

/// A cluster whose nodes all have one cache open. It begins with the nodes a, b and c.
struct Deployment {
    network: Network,
    config: CacheConfig,
    nodes: Vec<Muster>,
    all: Vec<Cache>,
    events: Vec<Events>,
}

impl Deployment {
    async fn start(require_majority: bool) -> Self {
        let config = config().partitions(8).require_majority(require_majority);
        let (network, nodes, all) = three_nodes(&config).await;
        add_latency(&network);
        fill(&all[0], KEYS, "old").await;
        let events = nodes.iter().map(Muster::events).collect();
        Self { network, config, nodes, all, events }
    }

    fn node(&self, name: &str) -> &Muster {
        self.nodes.iter().find(|node| node.node().as_str() == name).unwrap()
    }

    fn cache(&self, node: &str) -> &Cache {
        self.all.iter().find(|cache| name(cache) == node).unwrap()
    }

    fn crash(&mut self, name: &str) {
        self.network.crash(name);
        remove_node(name, &mut self.nodes, &mut self.all);
    }

    async fn drain(&mut self, name: &str) {
        self.node(name).graceful_shutdown(20 * SECOND).await.unwrap();
        remove_node(name, &mut self.nodes, &mut self.all);
    }

    /// Starts a node that cannot reach those in `beyond`, and waits for its startup probe.
    async fn join(&mut self, name: &str, beyond: &[&str]) {
        self.cut(&[name], beyond);
        let node = start(&self.network, name).await;
        self.events.push(node.events());
        self.all.push(open(&node, &self.config).await);
        eventually("the node has started", || node.health().started.ok).await;
        self.nodes.push(node);
    }

    fn cut(&self, left: &[&str], right: &[&str]) {
        for here in left {
            for there in right {
                self.network.cut(here, there);
            }
        }
    }

    fn majority(&self) -> Vec<&str> {
        let passing = self.nodes.iter().filter(|node| node.health().majority.ok);
        passing.map(|node| node.node().as_str()).collect()
    }

    fn has_lost_the_majority(&mut self) -> bool {
        let mut events = self.events.iter_mut().flat_map(|events| std::iter::from_fn(|| events.try_recv()));
        events.any(|event| matches!(event, Event::MajorityLost { .. }))
    }

    /// Requires every node to be the majority, to give a new member no gap, and to accept writes.
    async fn assert_healthy(&self) {
        for (node, cache) in self.nodes.iter().zip(&self.all) {
            assert!(node.health().majority.ok, "{}: {}", node.node(), node.health().majority);
            let mut member = node.subscribe("room").await.unwrap();
            let received = timeout(SECOND / 1000, member.recv_or_gap()).await;
            assert!(!matches!(received, Ok(Some(Received::Gap(_)))), "{}: {received:?}", node.node());
            fill(cache, KEYS, "healthy").await;
        }
    }

    /// Cuts the side of `minority` off, lets both sides write all keys, and requires that the other side's writes win.
    async fn assert_larger_side_wins(&self, minority: &str, majority: [&str; 2]) {
        split(&self.network, &self.nodes, &[minority], &majority).await;
        sleep(SECOND).await;
        fill(self.cache(majority[0]), KEYS, "majority").await;
        let alone = with_timeout(self.cache(minority), SECOND / 100);
        for key in 0..KEYS {
            let _fails_without_a_replica = alone.put(user(key, "alone")).await;
        }
        heal(&self.network, &self.nodes, &self.all).await;
        assert_eq!(count_readable(&self.all[0], KEYS, "majority").await, KEYS, "{minority} was cut off");
    }
}

// Catches: voters that stand still while a node is absent, until the dead node is the only one.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_and_then_a_rollout_never_end_the_majority() {
    for require_majority in [false, true] {
        let mut cluster = Deployment::start(require_majority).await;
        cluster.crash("a");
        cluster.join("d", &[]).await;
        for (old, new) in [("b", "e"), ("c", "f"), ("d", "g")] {
            cluster.drain(old).await;
            cluster.join(new, &[]).await;
        }
        assert_eq!(count_readable(&cluster.all[0], KEYS, "old").await, KEYS);
        cluster.assert_healthy().await;
        assert!(!cluster.has_lost_the_majority());
    }
}

// Catches: a drain that leaves the last node with half of the voters, and without the lowest name.
#[tokio::test(start_paused = true)]
async fn a_drain_right_after_a_crash_leaves_the_majority_behind() {
    let mut cluster = Deployment::start(false).await;
    cluster.crash("a");
    cluster.drain("c").await;
    sleep(SECOND).await;
    cluster.assert_healthy().await;
    assert!(!cluster.has_lost_the_majority());
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn two_crashes_within_the_grace_period_never_end_the_majority() {
    for require_majority in [false, true] {
        let mut cluster = Deployment::start(require_majority).await;
        for (old, new) in [("a", "d"), ("b", "e")] {
            cluster.crash(old);
            cluster.join(new, &[]).await;
            settled(&cluster.nodes, &cluster.all).await;
        }
        cluster.assert_healthy().await;
        assert!(!cluster.has_lost_the_majority());
        cluster.assert_larger_side_wins("c", ["d", "e"]).await;
    }
}

// Catches: a returning node that makes the new ones wait for nodes which they have never met.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_node_that_has_missed_a_rollout_adopts_the_new_voters() {
    for require_majority in [false, true] {
        let mut cluster = Deployment::start(require_majority).await;
        split(&cluster.network, &cluster.nodes, &["a"], &["b", "c"]).await;
        for (old, new) in [("b", "d"), ("c", "e"), ("d", "f"), ("e", "g")] {
            cluster.drain(old).await;
            cluster.join(new, &["a"]).await;
        }
        sleep(30 * SECOND).await;
        heal(&cluster.network, &cluster.nodes, &cluster.all).await;
        assert_eq!(count_readable(cluster.cache("a"), KEYS, "old").await, KEYS);
        cluster.assert_healthy().await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_survivor_of_two_crashes_continues_a_minute_after_the_replacements() {
    let mut cluster = Deployment::start(false).await;
    cluster.crash("b");
    cluster.crash("c");
    tokio::join!(sleep(50 * SECOND), async {
        cluster.join("d", &[]).await;
        cluster.join("e", &[]).await;
    });
    assert_eq!(cluster.majority(), [""; 0]);
    sleep(18 * SECOND).await;
    cluster.assert_healthy().await;
    assert!(losses(&cluster.all) > 0);
    cluster.assert_larger_side_wins("a", ["d", "e"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_higher_name_of_two_continues_a_minute_after_the_replacement() {
    let mut cluster = Deployment::start(false).await;
    cluster.drain("c").await;
    cluster.crash("a");
    cluster.join("d", &[]).await;
    assert_eq!(cluster.majority(), [""; 0]);
    sleep(61 * SECOND).await;
    assert_eq!(count_readable(cluster.cache("d"), KEYS, "old").await, KEYS);
    cluster.assert_healthy().await;
}

#[tokio::test(start_paused = true)]
async fn with_require_majority_the_survivor_of_two_crashes_asks_for_the_operator() {
    let mut cluster = Deployment::start(true).await;
    cluster.crash("b");
    cluster.crash("c");
    cluster.join("d", &[]).await;
    cluster.join("e", &[]).await;
    sleep(90 * SECOND).await;
    for (node, cache) in cluster.nodes.iter().zip(&cluster.all) {
        let error = cache.put(user(0, "new")).await.unwrap_err();
        assert_eq!(error, CacheError::NoQuorum { got: 1, need: 2 });
        assert!(error.to_string().contains("accept_loss"), "{error}");
        let reason = Reason::CacheMinority { cache: "users".into(), present: 1, needed: 2 };
        assert_eq!(node.health().safe_to_restart.reasons, [reason]);
    }
    cluster.node("d").accept_loss();
    ready(&cluster.all).await;
    cluster.assert_healthy().await;
}

// Catches: a partition that waits for the operator, without an error or a check that says so.
#[tokio::test(start_paused = true)]
async fn with_require_majority_a_partition_without_owners_asks_for_the_operator() {
    let mut cluster = Deployment::start(true).await;
    cluster.join("d", &[]).await;
    cluster.join("e", &[]).await;
    ready(&cluster.all).await;
    let partition = cluster.config.partition_of(&user(0, "").get(0).unwrap().clone());
    for owner in cluster.all[0].status(partition).unwrap().owners {
        cluster.crash(owner.node.as_str());
    }
    sleep(15 * SECOND).await;
    for (node, cache) in cluster.nodes.iter().zip(&cluster.all) {
        // Each call has its own jitter, so some would retry just before their deadline.
        for result in join_all((0..50).map(|_| cache.put(user(0, "new")))).await {
            let error = result.unwrap_err();
            assert!(error.to_string().contains("accept_loss"), "{error}");
        }
        let reasons = node.health().safe_to_restart.reasons;
        assert!(matches!(reasons[..], [Reason::CacheLacksOwners { .. }]), "{reasons:?}");
    }
    cluster.nodes[0].accept_loss();
    ready(&cluster.all).await;
    cluster.assert_healthy().await;
}

// Catches: a replaced minority that outranks the former majority, through its own splits too.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn the_former_majority_wins_against_a_minority_that_has_been_replaced() {
    let mut cluster = Deployment::start(false).await;
    split(&cluster.network, &cluster.nodes, &["a"], &["b", "c"]).await;
    cluster.join("d", &["b", "c"]).await;
    cluster.join("e", &["b", "c"]).await;
    sleep(61 * SECOND).await;
    assert_eq!(cluster.majority(), ["a", "b", "c", "d", "e"]);
    for (old, new) in [("a", "f"), ("d", "g")] {
        cluster.crash(old);
        cluster.join(new, &["b", "c"]).await;
    }
    fill(cluster.cache("b"), KEYS, "former").await;
    fill(cluster.cache("e"), 2 * KEYS, "replaced").await;
    heal(&cluster.network, &cluster.nodes, &cluster.all).await;
    assert_eq!(count_readable(cluster.cache("e"), KEYS, "former").await, KEYS);
    assert_eq!(count_readable(cluster.cache("b"), 2 * KEYS, "replaced").await, KEYS);
    cluster.assert_healthy().await;
}
