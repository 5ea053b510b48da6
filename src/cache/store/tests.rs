//! Tests of the store against a naive model, with reordered entries, chunked snapshots and merges.
//!
//! The tests catch these faults:
//! * a put that wins by arrival order, a delete without a tombstone, or a low watermark that ignores late
//!   entries (`reordered_and_repeated_entries_converge`);
//! * a `Bag` that keeps duplicates (`every_step_matches_the_model`);
//! * a snapshot without tombstones or without the low watermark, or a cursor that skips the rest of a bag's
//!   key (`a_chunked_snapshot_under_writes_converges_to_the_source`);
//! * a log that skips gaps or accepts an old epoch (`only_the_next_write_is_applied`);
//! * an epoch opened on a store that is not at its base (`epochs_open_only_on_their_base`);
//! * a purge that waits neither for the TTL nor for all owners
//!   (`tombstones_wait_for_time_and_for_all_owners`);
//! * an absent key without a version (`an_absent_key_has_a_version`), an unbounded purge queue, or a
//!   digest that ignores versions;
//! * a merge across a purge (`a_replica_that_was_away_too_long_is_not_merged`), and a merge that omits
//!   losers on either side or reports false conflicts (`merge_is_commutative`).

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;
use crate::cache::var;
use crate::types::{Incarnation, NodeId, Peer};
use crate::{pattern, record};

const T0: Duration = Duration::ZERO;
const TABLES: [Table; 4] = [Table::Set, Table::OrderedSet, Table::Bag, Table::DuplicateBag];

fn epoch(counter: u64, primary: &str) -> Epoch {
    Epoch::new(counter, Peer::new(NodeId::new(primary).unwrap(), Incarnation::MIN))
}

fn at(counter: u64, primary: &str, seq: u64) -> Version {
    Version::new(epoch(counter, primary), seq)
}

fn config(table: Table) -> CacheConfig {
    CacheConfig::new("t").table(table)
}

/// Returns an empty store in epoch 1, with primary "a".
fn opened(table: Table) -> Store {
    let mut store = Store::new(&config(table));
    store.open_epoch(&epoch(1, "a"), None).unwrap();
    store
}

/// Applies `write` with the next version, and returns the number of records removed.
fn next(store: &mut Store, write: &Write) -> u64 {
    let version = store.next_version().unwrap();
    let step = store.apply(write, &version, T0).unwrap();
    store.check_invariants().unwrap();
    match step {
        Step::Applied { removed } => removed,
        Step::Duplicate => panic!("the next write was reported as a duplicate"),
    }
}

fn put(store: &mut Store, record: Record) {
    next(store, &Write::Put(record));
}

fn contents(store: &Store) -> Vec<Record> {
    store.records().map(|(record, _)| record).collect()
}

/// Returns all records and tombstones.
fn entries(store: &Store) -> Vec<Entry> {
    let chunk = store.chunk(None, usize::MAX);
    assert_eq!(chunk.next, None);
    chunk.entries
}

fn fields(pattern: Vec<crate::cache::Pattern>) -> RecordPattern {
    RecordPattern::new(pattern).unwrap()
}

/// The reference model: applies `write` to a plain list, and returns the number of records removed.
fn model(table: Table, held: &mut Vec<Record>, write: &Write) -> u64 {
    let before = held.len();
    match write {
        Write::Put(record) => {
            match table {
                Table::Set | Table::OrderedSet => held.retain(|old| old.get(0) != record.get(0)),
                Table::Bag => held.retain(|old| old != record),
                Table::DuplicateBag => {}
            }
            held.push(record.clone());
            return 0;
        }
        Write::DeleteKeys(keys) => held.retain(|old| keys.iter().all(|key| old.get(0) != Some(key))),
        Write::DeleteRecords(records) if table.is_set() => {
            held.retain(|old| records.iter().all(|gone| old.get(0) != gone.get(0)));
        }
        Write::DeleteRecords(records) => held.retain(|old| !records.contains(old)),
        Write::DeleteAll => held.clear(),
        Write::Merge(_) | Write::Log(_) | Write::Nothing => {}
    }
    (before - held.len()) as u64
}

fn sorted(mut records: Vec<Record>) -> Vec<Record> {
    records.sort();
    records
}

fn any_record() -> impl Strategy<Value = Record> {
    (0..4i64, 0..3i64).prop_map(|(key, value)| record![key, value])
}

fn any_write() -> impl Strategy<Value = Write> {
    prop_oneof![
        8 => any_record().prop_map(Write::Put),
        3 => proptest::collection::vec((0..4i64).prop_map(Term::from), 1..3).prop_map(Write::DeleteKeys),
        2 => proptest::collection::vec(any_record(), 1..3).prop_map(Write::DeleteRecords),
        1 => Just(Write::DeleteAll),
        1 => Just(Write::Nothing),
    ]
}

fn any_writes(max: usize) -> impl Strategy<Value = Vec<Write>> {
    proptest::collection::vec(any_write(), 0..max)
}

fn any_table() -> impl Strategy<Value = Table> {
    proptest::sample::select(TABLES.to_vec())
}

/// Returns the entries that are equivalent to a write.
fn entries_of(write: &Write, version: &Version) -> Vec<Entry> {
    let version = || version.clone();
    match write {
        Write::Put(record) => vec![Entry::Put { record: record.clone(), version: version() }],
        Write::DeleteKeys(keys) => {
            keys.iter().map(|key| Entry::DeletedKey { key: key.clone(), version: version() }).collect()
        }
        Write::DeleteRecords(records) => {
            records.iter().map(|r| Entry::DeletedRecord { record: r.clone(), version: version() }).collect()
        }
        Write::DeleteAll => vec![Entry::DeletedAll { version: version() }],
        Write::Merge(entries) => entries.clone(),
        Write::Log(_) | Write::Nothing => Vec::new(),
    }
}

/// Merges all of `theirs` into `ours` chunk by chunk, and returns the losing writes.
fn merge(ours: &mut Store, theirs: &Store, chunk_bytes: usize) -> Vec<Loser> {
    let common = ours.common_write(&theirs.snapshot_header());
    let counter = ours.epoch().unwrap().counter.max(theirs.epoch().unwrap().counter) + 1;
    let base = ours.applied().cloned();
    ours.open_epoch(&epoch(counter, "m"), base.as_ref()).unwrap();
    let (mut losers, mut cursor) = (Vec::new(), None);
    loop {
        let chunk = theirs.chunk(cursor.as_ref(), chunk_bytes);
        let (write, lost) = ours.plan_merge(common.as_ref(), &chunk.entries).unwrap();
        losers.extend(lost);
        let before = entries(ours);
        next(ours, &write);
        assert_eq!(
            before == entries(ours),
            write == Write::Merge(vec![]),
            "only a non-empty merge changes the store"
        );
        cursor = chunk.next;
        if cursor.is_none() {
            return losers;
        }
    }
}

/// Returns the two sides of a network split, which share the writes `together` and then diverge.
fn split(table: Table, together: &[Write], left: &[Write], right: &[Write]) -> [Store; 2] {
    let mut common = opened(table);
    for write in together {
        next(&mut common, write);
    }
    [("a", left), ("b", right)].map(|(primary, writes)| {
        let mut side = common.clone();
        let base = side.applied().cloned();
        side.open_epoch(&epoch(2, primary), base.as_ref()).unwrap();
        for write in writes {
            next(&mut side, write);
        }
        side
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn every_step_matches_the_model(table in any_table(), writes in any_writes(40)) {
        let (mut store, mut held) = (opened(table), Vec::new());
        for write in &writes {
            let removed = model(table, &mut held, write);
            prop_assert_eq!(next(&mut store, write), removed, "{:?}", write);
            prop_assert_eq!(sorted(contents(&store)), sorted(held.clone()));
            prop_assert_eq!(store.len(), held.len() as u64);
            prop_assert_eq!(store.records().count(), held.len());
            for key in 0..4 {
                let of_key: Vec<_> = held.iter().filter(|r| r.get(0) == Some(&key.into())).cloned().collect();
                prop_assert_eq!(sorted(store.read(&key.into()).records), sorted(of_key));
            }
            let fitting = held.iter().filter(|record| record.get(1) == Some(&1.into())).count();
            prop_assert_eq!(store.match_object(&fields(pattern![_, 1])).unwrap().len(), fitting);
        }
    }

    #[test]
    fn reordered_and_repeated_entries_converge(
        table in any_table(),
        writes in any_writes(20),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let mut store = opened(table);
        let mut statements = Vec::new();
        for write in &writes {
            statements.extend(entries_of(write, &store.next_version().unwrap()));
            next(&mut store, write);
        }
        let mut shuffled = opened(table);
        // Deliver a random selection first, then all entries in reverse order.
        let early = order.iter().filter(|_| !statements.is_empty()).map(|index| index.get(&statements).clone());
        let all: Vec<_> = early.collect::<Vec<_>>().into_iter().chain(statements.iter().rev().cloned()).collect();
        for entry in &all {
            shuffled.install(std::slice::from_ref(entry), T0).unwrap();
            shuffled.check_invariants().unwrap();
        }
        prop_assert_eq!(entries(&shuffled), entries(&store));
        prop_assert_eq!((shuffled.digest(), shuffled.bytes()), (store.digest(), store.bytes()));
    }

    #[test]
    fn a_chunked_snapshot_under_writes_converges_to_the_source(
        table in any_table(),
        before in any_writes(30),
        during in any_writes(20),
        chunk_bytes in 0..1500usize,
        late in 0..4usize,
    ) {
        let mut source = opened(table);
        for write in &before {
            next(&mut source, write);
        }
        let header = source.snapshot_header();
        let mut copy = Store::from_header(&config(table), header).unwrap();
        let mut stream = VecDeque::new();
        let (mut during, mut cursor) = (during.iter(), None);
        loop {
            let chunk = source.chunk(cursor.as_ref(), chunk_bytes);
            copy.install(&chunk.entries, T0).unwrap();
            copy.check_invariants().unwrap();
            if let Some(write) = during.next() {
                stream.push_back((write.clone(), source.next_version().unwrap()));
                next(&mut source, write);
            }
            // The log trails the chunks by `late` writes.
            if stream.len() > late {
                let (write, version) = stream.pop_front().unwrap();
                copy.apply(&write, &version, T0).unwrap();
            }
            cursor = chunk.next;
            if cursor.is_none() {
                break;
            }
        }
        for (write, version) in stream {
            copy.apply(&write, &version, T0).unwrap();
        }
        copy.check_invariants().unwrap();
        prop_assert_eq!(entries(&copy), entries(&source));
        prop_assert_eq!(copy.digest(), source.digest());
        // Compare the counters too: `entries` uses `chunk`, so a fault there would affect both sides equally.
        prop_assert_eq!((copy.tombstones(), copy.bytes()), (source.tombstones(), source.bytes()));
        prop_assert_eq!((copy.applied(), copy.floor()), (source.applied(), source.floor()));
    }

    #[test]
    fn merge_is_commutative(
        table in any_table(),
        together in any_writes(12),
        left in any_writes(12),
        right in any_writes(12),
        chunk_bytes in 0..1500usize,
    ) {
        let [a, b] = split(table, &together, &left, &right);
        let (mut from_a, mut from_b) = (a.clone(), b.clone());
        let lost_a = merge(&mut from_a, &b, chunk_bytes);
        let lost_b = merge(&mut from_b, &a, chunk_bytes);
        prop_assert_eq!(from_a.digest(), from_b.digest());
        prop_assert_eq!(entries(&from_a), entries(&from_b));
        // Every loser was accepted after the split and is absent from the result.
        let common = at(1, "a", together.len() as u64);
        for loser in lost_a.iter().chain(&lost_b) {
            prop_assert!(loser.version > common && loser.by > loser.version, "{:?}", loser);
            if let Some(record) = &loser.record {
                let still = from_a.records().any(|held| held.0 == *record && held.1 == loser.version);
                prop_assert!(!still, "{:?}", loser);
            }
        }
        // Every record that was put after the split is either present or reported, in both merge directions.
        for side in [&a, &b] {
            for (record, version) in side.records().filter(|(_, version)| *version > common) {
                let held = from_a.records().any(|(kept, _)| kept == record);
                for lost in [&lost_a, &lost_b] {
                    let reported =
                        lost.iter().any(|l| l.record.as_ref() == Some(&record) && l.version == version);
                    prop_assert!(held || reported, "{} at {:?} not reported: {:?}", record, version, lost);
                }
            }
        }
    }
}

#[test]
fn each_table_type_applies_its_duplicate_rule() {
    let kept = TABLES.map(|table| {
        let mut store = opened(table);
        [record!["k", 1], record!["k", 2], record!["k", 1], record!["j", 1]]
            .into_iter()
            .for_each(|record| put(&mut store, record));
        contents(&store).iter().map(Record::to_string).collect::<Vec<_>>().join(" ")
    });
    let set = r#"("j", 1) ("k", 1)"#;
    let bag = r#"("j", 1) ("k", 1) ("k", 2)"#;
    assert_eq!(kept, [set, set, bag, r#"("j", 1) ("k", 1) ("k", 1) ("k", 2)"#]);
}

#[test]
fn a_digest_reflects_versions_and_removals() {
    let mut stores = [opened(Table::Set), opened(Table::Set), opened(Table::Set)];
    for (store, write) in stores.iter_mut().zip([Write::Nothing, Write::Put(record!["k", 1]), Write::Nothing])
    {
        next(store, &write);
        put(store, record!["k", 1]);
    }
    let [once, twice, again] = &stores;
    assert_eq!((once.digest(), once.digest()), (twice.digest(), again.digest()), "the last version counts");
    let mut earlier = opened(Table::Set);
    put(&mut earlier, record!["k", 1]);
    assert_ne!(earlier.digest(), once.digest());
    assert_eq!(earlier.digest().records, once.digest().records);
}

#[test]
fn keys_of_different_kinds_are_different_keys_in_order() {
    let mut store = opened(Table::OrderedSet);
    for key in [Term::from("a"), 1.0.into(), 1.into(), (1,).into(), Term::Nil, (-0.0).into(), 0.0.into()] {
        put(&mut store, Record::new([key]));
    }
    let keys: Vec<_> = contents(&store).iter().map(Record::to_string).collect();
    assert_eq!(keys, ["(nil,)", "(1,)", "(0.0,)", "(1.0,)", "(\"a\",)", "((1,),)"]);
}

#[test]
fn patterns_bind_delete_and_refuse() {
    for table in TABLES {
        let mut store = opened(table);
        let nothing = fields(pattern![_, _]);
        assert_eq!(store.get_by_match(&nothing), Ok(vec![]), "an empty table has no arity");
        [record!["a", 1, 1], record!["b", 1, 2], record!["c", 2, 2]]
            .into_iter()
            .for_each(|r| put(&mut store, r));
        let twice = fields(pattern![var(2), var(1), var(1)]);
        let found = store.get_by_match(&twice).unwrap();
        assert_eq!(found, [vec![1.into(), Term::from("a")], vec![2.into(), "c".into()]]);
        let one = fields(pattern!["b", var(1), _]);
        assert_eq!(store.get_by_match(&one).unwrap(), [[Term::from(1)]], "by key");
        assert_eq!(store.get_by_match(&nothing), Ok(vec![]), "no record has two fields");
        assert!(matches!(store.match_object(&fields(vec![])), Err(PatternError::TooShort { .. })));

        let removal = store.plan_delete_match(&fields(pattern![_, 1, _])).unwrap();
        assert_eq!(removal.removed, [("a".into(), at(1, "a", 1)), ("b".into(), at(1, "a", 2))]);
        assert_eq!(store.len(), 3, "a plan changes nothing");
        assert_eq!(next(&mut store, &removal.write), 2);
        assert_eq!(contents(&store), [record!["c", 2, 2]]);
    }
}

#[test]
fn a_delete_by_match_takes_single_records_of_a_bags_key() {
    let mut store = opened(Table::DuplicateBag);
    [record!["k", 1], record!["k", 1], record!["k", 2]].into_iter().for_each(|r| put(&mut store, r));
    let removal = store.plan_delete_match(&fields(pattern!["k", 1])).unwrap();
    assert_eq!((removal.removed.len(), &removal.write), (2, &Write::DeleteRecords(vec![record!["k", 1]])));
    assert_eq!(next(&mut store, &removal.write), 2);
    put(&mut store, record!["k", 1]);
    assert_eq!(contents(&store), [record!["k", 1], record!["k", 2]], "a later put survives");
}

#[test]
fn only_the_next_write_is_applied() {
    let mut store = opened(Table::Set);
    let write = |n: i64| Write::Put(record!["k", n]);
    let mut apply = |n, counter, seq| store.apply(&write(n), &at(counter, "a", seq), T0);
    assert_eq!(apply(2, 1, 2), Err(ApplyError::Gap { expected: 1, given: 2 }));
    assert_eq!(apply(1, 1, 1), Ok(Step::Applied { removed: 0 }));
    assert_eq!(apply(9, 1, 1), Ok(Step::Duplicate));
    assert_eq!(apply(2, 2, 2), Err(ApplyError::UnknownEpoch { given: epoch(2, "a") }));
    assert_eq!(apply(2, 1, 2), Ok(Step::Applied { removed: 0 }));
    assert_eq!(contents(&store), [record!["k", 2]]);
    store.open_epoch(&epoch(2, "b"), Some(&at(1, "a", 2))).unwrap();
    let stale = store.apply(&write(3), &at(1, "a", 3), T0).unwrap_err();
    assert_eq!(stale, ApplyError::StaleEpoch { given: epoch(1, "a"), current: epoch(2, "b") });
    assert_eq!(store.next_version(), Some(at(2, "b", 3)), "sequence numbers continue across epochs");
    let short = store.apply(&Write::Put(record![]), &at(2, "b", 3), T0).unwrap_err();
    assert!(matches!(short, ApplyError::Malformed(CacheError::RecordTooShort { field: 0, .. })));
    assert_eq!(store.applied(), Some(&at(1, "a", 2)), "the store is unchanged");
}

#[test]
fn epochs_open_only_on_their_base() {
    let mut store = opened(Table::Set);
    put(&mut store, record!["k", 1]);
    put(&mut store, record!["k", 2]);
    let mut open = |counter, base: Option<Version>| store.open_epoch(&epoch(counter, "b"), base.as_ref());
    assert_eq!(open(2, Some(at(1, "a", 3))), Err(EpochError::Behind));
    assert_eq!(open(2, Some(at(1, "a", 1))), Err(EpochError::Ahead));
    assert_eq!(open(2, None), Err(EpochError::Ahead));
    assert_eq!(open(2, Some(at(2, "b", 2))), Err(EpochError::Unsound { base: at(2, "b", 2) }));
    assert_eq!(open(2, Some(at(1, "a", 2))), Ok(()));
    assert_eq!(open(2, Some(at(1, "a", 2))), Ok(()), "reopening is idempotent");
    assert_eq!(open(1, Some(at(1, "a", 2))), Err(EpochError::Stale { current: epoch(2, "b") }));
}

#[test]
fn an_absent_key_has_a_version() {
    let mut store = opened(Table::Set);
    let version = |store: &Store, key: &str| store.read(&key.into()).version;
    assert_eq!(version(&store, "k"), None, "the key was never written");
    put(&mut store, record!["k", 1]);
    assert_eq!(version(&store, "k"), Some(at(1, "a", 1)));
    next(&mut store, &Write::DeleteKeys(vec!["k".into()]));
    assert_eq!(version(&store, "k"), Some(at(1, "a", 2)));
    assert_eq!(store.purge(T0, T0, &at(1, "a", 2), 9), 1);
    assert_eq!(version(&store, "k"), Some(at(1, "a", 2)), "the purge watermark bounds the delete");
    put(&mut store, record!["k", 2]);
    next(&mut store, &Write::DeleteAll);
    assert_eq!(version(&store, "k"), Some(at(1, "a", 4)));
    assert_eq!((store.len(), store.bytes(), store.digest()), (0, 0, Digest::default()));
}

#[test]
fn tombstones_wait_for_time_and_for_all_owners() {
    let mut store = opened(Table::Set);
    let second = Duration::from_secs(1);
    put(&mut store, record!["k", 1]);
    let delete = |key: &str| Write::DeleteKeys(vec![key.into()]);
    store.apply(&delete("k"), &at(1, "a", 2), second * 10).unwrap();
    store.apply(&delete("j"), &at(1, "a", 3), second * 11).unwrap();
    let all = at(1, "a", 9);
    assert_eq!(store.purge(second * 19, second * 10, &all, 9), 0, "the TTL has not elapsed");
    assert_eq!(store.purge(second * 99, second * 10, &at(1, "a", 1), 9), 0, "an owner lacks the tombstone");
    assert_eq!((store.tombstones(), store.purged_through()), (2, None));
    assert_eq!(store.purge(second * 20, second * 10, &all, 9), 1, "only the older tombstone is due");
    assert_eq!(store.purged_through(), Some(&at(1, "a", 2)));
    assert_eq!(store.purge(second * 99, second * 10, &all, 0), 0, "the work budget is zero");
    assert_eq!(store.purge(second * 99, second * 10, &all, 9), 1);
    assert_eq!((store.tombstones(), store.bytes()), (0, 0));
    store.check_invariants().unwrap();
}

#[test]
fn tombstones_do_not_accumulate() {
    let mut store = opened(Table::Set);
    for _ in 0..5000 {
        put(&mut store, record!["k", 1]);
        let version = store.next_version().unwrap();
        store.apply(&Write::DeleteKeys(vec!["k".into()]), &version, T0).unwrap();
    }
    let queued = store.retention.queue().len();
    assert!(queued < 1100, "{queued}");
    assert_eq!(store.tombstones(), 1);
    assert_eq!(store.purge(T0, T0, &at(1, "a", 99_999), 9999), 1);
}

#[test]
fn a_merge_reports_the_loser_and_only_in_a_conflict() {
    let base = [Write::Put(record!["k", 0]), Write::Put(record!["j", 0])];
    let left = [Write::Put(record!["k", 1])];
    let right = [Write::Put(record!["k", 2]), Write::Put(record!["j", 2])];
    let [mut a, b] = split(Table::Set, &base, &left, &right);
    let losers = merge(&mut a, &b, 0);
    assert_eq!(contents(&a), [record!["j", 2], record!["k", 2]]);
    let lost = Loser {
        key: Some("k".into()),
        record: Some(record!["k", 1]),
        version: at(2, "a", 3),
        by: at(2, "b", 3),
    };
    assert_eq!(losers, [lost], "j changed on one side only");
}

// Catches: not reporting a delete that remains as a tombstone but is overridden by the other side's put.
#[test]
fn a_delete_overridden_by_a_concurrent_put_is_reported_from_either_side() {
    let delete_key = Write::DeleteKeys(vec!["k".into()]);
    let delete_record = Write::DeleteRecords(vec![record!["k", 1]]);
    let key = Some(Term::from("k"));
    let deletes = [(delete_key, key.clone()), (delete_record, key), (Write::DeleteAll, None)];
    for table in TABLES {
        for (delete, key) in deletes.clone() {
            let base = [Write::Put(record!["k", 1]), Write::Put(record!["j", 1])];
            // Primary b sorts higher, so its put wins.
            let [a, b] = split(table, &base, std::slice::from_ref(&delete), &[Write::Put(record!["k", 1])]);
            let lost = Loser { key, record: None, version: at(2, "a", 3), by: at(2, "b", 3) };
            for (ours, theirs) in [(&a, &b), (&b, &a)] {
                let mut ours = ours.clone();
                let reported: Vec<_> = merge(&mut ours, theirs, 1 << 20);
                assert_eq!(reported.as_slice(), std::slice::from_ref(&lost), "{table} {delete:?}");
                assert!(contents(&ours).contains(&record!["k", 1]));
            }
            // A put that follows the delete on the same side is no conflict.
            let [a, b] = split(table, &base, &[], &[delete.clone(), Write::Put(record!["k", 1])]);
            assert_eq!(merge(&mut b.clone(), &a, 1 << 20), [], "{table} {delete:?}");
            assert_eq!(merge(&mut a.clone(), &b, 1 << 20), [], "{table} {delete:?}");
        }
    }
}

#[test]
fn an_inconsistent_header_is_refused() {
    let mut store = opened(Table::Set);
    put(&mut store, record!["k", 1]);
    let header = store.snapshot_header();
    assert!(Store::from_header(&config(Table::Set), header.clone()).is_ok());
    let refused = |change: fn(&mut SnapshotHeader)| {
        let mut header = header.clone();
        change(&mut header);
        Store::from_header(&config(Table::Set), header).is_err()
    };
    assert!(refused(|header| header.applied = Some(at(2, "a", 1))));
    assert!(refused(|header| header.lineage.push(epoch(1, "a"), None)));
    assert!(refused(|header| header.lineage.push(epoch(2, "a"), Some(at(1, "a", 7)))));
}

#[test]
fn a_large_bag_under_one_key_is_exported_in_chunks() {
    let mut store = opened(Table::DuplicateBag);
    (0..100).for_each(|n: i64| put(&mut store, record!["k", n % 10]));
    let (mut chunks, mut all, mut cursor) = (0, Vec::new(), None);
    loop {
        let chunk = store.chunk(cursor.as_ref(), 1000);
        assert!(chunk.entries.len() <= 3);
        chunks += 1;
        all.extend(chunk.entries);
        cursor = chunk.next;
        if cursor.is_none() {
            break;
        }
    }
    assert!(chunks > 30);
    assert_eq!(all, entries(&store), "each entry appears once");
}

#[test]
fn cache_08_put_during_state_transfer() {
    for (later, kept) in [
        (Write::Put(record!["k", 2]), vec![record!["k", 2]]),
        (Write::DeleteKeys(vec!["k".into()]), vec![]),
        (Write::DeleteAll, vec![]),
    ] {
        let mut source = opened(Table::Set);
        put(&mut source, record!["k", 1]);
        let mut newcomer = Store::from_header(&config(Table::Set), source.snapshot_header()).unwrap();
        let held_back = source.chunk(None, 1 << 20);
        let version = source.next_version().unwrap();
        newcomer.apply(&later, &version, T0).unwrap();
        newcomer.install(&held_back.entries, T0).unwrap();
        assert_eq!(contents(&newcomer), kept, "{later:?}");
        next(&mut source, &later);
        assert_eq!(newcomer.digest(), source.digest());
    }
}

#[test]
fn cache_10_tombstone_floor() {
    let mut store = opened(Table::Set);
    put(&mut store, record!["k", 1]);
    let old = Entry::DeletedKey { key: "k".into(), version: store.next_version().unwrap() };
    // Time does not order writes: the clock may go backwards between the delete and the put.
    store.apply(&Write::DeleteKeys(vec!["k".into()]), old.version(), Duration::from_secs(1000)).unwrap();
    let version = store.next_version().unwrap();
    assert!(version > *old.version());
    store.apply(&Write::Put(record!["k", 2]), &version, Duration::from_secs(500)).unwrap();
    store.install(&[old], T0).unwrap();
    assert_eq!(contents(&store), [record!["k", 2]]);
}

#[test]
fn cache_11_clock_back_write_ignored() {
    let mut store = opened(Table::Set);
    store.apply(&Write::Put(record!["k", 1]), &at(1, "a", 1), Duration::from_secs(10)).unwrap();
    store.open_epoch(&epoch(2, "b"), Some(&at(1, "a", 1))).unwrap();
    store.apply(&Write::Put(record!["k", 2]), &at(2, "b", 2), Duration::ZERO).unwrap();
    assert_eq!(contents(&store), [record!["k", 2]]);
}

// Catches: reporting only the losers that are newer than the common write.
#[test]
fn a_losing_write_from_a_third_side_is_reported() {
    let put = |key: &str| Write::Put(record![key, 1]);
    let [mut a, b] = split(Table::Set, &[], &[put("j")], &[put("k")]);
    let base = a.applied().cloned();
    a.open_epoch(&epoch(4, "a"), base.as_ref()).unwrap();
    next(&mut a, &put("i"));
    let mut c = a.clone();
    let k = Loser {
        key: Some("k".into()),
        record: Some(record!["k", 1]),
        version: at(2, "b", 1),
        by: at(7, "c", 3),
    };
    assert_eq!(merge(&mut a, &b, 0), [], "no conflict yet");
    let common = c.applied().cloned();
    assert!(Some(&k.version) < common.as_ref(), "the write predates the divergence of a and c");
    c.open_epoch(&epoch(7, "c"), common.as_ref()).unwrap();
    next(&mut c, &Write::DeleteAll);
    assert_eq!(merge(&mut c, &a, 0), [k]);
}

#[test]
fn cache_13_merge_drops_primary_only() {
    // The delete wins the merge and reaches the backup through the log, so a failover cannot resurrect k.
    let base = [Write::Put(record!["k", 0])];
    let delete = [Write::Nothing, Write::DeleteKeys(vec!["k".into()])];
    let [mut primary, other] = split(Table::Set, &base, &[Write::Put(record!["k", 1])], &delete);
    let mut replica = primary.clone();
    let common = primary.common_write(&other.snapshot_header());
    let (write, losers) = primary.plan_merge(common.as_ref(), &entries(&other)).unwrap();
    assert_eq!(losers.len(), 1);
    for copy in [&mut primary, &mut replica] {
        copy.open_epoch(&epoch(3, "a"), Some(&at(2, "a", 2))).unwrap();
        next(copy, &write);
        assert!(copy.is_empty());
    }
    assert_eq!(entries(&primary), entries(&replica));
}

#[test]
fn writes_and_entries_round_trip() {
    let version = at(1, "a", 1);
    let write = Write::Merge(vec![
        Entry::Put { record: record!["k", 1], version: version.clone() },
        Entry::DeletedKey { key: "k".into(), version: version.clone() },
        Entry::DeletedRecord { record: record!["k"], version: version.clone() },
        Entry::DeletedAll { version },
    ]);
    let bytes = postcard::to_stdvec(&write).unwrap();
    assert_eq!(postcard::from_bytes::<Write>(&bytes).unwrap(), write);
}

// Catches: an index that loses its order or a key when leaves split or the slab is compacted; a purge queue that
// keeps the old slot IDs.
#[test]
fn many_keys_stay_ordered_through_growth_and_compaction() {
    let mut store = opened(Table::Set);
    let apply = |store: &mut Store, write: Write, now| {
        store.apply(&write, &store.next_version().unwrap(), now).unwrap();
    };
    let scattered = || (0..2_000i64).map(|n| n * 7_919 % 2_000 - 1_000);
    scattered().for_each(|key| apply(&mut store, Write::Put(record![key, "v"]), T0));
    let second = Duration::from_secs(1);
    for (remainder, now) in [(1, T0), (2, second)] {
        let keys = scattered().filter(|key| key.rem_euclid(3) == remainder).map(Term::from).collect();
        apply(&mut store, Write::DeleteKeys(keys), now);
    }
    let kept: Vec<_> = (-1_000..1_000i64).filter(|key| key % 3 == 0).map(|key| record![key, "v"]).collect();
    for (now, purged) in [(second, 666), (2 * second, 667)] {
        let before = store.slots.heap_bytes();
        assert_eq!(store.purge(now, second, &at(1, "a", 9_999), usize::MAX), purged);
        store.check_invariants().unwrap();
        assert_eq!(contents(&store), kept);
        assert!(store.slots.heap_bytes() < before * 3 / 4);
    }
    assert_eq!(store.records_from(Some(&1.into())).next(), Some(record![3, "v"]));
}

// Catches: storing a record whose encoding cannot be decoded again.
#[test]
fn an_invalid_term_is_refused() {
    let mut store = opened(Table::Set);
    for write in [Write::Put(record!["k", f64::NAN]), Write::DeleteKeys(vec![f64::NAN.into()])] {
        let refused = store.apply(&write, &at(1, "a", 1), T0);
        assert!(matches!(refused, Err(ApplyError::Malformed(CacheError::Term(_)))), "{refused:?}");
    }
}

#[test]
fn a_slot_takes_40_bytes() {
    assert!(size_of::<Option<Slot>>() <= 40);
}

// Catches: expiring by a replaced record's deadline; no tombstone, so that an older or the same put returns.
#[test]
fn an_expired_record_leaves_a_tombstone_with_its_version() {
    let second = Duration::from_secs(1);
    for table in [Table::Set, Table::Bag] {
        let mut store = opened(table);
        put(&mut store, record!["k", 1]);
        let mut late = entries(&store);
        for ttl in [1, 3] {
            put(&mut store, record!["k", 1].with_deadline(Some(ttl * second)));
        }
        late.extend(entries(&store));
        store.expire(2 * second);
        assert_eq!((store.len(), store.next_deadline()), (1, Some(3 * second)), "{table}");
        store.expire(3 * second);
        store.install(&late, T0).unwrap();
        store.check_invariants().unwrap();
        assert_eq!((store.len(), store.tombstones()), (0, 1), "{table}");
        assert_eq!(store.read(&"k".into()).version, Some(at(1, "a", 3)));
    }
}

// Catches: a victim whose delete was never applied staying outside the queues for ever.
#[test]
fn eviction_spares_used_keys_and_retries_its_victims() {
    let mut store = Store::new(&config(Table::Set).max_memory(Some(1 << 20)));
    store.open_epoch(&epoch(1, "a"), None).unwrap();
    (0..40i64).for_each(|key| put(&mut store, record![key]));
    store.records_of(&0.into());
    assert_eq!(store.plan_eviction(1), [Term::from(1)]);
    assert_eq!(store.plan_eviction(u64::MAX), Vec::from_iter((2..40i64).chain([1, 0]).map(Term::from)));
}
