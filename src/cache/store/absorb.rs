//! The effect of writes and entries on the slots: last-writer-wins by version.
//!
//! A write is validated completely before it changes anything. Records are never decoded here.

use std::time::Duration;

use super::bag::Bag;
use super::index::SlotId;
use super::ledger::Ledger;
use super::slot::{Change, Slot};
use super::{Entry, Store, Write};
use crate::cache::config::Table;
use crate::cache::error::CacheError;
use crate::cache::term::{Deadline, Record, ScratchBuffer, encoded_field};
use crate::cache::version::Version;

impl Store {
    /// Rejects a write that contains an invalid term or a record without a key.
    pub(super) fn check(&self, write: &Write) -> Result<(), CacheError> {
        match write {
            Write::Put(record) => self.check_record(record),
            Write::DeleteKeys(keys) => keys.iter().try_for_each(|key| Ok(key.check()?)),
            Write::DeleteRecords(records) => records.iter().try_for_each(|record| self.check_record(record)),
            Write::Merge(entries) => self.check_entries(entries),
            Write::DeleteAll | Write::Nothing => Ok(()),
        }
    }

    pub(super) fn check_entries(&self, entries: &[Entry]) -> Result<(), CacheError> {
        entries.iter().try_for_each(|entry| match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => self.check_record(record),
            Entry::DeletedKey { key, .. } => Ok(key.check()?),
            Entry::DeletedAll { .. } => Ok(()),
        })
    }

    fn check_record(&self, record: &Record) -> Result<(), CacheError> {
        let (given, field) = (record.len(), self.key_field);
        if given <= field {
            return Err(CacheError::RecordTooShort { given, field, option: "key_field".into() });
        }
        Ok(record.check()?)
    }

    /// Executes a validated write and returns the number of records removed.
    pub(super) fn execute(&mut self, write: &Write, version: &Version, now: Duration) -> u64 {
        match write {
            Write::Put(record) => self.put(record, version),
            Write::DeleteKeys(keys) => {
                keys.iter().map(|key| self.delete_key(ScratchBuffer::of(key).bytes(), version, now)).sum()
            }
            Write::DeleteRecords(records) => {
                records.iter().map(|record| self.delete_record(record, version, now)).sum()
            }
            Write::DeleteAll => self.delete_all(version),
            Write::Merge(entries) => entries.iter().map(|entry| self.absorb(entry, now)).sum(),
            Write::Nothing => 0,
        }
    }

    /// Absorbs one entry, unless a higher version overrides it. Returns the number of records removed.
    pub(super) fn absorb(&mut self, entry: &Entry, now: Duration) -> u64 {
        match entry {
            Entry::Put { record, version } => self.put(record, version),
            Entry::DeletedKey { key, version } => {
                self.delete_key(ScratchBuffer::of(key).bytes(), version, now)
            }
            Entry::DeletedRecord { record, version } => self.delete_record(record, version, now),
            Entry::DeletedAll { version } => self.delete_all(version),
        }
    }

    fn put(&mut self, record: &Record, version: &Version) -> u64 {
        let Some(key) = encoded_field(record.encoded(), self.key_field) else { return 0 };
        self.note_overwrite(key, Some(record));
        let slots_before = self.slots.len();
        let stored = if self.table.is_set() {
            let stamp = self.epochs.stamp(version);
            let (deadline, marks) = (record.expiry(), record.marks());
            let slot = Slot::Live { record: record.encoded().clone(), stamp, deadline, marks };
            self.write_register(key, slot, version)
        } else {
            self.write_bag(key, version, |bag, table, ledger| bag.put(record, version, table, ledger))
                .inspect(|_| self.schedule_in_bag(record))
        };
        if let (Some((id, _)), Some(policy)) = (stored, &mut self.policy) {
            policy.record_put(id, self.slots.hash(key), self.slots.len() > slots_before);
        }
        0
    }

    fn delete_key(&mut self, key: &[u8], version: &Version, now: Duration) -> u64 {
        self.note_overwrite(key, None);
        let deleted = if self.table.is_set() {
            let (stamp, serial) = (self.epochs.stamp(version), self.purge_queue.next_serial());
            self.write_register(key, Slot::Deleted { key: key.into(), stamp, serial }, version)
        } else {
            self.write_bag(key, version, |bag, _, ledger| bag.delete_key(version, ledger))
        };
        let Some((id, removed)) = deleted else { return 0 };
        self.queue_tombstone(id, (!self.table.is_set()).then(|| (version.clone(), None)), now);
        removed
    }

    fn delete_record(&mut self, record: &Record, version: &Version, now: Duration) -> u64 {
        let Some(key) = encoded_field(record.encoded(), self.key_field) else { return 0 };
        if self.table.is_set() {
            return self.delete_key(key, version, now);
        }
        self.note_overwrite(key, Some(record));
        let deleted = self
            .write_bag(key, version, |bag, table, ledger| bag.delete_record(record, version, table, ledger));
        let Some((id, removed)) = deleted else { return 0 };
        let record = Record::from_parts(record.encoded().clone(), Deadline::NEVER);
        self.queue_tombstone(id, Some((version.clone(), Some(record))), now);
        removed
    }

    fn delete_all(&mut self, version: &Version) -> u64 {
        if self.is_below_floor(version) {
            return 0;
        }
        self.floor = Some(version.clone());
        self.journal = None;
        let mut removed = 0;
        self.slots.retain(|slot| match slot {
            Slot::Bag(bag) => {
                removed += bag.remove_through(version, &mut self.ledger);
                !bag.is_empty()
            }
            slot if slot.reaches_down_to(version) => {
                removed += slot.discount(&mut self.ledger);
                false
            }
            _ => true,
        });
        removed
    }

    fn is_below_floor(&self, version: &Version) -> bool {
        self.floor.as_ref() >= Some(version)
    }

    /// Stores a set's record or tombstone. Returns its slot and the number of records that it replaced, or
    /// `None` if a higher version overrides it.
    fn write_register(&mut self, key: &[u8], slot: Slot, version: &Version) -> Option<(SlotId, u64)> {
        if self.is_below_floor(version) {
            return None;
        }
        let deadline = slot.deadline();
        let is_put = matches!(slot, Slot::Live { .. });
        let (id, previous, replaced) = match self.slots.find(key) {
            Some(id) => {
                let held = self.slots.at(id)?;
                held.stamp().filter(|held| *held < version)?;
                (id, held.deadline(), self.replace(id, slot))
            }
            None => {
                slot.count(&mut self.ledger);
                (self.slots.insert(slot, version), Deadline::NEVER, 0)
            }
        };
        if deadline < previous {
            self.schedule_in_set(id, deadline);
        }
        if is_put || replaced > 0 {
            self.note_change(key);
        }
        Some((id, replaced))
    }

    /// Replaces a set's slot with another for the same key. Returns the number of records replaced.
    pub(super) fn replace(&mut self, id: SlotId, slot: Slot) -> u64 {
        let Some(held) = self.slots.at_mut(id) else { return 0 };
        slot.count(&mut self.ledger);
        std::mem::replace(held, slot).discount(&mut self.ledger)
    }

    /// Changes a key's bag, which is created if necessary. Returns its slot and the number of records
    /// removed, or `None` if nothing changed.
    fn write_bag(
        &mut self,
        key: &[u8],
        version: &Version,
        write: impl FnOnce(&mut Bag, Table, &mut Ledger) -> Change,
    ) -> Option<(SlotId, u64)> {
        if self.is_below_floor(version) {
            return None;
        }
        let found = self.slots.find(key);
        let id = found.unwrap_or_else(|| self.slots.insert(Slot::Bag(Box::new(Bag::new(key))), version));
        let Slot::Bag(bag) = self.slots.at_mut(id)? else { return None };
        let change = write(bag, self.table, &mut self.ledger);
        change.changed.then_some((id, change.removed))
    }

    /// Returns the memory of removed slots to the allocator, if there are enough of them.
    pub(super) fn compact(&mut self) {
        if let Some(renumbering) = self.slots.compact() {
            self.purge_queue.renumber(&renumbering);
            self.policy.iter_mut().for_each(|policy| policy.renumber(&renumbering, self.slots.len()));
            self.reschedule();
        }
    }
}
