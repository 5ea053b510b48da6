//! The versioned store of one partition, as held by the primary and by each backup.
//!
//! The store is sans-IO and deterministic: the caller passes in the time, and equal inputs produce equal stores.
//!
//! # Terms
//! These add to the terms in `cache/mod.rs`.
//!
//! * A *slot* is the state of one key.
//! * An *entry* is a versioned put or delete. To *absorb* it is to apply it unless a higher version overrides it.
//! * The *open* epoch is the newest one in the store's lineage.
//!
//! # Convergence
//! Every write has a [`Version`], and conflicts are resolved by last-writer-wins on versions. Deletes are
//! kept as tombstones, so a late entry never overrides a newer one. Absorbing [`Entry`] values is therefore
//! commutative and idempotent, as in a state-based CRDT. This lets a snapshot be taken in chunks while writes
//! continue ([`Store::chunk`]), and lets the two sides of a network split be merged (`Store::plan_adoption`).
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
//! A tombstone is kept until all owners have it and `tombstone_ttl` has elapsed ([`Store::purge`]), or its space is
//! needed. While no merge is due, only 2 MiB of tombstones per cache are kept for that long. [`Store::purged_through`]
//! records how far tombstones have been purged. A replica that was last in sync before that version may still hold
//! deleted records. The store therefore remembers the keys of the tombstones that it purges while a node is missing,
//! and a merge does not adopt the other side's records of those keys.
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
//! return undecoded copies.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::config::{CacheConfig, Table};
use super::error::CacheError;
use super::logs::{Logs, Operation};
use super::pattern::{PatternError, RecordPattern};
use super::term::{Marks, Record, ScratchBuffer, Term, encoded_field, split_byte_string};
use super::version::{Epoch, Lineage, Version};

// `Store` connects parts that each own one concern. Its own methods continue in `absorb` (the changes to the slots), in
// `exchange`, `counters` and `loaded` (snapshots and merges), in `pairs` (borrowing reads), and in `logs` (a history).
mod absorb;
mod bag;
mod counters;
#[cfg(any(test, feature = "testing"))]
mod digest;
mod eviction;
mod exchange;
mod expiry;
mod filter;
mod heap;
mod index;
mod journal;
mod ledger;
mod loaded;
mod logs;
mod pairs;
mod position;
mod purge;
mod purged;
mod retention;
mod slot;
mod spared;
mod stamp;
#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "testing"))]
pub(crate) use digest::Digest;
use eviction::Policy;
pub(crate) use eviction::{Evictable, KeyUse};
pub use exchange::Loser;
pub(crate) use exchange::Purges;
pub(crate) use exchange::{Cursor, SnapshotHeader};
use expiry::Deadlines;
use heap::HeapCosts;
use index::{SLOT_BYTES, SlotId, Slots, TIGHT_FREE_DIVISOR};
use journal::Journal;
use ledger::Ledger;
pub(crate) use ledger::OVERHEAD;
pub(crate) use pairs::Pair;
use position::{LogPosition, Order};
pub(crate) use purge::{TOMBSTONE_DIVISOR, TombstoneLifetime};
pub(crate) use purged::{PurgedCursor, PurgedKeys};
use retention::{Contents, Retention};
use slot::Slot;
use stamp::Epochs;

/// A versioned fact about a partition. A store's contents depend only on the set of entries that it has
/// absorbed, not on their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entry {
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
    pub(crate) fn version(&self) -> &Version {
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
pub(crate) enum Write {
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
    /// Changes the logs of a history.
    Log(Box<Operation>),
}

impl Write {
    /// Calls `visit` for each record that the write stores or deletes.
    pub(crate) fn for_each_record(&mut self, visit: &mut impl FnMut(&mut Record)) {
        match self {
            Write::Put(record) => visit(record),
            Write::DeleteRecords(records) => {
                for record in records {
                    visit(record);
                }
            }
            Write::Merge(entries) => {
                for record in entries.iter_mut().filter_map(Entry::record_mut) {
                    visit(record);
                }
            }
            Write::DeleteKeys(_) | Write::DeleteAll | Write::Nothing | Write::Log(_) => {}
        }
    }
}

/// The result of a successful [`Store::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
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
pub(crate) enum ApplyError {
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
pub(crate) enum EpochError {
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
#[cfg(any(test, feature = "testing"))]
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Read {
    /// The records in value order, possibly none.
    pub records: Vec<Record>,
    /// The last write that affected the key. For an absent key, this is the version of its tombstone or an
    /// upper bound on it, if known. Of two replicas, the one with the higher version is more recent.
    pub version: Option<Version>,
}

/// The planned effect of a delete by pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Removal {
    /// The log entry that performs the delete on every owner.
    pub write: Write,
    /// The key and the current version of each matching record.
    pub removed: Vec<(Term, Version)>,
}

/// The records and tombstones of one partition. See the [module documentation](self).
///
/// The methods are grouped into reads, writes, tombstones, memory, and the exchange with other replicas (snapshots and
/// merges).
#[derive(Clone, Debug)]
pub(crate) struct Store {
    table: Table,
    key_field: usize,
    slots: Slots,
    epochs: Epochs,
    ledger: Ledger,
    position: LogPosition,
    /// The version of the latest delete of everything. No slot holds a version at or below it.
    floor: Option<Version>,
    retention: Retention,
    deadlines: Deadlines,
    /// The state of the eviction policy. `None` if this node has no memory limit and has not evicted for another owner
    /// or received a report of key uses.
    policy: Option<Box<Policy>>,
    /// The recently changed keys. `None` until `changed_keys` is called, and again after a new epoch, memory pressure or
    /// a delete of everything.
    journal: Option<Box<Journal>>,
    /// The number of records that applied writes have removed.
    removals: u64,
    /// Until this time, the primary of a history refuses new idempotency keys, because an owner is full of them.
    keys_refused_until: Duration,
    /// `None` until a primary has opened the logs of a history.
    logs: Option<Box<Logs>>,
}

impl Store {
    /// Creates an empty store with no open epoch.
    pub(crate) fn new(config: &CacheConfig) -> Self {
        Self {
            table: config.table,
            key_field: config.key_field,
            slots: Slots::new(config.key_field),
            epochs: Epochs::default(),
            ledger: Ledger::default(),
            position: LogPosition::default(),
            floor: None,
            retention: Retention::default(),
            deadlines: Deadlines::default(),
            policy: config.max_memory.map(|_| Box::default()),
            journal: None,
            removals: 0,
            keys_refused_until: Duration::ZERO,
            logs: None,
        }
    }

    // Reads.

    /// Returns the version of the last applied write.
    pub(crate) fn applied(&self) -> Option<&Version> {
        self.position.applied()
    }

    /// Returns the open epoch, if any.
    pub(crate) fn epoch(&self) -> Option<&Epoch> {
        self.lineage().epoch()
    }

    /// Returns the store's epoch history.
    pub(crate) fn lineage(&self) -> &Lineage {
        self.position.lineage()
    }

    /// Returns the low watermark: the version of the latest delete of everything, if any.
    pub(crate) fn floor(&self) -> Option<&Version> {
        self.floor.as_ref()
    }

    /// Returns the version up to which tombstones may have been purged. A replica that was last in sync
    /// before this version may hold deleted records.
    pub(crate) fn purged_through(&self) -> Option<&Version> {
        self.retention.purged().through()
    }

    /// Returns the number of records, not counting tombstones.
    pub(crate) fn len(&self) -> u64 {
        self.ledger.records()
    }

    /// Returns `true` if the store has no records and no logs. It may still have tombstones.
    pub(crate) fn is_empty(&self) -> bool {
        self.ledger.records() == 0 && self.logs().is_none_or(Logs::is_empty)
    }

    /// Returns the accounted size in bytes: the encoding of each record and tombstone, plus a fixed overhead
    /// for each, and the memory of the logs.
    pub(crate) fn bytes(&self) -> u64 {
        self.ledger.record_bytes() + self.ledger.tombstone_bytes() + self.log_bytes()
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
            let Some(key) = record.get(self.key_field) else { continue };
            let is_first_put_of_key = keys.insert(key);
            if is_first_put_of_key && let Some(slot) = self.slots.get(key) {
                freed += slot.freed_by(record, self.table);
            }
        }
        all.saturating_sub(freed)
    }

    /// Returns [`Self::bytes`] after adding tombstones for `keys`, or `None` if any of the keys already has a
    /// record or a tombstone.
    pub(crate) fn bytes_after_deletes(&self, keys: &[Term]) -> Option<u64> {
        if keys.iter().any(|key| self.slots.get(key).is_some()) {
            return None;
        }
        let added: u64 = keys.iter().map(|key| key.encoded_len() as u64 + OVERHEAD).sum();
        Some(self.bytes() + added)
    }

    /// Returns the number of key and record tombstones.
    pub(crate) fn tombstones(&self) -> u64 {
        self.ledger.tombstones()
    }

    /// Computes a digest of all records and their versions, in linear time. It does not depend on tombstones
    /// or on the order in which entries arrived.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn digest(&self) -> Digest {
        let mut digest = Digest::default();
        for slot in self.slots.values() {
            for (record, version) in slot.live() {
                digest.add(&record, &version);
            }
        }
        digest
    }

    /// Returns copies of the records of a key with their versions, in value order.
    #[cfg(feature = "testing")]
    pub(crate) fn get(&self, key: &Term) -> impl Iterator<Item = (Record, Version)> {
        self.slots.get(key).into_iter().flat_map(Slot::live)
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

    /// Looks up an encoded key for a read, and counts that as a use, which protects the key from eviction. Returns
    /// `None` for a set's tombstone.
    fn use_slot(&self, key: &[u8]) -> Option<&Slot> {
        let id = self.slots.find(key)?;
        let slot = self.slots.at(id).filter(|slot| !matches!(slot, Slot::Deleted { .. }))?;
        self.record_use(id);
        Some(slot)
    }

    #[inline]
    fn record_use(&self, id: SlotId) {
        if let Some(policy) = &self.policy {
            policy.record_use(id);
        }
    }

    /// Returns the marks of the record that a set holds under the key of `record`. Marks are flags that a merge needs:
    /// whether `get_or_load` has stored the record, and which of its fields are counters that only increments have
    /// changed.
    pub(crate) fn marks_of(&self, record: &Record) -> Marks {
        match self.slot_of(record) {
            Some(Slot::Live { marks, .. }) => *marks,
            Some(Slot::Deleted { .. } | Slot::Bag(_)) | None => Marks::default(),
        }
    }

    fn slot_of(&self, record: &Record) -> Option<&Slot> {
        let key = encoded_field(record.encoded(), self.key_field)?;
        let id = self.slots.find(key)?;
        self.slots.at(id)
    }

    /// Returns the records of a key, with a version by which the results of two replicas can be compared.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn read(&self, key: &Term) -> Read {
        // A key without a slot either never existed, or was deleted at or before `purged_through` or `floor`.
        let decided = self.slots.get(key).and_then(Slot::version).or_else(|| self.purged_through().cloned());
        Read { records: self.records_of(key), version: decided.max(self.floor.clone()) }
    }

    /// Returns copies of all records with their versions, in key order and then in value order.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn records(&self) -> impl Iterator<Item = (Record, Version)> {
        self.slots.values().flat_map(Slot::live)
    }

    /// Returns copies of the records in key order and then in value order, starting at the key `from`.
    pub(crate) fn records_from<'a>(&'a self, from: Option<&Term>) -> impl Iterator<Item = Record> + use<'a> {
        self.slots.iter_from(from).flat_map(|(_, slot)| slot.records())
    }

    /// Returns the values of the pattern's variables for each matching record, in the order of
    /// [`Store::records_from`].
    ///
    /// # Errors
    /// Returns [`PatternError::TooShort`] if the pattern lacks the key field.
    pub(crate) fn get_by_match(&self, pattern: &RecordPattern) -> Result<Vec<Vec<Term>>, PatternError> {
        Ok(self.candidates(pattern)?.filter_map(|(record, _)| pattern.bindings(&record)).collect())
    }

    /// Returns the matching records, in the order of [`Store::records_from`].
    ///
    /// # Errors
    /// The same as for [`Store::get_by_match`].
    pub(crate) fn match_object(&self, pattern: &RecordPattern) -> Result<Vec<Record>, PatternError> {
        let candidates = self.candidates(pattern)?.map(|(record, _)| record);
        Ok(candidates.filter(|record| pattern.fits(record)).collect())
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
        let encode_if_exact = |field| Some((field, ScratchBuffer::of(&pattern.exact(field)?)));
        let exact: Vec<_> = (0..arity).filter_map(encode_if_exact).collect();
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
    pub(crate) fn plan_delete_match(&self, pattern: &RecordPattern) -> Result<Removal, PatternError> {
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

    /// Returns the keys with `prefix` that may have changed since the store applied `since`, or `None` if it cannot
    /// tell. The store records their changes from now on.
    #[cfg_attr(not(feature = "history"), allow(dead_code, reason = "only histories ask for changes"))]
    pub(crate) fn changed_keys(
        &mut self,
        prefix: &'static [u8],
        since: Option<&Version>,
    ) -> Option<impl Iterator<Item = &[u8]> + use<'_>> {
        let applied = self.position.applied()?;
        if self.journal.as_ref().is_none_or(|journal| journal.prefix() != prefix) {
            self.journal = Some(Box::new(Journal::new(prefix, applied.seq)));
        }
        let since = since?;
        if since.epoch != applied.epoch || since.seq > applied.seq {
            return None;
        }
        self.journal.as_ref()?.changed_since(since.seq)
    }

    /// Returns the time at which to call [`Store::expire`]. No record expires earlier.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.next()
    }

    /// Returns the number of records that applied writes have removed from this store.
    pub(crate) fn removals(&self) -> u64 {
        self.removals
    }

    // Writes.

    /// Opens an epoch that continues from `base`, the last write before it. Reopening the current epoch with
    /// the same base is a no-op.
    ///
    /// # Errors
    /// Returns an [`EpochError`], and leaves the store unchanged, unless the epoch is newer than both the
    /// open epoch and `base`, and `base` is the last applied write.
    pub(crate) fn open_epoch(&mut self, epoch: &Epoch, base: Option<&Version>) -> Result<(), EpochError> {
        let is_new = self.position.open_epoch(epoch, base)?;
        if is_new {
            self.journal = None;
        }
        Ok(())
    }

    /// Returns the version that the next write must have, or `None` if no epoch is open.
    pub(crate) fn next_version(&self) -> Option<Version> {
        let epoch = self.epoch()?.clone();
        Some(Version { epoch, seq: self.position.next_seq() })
    }

    /// Applies the next write of the open epoch. The age of its tombstones is measured from `now`.
    ///
    /// # Errors
    /// Returns an [`ApplyError`], and leaves the store unchanged, if the write belongs to another epoch,
    /// follows a gap, or contains an invalid term or a record without a key.
    pub(crate) fn apply(
        &mut self,
        write: &Write,
        version: &Version,
        now: Duration,
    ) -> Result<Step, ApplyError> {
        if self.position.order_of(version)? == Order::AlreadyApplied {
            return Ok(Step::Duplicate);
        }
        self.check(write)?;
        self.position.advance(version);
        let removed = self.execute(write, version, now);
        self.removals += removed;
        self.expire(now);
        Ok(Step::Applied { removed })
    }

    // Tombstones.

    pub(crate) fn retention(&self) -> &Retention {
        &self.retention
    }

    pub(crate) fn retention_mut(&mut self) -> &mut Retention {
        &mut self.retention
    }

    /// Purges the tombstones that are at least `ttl` old and that every owner has, and returns their number.
    ///
    /// `all_have` is the last write that all owners have applied. Tombstones are visited in arrival order, up
    /// to the first that is not yet due. At most `max` queue entries are removed, which bounds the duration
    /// of a call.
    pub(crate) fn purge(&mut self, now: Duration, ttl: Duration, all_have: &Version, max: usize) -> usize {
        self.purge_older(now, TombstoneLifetime::fixed(ttl), all_have, max)
    }

    /// Like [`Store::purge`], with a lifetime that can depend on the size of the tombstones.
    pub(crate) fn purge_older(
        &mut self,
        now: Duration,
        lifetime: TombstoneLifetime,
        all_have: &Version,
        max: usize,
    ) -> usize {
        self.purge_with(|retention, contents| retention.purge_older(contents, now, lifetime, all_have, max))
    }

    /// Returns the tombstones' budget in bytes if they exceed it, so that the caller purges down to it. The budget is
    /// at most `max / divisor` of a partition of `max` bytes, and excludes the space that the records need after
    /// growing by `growth`.
    pub(crate) fn exceeded_tombstone_budget(&self, max: u64, divisor: u64, growth: u64) -> Option<u64> {
        let needed_by_records = self.ledger.record_bytes().saturating_add(growth);
        let budget = max.saturating_sub(needed_by_records).min(max / divisor);
        if self.ledger.tombstone_bytes() > budget { Some(budget) } else { None }
    }

    /// Purges the oldest tombstones that every owner has, whatever their age, until the rest fit in `budget` bytes.
    pub(crate) fn purge_down_to(&mut self, budget: u64, all_have: &Version) {
        self.purge_with(|retention, contents| retention.purge_down_to(contents, budget, all_have));
    }

    /// Purges the tombstones of this store's own evictions that every owner has. The tombstones of ordinary deletes
    /// stay, because a merge may need them.
    pub(crate) fn purge_evictions(&mut self, all_have: &Version) {
        self.purge_with(|retention, contents| retention.purge_evictions(contents, all_have));
    }

    /// Runs `purge`, and then frees the slots that it has removed.
    fn purge_with<T>(&mut self, purge: impl FnOnce(&mut Retention, Contents<'_>) -> T) -> T {
        let contents =
            Contents { slots: &mut self.slots, ledger: &mut self.ledger, epochs: &mut self.epochs };
        let result = purge(&mut self.retention, contents);
        self.compact();
        result
    }

    /// Remembers the keys that came with the snapshot which has filled this store.
    pub(crate) fn inherit_purged_keys(&mut self, keys: PurgedKeys) {
        self.retention.inherit_purged_keys(keys, &mut self.epochs);
    }

    /// Sets whether to keep, beyond their lifetime, the tombstones of the records that the other side of a split may
    /// still have. A minority keeps them until the merge, which would otherwise restore those records.
    pub(crate) fn spare_deletes(&mut self, spares: bool) {
        self.retention.spare_deletes(spares, self.position.applied());
    }

    // Memory and eviction.

    /// Estimates the heap memory of the records, tombstones, logs and indexes, in bytes.
    pub(crate) fn heap_bytes(&self) -> u64 {
        let costs = HeapCosts::of(self.table);
        let policy = self.policy.as_deref().map_or(0, Policy::heap_bytes);
        let indexes = self.slots.heap_bytes() + self.deadlines.heap_bytes() + policy;
        costs.all_records(&self.ledger)
            + self.slots.len() as u64 * costs.per_key()
            + self.tombstone_heap_bytes()
            + self.retention.merge_heap_bytes()
            + self.journal_bytes()
            + self.log_bytes()
            + indexes as u64
    }

    /// Estimates the part of a history's [`Store::heap_bytes`] that no read can increase: the records other than empty
    /// heads, and the tombstones and the keys of purged deletes that are kept for a merge.
    pub(crate) fn ranked_heap_bytes(&self) -> u64 {
        // The fixed overhead is about that of a record's allocation and indexes, whose actual sizes reads can change.
        let records = self.ledger.record_bytes() - self.ledger.empty_head_bytes();
        let tombstones = if self.retention.has_skipped_deletes() { self.tombstone_heap_bytes() } else { 0 };
        records + tombstones + self.retention.merge_heap_bytes()
    }

    /// Frees what a history's store can do without: the journal, and nearly all unused slots.
    pub(crate) fn shed(&mut self) {
        self.journal = None;
        self.compact_beyond(TIGHT_FREE_DIVISOR);
    }

    /// Returns the part of [`Store::heap_bytes`] that the records would take by themselves.
    pub(crate) fn record_heap_bytes(&self) -> u64 {
        let costs = HeapCosts::of(self.table);
        let keys = self.len().min(self.slots.len() as u64);
        let per_key = SLOT_BYTES as u64 + costs.per_key();
        costs.all_records(&self.ledger) + keys * per_key
    }

    /// Returns the part of [`Store::bytes`] that the [empty heads](super::kind::is_empty_head) of logs take.
    pub(crate) fn empty_head_bytes(&self) -> u64 {
        self.ledger.empty_head_bytes()
    }

    /// Returns the number of records to evict, so that [`Store::record_heap_bytes`] is about `floor`.
    pub(crate) fn records_above(&self, floor: u64) -> u64 {
        let bytes = self.record_heap_bytes();
        let each = bytes.checked_div(self.len()).unwrap_or(0).max(1);
        bytes.saturating_sub(floor).div_ceil(each)
    }

    /// Returns the part of [`Store::heap_bytes`] that purging all tombstones certainly frees.
    pub(crate) fn tombstone_heap_bytes(&self) -> u64 {
        HeapCosts::of(self.table).all_tombstones(&self.ledger) + self.retention.queue().heap_bytes() as u64
    }

    /// Returns the bytes that evicting a record frees on average, or `None` if there are no records.
    pub(crate) fn mean_record_bytes(&self) -> Option<u64> {
        HeapCosts::of(self.table).mean_record(&self.ledger)
    }

    /// Chooses keys whose records take at least `bytes`, or fewer if the store has very few records. The primary evicts
    /// them with an ordinary delete, so that all replicas stay equal.
    pub(crate) fn plan_eviction(&mut self, bytes: u64) -> Vec<Term> {
        let policy = self.policy.get_or_insert_with(|| Box::new(Policy::tracking(&self.slots)));
        let costs = HeapCosts::of(self.table);
        policy
            .plan(bytes, &self.slots, costs, eviction::skipped_bytes(&self.ledger, costs), |_| Evictable::Now)
    }

    /// Chooses keys whose records take at least `bytes`, among the byte strings that are `evictable`.
    pub(crate) fn plan_eviction_among(
        &mut self,
        bytes: u64,
        evictable: impl Fn(&[u8]) -> Evictable,
    ) -> Vec<Term> {
        let policy = self.policy.get_or_insert_with(|| Box::new(Policy::tracking(&self.slots)));
        let evictable =
            |id| split_byte_string(self.slots.key(id)).map_or(Evictable::Now, |(key, _)| evictable(key));
        policy.plan(bytes, &self.slots, HeapCosts::of(self.table), None, evictable)
    }

    pub(crate) fn refuse_keys_until(&mut self, time: Duration) {
        self.keys_refused_until = time;
    }

    pub(crate) fn refuses_keys(&self, now: Duration) -> bool {
        now < self.keys_refused_until
    }

    /// Marks the next write as an eviction, whose tombstones need not wait for their lifetime.
    pub(crate) fn expect_eviction(&mut self) {
        self.retention.queue_mut().expect_eviction(self.position.next_seq());
        // Without the journal, the callers of `changed_keys` read all their keys again. That counts as a use, and
        // protects these keys from later evictions.
        self.journal = None;
    }

    /// Returns the keys whose use count or eviction queue has changed since they were last returned: about `max_bytes`
    /// of them, and at least one. The caller reports them to other owners, so that a key that is read on any replica is
    /// protected from eviction.
    pub(crate) fn take_uses(&mut self, max_bytes: usize) -> Vec<KeyUse> {
        match &mut self.policy {
            Some(policy) => policy.take_uses(&self.slots, max_bytes),
            None => Vec::new(),
        }
    }

    /// Makes [`Store::take_uses`] return every key in use again, for an owner that has not received the earlier
    /// reports.
    pub(crate) fn repeat_uses(&self) {
        if let Some(policy) = &self.policy {
            policy.repeat_reports();
        }
    }

    /// Updates the eviction policy with the use counts that another replica has reported. Ignores the keys that this
    /// store lacks.
    pub(crate) fn adopt_uses(&mut self, uses: &[KeyUse], is_primary: bool) {
        let policy = self.policy.get_or_insert_with(|| Box::new(Policy::tracking(&self.slots)));
        for (key, mark) in uses {
            if let Some(id) = self.slots.find_term(key) {
                policy.adopt_mark(id, *mark, is_primary);
            }
        }
    }

    /// Checks that the counters and the indexes match the contents, that no slot is empty or holds a version
    /// at or below the low watermark, and that the lineage is well-formed.
    ///
    /// # Errors
    /// Returns a description of the first violated invariant.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        let mut ledger = Ledger::default();
        self.slots.check()?;
        for slot in self.slots.values() {
            slot.count(&mut ledger);
            if let Some(bag) = slot.bag() {
                bag.check(self.key_field, self.table)?;
            }
            if self.floor.as_ref().is_some_and(|floor| slot.reaches_down_to(floor)) {
                let key = slot.decode_key(self.key_field);
                return Err(format!("key {key} has a version at or below the low watermark"));
            }
        }
        if ledger != self.ledger {
            return Err(format!("recount {ledger:?} differs from the running totals {:?}", self.ledger));
        }
        if !self.lineage().is_sound() {
            return Err(format!("malformed lineage: {:?}", self.lineage()));
        }
        self.logs().map_or(Ok(()), Logs::check_invariants)
    }
}
