//! The newest messages of a group on one node, which its subscribers read without a call to the cache. Sans-IO.
//!
//! Invariant: the window has every message of one log from `start` to its end.

use std::collections::VecDeque;
use std::time::Duration;

use crate::cache::logs::{Content, Mark, Page};

/// The size limit of a window, unless it has only one message.
pub(super) const WINDOW_BYTES: usize = 1 << 20;

/// Returns what `count` buffered messages count for, whose payloads and headers have `bytes` in all.
pub(super) fn cost(count: usize, bytes: usize) -> usize {
    count * 128 + bytes
}

#[derive(Debug)]
struct Buffered {
    mark: Mark,
    /// `None` if the messages up to the mark have been removed.
    content: Option<Content>,
    arrived_at: Duration,
}

impl Buffered {
    fn cost(&self) -> usize {
        cost(1, self.content.as_ref().map_or(0, Content::bytes))
    }
}

#[derive(Debug)]
pub(super) struct Window {
    start: Mark,
    messages: VecDeque<Buffered>,
    bytes: usize,
}

impl Window {
    pub(super) fn new(start: Mark) -> Self {
        Self { start, messages: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn end(&self) -> Mark {
        self.messages.back().map_or(self.start, |last| last.mark)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.bytes + (self.messages.capacity() - self.messages.len()) * size_of::<Buffered>()
    }

    /// Returns the number of messages up to and including `mark`, if that is the window's start or one of its messages.
    fn count_through(&self, mark: Mark) -> Option<usize> {
        let distance = usize::try_from(mark.offset.checked_sub(self.start.offset)?).ok()?;
        // Most windows have a message at every offset.
        let is_dense = self.end().offset.wrapping_sub(self.start.offset) == self.messages.len() as u64;
        let count = if is_dense {
            distance
        } else {
            self.messages.partition_point(|message| message.mark.offset <= mark.offset)
        };
        let found = if count == 0 { self.start } else { self.messages.get(count - 1)?.mark };
        if found == mark { Some(count) } else { None }
    }

    pub(super) fn contains(&self, mark: Mark) -> bool {
        self.count_through(mark).is_some()
    }

    /// Returns the last of the window's start and its messages that is not after `offset`.
    pub(super) fn mark_through(&self, offset: u64) -> Option<Mark> {
        let count = self.messages.partition_point(|message| message.mark.offset <= offset);
        let mark = if count == 0 { self.start } else { self.messages.get(count - 1)?.mark };
        (mark.offset <= offset).then_some(mark)
    }

    /// Returns the mark that follows `mark`, and its message.
    pub(super) fn after(&self, mark: Mark) -> Option<(Mark, Option<Content>)> {
        let next = self.messages.get(self.count_through(mark)?)?;
        Some((next.mark, next.content.clone()))
    }

    /// Moves the end to `mark`. No message may lie between the two.
    pub(super) fn push(&mut self, mark: Mark, content: Option<Content>, now: Duration) {
        let message = Buffered { mark, content, arrived_at: now };
        self.bytes += message.cost();
        self.messages.push_back(message);
        while self.bytes > WINDOW_BYTES && self.messages.len() > 1 {
            self.pop();
        }
    }

    /// Adds the messages of `page` that directly precede the window, as far as it has space.
    pub(super) fn fill_from(&mut self, page: &Page, now: Duration) {
        if !page.extent.may_contain(self.start) || self.start.offset > page.through {
            return;
        }
        // The window expires from its front.
        let arrived_at = self.messages.front().map_or(now, |oldest| oldest.arrived_at);
        let mut earlier = page.split_after(self.start.offset).0.iter().rev().peekable();
        while self.start.offset > page.after {
            let at_start = earlier.next_if(|(offset, _)| *offset == self.start.offset);
            let content = at_start.map(|(_, content)| content.clone());
            let message = Buffered { mark: self.start, content, arrived_at };
            if self.bytes + message.cost() > WINDOW_BYTES {
                return;
            }
            self.bytes += message.cost();
            self.messages.push_front(message);
            self.start = page.extent.mark_at(earlier.peek().map_or(page.after, |(offset, _)| *offset));
        }
    }

    /// Drops the messages that are at least `max_age` old.
    pub(super) fn expire(&mut self, max_age: Duration, now: Duration) {
        while self.messages.front().is_some_and(|oldest| now.saturating_sub(oldest.arrived_at) >= max_age) {
            self.pop();
        }
        if self.messages.is_empty() {
            self.messages.shrink_to_fit();
        }
    }

    /// Drops the oldest messages, and if necessary all, until the window takes at most `max_bytes`.
    pub(super) fn shrink_to(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes {
            self.pop();
        }
        self.messages.shrink_to_fit();
    }

    fn pop(&mut self) {
        if let Some(oldest) = self.messages.pop_front() {
            self.start = oldest.mark;
            self.bytes -= oldest.cost();
        }
    }
}
