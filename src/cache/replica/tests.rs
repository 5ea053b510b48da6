//! Tests of replication, takeover, reconfiguration and merging on a simulated network of one partition's
//! replicas. Each lane delivers in order, a seed picks the interleaving, and nodes crash, split and restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::*;
use crate::cache::operation::Reply;
use crate::cache::operation::WriteOp;
use crate::cache::store::Loser;
use crate::cache::term::{Record, Term};
use crate::record;
use crate::types::{Incarnation, NodeId};

mod accept_loss;
mod counter_limits;
mod delayed_acks;
mod expected_nodes;
mod fencing;
mod late_messages;
mod repeated_offers;
mod tombstones;

struct Node {
    replica: Replica,
    members: Members,
    wanted: Vec<Peer>,
    served: Option<Epoch>,
}

/// A view that is queued for delivery to a node.
#[derive(Clone)]
struct PendingView {
    live: BTreeSet<Peer>,
    wanted: Vec<Peer>,
    complete: bool,
}

struct Net {
    config: CacheConfig,
    rules: Rules,
    rng: SplitMix64,
    now: Duration,
    nodes: BTreeMap<Peer, Node>,
    links: BTreeSet<(Peer, Peer)>,
    queues: BTreeMap<(Peer, Peer, Lane), VecDeque<ReplicaMessage>>,
    views: BTreeMap<Peer, VecDeque<PendingView>>,
    draining: BTreeSet<Peer>,
    /// The writes issued, by ticket: the key, and true for a put or false for a delete.
    issued: BTreeMap<u64, (i64, bool)>,
    answers: BTreeMap<u64, Result<Reply, CacheError>>,
    budget: Budget,
    losers: Vec<Loser>,
    discarded: usize,
    stalled: usize,
    /// The node that served each epoch.
    primaries: BTreeMap<Epoch, Peer>,
    tickets: u64,
}

fn peer(name: &str, incarnation: u64) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::new(incarnation).unwrap())
}

impl Net {
    fn new(seed: u64, names: &[&str], config: CacheConfig) -> Self {
        let mut net = Self {
            config,
            rules: Rules::all(),
            rng: SplitMix64::seed_from_u64(seed),
            now: Duration::ZERO,
            nodes: BTreeMap::new(),
            links: BTreeSet::new(),
            queues: BTreeMap::new(),
            views: BTreeMap::new(),
            draining: BTreeSet::new(),
            issued: BTreeMap::new(),
            answers: BTreeMap::new(),
            budget: Budget::default(),
            losers: Vec::new(),
            discarded: 0,
            stalled: 0,
            primaries: BTreeMap::new(),
            tickets: 0,
        };
        names.iter().for_each(|name| net.start(peer(name, 1)));
        net.heal();
        net
    }

    fn start(&mut self, me: Peer) {
        let members = Members { live: BTreeSet::from([me.clone()]), ..Members::default() };
        let (config, now, rules, budget) = (&self.config, self.now, self.rules, &self.budget);
        let ctx = Context { me: &me, config, now, members: &members, rules, budget };
        let replica = Replica::new(PartitionId::new(7), ctx);
        let node = Node { replica, members, wanted: Vec::new(), served: None };
        self.nodes.insert(me, node);
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    fn random_below(&mut self, bound: usize) -> usize {
        (self.rng.next_u64() % bound.max(1) as u64) as usize
    }

    fn peers(&self) -> Vec<Peer> {
        self.nodes.keys().cloned().collect()
    }

    fn with<T>(&mut self, me: &Peer, act: impl FnOnce(&mut Replica, Context<'_>) -> T) -> Option<T> {
        let node = self.nodes.get_mut(me)?;
        let (config, now, rules, budget) = (&self.config, self.now, self.rules, &self.budget);
        let ctx = Context { me, config, now, members: &node.members, rules, budget };
        let result = act(&mut node.replica, ctx);
        self.collect(me);
        Some(result)
    }

    fn collect(&mut self, me: &Peer) {
        let Some(node) = self.nodes.get_mut(me) else { return };
        if self.rules == Rules::all() {
            node.replica.check_invariants().unwrap_or_else(|what| panic!("{me}: {what}"));
        }
        let mut effects = Vec::new();
        while let Some(effect) = node.replica.poll_effect() {
            effects.push(effect);
        }
        let serving = node.replica.serving().cloned();
        if let Some(epoch) = serving.clone().filter(|_| serving != node.served) {
            let before = self.primaries.insert(epoch.clone(), me.clone());
            assert!(before.is_none_or(|before| before == *me), "two primaries in {epoch}");
            assert_eq!(epoch.primary, *me);
        }
        node.served = serving;
        for effect in effects {
            match effect {
                ReplicaEffect::Send { to, lane, message } => {
                    let bytes = postcard::to_stdvec(&message).unwrap();
                    let message = postcard::from_bytes(&bytes).unwrap();
                    if self.links.contains(&(me.clone(), to.clone())) {
                        self.queues.entry((me.clone(), to, lane)).or_default().push_back(message);
                    }
                }
                ReplicaEffect::Written { ticket, result } => {
                    assert!(self.answers.insert(ticket, result).is_none(), "write answered twice");
                }
                ReplicaEffect::Event(CacheEvent::Conflict { loser, .. }) => self.losers.push(loser),
                ReplicaEffect::Event(CacheEvent::Discarded { .. }) => self.discarded += 1,
                ReplicaEffect::Event(CacheEvent::Stalled { .. }) => self.stalled += 1,
                ReplicaEffect::Event(_) | ReplicaEffect::Changed => {}
            }
        }
    }

    fn wanted(&self, live: &BTreeSet<Peer>) -> Vec<Peer> {
        let mut ring: Vec<Peer> =
            live.iter().filter(|peer| !self.draining.contains(*peer)).cloned().collect();
        ring.sort_by_key(|peer| crate::key_hash(peer.node.as_bytes()));
        ring.truncate(self.config.replicas);
        ring
    }

    /// Connects `peers` to each other, disconnects them from all other nodes, and queues their new views.
    fn group(&mut self, peers: &[Peer]) {
        let live: BTreeSet<Peer> = peers.iter().cloned().collect();
        let wanted = self.wanted(&live);
        for a in peers {
            for b in self.peers() {
                let up = live.contains(&b);
                self.link(a, &b, up);
            }
        }
        for me in peers {
            let view = |complete| PendingView { live: live.clone(), wanted: wanted.clone(), complete };
            self.views.insert(me.clone(), VecDeque::from([view(false), view(true)]));
        }
    }

    fn heal(&mut self) {
        self.group(&self.peers());
    }

    fn link(&mut self, a: &Peer, b: &Peer, up: bool) {
        if a == b || self.links.contains(&(a.clone(), b.clone())) == up {
            return;
        }
        self.queues.retain(|(from, to, _), _| !((from == a && to == b) || (from == b && to == a)));
        for link in [(a.clone(), b.clone()), (b.clone(), a.clone())] {
            if up {
                self.links.insert(link)
            } else {
                self.links.remove(&link)
            };
        }
        for (a, b) in [(a, b), (b, a)] {
            if let Some(node) = self.nodes.get_mut(a) {
                if up {
                    node.members.up.insert(b.clone())
                } else {
                    node.members.up.remove(b)
                };
                self.with(a, |replica, ctx| {
                    if up { replica.handle_peer_up(b, ctx) } else { replica.handle_peer_down(b, ctx) }
                });
            }
        }
    }

    fn crash(&mut self, me: &Peer) {
        self.nodes.remove(me);
        self.views.remove(me);
        self.draining.remove(me);
        for other in self.peers() {
            self.link(&other, me, false);
        }
        self.queues.retain(|(from, to, _), _| from != me && to != me);
        self.links.retain(|(from, to)| from != me && to != me);
    }

    fn restart(&mut self, me: &Peer) -> Peer {
        let next = Peer::new(me.node.clone(), me.incarnation.next());
        self.start(next.clone());
        next
    }

    /// Delivers one message or view, or else fires the next timer. Returns false if there is nothing to do.
    fn step(&mut self) -> bool {
        let views: Vec<Peer> =
            self.views.iter().filter(|(_, view)| !view.is_empty()).map(|(p, _)| p.clone()).collect();
        let queues: Vec<_> =
            self.queues.iter().filter(|(_, queue)| !queue.is_empty()).map(|(k, _)| k.clone()).collect();
        let choices = views.len() + queues.len();
        if choices == 0 {
            return self.fire_next_timer();
        }
        if self.random_below(200) == 0 {
            let delay_ms = 1 + self.random_below(20) as u64;
            self.now += Duration::from_millis(delay_ms);
        }
        let choice = self.random_below(choices);
        if let Some(me) = views.get(choice).cloned() {
            self.view(&me);
        } else if let Some(key) = queues.get(choice - views.len()).cloned() {
            let message = self.queues.get_mut(&key).unwrap().pop_front().unwrap();
            self.with(&key.1, |replica, ctx| replica.handle_message(&key.0, message, ctx));
        }
        true
    }

    fn view(&mut self, me: &Peer) {
        let first = self.views.get(me).and_then(VecDeque::front).unwrap();
        // A view is settled only after all its members have received it.
        let unsettled = |peer: &Peer| self.views.get(peer).is_some_and(|view| view.len() == 2);
        if first.complete && first.live.iter().any(unsettled) {
            return;
        }
        let view = self.views.get_mut(me).unwrap().pop_front().unwrap();
        let node = self.nodes.get_mut(me).unwrap();
        node.members.live = view.live;
        node.members.complete = view.complete;
        node.wanted = view.wanted.clone();
        self.with(me, |replica, ctx| replica.handle_members(&view.wanted, ctx));
    }

    /// Advances the clock to the earliest timer and fires it. Returns false if none is armed.
    fn fire_next_timer(&mut self) -> bool {
        let timers =
            self.nodes.iter().filter_map(|(me, node)| Some((node.replica.poll_timeout()?, me.clone())));
        let Some((at, me)) = timers.min() else { return false };
        self.now = self.now.max(at);
        self.with(&me, |replica, ctx| replica.handle_timeout(ctx));
        true
    }

    /// Runs up to `steps` steps, stopping after three seconds so that no tombstone expires.
    fn run(&mut self, steps: usize) {
        let until = self.now + Duration::from_secs(3);
        for _ in 0..steps {
            if self.now > until || !self.step() {
                break;
            }
        }
    }

    /// Runs until the wanted owners hold identical replicas, no other node has one, and nothing is in flight.
    fn settle(&mut self) {
        for _ in 0..200_000 {
            let idle =
                self.queues.values().all(VecDeque::is_empty) && self.views.values().all(VecDeque::is_empty);
            if idle && self.is_settled() {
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
                r.state,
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
        node.replica.is_settled()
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
        let reply = self.with(at, |replica, ctx| replica.write(ticket, &op, mode, deadline, ctx)).unwrap()?;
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
        self.nodes[&primary].replica.store().get(&Term::from(key)).next().map(|(record, _)| record.clone())
    }

    /// Asserts that every acknowledged write took effect or was reported as a conflict. Assumes that each key
    /// is put once and deleted at most once.
    fn check(&self) {
        let asked_delete: BTreeSet<i64> =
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
            self.run(steps);
        }
    }
}

fn config(replicas: usize) -> CacheConfig {
    CacheConfig::new("test").replicas(replicas).chunk_bytes(1024)
}

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[test]
fn a_partition_is_created_once_and_served_by_its_first_ring_owner() {
    for seed in 0..20 {
        let mut net = Net::new(seed, &NAMES[..3], config(3));
        net.settle();
        assert_eq!(net.primaries.len(), 1);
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
            net.run(steps);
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
fn confirmed_writes_survive_the_tolerated_number_of_crashes() {
    for seed in 0..60 {
        for (replicas, nodes) in [(2, 3), (3, 3), (3, 5), (4, 5), (5, 5)] {
            let net = crashes(seed * 31 + replicas as u64, replicas, nodes, Rules::all());
            assert_eq!(net.losers, [], "seed {seed}: conflicts reported without a split");
        }
    }
}

#[test]
fn a_merge_after_a_split_keeps_the_writes_of_both_sides() {
    for seed in 0..80 {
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
                net.run(steps);
                net.write_some(&mut keys, 10, WriteMode::Sync);
                net.heal();
                let steps = net.random_below(300);
                net.run(steps);
            }
            net.settle();
            net.check();
        }
    }
}

#[test]
fn joins_and_drains_move_the_partition_without_a_loss() {
    for seed in 0..60 {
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
