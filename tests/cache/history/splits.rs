//! Publishing on several sides of a network split, and during a shutdown.

use std::collections::BTreeMap;

use muster_router::transport::memory::Fault;
use tokio::time::Instant;

use super::*;

/// Publishes to each group every `interval` until `end`. Returns the acknowledged messages by group.
async fn keep_publishing(
    history: &History,
    name: &str,
    groups: usize,
    (interval, end): (Duration, Instant),
) -> Vec<Vec<String>> {
    let to_group = async |group: usize| {
        let mut acknowledged = Vec::new();
        for number in (0..).take_while(|_| Instant::now() < end) {
            let text = format!("{name}{number}");
            acknowledged.extend(history.publish(group.to_string(), text.clone()).await.map(|_| text));
            sleep(interval).await;
        }
        acknowledged
    };
    join_all((0..groups).map(to_group)).await
}

/// Separates the `sides` for `cut`, while the nodes of `publishers` publish. Checks that no acknowledged message
/// is missing or doubled, and that the merge needs no call.
async fn split<const N: usize>(names: [&str; N], sides: &[&str], publishers: &str, cut: Duration) {
    // A debug build publishes less.
    let (groups, interval) = if cfg!(debug_assertions) { (6, cut / 6) } else { (30, SECOND / 10) };
    let network = Network::new();
    let nodes = cluster(&network, names).await;
    let histories = join_all(nodes.iter().map(|node| node.history(lenient()).map(Result::unwrap))).await;
    for history in &histories {
        history.until_ready(WATCHDOG).await.unwrap();
    }
    join_all((0..groups).map(|group| histories[0].publish(group.to_string(), "-").map(Result::unwrap))).await;
    for (a, b) in names.iter().flat_map(|a| names.iter().map(move |b| (a, b))) {
        if !sides.iter().any(|side| side.contains(a) && side.contains(b)) {
            network.cut(a, b);
        }
    }
    let until = (interval, Instant::now() + cut);
    let active = names.iter().zip(&histories).filter(|(name, _)| publishers.contains(**name));
    let publishing = join_all(active.map(|(name, history)| keep_publishing(history, name, groups, until)));
    let (acknowledged, ()) = tokio::join!(publishing, sleep(cut).map(|()| network.heal_all()));
    sleep(8 * SECOND).await;
    let reappended = || histories.iter().map(|history| history.stats().messages_reappended).sum::<u64>();
    let unprompted = reappended();
    for group in 0..groups {
        let page = histories[0].read(group.to_string(), Start::Last(usize::MAX), usize::MAX).await.unwrap();
        let mut counts = BTreeMap::from([("-", 0)]);
        counts.extend(acknowledged.iter().flat_map(|by_group| &by_group[group]).map(|text| (&**text, 0)));
        for message in &page.messages {
            *counts.entry(str::from_utf8(message.payload()).unwrap()).or_default() += 1;
        }
        counts.retain(|_, count| *count != 1);
        assert_eq!(counts, BTreeMap::new(), "group {group} of {sides:?}");
    }
    assert!(unprompted > 0 && reappended() == unprompted, "{unprompted} of {}", reappended());
    assert!(histories.iter().all(|history| history.stats().messages_lost == 0));
}

// Catches: discarding the losing side's messages; doubling those in flight at the cut or the heal.
#[tokio::test(start_paused = true)]
async fn a_cut_off_node_loses_nothing() {
    let cases = [(["a", "bc"], 10), (["b", "ac"], 3), (["c", "ab"], 10), (["a", "bc"], 3)];
    for (sides, seconds) in cases.into_iter().take(if cfg!(debug_assertions) { 1 } else { 4 }) {
        split(NAMES, &sides, "abc", seconds * SECOND).await;
    }
}

// Catches: discarding a log that shares no message with the winner.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn groups_that_continued_empty_lose_nothing() {
    split(NAMES, &["ab", "c"], "c", 45 * SECOND).await;
}

// Catches: a merge that needs a majority, or handles only one loser.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn splits_without_a_larger_side_lose_nothing() {
    split(["a", "b"], &["a", "b"], "ab", 6 * SECOND).await;
    split(NAMES, &["a", "b", "c"], "abc", 6 * SECOND).await;
    if !cfg!(debug_assertions) {
        split(["a", "b", "c", "d"], &["ab", "cd"], "abcd", 40 * SECOND).await;
    }
}

// Catches: a majority that starts an empty log although `require_majority` promises stable positions.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn require_majority_keeps_the_positions_of_groups_whose_owners_are_cut_off() {
    let (network, config) = (Network::new(), HistoryConfig::new("h").require_majority(true));
    let nodes = cluster(&network, ["a", "b", "c", "d"]).await;
    let histories = join_all(nodes.iter().map(|node| node.history(config.clone()).map(Result::unwrap))).await;
    for history in &histories {
        history.until_ready(WATCHDOG).await.unwrap();
    }
    let publish_all = |text| join_all((0..24).map(|group| histories[0].publish(group.to_string(), text)));
    let before = publish_all("before").await;
    [("a", "c"), ("a", "d"), ("b", "c"), ("b", "d")].into_iter().for_each(|(a, b)| network.cut(a, b));
    sleep(40 * SECOND).await;
    let during = publish_all("during").await;
    network.heal_all();
    sleep(8 * SECOND).await;
    for (group, results) in before.iter().zip(&during).enumerate() {
        let page = histories[3].read(group.to_string(), Start::Last(9), 9).await.unwrap();
        let stored: Vec<Position> = page.messages.iter().map(HistoryMessage::position).collect();
        assert_eq!(stored, results.0.iter().chain(results.1).copied().collect::<Vec<_>>(), "group {group}");
    }
    assert!(during.iter().any(Result::is_ok) && during.iter().any(Result::is_err));
}

// Catches: losing what a minority has committed in the epoch before the split, whose head the majority deletes.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn messages_from_before_the_cut_was_noticed_are_kept() {
    let network = Network::new();
    let nodes = cluster(&network, ["a", "b", "c", "d", "e"]).await;
    let config = lenient().replicas(3);
    let histories = join_all(nodes.iter().map(|node| node.history(config.clone()).map(Result::unwrap))).await;
    let publish_all = async |node: usize, text: &'static str| {
        let call = |group: usize| timeout(SECOND / 2, histories[node].publish(group.to_string(), text));
        join_all((0..40).map(|group| call(group).map(|result| matches!(result, Ok(Ok(_)))))).await
    };
    sleep(5 * SECOND).await;
    publish_all(0, "shared").await;
    for few in ["a", "b"] {
        ["c", "d", "e"].into_iter().for_each(|many| network.cut(few, many));
    }
    let acknowledged = publish_all(0, "few").await;
    sleep(40 * SECOND).await;
    assert!(acknowledged.contains(&true) && !publish_all(2, "many").await.contains(&false));
    network.heal_all();
    sleep(8 * SECOND).await;
    for (group, _) in acknowledged.iter().enumerate().filter(|(_, acknowledged)| **acknowledged) {
        let page = histories[2].read(group.to_string(), Start::Last(9), 9).await.unwrap();
        assert_eq!(page.messages.iter().filter(|it| it.payload() == "few").count(), 1, "{page:?}");
    }
}

// Catches: a drain that ends while publishes are queued, or that waits for later ones.
#[tokio::test(start_paused = true)]
async fn a_graceful_shutdown_waits_for_queued_publishes() {
    let count = if cfg!(debug_assertions) { 2000 } else { 20_000 };
    let (network, [node, _b, _c], [a, b, _]) = open(HistoryConfig::new("h").max_messages(50)).await;
    let delay = SECOND / if cfg!(debug_assertions) { 100 } else { 1000 };
    network.rule("*", "*", Fault::Delay(delay..2 * delay));
    let mut calls: Vec<_> = (0..count).map(|_| Box::pin(a.publish("g", "x"))).collect();
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    let error = node.drain(Duration::ZERO).await.unwrap_err();
    assert!(error.publishes == count && error.to_string().contains("publishes are not finished"), "{error}");
    let later = async { while a.publish("other", "x").await.is_ok() {} };
    let (report, results, ()) = tokio::join!(node.graceful_shutdown(20 * SECOND), join_all(calls), later);
    assert_eq!((report.is_ok(), results.iter().flatten().count()), (true, count));
    assert_eq!(b.read("g", Start::Now, 0).await.unwrap().next.offset(), count as u64);
}
