//! One log: its extent, its messages, and the receipts of its writers.

use std::borrow::Cow;

use super::block::Entry;
use super::messages::{Garbage, Limits, Messages};
use crate::cache::logs::extent::MAX_OFFSET;
use crate::cache::logs::operation::{Addition, Message, Receipt, Removal, Restart};
use crate::cache::logs::past::Past;
use crate::cache::logs::piece::{Head, Run};
use crate::cache::logs::{BATCH_BYTES, BATCH_LEN, Extent, Page, Query, Segment, Time};

/// The part that a log has only while it needs it. A group that was only read, or whose messages have expired, must not
/// cost this much.
#[derive(Debug)]
struct Body {
    extent: Extent,
    messages: Messages,
    receipts: Box<[Receipt]>,
    past: Option<Box<Past>>,
}

/// Methods are getters and commands.
#[derive(Debug)]
pub(crate) struct Log {
    id: u64,
    /// The sequence number of the last write to this log.
    seq: u64,
    /// When the log was last written or renewed.
    time: Time,
    body: Option<Box<Body>>,
    /// Without a body, the log has one segment of `epoch`, from the offset `first` to `last`, and all of it is trimmed.
    epoch: u64,
    first: u8,
    last: u32,
    /// True if a follower has checked the log since its last renewal.
    is_used: bool,
}

// Getters.
impl Log {
    pub(in crate::cache::logs) fn new(id: u64, seq: u64, time: Time) -> Self {
        Self { id, seq, time, body: None, epoch: id, first: 0, last: 0, is_used: false }
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn seq(&self) -> u64 {
        self.seq
    }

    pub(crate) fn len(&self) -> usize {
        self.body.as_ref().map_or(0, |body| body.messages.len())
    }

    /// Returns the bytes of all messages.
    pub(crate) fn bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| body.messages.bytes())
    }

    pub(crate) fn time(&self) -> Time {
        self.time
    }

    pub(crate) fn is_used(&self) -> bool {
        self.is_used
    }

    pub(in crate::cache::logs) fn past(&self) -> &Past {
        self.body.as_ref().and_then(|body| body.past.as_deref()).unwrap_or(Past::NONE)
    }

    /// Returns the time of the oldest message, or the log's own if it has none.
    pub(crate) fn oldest_time(&self) -> Time {
        self.entries_from(0).next().map_or(self.time, |entry| entry.time)
    }

    pub(crate) fn extent(&self) -> Cow<'_, Extent> {
        match &self.body {
            Some(body) => Cow::Borrowed(&body.extent),
            None => {
                let segments = vec![Segment { epoch: self.epoch, first: self.first.into() }];
                Cow::Owned(Extent { segments, floor: self.last.into(), last: self.last.into() })
            }
        }
    }

    /// Returns the last receipt of each writer, unless it has expired.
    pub(in crate::cache::logs) fn receipts(&self, now: Time) -> impl Iterator<Item = &Receipt> {
        self.body.iter().flat_map(|body| &body.receipts).filter(move |receipt| now < receipt.deadline)
    }

    pub(super) fn head(&self, now: Time) -> Head {
        let Self { id, seq, time, is_used, .. } = *self;
        let (extent, past) = (self.extent().into_owned(), self.past().clone());
        Head { id, seq, time, extent, receipts: self.receipts(now).cloned().collect(), past, is_used }
    }

    /// Returns the last messages up to the offset `through`, about `max_bytes` of them.
    pub(super) fn run_through(&self, through: u64, max_bytes: usize) -> Run {
        let start = self.body.as_ref().map_or(0, |body| body.messages.start_of_last(max_bytes, through));
        let after = start.saturating_sub(1).max(self.extent().floor).min(through);
        let entries = self.entries_from(after + 1).take_while(|entry| entry.offset <= through);
        Run { after, through, messages: entries.map(|entry| entry.message()).collect() }
    }

    /// Returns the entries from `offset` on.
    pub(crate) fn entries_from(&self, offset: u64) -> impl Iterator<Item = Entry<'_>> {
        self.body.iter().flat_map(move |body| body.messages.entries_from(offset))
    }

    /// Returns the floor with which the log meets `limits`, if the current one is too low.
    pub(crate) fn floor_within(&self, limits: Limits) -> Option<u64> {
        self.body.as_ref()?.messages.last_beyond(limits)
    }

    /// Answers `query` as if the log had been trimmed to `floor`.
    pub(crate) fn page(&self, query: &Query, floor: u64, channel_epoch: u64) -> Page {
        let mut extent = self.extent().into_owned();
        extent.floor = extent.floor.max(floor);
        let after = query.from.saturating_sub(1).max(extent.floor).min(extent.last);
        let mut through = extent.last;
        let mut messages = Vec::new();
        let mut bytes = 0;
        for entry in self.entries_from(after.saturating_add(1)) {
            bytes += entry.bytes();
            let is_full = messages.len() == BATCH_LEN || (bytes > BATCH_BYTES && !messages.is_empty());
            if is_full || messages.len() as u64 == query.limit {
                through = entry.offset - 1;
                break;
            }
            messages.push((entry.offset, entry.content()));
        }
        let before_last = |count: &u64| (*count, self.before_last(*count).max(extent.floor));
        let starts = query.counts.iter().map(before_last).collect();
        let channel_epoch = Some(channel_epoch);
        Page { extent, stamp: self.past().stamp, after, through, messages, starts, channel_epoch }
    }

    /// Returns the offset before the last `count` messages.
    pub(crate) fn before_last(&self, count: u64) -> u64 {
        let Some(Body { extent, messages, .. }) = self.body.as_deref() else { return self.last.into() };
        let len = messages.len() as u64;
        let has_every_offset = len == extent.last - extent.floor;
        if count >= len {
            return extent.floor;
        }
        if has_every_offset || count == 0 {
            return extent.last - count;
        }
        messages.offset_from_end(count as usize - 1).map_or(extent.floor, |offset| offset - 1)
    }

    /// Returns the memory that the log's own fields refer to.
    pub(super) fn heap_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| {
            size_of::<Body>()
                + body.extent.segments.capacity() * size_of::<Segment>()
                + body.messages.heap_bytes()
                + body.receipts.iter().map(Receipt::heap_bytes).sum::<usize>()
                + body.past.as_deref().map_or(0, Past::heap_bytes)
        })
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let Some(Body { extent, messages, .. }) = self.body.as_deref() else { return Ok(()) };
        let offsets = messages.entries_from(0).map(|entry| entry.offset);
        let offsets = [extent.floor].into_iter().chain(offsets).chain([extent.last.saturating_add(1)]);
        if !extent.is_sound() || !offsets.is_sorted_by(|earlier, later| earlier < later) {
            return Err(format!("the offsets of the messages do not match {extent:?}"));
        }
        messages.check_invariants()
    }
}

// Commands. They ignore what a faulty peer has got wrong, as far as it would break the invariants.
impl Log {
    /// Creates the log of a snapshot, which still lacks its messages.
    pub(super) fn from_head(head: &Head) -> Self {
        let mut log = Self { is_used: head.is_used, ..Self::new(head.id, head.seq, head.time) };
        let past = Some(&head.past).filter(|past| *past != Past::NONE);
        if head.extent.is_sound() {
            let (extent, receipts) = (head.extent.clone(), head.receipts.as_slice().into());
            let past = past.cloned().map(Box::new);
            log.body = Some(Box::new(Body { extent, messages: Messages::default(), receipts, past }));
            log.drop_unneeded_body();
        }
        log
    }

    /// Adds the messages of a snapshot that precede all of the log's own.
    pub(super) fn prepend(&mut self, run: &Run) {
        let Some(Body { extent, messages, .. }) = self.body.as_deref_mut() else { return };
        let missing = extent.floor + 1..messages.base_offset().unwrap_or(extent.last + 1);
        if run.is_sound() {
            messages.prepend(run.messages.iter().filter(|message| missing.contains(&message.offset)));
        }
    }

    /// Notes that the write `seq` changes the log. Drops the receipts and the traces that have expired.
    pub(super) fn begin_write(&mut self, seq: u64, now: Time) {
        self.seq = seq;
        let Some(body) = &mut self.body else { return };
        if body.receipts.iter().any(|receipt| receipt.deadline <= now) {
            body.receipts = body.receipts.iter().filter(|receipt| now < receipt.deadline).cloned().collect();
        }
        if let Some(past) = &mut body.past {
            past.expire(now);
        }
    }

    /// Call it after each write.
    pub(super) fn drop_unneeded_body(&mut self) {
        let Some(Body { extent, receipts, past: None, .. }) = self.body.as_deref() else { return };
        if let [segment] = extent.segments[..]
            && let Ok(first) = u8::try_from(segment.first)
            && let Ok(last) = u32::try_from(extent.last)
            && extent.floor == extent.last
            && receipts.is_empty()
        {
            (self.epoch, self.first, self.last) = (segment.epoch, first, last);
            self.body = None;
        }
    }

    /// Sets the log's time to `time`, if that is later. A use from now on counts as a new one.
    pub(super) fn renew(&mut self, time: Time) {
        self.time = self.time.max(time);
        self.is_used = false;
    }

    pub(super) fn note_use(&mut self) {
        self.is_used = true;
    }

    pub(super) fn append(&mut self, addition: &Addition, garbage: &mut Garbage) {
        let last = addition.end.offset.min(MAX_OFFSET);
        let body = self.body_mut();
        for segment in &addition.segments {
            body.add_segment(*segment, last);
        }
        let mut latest = Time(i64::MIN);
        for message in addition.messages.iter().filter(|message| message.offset <= last) {
            body.push(message);
            latest = latest.max(message.time);
        }
        body.extent.last = body.extent.last.max(last);
        if let Some(receipt) = &addition.receipt {
            body.set_receipt(receipt.clone());
        }
        for mark in &addition.absorbed {
            body.past_mut().absorb(*mark);
        }
        self.time = self.time.max(latest);
        self.trim(addition.floor, garbage);
    }

    /// Raises the floor, at most to the last offset. Drops the messages up to it, and absorbs the segments before its
    /// own.
    pub(super) fn trim(&mut self, floor: u64, garbage: &mut Garbage) {
        let Some(body) = self.body.as_deref_mut() else { return };
        let floor = floor.min(body.extent.last);
        if floor <= body.extent.floor {
            return;
        }
        body.extent.floor = floor;
        body.messages.trim(floor, garbage);
        let earlier =
            body.extent.segments.partition_point(|segment| segment.first <= floor).saturating_sub(1);
        if earlier > 0 {
            body.absorb_segments(earlier);
            body.extent.segments = body.extent.segments.split_off(earlier);
        }
    }

    /// Trims for an expiry or an eviction, which must free all the memory of its messages.
    pub(super) fn shorten(&mut self, floor: u64, garbage: &mut Garbage) {
        self.trim(floor, garbage);
        if let Some(body) = &mut self.body {
            body.messages.release_trimmed();
        }
    }

    pub(super) fn remove(&mut self, removal: &Removal) {
        let body = self.body_mut();
        for offset in &removal.offsets {
            body.messages.remove(*offset);
        }
        let past = body.past_mut();
        past.stamp = removal.stamp.unwrap_or(past.stamp);
        for trace in &removal.traces {
            past.add_trace(*trace);
        }
        self.time = self.time.max(removal.time);
    }

    /// The receipts stay, so that a retry brings back no message.
    pub(super) fn clear(&mut self, restart: &Restart, garbage: &mut Garbage) {
        let body = self.body_mut();
        body.absorb_segments(usize::MAX);
        let old_extent = std::mem::replace(&mut body.extent, Extent::empty(restart.epoch));
        let mut old_messages = std::mem::take(&mut body.messages);
        let mut from = 0;
        for kept in &restart.kept {
            from = from.max(*kept.start());
            for entry in old_messages.entries_from(from).take_while(|entry| entry.offset <= *kept.end()) {
                let mut message = Message { offset: body.extent.last + 1, ..entry.message() };
                message.content.former.get_or_insert(old_extent.mark_at(entry.offset));
                body.push(&message);
                from = entry.offset + 1;
            }
        }
        old_messages.trim(u64::MAX, garbage);
        let past = body.past_mut();
        past.clear(restart.clearing);
        past.stamp = restart.id;
        self.id = restart.id;
        self.time = self.time.max(restart.clearing.time);
    }

    fn body_mut(&mut self) -> &mut Body {
        let body = self.body.take().unwrap_or_else(|| {
            let extent = self.extent().into_owned();
            Box::new(Body { extent, messages: Messages::default(), receipts: Box::default(), past: None })
        });
        self.body.insert(body)
    }
}

impl Body {
    /// Adds a segment that begins among the offsets from the end of the log up to `last`.
    fn add_segment(&mut self, segment: Segment, last: u64) {
        let Extent { segments, last: end, .. } = &mut self.extent;
        let newest = segments.last().map_or(0, |newest| newest.first);
        if segment.first == 0 && newest.max(*end) == 0 {
            *segments = vec![segment];
        } else if (newest.max(*end) + 1..=last).contains(&segment.first) {
            segments.reserve_exact(1);
            segments.push(segment);
        }
    }

    fn push(&mut self, message: &Message) {
        if message.offset > self.extent.last {
            self.extent.last = message.offset;
            self.messages.push(message);
        }
    }

    /// Keeps `receipt` in place of its writer's last one.
    fn set_receipt(&mut self, receipt: Receipt) {
        match self.receipts.iter_mut().find(|known| known.writer == receipt.writer) {
            Some(known) => *known = receipt,
            None => self.receipts = self.receipts.iter().cloned().chain([receipt]).collect(),
        }
    }

    /// Remembers the first `count` segments, whose messages the other side of a split may still have.
    fn absorb_segments(&mut self, count: usize) {
        for end in self.extent.ends().take(count).filter(|end| end.offset > 0) {
            self.past.get_or_insert_default().absorb(end);
        }
    }

    fn past_mut(&mut self) -> &mut Past {
        self.past.get_or_insert_default()
    }
}
