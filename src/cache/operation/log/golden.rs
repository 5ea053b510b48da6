//! Golden bytes of a log's commands, results and stored records. See [`crate::golden`].

use std::fmt::Debug;

use super::*;
use crate::golden::{assert_covers, check, check_postcard, peer};

fn mark(offset: u64) -> Mark {
    Mark { epoch: 300, offset }
}

fn extent() -> Extent {
    Extent { segments: vec![Segment { epoch: 300, first: 1, slots: 2 }], first: 3, last: 4 }
}

fn appended() -> Appended {
    Appended { previous: mark(3), end: mark(4), duplicates: [(1, mark(2))].into() }
}

fn check_result<T: Debug + PartialEq + Serialize + DeserializeOwned>(section: &str, result: T) {
    let read =
        |bytes: &[u8]| LogCommand::result(&Outcome::Bindings(vec![vec![Term::decode(bytes).unwrap()]]));
    check(section, &[result], |result| encode(result).encode().unwrap(), |bytes| read(bytes).unwrap());
}

/// Checks the whole record, with its key. Values are compared as JSON, because they do not implement `PartialEq`.
fn check_record<T: Serialize + DeserializeOwned>(section: &str, slot: Slot<'_>, value: T) {
    fn planner<'a>(command: &'a LogCommand, store: &'a Store) -> Planner<'a> {
        Planner::new(command, store, MergeRules::all(), Duration::ZERO)
    }
    let command = LogCommand::new("g".into(), 7, Action::Read(0));
    let empty = || Store::new(&CacheConfig::default());
    let write = |_: &serde_json::Value| {
        let store = empty();
        let mut planner = planner(&command, &store);
        planner.put(&slot, &value, HEAD_TTL);
        let [Write::Put(record)] = &planner.writes[..] else { panic!("{:?}", planner.writes) };
        record.encode().unwrap()
    };
    let read = |bytes: &[u8]| {
        let (mut store, put) = (empty(), Write::Put(Record::decode(bytes).unwrap()));
        store.open_epoch(&Epoch::new(1, peer("a")), None).unwrap();
        store.apply(&put, &store.next_version().unwrap(), Duration::ZERO).unwrap();
        serde_json::to_value(planner(&command, &store).get::<T>(&slot)).unwrap()
    };
    check(section, &[serde_json::to_value(&value).unwrap()], write, read);
}

#[test]
fn commands_and_results() {
    let (max_age, key_ttl) = (Duration::new(4, 5), Duration::new(6, 7));
    let retention = Retention { max_messages: 2, max_bytes: 3, max_age, key_ttl };
    let messages = vec![(Some("k".into()), "p".into()), (None, "q".into())];
    let actions = [Action::Read(300), Action::Append(Append { number: 1, messages, retention })];
    assert_covers::<Action>(&actions, &["Merge", "Edit"]);
    check_postcard("log-action", &actions);
    check_result("log-appended", appended());
    check_result(
        "log-page",
        LogPage { extent: extent(), from: 5, start: 6, payloads: vec!["p".into()], extras: Trailer(None) },
    );
}

#[test]
fn stored_records() {
    let message = Stored { offset: 5, bytes_before: 6, payload: "p".into(), origin: Trailer(None) };
    check_record("log-message", Slot::message(&extent().segments[0], 5), message);
    check_record("log-key", Slot::Key(&"k".into(), None), mark(4));
    check_record("log-key-in-epoch", Slot::Key(&"k".into(), Some(300)), mark(4));
    check_record("log-writer", Slot::Writer(7), (9u64, appended()));
    let epoch = Epoch::new(2, peer("a"));
    let head = |written_in| Head {
        extent: extent(),
        written_in,
        nodes: 5,
        owns_segment: true,
        total_bytes: 7,
        trimmed_bytes: 6,
        branch: Trailer(None),
    };
    check_record("log-head", Slot::Head(Some(&epoch)), head(Some(epoch.clone())));
    check_record("log-empty-head", Slot::Head(None), head(None));
}
