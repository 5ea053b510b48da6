//! A gap for all groups, queued one shard of groups at a time.
//!
//! The gap must precede every later broadcast. So a group that gets one before the sweep has reached it is
//! told first, and is then skipped by the sweep.

use std::collections::BTreeSet;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Gap;
use crate::types::Group;

/// The number of steps in a sweep. With a million groups, a step queues about 8,000 gaps.
pub(crate) const SHARDS: usize = 128;

/// Returns the hash of `group` and its shard.
#[inline]
pub(crate) fn shard_of(seed: u64, group: &Group) -> (u64, usize) {
    let hash = xxh3_64_with_seed(group.as_bytes(), seed);
    (hash, (hash >> 32) as usize % SHARDS)
}

#[derive(Clone, Debug)]
pub(super) struct Sweep {
    pub(super) gap: Gap,
    pub(super) generations: Range<u64>,
    /// All groups in lower shards have the gap in their queues.
    pub(super) next_shard: usize,
    /// The groups in other shards that have it too.
    pub(super) ahead: BTreeSet<Group>,
}

impl Sweep {
    /// True if the gap has yet to be queued for `group`.
    pub(super) fn owes(&self, seed: u64, group: &Group) -> bool {
        shard_of(seed, group).1 >= self.next_shard && !self.ahead.contains(group)
    }
}
