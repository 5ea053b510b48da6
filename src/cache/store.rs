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
//! A tombstone is kept until all owners have it and `tombstone_ttl` has elapsed ([`Store::purge`]), or its
//! space is needed. While no merge is due, only 2 MiB of them are kept for that long.
//! [`Store::purged_through`] records how far tombstones have been purged. A replica that was last in sync
//! before that version may still hold deleted records. The store therefore remembers the keys of the tombstones
//! that it purges while a node is missing, and a merge does not adopt those.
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
//!
//! # Memory
//! A record is stored as its encoding, in the allocation that the log and outgoing messages share. Reads
//! return undecoded copies. Only [`Store::get`] and [`Store::records`], which lend records, keep unpacked
//! ones.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::config::{CacheConfig, Table};
use super::error::CacheError;
use super::pattern::{PatternError, RecordPattern};
use super::term::{Marks, Record, ScratchBuffer, Term, encoded_field};
use super::version::{Epoch, Lineage, Version};

mod absorb;
mod bag;
mod counters;
mod eviction;
mod exchange;
mod expiry;
mod index;
mod journal;
mod ledger;
mod loaded;
mod pairs;
mod purge;
mod purged;
mod slot;
mod spared;
mod stamp;
#[cfg(test)]
mod tests;
mod uses;

use eviction::Policy;
pub use exchange::{Chunk, Cursor, Loser, MergePlan, SnapshotHeader};
use expiry::Deadlines;
use index::Slots;
pub use ledger::Digest;
use ledger::Ledger;
pub(crate) use ledger::OVERHEAD;
use purge::PurgeQueue;
pub(crate) use purge::{TOMBSTONE_DIVISOR, TombstoneLifetime};
use purged::PurgedKeys;
use slot::Slot;
use stamp::Epochs;
pub(crate) use uses::KeyUse;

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

    pub(crate) fn record_mut(&mut self) -> Option<&mut Record> {
        match self {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => Some(record),
            Entry::DeletedKey { .. } | Entry::DeletedAll { .. } => None,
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

impl Write {
    /// Calls `visit` for each record that the write stores or deletes.
    pub(crate) fn for_each_record(&mut self, visit: &mut impl FnMut(&mut Record)) {
        match self {
            Write::Put(record) => visit(record),
            Write::DeleteRecords(records) => records.iter_mut().for_each(visit),
            Write::Merge(entries) => entries.iter_mut().filter_map(Entry::record_mut).for_each(visit),
            Write::DeleteKeys(_) | Write::DeleteAll | Write::Nothing => {}
        }
    }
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
    /// The write contains an invalid term, or a record without a key field.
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

/// The records and tombstones of one partition. See the [module documentation](self).
///
/// The methods are grouped into reads, writes, and the exchange with other replicas (snapshots, merges and
/// purging).
#[derive(Clone, Debug)]
pub struct Store {
    table: Table,
    key_field: usize,
    slots: Slots,
    epochs: Epochs,
    ledger: Ledger,
    lineage: Lineage,
    applied: Option<Version>,
    /// The version of the latest delete of everything. No slot holds a version at or below it.
    floor: Option<Version>,
    purged_through: Option<Version>,
    purge_queue: PurgeQueue,
    /// `None` unless a merge may be due.
    purged_keys: Option<Box<PurgedKeys>>,
    /// `None` unless this side may lose that merge.
    spared: Option<Box<spared::Spared>>,
    deadlines: Deadlines,
    /// `None` while nothing is evicted.
    policy: Option<Box<Policy>>,
    /// `None` unless a reader has asked for changes in this epoch.
    journal: Option<Box<journal::Journal>>,
    /// The number of records that applied writes have removed.
    removals: u64,
}

impl Store {
    /// Creates an empty store with no open epoch.
    pub fn new(config: &CacheConfig) -> Self {
        Self {
            table: config.table,
            key_field: config.key_field,
            slots: Slots::new(config.key_field),
            epochs: Epochs::default(),
            ledger: Ledger::default(),
            lineage: Lineage::default(),
            applied: None,
            floor: None,
            purged_through: None,
            purge_queue: PurgeQueue::default(),
            purged_keys: None,
            spared: None,
            deadlines: Deadlines::default(),
            policy: config.max_memory.map(|_| Box::default()),
            journal: None,
            removals: 0,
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
    /// before this version may hold deleted records.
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
            freed += self.slots.get(key).map_or(0, |slot| slot.freed_by(record, self.table));
        }
        all.saturating_sub(freed)
    }

    /// Returns [`Self::bytes`] after adding tombstones for `keys`, or `None` if any of the keys already has a
    /// record or a tombstone.
    pub(crate) fn bytes_after_deletes(&self, keys: &[Term]) -> Option<u64> {
        let each = |key: &Term| key.encoded_len() as u64 + OVERHEAD;
        let absent = |key: &Term| self.slots.get(key).is_none();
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
        self.slots.values().flat_map(Slot::live).for_each(|(record, version)| digest.add(&record, &version));
        digest
    }

    /// Returns the records of a key with their versions, in value order. They stay unpacked in the store
    /// until the key changes; [`Store::read`] has no such cost.
    pub fn get(&self, key: &Term) -> impl Iterator<Item = (&Record, &Version)> {
        self.slots.find_term(key).into_iter().flat_map(|id| self.slots.lend(id))
    }

    /// Returns copies of the records of a key, in value order, and counts that as a use of the key.
    pub(crate) fn records_of(&self, key: &Term) -> Vec<Record> {
        self.lookup(ScratchBuffer::of(key).bytes())
    }

    /// Like [`Store::records_of`], for an encoded key.
    pub(crate) fn lookup(&self, key: &[u8]) -> Vec<Record> {
        match self.use_slot(key) {
            Some(Slot::Bag(bag)) => bag.live().map(|(record, _)| record).collect(),
            slot => slot.and_then(Slot::record).map_or_else(Vec::new, |record| vec![record]),
        }
    }

    /// Looks up an encoded key on behalf of a caller, which protects it from eviction.
    fn use_slot(&self, key: &[u8]) -> Option<&Slot> {
        let id = self.slots.find(key)?;
        let slot = self.slots.at(id).filter(|slot| !matches!(slot, Slot::Deleted { .. }))?;
        self.policy.iter().for_each(|policy| policy.record_use(id));
        Some(slot)
    }

    /// Returns the marks of the record that a set holds under the key of `record`.
    pub(crate) fn marks_of(&self, record: &Record) -> Marks {
        match self.slot_of(record) {
            Some(Slot::Live { marks, .. }) => *marks,
            Some(Slot::Deleted { .. } | Slot::Bag(_)) | None => Marks::default(),
        }
    }

    fn slot_of(&self, record: &Record) -> Option<&Slot> {
        self.slots.at(self.slots.find(encoded_field(record.encoded(), self.key_field)?)?)
    }

    /// Returns the records of a key, with a version by which the results of two replicas can be compared.
    pub fn read(&self, key: &Term) -> Read {
        // A key without a slot either never existed, or was deleted at or before one of the two watermarks.
        let decided = self.slots.get(key).and_then(Slot::version).or_else(|| self.purged_through.clone());
        Read { records: self.records_of(key), version: decided.max(self.floor.clone()) }
    }

    /// Returns all records with their versions, in key order and then in value order. They stay unpacked in
    /// the store until their keys change; [`Store::fold`] has no such cost.
    pub fn records(&self) -> impl Iterator<Item = (&Record, &Version)> {
        self.slots.iter_from(None).flat_map(|(id, _)| self.slots.lend(id))
    }

    /// Returns copies of the records in the order of [`Store::records`], starting at the key `from`.
    pub(crate) fn records_from<'a>(&'a self, from: Option<&Term>) -> impl Iterator<Item = Record> + use<'a> {
        self.slots.iter_from(from).flat_map(|(_, slot)| slot.records())
    }

    /// Folds over all records, in the order of [`Store::records`].
    pub fn fold<A>(&self, start: A, mut f: impl FnMut(A, &Record) -> A) -> A {
        self.records_from(None).fold(start, |folded, record| f(folded, &record))
    }

    /// Returns the values of the pattern's variables for each matching record, in the order of
    /// [`Store::records`].
    ///
    /// # Errors
    /// Returns [`PatternError::TooShort`] if the pattern lacks the key field.
    pub fn get_by_match(&self, pattern: &RecordPattern) -> Result<Vec<Vec<Term>>, PatternError> {
        Ok(self.candidates(pattern)?.filter_map(|(record, _)| pattern.bindings(&record)).collect())
    }

    /// Returns the matching records, in the order of [`Store::records`].
    ///
    /// # Errors
    /// The same as for [`Store::get_by_match`].
    pub fn match_object(&self, pattern: &RecordPattern) -> Result<Vec<Record>, PatternError> {
        Ok(self
            .candidates(pattern)?
            .map(|(record, _)| record)
            .filter(|record| pattern.fits(record))
            .collect())
    }

    /// Returns the records that have the pattern's arity and its exact fields, without decoding any. A
    /// pattern that fixes the key visits only that key.
    fn candidates<'a>(
        &'a self,
        pattern: &RecordPattern,
    ) -> Result<impl Iterator<Item = (Record, Version)> + use<'a>, PatternError> {
        pattern.reaches(self.key_field, "key_field")?;
        let (one, all) = match pattern.exact(self.key_field) {
            Some(key) => (self.use_slot(ScratchBuffer::of(&key).bytes()), None),
            None => (None, Some(self.slots.values())),
        };
        let arity = pattern.arity();
        let exact = |field| Some((field, ScratchBuffer::of(&pattern.exact(field)?)));
        let exact: Vec<_> = (0..arity).filter_map(exact).collect();
        let records = one.into_iter().chain(all.into_iter().flatten()).flat_map(Slot::live);
        Ok(records.filter(move |(record, _)| {
            record.len() == arity
                && exact.iter().all(|(at, term)| encoded_field(record.encoded(), *at) == Some(term.bytes()))
        }))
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
            removed.push((key.clone(), version));
            if !self.table.is_set() && records.last() != Some(&record) {
                records.push(record.with_deadline(None));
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
                self.journal = None;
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
    /// follows a gap, or contains an invalid term or a record without a key.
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
        match &mut self.applied {
            Some(applied) if applied.epoch == version.epoch => applied.seq = version.seq,
            applied => *applied = Some(version.clone()),
        }
        let removed = self.execute(write, version, now);
        self.removals += removed;
        self.expire(now);
        Ok(Step::Applied { removed })
    }

    /// Checks that the counters and the indexes match the contents, that no slot is empty or holds a version
    /// at or below the low watermark, and that the lineage is well-formed.
    ///
    /// # Errors
    /// Returns a description of the first violated invariant.
    pub fn check_invariants(&self) -> Result<(), String> {
        let mut ledger = Ledger::default();
        self.slots.check()?;
        for slot in self.slots.values() {
            slot.count(&mut ledger);
            slot.bag().map_or(Ok(()), |bag| bag.check(self.key_field, self.table))?;
            if self.floor.as_ref().is_some_and(|floor| slot.reaches_down_to(floor)) {
                let key = slot.decode_key(self.key_field);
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
