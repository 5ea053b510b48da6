//! The part of the upgrade test's node that uses presence, gaps, times to live, counters and history.
//!
//! From `begin` on, the node works in rounds. Each replaces its presence entries, writes a value with a time to
//! live, increments a counter in both caches and publishes to the history.
//!
//! Broadcasts are lost on purpose in a second scope, whose connections can be cut. The first scope thus sees only
//! an orderly upgrade.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test process")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_router::cache::{Applied, CacheError, KeyValue};
use muster_router::history::{History, HistoryConfig, HistoryEvent, HistorySubscription, NewMessage, Start};
use muster_router::presence::{Entry, EntryId, PresenceEvent, Tracked, Watcher};
use muster_router::transport::tcp::DiscoveryOptions;
use muster_router::{Capabilities, Delivered, Gap, Membership, Message, Muster, Subscriber, Subscription};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::node::{self, GROUPS, Node, PACE, WATCHDOG, retried, until_whole};

/// The header in which each history message repeats its payload.
const COPY: &str = "copy";
/// The number of presence groups, of history groups and of counters. A round publishes to one of the groups.
pub(crate) const ROOMS: u64 = 4;
const HOUR: Duration = Duration::from_secs(3600);

/// Counts of this process's own operations.
#[derive(Default)]
struct Progress {
    /// Every operation of the rounds below this number is acknowledged.
    rounds: AtomicU64,
    /// The increments that have begun and are not known to have had no effect.
    increments: AtomicU64,
    stop: AtomicBool,
}

/// The handles that the rounds use.
#[derive(Clone)]
struct Load {
    label: String,
    muster: Muster,
    /// The values are too large for a term, so they are stored as MessagePack.
    expiring: [KeyValue<String, u64>; 2],
    counters: [KeyValue<u64, u64>; 2],
    history: History,
    progress: Arc<Progress>,
}

struct Services {
    load: Load,
    task: Option<JoinHandle<Vec<Tracked>>>,
    /// The entries of the last round, once the rounds have ended.
    tracked: Vec<Tracked>,
    /// Only the even rooms are watched, so that a list of the others asks their owners.
    watchers: BTreeMap<u64, (Watcher, BTreeMap<EntryId, Entry>)>,
    followed: BTreeMap<String, HistorySubscription>,
    gaps: Arc<GapLog>,
    members: Vec<Membership>,
    lossy: Muster,
    lossy_members: BTreeMap<String, Subscription>,
    connectable: watch::Sender<bool>,
}

#[derive(Default)]
struct GapLog(Mutex<Vec<Gap>>);

impl Subscriber for GapLog {
    fn deliver(&self, _: &Message) -> Delivered {
        Delivered::Accepted
    }

    fn on_gap(&self, gap: &Gap) {
        self.0.lock().unwrap().push(gap.clone());
    }
}

/// Runs the node. `later` answers the commands of the other parts.
pub(crate) fn run(mut later: impl AsyncFnMut(&Node, &[&str]) -> Option<String>) {
    let names = |capabilities: Capabilities| capabilities.names().collect::<Vec<_>>().join(" ");
    let mut services = None;
    node::run(async |node, command| match *command {
        ["capabilities"] => names(Capabilities::current()),
        ["capabilities", peer] => {
            let known =
                node.muster.summary().capabilities.into_iter().find(|(name, _)| name.as_str() == peer);
            known.map_or("unknown".into(), |(_, capabilities)| names(capabilities))
        }
        ["open", ref seeds @ ..] => {
            let (opened, address) = Services::open(node, seeds).await;
            services = Some(opened);
            address.to_string()
        }
        _ => match later(node, command).await {
            Some(answer) => answer,
            None => services.as_mut().unwrap().obey(command).await,
        },
    });
}

pub(crate) async fn open_history(muster: &Muster) -> History {
    muster.history(HistoryConfig::new("rooms").max_messages(1_000_000)).await.unwrap()
}

impl Services {
    /// Returns the services and the address of the lossy scope.
    async fn open(node: &Node, seeds: &[&str]) -> (Self, SocketAddr) {
        let (label, muster) = (node.label.clone(), node.muster.clone());
        let expiring = node.caches.each_ref().map(|cache| cache.cache().keyvalue("expiring").unwrap());
        let counters = node.caches.each_ref().map(|cache| cache.cache().keyvalue("counters").unwrap());
        let history = open_history(&muster).await;

        let gate = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, connectable) = (gate.local_addr().unwrap(), watch::Sender::new(true));
        let transport = node::transport(muster.node().as_str(), PACE)
            .advertise(address.to_string())
            .seeds(seeds.iter().copied())
            .discovery(DiscoveryOptions { redial_cap: 10 * PACE, ..DiscoveryOptions::default() });
        let transport = Arc::new(transport.build().unwrap());
        let lossy = Muster::builder("lossy").transport(transport.clone()).start().await.unwrap();
        tokio::spawn(forward(gate, transport.local_addr().unwrap(), connectable.subscribe()));

        let load = Load { label, muster, expiring, counters, history, progress: Arc::default() };
        let (task, tracked, watchers, followed, gaps, members, lossy_members) = Default::default();
        let services = Self {
            load,
            task,
            tracked,
            watchers,
            followed,
            gaps,
            members,
            lossy,
            lossy_members,
            connectable,
        };
        (services, address)
    }

    async fn obey(&mut self, command: &[&str]) -> String {
        let Progress { rounds, increments, stop } = &*self.load.progress;
        match *command {
            ["rounds"] => return format!("{} {}", rounds.load(SeqCst), increments.load(SeqCst)),
            ["gaps"] => return format!("{:?}", self.gaps.0.lock().unwrap()),
            ["list", room] => return self.list(room).await,
            ["watched", room] => return self.watched(room.parse().unwrap()),
            ["count"] => return self.load.count().await.to_string(),
            ["read-expiring", label, count] => return self.load.read(label, count.parse().unwrap()).await,
            ["ttl", ref keys @ ..] => return self.load.each(keys, Load::ttl).await.join(","),
            ["events", room] => return self.events(room).await,
            ["lossy-peers"] => return self.lossy.connected().len().to_string(),
            ["lossy-missed", group] => return self.lossy_members[group].missed().to_string(),
            ["lossy-received", group] => {
                return self.lossy_members.get_mut(group).unwrap().try_recv().is_some().to_string();
            }
            ["put", ref keys @ ..] => {
                // Each key ends with its time to live.
                let put = |load: Load, key: String| async move {
                    let millis = key.split_once(':').unwrap().1.parse().unwrap();
                    load.put(&key, 0, Duration::from_millis(millis)).await;
                };
                self.load.each(keys, put).await;
            }
            ["follow", room, ref position @ ..] => {
                let start =
                    position.first().map_or(Start::Last(usize::MAX), |it| Start::After(it.parse().unwrap()));
                let subscription = self.load.history.subscribe(room, start).await.unwrap();
                self.followed.insert(room.into(), subscription);
            }
            ["settle"] => {
                self.load.history.until_ready(WATCHDOG).await.unwrap();
                until_whole(&self.lossy).await;
            }
            ["begin"] => self.begin().await,
            ["end"] => {
                stop.store(true, SeqCst);
                self.tracked = self.task.take().unwrap().await.unwrap();
            }
            ["lossy-join", group] => {
                self.lossy_members.insert(group.into(), self.lossy.subscribe(group).await.unwrap());
            }
            ["lossy-broadcast", group] => drop(self.lossy.broadcast(group, "lost").await.unwrap()),
            ["lossy-connectable", value] => drop(self.connectable.send_replace(value.parse().unwrap())),
            ["lossy-shutdown"] => self.lossy.shutdown().await,
            _ => panic!("unknown command {command:?}"),
        }
        "done".into()
    }

    async fn begin(&mut self) {
        let muster = &self.load.muster;
        for group in 0..GROUPS {
            self.members.push(muster.join(format!("g{group}"), self.gaps.clone()).await.unwrap());
        }
        for room in (0..ROOMS).step_by(2) {
            let watcher = muster.presence(room.to_string()).watch().await.unwrap();
            self.watchers.insert(room, (watcher, BTreeMap::new()));
        }
        self.task = Some(tokio::spawn(self.load.clone().run()));
    }

    /// Answers `incomplete` if a node has not answered in time.
    async fn list(&self, room: &str) -> String {
        let list = self.load.muster.presence(room).list().await.unwrap();
        if list.missing.is_empty() { describe(&list.entries) } else { "incomplete".into() }
    }

    /// Applies the events that the room's watcher has received, and lists the result.
    fn watched(&mut self, room: u64) -> String {
        let (watcher, entries) = self.watchers.get_mut(&room).unwrap();
        while let Some(event) = watcher.try_recv() {
            match event {
                PresenceEvent::Snapshot(all) => {
                    *entries = all.entries.into_iter().map(|entry| (entry.id().clone(), entry)).collect();
                }
                PresenceEvent::Join { entry, .. } => {
                    assert_eq!(entries.insert(entry.id().clone(), entry), None)
                }
                PresenceEvent::Leave { entry, .. } => assert_eq!(entries.remove(entry.id()), Some(entry)),
                other => panic!("unexpected {other:?}"),
            }
        }
        describe(entries.values())
    }

    /// Takes the events that are ready, each as `position:payload`, or `position:reset`.
    async fn events(&mut self, room: &str) -> String {
        let (subscription, mut events) = (self.followed.get_mut(room).unwrap(), Vec::new());
        while let Ok(event) = timeout(Duration::ZERO, subscription.recv()).await {
            let event = event.unwrap();
            let payload = match &event {
                HistoryEvent::Message(message) => {
                    assert_eq!(message.header(COPY), Some(message.payload()), "a header was lost");
                    str::from_utf8(message.payload()).unwrap()
                }
                HistoryEvent::Reset(_) => "reset",
            };
            events.push(format!("{}:{payload}", event.position()));
        }
        events.join(" ")
    }
}

/// Lists entries as `label/round`.
fn describe<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> String {
    let entry = |entry: &Entry| format!("{}/{}", entry.key(), entry.meta().escape_ascii());
    entries.into_iter().map(entry).collect::<Vec<_>>().join(" ")
}

impl Load {
    /// Runs rounds until it is stopped, and returns the entries of the last.
    async fn run(self) -> Vec<Tracked> {
        let mut tracked = Vec::new();
        while !self.progress.stop.load(SeqCst) {
            let round = self.progress.rounds.load(SeqCst);
            let (key, room) = (format!("{}/{round}", self.label), round % ROOMS);
            let mut entries = Vec::new();
            for room in 0..ROOMS {
                let entry = self.muster.track(room.to_string(), self.label.as_str(), round.to_string());
                entries.push(entry.await.unwrap());
            }
            tracked = entries;
            let publish = async {
                let message = NewMessage::new(key.clone()).header(COPY, key.clone());
                while let Err(error) =
                    self.history.publish_once(room.to_string(), &key, message.clone()).await
                {
                    assert!(error.is_retryable(), "{error}");
                }
            };
            let (sync, strong) = (retried(|| self.increment(0, room)), retried(|| self.increment(1, room)));
            tokio::join!(self.put(&key, round, HOUR), sync, strong, publish);
            self.progress.rounds.fetch_add(1, SeqCst);
            sleep(PACE).await;
        }
        tracked
    }

    async fn increment(&self, cache: usize, key: u64) -> Result<u64, CacheError> {
        self.progress.increments.fetch_add(1, SeqCst);
        let result = self.counters[cache].increment(&key, 1).await;
        if result.as_ref().is_err_and(|error| error.applied() == Applied::No) {
            self.progress.increments.fetch_sub(1, SeqCst);
        }
        result
    }

    /// Makes one call for each key, concurrently.
    async fn each<F>(&self, keys: &[&str], call: impl Fn(Self, String) -> F) -> Vec<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let calls: Vec<_> = keys.iter().map(|key| tokio::spawn(call(self.clone(), (*key).into()))).collect();
        let mut results = Vec::new();
        for call in calls {
            results.push(call.await.unwrap());
        }
        results
    }

    /// Returns the sum of all counters in both caches.
    async fn count(&self) -> u64 {
        let (keys, mut sum) = (Vec::from_iter(0..ROOMS), 0);
        for counters in &self.counters {
            sum += retried(|| counters.get_many(&keys)).await.into_iter().flatten().sum::<u64>();
        }
        sum
    }

    async fn put(&self, key: &str, round: u64, ttl: Duration) {
        let (key, value) = (key.to_owned(), u64::MAX - round);
        for cache in &self.expiring {
            retried(|| cache.put_with_ttl(&key, &value, ttl)).await;
        }
    }

    /// Counts the values, in both caches, of the first `count` rounds of the process `label`.
    async fn read(&self, label: &str, count: u64) -> String {
        let keys: Vec<String> = (0..count).map(|round| format!("{label}/{round}")).collect();
        let mut found = 0;
        for cache in &self.expiring {
            let values = retried(|| cache.get_many(&keys)).await;
            found += (0..).zip(values).filter(|(round, value)| *value == Some(u64::MAX - round)).count();
        }
        found.to_string()
    }

    /// Returns the key's remaining milliseconds in each cache, or `expired`.
    async fn ttl(self, key: String) -> String {
        let mut answers = Vec::new();
        for cache in &self.expiring {
            answers.push(match retried(|| cache.ttl(&key)).await {
                Some(ttl) => ttl.remaining().map_or(u64::MAX.into(), |left| left.as_millis()).to_string(),
                None => {
                    assert_eq!(retried(|| cache.get(&key)).await, None, "{key} has expired");
                    "expired".into()
                }
            });
        }
        answers.join(" ")
    }
}

/// Forwards each connection from `gate` to the address `to`, and closes it once `connectable` is false.
async fn forward(gate: TcpListener, to: SocketAddr, connectable: watch::Receiver<bool>) {
    loop {
        let (mut outer, mut connectable) = (gate.accept().await.unwrap().0, connectable.clone());
        tokio::spawn(async move {
            let copy = async {
                let mut inner = TcpStream::connect(to).await?;
                outer.set_nodelay(true).and(inner.set_nodelay(true))?;
                tokio::io::copy_bidirectional(&mut outer, &mut inner).await
            };
            tokio::select! {
                biased;
                _ = connectable.wait_for(|connectable| !connectable) => {}
                _ = copy => {}
            }
        });
    }
}
