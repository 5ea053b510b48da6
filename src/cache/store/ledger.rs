//! The size accounting of a store, and the digest of its contents.
//!
//! The counters are updated with every change and must always equal a recount of the slots.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::cache::pattern::PatternError;
use crate::cache::term::{Record, ScratchBuffer, Term, write_tuple};
use crate::cache::version::Version;

/// The bytes charged per record or tombstone in addition to its encoding, for its version and its map
/// entries.
pub(super) const OVERHEAD: u64 = 128;

/// An order-independent checksum of a store's records and their versions. Stores with equal digests hold
/// equal records, except with a probability of about 2^-64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digest {
    /// The number of records, not counting tombstones.
    pub records: u64,
    /// The wrapping sum of the hashes of each record with its version.
    pub hash: u64,
}

impl Digest {
    pub(super) fn add(&mut self, record: &Record, version: &Version) {
        let mut encoding = ScratchBuffer::new();
        write_tuple(record.fields(), &mut encoding);
        version.write(&mut encoding);
        self.records += 1;
        self.hash = self.hash.wrapping_add(xxh3_64(encoding.bytes()));
    }
}

/// Running totals of the records and tombstones in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ledger {
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) tombstones: u64,
    pub(super) tombstone_bytes: u64,
    /// The number of records with each field count.
    arities: BTreeMap<usize, u64>,
}

impl Ledger {
    pub(super) fn add_record(&mut self, record: &Record) {
        self.records += 1;
        self.bytes += record.encoded_len() as u64 + OVERHEAD;
        *self.arities.entry(record.len()).or_default() += 1;
    }

    pub(super) fn remove_record(&mut self, record: &Record) {
        let bytes = record.encoded_len() as u64 + OVERHEAD;
        self.records = self.records.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        if let Some(count) = self.arities.get_mut(&record.len()) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.arities.remove(&record.len());
            }
        }
    }

    pub(super) fn add_key_tombstone(&mut self, key: &Term) {
        self.tombstones += 1;
        self.tombstone_bytes += key.encoded_len() as u64 + OVERHEAD;
    }

    pub(super) fn remove_key_tombstone(&mut self, key: &Term) {
        self.tombstones = self.tombstones.saturating_sub(1);
        self.tombstone_bytes = self.tombstone_bytes.saturating_sub(key.encoded_len() as u64 + OVERHEAD);
    }

    pub(super) fn add_record_tombstone(&mut self, record: &Record) {
        self.tombstones += 1;
        self.tombstone_bytes += record.encoded_len() as u64 + OVERHEAD;
    }

    pub(super) fn remove_record_tombstone(&mut self, record: &Record) {
        self.tombstones = self.tombstones.saturating_sub(1);
        self.tombstone_bytes = self.tombstone_bytes.saturating_sub(record.encoded_len() as u64 + OVERHEAD);
    }

    /// Rejects a pattern whose arity no stored record has. Such a pattern is probably a mistake, which an
    /// empty result would hide. An empty store accepts any arity.
    pub(super) fn check_arity(&self, given: usize) -> Result<(), PatternError> {
        if self.arities.is_empty() || self.arities.contains_key(&given) {
            return Ok(());
        }
        Err(PatternError::Arity { given, held: self.arities.keys().copied().take(8).collect() })
    }
}
