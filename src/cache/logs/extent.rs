//! The offsets that a log covers, and the epoch of each.
//!
//! As in Raft, an epoch is written by one primary and continues one earlier mark. Two logs that share a mark therefore
//! share all messages up to it.

use serde::{Deserialize, Serialize};

use super::Mark;

/// The highest offset that a peer may name, so that counting on from it cannot overflow.
pub(super) const MAX_OFFSET: u64 = 1 << 62;

/// The offsets of one epoch. It ends where the next segment begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) epoch: u64,
    pub(crate) first: u64,
}

/// The retained part of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    /// In ascending order. They cover at least the offsets from `floor` to `last`.
    pub(crate) segments: Vec<Segment>,
    /// The highest offset that has been trimmed, or 0.
    pub(crate) floor: u64,
    pub(crate) last: u64,
}

impl Extent {
    /// Creates the extent of a log without messages.
    pub(crate) fn empty(epoch: u64) -> Self {
        Self { segments: vec![Segment { epoch, first: 0 }], floor: 0, last: 0 }
    }

    /// Returns the epoch of `offset`, or `None` if it has been trimmed with its segment.
    fn epoch_at(&self, offset: u64) -> Option<u64> {
        let count = self.segments.partition_point(|segment| segment.first <= offset);
        Some(self.segments.get(count.checked_sub(1)?)?.epoch)
    }

    /// Returns the mark of `offset`. If its segment has been trimmed, the epoch is 0, which no reader can check.
    pub(crate) fn mark_at(&self, offset: u64) -> Mark {
        Mark { epoch: self.epoch_at(offset).unwrap_or(0), offset }
    }

    /// Returns the mark of `offset`, or the nearest one from which the log can be read.
    pub(crate) fn mark_near(&self, offset: u64) -> Mark {
        self.mark_at(offset.max(self.floor).min(self.last))
    }

    pub(crate) fn end(&self) -> Mark {
        self.mark_at(self.last)
    }

    /// Returns `true` if `mark` is part of this log's history, or so old that its epoch cannot be checked.
    pub(crate) fn may_contain(&self, mark: Mark) -> bool {
        self.epoch_at(mark.offset).is_none_or(|epoch| epoch == mark.epoch && mark.offset <= self.last)
    }

    /// Returns `true` if `mark` is certainly part of this log's history.
    pub(super) fn contains(&self, mark: Mark) -> bool {
        self.epoch_at(mark.offset) == Some(mark.epoch) && mark.offset <= self.last
    }

    /// Returns the last mark of each segment.
    pub(super) fn ends(&self) -> impl DoubleEndedIterator<Item = Mark> {
        self.segments.iter().enumerate().map(|(index, segment)| {
            let next = self.segments.get(index + 1);
            Mark { epoch: segment.epoch, offset: next.map_or(self.last, |next| next.first.saturating_sub(1)) }
        })
    }

    /// Returns `true` if the fields agree with each other, which those from a peer need not.
    pub(super) fn is_sound(&self) -> bool {
        self.segments.first().is_some_and(|oldest| oldest.first <= self.floor)
            && self.segments.is_sorted_by(|earlier, later| earlier.first < later.first)
            && self.segments.last().is_some_and(|newest| newest.first <= self.last)
            && (self.floor..=MAX_OFFSET).contains(&self.last)
    }

    /// Returns the first and the last offset of each segment of `epoch`, newest first.
    fn ranges_of(&self, epoch: u64) -> impl Iterator<Item = (u64, u64)> {
        let segments = self.segments.iter().enumerate().rev();
        segments.filter(move |(_, segment)| segment.epoch == epoch).map(|(index, segment)| {
            let next = self.segments.get(index + 1);
            (segment.first, next.map_or(self.last, |next| next.first.saturating_sub(1)))
        })
    }

    /// Returns the mark of the offset of `claimed`, if the log has reached that by the end of the epoch of `claimed`.
    /// An epoch identifies all earlier messages, so it need not be the offset's own.
    #[cfg(feature = "centrifuge")]
    pub(super) fn locate(&self, claimed: Mark) -> Option<Mark> {
        let (_, last) = self.ranges_of(claimed.epoch).next()?;
        let epoch = self.epoch_at(claimed.offset).unwrap_or(claimed.epoch);
        (claimed.offset <= last).then_some(Mark { epoch, ..claimed })
    }

    /// Returns the last mark of this log that is in the epoch of `mark` and not after it.
    pub(crate) fn last_shared(&self, mark: Mark) -> Option<Mark> {
        let (_, last) = self.ranges_of(mark.epoch).find(|(first, _)| *first <= mark.offset)?;
        Some(Mark { offset: mark.offset.min(last), ..mark })
    }
}
