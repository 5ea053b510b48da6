//! One fault at a time. Each test uses enough groups to have every placement of primary and backup.

use muster_router::transport::memory::Fault;

use super::*;
use crate::support::{settle, start};

fn groups() -> impl Iterator<Item = String> {
    (0..16).map(|number| format!("g{number}"))
}

async fn subscribe_all(history: &History) -> Vec<HistorySubscription> {
    join_all(groups().map(|group| history.subscribe(group, Start::Now).map(Result::unwrap))).await
}

async fn publish_all(history: &History, text: &'static str) -> Vec<Result<Position, HistoryError>> {
    join_all(groups().map(|group| history.publish(group, text))).await
}

async fn all_items(subscriptions: &mut [HistorySubscription]) -> Vec<String> {
    join_all(subscriptions.iter_mut().map(items)).await
}

fn isolate(network: &Network, node: &str) {
    NAMES.iter().filter(|other| **other != node).for_each(|other| network.cut(node, other));
}

// Catches: a read on the isolated node that wins the merge; serving its stale replica before the merge.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_subscriber_catches_up_after_a_cut_of_ten_seconds() {
    for cut in 0..if cfg!(debug_assertions) { 1 } else { 3 } {
        let (network, _nodes, histories) = open("h").await;
        network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 50));
        let (isolated, other) = (&histories[cut], &histories[(cut + 1) % 3]);
        let mut subscriptions = subscribe_all(isolated).await;
        subscriptions.extend(subscribe_all(other).await);
        publish_all(other, "before").await;
        isolate(&network, NAMES[cut]);
        publish_all(other, "during").await;
        sleep(10 * SECOND).await;
        network.heal_all();
        assert_eq!(all_items(&mut subscriptions).await, ["before during"; 32]);
    }
}

// Catches: waiting for a later message, or for the periodic check, to reveal the hole.
#[tokio::test(start_paused = true)]
async fn a_message_arrives_although_its_publisher_died_before_the_broadcast() {
    for crash in [true, false] {
        let (network, [a, _b, _c], histories) = open("h").await;
        let [publisher, reader, _] = &histories;
        let mut subscriptions = subscribe_all(reader).await;
        // Readies the cache's data format on the publisher.
        publisher.publish("other", "x").await.unwrap();
        // Requests leave the publisher, but no response reaches it, so it broadcasts nothing.
        network.rule("*", "a", Fault::Delay(SECOND / 4..SECOND / 3));
        assert!(timeout(SECOND / 10, publish_all(publisher, "last")).await.is_err());
        if crash {
            network.crash("a");
        }
        a.shutdown().await;
        let items = all_items(&mut subscriptions).await;
        for (group, items) in groups().zip(&items) {
            assert_eq!(*items, replay(reader, &group, Start::Last(9)).await);
        }
        assert!(items.iter().any(|items| items == "last"), "{items:?}");
    }
}

// Catches: dropping messages that exceed the capacity of a mailbox, or arrive while the subscriber does not
// read.
#[tokio::test(start_paused = true)]
async fn a_burst_that_overflows_a_mailbox_is_delivered() {
    let node = start(&Network::new(), "a").await;
    let a = node.history("h").await.unwrap();
    let (mut ordered, plain) =
        (a.subscribe("g", Start::Now).await.unwrap(), node.subscribe("g").await.unwrap());
    for number in 0..1100 {
        a.publish("g", number.to_string()).await.unwrap();
        node.broadcast("g", number.to_string()).await.unwrap();
    }
    assert!(plain.missed() > 0);
    for number in 0..1100 {
        assert_eq!(next(&mut ordered).await, number.to_string());
    }
}

// Catches: equal positions on both sides; a loser without a reset; a smaller side that wins by its later
// epoch or its longer log; forgetting a key that both sides have used; a reset or a missing message on the
// larger side.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn after_a_split_the_smaller_side_follows_the_larger() {
    for cut in [0, 2] {
        let (network, nodes, histories) = open(lenient()).await;
        let (alone, other) = (&histories[cut], &histories[1]);
        let (mut few, mut many) = (subscribe_all(alone).await, subscribe_all(other).await);
        let keyed = |history: &History, text: &'static str| {
            let history = history.clone();
            async move { join_all(groups().map(|group| history.publish_once(group, "key", text))).await }
        };
        publish_all(alone, "shared").await;
        sleep(SECOND).await;
        isolate(&network, NAMES[cut]);
        let (on_few, on_many) = tokio::join!(keyed(alone, "few"), keyed(other, "many"));
        assert!(on_few.iter().zip(&on_many).all(|(few, many)| many.is_ok() && few != many));
        assert!(on_few.iter().any(Result::is_ok));
        let more = publish_all(alone, "more").await;
        tokio::join!(all_items(&mut few), all_items(&mut many));
        network.heal_all();
        settle(&nodes).await;
        let expected =
            |moved, other| more.iter().map(|it| if it.is_ok() { moved } else { other }).collect::<Vec<_>>();
        assert_eq!(all_items(&mut few).await, expected("[lost] many more", "many"));
        assert_eq!(keyed(alone, "again").await, on_many);
        for (subscription, former) in many.iter_mut().zip(&more).filter(|(_, more)| more.is_ok()) {
            let Some(HistoryEvent::Message(moved)) = subscription.recv().now_or_never().flatten() else {
                panic!("no message")
            };
            assert_eq!((moved.position().offset(), moved.former_position()), (3, former.clone().ok()));
        }
        assert_eq!(all_items(&mut many).await, [""; 16]);
    }
}

// Catches: a head that the cut-off primary wrote just before it noticed, and that wins against the larger
// side.
#[tokio::test(start_paused = true)]
async fn an_append_in_flight_at_a_cut_does_not_win() {
    let (network, _nodes, [_, b, _]) = open("h").await;
    let mut subscriptions = subscribe_all(&b).await;
    network.rule("a", "*", Fault::Delay(SECOND / 4..SECOND / 3));
    let cut = sleep(SECOND / 10).map(|()| isolate(&network, "a"));
    tokio::join!(publish_all(&b, "first"), cut);
    publish_all(&b, "second").await;
    network.clear_rules();
    network.heal_all();
    assert_eq!(all_items(&mut subscriptions).await, ["first second"; 16]);
}

// Catches: failing the shutdown of the last node because no other can take its messages.
#[tokio::test(start_paused = true)]
async fn the_last_node_shuts_down_gracefully() {
    let node = start(&Network::new(), "a").await;
    node.history("h").await.unwrap().publish("g", "x").await.unwrap();
    assert_eq!(node.graceful_shutdown(SECOND).await.unwrap().discarded_caches, ["muster.history/h"]);
}

// Catches: continuing silently in a new log, also from a position before the first message.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn losing_all_owners_is_reported() {
    let (network, [a, b, _c], [first, _, survivor]) = open("h").await;
    let starts: Vec<_> = subscribe_all(&survivor).await.iter().map(HistorySubscription::position).collect();
    publish_all(&first, "old").await;
    let _restarted = join_all([(a, "a"), (b, "b")].map(|(node, name)| {
        network.crash(name);
        drop(node);
        start(&network, name).then(|node| async move { (node.history("h").await.unwrap(), node) })
    }))
    .await;
    assert!(publish_all(&survivor, "new").await.iter().all(Result::is_ok));
    let mut outcomes = std::collections::BTreeSet::new();
    for (group, start) in groups().zip(starts) {
        outcomes.insert(replay(&survivor, &group, Start::After(start)).await);
    }
    assert_eq!(Vec::from_iter(outcomes), ["[lost] new", "old new"]);
}

// Catches: a reset or a stall because a node routes for the history without having opened it.
#[tokio::test(start_paused = true)]
async fn a_node_can_open_the_history_late() {
    let network = Network::new();
    let nodes = cluster(&network, NAMES).await;
    let early = nodes[0].history("h").await.unwrap();
    let _backup = nodes[2].history("h").await.unwrap();
    let mut subscriptions = subscribe_all(&early).await;
    publish_all(&early, "first").await;
    let late = nodes[1].history("h").await.unwrap();
    publish_all(&late, "second").await;
    assert_eq!(all_items(&mut subscriptions).await, ["first second"; 16]);
}

// Catches: acknowledging on the minority side; reporting an unknown outcome for a refused publish.
#[tokio::test(start_paused = true)]
async fn with_expected_nodes_the_minority_refuses() {
    let (network, _nodes, [a, ..]) = open(HistoryConfig::new("h").expected_nodes(Some(3))).await;
    isolate(&network, "a");
    sleep(5 * SECOND).await;
    for error in publish_all(&a, "x").await.into_iter().map(Result::unwrap_err) {
        assert!(error.is_retryable() && error.applied() == Applied::No, "{error}");
    }
    assert!(a.subscribe("g", Start::Now).await.unwrap_err().is_retryable());
}

// Catches: groups that wait for ever for a majority of nodes whose names never return.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn all_groups_continue_after_most_nodes_are_replaced_under_new_names() {
    let (network, nodes, [a, _b, _c]) = open("h").await;
    let mut subscriptions = subscribe_all(&a).await;
    publish_all(&a, "old").await;
    assert_eq!(all_items(&mut subscriptions).await, ["old"; 16]);
    ["b", "c"].into_iter().for_each(|name| network.crash(name));
    let mut replacements = Vec::new();
    for name in ["d", "e"] {
        let node = start(&network, name).await;
        replacements.push((node.history("h").await.unwrap(), node));
    }
    sleep(65 * SECOND).await;
    nodes[0].accept_loss();
    assert!(publish_all(&a, "new").await.iter().all(Result::is_ok));
    let outcomes: std::collections::BTreeSet<String> =
        all_items(&mut subscriptions).await.into_iter().collect();
    assert_eq!(Vec::from_iter(outcomes), ["[lost] new", "new"]);
}

// Catches: a reset for a client that resumes on a cut-off node, from a position that its replica lacks.
#[tokio::test(start_paused = true)]
async fn a_client_that_resumes_on_a_cut_off_node_waits_instead_of_being_reset() {
    let (network, _nodes, [a, _b, c]) = open("h").await;
    let _others = subscribe_all(&c).await;
    isolate(&network, "c");
    sleep(4 * SECOND).await;
    let seen = publish_all(&a, "seen").await;
    publish_all(&a, "missed").await;
    let resume =
        |(group, seen): (String, Result<Position, _>)| c.subscribe(group, Start::After(seen.unwrap()));
    let mut resumed: Vec<_> = join_all(groups().zip(seen).map(resume)).await.into_iter().flatten().collect();
    assert_eq!(all_items(&mut resumed).await, vec![""; 16]);
    network.heal_all();
    sleep(5 * SECOND).await;
    assert_eq!(all_items(&mut resumed).await, vec!["missed"; 16]);
}

// Catches: a paused primary that executes a queued append when it wakes, and whose head then wins the merge.
#[tokio::test(start_paused = true)]
async fn a_paused_primary_discards_nothing_that_was_published_without_it() {
    let (network, _nodes, [a, _b, _c]) = open("h").await;
    // No call has reached a partition yet, so no backup knows its primary's epoch.
    network.freeze("c");
    for text in ["first", "second"] {
        assert!(publish_all(&a, text).await.iter().all(Result::is_ok));
    }
    network.thaw("c");
    sleep(10 * SECOND).await;
    let replays = join_all(groups().map(async |group| replay(&a, &group, Start::Last(9)).await)).await;
    assert_eq!(replays, ["first second"; 16]);
}

// Catches: trimming the messages of all but the last 64 epochs.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_loop_shortens_no_retention() {
    check_crash_loop(|_| "b".into()).await;
}

// Catches: the same, if each process has a name of its own.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_crash_loop_under_new_names_shortens_no_retention() {
    check_crash_loop(|restart| format!("b{restart}")).await;
}

/// Publishes after each start and each crash of a second node, and then reads all messages in each way.
async fn check_crash_loop(name_of: impl Fn(usize) -> String) {
    let network = Network::new();
    let node = start(&network, "a").await;
    let history = node.history("h").await.unwrap();
    let first = history.publish("g", "0").await.unwrap();
    let mut positions = vec![first];
    for restart in 0..34 {
        let name = name_of(restart);
        let looping = start(&network, &name).await;
        looping.history("h").await.unwrap().until_ready(WATCHDOG).await.unwrap();
        sleep(SECOND).await;
        positions.extend(publish(&history, "g", 2 * restart + 1..2 * restart + 2).await);
        network.crash(&name);
        drop(looping);
        // A publish before the crash is detected would still be in the former epoch.
        sleep(4 * SECOND).await;
        positions.extend(publish(&history, "g", 2 * restart + 2..2 * restart + 3).await);
    }
    let epochs: std::collections::BTreeSet<u64> = positions.iter().map(Position::epoch).collect();
    assert!(epochs.len() > 64, "{} epochs", epochs.len());
    let mut resumed = history.subscribe("g", Start::After(first)).await.unwrap();
    for (number, position) in positions.iter().enumerate().skip(1) {
        assert_eq!(next(&mut resumed).await, number.to_string());
        assert_eq!(resumed.position(), *position);
    }
    let all = history.read("g", Start::Last(100), 100).await.unwrap();
    assert!(all.messages.iter().map(HistoryMessage::position).eq(positions.iter().copied()));
    let earlier = history.read_before("g", positions[2], 100).await.unwrap();
    assert_eq!((earlier.messages.len(), earlier.reset), (2, None));
}
