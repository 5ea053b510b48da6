//! Log commands against one store.

mod golden;
mod splits;

use super::archive::MAX_SEGMENTS;
use super::*;
use crate::types::{Incarnation, NodeId, Peer};

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone)]
struct Primary {
    store: Store,
    epoch: Epoch,
    max_messages: u64,
}

impl Primary {
    fn new(max_messages: u64) -> Self {
        let epoch = Epoch::new(0, Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN));
        let mut primary = Self { store: Store::new(&CacheConfig::default()), epoch, max_messages };
        primary.next_epoch();
        primary
    }

    fn next_epoch(&mut self) {
        self.epoch.counter += 1;
        self.store.open_epoch(&self.epoch, self.store.applied().cloned().as_ref()).unwrap();
    }

    fn plan(&self, action: Action) -> Result<Plan, CacheError> {
        let command = LogCommand::new("g".into(), 7, action);
        let command = LogCommand { serving: Some(self.epoch.clone()), nodes: 1, ..command };
        self.with_first_epoch(command).plan(&self.store, MergeRules::all(), Duration::ZERO)
    }

    /// Gives `command` a first epoch that no earlier command has had.
    fn with_first_epoch(&self, command: LogCommand) -> LogCommand {
        let first_epoch = Planner::new(&command, &self.store, MergeRules::all(), Duration::ZERO).new_epoch(0);
        LogCommand { first_epoch, ..command }
    }

    fn plan_append(&self, number: u64) -> Result<Plan, CacheError> {
        let retention =
            Retention { max_messages: self.max_messages, max_bytes: 1 << 20, max_age: HOUR, key_ttl: HOUR };
        self.plan(Action::Append(Append {
            number,
            messages: vec![(None, format!("{number:8}").into())],
            retention,
        }))
    }

    fn apply(&mut self, writes: &[Write]) {
        for write in writes {
            self.store.apply(write, &self.store.next_version().unwrap(), Duration::ZERO).unwrap();
        }
    }

    fn append(&mut self, number: u64) -> Appended {
        let plan = self.plan_append(number).unwrap();
        self.apply(&plan.writes);
        LogCommand::result(&plan.outcome.unwrap()).unwrap()
    }

    fn read(&self, from: u64) -> LogPage {
        LogCommand::result(&self.plan(Action::Read(from)).unwrap().outcome.unwrap()).unwrap()
    }
}

/// Returns `writes` in the layout that release 0.1.1 has stored: no provenances, split fields or pinned writers' records.
fn in_first_layout(writes: &[Write]) -> Vec<Write> {
    let convert = |write: &Write| {
        let Write::Put(record) = write else { return Some(write.clone()) };
        let key = record.get(0).unwrap().clone();
        let value = record.get(1).unwrap();
        let deadline = record.deadline().unwrap();
        let (start, rest) = postcard::take_from_bytes::<(bool, &[u8], u32)>(bytes_of(&key)).unwrap();
        match start {
            (true, ..) => Some(put(key, &Head { split: Trailer(None), ..decode(value).unwrap() }, deadline)),
            (_, _, Slot::MESSAGE) => Some(put(
                key,
                &Stored::<Bytes> { provenance: Trailer(None), ..decode(value).unwrap() },
                deadline,
            )),
            (_, _, Slot::WRITER) if postcard::from_bytes::<(u64, Mark)>(rest).is_ok() => None,
            _ => Some(write.clone()),
        }
    };
    writes.iter().filter_map(convert).collect()
}

// Catches: rewriting earlier messages; a tombstone or a record for each message ever appended.
#[test]
fn an_append_costs_the_same_however_long_the_log_is() {
    let mut primary = Primary::new(1000);
    let len = |write: &Write| if let Write::Put(record) = write { record.encoded_len() } else { 1000 };
    // A writer's first append in an epoch also pins its record.
    primary.append(1);
    for number in 2..3000 {
        let writes = primary.plan_append(number).unwrap().writes;
        let bytes: usize = writes.iter().map(len).sum();
        assert!(writes.len() == 3 && bytes < 200, "{number}: {writes:?}");
        primary.apply(&writes);
    }
    assert_eq!((primary.store.len(), primary.store.tombstones()), (1003, 0));
}

// Catches: writing the head first; trusting a record that the head does not cover; reusing a mark.
#[test]
fn a_takeover_from_any_prefix_appends_once() {
    let mut backup = Primary::new(10);
    backup.append(1);
    let plan = backup.plan_append(2).unwrap();
    let first: Appended = LogCommand::result(&plan.outcome.unwrap()).unwrap();
    for count in 0..=plan.writes.len() {
        let mut successor = backup.clone();
        successor.apply(&plan.writes[..count]);
        successor.next_epoch();
        let again = successor.append(2);
        assert_eq!((again.end.offset, again == first), (2, count == plan.writes.len()));
        assert_eq!(successor.read(1).payloads.len(), 2);
        assert!(successor.plan_append(1).is_err(), "a delayed attempt");
    }
}

// Catches: messages of old epochs that are never deleted; slots that collide after the limit was raised.
#[test]
fn epochs_and_changed_limits_keep_the_log_bounded() {
    let mut primary = Primary::new(1000);
    for number in 1..200 {
        primary.next_epoch();
        primary.append(number);
    }
    let messages = encode(&(false, Bytes::from("g"), Slot::MESSAGE));
    primary.next_epoch();
    for (numbers, max_messages) in [(200..210, 3), (210..220, 8), (220..221, 2)] {
        primary.max_messages = max_messages;
        numbers.for_each(|number| drop(primary.append(number)));
        let stored = primary.store.pairs_with_prefix(bytes_of(&messages)).count();
        assert_eq!([primary.read(1).payloads.len(), stored], [max_messages as usize; 2]);
    }
}

// Catches: a store that takes other records for empty heads, or misses one.
#[test]
fn a_store_counts_only_the_heads_that_reads_write() {
    let mut primary = Primary::new(10);
    let plan = primary.plan(Action::Read(1)).unwrap();
    primary.apply(&plan.writes);
    assert_eq!((primary.store.len(), primary.store.empty_head_bytes()), (1, primary.store.bytes()));
    primary.append(1);
    assert_eq!(primary.store.empty_head_bytes(), 0);
    let similar_key = Bytes::from_static(&[3, 0]);
    assert!(!crate::cache::kind::is_empty_head(bytes_of(&Slot::Key(&similar_key, None).key(&similar_key))));
}

// Catches: reading across an evicted message; reusing marks in one cache epoch after the head was evicted.
#[test]
fn evicted_records_are_noticed() {
    let mut primary = Primary::new(100);
    let end = (1..=20).map(|number| primary.append(number).end).last().unwrap();
    let key = |slot: Slot<'_>| encode(&(matches!(slot, Slot::Head(_)), Bytes::from("g"), slot));
    primary.apply(&[Write::DeleteKeys(
        (5..=10).map(|slot| key(Slot::Message { epoch: end.epoch, slot })).collect(),
    )]);
    let covered = |page: LogPage| (page.start, page.payloads.len());
    assert_eq!([1, 5, 21].map(|from| covered(primary.read(from))), [(1, 4), (11, 10), (21, 0)]);
    primary.apply(&[Write::DeleteKeys(vec![key(Slot::Head(Some(&primary.epoch)))])]);
    assert_ne!(primary.append(21).end.epoch, end.epoch);
}

/// A change here breaks rolling upgrades.
#[test]
fn golden_bytes_of_commands_records_and_results() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let retention = Retention { max_messages: 2, max_bytes: 3, max_age: HOUR, key_ttl: HOUR };
    let append = Append { number: 1, messages: vec![(Some("k".into()), "p".into())], retention };
    let (mut primary, mut found) = (Primary::new(2), Vec::new());
    for action in [Action::Append(append), Action::Read(1)] {
        let command = LogCommand::new("g".into(), 7, action.clone());
        found.push(hex(&postcard::to_stdvec(&crate::cache::operation::WriteCommand::LegacyLog(Box::new(
            command,
        )))
        .unwrap()));
        let plan = primary.plan(action).unwrap();
        primary.apply(&in_first_layout(&plan.writes));
        found.push(hex(&postcard::to_stdvec(&plan.outcome).unwrap()));
    }
    found.extend(primary.store.records().map(|(record, _)| hex(&record.encode().unwrap())));
    let golden = [
        "0501670701010101016b01700203901c00901c00",
        "01030101180616f1bc84d0a2cdff9b1f00c38bd1dcfcf2c3d7aa010100",
        "050167070001",
        "0103010121061f02f1bc84d0a2cdff9b1f0001c38bd1dcfcf2c3d7aa01010201010101010170",
        "0802060f00016700c38bd1dcfcf2c3d7aa0101060401000170",
        "0802060700016701016b00060bc38bd1dcfcf2c3d7aa0101",
        "0802061100016701016b01c38bd1dcfcf2c3d7aa01060bc38bd1dcfcf2c3d7aa0101",
        "080206050001670207061701f1bc84d0a2cdff9b1f00c38bd1dcfcf2c3d7aa010100",
        "08020609010167030101016101062302f1bc84d0a2cdff9b1f0001c38bd1\
         dcfcf2c3d7aa0101020101010101610101010100",
    ];
    assert_eq!(found, golden);
}
