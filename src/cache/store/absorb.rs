//! Applies writes, entries and expiry to the slots. Conflicts are resolved by last-writer-wins on versions.
//!
//! A write is validated completely before it changes anything. Records are never decoded here.

use std::sync::Arc;
use std::time::Duration;

use super::bag::Bag;
use super::index::{FREE_DIVISOR, SlotId};
use super::ledger::Ledger;
use super::purge::BagTombstone;
use super::slot::{Change, Slot};
use super::{Entry, Store, Write};
use crate::cache::config::Table;
use crate::cache::error::CacheError;
use crate::cache::term::{Deadline, Record, ScratchBuffer, encoded_field};
use crate::cache::version::Version;

/// A write that has changed a slot.
#[derive(Clone, Copy)]
struct Written {
    id: SlotId,
    /// The number of records that it has removed, or replaced in a set.
    removed: u64,
}

impl Store {
    /// Rejects a write that contains an invalid term or a record without a key.
    pub(super) fn check(&self, write: &Write) -> Result<(), CacheError> {
        match write {
            Write::Put(record) => self.check_record(record)?,
            Write::DeleteKeys(keys) => {
                for key in keys {
                    key.check()?;
                }
            }
            Write::DeleteRecords(records) => {
                for record in records {
                    self.check_record(record)?;
                }
            }
            Write::Merge(entries) => self.check_entries(entries)?,
            Write::DeleteAll | Write::Nothing | Write::Log(_) => {}
        }
        Ok(())
    }

    pub(super) fn check_entries(&self, entries: &[Entry]) -> Result<(), CacheError> {
        for entry in entries {
            match entry {
                Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => {
                    self.check_record(record)?
                }
                Entry::DeletedKey { key, .. } => key.check()?,
                Entry::DeletedAll { .. } => {}
            }
        }
        Ok(())
    }

    fn check_record(&self, record: &Record) -> Result<(), CacheError> {
        let given = record.len();
        let field = self.key_field;
        if given <= field {
            return Err(CacheError::RecordTooShort { given, field, option: "key_field".into() });
        }
        Ok(record.check()?)
    }

    /// Executes a validated write and returns the number of records removed.
    pub(super) fn execute(&mut self, write: &Write, version: &Version, now: Duration) -> u64 {
        let mut removed = 0;
        match write {
            Write::Put(record) => self.put(record, version),
            Write::DeleteKeys(keys) => {
                for key in keys {
                    removed += self.delete_key(ScratchBuffer::of(key).bytes(), version, now);
                }
            }
            Write::DeleteRecords(records) => {
                for record in records {
                    removed += self.delete_record(record, version, now);
                }
            }
            Write::DeleteAll => removed = self.delete_all(version),
            Write::Merge(entries) => {
                for entry in entries {
                    removed += self.absorb(entry, now);
                }
            }
            Write::Nothing => {}
            Write::Log(operation) => self.apply_to_logs(operation, version.seq, now),
        }
        removed
    }

    /// Absorbs one entry, unless a higher version overrides it. Returns the number of records removed.
    pub(super) fn absorb(&mut self, entry: &Entry, now: Duration) -> u64 {
        match entry {
            Entry::Put { record, version } => {
                self.put(record, version);
                0
            }
            Entry::DeletedKey { key, version } => {
                self.delete_key(ScratchBuffer::of(key).bytes(), version, now)
            }
            Entry::DeletedRecord { record, version } => self.delete_record(record, version, now),
            Entry::DeletedAll { version } => self.delete_all(version),
        }
    }

    fn put(&mut self, record: &Record, version: &Version) {
        let Some(key) = encoded_field(record.encoded(), self.key_field) else { return };
        self.retention.note_overwrite(&self.slots, key, Some(record));
        let slots_before = self.slots.len();
        let written = if self.table.is_set() {
            let stamp = self.epochs.stamp(version);
            let deadline = record.expiry();
            let slot =
                Slot::Live { record: record.encoded().clone(), stamp, deadline, marks: record.marks() };
            self.write_register(key, slot, version)
        } else {
            self.put_in_bag(key, record, version)
        };
        if let Some(written) = written
            && let Some(policy) = &mut self.policy
        {
            let is_new_slot = self.slots.len() > slots_before;
            policy.record_put(written.id, self.slots.hash(key), is_new_slot);
        }
    }

    fn put_in_bag(&mut self, key: &[u8], record: &Record, version: &Version) -> Option<Written> {
        let written =
            self.write_bag(key, version, |bag, table, ledger| bag.put(record, version, table, ledger))?;
        self.deadlines.push_in_bag(record);
        self.deadlines.limit_stale(&self.slots, &self.ledger);
        Some(written)
    }

    fn delete_key(&mut self, key: &[u8], version: &Version, now: Duration) -> u64 {
        self.retention.note_overwrite(&self.slots, key, None);
        if self.table.is_set() {
            let stamp = self.epochs.stamp(version);
            let serial = self.retention.queue().next_serial();
            let tombstone = Slot::Deleted { key: key.into(), stamp, serial };
            let Some(written) = self.write_register(key, tombstone, version) else { return 0 };
            self.queue_tombstone(written.id, None, now);
            return written.removed;
        }
        let deleted = self.write_bag(key, version, |bag, _, ledger| bag.delete_key(version, ledger));
        let Some(written) = deleted else { return 0 };
        let tombstone = BagTombstone { version: version.clone(), record: None };
        self.queue_tombstone(written.id, Some(tombstone), now);
        written.removed
    }

    fn delete_record(&mut self, record: &Record, version: &Version, now: Duration) -> u64 {
        let Some(key) = encoded_field(record.encoded(), self.key_field) else { return 0 };
        if self.table.is_set() {
            return self.delete_key(key, version, now);
        }
        self.retention.note_overwrite(&self.slots, key, Some(record));
        let deleted = self
            .write_bag(key, version, |bag, table, ledger| bag.delete_record(record, version, table, ledger));
        let Some(Written { id, removed }) = deleted else { return 0 };
        let record = Record::from_parts(record.encoded().clone(), Deadline::NEVER);
        let tombstone = BagTombstone { version: version.clone(), record: Some(record) };
        self.queue_tombstone(id, Some(tombstone), now);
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

    /// Returns `true` if the latest delete of everything covers `version`, so that a write with that version is
    /// ignored.
    fn is_below_floor(&self, version: &Version) -> bool {
        self.floor.as_ref() >= Some(version)
    }

    /// Stores a set's record or tombstone. Returns `None` if a higher version overrides it.
    fn write_register(&mut self, key: &[u8], slot: Slot, version: &Version) -> Option<Written> {
        if self.is_below_floor(version) {
            return None;
        }
        let deadline = slot.deadline();
        let is_put = matches!(slot, Slot::Live { .. });
        let (id, previous_deadline, replaced) = match self.slots.find(key) {
            Some(id) => {
                let held = self.slots.at(id)?;
                if held.stamp()? >= version {
                    return None;
                }
                (id, held.deadline(), self.replace(id, slot))
            }
            None => {
                slot.count(&mut self.ledger);
                (self.slots.insert(slot, version), Deadline::NEVER, 0)
            }
        };
        // A later deadline needs no new entry in `deadlines`, because the key's existing entry is renewed when it is
        // due.
        if deadline < previous_deadline {
            self.deadlines.push_in_set(id, deadline);
            self.deadlines.limit_stale(&self.slots, &self.ledger);
        }
        if is_put || replaced > 0 {
            self.note_change(key);
        }
        Some(Written { id, removed: replaced })
    }

    /// Replaces a set's slot with another for the same key. Returns the number of records replaced.
    fn replace(&mut self, id: SlotId, slot: Slot) -> u64 {
        let Some(held) = self.slots.at_mut(id) else { return 0 };
        slot.count(&mut self.ledger);
        std::mem::replace(held, slot).discount(&mut self.ledger)
    }

    /// Changes a key's bag, which is created if necessary. Returns `None` if nothing changed.
    fn write_bag(
        &mut self,
        key: &[u8],
        version: &Version,
        write: impl FnOnce(&mut Bag, Table, &mut Ledger) -> Change,
    ) -> Option<Written> {
        if self.is_below_floor(version) {
            return None;
        }
        let id = match self.slots.find(key) {
            Some(id) => id,
            None => self.slots.insert(Slot::Bag(Box::new(Bag::new(key))), version),
        };
        let Slot::Bag(bag) = self.slots.at_mut(id)? else { return None };
        let change = write(bag, self.table, &mut self.ledger);
        if !change.changed {
            return None;
        }
        Some(Written { id, removed: change.removed })
    }

    /// Removes the records whose deadline is not after `now`.
    pub(crate) fn expire(&mut self, now: Duration) {
        while let Some(id) = self.deadlines.pop_due_in_set(now) {
            self.expire_in_set(id, now);
        }
        while let Some(record) = self.deadlines.pop_due_in_bag(now) {
            self.expire_in_bag(record, now);
        }
        self.compact();
    }

    /// Turns a set's record into a tombstone with the same version, unless a put has postponed its deadline.
    fn expire_in_set(&mut self, id: SlotId, now: Duration) {
        let Some(Slot::Live { stamp, deadline, .. }) = self.slots.at(id) else { return };
        if deadline.has_passed(now) {
            let key = Arc::<[u8]>::from(self.slots.key(id));
            let stamp = stamp.clone();
            self.note_change(&key);
            let serial = self.retention.queue().next_serial();
            self.replace(id, Slot::Deleted { key, stamp, serial });
            self.queue_tombstone(id, None, now);
        } else if *deadline != Deadline::NEVER {
            self.deadlines.renew_in_set(id, *deadline);
        }
    }

    fn expire_in_bag(&mut self, record: Record, now: Duration) {
        let key = encoded_field(record.encoded(), self.key_field);
        let Some(id) = key.and_then(|key| self.slots.find(key)) else { return };
        let Some(Slot::Bag(bag)) = self.slots.at_mut(id) else { return };
        if let Some(version) = bag.expire(&record, now, self.table, &mut self.ledger) {
            self.queue_tombstone(id, Some(BagTombstone { version, record: Some(record) }), now);
        } else if bag.is_empty() {
            self.slots.remove(id);
        }
    }

    /// Adds a new tombstone to the purge queue.
    fn queue_tombstone(&mut self, id: SlotId, in_bag: Option<BagTombstone>, now: Duration) {
        let arrived = match self.position.applied() {
            Some(applied) => self.epochs.stamp(applied),
            // A store that has applied no write yet can still get tombstones from a snapshot.
            None => {
                let Some(version) = self.slots.at(id).and_then(Slot::version) else { return };
                self.epochs.stamp(&version)
            }
        };
        let queue = self.retention.queue_mut();
        queue.push(id, in_bag, arrived, now);
        queue.limit_stale(&self.slots, self.ledger.tombstones());
    }

    /// Adds a set's encoded `key` to the journal of recently changed keys, if there is one. Must accompany each change
    /// to the key's record, or `changed_keys` would miss it.
    #[inline]
    fn note_change(&mut self, key: &[u8]) {
        if let Some(journal) = &mut self.journal
            && let Some(applied) = self.position.applied()
        {
            journal.record(key, applied.seq);
        }
    }

    /// Returns the memory of removed slots to the allocator, if there are enough of them.
    pub(super) fn compact(&mut self) {
        self.compact_beyond(FREE_DIVISOR);
    }

    pub(super) fn compact_beyond(&mut self, divisor: usize) {
        let Some(renumbering) = self.slots.compact(divisor) else { return };
        self.retention.queue_mut().renumber(&renumbering);
        if let Some(policy) = &mut self.policy {
            policy.renumber(&renumbering, self.slots.len());
        }
        self.deadlines.rebuild(&self.slots);
    }
}
