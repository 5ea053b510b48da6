//! Tests of replication, takeover, reconfiguration and merging on a simulated network of one partition's
//! replicas. Each lane delivers in order, a seed picks the interleaving, and nodes crash, split and restart.

use std::collections::BTreeMap;

use super::*;
use crate::cache::config::WriteMode;
use crate::cache::error::CacheError;
use crate::cache::operation::Reply;
use crate::cache::operation::WriteOp;
use crate::cache::store::Loser;
use crate::cache::term::{Record, Term};
use crate::cache::tests::network::{Adapter, MAX_STEPS, Network};
use crate::record;
use crate::tests::size::scaled;
use crate::types::{Incarnation, NodeId};

mod accept_loss;
mod counter_limits;
mod delayed_acks;
mod deposal;
mod expected_nodes;
mod fencing;
mod late_messages;
mod repeated_offers;
mod tombstones;

struct Node {
    replica: Replica,
    members: Participants,
    wanted: Vec<Peer>,
}

enum Input {
    Message(Box<ReplicaMessage>),
    /// A new view, which a node receives from itself.
    View {
        live: VecSet<Peer>,
        wanted: Vec<Peer>,
        complete: bool,
    },
}

type Net = Network<Replicas>;

struct Replicas {
    config: CacheConfig,
    rules: Rules,
    draining: VecSet<Peer>,
    /// The writes issued, by ticket: the key, and true for a put or false for a delete.
    issued: BTreeMap<u64, (i64, bool)>,
    answers: BTreeMap<u64, Result<Reply, CacheError>>,
    budget: Budget,
    losers: Vec<Loser>,
    discarded: usize,
    /// The node that served each epoch.
    primaries: BTreeMap<Epoch, Peer>,
    tickets: u64,
}

fn peer(name: &str, incarnation: u64) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(incarnation).unwrap())
}

impl Adapter for Replicas {
    type Node = Node;
    type Message = Input;

    fn deliver(net: &mut Net, from: &Peer, to: &Peer, input: Input) {
        match input {
            Input::Message(message) => {
                net.with(to, |replica, ctx| replica.handle_message(from, *message, ctx))
            }
            Input::View { live, wanted, complete } => {
                let members = &mut net.nodes.get_mut(to).unwrap().members;
                (members.live, members.complete) = (live.clone(), complete);
                net.set_wanted(to, &wanted);
                // A view is settled only after all its members have received it.
                let waits = |me| net.queues.get(&view_route(me)).is_some_and(|views| !views.is_empty());
                if !complete && !live.iter().any(waits) {
                    net.queue_view(&live, &wanted, true);
                }
            }
        }
    }

    fn link_changed(net: &mut Net, me: &Peer, peer: &Peer, up: bool) {
        net.nodes.get_mut(me).unwrap().members.up = net.linked(me).into_iter().collect();
        let input = if up { Replica::handle_peer_up } else { Replica::handle_peer_down };
        net.with(me, |replica, ctx| input(replica, peer, ctx));
    }

    fn poll_timeout(&self, node: &Node) -> Option<Duration> {
        node.replica.poll_timeout()
    }

    fn handle_timeout(net: &mut Net, me: &Peer) {
        net.with(me, Replica::handle_timeout);
    }
}

fn view_route(me: &Peer) -> (Peer, Peer, Lane) {
    (me.clone(), me.clone(), Lane::Control)
}

impl Net {
    fn new(seed: u64, names: &[&str], config: CacheConfig) -> Self {
        let (draining, issued, answers, budget, losers, discarded, primaries, tickets) = Default::default();
        let rules = Rules::all();
        let adapter = Replicas {
            config,
            rules,
            draining,
            issued,
            answers,
            budget,
            losers,
            discarded,
            primaries,
            tickets,
        };
        let mut net = Self::empty(seed, Duration::ZERO, adapter);
        names.iter().for_each(|name| net.start(peer(name, 1)));
        net.heal();
        net
    }

    fn start(&mut self, me: Peer) {
        let members = Participants { live: VecSet::from([me.clone()]), ..Participants::default() };
        let (config, now, rules, budget) = (&self.config, self.now, self.rules, &self.budget);
        let ctx =
            Context { me: &me, config, kind: CacheKind::Records, now, members: &members, rules, budget };
        let replica = Replica::new(PartitionId::new(7), ctx);
        let node = Node { replica, members, wanted: Vec::new() };
        self.nodes.insert(me, node);
    }

    /// Passes an input to a replica, checks the invariants, and executes its effects.
    fn with<T>(&mut self, me: &Peer, input: impl FnOnce(&mut Replica, Context<'_>) -> T) -> T {
        let node = self.nodes.get_mut(me).unwrap();
        let Replicas { config, rules, budget, primaries, .. } = &mut self.adapter;
        let ctx = Context {
            me,
            config,
            kind: CacheKind::Records,
            now: self.now,
            members: &node.members,
            rules: *rules,
            budget,
        };
        let result = input(&mut node.replica, ctx);
        if *rules == Rules::all() {
            node.replica.check_invariants().unwrap_or_else(|what| panic!("{me}: {what}"));
        }
        if let Some(epoch) = node.replica.serving() {
            assert_eq!(primaries.entry(epoch.clone()).or_insert(me.clone()), me, "two primaries in {epoch}");
            assert_eq!(epoch.primary, *me);
        }
        while let Some(effect) = self.nodes.get_mut(me).unwrap().replica.poll_effect() {
            match effect {
                ReplicaEffect::Send { to, lane, message } => {
                    let message = postcard::from_bytes(&postcard::to_stdvec(&message).unwrap()).unwrap();
                    self.send(me, &to, lane, Input::Message(message));
                }
                ReplicaEffect::Written { ticket, result } => {
                    assert!(self.answers.insert(ticket, result).is_none(), "write answered twice");
                }
                ReplicaEffect::Event(CacheEvent::Conflict { loser, .. }) => self.losers.push(loser),
                ReplicaEffect::Event(CacheEvent::Discarded { .. }) => self.discarded += 1,
                ReplicaEffect::SendPurged { .. }
                | ReplicaEffect::SendCallResults { .. }
                | ReplicaEffect::Event(_)
                | ReplicaEffect::Changed => {}
                #[cfg(feature = "consensus")]
                ReplicaEffect::Strong(_) => {
                    unreachable!("an effect of a `Strong` replica")
                }
            }
        }
        result
    }

    fn set_wanted(&mut self, me: &Peer, wanted: &[Peer]) {
        self.nodes.get_mut(me).unwrap().wanted = wanted.to_vec();
        self.with(me, |replica, ctx| replica.handle_members(wanted, ctx));
    }

    fn wanted(&self, live: &VecSet<Peer>) -> Vec<Peer> {
        let mut ring: Vec<Peer> =
            live.iter().filter(|peer| !self.draining.contains(*peer)).cloned().collect();
        ring.sort_by_key(|peer| crate::key_hash(peer.node.as_bytes()));
        ring.truncate(self.config.replicas);
        ring
    }

    /// Connects `peers` to each other, disconnects them from all other nodes, and queues their new views.
    fn group(&mut self, peers: &[Peer]) {
        let live: VecSet<Peer> = peers.iter().cloned().collect();
        self.connect(peers);
        self.queue_view(&live, &self.wanted(&live), false);
    }

    /// Queues a view for each of its members, in place of any view that they have not received yet.
    fn queue_view(&mut self, live: &VecSet<Peer>, wanted: &[Peer], complete: bool) {
        for me in live {
            self.queues.remove(&view_route(me));
            let view = Input::View { live: live.clone(), wanted: wanted.to_vec(), complete };
            self.send(me, me, Lane::Control, view);
        }
    }

    fn heal(&mut self) {
        self.group(&self.peers());
    }

    fn restart(&mut self, me: &Peer) -> Peer {
        let next = Peer::new(me.node.clone(), me.incarnation.next());
        self.start(next.clone());
        next
    }

    /// Delivers one message or view, or else fires the next timers. Returns false if there is nothing to do.
    fn step(&mut self) -> bool {
        if self.in_flight() > 0 && self.random_below(200) == 0 {
            let delay = Duration::from_millis(1) + self.random_ms(20);
            self.now += delay;
        }
        self.deliver_one() || self.advance(Duration::MAX)
    }

    /// Runs up to `steps` steps, stopping after three seconds so that no tombstone expires.
    fn run_steps(&mut self, steps: usize) {
        let until = self.now + Duration::from_secs(3);
        for _ in 0..steps {
            if self.now > until || !self.step() {
                break;
            }
        }
    }

    /// Runs until the wanted owners hold identical replicas, no other node has one, and nothing is in flight.
    fn settle(&mut self) {
        for _ in 0..MAX_STEPS {
            if self.in_flight() == 0 && self.is_settled() {
                return;
            }
            assert!(self.step(), "no progress before settling:\n{}", self.dump());
        }
        panic!("not settled within the step limit:\n{}", self.dump());
    }

    fn dump(&self) -> String {
        let mut text = format!("{:?}\n", self.now);
        for (me, node) in &self.nodes {
            let r = &node.replica;
            text.push_str(&format!(
                "{me}: {:?} serving {:?} end {:?} whole {} promised {:?} known {:?} wanted {:?} \
                 live {:?} complete {} role {:?} inquiry {:?}\n\n",
                r.state(),
                r.serving(),
                r.end(),
                r.whole,
                r.promised,
                r.known,
                node.wanted,
                node.members.live,
                node.members.complete,
                r.role,
                r.inquiry
            ));
        }
        text
    }

    fn primary(&self) -> Option<Peer> {
        let mut serving: Vec<(&Epoch, &Peer)> =
            self.nodes.iter().filter_map(|(me, node)| Some((node.replica.serving()?, me))).collect();
        serving.sort();
        serving.last().map(|(_, me)| (*me).clone())
    }

    fn is_settled(&self) -> bool {
        let Some(primary) = self.primary() else { return false };
        let node = &self.nodes[&primary];
        let digest = node.replica.store().digest();
        node.replica.has_owners_in_place()
            && node.wanted.first() == Some(&primary)
            && self.nodes.iter().all(|(me, other)| {
                let owner = node.wanted.contains(me);
                let active = other.replica.is_active() && other.replica.store().digest() == digest;
                let absent = other.replica.state() == OwnerState::Absent && other.replica.store().is_empty();
                (me == &primary || other.replica.serving().is_none()) && if owner { active } else { absent }
            })
    }

    fn write(&mut self, key: i64, put: bool, mode: WriteMode) -> Option<u64> {
        let serving: Vec<Peer> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.replica.serving().is_some())
            .map(|(me, _)| me.clone())
            .collect();
        let at = serving.get(self.random_below(serving.len()))?.clone();
        self.write_at(&at, key, put, mode).ok()
    }

    fn write_at(&mut self, at: &Peer, key: i64, put: bool, mode: WriteMode) -> Result<u64, CacheError> {
        self.tickets += 1;
        let ticket = self.tickets;
        let op = if put {
            WriteOp::Put(vec![record![key, ticket as i64]])
        } else {
            WriteOp::DeleteKeys(vec![key.into()])
        };
        let deadline = self.now + Duration::from_secs(5);
        let reply = self.with(at, |replica, ctx| {
            replica.write(&(&op).into(), Writer { ticket, mode, deadline, call: None }, ctx)
        })?;
        if let Some(reply) = reply {
            assert!(self.answers.insert(ticket, Ok(reply)).is_none(), "write answered twice");
        }
        self.issued.insert(ticket, (key, put));
        Ok(ticket)
    }

    fn is_acknowledged(&self, ticket: u64) -> bool {
        matches!(self.answers.get(&ticket), Some(Ok(_)))
    }

    fn held(&self, key: i64) -> Option<Record> {
        let primary = self.primary().unwrap();
        self.nodes[&primary].replica.store().records_of(&Term::from(key)).into_iter().next()
    }

    /// Asserts that every acknowledged write took effect or was reported as a conflict. Assumes that each key
    /// is put once and deleted at most once.
    fn check(&self) {
        let asked_delete: VecSet<i64> =
            self.issued.values().filter(|(_, put)| !put).map(|(key, _)| *key).collect();
        for (ticket, (key, put)) in &self.issued {
            let lost = self.losers.iter().any(|loser| loser.key == Some(Term::from(*key)));
            if !self.is_acknowledged(*ticket) || lost {
                continue;
            }
            let held = self.held(*key).is_some();
            if *put && !asked_delete.contains(key) {
                assert!(held, "key {key} is missing after an acknowledged put\n{}", self.dump());
            }
            if !put {
                assert!(!held, "key {key} reappeared after an acknowledged delete\n{}", self.dump());
            }
        }
    }

    fn write_some(&mut self, keys: &mut i64, count: usize, mode: WriteMode) {
        for _ in 0..count {
            if *keys > 1 && self.random_below(4) == 0 {
                let key = 1 + self.random_below(*keys as usize) as i64;
                if !self.issued.values().any(|(of, put)| *of == key && !put) {
                    self.write(key, false, mode);
                }
            } else if self.write(*keys + 1, true, mode).is_some() {
                *keys += 1;
            }
            let steps = self.random_below(30);
            self.run_steps(steps);
        }
    }
}

fn config(replicas: usize) -> CacheConfig {
    CacheConfig::new("test").replicas(replicas).chunk_bytes(1024).require_majority(false)
}

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[test]
fn a_partition_is_created_once_and_served_by_its_first_ring_owner() {
    for seed in 0..20 {
        let mut net = Net::new(seed, &NAMES[..3], config(3));
        net.settle();
        assert_eq!(net.primaries.len(), 2, "one epoch creates the partition, and one establishes it");
        let ticket = net.write(1, true, WriteMode::Sync).unwrap();
        net.settle();
        assert!(net.is_acknowledged(ticket));
        net.check();
    }
}

#[test]
fn a_write_is_confirmed_by_a_majority_and_not_before() {
    let mut net = Net::new(1, &NAMES[..3], config(3));
    net.settle();
    let primary = net.primary().unwrap();
    let ticket = net.write_at(&primary, 1, true, WriteMode::Sync).unwrap();
    assert_eq!(net.answers.get(&ticket), None, "only the primary has the write");
    let at_once = net.write_at(&primary, 2, true, WriteMode::Async).unwrap();
    assert!(net.is_acknowledged(at_once));
    net.settle();
    assert!(net.is_acknowledged(ticket));
}

fn crashes(seed: u64, replicas: usize, nodes: usize, rules: Rules) -> Net {
    let mut net = Net::new(seed, &NAMES[..nodes], config(replicas));
    net.rules = rules;
    net.settle();
    let mut keys = 0;
    for _ in 0..6 {
        net.write_some(&mut keys, 12, WriteMode::Sync);
        net.settle();
        net.check();
        let many = 1 + net.random_below((replicas / 2).max(1));
        let mut down = Vec::new();
        for _ in 0..many {
            net.write_some(&mut keys, 3, WriteMode::Sync);
            let peers = net.peers();
            let victim = peers[net.random_below(peers.len())].clone();
            net.crash(&victim);
            down.push(victim);
            net.heal();
            let steps = net.random_below(40);
            net.run_steps(steps);
        }
        net.write_some(&mut keys, 6, WriteMode::Sync);
        if net.random_below(2) == 0 {
            net.settle();
            net.check();
        }
        down.iter().for_each(|victim| drop(net.restart(victim)));
        net.heal();
    }
    net.settle();
    net.check();
    net
}

#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn confirmed_writes_survive_the_tolerated_number_of_crashes() {
    for seed in 0..scaled(60) {
        for (replicas, nodes) in [(2, 3), (3, 3), (3, 5), (4, 5), (5, 5)] {
            let net = crashes(seed * 31 + replicas as u64, replicas, nodes, Rules::all());
            assert_eq!(net.losers, [], "seed {seed}: conflicts reported without a split");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
fn a_merge_after_a_split_keeps_the_writes_of_both_sides() {
    for seed in 0..scaled(80) {
        for (replicas, nodes) in [(2, 2), (2, 4), (3, 5), (4, 4)] {
            let mut net = Net::new(seed, &NAMES[..nodes], config(replicas));
            net.settle();
            let mut keys = 0;
            for _ in 0..3 {
                net.write_some(&mut keys, 10, WriteMode::Sync);
                let (mut left, mut right) = (Vec::new(), Vec::new());
                for peer in net.peers() {
                    if net.random_below(2) == 0 { left.push(peer) } else { right.push(peer) }
                }
                net.group(&left);
                net.group(&right);
                let steps = net.random_below(600);
                net.run_steps(steps);
                net.write_some(&mut keys, 10, WriteMode::Sync);
                net.heal();
                let steps = net.random_below(300);
                net.run_steps(steps);
            }
            net.settle();
            net.check();
        }
    }
}

#[test]
fn joins_and_drains_move_the_partition_without_a_loss() {
    for seed in 0..scaled(60) {
        let mut net = Net::new(seed, &NAMES[..2], config(2));
        net.settle();
        let mut keys = 0;
        for name in &NAMES[2..] {
            net.write_some(&mut keys, 10, WriteMode::Sync);
            net.start(peer(name, 1));
            net.heal();
            net.write_some(&mut keys, 10, WriteMode::Sync);
        }
        net.settle();
        net.check();
        while net.nodes.len() - net.draining.len() > 2 {
            let stay: Vec<Peer> =
                net.peers().into_iter().filter(|peer| !net.draining.contains(peer)).collect();
            let goes = stay[net.random_below(stay.len())].clone();
            net.draining.insert(goes.clone());
            net.heal();
            net.write_some(&mut keys, 10, WriteMode::Sync);
            net.settle();
            net.check();
            assert_eq!(net.nodes[&goes].replica.state(), OwnerState::Absent);
            net.crash(&goes);
            net.draining.remove(&goes);
            net.heal();
        }
        net.settle();
        net.check();
        assert_eq!(net.losers, []);
    }
}

// Catches: committing a waiting write with a majority of the remaining owners, below `min_copies`
#[test]
fn cache_06_departing_owners_do_not_lower_the_write_quorum() {
    let mut net = Net::new(1, &NAMES[..2], config(2).min_copies(2));
    net.settle();
    let primary = net.primary().unwrap();
    let other = net.peers().into_iter().find(|peer| *peer != primary).unwrap();
    let ticket = net.write_at(&primary, 1, true, WriteMode::Sync).unwrap();
    net.crash(&other);
    net.heal();
    while !net.answers.contains_key(&ticket) {
        assert!(net.step(), "the write was never answered:\n{}", net.dump());
    }
    assert_eq!(
        net.nodes[&primary].replica.config().unwrap().owners,
        [primary],
        "the primary is the only owner"
    );
    let answer = &net.answers[&ticket];
    assert!(matches!(answer, Err(CacheError::NotEnoughAcks { got: 1, need: 2 })), "{answer:?}");
}
