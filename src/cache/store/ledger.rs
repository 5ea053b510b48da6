//! The size accounting of a store.
//!
//! The counters are updated with every change and must always equal a recount of the store's records and tombstones.

use crate::cache::kind::is_empty_head;
use crate::cache::term::{encoded_from_field, split_byte_string};

/// The bytes that `max_partition_bytes` charges per record or tombstone in addition to its encoding.
pub(crate) const OVERHEAD: u64 = 128;

/// Running totals of the records and tombstones in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ledger {
    records: u64,
    /// The accounted size of the records.
    bytes: u64,
    /// The part of `bytes` that the empty heads of logs take.
    empty_head_bytes: u64,
    tombstones: u64,
    tombstone_bytes: u64,
}

impl Ledger {
    pub(super) fn records(&self) -> u64 {
        self.records
    }

    pub(super) fn record_bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn empty_head_bytes(&self) -> u64 {
        self.empty_head_bytes
    }

    pub(super) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    pub(super) fn tombstone_bytes(&self) -> u64 {
        self.tombstone_bytes
    }
}

/// Returns the accounted size of an encoded record if it is an empty head, and otherwise 0.
fn bytes_as_empty_head(record: &[u8]) -> u64 {
    let key = encoded_from_field(record, 0).and_then(split_byte_string);
    if key.is_some_and(|(key, _)| is_empty_head(key)) { record.len() as u64 + OVERHEAD } else { 0 }
}

/// Each method takes the encoded record of a set.
impl Ledger {
    pub(super) fn add_to_set(&mut self, record: &[u8]) {
        self.add_record(record.len());
        self.empty_head_bytes += bytes_as_empty_head(record);
    }

    pub(super) fn remove_from_set(&mut self, record: &[u8]) {
        self.remove_record(record.len());
        self.empty_head_bytes = self.empty_head_bytes.saturating_sub(bytes_as_empty_head(record));
    }
}

/// Each method takes the length of the encoded record, or of the encoded key for a key's tombstone.
impl Ledger {
    pub(super) fn add_record(&mut self, len: usize) {
        self.records += 1;
        self.bytes += len as u64 + OVERHEAD;
    }

    pub(super) fn remove_record(&mut self, len: usize) {
        self.records = self.records.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(len as u64 + OVERHEAD);
    }

    pub(super) fn add_tombstone(&mut self, len: usize) {
        self.tombstones += 1;
        self.tombstone_bytes += len as u64 + OVERHEAD;
    }

    pub(super) fn remove_tombstone(&mut self, len: usize) {
        self.tombstones = self.tombstones.saturating_sub(1);
        self.tombstone_bytes = self.tombstone_bytes.saturating_sub(len as u64 + OVERHEAD);
    }
}
