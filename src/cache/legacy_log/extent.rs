//! The offsets that a log covers, and the epoch of each.
//!
//! As in Raft, an epoch is written by one primary and continues one earlier mark. Two logs that share a mark therefore
//! share all messages up to it.

use serde::{Deserialize, Serialize};

use crate::cache::logs::{self, Mark};

/// The messages of one epoch. It ends where the next segment begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) epoch: u64,
    pub(super) first: u64,
    /// The number of cache keys that its messages use in rotation.
    pub(super) slots: u64,
}

/// The retained part of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// In ascending order. They cover at least the offsets from `first - 1` to `last`.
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

    /// Returns the same offsets and epochs in the form of the history's own storage.
    pub(super) fn converted(&self) -> logs::Extent {
        let segments = self.segments.iter().map(|it| logs::Segment { epoch: it.epoch, first: it.first });
        logs::Extent { segments: segments.collect(), floor: self.first.saturating_sub(1), last: self.last }
    }

    pub(super) fn segment_at(&self, offset: u64) -> Option<&Segment> {
        self.segments.get(self.count_through(offset).checked_sub(1)?)
    }

    /// Returns the number of segments that begin at or before `offset`.
    fn count_through(&self, offset: u64) -> usize {
        self.segments.partition_point(|segment| segment.first <= offset)
    }

    /// Returns the last offset of the segment at `index`.
    fn last_of(&self, index: usize) -> u64 {
        self.segments.get(index + 1).map_or(self.last, |next| next.first.saturating_sub(1))
    }

    /// Returns the extent that ends with the segment of the oldest retained message.
    pub(super) fn oldest_part(&self) -> Self {
        let count = self.count_through(self.first);
        let segments = self.segments.iter().take(count).copied().collect();
        Self { segments, first: self.first, last: self.last_of(count.saturating_sub(1)) }
    }

    /// Returns the first offset that the extent could retain with `count` segments, or 0 if it has fewer.
    pub(super) fn first_within(&self, count: usize) -> u64 {
        let oldest = self.segments.len().checked_sub(count).and_then(|index| self.segments.get(index));
        oldest.map_or(0, |segment| segment.first.saturating_add(1))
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
    pub(super) fn ends(&self) -> impl DoubleEndedIterator<Item = Mark> {
        let segments = self.segments.iter().enumerate();
        segments.map(|(index, segment)| Mark { epoch: segment.epoch, offset: self.last_of(index) })
    }

    /// Returns `true` if `mark` is part of this log's history: the log has reached its offset, in its epoch.
    pub(super) fn contains(&self, mark: Mark) -> bool {
        mark.offset <= self.last
            && self.segment_at(mark.offset).is_some_and(|segment| segment.epoch == mark.epoch)
    }

    /// Returns the last mark of this log that is in the epoch of `mark` and not after it.
    pub(crate) fn last_shared(&self, mark: Mark) -> Option<Mark> {
        let index = self
            .segments
            .iter()
            .rposition(|segment| segment.epoch == mark.epoch && segment.first <= mark.offset)?;
        Some(Mark { offset: mark.offset.min(self.last_of(index)), ..mark })
    }
}
