//! The messages of a mailbox, with the gaps between them.
//!
//! Gaps take no capacity: there is at most one before each message and one at the end.

use std::collections::VecDeque;

use crate::delivery::{Gap, GapCause, Message};

/// The slots that a queue keeps when its last message is read, and when the reader then finds it empty.
const KEPT_WHEN_DRAINED: usize = 128;
const KEPT_WHEN_IDLE: usize = 8;

#[derive(Default)]
pub(super) struct Queue {
    messages: VecDeque<Message>,
    bytes: usize,
    /// Allocated by the first gap, which most mailboxes never have.
    gaps: Option<Box<Gaps>>,
}

#[derive(Default)]
struct Gaps {
    /// Each unread gap with the position of the message that follows it, in ascending order.
    unread: VecDeque<(u64, Gap)>,
    /// The position of the first message in the queue.
    head: u64,
    /// The sum of all known gaps, read or not.
    missed: u64,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    /// The bytes of the messages' payloads and headers.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The sum of all known gaps, read or not.
    pub(super) fn missed(&self) -> u64 {
        self.gaps.as_ref().map_or(0, |gaps| gaps.missed)
    }

    pub(super) fn front(&self) -> Option<&Message> {
        self.messages.front()
    }

    #[inline]
    pub(super) fn push_message(&mut self, message: Message) {
        self.bytes += message.size();
        self.messages.push_back(message);
    }

    pub(super) fn push_gap(&mut self, gap: &Gap) {
        let gaps = self.gaps.get_or_insert_default();
        let position = gaps.head + self.messages.len() as u64;
        gaps.missed = gaps.missed.saturating_add(gap.missed());
        match gaps.unread.back_mut() {
            Some((last, earlier)) if *last == position => earlier.merge(gap),
            _ => gaps.unread.push_back((position, gap.clone())),
        }
    }

    /// Removes the gap that precedes the first message, if there is one.
    #[inline]
    pub(super) fn pop_gap(&mut self) -> Option<Gap> {
        let gaps = self.gaps.as_mut()?;
        gaps.unread.front().filter(|(position, _)| *position == gaps.head)?;
        let (_, gap) = gaps.unread.pop_front()?;
        if gaps.unread.is_empty() {
            gaps.unread.shrink_to(1);
        }
        Some(gap)
    }

    /// Removes the first message and the gap that precedes it.
    #[inline]
    pub(super) fn pop_message(&mut self) -> Option<(Option<Gap>, Message)> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.size();
        let gap = self.pop_gap();
        if let Some(gaps) = &mut self.gaps {
            gaps.head += 1;
        }
        if self.messages.is_empty() && self.messages.capacity() > KEPT_WHEN_DRAINED {
            self.messages = VecDeque::new();
        }
        Some((gap, message))
    }

    /// Replaces the first message with a gap, which merges with the gaps on both sides of it.
    pub(super) fn evict(&mut self) -> Option<Message> {
        let (before, message) = self.pop_message()?;
        let lost = Gap::known(GapCause::Overflow, None, 1);
        let parts = [before, Some(lost), self.pop_gap()].into_iter().flatten();
        let merged = parts.reduce(|mut merged, next| {
            merged.merge(&next);
            merged
        })?;
        let gaps = self.gaps.get_or_insert_default();
        gaps.missed = gaps.missed.saturating_add(1);
        gaps.unread.push_front((gaps.head, merged));
        Some(message)
    }

    pub(super) fn shrink(&mut self) {
        self.messages.shrink_to(KEPT_WHEN_IDLE);
    }
}
