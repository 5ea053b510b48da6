//! The messages of one log, as a queue of blocks.
//!
//! Invariant: no block is empty. Only the first and the last have much unused capacity. That is a fraction of the
//! log's size, so a small log wastes little and a large one rarely copies a block.

use std::collections::VecDeque;

use super::block::{Block, Entry};
use crate::cache::logs::Time;
use crate::cache::logs::operation::{ITEM_BYTES, Message};

/// The unused capacity that a block may keep once it gets no more entries.
const FULL_BLOCK_SLACK: usize = 64;

/// What a log may retain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    /// The messages that were published up to this time have expired.
    pub(crate) expired: Time,
}

/// The blocks that no log needs any more. Freeing those of a large log at once would take milliseconds.
#[derive(Debug, Default)]
pub(super) struct Garbage(Vec<Block>);

impl Garbage {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn free(&mut self, blocks: usize) {
        self.0.truncate(self.0.len().saturating_sub(blocks));
        if self.0.is_empty() {
            self.0 = Vec::new();
        }
    }
}

/// The sums over some blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    len: usize,
    bytes: usize,
    capacity: usize,
}

impl Totals {
    fn add(&mut self, block: &Block) {
        self.len += block.len();
        self.bytes += block.bytes();
        self.capacity += block.capacity();
    }

    fn subtract(&mut self, block: &Block) {
        self.len -= block.len();
        self.bytes -= block.bytes();
        self.capacity -= block.capacity();
    }
}

/// Methods are getters and commands.
#[derive(Debug, Default)]
pub(super) struct Messages {
    blocks: VecDeque<Block>,
    totals: Totals,
}

// Getters.
impl Messages {
    pub(super) fn len(&self) -> usize {
        self.totals.len
    }

    /// Returns the sum of [`Entry::bytes`].
    pub(super) fn bytes(&self) -> usize {
        self.totals.bytes
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.totals.capacity + self.blocks.capacity() * size_of::<Block>()
    }

    /// Returns an offset that is not above any that the log has had in its first block.
    pub(super) fn base_offset(&self) -> Option<u64> {
        self.blocks.front().map(Block::base_offset)
    }

    /// Returns the entries from `offset` on.
    pub(super) fn entries_from(&self, offset: u64) -> impl Iterator<Item = Entry<'_>> {
        let blocks = self.blocks.range(self.index_of(offset)..);
        blocks.flat_map(Block::entries).skip_while(move |entry| entry.offset < offset)
    }

    /// Returns an offset from which the entries up to `through` take about `max_bytes`, and at least one block.
    pub(super) fn start_of_last(&self, max_bytes: usize, through: u64) -> u64 {
        let mut bytes = 0;
        let mut start = 0;
        for block in self.blocks.iter().take(self.index_of(through) + 1).rev() {
            let is_first = bytes == 0;
            bytes += block.bytes() + block.len() * ITEM_BYTES;
            if bytes > max_bytes && !is_first {
                return start;
            }
            start = block.base_offset();
        }
        0
    }

    /// Returns the offset of the message that `later` messages follow.
    pub(super) fn offset_from_end(&self, mut later: usize) -> Option<u64> {
        for block in self.blocks.iter().rev() {
            if later < block.len() {
                return block.entries().nth(block.len() - 1 - later).map(|entry| entry.offset);
            }
            later -= block.len();
        }
        None
    }

    /// Returns the offset of the last message that must be trimmed to meet `limits`. Its cost grows with the blocks to
    /// trim, not with their messages.
    pub(super) fn last_beyond(&self, limits: Limits) -> Option<u64> {
        let mut rest = self.totals;
        let mut first = 0;
        // Skips each block that must go with the first entry of the next.
        for (block, next) in self.blocks.iter().zip(self.blocks.iter().skip(1)) {
            let mut after = rest;
            after.subtract(block);
            let is_too_large = after.len > limits.messages || after.bytes > limits.bytes;
            if !is_too_large && block.latest().max(next.latest()) > limits.expired {
                break;
            }
            rest = after;
            first += 1;
        }
        let mut last = None;
        for entry in self.blocks.range(first..).flat_map(Block::entries) {
            if rest.len <= limits.messages && rest.bytes <= limits.bytes && entry.time > limits.expired {
                break;
            }
            rest.len -= 1;
            rest.bytes -= entry.bytes();
            last = Some(entry.offset);
        }
        last
    }

    /// Returns the index of the only block that can have `offset`.
    fn index_of(&self, offset: u64) -> usize {
        self.blocks.partition_point(|block| block.base_offset() <= offset).saturating_sub(1)
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let mut totals = Totals::default();
        for block in &self.blocks {
            let bytes: usize = block.entries().map(|entry| entry.bytes()).sum();
            if block.len() == 0 || (block.entries().count(), bytes) != (block.len(), block.bytes()) {
                return Err(format!("the block at {} is empty or miscounted", block.base_offset()));
            }
            totals.add(block);
        }
        if totals != self.totals {
            return Err(format!("the blocks have {totals:?}, but count as {:?}", self.totals));
        }
        Ok(())
    }
}

// Commands.
impl Messages {
    /// Adds a message whose offset is above all earlier ones.
    pub(super) fn push(&mut self, message: &Message) {
        let spare = self.totals.capacity / 8;
        let last = self.blocks.len().saturating_sub(1);
        if self.change(last, |block| block.push(message, spare)) == Some(true) {
            return;
        }
        self.change(last, |block| block.shrink(FULL_BLOCK_SLACK));
        if self.blocks.is_empty() {
            // Most logs never need a second block.
            self.blocks.reserve_exact(1);
        }
        let mut block = Block::new(message);
        block.push(message, spare);
        self.totals.add(&block);
        self.blocks.push_back(block);
    }

    /// Adds messages in ascending order, whose offsets are below all others.
    pub(super) fn prepend<'a>(&mut self, messages: impl Iterator<Item = &'a Message>) {
        let mut earlier = Self::default();
        messages.for_each(|message| earlier.push(message));
        earlier.release(earlier.blocks.len().saturating_sub(1), FULL_BLOCK_SLACK);
        if self.blocks.is_empty() {
            *self = earlier;
            return;
        }
        for block in earlier.blocks.into_iter().rev() {
            self.totals.add(&block);
            self.blocks.push_front(block);
        }
    }

    /// Drops the messages up to and including the offset `floor`.
    pub(super) fn trim(&mut self, floor: u64, garbage: &mut Garbage) {
        for block in self.blocks.drain(..self.index_of(floor)) {
            self.totals.subtract(&block);
            garbage.0.push(block);
        }
        self.change(0, |block| block.trim(floor));
        self.release(0, self.totals.capacity / 3);
    }

    /// Frees the space of the trimmed messages in the first block, which [`Self::trim`] may keep for later appends.
    pub(super) fn release_trimmed(&mut self) {
        self.release(0, FULL_BLOCK_SLACK);
    }

    /// Drops the message at `offset`, if there is one.
    pub(super) fn remove(&mut self, offset: u64) {
        let index = self.index_of(offset);
        self.change(index, |block| block.remove(offset));
        self.release(index, FULL_BLOCK_SLACK);
    }

    /// Drops the block at `index` if it is empty, and otherwise its unused capacity if that is more than `allowed`.
    fn release(&mut self, index: usize, allowed: usize) {
        self.change(index, |block| block.shrink(allowed));
        if self.blocks.get(index).is_some_and(|block| block.len() == 0)
            && let Some(block) = self.blocks.remove(index)
        {
            self.totals.subtract(&block);
        }
        if self.blocks.capacity() > 4 * self.blocks.len() {
            self.blocks.shrink_to_fit();
        }
    }

    fn change<T>(&mut self, index: usize, change: impl FnOnce(&mut Block) -> T) -> Option<T> {
        let block = self.blocks.get_mut(index)?;
        self.totals.subtract(block);
        let result = change(block);
        self.totals.add(block);
        Some(result)
    }
}
