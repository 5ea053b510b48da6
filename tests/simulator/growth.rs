//! Checks the message counts and sizes of the routing core against the formulas in `benches/README.md`.
//!
//! Real nodes run in virtual time over a lossless network with a fixed latency. Each message is encoded and
//! counted at its size on TCP. The expected values are computed from the ring, independently of the nodes.
//!
//! `cargo test --release --all-features --test simulator growth:: -- --nocapture` prints tables for up to
//! 1,000 nodes and up to a million groups. `GROWTH=50x20000` (nodes x groups) selects one size.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "test helpers")]

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use muster_router::testing::node::{
    Audience, Begun, Cast, DataMessage, Effect, JoinStart, Message, NewCast, Node, Outbound, Places, Sent,
    Settings, Ticket, Wire,
};
use muster_router::testing::{control_head, data_head, node as entry};
use muster_router::transport::Lane;
use muster_router::*;
use xxhash_rust::xxh3::xxh3_64;

/// The one-way latency of every message.
const HOP: Duration = Duration::from_micros(500);
/// The bytes that TCP framing adds to a frame's head and body: lengths, lane and sequence number.
const TCP_OVERHEAD: usize = 19;
/// The size of a message without fields: framing, envelope and message kind.
const EMPTY_LEN: usize = TCP_OVERHEAD + 4;
/// The size of a message with one single-byte counter, such as a round or a version.
const SMALL_LEN: usize = EMPTY_LEN + 1;
/// The length in bytes of a generated group name, such as `g0000001`.
const NAME_LEN: usize = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cost {
    messages: usize,
    bytes: usize,
    /// The part of `bytes` that is due to counters longer than one byte. The formulas omit it.
    counter_excess: usize,
}

impl Cost {
    /// Returns the cost of `messages` messages of `each` bytes.
    fn of(messages: usize, each: usize) -> Self {
        Self { messages, bytes: messages * each, counter_excess: 0 }
    }

    fn plus(self, bytes: usize) -> Self {
        Self { bytes: self.bytes + bytes, ..self }
    }
}

/// Returns the length of `number` as a varint.
fn varint_len(number: u64) -> usize {
    (64 - number.leading_zeros() as usize).div_ceil(7).max(1)
}

/// Returns the bytes that a message's counters take beyond one each. Counters grow with a node's history.
fn counter_excess(packet: &Packet) -> usize {
    let all = |numbers: &[u64]| numbers.iter().map(|number| varint_len(*number) - 1).sum();
    let cast = |cast: &Cast| all(&[cast.hop, cast.id.seq, cast.floor]);
    match packet {
        Packet::Data(DataMessage::Route { cast: it, .. } | DataMessage::Deliver { cast: it, .. }, _) => {
            cast(it)
        }
        Packet::Control(message) => match message {
            Message::Leaving { round } | Message::LeavingAck { round } => all(&[*round]),
            Message::Announce { version, .. } | Message::Heartbeat { version, .. } => all(&[*version]),
            Message::Data { round, index, .. } => all(&[*round, u64::from(*index)]),
            Message::DataAck { round, chunks, .. } => all(&[*round, u64::from(*chunks)]),
            Message::Claims { call, claims } => {
                all(&[*call]) + claims.iter().map(|(_, version)| all(&[*version])).sum::<usize>()
            }
            Message::ClaimsAck { calls } => all(calls),
            Message::Retract { version, .. } => all(&[*version]),
            Message::RetractAck { versions } => all(versions),
            Message::Progress(progress) => {
                all(&[progress.hop]) + progress.routed.iter().map(|routed| all(&[routed.seq])).sum::<usize>()
            }
            _ => 0,
        },
    }
}

type Counts = BTreeMap<&'static str, Cost>;

enum Packet {
    Control(Message),
    Data(DataMessage, Bytes),
}

fn kind(packet: &Packet) -> &'static str {
    match packet {
        Packet::Data(DataMessage::Route { .. }, _) => "Route",
        Packet::Data(DataMessage::Deliver { .. }, _) => "Deliver",
        Packet::Control(message) => match message {
            Message::Leaving { .. } => "Leaving",
            Message::LeavingAck { .. } => "LeavingAck",
            Message::Announce { .. } => "Announce",
            Message::Heartbeat { .. } => "Heartbeat",
            Message::Draining => "Draining",
            Message::Data { .. } => "Data",
            Message::DataAck { .. } => "DataAck",
            Message::Claims { .. } => "Claims",
            Message::ClaimsAck { .. } => "ClaimsAck",
            Message::Retract { .. } => "Retract",
            Message::RetractAck { .. } => "RetractAck",
            Message::NotHeld { .. } => "NotHeld",
            Message::RepairRequest { .. } => "RepairRequest",
            Message::Members { .. } => "Members",
            Message::Superseded { .. } => "Superseded",
            Message::Progress(_) => "Progress",
        },
    }
}

#[derive(Default)]
struct Outbox(Vec<(usize, Packet)>);

impl Wire for Outbox {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent {
        self.0.push((place_of(to), Packet::Data(message.cloned(), body.clone())));
        Sent::Accepted
    }
}

fn peer(place: usize) -> Peer {
    Peer::new(NodeId::new(format!("node-{place:05}")).unwrap(), Incarnation::MIN)
}

fn place_of(peer: &Peer) -> usize {
    place_of_node(&peer.node)
}

struct Cluster {
    nodes: Vec<Option<Node<()>>>,
    peers: Vec<Peer>,
    out: Vec<Outbox>,
    settings: Settings,
    now: Duration,
    in_flight: Vec<(usize, usize, Packet)>,
    counts: Counts,
    joined: usize,
    settled: Vec<usize>,
    delivered: usize,
    /// The payload bytes that each node has sent.
    sent: Vec<u64>,
}

impl Cluster {
    /// Creates `count` nodes that all connect at once, and an empty slot for one more.
    fn new(count: usize, vnodes: u32) -> Self {
        Self::with(count, Settings::from(&Config::default().vnodes(vnodes)))
    }

    fn with(count: usize, settings: Settings) -> Self {
        let now = Duration::from_millis(1);
        let peers: Vec<Peer> = (0..=count).map(peer).collect();
        let mut cluster = Self {
            nodes: peers[..count].iter().map(|p| Some(Node::new(p.clone(), settings.clone(), now))).collect(),
            out: peers.iter().map(|_| Outbox::default()).collect(),
            peers,
            settings,
            now,
            in_flight: Vec::new(),
            counts: Counts::new(),
            joined: 0,
            settled: Vec::new(),
            delivered: 0,
            sent: vec![0; count + 1],
        };
        cluster.nodes.push(None);
        for a in 0..count {
            for b in (0..count).filter(|b| *b != a) {
                cluster.up(a, b);
            }
            cluster.node(a).handle_discovery_settled(now);
        }
        cluster
    }

    fn node(&self, at: usize) -> &Node<()> {
        self.nodes[at].as_ref().unwrap()
    }

    fn alive(&self) -> impl Iterator<Item = usize> + use<> {
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|at| self.nodes[*at].is_some()).collect();
        alive.into_iter()
    }

    fn up(&mut self, at: usize, other: usize) {
        let (node, out) = (self.nodes[at].as_ref().unwrap(), &mut self.out[at]);
        node.handle_peer_up(self.peers[other].clone(), out, self.now);
    }

    fn start(&mut self, at: usize) {
        self.nodes[at] = Some(Node::new(self.peers[at].clone(), self.settings.clone(), self.now));
        for other in self.alive().filter(|other| *other != at) {
            self.up(at, other);
            self.up(other, at);
        }
        self.node(at).handle_discovery_settled(self.now);
    }

    fn stop(&mut self, at: usize) {
        self.nodes[at] = None;
        for other in self.alive() {
            let (node, out) = (self.nodes[other].as_ref().unwrap(), &mut self.out[other]);
            node.handle_peer_down(&self.peers[at], out, self.now);
        }
    }

    /// Runs a node until it is idle, and counts and enqueues the messages that it sends.
    fn step(&mut self, at: usize) {
        loop {
            let node = self.nodes[at].as_ref().unwrap();
            while node.work(self.now) {}
            let mut idle = true;
            for effect in entry::effects(node) {
                idle = false;
                match effect {
                    Effect::Transmit(to) => {
                        let there = place_of(&to);
                        let poll = |lane| node.poll_outbound(&to, lane, self.now);
                        while let Some(outbound) = Lane::ALL.into_iter().find_map(poll) {
                            let Outbound::Message(message) = outbound else {
                                panic!("the formulas do not include {outbound:?}");
                            };
                            self.out[at].0.push((there, Packet::Control(message)));
                        }
                    }
                    Effect::Joined { result, .. } => {
                        assert_eq!(result, Ok(()));
                        self.joined += 1;
                    }
                    Effect::Settled(settled) => self.settled.push(settled.nodes),
                    Effect::Release => node.release(&mut self.out[at]),
                    _ => {}
                }
            }
            for (to, packet) in self.out[at].0.drain(..) {
                let cost = self.counts.entry(kind(&packet)).or_default();
                cost.messages += 1;
                cost.bytes += TCP_OVERHEAD
                    + match &packet {
                        Packet::Control(message) => control_head(message).unwrap().len(),
                        Packet::Data(message, body) => {
                            self.sent[at] += body.len() as u64;
                            data_head(message).unwrap().len() + body.len()
                        }
                    };
                cost.counter_excess += counter_excess(&packet);
                self.in_flight.push((at, to, packet));
            }
            if idle {
                return;
            }
        }
    }

    /// Delivers messages hop by hop until none is in flight. Returns the number of hops after which all nodes
    /// stayed `Ready`, and panics if they are not `Ready` at the end.
    fn run(&mut self) -> Option<u32> {
        self.alive().for_each(|at| self.step(at));
        let (mut rounds, mut ready) = (0, self.is_ready().then_some(0));
        while !self.in_flight.is_empty() {
            rounds += 1;
            self.advance_hop();
            ready = if self.is_ready() { ready.or(Some(rounds)) } else { None };
        }
        assert!(ready.is_some(), "the cluster is idle but not Ready");
        ready
    }

    /// Advances time by one hop and delivers every message in flight.
    fn advance_hop(&mut self) {
        self.now += HOP;
        for (from, to, packet) in std::mem::take(&mut self.in_flight) {
            let (Some(node), from) = (&self.nodes[to], &self.peers[from]) else { continue };
            let out = &mut self.out[to];
            match packet {
                Packet::Control(message) => node.handle_message(from, message, out, self.now),
                Packet::Data(message, body) => {
                    if let Some(delivery) = node.receive_frame(from, message, body, out, self.now) {
                        let members = node.local_members(delivery.cast.group.as_bytes()).len();
                        self.delivered += members * delivery.cast.items().count();
                        node.complete(&delivery.frame, Places::ALL);
                    }
                }
            }
        }
        self.alive().for_each(|at| self.step(at));
    }

    fn is_ready(&self) -> bool {
        self.alive().all(|at| self.node(at).with_published(|p| p.status) == Status::Ready)
    }

    /// Advances time in one step, fires the timers that are due and runs the cluster until it is idle.
    fn pass(&mut self, time: Duration) {
        self.now += time;
        for at in self.alive() {
            let (node, out) = (self.nodes[at].as_ref().unwrap(), &mut self.out[at]);
            node.handle_timeout(out, self.now);
        }
        self.run();
    }

    fn take(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }

    fn ring(&self) -> Ring {
        self.node(0).with_published(|p| p.ring.clone())
    }

    /// Returns the encoded length of the current view hash.
    fn hash_len(&self) -> usize {
        varint_len(self.node(0).with_published(|p| p.hash.get()))
    }

    fn join(&mut self, at: usize, group: &Group) -> JoinStart<()> {
        let number = self.node(at).next_member_number();
        self.node(at).join(group.clone(), number, (), Ticket(number), self.now)
    }
}

/// Asserts the number and size of the messages of each kind, taking each counter as one byte. Kinds that
/// `expected` omits must not occur.
#[track_caller]
fn assert_costs(counts: &Counts, expected: &[(&str, Cost)]) {
    for (kind, cost) in expected {
        let counted = counts.get(kind).copied().unwrap_or_default();
        assert_eq!(counted.messages, cost.messages, "messages, {kind}: {counts:?}");
        assert_eq!(counted.bytes - counted.counter_excess, cost.bytes, "bytes, {kind}: {counts:?}");
    }
    let unexpected = counts.keys().find(|kind| !expected.iter().any(|(k, _)| k == *kind));
    assert_eq!(unexpected, None, "{counts:?}");
}

/// Prints a table row. `per` is the number of nodes or operations over which the cost is averaged.
fn print_row(label: &str, counts: &Counts, hops: Option<u32>, per: usize) {
    let (messages, bytes) = counts.values().fold((0, 0), |(m, b), cost| (m + cost.messages, b + cost.bytes));
    let kinds: Vec<String> = counts.iter().map(|(kind, cost)| format!("{} {kind}", cost.messages)).collect();
    let each = |total: usize| total as f64 / per as f64;
    let ready = hops.map_or(String::new(), |hops| format!("{hops} hops"));
    println!(
        "| {label} | {messages} | {:.1} | {:.1} kB | {ready} | {} |",
        each(messages),
        each(bytes) / 1e3,
        kinds.join(", ")
    );
}

fn resident_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim_end_matches("kB").trim().parse::<u64>().ok());
    kilobytes.map_or("unknown".into(), |kb| format!("{:.1} GB", kb as f64 / 1e6))
}

/// The expected number of rows, indexed by `[source][router]` and computed from the ring alone.
struct RowCounts(Vec<Vec<u32>>);

impl RowCounts {
    /// Group `n` has one member, on node `n % sources`. With `moved_from`, counts only the groups that have a
    /// different router on that ring.
    fn count(names: &[Group], sources: usize, ring: &Ring, moved_from: Option<&Ring>) -> Self {
        let places: Vec<usize> = ring.nodes().iter().map(place_of_node).collect();
        let mut held = vec![vec![0; places.iter().max().unwrap() + 1]; sources];
        for (number, name) in names.iter().enumerate() {
            let (source, router) = (number % sources, places[ring.router_index(name).unwrap()]);
            let moved = moved_from.is_none_or(|old| old.router_for(name) != ring.router_for(name));
            if moved && router != source {
                held[source][router] += 1;
            }
        }
        Self(held)
    }

    /// Splits the groups of each source and router into batches of at most `size`, and yields their lengths.
    fn batches(&self, size: usize) -> impl Iterator<Item = usize> {
        let counts = self.0.iter().flatten().map(|count| *count as usize);
        counts.flat_map(move |count| (0..count).step_by(size).map(move |from| size.min(count - from)))
    }

    /// Returns the cost of one message per batch: `head` bytes, the group count, and `group` bytes per group.
    fn cost(&self, size: usize, head: usize, group: usize) -> Cost {
        self.batches(size).fold(Cost::default(), |cost, groups| {
            let bytes = head + varint_len(groups as u64) + groups * group;
            Cost { messages: cost.messages + 1, ..cost }.plus(bytes)
        })
    }

    /// Returns the cost of the transfers. A chunk holds the round, the kind, its index, an end marker and the
    /// group names. The last chunk of each transfer also holds the view hash, of `hash` bytes.
    fn data(&self, hash: usize) -> Cost {
        self.cost(1000, SMALL_LEN + 3, 1 + NAME_LEN).plus(self.pairs() * hash)
    }

    fn data_ack(&self) -> Cost {
        Cost::of(self.batches(16 * 1000).count(), SMALL_LEN + 2)
    }

    /// Returns the number of source and router pairs with at least one row.
    fn pairs(&self) -> usize {
        self.0.iter().flatten().filter(|count| **count > 0).count()
    }

    /// Returns the hops until all nodes are `Ready`: three, plus a round trip for each further window of 16
    /// chunks in the largest transfer, because a window waits for the acknowledgement of the previous one.
    fn hops(&self) -> u32 {
        let largest = self.0.iter().flatten().map(|count| count.div_ceil(16 * 1000)).max().unwrap_or(0);
        3 + 2 * largest.saturating_sub(1)
    }

    fn groups(&self) -> usize {
        self.0.iter().flatten().map(|count| *count as usize).sum()
    }
}

fn place_of_node(node: &NodeId) -> usize {
    node.as_str()[5..].parse().unwrap()
}

/// Asserts the total number of rows, and that each group in a sample is routed to exactly its one source.
fn assert_tables(c: &Cluster, names: &[Group], sources: usize) {
    let ring = c.ring();
    let rows: usize = c.alive().map(|at| c.node(at).counts().rows).sum();
    assert_eq!(rows, RowCounts::count(names, sources, &ring, None).groups());
    for (number, name) in names.iter().enumerate().step_by(names.len().div_ceil(500)) {
        let router = c.node(place_of_node(ring.router_for(name).unwrap()));
        let hash = router.with_published(|p| p.sender_hash());
        let targets = router.targets(name.as_bytes(), hash).unwrap();
        assert_eq!(targets.as_slice(), [c.peers[number % sources].node.clone()], "{name}");
    }
}

/// Has every node hold one group and broadcast to it continuously. Returns the ratio of the payload bytes
/// that the router sends to those that another node sends.
fn router_payload_ratio(hot_from: usize) -> f64 {
    const NODES: usize = 10;
    let settings = Settings { hot_from, ..Settings::from(&Config::default().vnodes(16)) };
    let (mut c, group) = (Cluster::with(NODES, settings), Group::from("lobby"));
    c.run();
    (0..NODES).for_each(|at| drop(c.join(at, &group)));
    c.run();
    let router = place_of_node(c.ring().router_for(&group).unwrap());
    let mut begun = 0;
    for round in 0..60 {
        if round == 20 {
            // Discard the warm-up, in which the origins learn the holders.
            c.sent.fill(0);
        }
        for at in 0..NODES {
            for _ in 0..24 {
                let (node, out) = (c.nodes[at].as_ref().unwrap(), &mut c.out[at]);
                assert!(matches!(entry::broadcast(node, &new_broadcast(&group), out), Begun::Sent { .. }));
                begun += 1;
            }
        }
        c.advance_hop();
    }
    c.run();
    assert_eq!(c.delivered, begun * (NODES - 1), "each broadcast must reach every other node once");
    assert_eq!(c.settled, vec![NODES; begun]);
    let other = (router + 1) % NODES;
    c.sent[router] as f64 / c.sent[other] as f64
}

#[test]
fn a_hot_group_costs_its_router_no_more_than_any_holder() {
    let (hot, cold) = (router_payload_ratio(16), router_payload_ratio(usize::MAX));
    println!("payload sent by the router relative to another node: {hot:.2} if hot, {cold:.1} otherwise");
    assert!(hot < 1.01 && cold > 70.0, "{hot} {cold}");
}

#[test]
fn messages_and_bytes_grow_as_the_guide_says() {
    let full = if cfg!(debug_assertions) { "3x30,8x150" } else { "10x1000000,100x200000,1000x100000" };
    let sizes = std::env::var("GROWTH").unwrap_or(full.into());
    for size in sizes.split(',') {
        let (nodes, groups) = size.split_once('x').expect("nodes x groups");
        grow(nodes.parse().unwrap(), groups.parse().unwrap());
    }
}

fn grow(n: usize, groups: usize) {
    let begin = std::time::Instant::now();
    // Each node builds its own ring, and 1,000 rings of the default size would exhaust memory.
    let vnodes = if n > 100 { 16 } else { 128 };
    println!("\n{n} nodes, {groups} groups with one member each, {vnodes} tokens per node\n");
    println!(
        "| operation | messages | per node or item | bytes per node or item | all `Ready` after | kinds |"
    );
    println!("|---|---|---|---|---|---|");

    let mut c = Cluster::new(n, vnodes);
    let ready = c.run();
    let counts = c.take();
    print_row("all nodes meet at once", &counts, ready, n);
    let announced = Cost::of(n * (n - 1), SMALL_LEN + c.hash_len());
    assert_costs(
        &counts,
        &[
            ("Leaving", Cost::of(n, SMALL_LEN)),
            ("LeavingAck", Cost::of(n, SMALL_LEN)),
            ("Announce", announced),
        ],
    );
    assert_eq!(ready, Some(3));

    let names: Vec<Group> = (0..groups).map(|number| Group::from(format!("g{number:07}"))).collect();
    first_joins(&mut c, n, &names);
    one_group(&mut c, n);
    heartbeats(&mut c, n, &names);
    changes(&mut c, n, &names);
    println!("\n{n} nodes: {:.0} s, {} resident", begin.elapsed().as_secs_f64(), resident_memory());
}

fn first_joins(c: &mut Cluster, n: usize, names: &[Group]) {
    let (mut claims, mut acknowledgements, mut waited) = (Cost::default(), 0, 0);
    // Pending joins take memory, so limit their number.
    for part in names.chunks(n * (2_500_000 / n).max(1)) {
        for (number, name) in part.iter().enumerate() {
            c.join(number % n, name);
        }
        c.run();
        let held = RowCounts::count(part, n, &c.ring(), None);
        let cost = held.cost(256, SMALL_LEN, 1 + NAME_LEN + 1);
        claims = Cost { messages: claims.messages + cost.messages, ..claims }.plus(cost.bytes);
        acknowledgements += held.batches(32 * 256).count();
        waited += held.groups();
    }
    let counts = c.take();
    print_row("concurrent first joins, per group", &counts, None, names.len());
    // An acknowledgement lists the call number of each message that it covers.
    let acknowledged = Cost::of(acknowledgements, SMALL_LEN).plus(claims.messages);
    assert_costs(&counts, &[("Claims", claims), ("ClaimsAck", acknowledged)]);
    assert_eq!(c.joined, waited, "exactly the joins with a remote router must wait");
    assert_tables(c, names, n);
}

/// Measures a group with up to three holders, from its first join to its retraction.
fn one_group(c: &mut Cluster, n: usize) {
    let ring = c.ring();
    let (router, caller) = (1, 0);
    let mut names = (0..).map(|number| Group::from(format!("one{number}")));
    let name = names.find(|name| ring.router_for(name) == Some(&c.peers[router].node)).unwrap();
    let holders: Vec<usize> = (2..n).take(3).collect();
    let claim = Cost::of(1, SMALL_LEN + 1 + 1 + name.as_bytes().len() + 1);
    for (nth, holder) in holders.iter().enumerate() {
        assert!(matches!(c.join(*holder, &name), JoinStart::Waiting));
        c.run();
        let counts = c.take();
        if nth == 0 {
            print_row("a first join", &counts, None, 1);
        }
        assert_costs(&counts, &[("Claims", claim), ("ClaimsAck", Cost::of(1, SMALL_LEN + 1))]);
    }
    assert!(matches!(c.join(holders[0], &name), JoinStart::Joined));
    c.run();
    assert_costs(&c.take(), &[]);

    broadcast(c, caller, &name, holders.len());

    let members: Vec<u64> =
        c.node(holders[0]).local_members(name.as_bytes()).iter().map(|m| m.number).collect();
    for member in members {
        c.node(holders[0]).leave(name.as_bytes(), member, c.now);
        c.run();
        assert_costs(&c.take(), &[]);
    }
    c.pass(c.settings.vacancy_cooldown);
    c.pass(c.settings.flush_interval);
    let mut counts = c.take();
    counts.remove("Heartbeat");
    print_row("a last leave, after the cooldown", &counts, None, 1);
    let retracted = Cost::of(1, SMALL_LEN + 1 + 1 + name.as_bytes().len());
    assert_costs(&counts, &[("Retract", retracted), ("RetractAck", Cost::of(1, SMALL_LEN + 1))]);
    for holder in &holders[1..] {
        let member = c.node(*holder).local_members(name.as_bytes()).iter().next().unwrap().number;
        c.node(*holder).leave(name.as_bytes(), member, c.now);
    }
    c.pass(c.settings.vacancy_cooldown);
    c.pass(c.settings.flush_interval);
    c.take();
}

fn new_broadcast(group: &Group) -> NewCast {
    NewCast {
        group: group.clone(),
        body: Bytes::from(vec![7; 100]),
        except: None,
        headers: Vec::new(),
        at_most_once: false,
        audience: Audience::Group,
        ticket: Some(Ticket(u64::MAX)),
    }
}

/// Measures one broadcast from an origin that is neither router nor holder.
fn broadcast(c: &mut Cluster, caller: usize, name: &Group, holders: usize) {
    let (node, out) = (c.nodes[caller].as_ref().unwrap(), &mut c.out[caller]);
    assert!(matches!(entry::broadcast(node, &new_broadcast(name), out), Begun::Sent { .. }));
    (c.delivered, c.settled) = (0, Vec::new());
    c.run();
    let counts = c.take();
    print_row(&format!("a single broadcast of 100 B to {holders} holders"), &counts, None, 1);
    // The first holder has two members.
    assert_eq!((c.delivered, c.settled.as_slice()), (holders + 1, &[holders][..]));
    // Hop, sequence number and low watermark; the origin with its incarnation; the group; one byte for each
    // of five empty fields; the payload.
    let cast =
        EMPTY_LEN + 3 + (1 + c.peers[caller].node.as_str().len() + 1) + (1 + name.as_bytes().len()) + 5 + 100;
    assert_costs(
        &counts,
        &[
            ("Route", Cost::of(1, cast + c.hash_len() + 1)),
            ("Deliver", Cost::of(holders, cast + 1)),
            // One of them carries the router's result: sequence number, outcome, holder count and two empty
            // lists.
            ("Progress", Cost::of(holders + 1, SMALL_LEN + 1).plus(5)),
        ],
    );
}

/// Returns the total size of the unchanged digests between all pairs of nodes. Each holds a bucket count and, unless it
/// is empty, one bucket: an index, a count of 0 and the XOR of all hashes.
fn digests_len(names: &[Group], n: usize, ring: &Ring) -> usize {
    let mut sums: HashMap<(usize, usize), u64> = HashMap::new();
    for (number, name) in names.iter().enumerate() {
        let (source, router) = (number % n, place_of_node(ring.router_for(name).unwrap()));
        if router != source {
            *sums.entry((source, router)).or_default() ^= xxh3_64(name.as_bytes());
        }
    }
    n * (n - 1) + sums.values().map(|sum| 2 + varint_len(*sum)).sum::<usize>()
}

fn heartbeats(c: &mut Cluster, n: usize, names: &[Group]) {
    let messages = n * (n - 1).min(c.settings.beat_peers);
    // The version, the view hash, the draining flag and the mean digest.
    let each = (SMALL_LEN + c.hash_len() + 1) as f64
        + digests_len(names, n, &c.ring()) as f64 / (n * (n - 1)) as f64;
    let expected = messages as f64 * each;
    // If heartbeats rotate among the peers, one interval carries only a sample of the digests.
    let tolerance = if messages == n * (n - 1) { 0.5 } else { expected * 0.03 };
    // The first rotation through the peers carries the digests that have changed.
    (0..(n - 1).div_ceil(c.settings.beat_peers)).for_each(|_| c.pass(c.settings.heartbeat_interval));
    c.take();
    for _ in 0..2 {
        c.pass(c.settings.heartbeat_interval);
        let counts = c.take();
        assert_eq!(counts.keys().collect::<Vec<_>>(), [&"Heartbeat"]);
        let Cost { messages: counted, bytes, counter_excess } = counts["Heartbeat"];
        assert_eq!(counted, messages);
        assert!(
            ((bytes - counter_excess) as f64 - expected).abs() < tolerance,
            "{bytes} - {counter_excess} != {expected}"
        );
    }
    c.pass(c.settings.heartbeat_interval);
    print_row("a heartbeat", &c.take(), None, n);
}

/// Measures view changes: a node joins, drains and stops, and then another node crashes.
fn changes(c: &mut Cluster, n: usize, names: &[Group]) {
    let before = c.ring();
    c.start(n);
    let ready = c.run();
    let counts = c.take();
    let moved = RowCounts::count(names, n, &c.ring(), Some(&before));
    print_row("a node joins", &counts, ready, n);
    assert_eq!(ready, Some(moved.hops()));
    assert_costs(
        &counts,
        &[
            ("Leaving", Cost::of(n * (n - 1) + 1, SMALL_LEN)),
            ("LeavingAck", Cost::of(n * (n - 1) + 1, SMALL_LEN)),
            ("Data", moved.data(c.hash_len())),
            ("DataAck", moved.data_ack()),
            ("Announce", Cost::of((n + 1) * n - moved.pairs(), SMALL_LEN + c.hash_len())),
        ],
    );
    assert_tables(c, names, n);

    let before = c.ring();
    c.node(n).drain(c.now);
    let ready = c.run();
    let counts = c.take();
    let moved = RowCounts::count(names, n, &c.ring(), Some(&before));
    print_row("a node drains", &counts, ready, n);
    assert_eq!(ready, Some(moved.hops() + 1), "the Draining message adds one hop");
    assert_costs(
        &counts,
        &[
            ("Draining", Cost::of(n, EMPTY_LEN)),
            ("Leaving", Cost::of((n + 1) * n, SMALL_LEN)),
            ("LeavingAck", Cost::of((n + 1) * n, SMALL_LEN)),
            ("Data", moved.data(c.hash_len())),
            ("DataAck", moved.data_ack()),
            ("Announce", Cost::of((n + 1) * n - moved.pairs(), SMALL_LEN + c.hash_len())),
        ],
    );
    assert_tables(c, names, n);

    c.stop(n);
    let ready = c.run();
    let counts = c.take();
    print_row("the drained node stops", &counts, ready, n);
    assert_eq!(ready, Some(3));
    let small = Cost::of(n * (n - 1), SMALL_LEN);
    let announced = Cost::of(n * (n - 1), SMALL_LEN + c.hash_len());
    assert_costs(&counts, &[("Leaving", small), ("LeavingAck", small), ("Announce", announced)]);

    // This node is also a source, so its groups disappear with it.
    let (before, last) = (c.ring(), n - 1);
    c.stop(last);
    let ready = c.run();
    let counts = c.take();
    let kept: Vec<Group> = names
        .iter()
        .enumerate()
        .filter(|(number, _)| number % n != last)
        .map(|(_, name)| name.clone())
        .collect();
    let moved = RowCounts::count(&kept, last, &c.ring(), Some(&before));
    print_row("a node crashes", &counts, ready, last);
    assert_eq!(ready, Some(moved.hops()));
    assert_costs(
        &counts,
        &[
            ("Leaving", Cost::of(last * (last - 1), SMALL_LEN)),
            ("LeavingAck", Cost::of(last * (last - 1), SMALL_LEN)),
            ("Data", moved.data(c.hash_len())),
            ("DataAck", moved.data_ack()),
            ("Announce", Cost::of(last * (last - 1) - moved.pairs(), SMALL_LEN + c.hash_len())),
        ],
    );
    assert_tables(c, &kept, last);
}
