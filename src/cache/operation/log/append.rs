//! Appending to a log, and trimming it to its retention limits.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::archive::{Archive, MAX_LOG_SEGMENTS, MAX_SEGMENTS};
use super::extent::{Extent, Segment};
use super::head::Head;
use super::{
    Append, Appended, Heads, Mark, MergeMutation, Moved, Origin, Planner, Retention, Slot, Stored, Trailer,
    WRITER_TTL, pinned, put,
};
use crate::cache::error::{Applied, CacheError};
use crate::cache::term::Term;

/// The messages that one command adds to a log. They must fit in the retention limits.
pub(super) struct Tail {
    segment: Segment,
    previous: Mark,
    end: Mark,
    /// The payload bytes of all earlier messages.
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
    /// A lower bound of the payload bytes before the oldest retained message.
    trimmed_bytes: u64,
}

impl Cut {
    /// Returns `true` if a log that begins at `first` may exceed a limit.
    fn drops(&self, first: u64) -> bool {
        first < self.min_first || self.trimmed_bytes < self.min_trimmed_bytes
    }
}

impl Planner<'_> {
    /// Returns `None` if the log must be merged first.
    pub(super) fn append(&mut self, append: &Append) -> Result<Option<Appended>, CacheError> {
        let heads = self.heads();
        if self.awaits_merge(&heads) {
            return Ok(None);
        }
        let Heads { winner, losers, keys: mut obsolete } = heads;
        let mut head = winner.unwrap_or_else(|| self.empty_head());
        self.discard(&head, &losers);
        self.prepare(&mut head);
        let last = self.get::<(u64, Appended)>(&Slot::Writer(self.command.writer));
        let moved = self.get::<Moved>(&Slot::Moved(self.command.writer));
        let moved = moved.filter(|_| !self.rules.breaks(MergeMutation::ForgetMoved));
        // A delayed attempt, which its caller has given up.
        if last.as_ref().map(|last| last.0).max(moved.as_ref().map(|it| it.number)) > Some(append.number) {
            return Err(CacheError::Timeout { applied: Applied::Unknown });
        }
        let has_moved = moved.as_ref().is_some_and(|moved| moved.number == append.number);
        if has_moved || last.as_ref().is_some_and(|(number, _)| *number == append.number) {
            // The first attempt may be in an archived epoch.
            self.load_archive(&mut head);
        }
        let is_done = |end| head.extent.may_contain(end) || (!has_moved && head.may_have_cleared(end));
        let result = match last {
            Some((number, result)) if number == append.number && is_done(result.end) => result,
            last => {
                let mut done =
                    moved.filter(|it| it.number == append.number).map(|it| it.marks).unwrap_or_default();
                done.retain(|_, mark| head.covers(*mark));
                let result = self.extend(&mut head, append, done, &mut obsolete);
                self.record_append(append, &result, last.map(|(_, last)| last.end.epoch));
                result
            }
        };
        // Also for a repeated append, whose first head the other side of a split may have deleted.
        if !self.writes.is_empty() || !losers.is_empty() || head.written_in != self.command.serving {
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
        mut duplicates: BTreeMap<usize, Mark>,
        obsolete: &mut Vec<Term>,
    ) -> Appended {
        let (writer, number, retention) = (self.command.writer, append.number, append.retention);
        // The messages, the writer's record and the head.
        self.writes.reserve_exact(append.messages.len() + 2);
        let (mut tail, mut keys) = (self.open_tail(head, retention), BTreeMap::new());
        for (index, (key, payload)) in append.messages.iter().enumerate() {
            let known = |key| keys.get(key).copied().or_else(|| self.original(key, head));
            if let Some(original) = duplicates.get(&index).copied().or_else(|| key.as_ref().and_then(known)) {
                duplicates.insert(index, original);
                continue;
            }
            let origin =
                Origin { writer, number, index, key: key.clone(), former: None, lifetime: retention.max_age };
            self.push(
                head,
                &mut tail,
                Some(payload.clone()),
                origin,
                self.now.saturating_add(retention.max_age),
            );
            if let Some(key) = key {
                keys.insert(key, tail.end);
                self.put_key(key, tail.end, self.now.saturating_add(retention.key_ttl));
            }
        }
        self.close_tail(head, &tail, retention, obsolete);
        Appended { previous: tail.previous, end: tail.end, duplicates }
    }

    /// Writes the writer's record. `last_epoch` is that of its previous append.
    fn record_append(&mut self, append: &Append, result: &Appended, last_epoch: Option<u64>) {
        if result.end == result.previous {
            return;
        }
        let (slot, record) = (Slot::Writer(self.command.writer), (append.number, result));
        self.put(&slot, &record, WRITER_TTL);
        // The former primary may have executed this append too. A merge must recognize it even if it is trimmed.
        let is_repeatable = last_epoch != Some(result.end.epoch);
        if self.command.keeps_both && is_repeatable {
            let key = pinned(&self.key(&slot), Mark { offset: 0, ..result.end });
            if self.get_until::<(u64, Appended)>(&key).is_none() {
                self.writes.push(put(key, &record, self.now.saturating_add(append.retention.max_age)));
            }
        }
    }

    pub(super) fn put_key(&mut self, key: &Bytes, mark: Mark, deadline: Duration) {
        for epoch in [None, Some(mark.epoch)] {
            self.put_until(&Slot::Key(key, epoch), &mark, deadline);
        }
    }

    pub(super) fn open_tail(&self, head: &Head, retention: Retention) -> Tail {
        let (segment, end) = (self.segment_to_write(head, retention.max_messages), head.extent.end());
        Tail { segment, previous: end, end, bytes_before: head.total_bytes }
    }

    /// Writes the next message, or a tombstone if there is no `payload`.
    pub(super) fn push(
        &mut self,
        head: &mut Head,
        tail: &mut Tail,
        payload: Option<Bytes>,
        origin: Origin,
        deadline: Duration,
    ) {
        tail.end = tail.next();
        let (offset, bytes_before) = (tail.end.offset, head.total_bytes);
        let (is_removed, payload) = (payload.is_none(), payload.unwrap_or_default());
        head.total_bytes = bytes_before.saturating_add(payload.len() as u64);
        let origin = Trailer(self.command.keeps_both.then_some(origin));
        let slot = Slot::message(&tail.segment, offset);
        let stored = Stored { offset, bytes_before, payload, origin };
        self.put_until(&slot, &if is_removed { stored.into_tombstone() } else { stored }, deadline);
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
        (head.extent.last, head.owns_segment) = (tail.end.offset, true);
        self.trim(head, tail, retention, obsolete);
    }

    /// Returns the mark of the message that was appended with an idempotency key.
    fn original(&self, key: &Bytes, head: &mut Head) -> Option<Mark> {
        let latest = self.get::<Mark>(&Slot::Key(key, None))?;
        self.load_archive(head);
        let extent = &head.extent;
        // The losing side of a split may have used the key too.
        let by_epoch = extent.segments.iter().filter_map(|it| self.get(&Slot::Key(key, Some(it.epoch))));
        let kept = std::iter::once(latest).chain(by_epoch).find(|mark| extent.may_contain(*mark));
        kept.or_else(|| head.may_have_cleared(latest).then_some(latest))
    }

    /// Returns the last segment if this primary may extend it, and otherwise a new one.
    fn segment_to_write(&self, head: &Head, slots: u64) -> Segment {
        let first = head.extent.end().next();
        let last = head.extent.segments.last().filter(|last| head.owns_segment && last.slots >= slots);
        last.copied().unwrap_or_else(|| Segment { epoch: self.new_epoch(first), first, slots })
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
        let max_segments = if self.command.keeps_both { MAX_LOG_SEGMENTS } else { MAX_SEGMENTS };
        cut.min_first = cut.min_first.max(head.extent.first_within(max_segments));
        // An epoch whose messages have expired needs no archive.
        cut.search_until = head.extent.first_within(MAX_SEGMENTS);
        self.advance(&mut head.extent, tail.previous.offset, &mut cut, deletes);
        let first = head.extent.first;
        head.note_trim(
            first,
            if first > tail.previous.offset { tail.bytes_before } else { cut.trimmed_bytes },
        );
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
                cut.trimmed_bytes = cut.trimmed_bytes.saturating_add(stored.payload.len() as u64);
                let successor = offset.saturating_add(segment.slots);
                if successor > extent.last || extent.segment_at(successor) != Some(segment) {
                    deletes.push(self.key(&Slot::message(segment, offset)));
                }
            }
            extent.first = offset.saturating_add(1);
        }
    }
}
