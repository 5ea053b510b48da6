//! The commands beyond the basic operations, and the stored form of records.

use super::*;
use crate::cache::config::{CacheConfig, ReadMode, WriteMode};
use crate::cache::node::uses::Uses;
use crate::cache::operation::{
    CompareAndSet, Fill, Increment, Key, LeaseAction, LeaseRequest, LeaseStatus, LoadEnd, Operation, Outcome,
    Page, ReadCommand, ReadOp, WriteCommand, WriteOp, scope,
};
use crate::cache::pattern::RecordPattern;
use crate::cache::term::{Record, Term};
use crate::{pattern, record};

fn config() -> CacheConfig {
    CacheConfig::new("c").partitions(1)
}

impl Net {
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

// Catches: dropping the plain `Forward` that a 0.2.0 peer sends for a basic write.
#[test]
fn a_basic_write_travels_as_a_forward() {
    let mut net = Net::of(1, &["a", "b"], &config().table(Table::DuplicateBag));
    let (primary, caller) = net.roles();
    net.with(caller, |node, _| node.handle_older_release(&peer(primary)));
    assert_eq!(net.call(caller, put(record!["k", 1])), Some(Ok(Outcome::Written(1))));
    assert!(net.sent.iter().any(|(_, _, sent)| matches!(sent, Message::Base(CacheMessage::Forward { .. }))));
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
    let samples: [(Command, &str); 10] = [
        (lease(LeaseAction::Acquire), "0006020302010203040500"),
        (lease(LeaseAction::Renew), "0006020302010203040501"),
        (lease(LeaseAction::Release(LoadEnd::Unstorable)), "000602030201020304050202"),
        (WriteCommand::Fill(Box::new(fill)).into(), "010602030201020304000104080103060101000109"),
        (ReadCommand::Get(Box::new(key())).into(), "000102030201020304"),
        (ReadCommand::Count(Some(any())).into(), "00020103130110"),
        (ReadCommand::Page(Box::new(page)).into(), "0003031301100100"),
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
            call: None,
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
