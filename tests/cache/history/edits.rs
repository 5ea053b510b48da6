//! Pages before a position, the removal of a message, and clearing a group.

use super::*;

fn texts(page: &HistoryPage) -> String {
    let texts = page.messages.iter().map(|message| str::from_utf8(message.payload()).unwrap());
    texts.collect::<Vec<_>>().join(" ")
}

fn cause(page: &HistoryPage) -> Option<ResetCause> {
    page.reset.map(|reset| reset.cause())
}

// Catches: a page that repeats or skips a message while the group grows; a wrong end of the scrolling.
#[tokio::test(start_paused = true)]
async fn scrolling_back_repeats_and_skips_nothing() {
    let (_network, _nodes, [a, b, _]) = open("h").await;
    let positions = publish(&a, "g", 0..501).await;
    let (mut shown, mut next) = (vec![positions[500]], positions[500]);
    for round in 1..=10 {
        publish(&a, "g", 0..5).await;
        let page = b.read_before("g", next, 50).await.unwrap();
        assert_eq!((page.messages.len(), page.has_more, page.reset), (50, round < 10, None));
        shown.splice(..0, page.messages.iter().map(HistoryMessage::position));
        next = page.next;
    }
    assert_eq!(shown, positions);
    for (before, limit, len, has_more) in [(0, 9, 0, false), (9, 0, 0, true), (500, usize::MAX, 500, false)] {
        let page = b.read_before("g", positions[before], limit).await.unwrap();
        assert_eq!((page.messages.len(), page.has_more, page.reset), (len, has_more, None));
    }
    assert!(matches!(b.read_before("other", next, 1).await, Err(HistoryError::ForeignPosition { .. })));
}

// Catches: a silent end at trimmed or expired messages; a hole where the byte limit ends a read.
#[tokio::test(start_paused = true)]
async fn scrolling_back_ends_at_the_retention_limits() {
    let (_network, _nodes, [a, b, _]) =
        open(HistoryConfig::new("h").max_messages(5).max_age(9 * SECOND)).await;
    let positions = publish(&a, "g", 0..8).await;
    for (before, expected) in [(7, "3 4 5 6"), (3, ""), (1, "")] {
        let page = b.read_before("g", positions[before], 9).await.unwrap();
        assert_eq!(
            (&*texts(&page), page.has_more, cause(&page)),
            (expected, false, Some(ResetCause::Trimmed))
        );
    }
    sleep(5 * SECOND).await;
    let large = join_all((0..4).map(|byte| a.publish("g", vec![byte; 150 << 10]).map(Result::unwrap))).await;
    sleep(5 * SECOND).await;
    let page = b.read_before("g", large[3], 9).await.unwrap();
    assert!(page.messages.iter().map(HistoryMessage::position).eq(large[..3].iter().copied()));
    assert_eq!((page.has_more, cause(&page)), (false, Some(ResetCause::Trimmed)));
}

// Catches: a removed message in a node's window, in a subscriber's page or in a read; a reset in its place.
#[tokio::test(start_paused = true)]
async fn a_removed_message_leaves_every_buffer() {
    let (_network, _nodes, [a, b, c]) = open("h").await;
    let mut subscriptions =
        join_all([&a, &b].map(|it| it.subscribe("g", Start::Now).map(Result::unwrap))).await;
    let positions = publish(&a, "g", 0..5).await;
    subscriptions.push(c.subscribe("g", Start::Last(9)).await.unwrap());
    assert_eq!(join_all(subscriptions.iter_mut().map(next)).await, ["0"; 3]);
    assert_eq!([a.remove("g", positions[1]).await, a.remove("g", positions[1]).await], [Ok(true), Ok(true)]);
    assert_eq!(join_all(subscriptions.iter_mut().map(next)).await, ["2"; 3]);
    // A cancelled call still sends its notice.
    assert!(b.remove("g", positions[4]).now_or_never().is_none());
    sleep(SECOND / 10).await;
    a.publish("g", "5").await.unwrap();
    assert_eq!(join_all(subscriptions.iter_mut().map(items)).await, ["3 5"; 3]);
    assert_eq!(replay(&b, "g", Start::After(positions[1])).await, "2 3 5");
    assert_eq!(replay(&b, "g", Start::Last(2)).await, "3 5");
    let page = c.read("g", Start::Last(4), 9).await.unwrap();
    assert_eq!((&*texts(&page), page.reset, page.has_more), ("0 2 3 5", None, false));
    let page = c.read_before("g", page.next, 3).await.unwrap();
    assert_eq!((&*texts(&page), page.reset, page.has_more), ("0 2 3", None, false));
    assert!(matches!(a.remove("other", positions[0]).await, Err(HistoryError::ForeignPosition { .. })));
}

// Catches: a reader that stalls or gets a reset where a whole page is removed; a read per removed message.
#[tokio::test(start_paused = true)]
async fn a_long_run_of_removed_messages_is_skipped() {
    let muster = crate::support::start(&Network::new(), "a").await;
    let history = muster.history("h").await.unwrap();
    let positions = publish(&history, "g", 0..302).await;
    join_all(positions[1..301].iter().map(|position| history.remove("g", *position).map(Result::unwrap)))
        .await;
    assert_eq!(replay(&history, "g", Start::After(positions[0])).await, "301");
    assert_eq!(texts(&history.read("g", Start::After(positions[0]), 1).await.unwrap()), "301");
    let before = calls(&history);
    assert_eq!(texts(&history.read_before("g", positions[301], 1).await.unwrap()), "0");
    assert!(calls(&history) - before < 10);
}

// Catches: a buffered or stored message after a clear; an earlier position that resumes without a reset.
#[tokio::test(start_paused = true)]
async fn a_clear_resets_every_earlier_position() {
    let (_network, _nodes, [a, b, c]) = open("h").await;
    let mut behind = b.subscribe("g", Start::Now).await.unwrap();
    let old = publish(&a, "g", 0..3).await;
    let mut live = c.subscribe("g", Start::Now).await.unwrap();
    a.publish("other", "kept").await.unwrap();
    a.clear("g").await.unwrap();
    assert_eq!([items(&mut behind).await, items(&mut live).await], ["[lost]"; 2]);
    assert_eq!(publish(&b, "g", 3..7).await[0].offset(), 1);
    assert_eq!([items(&mut behind).await, items(&mut live).await], ["3 4 5 6"; 2]);
    assert_eq!(replay(&a, "g", Start::After(old[2])).await, "[lost] 3 4 5 6");
    let page = a.read_before("g", old[2], 9).await.unwrap();
    assert_eq!((&*texts(&page), cause(&page)), ("", Some(ResetCause::Lost)));
    assert_eq!(a.remove("g", old[0]).await, Ok(false));
    assert_eq!(replay(&a, "other", Start::Last(9)).await, "kept");
    assert!(matches!(a.clear("").await, Err(HistoryError::Name(_))));
}

// Catches: a message that returns through the merge, or stays in the other side's buffers; a former position that
// removes nothing.
#[tokio::test(start_paused = true)]
async fn edits_on_both_sides_of_a_split_survive_the_merge() {
    // Both sides have a replica of every group, and `a` is the majority.
    let network = Network::new();
    let nodes = cluster(&network, ["a", "c"]).await;
    let (a, c) = (nodes[0].history(lenient()).await.unwrap(), nodes[1].history(lenient()).await.unwrap());
    c.until_ready(WATCHDOG).await.unwrap();
    let mut slow = a.subscribe("g", Start::Now).await.unwrap();
    let shared = publish(&a, "g", 0..3).await;
    join_all(["few", "many"].map(|group| publish(&a, group, 0..1))).await;
    sleep(SECOND).await;
    network.cut("a", "c");
    sleep(8 * SECOND).await;
    let (_, few) = tokio::join!(publish(&a, "g", 3..4), publish(&c, "g", 4..7));
    for (history, position) in [(&a, shared[0]), (&c, shared[1]), (&c, few[0])] {
        assert_eq!(history.remove("g", position).await, Ok(true));
    }
    for (group, clearer, other) in [("few", &c, &a), ("many", &a, &c)] {
        other.publish(group, "before").await.unwrap();
        sleep(SECOND).await;
        clearer.clear(group).await.unwrap();
        sleep(SECOND).await;
        other.publish(group, "after").await.unwrap();
    }
    network.heal_all();
    sleep(8 * SECOND).await;
    assert_eq!(next(&mut slow).await, "2");
    assert_eq!(a.remove("g", few[1]).await, Ok(true));
    assert_eq!(items(&mut slow).await, "3 6");
    for (group, expected) in [("g", "2 3 6"), ("few", "after"), ("many", "after")] {
        assert_eq!(texts(&c.read(group, Start::Last(99), 99).await.unwrap()), expected);
    }
    assert_eq!([a, c].map(|history| history.stats().messages_lost), [0; 2]);
}
