//! The test network's adapter for [`CacheNode`], and shared helpers.
//!
//! The adapter calls the same entry points as the driver, and passes messages through the real codec.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::cache::config::Table;
use crate::cache::error::Applied;
use crate::cache::operation::{Operation, Outcome, ReadOp, WriteOp};
use crate::cache::term::{Record, Term};
use crate::cache::tests::network::{Adapter, Filter, Network};
use crate::record;
use crate::types::{Incarnation, NodeId};

mod briefings;
mod calls;
mod clocks;
mod commands;
mod corpus;
mod golden;
mod membership;
mod repeats;
mod replication;
#[cfg(feature = "consensus")]
mod strong_mode;

pub(super) const SECOND: Duration = Duration::from_secs(1);

pub(super) fn peer(name: &str) -> Peer {
    Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
}

pub(super) fn config() -> CacheConfig {
    CacheConfig::new("c").partitions(8)
}

type Answer = Result<Reply, CacheError>;
pub(super) type Net = Network<Nodes>;

#[derive(Default)]
pub(super) struct Nodes {
    seed: u64,
    /// Running nodes that do not have the cache open.
    bare: BTreeSet<Peer>,
    view: Vec<Peer>,
    /// The offset of each node's clock from the network's. Set it before opening the cache on that node.
    ahead: BTreeMap<Peer, Duration>,
    pub(super) last_ticket: u64,
    done: BTreeMap<u64, Answer>,
    pub(super) events: Vec<(Peer, CacheEvent)>,
    /// Every message sent, with its sender and receiver.
    pub(super) sent: Vec<(Peer, Peer, Message)>,
}

impl Adapter for Nodes {
    type Node = CacheNode;
    type Message = Message;

    fn deliver(net: &mut Net, from: &Peer, to: &Peer, message: Message) {
        if net.nodes.contains_key(to) {
            net.with(to.node.as_str(), |node, now| {
                node.receive(from, message, now);
                if node.shared.membership.is_stale() {
                    node.handle_timeout(now);
                }
            });
        } else if net.bare.contains(to) && message != CacheMessage::NotOpen.into() {
            net.send(to, from, Lane::Control, CacheMessage::NotOpen.into());
        }
    }

    fn link_changed(net: &mut Net, me: &Peer, other: &Peer, up: bool) {
        net.with(me.node.as_str(), |node, now| match up {
            true => node.handle_peer_up(other, None, now),
            false => node.handle_peer_down(other, now),
        });
    }

    fn poll_timeout(&self, node: &CacheNode) -> Option<Duration> {
        Some(node.poll_timeout()?.saturating_sub(self.ahead.get(node.me()).copied().unwrap_or_default()))
    }

    fn handle_timeout(net: &mut Net, me: &Peer) {
        net.with(me.node.as_str(), CacheNode::handle_timeout);
    }
}

impl Net {
    pub(super) fn new(seed: u64) -> Self {
        Self::empty(seed, SECOND, Nodes { seed, ..Nodes::default() })
    }

    /// Creates a connected cluster of these nodes with the cache open, and lets it settle.
    pub(super) fn of(seed: u64, names: &[&str], config: &CacheConfig) -> Self {
        let mut net = Self::new(seed);
        names.iter().for_each(|name| net.open(name, config));
        net.see(names);
        net.run_for(SECOND * 5);
        net
    }

    pub(super) fn open(&mut self, name: &str, config: &CacheConfig) {
        let me = peer(name);
        config.validate().unwrap();
        let node =
            CacheNode::new(me.clone(), Arc::new(config.clone()), Shard::ALL, self.seed, self.clock(&me));
        self.nodes.insert(me.clone(), node);
        self.linked(&me).iter().for_each(|other| Nodes::link_changed(self, &me, other, true));
        let view = self.view.clone();
        if view.contains(&me) {
            self.with(name, |node, now| node.handle_view(&view, true, now));
        }
    }

    fn clock(&self, me: &Peer) -> Duration {
        self.now + self.ahead.get(me).copied().unwrap_or_default()
    }

    /// Adds a running node that does not open the cache.
    pub(super) fn bare(&mut self, name: &str) {
        self.bare.insert(peer(name));
    }

    pub(super) fn close(&mut self, name: &str) {
        let me = peer(name);
        self.with(name, |node, now| node.close(now));
        self.nodes.remove(&me);
        self.bare.insert(me);
    }

    /// Fully connects these nodes and commits a view of them.
    pub(super) fn see(&mut self, names: &[&str]) {
        let view: Vec<Peer> = names.iter().map(|name| peer(name)).collect();
        self.connect(&view);
        self.set_view(view);
    }

    fn set_view(&mut self, view: Vec<Peer>) {
        for me in self.peers().iter().filter(|me| view.contains(me)) {
            self.with(me.node.as_str(), |node, now| node.handle_view(&view, true, now));
        }
        self.view = view;
    }

    pub(super) fn link(&mut self, a: &str, b: &str) {
        self.set_link(&peer(a), &peer(b), true);
    }

    pub(super) fn cut(&mut self, a: &str, b: &str) {
        self.set_link(&peer(a), &peer(b), false);
    }

    /// Crashes a node. The others commit a view without it.
    pub(super) fn kill(&mut self, name: &str) {
        let dead = peer(name);
        self.crash(&dead);
        self.set_view(self.view.iter().filter(|other| **other != dead).cloned().collect());
    }

    pub(super) fn node(&self, name: &str) -> &CacheNode {
        &self.nodes[&peer(name)]
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.nodes.keys().map(|peer| peer.node.to_string()).collect()
    }

    /// Passes an input to a node, and executes its outputs.
    pub(super) fn with<R>(&mut self, name: &str, input: impl FnOnce(&mut CacheNode, Duration) -> R) -> R {
        let me = peer(name);
        let now = self.clock(&me);
        let result = input(self.nodes.get_mut(&me).unwrap(), now);
        while let Some(output) = self.nodes.get_mut(&me).unwrap().poll_output() {
            match output {
                Output::Send { to, lane, message } => {
                    let (message, _) = Message::decode(&encode(&message)).unwrap();
                    self.sent.push((me.clone(), to.clone(), message.clone()));
                    self.send(&me, &to, lane, message);
                }
                Output::Effect(CacheEffect::Done { ticket, result }) => {
                    assert_eq!(self.done.insert(ticket, result), None, "operation {ticket} finished twice");
                }
                Output::Effect(CacheEffect::Event(event)) => self.events.push((me.clone(), event)),
                Output::Effect(CacheEffect::Changed) => {}
            }
        }
        result
    }

    /// Starts an operation and returns its ticket for [`Net::answer`].
    pub(super) fn begin(
        &mut self,
        name: &str,
        partition: PartitionId,
        command: impl Into<Command>,
        change: impl FnOnce(&mut Options),
    ) -> u64 {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let mut options = Options::of(self.node(name).config(), self.clock(&peer(name)));
        change(&mut options);
        self.with(name, |node, now| node.execute_command(ticket, partition, command.into(), options, now));
        ticket
    }

    /// Returns an operation's result, if it has finished.
    pub(super) fn answer(&self, ticket: u64) -> Option<Answer> {
        self.done.get(&ticket).cloned()
    }

    /// Runs an operation to completion.
    pub(super) fn operate(
        &mut self,
        name: &str,
        partition: PartitionId,
        operation: Operation,
        change: impl FnOnce(&mut Options),
    ) -> Answer {
        let ticket = self.begin(name, partition, operation, change);
        self.run();
        for _ in 0..700 {
            if let Some(answer) = self.answer(ticket) {
                return answer;
            }
            self.run_for(SECOND / 10);
        }
        panic!("operation {ticket} of {name} never finished");
    }

    pub(super) fn put(&mut self, name: &str, key: &str, value: i64) -> Answer {
        let (partition, put) = put_of(self.node(name).config(), key, value);
        self.operate(name, partition, put, |_| {})
    }

    pub(super) fn get(&mut self, name: &str, key: &str) -> Option<i64> {
        let partition = self.node(name).config().partition_of(&key.into());
        let answer = self.operate(name, partition, get_of(key), |_| {});
        value(answer.unwrap_or_else(|error| panic!("get of {key} on {name}: {error}")))
    }

    /// Returns the serving primary of a partition. Panics if there are several.
    pub(super) fn primary(&self, partition: PartitionId) -> Option<String> {
        let serving: Vec<_> = self
            .nodes
            .iter()
            .filter(|(_, node)| node.status(partition).serving)
            .map(|(peer, _)| peer)
            .collect();
        assert!(serving.len() < 2, "{serving:?} all serve {partition}");
        serving.first().map(|peer| peer.node.to_string())
    }

    fn count_sent(&self, name: &str) -> usize {
        self.sent.iter().filter(|(_, _, message)| kind(message) == name).count()
    }
}

pub(super) fn encode(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes).unwrap();
    bytes
}

/// Returns the name of the message's variant. Every forwarded command counts as a `Forward`.
fn kind(message: &Message) -> String {
    match message {
        Message::Base(message) => variant(message),
        Message::Command(_) => "Forward".into(),
        other => variant(other),
    }
}

fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").split([' ', '(', '{']).next().unwrap().into()
}

/// Returns a filter for the messages of one kind from one sender.
pub(super) fn sent_by(name: &str, of_kind: &'static str) -> Filter<Message> {
    let sender = peer(name);
    Some(Box::new(move |from, _, message| *from == sender && kind(message) == of_kind))
}

pub(super) fn put_of(config: &CacheConfig, key: &str, value: i64) -> (PartitionId, Operation) {
    let record = record![key, value];
    (config.partition_of(&key.into()), Operation::Write(WriteOp::Put(vec![record])))
}

pub(super) fn get_of(key: &str) -> Operation {
    Operation::Read(ReadOp::Get(key.into()))
}

pub(super) fn delete_of(key: &str) -> Operation {
    Operation::Write(WriteOp::DeleteKeys(vec![key.into()]))
}

pub(super) fn value(reply: Reply) -> Option<i64> {
    let Outcome::Records(records) = reply.outcome else { panic!("{reply:?}") };
    assert!(records.len() < 2, "{records:?}");
    records.first().and_then(|record| record.get(1)).and_then(Term::as_int)
}

pub(super) fn records(answer: Answer) -> Vec<Record> {
    match answer.unwrap().outcome {
        Outcome::Records(records) => records,
        other => panic!("{other:?}"),
    }
}

/// Returns a key that belongs to `partition`.
pub(super) fn key_of(config: &CacheConfig, partition: PartitionId) -> String {
    (0..).map(|n| format!("k{n}")).find(|key| config.partition_of(&key.as_str().into()) == partition).unwrap()
}

/// Returns a key whose primary is the named node.
pub(super) fn key_at(net: &Net, name: &str) -> String {
    let config = net.node(name).config().clone();
    let partition = PartitionId::all(config.partitions)
        .find(|partition| net.primary(*partition).as_deref() == Some(name))
        .unwrap_or_else(|| panic!("{name} serves nothing"));
    key_of(&config, partition)
}

/// Runs a test with several seeds, and thus several delivery orders.
pub(super) fn each_seed(test: impl Fn(u64)) {
    (1..=4).for_each(test);
}
