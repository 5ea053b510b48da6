//! The frames that one link has received: their numbers, their undelivered broadcasts, and the acknowledgements that
//! are due for them.

use std::collections::BTreeSet;

use super::Places;
use super::seq_map::SeqMap;

/// Maximum number of frames in one selective acknowledgement.
const MAX_SELECTIVE_FRAMES: usize = 512;

/// The incoming frames of one link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Inbox {
    /// The number of the last frame received.
    received: u64,
    /// The last cumulative acknowledgement sent.
    acknowledged: u64,
    /// The undelivered broadcasts, by frame number.
    incomplete: SeqMap<Places>,
    /// The frames that have progressed since their last selective acknowledgement.
    unreported: BTreeSet<u64>,
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self { received: 0, acknowledged: 0, incomplete: SeqMap::new(), unreported: BTreeSet::new() }
    }

    /// The number of the last frame received.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    pub(super) fn len(&self) -> usize {
        self.incomplete.len() + self.unreported.len()
    }

    pub(super) fn shrink(&mut self) {
        self.incomplete.shrink();
    }

    /// All frames up to this number are delivered.
    fn delivered(&self) -> u64 {
        self.incomplete.first().map_or(self.received, |first| first - 1)
    }

    /// Records the next frame, with `count` broadcasts, and returns its number.
    #[inline]
    pub(super) fn push(&mut self, count: usize) -> u64 {
        self.received += 1;
        self.incomplete.insert(self.received, Places::range(0..count));
        self.received
    }

    /// Marks broadcasts of frame `hop` as delivered. Returns `true` if an acknowledgement is now due.
    #[inline]
    pub(super) fn complete(&mut self, hop: u64, places: Places) -> bool {
        let Some(pending) = self.incomplete.get_mut(hop) else { return false };
        *pending = *pending - places;
        if pending.is_empty() {
            self.incomplete.discard(hop);
        }
        if hop > self.delivered() {
            self.unreported.insert(hop);
        }
        true
    }

    /// Returns the number of the last frame if it is the only unacknowledged one. A router then lets that
    /// acknowledgement wait for its response to the frame.
    pub(super) fn sole_unacknowledged(&self) -> Option<u64> {
        if self.acknowledged + 1 == self.received { Some(self.received) } else { None }
    }

    pub(super) fn has_acknowledged_all(&self) -> bool {
        self.acknowledged == self.received
    }

    pub(super) fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// True if more frames are delivered than the last cumulative acknowledgement covers.
    pub(super) fn owes_cumulative(&self) -> bool {
        self.delivered() > self.acknowledged
    }

    /// Returns the cumulative acknowledgement and marks it as sent.
    pub(super) fn take_cumulative(&mut self) -> u64 {
        self.acknowledged = self.delivered();
        self.acknowledged
    }

    /// Takes the selective acknowledgements that the cumulative one does not cover.
    pub(super) fn take_selective(&mut self) -> Vec<(u64, Places)> {
        let delivered = self.delivered();
        let mut frames = Vec::new();
        while frames.len() < MAX_SELECTIVE_FRAMES
            && let Some(hop) = self.unreported.pop_first()
        {
            if hop > delivered {
                let pending = self.incomplete.get(hop).copied().unwrap_or_default();
                frames.push((hop, pending));
            }
        }
        frames
    }
}
