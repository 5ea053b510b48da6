//! The checks of presence, gaps, times to live, counters and history during an upgrade. The nodes' side is in
//! [`services`](super::services).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use muster_router::history::Position;

use super::node::PACE;
use super::services::ROOMS;
use super::{Checks, Cluster, NAMES, Node, eventually, missed_and_duplicated, wait_for_count, wait_until};
use crate::process::WATCHDOG;

/// The broadcasts that each node makes while it is cut off.
const LOST: u64 = 3;

/// The counters of one process; see `services::Progress`.
#[derive(Clone, Copy)]
struct Progress {
    rounds: u64,
    increments: u64,
}

/// A key with a time to live, whose put began and ended at these times.
struct Expiring {
    key: String,
    ttl: Duration,
    began: Instant,
    ended: Instant,
}

/// The position and the payload of each message that a client has received in one room.
type Stream = Vec<(String, String)>;

#[derive(Default)]
pub(super) struct ServiceChecks {
    /// The latest progress of each process, also of those that have ended, by label.
    progress: BTreeMap<String, Progress>,
    lossy_addresses: BTreeMap<&'static str, String>,
    /// Written by the old nodes, in order.
    expiring: Vec<Expiring>,
    /// The index of the last of them that had not expired when the latest process started.
    last_alive: Option<usize>,
    /// Each node's name has one history client per room, which moves from the old process to the new one.
    streams: BTreeMap<(&'static str, u64), Stream>,
}

impl Checks for ServiceChecks {
    /// Starts the services on new processes, and resumes their history clients.
    fn start(&mut self, cluster: &mut Cluster, names: &[&'static str]) {
        for &name in names {
            let seeds: Vec<&str> = self.lossy_addresses.values().map(String::as_str).collect();
            let address = cluster.node(name).ask(&format!("open {}", seeds.join(" ")));
            self.lossy_addresses.insert(name, address);
        }
        cluster.tell_all("settle");
        for &name in names {
            (0..ROOMS).for_each(|room| self.resume(cluster, name, room));
            cluster.node(name).ask("begin");
        }
        for node in cluster.nodes.values_mut() {
            self.last_alive = check_deadlines(node, &self.expiring);
        }
    }

    /// Ends the services of an old process, which leaves positions and deadlines behind.
    fn retire(&mut self, cluster: &mut Cluster, name: &'static str) {
        for room in 0..ROOMS {
            wait_until("each client has a position", || !self.receive(cluster, name, room).is_empty());
        }
        cluster.node(name).ask("end");
        self.poll(cluster);
        // From 250 ms to over an hour, so that some key outlives the upgrade by little, however long it takes.
        let ttls = (0..15).rev().map(|step| Duration::from_millis(250 << step));
        let (keys, began) = (ttls.clone().map(|ttl| format!("{name}:{}", ttl.as_millis())), Instant::now());
        cluster.node(name).ask(&format!("put {}", keys.clone().collect::<Vec<_>>().join(" ")));
        let ended = Instant::now();
        self.expiring.extend(keys.zip(ttls).map(|(key, ttl)| Expiring { key, ttl, began, ended }));
        check_no_gaps(cluster);
        cluster.node(name).ask("lossy-shutdown");
        self.lossy_addresses.remove(name);
    }

    fn check(&mut self, cluster: &mut Cluster, name: &'static str) {
        self.run_rounds(cluster);
        self.check_presence(cluster);
        self.check_values_and_counters(cluster);
        check_reported_loss(cluster, name);
        check_no_gaps(cluster);
    }

    fn finish(&mut self, cluster: &mut Cluster) {
        cluster.tell_all("end");
        // A key of the last old process has outlived it, and must now expire.
        let key = self.last_alive.unwrap();
        for node in cluster.nodes.values_mut() {
            // Needs no watchdog: the check fails as soon as the key outlives its deadline.
            while check_deadlines(node, &self.expiring[key..=key]).is_some() {
                std::thread::sleep(PACE);
            }
        }
        self.check_presence(cluster);
        self.check_values_and_counters(cluster);
        NAMES.into_iter().for_each(|name| self.audit_history(cluster, name));
        // A client that was away for the whole upgrade reads the records that the old release stored.
        for room in 0..ROOMS {
            self.streams.get_mut(&("a", room)).unwrap().truncate(1);
            self.resume(cluster, "a", room);
        }
        self.audit_history(cluster, "a");
        for ((name, room), stream) in &self.streams {
            assert!(
                *stream == self.streams[&("a", *room)],
                "{name} and a disagree on the history of room {room}"
            );
        }
        check_no_gaps(cluster);
    }

    /// Waits until every running process has used every room in the cluster as it is now.
    fn run_rounds(&mut self, cluster: &mut Cluster) {
        let before = self.poll(cluster);
        for label in &cluster.labels() {
            let goal = before[label].rounds + ROOMS + 1;
            wait_for_count(&format!("{label} ends a round"), goal, || self.poll(cluster)[label].rounds);
        }
    }
}

impl ServiceChecks {
    fn poll(&mut self, cluster: &mut Cluster) -> BTreeMap<String, Progress> {
        for node in cluster.nodes.values_mut() {
            let numbers: Vec<u64> = node.ask("rounds").split(' ').map(|n| n.parse().unwrap()).collect();
            let progress = Progress { rounds: numbers[0], increments: numbers[1] };
            self.progress.insert(node.process.name().to_owned(), progress);
        }
        self.progress.clone()
    }
}

// Presence and the caches.
impl ServiceChecks {
    /// Every node lists the running processes, and no entry that was dropped before the call.
    fn check_presence(&mut self, cluster: &mut Cluster) {
        let before = self.poll(cluster);
        let running: BTreeSet<String> =
            cluster.nodes.values().map(|node| node.process.name().into()).collect();
        let is_current = |list: &str| {
            let entries = || list.split_whitespace().map(|entry| entry.split_once('/').unwrap());
            entries().map(|(label, _)| label.to_owned()).collect::<BTreeSet<_>>() == running
                && entries().all(|(label, round)| round.parse::<u64>().unwrap() + 1 >= before[label].rounds)
        };
        for node in cluster.nodes.values_mut() {
            for room in 0..ROOMS {
                let (label, mut list) = (node.process.name().to_owned(), String::new());
                wait_until(&format!("every node answers a list on {label}"), || {
                    list = node.ask(&format!("list {room}"));
                    list != "incomplete"
                });
                assert!(
                    is_current(&list),
                    "{label} lists a ghost or lacks an entry in room {room}: {list:.200}"
                );
                let converges = room % 2 == 1
                    || eventually(|| {
                        list = node.ask(&format!("watched {room}"));
                        is_current(&list)
                    });
                assert!(converges, "{label} watches a ghost or lacks an entry in room {room}: {list:.200}");
            }
        }
    }

    /// Every acknowledged put and increment counts, and no increment counts twice.
    fn check_values_and_counters(&mut self, cluster: &mut Cluster) {
        for name in NAMES {
            let before = self.poll(cluster);
            for (label, Progress { rounds, .. }) in &before {
                let found = cluster.node(name).ask(&format!("read-expiring {label} {rounds}"));
                assert_eq!(
                    found,
                    (2 * rounds).to_string(),
                    "values of {label} with a time to live, on {name}"
                );
            }
            let count: u64 = cluster.node(name).ask("count").parse().unwrap();
            let acknowledged: u64 = before.values().map(|progress| 2 * progress.rounds).sum();
            let possible: u64 = self.poll(cluster).values().map(|progress| progress.increments).sum();
            assert!(
                (acknowledged..=possible).contains(&count),
                "{name} counts {count} of {acknowledged} acknowledged and {possible} possible increments"
            );
        }
    }
}

/// Checks each key's deadline in both caches, and returns the index of the last key that is still in one. A
/// deadline never moves later, and moves earlier only by the delay of messages.
fn check_deadlines(node: &mut Node, keys: &[Expiring]) -> Option<usize> {
    let (names, asked) = (keys.iter().map(|it| it.key.as_str()).collect::<Vec<_>>(), Instant::now());
    let answer = node.ask(&format!("ttl {}", names.join(" ")));
    let mut last_alive = None;
    for (index, (Expiring { key, ttl, began, ended }, caches)) in
        keys.iter().zip(answer.split(',')).enumerate()
    {
        let allowed = ttl.saturating_sub(began.elapsed() + WATCHDOG)..=ttl.saturating_sub(asked - *ended);
        for left in caches.split(' ') {
            // A key that is still there has time left, even if that is rounded to 0 ms.
            let left =
                left.parse().ok().map(|millis| Duration::from_millis(millis).max(Duration::from_nanos(1)));
            let label = node.process.name();
            assert!(
                allowed.contains(&left.unwrap_or_default()),
                "{key} on {label} has {left:?} left, not {allowed:?}"
            );
            last_alive = left.map_or(last_alive, |_| Some(index));
        }
    }
    last_alive
}

// History.
impl ServiceChecks {
    /// Subscribes after the client's last position, or at the start if it has none.
    fn resume(&mut self, cluster: &mut Cluster, name: &'static str, room: u64) {
        let last = self.streams.entry((name, room)).or_default().last();
        cluster.node(name).ask(&format!("follow {room} {}", last.map_or("", |(position, _)| position)));
    }

    /// Appends the client's new messages to its stream, whose offsets must count from 1.
    fn receive(&mut self, cluster: &mut Cluster, name: &'static str, room: u64) -> &Stream {
        let stream = self.streams.get_mut(&(name, room)).unwrap();
        for event in cluster.node(name).ask(&format!("events {room}")).split_whitespace() {
            let (position, payload) = event.split_once(':').unwrap();
            assert_ne!(payload, "reset", "the history client of room {room} on {name} was reset");
            let offset = position.parse::<Position>().unwrap().offset();
            assert_eq!(offset, stream.len() as u64 + 1, "the next offset in room {room} on {name}");
            stream.push((position.into(), payload.into()));
        }
        stream
    }

    /// Compares the clients of a node with all publishes, and adds the result to the cluster's.
    fn audit_history(&mut self, cluster: &mut Cluster, name: &'static str) {
        for room in 0..ROOMS {
            let published = |(label, progress): (&String, &Progress)| {
                let rounds = (room..progress.rounds).step_by(ROOMS as usize);
                rounds.map(|round| format!("{label}/{round}")).collect::<Vec<_>>()
            };
            let (due, mut faults) = (self.progress.iter().flat_map(published).collect::<Vec<_>>(), (0, 0));
            eventually(|| {
                let payloads = self.receive(cluster, name, room).iter().map(|(_, payload)| payload.as_str());
                faults = missed_and_duplicated(&due, payloads);
                faults.0 == 0
            });
            cluster.count(due.len(), faults);
        }
    }
}

fn check_no_gaps(cluster: &mut Cluster) {
    for node in cluster.nodes.values_mut() {
        let (gaps, label) = (node.ask("gaps"), node.process.name());
        assert!(gaps == "[]", "an orderly upgrade gave gaps on {label}: {gaps:.200}");
    }
}

/// Cuts all nodes of the lossy scope apart while each broadcasts. Every other node must then get a known gap.
fn check_reported_loss(cluster: &mut Cluster, step: &str) {
    let pairs = || NAMES.into_iter().flat_map(|a| NAMES.map(|b| (a, b))).filter(|(a, b)| a != b);
    pairs().for_each(|(origin, name)| _ = cluster.node(name).ask(&format!("lossy-join {step}/{origin}")));
    cluster.tell_all("lossy-connectable false");
    for origin in NAMES {
        wait_until(&format!("{origin} is cut off"), || cluster.node(origin).ask("lossy-peers") == "0");
    }
    for origin in NAMES {
        (0..LOST).for_each(|_| _ = cluster.node(origin).ask(&format!("lossy-broadcast {step}/{origin}")));
    }
    cluster.tell_all("lossy-connectable true");
    for (origin, name) in pairs() {
        let from = cluster.node(origin).process.name().to_owned();
        let node = cluster.node(name);
        // A report counts again if a link fails before it is confirmed.
        wait_until(&format!("{} gets a gap for the broadcasts of {from}", node.process.name()), || {
            node.ask(&format!("lossy-missed {step}/{origin}")).parse::<u64>().unwrap() >= LOST
        });
        assert_eq!(node.ask(&format!("lossy-received {step}/{origin}")), "false", "the loss was not real");
    }
    cluster.tell_all("settle");
}
