//! The merge after a network split: the messages of a losing head are appended behind the winner's.
//!
//! ```text
//!  winner  1 2 3 ─ w4 w5        ──▶   1 2 3 ─ w4 w5 ─ l4 l5 l6
//!  loser   1 2 3 ─ l4 l5 l6
//! ```
//!
//! The cache's own merge has put both heads and all their messages into one store. A step moves a bounded
//! number of messages, and reads and appends wait until no loser is left.
//!
//! # Invariants
//! * **A step is an append.** Its head commits the messages together with the marks that they had
//!   ([`Head::absorb`]), so any primary can repeat or continue it. The loser's head is deleted afterwards.
//! * **A message keeps its [`Origin`].** A message that the winner already has is skipped: an append in flight
//!   at the cut can be on both sides, and so can a merge that a second split interrupts.
//! * **The loser's messages are not deleted**, because a third side may still be continuing that log. They
//!   expire.
//! * **Deadlines do not decrease along a log.** A moved message keeps its own, unless the message before it
//!   has a later one. Otherwise it would leave a hole that hides retained messages from a reader.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::head::Head;
use super::{
    Appended, CACHE_PREFIX, Extent, HEAD_TTL, Heads, Mark, MergeMutation, Moved, Origin, Planner, Retention,
    Slot, Stored, Tail, Trailer, WRITER_TTL, decode, encode, pinned, put,
};
use crate::cache::config::CacheConfig;
use crate::cache::store::{Loser, Write};
use crate::cache::term::{Record, Term};

/// The most offsets and payload bytes in one step, unless it has only one message.
const STEP_LEN: u64 = 1024;
const STEP_BYTES: u64 = 1 << 20;
/// A step compares origins with this many of the winner's messages after the fork, and as many at its end.
const SCAN_LEN: u64 = 8192;

/// The origins of a set of messages.
#[derive(Default)]
pub(super) struct Known {
    /// By writer, number and index.
    marks: BTreeMap<(u64, u64, usize), Mark>,
    /// Each idempotency key with the age of its message.
    keys: BTreeSet<(Bytes, Duration)>,
    /// The hashes of the payloads, for comparison with messages that have no origin.
    payloads: BTreeSet<u64>,
}

impl Known {
    pub(super) fn insert(&mut self, origin: &Origin, mark: Mark, age: Duration) {
        self.marks.insert((origin.writer, origin.number, origin.index), mark);
        self.keys.extend(origin.key.clone().map(|key| (key, age)));
    }

    pub(super) fn has_append(&self, origin: &Origin) -> bool {
        self.marks.contains_key(&(origin.writer, origin.number, origin.index))
    }

    /// Returns `true` if a message with `key` was published within `window` of one that has this `age`.
    pub(super) fn has_key(&self, key: &Bytes, age: Duration, window: Duration) -> bool {
        let youngest = age.saturating_add(Duration::from_nanos(1)).saturating_sub(window);
        let next = self.keys.range((key.clone(), youngest)..).next();
        next.is_some_and(|(other, at)| other == key && *at < age.saturating_add(window))
    }
}

/// Returns the first offset of `loser` that `winner` does not cover.
fn first_unmerged(winner: &Head, loser: &Head) -> u64 {
    let oldest = || loser.extent.segments.first().map_or(1, |segment| segment.first.max(1));
    let fork = loser.extent.ends().rev().find_map(|end| Some(winner.reach(end.epoch)?.min(end.offset)));
    fork.map_or_else(oldest, |fork| fork.saturating_add(1))
}

impl Planner<'_> {
    /// Executes one step. Returns `true` if it was the last.
    pub(super) fn merge(&mut self, retention: Retention) -> bool {
        let Heads { winner, mut losers, keys: mut obsolete } = self.heads();
        let Some(mut head) = winner.filter(|_| obsolete.len() > 1) else { return true };
        let is_edited = self.merges() && self.is_edited(&head);
        if is_edited && losers.is_empty() {
            self.reconcile(head, obsolete, retention);
            return true;
        }
        let Some(loser) = losers.last().filter(|_| self.merges()) else {
            // Like a read, this must not replace the head.
            self.discard(&head, &losers);
            let is_winner = |mut other: Head| {
                self.load_archive(&mut other);
                other.written_in == head.written_in && other.extent == head.extent
            };
            let own =
                obsolete.iter().position(|key| self.get_until(key).is_some_and(|(it, _)| is_winner(it)));
            if let Some(index) = own {
                obsolete.swap_remove(index);
            }
            self.writes.push(Write::DeleteKeys(obsolete));
            return true;
        };
        self.prepare(&mut head);
        self.move_messages(&mut head, loser, retention, &mut obsolete);
        self.put(&Slot::Merged, &(), retention.max_age);
        // An edited log keeps a second head until it has been reconciled.
        losers.retain(|loser| is_edited || !head.covers(loser.extent.end()));
        // The new head may take the key of a loser, or delete it as that of an earlier epoch.
        for loser in &mut losers {
            loser.demote();
            let key = pinned(&self.key(&Slot::Head(None)), loser.identity());
            obsolete.retain(|other| *other != key);
            self.store_archive(loser, retention.max_age);
            self.writes.push(put(key, loser, self.now.saturating_add(HEAD_TTL)));
        }
        self.replace_head(head, obsolete, retention.max_age);
        losers.is_empty()
    }

    /// Counts the messages of `losers` as lost.
    pub(super) fn discard(&mut self, winner: &Head, losers: &[Head]) {
        for loser in losers {
            let count = loser.extent.end().next().saturating_sub(first_unmerged(winner, loser));
            self.tally.lost = self.tally.lost.saturating_add(count);
        }
    }

    /// Appends the next messages of `loser` to `head`.
    fn move_messages(
        &mut self,
        head: &mut Head,
        loser: &Head,
        retention: Retention,
        obsolete: &mut Vec<Term>,
    ) {
        let first = first_unmerged(head, loser);
        let shared = loser.extent.ends().rev().find_map(|end| Some(head.extent.last_shared(end)?.offset));
        // Release 0.1.1 does not record the epochs that it trims, so its messages may be from before the fork.
        let may_be_shared = shared.is_none() && head.extent.segment_at(0).is_none();
        let (batch, through) = self.next_batch(loser, first, retention);
        let missing = through.saturating_add(1).saturating_sub(first).saturating_sub(batch.len() as u64);
        // The loser's messages from before a clear that it has not seen are dropped, and are no loss.
        let clear_age = self.clear_age(head).filter(|_| loser.clear() != head.clear());
        let is_cleared = |age| clear_age.is_some_and(|clear_age| age >= clear_age);
        if !batch
            .first()
            .is_some_and(|(stored, until)| is_cleared(self.age(*until, stored.lifetime(retention))))
        {
            self.tally.lost = self.tally.lost.saturating_add(missing);
        }
        let mut known = self.scan(&head.extent, shared.unwrap_or(0), loser);
        let mut tail = self.open_tail(head, retention);
        let mut latest =
            self.message_until(&head.extent, head.extent.last).map_or(self.now, |(_, until)| until);
        for (stored, deadline) in batch {
            let (mark, lifetime) = (loser.extent.mark_near(stored.offset()), stored.lifetime(retention));
            let (age, is_removed) = (self.age(deadline, lifetime), stored.is_removed());
            if is_cleared(age) {
                continue;
            }
            // An equal payload is probably a retry. That is not certain, so it counts as a loss.
            let is_retry = || {
                known.payloads.contains(&xxh3_64(&stored.payload))
                    && !self.rules.breaks(MergeMutation::IgnorePayloads)
            };
            if stored.origin.0.is_none() && (may_be_shared || is_retry()) {
                self.tally.lost = self.tally.lost.saturating_add(1);
                continue;
            }
            // A message of release 0.1.1 has no origin but its mark.
            let mut origin = stored.origin.0.unwrap_or(Origin {
                writer: mark.epoch,
                number: mark.offset,
                ..Origin::default()
            });
            if self.has_append(head, &known, &origin)
                || self.has_key(head, &known, &origin, (mark, age), retention)
            {
                continue;
            }
            latest = latest.max(deadline);
            origin.lifetime = lifetime.saturating_add(latest.saturating_sub(deadline));
            known.insert(&origin, tail.next(), age);
            self.move_message(
                head,
                &mut tail,
                (mark, origin, (!is_removed).then_some(stored.payload)),
                latest,
            );
        }
        self.close_tail(head, &tail, retention, obsolete);
        self.record_appends(&known);
        let segments = loser.extent.segments.iter().zip(loser.extent.ends());
        let begun = segments.filter(|(segment, _)| segment.first <= through).map(|(_, end)| end);
        let inherited = loser.absorbed().iter().copied().filter(|_| through >= loser.extent.last);
        let merged = inherited.chain(begun.map(|end| Mark { offset: end.offset.min(through), ..end }));
        // Chosen first, because each new mark may push an older one out.
        let new: Vec<Mark> = merged.filter(|mark| !head.covers(*mark)).collect();
        new.into_iter().for_each(|mark| head.absorb(mark));
    }

    /// Returns the stored messages of one step with their deadlines, and the last offset that the step covers.
    fn next_batch(&self, loser: &Head, first: u64, retention: Retention) -> (Vec<(Stored, Duration)>, u64) {
        let (extent, mut batch, mut bytes) = (&loser.extent, Vec::new(), 0);
        // Only a long hole is searched, because the search may skip messages between holes.
        let start = first.max(extent.first);
        let is_hole =
            (start..start.saturating_add(STEP_LEN)).all(|offset| self.message(extent, offset).is_none());
        let start = if is_hole { self.skip_missing(extent, start) } else { start };
        let through =
            start.saturating_add(STEP_LEN.min(retention.max_messages).saturating_sub(1)).min(extent.last);
        for (stored, deadline) in (start..=through).filter_map(|offset| self.message_until(extent, offset)) {
            bytes += stored.payload.len() as u64;
            if bytes > STEP_BYTES.min(retention.max_bytes) && !batch.is_empty() {
                return (batch, stored.offset().saturating_sub(1));
            }
            batch.push((stored, deadline));
        }
        (batch, through)
    }

    /// Returns the origins of the messages after the offset `shared`, and the payloads that are not from `loser`.
    fn scan(&self, extent: &Extent, shared: u64, loser: &Head) -> Known {
        let (first, mut known) = (shared.saturating_add(1).max(extent.first), Known::default());
        let oldest_end = first.saturating_add(SCAN_LEN).min(extent.end().next());
        let newest = oldest_end.max(extent.end().next().saturating_sub(SCAN_LEN))..=extent.last;
        for offset in (first..oldest_end).chain(newest) {
            let Some((Stored { origin: Trailer(origin), payload, .. }, until)) =
                self.message_until(extent, offset)
            else {
                continue;
            };
            if !origin.as_ref().and_then(|origin| origin.former).is_some_and(|former| loser.covers(former)) {
                known.payloads.insert(xxh3_64(&payload));
            }
            if let Some(origin) = origin {
                known.insert(&origin, extent.mark_near(offset), self.age(until, origin.lifetime));
            }
        }
        known
    }

    /// Returns `true` if `winner` has or has had the message of this append.
    fn has_append(&self, winner: &Head, known: &Known, origin: &Origin) -> bool {
        // The winner may have trimmed it. An append that is on both sides was its writer's first in an epoch, or
        // its last, and the records of both are kept.
        let is_recorded = |record: Record| {
            let recorded = record.get(1).and_then(decode::<(u64, Appended)>);
            recorded.is_some_and(|(number, result)| number == origin.number && winner.covers(result.end))
        };
        !self.rules.breaks(MergeMutation::IgnoreOrigins)
            && (known.has_append(origin)
                || origin.former.is_some_and(|former| winner.covers(former))
                || self.records_with_prefix(self.key(&Slot::Writer(origin.writer))).any(is_recorded))
    }

    /// Returns `true` if `winner` has used the idempotency key of the message at `mark` within the window.
    fn has_key(
        &self,
        winner: &Head,
        known: &Known,
        origin: &Origin,
        (mark, age): (Mark, Duration),
        retention: Retention,
    ) -> bool {
        let Some(key) = origin.key.as_ref().filter(|_| !self.rules.breaks(MergeMutation::IgnoreKeys)) else {
            return false;
        };
        // The records of a key outlive a trimmed message.
        let is_remembered = || self.get::<Mark>(&Slot::Key(key, Some(mark.epoch))) == Some(mark);
        let by_epoch =
            self.records_with_prefix(encode(&(false, &self.command.log, Slot::KEY, key, Some(()))));
        let mut uses = by_epoch.filter_map(|record| decode::<Mark>(record.get(1)?));
        known.has_key(key, age, retention.key_ttl)
            || (is_remembered() && uses.any(|used| winner.covers(used)))
    }

    /// Appends the message that was at `mark`, and points its idempotency key to the new mark.
    fn move_message(
        &mut self,
        head: &mut Head,
        tail: &mut Tail,
        (mark, origin, payload): (Mark, Origin, Option<Bytes>),
        deadline: Duration,
    ) {
        if let Some(key) = &origin.key
            && let Some((used, until)) = self.get_until::<Mark>(&self.key(&Slot::Key(key, Some(mark.epoch))))
            && used == mark
        {
            self.put_key(key, tail.next(), until);
        }
        let former = origin.former.or(Some(mark)).filter(|_| !self.rules.breaks(MergeMutation::Unmarked));
        self.push(head, tail, payload, Origin { former, ..origin }, deadline);
        self.tally.reappended += 1;
    }

    /// Records where the messages of each writer's last append are. The writer may still be repeating it, and
    /// its own record may be that of the other side.
    fn record_appends(&mut self, known: &Known) {
        let mut last = BTreeMap::<u64, Moved>::new();
        for (&(writer, number, index), mark) in known.marks.iter().rev() {
            let moved = match last.entry(writer) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    let stored =
                        self.get(&Slot::Moved(writer)).filter(|stored: &Moved| stored.number >= number);
                    entry.insert(stored.unwrap_or(Moved { number, marks: BTreeMap::new() }))
                }
            };
            moved.marks.extend((moved.number == number).then_some((index, *mark)));
        }
        last.iter().for_each(|(writer, moved)| self.put(&Slot::Moved(*writer), moved, WRITER_TTL));
    }
}

/// Returns the writes that keep, under [pinned] keys, the records of logs that lose in the cache's merge.
///
/// The sides write different keys, except where one deletes or reuses a key of the epoch before the split, in
/// which the other has continued.
pub(crate) fn rescue(config: &CacheConfig, losers: &[Loser]) -> Vec<Write> {
    let records = losers.iter().filter(|_| config.name.starts_with(CACHE_PREFIX));
    records.filter_map(|loser| pin(loser.record.as_ref()?)).collect()
}

pub(super) fn pin(record: &Record) -> Option<Write> {
    let (key @ Term::Bytes(bytes), value) = (record.get(0)?, record.get(1)?) else { return None };
    let deadline = record.deadline()?;
    // After the log's name, a key has the number of its `Slot` variant and the fields of that.
    let ((is_head, log, variant), rest) = postcard::take_from_bytes::<(bool, Bytes, u32)>(bytes).ok()?;
    match variant {
        Slot::MESSAGE => {
            let (epoch, stored) = (postcard::from_bytes(rest).ok()?, decode::<Stored>(value)?);
            stored.origin.0.as_ref()?;
            Some(put(pinned(key, Mark { epoch, offset: stored.offset() }), &stored, deadline))
        }
        Slot::WRITER => {
            let recorded = decode::<(u64, Appended)>(value)?;
            Some(put(pinned(key, recorded.1.end), &recorded, deadline))
        }
        _ if is_head => {
            let mut head = decode::<Head>(value).filter(|head| head.branch.0.is_some())?;
            head.demote();
            Some(put(pinned(&Slot::Head(None).key(&log), head.identity()), &head, deadline))
        }
        _ => None,
    }
}
