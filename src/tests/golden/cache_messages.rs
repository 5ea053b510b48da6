//! One sample of every message of the `Async` and `Sync` write modes, in both the compact and the general form.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{assert_covers, checker, peer};
use crate::cache::node::{CacheMessage, ForwardOptions, codec};
use crate::cache::operation::{Operation, Outcome, ReadOp, Reply, WriteOp};
use crate::cache::replica::{Config, ReplicaMessage, Report};
use crate::cache::store::{Entry, SnapshotHeader, Write};
use crate::cache::version::Lineage;
use crate::cache::{
    CacheConfig, CacheError, Epoch, PartitionId, Pattern, ReadMode, Record, RecordPattern, Term, Version,
    WriteMode, var,
};
use crate::record;

pub(super) fn partition() -> PartitionId {
    PartitionId::new(3)
}

pub(super) fn epoch(counter: u64) -> Epoch {
    Epoch::new(counter, peer("a"))
}

pub(super) fn version(seq: u64) -> Version {
    Version::new(epoch(2), seq)
}

pub(super) fn check_messages(golden: &str, samples: &[CacheMessage]) {
    let encode = |message: &CacheMessage| {
        let mut bytes = Vec::new();
        codec::encode(message, &mut bytes).unwrap();
        bytes
    };
    checker::check(golden, samples, encode, |bytes| codec::decode(bytes).unwrap().remove(0));
}

fn every_kind_of_term() -> Record {
    let map = Term::Map(BTreeMap::from([("k".into(), 1.into())]));
    let (bytes, list) = (Term::Bytes(Bytes::from_static(b"\xff")), Term::List(vec![1.into()]));
    record!["k", Term::Nil, false, true, -300, 2.5, bytes, list, ("x", 2), map]
}

fn every_kind_of_pattern() -> RecordPattern {
    let map = Pattern::Map(BTreeMap::from([("k".into(), var(2))]));
    let (list, tuple) = (Pattern::List(vec![Pattern::Any]), Pattern::Tuple(vec![var(1)]));
    RecordPattern::new(vec![Pattern::Exact("k".into()), Pattern::Any, var(1), list, tuple, map]).unwrap()
}

fn lineage() -> Lineage {
    serde_json::from_value(serde_json::json!([[epoch(2), null], [epoch(3), version(4)]])).unwrap()
}

pub(super) fn header() -> SnapshotHeader {
    let (applied, purged_through) = (Some(version(9)), Some(version(8)));
    SnapshotHeader { lineage: lineage(), applied, purged_through, records: 10, bytes: 11 }
}

pub(super) fn entries() -> Vec<Entry> {
    vec![
        Entry::Put { record: record!["k", 1], version: version(1) },
        Entry::DeletedKey { key: "k".into(), version: version(2) },
        Entry::DeletedRecord { record: record!["k", 2], version: version(3) },
        Entry::DeletedAll { version: version(4) },
    ]
}

fn writes() -> Vec<Write> {
    vec![
        Write::Put(every_kind_of_term()),
        Write::DeleteKeys(vec!["k".into()]),
        Write::DeleteRecords(vec![record!["k", 1]]),
        Write::DeleteAll,
        Write::Merge(entries()),
        Write::Nothing,
    ]
}

fn config() -> Config {
    let (owners, before) = (vec![peer("a"), peer("b")], vec![vec![peer("c")]]);
    Config { epoch: epoch(3), base: Some(version(4)), owners, before }
}

fn replica_messages() -> Vec<ReplicaMessage> {
    use ReplicaMessage::*;
    let (end, some) = (|| Some(version(9)), || Some(config()));
    let append = |entries: Vec<(Version, Write)>| Append {
        epoch: epoch(2),
        prev: Some(version(8)),
        entries: entries.into(),
        all_have: Some(version(7)),
        awaited: true,
        calls: Default::default(),
    };
    // The compact form writes a version as the next one, the same one, a number, or in full.
    let versions = [version(9), version(9), version(20), Version::new(epoch(3), 21)];
    vec![
        Inquire { attempt: epoch(5), known: Some(epoch(3)) },
        Promise {
            attempt: epoch(5),
            report: Report { whole: true, end: end(), config: some(), effective: false },
        },
        Refuse { attempt: epoch(5), promised: Some(epoch(6)), config: some(), effective: true },
        Nominate { seen: epoch(5), config: some(), effective: true, accept_loss: false, replace: false },
        Nominate { seen: epoch(5), config: None, effective: false, accept_loss: true, replace: false },
        AcceptLoss,
        NewConfig {
            config: config(),
            lineage: lineage(),
            since: epoch(2),
            effective: true,
            goes_on: false,
            stream: 7,
        },
        Position { epoch: epoch(3), header: header(), whole: true, follows: false, stream: 7 },
        append(versions.map(|version| (version, Write::Put(record!["k", 1]))).into()),
        append((9..).map(version).zip(writes()).collect()),
        Ack { epoch: epoch(2), end: end(), whole: true },
        Ack { epoch: epoch(2), end: None, whole: false },
        Reject { epoch: epoch(2), promised: epoch(5), config: some(), effective: true },
        SnapshotBegin { epoch: epoch(3), header: header() },
        SnapshotChunk { epoch: epoch(3), number: 7, entries: entries(), last: true, through: end() },
        SnapshotAck { epoch: epoch(3), number: 7 },
        Announce { config: config(), settled: true },
        Release { epoch: epoch(3) },
        Want { epoch: epoch(3), lineage: lineage(), end: end() },
        Offer { epoch: epoch(3), number: 7, entries: entries(), last: true },
        OfferAck { epoch: epoch(3), number: 7 },
        HandOver { from: epoch(2), epoch: epoch(3) },
        Known { config: config(), effective: true },
    ]
}

fn forwards() -> Vec<CacheMessage> {
    let operations = [
        Operation::Write(WriteOp::Put(vec![every_kind_of_term(), record!["k"]])),
        Operation::Write(WriteOp::DeleteKeys(vec!["k".into()])),
        Operation::Write(WriteOp::DeleteMatch(every_kind_of_pattern())),
        Operation::Write(WriteOp::DeleteAll),
        Operation::Read(ReadOp::Get("k".into())),
        Operation::Read(ReadOp::Match(every_kind_of_pattern())),
        Operation::Read(ReadOp::MatchObject(every_kind_of_pattern())),
    ];
    let modes = [
        (WriteMode::Async, ReadMode::Quorum, true),
        (WriteMode::Sync, ReadMode::Local, false),
        (WriteMode::Strong, ReadMode::Primary, false),
    ];
    let mut all = Vec::new();
    for operation in operations {
        for (write_mode, read_mode, again) in modes {
            let at_least = vec![version(9)];
            all.push(CacheMessage::Forward {
                request: 1 << 40,
                partition: partition(),
                operation: operation.clone(),
                options: ForwardOptions {
                    write_mode,
                    read_mode,
                    at_least,
                    patience_ms: 4500,
                    again,
                    attempt: 2,
                },
                epoch: (write_mode != WriteMode::Strong).then(|| epoch(2)),
            });
        }
    }
    all
}

fn answers() -> Vec<CacheMessage> {
    let outcomes = [
        Outcome::Written(2),
        Outcome::Removed(3),
        Outcome::Records(vec![record!["k", 1]]),
        Outcome::Bindings(vec![vec![1.into(), "x".into()], vec![]]),
        Outcome::Nothing,
    ];
    let replies = outcomes.into_iter().map(|outcome| Ok(Reply { outcome, version: Some(version(9)) }));
    let mut all = Vec::new();
    for result in replies.chain([Err(CacheError::NotEnoughAcks { got: 1, need: 2 })]) {
        all.push(CacheMessage::Answer { request: 300, attempt: 1, result: result.clone() });
        let (epoch, owners, end) = (Some(epoch(3)), vec![peer("a"), peer("b")], Some(version(8)));
        all.push(CacheMessage::Copy { request: 300, epoch, owners, covers: Some(false), end, result });
    }
    all
}

fn samples() -> Vec<CacheMessage> {
    // The default options are part of the format: peers refuse each other if these differ.
    let terms = CacheConfig::default().terms();
    let mut all = vec![
        CacheMessage::Hello { terms, shards: 16, life: 77, draining: false, heard: true },
        CacheMessage::NotOpen,
        CacheMessage::Bye,
        CacheMessage::Nudge { partition: partition(), owner: peer("c") },
    ];
    let replica = |message| CacheMessage::Replica { partition: partition(), session: 5, message };
    all.extend(replica_messages().into_iter().map(replica).chain(forwards()).chain(answers()));
    all
}

#[test]
fn cache_messages() {
    let samples = samples();
    check_messages(include_str!("../../../tests/cache/golden/messages.txt"), &samples);
    assert_covers::<CacheMessage>(&samples, &["Strong"]);
    // `cache/logs` has the exceptions.
    assert_covers::<ReplicaMessage>(&replica_messages(), &["LogChunk", "LogOffer"]);
    assert_covers::<Write>(&writes(), &["Log"]);
    assert_covers::<Entry>(&entries(), &[]);
    assert_covers::<WriteOp>(&forwards(), &[]);
    assert_covers::<ReadOp>(&forwards(), &[]);
    assert_covers::<Outcome>(&answers(), &[]);
}
