//! Seeded hashing for the node's in-memory tables and shard selection, and the tables' growth policy.
//!
//! The hash depends only on the seed and the key, so a simulation with a fixed seed is reproducible. The
//! driver picks a random seed, which makes it hard for clients to choose colliding group names (hash
//! flooding). These hashes never leave the node.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash, Hasher};

use indexmap::IndexMap;
use indexmap::map::RawEntryApiV1;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::Group;

/// A [`BuildHasher`] for xxh3 with the given seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SeededState(pub(crate) u64);

pub(crate) struct SeededHasher(u64);

impl BuildHasher for SeededState {
    type Hasher = SeededHasher;
    fn build_hasher(&self) -> SeededHasher {
        SeededHasher(self.0)
    }
}

impl Hasher for SeededHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    // Skip the length prefix of a byte slice: the key is hashed in a single call, which already covers its
    // length.
    fn write_usize(&mut self, _length: usize) {}
}

/// A group's name with its hash, which selects the group's shard and finds it in that shard's tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupKey<'a> {
    name: &'a [u8],
    hash: u64,
}

impl<'a> GroupKey<'a> {
    #[inline]
    pub(crate) fn new(hasher: SeededState, name: &'a [u8]) -> Self {
        Self { name, hash: hasher.hash_one(name) }
    }

    /// Returns the index of the group's shard, out of `count`.
    #[inline]
    pub(crate) fn shard(self, count: usize) -> usize {
        (self.hash >> 32) as usize % count.max(1)
    }

    /// Looks the group up in a table that has the key's hasher.
    #[inline]
    pub(crate) fn find<V>(self, table: &IndexMap<Group, V, SeededState>) -> Option<&V> {
        debug_assert_eq!(table.hasher().hash_one(self.name), self.hash);
        let entry = table.raw_entry_v1().from_hash(self.hash, |group| group.as_bytes() == self.name);
        entry.map(|(_, value)| value)
    }
}

/// A table by group that can be compared and hashed, as the model checker needs. Both ignore its order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupTable<V>(pub(crate) IndexMap<Group, V, SeededState>);

impl<V> GroupTable<V> {
    pub(crate) fn new(seed: u64) -> Self {
        Self(IndexMap::with_hasher(SeededState(seed)))
    }
}

impl<V: Hash> Hash for GroupTable<V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut entries: Vec<_> = self.0.iter().collect();
        entries.sort_unstable_by_key(|(group, _)| *group);
        entries.hash(state);
    }
}

/// A fast hasher for keys from this node's own counters, which no peer can choose.
#[derive(Default)]
pub(crate) struct CounterHasher(u64);

impl Hasher for CounterHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0.rotate_left(5) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 ^= self.0 >> 32;
    }
}

/// Reserves capacity for one more entry. Grows a full table by an eighth, because doubling would leave about
/// a third of a large, long-lived table unused on average.
pub(crate) fn reserve_one<K: Hash + Eq, V>(table: &mut IndexMap<K, V, SeededState>) {
    if table.len() == table.capacity() {
        table.reserve_exact((table.len() / 8).max(4));
    }
}

/// Frees the memory of a table that is at most a quarter full. The cost is amortised over the removals.
pub(crate) fn shrink_table<K: Hash + Eq, V>(table: &mut IndexMap<K, V, SeededState>) {
    const KEPT: usize = 16;
    if table.capacity() > 4 * table.len().max(KEPT) {
        table.shrink_to(table.len() + table.len() / 8);
    }
}

/// Like [`shrink_table`], for a queue.
pub(crate) fn shrink_queue<T>(queue: &mut VecDeque<T>) {
    const KEPT: usize = 32;
    if queue.capacity() > 4 * queue.len().max(KEPT) {
        queue.shrink_to(2 * queue.len());
    }
}
