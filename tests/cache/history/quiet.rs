//! The cost of subscribers whose groups are quiet, and the checks that still find what they miss.

use super::*;
use crate::support::start;

fn bytes_sent(nodes: &[Muster]) -> u64 {
    let sent = |node: &Muster| {
        let text = node.prometheus_text();
        let line = text.lines().find(|it| it.starts_with("muster_link_bytes_total") && it.contains("sent"));
        line.unwrap().rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    nodes.iter().map(sent).sum()
}

async fn bytes_a_minute(nodes: &[Muster]) -> u64 {
    sleep(35 * SECOND).await;
    let before = bytes_sent(nodes);
    sleep(60 * SECOND).await;
    bytes_sent(nodes) - before
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn quiet_groups_cost_no_traffic_and_no_read_after_a_join_or_a_crash() {
    let (network, nodes, histories) = open("h").await;
    let empty = bytes_a_minute(&nodes).await;
    let rounds = if cfg!(debug_assertions) { 25 } else { 2_500 };
    let mut subscriptions = Vec::new();
    for round in 0..rounds {
        let subscribe = |n: usize| histories[n % 3].subscribe(format!("{round}/{n}"), Start::Now);
        subscriptions.extend(join_all((0..40).map(subscribe)).await.into_iter().map(Result::unwrap));
    }
    let quiet = bytes_a_minute(&nodes).await;
    println!("{} groups: {quiet} B a minute, and {empty} B without groups", subscriptions.len());
    // These are the bytes of frames. On TCP, the pings of an empty cluster take more than twice this allowance.
    assert!(quiet <= empty + 4_000);

    let before: u64 = histories.iter().map(calls).sum();
    let joined = start(&network, "d").await;
    let _history = joined.history("h").await.unwrap();
    sleep(15 * SECOND).await;
    joined.broadcast("elsewhere", "so that its loss is a gap").await.unwrap();
    network.crash("d");
    sleep(20 * SECOND).await;
    assert_eq!(histories.iter().map(calls).sum::<u64>() - before, 0);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_check_finds_the_messages_of_a_publisher_that_stays_unreachable() {
    let (network, _nodes, [a, _b, c]) = open("h").await;
    let groups: Vec<String> = (0..8).map(|n| n.to_string()).collect();
    let mut subscriptions =
        join_all(groups.iter().map(|it| c.subscribe(it, Start::Now).map(Result::unwrap))).await;
    network.cut("a", "c");
    sleep(45 * SECOND).await;
    let mut found = 0;
    for (group, subscription) in groups.iter().zip(&mut subscriptions) {
        // Only the groups that `b` serves are available to both.
        if c.read(group, Start::Now, 1).await.is_ok() && a.publish(group, "late").await.is_ok() {
            assert_eq!(timeout(45 * SECOND, next(subscription)).await.as_deref(), Ok("late"), "{group}");
            found += 1;
        }
    }
    assert!(found > 0);
}

#[tokio::test(start_paused = true)]
async fn a_malformed_query_gets_an_empty_answer() {
    let (_network, [a, _b, _c], _histories) = open("h").await;
    for (query, reply) in [(&[9][..], &[][..]), (&[1, 0xff, 0x7f, 0], &[0])] {
        assert_eq!(a.request("b", "muster.history/h", query, SECOND).await.unwrap(), reply);
    }
}
