//! Logs with more epochs than a head lists.

use std::ops::RangeInclusive;

use super::*;

/// The number of the archive's variant of [`Slot`].
const ARCHIVE: u32 = 8;

impl Side {
    /// Appends each number in an epoch of its own, and returns the marks.
    fn append_in_epochs(&mut self, writer: u64, numbers: RangeInclusive<u64>) -> Vec<Mark> {
        let mut marks = Vec::new();
        for number in numbers {
            self.primary.next_epoch();
            marks.push(self.append(writer, number, &number.to_string()).end);
        }
        marks
    }

    fn page(&mut self, from: u64) -> LogPage {
        self.run(9, Action::Read(from)).unwrap()
    }

    fn keys_of(&self, variant: u32) -> Vec<Term> {
        let prefix = encode(&(false, Bytes::from("g"), variant));
        let pairs = self.primary.store.pairs_with_prefix(bytes_of(&prefix));
        pairs.map(|pair| Term::Bytes(Bytes::copy_from_slice(pair.key))).collect()
    }

    /// Returns the number of writes of the next append in this epoch, and the bytes of its records.
    fn append_cost(&self, number: u64) -> (usize, usize) {
        let messages = vec![(None, "x".into())];
        let append = Append { number, messages, retention: self.retention() };
        let writes = self.plan(1, Action::Append(append)).writes;
        let len = |write: &Write| if let Write::Put(record) = write { record.encoded_len() } else { 0 };
        (writes.len(), writes.iter().map(len).sum())
    }
}

fn words(numbers: RangeInclusive<u64>) -> String {
    numbers.map(|number| number.to_string()).collect::<Vec<_>>().join(" ")
}

// Catches: trimming by the number of epochs; a position that changes or no longer resumes; an append whose cost
// grows with the epochs.
#[test]
fn hundreds_of_epochs_trim_nothing() {
    let mut side = Side::new(10_000);
    let mut marks = side.append_in_epochs(1, 2..=200);
    let (writes, bytes) = side.append_cost(1000);
    marks.extend(side.append_in_epochs(1, 201..=500));
    assert_eq!(side.merged(), format!("shared {}", words(2..=500)));
    let query = crate::cache::logs::Query::new(u64::MAX, 0);
    let extent = side.page(query.from).into_page(&query).extent;
    for mark in marks {
        assert_eq!(extent.mark_near(mark.offset), mark);
        assert!(extent.may_contain(mark));
        assert!(!extent.may_contain(Mark { epoch: !mark.epoch, ..mark }));
    }
    let (later_writes, later_bytes) = side.append_cost(1000);
    assert_eq!((writes, later_writes), (3, 3));
    // Epochs are random numbers of 9 or 10 bytes, and the offsets of 96 marks have gained a byte at most.
    assert!(later_bytes < bytes + 96, "{bytes} and then {later_bytes}");
}

// Catches: archived messages that escape the count, are trimmed early, or stay in the store.
#[test]
fn the_count_limit_trims_archived_messages() {
    let mut side = Side::new(450);
    for number in 1..=150 {
        side.primary.next_epoch();
        side.append(1, number, "a b c");
    }
    for number in 151..=450 {
        let last = side.append(1, number, "d").end.offset;
        if number % 25 == 0 {
            let page = side.page(1);
            assert_eq!((page.extent.first, page.start), (last - 449, last - 449));
            assert!(page.extent.contains(page.extent.mark_near(0)));
            assert_eq!(side.keys_of(Slot::MESSAGE).len(), 450);
        }
    }
}

// Catches: archived messages that escape the byte limit.
#[test]
fn the_byte_limit_trims_archived_messages() {
    let mut side = Side::new(10_000);
    side.append_in_epochs(1, 100..=299);
    side.append(1, 300, &"x".repeat((1 << 20) - 3 * 150));
    assert_eq!(side.page(1).payloads[0], "150");
    assert_eq!(side.keys_of(Slot::MESSAGE).len(), 151);
}

// Catches: an archive that expires before its messages, or that outlives them.
#[test]
fn the_archive_lasts_as_long_as_its_messages() {
    let mut side = Side::new(10_000);
    for number in 2..=400 {
        side.wait(HOUR / 150);
        side.append_in_epochs(1, number..=number);
        if number > 150 && number % 10 == 0 {
            assert_eq!(side.page(1).start, number - 149);
        }
    }
    side.wait(HOUR);
    side.append_in_epochs(1, 401..=401);
    assert_eq!(side.merged(), "401");
    assert_eq!(side.page(1).extent.segments.len(), MAX_SEGMENTS);
    assert_eq!(side.keys_of(ARCHIVE), []);
}

// Catches: a mark with a guessed epoch, or an archive that stays broken, after one of its records was evicted.
#[test]
fn an_evicted_archive_record_trims_the_messages_before_it() {
    let mut whole = Side::new(10_000);
    let marks = whole.append_in_epochs(1, 2..=200);
    let keys = whole.keys_of(ARCHIVE);
    assert_eq!(keys.len(), 3);
    for key in keys {
        let mut side = whole.clone();
        side.primary.apply(&[Write::DeleteKeys(vec![key])]);
        let page = side.page(1);
        assert!(page.start > 2 && page.start == page.extent.first);
        assert!(marks.contains(&page.extent.mark_near(0)));
        side.append_in_epochs(1, 201..=270);
        assert_eq!(side.merged(), words(page.start..=270));
    }
}

// Catches: a head that needs an archive record which is logged after it.
#[test]
fn a_takeover_from_any_prefix_keeps_the_archive() {
    let mut side = Side::new(10_000);
    side.append_in_epochs(1, 2..=63);
    side.primary.next_epoch();
    let append = Append { number: 64, messages: vec![(None, "64".into())], retention: side.retention() };
    let writes = side.plan(1, Action::Append(append)).writes;
    for count in 0..=writes.len() {
        let mut backup = side.clone();
        backup.primary.apply(&writes[..count]);
        backup.primary.next_epoch();
        // One prefix ends before the deletion of the earlier head, which a caller then has a merge remove.
        assert!(backup.step());
        backup.append_in_epochs(1, 64..=66);
        assert_eq!(backup.merged(), format!("shared {}", words(2..=66)), "{count}");
    }
}

// Catches: a fork that is not found in the archive; losing the archive of a loser between two steps.
#[test]
fn a_merge_keeps_the_archived_messages_of_all_sides() {
    let mut whole = Side::new(10_000);
    whole.append_in_epochs(1, 2..=80);
    let mut many = whole.split(1000, false);
    let mut few = whole.split(2000, true);
    let mut third = whole.split(3000, true);
    many.append_in_epochs(1, 81..=200);
    few.append_in_epochs(2, 81..=160);
    third.append(3, 1, "z");
    let mut healed = many.heal(&few).heal(&third);
    let moved: Vec<String> = (81..=160).map(|number| format!("{number}@{number}")).collect();
    assert_eq!(healed.merged(), format!("shared {} z@81 {}", words(2..=200), moved.join(" ")));
    assert_eq!(healed.tally, Tally { reappended: 81, lost: 0 });
}

// Catches: answering a retry with a position of the losing side, because its epoch was not looked up.
#[test]
fn a_retry_finds_its_archived_message() {
    let (mut many, mut few) = sides(10_000);
    let original = many.append(1, 1, "k:a").end;
    few.append(2, 1, "k:x");
    let mut healed = few.heal(&many);
    assert_eq!(healed.merged(), "shared k:a");
    healed.append_in_epochs(3, 3..=100);
    assert_eq!(healed.append(4, 1, "k:again").duplicates[&0], original);
}

// Catches: an edit that misses archived messages, or drops the archive.
#[test]
fn edits_reach_archived_messages() {
    let mut side = Side::new(10_000);
    let marks = side.append_in_epochs(1, 2..=100);
    assert_eq!(side.run(9, Action::Edit(Edit::Remove(marks[0]), side.retention())), Some(2u64));
    side.append(1, 101, "101");
    assert_eq!(side.merged(), format!("shared {}", words(3..=101)));
    side.run::<u64>(9, Action::Edit(Edit::Clear(5), side.retention()));
    side.append(1, 102, "new");
    assert_eq!(side.merged(), "new");
}

// Catches: an extent that outgrows the frame of a page.
#[test]
fn the_epochs_of_a_log_are_bounded() {
    let mut side = Side::new(1_000_000);
    side.append_in_epochs(1, 2..=5);
    let command = LogCommand::new("g".into(), 1, Action::Read(0));
    let mut planner = Planner::new(&command, &side.primary.store, MergeRules::all(), side.now);
    let mut head = planner.heads().winner.unwrap();
    while head.extent.segments.len() < archive::MAX_LOG_SEGMENTS + 2 {
        head.extent.last += 1;
        head.extent.segments.push(Segment {
            epoch: !head.extent.last,
            first: head.extent.last,
            slots: 1_000_000,
        });
    }
    planner.prepare(&mut head);
    let mut tail = planner.open_tail(&head, side.retention());
    planner.push(&mut head, &mut tail, Some("x".into()), Provenance::default(), HOUR);
    planner.close_tail(&mut head, &tail, side.retention(), &mut Vec::new());
    assert_eq!((head.extent.segments.len(), head.extent.first), (archive::MAX_LOG_SEGMENTS, 4));
    assert!(bytes_of(&encode(&head.extent)).len() <= 180 << 10);
}

/// A change here breaks rolling upgrades.
#[test]
fn golden_bytes_of_the_archive() {
    let released = [1, 7, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0];
    let no_edits = [0, 0, 0];
    let archive = [9, 1, 8, 2, 5, 3, 4];
    let bytes = [&released[..], &no_edits, &archive].concat();
    let head: Head = postcard::from_bytes(&bytes).unwrap();
    let segments = vec![Segment { epoch: 8, first: 2, slots: 5 }];
    assert_eq!(head.archive().unwrap().oldest, Extent { segments, first: 3, last: 4 });
    assert_eq!(postcard::to_stdvec(&head).unwrap(), bytes);
    assert_eq!(bytes_of(&Slot::Chunk(9).key(&"g".into())), [0, 1, b'g', 8, 9]);
}
