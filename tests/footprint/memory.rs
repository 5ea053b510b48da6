//! Upper bounds on the allocations and retained memory of the routing core and of the whole handle. Each
//! bound on retained bytes is at most a seventh above the measured value, so that a regression fails.
//!
//! `cargo test --release --test footprint memory -- --nocapture` prints the figures.

#![cfg(feature = "testing")]

// Debug builds allocate for their invariant checks, and use too few groups.
#[cfg(not(debug_assertions))]
#[path = "../../benches/memory/pair.rs"]
mod pair;

use std::collections::VecDeque;
use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use bytes::Bytes;
use muster_router::testing::node::{
    Audience, Begun, Cast, DataMessage, Effect, JoinStart, NewCast, Node, Outbound, Places, Sent, Settings,
    Ticket, Wire, effects,
};
use muster_router::transport::Lane;
use muster_router::*;

type Time = Duration;

/// The number of groups behind the per-group figures. Smaller in debug builds, which validate the tables
/// after every input.
const GROUPS: usize = if cfg!(debug_assertions) { 1_000 } else { 100_000 };

#[derive(Default)]
struct SentFrames(VecDeque<(Peer, DataMessage, Bytes)>);

impl Wire for SentFrames {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        self.0.push_back((to.clone(), message.cloned(), body.clone()));
        Sent::Accepted
    }
}

/// Sans-IO nodes connected by queues, with allocations counted per node.
struct Nodes {
    nodes: Vec<Node<u64>>,
    out: Vec<SentFrames>,
    now: Time,
    /// The allocations made in each node's own steps.
    counted: Vec<AllocationInfo>,
    settled: usize,
}

impl Nodes {
    fn new(names: &[&str]) -> Self {
        let peers: Vec<Peer> =
            names.iter().map(|n| Peer::new(NodeId::new(*n).unwrap(), Incarnation::MIN)).collect();
        let settings = Settings::from(&Config::default());
        let nodes = peers.iter().map(|p| Node::new(p.clone(), settings.clone(), Time::ZERO)).collect();
        let mut cluster = Self {
            nodes,
            out: peers.iter().map(|_| SentFrames::default()).collect(),
            now: Time::from_millis(1),
            counted: vec![AllocationInfo::default(); peers.len()],
            settled: 0,
        };
        for (at, peer) in peers.iter().enumerate() {
            for other in (0..peers.len()).filter(|other| *other != at) {
                cluster.nodes[other].handle_peer_up(peer.clone(), &mut cluster.out[other], cluster.now);
            }
        }
        for at in 0..peers.len() {
            cluster.nodes[at].handle_discovery_settled(cluster.now);
        }
        cluster.run();
        for node in &cluster.nodes {
            assert_eq!(node.with_published(|p| p.status), Status::Ready);
        }
        cluster
    }

    fn at(&self, peer: &Peer) -> usize {
        self.nodes.iter().position(|node| node.me() == peer).unwrap()
    }

    fn step<R>(&mut self, at: usize, act: impl FnOnce(&Node<u64>, &mut SentFrames, Time) -> R) -> R {
        let (mut result, now) = (None, self.now);
        let (node, out) = (&self.nodes[at], &mut self.out[at]);
        let info = measure(|| result = Some(act(node, out, now)));
        self.counted[at] += info;
        result.unwrap()
    }

    /// Delivers messages until every node is idle.
    fn run(&mut self) {
        loop {
            let mut idle = true;
            for at in 0..self.nodes.len() {
                while self.nodes[at].work(self.now) {}
                let mut pending = self.step(at, |node, _, _| effects(node));
                for effect in pending.by_ref() {
                    idle = false;
                    match effect {
                        Effect::Transmit(to) => self.transmit(at, &to),
                        Effect::Settled(_) => self.settled += 1,
                        Effect::Release => self.step(at, |node, out, _| node.release(out)),
                        _ => {}
                    }
                }
                self.step(at, |_, _, _| drop(pending));
                while let Some((to, message, body)) = self.out[at].0.pop_front() {
                    idle = false;
                    self.deliver_frame(at, &to, message, body);
                }
            }
            if idle {
                return;
            }
        }
    }

    fn transmit(&mut self, at: usize, to: &Peer) {
        let poll =
            |node: &Node<u64>, now| Lane::ALL.into_iter().find_map(|lane| node.poll_outbound(to, lane, now));
        while let Some(outgoing) = self.step(at, |node, _, now| poll(node, now)) {
            let (there, from) = (self.at(to), self.nodes[at].me().clone());
            let message = outgoing.clone();
            // Each node frees its own allocations, so that the per-node figures stay separate.
            self.step(at, |_, _, _| drop(outgoing));
            self.step(there, |node, out, now| match message.clone() {
                Outbound::Message(mine) => node.handle_message(&from, mine, out, now),
                Outbound::Selective(mine) => node.handle_selective(&from, mine, out),
            });
        }
    }

    fn deliver_frame(&mut self, from: usize, to: &Peer, message: DataMessage, body: Bytes) {
        let (at, from) = (self.at(to), self.nodes[from].me().clone());
        let delivery = self.step(at, |node, out, now| node.receive_frame(&from, message, body, out, now));
        if let Some(delivery) = delivery {
            self.step(at, |node, _, _| {
                assert!(!node.local_members(delivery.cast.group.as_bytes()).is_empty());
                node.complete(&delivery.frame, Places::ALL);
            });
        }
    }

    fn reset(&mut self) {
        self.counted.fill(AllocationInfo::default());
    }

    /// Returns `count` groups whose router is the named node.
    fn groups(&self, router: &str, count: usize) -> Vec<Group> {
        let ring = self.nodes[0].with_published(|p| p.ring.clone());
        let named = (0u64..).map(|i| Group::from(format!("room:{i:010}")));
        named.filter(|g| ring.router_for(g.as_bytes()).unwrap().as_str() == router).take(count).collect()
    }

    fn join(&mut self, at: usize, group: &Group) {
        let ticket = Ticket(self.nodes[at].next_member_number());
        let group = group.clone();
        let start = self.step(at, |node, _, now| node.join(group, ticket.0, 0, ticket, now));
        assert!(matches!(start, JoinStart::Waiting | JoinStart::Joined));
    }
}

fn per_item(total: i64, count: usize) -> f64 {
    total as f64 / count as f64
}

/// Retained bytes per group on the source and per row on the router, with `count` groups.
fn retained_bytes(count: usize) -> (f64, f64) {
    let mut cluster = Nodes::new(&["a", "b"]);
    let groups = cluster.groups("b", count);
    cluster.reset();
    for group in &groups {
        cluster.join(0, group);
        cluster.run();
    }
    assert_eq!(cluster.nodes[1].rows().len(), count);
    (per_item(cluster.counted[0].bytes_current, count), per_item(cluster.counted[1].bytes_current, count))
}

/// Each group has one member on `a` and a row on its router `b`. The figures include its name, which is
/// short enough to be inline. Tables grow by doubling, so several sizes are measured.
#[test]
fn a_row_and_a_held_group_are_small() {
    for count in (4..=8).map(|quarters| GROUPS * quarters / 4) {
        let (group, row) = retained_bytes(count);
        println!("bytes kept, {count} groups: {group:.1} per held group with one member, {row:.1} per row");
        // With the few groups of a debug build, the fixed overhead dominates.
        if !cfg!(debug_assertions) {
            assert!(group <= 110.0, "a held group takes {group:.1} B");
            assert!(row <= 80.0, "a row takes {row:.1} B");
        }
    }
}

#[test]
fn a_further_member_is_small() {
    let mut cluster = Nodes::new(&["a", "b"]);
    let group = cluster.groups("b", 1).remove(0);
    cluster.join(0, &group);
    cluster.run();
    for count in (4..=8).map(|quarters| GROUPS * quarters / 4) {
        cluster.reset();
        let first = cluster.nodes[0].next_member_number() + count as u64 * 100;
        for number in first..first + count as u64 {
            let group = group.clone();
            cluster.step(0, |node, _, now| node.join(group, number, 0, Ticket(number), now));
        }
        let member = per_item(cluster.counted[0].bytes_current, count);
        println!("bytes kept, {count} members: {member:.1} a further member of one group");
        assert!(member <= 38.0, "a member takes {member:.1} B");
    }
}

#[test]
fn reading_allocates_nothing_or_once() {
    let mut cluster = Nodes::new(&["a", "b", "c", "d"]);
    let group = cluster.groups("a", 1).remove(0);
    for at in 1..4 {
        cluster.join(at, &group);
        cluster.run();
    }
    let node = &cluster.nodes[0];
    let hash = node.with_published(|p| p.sender_hash());
    let allocations = |act: &mut dyn FnMut()| measure(act).count_total;
    let router = allocations(&mut || drop(node.router(group.as_bytes())));
    let targets = allocations(&mut || assert_eq!(node.targets(group.as_bytes(), hash).unwrap().len(), 3));
    let members = allocations(&mut || {
        let members = cluster.nodes[1].local_members(group.as_bytes());
        assert_eq!(members.iter().count(), 1);
    });
    println!("allocations: router {router}, targets with 3 holders {targets}, local_members {members}");
    assert_eq!(router, 0);
    assert!(targets <= 1, "targets allocated {targets} times");
    assert_eq!(members, 0);
}

/// Steady state with caller a, router b, and one member each on a, b and c.
#[test]
fn a_broadcast_allocates_a_bounded_number_of_times() {
    const COUNT: usize = if cfg!(debug_assertions) { 2_000 } else { 10_000 };
    let mut cluster = Nodes::new(&["a", "b", "c"]);
    let group = cluster.groups("b", 1).remove(0);
    for at in 0..3 {
        cluster.join(at, &group);
        cluster.run();
    }
    let body = Bytes::from(vec![7; 100]);
    let broadcast = |cluster: &mut Nodes, count: usize| {
        for _ in 0..count {
            let new = NewCast {
                group: group.clone(),
                body: body.clone(),
                except: None,
                headers: Vec::new(),
                at_most_once: false,
                audience: Audience::Group,
                ticket: Some(Ticket(1)),
            };
            let begun = cluster.step(0, |node, out, _| testing::node::broadcast(node, &new, out));
            assert!(matches!(begun, Begun::Sent { .. }));
            cluster.run();
        }
    };
    broadcast(&mut cluster, 3_000);
    cluster.reset();
    cluster.settled = 0;
    broadcast(&mut cluster, COUNT);
    assert_eq!(cluster.settled, COUNT);
    let at: Vec<f64> = cluster.counted.iter().map(|c| per_item(c.count_total as i64, COUNT)).collect();
    // One node may free another's allocation, so only the sum is meaningful.
    let kept = per_item(cluster.counted.iter().map(|c| c.bytes_current).sum(), COUNT);
    println!("allocations a broadcast: caller {:.2}, router {:.2}, source {:.2}", at[0], at[1], at[2]);
    println!("bytes kept a broadcast: {kept:.2} on all nodes");
    assert!(kept.abs() < 2.0, "a finished broadcast retains memory");
    if !cfg!(debug_assertions) {
        // Tight enough to detect one extra frame.
        assert!(at[0] <= 2.5 && at[1] <= 3.5 && at[2] <= 0.5, "{at:?}");
    }
}

/// The cache's fast path: a read that the node answers locally allocates only its result.
#[cfg(feature = "cache")]
#[test]
fn a_read_of_the_cache_allocates_its_answer() {
    use futures_util::FutureExt;
    use muster_router::cache::{CacheConfig, CallOptions, ReadMode, Term};

    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let network = transport::memory::Network::new();
    let muster = runtime.block_on(Muster::builder("s").transport(network.node("a")).start()).unwrap();
    let cache = runtime.block_on(muster.cache(CacheConfig::new("c").partitions(4))).unwrap();
    runtime.block_on(cache.put(record![1, 1])).unwrap();
    runtime.block_on(cache.until_ready(Duration::from_secs(10))).unwrap();

    for mode in [ReadMode::Primary, ReadMode::Local] {
        let cache = cache.with(CallOptions::new().read_mode(mode));
        for (key, found) in [(1, 1), (2, 0)] {
            let allocated = measure(|| {
                let records = cache.get_key(Term::from(key)).now_or_never().unwrap().unwrap();
                assert_eq!(records.len(), found);
            });
            assert!(allocated.count_total <= found as u64, "{mode}, {found} found: {allocated:?}");
        }
    }
}

#[test]
fn a_further_group_of_an_inbox_is_small() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let network = transport::memory::Network::new();
    let muster = runtime.block_on(Muster::builder("s").transport(network.node("a")).start()).unwrap();
    for count in [8, 15, 29, 50] {
        let rooms: Vec<String> =
            (0..count).map(|n| format!("room:{count}:a-name-that-is-not-inline:{n}")).collect();
        let inboxes: Vec<Inbox> = (0..GROUPS / 10).map(|_| muster.inbox()).collect();
        let first = muster.inbox();
        runtime.block_on(first.join_all(&rooms)).unwrap();
        let kept =
            measure(|| inboxes.iter().for_each(|inbox| runtime.block_on(inbox.join_all(&rooms)).unwrap()));
        let group = per_item(kept.bytes_current, inboxes.len() * count);
        println!("bytes kept, inboxes in {count} groups: {group:.1} a group");
        assert!(group <= 200.0, "a group takes {group:.1} B");
    }
}

/// Includes the driver and the memory transport.
#[cfg(not(debug_assertions))]
#[test]
fn the_whole_handle_keeps_little() {
    for count in (4..=8).map(|eighths| GROUPS * eighths / 8) {
        let kept = pair::RetainedBytes::of(count);
        println!("bytes of the whole handle, {count} of each: {kept:.1?}");
        assert!(kept.row <= 80.0 && kept.group <= 266.0 && kept.member <= 197.0, "{kept:.1?}");
    }
}

#[cfg(not(debug_assertions))]
#[test]
fn a_broadcast_of_the_whole_handle_allocates_a_bounded_number_of_times() {
    let pair = pair::Pair::new();
    let (group, _members) = pair.held_by_both(1);
    let (alone, under_load) = (pair.broadcast_alone(&group), pair.broadcast_under_load(&group));
    println!("allocations a broadcast, two whole nodes: {alone:.2} alone, {under_load:.2} with 256 callers");
    assert!(alone <= 24.5 && under_load <= 4.5);
}

// Catches: a replication log that retains entries after every owner has them.
#[cfg(all(feature = "cache", not(debug_assertions)))]
#[test]
fn a_put_allocates_a_few_times_and_keeps_nothing_of_what_it_replaces() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let network = transport::memory::Network::new();
    let muster = runtime.block_on(Muster::builder("s").transport(network.node("a")).start()).unwrap();
    let config = cache::CacheConfig::new("c").write_mode(cache::WriteMode::Async);
    let cache = runtime.block_on(muster.cache(config)).unwrap();
    let puts = async |count: u32| {
        for _ in 0..count {
            cache.put(record!["key", &[7_u8; 100][..]]).await.unwrap();
        }
    };
    runtime.block_on(puts(500));
    let counted = measure(|| runtime.block_on(puts(1000)));
    let (each, kept) = (counted.count_total as f64 / 1000.0, counted.bytes_current);
    println!(
        "allocations a put on its owner, its record included: {each:.2}; bytes kept of 1000 puts: {kept}"
    );
    assert!(each <= 8.5 && kept <= 1000);
}

// Catches: tables and queues that keep their peak capacity after the groups are gone
#[test]
fn tables_shrink_when_their_groups_leave() {
    let count = if cfg!(debug_assertions) { 6_000 } else { 200_000 };
    let mut cluster = Nodes::new(&["a", "b"]);
    let mut peak = 0;
    let mut kept = 0;
    for _ in 0..3 {
        let name = |number| Group::from(format!("room:{number:010}"));
        let joined = measure(|| {
            for number in 0..count {
                cluster.nodes[0].join(name(number), 1, 0, Ticket(number), cluster.now);
            }
            cluster.run();
        });
        assert_eq!(cluster.nodes[0].counts().groups, count as usize);
        peak = peak.max(kept + joined.bytes_current);
        let left = measure(|| {
            for number in 0..count {
                cluster.nodes[0].leave(name(number).as_bytes(), 1, cluster.now);
            }
            // Long enough for the cooldown, the retractions and the tombstones.
            for _ in 0..24 {
                cluster.now += Time::from_secs(5);
                for (node, out) in cluster.nodes.iter().zip(&mut cluster.out) {
                    node.handle_timeout(out, cluster.now);
                }
                cluster.run();
            }
        });
        assert!(cluster.nodes.iter().all(|node| node.counts() == Default::default()));
        kept += joined.bytes_current + left.bytes_current;
    }
    println!("bytes kept after {count} groups came and went: {kept} of {peak}");
    assert!(kept < peak / 10, "{kept} of {peak} B stay allocated");
}
