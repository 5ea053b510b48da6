//! A new cluster needs most of its seeds.

use muster_router::{BroadcastError, Reason};

use super::*;

const FIVE: [&str; 5] = ["a", "b", "c", "d", "e"];
const SECOND: Duration = Duration::from_secs(1);

async fn start(net: &Net, node: &str) -> Muster {
    net.start(builder(node).seeds(FIVE.map(address))).await.0
}

// Catches: two nodes that restart out of the others' reach, and grant the locks that those hold.
#[tokio::test(start_paused = true)]
async fn two_of_five_wait_and_say_for_which_seeds() {
    for has_operator in [false, true] {
        let (net, logs) = (Net::default(), logs());
        let mut nodes = vec![start(&net, "d").await, start(&net, "e").await];
        #[cfg(feature = "cache")]
        let locks = {
            let config = muster_router::cache::CacheConfig::new("locks").partitions(4);
            nodes[1].cache(config.clone()).await.unwrap();
            nodes[0].cache(config).await.unwrap().keyvalue::<u32, u32>("locks").unwrap()
        };
        let silent = ["a", "b", "c"].map(address).to_vec();
        for node in &nodes {
            let reasons = node.until_ready(60 * SECOND).await.unwrap_err().reasons;
            assert_eq!(reasons, [Reason::TooFewSeeds { silent: silent.clone() }]);
            assert_eq!(node.health().majority.reasons, reasons);
            assert_eq!(node.broadcast("room", "").await, Err(BroadcastError::NoPeer));
        }
        assert!(!logs.lines(&["node=e", &silent.join(", "), "accept_loss", "min_nodes"]).is_empty());
        #[cfg(feature = "cache")]
        assert!(locks.put_if_absent(&1, &1).await.unwrap_err().is_retryable());
        if has_operator {
            nodes[0].accept_loss();
        } else {
            nodes.push(start(&net, "a").await);
        }
        assert_works(&nodes).await;
        #[cfg(feature = "cache")]
        assert_eq!(locks.put_if_absent(&1, &1).await, Ok(true));
    }
}

// Catches: a restarted first node that serves alone, because the application dials its IP address.
#[tokio::test(start_paused = true)]
async fn a_node_without_seeds_waits_for_a_peer_if_it_advertises_a_remote_address() {
    for (address, waits) in [("192.0.2.1:7001", true), ("127.0.0.1:7001", false), ("/run/a.sock", false)] {
        let (node, _transport) = Net::default().start(builder("a").advertise(address)).await;
        let reasons = node.until_ready(60 * SECOND).await.err().map(|error| error.reasons);
        assert_eq!(reasons, waits.then(|| vec![Reason::NoPeer]), "{address}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_peer_that_has_been_ready_is_enough() {
    let net = Net::default();
    let a = net.join("a", "a").await;
    a.until_ready(SECOND).await.unwrap();
    let b = start(&net, "b").await;
    b.until_ready(SECOND).await.unwrap();
    start(&net, "f").await.until_ready(SECOND).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nodes_with_one_list_of_seeds_start_in_any_order() {
    for order in [FIVE, ["e", "c", "a", "d", "b"]] {
        let net = Net::default();
        let mut nodes = Vec::new();
        for node in order {
            nodes.push(start(&net, node).await);
            sleep(7 * SECOND).await;
            assert!(nodes.iter().all(|node| node.health().serving.ok == (nodes.len() >= 3)), "with {node}");
        }
    }
}
