//! The epochs of a log that do not fit in its head.
//!
//! Each append rewrites the head, so a stored head lists only the last [`MAX_SEGMENTS`] segments. Before one leaves
//! that list, the whole list is copied to a *chunk*, whose key is its last epoch. With 4 segments in a head:
//!
//! ```text
//!  chunk e   a b c d e
//!  chunk i           e f g h i
//!  head                    h i j k      Archive { newest: i, oldest: b }
//! ```
//!
//! [`Planner::load_archive`] extends a head's extent to all its segments, and [`Planner::store_archive`] reverses
//! that. An append needs neither, unless it opens an epoch, trims the end of one, or is a retry.
//!
//! # Invariants
//! * **A stored extent is valid without the archive.** It begins after the archived messages.
//! * **A chunk never changes.** The append that opens its last epoch writes it, and an epoch continues one earlier
//!   mark, so the chunk is true for every side of a split that has this epoch.
//! * **A chunk is not deleted**, because another side may need it. It expires with its newest message.
//! * **A missing chunk trims the log** up to the segments that are still known.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::extent::Segment;
use super::head::Head;
use super::{Extent, MergeMutation, Planner, Slot};

/// The most segments in a stored head.
pub(super) const MAX_SEGMENTS: usize = 64;
/// The most segments in a log, which exceeds the default `max_messages`. A page lists all of them, in 180 KiB at
/// most, and must fit in a frame together with the largest payload.
pub(super) const MAX_LOG_SEGMENTS: usize = 10_240;

/// The part of a head that locates its earlier segments.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Archive {
    /// The last epoch of the newest chunk. The stored extent has it too.
    newest: u64,
    /// The start of the log, up to the end of the oldest retained message's segment. An append trims this extent
    /// without reading a chunk.
    pub(super) oldest: Extent,
    /// True while the head's extent includes the archived segments.
    #[serde(skip)]
    pub(super) is_loaded: bool,
}

impl Planner<'_> {
    /// Adds the archived segments and messages to the extent of `head`, unless it already has them.
    pub(super) fn load_archive(&self, head: &mut Head) {
        let Some(archive) = head.unloaded_archive() else { return };
        archive.is_loaded = true;
        let Archive { newest, oldest, .. } = archive.clone();
        let Some(&start) = head.extent.segments.first() else { return };
        let earlier = self.segments_before(start, newest, &oldest);
        let Some(earliest) = earlier.first() else { return head.set_archive(None) };
        head.extent.first = oldest.first.max(earliest.first.saturating_add(1));
        head.extent.segments.splice(..0, earlier);
    }

    /// Returns the segments from the start of `oldest` up to `end`, without `end`. Begins with the chunk `newest`.
    fn segments_before(&self, mut end: Segment, newest: u64, oldest: &Extent) -> Vec<Segment> {
        let from = oldest.segments.first().map_or(0, |segment| segment.first);
        let mut chunks = Vec::new();
        let mut epoch = newest;
        while end.first > from
            && let Some(mut chunk) = self.get::<Vec<Segment>>(&Slot::Chunk(epoch))
        {
            chunk.retain(|segment| (from..end.first).contains(&segment.first));
            let Some(&first) = chunk.first() else { break };
            end = first;
            epoch = first.epoch;
            chunks.push(chunk);
        }
        chunks.into_iter().rev().flatten().collect()
    }

    /// Cuts the extent of `head` to the segments that a stored head lists, and archives the others. A command adds
    /// at most one segment, so a new chunk is no longer than that list plus one.
    pub(super) fn store_archive(&mut self, head: &mut Head, max_age: Duration) {
        if head.unloaded_archive().is_some() {
            return;
        }
        let excess = head.extent.segments.len().saturating_sub(MAX_SEGMENTS);
        let Some(last_archived) = excess.checked_sub(1).and_then(|index| head.extent.ends().nth(index))
        else {
            return head.set_archive(None);
        };
        let mut oldest = head.extent.oldest_part();
        let archived: Vec<Segment> = head.extent.segments.drain(..excess).collect();
        // The extent must also cover the offset before its first message.
        head.extent.first = last_archived.next().saturating_add(1);
        oldest.last = oldest.last.min(last_archived.next());
        let is_listed = |epoch: u64| head.extent.segments.iter().any(|segment| segment.epoch == epoch);
        let newest = match head.archive() {
            // The newest chunk still overlaps the head's list, so the two cover all segments.
            Some(archive) if is_listed(archive.newest) => archive.newest,
            Some(_) | None => {
                let chunk: Vec<&Segment> = archived.last().into_iter().chain(&head.extent.segments).collect();
                let epoch = head.extent.end().epoch;
                self.put(&Slot::Chunk(epoch), &chunk, max_age);
                epoch
            }
        };
        head.set_archive(Some(Archive { newest, oldest, is_loaded: false }));
        // The head remembers the last archived mark. Otherwise a merge that lacks the archive would take these messages
        // for new ones, and append them again.
        if !self.rules.breaks(MergeMutation::ForgetTrimmed) {
            head.absorb(last_archived);
        }
    }
}
