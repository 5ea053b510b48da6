//! `Muster::explain`.

use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{CountError, FloodCause};

use crate::support::{cluster, eventually, group_routed_by, node_id, start};

#[tokio::test(start_paused = true)]
async fn an_explanation_names_router_and_holders_or_the_cause_of_a_flood() {
    let network = Network::new();
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let group = group_routed_by(&a, "b", "room");
    assert_eq!(a.explain(&*group).await.unwrap().to_string(), "router b; no holders; 0 local members");
    let _inboxes = [c.subscribe(&*group).await.unwrap(), a.subscribe(&*group).await.unwrap()];
    let explanation = a.explain(&*group).await.unwrap();
    assert_eq!((explanation.router, explanation.holders), (node_id("b"), vec![node_id("a"), node_id("c")]));
    assert_eq!((explanation.local_members, explanation.flood), (1, None));

    network.cut("a", "b");
    eventually("b is suspect", || !a.summary().suspect.is_empty()).await;
    assert_eq!(a.explain(&*group).await.unwrap().flood, Some(FloodCause::RouterUnreachable));
    // With a linked to c but not to b, the views cannot agree.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(a.explain(&*group).await.unwrap().flood, Some(FloodCause::NotReady));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_group_or_a_stopped_scope_is_an_error() {
    let a = start(&Network::new(), "a").await;
    assert!(a.explain("x".repeat(2000)).await.unwrap_err().to_string().contains("2000"));
    a.shutdown().await;
    assert_eq!(a.explain("room").await, Err(CountError::Stopped));
}
