//! The size accounting of a store.
//!
//! The counters are updated with every change and must always equal a recount of the store's records and tombstones.

/// The bytes that `max_partition_bytes` charges per record or tombstone in addition to its encoding.
pub(crate) const OVERHEAD: u64 = 128;

/// Running totals of the records and tombstones in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ledger {
    records: u64,
    /// The accounted size of the records.
    bytes: u64,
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

    pub(super) fn tombstones(&self) -> u64 {
        self.tombstones
    }

    pub(super) fn tombstone_bytes(&self) -> u64 {
        self.tombstone_bytes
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
