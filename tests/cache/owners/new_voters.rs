//! A second node crashes at the moment at which the replacement of the first passes its startup probe.

use super::*;
use crate::support::eventually;

/// The layer whose voters the replacement joins last.
#[derive(Clone, Copy, Debug)]
enum Layer {
    Scope,
    Cache,
    Service,
}

/// Starts a node that uses `layer`. With one partition, most new nodes have no transfer to wait for.
async fn start_with(layer: Layer, network: &Network, name: &str) -> (Muster, Option<Serving>) {
    let node = start(network, name).await;
    let mut serving = None;
    match layer {
        Layer::Scope => {}
        Layer::Cache => {
            sleep(2 * SECOND).await;
            node.cache(CacheConfig::new("data").partitions(1)).await.unwrap();
        }
        Layer::Service => {
            sleep(2 * SECOND).await;
            let config = config().partitions(1).require_majority(true);
            serving = Some(node.serve_partitions(config, Log(name.into(), Arc::default())).unwrap());
        }
    }
    (node, serving)
}

async fn assert_majority_survives(layer: Layer) {
    for seed in 0..3 {
        let network = Network::with_seed(seed);
        network.rule("*", "*", Fault::Delay(Duration::from_millis(1)..Duration::from_millis(40)));
        // The lowest name proposes the next voters.
        network.rule("*", "a", Fault::Reorder(Duration::ZERO..Duration::from_millis(300)));
        let mut nodes = Vec::new();
        for name in ["a", "b", "c", "d"] {
            nodes.push(start_with(layer, &network, name).await);
        }
        sleep(5 * SECOND).await;
        network.crash("d");
        sleep(5 * SECOND).await;
        let (new, _serving) = start_with(layer, &network, &format!("new{seed}")).await;
        eventually("the node has started", || new.health().started.ok).await;
        network.crash("a");
        sleep(15 * SECOND).await;
        for node in [&nodes[1].0, &nodes[2].0, &new] {
            let health = node.health();
            let lacks_majority = health.safe_to_restart.to_string().contains("accept_loss");
            assert!(health.majority.ok && !lacks_majority, "{} at seed {seed}: {health:?}", node.node());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_started_node_votes_in_the_scope() {
    assert_majority_survives(Layer::Scope).await;
}

#[tokio::test(start_paused = true)]
async fn a_started_node_votes_in_its_caches() {
    assert_majority_survives(Layer::Cache).await;
}

#[tokio::test(start_paused = true)]
async fn a_started_node_votes_in_its_services() {
    assert_majority_survives(Layer::Service).await;
}
