//! Consecutive entries of a log in one allocation.
//!
//! ```text
//! entry   offset time id extras payload
//! extras  none 0 | some 1 header_bytes (former headers)
//! ```
//! The fields are in postcard. The offset and the time are relative to the block's base, so an entry is short and does
//! not depend on its neighbours.

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::cache::logs::operation::Message;
use crate::cache::logs::{Content, Mark, MessageId, Time};

/// The most bytes of a block's entries, unless it has only one.
const BLOCK_BYTES: usize = 4 << 10;

/// The encoding of an entry, up to the contents of its payload.
type Head = SmallVec<[u8; 48]>;

/// A stored message, which borrows from its block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) offset: u64,
    pub(crate) time: Time,
    pub(crate) id: MessageId,
    payload: &'a [u8],
    /// The bytes for which the headers count, and the encoding of the former mark and the headers.
    extras: Option<(usize, &'a [u8])>,
}

impl Entry<'_> {
    /// Returns [`Content::bytes`], without decoding the headers.
    pub(crate) fn bytes(&self) -> usize {
        self.payload.len() + self.extras.map_or(0, |(header_bytes, _)| header_bytes)
    }

    /// Returns [`Content::former`], without decoding the headers.
    pub(crate) fn former(&self) -> Option<Mark> {
        postcard::from_bytes(self.extras?.1).ok()?
    }

    /// Returns the message, without its key.
    pub(crate) fn message(&self) -> Message {
        Message {
            offset: self.offset,
            time: self.time,
            id: self.id,
            key_deadline: None,
            content: self.content(),
        }
    }

    pub(crate) fn content(&self) -> Content {
        let extras = self.extras.and_then(|(_, encoded)| postcard::from_bytes(encoded).ok());
        let (former, headers) = extras.unwrap_or_default();
        Content { payload: Bytes::copy_from_slice(self.payload), headers, former }
    }
}

/// Methods are getters and commands.
#[derive(Debug)]
pub(super) struct Block {
    /// The offset and the time of the first entry that the block has had.
    base_offset: u64,
    base_time: Time,
    /// No entry is later. A merge appends messages with their first times, so the last entry need not be the latest.
    latest: Time,
    data: Vec<u8>,
    /// The length of the trimmed entries at the front of `data`.
    start: u16,
    len: u16,
    /// The sum of [`Entry::bytes`].
    bytes: u32,
}

// Getters.
impl Block {
    /// Creates a block for `first`, which must be pushed next.
    pub(super) fn new(first: &Message) -> Self {
        Self {
            base_offset: first.offset,
            base_time: first.time,
            latest: first.time,
            data: Vec::new(),
            start: 0,
            len: 0,
            bytes: 0,
        }
    }

    /// Returns an offset above those of all earlier blocks, and not above any of this one.
    pub(super) fn base_offset(&self) -> u64 {
        self.base_offset
    }

    pub(super) fn latest(&self) -> Time {
        self.latest
    }

    pub(super) fn len(&self) -> usize {
        self.len.into()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes as usize
    }

    pub(super) fn capacity(&self) -> usize {
        self.data.capacity()
    }

    /// Returns the part of the capacity that holds no entry.
    pub(super) fn unused(&self) -> usize {
        self.capacity() - self.encoded().len()
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.located_entries().map(|(entry, _)| entry)
    }

    /// Returns each entry with its place in `data`.
    fn located_entries(&self) -> impl Iterator<Item = (Entry<'_>, Range<usize>)> {
        let mut start = usize::from(self.start);
        std::iter::from_fn(move || {
            let (fields, rest) = postcard::take_from_bytes(self.data.get(start..)?).ok()?;
            let (offset, time, id, extras, payload): (u64, i64, _, _, _) = fields;
            let offset = self.base_offset.saturating_add(offset);
            let time = Time(self.base_time.0.wrapping_add(time));
            let place = start..self.data.len() - rest.len();
            start = place.end;
            Some((Entry { offset, time, id: MessageId(id), payload, extras }, place))
        })
    }

    fn encoded(&self) -> &[u8] {
        self.data.get(self.start.into()..).unwrap_or_default()
    }

    fn head_of(&self, message: &Message) -> Head {
        let Content { payload, headers, former } = &message.content;
        let mut extras = None;
        // Encoding these types cannot fail.
        if !headers.is_empty() || former.is_some() {
            let encoded = postcard::to_stdvec(&(former, headers)).unwrap_or_default();
            extras = Some((headers.bytes(), Bytes::from(encoded)));
        }
        let offset = message.offset.saturating_sub(self.base_offset);
        let time = message.time.0.wrapping_sub(self.base_time.0);
        postcard::to_extend(&(offset, time, message.id.0, extras, payload.len()), Head::new())
            .unwrap_or_default()
    }
}

// Commands.
impl Block {
    /// Adds `message`, unless the block is full. If the block must grow, it takes up to `spare` bytes more.
    pub(super) fn push(&mut self, message: &Message, spare: usize) -> bool {
        let head = self.head_of(message);
        let added = head.len() + message.content.payload.len();
        let needed = self.encoded().len() + added;
        if needed > BLOCK_BYTES && self.len > 0 {
            return false;
        }
        if needed > self.capacity() {
            self.resize((needed + spare).min(BLOCK_BYTES).max(needed));
        } else if self.data.len() + added > self.capacity() {
            self.data.drain(..usize::from(std::mem::take(&mut self.start)));
        }
        self.data.extend_from_slice(&head);
        self.data.extend_from_slice(&message.content.payload);
        self.latest = self.latest.max(message.time);
        self.len += 1;
        self.bytes += message.content.bytes() as u32;
        true
    }

    /// Drops the entries up to and including the offset `floor`.
    pub(super) fn trim(&mut self, floor: u64) {
        let (mut len, mut bytes, mut start) = (self.len, self.bytes, usize::from(self.start));
        for (entry, place) in self.located_entries().take_while(|(entry, _)| entry.offset <= floor) {
            len -= 1;
            bytes -= entry.bytes() as u32;
            start = place.end;
        }
        (self.len, self.bytes) = (len, bytes);
        if len == 0 {
            self.data.clear();
            start = 0;
        }
        // A block with several entries has at most `BLOCK_BYTES`.
        self.start = start as u16;
    }

    /// Drops the entry at `offset`, if there is one.
    pub(super) fn remove(&mut self, offset: u64) {
        let Some((entry, place)) = self.located_entries().find(|(entry, _)| entry.offset == offset) else {
            return;
        };
        self.bytes -= entry.bytes() as u32;
        self.len -= 1;
        self.data.drain(place);
    }

    /// Releases the unused capacity, if it is more than `allowed` bytes.
    pub(super) fn shrink(&mut self, allowed: usize) {
        if self.unused() > allowed {
            self.resize(self.encoded().len());
        }
    }

    /// Copies the entries to a new allocation. `realloc` would leave remainders that fragment the heap.
    fn resize(&mut self, capacity: usize) {
        let mut data = Vec::with_capacity(capacity);
        data.extend_from_slice(self.encoded());
        self.data = data;
        self.start = 0;
    }
}
