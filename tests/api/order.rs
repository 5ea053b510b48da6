//! One caller's broadcasts to a group arrive in order through broken links, frozen nodes and crashes.

use std::time::Duration;

use muster_router::transport::memory::{Fault, Network};
use muster_router::*;
use tokio::time::{Instant, sleep};

use crate::support::*;

const MILLISECOND: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
enum Trouble {
    Cut(&'static str, &'static str),
    Freeze(&'static str),
    Crash(&'static str),
}

/// Sends from a, through the router b, to members on c and d while `trouble` lasts for `millis`. Several `rooms` in
/// turn keep each from becoming hot. Returns the numbers of missed broadcasts and of gaps.
async fn run(trouble: Trouble, millis: u32, rooms: usize, awaits: bool) -> (usize, usize) {
    let network = Network::new();
    network.rule("*", "*", Fault::Delay(MILLISECOND..5 * MILLISECOND));
    let [a, _b, c, d] = cluster(&network, ["a", "b", "c", "d"]).await;
    let rooms: Vec<String> = (0..rooms).map(|n| group_routed_by(&a, "b", &format!("room{n}-"))).collect();
    let mut inboxes = Vec::new();
    for (node, room) in [&c, &d].into_iter().flat_map(|node| rooms.iter().map(move |room| (node, room))) {
        inboxes.push(node.subscribe_with(room, MailboxOptions::default().capacity(10_000)).await.unwrap());
    }
    let end = Instant::now() + (millis + 400) * MILLISECOND;
    let traffic = async {
        let (mut publisher, mut sent) = (a.publisher(), 0);
        while Instant::now() < end {
            for room in &rooms {
                match awaits {
                    true => drop(a.broadcast(room, "x").await.unwrap()),
                    false => publisher.publish(room, "x").await.unwrap(),
                }
            }
            sent += 1;
            sleep(3 * MILLISECOND).await;
        }
        sent
    };
    let fault = async {
        sleep(200 * MILLISECOND).await;
        match trouble {
            Trouble::Cut(one, other) => network.cut(one, other),
            Trouble::Freeze(node) => network.freeze(node),
            Trouble::Crash(node) => network.crash(node),
        }
        sleep(millis * MILLISECOND).await;
        network.heal_all();
        ["b", "c"].iter().for_each(|node| network.thaw(node));
    };
    let (sent, ()) = tokio::join!(traffic, fault);
    sleep(3000 * MILLISECOND).await;
    let (mut missed, mut gaps) = (0, 0);
    for inbox in &mut inboxes {
        let (mut seqs, mut told) = (Vec::new(), false);
        while let Some(received) = inbox.try_recv_or_gap() {
            match received {
                Received::Message(message) => seqs.push(message.id().seq),
                Received::Gap(_) => told = true,
            }
        }
        let inversion = seqs.windows(2).find(|pair| pair[0] >= pair[1]);
        assert_eq!(inversion, None, "{trouble:?} for {millis} ms, {} rooms, awaits: {awaits}", rooms.len());
        assert!(told || seqs.len() == sent, "{trouble:?} for {millis} ms: {} of {sent}", seqs.len());
        (missed, gaps) = (missed + sent - seqs.len(), gaps + usize::from(told));
    }
    (missed, gaps)
}

const BREAKS: [Trouble; 5] = [
    Trouble::Cut("a", "b"),
    Trouble::Cut("a", "c"),
    Trouble::Cut("b", "c"),
    Trouble::Freeze("b"),
    Trouble::Freeze("c"),
];

// Catches: 48, 0, 1, 2 from a publisher; 49, 29, 50 from a caller that awaits each receipt
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_short_break_loses_nothing_and_reorders_nothing() {
    let cases = BREAKS.into_iter().flat_map(|trouble| [(trouble, 100), (trouble, 700)]);
    let mut senders = [(1, false), (1, true), (2, false), (2, true)].into_iter().cycle();
    // A debug build tries the senders in turn.
    let senders_per_case = if cfg!(debug_assertions) { 1 } else { 4 };
    for (trouble, millis) in cases {
        for (rooms, awaits) in senders.by_ref().take(senders_per_case) {
            assert_eq!(run(trouble, millis, rooms, awaits).await, (0, 0), "{trouble:?} for {millis} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
async fn a_long_outage_or_a_crashed_router_reorders_nothing() {
    for trouble in BREAKS.into_iter().step_by(if cfg!(debug_assertions) { 4 } else { 1 }) {
        run(trouble, 3500, 2, false).await;
    }
    assert_eq!(run(Trouble::Crash("b"), 100, 2, false).await.0, 0);
}

// Catches: a broadcast to one node that is dropped as late, or that makes the group's earlier ones late
#[tokio::test(start_paused = true)]
async fn a_broadcast_to_one_node_may_overtake_its_group_and_be_overtaken() {
    for slow in ["a", "b"] {
        let network = Network::new();
        let [a, _b, c] = cluster(&network, ["a", "b", "c"]).await;
        let room = group_routed_by(&a, "b", "room");
        let mut inbox = c.subscribe(&room).await.unwrap();
        network.delay(slow, "c", 50 * MILLISECOND..51 * MILLISECOND);
        let (first, second, third) = tokio::join!(biased; a.broadcast(&room, "1"), a.send_to_node("c", &room, "2"), a.broadcast(&room, "3"));
        assert!(first.is_ok() && second.is_ok() && third.is_ok());
        assert_eq!(drain_texts(&mut inbox), if slow == "a" { ["1", "3", "2"] } else { ["2", "1", "3"] });
    }
}

// Shows the limit that the guides state, and their remedy.
#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
async fn an_answer_can_overtake_its_question_except_in_a_history() {
    use muster_router::history::{HistoryEvent, Start};

    let network = Network::new();
    let [a, b, c] = cluster(&network, ["a", "b", "c"]).await;
    let opened = futures_util::future::try_join_all([&a, &b, &c].map(|node| node.history("rooms"))).await;
    let [on_a, on_b, on_c] = <[_; 3]>::try_from(opened.unwrap()).unwrap();
    let mut b_follows = on_b.subscribe("log", Start::Now).await.unwrap();
    let mut c_follows = on_c.subscribe("log", Start::Now).await.unwrap();
    let questions = group_routed_by(&a, "a", "questions");
    let answers = group_routed_by(&a, "b", "answers");
    let mut b_inbox = b.subscribe(&questions).await.unwrap();
    let mut c_inbox = c.inbox();
    c_inbox.join_all([&questions, &answers]).await.unwrap();
    network.delay("a", "c", 100 * MILLISECOND..101 * MILLISECOND);

    let answer = async {
        assert_eq!(next_text(&mut b_inbox).await, "question");
        b.broadcast(&answers, "answer").await
    };
    tokio::try_join!(a.broadcast(&questions, "question"), answer).unwrap();
    for expected in ["answer", "question"] {
        assert!(
            matches!(c_inbox.recv().await, Some(Received::Message(message)) if message.payload() == expected)
        );
    }

    let answer = async {
        assert!(matches!(b_follows.recv().await, Some(HistoryEvent::Message(_))));
        on_b.publish("log", "answer").await
    };
    tokio::try_join!(on_a.publish("log", "question"), answer).unwrap();
    for expected in ["question", "answer"] {
        assert!(
            matches!(c_follows.recv().await, Some(HistoryEvent::Message(message)) if message.payload() == expected)
        );
    }
}
