//! The list of a history's groups.

use muster_router::Group;
use muster_router::cache::{CacheConfig, Term};

use super::*;

async fn sorted_groups(history: &History) -> Vec<Group> {
    let mut groups: Vec<Group> = history.groups().map(Result::unwrap).collect().await;
    groups.sort();
    groups
}

// Catches: a group that is listed for being read or after a clear, or is missing after its messages have expired.
#[tokio::test(start_paused = true)]
async fn the_groups_that_were_published_to_are_listed_on_any_node() {
    let (_network, [node, _b, _c], [a, b, c]) = open(HistoryConfig::new("h").max_age(SECOND)).await;
    let _subscription = a.subscribe("only subscribed", Start::Now).await.unwrap();
    for group in ["cleared", "expired", "refilled"] {
        b.publish(group, "").await.unwrap();
    }
    b.clear("cleared").await.unwrap();
    b.clear("refilled").await.unwrap();
    sleep(2 * SECOND).await;
    c.publish("refilled", "").await.unwrap();
    assert_eq!(sorted_groups(&a).await, ["expired".into(), "refilled".into()]);

    node.shutdown().await;
    let items: Vec<_> = a.groups().collect().await;
    assert_eq!(items, [Err(CacheError::Stopped.into())]);
}

// Catches: a list that looks complete, although this side has started some partitions empty.
#[tokio::test(start_paused = true)]
async fn a_node_outside_the_majority_lists_no_groups() {
    let (network, _nodes, [a, b, _c]) = open("h").await;
    a.publish("g", "").await.unwrap();
    network.cut("a", "b");
    network.cut("a", "c");
    sleep(35 * SECOND).await;
    let items: Vec<_> = a.groups().collect().await;
    assert_eq!(items, [Err(CacheError::NoQuorum { got: 1, need: 2 }.into())]);
    assert_eq!(sorted_groups(&b).await, ["g".into()]);
}

// Catches: a group that is skipped or repeated at the end of a page, or when its partition moves during the walk.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_walk_over_several_pages_returns_each_group_once_through_a_crash() {
    for crashed in ["b", "c"] {
        walk_through_a_crash(crashed).await;
    }
}

async fn walk_through_a_crash(crashed: &str) {
    let (network, _nodes, [a, _b, _c]) = open("h").await;
    // The names of one partition, so that few of them fill more than a page.
    let placement = CacheConfig::new("any").partitions(64);
    let is_first = |name: &String| placement.partition_of(&Term::Bytes(name.clone().into())).get() == 0;
    let names = (0..).map(|number| format!("{number:06}{:1000}", "")).filter(is_first);
    let expected: Vec<Group> = names.take(300).map(Group::from).collect();
    for group in &expected {
        a.publish(group.clone(), "").await.unwrap();
    }
    let mut walk = a.groups();
    let mut groups = vec![walk.recv().await.unwrap().unwrap()];
    network.crash(crashed);
    groups.extend(walk.map(Result::unwrap).collect::<Vec<_>>().await);
    assert!(groups == expected, "{} of {} groups", groups.len(), expected.len());
}
