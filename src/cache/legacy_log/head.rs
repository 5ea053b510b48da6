//! The head of a log, and the choice among the heads that the sides of a network split have written.

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::archive::Archive;
use super::{Edits, Extent, Mark, Trailer};
use crate::cache::version::Epoch;
use crate::types::sort::sort_by;

/// The most epochs that a head remembers outside its extent.
const MAX_ABSORBED: usize = 32;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) extent: Extent,
    /// The partition's epoch and the number of nodes when the head was written. A read counts no nodes.
    pub(super) written_in: Option<Epoch>,
    pub(super) nodes: usize,
    /// True if the last segment was opened in `written_in`.
    pub(super) owns_segment: bool,
    /// The payload bytes ever appended, and a lower bound of those before `extent.first`.
    pub(super) total_bytes: u64,
    pub(super) trimmed_bytes: u64,
    /// Absent in an empty log, and in a head that was stored by release 0.1.1, or beside it.
    pub(super) split: Trailer<SplitFields>,
}

/// The part of a head that a merge needs.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SplitFields {
    /// True if the head was written outside the majority.
    pub(super) in_minority: bool,
    /// The last mark of each epoch that this log has archived, trimmed, cleared, or merged from another log. Oldest
    /// first.
    pub(super) absorbed: Vec<Mark>,
    ending: Trailer<Ending>,
}

/// The end of the encoding of a head that has been edited or has had an archive.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Ending {
    edits: Edits,
    archive: Trailer<Archive>,
}

impl Head {
    pub(super) fn empty(epoch: u64) -> Self {
        Self {
            extent: Extent::empty(epoch),
            written_in: None,
            nodes: 0,
            owns_segment: false,
            total_bytes: 0,
            trimmed_bytes: 0,
            split: Trailer(None),
        }
    }

    /// Returns `true` if a read has written this head, for a log that had none.
    pub(super) fn is_from_read(&self) -> bool {
        self.extent.last == 0 && self.split.0.is_none()
    }

    pub(super) fn absorbed(&self) -> &[Mark] {
        self.split.0.as_ref().map_or(&[], |split| &split.absorbed)
    }

    pub(super) fn edits(&self) -> Option<&Edits> {
        Some(&self.split.0.as_ref()?.ending.0.as_ref()?.edits)
    }

    pub(super) fn is_edited(&self) -> bool {
        self.edits().is_some()
    }

    pub(super) fn edits_mut(&mut self) -> &mut Edits {
        &mut self.ending_mut().edits
    }

    fn ending_mut(&mut self) -> &mut Ending {
        self.split.0.get_or_insert_default().ending.0.get_or_insert_default()
    }

    pub(super) fn archive(&self) -> Option<&Archive> {
        self.split.0.as_ref()?.ending.0.as_ref()?.archive.0.as_ref()
    }

    /// Returns the archive, if there is one whose segments the extent lacks.
    pub(super) fn unloaded_archive(&mut self) -> Option<&mut Archive> {
        let ending = self.split.0.as_mut()?.ending.0.as_mut()?;
        ending.archive.0.as_mut().filter(|archive| !archive.is_loaded)
    }

    /// Replaces the archive. A log that has had one counts as edited, which only adds a last step to its merges.
    pub(super) fn set_archive(&mut self, archive: Option<Archive>) {
        if archive.is_some() || self.archive().is_some() {
            self.ending_mut().archive = Trailer(archive);
        }
    }

    /// Returns the ID of the latest clear.
    pub(super) fn clear(&self) -> Option<u64> {
        self.edits()?.clear
    }

    /// Returns a mark that tells this head from the others of its log, because it changes with each append and each
    /// edit. Readers compare it to detect changes, and it makes the key of a preserved copy of the head unique.
    pub(super) fn identity(&self) -> Mark {
        self.extent.end().with_stamp(self.edits().map_or(0, |edits| edits.stamp))
    }

    /// Returns the offset up to which this log has, or has had, the messages of `epoch`.
    pub(super) fn reach(&self, epoch: u64) -> Option<u64> {
        let marks = self.extent.ends().chain(self.absorbed().iter().copied());
        marks.filter(|mark| mark.epoch == epoch).map(|mark| mark.offset).max()
    }

    /// Returns `true` if no message up to `mark` remains to be merged into this log.
    pub(super) fn covers(&self, mark: Mark) -> bool {
        self.extent.contains(mark) || self.reach(mark.epoch) >= Some(mark.offset)
    }

    /// Returns whether the log has, or has trimmed, the message at `mark`. Returns `None` if `mark` is older than all
    /// epochs that the head remembers.
    pub(super) fn has_had(&self, mark: Mark) -> Option<bool> {
        if self.extent.segment_at(mark.offset).is_some() {
            return Some(self.extent.contains(mark));
        }
        if self.covers(mark) {
            return Some(true);
        }
        // The oldest epochs are forgotten first, so the head would know the epoch of `mark` if it knows an earlier one.
        let knows_earlier = self.absorbed().iter().any(|end| end.offset < mark.offset);
        if knows_earlier { Some(false) } else { None }
    }

    /// Returns `true` if the log has been cleared, and has had the message at `mark`. A retry must not bring it back.
    pub(super) fn may_have_cleared(&self, mark: Mark) -> bool {
        self.clear().is_some() && self.covers(mark)
    }

    /// Records that this log covers `mark`, whatever becomes of its extent.
    pub(super) fn absorb(&mut self, mark: Mark) {
        let offset = self.reach(mark.epoch).unwrap_or(0).max(mark.offset);
        let Some(SplitFields { absorbed, .. }) = &mut self.split.0 else { return };
        absorbed.retain(|known| known.epoch != mark.epoch);
        absorbed.push(Mark { offset, ..mark });
        absorbed.drain(..absorbed.len().saturating_sub(MAX_ABSORBED));
    }

    /// Records that the oldest retained message is at `first`, after at least `trimmed_bytes` of payloads.
    pub(super) fn note_trim(&mut self, first: u64, trimmed_bytes: u64) {
        self.trimmed_bytes = trimmed_bytes;
        if self.is_edited() {
            self.edits_mut().removed.retain(|offset| *offset >= first);
        }
    }

    /// Gives the head the lowest rank, so that it wins only against a log that it continues or has cleared.
    pub(super) fn demote(&mut self) {
        self.written_in = None;
        self.nodes = 0;
        self.owns_segment = false;
        self.split.0.get_or_insert_default().in_minority = true;
    }

    /// Removes the head that counts from `heads`, and leaves those with messages that it does not cover.
    ///
    /// The head with the latest clear wins, and otherwise the majority's. Among equals, the head written with the most
    /// nodes wins, and then the one from the partition's later epoch.
    pub(super) fn take_winner(
        heads: &mut Vec<Head>,
        clear_age: impl Fn(&Head) -> Option<Duration>,
    ) -> Option<Head> {
        let in_majority = |head: &Head| head.split.0.as_ref().is_none_or(|split| !split.in_minority);
        let rank = |head: &Head| (clear_age(head).map(Reverse), in_majority(head), head.nodes);
        sort_by(heads, |a, b| (rank(a), &a.written_in).cmp(&(rank(b), &b.written_in)));
        let mut winner = heads.pop()?;
        // A side that has appended nothing of its own loses nothing by following the other.
        let continues =
            |head: &Head, other: &Head| head.covers(other.extent.end()) && !other.covers(head.extent.end());
        while let Some(index) = heads.iter().rposition(|head| continues(head, &winner)) {
            winner = heads.remove(index);
        }
        heads.retain(|head| head.extent.last > 0 && !winner.covers(head.extent.end()));
        Some(winner)
    }
}
