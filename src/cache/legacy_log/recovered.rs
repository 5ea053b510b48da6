//! Recovers the [`Provenance`] of a message that was stored without one, by release 0.1.1 or beside it.
//!
//! A merge needs the provenance to lead a retry to the message's new mark. The records of idempotency keys and of
//! writers name the former mark for as long as a retry can come.

use bytes::Bytes;

use super::{Appended, Mark, Planner, Provenance, Slot, decode};
use crate::cache::term::Record;
use crate::types::VecMap;

/// What the records of a log's idempotency keys and writers tell about its messages.
#[derive(Default)]
pub(super) struct RecoveredProvenances {
    /// The idempotency keys, by the epoch and the offset of their messages.
    keys: VecMap<(u64, u64), Bytes>,
    appends: Vec<LastAppend>,
}

/// The contents of a writer's record.
struct LastAppend {
    writer: u64,
    number: u64,
    result: Appended,
}

impl RecoveredProvenances {
    /// Visits all of the log's records of idempotency keys and writers.
    pub(super) fn read(planner: &Planner<'_>) -> Self {
        let records = |variant| planner.records_with_prefix(planner.prefix(variant));
        let key_of = |record: Record| {
            let (_, _, _, key) = decode::<(bool, Bytes, u32, Bytes)>(record.get(0)?)?;
            let mark = decode::<Mark>(record.get(1)?)?;
            Some(((mark.epoch, mark.offset), key))
        };
        let append_of = |record: Record| {
            let (_, _, _, writer) = decode::<(bool, Bytes, u32, u64)>(record.get(0)?)?;
            let (number, result) = decode(record.get(1)?)?;
            Some(LastAppend { writer, number, result })
        };
        Self {
            keys: records(Slot::KEY).filter_map(key_of).collect(),
            appends: records(Slot::WRITER).filter_map(append_of).collect(),
        }
    }

    /// Returns the provenance of the message at `mark`. If its writer has made a later append, the mark takes the place
    /// of the writer and the number.
    pub(super) fn provenance_at(&self, mark: Mark) -> Provenance {
        let recorded = self.appends.iter().find_map(|append| append.provenance_at(mark));
        let provenance = recorded.unwrap_or(Provenance {
            writer: mark.epoch,
            number: mark.offset,
            ..Provenance::default()
        });
        Provenance { key: self.keys.get(&(mark.epoch, mark.offset)).cloned(), ..provenance }
    }
}

impl LastAppend {
    /// Returns `None` unless this append has added the message at `mark`.
    fn provenance_at(&self, mark: Mark) -> Option<Provenance> {
        let Appended { previous, end, duplicates } = &self.result;
        if mark.epoch != end.epoch || mark.offset > end.offset {
            return None;
        }
        let mut index = usize::try_from(mark.offset.checked_sub(previous.next())?).ok()?;
        // A duplicate has an index, but no offset of its own.
        for duplicate in duplicates.keys() {
            if *duplicate <= index {
                index = index.checked_add(1)?;
            }
        }
        Some(Provenance { writer: self.writer, number: self.number, index, ..Provenance::default() })
    }
}
