//! The part of the upgrade test's node that fills a history until it evicts, and describes what the history holds.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test process")]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use muster_router::history::{History, HistoryConfig, HistoryEvent, HistorySubscription, NewMessage, Start};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::node::{Node, PACE, WATCHDOG};

const ROOMS: usize = 128;
const KEYS: usize = 20;
/// These groups are cleared once the history is full, which makes space for the traffic.
const BALLAST: usize = 4;
/// The messages of one burst of traffic.
pub(crate) const BURST: usize = 30;

#[derive(Default)]
pub(crate) struct FullHistory {
    history: Option<History>,
    /// They follow the traffic, and a group that stays empty until the end.
    followers: Vec<HistorySubscription>,
    traffic: Option<JoinHandle<()>>,
}

impl FullHistory {
    pub(crate) async fn obey(&mut self, node: &Node, command: &[&str]) -> String {
        if let ["open", max_memory] = *command {
            let config = HistoryConfig::new("full").max_memory(max_memory.parse().unwrap());
            let config = config.idempotency_window(Duration::from_secs(3600)).timeout(WATCHDOG);
            self.history = Some(node.muster.history(config).await.unwrap());
            return "done".into();
        }
        let history = self.history.clone().unwrap();
        match *command {
            ["ready"] => history.until_ready(WATCHDOG).await.unwrap(),
            ["evictions"] => return history.stats().evictions.to_string(),
            ["fill", round, len] => fill(&history, round.parse().unwrap(), len.parse().unwrap()).await,
            ["edit"] => edit(&history).await,
            ["keys"] => return publish_keys(&history).await,
            ["contents"] => return contents(&history).await,
            ["follow", busy, empty] => {
                for (group, position) in [("busy", busy), ("empty", empty)] {
                    let start = Start::After(position.parse().unwrap());
                    self.followers.push(history.subscribe(group, start).await.unwrap());
                }
            }
            ["end-of", group] => return history.read(group, Start::Now, 0).await.unwrap().next.to_string(),
            ["publish", group] => drop(history.publish(group, "first").await.unwrap()),
            ["traffic", first] => self.traffic = Some(tokio::spawn(burst(history, first.parse().unwrap()))),
            ["rest"] => self.traffic.take().unwrap().await.unwrap(),
            ["received", follower, count] => {
                let follower = &mut self.followers[follower.parse::<usize>().unwrap()];
                return received(follower, count.parse().unwrap()).await;
            }
            _ => panic!("unknown command {command:?}"),
        }
        "done".into()
    }

    #[allow(dead_code, reason = "the released node lacks the commands that need this")]
    pub(crate) fn history(&self) -> History {
        self.history.clone().unwrap()
    }
}

fn room(number: usize) -> String {
    format!("room:{}", number % ROOMS)
}

/// Publishes about 64 KiB in messages of `len` bytes, to the rooms in turn.
async fn fill(history: &History, round: usize, len: usize) {
    let count = (64 << 10) / (len + 200);
    // The released node is not optimised, and appends a batch much faster than as many single messages.
    let batch = count.div_ceil(3);
    let mut calls = JoinSet::new();
    for number in round * count..(round + 1) * count {
        let message = NewMessage::new(format!("{number:len$}"));
        let message = message.headers((number % 7 == 0).then(|| ("number", number.to_string())));
        let history = history.clone();
        calls.spawn(async move { history.publish(room(number / batch), message).await.unwrap() });
    }
    calls.join_all().await;
}

/// Clears the ballast, and removes a message from as many other rooms.
async fn edit(history: &History) {
    for number in 0..BALLAST {
        history.clear(room(number)).await.unwrap();
        let group = room(BALLAST + number);
        let page = history.read(&group, Start::Last(2), 1).await.unwrap();
        assert!(history.remove(&group, page.messages[0].position()).await.unwrap());
    }
}

/// Returns the position of each key's message, with a mark if the key is new.
async fn publish_keys(history: &History) -> String {
    let mut words = Vec::new();
    for key in 0..KEYS {
        let published = history.publish_if_new(room(key), key.to_string(), "keyed").await.unwrap();
        words.push(format!("{}{}", published.position, if published.is_repeat { "" } else { "*" }));
    }
    words.join(" ")
}

/// Returns, for each room, the number of its messages and a hash of their positions, payloads and headers. It resumes
/// after the first one, as a client would.
async fn contents(history: &History) -> String {
    let mut words = Vec::new();
    for group in (0..ROOMS).map(room) {
        let (mut hasher, mut count) = (DefaultHasher::new(), 0);
        let mut page = history.read(&group, Start::Last(usize::MAX), 1).await.unwrap();
        while !page.messages.is_empty() || page.has_more {
            for message in &page.messages {
                (message.position().to_string(), message.payload(), message.headers()).hash(&mut hasher);
                count += 1;
            }
            page = history.read(&group, Start::After(page.next), 1000).await.unwrap();
            assert_eq!(page.reset, None, "{group}");
        }
        words.push(format!("{count}:{:x}", hasher.finish()));
    }
    words.join(" ")
}

async fn burst(history: History, first: usize) {
    for number in (first..first + BURST).map(|number| number.to_string()) {
        while let Err(error) = history.publish_once("busy", &number, number.clone()).await {
            assert!(error.is_retryable(), "{error}");
        }
        sleep(5 * PACE).await;
    }
}

/// Returns the payloads of the next `count` messages, up to a reset.
async fn received(follower: &mut HistorySubscription, count: usize) -> String {
    let mut words = Vec::new();
    for _ in 0..count {
        match timeout(WATCHDOG, follower.recv()).await.unwrap().unwrap() {
            HistoryEvent::Message(message) => {
                words.push(String::from_utf8_lossy(message.payload()).into_owned())
            }
            reset => return format!("{reset:?} after {words:?}"),
        }
    }
    words.join(" ")
}
