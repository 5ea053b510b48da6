//! Nodes beside peers that are older than 0.2.0, on links with latency. An "old" node runs this release, and its
//! transport hides a capability. `.ci/run upgrade` tests the real release.

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use muster_router::transport::memory::{MemoryTransport, Network};
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{Muster, NodeId, Peer, Reason, Status};
use tokio::time::sleep;

use crate::support::{cluster, next_text, settle, start};

const LATENCY: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(20);
const WHILE: Duration = Duration::from_secs(10);
const LONG: Duration = Duration::from_secs(300);

/// Removes the last capability of 0.2.0 from the node's answers.
struct Aged(MemoryTransport);

fn aged(mut frame: Frame) -> Frame {
    // The answer to call 0.
    if frame.head[..] == [1, 0, 2, 1, 0] {
        let mut body = frame.body.to_vec();
        body[4] &= !8;
        frame.body = body.into();
    }
    frame
}

#[async_trait]
impl Transport for Aged {
    fn node(&self) -> &NodeId {
        self.0.node()
    }

    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        self.0.start(inbound).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.send(to, aged(frame)).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.try_send(to, aged(frame))
    }

    fn max_frame(&self) -> usize {
        self.0.max_frame()
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

fn network() -> Network {
    let network = Network::new();
    let names = ["a", "b", "x", "y", "z"];
    for from in names {
        for to in names {
            network.delay(from, to, LATENCY);
        }
    }
    network
}

async fn start_old(network: &Network, name: &str) -> Muster {
    Muster::builder("rooms").transport(Aged(network.node(name))).start().await.unwrap()
}

/// Returns the names in the reason `Outdated`.
fn outdated(reasons: &[Reason]) -> Vec<&str> {
    let mut names = Vec::new();
    for reason in reasons {
        if let Reason::Outdated { peers } = reason {
            names.extend(peers.iter().map(|peer| peer.node.as_str()));
        }
    }
    names
}

async fn assert_shut_out(node: &Muster, by: &[&str]) {
    let error = node.until_ready(LONG).await.unwrap_err();
    assert_eq!(outdated(&error.reasons), by, "{error}");
    assert!(error.to_string().contains("upgrade the cluster to 0.2.0 first"), "{error}");
    let health = node.health();
    assert_eq!(outdated(&health.serving.reasons), by);
    assert_eq!(outdated(&health.started.reasons), by);
    assert!(health.live.ok);
    let error = node.broadcast("room", "text").await.unwrap_err();
    assert!(error.to_string().ends_with(&format!("0.2.0 or later on {}", by.join(", "))), "{error}");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_start_into_an_old_cluster_do_not_vouch_for_each_other() {
    let network = network();
    let _old = [start_old(&network, "x").await, start_old(&network, "y").await];
    let a = start(&network, "a").await;
    assert_shut_out(&a, &["x", "y"]).await;
    let b = start(&network, "b").await;
    for node in [&a, &b] {
        assert_shut_out(node, &["x", "y"]).await;
        assert_eq!(node.changes().borrow().view.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_shut_out_joins_once_the_cluster_is_upgraded() {
    // Under the old name, and under new ones.
    for successor in ["x", "y"] {
        let network = network();
        let old = start_old(&network, "x").await;
        let a = start(&network, "a").await;
        assert_shut_out(&a, &["x"]).await;
        old.shutdown().await;
        let successor = start(&network, successor).await;
        a.until_ready(WHILE).await.unwrap();
        let mut member = a.subscribe("room").await.unwrap();
        successor.broadcast("room", "hello").await.unwrap();
        assert_eq!(next_text(&mut member).await, "hello");
        sleep(LONG).await;
        assert!(a.health().started.ok, "{}", a.health().started);
    }
}

#[tokio::test(start_paused = true)]
async fn old_nodes_do_not_disturb_a_running_cluster() {
    let network = network();
    let nodes = cluster(&network, ["a", "b"]).await;
    let [a, b] = &nodes;
    let mut member = b.subscribe("room").await.unwrap();
    let view = a.changes().borrow().view.clone();
    let mut old = Vec::new();
    for name in ["x", "y", "z"] {
        old.push(start_old(&network, name).await);
    }
    for number in 0..100 {
        a.broadcast("room", number.to_string()).await.unwrap();
        assert_eq!(next_text(&mut member).await, number.to_string());
        assert!(a.health().serving.ok && a.changes().borrow().view == view);
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(a.status(), Status::Ready);
    assert_eq!(outdated(&a.health().started.reasons), ["x", "y", "z"]);
    assert!(member.try_recv_or_gap().is_none());

    // The old nodes have seen an orderly shutdown, so they wait for nobody.
    for node in &old {
        let majority = node.health().majority;
        assert!(majority.reasons.iter().all(|reason| *reason == Reason::StartedAlone), "{majority}");
        assert!(!node.changes().borrow().view.contains(a.peer()));
    }
    drop(old);
    sleep(LONG).await;
    assert!(a.health().started.ok, "{}", a.health().started);
}

#[cfg(feature = "cache")]
#[tokio::test(start_paused = true)]
async fn a_lone_node_refuses_calls_beside_an_old_one_and_keeps_its_data() {
    use muster_router::cache::{Applied, CacheConfig, CacheError};
    use muster_router::owners::CallError;

    let network = network();
    let a = start(&network, "a").await;
    a.until_ready(WHILE).await.unwrap();
    let cache = a.cache(CacheConfig::new("c")).await.unwrap().keyvalue::<u32, u32>("k").unwrap();
    cache.put(&1, &10).await.unwrap();

    let _old = start_old(&network, "x").await;
    sleep(WHILE).await;
    assert_shut_out(&a, &["x"]).await;
    for error in [cache.get(&1).await.unwrap_err(), cache.put(&1, &11).await.map(drop).unwrap_err()] {
        assert!(
            matches!(&error, CacheError::NeedsUpgrade { nodes, .. } if nodes[0].as_str() == "x"),
            "{error}"
        );
        assert_eq!(error.applied(), Applied::No);
    }
    let error = a.call_owner("service", 1, "call", WHILE).await.unwrap_err();
    assert!(matches!(error, CallError::NeedsUpgrade { .. }) && !error.may_have_run(), "{error}");

    a.accept_loss();
    a.until_ready(WHILE).await.unwrap();
    assert_eq!(cache.get(&1).await.unwrap(), Some(10));
}

// Catches: an end of discovery before the peers have admitted the new node.
#[tokio::test(start_paused = true)]
async fn a_join_on_a_new_node_waits_until_its_peers_send_to_it() {
    let network = network();
    let a = start(&network, "m").await;
    settle(std::slice::from_ref(&a)).await;
    for number in 0..8 {
        // The newcomer leads the handshake and only its packets are delayed, so it is the first to have an answer.
        let name = format!("l{number}");
        network.delay(&name, "m", LATENCY);
        let newcomer = start(&network, &name).await;
        let group = format!("room{number}");
        let mut member = newcomer.subscribe(&group).await.unwrap();
        a.broadcast(&group, "hello").await.unwrap();
        assert_eq!(next_text(&mut member).await, "hello");
        newcomer.shutdown().await;
    }
}
