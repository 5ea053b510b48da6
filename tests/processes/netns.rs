//! Clusters of processes under network faults: splits, one-way cuts, packet loss, rate limits and delay.
//!
//! Each node has its own network namespace, and the bridges share another. The delay test uses proxies on
//! loopback instead, and needs no privileges.
//!
//! ```text
//!   a ── veth ──┐                          ┌── veth ── c
//!               bridge "left" ── veth ── bridge "right"
//!   b ── veth ──┘                          └── veth ── d
//! ```
//!
//! The namespaces need root, `ip`, `ss`, `tc` and `nft`. A test that cannot create them prints the reason and
//! is skipped; with `MUSTER_REQUIRE_ALL=1` it fails. A test touches only its own namespaces, and removes
//! them.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a panic in a helper fails the test"
)]

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::agent::cluster::{Cluster, Times, millis_since};
use crate::agent::protocol::{EventKind, now};
use crate::delay_proxy;

/// Runs a command line, split at whitespace. The error includes the command's standard error.
fn run(line: &str) -> Result<(), String> {
    let mut words = line.split_whitespace();
    let program = words.next().unwrap();
    let output = Command::new(program).args(words).output().map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{line}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

fn must_run(line: &str) {
    run(line).unwrap();
}

/// The namespaces and virtual links of one test. Dropping it deletes them.
struct Network {
    tag: String,
    nodes: Vec<String>,
}

static NETWORKS: AtomicU32 = AtomicU32::new(0);

impl Network {
    /// Attaches the nodes to the left and right bridges. Returns `None` if the test must be skipped.
    fn new(left: &[&str], right: &[&str]) -> Option<Self> {
        let tag = format!("mr{}-{}", std::process::id(), NETWORKS.fetch_add(1, Ordering::SeqCst));
        let mut network = Self { tag, nodes: Vec::new() };
        match network.create(left, right) {
            Ok(()) => Some(network),
            Err(why) if std::env::var_os("MUSTER_REQUIRE_ALL").is_none() => {
                println!("skipped: network namespaces need root, ip, tc and nft: {why}");
                None
            }
            Err(why) => panic!("network namespaces need root, ip, tc and nft: {why}"),
        }
    }

    fn create(&mut self, left: &[&str], right: &[&str]) -> Result<(), String> {
        run("nft --version")?;
        run("tc -V")?;
        let hub = self.namespace("hub");
        run(&format!("ip netns add {hub}"))?;
        for bridge in ["left", "right"] {
            run(&format!("ip -n {hub} link add {bridge} type bridge"))?;
            run(&format!("ip -n {hub} link set {bridge} up"))?;
        }
        run(&format!("ip -n {hub} link add trunk0 type veth peer name trunk1"))?;
        for (end, bridge) in [("trunk0", "left"), ("trunk1", "right")] {
            run(&format!("ip -n {hub} link set {end} master {bridge}"))?;
            run(&format!("ip -n {hub} link set {end} up"))?;
        }
        let sides = left.iter().map(|node| (*node, "left")).chain(right.iter().map(|node| (*node, "right")));
        for (node, bridge) in sides {
            let namespace = self.namespace(node);
            self.nodes.push(node.to_owned());
            let address = self.ip(node);
            run(&format!("ip netns add {namespace}"))?;
            run(&format!("ip -n {namespace} link set lo up"))?;
            run(&format!("ip link add eth0 netns {namespace} type veth peer name to-{node} netns {hub}"))?;
            run(&format!("ip -n {namespace} address add {address}/24 dev eth0"))?;
            run(&format!("ip -n {namespace} link set eth0 up"))?;
            run(&format!("ip -n {hub} link set to-{node} master {bridge}"))?;
            run(&format!("ip -n {hub} link set to-{node} up"))?;
        }
        Ok(())
    }

    fn namespace(&self, node: &str) -> String {
        format!("{}-{node}", self.tag)
    }

    fn ip(&self, node: &str) -> String {
        let place = self.nodes.iter().position(|known| known == node).unwrap();
        format!("10.77.0.{}", place + 1)
    }

    /// Starts a node in each namespace and waits until the cluster converges.
    fn cluster(&self, scenario: &'static str) -> Cluster {
        self.start(Cluster::new(scenario))
    }

    /// Like [`Self::cluster`], for a fault that must not take a link down.
    fn cluster_that_keeps_links(&self, scenario: &'static str) -> Cluster {
        let mut cluster = Cluster::new(scenario);
        cluster.keep_links(&self.nodes.iter().map(String::as_str).collect::<Vec<_>>());
        self.start(cluster)
    }

    fn start(&self, mut cluster: Cluster) -> Cluster {
        cluster.gossip = cfg!(feature = "gossip");
        for node in &self.nodes {
            cluster.namespaces.insert(node.clone(), self.namespace(node));
            cluster.setup(node).listen = format!("{}:7001", self.ip(node));
        }
        let all: Vec<_> = self.nodes.iter().map(String::as_str).collect();
        cluster.start_all(&all);
        cluster.until_converged(&all);
        cluster
    }

    /// Brings the link between the two bridges up or down.
    fn trunk(&self, up: bool) {
        let state = if up { "up" } else { "down" };
        must_run(&format!("ip -n {} link set trunk0 {state}", self.namespace("hub")));
    }

    fn in_node(&self, node: &str, line: &str) {
        must_run(&format!("ip netns exec {} {line}", self.namespace(node)));
    }

    /// Returns the local and the remote port of `node`'s connection to `other`.
    fn ports(&self, node: &str, other: &str) -> (String, String) {
        let namespace = self.namespace(node);
        let listing = ["netns", "exec", &namespace, "ss", "-Htn", "state", "established"];
        let output = Command::new("ip").args(listing).output().unwrap();
        let lines = String::from_utf8(output.stdout).unwrap();
        let (here, there) = (self.ip(node), self.ip(other));
        let port = |word: &str, ip: &str| word.strip_prefix(ip)?.strip_prefix(':').map(str::to_owned);
        let found = lines.lines().find_map(|line| {
            let words: Vec<_> = line.split_whitespace().collect();
            Some((port(words.get(2)?, &here)?, port(words.get(3)?, &there)?))
        });
        found.unwrap_or_else(|| panic!("no connection from {here} to {there}:\n{lines}"))
    }

    /// Drops the node's incoming packets that match an nftables rule.
    fn filter(&self, node: &str, rule: &str) {
        self.in_node(node, "nft add table inet cut");
        self.in_node(node, "nft add chain inet cut input { type filter hook input priority 0 ; }");
        self.in_node(node, &format!("nft add rule inet cut input {rule} counter drop"));
    }

    /// Removes the filter. Asserts that it dropped packets, since otherwise the test injected no fault.
    fn heal(&self, node: &str) {
        let dropped = self.read(node, "nft list table inet cut");
        let dropped = number_after(&dropped, "counter packets");
        assert!(
            dropped.is_some_and(|packets| packets > 0),
            "the filter on {node} dropped no packets: {dropped:?}"
        );
        self.in_node(node, "nft delete table inet cut");
    }

    fn read(&self, node: &str, line: &str) -> String {
        let words = line.split_whitespace();
        let output =
            Command::new("ip").args(["netns", "exec", &self.namespace(node)]).args(words).output().unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for node in self.nodes.iter().map(String::as_str).chain(["hub"]) {
            // After a failed setup, the namespace may not exist.
            let _gone = run(&format!("ip netns delete {}", self.namespace(node)));
        }
    }
}

/// Parses the number that follows `words` in `text`.
fn number_after(text: &str, words: &str) -> Option<u64> {
    text.split_once(words)?.1.split_whitespace().next()?.trim_end_matches(')').parse().ok()
}

const ALL: [&str; 4] = ["a", "b", "c", "d"];

/// Both sides of a split keep working, with their own joins and leaves, and merge when it heals.
#[test]
fn hazard_15_a_full_split_by_link_down_heals() {
    let Some(network) = Network::new(&["a", "b"], &["c", "d"]) else { return };
    let mut cluster = network.cluster("full split, link down");
    cluster.join_on(&ALL, "one");
    let leaves = cluster.join("b", "one");
    cluster.load(&ALL, "one", 40, 64);
    cluster.run_for(1000);
    let fault = now();
    network.trunk(false);
    let left = cluster.until_converged(&["a", "b"]);
    let right = cluster.until_converged(&["c", "d"]);
    cluster.join("a", "one");
    cluster.join("d", "one");
    cluster.leave("b", leaves);
    cluster.run_for(1000);
    let healed = now();
    network.trunk(true);
    let converged = cluster.until_converged(&ALL);
    for (one, other) in [("a", "c"), ("a", "d"), ("b", "c"), ("b", "d")] {
        cluster.ledger.disconnected_between(one, other, fault, converged);
    }
    cluster.run_for(1000);
    cluster.stop_load(&ALL);
    cluster.finish(Times {
        detection: Some(millis_since(fault, left.max(right))),
        recovery: Some(millis_since(healed, converged)),
    });
}

/// A split shorter than the link timeouts loses nothing, even between the two sides.
#[test]
fn hazard_14_a_short_split_loses_nothing() {
    let Some(network) = Network::new(&["a", "b"], &["c"]) else { return };
    let all = ["a", "b", "c"];
    let mut cluster = network.cluster_that_keeps_links("split for 1 s");
    cluster.join_on(&all, "one");
    cluster.load(&all, "one", 40, 64);
    cluster.run_for(1000);
    let fault = now();
    network.trunk(false);
    let seen = cluster.until_event(&["a", "b"], "c", EventKind::Suspect, fault);
    cluster.run_for(1000_u64.saturating_sub(millis_since(fault, now())));
    let healed = now();
    network.trunk(true);
    let back = cluster.until_event(&["a", "b"], "c", EventKind::Resumed, fault);
    cluster.ledger.frozen("c", fault, back);
    cluster.run_for(1000);
    cluster.stop_load(&all);
    cluster.finish(Times {
        detection: Some(millis_since(fault, seen)),
        recovery: Some(millis_since(healed, back)),
    });
}

/// Packets from `a` to `c` are dropped. All other paths work, so `b` and `d` stay connected to both.
#[test]
fn hazard_14_a_one_way_cut_is_down_at_both_ends_and_heals() {
    let Some(network) = Network::new(&["a", "b"], &["c", "d"]) else { return };
    let mut cluster = network.cluster("one-way cut");
    cluster.join_on(&ALL, "one");
    cluster.load(&ALL, "one", 40, 64);
    cluster.run_for(1000);
    let fault = now();
    network.filter("c", &format!("ip saddr {}", network.ip("a")));
    let down = cluster.until_event(&["a"], "c", EventKind::Down, fault).max(cluster.until_event(
        &["c"],
        "a",
        EventKind::Down,
        fault,
    ));
    // Meanwhile, the oracle still requires all deliveries except those between `a` and `c`.
    cluster.run_for(2000);
    let healed = now();
    network.heal("c");
    let converged = cluster.until_converged(&ALL);
    cluster.ledger.disconnected_between("a", "c", fault, converged);
    cluster.run_for(500);
    cluster.stop_load(&ALL);
    cluster.finish(Times {
        detection: Some(millis_since(fault, down)),
        recovery: Some(millis_since(healed, converged)),
    });
}

/// One connection goes silent without closing, as when a firewall drops its state. New connections work.
#[test]
fn bc_23_a_connection_that_went_silent_does_not_block_the_next() {
    let Some(network) = Network::new(&["a", "b"], &["c"]) else { return };
    let all = ["a", "b", "c"];
    let mut cluster = network.cluster("a silent connection");
    cluster.join_on(&all, "one");
    cluster.load(&all, "one", 40, 64);
    cluster.run_for(500);
    let (near, far) = network.ports("a", "c");
    let fault = now();
    for (node, from) in [("a", "c"), ("c", "a")] {
        let (source, target) = if node == "a" { (&far, &near) } else { (&near, &far) };
        let peer = network.ip(from);
        network.filter(node, &format!("ip saddr {peer} tcp sport {source} tcp dport {target}"));
    }
    let seen = cluster.until_event(&["a"], "c", EventKind::Suspect, fault);
    let again = cluster.until_back(&["a"], "c", seen);
    let converged = cluster.until_converged(&all).max(again);
    cluster.ledger.disconnected_between("a", "c", fault, converged);
    cluster.run_for(500);
    cluster.stop_load(&all);
    cluster.finish(Times {
        detection: Some(millis_since(fault, seen)),
        recovery: Some(millis_since(fault, converged)),
    });
}

/// Every node drops 5% of its incoming packets at random.
#[test]
fn loss_of_5_percent_costs_time_and_no_message() {
    let Some(network) = Network::new(&["a", "b"], &["c"]) else { return };
    let all = ["a", "b", "c"];
    let mut cluster = network.cluster_that_keeps_links("5 % loss");
    cluster.join_on(&all, "one");
    for node in all {
        network.filter(node, "numgen random mod 100 < 5");
    }
    cluster.load(&all, "one", 40, 200);
    cluster.run_for(6000);
    cluster.stop_load(&all);
    for node in all {
        network.heal(node);
    }
    cluster.until_converged(&all);
    cluster.finish(Times::default());
}

/// Each node's outgoing traffic is limited to 4 Mbit/s, and the load needs about two thirds of that.
#[test]
fn a_low_rate_by_tbf_costs_time_and_no_message() {
    let Some(network) = Network::new(&["a", "b"], &["c"]) else { return };
    let all = ["a", "b", "c"];
    let mut cluster = network.cluster_that_keeps_links("4 Mbit/s by tbf");
    cluster.join_on(&all, "one");
    for node in all {
        network.in_node(node, "tc qdisc add dev eth0 root tbf rate 4mbit burst 32kbit latency 400ms");
    }
    cluster.load(&all, "one", 40, 4000);
    cluster.run_for(4000);
    cluster.stop_load(&all);
    cluster.until_converged(&all);
    for node in all {
        let held = number_after(&network.read(node, "tc -s qdisc show dev eth0"), "overlimits");
        assert!(held.is_some_and(|times| times > 0), "the rate limit on {node} delayed no packets: {held:?}");
    }
    cluster.finish(Times::default());
}

/// Every connection passes through a proxy that delays each chunk by 50 ms plus up to 30 ms of seeded jitter.
#[test]
fn a_delay_of_50_ms_with_jitter_costs_time_and_no_message() {
    let all = ["a", "b", "c"];
    let mut cluster = Cluster::new("50 ms delay with jitter");
    cluster.gossip = cfg!(feature = "gossip");
    let mut proxies = Vec::new();
    let mut seeds = Vec::new();
    for (seed, name) in (1..).zip(all) {
        let node = cluster.address(name);
        let proxy_address = cluster.address(&format!("relay of {name}"));
        proxies.push(delay_proxy::DelayProxy::start(&proxy_address, &node, seed));
        cluster.setup(name).advertise = Some(proxy_address.clone());
        seeds.push(proxy_address);
    }
    for name in all {
        cluster.setup(name).seeds.clone_from(&seeds);
    }
    cluster.launch(&all);
    cluster.until_converged(&all);
    cluster.join_on(&all, "one");
    let began = now();
    cluster.load(&all, "one", 40, 200);
    cluster.run_for(2000);
    let fault = cluster.kill("c");
    let converged = cluster.until_converged(&["a", "b"]);
    cluster.run_for(1000);
    cluster.stop_load(&["a", "b"]);
    let (audit, _) =
        cluster.finish(Times { detection: None, recovery: Some(millis_since(fault, converged)) });
    assert!(
        audit.slowest >= 50_000,
        "no delivery was delayed: slowest {} us, load began at {began}",
        audit.slowest
    );
    assert!(proxies.iter().all(|proxy| proxy.carried() > 0), "a proxy carried no traffic");
}
