//! The set of connections that may have output.

use std::collections::VecDeque;

use super::RawId;

/// A small sorted set that pops the lowest id first. It is filled and drained on every burst and, unlike a
/// `BTreeSet`, keeps its allocation.
#[derive(Clone, Debug, Default)]
pub(super) struct Dirty(VecDeque<RawId>);

impl Dirty {
    pub(super) fn insert(&mut self, raw: RawId) {
        if self.0.is_empty() {
            self.0.push_back(raw);
        } else if let Err(place) = self.0.binary_search(&raw) {
            self.0.insert(place, raw);
        }
    }

    pub(super) fn remove(&mut self, raw: RawId) {
        if let Ok(place) = self.0.binary_search(&raw) {
            self.0.remove(place);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn pop_first(&mut self) -> Option<RawId> {
        self.0.pop_front()
    }
}
