//! The tombstones that a minority keeps beyond `tombstone_ttl`: those that cover a record which the other side of the
//! split may still have. Without them, the merge would restore that record.
//!
//! A record that was both put and deleted on this side needs none. So the kept tombstones are bounded by the size of
//! the store when the split began, however long it lasts.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::Store;
use super::slot::Slot;
use super::stamp::Stamp;
use crate::cache::term::Record;
use crate::cache::version::Version;

/// The estimated heap memory per hash, in bytes.
const HASH_BYTES: u64 = 16;

#[derive(Clone, Debug)]
pub(super) struct Spared {
    /// The last write that the other side may have.
    shared: Version,
    /// The hashes of the keys, and of the records in bags, whose shared state has been overwritten since.
    overwritten: BTreeSet<u64>,
}

impl Spared {
    pub(super) fn heap_bytes(&self) -> u64 {
        self.overwritten.len() as u64 * HASH_BYTES
    }

    /// Returns `true` for a tombstone that must stay. `encoded` is its key, or its record in a bag.
    pub(super) fn covers(&self, arrived: &Stamp, encoded: &[u8]) -> bool {
        *arrived <= self.shared || self.overwritten.contains(&xxh3_64(encoded))
    }
}

impl Store {
    /// Starts, continues or ends the sparing of tombstones.
    pub(crate) fn spare_deletes(&mut self, spares: bool) {
        self.spared.take_if(|_| !spares);
        if spares && self.spared.is_none() {
            let new = |shared| Box::new(Spared { shared, overwritten: BTreeSet::new() });
            self.spared = self.applied.clone().map(new);
        }
    }

    pub(crate) fn spares_deletes(&self) -> bool {
        self.spared.is_some()
    }

    /// Must precede a write to `key`, or to one `record` of it.
    #[inline]
    pub(super) fn note_overwrite(&mut self, key: &[u8], record: Option<&Record>) {
        let Some(Spared { shared, overwritten }) = self.spared.as_deref_mut() else { return };
        let is_shared = match (self.slots.find(key).and_then(|id| self.slots.at(id)), record) {
            (Some(Slot::Bag(bag)), Some(record)) => bag.oldest(record).is_some_and(|held| held <= shared),
            (Some(Slot::Bag(bag)), None) => bag.versions().any(|held| held <= shared),
            (slot, _) => slot.and_then(Slot::stamp).is_some_and(|held| *held <= *shared),
        };
        if is_shared {
            overwritten.insert(xxh3_64(key));
            overwritten.extend(record.filter(|_| !self.table.is_set()).map(|it| xxh3_64(it.encoded())));
        }
    }
}
