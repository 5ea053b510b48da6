//! One reader's place in a group, and the decision between the next message and a reset. Sans-IO.
//!
//! Invariant: the cursor passes no message without a reset. The exception is the start of `Start::Last`, which skips
//! the messages that were already gone.

use super::position::Tag;
use super::rules::{Mutation, Rules};
use super::{HistoryEvent, HistoryMessage, Position, Reset, ResetCause, Start};
use crate::cache::logs::{Content, Extent, Mark, Page};

/// The number of earlier epochs that a cursor remembers.
const TRAIL_LEN: usize = 8;

/// What a page says about the successor of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    /// The next message. Without one, no message follows up to this mark, because they have been removed.
    Next(Mark, Option<&'a Content>),
    /// The mark is the end of the log.
    End,
    /// The messages up to this mark are gone.
    Trimmed(Mark),
    /// The mark is not part of the log's history. Valid only if the read began after the mark was committed.
    Lost,
    /// Another page is needed.
    Elsewhere,
}

/// Returns what `page` says about the message after `mark`.
pub(super) fn judge(page: &Page, mark: Mark) -> Verdict<'_> {
    let extent = &page.extent;
    if !extent.may_contain(mark) {
        return Verdict::Lost;
    }
    if mark == extent.end() {
        return Verdict::End;
    }
    if page.after > mark.offset.max(extent.floor) {
        return Verdict::Elsewhere;
    }
    if mark.offset < extent.floor {
        return Verdict::Trimmed(extent.mark_at(extent.floor));
    }
    match page.split_after(mark.offset) {
        (_, [(offset, content), ..]) => Verdict::Next(extent.mark_at(*offset), Some(content)),
        _ if mark.offset < page.through => Verdict::Next(extent.mark_at(page.through), None),
        _ => Verdict::Elsewhere,
    }
}

#[derive(Clone, Debug)]
pub(super) struct Cursor {
    position: Position,
    /// The last mark read in each earlier epoch, oldest first. After a loss, it locates the divergence.
    trail: Vec<Mark>,
    /// Until the first item, missing messages up to this offset need no reset.
    optional_through: u64,
    /// That of the last page or message.
    channel_epoch: Option<u64>,
    rules: Rules,
}

impl Cursor {
    pub(super) fn after(position: Position, channel_epoch: Option<u64>, rules: Rules) -> Self {
        Self { position, trail: Vec::new(), optional_through: 0, channel_epoch, rules }
    }

    /// Creates the cursor for `start`, from a page whose query had its [count](Start::count).
    pub(super) fn new(start: Start, tag: Tag, page: &Page, rules: Rules) -> Self {
        let extent = &page.extent;
        match start {
            Start::After(position) => Self::after(position, page.channel_epoch, rules),
            Start::Beginning => {
                Self::after(Position { tag, mark: extent.mark_at(0) }, page.channel_epoch, rules)
            }
            Start::Now | Start::Last(_) => {
                let mark =
                    extent.mark_near(start.count().map_or(extent.last, |count| page.before_last(count)));
                Self {
                    optional_through: extent.last,
                    ..Self::after(Position { tag, mark }, page.channel_epoch, rules)
                }
            }
        }
    }

    /// Returns a new cursor in the same group.
    #[cfg(feature = "websocket")]
    pub(super) fn fork(&self, mark: Mark, channel_epoch: Option<u64>) -> Self {
        Self::after(Position { mark, ..self.position }, channel_epoch, self.rules)
    }

    /// Returns the channel epoch under which the cursor's offset names its position.
    #[cfg(feature = "websocket")]
    pub(super) fn channel_epoch(&self) -> u64 {
        self.channel_epoch.unwrap_or(self.mark().epoch)
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    pub(super) fn mark(&self) -> Mark {
        self.position.mark
    }

    /// Moves to the next mark, and returns its message if it has one.
    pub(super) fn advance(
        &mut self,
        mark: Mark,
        content: Option<Content>,
        channel_epoch: Option<u64>,
    ) -> Option<HistoryEvent> {
        self.move_to(mark);
        self.channel_epoch = channel_epoch;
        let content = content?;
        self.optional_through = 0;
        Some(HistoryEvent::Message(HistoryMessage::new(self.position, content, channel_epoch)))
    }

    /// Moves past the trimmed messages up to `mark`, and returns the reset for them.
    pub(super) fn skip_to(&mut self, mark: Mark) -> HistoryEvent {
        self.move_to(mark);
        HistoryEvent::Reset(Reset { cause: ResetCause::Trimmed, position: self.position })
    }

    /// Returns the next item, or `None` if `page` has no more for this cursor.
    pub(super) fn next_in(&mut self, page: &Page) -> Option<HistoryEvent> {
        let (cause, mutation) = match judge(page, self.mark()) {
            Verdict::Next(mark, content) => {
                return self
                    .advance(mark, content.cloned(), page.channel_epoch)
                    .or_else(|| self.next_in(page));
            }
            Verdict::End | Verdict::Elsewhere => return None,
            Verdict::Trimmed(mark) => {
                self.move_to(mark);
                if mark.offset <= self.optional_through {
                    return self.next_in(page);
                }
                (ResetCause::Trimmed, Mutation::SilentTrim)
            }
            Verdict::Lost => {
                self.rewind(&page.extent);
                (ResetCause::Lost, Mutation::SilentLoss)
            }
        };
        self.optional_through = 0;
        self.channel_epoch = page.channel_epoch;
        if self.rules.breaks(mutation) {
            return self.next_in(page);
        }
        Some(HistoryEvent::Reset(Reset { cause, position: self.position }))
    }

    fn move_to(&mut self, mark: Mark) {
        if mark.epoch != self.mark().epoch {
            if self.trail.len() == TRAIL_LEN {
                self.trail.remove(0);
            }
            self.trail.push(self.mark());
        }
        self.position.mark = mark;
    }

    /// Goes back to the last mark read that is in `extent`, or else to its beginning.
    fn rewind(&mut self, extent: &Extent) {
        let mut shared = extent.last_shared(self.mark());
        while shared.is_none()
            && let Some(earlier) = self.trail.pop()
        {
            shared = extent.last_shared(earlier);
        }
        self.position.mark = shared.unwrap_or_else(|| extent.mark_near(0));
    }
}
