//! New commands and the new data format among nodes of both releases.

use super::*;
use crate::cache::config::{CacheConfig, ReadMode, WriteMode};
use crate::cache::node::uses::Uses;
use crate::cache::operation::{
    CompareAndSet, Fill, Increment, Key, LeaseAction, LeaseRequest, LeaseStatus, LoadEnd, Operation, Outcome,
    Page, ReadCommand, ReadOp, WriteCommand, WriteOp, scope,
};
use crate::cache::pattern::RecordPattern;
use crate::cache::term::{Record, Term};
use crate::wire::capabilities::Capabilities;
use crate::{pattern, record};

fn config() -> CacheConfig {
    CacheConfig::new("c").partitions(1)
}

impl Net {
    /// Adds a node to the cluster, and runs for a second.
    fn join(&mut self, name: &str) {
        self.open(name, &config());
        self.see(&self.names().iter().map(String::as_str).collect::<Vec<_>>());
        self.run_for(SECOND);
    }

    /// Starts a command, runs for a second, and returns its outcome if it has finished.
    fn call(&mut self, at: &str, command: impl Into<Command>) -> Option<Result<Outcome, CacheError>> {
        self.begin(at, PartitionId::new(0), command, |_| {});
        self.run_for(SECOND);
        self.last_outcome()
    }

    fn last_outcome(&self) -> Option<Result<Outcome, CacheError>> {
        Some(self.answer(self.last_ticket)?.map(|reply| reply.outcome))
    }

    /// Returns the primary and the backup among the nodes "a" and "b".
    fn roles(&self) -> (&'static str, &'static str) {
        if self.node("a").status(PartitionId::new(0)).serving { ("a", "b") } else { ("b", "a") }
    }

    /// Drops the messages to the node "old", which runs this release's code and would understand them.
    fn lose_messages_to_old(&mut self) {
        self.lose = Some(Box::new(|_, to, _| *to == peer("old")));
    }

    fn sent_to_old(&self) -> Vec<&Message> {
        self.sent.iter().filter(|(_, to, _)| *to == peer("old")).map(|(_, _, message)| message).collect()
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
    let mut net = Net::of(1, &["a", "b"], &config());
    let (primary, backup) = net.roles();
    net.lose = sent_by(primary, "Answer");
    assert_eq!(net.call(backup, increment()), None);
    net.lose = None;
    net.cut("a", "b");
    net.link("a", "b");
    net.run_for(SECOND);
    assert_eq!(net.last_outcome(), Some(Ok(Outcome::Written(1))));
    assert_eq!(net.call("a", increment()), Some(Ok(Outcome::Written(2))));
}

// Catches: sending a command to a peer before its capabilities are known, or failing it then.
#[test]
fn a_new_command_waits_for_capabilities() {
    let mut net = Net::new(1);
    net.delay_capabilities = true;
    ["a", "b"].iter().for_each(|name| net.join(name));
    assert_eq!(net.call(net.roles().1, increment()), None);
    net.learn_capabilities();
    assert_eq!(net.last_outcome(), Some(Ok(Outcome::Written(1))));
}

#[test]
fn a_new_command_names_the_old_nodes() {
    let mut net = Net::of(1, &["a", "old"], &config());
    let error = net.call("a", increment()).unwrap().unwrap_err();
    assert_eq!(error.to_string(), "an atomic operation needs a newer release on old; nothing was changed");
    assert!(net.node("a").may_switch_format("x").is_err() && net.node("a").is_mid_upgrade());
}

// Catches: a lookup by key and partition value that fails, or sends a new message, during an upgrade.
#[test]
fn an_old_node_serves_a_scoped_lookup_by_key() {
    let mut net = Net::of(1, &["a", "old"], &config().partition_field(1).read_mode(ReadMode::Quorum));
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
    let mut net = Net::of(1, &["a", "b"], &config());
    net.with("a", CacheNode::switch_format);
    net.run_for(SECOND);
    net.delay_capabilities = true;
    net.join("c");
    net.lose_messages_to_old();
    net.join("old");
    assert!(net.node("b").readiness().unknown.contains(&peer("old")), "its release is not known yet");
    net.learn_capabilities();
    for name in ["a", "b", "c"] {
        let readiness = net.node(name).readiness();
        assert!(readiness.is_ready() && readiness.nodes == 3, "{readiness:?}");
        assert_eq!(readiness.differs, [peer("old")]);
    }
    assert!(!net.sent_to_old().is_empty());
    for message in net.sent_to_old() {
        let Message::Base(CacheMessage::Hello { terms, .. }) = message else { panic!("{message:?}") };
        let error = config().agrees_with(terms, &peer("a")).unwrap_err().to_string();
        assert!(error.contains("needs a release after 0.1.0"), "{error}");
    }
}

// Catches: a node that switched while it was alone, and then locks out the old nodes through the upgraded ones.
#[test]
fn a_node_that_switched_alone_does_not_exclude_old_nodes() {
    let mut net = Net::of(1, &["b", "old"], &config());
    net.open("a", &config());
    net.with("a", |node, now| node.handle_view(&[peer("a")], true, now));
    net.run_for(SECOND * 2);
    net.with("a", CacheNode::switch_format);
    net.run_for(SECOND);
    net.lose_messages_to_old();
    net.delay_capabilities = true;
    net.see(&["a", "b", "old"]);
    net.run_for(SECOND);
    net.learn_capabilities();
    assert!(net.node("b").is_mid_upgrade());
    let (a, b) = (net.node("a"), net.node("b").readiness());
    assert_eq!((b.nodes, b.differs), (2, vec![peer("a")]));
    assert!(!a.took_part(), "it may reopen the cache");
    let error = net.call("a", put(record!["k", 1])).unwrap().unwrap_err().to_string();
    assert!(error.contains("data format"), "{error}");

    net.with("b", CacheNode::switch_format);
    net.run_for(SECOND * 5);
    assert_eq!(net.call("a", put(record!["k", 1])), Some(Ok(Outcome::Written(1))));
    assert!(["a", "b"].iter().all(|name| net.node(name).readiness().nodes == 2));
}

// Catches: a record from before the upgrade that becomes unreadable, or that survives its replacement.
#[test]
fn a_record_moves_from_its_user_form_to_its_stored_form() {
    let mut net = Net::of(1, &["a"], &config().partition_field(1));
    let config = net.node("a").config().clone();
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
    let lease = |action| ReadCommand::Lease(Box::new(LeaseRequest { key: key(), holder: 5, action })).into();
    let fill = Fill { swap: swap.clone(), fence: Some(9) };
    let page = Page { pattern: any(), whole_records: true, after: None };
    let samples: [(Command, &str); 12] = [
        (lease(LeaseAction::Acquire), "0006020302010203040500"),
        (lease(LeaseAction::Renew), "0006020302010203040501"),
        (lease(LeaseAction::Release(LoadEnd::Unstorable)), "000602030201020304050202"),
        (WriteCommand::Fill(Box::new(fill)).into(), "010602030201020304000104080103060101000109"),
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
        let forward = ForwardCommand {
            request: 7,
            partition: PartitionId::new(3),
            command,
            options,
            epoch: None,
            expires_us: None,
        };
        let check = |forward: ForwardCommand, golden: &str| {
            let message = Message::Command(forward);
            let bytes = encode(&message);
            assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
            assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
        };
        check(forward.clone(), &format!("600703{golden}01020009010800"));
        if forward.command.is_write() {
            let expiring = ForwardCommand { expires_us: Some(258), ..forward };
            check(expiring.clone(), &format!("4007030809190002020100000000000001{golden}"));
            let command = put(record![1]).into();
            check(ForwardCommand { command, ..expiring }, "40070308091900020201000000000000000108010302");
        }
    }
}

/// A change here breaks rolling upgrades.
#[test]
fn golden_forms_of_a_lease_status_a_report_of_uses_and_a_briefing() {
    let (failed_ago, unstorable_ago) = (Some(Duration::from_nanos(3)), None);
    let status =
        LeaseStatus { granted: true, fence: Some(u64::MAX), failed_ago, unstorable_ago, failures: 2 };
    let outcome = Outcome::Bindings(vec![vec![true.into(), (-1).into(), 3.into(), Term::Nil, 2.into()]]);
    assert_eq!((LeaseStatus::from_outcome(&outcome), status.to_outcome()), (Some(status), outcome));
    let report = Message::Uses(Uses { partition: PartitionId::new(3), keys: vec![(1.into(), 18)] });
    assert_eq!(encode(&report), [82, 3, 1, 2, 3, 2, 18]);
    assert_eq!(Message::decode(&encode(&report)), Ok((report, &[][..])));
    let briefing = super::super::briefings::Briefing {
        members: 300,
        absent: vec![peer("b")],
        minority: Some(crate::majority::Shortfall { present: 1, needed: 2 }),
    };
    let briefing = Message::Briefing(Box::new(briefing));
    assert_eq!(encode(&briefing), [76, 172, 2, 1, 1, b'b', 1, 1, 1, 2]);
    assert_eq!(Message::decode(&encode(&briefing)), Ok((briefing, &[][..])));
}

// Catches: a message that release 0.1.1 would skip, and a record that it stores under another primary's fence.
#[test]
fn a_node_of_release_0_1_1_gets_its_own_commands_for_a_load() {
    let mut net = Net::of(1, &["a", "b"], &config().max_memory(Some(1 << 30)));
    let (primary, backup) = net.roles();
    for (at, of) in [(primary, backup), (backup, primary)] {
        net.with(at, |node, now| node.handle_capabilities(&peer(of), Capabilities::decode(&[191, 78]), now));
    }
    let (key, before) = (|| Key { key: "k".into(), scope: None }, net.sent.len());
    let lease = |holder| {
        ReadCommand::Lease(Box::new(LeaseRequest { key: key(), holder, action: LeaseAction::Acquire }))
    };
    let fill = |fence| {
        let swap = CompareAndSet { key: key(), expected: None, new: Some(record!["k", 1]), ttl: None };
        WriteCommand::Fill(Box::new(Fill { swap, fence }))
    };
    assert_eq!(net.call(backup, lease(1)), Some(Ok(Outcome::Written(1))));
    assert_eq!(net.call(backup, lease(2)), Some(Ok(Outcome::Records(vec![]))));
    assert_eq!(net.call(backup, fill(Some(7))), Some(Ok(Outcome::Records(vec![]))));
    assert_eq!(net.call(primary, fill(None)), Some(Ok(Outcome::Records(vec![]))));
    assert_eq!(net.call(backup, fill(None)), Some(Ok(Outcome::Written(1))));
    assert_eq!(net.call(backup, lease(2)), Some(Ok(Outcome::Records(vec![record!["k", 1]]))));
    let other = Key { key: "other".into(), scope: None };
    let request = LeaseRequest { key: other.clone(), holder: 3, action: LeaseAction::Acquire };
    let status = net.call(primary, ReadCommand::Lease(Box::new(request))).unwrap().unwrap();
    let swap = CompareAndSet { key: other, expected: None, new: Some(record!["other", 1]), ttl: None };
    let fill = Fill { swap, fence: LeaseStatus::from_outcome(&status).unwrap().fence };
    assert_eq!(net.call(primary, WriteCommand::Fill(Box::new(fill))), Some(Ok(Outcome::Written(1))));
    for (_, _, message) in &net.sent[before..] {
        if let Message::Base(CacheMessage::Replica {
            message: crate::cache::replica::ReplicaMessage::Append { entries, .. },
            ..
        }) = message
        {
            for (_, mut write) in entries.clone() {
                write.for_each_record(&mut |record| assert!(!record.marks().is_loaded()));
            }
        }
        let is_fenced = matches!(message, Message::Command(forward) if forward.command.uses_fences());
        assert!(!is_fenced && !matches!(message, Message::Uses(_)), "{message:?}");
    }
}

// Catches: a deadline or a clock request that reaches an old node, which would drop the frame.
#[test]
fn an_old_node_never_receives_a_deadline() {
    let mut net = Net::of(1, &["a", "old"], &config());
    let before = net.sent_to_old().len();
    net.call("a", put(record!["secret", 1].with_deadline(Some(60 * SECOND))));
    assert!(!format!("{:?}", &net.sent_to_old()[before..]).contains("secret"), "{:?}", net.sent_to_old());
}
