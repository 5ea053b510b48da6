//! The deletes whose tombstones a store has purged: a high watermark, and their keys while a node is missing.
//!
//! The merge after a network split needs the keys to tell a key that is new on the other side from one that this side
//! has deleted. A snapshot passes them on, because any later replica may be the one that merges.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::stamp::{Epochs, Stamp};
use crate::cache::version::Version;

/// The number of keys that a store remembers, unless it has more records than that.
const MIN_KEYS: u64 = 1024;
/// The estimated heap memory per key, in bytes.
const KEY_BYTES: u64 = 40;
/// The number of keys in one [`PurgedKeys`].
const KEYS_PER_CHUNK: usize = 256;

/// Identifies an encoded key. It is not the index's hash, whose seed changes when the store has been empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(xxh3_64(key))
    }
}

/// Some or all of a store's remembered keys, on their way to a new replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgedKeys {
    since: Option<Version>,
    /// The number of keys in all chunks.
    total: u64,
    keys: Vec<(KeyHash, Version)>,
}

impl PurgedKeys {
    /// Returns the key after which the next chunk begins.
    pub(crate) fn last(&self) -> Option<KeyHash> {
        self.keys.last().map(|(key, _)| *key)
    }

    pub(crate) fn append(&mut self, chunk: Self) {
        self.since = chunk.since;
        self.total = chunk.total;
        self.keys.extend(chunk.keys);
    }
}

#[derive(Clone, Debug)]
struct Remembered {
    /// Identifies the period in which nodes are missing.
    absence: u64,
    /// The watermark at the start. The keys of earlier purges are unknown.
    since: Option<Version>,
    /// The watermark at the last change of `absence`.
    absence_began: Option<Version>,
    /// The latest purged delete of each key. `None` once there were too many.
    keys: Option<BTreeMap<KeyHash, Stamp>>,
}

impl Remembered {
    fn new(absence: u64, since: Option<Version>, keys: BTreeMap<KeyHash, Stamp>) -> Box<Self> {
        Box::new(Self { absence, absence_began: since.clone(), since, keys: Some(keys) })
    }

    /// Leaves fewer than `limit` keys. Those from before the latest absence go first, or a node that crashed long ago
    /// would use up the memory for a later split. If that is not enough, all go.
    fn make_space(&mut self, limit: u64) {
        let Some(keys) = self.keys.as_mut().filter(|keys| keys.len() as u64 >= limit) else { return };
        self.since.clone_from(&self.absence_began);
        keys.retain(|_, stamp| Some(stamp.version()) > self.since);
        if keys.len() as u64 >= limit {
            self.keys = None;
        }
    }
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

    /// Returns the chunk of remembered keys that follows `after`, unless none is left.
    pub(super) fn chunk(&self, after: Option<KeyHash>) -> Option<PurgedKeys> {
        let since = self.remembered.as_ref()?.since.clone();
        let all = self.keys()?;
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let next = all.range((start, Bound::Unbounded)).take(KEYS_PER_CHUNK);
        let keys: Vec<_> = next.map(|(key, stamp)| (*key, stamp.version())).collect();
        if keys.is_empty() { None } else { Some(PurgedKeys { since, total: all.len() as u64, keys }) }
    }

    /// Remembers the keys of the snapshot's sender, if all have arrived.
    pub(super) fn inherit(&mut self, sent: PurgedKeys, epochs: &mut Epochs) {
        if sent.keys.is_empty() || sent.keys.len() as u64 != sent.total {
            return;
        }
        let keys = sent.keys.iter().map(|(key, version)| (*key, epochs.stamp(version))).collect();
        self.remembered = Some(Remembered::new(0, sent.since, keys));
    }

    /// Starts or continues to remember keys. After there were too many keys, it starts again only when `absence`
    /// changes, that is, when another node goes missing.
    pub(super) fn remember_keys(&mut self, absence: u64) {
        match &mut self.remembered {
            Some(remembered) if remembered.absence == absence => {}
            Some(remembered) if remembered.keys.is_some() => {
                remembered.absence = absence;
                remembered.absence_began.clone_from(&self.through);
            }
            Some(_) | None => {
                self.remembered = Some(Remembered::new(absence, self.through.clone(), BTreeMap::new()));
            }
        }
    }

    pub(super) fn forget_keys(&mut self) {
        self.remembered = None;
    }

    /// Remembers the delete of a key, in a store that has this many `records`.
    pub(super) fn record_key(&mut self, key: KeyHash, version: &Version, records: u64, epochs: &mut Epochs) {
        let Some(remembered) = &mut self.remembered else { return };
        remembered.make_space(records.max(MIN_KEYS));
        let Some(keys) = &mut remembered.keys else { return };
        if keys.get(&key).is_none_or(|held| held < version) {
            keys.insert(key, epochs.stamp(version));
        }
    }

    /// Raises the watermark to at least `version`.
    pub(super) fn raise_to(&mut self, version: Version) {
        self.through = self.through.take().max(Some(version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::PartitionId;
    use crate::cache::node::Message;
    use crate::tests::golden::cache::{decode, encode, epoch};

    fn version(seq: u64) -> Version {
        Version::new(epoch(), seq)
    }

    /// Returns a store's memory of the deletes with the sequence numbers 2 to `last`.
    fn purged_through(last: u64) -> PurgedDeletes {
        let mut purged = PurgedDeletes::up_to(Some(version(1)));
        purged.remember_keys(1);
        purge(&mut purged, 2..=last);
        purged
    }

    fn purge(purged: &mut PurgedDeletes, seqs: impl Iterator<Item = u64>) {
        let mut epochs = Epochs::default();
        for seq in seqs {
            purged.record_key(KeyHash::of(&seq.to_le_bytes()), &version(seq), 0, &mut epochs);
            purged.raise_to(version(seq));
        }
    }

    #[test]
    fn an_earlier_absence_leaves_the_whole_limit_to_a_later_one() {
        let mut purged = purged_through(1000);
        purged.remember_keys(2);
        purge(&mut purged, 1001..=1000 + MIN_KEYS);
        assert!(purged.knows_deletes_after(Some(&version(1000))));
        assert!(!purged.knows_deletes_after(Some(&version(999))));
        assert_eq!(purged.delete_of(&1001_u64.to_le_bytes()), Some(version(1001)));

        purge(&mut purged, 3000..=3000);
        assert!(!purged.knows_deletes_after(Some(&version(1000))));
        assert_eq!(purged.heap_bytes(), 0);
    }

    #[test]
    fn a_new_replica_trusts_the_keys_only_after_the_last_chunk() {
        let sender = purged_through(600);
        let mut receiver = PurgedDeletes::up_to(sender.through().cloned());
        let mut sent = PurgedKeys::default();
        let mut is_complete = Vec::new();
        while let Some(chunk) = sender.chunk(sent.last()) {
            sent.append(chunk);
            receiver.inherit(sent.clone(), &mut Epochs::default());
            is_complete.push(receiver.knows_deletes_after(Some(&version(1))));
        }
        assert_eq!(is_complete, [false, false, true]);
        assert!(!receiver.knows_deletes_after(None));
        assert!((2..=600_u64).all(|seq| receiver.delete_of(&seq.to_le_bytes()) == Some(version(seq))));
    }

    #[test]
    fn golden_bytes_of_purged_keys() {
        let keys = purged_through(2).chunk(None).unwrap();
        let message = Message::Purged(Box::new((PartitionId::new(3), 5, keys)));
        crate::tests::golden::check("purged-keys", &[message], encode, decode);
    }
}
