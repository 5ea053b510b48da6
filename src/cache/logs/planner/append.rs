//! Appending to a log, and trimming it to its retention limits.
//!
//! * The writer's receipt answers a retry at the same log.
//! * A repeated append also leaves the IDs of its messages among the keys. Its first attempt may be on the other side
//!   of a split, and the merge must recognize that copy even after this one has been trimmed.
//! * An append at a given offset leaves no keys. Its repeat is recognized by the contents at that offset.

use std::cmp::Ordering;

use super::{Operations, Planner, Refusal};
use crate::cache::logs::operation::{Addition, Message, Receipt};
use crate::cache::logs::storage::{Limits, Log};
use crate::cache::logs::{
    Action, Append, Appended, Channel, Command, Content, Draft, Mark, MessageId, Operation, Segment, Skip,
    Time, WRITER_TTL,
};
use crate::types::{Group, VecMap};

/// The most segments in a log, which exceeds the default `max_messages`. A page lists all of them, in 180 KiB at most,
/// and must fit in a frame together with the largest payload.
const MAX_SEGMENTS: usize = 10_240;

/// Returns the result of an append at an `offset` that is not the next: a repeat if `log` has all `drafts` there.
fn compare(drafts: &[Draft], offset: u64, log: &Log) -> VecMap<usize, Skip> {
    let mut entries = log.entries_from(offset);
    let is_stored = drafts.iter().enumerate().all(|(index, draft)| {
        let entry = entries.next().filter(|entry| entry.offset - offset == index as u64);
        let content = entry.map(|entry| entry.content());
        content.is_some_and(|content| content.payload == draft.payload && content.headers == draft.headers)
    });
    let extent = log.extent();
    let skip = |index: usize| {
        if !is_stored {
            return Skip::Conflict;
        }
        Skip::Repeat { mark: extent.mark_at(offset + index as u64), is_in_log: true }
    };
    (0..drafts.len()).map(|index| (index, skip(index))).collect()
}

impl Planner<'_> {
    /// `is_new` is true if this command creates the log, so that no reader has seen its first epoch.
    pub(super) fn append(
        &self,
        command: &Command,
        append: &Append,
        log: &Log,
        is_new: bool,
        operations: &mut Operations,
    ) -> Result<Appended, Refusal> {
        if let Some(receipt) = log.receipts(self.now).find(|receipt| receipt.writer == command.writer) {
            match receipt.number.cmp(&append.number) {
                Ordering::Greater => return Err(Refusal::Superseded),
                Ordering::Equal => return Ok(self.repeat_result(append, log, receipt)),
                Ordering::Less => {}
            }
        }
        let mut previous = log.extent().end();
        let (messages, skipped) = match command.action {
            Action::AppendAt(offset, _) if offset != previous.next() => {
                (Vec::new(), compare(&append.drafts, offset, log))
            }
            _ => self.sort_drafts(command, append, log),
        };
        let is_refused = skipped.values().any(|skip| matches!(skip, Skip::TooManyKeys | Skip::Conflict));
        let needs_receipt = is_refused || !messages.is_empty();
        let mut addition = self.extension(&command.log, log, messages);
        if is_new && let [segment] = &mut addition.segments[..] {
            segment.first = 0;
            previous.epoch = segment.epoch;
        }
        let (end, channel) = (addition.end, self.channel(log, addition.floor));
        if needs_receipt {
            let (deadline, skipped) = (self.now.plus(WRITER_TTL), Some(&skipped).filter(|it| !it.is_empty()));
            let skipped = skipped.cloned().map(Box::new);
            addition.receipt =
                Some(Receipt { writer: command.writer, number: append.number, deadline, end, skipped });
            operations.push(Operation::Append(addition));
        }
        Ok(Appended { previous, end, skipped, channel })
    }

    /// Returns the messages that `append` adds to the end of `log`, and the reason for each that it skips.
    fn sort_drafts(
        &self,
        command: &Command,
        append: &Append,
        log: &Log,
    ) -> (Vec<Message>, VecMap<usize, Skip>) {
        let extent = log.extent();
        let epoch = self.own_epoch(log.id());
        let mut messages = Vec::<Message>::with_capacity(append.drafts.len());
        let mut skipped = VecMap::new();
        for (index, draft) in append.drafts.iter().enumerate() {
            let offset = extent.end().next() + messages.len() as u64;
            let message = self.message_of(command, append, index, draft, offset);
            let earlier = draft.key.as_ref().and_then(|_| messages.iter().find(|it| it.id == message.id));
            let original = earlier.map(|earlier| Mark { epoch, offset: earlier.offset });
            if let Some(mark) = original.or_else(|| Some(self.logs.keys().get(message.id, self.now)?.mark)) {
                let is_in_log = original.is_some() || extent.contains(mark);
                skipped.insert(index, Skip::Repeat { mark, is_in_log });
            } else if draft.key.is_some() && self.refuses_keys && !append.is_repeat {
                // A repeat is exempt, because the refusal would tell its caller that nothing was published.
                skipped.insert(index, Skip::TooManyKeys);
            } else {
                messages.push(message);
            }
        }
        (messages, skipped)
    }

    fn message_of(
        &self,
        command: &Command,
        append: &Append,
        index: usize,
        draft: &Draft,
        offset: u64,
    ) -> Message {
        let (id, key_deadline) = match &draft.key {
            _ if matches!(command.action, Action::AppendAt(..)) => {
                (MessageId::of_append_at(command.writer, append.number, index), None)
            }
            Some(key) => {
                (MessageId::of_key(&command.log, key), Some(self.now.plus(self.options.retention.key_ttl)))
            }
            None => (
                MessageId::of_append(command.writer, append.number, index),
                append.is_repeat.then(|| self.retry_key_deadline()),
            ),
        };
        let content =
            Content { payload: draft.payload.clone(), headers: draft.headers.clone(), former: None };
        Message { offset, time: self.now, id, key_deadline, content }
    }

    /// Returns a time after which no retry arrives, and no other side of a split has a copy of the message.
    pub(super) fn retry_key_deadline(&self) -> Time {
        self.now.plus(self.options.retention.max_age.max(WRITER_TTL))
    }

    /// Returns the result that the first attempt of `append` has had.
    fn repeat_result(&self, append: &Append, log: &Log, receipt: &Receipt) -> Appended {
        let skipped = receipt.skipped.as_deref().cloned().unwrap_or_default();
        let (extent, end) = (log.extent(), receipt.end);
        let offset = end.offset.saturating_sub(append.drafts.len().saturating_sub(skipped.len()) as u64);
        if extent.may_contain(end) {
            return Appended {
                previous: extent.mark_at(offset),
                end,
                skipped,
                channel: self.channel(log, 0),
            };
        }
        // The log has been cleared since. No client may resume in it from one of the earlier offsets.
        let channel = Some(Channel { epoch: end.epoch, floor: 0 });
        Appended { previous: Mark { offset, ..end }, end, skipped, channel }
    }

    fn channel(&self, log: &Log, floor: u64) -> Option<Channel> {
        Some(Channel { epoch: self.logs.channel_epoch(log.id()), floor: floor.max(log.extent().floor) })
    }

    /// Returns the addition of `messages`, whose offsets follow the log's end, in this primary's epoch.
    pub(super) fn extension(&self, name: &Group, log: &Log, messages: Vec<Message>) -> Addition {
        let previous = log.extent().end();
        let epoch = self.own_epoch(log.id());
        let end = messages.last().map_or(previous, |last| Mark { epoch, offset: last.offset });
        let segments = Vec::from_iter(
            (end.epoch != previous.epoch).then_some(Segment { epoch, first: previous.next() }),
        );
        let floor = self.floor_after(log, &messages);
        Addition { log: name.clone(), segments, messages, end, floor, receipt: None, absorbed: Vec::new() }
    }

    /// Returns the floor with which the log is within its limits once it has `added` too, or 0 if its own will do. The
    /// newest message stays even if it alone exceeds them.
    pub(super) fn floor_after(&self, log: &Log, added: &[Message]) -> u64 {
        let retention = self.options.retention;
        let size = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
        let mut left = Limits {
            messages: size(retention.max_messages),
            bytes: size(retention.max_bytes),
            ..self.age_limit()
        };
        for (later, message) in added.iter().rev().enumerate() {
            let bytes = message.content.bytes();
            if later > 0 && (left.messages == 0 || left.bytes < bytes) {
                return message.offset;
            }
            left.messages = left.messages.saturating_sub(1);
            left.bytes = left.bytes.saturating_sub(bytes);
        }
        let extent = log.extent();
        let excess = (extent.segments.len() + 1).checked_sub(MAX_SEGMENTS);
        let oldest_kept = excess.and_then(|excess| extent.segments.get(excess));
        log.floor_within(left).max(oldest_kept.map(|segment| segment.first)).unwrap_or(0)
    }
}
