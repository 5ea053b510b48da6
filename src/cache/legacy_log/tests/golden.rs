//! Golden bytes of a log's commands, results and stored records. See [`crate::tests::golden`].

use std::fmt::Debug;

use crate::cache::legacy_log::*;
use crate::tests::golden::{assert_covers, check, check_postcard, peer};

fn mark(offset: u64) -> Mark {
    Mark { epoch: 300, offset }
}

fn extent() -> Extent {
    Extent { segments: vec![Segment { epoch: 300, first: 1, slots: 2 }], first: 3, last: 4 }
}

fn appended() -> Appended {
    Appended { previous: mark(3), end: mark(4), duplicates: [(1, mark(2))].into() }
}

fn provenance() -> Provenance {
    Provenance {
        writer: 7,
        number: 8,
        index: 9,
        key: Some("k".into()),
        former: Some(mark(2)),
        lifetime: Duration::new(3, 4),
        headers: Trailer(None),
    }
}

fn headers() -> Headers {
    vec![("h".to_owned(), "v".into()), ("i".to_owned(), "".into())].into()
}

/// Returns the headers of the second message.
fn header_table() -> HeaderTable {
    let mut table = HeaderTable::default();
    table.insert(1, &headers());
    table
}

fn edits() -> Edits {
    Edits { stamp: 10, clear: Some(11), removed: [3, 4].into() }
}

fn message_with_provenance() -> Stored {
    Stored { offset: 5, bytes_before: 6, payload: Bytes::from("p"), provenance: Trailer(Some(provenance())) }
}

/// Returns a head that was written outside the majority, after a merge.
fn merged_head() -> Head {
    let mut split = head::SplitFields::default();
    split.in_minority = true;
    split.absorbed.push(Mark { epoch: 8, offset: 9 });
    Head {
        extent: extent(),
        written_in: Some(Epoch::new(2, peer("a"))),
        nodes: 5,
        owns_segment: false,
        total_bytes: 7,
        trimmed_bytes: 6,
        split: Trailer(Some(split)),
    }
}

fn edited_head() -> Head {
    let mut head = merged_head();
    *head.edits_mut() = edits();
    head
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
        serde_json::to_value(planner(&command, &store).get::<T>(&slot).unwrap()).unwrap()
    };
    check(section, &[serde_json::to_value(&value).unwrap()], write, read);
}

#[test]
fn commands_and_results() {
    let (max_age, key_ttl) = (Duration::new(4, 5), Duration::new(6, 7));
    let retention = Retention { max_messages: 2, max_bytes: 3, max_age, key_ttl };
    let messages = vec![(Some("k".into()), "p".into()), (None, "q".into())];
    let append = Append { number: 1, messages, retention };
    let actions = [
        Action::Read(300),
        Action::append(append.clone(), HeaderTable::default()),
        Action::Merge(retention),
        Action::Edit(Edit::Remove(mark(8)), retention),
        Action::Edit(Edit::Clear(9), retention),
        Action::ReadAtMost { from: 300, limit: 20 },
        Action::append(append, header_table()),
    ];
    assert_covers::<Action>(&actions, &[]);
    assert_covers::<Edit>(&actions, &[]);
    check_postcard("log-action", &actions);
    check_result("log-appended", appended());
    check_result(
        "log-page",
        LogPage {
            extent: extent(),
            from: 5,
            start: 6,
            payloads: vec![Bytes::from("p")],
            extras: Trailer(None),
        },
    );
}

#[test]
fn stored_records() {
    let message = Stored { offset: 5, bytes_before: 6, payload: Bytes::from("p"), provenance: Trailer(None) };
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
        split: Trailer(None),
    };
    check_record("log-head", Slot::Head(Some(&epoch)), head(Some(epoch.clone())));
    check_record("log-empty-head", Slot::Head(None), head(None));
}

/// Checks the copy of a record that the cache's merge would discard. The copy has a key of its own.
fn check_pinned(section: &str, slot: Slot<'_>, value: impl Serialize) {
    let Write::Put(record) = put(slot.key(&"g".into()), &value, HEAD_TTL) else { panic!("not a put") };
    let Some(Write::Put(copy)) = merge::pin(&record) else { panic!("{record:?} is not pinned") };
    check(section, &[copy], |copy| copy.encode().unwrap(), |bytes| Record::decode(bytes).unwrap());
}

#[test]
fn the_results_of_merges_and_edits() {
    check_result("log-merge-result", true);
    check_result("log-edit-result", 300u64);
    let page = |rest| {
        let extras = read::Extras { formers: [(6, mark(2))].into(), rest: Trailer(rest) };
        LogPage {
            extent: extent(),
            from: 5,
            start: 6,
            payloads: vec![Bytes::from("p")],
            extras: Trailer(Some(extras)),
        }
    };
    check_result("log-merged-page", page(None));
    check_result("log-edited-page", page(Some((edits(), Trailer(None)))));
}

/// Both layouts begin with the bytes of those without headers.
#[test]
fn a_record_and_a_page_with_headers() {
    let provenance = Provenance { headers: Trailer(Some(headers())), ..provenance() };
    let message = Stored { provenance: Trailer(Some(provenance)), ..message_with_provenance() };
    check_record("log-message-with-headers", Slot::message(&extent().segments[0], 5), message);
    let rest = Trailer(Some((Edits::default(), Trailer(Some(header_table())))));
    let extras = Trailer(Some(read::Extras { formers: [].into(), rest }));
    let page =
        LogPage { extent: extent(), from: 5, start: 6, payloads: vec![Bytes::from("p"), "q".into()], extras };
    check_result("log-page-with-headers", page);
}

#[test]
fn the_records_of_a_merge() {
    let head = merged_head();
    check_record(
        "log-message-with-origin",
        Slot::message(&extent().segments[0], 5),
        message_with_provenance(),
    );
    check_record("log-merged-head", Slot::Head(head.written_in.as_ref()), head.clone());
    check_record("log-moved", Slot::Moved(7), Moved { number: 8, marks: [(9, mark(4))].into() });
    check_record("log-merged-flag", Slot::Merged, ());
}

#[test]
fn the_records_of_edits() {
    let tombstone = message_with_provenance().into_tombstone();
    check_record("log-tombstone", Slot::message(&extent().segments[0], 5), tombstone);
    let removal = edit::Removal { mark: mark(5), provenance: Some(provenance()) };
    check_record("log-removal", Slot::Removal(mark(5)), removal);
    check_record("log-clear", Slot::Clear(11), Duration::new(3, 4));
    let head = edited_head();
    check_record("log-edited-head", Slot::Head(head.written_in.as_ref()), head.clone());
    // A subscriber's node compares this with the identity that it has computed.
    check_postcard("log-head-identity", &[head.identity()]);
}

#[test]
fn pinned_copies() {
    let head = edited_head();
    check_pinned("log-pinned-message", Slot::message(&extent().segments[0], 5), message_with_provenance());
    check_pinned("log-pinned-writer", Slot::Writer(7), (9u64, appended()));
    check_pinned("log-pinned-head", Slot::Head(head.written_in.as_ref()), &head);
}

#[test]
fn the_records_of_an_archive() {
    let mut head = edited_head();
    head.set_archive(Some(crate::tests::golden::from_json(
        serde_json::json!({ "newest": 12, "oldest": extent() }),
    )));
    check_record("log-archived-head", Slot::Head(head.written_in.clone().as_ref()), head);
    check_record("log-chunk", Slot::Chunk(12), extent().segments);
}
