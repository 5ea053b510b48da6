//! Receipts, requests, counts and lists name the same nodes as missing.

use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{Muster, NodeId, Subscription};
use tokio::time::sleep;

use crate::support::{cluster, node_id};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Starts a, b and c, each with a member of "room".
async fn three(network: &Network) -> ([Muster; 3], Vec<Subscription>) {
    let nodes = cluster(network, ["a", "b", "c"]).await;
    let mut members = Vec::new();
    for node in &nodes {
        members.push(node.subscribe("room").await.unwrap());
    }
    (nodes, members)
}

async fn assert_missing(muster: &Muster, names: &[&str]) {
    let expected: Vec<NodeId> = names.iter().map(|name| node_id(name)).collect();
    assert_eq!(muster.broadcast("room", "x").await.unwrap().skipped, expected, "receipt");
    assert_eq!(muster.member_count("room").await.unwrap().missing, expected, "member count");
    assert_eq!(muster.groups(None).await.unwrap().missing, expected, "groups");

    // No node has the handler, so each one that is reached fails with that reason.
    let mut failed = muster.request_group("room", "none", "", SECOND).await.unwrap().failed;
    failed.retain(|_, error| !matches!(error, muster_router::requests::RequestError::NoSuchHandler { .. }));
    assert_eq!(Vec::from_iter(failed.into_keys()), expected, "request");

    #[cfg(feature = "presence")]
    {
        let room = muster.presence("room");
        assert_eq!(room.list().await.unwrap().missing, expected, "presence list");
        assert_eq!(room.count().await.unwrap().missing, expected, "presence count");
        assert_eq!(room.get("ada").await.unwrap().missing, expected, "presence look-up");
        assert_eq!(room.count_entries().await.unwrap().missing, expected, "presence entry count");
        let first = room.watch().await.unwrap().recv().await;
        let Some(muster_router::presence::PresenceEvent::Snapshot(snapshot)) = first else {
            panic!("the first event is {first:?}")
        };
        assert_eq!(snapshot.missing, expected, "presence watcher");
    }
}

// Catches: a count or a list that looks complete once the view has dropped a silent node
#[tokio::test(start_paused = true)]
async fn a_silent_node_is_missing_until_the_majority_presumes_it_dead() {
    let network = Network::new();
    let ([a, _b, c], _members) = three(&network).await;
    network.cut("a", "c");
    network.cut("b", "c");
    sleep(6 * SECOND).await;
    assert_missing(&a, &["c"]).await;
    assert_missing(&c, &["a", "b"]).await;
    sleep(MINUTE).await;
    assert_missing(&a, &[]).await;
    assert_missing(&c, &["a", "b"]).await;
    network.heal_all();
    sleep(SECOND).await;
    assert_missing(&c, &[]).await;
}

// Catches: a complete result although a node that was presumed dead, or was never met, runs behind a broken link
#[tokio::test(start_paused = true)]
async fn a_node_that_only_the_peers_reach_is_missing() {
    let network = Network::new();
    let ([a, _b, _c], _members) = three(&network).await;
    network.cut("a", "c");
    network.cut("b", "c");
    sleep(MINUTE).await;
    network.heal("b", "c");
    network.cut("c", "d");
    let d = crate::support::start(&network, "d").await;
    sleep(10 * SECOND).await;
    for node in [&a, &d] {
        assert_eq!(node.remove_members("user", "room").await.unwrap().missing, [node_id("c")]);
    }
    sleep(30 * SECOND).await;
    assert_missing(&a, &["c"]).await;
    network.crash("c");
    sleep(MINUTE).await;
    assert_missing(&a, &[]).await;
    assert_missing(&d, &[]).await;
}

// Catches: a list that names a crashed node; a minority that takes refusals for deaths
#[tokio::test(start_paused = true)]
async fn a_node_that_refuses_dials_is_missing_only_outside_the_majority() {
    let network = Network::new();
    let ([a, _b, c], _members) = three(&network).await;
    network.refuse_between(&["a", "b"], &["c"]);
    sleep(6 * SECOND).await;
    assert_missing(&a, &[]).await;
    assert_missing(&c, &["a", "b"]).await;
}

// Catches: a call that begins before a node returns, does not ask it, and no longer finds it absent at its end
#[cfg(feature = "presence")]
#[tokio::test(start_paused = true)]
async fn a_presence_call_during_a_heal_has_a_nodes_entries_or_names_it() {
    const MILLISECOND: Duration = Duration::from_millis(1);
    let network = Network::new();
    network.rule("*", "*", muster_router::transport::memory::Fault::Delay(5 * MILLISECOND..6 * MILLISECOND));
    let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
    let mut entries = Vec::new();
    for room in 0..6 {
        entries.push(c.track(format!("room {room}"), "ada", "").await.unwrap());
    }
    network.cut("a", "c");
    sleep(5 * SECOND).await;
    network.heal("a", "c");
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..500 {
        for entry in &entries {
            let room = a.presence(entry.group().clone());
            calls.spawn(async move {
                let (list, count, get, total) =
                    tokio::try_join!(room.list(), room.count(), room.get("ada"), room.count_entries())
                        .unwrap();
                [
                    (list.entries.len(), list.missing),
                    (count.entries, count.missing),
                    (get.entries.len(), get.missing),
                    (total.entries, total.missing),
                ]
            });
        }
        sleep(MILLISECOND).await;
    }
    let results = calls.join_all().await.concat();
    assert!(results.contains(&(0, vec![node_id("c")])) && results.contains(&(1, vec![])), "no heal was seen");
    assert_eq!(results.iter().filter(|(entries, missing)| *entries == 0 && missing.is_empty()).count(), 0);
}
