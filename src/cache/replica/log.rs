//! A bounded log of a replica's latest writes, from which a lagging follower catches up without a snapshot.
//!
//! The entries have consecutive sequence numbers and end with the store's last write. They take at most
//! `max_log_bytes`, except that the newest entry is kept whatever its size.

use std::collections::VecDeque;

use super::call_results::CallResult;
use super::stream::SMALL_PARTITION_BYTES;
use crate::cache::store::{Entry, Write};
use crate::cache::term::Record;
use crate::cache::version::{Epoch, Version};

/// The estimated bytes per write, in memory and on the wire, in addition to its records.
pub(crate) const OVERHEAD_BYTES: usize = 128;
/// The estimated heap memory of a decoded key, in addition to its encoding.
const KEY_BYTES: usize = 112;
/// Writes that all owners have are retained only while the log is within `max_log_bytes` divided by this.
const RETENTION_DIVISOR: usize = 8;
/// The capacity, in entries, to which a mostly empty log shrinks.
const MIN_CAPACITY: usize = 128;
/// The spare capacity, in entries, that [`Log::shrink`] tolerates.
const MIN_SHRUNK_CAPACITY: usize = 4;

/// A log entry. `bytes` is its [`write_len`].
#[derive(Clone, Debug)]
pub(super) struct LogEntry {
    pub(super) version: Version,
    pub(super) write: Write,
    pub(super) call: Option<CallResult>,
    pub(super) bytes: usize,
}

/// The writes after `start`, without gaps.
#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    start: Option<Version>,
    entries: VecDeque<LogEntry>,
    bytes: usize,
    /// The number of keys in the entries' deletes.
    keys: usize,
}

fn keys_in(write: &Write) -> usize {
    if let Write::DeleteKeys(keys) = write { keys.len() } else { 0 }
}

/// Estimates the size of a write on the wire, in bytes.
pub(crate) fn write_len(write: &Write) -> usize {
    OVERHEAD_BYTES
        + match write {
            Write::Put(record) => record.encoded_len(),
            Write::DeleteKeys(keys) => keys.iter().map(|key| key.encoded_len()).sum(),
            Write::DeleteRecords(records) => records.iter().map(|record| record.encoded_len()).sum(),
            Write::Merge(entries) => entries.iter().map(entry_len).sum(),
            Write::DeleteAll | Write::Nothing => 0,
            Write::Log(operation) => operation.size(),
        }
}

/// Estimates the size of a snapshot or merge entry on the wire, in bytes.
pub(super) fn entry_len(entry: &Entry) -> usize {
    OVERHEAD_BYTES
        + match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => record.encoded_len(),
            Entry::DeletedKey { key, .. } => key.encoded_len(),
            Entry::DeletedAll { .. } => 0,
        }
}

impl Log {
    /// Creates an empty log for a replica whose last write is `start`.
    pub(super) fn from(start: Option<Version>) -> Self {
        Self { start, ..Self::default() }
    }

    /// Returns the version of the last entry, or `start` if the log is empty.
    pub(super) fn end(&self) -> Option<&Version> {
        self.entries.back().map(|entry| &entry.version).or(self.start.as_ref())
    }

    pub(super) fn ends_with(&self, end: Option<&Version>) -> bool {
        self.end() == end
    }

    /// Appends a write, and evicts the oldest entries while the log exceeds `max_bytes`.
    pub(super) fn push(
        &mut self,
        version: Version,
        mut write: Write,
        call: Option<CallResult>,
        max_bytes: usize,
    ) {
        write.for_each_record(&mut Record::pack);
        let bytes = write_len(&write);
        self.bytes += bytes;
        self.keys += keys_in(&write);
        self.entries.push_back(LogEntry { version, write, call, bytes });
        while self.bytes > max_bytes && self.entries.len() > 1 {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        if let Some(oldest) = self.entries.pop_front() {
            self.bytes -= oldest.bytes;
            self.keys -= keys_in(&oldest.write);
            self.start = Some(oldest.version);
        }
    }

    /// Returns true if the log is worth retaining for a node that is not an owner. Otherwise it only needs
    /// the writes that some owner lacks.
    fn is_retained(&self, steady_epoch: Option<&Epoch>, max_bytes: usize) -> bool {
        let first = self.start.as_ref().or(self.entries.front().map(|entry| &entry.version));
        // Useful to a returning owner of an earlier epoch, or to a learner whose link broke.
        let reaches_back = first.is_some_and(|first| Some(&first.epoch) != steady_epoch);
        let fills_a_new_copy = self.start.is_none() && self.bytes as u64 <= SMALL_PARTITION_BYTES;
        (reaches_back || fills_a_new_copy) && self.bytes <= max_bytes / RETENTION_DIVISOR
    }

    /// Evicts the entries up to the sequence number `all_have`, which all owners have, unless the log [is
    /// retained](Log::is_retained). `steady_epoch` is the primary's current epoch, or `None` if other nodes are known
    /// to be about to become owners.
    pub(super) fn evict_through(&mut self, all_have: u64, steady_epoch: Option<&Epoch>, max_bytes: usize) {
        let is_replicated = |oldest: &LogEntry| oldest.version.seq <= all_have;
        while self.entries.front().is_some_and(is_replicated) && !self.is_retained(steady_epoch, max_bytes) {
            self.evict_oldest();
        }
        if self.entries.capacity() > MIN_CAPACITY.max(16 * self.entries.len()) {
            self.entries.shrink_to(MIN_CAPACITY);
        }
    }

    /// Returns true if [`Log::shrink`] to zero bytes would free memory.
    pub(super) fn is_releasable(&self, through: u64) -> bool {
        match self.entries.front() {
            Some(oldest) => oldest.version.seq <= through,
            None => self.entries.capacity() > MIN_SHRUNK_CAPACITY,
        }
    }

    /// Estimates the heap memory, in bytes. It includes the records that the store shares.
    pub(super) fn heap_bytes(&self) -> u64 {
        let spare = self.entries.capacity() - self.entries.len();
        (self.bytes + self.keys * KEY_BYTES + spare * size_of::<LogEntry>()) as u64
    }

    /// Evicts entries up to the sequence number `through` while the rest take more than `max_bytes`.
    pub(super) fn shrink(&mut self, max_bytes: u64, through: u64) {
        let is_evictable = |oldest: &LogEntry| oldest.version.seq <= through;
        while (self.bytes + self.keys * KEY_BYTES) as u64 > max_bytes
            && self.entries.front().is_some_and(is_evictable)
        {
            self.evict_oldest();
        }
        if self.entries.capacity() > 2 * self.entries.len() + MIN_SHRUNK_CAPACITY {
            self.entries.shrink_to(self.entries.len() + 2);
        }
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    /// Returns the writes after `version`; `None` if some were evicted or `version` is not in this history.
    pub(super) fn after<'a>(
        &'a self,
        version: Option<&Version>,
    ) -> Option<impl Iterator<Item = &'a LogEntry> + use<'a>> {
        let from = if version == self.start.as_ref() {
            0
        } else {
            let version = version?;
            let first = self.entries.front()?;
            let index = usize::try_from(version.seq.checked_sub(first.version.seq)?).ok()?;
            if self.entries.get(index)?.version != *version {
                return None;
            }
            index + 1
        };
        Some(self.entries.range(from..))
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Checks that the log ends with `end`, has no gap, and counts its bytes correctly.
    pub(super) fn check(&self, end: Option<&Version>) -> Result<(), String> {
        if self.end() != end {
            return Err(format!("log ends at {:?}, but the store ends at {end:?}", self.end()));
        }
        let mut seq = self.start.as_ref().map_or(0, |start| start.seq);
        for entry in &self.entries {
            seq += 1;
            if entry.version.seq != seq {
                return Err(format!("log has {} where sequence number {seq} is expected", entry.version));
            }
        }
        let bytes: usize = self.entries.iter().map(|entry| entry.bytes).sum();
        if bytes == self.bytes {
            Ok(())
        } else {
            Err(format!("log counts {} bytes, but holds {bytes}", self.bytes))
        }
    }
}
