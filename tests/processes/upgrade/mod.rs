//! A rolling upgrade of three processes over TCP, from 0.2.0 to the working tree, under load.
//!
//! Each node in turn is drained, stopped and replaced, while the others broadcast and write to a `Sync` and a
//! `Strong` cache. A broadcast is due to a member if it began after the member had joined and was confirmed before
//! the member's node shut down; the senders' counters decide that, not a clock.
//!
//! The nodes also use the other features:
//!
//! | subjects | nodes | checks |
//! |---|---|---|
//! | presence, gaps, times to live, counters, history | [`services`] | [`service_checks`] |
//! | owners, requests, group lists, removed messages | [`additions`], [`owners`] | [`addition_checks`] |
//! | actors | [`actors`] | [`actor_checks`] |
//! | zones, removals | [`zones`], [`removals`] | [`zone_checks`], [`removal_checks`] |
//!
//! `.ci/released` builds the old node from the repository's history, so the nodes' files use only the API and the
//! dependencies of 0.2.0. [`full_history_checks`] upgrades a history that has no memory left. [`refusals`] tests the
//! release before 0.2.0, from which there is no upgrade.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers")]

mod actor_checks;
mod actors;
mod addition_checks;
mod additions;
mod full_history;
#[cfg(feature = "testing")]
mod full_history_checks;
mod node;
mod observer;
mod owners;
mod refusals;
mod removal_checks;
mod removals;
mod service_checks;
mod services;
mod zone_checks;
mod zones;

use std::collections::{BTreeMap, HashSet};
use std::process::Command;
use std::time::{Duration, Instant};

use self::actor_checks::ActorChecks;
use self::addition_checks::AdditionChecks;
use self::removal_checks::RemovalChecks;
use self::service_checks::ServiceChecks;
use self::zone_checks::ZoneChecks;
use crate::process::{Process, WATCHDOG};
use crate::run_permit::RunPermit;

const NAMES: [&str; 3] = ["a", "b", "c"];
const AS_NODE: &str = "MUSTER_UPGRADE_NODE";
/// Keys that each process writes in each phase of the upgrade, at least.
const KEYS_PER_PHASE: u64 = 20;

/// Runs as the current node when the test below starts this binary again.
#[test]
#[ignore = "the entry point of a child process"]
fn current_node() {
    if std::env::var_os(AS_NODE).is_some() {
        removals::run();
    }
}

/// The counters of one process; see `node::Progress`.
#[derive(Clone, Copy, Default)]
struct Progress {
    begun: u64,
    confirmed: u64,
    written: u64,
}

struct Node {
    process: Process,
    address: String,
    /// The progress of each process at the time when this node's members had joined.
    joined_at: BTreeMap<String, Progress>,
}

impl Node {
    fn ask(&mut self, command: &str) -> String {
        self.process.send_line(command).unwrap();
        let line = self.process.recv_containing("= ").unwrap_or_else(|error| panic!("{command}: {error}"));
        line.trim_start_matches("= ").to_owned()
    }
}

#[derive(Default)]
struct Cluster {
    nodes: BTreeMap<&'static str, Node>,
    /// The latest progress of each process, also of those that have ended, by label.
    progress: BTreeMap<String, Progress>,
    due: usize,
    missed: usize,
    duplicated: usize,
}

impl Cluster {
    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).unwrap()
    }

    fn start(&mut self, name: &'static str, command: &mut Command, age: &str) {
        let label = format!("{name}-{age}");
        let seeds: Vec<&str> = self.nodes.values().map(|node| node.address.as_str()).collect();
        let process = Process::spawn(&label, command).unwrap();
        let mut node = Node { process, address: String::new(), joined_at: BTreeMap::new() };
        node.address = node.ask(&format!("{name} {label} {}", seeds.join(" ")));
        self.nodes.insert(name, node);
    }

    /// Returns the labels of the running processes.
    fn labels(&self) -> Vec<String> {
        self.nodes.values().map(|node| node.process.name().to_owned()).collect()
    }

    fn tell_all(&mut self, command: &str) {
        self.nodes.values_mut().for_each(|node| drop(node.ask(command)));
    }

    fn poll(&mut self) -> BTreeMap<String, Progress> {
        for node in self.nodes.values_mut() {
            let numbers: Vec<u64> = node.ask("progress").split(' ').map(|n| n.parse().unwrap()).collect();
            let progress = Progress { begun: numbers[0], confirmed: numbers[1], written: numbers[2] };
            self.progress.insert(node.process.name().to_owned(), progress);
        }
        self.progress.clone()
    }

    fn join_and_load(&mut self, name: &str) {
        self.node(name).ask("load");
        self.node(name).joined_at = self.poll();
    }

    /// Waits until every running process has broadcast and written since `before`. Checks go between the poll and
    /// this call, so that their time counts for the phase.
    fn finish_phase(&mut self, before: &BTreeMap<String, Progress>) {
        for label in &self.labels() {
            let keys = before[label].written + KEYS_PER_PHASE;
            wait_for_count(&format!("{label} writes a key"), keys, || self.poll()[label].written);
            let broadcasts = before[label].begun + 1;
            wait_for_count(&format!("{label} broadcasts"), broadcasts, || self.poll()[label].confirmed);
        }
    }

    /// Checks what the members on a node received against what has been confirmed by now.
    fn audit(&mut self, name: &str) {
        let now = self.poll();
        let node = self.nodes.get_mut(name).unwrap();
        let due: Vec<String> = now
            .iter()
            .flat_map(|(label, progress)| {
                let first = node.joined_at.get(label).map_or(0, |progress| progress.begun);
                (first..progress.confirmed).map(move |number| format!("{label}/{number}"))
            })
            .collect();
        // A receipt does not wait for the members' queues, so a delivery can follow it.
        let mut faults = (0, 0);
        eventually(|| {
            faults = missed_and_duplicated(&due, node.ask("received").split_whitespace());
            faults.0 == 0
        });
        assert_eq!(node.ask("ignored"), "0", "{} did not understand a frame", node.process.name());
        self.count(due.len(), faults);
    }

    fn count(&mut self, due: usize, (missed, duplicated): (usize, usize)) {
        self.due += due;
        self.missed += missed;
        self.duplicated += duplicated;
    }

    /// Reads every acknowledged key on every node; returns how many there are, and the fewest that a node found.
    fn read_keys(&mut self) -> (u64, u64) {
        let progress = self.poll();
        let found = self.nodes.values_mut().map(|node| {
            let read = |(label, progress): (&String, &Progress)| {
                node.ask(&format!("read {label} {}", progress.written)).parse::<u64>().unwrap()
            };
            progress.iter().map(read).sum::<u64>()
        });
        (progress.values().map(|progress| 2 * progress.written).sum(), found.min().unwrap())
    }

    /// Each node reads, through a session token, what each node has just written.
    fn check_sessions(&mut self) {
        let names: Vec<&str> = self.nodes.keys().copied().collect();
        for writer in names {
            let token = self.node(writer).ask("write-in-session");
            let label = self.node(writer).process.name().to_owned();
            for reader in self.nodes.values_mut() {
                assert_eq!(reader.ask(&format!("read-in-session {token}")), label);
            }
        }
    }

    /// The node `name` learns the capabilities that each peer has, by its own account.
    fn check_capabilities(&mut self, name: &str) {
        for peer in NAMES.into_iter().filter(|peer| *peer != name) {
            let expected = self.node(peer).ask("capabilities");
            wait_until(&format!("{name} knows that {peer} has [{expected}]"), || {
                self.node(name).ask(&format!("capabilities {peer}")) == expected
            });
        }
    }
}

/// The checks of some features. The methods are in the order of the upgrade's steps.
trait Checks {
    /// Starts the features on new processes, once all three nodes are ready.
    fn start(&mut self, _cluster: &mut Cluster, _names: &[&'static str]) {}

    /// Ends an old process's own use of the features, before its drain.
    fn retire(&mut self, _cluster: &mut Cluster, _name: &'static str) {}

    /// Runs between an old process's drain and its shutdown.
    fn drained(&mut self, _cluster: &mut Cluster, _name: &'static str) {}

    /// Waits until every running process has used the features in the cluster as it is now.
    fn run_rounds(&mut self, _cluster: &mut Cluster) {}

    /// Checks the cluster, under load, after the upgrade of `name`.
    fn check(&mut self, cluster: &mut Cluster, name: &'static str);

    /// Ends the use of the features, and makes the checks that need final counts.
    fn finish(&mut self, _cluster: &mut Cluster) {}
}

fn all_checks() -> Vec<Box<dyn Checks>> {
    vec![
        Box::<ActorChecks>::default(),
        Box::<AdditionChecks>::default(),
        Box::<ServiceChecks>::default(),
        Box::new(RemovalChecks),
        Box::new(ZoneChecks),
    ]
}

/// Returns the command of the node that `.ci/released` has built.
fn released() -> Command {
    Command::new(std::env::var("MUSTER_RELEASED_NODE").unwrap_or_else(|_| panic!("run `.ci/run upgrade`")))
}

/// Returns the command that runs the test `entry` of this binary as a node.
fn current(entry: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", entry, "--ignored", "--nocapture"]).env(AS_NODE, "1");
    command
}

/// Waits until all nodes are ready, and puts the new processes to work.
fn start_load(cluster: &mut Cluster, checks: &mut [Box<dyn Checks>], names: &[&'static str]) {
    cluster.tell_all("ready");
    for part in checks {
        part.start(cluster, names);
    }
    for name in names {
        cluster.join_and_load(name);
    }
}

/// Drains, audits and stops a process, while the others stay under load.
fn stop(cluster: &mut Cluster, checks: &mut [Box<dyn Checks>], name: &'static str) {
    for part in checks.iter_mut() {
        part.retire(cluster, name);
    }
    cluster.node(name).ask("rest");
    cluster.node(name).ask("drain");
    cluster.audit(name);
    for part in checks {
        part.drained(cluster, name);
    }
    cluster.node(name).ask("shutdown");
    cluster.nodes.remove(name);
}

fn missed_and_duplicated<'a>(due: &[String], received: impl Iterator<Item = &'a str>) -> (usize, usize) {
    let mut distinct = HashSet::new();
    let duplicated = received.filter(|payload| !distinct.insert(*payload)).count();
    (due.iter().filter(|payload| !distinct.contains(payload.as_str())).count(), duplicated)
}

fn wait_until(condition: &str, holds: impl FnMut() -> bool) {
    assert!(eventually(holds), "timed out waiting until {condition}");
}

/// Waits until `count` reaches `goal`. The watchdog restarts at each rise, so it detects a hang and not a slow machine.
fn wait_for_count(step: &str, goal: u64, mut count: impl FnMut() -> u64) {
    let mut latest = count();
    while latest < goal {
        let before = latest;
        wait_until(step, || {
            latest = count();
            latest > before
        });
    }
}

/// Polls `holds`, and returns false if the watchdog expires first.
fn eventually(mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + WATCHDOG;
    while !holds() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

#[test]
#[ignore = "needs a node of a release; run by `.ci/run upgrade`"]
fn a_cluster_is_upgraded_node_by_node() {
    let _permit = RunPermit::exclusive();
    let mut released = released();
    let mut current = current("upgrade::current_node");

    let mut cluster = Cluster::default();
    let mut checks = all_checks();
    for name in NAMES {
        cluster.start(name, &mut released, "old");
    }
    start_load(&mut cluster, &mut checks, &NAMES);
    let all_old = cluster.poll();
    cluster.finish_phase(&all_old);
    for name in NAMES {
        stop(&mut cluster, &mut checks, name);
        let stopped = cluster.poll();
        for part in &mut checks {
            part.run_rounds(&mut cluster);
        }
        cluster.finish_phase(&stopped);

        cluster.start(name, &mut current, "new");
        start_load(&mut cluster, &mut checks, &[name]);
        let replaced = cluster.poll();
        cluster.check_capabilities(name);
        cluster.check_sessions();
        for part in &mut checks {
            part.check(&mut cluster, name);
        }
        cluster.finish_phase(&replaced);
        let (keys, found) = cluster.read_keys();
        assert_eq!(found, keys, "keys readable after the upgrade of {name}");
    }
    for part in &mut checks {
        part.finish(&mut cluster);
    }
    cluster.tell_all("rest");
    for name in NAMES {
        cluster.audit(name);
    }
    let (keys, found) = cluster.read_keys();

    let Cluster { due, missed, duplicated, .. } = cluster;
    println!("{due} deliveries were due");
    assert!(due > 0);
    assert_eq!((missed, duplicated, found), (0, 0, keys), "missed, duplicated, keys found");
    println!("upgrade passed: {missed} missed, {duplicated} duplicated, {found} of {keys} keys");
}
