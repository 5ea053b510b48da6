//! Appending to a log, and trimming it to its retention limits.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::extent::Segment;
use super::head::Head;
use super::{
    Append, Appended, Heads, Mark, MergeMutation, Moved, Origin, Planner, Retention, Slot, Stored, Trailer,
    WRITER_TTL, pinned, put,
};
use crate::cache::error::{Applied, CacheError};
use crate::cache::term::Term;

/// The most epochs in a head. The messages of older ones are trimmed.
pub(super) const MAX_SEGMENTS: usize = 64;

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
            head.extent.segments.push(tail.segment);
        }
        (head.extent.last, head.owns_segment) = (tail.end.offset, true);
        self.trim(head, (tail.previous.offset, tail.bytes_before), retention, obsolete);
    }

    /// Returns the mark of the message that was appended with an idempotency key.
    fn original(&self, key: &Bytes, head: &Head) -> Option<Mark> {
        let (extent, latest) = (&head.extent, self.get::<Mark>(&Slot::Key(key, None))?);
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

    /// Drops the oldest messages until the log is within its limits, and adds their keys to `deletes`. `old`
    /// is the last offset and the total bytes before this append. Each message is dropped once, so the
    /// amortized cost is constant.
    fn trim(&self, head: &mut Head, old: (u64, u64), retention: Retention, deletes: &mut Vec<Term>) {
        let Head { extent, total_bytes, trimmed_bytes, .. } = head;
        let oldest_kept =
            extent.segments.len().checked_sub(MAX_SEGMENTS).and_then(|at| extent.segments.get(at));
        let min_first = (extent.last.saturating_sub(retention.max_messages).saturating_add(1))
            .max(oldest_kept.map_or(0, |segment| segment.first.saturating_add(1)));
        let min_trimmed = total_bytes.saturating_sub(retention.max_bytes);
        while extent.first <= old.0 && (extent.first < min_first || *trimmed_bytes < min_trimmed) {
            let offset = extent.first;
            if let Some((stored, segment)) = self.message(extent, offset).zip(extent.segment_at(offset)) {
                *trimmed_bytes = stored.bytes_before;
                // Expired messages have already freed enough.
                if offset >= min_first && *trimmed_bytes >= min_trimmed {
                    break;
                }
                *trimmed_bytes = trimmed_bytes.saturating_add(stored.payload.len() as u64);
                let successor = offset.saturating_add(segment.slots);
                if successor > extent.last || extent.segment_at(successor) != Some(segment) {
                    deletes.push(self.key(&Slot::message(segment, offset)));
                }
            }
            extent.first = offset.saturating_add(1);
        }
        if extent.first > old.0 {
            *trimmed_bytes = old.1;
        }
        let covering = extent.segments.iter().rposition(|segment| segment.first < extent.first);
        let trimmed: Vec<Mark> = extent.ends().take(covering.unwrap_or(0)).collect();
        extent.segments.drain(..trimmed.len());
        if head.edits().is_some() {
            let first = head.extent.first;
            head.edits_mut().removed.retain(|offset| *offset >= first);
        }
        // The other side of a split may still have these messages, and a merge must not bring them back.
        if !self.rules.breaks(MergeMutation::ForgetTrimmed) {
            trimmed.into_iter().for_each(|end| head.absorb(end));
        }
    }
}
