//! New commands and the new data format among nodes of both releases.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::super::tests::{SECOND, config, peer};
use super::super::{CacheEffect, Output, Shard};
use super::*;
use crate::cache::config::{CacheConfig, ReadMode, WriteMode};
use crate::cache::operation::{
    CompareAndSet, Increment, Key, Operation, Options, Outcome, Page, ReadCommand, ReadOp, WriteCommand,
    WriteOp, scope,
};
use crate::cache::pattern::RecordPattern;
use crate::cache::term::Record;
use crate::wire::capabilities::Capabilities;
use crate::{pattern, record};

/// Fully connected nodes, whose messages pass through the codec. Those named "old" have no capabilities.
struct Net {
    config: CacheConfig,
    nodes: BTreeMap<&'static str, CacheNode>,
    wire: VecDeque<(&'static str, Peer, Vec<u8>)>,
    /// Every message to the node "old", which the tests check instead of delivering if `old_is_deaf`.
    to_old: Vec<Message>,
    old_is_deaf: bool,
    lose_answers: bool,
    done: Vec<Result<Outcome, CacheError>>,
    now: Duration,
}

impl Net {
    fn of(names: &[&'static str], config: CacheConfig) -> Self {
        let (nodes, wire, to_old, done) = Default::default();
        let config = config.partitions(1);
        let mut net =
            Self { config, nodes, wire, to_old, old_is_deaf: false, lose_answers: false, done, now: SECOND };
        names.iter().for_each(|name| net.join(name));
        net.learn_capabilities();
        net
    }

    fn join(&mut self, name: &'static str) {
        let node = CacheNode::new(peer(name), Arc::new(self.config.clone()), Shard::ALL, 1, self.now);
        self.nodes.insert(name, node);
        self.connect();
    }

    fn connect(&mut self) {
        let view: Vec<Peer> = self.nodes.keys().map(|name| peer(name)).collect();
        for node in self.nodes.values_mut() {
            view.iter().for_each(|other| node.handle_peer_up(other, self.now));
            node.handle_view(&view, true, self.now);
        }
        self.run();
    }

    fn learn_capabilities(&mut self) {
        for name in self.nodes.keys().copied().collect::<Vec<_>>() {
            let has = if name == "old" { Capabilities::default() } else { Capabilities::current() };
            self.nodes.values_mut().for_each(|node| node.handle_capabilities(&peer(name), has, self.now));
        }
        self.run();
    }

    /// Runs for a second.
    fn run(&mut self) {
        for _ in 0..20 {
            while self.deliver_one() {}
            self.now += SECOND / 20;
            self.nodes.values_mut().for_each(|node| node.handle_timeout(self.now));
        }
    }

    fn deliver_one(&mut self) -> bool {
        for (name, node) in &mut self.nodes {
            while let Some(output) = node.poll_output() {
                match output {
                    Output::Send { to, message, .. } => {
                        let mut bytes = Vec::new();
                        message.encode(&mut bytes).unwrap();
                        self.wire.push_back((name, to, bytes));
                    }
                    Output::Effect(CacheEffect::Done { result, .. }) => {
                        self.done.push(result.map(|r| r.outcome))
                    }
                    Output::Effect(_) => {}
                }
            }
        }
        let Some((from, to, bytes)) = self.wire.pop_front() else { return false };
        let (message, _) = Message::decode(&bytes).unwrap();
        if to == peer("old") {
            assert!(message.clone().into_base().is_some(), "sent to an old node: {message:?}");
            self.to_old.push(message.clone());
        }
        let lost = self.lose_answers && matches!(message, Message::Base(CacheMessage::Answer { .. }));
        if !(lost || (self.old_is_deaf && to == peer("old"))) {
            self.nodes.get_mut(to.node.as_str()).unwrap().receive(&peer(from), message, self.now);
        }
        true
    }

    fn call(&mut self, at: &str, command: impl Into<Command>) -> Option<Result<Outcome, CacheError>> {
        let (ticket, options) = (self.now.as_secs(), Options::of(&self.config, self.now));
        let node = self.nodes.get_mut(at).unwrap();
        node.execute_command(ticket, PartitionId::new(0), command.into(), options, self.now);
        self.run();
        self.done.pop()
    }

    fn backup(&self) -> &'static str {
        self.nodes.iter().find(|(_, node)| !node.status(PartitionId::new(0)).serving).unwrap().0
    }
}

fn increment() -> WriteCommand {
    let increment = Increment { initial: record!["n", 0], field: 1, delta: 1, range: (0, 9), ttl: None };
    WriteCommand::Increment(Box::new(increment))
}

fn put(record: Record) -> Operation {
    Operation::Write(WriteOp::Put(vec![record]))
}

// Catches: executing an increment again when it is resent after its response was lost.
#[test]
fn a_resent_increment_returns_its_first_result() {
    let mut net = Net::of(&["a", "b"], config());
    net.lose_answers = true;
    assert_eq!(net.call(net.backup(), increment()), None);
    net.lose_answers = false;
    for (name, other) in [("a", "b"), ("b", "a")] {
        let node = net.nodes.get_mut(name).unwrap();
        node.handle_peer_down(&peer(other), net.now);
        node.handle_peer_up(&peer(other), net.now);
    }
    net.run();
    assert_eq!(net.done.pop(), Some(Ok(Outcome::Written(1))));
    assert_eq!(net.call("a", increment()), Some(Ok(Outcome::Written(2))));
}

// Catches: sending a command to a peer before its capabilities are known, or failing it then.
#[test]
fn a_new_command_waits_for_capabilities() {
    let mut net = Net::of(&[], config());
    ["a", "b"].iter().for_each(|name| net.join(name));
    assert_eq!(net.call(net.backup(), increment()), None);
    net.learn_capabilities();
    assert_eq!(net.done.pop(), Some(Ok(Outcome::Written(1))));
}

#[test]
fn a_new_command_names_the_old_nodes() {
    let mut net = Net::of(&["a", "old"], config());
    let error = net.call("a", increment()).unwrap().unwrap_err();
    assert_eq!(error.to_string(), "an atomic operation needs a newer release on old; nothing was changed");
    assert!(net.nodes["a"].may_switch_format("x").is_err() && net.nodes["a"].is_mid_upgrade());
}

// Catches: a lookup by key and partition value that fails, or sends a new message, during an upgrade.
#[test]
fn an_old_node_serves_a_scoped_lookup_by_key() {
    let mut net = Net::of(&["a", "old"], config().partition_field(1).read_mode(ReadMode::Quorum));
    net.call("a", put(record!["k", 1]));
    let get = ReadCommand::Get(Box::new(Key { key: "k".into(), scope: Some(1.into()) }));
    assert_eq!(net.call("a", get), Some(Ok(Outcome::Records(vec![record!["k", 1]]))));
}

// Catches: switching before discovery has ended, which would lock out an old cluster.
#[test]
fn a_starting_node_does_not_switch_the_format() {
    for (settled, expected, may) in [(false, None, false), (true, Some(3), false), (true, None, true)] {
        let config = Arc::new(config().expected_nodes(expected));
        let mut node = CacheNode::new(peer("a"), config, Shard::ALL, 1, SECOND);
        node.handle_view(&[peer("a")], settled, SECOND);
        assert_eq!(node.may_switch_format("x"), Ok(may));
    }
}

// Catches: an old node that joins and misreads data, and a new one that is taken for old or never switches.
#[test]
fn the_new_format_spreads_to_new_nodes_and_excludes_old_ones() {
    let mut net = Net::of(&["a", "b"], config());
    net.nodes.get_mut("a").unwrap().switch_format(net.now);
    net.run();
    net.join("c");
    net.old_is_deaf = true;
    net.join("old");
    assert!(net.nodes["b"].readiness().unknown.contains(&peer("old")), "its release is not known yet");
    net.learn_capabilities();
    for name in ["a", "b", "c"] {
        let readiness = net.nodes[name].readiness();
        assert!(readiness.is_ready() && readiness.nodes == 3, "{readiness:?}");
        assert_eq!(readiness.differs, [peer("old")]);
    }
    assert!(!net.to_old.is_empty());
    for message in &net.to_old {
        let Message::Base(CacheMessage::Hello { terms, .. }) = message else { panic!("{message:?}") };
        let error = net.config.agrees_with(terms, &peer("a")).unwrap_err().to_string();
        assert!(error.contains("needs a release after 0.1.0"), "{error}");
    }
}

// Catches: a node that switched while it was alone, and then locks out the old nodes through the upgraded ones.
#[test]
fn a_node_that_switched_alone_does_not_exclude_old_nodes() {
    let mut net = Net::of(&["b", "old"], config());
    // It runs this release's code, and would switch.
    net.old_is_deaf = true;
    let mut alone = Net::of(&["a"], config());
    alone.nodes.get_mut("a").unwrap().switch_format(alone.now);
    alone.run();
    net.nodes.append(&mut alone.nodes);
    net.connect();
    net.learn_capabilities();
    assert!(net.nodes["b"].is_mid_upgrade());
    let (a, b) = (&net.nodes["a"], net.nodes["b"].readiness());
    assert_eq!((b.nodes, b.differs), (2, vec![peer("a")]));
    assert!(!a.took_part(), "it may reopen the cache");
    let error = net.call("a", put(record!["k", 1])).unwrap().unwrap_err().to_string();
    assert!(error.contains("data format"), "{error}");

    net.nodes.get_mut("b").unwrap().switch_format(net.now);
    (0..5).for_each(|_| net.run());
    assert_eq!(net.call("a", put(record!["k", 1])), Some(Ok(Outcome::Written(1))));
    assert!(["a", "b"].iter().all(|name| net.nodes[name].readiness().nodes == 2));
}

// Catches: a record from before the upgrade that becomes unreadable, or that survives its replacement.
#[test]
fn a_record_moves_from_its_user_form_to_its_stored_form() {
    let mut net = Net::of(&["a"], config().partition_field(1));
    let config = net.config.clone();
    let all = || Operation::Read(ReadOp::MatchObject(RecordPattern::new(pattern![_, _, _]).unwrap()));
    let records = |records: &[Record]| Some(Ok(Outcome::Records(records.to_vec())));
    net.call("a", put(record!["k", 1, "old"]));
    net.call("a", put(scope::store_form(record!["k", 2, "new"], &config)));
    assert_eq!(net.call("a", all()), records(&[record!["k", 1, "old"], record!["k", 2, "new"]]));
    net.call("a", put(scope::store_form(record!["k", 1, "new"], &config)));
    assert_eq!(net.call("a", all()), records(&[record!["k", 1, "new"], record!["k", 2, "new"]]));
    net.call("a", put(record!["k", 2, "old"]));
    let keys = [2, 3].map(|scope| Key { key: "k".into(), scope: Some(scope.into()) });
    assert_eq!(net.call("a", WriteCommand::Delete(keys.into())), Some(Ok(Outcome::Removed(1))));
    assert_eq!(net.call("a", all()), records(&[record!["k", 1, "new"]]));
}

/// A change here breaks rolling upgrades.
#[test]
fn golden_bytes_of_the_commands() {
    let key = || Key { key: 1.into(), scope: Some(2.into()) };
    let any = || RecordPattern::new(pattern![_]).unwrap();
    let swap = CompareAndSet { key: key(), expected: None, new: Some(record![3]), ttl: Some(SECOND) };
    let page = Page { pattern: any(), whole_records: true, after: None };
    let samples: [(Command, &str); 8] = [
        (ReadCommand::Get(Box::new(key())).into(), "000102030201020304"),
        (ReadCommand::Count(Some(any())).into(), "00020103130110"),
        (ReadCommand::Page(Box::new(page)).into(), "0003031301100100"),
        (ReadCommand::Acquire { key: Box::new(key()), holder: 5 }.into(), "00040203020102030405"),
        (ReadCommand::Release { key: Box::new(key()), holder: 5 }.into(), "00050203020102030405"),
        (WriteCommand::Delete(vec![key()]).into(), "01010102030201020304"),
        (WriteCommand::CompareAndSet(Box::new(swap)).into(), "01020203020102030400010408010306010100"),
        (increment().into(), "010307080205016e03000102001200"),
    ];
    for (command, golden) in samples {
        let (write_mode, read_mode) = (WriteMode::Sync, ReadMode::Quorum);
        let options = ForwardOptions {
            write_mode,
            read_mode,
            at_least: vec![],
            patience_ms: 9,
            again: true,
            attempt: 8,
        };
        let forward =
            ForwardCommand { request: 7, partition: PartitionId::new(3), command, options, epoch: None };
        let (message, mut bytes) = (Message::Command(forward), Vec::new());
        message.encode(&mut bytes).unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, format!("600703{golden}01020009010800"));
        assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
    }
}

// Catches: a deadline or a clock request that reaches an old node, which would drop the frame.
#[test]
fn an_old_node_never_receives_a_deadline() {
    let mut net = Net::of(&["a", "old"], config());
    let before = net.to_old.len();
    net.call("a", put(record!["secret", 1].with_deadline(Some(60 * SECOND))));
    assert!(!format!("{:?}", &net.to_old[before..]).contains("secret"), "{:?}", net.to_old);
}
