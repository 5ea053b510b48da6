//! Clusters over a real NATS server, under load: node crashes, server outages, slow consumers and small
//! payload limits. The nodes run in the test process.
//!
//! A member must receive a broadcast exactly once if it joined before the call, its node had not crashed when
//! the receipt arrived, and the call overlaps no declared outage. Each scenario prints its totals.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a panic in a helper fails the test"
)]

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::nats::{NatsLimits, NatsTransport, async_nats};
use muster_router::{Membership, Message, Muster, Status};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::run_permit::RunPermit;
use crate::support::nats::{NatsServer, is_installed};

const TIMEOUT: Duration = Duration::from_secs(120);
const GROUPS: usize = 12;

/// The origin's record of one broadcast.
#[derive(Clone, Debug)]
struct Sent {
    group: usize,
    began: Instant,
    confirmed: Option<Instant>,
}

/// One member of one group, with the number of times that it received each payload.
struct Member {
    node: String,
    group: usize,
    joined: OnceLock<Instant>,
    left: Mutex<Option<Instant>>,
    received: Mutex<HashMap<Bytes, usize>>,
}

/// A cluster, with the records of its broadcasts and deliveries.
struct Cluster {
    scenario: &'static str,
    url: String,
    client: fn() -> async_nats::ConnectOptions,
    link: LinkConfig,
    limits: NatsLimits,
    body: usize,
    nodes: Mutex<BTreeMap<String, (Muster, NatsTransport)>>,
    sent: Mutex<HashMap<Bytes, Sent>>,
    confirmed: AtomicUsize,
    members: Mutex<Vec<Arc<Member>>>,
    memberships: Mutex<Vec<(String, Membership)>>,
    /// Broadcasts that overlap one of these intervals need not be delivered.
    outages: Mutex<Vec<(Instant, Instant)>>,
}

impl Cluster {
    fn new(scenario: &'static str, server: &NatsServer) -> Self {
        Self {
            scenario,
            url: server.url(),
            client: NatsTransport::connect_options,
            link: LinkConfig { reconnect_grace: Duration::from_secs(10), ..LinkConfig::default() },
            limits: NatsLimits { discovery_window: Duration::from_secs(2), ..NatsLimits::default() },
            body: 64,
            nodes: Mutex::default(),
            sent: Mutex::default(),
            confirmed: AtomicUsize::new(0),
            members: Mutex::default(),
            memberships: Mutex::default(),
            outages: Mutex::default(),
        }
    }

    async fn start(&self, name: &str) {
        let transport = NatsTransport::builder(name)
            .servers(&self.url)
            .options((self.client)())
            .link(self.link.clone())
            .limits(self.limits.clone())
            .build()
            .expect("invalid transport configuration");
        let muster =
            Muster::builder("räume 1.*").transport(transport.clone()).start().await.expect("failed to start");
        self.nodes.lock().insert(name.to_owned(), (muster, transport));
    }

    async fn start_all(&self, names: &[&str]) {
        for name in names {
            self.start(name).await;
        }
        self.until_converged().await;
        for name in names {
            self.join(name).await;
        }
    }

    fn muster(&self, name: &str) -> Muster {
        self.nodes.lock().get(name).expect("no running node has this name").0.clone()
    }

    fn transport(&self, name: &str) -> NatsTransport {
        self.nodes.lock().get(name).expect("no running node has this name").1.clone()
    }

    /// Waits until every running node is `Ready` with the full view.
    async fn until_converged(&self) {
        let all: Vec<Muster> = self.nodes.lock().values().map(|(muster, _)| muster.clone()).collect();
        for muster in &all {
            muster
                .until(TIMEOUT, |state| state.status == Status::Ready && state.view.len() == all.len())
                .await
                .unwrap_or_else(|error| panic!("{}: {error}\n{}", self.scenario, muster.dump()));
        }
    }

    /// Joins one member to every group on this node.
    async fn join(&self, name: &str) {
        let muster = self.muster(name);
        for group in 0..GROUPS {
            let member = Arc::new(Member {
                node: name.to_owned(),
                group,
                joined: OnceLock::new(),
                left: Mutex::new(None),
                received: Mutex::default(),
            });
            let recorder = member.clone();
            let record = move |message: &Message| {
                *recorder.received.lock().entry(message.payload().clone()).or_default() += 1;
            };
            let membership = muster.join_fn(format!("group-{group}"), record).await.expect("failed to join");
            // Broadcasts that begin after this time must reach the member.
            member.joined.set(Instant::now()).expect("the join time is already set");
            self.members.lock().push(member);
            self.memberships.lock().push((name.to_owned(), membership));
        }
    }

    /// Stops a node abruptly, as `kill -9` would. Broadcasts confirmed later need not reach its members.
    async fn crash(&self, name: &str) {
        let now = Instant::now();
        for member in self.members.lock().iter().filter(|member| member.node == name) {
            member.left.lock().get_or_insert(now);
        }
        let (muster, transport) = self.nodes.lock().remove(name).expect("no running node has this name");
        transport.crash().await;
        self.memberships.lock().retain(|(node, _)| node != name);
        muster.shutdown().await;
    }

    /// Starts a closed-loop load on this node, which cycles through the groups. Every payload is unique.
    fn load(self: &Arc<Self>, name: &str) -> Load {
        let (cluster, muster, name) = (self.clone(), self.muster(name), name.to_owned());
        static NEXT_LOAD: AtomicUsize = AtomicUsize::new(0);
        let load = NEXT_LOAD.fetch_add(1, Ordering::Relaxed);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let incarnation = muster.peer().incarnation;
            for number in 0_usize.. {
                if stopped.load(Ordering::SeqCst) {
                    return;
                }
                let group = number % GROUPS;
                let mut text = format!("{name} {incarnation} {load} {number} ").into_bytes();
                text.resize(text.len().max(cluster.body), b'.');
                let body = Bytes::from(text);
                let sent = Sent { group, began: Instant::now(), confirmed: None };
                cluster.sent.lock().insert(body.clone(), sent);
                if muster.broadcast(format!("group-{group}"), body.clone()).await.is_err() {
                    // The node has shut down.
                    return;
                }
                cluster.sent.lock().get_mut(&body).expect("the broadcast is not recorded").confirmed =
                    Some(Instant::now());
                cluster.confirmed.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        Load { stop, task }
    }

    /// Waits until `count` more broadcasts have been confirmed.
    async fn until_confirmed(&self, count: usize) {
        let until = self.confirmed.load(Ordering::SeqCst) + count;
        self.eventually("broadcasts are confirmed", || self.confirmed.load(Ordering::SeqCst) >= until).await;
    }

    async fn eventually(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let start = Instant::now();
        while !holds() {
            assert!(
                start.elapsed() < TIMEOUT,
                "{}: timed out waiting until {what}; {}",
                self.scenario,
                self.totals()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the numbers of required, delivered, missed and duplicated deliveries.
    fn count(&self) -> [usize; 4] {
        let [mut expected, mut delivered, mut duplicated] = [0; 3];
        let outages = self.outages.lock().clone();
        let sent = self.sent.lock();
        for member in self.members.lock().iter() {
            let (received, left) = (member.received.lock(), *member.left.lock());
            duplicated += received.values().filter(|count| **count > 1).count();
            let joined = *member.joined.get().expect("the join time is not set");
            for (body, sent) in sent.iter().filter(|(_, sent)| sent.group == member.group) {
                let Some(confirmed) = sent.confirmed else { continue };
                let overlaps = |(from, to): &(Instant, Instant)| sent.began < *to && confirmed > *from;
                if sent.began < joined
                    || left.is_some_and(|left| left < confirmed)
                    || outages.iter().any(overlaps)
                {
                    continue;
                }
                expected += 1;
                delivered += usize::from(received.contains_key(body));
            }
        }
        [expected, delivered, expected - delivered, duplicated]
    }

    fn totals(&self) -> String {
        let [expected, delivered, missed, duplicated] = self.count();
        format!(
            "sent {}, expected {expected}, delivered {delivered}, missed {missed}, duplicated {duplicated}",
            self.sent.lock().len()
        )
    }

    /// Stops the loads, checks that every required delivery arrives exactly once, and shuts the nodes down.
    async fn finish(&self, loads: Vec<Load>) {
        for load in loads {
            load.stop.store(true, Ordering::SeqCst);
            tokio::time::timeout(TIMEOUT, load.task)
                .await
                .expect("a load did not stop")
                .expect("a load panicked");
        }
        self.eventually("all required deliveries have arrived", || self.count()[2] == 0).await;
        println!("{}: {}", self.scenario, self.totals());
        let [expected, _, missed, duplicated] = self.count();
        assert!(expected > 0, "no delivery was required");
        assert_eq!((missed, duplicated), (0, 0));
        let nodes = std::mem::take(&mut *self.nodes.lock());
        for (muster, _) in nodes.into_values() {
            muster.shutdown().await;
        }
    }
}

struct Load {
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_that_is_killed_under_load_and_comes_back() {
    if !is_installed("a node that is killed") {
        return;
    }
    let _permit = RunPermit::shared();
    let server = NatsServer::start();
    let cluster = Arc::new(Cluster::new("a node is killed and comes back", &server));
    cluster.start_all(&["a", "b", "c", "d"]).await;
    let mut loads: Vec<Load> = ["a", "b", "c", "d"].map(|name| cluster.load(name)).into();
    cluster.until_confirmed(300).await;
    for _ in 0..2 {
        cluster.crash("c").await;
        cluster.until_confirmed(100).await;
        cluster.until_converged().await;
        cluster.start("c").await;
        cluster.until_converged().await;
        cluster.join("c").await;
        loads.push(cluster.load("c"));
        cluster.until_confirmed(300).await;
    }
    cluster.finish(loads).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_server_that_restarts_under_load_loses_nothing() {
    if !is_installed("a server that restarts") {
        return;
    }
    let _permit = RunPermit::shared();
    let mut server = NatsServer::start();
    let mut cluster = Cluster::new("the server restarts twice", &server);
    // The links must outlast the restart, however slow the machine is.
    (cluster.link.reconnect_grace, cluster.link.ping_timeout, cluster.link.stall_timeout) =
        (TIMEOUT, TIMEOUT, TIMEOUT);
    let cluster = Arc::new(cluster);
    cluster.start_all(&["a", "b", "c"]).await;
    let loads: Vec<Load> = ["a", "b", "c"].map(|name| cluster.load(name)).into();
    for round in 1..=2 {
        cluster.until_confirmed(300).await;
        server.kill();
        let down = || ["a", "b", "c"].iter().all(|name| !cluster.transport(name).stats().connected);
        cluster.eventually("all nodes are disconnected from NATS", down).await;
        server.run();
        let all = ["a", "b", "c"].map(|name| cluster.transport(name));
        cluster
            .eventually("all links have resumed", || {
                all.iter().all(|transport| transport.stats().link.resumed >= 2 * round)
            })
            .await;
    }
    cluster.until_confirmed(300).await;
    for name in ["a", "b", "c"] {
        let stats = cluster.transport(name).stats();
        assert!(stats.disconnects >= 2 && stats.connected, "{stats:?}");
        // The node has both peers again.
        assert_eq!(stats.peers, 2);
    }
    cluster.finish(loads).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_server_that_stays_away_for_longer_than_the_grace() {
    if !is_installed("a long server outage") {
        return;
    }
    let _permit = RunPermit::shared();
    let mut server = NatsServer::start();
    let mut cluster = Cluster::new("a server outage longer than `reconnect_grace`", &server);
    cluster.link.reconnect_grace = Duration::from_secs(1);
    let cluster = Arc::new(cluster);
    cluster.start_all(&["a", "b", "c"]).await;
    let loads: Vec<Load> = ["a", "b", "c"].map(|name| cluster.load(name)).into();
    cluster.until_confirmed(300).await;
    let from = Instant::now();
    server.kill();
    let alone = || ["a", "b", "c"].iter().all(|name| cluster.transport(name).stats().peers == 0);
    cluster.eventually("no node has a peer", alone).await;
    server.run();
    let together = || ["a", "b", "c"].iter().all(|name| cluster.transport(name).stats().peers == 2);
    cluster.eventually("every node has both peers again", together).await;
    cluster.until_converged().await;
    cluster.outages.lock().push((from, Instant::now()));
    cluster.until_confirmed(300).await;
    cluster.finish(loads).await;
}

/// A small subscription buffer makes the NATS client drop messages, as it does for a slow consumer.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_slow_consumer_loses_nothing() {
    if !is_installed("a slow consumer") {
        return;
    }
    let _permit = RunPermit::shared();
    let server = NatsServer::start();
    let mut cluster = Cluster::new("a slow consumer", &server);
    cluster.client = || NatsTransport::connect_options().subscription_capacity(6);
    cluster.body = 20_000;
    cluster.limits.message = 1024;
    let cluster = Arc::new(cluster);
    cluster.start_all(&["a", "b"]).await;
    let loads: Vec<Load> = ["a", "a", "b"].map(|name| cluster.load(name)).into();
    let dropped = || {
        let stats = cluster.transport("b").stats();
        stats.slow_consumers > 3 && stats.gaps > 3
    };
    cluster.eventually("the transport has detected dropped messages", dropped).await;
    cluster.finish(loads).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_server_that_takes_small_messages_only() {
    if !is_installed("a small max_payload") {
        return;
    }
    let config = std::env::temp_dir().join(format!("muster-nats-small-{}.conf", std::process::id()));
    std::fs::write(&config, "max_payload: 1024\n").expect("failed to write the server configuration");
    let _permit = RunPermit::shared();
    let server = NatsServer::start_with(&["-c", config.to_str().expect("the path is not UTF-8")]);
    let mut cluster = Cluster::new("max_payload of 1 KiB, broadcasts of 100 KB", &server);
    cluster.body = 100_000;
    let cluster = Arc::new(cluster);
    cluster.start_all(&["a", "b"]).await;
    let loads: Vec<Load> = ["a", "b"].map(|name| cluster.load(name)).into();
    cluster.until_confirmed(60).await;
    assert_eq!(cluster.transport("a").stats().gaps, 0);
    cluster.finish(loads).await;
    std::fs::remove_file(config).expect("failed to remove the server configuration");
}
