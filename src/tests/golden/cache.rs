//! The cache's tagged messages, deadlines and data format. `cache_messages.rs` has the other messages.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::{assert_covers, check, check_postcard, from_json, peer};
use crate::cache::node::BallotMessage;
#[cfg(feature = "consensus")]
use crate::cache::node::strong::GroupMessage;
use crate::cache::node::{CacheMessage, CacheNode, ForwardOptions, Message, Output, Shard};
use crate::cache::operation::{
    Command, CompareAndSet, Fill, Increment, Key, LeaseAction, LeaseRequest, LeaseStatus, LoadEnd, Operation,
    Outcome, Page, ReadCommand, ReadOp, Reply, Touch, WriteCommand, WriteOp, scope,
};
use crate::cache::replica::ReplicaMessage;
use crate::cache::store::{Cursor, Entry, Write};
use crate::cache::{
    CacheConfig, CacheError, Epoch, PartitionId, ReadMode, Record, RecordPattern, Term, Version, WriteMode,
};
use crate::{pattern, record};

pub(crate) fn epoch() -> Epoch {
    Epoch::new(2, peer("a"))
}

pub(crate) fn options() -> ForwardOptions {
    let (write_mode, read_mode, at_least) =
        (WriteMode::Sync, ReadMode::Quorum, vec![Version::new(epoch(), 9)]);
    ForwardOptions { write_mode, read_mode, at_least, patience_ms: 4500, again: true, attempt: 8 }
}

pub(crate) fn encode(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes).unwrap();
    bytes
}

pub(crate) fn decode(bytes: &[u8]) -> Message {
    let (message, rest) = Message::decode(bytes).unwrap();
    assert!(rest.is_empty());
    message
}

/// Checks a sample against its section. The match makes a new kind of message name one.
fn check_messages(samples: &[Message]) {
    let section = match samples[0] {
        Message::Base(_) => unreachable!("`cache_messages.rs` has these"),
        #[cfg(feature = "consensus")]
        Message::Group(GroupMessage::Inheritance(_)) => "inheritance",
        #[cfg(feature = "consensus")]
        Message::Group(GroupMessage::Defunct(_)) => "defunct",
        #[cfg(feature = "consensus")]
        Message::Group(GroupMessage::Loss(_)) => unreachable!("`cache/node/strong.rs` has these"),
        Message::Command(_) => unreachable!("`commands` has these"),
        Message::Clock(_) => "clock",
        Message::ConfigDigest(_) => unreachable!("`cache/node/told_configs.rs` has these"),
        Message::Evict(_) => "evict",
        Message::LogRequest(_) => unreachable!("`cache/logs/tests/golden.rs` has these"),
        Message::Shrink(_) => "shrink",
        Message::Trim(_) => unreachable!("`cache/node/memory.rs` has these"),
        Message::Uses(_) => "uses",
        Message::Briefing(_) => "briefing",
        Message::Ballot(_) => "cache-ballot",
        Message::Founding(_) => unreachable!("`cache/node/foundings.rs` has these"),
        Message::CallResults(_) => unreachable!("`cache/node/tests/golden.rs` has these"),
        Message::Purged(_) => unreachable!("`cache/store/purged.rs` has these"),
    };
    check(section, samples, encode, decode);
}

/// The section `departures` is skipped: a `Ballot` has taken the place of that message.
#[test]
fn clock_readings_and_evictions() {
    let clocks = [json!({ "Ask": { "asked": 300 } }), json!({ "Tell": { "asked": 300, "time": -2 } })];
    check_messages(&clocks.map(|clock| Message::Clock(from_json(clock))));
    check_messages(&[Message::Evict(from_json(json!({ "partition": 3, "bytes": 300 })))]);
    check_messages(&[Message::Shrink(from_json(json!({ "partition": 3, "records": 300 })))]);
}

#[test]
#[cfg(feature = "consensus")]
fn the_inheritance_of_a_raft_group() {
    let config = crate::cache::consensus::Decided { epoch: epoch(), owners: vec![peer("b")], born: 4 };
    check_messages(&[Message::Group(GroupMessage::Inheritance(vec![(PartitionId::new(3), config)]))]);
}

#[test]
#[cfg(feature = "consensus")]
fn the_notice_of_a_defunct_raft_group() {
    let founder = crate::cache::consensus::Member { peer: peer("a"), opening: 4 };
    let notice = json!({ "group": { "attempt": 3, "founder": founder }, "index": 5, "members": [peer("b")] });
    check_messages(&[Message::Group(GroupMessage::Defunct(from_json(notice)))]);
}

#[test]
fn briefings() {
    let in_majority = json!({ "members": 300, "absent": [], "minority": null });
    let in_minority = json!({ "members": 300, "absent": [peer("b")], "minority": [1, 2] });
    check_messages(&[Message::Briefing(from_json(in_majority)), Message::Briefing(from_json(in_minority))]);
}

#[test]
fn a_ballot() {
    let message = BallotMessage { departures: Default::default(), ballot: super::wire::ballots().remove(0) };
    check_messages(&[Message::Ballot(Box::new(message))]);
}

#[test]
fn a_report_of_the_keys_in_use() {
    let report = json!({ "partition": 3, "keys": [[Term::from("k"), 18]] });
    check_messages(&[Message::Uses(from_json(report))]);
}

#[test]
fn the_status_of_a_lease() {
    let refused = LeaseStatus {
        granted: false,
        fence: None,
        failed_ago: Some(Duration::from_nanos(3)),
        unstorable_ago: Some(Duration::from_nanos(4)),
        failures: 2,
    };
    let granted = LeaseStatus { granted: true, fence: Some(u64::MAX), ..LeaseStatus::default() };
    let encode = |status: &LeaseStatus| postcard::to_stdvec(&status.to_outcome()).unwrap();
    let decode = |bytes: &[u8]| LeaseStatus::from_outcome(&postcard::from_bytes(bytes).unwrap()).unwrap();
    check("lease-status", &[refused, granted], encode, decode);
}

/// `cache_messages.rs` has the other errors.
#[test]
fn an_error_without_consensus() {
    let error = CacheError::NoConsensus { reason: "r".into(), nodes: vec![peer("b").node] };
    check_postcard("cache-error", &[error]);
}

/// Returns the commands of `get_or_load`.
fn load_commands() -> Vec<Command> {
    let key = Key { key: "k".into(), scope: Some(2.into()) };
    let actions = [
        LeaseAction::Acquire,
        LeaseAction::Renew,
        LeaseAction::Release(LoadEnd::Ordinary),
        LeaseAction::Release(LoadEnd::Failed),
        LeaseAction::Release(LoadEnd::Unstorable),
    ];
    assert_covers::<LeaseAction>(&actions, &[]);
    assert_covers::<LoadEnd>(&actions, &[]);
    let mut commands = Vec::new();
    for action in actions {
        let request = LeaseRequest { key: key.clone(), holder: 5, action };
        commands.push(Command::Read(ReadCommand::Lease(Box::new(request))));
    }
    let swap =
        CompareAndSet { key, expected: None, new: Some(record!["k", 4]), ttl: Some(Duration::new(5, 6)) };
    commands.push(Command::Write(WriteCommand::Fill(Box::new(Fill { swap, fence: Some(7) }))));
    commands
}

#[test]
fn commands() {
    let key = || Key { key: "k".into(), scope: Some(2.into()) };
    let (any, ttl) = (|| RecordPattern::new(pattern![_]).unwrap(), Some(Duration::new(5, 6)));
    let reads = [
        ReadCommand::Basic(ReadOp::Match(any())),
        ReadCommand::Get(Box::new(key())),
        ReadCommand::Count(Some(any())),
        ReadCommand::Page(Box::new(Page { pattern: any(), whole_records: true, after: Some(1.into()) })),
    ];
    let (expected, new) = (Some(record!["k", 3]), Some(record!["k", 4]));
    let increment = Increment { initial: record!["k", 0], field: 1, delta: -2, range: (-3, 4), ttl };
    let writes = [
        WriteCommand::Basic(WriteOp::DeleteAll),
        WriteCommand::Delete(vec![key()]),
        WriteCommand::CompareAndSet(Box::new(CompareAndSet { key: key(), expected, new, ttl })),
        WriteCommand::Increment(Box::new(increment)),
        WriteCommand::Touch(Box::new(Touch { key: key(), ttl })),
        WriteCommand::LegacyLog(from_json(json!({ "log": "g", "writer": 7, "action": { "Read": 1 } }))),
    ];
    // `load_commands` has the exceptions, but for the two that only reserve their numbers. `cache/logs` has
    // those of a history's logs.
    assert_covers::<ReadCommand>(&reads, &["Lease", "Acquire", "Release", "Logs"]);
    assert_covers::<WriteCommand>(&writes, &["Fill", "Log"]);
    let forward = |command: Command| {
        let forward = json!({ "request": 300, "partition": 3, "command": command, "options": options(), "epoch": epoch() });
        Message::Command(from_json(forward))
    };
    let commands = reads.map(Command::Read).into_iter().chain(writes.map(Command::Write));
    let samples: Vec<Message> = commands.chain(load_commands()).map(forward).collect();
    let is_current = |line: &&str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        matches!(words[..], [_, "command", label] if !["Read/Acquire", "Read/Release"].contains(&label))
    };
    let lines = super::RELEASES.iter().flat_map(|file| file.split_inclusive('\n'));
    super::checker::check(&lines.filter(is_current).collect::<String>(), &samples, encode, decode);
}

/// One replica issues the cursor of a page, and another may read it.
#[test]
fn a_cursor() {
    let cursor =
        json!({ "key": Term::from("k"), "record": record!["k", 1], "version": Version::new(epoch(), 9) });
    check_postcard::<Cursor>("cursor", &[from_json(cursor)]);
}

pub(crate) fn first_record(message: &Message) -> Option<Record> {
    let Message::Base(message) = message.clone() else { return None };
    match message {
        CacheMessage::Forward { operation: Operation::Write(WriteOp::Put(mut records)), .. }
        | CacheMessage::Answer { result: Ok(Reply { outcome: Outcome::Records(mut records), .. }), .. } => {
            records.pop()
        }
        CacheMessage::Replica { message: ReplicaMessage::Append { entries, .. }, .. } => {
            if let (_, Write::Put(record)) = &entries[0] { Some(record.clone()) } else { None }
        }
        CacheMessage::Replica { message: ReplicaMessage::Offer { mut entries, .. }, .. } => {
            entries[0].record_mut().cloned()
        }
        _ => None,
    }
}

#[test]
fn deadlines() {
    let mut record = record!["k", 1].with_deadline(Some(Duration::from_millis(300)));
    record.translate_for_wire(0);
    let (partition, version) = (PartitionId::new(3), Version::new(epoch(), 9));
    let replica = |message| CacheMessage::Replica { partition, session: 5, message };
    let operation = Operation::Write(WriteOp::Put(vec![record.clone()]));
    let reply = Reply { outcome: Outcome::Records(vec![record.clone()]), version: None };
    let entries = vec![(version.clone(), Write::Put(record.clone()))].into();
    let samples = [
        CacheMessage::Forward { request: 300, partition, operation, options: options(), epoch: None },
        CacheMessage::Answer { request: 300, attempt: 2, result: Ok(reply) },
        replica(ReplicaMessage::Append {
            epoch: epoch(),
            prev: None,
            entries,
            all_have: None,
            awaited: true,
            calls: Default::default(),
        }),
        // Stands for all messages in the general encoding.
        replica(ReplicaMessage::Offer {
            epoch: epoch(),
            number: 7,
            entries: vec![Entry::Put { record, version }],
            last: true,
        }),
    ];
    // Equality ignores a record's deadline.
    let decode_with_deadline = |bytes: &[u8]| {
        let message = decode(bytes);
        assert_eq!(first_record(&message).unwrap().deadline(), Some(Duration::from_millis(300)));
        message
    };
    check("deadline", &samples.map(Message::Base), encode, decode_with_deadline);
}

#[test]
fn the_marker_of_the_data_format() {
    let (now, config) = (Duration::ZERO, Arc::new(CacheConfig::default()));
    let mut node = CacheNode::new(peer("a"), config, Shard::ALL, 1, now);
    node.handle_peer_up(&peer("b"), None, now);
    let terms = std::iter::from_fn(|| node.poll_output()).find_map(|output| match output {
        Output::Send { message: Message::Base(CacheMessage::Hello { terms, .. }), .. } => Some(terms),
        _ => None,
    });
    check_postcard("format-marker", &[terms.unwrap()]);
}

#[test]
fn a_record_that_is_partitioned_by_another_field() {
    let config = CacheConfig::default().partition_field(1);
    let encode = |record: &Record| scope::store_form(record.clone(), &config).encode().unwrap();
    let decode = |bytes: &[u8]| scope::user_form(Record::decode(bytes).unwrap(), &config);
    check("scoped-record", &[record!["k", 2, "v"]], encode, decode);
}
