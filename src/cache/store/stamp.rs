//! Versions in 16 bytes instead of 40: all entries of an epoch share one copy of it.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::cache::version::{Epoch, Version};

/// A packed [`Version`]. It compares with versions directly.
#[derive(Clone, Debug)]
pub(super) struct Stamp {
    epoch: Arc<Epoch>,
    seq: u64,
}

impl Stamp {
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
pub(super) struct Epochs(BTreeSet<Arc<Epoch>>);

impl Epochs {
    pub(super) fn stamp(&mut self, version: &Version) -> Stamp {
        let latest = self.0.last().filter(|latest| ***latest == version.epoch);
        let epoch = latest.or_else(|| self.0.get(&version.epoch)).cloned().unwrap_or_else(|| {
            self.0.retain(|epoch| Arc::strong_count(epoch) > 1);
            let epoch = Arc::new(version.epoch.clone());
            self.0.insert(epoch.clone());
            epoch
        });
        Stamp { epoch, seq: version.seq }
    }
}
