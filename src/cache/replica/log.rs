//! The last writes of a copy, bounded: what an owner that was away for a moment is brought forward with.

use std::collections::VecDeque;

use super::stream::SMALL_COPY;
use crate::cache::store::{Entry, Write};
use crate::cache::version::{Epoch, Version};

/// What a write costs in memory and on the wire besides its records, about.
const OVERHEAD: usize = 128;
/// Of what all owners have, this part of the log's bound is kept at most, for others.
const KEPT: usize = 8;
/// A log that has become short keeps room for so many writes.
const ROOM: usize = 128;

/// A write of the log.
#[derive(Clone, Debug)]
pub(super) struct Logged {
    pub(super) version: Version,
    pub(super) write: Write,
    pub(super) bytes: usize,
}

/// The writes after `start`, without a gap.
#[derive(Clone, Debug, Default)]
pub(super) struct Log {
    start: Option<Version>,
    entries: VecDeque<Logged>,
    bytes: usize,
}

/// About how many bytes a write has on the wire.
pub(super) fn write_len(write: &Write) -> usize {
    OVERHEAD
        + match write {
            Write::Put(record) => record.encoded_len(),
            Write::DeleteKeys(keys) => keys.iter().map(|key| key.encoded_len()).sum(),
            Write::DeleteRecords(records) => records.iter().map(|record| record.encoded_len()).sum(),
            Write::Merge(entries) => entries.iter().map(entry_len).sum(),
            Write::DeleteAll | Write::Nothing => 0,
        }
}

/// About how many bytes an entry has on the wire.
pub(crate) fn entry_len(entry: &Entry) -> usize {
    OVERHEAD
        + match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => record.encoded_len(),
            Entry::DeletedKey { key, .. } => key.encoded_len(),
            Entry::DeletedAll { .. } => 0,
        }
}

impl Log {
    /// An empty log of a copy that ends with `start`.
    pub(super) fn from(start: Option<Version>) -> Self {
        Self { start, ..Self::default() }
    }

    /// The last write that it tells of.
    pub(super) fn end(&self) -> Option<&Version> {
        self.entries.back().map(|entry| &entry.version).or(self.start.as_ref())
    }

    pub(super) fn ends_with(&self, end: Option<&Version>) -> bool {
        self.end() == end
    }

    /// Appends the next write, and forgets the oldest beyond `max_bytes`.
    pub(super) fn push(&mut self, version: Version, write: Write, max_bytes: usize) {
        let bytes = write_len(&write);
        self.bytes += bytes;
        self.entries.push_back(Logged { version, write, bytes });
        while self.bytes > max_bytes && self.entries.len() > 1 {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.entries.pop_front() {
            self.bytes -= oldest.bytes;
            self.start = Some(oldest.version);
        }
    }

    /// Whether it may still bring forward somebody who is no owner. Else it is of no use beyond what the owners lack.
    fn is_kept(&self, settled: Option<&Epoch>, max_bytes: usize) -> bool {
        let first = self.start.as_ref().or(self.entries.front().map(|entry| &entry.version));
        // an owner of an earlier epoch who comes back, or a learner whose link has broken
        let reaches_back = first.is_some_and(|first| Some(&first.epoch) != settled);
        let fills_a_new_copy = self.start.is_none() && self.bytes as u64 <= SMALL_COPY;
        (reaches_back || fills_a_new_copy) && self.bytes <= max_bytes / KEPT
    }

    /// All owners have everything up to here: it is forgotten, unless it [is kept](Log::is_kept). `settled`: their epoch,
    /// unless others are known to be on their way to become owners.
    pub(super) fn forget_through(&mut self, all_have: &Version, settled: Option<&Epoch>, max_bytes: usize) {
        let is_had = |oldest: &Logged| oldest.version.seq <= all_have.seq;
        while self.entries.front().is_some_and(is_had) && !self.is_kept(settled, max_bytes) {
            self.forget_oldest();
        }
        if self.entries.capacity() > ROOM.max(16 * self.entries.len()) {
            self.entries.shrink_to(ROOM);
        }
    }

    #[cfg(test)]
    pub(super) fn room(&self) -> usize {
        self.entries.capacity()
    }

    /// The writes after this one; `None` if some of them are forgotten or it is not in this history.
    pub(super) fn after<'a>(
        &'a self,
        version: Option<&Version>,
    ) -> Option<impl Iterator<Item = &'a Logged> + use<'a>> {
        let from = if version == self.start.as_ref() {
            0
        } else {
            let (version, first) = (version?, self.entries.front()?);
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

    /// What must always hold.
    pub(super) fn check(&self, end: Option<&Version>) -> Result<(), String> {
        if self.end() != end {
            return Err(format!("the log ends with {:?} and the copy with {end:?}", self.end()));
        }
        let mut seq = self.start.as_ref().map_or(0, |start| start.seq);
        for entry in &self.entries {
            seq += 1;
            if entry.version.seq != seq {
                return Err(format!("the log has {} where {seq} should be", entry.version));
            }
        }
        let bytes: usize = self.entries.iter().map(|entry| entry.bytes).sum();
        if bytes == self.bytes {
            Ok(())
        } else {
            Err(format!("the log counts {} of {bytes} bytes", self.bytes))
        }
    }
}
