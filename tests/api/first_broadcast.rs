//! A node that has only just started leaves no node out.

use std::time::Duration;

use muster_router::transport::memory::{Fault, Network};
use muster_router::{FirstHop, Muster, Subscription};
use tokio::time::Instant;

use crate::support::{cluster, next_text, node_id, start};

const MILLI: Duration = Duration::from_millis(1);
const RUNNING: [&str; 5] = ["a", "b", "c", "d", "e"];

async fn five(seed: u64) -> (Network, [Muster; 5], Vec<Subscription>) {
    let network = Network::with_seed(seed);
    network.rule("*", "*", Fault::Delay(MILLI..15 * MILLI));
    let nodes = cluster(&network, RUNNING).await;
    let mut members = Vec::new();
    for node in &nodes {
        members.push(node.subscribe("room").await.unwrap());
    }
    (network, nodes, members)
}

// Catches: a broadcast that returns after the node's first peer, and a first hop without the peers that have yet to
// answer.
#[tokio::test(start_paused = true)]
async fn the_first_broadcast_reaches_all_members() {
    for seed in 0..10 {
        let (network, _nodes, mut members) = five(seed).await;
        let new = start(&network, "f").await;
        assert_eq!(new.first_hop("room"), FirstHop::Flood(new.flood_targets()), "seed {seed}");
        assert_eq!(new.flood_targets().len(), 6, "seed {seed}");
        assert_eq!(new.broadcast("room", "first").await.unwrap().skipped, []);
        for member in &mut members {
            assert_eq!(next_text(member).await, "first", "seed {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_only_the_peers_reach_is_named_after_the_wait() {
    let (network, _nodes, mut members) = five(1).await;
    network.cut("f", "e");
    let new = start(&network, "f").await;
    let began = Instant::now();
    assert_eq!(new.broadcast("room", "first").await.unwrap().skipped, [node_id("e")]);
    assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    assert_eq!(next_text(&mut members[0]).await, "first");
}
