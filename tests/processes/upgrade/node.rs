//! The node of the upgrade and refusal tests. This file is compiled against 0.1.5, 0.2.0 and the current
//! library, so it uses only the API and the dependencies of 0.1.5.
//!
//! The node reads one command per line and answers each with one line that starts with `= `. It exits at the end of
//! its input. From `load` on, it broadcasts and writes to two caches in the background.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test process")]

use std::io::BufRead;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_router::cache::{CacheConfig, CacheError, KeyValue, SessionToken, WriteMode};
use muster_router::transport::link::LinkConfig;
use muster_router::transport::tcp::{Secret, TcpBuilder, TcpTransport};
use muster_router::{BroadcastOptions, Delivery, Membership, Message, Muster, Status};
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Detects hangs; not a performance target.
pub(crate) const WATCHDOG: Duration = Duration::from_secs(50);
/// Enough groups that every node routes some.
pub(crate) const GROUPS: u64 = 12;
pub(crate) const PACE: Duration = Duration::from_millis(10);
/// Concurrent broadcasts per round, so that some travel as a batch.
const BURST: u64 = 16;

/// Counts of this process's own operations.
#[derive(Default)]
struct Progress {
    /// No broadcast from this number on has begun.
    begun: AtomicU64,
    /// Every broadcast below this number has returned `Ok`.
    confirmed: AtomicU64,
    /// Every key below this number is acknowledged by both caches.
    written: AtomicU64,
    stop: AtomicBool,
}

pub(crate) struct Node {
    /// Unique per process, unlike the node's name.
    pub(crate) label: String,
    pub(crate) muster: Muster,
    pub(crate) caches: [KeyValue<String, String>; 2],
    progress: Arc<Progress>,
    received: Arc<Mutex<Vec<String>>>,
    load: Vec<JoinHandle<()>>,
    members: Vec<Membership>,
}

/// Runs the node. `other` answers the commands that this file does not know.
pub(crate) fn run(mut other: impl AsyncFnMut(&Node, &[&str]) -> String) {
    let (sender, mut commands) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin().lock().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let Some(start) = commands.recv().await else { return };
        let mut node = Node::start(&start).await;
        while let Some(command) = commands.recv().await {
            let words: Vec<&str> = command.split_whitespace().collect();
            let answer = match node.obey(&words).await {
                Some(answer) => answer,
                None => other(&node, &words).await,
            };
            println!("= {answer}");
        }
    });
}

impl Node {
    /// `line` holds the node's name, the label and the seeds. Answers with the listening address.
    async fn start(line: &str) -> Self {
        let mut words = line.split_whitespace();
        let (name, label) = (words.next().unwrap(), words.next().unwrap().to_owned());
        let transport =
            Arc::new(transport(name, LinkConfig::default().reconnect_grace).seeds(words).build().unwrap());
        let zone = if name == "b" { "west" } else { "east" };
        let muster =
            Muster::builder("upgrade").zone(zone).transport(transport.clone()).start().await.unwrap();
        let open = async |config: CacheConfig| {
            muster.cache(config.partitions(16)).await.unwrap().keyvalue("k").unwrap()
        };
        let strong = CacheConfig::new("strong").write_mode(WriteMode::Strong).expected_nodes(Some(3));
        let caches = [open(CacheConfig::new("sync")).await, open(strong).await];
        println!("\n= {}", transport.local_addr().unwrap());
        let (progress, received) = Default::default();
        Self { label, muster, caches, progress, received, load: Vec::new(), members: Vec::new() }
    }

    async fn obey(&mut self, command: &[&str]) -> Option<String> {
        let Progress { begun, confirmed, written, .. } = &*self.progress;
        match *command {
            ["progress"] => {
                return Some([begun, confirmed, written].map(|n| n.load(SeqCst).to_string()).join(" "));
            }
            ["received"] => return Some(self.received.lock().unwrap().join(" ")),
            ["ignored"] => return Some(self.muster.summary().counters.frames_ignored.to_string()),
            ["read", label, count] => {
                return Some(self.read(label, count.parse().unwrap()).await.to_string());
            }
            ["write-in-session"] => return Some(self.write_in_session().await),
            ["read-in-session", token] => return Some(self.read_in_session(token).await),
            ["ready"] => self.until_ready().await,
            ["load"] => self.join_and_load().await,
            ["rest"] => self.rest().await,
            ["drain"] => self.muster.drain(WATCHDOG).await.unwrap(),
            ["shutdown"] => self.muster.shutdown().await,
            _ => return None,
        }
        Some("done".into())
    }

    async fn until_ready(&self) {
        until_whole(&self.muster).await;
        for cache in &self.caches {
            cache.cache().until_ready(WATCHDOG).await.unwrap();
        }
    }

    async fn join_and_load(&mut self) {
        for group in 0..GROUPS {
            let received = self.received.clone();
            let keep = move |message: &Message| {
                // A message with the wrong headers counts as missed.
                let payload = String::from_utf8_lossy(message.payload()).into_owned();
                if message.headers() == options_for(&payload).headers {
                    received.lock().unwrap().push(payload);
                }
            };
            self.members.push(self.muster.join_fn(format!("g{group}"), keep).await.unwrap());
        }
        self.load = vec![
            tokio::spawn(broadcast(self.label.clone(), self.muster.clone(), self.progress.clone())),
            tokio::spawn(write(self.label.clone(), self.caches.clone(), self.progress.clone())),
        ];
    }

    async fn rest(&mut self) {
        self.progress.stop.store(true, SeqCst);
        for task in self.load.drain(..) {
            task.await.unwrap();
        }
    }

    /// Counts the values, in both caches, of the first `count` keys that the process `label` wrote.
    async fn read(&self, label: &str, count: u64) -> usize {
        let keys: Vec<String> = (0..count).map(|number| format!("{label}/{number}")).collect();
        let mut found = 0;
        for cache in &self.caches {
            let values = retried(|| cache.get_many(&keys)).await;
            found += keys.iter().zip(values).filter(|(key, value)| *value == Some(value_of(key))).count();
        }
        found
    }

    async fn write_in_session(&self) -> String {
        let session = self.caches[0].cache().session();
        let (cache, key) = (self.caches[0].within(&session).unwrap(), "writer".to_owned());
        retried(|| cache.put(&key, &self.label)).await;
        session.token().to_string()
    }

    async fn read_in_session(&self, token: &str) -> String {
        let session = self.caches[0].cache().session_from(&token.parse::<SessionToken>().unwrap()).unwrap();
        let (cache, key) = (self.caches[0].within(&session).unwrap(), "writer".to_owned());
        retried(|| cache.get(&key)).await.unwrap_or_default()
    }
}

/// Configures a transport whose timeouts do not turn a stalled machine into a network split.
pub(crate) fn transport(name: &str, reconnect_grace: Duration) -> TcpBuilder {
    let [suspect_after, ping_timeout, stall_timeout] = [WATCHDOG; 3];
    TcpTransport::builder(name)
        .listen("127.0.0.1:0")
        .secret(Secret::new("the secret of the upgrade test's cluster").unwrap())
        .link(LinkConfig {
            suspect_after,
            ping_timeout,
            stall_timeout,
            reconnect_grace,
            ..LinkConfig::default()
        })
}

pub(crate) async fn until_whole(muster: &Muster) {
    muster.until(WATCHDOG, |state| state.status == Status::Ready && state.view.len() == 3).await.unwrap();
}

fn value_of(key: &str) -> String {
    format!("value of {key}")
}

/// Repeats a cache call while it fails with a retryable error, as an application would during a hand-over.
pub(crate) async fn retried<T, F: Future<Output = Result<T, CacheError>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        sleep(PACE).await;
    }
}

/// Gives some broadcasts a header, so that batches have annotations.
fn options_for(payload: &str) -> BroadcastOptions {
    let header = payload.ends_with(['3', '7']).then(|| ("trace", payload.to_owned()));
    BroadcastOptions::default().headers(header)
}

async fn broadcast(label: String, muster: Muster, progress: Arc<Progress>) {
    while !progress.stop.load(SeqCst) {
        let first = progress.begun.fetch_add(BURST, SeqCst);
        let mut calls = tokio::task::JoinSet::new();
        for number in first..first + BURST {
            let (muster, payload) = (muster.clone(), format!("{label}/{number}"));
            let (group, options) = (format!("g{}", number / 4 % GROUPS), options_for(&payload));
            calls.spawn(async move { muster.broadcast_with(group, payload, options).await });
        }
        // These are not due, but must be understood and must not arrive twice.
        for number in first..first + BURST {
            let options = BroadcastOptions::default().delivery(Delivery::AtMostOnce);
            let group = format!("g{}", first / BURST % GROUPS);
            muster.broadcast_with(group, format!("{label}/{number}/once"), options).await.unwrap();
        }
        calls.join_all().await.into_iter().for_each(|receipt| drop(receipt.unwrap()));
        progress.confirmed.fetch_add(BURST, SeqCst);
        sleep(PACE).await;
    }
}

async fn write(label: String, caches: [KeyValue<String, String>; 2], progress: Arc<Progress>) {
    while !progress.stop.load(SeqCst) {
        let key = format!("{label}/{}", progress.written.load(SeqCst));
        let value = value_of(&key);
        for cache in &caches {
            retried(|| cache.put(&key, &value)).await;
        }
        progress.written.fetch_add(1, SeqCst);
        sleep(PACE).await;
    }
}
