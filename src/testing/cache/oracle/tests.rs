//! Tests the cache oracle on scripted histories: it must report each violation and accept each legal outcome.

use std::time::Duration;

use super::*;
use crate::cache::store::Write;
use crate::cache::{CacheConfig, PartitionId, Record};
use crate::types::{Incarnation, NodeId, Peer};

fn epoch(counter: u64, node: &str) -> Epoch {
    Epoch::new(counter, Peer::new(NodeId::new(node).unwrap(), Incarnation::MIN))
}

fn version(counter: u64, node: &str, seq: u64) -> Version {
    Version::new(epoch(counter, node), seq)
}

struct Fixture(Oracle);

impl Fixture {
    fn new(kind: Kind) -> Self {
        Self(Oracle::new(kind, true, 1, 8))
    }

    fn begin(&mut self, session: usize, what: OpKind, mode: WriteMode) -> usize {
        let mut op = Op::new(0, 0, session, what);
        op.write_mode = mode;
        self.0.begin(op)
    }

    /// Begins a put of one record. Returns the operation and the record's number.
    fn put(&mut self, session: usize, key: i64, mode: WriteMode) -> (usize, i64) {
        let number = self.0.next_record();
        (self.begin(session, OpKind::Put(vec![(key, number)]), mode), number)
    }

    /// Begins and acknowledges a put. Returns the record's number.
    fn kept(&mut self, key: i64, mode: WriteMode, at: Version) -> i64 {
        let (op, number) = self.put(0, key, mode);
        self.0.succeed(op, Some(at), None).unwrap();
        number
    }

    fn read(&mut self, mode: ReadMode, key: i64, seen: &[i64]) -> Result<(), Violation> {
        let mut op = Op::new(1, 0, 1, OpKind::Get(key));
        op.read_mode = mode;
        op.token = self.0.token(1, 0);
        let op = self.0.begin(op);
        let seen: Vec<(i64, i64)> = seen.iter().map(|number| (key, *number)).collect();
        self.0.succeed(op, None, Some(&seen))
    }
}

fn promise(result: Result<(), Violation>) -> &'static str {
    result.map_or_else(|violation| violation.promise, |()| "kept")
}

#[test]
fn an_acknowledged_write_that_is_not_seen_is_lost() {
    let mut fixture = Fixture::new(Kind::Whole);
    let old = fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
    let new = fixture.kept(1, WriteMode::Sync, version(1, "a", 2));
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[new])), "kept");
    assert_eq!(promise(fixture.read(ReadMode::Quorum, 1, &[old])), "lost");
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[])), "lost");
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[old])), "kept", "a local read may be stale");
}

#[test]
fn a_crash_may_take_async_writes_and_no_others() {
    let mut fixture = Fixture::new(Kind::Whole);
    fixture.kept(1, WriteMode::Async, version(1, "a", 1));
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[])), "lost");
    fixture.0.crash();
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[])), "kept");
    fixture.kept(1, WriteMode::Sync, version(2, "b", 1));
    fixture.0.crash();
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[])), "lost");
}

#[test]
fn a_resurrected_record_is_a_violation() {
    let mut fixture = Fixture::new(Kind::Whole);
    let number = fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
    let delete = fixture.begin(0, OpKind::DeleteKeys(vec![1]), WriteMode::Sync);
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[])), "kept", "a delete is in progress");
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[number])), "kept");
    fixture.0.succeed(delete, Some(version(1, "a", 2)), None).unwrap();
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[])), "kept");
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[number])), "resurrected");
    let other = fixture.kept(2, WriteMode::Sync, version(1, "a", 3));
    let delete = fixture.begin(0, OpKind::DeleteMatch(class_of(other)), WriteMode::Sync);
    fixture.0.succeed(delete, Some(version(1, "a", 4)), None).unwrap();
    assert_eq!(promise(fixture.read(ReadMode::Primary, 2, &[other])), "resurrected");
}

#[test]
fn a_record_that_was_never_written_is_a_violation() {
    let mut fixture = Fixture::new(Kind::Wild);
    let (op, number) = fixture.put(0, 1, WriteMode::Sync);
    fixture.0.fail(op, &CacheError::Busy).unwrap();
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[number])), "visible");
    let (op, number) = fixture.put(0, 1, WriteMode::Sync);
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[number])), "kept");
    assert_eq!(promise(fixture.0.fail(op, &CacheError::Busy)), "visible");
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[77])), "invented");
    assert_eq!(promise(fixture.read(ReadMode::Local, 2, &[number])), "invented", "under another key");
}

#[test]
fn a_session_sees_its_own_writes() {
    let mut fixture = Fixture::new(Kind::Wild);
    let (op, old) = fixture.put(1, 1, WriteMode::Async);
    fixture.0.succeed(op, Some(version(1, "a", 1)), None).unwrap();
    let (op, new) = fixture.put(1, 1, WriteMode::Async);
    fixture.0.succeed(op, Some(version(1, "a", 2)), None).unwrap();
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[new])), "kept");
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[old])), "session");
    let lost = CacheError::WriteLost { partition: PartitionId::new(0), version: version(1, "a", 2) };
    let op = fixture.0.begin(Op::new(1, 0, 1, OpKind::Get(1)));
    fixture.0.fail(op, &lost).unwrap();
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[old])), "kept", "the session received WriteLost");

    let mut fixture = Fixture::new(Kind::Whole);
    let (op, _) = fixture.put(1, 1, WriteMode::Sync);
    fixture.0.succeed(op, Some(version(1, "a", 2)), None).unwrap();
    let op = fixture.0.begin(Op::new(1, 0, 1, OpKind::Get(1)));
    assert_eq!(promise(fixture.0.fail(op, &lost)), "session", "the write is safe");
}

#[test]
fn epochs_and_versions_must_be_unique() {
    let mut fixture = Fixture::new(Kind::Wild);
    let (a, b) = (epoch(1, "a"), epoch(1, "b"));
    assert_eq!(promise(fixture.0.serves(0, &a, (0, 1, 1), &a.primary)), "kept");
    assert_eq!(promise(fixture.0.serves(0, &a, (0, 1, 1), &a.primary)), "kept");
    assert_eq!(promise(fixture.0.serves(0, &a, (0, 1, 2), &a.primary)), "epoch", "opened again");
    assert_eq!(promise(fixture.0.serves(0, &b, (0, 1, 1), &a.primary)), "epoch", "another node's epoch");
    fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
    let (op, _) = fixture.put(0, 1, WriteMode::Sync);
    assert_eq!(promise(fixture.0.succeed(op, Some(version(1, "a", 1)), None)), "version");
    let base = |seq| [(epoch(1, "a"), None), (epoch(2, "a"), Some(version(1, "a", seq)))];
    assert_eq!(promise(fixture.0.history(0, &base(3))), "kept");
    assert_eq!(promise(fixture.0.history(0, &base(4))), "epoch");
}

fn record(key: i64, number: i64) -> Record {
    Record::new([key.into(), number.into(), class_of(number).into()])
}

fn store(epochs: &[(Epoch, Option<Version>)], writes: &[(Write, Version)]) -> Store {
    let mut store = Store::new(&CacheConfig::default());
    let mut epochs = epochs.iter();
    for (write, version) in writes {
        while store.epoch() != Some(&version.epoch) {
            let (epoch, base) = epochs.next().unwrap();
            store.open_epoch(epoch, base.as_ref()).unwrap();
        }
        store.apply(write, version, Duration::ZERO).unwrap();
    }
    store
}

#[test]
fn a_replica_must_hold_every_write_in_its_lineage() {
    let mut fixture = Fixture::new(Kind::Wild);
    let number = fixture.kept(1, WriteMode::Async, version(1, "a", 1));
    fixture.kept(2, WriteMode::Async, version(1, "a", 2));
    let begun = [(epoch(1, "a"), None)];
    let put = (Write::Put(record(1, number)), version(1, "a", 1));
    let behind = store(&begun, std::slice::from_ref(&put));
    assert_eq!(promise(fixture.0.check_replica(0, "n0", &behind)), "kept");
    let hole = store(&begun, &[put, (Write::Nothing, version(1, "a", 2))]);
    assert_eq!(promise(fixture.0.check_replica(0, "n0", &hole)), "hole");
}

#[test]
fn a_delete_that_both_sides_of_a_split_made_is_not_lost() {
    let deleted = |fixture: &mut Fixture, at: Version| {
        let op = fixture.begin(0, OpKind::DeleteKeys(vec![1]), WriteMode::Async);
        fixture.0.succeed(op, Some(at), None).unwrap();
    };
    let begun = [(epoch(2, "b"), None)];
    let write = |key: i64| Write::DeleteKeys(vec![Term::from(key)]);
    let mut fixture = Fixture::new(Kind::Split);
    deleted(&mut fixture, version(1, "a", 1));
    let other = store(&begun, &[(write(2), version(2, "b", 1))]);
    assert_eq!(promise(fixture.0.account(0, &other)), "unreported", "another key");
    deleted(&mut fixture, version(2, "b", 1));
    let same = store(&begun, &[(write(1), version(2, "b", 1))]);
    assert_eq!(promise(fixture.0.account(0, &same)), "kept");
}

// Guards against a false alarm: the other side made the same delete, with an unknown outcome.
#[test]
fn a_delete_merged_into_a_later_one_is_tracked_through_it() {
    let delete = |key: i64| Write::DeleteKeys(vec![key.into()]);
    let said = |at: &Version| vec![Entry::DeletedKey { key: 1.into(), version: at.clone() }];
    let (a, b, c) = (version(1, "a", 1), version(2, "b", 1), version(4, "c", 1));
    let with = |key: i64, last: &Store, again: bool| {
        let mut fixture = Fixture::new(Kind::Split);
        deleted(&mut fixture, 1, a.clone());
        let other = fixture.begin(2, OpKind::DeleteKeys(vec![key]), WriteMode::Sync);
        fixture.0.abandon(other);
        // b merges it, with other writes, in an epoch that is later abandoned.
        let epochs = [(epoch(2, "b"), None), (epoch(3, "b"), Some(b.clone()))];
        let writes = [(delete(key), b.clone()), (Write::Nothing, version(3, "b", 2))];
        let mut copy = store(&epochs, &writes);
        copy.apply(&Write::Merge(said(&a)), &version(3, "b", 3), Duration::ZERO).unwrap();
        fixture.0.merges(0, &said(&a), &copy, copy.applied());
        if again {
            fixture.0.merges(0, &said(&b), last, last.applied());
        }
        promise(fixture.0.account(0, last))
    };
    let goes_on = store(
        &[(epoch(2, "b"), None), (epoch(4, "c"), Some(b.clone()))],
        &[(delete(1), b.clone()), (Write::Nothing, version(4, "c", 2))],
    );
    assert_eq!(with(1, &goes_on, false), "kept");
    assert_eq!(with(2, &goes_on, false), "unreported", "b had deleted another key");
    let mut apart = store(&[(epoch(4, "c"), None)], &[(Write::Merge(said(&b)), c.clone())]);
    apart.purge(Duration::from_secs(9), Duration::ZERO, &c, 10);
    assert_eq!(with(1, &apart, true), "kept", "the later delete was merged");
    assert_eq!(with(1, &apart, false), "unreported", "no merge was observed");
}

// Guards against a false alarm: a delete by pattern removed the write on its own side, and a later delete of
// the key won the merge.
#[test]
fn records_removed_by_a_pattern_delete_need_not_be_reported() {
    for (class, outcome) in [(0, "kept"), (1, "unreported")] {
        let mut fixture = Fixture::new(Kind::Split);
        fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
        // A record of class 1, on the other side.
        fixture.kept(1, WriteMode::Sync, version(2, "b", 0));
        let op = fixture.begin(0, OpKind::DeleteMatch(class), WriteMode::Sync);
        fixture.0.succeed(op, Some(version(1, "a", 2)), None).unwrap();
        let other =
            store(&[(epoch(2, "b"), None)], &[(Write::DeleteKeys(vec![Term::from(1)]), version(2, "b", 1))]);
        let op = fixture.begin(0, OpKind::DeleteKeys(vec![1]), WriteMode::Sync);
        fixture.0.succeed(op, Some(version(2, "b", 1)), None).unwrap();
        assert_eq!(promise(fixture.0.account(0, &other)), outcome, "class {class}");
    }
}

#[test]
fn writes_lost_in_a_split_must_be_reported() {
    let loser =
        |key: i64, at: Version, by: Version| Loser { key: Some(key.into()), record: None, version: at, by };
    // b started empty, and a lost the merge.
    let other = store(&[(epoch(2, "b"), None)], &[(Write::Put(record(9, 0)), version(2, "b", 1))]);
    let lost = || {
        let mut fixture = Fixture::new(Kind::Split);
        fixture.kept(9, WriteMode::Sync, version(2, "b", 1));
        fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
        fixture
    };
    assert_eq!(promise(lost().0.account(0, &other)), "unreported");
    let mut fixture = lost();
    fixture.0.conflict(0, loser(1, version(1, "a", 1), version(2, "b", 1)), false).unwrap();
    assert_eq!(promise(fixture.0.account(0, &other)), "kept");
    let mut fixture = lost();
    fixture.0.conflict(0, loser(1, version(1, "a", 7), version(2, "b", 1)), false).unwrap();
    assert_eq!(promise(fixture.0.account(0, &other)), "kept", "a later write was reported");
    let mut fixture = lost();
    fixture.0.conflict(0, loser(2, version(1, "a", 1), version(2, "b", 1)), false).unwrap();
    assert_eq!(promise(fixture.0.account(0, &other)), "unreported", "another key");
}

/// Builds a replica with one epoch from these writes.
fn copy_of(writes: &[Write]) -> Store {
    let numbered = writes.iter().zip(1..).map(|(write, seq)| (write.clone(), version(1, "a", seq)));
    store(&[(epoch(1, "a"), None)], &numbered.collect::<Vec<_>>())
}

fn deleted(fixture: &mut Fixture, key: i64, at: Version) {
    let op = fixture.begin(0, OpKind::DeleteKeys(vec![key]), WriteMode::Sync);
    fixture.0.succeed(op, Some(at), None).unwrap();
}

#[test]
fn an_in_doubt_delete_excuses_no_loss_after_quiescence() {
    let lost = |rest: bool| {
        let mut fixture = Fixture::new(Kind::Whole);
        let op = fixture.begin(2, OpKind::DeleteKeys(vec![1]), WriteMode::Sync);
        fixture.0.fail(op, &CacheError::Timeout { applied: Applied::Unknown }).unwrap();
        if rest {
            fixture.0.settle();
        }
        fixture.kept(1, WriteMode::Sync, version(1, "a", 2));
        promise(fixture.read(ReadMode::Primary, 1, &[]))
    };
    assert_eq!(lost(false), "kept", "the delete may still take effect");
    assert_eq!(lost(true), "lost");

    // A settled put of unknown outcome must not reappear after a later delete.
    let mut fixture = Fixture::new(Kind::Whole);
    let (op, number) = fixture.put(2, 1, WriteMode::Sync);
    fixture.0.abandon(op);
    fixture.0.settle();
    deleted(&mut fixture, 1, version(1, "a", 2));
    assert_eq!(promise(fixture.read(ReadMode::Primary, 1, &[number])), "resurrected");
}

#[test]
fn a_missing_record_is_excused_by_a_delete_but_not_by_a_purge() {
    let forgetful = || {
        let mut copy = copy_of(&[Write::Put(record(2, 0)), Write::DeleteKeys(vec![1.into()])]);
        copy.purge(Duration::from_secs(9), Duration::ZERO, &version(1, "a", 2), 10);
        assert_eq!(copy.purged_through(), Some(&version(1, "a", 2)));
        copy
    };
    let with = |key: i64, is_set: bool| {
        let mut fixture = Fixture(Oracle::new(Kind::Wild, is_set, 1, 8));
        fixture.kept(key, WriteMode::Sync, version(1, "a", 1));
        deleted(&mut fixture, 1, version(1, "a", 2));
        promise(fixture.0.check_replica(0, "n0", &forgetful()))
    };
    for is_set in [true, false] {
        assert_eq!(with(2, is_set), "kept");
        assert_eq!(with(3, is_set), "hole", "another key was deleted");
    }

    // A delete that was settled before the put began cannot have removed it.
    let (writes, at) = ([Write::Nothing, Write::Nothing], version(1, "a", 1));
    for settled in [true, false] {
        let mut fixture = Fixture::new(Kind::Wild);
        let op = fixture.begin(2, OpKind::DeleteKeys(vec![1]), WriteMode::Sync);
        fixture.0.abandon(op);
        if settled {
            fixture.0.settle();
        }
        fixture.kept(1, WriteMode::Sync, at.clone());
        let mut copy = copy_of(&writes);
        copy.apply(&Write::DeleteKeys(vec![1.into()]), &version(1, "a", 3), Duration::ZERO).unwrap();
        let expected = if settled { "hole" } else { "kept" };
        assert_eq!(promise(fixture.0.check_replica(0, "n0", &copy)), expected);
    }
}

#[test]
fn a_delete_on_both_sides_of_a_split_may_remove_a_concurrent_put() {
    let with = |kind: Kind, meanwhile: bool| {
        let mut fixture = Fixture(Oracle::new(kind, true, 1, 8));
        let delete = fixture.begin(2, OpKind::DeleteKeys(vec![1]), WriteMode::Async);
        let end = |fixture: &mut Fixture| fixture.0.succeed(delete, Some(version(2, "a", 1)), None).unwrap();
        if meanwhile {
            fixture.kept(1, WriteMode::Sync, version(2, "b", 1));
            end(&mut fixture);
        } else {
            end(&mut fixture);
            fixture.kept(1, WriteMode::Sync, version(2, "b", 1));
        }
        // The delete's first attempt reached b after the put.
        let writes = [Write::Nothing, Write::DeleteKeys(vec![1.into()])];
        let numbered = writes.into_iter().zip(1..).map(|(write, seq)| (write, version(2, "b", seq)));
        let copy = store(&[(epoch(2, "b"), None)], &numbered.collect::<Vec<_>>());
        promise(fixture.0.check_replica(0, "n0", &copy))
    };
    assert_eq!(with(Kind::Split, true), "kept");
    assert_eq!(with(Kind::Split, false), "hole");
    assert_eq!(with(Kind::Whole, true), "hole");
}

#[test]
fn a_replica_must_hold_the_exact_record_of_a_write() {
    for is_set in [true, false] {
        let mut fixture = Fixture(Oracle::new(Kind::Wild, is_set, 1, 8));
        let number = fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
        let other = fixture.put(1, 1, WriteMode::Sync).1;
        assert_eq!(
            promise(fixture.0.check_replica(0, "n0", &copy_of(&[Write::Put(record(1, number))]))),
            "kept"
        );
        assert_eq!(
            promise(fixture.0.check_replica(0, "n0", &copy_of(&[Write::Put(record(1, other))]))),
            "hole"
        );
        assert_eq!(
            promise(fixture.0.check_replica(0, "n0", &copy_of(&[Write::Put(record(1, 9))]))),
            "invented"
        );
    }
}

#[test]
fn a_replica_that_applied_a_delete_must_not_hold_its_records() {
    let put =
        |fixture: &mut Fixture| Write::Put(record(1, fixture.kept(1, WriteMode::Sync, version(1, "a", 1))));
    let mut fixture = Fixture::new(Kind::Wild);
    let held = copy_of(&[put(&mut fixture), Write::Nothing]);
    deleted(&mut fixture, 1, version(1, "a", 2));
    assert_eq!(promise(fixture.0.check_replica(0, "n0", &held)), "hole");

    let mut fixture = Fixture::new(Kind::Wild);
    let held = copy_of(&[put(&mut fixture), Write::Nothing]);
    let op = fixture.begin(0, OpKind::DeleteMatch(class_of(0)), WriteMode::Sync);
    fixture.0.succeed(op, Some(version(1, "a", 2)), None).unwrap();
    assert_eq!(promise(fixture.0.check_replica(0, "n0", &held)), "hole");
}

#[test]
fn a_new_primary_must_have_every_acknowledged_write() {
    let empty = Store::new(&CacheConfig::default());
    let mut fixture = Fixture::new(Kind::Whole);
    assert_eq!(promise(fixture.0.check_new_primary(0, "n1", &empty)), "kept");
    let number = fixture.kept(1, WriteMode::Async, version(1, "a", 1));
    assert_eq!(promise(fixture.0.check_new_primary(0, "n1", &empty)), "lost");
    assert_eq!(
        promise(fixture.0.check_new_primary(0, "n1", &copy_of(&[Write::Put(record(1, number))]))),
        "kept"
    );
    fixture.0.crash();
    assert_eq!(
        promise(fixture.0.check_new_primary(0, "n1", &empty)),
        "kept",
        "a crash may lose an Async write"
    );
}

#[test]
fn an_acknowledged_sync_write_must_be_on_the_required_replicas() {
    let b = epoch(1, "b").primary;
    let written = |mode: WriteMode, acked: Option<u64>, requirement: Requirement| {
        let mut fixture = Fixture::new(Kind::Wild);
        if let Some(seq) = acked {
            fixture.0.acked(0, &b, &version(1, "a", seq));
        }
        let (op, _) = fixture.put(0, 1, mode);
        fixture.0.succeed(op, Some(version(1, "a", 5)), None).unwrap();
        promise(fixture.0.check_replica_count(op, requirement))
    };
    let sync = WriteMode::Sync;
    let one = Requirement { min_copies: 1, expected_nodes: None, here: None, former_owners: None };
    let two = Requirement { min_copies: 2, ..one };
    assert_eq!(written(sync, Some(5), two), "kept");
    assert_eq!(written(sync, Some(4), two), "copies", "the replica lacks the write");
    assert_eq!(written(sync, None, two), "copies");
    assert_eq!(written(WriteMode::Async, None, two), "kept");
    let majority = |owners| Requirement { here: Some((owners, 9)), ..one };
    assert_eq!(written(sync, None, majority(1)), "kept");
    assert_eq!(written(sync, None, majority(3)), "copies");
    let grown_from = |owners| Requirement { former_owners: Some(owners), ..majority(4) };
    assert_eq!(written(sync, Some(5), grown_from(2)), "kept");
    assert_eq!(written(sync, Some(5), grown_from(3)), "copies", "a former owner lacks the write");
    assert_eq!(written(sync, Some(5), Requirement { min_copies: 3, ..grown_from(2) }), "copies");
    let among = |nodes| Requirement { expected_nodes: Some(5), here: Some((1, nodes)), ..one };
    assert_eq!(written(sync, None, among(3)), "kept");
    assert_eq!(written(sync, None, among(2)), "expected nodes");
}

#[test]
fn a_delete_must_count_the_removed_records() {
    let count = |is_set: bool, class: bool, broke: bool, count: u64| {
        let mut fixture = Fixture(Oracle::new(Kind::Whole, is_set, 1, 8));
        fixture.kept(1, WriteMode::Sync, version(1, "a", 1));
        fixture.kept(1, WriteMode::Sync, version(1, "a", 2));
        fixture.put(3, 1, WriteMode::Sync);
        fixture.kept(2, WriteMode::Sync, version(1, "a", 3));
        let what = if class { OpKind::DeleteMatch(class_of(0)) } else { OpKind::DeleteKeys(vec![1]) };
        let op = fixture.begin(0, what, WriteMode::Sync);
        if broke {
            fixture.0.broke();
        }
        fixture.0.succeed(op, Some(version(1, "a", 4)), None).unwrap();
        promise(fixture.0.removed(op, count))
    };
    let all = |is_set, class| [0, 1, 2, 3, 4].map(|n| count(is_set, class, false, n) == "kept");
    assert_eq!(all(true, false), [false, true, false, false, false]);
    assert_eq!(all(false, false), [false, false, true, true, false], "one put is in progress");
    assert_eq!(all(true, true), [false, true, false, false, false], "one of the class was replaced");
    assert_eq!(all(false, true), [false, false, true, false, false]);
    assert_eq!(count(true, false, true, 0), "kept", "the delete may have run twice");
}

#[test]
fn a_discarded_replica_excuses_only_its_own_writes() {
    let other = store(&[(epoch(2, "b"), None)], &[(Write::Put(record(9, 0)), version(2, "b", 1))]);
    let discarded = copy_of(&[Write::Put(record(1, 1))]);
    let mut fixture = Fixture::new(Kind::Split);
    fixture.kept(9, WriteMode::Sync, version(2, "b", 1));
    let write = |fixture: &mut Fixture, key: i64, at: Version| {
        let (op, _) = fixture.put(1, key, WriteMode::Sync);
        fixture.0.succeed(op, Some(at), None).unwrap();
    };
    write(&mut fixture, 1, version(1, "a", 1));
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[])), "session");
    fixture.0.discard(0, Some(&discarded));
    assert_eq!(promise(fixture.read(ReadMode::Local, 1, &[])), "kept", "the discarded replica held it");
    assert_eq!(promise(fixture.0.account(0, &other)), "unreported", "the loss was not reported");
    let lower =
        |at: Version| Loser { key: Some(1.into()), record: None, version: at, by: version(1, "0", 9) };
    assert_eq!(promise(fixture.0.conflict(0, lower(version(1, "a", 1)), false)), "kept");
    assert_eq!(
        promise(fixture.0.conflict(0, lower(version(1, "a", 2)), false)),
        "conflict",
        "the replica did not hold it"
    );
    write(&mut fixture, 2, version(2, "b", 2));
    assert_eq!(promise(fixture.read(ReadMode::Local, 2, &[])), "session", "a write of the surviving side");
}

#[test]
fn a_merged_delete_may_leave_no_tombstone_in_a_purged_replica() {
    let of_b = |purged: bool| {
        let writes = [(Write::DeleteKeys(vec![5.into()]), version(1, "b", 1))];
        let mut copy = store(&[(epoch(1, "b"), None)], &writes);
        if purged {
            copy.purge(Duration::from_secs(9), Duration::ZERO, &version(1, "b", 1), 10);
        }
        copy
    };
    let with = |back: bool| {
        let mut fixture = Fixture(Oracle::new(Kind::Wild, true, 1, 8));
        let old = fixture.kept(1, WriteMode::Sync, version(1, "0", 1));
        deleted(&mut fixture, 1, version(1, "a", 1));
        // b has purged its tombstones, so its replica does not show whether it has had this delete.
        let merged = of_b(true);
        fixture.0.merges(
            0,
            &[Entry::DeletedKey { key: 1.into(), version: version(1, "a", 1) }],
            &merged,
            merged.applied(),
        );
        let mut copy = of_b(false);
        if back {
            copy = store(
                &[(epoch(1, "0"), None), (epoch(1, "b"), Some(version(1, "0", 1)))],
                &[
                    (Write::Put(record(1, old)), version(1, "0", 1)),
                    (Write::DeleteKeys(vec![5.into()]), version(1, "b", 2)),
                ],
            );
        }
        promise(fixture.0.check_replica(0, "n0", &copy))
    };
    assert_eq!((with(false), with(true)), ("kept", "hole"));
}

#[test]
fn a_loser_of_a_batch_is_reported_by_its_own_version() {
    let with = |lost: u64| {
        let mut fixture = Fixture(Oracle::new(Kind::Wild, false, 1, 8));
        let numbers: Vec<i64> = (0..3).map(|_| fixture.0.next_record()).collect();
        let put = OpKind::Put(numbers.iter().zip(1..).map(|(number, key)| (key, *number)).collect());
        let op = fixture.begin(1, put, WriteMode::Async);
        fixture.0.succeed(op, Some(version(1, "a", 3)), None).unwrap();
        let (version, by) = (version(1, "a", lost), version(2, "b", 1));
        let loser = Loser { key: Some(1.into()), record: Some(record(1, numbers[0])), version, by };
        fixture.0.conflict(0, loser, false).unwrap();
        promise(fixture.read(ReadMode::Primary, 1, &[]))
    };
    assert_eq!((with(1), with(3)), ("kept", "session"), "the record is the first of three");
}
