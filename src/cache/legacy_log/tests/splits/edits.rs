//! Removals and clears on either side of a split.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

impl Side {
    fn edit(&mut self, edit: Edit) -> u64 {
        self.run(9, Action::Edit(edit, self.retention())).unwrap()
    }

    /// Returns `true` if any record contains `text`.
    fn stores(&self, text: &str) -> bool {
        let mut records = self.primary.store.records().map(|(record, _)| record.encode().unwrap());
        records.any(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes()))
    }
}

/// Checks the merge in both directions, and that no record keeps a `secret` or counts as lost.
fn assert_heals_to(one: &Side, other: &Side, expected: &str) {
    for mut healed in [one.heal(other), other.heal(one)] {
        assert_eq!(
            (healed.merged().as_str(), healed.stores("secret"), healed.tally.lost),
            (expected, false, 0)
        );
    }
}

// Catches: a removal that reaches only one copy of an append or of an idempotency key.
#[test]
fn a_removal_on_either_side_covers_every_copy() {
    for remover in 0..2 {
        let mut sides = <[Side; 2]>::from(sides(10));
        let marks = [0, 1].map(|at| {
            let side = &mut sides[at];
            [side.append(1, 1, "secret").end, side.append(2 + at as u64, 1, "k:secret").end]
        });
        sides[1].append(3, 2, "x");
        // Also by the other side's mark, and after the merge.
        let mut late = sides[0].heal(&sides[1]);
        late.merged();
        let mut blind = sides[1 - remover].clone();
        for mark in marks[remover] {
            assert_eq!([&mut late, &mut blind].map(|side| side.edit(Edit::Remove(mark))), [mark.offset, 0]);
        }
        assert_eq!((late.merged().as_str(), late.stores("secret")), ("shared x@4", false));
        assert_heals_to(&blind, &sides[remover], "shared x@4");
        for mark in marks[remover] {
            sides[remover].edit(Edit::Remove(mark));
        }
        assert_heals_to(&sides[0], &sides[1], "shared x@4");
    }
}

// Catches: a removal that a merge does not visit, because it has already moved the message.
#[test]
fn a_third_side_removes_a_message_that_has_moved() {
    let (mut many, mut few) = sides(10);
    many.append(1, 1, "a");
    let mark = few.append(2, 1, "secret").end;
    let mut third = few.split(4, true);
    third.edit(Edit::Remove(mark));
    let mut healed = many.heal(&few.split(5, true));
    assert_eq!(healed.merged(), "shared a secret@2");
    assert_heals_to(&healed, &third, "shared a");
}

// Catches: a removal that is forgotten with its tombstone; a tombstone that moves as an empty message.
#[test]
fn a_trimmed_tombstone_still_covers_the_other_copy() {
    let (mut many, mut few) = sides(3);
    many.append(1, 1, "secret");
    let mark = few.append(1, 1, "secret").end;
    few.edit(Edit::Remove(mark));
    let last = few.append(2, 1, "x y z").end;
    few.edit(Edit::Remove(last));
    let mut healed = many.heal(&few);
    healed.primary.max_messages = 10;
    // The minority has trimmed `shared`.
    assert_eq!((healed.merged().as_str(), healed.stores("secret")), ("x@3 y@4", false));
}

// Catches: a clear that loses to the majority, misses the other side's earlier messages, or takes its later ones.
#[test]
fn a_clear_on_either_side_covers_all_earlier_messages() {
    let cases = |clearer| [(clearer, true, false), (clearer, false, false), (clearer, true, true)];
    for (clearer, has_replica, both_clear) in (0..2).flat_map(cases) {
        let mut sides = <[Side; 2]>::from(sides(10));
        if !has_replica {
            sides[clearer].primary.store = Store::new(&CacheConfig::default());
            sides[clearer].primary.epoch.counter += 5;
            sides[clearer].primary.next_epoch();
        }
        if both_clear {
            sides[1 - clearer].edit(Edit::Clear(76));
        }
        for (side, writer) in sides.iter_mut().zip(1..) {
            side.wait(MINUTE);
            side.append(writer, 1, "secret");
            side.wait(MINUTE);
        }
        sides[clearer].edit(Edit::Clear(77));
        for (side, (writer, text)) in sides.iter_mut().zip([(1, "a"), (2, "x")]) {
            side.wait(MINUTE);
            side.append(writer, 2, text);
        }
        let former = if both_clear { 2 } else { 3 };
        assert_heals_to(&sides[0], &sides[1], &format!("{}@{former}", ["a x", "x a"][clearer]));
    }
}

// Catches: a repeated append or key that brings a message back; a repeated clear that takes later messages.
#[test]
fn repeats_across_a_clear_change_nothing() {
    let mut side = Side::new(10);
    let first = side.append(1, 1, "k:secret");
    side.edit(Edit::Clear(77));
    assert_eq!(side.append(1, 1, "k:secret"), first);
    assert_eq!(side.append(2, 1, "k:secret a").duplicates[&0], first.end);
    side.edit(Edit::Clear(77));
    assert_eq!((side.merged().as_str(), side.stores("secret")), ("a", false));
}

// Catches: an edit that counts as done before its messages are gone.
#[test]
fn a_takeover_from_any_prefix_of_an_edit_completes_it() {
    let mut side = Side::new(10);
    let mark = side.append(1, 1, "secret").end;
    for (edit, expected) in [(Edit::Remove(mark), "shared"), (Edit::Clear(77), "")] {
        let writes = side.plan(9, Action::Edit(edit, side.retention())).writes;
        for count in 0..=writes.len() {
            let mut backup = side.clone();
            backup.primary.apply(&writes[..count]);
            let mut successor = backup.split(9, false);
            successor.merged();
            assert_ne!(successor.edit(edit), 0);
            assert_eq!((successor.merged().as_str(), successor.stores("secret")), (expected, false));
        }
    }
}

// Catches: the removal of a message that is published later, by a position that was never issued.
#[test]
fn a_future_mark_removes_nothing() {
    let mut many = Side::new(10);
    let future = Mark { offset: 2, ..many.primary.read(1).extent.end() };
    assert_eq!(many.edit(Edit::Remove(future)), 0);
    assert_eq!(many.append(1, 1, "a").end, future);
    let mut few = many.split(3, true);
    let first = Mark { offset: 1, ..future };
    few.edit(Edit::Remove(first));
    assert_heals_to(&many, &few, "a");
}

/// A change here breaks rolling upgrades.
#[test]
fn golden_bytes_of_edits() {
    let bytes = |term: Term| if let Term::Bytes(bytes) = &term { bytes.to_vec() } else { Vec::new() };
    let mark = Mark { epoch: 8, offset: 9 };
    let retention = Retention { max_messages: 1, max_bytes: 2, max_age: MINUTE, key_ttl: MINUTE };
    let actions = [Edit::Remove(mark), Edit::Clear(7)].map(|edit| Action::Edit(edit, retention));
    assert_eq!(bytes(encode(&actions)), [3, 0, 8, 9, 1, 2, 60, 0, 60, 0, 3, 1, 7, 1, 2, 60, 0, 60, 0]);
    assert_eq!(bytes(encode(&[Slot::Removal(mark), Slot::Clear(7), Slot::Merged])), [5, 8, 9, 6, 7, 7]);
    assert_eq!(bytes(encode(&edit::Removal { mark, provenance: None })), [8, 9, 0]);
    let mut head = Head::empty(7);
    *head.edits_mut() = Edits { stamp: 3, clear: Some(7), removed: [4].into() };
    assert_eq!(bytes(encode(&head.split)), [0, 0, 3, 1, 7, 1, 4]);
    let stored = Stored { offset: 1, bytes_before: 2, payload: "p".into(), provenance: Trailer(None) };
    assert_eq!(decode(&encode(&stored.into_tombstone())), Some((1u64 << 63 | 1, 2u64, Bytes::new())));
}

// Catches: headers that outlast a removal, in the tombstone or in the record of the removal.
#[test]
fn no_record_keeps_the_headers_of_a_removed_message() {
    let mut side = Side::new(10);
    let mut headers = HeaderTable::default();
    headers.insert(0, &vec![("sender".to_owned(), "a secret".into())].into());
    let append = Append { number: 1, messages: vec![(None, "p".into())], retention: side.retention() };
    let end = side.run::<Appended>(1, Action::append(append, headers)).unwrap().end;
    let copies = |side: &Side| {
        let records = side.primary.store.records().map(|(record, _)| record.encode().unwrap());
        records.filter(|bytes| bytes.windows(8).any(|part| part == b"a secret")).count()
    };
    assert_eq!(copies(&side), 1);
    assert_eq!(side.run(1, Action::Edit(Edit::Remove(end), side.retention())), Some(end.offset));
    assert_eq!(copies(&side), 0);
}
