//! The deletes whose tombstones a store has purged: a high watermark, and their keys while a node is missing.
//!
//! The merge after a network split needs the keys to tell a key that is new on the other side from one that this side
//! has deleted. A snapshot passes them on, because any later replica may be the one that merges.
//!
//! The keys are listed up to a limit, and then move to a [`KeyFilter`]. Those from before the latest absence get a
//! filter of their own, or a node that crashed long ago would use up the memory for a later split.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::filter::{FilterPart, KeyFilter, KeyHash};
use super::stamp::{Epochs, Stamp};
use crate::cache::version::Version;

/// The number of keys that a store lists, unless it has more records than that.
const MIN_KEYS: u64 = 1024;
/// The estimated heap memory per key, in bytes.
const KEY_BYTES: u64 = 40;
/// The number of keys in one [`PurgedKeys`].
const KEYS_PER_CHUNK: usize = 256;

/// Some or all of a store's remembered keys, on their way to a new replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgedKeys {
    since: Option<Version>,
    /// The number of keys in all chunks.
    total: u64,
    keys: Vec<(KeyHash, Version)>,
    filter: Option<FilterPart>,
}

impl PurgedKeys {
    pub(crate) fn append(&mut self, chunk: Self) {
        self.since = chunk.since;
        self.total = chunk.total;
        self.keys.extend(chunk.keys);
        if let Some(part) = chunk.filter {
            self.filter.get_or_insert_default().append(part);
        }
    }
}

/// A snapshot's progress through the remembered keys: first the filter, then the list.
#[derive(Debug, Default)]
pub(crate) struct PurgedCursor {
    /// The rest of a copy of the filter. `None` before the first chunk.
    filter: Option<VecDeque<FilterPart>>,
    last_key: Option<KeyHash>,
}

#[derive(Clone, Debug)]
enum Keys {
    /// The latest purged delete of each key.
    Listed(BTreeMap<KeyHash, Stamp>),
    Filtered(KeyFilter),
    /// There were too many.
    Unknown,
}

#[derive(Clone, Debug)]
struct Remembered {
    /// Identifies the period in which nodes are missing.
    absence: u64,
    /// The watermark at the last change of `absence`.
    absence_began: Option<Version>,
    /// The watermark at which `keys` begins.
    since: Option<Version>,
    keys: Keys,
    /// The keys of a period that lasts until `since`.
    earlier: Option<KeyFilter>,
}

/// Returns the memory for the list of a store with this many `records`, while there is no memory pressure.
fn list_bytes(records: u64) -> u64 {
    records.max(MIN_KEYS) * KEY_BYTES
}

fn filter_of(keys: &BTreeMap<KeyHash, Stamp>, since: Option<Version>, max_bytes: u64) -> KeyFilter {
    let mut filter = KeyFilter::new(since, max_bytes);
    for key in keys.keys() {
        filter.insert(*key);
    }
    filter
}

impl Remembered {
    fn new(
        absence: u64,
        since: Option<Version>,
        keys: BTreeMap<KeyHash, Stamp>,
        earlier: Option<KeyFilter>,
    ) -> Box<Self> {
        Box::new(Self { absence, absence_began: since.clone(), since, keys: Keys::Listed(keys), earlier })
    }

    /// Makes space for a key in a full list. The keys from before the latest absence leave it first, and then all.
    fn make_space(&mut self, max_bytes: u64) {
        let Keys::Listed(keys) = &mut self.keys else { return };
        if (keys.len() as u64) < max_bytes / KEY_BYTES {
            return;
        }
        let filter = filter_of(keys, self.since.clone(), max_bytes);
        if self.since == self.absence_began {
            self.keys = Keys::Filtered(filter);
            return;
        }
        self.earlier = Some(filter.joined_with(self.earlier.as_ref()));
        self.since.clone_from(&self.absence_began);
        keys.retain(|_, stamp| Some(stamp.version()) > self.since);
        self.make_space(max_bytes);
    }

    fn give_up(&mut self) {
        self.keys = Keys::Unknown;
        self.earlier = None;
    }

    /// Returns one filter with all keys, unless all of them are listed or unknown.
    fn combined_filter(&self) -> Option<KeyFilter> {
        let latest = match &self.keys {
            Keys::Listed(keys) if self.earlier.is_some() => {
                filter_of(keys, self.since.clone(), list_bytes(keys.len() as u64))
            }
            Keys::Filtered(filter) => filter.clone(),
            Keys::Listed(_) | Keys::Unknown => return None,
        };
        Some(latest.joined_with(self.earlier.as_ref()))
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
        let Some(remembered) = &self.remembered else { return 0 };
        let latest = match &remembered.keys {
            Keys::Listed(keys) => keys.len() as u64 * KEY_BYTES,
            Keys::Filtered(filter) => filter.heap_bytes(),
            Keys::Unknown => 0,
        };
        latest + remembered.earlier.as_ref().map_or(0, KeyFilter::heap_bytes)
    }

    pub(super) fn remembers_keys(&self) -> bool {
        self.remembered.is_some()
    }

    fn keys(&self) -> Option<&BTreeMap<KeyHash, Stamp>> {
        match &self.remembered.as_ref()?.keys {
            Keys::Listed(keys) => Some(keys),
            Keys::Filtered(_) | Keys::Unknown => None,
        }
    }

    /// Returns `true` if every delete after `common`, the last write shared with the other side, still has its
    /// tombstone or has its key listed.
    pub(super) fn knows_deletes_after(&self, common: Option<&Version>) -> bool {
        let covers = |remembered: &Remembered| self.keys().is_some() && remembered.since.as_ref() <= common;
        self.through() <= common || self.remembered.as_deref().is_some_and(covers)
    }

    /// Returns the version of the latest listed delete of an encoded key.
    pub(super) fn delete_of(&self, key: &[u8]) -> Option<Version> {
        self.keys()?.get(&KeyHash::of(key)).map(Stamp::version)
    }

    /// Returns `true` if the list and the filters show that no purged delete after `common` has this encoded key.
    pub(super) fn rules_out(&self, key: &[u8], common: Option<&Version>) -> bool {
        let Some(remembered) = &self.remembered else { return false };
        let key = KeyHash::of(key);
        let latest_lack_it = match &remembered.keys {
            Keys::Listed(keys) => !keys.contains_key(&key),
            Keys::Filtered(filter) => !filter.contains(key),
            Keys::Unknown => false,
        };
        let lacks_it = |filter: &KeyFilter| filter.reaches_back_to(common) && !filter.contains(key);
        let earlier_lack_it =
            remembered.since.as_ref() <= common || remembered.earlier.as_ref().is_some_and(lacks_it);
        latest_lack_it && earlier_lack_it
    }

    /// Returns the next chunk of remembered keys, unless none is left.
    pub(super) fn chunk(&self, cursor: &mut PurgedCursor) -> Option<PurgedKeys> {
        let remembered = self.remembered.as_ref()?;
        let copy_filter = || remembered.combined_filter().iter().flat_map(KeyFilter::parts).collect();
        if let Some(part) = cursor.filter.get_or_insert_with(copy_filter).pop_front() {
            return Some(PurgedKeys { filter: Some(part), ..PurgedKeys::default() });
        }
        let all = self.keys()?;
        let start = cursor.last_key.map_or(Bound::Unbounded, Bound::Excluded);
        let next = all.range((start, Bound::Unbounded)).take(KEYS_PER_CHUNK);
        let keys: Vec<_> = next.map(|(key, stamp)| (*key, stamp.version())).collect();
        let (last_key, _) = keys.last()?;
        cursor.last_key = Some(*last_key);
        Some(PurgedKeys { since: remembered.since.clone(), total: all.len() as u64, keys, filter: None })
    }

    /// Takes over the list and the filter of the snapshot's sender, each if all of it has arrived.
    pub(super) fn inherit(&mut self, sent: PurgedKeys, epochs: &mut Epochs) {
        let filter = sent.filter.and_then(FilterPart::into_filter);
        if !sent.keys.is_empty() && sent.keys.len() as u64 == sent.total {
            let keys = sent.keys.iter().map(|(key, version)| (*key, epochs.stamp(version))).collect();
            self.remembered = Some(Remembered::new(0, sent.since, keys, filter));
        } else if filter.is_some() {
            self.remembered = Some(Remembered::new(0, self.through.clone(), BTreeMap::new(), filter));
        }
    }

    /// Starts or continues to remember keys. After there were too many, a new list starts only when `absence` changes,
    /// that is, when another node goes missing.
    pub(super) fn remember_keys(&mut self, absence: u64) {
        match &mut self.remembered {
            Some(remembered) if remembered.absence == absence => {}
            Some(remembered) if matches!(remembered.keys, Keys::Listed(_)) => {
                remembered.absence = absence;
                remembered.absence_began.clone_from(&self.through);
            }
            Some(_) | None => {
                let earlier = self.remembered.as_deref().and_then(Remembered::combined_filter);
                self.remembered =
                    Some(Remembered::new(absence, self.through.clone(), BTreeMap::new(), earlier));
            }
        }
    }

    pub(super) fn forget_keys(&mut self) {
        self.remembered = None;
    }

    /// Limits the list and each filter to `max_bytes`.
    pub(super) fn shrink_to(&mut self, max_bytes: u64) {
        let Some(remembered) = &mut self.remembered else { return };
        remembered.make_space(max_bytes);
        if let Keys::Filtered(filter) = &mut remembered.keys {
            filter.shrink_to(max_bytes);
        }
        if let Some(filter) = &mut remembered.earlier {
            filter.shrink_to(max_bytes);
        }
    }

    /// Remembers the delete of a key, for a store with this many `records`.
    pub(super) fn record_key(&mut self, key: KeyHash, version: &Version, records: u64, epochs: &mut Epochs) {
        let Some(remembered) = &mut self.remembered else { return };
        remembered.make_space(list_bytes(records));
        match &mut remembered.keys {
            Keys::Listed(keys) if keys.get(&key).is_none_or(|held| held < version) => {
                keys.insert(key, epochs.stamp(version));
            }
            Keys::Filtered(filter) if filter.is_saturated() => remembered.give_up(),
            Keys::Filtered(filter) => filter.insert(key),
            Keys::Listed(_) | Keys::Unknown => {}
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
    use crate::cache::node::{Message, PurgedMessage};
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
        purge_within(purged, seqs, 0);
    }

    fn purge_within(purged: &mut PurgedDeletes, seqs: impl Iterator<Item = u64>, records: u64) {
        let mut epochs = Epochs::default();
        for seq in seqs {
            purged.record_key(KeyHash::of(&seq.to_le_bytes()), &version(seq), records, &mut epochs);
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
    }

    /// Checks that no delete after `common` is ruled out. Returns how many of 1,000 other keys are.
    fn new_keys_kept(purged: &PurgedDeletes, common: u64) -> usize {
        let rules_out = |key: &u64| purged.rules_out(&key.to_le_bytes(), Some(&version(common)));
        assert_eq!((common + 1..=purged.through().unwrap().seq).find(rules_out), None);
        (1_000_000..1_001_000).filter(rules_out).count()
    }

    fn copy_of(sender: &PurgedDeletes, chunks: usize) -> PurgedDeletes {
        let mut cursor = PurgedCursor::default();
        let mut sent = PurgedKeys::default();
        for chunk in std::iter::from_fn(|| sender.chunk(&mut cursor)).take(chunks) {
            sent.append(chunk);
        }
        let mut receiver = PurgedDeletes::up_to(sender.through().cloned());
        receiver.inherit(sent, &mut Epochs::default());
        receiver
    }

    #[test]
    fn ten_times_the_limit_costs_under_one_percent_of_the_new_keys() {
        // The filter's size is rounded down, most of all for the second limit.
        for records in [MIN_KEYS, 2 * MIN_KEYS - 1] {
            let mut purged = purged_through(1);
            purge_within(&mut purged, 2..=10 * records, records);
            assert!(new_keys_kept(&purged, 1) > 990);
            assert_eq!(new_keys_kept(&purged, 0), 0);
            assert!(purged.heap_bytes() <= records * KEY_BYTES);
        }
    }

    #[test]
    fn filters_of_different_sizes_survive_further_absences_and_snapshots() {
        let mut purged = purged_through(1);
        for (absence, last, records) in
            [(1, 700, 0), (2, 1500, 0), (3, 5000, 2048), (4, 7000, 0), (5, 7100, 0)]
        {
            purged.remember_keys(absence);
            let first = purged.through().unwrap().seq + 1;
            purge_within(&mut purged, first..=last, records);
            assert_eq!(new_keys_kept(&purged, 1), 1000);
            assert_eq!(new_keys_kept(&copy_of(&purged, usize::MAX), 1), 1000);
            assert_eq!(new_keys_kept(&copy_of(&purged, 2), 1), 0);
        }
    }

    #[test]
    fn an_earlier_absence_leaves_an_empty_filter_to_a_later_one() {
        let mut purged = purged_through(100_000);
        purged.remember_keys(2);
        purge(&mut purged, 100_001..=105_000);
        assert_eq!(new_keys_kept(&purged, 100_000), 1000);
    }

    #[test]
    fn a_saturated_filter_is_freed() {
        let purged = purged_through(120 * MIN_KEYS);
        assert_eq!(purged.heap_bytes(), 0);
        assert_eq!(new_keys_kept(&purged, 1), 0);
    }

    #[test]
    fn shrinking_forgets_no_key_of_a_list_or_a_filter() {
        for (earlier, last) in [(1, 500), (1, 1500), (500, 550), (500, 900), (1100, 2200)] {
            let mut purged = purged_through(earlier);
            purged.remember_keys(2);
            purge(&mut purged, earlier + 1..=last);
            purged.shrink_to(5000);
            assert!(purged.heap_bytes() <= 2 * 5000);
            assert!(new_keys_kept(&purged, 1) > 990);
            assert!(new_keys_kept(&copy_of(&purged, usize::MAX), 1) > 990);
        }
    }

    #[test]
    fn a_new_replica_trusts_the_keys_only_after_the_last_chunk() {
        let sender = purged_through(600);
        assert!(!copy_of(&sender, 2).knows_deletes_after(Some(&version(1))));
        let receiver = copy_of(&sender, 3);
        assert!(receiver.knows_deletes_after(Some(&version(1))));
        assert!(!receiver.knows_deletes_after(None));
        assert!((2..=600_u64).all(|seq| receiver.delete_of(&seq.to_le_bytes()) == Some(version(seq))));
    }

    #[test]
    fn golden_bytes_of_purged_keys() {
        let purged = purged_through(2);
        let mut keys = purged.chunk(&mut PurgedCursor::default()).unwrap();
        keys.filter = filter_of(purged.keys().unwrap(), Some(version(1)), 32).parts().next();
        let message =
            Message::Purged(Box::new(PurgedMessage { partition: PartitionId::new(3), session: 5, keys }));
        crate::tests::golden::check("purged-keys", &[message], encode, decode);
    }
}
