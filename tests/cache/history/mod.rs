//! Message history through its public API. Seeded faults are in `tests/simulator/history/mod.rs`.

mod beginning;
mod edits;
mod faults;
mod groups;
mod headers;
#[cfg(feature = "testing")]
mod import;
mod lag;
mod memory;
mod pages;
mod quiet;
#[cfg(feature = "testing")]
mod records;
mod retention;
mod splits;
mod streams;

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use muster_router::Muster;
use muster_router::cache::{Applied, CacheError};
use muster_router::history::*;
use muster_router::transport::memory::Network;
use tokio::time::{advance, sleep, timeout};

use crate::support::{WATCHDOG, alive_tasks, cluster, eventually, scaled};

const SECOND: Duration = Duration::from_secs(1);
const NAMES: [&str; 3] = ["a", "b", "c"];

/// Returns the options of a history whose minority keeps serving.
fn lenient() -> HistoryConfig {
    HistoryConfig::new("h").require_majority(false)
}

async fn open(config: impl Into<HistoryConfig>) -> (Network, [Muster; 3], [History; 3]) {
    let (network, config) = (Network::new(), config.into());
    let nodes = cluster(&network, NAMES).await;
    let histories = join_all(nodes.iter().map(|node| node.history(config.clone()).map(Result::unwrap))).await;
    for history in &histories {
        history.until_ready(WATCHDOG).await.unwrap();
    }
    (network, nodes, histories.try_into().unwrap())
}

/// Publishes the numbers of `range` as text, concurrently and in order.
async fn publish(history: &History, group: &str, range: Range<usize>) -> Vec<Position> {
    let calls = range.map(|number| history.publish(group, number.to_string()).map(Result::unwrap));
    join_all(calls).await
}

/// Returns the next item: a payload, or the cause of a reset in brackets.
async fn next(subscription: &mut HistorySubscription) -> String {
    match timeout(WATCHDOG, subscription.recv()).await.expect("an item").expect("open") {
        HistoryEvent::Message(message) => String::from_utf8(message.payload().to_vec()).unwrap(),
        HistoryEvent::Reset(reset) => format!("[{}]", reset.cause()),
    }
}

/// Returns the items that arrive until there has been none for five seconds.
async fn items(subscription: &mut HistorySubscription) -> String {
    let mut items = Vec::new();
    while let Ok(item) = timeout(5 * SECOND, next(subscription)).await {
        items.push(item);
    }
    items.join(" ")
}

async fn replay(history: &History, group: &str, start: Start) -> String {
    items(&mut history.subscribe(group, start).await.unwrap()).await
}

fn calls(history: &History) -> u64 {
    history.stats().writes
}

// Catches: a hole or a duplicate where replay joins the live stream.
#[tokio::test(start_paused = true)]
async fn each_start_joins_the_live_stream_on_any_node() {
    let (_network, _nodes, [a, b, c]) = open("h").await;
    let mut early = c.subscribe("g", Start::Last(5)).await.unwrap();
    let before_all = early.position();
    let positions = publish(&a, "g", 0..4).await;
    assert_eq!(positions.iter().map(Position::offset).collect::<Vec<_>>(), [1, 2, 3, 4]);
    let mut subscriptions = Vec::new();
    for start in
        [Start::Now, Start::Last(2), Start::Last(9), Start::After(positions[0]), Start::After(before_all)]
    {
        subscriptions.push(b.subscribe("g", start).await.unwrap());
    }
    let last = c.publish("g", "4").await.unwrap();
    let all = "0 1 2 3 4";
    assert_eq!(join_all(subscriptions.iter_mut().map(items)).await, ["4", "2 3 4", all, "1 2 3 4", all]);
    assert_eq!(early.next().await.unwrap().position(), positions[0]);
    assert!(subscriptions.iter().all(|subscription| subscription.position() == last));
}

// Catches: a page that skips or repeats a message, or hides a trimmed start.
#[tokio::test(start_paused = true)]
async fn pages_cover_the_retained_messages() {
    let (_network, _nodes, [a, b, _]) = open(HistoryConfig::new("h").max_messages(600)).await;
    let positions = publish(&a, "g", 0..700).await;
    let first = b.read("g", Start::After(positions[0]), 400).await.unwrap();
    assert_eq!(first.reset.map(|it| (it.cause(), it.position())), Some((ResetCause::Trimmed, positions[99])));
    let second = b.read("g", Start::After(first.next), 400).await.unwrap();
    assert_eq!((first.has_more, second.has_more, second.reset), (true, false, None));
    let read: Vec<_> = first.messages.iter().chain(&second.messages).map(HistoryMessage::position).collect();
    assert_eq!(read, positions[100..]);
    let newest = b.read("g", Start::Last(1), 9).await.unwrap();
    assert_eq!((newest.messages.len(), newest.messages[0].payload().as_ref()), (1, &b"699"[..]));
    assert_eq!(b.read("g", Start::Now, 9).await.unwrap().next, positions[699]);
}

// Catches: a limit that is not enforced; a reset for a reader that has missed nothing.
#[tokio::test(start_paused = true)]
async fn retention_is_bounded_by_count_bytes_and_age() {
    let config = HistoryConfig::new("h").max_messages(3).max_bytes(10).max_age(100 * SECOND);
    let (_network, _nodes, [a, b, _]) = open(config).await;
    let positions = publish(&a, "g", 0..5).await;
    assert_eq!(replay(&b, "g", Start::After(positions[0])).await, "[trimmed] 2 3 4");
    assert_eq!(replay(&b, "g", Start::After(positions[1])).await, "2 3 4");
    a.publish("g", "123456789").await.unwrap();
    assert_eq!(replay(&b, "g", Start::Last(9)).await, "4 123456789");
    advance(60 * SECOND).await;
    let last = a.publish("g", "x").await.unwrap();
    let mut idle = b.subscribe("g", Start::Now).await.unwrap();
    advance(60 * SECOND).await;
    assert_eq!(replay(&b, "g", Start::Last(9)).await, "x");
    assert_eq!(replay(&b, "g", Start::After(positions[4])).await, "[trimmed] x");
    advance(100 * SECOND).await;
    assert_eq!(replay(&b, "g", Start::Last(9)).await, "");
    a.publish("g", "1234567890").await.unwrap();
    assert_eq!(replay(&a, "g", Start::After(last)).await, "1234567890");
    assert_eq!(items(&mut idle).await, "1234567890");
}

// Catches: serving expired messages from the node's window; reusing positions once the head has expired.
#[tokio::test(start_paused = true)]
async fn expired_messages_and_groups_are_gone() {
    let muster = crate::support::start(&Network::new(), "a").await;
    let history = muster.history(HistoryConfig::new("h").max_age(SECOND)).await.unwrap();
    let live = history.subscribe("g", Start::Now).await.unwrap();
    let positions = publish(&history, "g", 0..2).await;
    sleep(2 * SECOND).await;
    assert_eq!(replay(&history, "g", Start::After(positions[0])).await, "[trimmed]");
    drop(live);
    advance(8 * 86_400 * SECOND).await;
    sleep(SECOND).await;
    let again = publish(&history, "g", 2..5).await;
    assert!(again[0].offset() == 1 && again[0] != positions[0]);
    assert_eq!(replay(&history, "g", Start::After(positions[1])).await, "[lost] 2 3 4");
}

// Catches: unbounded memory; a silent hole where a message or a head was evicted.
#[tokio::test(start_paused = true)]
async fn eviction_bounds_memory_and_is_reported() {
    let (_network, _nodes, [a, b, _]) = open(HistoryConfig::new("h").max_memory(2 << 20)).await;
    let mut starts = Vec::new();
    for group in (0..20).map(|group| group.to_string()) {
        starts.push((a.read(&group, Start::Now, 0).await.unwrap().next, group));
    }
    for (_, group) in starts.iter().cycle().take(400) {
        a.publish(group, vec![b'x'; 20 << 10]).await.unwrap();
    }
    sleep(2 * SECOND).await;
    assert!(a.stats().memory_bytes <= 2 << 20, "{:?}", a.stats());
    let mut resets = 0;
    for (start, group) in starts {
        let (mut subscription, mut at) = (b.subscribe(group, Start::After(start)).await.unwrap(), start);
        while let Ok(Some(event)) = timeout(SECOND, subscription.recv()).await {
            match &event {
                HistoryEvent::Message(message) => assert_eq!(message.position().offset(), at.offset() + 1),
                HistoryEvent::Reset(_) => resets += 1,
            }
            at = event.position();
        }
        assert_ne!(at, start);
    }
    assert!(resets >= 10, "{resets}");
}

// Catches: a second append for a known key, within a batch or across nodes; a key that never expires.
#[tokio::test(start_paused = true)]
async fn an_idempotency_key_appends_once() {
    let (_network, _nodes, [a, b, c]) = open("h").await;
    let mut live = c.subscribe("g", Start::Now).await.unwrap();
    let calls =
        [(&a, "k"), (&a, "k"), (&a, "l"), (&b, "k")].map(|(node, key)| node.publish_once("g", key, key));
    let positions: Vec<_> = join_all(calls).await.into_iter().map(Result::unwrap).collect();
    assert_eq!(positions.iter().map(Position::offset).collect::<Vec<_>>(), [1, 1, 2, 1]);
    assert_eq!(items(&mut live).await, "k l");
    assert_eq!(a.publish_once("other", "l", "l").await.unwrap().offset(), 1);
    advance(a.config().idempotency_window).await;
    assert_eq!(a.publish_once("g", "k", "k").await.unwrap().offset(), 3);
}

// Catches: a repeat that is not reported, within a batch or across nodes; a new message that is.
#[tokio::test(start_paused = true)]
async fn a_publish_tells_whether_its_key_was_a_repeat() {
    let (_network, _nodes, [a, b, _c]) = open("h").await;
    let calls = ["j", "k", "k", "l"].map(|key| a.publish_if_new("g", key, "").map(Result::unwrap));
    let mut results = join_all(calls).await;
    results.push(b.publish_if_new("g", "l", "another payload").await.unwrap());
    advance(a.config().idempotency_window).await;
    results.push(b.publish_if_new("g", "l", "").await.unwrap());
    let results: Vec<_> = results.iter().map(|it| (it.position.offset(), it.is_repeat)).collect();
    assert_eq!(results, [(1, false), (2, false), (2, true), (3, false), (3, true), (4, false)]);
}

// Catches: accepting a damaged position, or one of another group or history; a change of the string form.
#[tokio::test(start_paused = true)]
async fn bad_input_gets_a_clear_error() {
    let (_network, [node, _b, _c], [a, ..]) = open("h").await;
    let position = a.publish("g", "").await.unwrap();
    let text = position.to_string();
    assert!(
        text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    );
    assert_eq!(serde_json::from_str::<Position>(&format!("{text:?}")).unwrap(), position);
    assert_eq!(serde_json::to_value(position).unwrap(), text);
    let golden: Position = "rUh6DxtQvNWhfyLGNlcAAAAAAAAAAQOL".parse().unwrap();
    assert_eq!(replay(&a, "g", Start::After(golden)).await, "[lost] ");
    for (bad, reason) in
        [("", "got 0"), (&text[1..], "got 31"), (&"é".repeat(16), "base64"), (&"A".repeat(32), "sum")]
    {
        let error = bad.parse::<Position>().unwrap_err().to_string();
        assert!(error.starts_with("malformed history position") && error.ends_with(reason), "{error}");
    }
    let other = node.history("other").await.unwrap();
    for (history, group) in [(&a, "g2"), (&other, "g")] {
        let error = history.subscribe(group, Start::After(position)).await.unwrap_err();
        assert!(matches!(error, HistoryError::ForeignPosition { .. }), "{error}");
        assert_eq!(history.read(group, Start::After(position), 1).await, Err(error));
    }
    assert!(matches!(a.publish("", "x").await, Err(HistoryError::Name(_))));
    assert!(matches!(a.publish_once("g", "", "x").await, Err(HistoryError::KeyLength { given: 0, .. })));
    let large = a.publish("g", vec![0; MAX_PAYLOAD_LEN + 1]).await.unwrap_err();
    assert!(matches!(large, HistoryError::PayloadTooLarge { .. }) && large.applied() == Applied::No);
    for (config, option) in [
        (HistoryConfig::new(""), "name"),
        (HistoryConfig::new("x").max_messages(0), "max_messages"),
        (HistoryConfig::new("x").replicas(0), "replicas"),
        (HistoryConfig::new("h").max_age(SECOND), "max_age"),
    ] {
        assert!(node.history(config).await.unwrap_err().to_string().contains(option), "{option}");
    }
}

// Catches: a prefix or a header that pushes a legal name or payload over a limit; mixing up broadcasts.
#[tokio::test(start_paused = true)]
async fn any_name_and_the_largest_payload_work_apart_from_broadcasts() {
    let (_network, [node, _b, _c], [a, b, _]) = open("h").await;
    let group = vec![0xff; 1024];
    let mut plain = node.subscribe(&group).await.unwrap();
    let mut ordered = b.subscribe(&group, Start::Now).await.unwrap();
    node.broadcast(&group, "plain").await.unwrap();
    for len in [MAX_PAYLOAD_LEN, MAX_PAYLOAD_LEN - 100, 0] {
        a.publish_once(&group, format!("{len:255}"), vec![b'x'; len]).await.unwrap();
        assert_eq!(timeout(SECOND, next(&mut ordered)).await.unwrap().len(), len);
    }
    assert_eq!(crate::support::drain_texts(&mut plain), ["plain"]);
}

// Catches: one append per caller; a read per message, or a poll per subscriber.
#[tokio::test(start_paused = true)]
async fn callers_share_appends_and_subscribers_share_checks() {
    let (_network, [_a, node, _c], [a, b, _]) = open("h").await;
    let handles = [b.clone(), node.history("h").await.unwrap()];
    let subscribe = |at: usize| handles[at % 2].subscribe("g", Start::Now).map(Result::unwrap);
    let mut subscriptions = join_all((0..50).map(subscribe)).await;
    publish(&a, "g", 0..64).await;
    join_all(subscriptions.iter_mut().map(items)).await;
    // The first call finds the group idle and starts at once. The other 63 share the next append.
    assert_eq!((calls(&a), calls(&b)), (2, 1));
    assert!(timeout(60 * SECOND, subscriptions[0].recv()).await.is_err());
    assert_eq!(calls(&b), 1);
}

// Catches: a task for each publish; an append or a notice that waits until its caller is polled again.
#[tokio::test(start_paused = true)]
async fn a_lone_publish_needs_neither_a_task_nor_a_second_poll() {
    let (_network, _nodes, histories) = open("h").await;
    let mut live = histories[0].subscribe("g", Start::Now).await.unwrap();
    for history in &histories {
        history.publish("other", "first").await.unwrap();
        sleep(SECOND).await;
        let (tasks, mut stalled) = (alive_tasks(), Box::pin(history.publish("g", "stalled")));
        assert!(stalled.as_mut().now_or_never().is_none());
        assert_eq!(alive_tasks(), tasks);
        assert_eq!(timeout(SECOND / 100, next(&mut live)).await.unwrap(), "stalled");
        let later = history.publish("g", "later").await.unwrap();
        assert_eq!(next(&mut live).await, "later");
        assert_eq!(stalled.await.unwrap().offset() + 1, later.offset());
    }
}

// Catches: capacity that is reserved for callers that are no longer polled; waiting calls that change their order or
// outlive their callers.
#[tokio::test(start_paused = true)]
async fn calls_beyond_the_queue_limit_proceed_without_being_polled() {
    let [node] = cluster(&Network::new(), ["a"]).await;
    let history = node.history("h").await.unwrap();
    let payload = bytes::Bytes::from(vec![7; 1 << 20]);
    let mut held: Vec<_> = (0..131).map(|_| Box::pin(history.publish("large", payload.clone()))).collect();
    assert!(held.iter_mut().all(|call| call.now_or_never().is_none()));
    drop(held.remove(100));
    assert_eq!(history.publish("other", "x").await.map(|position| position.offset()), Ok(1));
    let offsets: Vec<u64> = join_all(held).await.into_iter().map(|it| it.unwrap().offset()).collect();
    assert_eq!(offsets, Vec::from_iter(1..=130));
}

// Catches: a read for each subscriber, which overloads the cache.
#[tokio::test(start_paused = true)]
async fn ten_thousand_subscribers_resume_at_once() {
    let (_network, _nodes, [a, b, _]) = open("h").await;
    let positions = publish(&a, "g", 0..scaled(1000)).await;
    let resume = |number: usize| {
        let (history, seen, last) = (b.clone(), number % positions.len(), positions.len());
        let start = Start::After(positions[seen]);
        tokio::spawn(async move {
            let mut subscription = history.subscribe("g", start).await.unwrap();
            for offset in seen + 2..=last + 1 {
                let event = subscription.recv().await.unwrap();
                assert!(
                    matches!(event, HistoryEvent::Message(it) if it.position().offset() == offset as u64)
                );
            }
        })
    };
    let subscribers: Vec<_> = (0..10_000).map(resume).collect();
    sleep(Duration::from_millis(1)).await;
    a.publish("g", "live").await.unwrap();
    timeout(SECOND, join_all(subscribers)).await.unwrap().into_iter().for_each(Result::unwrap);
    println!("10000 subscribers resumed with {} reads", calls(&b));
    assert!(calls(&b) < 500, "{} reads", calls(&b));
}

// Catches: a failure when many groups join and read at once.
#[tokio::test(start_paused = true)]
async fn subscribers_of_many_groups_resume_at_once() {
    let (_network, _nodes, [a, b, _]) = open("h").await;
    let resume = |number: usize| {
        let (a, b, group) = (a.clone(), b.clone(), number.to_string());
        tokio::spawn(async move {
            let seen = publish(&a, &group, 0..2).await[0];
            assert_eq!(next(&mut b.subscribe(group, Start::After(seen)).await.unwrap()).await, "1");
        })
    };
    let groups = if cfg!(debug_assertions) { 100 } else { 10_000 };
    join_all((0..groups).map(resume)).await.into_iter().for_each(Result::unwrap);
}

// Catches: losing the messages that have left the node's window before a slow subscriber reads them.
#[tokio::test(start_paused = true)]
async fn a_slow_subscriber_reads_on_from_the_history() {
    let (_network, _nodes, [a, b, _]) = open("h").await;
    let mut slow = b.subscribe("g", Start::Now).await.unwrap();
    let text = |number: usize| format!("{number:10}").repeat(10_000);
    for number in 0..40 {
        a.publish("g", text(number)).await.unwrap();
    }
    sleep(SECOND).await;
    let before = calls(&b);
    for number in 0..40 {
        assert!(next(&mut slow).await == text(number));
    }
    assert!(calls(&b) - before >= 15, "the node holds about 1 MiB, and a page 256 KiB");
}

// Catches: an append without its broadcast after a cancelled call; a task or a member that outlives its use.
#[tokio::test(start_paused = true)]
async fn cancelling_dropping_and_stopping_leave_nothing_behind() {
    let (network, [_a, node, _c], [a, b, _]) = open("h").await;
    let idle_tasks = alive_tasks();
    let mut live = b.subscribe("g", Start::Now).await.unwrap();
    let millisecond = Duration::from_millis(1);
    network.rule(
        "*",
        "*",
        muster_router::transport::memory::Fault::Delay(10 * millisecond..11 * millisecond),
    );
    assert!(a.publish("g", "started").now_or_never().is_none());
    assert!(timeout(millisecond, a.publish("g", "never started")).await.is_err());
    assert_eq!(items(&mut live).await, "started");
    drop(live);
    assert!(b.subscribe("g2", Start::Now).now_or_never().is_none());
    eventually("the tasks end", || alive_tasks() <= idle_tasks).await;
    let mut live = b.subscribe("g", Start::Now).await.unwrap();
    node.shutdown().await;
    assert_eq!(live.recv().await, None);
    assert_eq!(b.publish("g", "x").await, Err(CacheError::Stopped.into()));
    assert!(!b.subscribe("g", Start::Now).await.unwrap_err().is_retryable());
}

// Catches: a feed that only its task can close, although an idle one has none.
#[test]
fn an_idle_subscription_ends_with_its_runtime() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (_network, _nodes, [history, ..]) = runtime.block_on(open("h"));
    let mut subscription = runtime.block_on(history.subscribe("room", Start::Now)).unwrap();
    assert_eq!(runtime.block_on(items(&mut subscription)), "");
    drop(runtime);
    assert!(matches!(subscription.recv().now_or_never(), Some(None)));
}
