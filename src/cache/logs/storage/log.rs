//! One log: its extent, its messages, and the receipts of its writers.

use std::borrow::Cow;

use super::block::Entry;
use super::messages::{Garbage, Limits, Messages};
use super::{Message, Time};
use crate::cache::logs::{BATCH_BYTES, BATCH_LEN, Extent, Mark, Page, Query, Segment};
use crate::types::VecMap;

/// The result of a writer's last append, from which the primary answers a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Receipt {
    pub(crate) writer: u64,
    pub(crate) number: u64,
    pub(crate) deadline: Time,
    /// The end of the log after the append.
    pub(crate) end: Mark,
    /// By index, the messages whose idempotency key was known, with the mark of the original. Few appends have any.
    pub(crate) duplicates: Option<Box<VecMap<usize, Mark>>>,
}

impl Receipt {
    fn heap_bytes(&self) -> usize {
        let of_map = |map: &VecMap<usize, Mark>| size_of_val(map) + map.len() * size_of::<(usize, Mark)>();
        size_of::<Self>() + self.duplicates.as_deref().map_or(0, of_map)
    }
}

/// The part that a log gets with its first write. A read of an unknown group must not cost this much.
#[derive(Clone, Debug)]
struct Body {
    extent: Extent,
    stamp: u64,
    messages: Messages,
    receipts: Box<[Receipt]>,
}

/// Methods are getters and commands.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    /// A random number, which a clear replaces. It is also the epoch of offset 0.
    id: u64,
    /// The sequence number of the last write to this log.
    seq: u64,
    /// When the log was last written or renewed.
    time: Time,
    body: Option<Box<Body>>,
}

// Getters.
impl Log {
    pub(super) fn new(id: u64, seq: u64, time: Time) -> Self {
        Self { id, seq, time, body: None }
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

    /// Returns the time of the oldest message, or the log's own if it has none.
    pub(crate) fn oldest_time(&self) -> Time {
        self.entries_from(0).next().map_or(self.time, |entry| entry.time)
    }

    pub(crate) fn extent(&self) -> Cow<'_, Extent> {
        match &self.body {
            Some(body) => Cow::Borrowed(&body.extent),
            None => Cow::Owned(Extent::empty(self.id)),
        }
    }

    pub(crate) fn receipt(&self, writer: u64, now: Time) -> Option<&Receipt> {
        self.body.as_ref()?.receipts.iter().find(|receipt| receipt.writer == writer && now < receipt.deadline)
    }

    /// Returns the entries from `offset` on.
    pub(crate) fn entries_from(&self, offset: u64) -> impl Iterator<Item = Entry<'_>> {
        self.body.iter().flat_map(move |body| body.messages.entries_from(offset))
    }

    /// Returns the floor with which the log meets `limits`, if the current one is too low.
    pub(crate) fn floor_within(&self, limits: Limits) -> Option<u64> {
        self.body.as_ref()?.messages.last_beyond(limits)
    }

    pub(crate) fn page(&self, query: &Query) -> Page {
        let extent = self.extent().into_owned();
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
        let starts = query.counts.iter().map(|count| (*count, self.before_last(*count, &extent))).collect();
        let stamp = self.body.as_ref().map_or(0, |body| body.stamp);
        Page { extent, stamp, after, through, messages, starts }
    }

    /// Returns the offset before the last `count` messages.
    fn before_last(&self, count: u64, extent: &Extent) -> u64 {
        let len = self.len() as u64;
        let has_every_offset = len == extent.last - extent.floor;
        if count >= len {
            return extent.floor;
        }
        if has_every_offset || count == 0 {
            return extent.last - count;
        }
        let first = self.body.as_ref().and_then(|body| body.messages.offset_from_end(count as usize - 1));
        first.map_or(extent.floor, |offset| offset - 1)
    }

    /// Returns the memory that the log's own fields refer to.
    pub(super) fn heap_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| {
            size_of::<Body>()
                + body.extent.segments.capacity() * size_of::<Segment>()
                + body.messages.heap_bytes()
                + body.receipts.iter().map(Receipt::heap_bytes).sum::<usize>()
        })
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let Some(Body { extent, messages, .. }) = self.body.as_deref() else { return Ok(()) };
        let offsets = messages.entries_from(0).map(|entry| entry.offset);
        let offsets = [extent.floor].into_iter().chain(offsets).chain([extent.last.saturating_add(1)]);
        let covers_floor = extent.segments.first().is_some_and(|segment| segment.first <= extent.floor);
        if !covers_floor || !offsets.is_sorted_by(|earlier, later| earlier < later) {
            return Err(format!("the offsets of the messages do not match {extent:?}"));
        }
        messages.check_invariants()
    }
}

// Commands.
impl Log {
    /// Notes that the write `seq` changes the log. Drops the receipts that have expired.
    pub(super) fn begin_write(&mut self, seq: u64, now: Time) {
        self.seq = seq;
        if let Some(body) = &mut self.body
            && body.receipts.iter().any(|receipt| receipt.deadline <= now)
        {
            body.receipts = body.receipts.iter().filter(|receipt| now < receipt.deadline).cloned().collect();
        }
    }

    pub(super) fn renew(&mut self, time: Time) {
        self.time = self.time.max(time);
    }

    /// Adds a message in `epoch`, unless the log has reached its offset.
    pub(super) fn push(&mut self, epoch: u64, message: &Message) {
        let Body { extent, messages, .. } = self.body_mut();
        if message.offset <= extent.last {
            return;
        }
        if extent.end().epoch != epoch {
            extent.segments.reserve_exact(1);
            extent.segments.push(Segment { epoch, first: extent.last + 1 });
        }
        extent.last = message.offset;
        messages.push(message);
        self.renew(message.time);
    }

    /// Keeps `receipt` in place of its writer's last one.
    pub(super) fn set_receipt(&mut self, receipt: Receipt) {
        let receipts = &mut self.body_mut().receipts;
        match receipts.iter_mut().find(|known| known.writer == receipt.writer) {
            Some(known) => *known = receipt,
            None => *receipts = receipts.iter().cloned().chain([receipt]).collect(),
        }
    }

    /// Raises the floor, at most to the last offset. Drops the messages up to it, and the segments before its own.
    pub(super) fn trim(&mut self, floor: u64, garbage: &mut Garbage) {
        let Some(Body { extent, messages, .. }) = self.body.as_deref_mut() else { return };
        let floor = floor.min(extent.last);
        if floor <= extent.floor {
            return;
        }
        extent.floor = floor;
        messages.trim(floor, garbage);
        let earlier = extent.segments.partition_point(|segment| segment.first <= floor).saturating_sub(1);
        if earlier > 0 {
            extent.segments = extent.segments.split_off(earlier);
        }
    }

    pub(super) fn remove(&mut self, offset: u64, stamp: u64) {
        let body = self.body_mut();
        body.messages.remove(offset);
        body.stamp = stamp;
    }

    /// Drops the messages, and restarts the offsets under `id`, which is also the stamp of this edit. The receipts
    /// stay, so that a retry brings back no message.
    pub(super) fn clear(&mut self, id: u64, garbage: &mut Garbage) {
        self.trim(u64::MAX, garbage);
        self.id = id;
        let body = self.body_mut();
        body.extent = Extent::empty(id);
        body.stamp = id;
    }

    fn body_mut(&mut self) -> &mut Body {
        self.body.get_or_insert_with(|| {
            let extent = Extent::empty(self.id);
            Box::new(Body { extent, stamp: 0, messages: Messages::default(), receipts: Box::default() })
        })
    }
}
