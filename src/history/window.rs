//! The newest messages of a group on one node, which its subscribers read without a call to the cache. Sans-IO.
//!
//! Invariant: the messages are consecutive in one log, and directly follow `start`.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::cache::legacy_log::LogPage;
use crate::cache::logs::{Headers, Mark};

/// The size limit of a window, unless it has only one message.
pub(super) const WINDOW_BYTES: usize = 1 << 20;

/// Returns what `count` buffered messages count for, whose payloads and headers have `bytes` in all.
pub(super) fn cost(count: usize, bytes: usize) -> usize {
    count * 128 + bytes
}

/// A message without its mark.
#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) payload: Bytes,
    pub(super) headers: Headers,
    /// The first mark of a message that the merge after a network split has appended again.
    pub(super) former: Option<Mark>,
    pub(super) is_removed: bool,
}

impl Content {
    /// Creates the content of a message from its publisher's broadcast.
    pub(super) fn published(payload: Bytes, headers: Headers) -> Self {
        Self { payload, headers, former: None, is_removed: false }
    }

    pub(super) fn in_page(page: &LogPage, mark: Mark, payload: &Bytes) -> Self {
        Self {
            payload: payload.clone(),
            headers: page.headers(mark),
            former: page.former(mark),
            is_removed: page.is_removed(mark),
        }
    }

    fn cost(&self) -> usize {
        cost(1, self.payload.len() + self.headers.bytes())
    }
}

#[derive(Debug)]
struct Buffered {
    mark: Mark,
    content: Content,
    arrived_at: Duration,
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
        let count = usize::try_from(mark.offset.checked_sub(self.start.offset)?).ok()?;
        let found = if count == 0 { self.start } else { self.messages.get(count - 1)?.mark };
        if found == mark { Some(count) } else { None }
    }

    pub(super) fn contains(&self, mark: Mark) -> bool {
        self.count_through(mark).is_some()
    }

    /// Returns the message that follows `mark`.
    pub(super) fn after(&self, mark: Mark) -> Option<(Mark, Content)> {
        let next = self.messages.get(self.count_through(mark)?)?;
        Some((next.mark, next.content.clone()))
    }

    /// Adds the message that follows the end.
    pub(super) fn push(&mut self, mark: Mark, content: Content, now: Duration) {
        self.bytes += content.cost();
        self.messages.push_back(Buffered { mark, content, arrived_at: now });
        while self.bytes > WINDOW_BYTES && self.messages.len() > 1 {
            self.pop();
        }
    }

    /// Adds the messages of `page` that directly precede the window, as far as it has space.
    pub(super) fn fill_from(&mut self, page: &LogPage, now: Duration) {
        if !page.extent.may_contain(self.start) {
            return;
        }
        // The window expires from its front.
        let arrived_at = self.messages.front().map_or(now, |oldest| oldest.arrived_at);
        while let Some(payload) = page.payload_at(self.start.offset) {
            let Some(offset) = self.start.offset.checked_sub(1) else { return };
            let before = page.extent.mark_near(offset);
            let content = Content::in_page(page, self.start, payload);
            if before.offset != offset || self.bytes + content.cost() > WINDOW_BYTES {
                return;
            }
            self.bytes += content.cost();
            self.messages.push_front(Buffered { mark: self.start, content, arrived_at });
            self.start = before;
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
            self.bytes -= oldest.content.cost();
        }
    }
}
