//! The versioned store of one partition, as held by the primary and by each backup.
//!
//! The store is sans-IO and deterministic: the caller passes in the time, and equal inputs produce equal
//! stores.
//!
//! # Convergence
//! Every write has a [`Version`], and conflicts are resolved by last-writer-wins on versions. Deletes are
//! kept as tombstones, so a late entry never overrides a newer one. Absorbing [`Entry`] values is therefore
//! commutative and idempotent, as in a state-based CRDT. This lets a snapshot be taken in chunks while writes
//! continue ([`Store::chunk`]), and lets the two sides of a network split be merged ([`Store::plan_merge`]).
//!
//! # The replication log
//! The log from the primary is nevertheless applied strictly in order. [`Store::apply`] accepts only the next
//! write of the open epoch, reports a gap, and ignores a duplicate. Sequence numbers continue across epochs,
//! and [`Store::open_epoch`] succeeds only if the last applied write is exactly the base of the new epoch.
//!
//! ```text
//!            open_epoch(e, base = applied)            apply(w, e:applied + 1)
//!  epoch d ───────────────────────────────▶ epoch e ──────────────────────────▶ epoch e, applied + 1
//!     │ applied < base: Behind, fetch the rest   │ e:lower = Duplicate, e:higher = Gap
//!     │ applied > base: Ahead, discard the store │ older epoch = StaleEpoch, newer = UnknownEpoch
//! ```
//!
//! # Deletes
//! A tombstone is kept until all owners have it and `tombstone_ttl` has elapsed ([`Store::purge`]).
//! [`Store::purged_through`] records how far tombstones have been purged. A replica that was last in sync
//! before that version may still hold deleted records, so it is discarded instead of merged.
//!
//! Deleting everything leaves no per-key tombstones. It sets a low watermark, [`Store::floor`], and entries
//! at or below that version are ignored.
//!
//! # Table kinds
//! * `Set` and `OrderedSet` hold one record per key, the one with the highest version. The store treats them
//!   alike.
//! * `Bag` holds distinct records per key. Putting an identical record again raises its version.
//! * `DuplicateBag` holds one instance per put, identified by its version.
//!
//! Iteration is in key order. The records of one key in a bag are in value order (the order of [`Record`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::config::{CacheConfig, Table};
use super::error::CacheError;
use super::pattern::{PatternError, RecordPattern};
use super::term::{Record, Term};
use super::version::{Epoch, Lineage, Version};

mod exchange;
mod ledger;
mod slot;
#[cfg(test)]
mod tests;

pub use exchange::{Chunk, Cursor, Loser, MergePlan, SnapshotHeader};
pub use ledger::Digest;
use ledger::{Ledger, OVERHEAD};
use slot::{Change, Slot};

/// A versioned fact about a partition. A store's contents depend only on the set of entries that it has
/// absorbed, not on their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A stored record.
    Put {
        /// The record that was put.
        record: Record,
        /// The version of the put.
        version: Version,
    },
    /// A tombstone for all records of a key, up to and including a version.
    DeletedKey {
        /// The deleted key.
        key: Term,
        /// The version of the delete.
        version: Version,
    },
    /// A tombstone for all instances of one record in a bag, up to and including a version.
    DeletedRecord {
        /// The deleted record.
        record: Record,
        /// The version of the delete.
        version: Version,
    },
    /// A tombstone for the whole partition, up to and including a version.
    DeletedAll {
        /// The version of the delete.
        version: Version,
    },
}

impl Entry {
    /// Returns the version of the write that produced the entry.
    pub fn version(&self) -> &Version {
        match self {
            Entry::Put { version, .. }
            | Entry::DeletedKey { version, .. }
            | Entry::DeletedRecord { version, .. }
            | Entry::DeletedAll { version } => version,
        }
    }
}

/// An entry of a partition's replication log. It describes an effect, never a condition or a pattern, so
/// every owner applies it identically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Write {
    /// Stores one record. A batch produces one write per record.
    Put(Record),
    /// Removes all records with these keys.
    DeleteKeys(Vec<Term>),
    /// Removes all instances of these records from a bag. In a set, removes the records' keys.
    DeleteRecords(Vec<Record>),
    /// Removes all records.
    DeleteAll,
    /// Adopts entries from the other side of a network split. The entries keep their original versions.
    Merge(Vec<Entry>),
    /// A no-op. It still takes a version, so its confirmation proves that the epoch can commit writes.
    Nothing,
}

/// The result of a successful [`Store::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The write was the next in sequence and has been applied.
    Applied {
        /// The number of records removed, not counting replaced ones.
        removed: u64,
    },
    /// The write had already been applied and was ignored.
    Duplicate,
}

/// The reason why [`Store::apply`] rejected a write. The store is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// At least one earlier write is missing.
    #[error("gap in the log: expected write {expected}, got {given}")]
    Gap {
        /// The next sequence number that the store accepts.
        expected: u64,
        /// The sequence number of the write.
        given: u64,
    },
    /// The write belongs to an epoch before the open one.
    #[error("write belongs to stale epoch {given}; the current epoch is {current}")]
    StaleEpoch {
        /// The epoch of the write.
        given: Epoch,
        /// The open epoch.
        current: Epoch,
    },
    /// The write belongs to an epoch that this store has not opened yet.
    #[error("write belongs to epoch {given}, which this store has not opened")]
    UnknownEpoch {
        /// The epoch of the write.
        given: Epoch,
    },
    /// A record in the write has no key field.
    #[error(transparent)]
    Malformed(#[from] CacheError),
}

/// The reason why [`Store::open_epoch`] failed. The store is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EpochError {
    /// A later epoch is already open, or the same epoch with a different base.
    #[error("epoch {current} is already open")]
    Stale {
        /// The open epoch.
        current: Epoch,
    },
    /// The base belongs to the new epoch itself or to a later one.
    #[error("base {base} does not precede the new epoch")]
    Unsound {
        /// The invalid base.
        base: Version,
    },
    /// The store has not reached the base. The caller must fetch the missing writes first.
    #[error("store has not reached the base of the new epoch")]
    Behind,
    /// The store has writes beyond the base. The caller must discard it and install a snapshot.
    #[error("store has writes beyond the base of the new epoch")]
    Ahead,
}

/// The records of a key on one replica, with their version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    /// The records in value order, possibly none.
    pub records: Vec<Record>,
    /// The last write that affected the key. For an absent key, this is the version of its tombstone or an
    /// upper bound on it, if known. Of two replicas, the one with the higher version is more recent.
    pub version: Option<Version>,
}

/// The planned effect of a delete by pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removal {
    /// The log entry that performs the delete on every owner.
    pub write: Write,
    /// The key and the current version of each matching record.
    pub removed: Vec<(Term, Version)>,
}

/// An entry of the purge queue. It becomes stale if its tombstone is overwritten.
#[derive(Clone, Debug)]
struct QueuedTombstone {
    /// The time at which this store received the tombstone.
    since: Duration,
    /// The log position at which the tombstone arrived. Every owner that has applied it has the tombstone. It
    /// differs from `version` for tombstones from a merge or a snapshot.
    arrived: Version,
    /// The version of the delete.
    version: Version,
    key: Term,
    /// The deleted record of a bag, or `None` if the whole key was deleted.
    record: Option<Record>,
}

/// The records and tombstones of one partition. See the [module documentation](self).
///
/// The methods are grouped into reads, writes, and the exchange with other replicas (snapshots, merges and
/// purging).
#[derive(Clone, Debug)]
pub struct Store {
    table: Table,
    key_field: usize,
    slots: BTreeMap<Term, Slot>,
    ledger: Ledger,
    lineage: Lineage,
    applied: Option<Version>,
    /// The version of the latest delete of everything. No slot holds a version at or below it.
    floor: Option<Version>,
    purged_through: Option<Version>,
    /// The tombstones in arrival order, for purging.
    purge_queue: VecDeque<QueuedTombstone>,
}

impl Store {
    /// Creates an empty store with no open epoch.
    pub fn new(config: &CacheConfig) -> Self {
        Self {
            table: config.table,
            key_field: config.key_field,
            slots: BTreeMap::new(),
            ledger: Ledger::default(),
            lineage: Lineage::default(),
            applied: None,
            floor: None,
            purged_through: None,
            purge_queue: VecDeque::new(),
        }
    }

    // Reads.

    /// Returns the version of the last applied write.
    pub fn applied(&self) -> Option<&Version> {
        self.applied.as_ref()
    }

    /// Returns the open epoch, if any.
    pub fn epoch(&self) -> Option<&Epoch> {
        self.lineage.epoch()
    }

    /// Returns the store's epoch history.
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Returns the low watermark: the version of the latest delete of everything, if any.
    pub fn floor(&self) -> Option<&Version> {
        self.floor.as_ref()
    }

    /// Returns the version up to which tombstones may have been purged. A replica that was last in sync
    /// before this version must be discarded instead of merged.
    pub fn purged_through(&self) -> Option<&Version> {
        self.purged_through.as_ref()
    }

    /// Returns the number of records, not counting tombstones.
    pub fn len(&self) -> u64 {
        self.ledger.records
    }

    /// Returns `true` if the store has no records. It may still have tombstones.
    pub fn is_empty(&self) -> bool {
        self.ledger.records == 0
    }

    /// Returns the accounted size in bytes: the encoding of each record and tombstone, plus a fixed overhead
    /// for each.
    pub fn bytes(&self) -> u64 {
        self.ledger.bytes + self.ledger.tombstone_bytes
    }

    /// Estimates [`Self::bytes`] after putting `records`. Replaced records are looked up and subtracted only
    /// if the total would otherwise exceed `max`.
    pub(crate) fn bytes_after_put(&self, records: &[Record], max: u64) -> u64 {
        let each = |record: &Record| record.encoded_len() as u64 + OVERHEAD;
        let all = self.bytes() + records.iter().map(each).sum::<u64>();
        if all <= max {
            return all;
        }
        let mut keys = BTreeSet::new();
        let mut freed = 0;
        for record in records {
            let Some(key) = record.get(self.key_field).filter(|key| keys.insert(*key)) else { continue };
            freed += self.slots.get(key).map_or(0, |slot| slot.freed_by(key, record, self.table));
        }
        all.saturating_sub(freed)
    }

    /// Returns [`Self::bytes`] after adding tombstones for `keys`, or `None` if any of the keys already has a
    /// record or a tombstone.
    pub(crate) fn bytes_after_deletes(&self, keys: &[Term]) -> Option<u64> {
        let each = |key: &Term| key.encoded_len() as u64 + OVERHEAD;
        let absent = |key: &Term| self.slots.get(key).is_none_or(Slot::is_empty);
        let all = self.bytes() + keys.iter().map(each).sum::<u64>();
        keys.iter().all(absent).then_some(all)
    }

    /// Returns the number of key and record tombstones.
    pub fn tombstones(&self) -> u64 {
        self.ledger.tombstones
    }

    /// Computes a digest of all records and their versions, in linear time. It does not depend on tombstones
    /// or on the order in which entries arrived.
    pub fn digest(&self) -> Digest {
        let mut digest = Digest::default();
        self.records().for_each(|(record, version)| digest.add(record, version));
        digest
    }

    /// Returns the records of a key with their versions, in value order.
    pub fn get(&self, key: &Term) -> impl Iterator<Item = (&Record, &Version)> {
        self.slots.get(key).into_iter().flat_map(Slot::live)
    }

    /// Returns clones of the records of a key, in value order.
    pub(crate) fn records_of(&self, key: &Term) -> Vec<Record> {
        self.slots.get(key).map(Slot::records).unwrap_or_default()
    }

    /// Returns the records of a key, with a version by which the results of two replicas can be compared.
    pub fn read(&self, key: &Term) -> Read {
        let slot = self.slots.get(key);
        let records = slot.map(Slot::records).unwrap_or_default();
        let decided = slot.and_then(Slot::version);
        // A key without a slot either never existed, or was deleted at or before one of the two watermarks.
        let version = decided.max(self.floor.as_ref()).max(match decided {
            Some(_) => None,
            None => self.purged_through.as_ref(),
        });
        Read { records, version: version.cloned() }
    }

    /// Returns all records with their versions, in key order and then in value order.
    pub fn records(&self) -> impl Iterator<Item = (&Record, &Version)> {
        self.slots.values().flat_map(Slot::live)
    }

    /// Folds over all records, in the order of [`Store::records`].
    pub fn fold<A>(&self, start: A, mut f: impl FnMut(A, &Record) -> A) -> A {
        self.records().fold(start, |folded, (record, _)| f(folded, record))
    }

    /// Returns the values of the pattern's variables for each matching record, in the order of
    /// [`Store::records`].
    ///
    /// # Errors
    /// * [`PatternError::TooShort`] if the pattern lacks the key field.
    /// * [`PatternError::Arity`] if the store has records, but none with the pattern's number of fields.
    pub fn get_by_match(&self, pattern: &RecordPattern) -> Result<Vec<Vec<Term>>, PatternError> {
        Ok(self.candidates(pattern)?.filter_map(|(record, _)| pattern.bindings(record)).collect())
    }

    /// Returns the matching records, in the order of [`Store::records`].
    ///
    /// # Errors
    /// The same as for [`Store::get_by_match`].
    pub fn match_object(&self, pattern: &RecordPattern) -> Result<Vec<Record>, PatternError> {
        let fitting = self.candidates(pattern)?.filter(|(record, _)| pattern.fits(record));
        Ok(fitting.map(|(record, _)| record.clone()).collect())
    }

    /// Returns the records that could match: those of one key if the pattern fixes the key, otherwise all.
    fn candidates<'a>(
        &'a self,
        pattern: &RecordPattern,
    ) -> Result<impl Iterator<Item = (&'a Record, &'a Version)> + use<'a>, PatternError> {
        pattern.reaches(self.key_field, "key_field")?;
        self.ledger.check_arity(pattern.arity())?;
        let key = pattern.exact(self.key_field);
        let (one, all) = match &key {
            Some(key) => (self.slots.get(key), None),
            None => (None, Some(&self.slots)),
        };
        Ok(one.into_iter().chain(all.into_iter().flat_map(BTreeMap::values)).flat_map(Slot::live))
    }

    /// Plans a delete by pattern without changing the store. The primary applies and replicates the resulting
    /// write, so backups never evaluate the pattern.
    ///
    /// # Errors
    /// The same as for [`Store::get_by_match`].
    pub fn plan_delete_match(&self, pattern: &RecordPattern) -> Result<Removal, PatternError> {
        let mut removed = Vec::new();
        let mut records = Vec::new();
        for (record, version) in self.candidates(pattern)?.filter(|(record, _)| pattern.fits(record)) {
            let Some(key) = record.get(self.key_field) else { continue };
            removed.push((key.clone(), version.clone()));
            if records.last() != Some(record) {
                records.push(record.clone());
            }
        }
        let write = if self.table.is_set() {
            Write::DeleteKeys(removed.iter().map(|(key, _)| key.clone()).collect())
        } else {
            Write::DeleteRecords(records)
        };
        Ok(Removal { write, removed })
    }

    // Writes.

    /// Opens an epoch that continues from `base`, the last write before it. Reopening the current epoch with
    /// the same base is a no-op.
    ///
    /// # Errors
    /// Returns an [`EpochError`], and leaves the store unchanged, unless the epoch is newer than both the
    /// open epoch and `base`, and `base` is the last applied write.
    pub fn open_epoch(&mut self, epoch: &Epoch, base: Option<&Version>) -> Result<(), EpochError> {
        if let Some(current) = self.epoch() {
            if current == epoch && self.lineage.base() == base {
                return Ok(());
            }
            if epoch <= current {
                return Err(EpochError::Stale { current: current.clone() });
            }
        }
        if let Some(base) = base.filter(|base| base.epoch >= *epoch) {
            return Err(EpochError::Unsound { base: base.clone() });
        }
        match self.applied.as_ref().cmp(&base) {
            std::cmp::Ordering::Less => Err(EpochError::Behind),
            std::cmp::Ordering::Greater => Err(EpochError::Ahead),
            std::cmp::Ordering::Equal => {
                self.lineage.push(epoch.clone(), base.cloned());
                Ok(())
            }
        }
    }

    /// Returns the version that the next write must have, or `None` if no epoch is open.
    pub fn next_version(&self) -> Option<Version> {
        let epoch = self.epoch()?.clone();
        Some(Version { epoch, seq: self.next_seq() })
    }

    fn next_seq(&self) -> u64 {
        self.applied.as_ref().map_or(0, |applied| applied.seq).saturating_add(1)
    }

    /// Applies the next write of the open epoch. The age of its tombstones is measured from `now`.
    ///
    /// # Errors
    /// Returns an [`ApplyError`], and leaves the store unchanged, if the write belongs to another epoch,
    /// follows a gap, or contains a record without a key.
    pub fn apply(&mut self, write: &Write, version: &Version, now: Duration) -> Result<Step, ApplyError> {
        match self.epoch() {
            Some(current) if version.epoch < *current => {
                let (given, current) = (version.epoch.clone(), current.clone());
                return Err(ApplyError::StaleEpoch { given, current });
            }
            Some(current) if version.epoch == *current => {}
            _ => return Err(ApplyError::UnknownEpoch { given: version.epoch.clone() }),
        }
        let expected = self.next_seq();
        if version.seq < expected {
            return Ok(Step::Duplicate);
        }
        if version.seq > expected {
            return Err(ApplyError::Gap { expected, given: version.seq });
        }
        self.check(write)?;
        self.applied = Some(version.clone());
        let removed = self.execute(write, version, now);
        Ok(Step::Applied { removed })
    }

    /// Rejects a write that contains a record without a key, so that no write is applied partially.
    fn check(&self, write: &Write) -> Result<(), CacheError> {
        match write {
            Write::Put(record) => self.key_of(record).map(drop),
            Write::DeleteRecords(records) => records.iter().try_for_each(|r| self.key_of(r).map(drop)),
            Write::Merge(entries) => self.check_entries(entries),
            Write::DeleteKeys(_) | Write::DeleteAll | Write::Nothing => Ok(()),
        }
    }

    fn check_entries(&self, entries: &[Entry]) -> Result<(), CacheError> {
        entries.iter().try_for_each(|entry| match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => self.key_of(record).map(drop),
            Entry::DeletedKey { .. } | Entry::DeletedAll { .. } => Ok(()),
        })
    }

    fn key_of<'a>(&self, record: &'a Record) -> Result<&'a Term, CacheError> {
        let (given, field) = (record.len(), self.key_field);
        let short = || CacheError::RecordTooShort { given, field, option: "key_field".into() };
        record.get(field).ok_or_else(short)
    }

    /// Executes a validated write and returns the number of records removed.
    fn execute(&mut self, write: &Write, version: &Version, now: Duration) -> u64 {
        match write {
            Write::Put(record) => self.put(record, version).removed,
            Write::DeleteKeys(keys) => {
                keys.iter().map(|key| self.delete_key(key, version, version, now).removed).sum()
            }
            Write::DeleteRecords(records) => {
                records.iter().map(|record| self.delete_record(record, version, version, now).removed).sum()
            }
            Write::DeleteAll => self.delete_all(version).removed,
            Write::Merge(entries) => {
                entries.iter().map(|entry| self.absorb(entry, version, now).removed).sum()
            }
            Write::Nothing => 0,
        }
    }

    /// Absorbs one entry, unless a higher version overrides it. `arrived` is the log position that delivered
    /// it.
    fn absorb(&mut self, entry: &Entry, arrived: &Version, now: Duration) -> Change {
        match entry {
            Entry::Put { record, version } => self.put(record, version),
            Entry::DeletedKey { key, version } => self.delete_key(key, version, arrived, now),
            Entry::DeletedRecord { record, version } => self.delete_record(record, version, arrived, now),
            Entry::DeletedAll { version } => self.delete_all(version),
        }
    }

    fn is_below_floor(&self, version: &Version) -> bool {
        self.floor.as_ref() >= Some(version)
    }

    fn put(&mut self, record: &Record, version: &Version) -> Change {
        let Some(key) = record.get(self.key_field) else { return Change::NONE };
        if self.is_below_floor(version) {
            return Change::NONE;
        }
        if let Some(slot) = self.slots.get_mut(key) {
            return slot.put(key, record, version, self.table, &mut self.ledger);
        }
        let mut slot = Slot::empty(self.table);
        let change = slot.put(key, record, version, self.table, &mut self.ledger);
        self.slots.insert(key.clone(), slot);
        change
    }

    fn delete_key(&mut self, key: &Term, version: &Version, arrived: &Version, now: Duration) -> Change {
        if self.is_below_floor(version) {
            return Change::NONE;
        }
        let slot = self.slots.entry(key.clone()).or_insert_with(|| Slot::empty(self.table));
        let change = slot.delete_key(key, version, &mut self.ledger);
        if change.changed {
            self.queue_tombstone(key.clone(), None, version, arrived, now);
        }
        change
    }

    fn delete_record(
        &mut self,
        record: &Record,
        version: &Version,
        arrived: &Version,
        now: Duration,
    ) -> Change {
        let Some(key) = record.get(self.key_field) else { return Change::NONE };
        if self.table.is_set() {
            return self.delete_key(key, version, arrived, now);
        }
        if self.is_below_floor(version) {
            return Change::NONE;
        }
        let slot = self.slots.entry(key.clone()).or_insert_with(|| Slot::empty(self.table));
        let change = slot.delete_record(record, version, self.table, &mut self.ledger);
        if change.changed {
            self.queue_tombstone(key.clone(), Some(record.clone()), version, arrived, now);
        }
        change
    }

    fn delete_all(&mut self, version: &Version) -> Change {
        if self.is_below_floor(version) {
            return Change::NONE;
        }
        self.floor = Some(version.clone());
        let mut removed = 0;
        let ledger = &mut self.ledger;
        self.slots.retain(|key, slot| {
            removed += slot.remove_through(key, version, ledger);
            !slot.is_empty()
        });
        Change { changed: true, removed }
    }

    /// Adds a new tombstone to the purge queue.
    fn queue_tombstone(
        &mut self,
        key: Term,
        record: Option<Record>,
        version: &Version,
        arrived: &Version,
        now: Duration,
    ) {
        let (version, arrived) = (version.clone(), arrived.clone());
        self.purge_queue.push_back(QueuedTombstone { since: now, arrived, version, key, record });
        // A key that is repeatedly put and deleted leaves stale queue entries. Compacting at twice the number
        // of tombstones bounds the queue at constant amortized cost.
        if self.purge_queue.len() as u64 > 2 * self.ledger.tombstones + 1024 {
            let slots = &self.slots;
            self.purge_queue.retain(|queued| slots.get(&queued.key).is_some_and(|slot| slot.holds(queued)));
        }
    }

    /// Checks that the counters match the contents, that every record is stored under its key, that no slot
    /// is empty or holds a version at or below the low watermark, and that the lineage is well-formed.
    ///
    /// # Errors
    /// Returns a description of the first violated invariant.
    pub fn check_invariants(&self) -> Result<(), String> {
        let mut ledger = Ledger::default();
        for (key, slot) in &self.slots {
            slot.count(key, &mut ledger);
            slot.check(key, self.key_field, self.table)?;
            if slot.is_empty() {
                return Err(format!("key {key} has an empty slot"));
            }
            if self.floor.is_some() && slot.lowest() <= self.floor.as_ref() {
                return Err(format!("key {key} has a version at or below the low watermark"));
            }
        }
        if ledger != self.ledger {
            return Err(format!("recount {ledger:?} differs from the running totals {:?}", self.ledger));
        }
        if !self.lineage.is_sound() {
            return Err(format!("malformed lineage: {:?}", self.lineage));
        }
        Ok(())
    }
}
