//! A node that starts while none of the nodes that it knows of answers.

use std::time::Duration;

use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, Reason};
use tokio::time::{Instant, timeout};

use crate::support::{WATCHDOG, advance_time, cluster, next_text, settle, start};

const SECOND: Duration = Duration::from_secs(1);

/// Starts `a`, and then `b`, which cannot reach it.
async fn start_apart(network: &Network) -> [Muster; 2] {
    let [a] = cluster(network, ["a"]).await;
    network.cut("a", "b");
    [a, start(network, "b").await]
}

#[tokio::test(start_paused = true)]
async fn a_node_waits_for_a_peer_and_no_result_looks_complete() {
    let network = Network::new();
    let nodes = start_apart(&network).await;
    let [a, b] = &nodes;
    let mut member = a.subscribe("room").await.unwrap();
    let error = b.until_ready(WATCHDOG).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("waits for a peer"), "{error}");
    assert!(b.health().live.ok && !b.health().serving.ok && !b.health().started.ok);

    assert!(b.broadcast("room", "lost").await.unwrap_err().is_retryable());
    assert!(
        b.broadcast_to_groups(["room", "hall"], "lost", Default::default()).await.unwrap_err().is_retryable()
    );
    assert!(b.publisher().publish("room", "lost").await.unwrap_err().is_retryable());
    assert!(b.member_count("room").await.unwrap_err().is_retryable());
    assert!(!b.request_group("room", "handler", "", SECOND).await.unwrap_err().may_have_run());
    b.groups(None).await.unwrap_err();
    b.close_members("room").await.unwrap_err();
    #[cfg(feature = "presence")]
    b.presence("room").list().await.unwrap_err();

    let (count, ()) = tokio::join!(b.member_count("room"), async {
        advance_time(SECOND).await;
        network.heal_all();
    });
    assert_eq!(count.unwrap().count, 1);
    settle(&nodes).await;
    b.broadcast("room", "first").await.unwrap();
    assert_eq!(next_text(&mut member).await, "first");
}

// Catches: a receipt that looks complete before the transport has given up on the seeds.
#[tokio::test(start_paused = true)]
async fn a_broadcast_during_discovery_waits_for_its_outcome() {
    let network = Network::new();
    let [a] = cluster(&network, ["a"]).await;
    let mut member = a.subscribe("room").await.unwrap();
    network.rule("*", "*", Fault::Delay(SECOND / 10..SECOND / 5));
    let b = start(&network, "b").await;
    b.broadcast("room", "first").await.unwrap();
    assert_eq!(next_text(&mut member).await, "first");

    network.rule("*", "c", Fault::Delay(WATCHDOG..WATCHDOG * 2));
    let c = start(&network, "c").await;
    assert!(timeout(WATCHDOG, c.broadcast("room", "lost")).await.unwrap().unwrap_err().is_retryable());
}

#[tokio::test(start_paused = true)]
async fn only_min_nodes_of_one_lets_a_node_start_alone() {
    let network = Network::new();
    let _a = start(&network, "a").await;
    for (name, min_nodes) in [("b", 1), ("c", 2)] {
        network.cut(name, "a");
        network.cut("b", "c");
        let builder = Muster::builder("rooms").transport(network.node(name)).min_nodes(min_nodes);
        let node = builder.start().await.unwrap();
        assert_eq!(node.until_ready(WATCHDOG).await.is_ok(), min_nodes == 1);
        assert_eq!(node.broadcast("room", "").await.is_ok(), min_nodes == 1);
        assert_eq!(node.health().majority.reasons, [Reason::StartedAlone]);
    }
}

#[tokio::test(start_paused = true)]
async fn accept_loss_ends_the_wait() {
    let [_a, b] = start_apart(&Network::new()).await;
    b.until_ready(WATCHDOG).await.unwrap_err();
    let began = Instant::now();
    let (groups, ()) = tokio::join!(b.groups(None), async {
        advance_time(SECOND).await;
        b.accept_loss();
    });
    groups.unwrap();
    b.until_ready(WATCHDOG).await.unwrap();
    assert_eq!(began.elapsed(), SECOND);
    assert!(b.health().majority.ok);
}
