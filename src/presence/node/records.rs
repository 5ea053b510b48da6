//! Lets equal records share their memory.
//!
//! A client usually has the same key and metadata in all its rooms, and enters them at once. So a small table of the
//! latest records finds most repeats, and costs nothing for each entry.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::presence::types::{Record, WeakRecord};

const SLOTS: usize = 1024;

/// A direct-mapped cache, which keeps no record alive. A collision only costs a copy.
#[derive(Debug, Default)]
pub(super) struct RecentRecords(Vec<WeakRecord>);

impl RecentRecords {
    /// Returns a record that equals `record`.
    pub(super) fn share(&mut self, record: Record) -> Record {
        self.0.resize_with(SLOTS, WeakRecord::default);
        let hash = xxh3_64_with_seed(&record.meta, xxh3_64(record.key.as_bytes()));
        let slot = &mut self.0[hash as usize % SLOTS];
        slot.upgrade().filter(|recent| *recent == record).unwrap_or_else(|| {
            *slot = record.downgrade();
            record
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_records_are_shared_and_none_is_kept() {
        let record = |number: usize| Record::new("ann".into(), number.to_le_bytes().into());
        let mut recent = RecentRecords::default();
        let mut kept = Vec::new();
        for number in 0..4 * SLOTS {
            let first = recent.share(record(number));
            assert_eq!(first, record(number));
            assert!(std::ptr::eq(&*recent.share(record(number)), &*first));
            kept.push(first);
        }
        drop(kept);
        assert!(recent.0.iter().all(|slot| slot.upgrade().is_none()));
    }
}
