//! One reader's place in a group, and the decision between the next message and a reset. Sans-IO.
//!
//! Invariant: the cursor moves only to the message that directly follows its mark, or with a reset. The
//! exception is the start of `Start::Last`, which skips the messages that were already gone.

use bytes::Bytes;

use super::position::Tag;
use super::rules::{Mutation, Rules};
use super::window::Content;
use super::{HistoryEvent, HistoryMessage, Position, Reset, ResetCause, Start};
use crate::cache::legacy_log::{Extent, LogPage};
use crate::cache::logs::Mark;

/// The number of earlier epochs that a cursor remembers.
const TRAIL_LEN: usize = 8;

/// What a page says about the successor of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    Message(Mark, &'a Bytes),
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
pub(super) fn judge(page: &LogPage, mark: Mark) -> Verdict<'_> {
    let extent = &page.extent;
    let next = mark.next();
    if !extent.may_contain(mark) {
        return Verdict::Lost;
    }
    if mark == extent.end() {
        return Verdict::End;
    }
    if page.from > next.max(extent.first) {
        return Verdict::Elsewhere;
    }
    let Some(index) = next.checked_sub(page.start) else {
        return Verdict::Trimmed(extent.mark_near(page.start - 1));
    };
    let payload = usize::try_from(index).ok().and_then(|index| page.payloads.get(index));
    payload.map_or(Verdict::Elsewhere, |payload| Verdict::Message(extent.mark_near(next), payload))
}

#[derive(Clone, Debug)]
pub(super) struct Cursor {
    position: Position,
    /// The last mark read in each earlier epoch, oldest first. After a loss, it locates the divergence.
    trail: Vec<Mark>,
    /// Until the first item, missing messages up to this offset need no reset.
    optional_through: u64,
    rules: Rules,
}

impl Cursor {
    pub(super) fn after(position: Position, rules: Rules) -> Self {
        Self { position, trail: Vec::new(), optional_through: 0, rules }
    }

    /// Creates the cursor for `start`. `page` supplies the end of the log, from which `Now` and `Last` count.
    pub(super) fn new(start: Start, tag: Tag, page: &LogPage, rules: Rules) -> Self {
        let count = match start {
            Start::After(position) => return Self::after(position, rules),
            Start::Now => 0,
            Start::Last(count) => count as u64,
        };
        let extent = &page.extent;
        let mut offset = extent.last.saturating_sub(count);
        if let Some(edits) = page.edits() {
            // Each removed message after the start moves it back by one.
            for removed in edits.removed.iter().rev() {
                if *removed > offset {
                    offset = offset.saturating_sub(1);
                }
            }
        }
        let mark = extent.mark_near(offset);
        Self { optional_through: extent.last, ..Self::after(Position { tag, mark }, rules) }
    }

    /// Returns a new cursor in the same group.
    #[cfg(feature = "websocket")]
    pub(super) fn fork(&self, mark: Mark) -> Self {
        Self::after(Position { mark, ..self.position }, self.rules)
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    pub(super) fn mark(&self) -> Mark {
        self.position.mark
    }

    /// Moves to the message that follows the cursor, and returns it unless it has been removed.
    pub(super) fn advance(&mut self, mark: Mark, content: Content) -> Option<HistoryEvent> {
        self.move_to(mark);
        let Content { payload, headers, former, is_removed: false } = content else { return None };
        self.optional_through = 0;
        let former = former.map(|mark| Position { mark, ..self.position });
        Some(HistoryEvent::Message(HistoryMessage { position: self.position, former, payload, headers }))
    }

    /// Returns the next item, or `None` if `page` has no more for this cursor.
    pub(super) fn next_in(&mut self, page: &LogPage) -> Option<HistoryEvent> {
        let mut verdict = judge(page, self.mark());
        while let Verdict::Message(mark, payload) = verdict
            && mark != self.mark()
        {
            if let Some(event) = self.advance(mark, Content::in_page(page, mark, payload)) {
                return Some(event);
            }
            verdict = judge(page, mark);
        }
        let (cause, mutation) = match verdict {
            Verdict::Message(..) | Verdict::End | Verdict::Elsewhere => return None,
            Verdict::Trimmed(mark) if mark == self.mark() => return None,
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
