//! Versions in 16 bytes instead of 40: all entries of an epoch share one copy of it.

use std::cmp::Ordering;
use std::sync::Arc;

use crate::cache::version::{Epoch, Version};
use crate::types::VecSet;

/// A packed [`Version`]. It compares with versions directly.
#[derive(Clone, Debug)]
pub(super) struct Stamp {
    epoch: Arc<Epoch>,
    seq: u64,
}

impl Stamp {
    pub(super) fn seq(&self) -> u64 {
        self.seq
    }

    pub(super) fn version(&self) -> Version {
        Version::new(Epoch::clone(&self.epoch), self.seq)
    }
}

impl PartialEq<Version> for Stamp {
    fn eq(&self, other: &Version) -> bool {
        self.seq == other.seq && *self.epoch == other.epoch
    }
}

impl PartialOrd<Version> for Stamp {
    fn partial_cmp(&self, other: &Version) -> Option<Ordering> {
        Some((&*self.epoch, self.seq).cmp(&(&other.epoch, other.seq)))
    }
}

/// Interns the epochs of a store's stamps.
#[derive(Clone, Debug, Default)]
pub(super) struct Epochs(VecSet<Arc<Epoch>>);

impl Epochs {
    /// Packs `version` into a `Stamp` that shares the interned copy of its epoch.
    pub(super) fn stamp(&mut self, version: &Version) -> Stamp {
        // Nearly all writes belong to the latest epoch, which needs no search.
        let latest = self.0.iter().next_back().filter(|latest| ***latest == version.epoch);
        let epoch = match latest.or_else(|| self.0.get(&version.epoch)) {
            Some(known) => known.clone(),
            None => self.intern(&version.epoch),
        };
        Stamp { epoch, seq: version.seq }
    }

    /// Adds an epoch, and drops the ones that no stamp uses any more.
    fn intern(&mut self, epoch: &Epoch) -> Arc<Epoch> {
        self.0.retain(|known| Arc::strong_count(known) > 1);
        let epoch = Arc::new(epoch.clone());
        self.0.insert(epoch.clone());
        epoch
    }
}
