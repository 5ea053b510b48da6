//! The deletes whose tombstones a store has purged: a high watermark, and their keys while a node is missing.
//!
//! The merge after a network split needs the keys to tell a key that is new on the other side from one that this side
//! has deleted.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::stamp::{Epochs, Stamp};
use crate::cache::version::Version;

/// The number of keys that a store remembers, unless it has more records than that.
const MIN_KEYS: u64 = 1024;
/// The estimated heap memory per key, in bytes.
const KEY_BYTES: u64 = 40;

/// Identifies an encoded key. It is not the index's hash, whose seed changes when the store has been empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyHash(u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }
}

#[derive(Clone, Debug)]
struct Remembered {
    /// Identifies the period in which nodes are missing.
    absence: u64,
    /// The watermark at the start. The keys of earlier purges are unknown.
    since: Option<Version>,
    /// The latest purged delete of each key. `None` once there were too many.
    keys: Option<BTreeMap<KeyHash, Stamp>>,
}

/// See the [module documentation](self).
#[derive(Clone, Debug, Default)]
pub(super) struct PurgedDeletes {
    /// The version up to which tombstones may have been purged.
    through: Option<Version>,
    /// `None` unless a merge may be due.
    remembered: Option<Box<Remembered>>,
}

impl PurgedDeletes {
    /// Starts from the watermark of the replica that sends a snapshot.
    pub(super) fn up_to(through: Option<Version>) -> Self {
        Self { through, remembered: None }
    }

    pub(super) fn through(&self) -> Option<&Version> {
        self.through.as_ref()
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        self.keys().map_or(0, |keys| keys.len() as u64 * KEY_BYTES)
    }

    pub(super) fn remembers_keys(&self) -> bool {
        self.remembered.is_some()
    }

    fn keys(&self) -> Option<&BTreeMap<KeyHash, Stamp>> {
        self.remembered.as_ref()?.keys.as_ref()
    }

    /// Returns `true` if every delete after `common`, the last write shared with the other side, still has its
    /// tombstone or has its key remembered.
    pub(super) fn knows_deletes_after(&self, common: Option<&Version>) -> bool {
        let covers =
            |remembered: &Remembered| remembered.keys.is_some() && remembered.since.as_ref() <= common;
        self.through() <= common || self.remembered.as_deref().is_some_and(covers)
    }

    /// Returns the version of the latest remembered delete of an encoded key.
    pub(super) fn delete_of(&self, key: &[u8]) -> Option<Version> {
        self.keys()?.get(&KeyHash::of(key)).map(Stamp::version)
    }

    /// Starts or continues to remember keys. After there were too many keys, it starts again only when `absence`
    /// changes, that is, when another node goes missing.
    pub(super) fn remember_keys(&mut self, absence: u64) {
        match &mut self.remembered {
            Some(remembered) if remembered.keys.is_some() || remembered.absence == absence => {
                remembered.absence = absence;
            }
            Some(_) | None => {
                let empty = Remembered { absence, since: self.through.clone(), keys: Some(BTreeMap::new()) };
                self.remembered = Some(Box::new(empty));
            }
        }
    }

    pub(super) fn forget_keys(&mut self) {
        self.remembered = None;
    }

    /// Remembers the delete of a key, in a store that has this many `records`. At the limit, it forgets all keys
    /// instead, which bounds the memory.
    pub(super) fn record_key(&mut self, key: KeyHash, version: &Version, records: u64, epochs: &mut Epochs) {
        let Some(remembered) = &mut self.remembered else { return };
        let Some(keys) = &mut remembered.keys else { return };
        if keys.len() as u64 >= records.max(MIN_KEYS) {
            remembered.keys = None;
        } else if keys.get(&key).is_none_or(|held| held < version) {
            keys.insert(key, epochs.stamp(version));
        }
    }

    /// Raises the watermark to at least `version`.
    pub(super) fn raise_to(&mut self, version: Version) {
        self.through = self.through.take().max(Some(version));
    }
}
