//! The calls for applications that carry payloads themselves.

use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{FirstHop, Muster, NodeId, Status};
use tokio::time::sleep;

fn names(nodes: &[NodeId]) -> Vec<&str> {
    nodes.iter().map(NodeId::as_str).collect()
}

#[tokio::test(start_paused = true)]
async fn the_first_hop_is_a_router_with_its_hash_or_every_node_including_the_caller() {
    let network = Network::new();
    let a = Muster::builder("s").transport(network.node("a")).start().await.unwrap();
    let b = Muster::builder("s").transport(network.node("b")).start().await.unwrap();
    let _inbox = a.subscribe("g").await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let FirstHop::Router { node, hash } = a.first_hop("g") else { panic!("a is {}", a.status()) };
    let router = if node == *a.node() { &a } else { &b };
    assert_eq!(names(router.targets("g", hash).unwrap().as_slice()), ["a"]);
    assert_eq!(names(&b.flood_targets()), ["b", "a"]);

    // The view cannot change while b is frozen.
    network.freeze("b");
    let _c = Muster::builder("s").transport(network.node("c")).start().await.unwrap();
    sleep(Duration::from_millis(100)).await;
    assert_ne!(a.status(), Status::Ready);
    let FirstHop::Flood(nodes) = a.first_hop("g") else { panic!("a used a router") };
    assert_eq!(names(&nodes), ["a", "b", "c"]);

    a.shutdown().await;
    assert_eq!((a.first_hop("g"), a.flood_targets().len()), (FirstHop::Flood([].into()), 0));
}

// Catches: a call that succeeds when an earlier message ends the suspicion of its link.
#[tokio::test(start_paused = true)]
async fn send_to_node_waits_for_its_own_acknowledgement() {
    let network = Network::new();
    let [a, b] = crate::support::cluster(&network, ["a", "b"]).await;
    let mut member = b.subscribe("g").await.unwrap();
    network.delay("a", "b", Duration::from_millis(900)..Duration::from_millis(901));
    let second = async {
        sleep(Duration::from_millis(800)).await;
        a.send_to_node("b", "g", "two").await
    };
    assert_eq!(tokio::join!(a.send_to_node("b", "g", "one"), second), (Ok(()), Ok(())));
    assert_eq!(crate::support::drain_texts(&mut member), ["one", "two"]);
}
