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
//! * **A message keeps its [`Provenance`].** A message that the winner already has is skipped: an append in flight when
//!   the split began can be on both sides, and so can a merge that a second split interrupts.
//! * **The loser's messages are not deleted**, because a third side may still be continuing that log. They
//!   expire.
//! * **Deadlines do not decrease along a log.** A moved message keeps its own, unless the message before it
//!   has a later one. Otherwise it would leave a hole that hides retained messages from a reader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::head::Head;
use super::recovered::RecoveredProvenances;
use super::{
    Appended, Borrowed, Extent, HEAD_TTL, Heads, Mark, MergeMutation, Moved, Planner, Provenance, Retention,
    Slot, Stored, Tail, Trailer, WRITER_TTL, decode, encode, pinned, put,
};
use crate::cache::store::{self, Loser, Write};
use crate::cache::term::{Record, Term};
use crate::types::VecMap;

/// The most offsets and bytes in one step, unless it has only one message.
const STEP_LEN: u64 = 1024;
const STEP_BYTES: u64 = 1 << 20;
/// A step compares provenances with this many of the winner's messages after the fork, and as many at its end.
const SCAN_LEN: u64 = 8192;

/// The provenances of a set of messages.
#[derive(Default)]
pub(super) struct Known {
    /// By writer, number and index.
    marks: BTreeMap<(u64, u64, usize), Mark>,
    /// Each idempotency key with the age of its message.
    keys: BTreeSet<(Bytes, Duration)>,
    /// The hashes of the payloads, for comparison with messages that have no provenance.
    payloads: BTreeSet<u64>,
}

impl Known {
    pub(super) fn insert(&mut self, provenance: &Provenance, mark: Mark, age: Duration) {
        self.marks.insert((provenance.writer, provenance.number, provenance.index), mark);
        if let Some(key) = &provenance.key {
            self.keys.insert((key.clone(), age));
        }
    }

    pub(super) fn has_append(&self, provenance: &Provenance) -> bool {
        self.marks.contains_key(&(provenance.writer, provenance.number, provenance.index))
    }

    /// Returns `true` if a message with `key` was published within `window` of one that has this `age`.
    pub(super) fn has_key(&self, key: &Bytes, age: Duration, window: Duration) -> bool {
        let youngest = age.saturating_add(Duration::from_nanos(1)).saturating_sub(window);
        let next = self.keys.range((key.clone(), youngest)..).next();
        next.is_some_and(|(other, at)| other == key && *at < age.saturating_add(window))
    }
}

/// A message of a losing head, on its way to the winner.
struct Moving {
    /// Its place in the loser's log.
    mark: Mark,
    provenance: Provenance,
    /// `None` if the message has been removed.
    payload: Option<Bytes>,
}

/// Returns the first offset of `loser` that `winner` does not cover.
fn first_unmerged(winner: &Head, loser: &Head) -> u64 {
    let fork = loser.extent.ends().rev().find_map(|end| Some(winner.reach(end.epoch)?.min(end.offset)));
    match fork {
        Some(fork) => fork.saturating_add(1),
        None => loser.extent.segments.first().map_or(1, |oldest| oldest.first.max(1)),
    }
}

/// Records in `winner` that the messages of `loser` up to the offset `through` are merged.
fn absorb_through(winner: &mut Head, loser: &Head, through: u64) {
    let mut merged = Vec::new();
    if through >= loser.extent.last {
        merged.extend_from_slice(loser.absorbed());
    }
    for (segment, end) in loser.extent.segments.iter().zip(loser.extent.ends()) {
        if segment.first <= through {
            merged.push(Mark { offset: end.offset.min(through), ..end });
        }
    }
    // The new marks are chosen before any is added, because each one may push an older mark out of the head.
    merged.retain(|mark| !winner.covers(*mark));
    for mark in merged {
        winner.absorb(mark);
    }
}

impl Planner<'_> {
    /// Executes one step. Returns `true` if it was the last.
    pub(super) fn merge(&mut self, retention: Retention) -> bool {
        let Heads { winner, mut losers, keys: mut obsolete } = self.heads();
        if obsolete.len() <= 1 {
            return true;
        }
        let Some(mut head) = winner else { return true };
        if self.rules.breaks(MergeMutation::DiscardLoser) {
            losers.clear();
        }
        let is_edited = head.is_edited();
        if is_edited && losers.is_empty() {
            self.reconcile(head, obsolete, retention);
            return true;
        }
        let Some(loser) = losers.last() else {
            self.delete_other_heads(&head, obsolete);
            return true;
        };
        self.prepare(&mut head);
        self.move_messages(&mut head, loser, retention, &mut obsolete);
        self.put(&Slot::Merged, &(), retention.max_age);
        // An edited log keeps a second head, which forces a last step that applies the edits of all sides
        // (`reconcile`).
        losers.retain(|loser| is_edited || !head.covers(loser.extent.end()));
        // The remaining losers move to keys of their own, because writing the new head may overwrite a loser's key, or
        // delete it as that of an earlier epoch.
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

    /// Deletes the heads at `keys`, except for `winner`. That one is not written again: as the head of the current
    /// epoch, it could win against appends that another side of a split has made.
    fn delete_other_heads(&mut self, winner: &Head, mut keys: Vec<Term>) {
        let holds_winner = |key: &Term| {
            let Some((mut head, _)) = self.get_until::<Head>(key) else { return false };
            self.load_archive(&mut head);
            head.written_in == winner.written_in && head.extent == winner.extent
        };
        if let Some(index) = keys.iter().position(holds_winner) {
            keys.swap_remove(index);
        }
        self.writes.push(Write::DeleteKeys(keys));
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
        // A head stored by release 0.1.1 lacks its trimmed epochs, so its messages may be from before the fork.
        let may_be_shared = shared.is_none() && head.extent.segment_at(0).is_none();
        let (batch, through) = self.next_batch(loser, first, retention);
        let missing = through.saturating_add(1).saturating_sub(first).saturating_sub(batch.len() as u64);
        // The loser's messages from before a clear that it has not seen are dropped, and are no loss.
        let clear_age = self.clear_age(head);
        let missed_clear = loser.clear() != head.clear();
        let is_cleared = |age| missed_clear && clear_age.is_some_and(|clear_age| age >= clear_age);
        let first_age = batch.first().map(|(stored, until)| self.age(*until, stored.lifetime(retention)));
        if !first_age.is_some_and(is_cleared) {
            self.tally.lost = self.tally.lost.saturating_add(missing);
        }
        let mut known = self.scan(&head.extent, shared.unwrap_or(0), loser);
        let lacks_provenances = batch.iter().any(|(stored, _)| stored.provenance.0.is_none());
        let recovered = if lacks_provenances {
            RecoveredProvenances::read(self)
        } else {
            RecoveredProvenances::default()
        };
        let mut tail = self.open_tail(head, retention);
        let mut latest = self
            .message_until::<Borrowed<'_>>(&head.extent, head.extent.last)
            .map_or(self.now, |(_, until)| until);
        for (stored, deadline) in batch {
            let mark = loser.extent.mark_near(stored.offset());
            let lifetime = stored.lifetime(retention);
            let age = self.age(deadline, lifetime);
            let is_removed = stored.is_removed();
            if is_cleared(age) {
                continue;
            }
            // Without a provenance, a duplicate can only be guessed, for example from an equal payload. The guess may
            // be wrong, so the skipped message counts as lost.
            if stored.provenance.0.is_none() && (may_be_shared || self.has_payload(&known, &stored.payload)) {
                self.tally.lost = self.tally.lost.saturating_add(1);
                continue;
            }
            let mut provenance = stored.provenance.0.unwrap_or_else(|| recovered.provenance_at(mark));
            if self.has_append(head, &known, &provenance)
                || self.has_key(head, &known, &provenance, mark, age, retention)
            {
                continue;
            }
            latest = latest.max(deadline);
            provenance.lifetime = lifetime.saturating_add(latest.saturating_sub(deadline));
            known.insert(&provenance, tail.next(), age);
            let payload = if is_removed { None } else { Some(stored.payload) };
            self.move_message(head, &mut tail, Moving { mark, provenance, payload }, latest);
        }
        self.close_tail(head, &tail, retention, obsolete);
        self.record_appends(&known);
        absorb_through(head, loser, through);
    }

    /// Returns the stored messages of one step with their deadlines, and the last offset that the step covers.
    fn next_batch(&self, loser: &Head, first: u64, retention: Retention) -> (Vec<(Stored, Duration)>, u64) {
        let extent = &loser.extent;
        let mut batch = Vec::new();
        let mut bytes = 0;
        // Only a long hole is searched, because the search may skip messages between holes.
        let start = first.max(extent.first);
        let is_hole =
            (start..start.saturating_add(STEP_LEN)).all(|offset| self.message(extent, offset).is_none());
        let start = if is_hole { self.skip_missing(extent, start) } else { start };
        let through =
            start.saturating_add(STEP_LEN.min(retention.max_messages).saturating_sub(1)).min(extent.last);
        for (stored, deadline) in (start..=through).filter_map(|offset| self.message_until(extent, offset)) {
            bytes += stored.bytes() as u64;
            if bytes > STEP_BYTES.min(retention.max_bytes) && !batch.is_empty() {
                return (batch, stored.offset().saturating_sub(1));
            }
            batch.push((stored, deadline));
        }
        (batch, through)
    }

    /// Returns the provenances of the messages after the offset `shared`, and the payloads that are not from `loser`.
    fn scan(&self, extent: &Extent, shared: u64, loser: &Head) -> Known {
        let first = shared.saturating_add(1).max(extent.first);
        let mut known = Known::default();
        let oldest_end = first.saturating_add(SCAN_LEN).min(extent.end().next());
        let newest = oldest_end.max(extent.end().next().saturating_sub(SCAN_LEN))..=extent.last;
        for offset in (first..oldest_end).chain(newest) {
            let Some((Stored { provenance: Trailer(provenance), payload, .. }, until)) =
                self.message_until::<Bytes>(extent, offset)
            else {
                continue;
            };
            if !provenance
                .as_ref()
                .and_then(|provenance| provenance.former)
                .is_some_and(|former| loser.covers(former))
            {
                known.payloads.insert(xxh3_64(&payload));
            }
            if let Some(provenance) = provenance {
                known.insert(&provenance, extent.mark_near(offset), self.age(until, provenance.lifetime));
            }
        }
        known
    }

    /// Returns `true` if one of the `known` messages has this payload.
    fn has_payload(&self, known: &Known, payload: &[u8]) -> bool {
        if self.rules.breaks(MergeMutation::IgnorePayloads) {
            return false;
        }
        known.payloads.contains(&xxh3_64(payload))
    }

    /// Returns `true` if `winner` has or has had the message of this append.
    fn has_append(&self, winner: &Head, known: &Known, provenance: &Provenance) -> bool {
        if self.rules.breaks(MergeMutation::IgnoreOrigins) {
            return false;
        }
        // The winner may have trimmed the message. An append that is on both sides was its writer's first in an epoch,
        // or its last, and the records of both are kept.
        let is_recorded = |record: Record| {
            let recorded = record.get(1).and_then(decode::<(u64, Appended)>);
            recorded.is_some_and(|(number, result)| number == provenance.number && winner.covers(result.end))
        };
        known.has_append(provenance)
            || provenance.former.is_some_and(|former| winner.covers(former))
            || self.records_with_prefix(self.key(&Slot::Writer(provenance.writer))).any(is_recorded)
    }

    /// Returns `true` if `winner` has used the idempotency key of the message at `mark` within the window.
    fn has_key(
        &self,
        winner: &Head,
        known: &Known,
        provenance: &Provenance,
        mark: Mark,
        age: Duration,
        retention: Retention,
    ) -> bool {
        if self.rules.breaks(MergeMutation::IgnoreKeys) {
            return false;
        }
        let Some(key) = &provenance.key else { return false };
        // The records of a key outlive a trimmed message.
        let is_remembered = || self.get::<Mark>(&Slot::Key(key, Some(mark.epoch))) == Some(mark);
        let by_epoch =
            self.records_with_prefix(encode(&(false, &self.command.log, Slot::KEY, key, Some(()))));
        let mut uses = by_epoch.filter_map(|record| decode::<Mark>(record.get(1)?));
        known.has_key(key, age, retention.key_ttl)
            || (is_remembered() && uses.any(|used| winner.covers(used)))
    }

    /// Appends a message of a loser, and points its idempotency key to the new mark.
    fn move_message(&mut self, head: &mut Head, tail: &mut Tail, message: Moving, deadline: Duration) {
        let Moving { mark, provenance, payload } = message;
        if let Some(key) = &provenance.key
            && let Some((used, until)) = self.get_until::<Mark>(&self.key(&Slot::Key(key, Some(mark.epoch))))
            && used == mark
        {
            self.put_key(key, tail.next(), until);
        }
        let mut former = provenance.former.or(Some(mark));
        if self.rules.breaks(MergeMutation::Unmarked) {
            former = None;
        }
        self.push(head, tail, payload, Provenance { former, ..provenance }, deadline);
        self.tally.reappended += 1;
    }

    /// Records where the messages of each writer's last append are. The writer may still be repeating it, and the
    /// stored result of that append may have the marks of the losing side.
    fn record_appends(&mut self, known: &Known) {
        let mut last = VecMap::<u64, Moved>::new();
        for (&(writer, number, index), mark) in known.marks.iter().rev() {
            let moved = last.entry(writer).or_insert_with(|| {
                let stored = self.get(&Slot::Moved(writer)).filter(|stored: &Moved| stored.number >= number);
                stored.unwrap_or(Moved { number, marks: VecMap::new() })
            });
            if moved.number == number {
                moved.marks.insert(index, *mark);
            }
        }
        for (writer, moved) in &last {
            self.put(&Slot::Moved(*writer), moved, WRITER_TTL);
        }
    }
}

/// Returns the writes that preserve the records of logs that lose in the cache's last-writer-wins merge, because the
/// merge of the logs still needs them. Each gets a [pinned] key, which no later write replaces.
///
/// The sides write different keys, except where one deletes or reuses a key of the epoch before the split, in
/// which the other has continued.
pub(crate) fn rescue(losers: &[Loser]) -> Vec<Write> {
    losers.iter().filter_map(|loser| pin(loser.record.as_ref()?)).collect()
}

/// Gives the heads among another cluster's `entries` the lowest rank. That cluster has written them as a majority.
pub(crate) fn demote_heads(entries: &mut [store::Entry]) {
    for entry in entries {
        if let store::Entry::Put { record, .. } = entry
            && let Some(Write::Put(demoted)) = demote(record)
        {
            *record = demoted;
        }
    }
}

/// Returns the write of `record` with the lowest rank, if it is a head.
fn demote(record: &Record) -> Option<Write> {
    let key @ Term::Bytes(bytes) = record.get(0)? else { return None };
    let (is_head, _) = postcard::take_from_bytes::<bool>(bytes).ok()?;
    if !is_head {
        return None;
    }
    let mut head = decode::<Head>(record.get(1)?).filter(|head| head.split.0.is_some())?;
    head.demote();
    Some(put(key.clone(), &head, record.deadline()?))
}

/// Returns the write of a [pinned] copy of `record`, if a merge of logs needs that record.
pub(super) fn pin(record: &Record) -> Option<Write> {
    let (key @ Term::Bytes(bytes), value) = (record.get(0)?, record.get(1)?) else { return None };
    let deadline = record.deadline()?;
    // After the log's name, a key has the number of its `Slot` variant and the fields of that.
    let ((is_head, log, variant), rest) = postcard::take_from_bytes::<(bool, Bytes, u32)>(bytes).ok()?;
    match variant {
        Slot::MESSAGE => {
            let epoch = postcard::from_bytes(rest).ok()?;
            let stored = decode::<Stored>(value).filter(|stored| stored.provenance.0.is_some())?;
            Some(put(pinned(key, Mark { epoch, offset: stored.offset() }), &stored, deadline))
        }
        Slot::WRITER => {
            let recorded = decode::<(u64, Appended)>(value)?;
            Some(put(pinned(key, recorded.1.end), &recorded, deadline))
        }
        _ if is_head => {
            let mut head = decode::<Head>(value).filter(|head| head.split.0.is_some())?;
            head.demote();
            Some(put(pinned(&Slot::Head(None).key(&log), head.identity()), &head, deadline))
        }
        _ => None,
    }
}
