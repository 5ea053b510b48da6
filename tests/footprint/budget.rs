//! The number of calls that a task completes in one poll, if none of them has to wait.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::{FutureExt, SinkExt, StreamExt};
use muster_router::transport::memory::Network;
use muster_router::{BroadcastOptions, Group, MailboxOptions, Muster};

const SECOND: Duration = Duration::from_secs(1);
/// The units of Tokio's cooperative budget.
const BUDGET: usize = 128;

async fn lone_node() -> Muster {
    let muster = Muster::builder("s").transport(Network::new().node("a")).start().await.unwrap();
    muster.until_ready(10 * SECOND).await.unwrap();
    muster
}

/// Repeats `call`, and returns `true` if the task yields before it has completed more than `limit` calls.
async fn yields_within<T>(limit: usize, mut call: impl AsyncFnMut() -> T) -> bool {
    let completed = Cell::new(0);
    let mut calls = pin!(async {
        while completed.get() <= limit {
            call().await;
            completed.set(completed.get() + 1);
        }
    });
    tokio::task::yield_now().await;
    let has_yielded = poll_fn(|context| calls.as_mut().poll(context).is_pending().into()).await;
    if has_yielded {
        calls.await;
    }
    has_yielded
}

/// Asserts that a loop of each call yields within the budget.
macro_rules! assert_all_yield {
    ($($call:expr),+ $(,)?) => {
        let mut never_yield = Vec::<&str>::new();
        $(
            if !yields_within(BUDGET, async || $call.await).await {
                never_yield.push(stringify!($call));
            }
        )+
        assert!(never_yield.is_empty(), "{never_yield:#?}");
    };
}

#[tokio::test(start_paused = true)]
async fn loops_of_local_calls_yield() {
    let muster = lone_node().await;
    let inbox = muster.inbox();
    let mut publisher = muster.publisher();
    let stopped = lone_node().await;
    let mut ended = stopped.events();
    stopped.shutdown().await;
    assert_all_yield!(
        muster.join_fn("g", |_| ()),
        muster.subscribe("g"),
        inbox.join("g"),
        muster.member_count("g"),
        muster.explain("g"),
        muster.groups(None),
        muster.until_ready(SECOND),
        muster.broadcast("other", ""),
        muster.request("unknown-node", "handler", "", SECOND),
        publisher.flush(),
        ended.recv(),
    );
}

// Catches: a retry loop that keeps the node from meeting the peer for which it waits.
#[tokio::test(start_paused = true)]
async fn loops_of_refused_and_empty_calls_yield() {
    let muster = lone_node().await;
    let inbox = muster.inbox();
    let mut publisher = muster.publisher();
    let no_groups = Vec::<Group>::new;
    assert_all_yield!(
        muster.send_to_node("absent", "g", ""),
        muster.broadcast("", ""),
        muster.broadcast_to_groups(no_groups(), "", BroadcastOptions::default()),
        inbox.join_all(no_groups()),
        SinkExt::flush(&mut publisher),
    );
    muster.shutdown().await;
    assert_all_yield!(
        muster.broadcast("g", ""),
        publisher.publish("g", ""),
        inbox.join("g"),
        muster.drain(SECOND),
    );
}

#[tokio::test(start_paused = true)]
async fn a_loop_over_a_full_mailbox_yields() {
    const LIMIT: usize = 8 * BUDGET;
    let muster = lone_node().await;
    let options = MailboxOptions::default().capacity(2 * LIMIT);
    let mut subscription = muster.subscribe_with("g", options).await.unwrap();
    let mut inbox = muster.inbox_with(options);
    inbox.join("g").await.unwrap();
    for _ in 0..=LIMIT {
        muster.broadcast("g", "").await.unwrap();
    }
    assert!(yields_within(LIMIT, async || subscription.recv().await.unwrap()).await);
    assert!(yields_within(LIMIT, async || inbox.next().await.unwrap()).await);
}

#[cfg(feature = "presence")]
#[tokio::test(start_paused = true)]
async fn loops_of_local_presence_calls_yield() {
    let muster = lone_node().await;
    let presence = muster.presence("g");
    assert_all_yield!(muster.track("g", "ada", ""), presence.list(), presence.get("ada"));
    let _first = muster.track("g", "bob", "").await.unwrap();
    assert_all_yield!(muster.track("g", "ada", ""));
}

#[cfg(feature = "presence")]
#[tokio::test(start_paused = true)]
async fn loops_over_presence_events_yield() {
    let muster = lone_node().await;
    let mut watcher = muster.presence("0").watch().await.unwrap();
    let mut groups = muster.watch_groups().await.unwrap();
    let mut entries = Vec::new();
    for number in 0..=BUDGET {
        entries.push(muster.track(number.to_string(), "ada", "").await.unwrap());
    }
    watcher.recv().await.unwrap();
    for number in 0..=BUDGET {
        entries.push(muster.track("0", &number.to_string(), "").await.unwrap());
    }
    assert_all_yield!(watcher.recv(), groups.recv());
}

#[cfg(feature = "history")]
#[tokio::test(start_paused = true)]
async fn loops_of_local_cache_and_history_calls_yield() {
    use muster_router::cache::CacheConfig;
    use muster_router::history::Start;
    use muster_router::record;

    let muster = lone_node().await;
    let cache = muster.cache(CacheConfig::new("c")).await.unwrap();
    let map = cache.keyvalue::<u8, u8>("m").unwrap();
    let history = muster.history("h").await.unwrap();
    cache.until_ready(10 * SECOND).await.unwrap();
    let mut subscription = history.subscribe("g", Start::Now).await.unwrap();
    let start = Start::After(subscription.position());
    assert_all_yield!(
        muster.cache(CacheConfig::new("c")),
        muster.history("h"),
        muster.history(""),
        map.put(&1, &1),
        map.get(&1),
        map.get_many([&1]),
        map.remove(&2),
        map.get_many([]),
        map.put_many([]),
        map.remove_many([]),
        history.read("other", start, 1),
        history.publish_once("g", "", ""),
        cache.put(record!["k", 1]),
        cache.get_key("k"),
        cache.ttl("k"),
        cache.increment("n", 1),
        cache.until_ready(SECOND),
        history.publish("g", ""),
        history.read("empty", Start::Now, 1),
        history.subscribe("g", start),
        subscription.recv(),
    );
}

// Catches: a yield in a call that is polled only once, which its caller would take for an empty mailbox or a remote key.
#[tokio::test(start_paused = true)]
async fn a_call_without_a_waker_completes_beyond_the_budget() {
    let muster = lone_node().await;
    let mut subscription = muster.subscribe("g").await.unwrap();
    for _ in 0..16 {
        muster.broadcast("g", "").await.unwrap();
    }
    while tokio::task::coop::consume_budget().now_or_never().is_some() {}
    assert!(muster.subscribe("h").now_or_never().is_some());
    assert_eq!(std::iter::from_fn(|| subscription.recv().now_or_never()).count(), 16);
}

// Catches: a local call that never completes if a task blocks on it with another executor.
#[tokio::test(start_paused = true)]
async fn a_call_beyond_the_budget_completes_without_the_tasks_yield() {
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let muster = lone_node().await;
    let woken = Arc::new(Woken(AtomicBool::new(false)));
    let waker = Waker::from(woken.clone());
    let mut context = Context::from_waker(&waker);
    while tokio::task::coop::consume_budget().now_or_never().is_some() {}
    let mut call = pin!(muster.subscribe("g"));
    assert!(call.as_mut().poll(&mut context).is_pending() && woken.0.load(Ordering::Relaxed));
    assert!(call.poll(&mut context).is_ready());
}

// Catches: a receive that spends budget without an item, so that a task with many empty mailboxes never sleeps.
#[tokio::test(start_paused = true)]
async fn an_empty_mailbox_spends_no_budget() {
    let muster = lone_node().await;
    let mut inbox = muster.inbox();
    tokio::task::yield_now().await;
    for _ in 0..16 * BUDGET {
        assert!(poll_fn(|context| inbox.poll_next_unpin(context).is_pending().into()).await);
    }
    assert!(tokio::task::coop::has_budget_remaining());
}
