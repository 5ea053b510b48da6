//! The tombstones that the minority side of a network split keeps beyond `tombstone_ttl`: those that cover a record
//! which the other side of the split may still have. Without them, the merge would restore that record.
//!
//! A record that was both put and deleted on this side needs none. So the kept tombstones are bounded by the size of
//! the store when the split began, however long it lasts.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::slot::Slot;
use super::stamp::Stamp;
use crate::cache::term::Record;
use crate::cache::version::Version;

/// The estimated heap memory per hash, in bytes.
const HASH_BYTES: u64 = 16;

/// Decides which tombstones are kept. See the [module documentation](self).
#[derive(Clone, Debug)]
pub(super) struct Spared {
    /// The last write that the other side may have.
    shared: Version,
    /// The hashes of the keys, and of the records in bags, whose shared state has been overwritten since.
    overwritten: BTreeSet<u64>,
}

impl Spared {
    pub(super) fn new(shared: Version) -> Self {
        Self { shared, overwritten: BTreeSet::new() }
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        self.overwritten.len() as u64 * HASH_BYTES
    }

    /// Returns `true` for a tombstone that must stay. `arrived` is the log position at which the store got it.
    /// `encoded` is its key, or its record in a bag (a table with several records per key).
    pub(super) fn covers(&self, arrived: &Stamp, encoded: &[u8]) -> bool {
        *arrived <= self.shared || self.overwritten.contains(&xxh3_64(encoded))
    }

    /// Remembers the encoded `key` if a write to it, or to one `record` of it, replaces state that the other side may
    /// have. Must precede that write. `slot` is the key's current state.
    pub(super) fn note_overwrite(&mut self, slot: &Slot, key: &[u8], record: Option<&Record>) {
        if !self.is_shared(slot, record) {
            return;
        }
        self.overwritten.insert(xxh3_64(key));
        if slot.bag().is_some()
            && let Some(record) = record
        {
            self.overwritten.insert(xxh3_64(record.encoded()));
        }
    }

    /// Returns `true` if the other side may have some of the state that a write to `slot`, or to its `record`,
    /// replaces.
    fn is_shared(&self, slot: &Slot, record: Option<&Record>) -> bool {
        match (slot, record) {
            (Slot::Bag(bag), Some(record)) => bag.oldest(record).is_some_and(|held| *held <= self.shared),
            (slot, _) => slot.reaches_down_to(&self.shared),
        }
    }
}
