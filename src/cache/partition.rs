//! The mapping of records to partitions.
//!
//! A record's partition is the [stable hash](Term::stable_hash) of its partition field, modulo the number of
//! partitions. The mapping is the same on every node and platform, and in every release.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::error::CacheError;
use super::term::{Record, Term};

/// The number of a partition, in the range `0..partitions`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartitionId(u32);

impl PartitionId {
    /// Creates a partition ID. The number is not checked against the partition count of any cache.
    pub fn new(number: u32) -> Self {
        Self(number)
    }

    /// Returns the partition number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns the partition of `term` in a cache with the given number of partitions. A count of 0 is
    /// treated as 1.
    ///
    /// # Examples
    /// ```
    /// use muster_router::cache::{PartitionId, Term};
    /// assert_eq!(PartitionId::of(&Term::from("user:1"), 64), PartitionId::of(&Term::from("user:1"), 64));
    /// ```
    pub fn of(term: &Term, partitions: u32) -> Self {
        Self::of_hash(term.stable_hash(), partitions)
    }

    /// Returns the partition of the term that has this stable hash.
    pub(crate) fn of_hash(hash: u64, partitions: u32) -> Self {
        let within = hash % u64::from(partitions.max(1));
        // The remainder is less than `partitions`, so the conversion cannot fail.
        Self(u32::try_from(within).unwrap_or(0))
    }

    /// Returns the partition of a record, given the index of its partition field.
    ///
    /// # Errors
    /// Returns [`CacheError::RecordTooShort`] if the record has no field at that index.
    pub fn of_record(record: &Record, field: usize, partitions: u32) -> Result<Self, CacheError> {
        match record.hash_field(field) {
            Some(hash) => Ok(Self::of_hash(hash, partitions)),
            None => {
                let option = "partition_field".into();
                Err(CacheError::RecordTooShort { given: record.len(), field, option })
            }
        }
    }

    /// Returns all partitions of a cache in ascending order. A count of 0 is treated as 1.
    pub fn all(partitions: u32) -> impl ExactSizeIterator<Item = Self> + Clone {
        (0..partitions.max(1) as usize).map(|number| Self(number as u32))
    }

    /// Returns the key that places this partition of the named cache on the ring.
    ///
    /// The key consists of the cache name, a NUL byte, and the partition number as four little-endian bytes.
    /// Cache names contain no NUL bytes, so every partition of every cache has a distinct key.
    pub fn ring_key(self, cache: &str) -> Vec<u8> {
        let mut key = Vec::with_capacity(cache.len() + 5);
        key.extend_from_slice(cache.as_bytes());
        key.push(0);
        key.extend_from_slice(&self.0.to_le_bytes());
        key
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record;

    /// These values determine data placement across releases and must never change.
    #[test]
    fn golden_partitions() {
        let of = |term: Term| [1, 3, 64, 1000, u32::MAX].map(|n| PartitionId::of(&term, n).get());
        let found = [Term::Nil, 1.into(), 1.0.into(), "user:1".into(), ("user", 1).into()].map(of);
        assert_eq!(
            found,
            [
                [0, 0, 27, 883, 3_415_919_823],
                [0, 0, 50, 642, 3_694_670_622],
                [0, 0, 45, 597, 2_704_817_412],
                [0, 0, 9, 65, 2_831_999_925],
                [0, 1, 54, 822, 2_571_535_342],
            ]
        );
    }

    #[test]
    fn a_record_is_partitioned_by_its_partition_field() {
        let record = record!["k", "p"];
        assert_eq!(PartitionId::of_record(&record, 1, 64), Ok(PartitionId::of(&"p".into(), 64)));
        let short = PartitionId::of_record(&record, 2, 64).unwrap_err();
        assert_eq!(
            short.to_string(),
            "record has 2 fields, but partition_field requires a field at index 2; nothing was changed"
        );
        assert_eq!(PartitionId::of(&"p".into(), 0), PartitionId::new(0), "a count of 0 is treated as 1");
    }

    #[test]
    fn keys_spread_over_all_partitions() {
        let mut counts = vec![0u32; 100];
        (0..10_000).for_each(|key: i32| counts[PartitionId::of(&key.into(), 100).get() as usize] += 1);
        assert!(counts.iter().all(|count| (50..170).contains(count)), "{counts:?}");
        assert_eq!(PartitionId::all(100).count(), 100);
    }

    #[test]
    fn partitions_have_distinct_ring_keys() {
        assert_eq!(PartitionId::new(258).ring_key("c"), [b'c', 0, 2, 1, 0, 0]);
    }
}
