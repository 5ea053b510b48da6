//! A Bloom filter of deleted keys, for a store that has purged more of them than it can list.
//!
//! It has no false negatives, so a merge restores no deleted record. A false positive costs the other side one new key.
//! A snapshot carries the bits, so their positions are part of the wire format.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::version::Version;

/// Not zero, because that hash chooses the partition, and its low bits are equal for all keys of a store.
const SEED: u64 = 1;
/// The number of bits that each key sets.
const PROBES: u64 = 8;
/// The number of words in one [`FilterPart`].
const WORDS_PER_PART: usize = 1024;

/// Identifies an encoded key. It is not the index's hash, whose seed changes when the store has been empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct KeyHash(u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> Self {
        Self(xxh3_64_with_seed(key, SEED))
    }

    /// Returns the index and the mask of each of the key's bits in a filter of this many `words`, by double hashing.
    fn bits(self, words: usize) -> impl Iterator<Item = (usize, u64)> {
        let step = self.0.rotate_left(32) | 1;
        let positions = (0..PROBES).map(move |probe| self.0.wrapping_add(step.wrapping_mul(probe)));
        positions.map(move |bit| ((bit / 64) as usize & (words - 1), 1 << (bit % 64)))
    }
}

/// See the [module documentation](self).
#[derive(Clone, Debug)]
pub(super) struct KeyFilter {
    /// The deletes up to this version are unknown.
    since: Option<Version>,
    /// Their number is a power of two, so repeating them gives a larger filter with the same keys.
    words: Vec<u64>,
    /// The number of bits that are set.
    ones: u64,
}

/// Returns the number of words of the largest filter that fits in `bytes`, and at least one.
fn words_within(bytes: u64) -> usize {
    1 << (bytes / 8).max(1).ilog2()
}

impl KeyFilter {
    pub(super) fn new(since: Option<Version>, max_bytes: u64) -> Self {
        Self::from_words(since, vec![0; words_within(max_bytes)])
    }

    fn from_words(since: Option<Version>, words: Vec<u64>) -> Self {
        let ones = words.iter().map(|word| u64::from(word.count_ones())).sum();
        Self { since, words, ones }
    }

    pub(super) fn heap_bytes(&self) -> u64 {
        self.words.len() as u64 * 8
    }

    /// Folds the words onto each other until they fit in `max_bytes`. Every key stays, and false positives increase.
    pub(super) fn shrink_to(&mut self, max_bytes: u64) {
        if self.heap_bytes() <= max_bytes {
            return;
        }
        let length = words_within(max_bytes);
        let mut folded = vec![0; length];
        for (index, word) in self.words.iter().enumerate() {
            folded[index % length] |= word;
        }
        *self = Self::from_words(self.since.take(), folded);
    }

    /// Returns `true` if so few bits are clear that most lookups are false positives.
    pub(super) fn is_saturated(&self) -> bool {
        self.ones > self.words.len() as u64 * 62
    }

    pub(super) fn insert(&mut self, key: KeyHash) {
        for (index, mask) in key.bits(self.words.len()) {
            self.ones += u64::from(self.words[index] & mask == 0);
            self.words[index] |= mask;
        }
    }

    pub(super) fn contains(&self, key: KeyHash) -> bool {
        key.bits(self.words.len()).all(|(index, mask)| self.words[index] & mask != 0)
    }

    /// Returns `true` if the filter's period begins at or before `version`.
    pub(super) fn reaches_back_to(&self, version: Option<&Version>) -> bool {
        self.since.as_ref() <= version
    }

    /// Adds the keys of the period just before this filter's, unless they would saturate it.
    pub(super) fn joined_with(self, earlier: Option<&Self>) -> Self {
        let Some(earlier) = earlier else { return self };
        let length = self.words.len().max(earlier.words.len());
        let pairs = self.words.iter().cycle().zip(earlier.words.iter().cycle());
        let words = pairs.take(length).map(|(ours, theirs)| ours | theirs).collect();
        let union = Self::from_words(earlier.since.clone(), words);
        if union.is_saturated() { self } else { union }
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = FilterPart> {
        let total = self.words.len() as u64;
        let chunks = self.words.chunks(WORDS_PER_PART);
        chunks.map(move |words| FilterPart { since: self.since.clone(), total, words: words.to_vec() })
    }
}

/// Consecutive words of a filter, on their way to a new replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FilterPart {
    since: Option<Version>,
    /// The number of words in all parts.
    total: u64,
    words: Vec<u64>,
}

impl FilterPart {
    pub(super) fn append(&mut self, next: Self) {
        self.since = next.since;
        self.total = next.total;
        self.words.extend(next.words);
    }

    /// Returns the filter if all its words have arrived.
    pub(super) fn into_filter(self) -> Option<KeyFilter> {
        let is_complete = self.words.len() as u64 == self.total && self.total.is_power_of_two();
        is_complete.then(|| KeyFilter::from_words(self.since, self.words))
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::cache::PartitionId;

    #[test]
    fn a_small_filter_tells_the_keys_of_one_partition_apart() {
        let is_stored = |key: &[u8; 8]| PartitionId::of_hash(xxh3_64(key), 256) == PartitionId::new(0);
        let mut keys = (0..).map(u64::to_le_bytes).filter(is_stored).map(|key| KeyHash::of(&key));
        let mut filter = KeyFilter::new(None, 512);
        for key in keys.by_ref().take(60) {
            filter.insert(key);
        }
        assert_eq!(keys.take(2000).filter(|key| filter.contains(*key)).count(), 0);
    }
}
