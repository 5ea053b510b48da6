//! The leases under which one caller in the cluster loads a missing key.
//!
//! Leases only avoid duplicate work, so they are neither logged nor replicated. A new primary starts without
//! any, and the holders' renewals restore them. A crashed holder's lease expires.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cache::operation::{Outcome, ReadCommand};

/// How long a lease lasts without a renewal.
pub(crate) const LOAD_LEASE: Duration = Duration::from_secs(2);
/// The most leases of one shard. Beyond it, a caller loads without excluding others.
const MAX_LEASES: usize = 1 << 14;

/// The leases of one shard, by a hash of the key. A collision only delays a load.
#[derive(Debug, Default)]
pub(super) struct LoadLeases {
    /// The holder and the expiry time of each lease.
    held: BTreeMap<u64, (u64, Duration)>,
    by_expiry: BTreeSet<(Duration, u64)>,
}

impl LoadLeases {
    /// Completes a read that the primary has executed: grants or ends a lease if `read` asks for that.
    pub(super) fn apply(&mut self, read: &ReadCommand, outcome: &mut Outcome, now: Duration) {
        let (ReadCommand::Acquire { key, holder } | ReadCommand::Release { key, holder }) = read else {
            return;
        };
        while let Some((_, expired)) = self.by_expiry.first().copied().filter(|(until, _)| *until <= now) {
            self.remove(expired);
        }
        let hash = key.stable_hash();
        if self.held.get(&hash).is_some_and(|(other, _)| other != holder) {
            return;
        }
        self.remove(hash);
        if matches!(outcome, Outcome::Records(records) if records.is_empty()) {
            *outcome = Outcome::Written(1);
            if self.held.len() < MAX_LEASES {
                let until = now.saturating_add(LOAD_LEASE);
                self.held.insert(hash, (*holder, until));
                self.by_expiry.insert((until, hash));
            }
        }
    }

    fn remove(&mut self, hash: u64) {
        if let Some((_, until)) = self.held.remove(&hash) {
            self.by_expiry.remove(&(until, hash));
        }
    }
}
