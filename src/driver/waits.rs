//! Counts how often each flow-control limit has held up one of this node's broadcasts.

use super::stats::Count;
use crate::delivery::Refusal;
use crate::node::relay::Limit;

/// One counter for each [`Limit`].
#[derive(Debug, Default)]
pub(crate) struct Waits([Count; Limit::LABELS.len()]);

impl Waits {
    /// Counts a broadcast that `limit` has delayed or rejected.
    pub(super) fn count(&self, limit: Limit) {
        if let Some(count) = self.0.get(limit as usize) {
            count.add(1);
        }
    }

    /// Returns the counts with the labels of their limits.
    pub(crate) fn labelled(&self) -> [(&'static str, u64); Limit::LABELS.len()] {
        Limit::LABELS.map(|(limit, label)| (label, self.0.get(limit as usize).map_or(0, Count::get)))
    }
}

/// The limit that one broadcast last waited for. A retry that meets the same limit continues that wait.
#[derive(Debug, Default)]
pub(super) struct Wait(Option<Limit>);

impl Wait {
    /// Records that the broadcast has met `limit`, and counts that in `waits` if it begins a wait.
    pub(super) fn record(&mut self, limit: Limit, waits: &Waits) {
        if self.0.replace(limit) != Some(limit) {
            waits.count(limit);
        }
    }

    /// Like [`Wait::record`], for the limit that has caused `refusal`.
    pub(super) fn record_refusal(&mut self, refusal: &Refusal, waits: &Waits) {
        if let Some(limit) = refusal.limit() {
            self.record(limit, waits);
        }
    }
}
