//! Appending to a log, and trimming it to its retention limits.
//!
//! * The messages of a segment reuse a fixed number of keys in rotation.
//! * The writer's record has the number and the result of its last append, so that a retry appends nothing twice.
//! * A merge appends the losing side's messages again. `Moved` records their new marks.

use std::time::Duration;

use bytes::Bytes;

use super::archive::{Archive, MAX_LOG_SEGMENTS, MAX_SEGMENTS};
use super::extent::{Extent, Segment};
use super::head::Head;
use super::{
    Append, Appended, HeaderTable, Heads, Mark, MergeMutation, Moved, Planner, Provenance, Retention, Slot,
    Stored, Trailer, WRITER_TTL, pinned, put,
};
use crate::cache::error::{Applied, CacheError};
use crate::cache::term::Term;
use crate::types::VecMap;

/// The messages that one command adds to a log. They must fit in the retention limits.
pub(super) struct Tail {
    segment: Segment,
    previous: Mark,
    end: Mark,
    /// The bytes of all earlier messages.
    bytes_before: u64,
}

impl Tail {
    /// Returns the mark of the next message.
    pub(super) fn next(&self) -> Mark {
        Mark { epoch: self.segment.epoch, offset: self.end.next() }
    }
}

/// The limits and the progress of one trim.
struct Cut {
    min_first: u64,
    min_trimmed_bytes: u64,
    /// Before this offset, missing messages are dropped even if the log is within its limits.
    search_until: u64,
    /// A lower bound of the bytes before the oldest retained message.
    trimmed_bytes: u64,
}

impl Cut {
    /// Returns `true` if a log that begins at `first` may exceed a limit.
    fn drops(&self, first: u64) -> bool {
        first < self.min_first || self.trimmed_bytes < self.min_trimmed_bytes
    }
}

/// Returns `true` if an append with this `result` stores a new idempotency key.
fn adds_key(append: &Append, result: &Appended) -> bool {
    let mut messages = append.messages.iter().enumerate();
    messages.any(|(index, (key, _))| key.is_some() && result.duplicates.get(&index).is_none())
}

impl Planner<'_> {
    /// Appends the messages, or returns the earlier result if this is a retry. Returns `None` if the log must be merged
    /// first.
    pub(super) fn append(
        &mut self,
        append: &Append,
        headers: &HeaderTable,
    ) -> Result<Option<Appended>, CacheError> {
        let heads = self.heads();
        if self.awaits_merge(&heads) {
            return Ok(None);
        }
        let Heads { winner, keys: mut obsolete, .. } = heads;
        let mut head = winner.unwrap_or_else(|| self.empty_head());
        self.prepare(&mut head);
        let last = self.get::<(u64, Appended)>(&Slot::Writer(self.command.writer));
        let mut moved = self.get::<Moved>(&Slot::Moved(self.command.writer));
        if self.rules.breaks(MergeMutation::ForgetMoved) {
            moved = None;
        }
        let last_number = last.as_ref().map(|(number, _)| *number);
        let moved_number = moved.as_ref().map(|moved| moved.number);
        // The writer has made a later append, so this is a delayed attempt for which no caller waits.
        if last_number.max(moved_number) > Some(append.number) {
            return Err(CacheError::Timeout { applied: Applied::Unknown });
        }
        let has_moved = moved_number == Some(append.number);
        if has_moved || last_number == Some(append.number) {
            // The first attempt may be in an archived epoch.
            self.load_archive(&mut head);
        }
        let is_done = match &last {
            Some((number, result)) if *number == append.number => {
                // The first attempt may have written the writer's record without having been committed, so it counts
                // only if the log has had its messages, or had them before a clear. If the head no longer remembers
                // that epoch, the outcome is unknown: returning the old result could confirm a lost message, and a
                // second append could duplicate one.
                let has_had =
                    head.has_had(result.end).ok_or(CacheError::Timeout { applied: Applied::Unknown })?;
                has_had || (!has_moved && head.may_have_cleared(result.end))
            }
            Some(_) | None => false,
        };
        let result = match last {
            Some((_, result)) if is_done => result,
            last => {
                let mut done = match moved {
                    Some(moved) if has_moved => moved.marks,
                    Some(_) | None => VecMap::new(),
                };
                done.retain(|_, mark| head.covers(*mark));
                let result = self.extend(&mut head, append, headers, done, &mut obsolete);
                if self.store.refuses_keys(self.now) && adds_key(append, &result) {
                    return Err(CacheError::Busy);
                }
                self.record_append(append, &result, last.map(|(_, last)| last.end.epoch));
                result
            }
        };
        // A repeated append that adds no message still writes the head in a new epoch, because the other side of a
        // split may have deleted the head of the first attempt.
        if !self.writes.is_empty() || head.written_in != self.command.serving {
            self.replace_head(head, obsolete, append.retention.max_age);
        }
        Ok(Some(result))
    }

    /// Writes the messages that are not duplicates, and updates `head`. `duplicates` are those that the log is
    /// already known to have.
    fn extend(
        &mut self,
        head: &mut Head,
        append: &Append,
        headers: &HeaderTable,
        mut duplicates: VecMap<usize, Mark>,
        obsolete: &mut Vec<Term>,
    ) -> Appended {
        let writer = self.command.writer;
        let number = append.number;
        let retention = append.retention;
        // The messages, the writer's record and the head.
        self.writes.reserve_exact(append.messages.len() + 2);
        let mut tail = self.open_tail(head, retention);
        let mut keys = VecMap::new();
        for (index, (key, payload)) in append.messages.iter().enumerate() {
            let known = |key| keys.get(key).copied().or_else(|| self.original(key, head));
            if let Some(original) = duplicates.get(&index).copied().or_else(|| key.as_ref().and_then(known)) {
                duplicates.insert(index, original);
                continue;
            }
            let provenance = Provenance {
                writer,
                number,
                index,
                key: key.clone(),
                former: None,
                lifetime: retention.max_age,
                headers: Trailer(Some(headers.get(index)).filter(|headers| !headers.is_empty())),
            };
            let deadline = self.now.saturating_add(retention.max_age);
            self.push(head, &mut tail, Some(payload.clone()), provenance, deadline);
            if let Some(key) = key {
                keys.insert(key, tail.end);
                self.put_key(key, tail.end, self.now.saturating_add(retention.key_ttl));
            }
        }
        self.close_tail(head, &tail, retention, obsolete);
        Appended { previous: tail.previous, end: tail.end, duplicates }
    }

    /// Writes the writer's record. `last_epoch` is the epoch of the writer's previous append.
    fn record_append(&mut self, append: &Append, result: &Appended, last_epoch: Option<u64>) {
        if result.end == result.previous {
            return;
        }
        let slot = Slot::Writer(self.command.writer);
        let record = (append.number, result);
        self.put(&slot, &record, WRITER_TTL);
        // A writer's first append in an epoch may also have been executed by the former primary. A copy of the record
        // under a key that no later append overwrites lets a merge recognize the duplicate even after the messages have
        // been trimmed.
        let is_repeatable = last_epoch != Some(result.end.epoch);
        if is_repeatable {
            let key = pinned(&self.key(&slot), Mark { offset: 0, ..result.end });
            if self.get_until::<(u64, Appended)>(&key).is_none() {
                self.writes.push(put(key, &record, self.now.saturating_add(append.retention.max_age)));
            }
        }
    }

    /// Records that the idempotency key was used for the message at `mark`. A second record, per epoch, survives a use
    /// of the same key on the other side of a split.
    pub(super) fn put_key(&mut self, key: &Bytes, mark: Mark, deadline: Duration) {
        for epoch in [None, Some(mark.epoch)] {
            self.put_until(&Slot::Key(key, epoch), &mark, deadline);
        }
    }

    /// Begins adding messages at the end of the log. `push` writes each one, and `close_tail` adds them to the head.
    pub(super) fn open_tail(&self, head: &Head, retention: Retention) -> Tail {
        let segment = self.segment_to_write(head, retention.max_messages);
        let end = head.extent.end();
        Tail { segment, previous: end, end, bytes_before: head.total_bytes }
    }

    /// Writes the next message, or a tombstone if there is no `payload`.
    pub(super) fn push(
        &mut self,
        head: &mut Head,
        tail: &mut Tail,
        payload: Option<Bytes>,
        provenance: Provenance,
        deadline: Duration,
    ) {
        tail.end = tail.next();
        let offset = tail.end.offset;
        let bytes_before = head.total_bytes;
        let is_removed = payload.is_none();
        let payload = payload.unwrap_or_default();
        let provenance = Trailer(Some(provenance));
        let slot = Slot::message(&tail.segment, offset);
        let mut stored = Stored { offset, bytes_before, payload, provenance };
        if is_removed {
            stored = stored.into_tombstone();
        }
        head.total_bytes = bytes_before.saturating_add(stored.bytes() as u64);
        self.put_until(&slot, &stored, deadline);
    }

    /// Adds the new messages to `head`, and trims the log.
    pub(super) fn close_tail(
        &self,
        head: &mut Head,
        tail: &Tail,
        retention: Retention,
        obsolete: &mut Vec<Term>,
    ) {
        if tail.end == tail.previous {
            return;
        }
        if head.extent.segments.last() != Some(&tail.segment) {
            self.load_archive(head);
            head.extent.segments.push(tail.segment);
        }
        head.extent.last = tail.end.offset;
        head.owns_segment = true;
        self.trim(head, tail, retention, obsolete);
    }

    /// Returns the mark of the message that was appended with the idempotency key `key`, unless the log has never had
    /// that message, as when a split has lost it.
    fn original(&self, key: &Bytes, head: &mut Head) -> Option<Mark> {
        let latest = self.get::<Mark>(&Slot::Key(key, None))?;
        self.load_archive(head);
        let extent = &head.extent;
        // The losing side of a split may have used the key too.
        let by_epoch =
            extent.segments.iter().filter_map(|segment| self.get(&Slot::Key(key, Some(segment.epoch))));
        let kept = std::iter::once(latest).chain(by_epoch).find(|mark| head.has_had(*mark) != Some(false));
        if kept.is_none() && head.may_have_cleared(latest) {
            return Some(latest);
        }
        kept
    }

    /// Returns the last segment if this primary may extend it, and otherwise a new one. The segment of an empty log has
    /// no slots for messages, so a second one continues its epoch.
    fn segment_to_write(&self, head: &Head, slots: u64) -> Segment {
        let first = head.extent.end().next();
        match head.extent.segments.last().filter(|_| head.owns_segment) {
            Some(last) if head.extent.last == 0 => Segment { epoch: last.epoch, first, slots },
            Some(last) if last.slots >= slots => *last,
            Some(_) | None => Segment { epoch: self.new_epoch(first), first, slots },
        }
    }

    /// Drops the oldest messages until the log is within its limits, and adds their keys to `deletes`. Each
    /// message is dropped once, so the amortized cost is constant.
    fn trim(&self, head: &mut Head, tail: &Tail, retention: Retention, deletes: &mut Vec<Term>) {
        let mut cut = Cut {
            min_first: head.extent.last.saturating_sub(retention.max_messages).saturating_add(1),
            min_trimmed_bytes: head.total_bytes.saturating_sub(retention.max_bytes),
            search_until: 0,
            trimmed_bytes: head.trimmed_bytes,
        };
        if let Some(Archive { oldest, .. }) = head.unloaded_archive() {
            let last = oldest.last;
            self.advance(oldest, last, &mut cut, deletes);
            let first = oldest.first;
            if first <= last {
                return head.note_trim(first, cut.trimmed_bytes);
            }
            self.load_archive(head);
        }
        cut.min_first = cut.min_first.max(head.extent.first_within(MAX_LOG_SEGMENTS));
        // Epochs that would move to the archive are searched for expired messages, and dropped if all have expired.
        cut.search_until = head.extent.first_within(MAX_SEGMENTS);
        self.advance(&mut head.extent, tail.previous.offset, &mut cut, deletes);
        let first = head.extent.first;
        let trimmed_bytes = if first > tail.previous.offset { tail.bytes_before } else { cut.trimmed_bytes };
        head.note_trim(first, trimmed_bytes);
        let covering = head.extent.segments.iter().rposition(|segment| segment.first < first);
        let trimmed: Vec<Mark> = head.extent.ends().take(covering.unwrap_or(0)).collect();
        head.extent.segments.drain(..trimmed.len());
        // The other side of a split may still have these messages, and a merge must not bring them back.
        if !self.rules.breaks(MergeMutation::ForgetTrimmed) {
            for end in trimmed {
                head.absorb(end);
            }
        }
    }

    /// Moves the start of `extent` as `cut` requires, but drops no message after the offset `last`.
    fn advance(&self, extent: &mut Extent, last: u64, cut: &mut Cut, deletes: &mut Vec<Term>) {
        while extent.first <= last && (cut.drops(extent.first) || extent.first < cut.search_until) {
            let offset = extent.first;
            if let Some((stored, segment)) = self.message(extent, offset).zip(extent.segment_at(offset)) {
                cut.trimmed_bytes = stored.bytes_before;
                // Expired messages have already freed enough.
                if !cut.drops(offset) {
                    break;
                }
                cut.trimmed_bytes = cut.trimmed_bytes.saturating_add(stored.bytes() as u64);
                // A later message of the same segment reuses the key, unless the segment ends first.
                let successor = offset.saturating_add(segment.slots);
                if successor > extent.last || extent.segment_at(successor) != Some(segment) {
                    deletes.push(self.key(&Slot::message(segment, offset)));
                }
            }
            extent.first = offset.saturating_add(1);
        }
    }
}
