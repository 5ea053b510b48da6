//! Merges of the logs that several stores have continued.

mod edits;
mod epochs;

use super::*;

#[derive(Clone)]
struct Side {
    primary: Primary,
    in_minority: bool,
    /// True if the side stores its records [`in_first_layout`].
    has_first_layout: bool,
    rules: MergeRules,
    now: Duration,
    tally: Tally,
}

impl Side {
    /// Creates a log with the message `shared`.
    fn new(max_messages: u64) -> Self {
        let (primary, tally) = (Primary::new(max_messages), Tally::default());
        let mut side = Self {
            primary,
            in_minority: false,
            has_first_layout: false,
            rules: MergeRules::all(),
            now: Duration::ZERO,
            tally,
        };
        side.append(0, 1, "shared");
        side
    }

    /// Returns a side that has taken over from this one, in the epoch `counter`.
    fn split(&self, counter: u64, in_minority: bool) -> Self {
        let mut side = Self { in_minority, ..self.clone() };
        side.primary.epoch.counter = counter - 1;
        side.primary.next_epoch();
        side
    }

    fn retention(&self) -> Retention {
        Retention {
            max_messages: self.primary.max_messages,
            max_bytes: 1 << 20,
            max_age: HOUR,
            key_ttl: HOUR / 30,
        }
    }

    fn plan(&self, writer: u64, action: Action) -> Plan {
        let command = LogCommand {
            serving: Some(self.primary.epoch.clone()),
            nodes: 1,
            in_minority: self.in_minority.then_some(PartitionId::new(0)),
            ..LogCommand::new("g".into(), writer, action)
        };
        self.primary.with_first_epoch(command).plan(&self.primary.store, self.rules, self.now).unwrap()
    }

    fn run<T: DeserializeOwned>(&mut self, writer: u64, action: Action) -> Option<T> {
        let Plan { writes, outcome, tally } = self.plan(writer, action);
        if self.has_first_layout {
            self.primary.apply(&in_first_layout(&writes));
        } else {
            self.primary.apply(&writes);
        }
        self.tally = Tally {
            reappended: self.tally.reappended + tally.reappended,
            lost: self.tally.lost + tally.lost,
        };
        LogCommand::result(&outcome?)
    }

    /// Appends the words of `texts`. The part of a word before a colon is its idempotency key.
    fn append(&mut self, writer: u64, number: u64, texts: &str) -> Appended {
        let bytes = |text: &str| Bytes::from(text.to_owned());
        let message = |text: &str| (text.split_once(':').map(|(key, _)| bytes(key)), bytes(text));
        let (messages, retention) = (texts.split(' ').map(message).collect(), self.retention());
        self.run(writer, Action::Append(Append { number, messages, retention })).unwrap()
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.primary.store.expire(self.now);
    }

    /// Merges the other side's store into this one, as the cache does, in a later epoch.
    fn heal(&self, other: &Self) -> Self {
        let mut side = self.split(self.primary.epoch.counter.max(other.primary.epoch.counter) + 1, false);
        let entries = other.primary.store.chunk(None, usize::MAX).entries;
        let store = &side.primary.store;
        let common = store.common_write(&other.primary.store.snapshot_header());
        let (write, losers) = store.plan_merge(common.as_ref(), &entries).unwrap();
        side.primary.apply(&rescue(&losers));
        side.primary.apply(&[write]);
        side
    }

    fn step(&mut self) -> bool {
        self.run(9, Action::Merge(self.retention())).unwrap()
    }

    /// Finishes the merge, and returns the messages. Those that have moved end with their former offset.
    fn merged(&mut self) -> String {
        assert!((0..20).any(|_| self.step()));
        assert_eq!(forked_logs(&self.primary.store), [""; 0]);
        let (mut texts, mut from) = (Vec::new(), 1);
        while let Some(page) =
            self.run::<LogPage>(9, Action::Read(from)).filter(|page| !page.payloads.is_empty())
        {
            for (offset, payload) in (page.start..).zip(&page.payloads) {
                let former =
                    page.former(page.extent.mark_near(offset)).map(|mark| format!("@{}", mark.offset));
                let text = format!("{}{}", str::from_utf8(payload).unwrap(), former.unwrap_or_default());
                texts.extend((!page.is_removed(page.extent.mark_near(offset))).then_some(text));
                from = offset + 1;
            }
        }
        texts.join(" ")
    }
}

/// Returns the majority and the minority, which has the later epoch.
fn sides(max_messages: u64) -> (Side, Side) {
    let whole = Side::new(max_messages);
    (whole.split(2, false), whole.split(3, true))
}

// Catches: a minority that wins by its epoch; serving the log before the merge.
#[test]
fn the_minority_follows_the_majority() {
    let (mut many, mut few) = sides(10);
    many.append(1, 1, "a");
    few.append(2, 1, "x y");
    for mut healed in [many.heal(&few), few.heal(&many)] {
        assert_eq!(forked_logs(&healed.primary.store), ["g"]);
        assert_eq!(healed.run::<LogPage>(9, Action::Read(1)), None);
        assert_eq!(healed.merged(), "shared a x@2 y@3");
        assert_eq!(healed.tally, Tally { reappended: 2, lost: 0 });
    }
}

// Catches: progress that is recorded apart from the head; deleting a loser before it has been merged.
#[test]
fn a_takeover_from_any_prefix_of_a_step_merges_once() {
    let (mut many, mut few) = sides(10);
    let mut third = few.split(4, true);
    many.append(1, 1, "a");
    few.append(2, 1, "k:x y");
    third.append(3, 1, "z");
    let healed = many.heal(&few).heal(&third);
    let writes = healed.plan(9, Action::Merge(healed.retention())).writes;
    for count in 0..=writes.len() {
        let mut backup = healed.clone();
        backup.primary.apply(&writes[..count]);
        assert_eq!(backup.split(9, false).merged(), "shared a z@2 k:x@2 y@3", "{count}");
    }
}

// Catches: doubling what both sides of a second split have moved; a former position that changes.
#[test]
fn a_second_split_during_a_long_merge_doubles_nothing() {
    let (mut many, mut few) = sides(5000);
    many.append(1, 1, "a");
    let texts: Vec<String> = (2..1300).map(|offset| offset.to_string()).collect();
    few.append(2, 1, &texts.join(" "));
    let healed = many.heal(&few);
    let (mut many, mut few) = (healed.split(10, false), healed.split(11, true));
    assert!(!many.step());
    few.merged();
    few.append(2, 2, "x");
    let moved: Vec<String> = texts.iter().map(|text| format!("{text}@{text}")).collect();
    assert_eq!(many.heal(&few).merged(), format!("shared a {} x@1301", moved.join(" ")));
}

// Catches: doubling an append that was in flight at the cut or at the heal, also once it is trimmed; bringing
// back trimmed messages from before the split.
#[test]
fn an_append_on_both_sides_or_across_the_heal_counts_once() {
    let (mut many, mut few) = sides(3);
    many.append(1, 1, "both");
    few.append(1, 1, "both");
    few.append(2, 1, "x");
    many.append(1, 2, "a b c");
    let mut healed = few.heal(&many);
    assert_eq!(healed.merged(), "b c x@3");
    assert_eq!(healed.append(2, 1, "x").duplicates[&0].offset, 6);
    assert_eq!(healed.merged(), "b c x@3");
}

// Catches: a key that counts twice, or that suppresses a message outside its window; a key that names a lost
// position.
#[test]
fn idempotency_keys_count_across_the_sides() {
    let (mut many, mut few) = sides(10);
    many.append(1, 1, "early:a reused:b");
    few.append(2, 1, "early:x");
    [&mut many, &mut few].into_iter().for_each(|side| side.wait(HOUR / 10));
    few.append(2, 2, "reused:y new:z");
    let mut healed = many.heal(&few);
    assert_eq!(healed.merged(), "shared early:a reused:b reused:y@3 new:z@4");
    assert_eq!(healed.append(3, 1, "new:again").duplicates[&0].offset, 5);
}

// Catches: reviving expired or trimmed messages; a new lifetime for a moved one; a silent loss.
#[test]
fn retention_applies_and_its_losses_are_counted() {
    let (mut many, mut few) = sides(3);
    many.append(1, 1, "a");
    few.append(2, 1, "trimmed expired");
    few.wait(HOUR / 2);
    few.append(2, 2, "x y");
    few.wait(HOUR / 2);
    many.wait(HOUR);
    let mut healed = many.heal(&few);
    assert_eq!((healed.merged(), healed.tally), ("x@4 y@5".into(), Tally { reappended: 2, lost: 2 }));
    healed.wait(HOUR / 2);
    assert_eq!(healed.merged(), "");
}

// Catches: losing a head or a message whose key the other side has deleted.
#[test]
fn a_side_that_continues_the_old_epoch_is_merged() {
    let mut few = Side::new(2);
    let mut many = few.split(2, false);
    few.append(2, 1, "x y");
    many.append(1, 1, "a b");
    let mut healed = many.heal(&few);
    healed.primary.max_messages = 10;
    assert_eq!(healed.merged(), "a b x@2 y@3");
}

// Catches: doubling an append in flight, or a repeated key, whose losing copy is stored without a provenance.
#[test]
fn a_message_without_an_provenance_is_recognized_by_its_payload() {
    for winner_has_provenances in [true, false] {
        let (mut many, mut few) = sides(10);
        many.has_first_layout = !winner_has_provenances;
        few.has_first_layout = true;
        few.append(1, 1, "retried");
        few.append(2, 1, "k:once x x");
        few.has_first_layout = false;
        few.append(2, 2, "a");
        many.append(1, 1, "retried");
        many.append(1, 2, "a k:once");
        let mut healed = Side { has_first_layout: false, ..many.heal(&few) };
        assert_eq!(healed.merged(), "shared retried a k:once x@4 x@5 a@6");
        assert_eq!(healed.tally, Tally { reappended: 3, lost: 2 });
    }
}

// Catches: doubling a retry without a provenance, once the records of its key have expired.
#[test]
#[cfg(feature = "testing")]
fn only_its_payload_identifies_an_old_retry_without_a_provenance() {
    let (mut many, mut few) = sides(10);
    many.append(1, 1, "k:retried");
    few.has_first_layout = true;
    few.append(2, 1, "k:retried");
    few.has_first_layout = false;
    few.append(2, 2, "x");
    many.wait(HOUR / 10);
    few.wait(HOUR / 10);
    let mut healed = many.heal(&few);
    let mut broken = Side { rules: MergeRules::broken(MergeMutation::IgnorePayloads), ..healed.clone() };
    assert_eq!(healed.merged(), "shared k:retried x@3");
    assert_eq!(broken.merged(), "shared k:retried k:retried@2 x@3");
}

// Catches: doubling a message that is stored without a provenance, if its key or its append is repeated after it has
// moved.
#[test]
fn a_retry_finds_a_moved_message_that_had_no_provenance() {
    let (mut many, mut few) = sides(10);
    many.append(1, 1, "a");
    few.has_first_layout = true;
    few.append(2, 1, "k:once");
    few.append(2, 2, "x k:once y");
    few.has_first_layout = false;
    few.append(4, 1, "z");
    let mut healed = many.heal(&few);
    let merged = healed.merged();
    assert_eq!(merged, "shared a k:once@2 x@3 y@4 z@5");
    for (writer, number, texts, offsets) in [(3, 1, "k:once", &[3][..]), (2, 2, "x k:once y", &[4, 3, 5])] {
        let duplicates = healed.append(writer, number, texts).duplicates;
        assert_eq!(healed.merged(), merged);
        assert_eq!(duplicates.values().map(|mark| mark.offset).collect::<Vec<_>>(), offsets);
    }
}

/// A change here breaks rolling upgrades. Each encoding starts with the layout that release 0.1.1 has stored.
#[test]
fn golden_bytes_of_the_extensions() {
    fn check<T: Serialize + DeserializeOwned>(value: T, released: &[u8], added: &[u8]) {
        let bytes = [released, added].concat();
        assert_eq!(postcard::to_stdvec(&value).unwrap(), bytes);
        // A damaged trailer counts as absent.
        for len in (released.len()..=bytes.len()).filter(|_| !released.is_empty()) {
            let again = postcard::to_stdvec(&postcard::from_bytes::<T>(&bytes[..len]).unwrap()).unwrap();
            assert_eq!(again, if len == bytes.len() { &bytes } else { released });
        }
    }
    let (mark, lifetime) = (Mark { epoch: 8, offset: 9 }, Duration::new(6, 7));
    let provenance = Provenance {
        writer: 3,
        number: 4,
        index: 5,
        key: Some("k".into()),
        former: Some(mark),
        lifetime,
        headers: Trailer(None),
    };
    let stored = Stored {
        offset: 1,
        bytes_before: 2,
        payload: Bytes::from("p"),
        provenance: Trailer(Some(provenance)),
    };
    check(stored, &[1, 2, 1, b'p'], &[3, 4, 5, 1, 1, b'k', 1, 8, 9, 6, 7]);
    let mut head = Head::empty(7);
    head.demote();
    head.absorb(mark);
    check(head, &[1, 7, 0, 1, 1, 0, 0, 0, 0, 0, 0], &[1, 1, 8, 9]);
    let extras = Trailer(Some(read::Extras { formers: [(4, mark)].into(), rest: Trailer(None) }));
    let page: LogPage = LogPage { extent: Extent::empty(7), from: 2, start: 3, payloads: Vec::new(), extras };
    check(page, &[1, 7, 0, 1, 1, 0, 2, 3, 0], &[1, 4, 8, 9]);
    let retention = Retention { max_messages: 1, max_bytes: 3, max_age: lifetime, key_ttl: Duration::ZERO };
    check(Action::Merge(retention), &[], &[2, 1, 3, 6, 7, 0, 0]);
    check(Moved { number: 2, marks: [(3, mark)].into() }, &[], &[2, 1, 3, 8, 9]);
    assert_eq!(
        pinned(&Slot::Moved(5).key(&"g".into()), mark),
        Term::Bytes(vec![0, 1, b'g', 4, 5, 8, 9].into())
    );
}

// Catches: a retry that confirms a lost first attempt, because the log has been trimmed past the mark in its record
#[test]
fn a_retry_after_a_trim_is_appended_unless_its_first_attempt_was_committed() {
    // The first attempt continues an epoch or opens one. The retry repeats the append, or only its key.
    for (opens_epoch, retry_number) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        let mut backup = Side::new(2);
        if opens_epoch {
            backup.primary.next_epoch();
        }
        let messages = vec![(Some("k".into()), "k:first".into())];
        let append = Append { number: 1, messages, retention: backup.retention() };
        let writes = backup.plan(1, Action::Append(append)).writes;
        // The records of the message, its key and its writer precede the head.
        for (count, is_committed) in [(4, false), (writes.len(), true)] {
            let mut successor = backup.clone();
            successor.primary.apply(&writes[..count]);
            for number in 1..=5 {
                successor.primary.next_epoch();
                successor.append(2, number, "later");
            }
            successor.append(1, retry_number, "k:first");
            let is_appended = successor.merged().ends_with("k:first");
            assert_ne!(is_appended, is_committed, "{opens_epoch}, {retry_number}");
        }
    }
}

// Catches: a guess about a first attempt whose epoch the log has forgotten
#[test]
fn a_retry_that_cannot_be_checked_has_an_unknown_outcome() {
    let mut primary = Primary::new(2);
    primary.append(1);
    let mut side = Side { primary, ..Side::new(2) };
    for number in 1..=2 * MAX_SEGMENTS as u64 {
        side.primary.next_epoch();
        side.append(2, number, "later");
    }
    let error = side.primary.plan_append(1).err().unwrap();
    assert_eq!(error.applied(), crate::cache::error::Applied::Unknown);
}

// Catches: a merge that appends only the payloads again.
#[test]
fn a_moved_message_keeps_its_headers() {
    let (mut many, mut few) = sides(10);
    many.append(1, 1, "a");
    let headers = Headers::from(vec![("h".to_owned(), "v".into())]);
    let mut table = HeaderTable::default();
    table.insert(1, &headers);
    let messages = vec![(None, "x".into()), (None, "y".into())];
    let append = Append { number: 1, messages, retention: few.retention() };
    few.run::<Appended>(2, Action::append(append, table)).unwrap();
    let mut healed = many.heal(&few);
    assert_eq!(healed.merged(), "shared a x@2 y@3");
    let page = healed.run::<LogPage>(9, Action::Read(2)).unwrap();
    let found = [2, 3, 4].map(|offset| page.headers(page.extent.mark_near(offset)));
    assert_eq!(found, [Headers::default(), Headers::default(), headers]);
}
