//! Merges of two or three sides, in chunks of one message and of all.

use super::*;

/// Returns `N` sides that share the messages `1 2`, and the sequence number of the last shared write.
fn split<const N: usize>() -> ([Primary; N], u64) {
    let mut shared = Primary::new(1);
    shared.publish("1 2");
    (std::array::from_fn(|side| shared.successor(side as u64 + 2)), shared.seq)
}

impl Primary {
    /// Merges the first `chunks` chunks of an offer.
    fn merge_part(&mut self, loser: &Self, shared: u64, chunk_bytes: usize, chunks: usize) -> Tally {
        let (mut offer, mut merge, mut sum) = (Transfer::offer(shared), Merge::default(), Tally::default());
        self.now = self.now.max(loser.now);
        for _ in 0..chunks {
            if offer.is_finished() {
                break;
            }
            for piece in offer.next_chunk(&loser.logs, chunk_bytes, Time::at(self.now)) {
                merge.handle_piece(piece);
                while let Some(operation) = merge.poll_operation(&self.planner()) {
                    self.apply(&operation);
                }
                let (_, tally) = merge.take_tally().unwrap_or_else(|| ("".into(), Tally::default()));
                sum = Tally { reappended: sum.reappended + tally.reappended, lost: sum.lost + tally.lost };
            }
        }
        sum
    }

    /// Merges `loser`, and checks that neither the size of the chunks, nor a change of primary after any of them, nor a
    /// second offer changes the result.
    fn merge(&mut self, loser: &Self, shared: u64) -> Tally {
        let before = self.clone();
        let tally = self.merge_part(loser, shared, 1 << 20, usize::MAX);
        let (expected, seq) = (self.text(), self.seq);
        assert_eq!((self.merge_part(loser, shared, 1 << 20, usize::MAX), self.seq), (Tally::default(), seq));
        for chunks in 0..12 {
            let mut interrupted = before.clone();
            interrupted.merge_part(loser, shared, 1, chunks);
            let mut next = interrupted.successor(99);
            next.merge_part(loser, shared, 1, usize::MAX);
            assert_eq!(next.text(), expected, "after {chunks} chunks");
        }
        tally
    }
}

#[test]
fn the_losers_messages_move_behind_the_winners() {
    let ([mut winner, mut loser], shared) = split();
    winner.publish("a b");
    let moved = loser.publish("x y");
    let channel_epoch = winner.page().channel_epoch;
    assert_eq!(winner.merge(&loser, shared), Tally { reappended: 2, lost: 0 });
    let page = winner.page();
    assert_eq!((&*winner.text(), page.messages[5].1.former), ("1 2 a b x* y*", Some(moved)));
    assert_eq!(page.channel_epoch, channel_epoch);
}

impl Primary {
    fn publish_at(&mut self, offset: u64, text: &str) -> Appended {
        self.number += 1;
        self.now += Duration::from_millis(10);
        self.run(self.options.seed, Action::AppendAt(offset, append_of(self.number, text))).unwrap()
    }
}

// Catches: a message that moves from its given offset, or whose retry then succeeds without it.
#[test]
fn a_message_with_a_given_offset_is_lost_and_not_moved() {
    let ([mut winner, mut loser], shared) = split();
    winner.publish("a");
    loser.publish("x");
    loser.publish_at(4, "y z");
    assert_eq!(winner.merge(&loser, shared), Tally { reappended: 1, lost: 2 });
    let retry = Action::AppendAt(4, append_of(loser.number, "y z"));
    let result: Appended = winner.run(loser.options.seed, retry).unwrap();
    assert_eq!((&*winner.text(), result.skipped.get(&0)), ("1 2 a x*", Some(&Skip::Conflict)));

    let ([mut winner, mut loser], shared) = split();
    loser.edit(Edit::Clear(7));
    winner.publish_at(3, "a");
    winner.publish("b");
    assert_eq!(winner.merge(&loser, shared), Tally { reappended: 0, lost: 1 });
    assert_eq!(winner.text(), "b*");
}

#[test]
fn a_loser_that_continues_the_winner_keeps_its_marks() {
    let ([winner, mut loser], shared) = split();
    let mut empty = Primary::new(7);
    let start = empty.page().extent.end();
    let removed = loser.publish("x");
    let end = loser.publish("y");
    loser.edit(Edit::Remove(removed));
    for (mut winner, shared) in [(winner, shared), (Primary::new(7), 0), (empty, 0)] {
        let had_reader = winner.logs.get(&winner.log).is_some_and(|log| log.len() == 0);
        assert_eq!(winner.merge(&loser, shared), Tally::default());
        assert_eq!((&*winner.text(), winner.page().extent.end()), ("1 2 y", end));
        assert_eq!(winner.page().extent.contains(start), had_reader);
        assert_ne!(winner.publish("a").epoch, end.epoch);
    }
}

#[test]
fn what_the_loser_has_trimmed_counts_as_lost_or_raises_the_floor() {
    let ([mut busy, mut idle, mut loser], shared) = split();
    busy.publish("a");
    loser.options.retention.max_messages = 2;
    loser.publish("v w x y z");
    assert_eq!(
        (busy.merge(&loser, shared), &*busy.text()),
        (Tally { reappended: 2, lost: 3 }, "1 2 a y* z*")
    );
    idle.merge(&loser, shared);
    assert_eq!((&*idle.text(), idle.page().extent.floor), ("y z", 5));
}

#[test]
fn trimmed_messages_do_not_return() {
    let ([mut winner, mut loser], shared) = split();
    winner.options.retention.max_messages = 2;
    winner.publish("a b c");
    winner.options.retention = RETENTION;
    loser.publish("x");
    winner.merge(&loser, shared);
    assert_eq!(winner.text(), "b c x*");
}

#[test]
fn an_append_that_both_sides_have_stays_once_even_if_the_winner_has_trimmed_it() {
    for (is_repeat, has_later_append) in [(true, true), (false, false)] {
        let ([mut winner, mut loser], shared) = split();
        loser.append_as(9, append_of(1, "x"));
        winner.append_as(9, Append { is_repeat, ..append_of(1, "x") });
        if has_later_append {
            winner.append_as(9, append_of(2, "later"));
        }
        winner.options.retention.max_messages = 1;
        winner.publish("a");
        winner.options.retention = RETENTION;
        winner.merge(&loser, shared);
        assert_eq!(winner.text(), "a");
    }
}

#[test]
fn a_retry_after_the_merge_finds_its_moved_messages() {
    let ([mut busy, mut idle, mut loser], shared) = split();
    busy.publish("a");
    let append = append_of(1, "x k=y z");
    loser.append_as(9, append.clone());
    for (winner, expected) in [(&mut busy, "1 2 a x* y* z*"), (&mut idle, "1 2 x y z")] {
        winner.merge(&loser, shared);
        let result = winner.append_as(9, append.clone());
        assert_eq!(result.skipped.get(&2), Some(&Skip::Repeat { mark: result.end, is_in_log: true }));
        assert_eq!(winner.text(), expected);
    }
}

#[test]
fn a_key_counts_across_the_sides_only_within_its_window() {
    let ([mut winner, mut loser], shared) = split();
    winner.publish("k=a l=b");
    loser.publish("k=x");
    loser.now += WRITER_TTL;
    loser.publish("l=y m=z");
    winner.merge(&loser, shared);
    winner.publish("m=again");
    assert_eq!(winner.text(), "1 2 a b y* z*");
}

#[test]
fn a_removal_on_either_side_takes_every_copy() {
    let ([mut winner, mut loser], shared) = split();
    let second = winner.page().extent.end();
    let (ours, theirs) = (
        ["j=a", "k=b", "l=c"].map(|it| winner.publish(it)),
        ["j=a", "k=b", "l=c", "x", "y"].map(|it| loser.publish(it)),
    );
    // Each side removes a copy that only the other has.
    assert_eq!([winner.edit(Edit::Remove(theirs[0])), loser.edit(Edit::Remove(ours[1]))], [0, 0]);
    loser.edit(Edit::Remove(second));
    let stamp = winner.page().stamp;
    winner.merge(&loser, shared);
    assert_eq!(winner.text(), "1 c x* y*");
    assert_ne!(winner.page().stamp, stamp);
    for mark in [theirs[2], theirs[3], theirs[3]] {
        assert_ne!(winner.edit(Edit::Remove(mark)), 0);
    }
    assert_eq!(winner.text(), "1 y*");
}

#[test]
fn a_message_that_moves_twice_can_be_removed_by_each_of_its_marks() {
    let ([mut first, mut second, mut third], shared) = split();
    first.publish("a");
    second.publish("b");
    let original = third.publish("x");
    second.merge(&third, shared);
    let between = second.page().extent.end();
    first.merge(&second, shared);
    first.merge(&third, shared);
    assert_eq!(first.text(), "1 2 a b* x*");
    for mark in [original, between, first.page().extent.end()] {
        let mut winner = first.clone();
        assert_eq!((winner.edit(Edit::Remove(mark)), &*winner.text()), (5, "1 2 a b*"));
    }
}

#[test]
fn the_latest_clear_takes_the_earlier_messages_of_both_sides() {
    for winner_clears in [true, false] {
        let ([mut clearer, mut other], shared) = split();
        other.publish("before");
        clearer.now += SECOND;
        clearer.edit(Edit::Clear(5));
        clearer.publish("c");
        other.now += 2 * SECOND;
        let after = other.publish("after");
        let (winner, loser) = if winner_clears { (&mut clearer, &other) } else { (&mut other, &clearer) };
        let channel_epoch = winner.page().channel_epoch;
        assert_eq!(winner.merge(loser, shared).lost, 0);
        assert_eq!(winner.text(), if winner_clears { "c after*" } else { "after* c*" });
        assert_eq!(winner.page().channel_epoch == channel_epoch, winner_clears);
        assert!(!winner.page().extent.may_contain(after) && winner.edit(Edit::Remove(after)) > 0);
    }
}

// Catches: a new epoch for the followers of an empty log, if its import has changed primaries after the first operation.
#[test]
fn an_interrupted_import_keeps_the_start_of_an_empty_log() {
    let mut records = Primary::new(1);
    let start = records.page().extent.end();
    let pieces = Transfer::offer(0).next_chunk(&records.logs, 1 << 20, Time::at(records.now));
    let mut primary = Primary::new(2);
    for mut operations in [1, usize::MAX] {
        primary = primary.successor(primary.options.seed + 1);
        let mut import = Merge::of_import();
        for piece in pieces.clone() {
            import.handle_piece(piece);
            while operations > 0
                && let Some(operation) = import.poll_operation(&primary.planner())
            {
                primary.apply(&operation);
                operations -= 1;
            }
        }
    }
    assert_eq!(primary.page().extent.end(), start);
}
