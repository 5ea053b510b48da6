//! A compact record of the deletes whose tombstones were purged while a node was missing.
//!
//! A merge needs it to tell a key that is new on the other side from one that this side has deleted.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::Store;
use super::stamp::Stamp;
use crate::cache::term::{Record, encoded_field};
use crate::cache::version::Version;

/// The number of keys that a store remembers, unless it has more records than that.
const MIN_KEYS: u64 = 1024;
/// The estimated heap memory per key, in bytes.
const KEY_BYTES: u64 = 40;

#[derive(Clone, Debug)]
pub(super) struct PurgedKeys {
    /// The argument of [`Store::remember_purges`] at the last start.
    absence: u64,
    /// The store's `purged_through` at that time.
    since: Option<Version>,
    /// The latest delete of each key, by the key's hash. `None` once there were too many.
    keys: Option<BTreeMap<u64, Stamp>>,
}

impl PurgedKeys {
    pub(super) fn heap_bytes(&self) -> u64 {
        self.keys.as_ref().map_or(0, |keys| keys.len() as u64 * KEY_BYTES)
    }
}

impl Store {
    /// Starts or, for `None`, ends the record. One that has overflowed starts again when `absence` changes.
    pub(crate) fn remember_purges(&mut self, absence: Option<u64>) {
        self.purged_keys.take_if(|it| absence.is_none_or(|now| now != it.absence && it.keys.is_none()));
        if let Some(absence) = absence {
            let new =
                || PurgedKeys { absence, since: self.purged_through.clone(), keys: Some(BTreeMap::new()) };
            self.purged_keys.get_or_insert_with(|| Box::new(new())).absence = absence;
        }
    }

    pub(crate) fn remembers_purges(&self) -> bool {
        self.purged_keys.is_some()
    }

    pub(super) fn record_purge(&mut self, key_hash: u64, version: &Version) {
        let Some(PurgedKeys { keys: remembered, .. }) = self.purged_keys.as_deref_mut() else { return };
        remembered.take_if(|keys| keys.len() as u64 >= self.ledger.records.max(MIN_KEYS));
        if let Some(keys) =
            remembered.as_mut().filter(|keys| keys.get(&key_hash).is_none_or(|held| held < version))
        {
            keys.insert(key_hash, self.epochs.stamp(version));
        }
    }

    /// Returns `true` if every delete after `common` still has its tombstone or is remembered.
    pub(crate) fn knows_deletes_after(&self, common: Option<&Version>) -> bool {
        let covers = |it: &PurgedKeys| it.keys.is_some() && it.since.as_ref() <= common;
        self.purged_through.as_ref() <= common || self.purged_keys.as_deref().is_some_and(covers)
    }

    /// Returns the version of a purged delete that may have removed `record`, unless its key was written since.
    /// Without [complete knowledge](Store::knows_deletes_after), that is an upper bound.
    pub(super) fn purged_delete(&self, record: &Record, common: Option<&Version>) -> Option<Version> {
        let key = encoded_field(record.encoded(), self.key_field)?;
        if self.table.is_set() && self.slots.find(key).is_some() {
            return None;
        }
        match self.knows_deletes_after(common) {
            true => self.purged_keys.as_ref()?.keys.as_ref()?.get(&xxh3_64(key)).map(Stamp::version),
            false => self.applied.clone(),
        }
    }
}
