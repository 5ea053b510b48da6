//! The offsets that a log covers, and the epoch of each.
//!
//! As in Raft, an epoch has one writer and continues one earlier mark. Two logs that share a mark therefore
//! share all messages up to it.

use serde::{Deserialize, Serialize};

/// The place of a message in a log. Offset 0 precedes the first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// An identifier without an order.
    pub(crate) epoch: u64,
    pub(crate) offset: u64,
}

impl Mark {
    /// Returns the identity of a log that ends here, and whose last edit has this stamp.
    pub(crate) fn with_stamp(self, stamp: u64) -> Self {
        Self { epoch: self.epoch ^ stamp, ..self }
    }

    /// Returns the offset of the following message.
    pub(crate) fn next(self) -> u64 {
        self.offset.saturating_add(1)
    }
}

/// The messages of one epoch. It ends where the next segment begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) epoch: u64,
    pub(super) first: u64,
    /// The number of keys that its messages use in rotation.
    pub(super) slots: u64,
}

/// The retained part of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// In ascending order. They cover the offsets from `first - 1` to `last`.
    pub(super) segments: Vec<Segment>,
    /// The oldest offset that has not been trimmed. Its message may still have expired or been evicted.
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl Extent {
    /// Creates the extent of a log without messages.
    pub(crate) fn empty(epoch: u64) -> Self {
        Self { segments: vec![Segment { epoch, first: 0, slots: 1 }], first: 1, last: 0 }
    }

    pub(super) fn segment_at(&self, offset: u64) -> Option<&Segment> {
        self.segments.iter().rfind(|segment| segment.first <= offset)
    }

    /// Returns the mark of `offset`, or the nearest one from which the log can be read.
    pub(crate) fn mark_near(&self, offset: u64) -> Mark {
        let offset = offset.max(self.first.saturating_sub(1)).min(self.last);
        Mark { epoch: self.segment_at(offset).map_or(0, |segment| segment.epoch), offset }
    }

    pub(crate) fn end(&self) -> Mark {
        self.mark_near(self.last)
    }

    /// Returns the last mark of each segment, oldest first.
    pub(super) fn ends(&self) -> impl Iterator<Item = Mark> {
        let lasts = self.segments.iter().skip(1).map(|next| next.first.saturating_sub(1)).chain([self.last]);
        self.segments.iter().zip(lasts).map(|(segment, offset)| Mark { epoch: segment.epoch, offset })
    }

    /// Returns `true` if the log leads through `mark`.
    pub(super) fn contains(&self, mark: Mark) -> bool {
        self.last_shared(mark) == Some(mark)
    }

    /// Returns `true` if the log leads through `mark`, or `mark` is so old that its epoch cannot be checked.
    pub(crate) fn may_contain(&self, mark: Mark) -> bool {
        self.contains(mark) || self.segment_at(mark.offset).is_none()
    }

    /// Returns the last mark of this log that is in the epoch of `mark` and not after it.
    pub(crate) fn last_shared(&self, mark: Mark) -> Option<Mark> {
        let index = self.segments.iter().rposition(|it| it.epoch == mark.epoch && it.first <= mark.offset)?;
        let last = self.segments.get(index + 1).map_or(self.last, |next| next.first.saturating_sub(1));
        Some(Mark { offset: mark.offset.min(last), ..mark })
    }
}
