//! The records and tombstones of one key.
//!
//! A set's key is a last-writer-wins register that holds a record or a tombstone. A bag's key holds the
//! versions of each distinct record, plus optional tombstones for the whole key and for individual records.
//!
//! # Invariants
//! * Every live version is higher than the tombstones that cover it.
//! * The live versions of a record are strictly ascending. Only a `DuplicateBag` has more than one.
//! * Every change is reported to the store's [`Ledger`].

use std::collections::BTreeMap;

use super::ledger::{Ledger, OVERHEAD};
use super::{Entry, QueuedTombstone};
use crate::cache::config::Table;
use crate::cache::term::{Record, Term};
use crate::cache::version::Version;

/// The effect of absorbing one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) changed: bool,
    /// The number of records removed, not counting replaced ones.
    pub(super) removed: u64,
}

impl Change {
    pub(super) const NONE: Self = Self { changed: false, removed: 0 };
    const DONE: Self = Self { changed: true, removed: 0 };
}

/// The state of one key.
#[derive(Clone, Debug)]
pub(super) enum Slot {
    /// A set's key with neither a record nor a tombstone. The store never retains an empty slot.
    Empty,
    /// A set's key: a record, or a tombstone if `record` is `None`.
    Single { version: Version, record: Option<Record> },
    /// A bag's key.
    Bag(Bag),
}

/// The state of one key in a bag.
#[derive(Clone, Debug, Default)]
pub(super) struct Bag {
    /// The key's tombstone. It covers all records of the key up to and including this version.
    tombstone: Option<Version>,
    /// Sorted by record, which is why reads return a key's records in value order.
    records: BTreeMap<Record, Instances>,
}

/// The instances of one distinct record in a bag.
#[derive(Clone, Debug, Default)]
pub(super) struct Instances {
    /// The record's tombstone. It covers all instances up to and including this version.
    tombstone: Option<Version>,
    /// The versions of the live instances, in ascending order. A `Bag` has at most one.
    live: Vec<Version>,
}

impl Instances {
    /// Removes the instances up to and including `version`, and returns their number.
    fn remove_through(&mut self, record: &Record, version: &Version, ledger: &mut Ledger) -> u64 {
        let removed = self.live.partition_point(|instance| instance <= version);
        self.live.drain(..removed).for_each(|_| ledger.remove_record(record));
        removed as u64
    }

    fn clear_tombstone(&mut self, record: &Record, ledger: &mut Ledger) {
        if self.tombstone.take().is_some() {
            ledger.remove_record_tombstone(record);
        }
    }

    fn is_empty(&self) -> bool {
        self.tombstone.is_none() && self.live.is_empty()
    }
}

impl Bag {
    /// Removes the instances and record tombstones up to and including `version`. Returns the number of
    /// instances removed.
    fn remove_through(&mut self, version: &Version, ledger: &mut Ledger) -> u64 {
        let mut removed = 0;
        self.records.retain(|record, instances| {
            removed += instances.remove_through(record, version, ledger);
            if instances.tombstone.as_ref() <= Some(version) {
                instances.clear_tombstone(record, ledger);
            }
            !instances.is_empty()
        });
        removed
    }

    fn put(&mut self, record: &Record, version: &Version, table: Table, ledger: &mut Ledger) -> Change {
        if self.tombstone.as_ref() >= Some(version) {
            return Change::NONE;
        }
        if self.records.get(record).is_some_and(|instances| instances.tombstone.as_ref() >= Some(version)) {
            return Change::NONE;
        }
        let instances = self.records.entry(record.clone()).or_default();
        if table == Table::DuplicateBag {
            let Err(place) = instances.live.binary_search(version) else { return Change::NONE };
            instances.live.insert(place, version.clone());
        } else {
            if instances.live.last() >= Some(version) {
                return Change::NONE;
            }
            instances.remove_through(record, version, ledger);
            // The new instance is newer than the tombstone and rejects every older put, so the tombstone is
            // redundant.
            instances.clear_tombstone(record, ledger);
            instances.live.push(version.clone());
        }
        ledger.add_record(record);
        Change::DONE
    }

    /// Implements [`Slot::outcome`] for a bag.
    fn outcome(&self, entry: &Entry, table: Table) -> Option<Option<&Version>> {
        let given = entry.version();
        let tombstone = self.tombstone.as_ref().filter(|tombstone| *tombstone >= given);
        match entry {
            Entry::DeletedAll { .. } => None,
            Entry::DeletedKey { .. } => tombstone.map(|_| None),
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => {
                let instances = self.records.get(record);
                let deleted = instances
                    .and_then(|instances| instances.tombstone.as_ref())
                    .filter(|deleted| *deleted >= given);
                let live = instances.and_then(|instances| match table {
                    Table::DuplicateBag => instances.live.iter().find(|instance| *instance == given),
                    _ => instances.live.last().filter(|instance| *instance >= given),
                });
                match entry {
                    Entry::Put { .. } => match tombstone.max(deleted) {
                        Some(by) => Some(Some(by)),
                        None => live.map(|_| None),
                    },
                    // A later put of the record overrides this delete.
                    _ if table != Table::DuplicateBag && live.is_some_and(|instance| instance > given) => {
                        Some(live)
                    }
                    _ => tombstone.or(deleted).map(|_| None),
                }
            }
        }
    }

    fn delete_record(
        &mut self,
        record: &Record,
        version: &Version,
        table: Table,
        ledger: &mut Ledger,
    ) -> Change {
        if self.tombstone.as_ref() >= Some(version) {
            return Change::NONE;
        }
        if let Some(instances) = self.records.get(record) {
            let later = table != Table::DuplicateBag && instances.live.last() > Some(version);
            if later || instances.tombstone.as_ref() >= Some(version) {
                return Change::NONE;
            }
        }
        let instances = self.records.entry(record.clone()).or_default();
        let removed = instances.remove_through(record, version, ledger);
        if instances.tombstone.replace(version.clone()).is_none() {
            ledger.add_record_tombstone(record);
        }
        Change { changed: true, removed }
    }
}

impl Slot {
    pub(super) fn empty(table: Table) -> Self {
        if table.is_set() { Slot::Empty } else { Slot::Bag(Bag::default()) }
    }

    pub(super) fn is_empty(&self) -> bool {
        match self {
            Slot::Empty => true,
            Slot::Single { .. } => false,
            Slot::Bag(bag) => bag.tombstone.is_none() && bag.records.is_empty(),
        }
    }

    /// Returns the live records with their versions, in value order.
    pub(super) fn live(&self) -> impl Iterator<Item = (&Record, &Version)> {
        let (one, bag) = match self {
            Slot::Empty => (None, None),
            Slot::Single { version, record, .. } => (record.as_ref().map(|record| (record, version)), None),
            Slot::Bag(bag) => (None, Some(&bag.records)),
        };
        let bag = bag.into_iter().flatten();
        one.into_iter()
            .chain(bag.flat_map(|(record, instances)| instances.live.iter().map(move |v| (record, v))))
    }

    /// Clones the live records. A set, the common case, takes a fast path without an iterator.
    pub(super) fn records(&self) -> Vec<Record> {
        match self {
            Slot::Single { record: Some(record), .. } => vec![record.clone()],
            Slot::Single { record: None, .. } => Vec::new(),
            Slot::Empty | Slot::Bag(_) => self.live().map(|(record, _)| record.clone()).collect(),
        }
    }

    /// Returns the number of bytes that putting `record` would free by replacing a record or a tombstone.
    pub(super) fn freed_by(&self, key: &Term, record: &Record, table: Table) -> u64 {
        let len = match self {
            Slot::Empty => return 0,
            Slot::Single { record: Some(old), .. } => old.encoded_len(),
            Slot::Single { record: None, .. } => key.encoded_len(),
            Slot::Bag(bag) => match bag.records.get(record) {
                Some(instances) if table == Table::Bag && !instances.live.is_empty() => record.encoded_len(),
                _ => return 0,
            },
        };
        len as u64 + OVERHEAD
    }

    /// Returns the versions of the tombstones that cover a record in a bag: the key's and the record's own.
    pub(super) fn tombstones_covering(&self, record: &Record) -> impl Iterator<Item = &Version> {
        let bag = match self {
            Slot::Empty | Slot::Single { .. } => None,
            Slot::Bag(bag) => Some(bag),
        };
        let instances = bag.and_then(|bag| bag.records.get(record));
        bag.and_then(|bag| bag.tombstone.as_ref())
            .into_iter()
            .chain(instances.and_then(|c| c.tombstone.as_ref()))
    }

    /// Returns the highest version of any record or tombstone.
    pub(super) fn version(&self) -> Option<&Version> {
        match self {
            Slot::Empty => None,
            Slot::Single { version, .. } => Some(version),
            Slot::Bag(bag) => {
                let instances = bag
                    .records
                    .values()
                    .map(|instances| instances.live.last().max(instances.tombstone.as_ref()));
                instances.max().flatten().max(bag.tombstone.as_ref())
            }
        }
    }

    /// Returns the lowest version of any record or tombstone.
    pub(super) fn lowest(&self) -> Option<&Version> {
        match self {
            Slot::Empty => None,
            Slot::Single { version, .. } => Some(version),
            Slot::Bag(bag) => {
                let instances = bag
                    .records
                    .values()
                    .flat_map(|instances| instances.live.first().into_iter().chain(&instances.tombstone));
                instances.chain(&bag.tombstone).min()
            }
        }
    }

    pub(super) fn put(
        &mut self,
        key: &Term,
        record: &Record,
        version: &Version,
        table: Table,
        ledger: &mut Ledger,
    ) -> Change {
        match self {
            Slot::Single { version: held, .. } if *held >= *version => return Change::NONE,
            Slot::Single { record: Some(old), .. } => ledger.remove_record(old),
            Slot::Single { record: None, .. } => ledger.remove_key_tombstone(key),
            Slot::Empty => {}
            Slot::Bag(bag) => return bag.put(record, version, table, ledger),
        }
        ledger.add_record(record);
        *self = Slot::Single { version: version.clone(), record: Some(record.clone()) };
        Change::DONE
    }

    pub(super) fn delete_key(&mut self, key: &Term, version: &Version, ledger: &mut Ledger) -> Change {
        let mut removed = 0;
        match self {
            Slot::Single { version: held, .. } if *held >= *version => return Change::NONE,
            Slot::Single { version: held, record } => {
                if let Some(old) = record {
                    ledger.remove_record(old);
                    ledger.add_key_tombstone(key);
                    removed = 1;
                }
                *held = version.clone();
                *record = None;
            }
            Slot::Empty => {
                ledger.add_key_tombstone(key);
                *self = Slot::Single { version: version.clone(), record: None };
            }
            Slot::Bag(bag) => {
                if bag.tombstone.as_ref() >= Some(version) {
                    return Change::NONE;
                }
                removed = bag.remove_through(version, ledger);
                if bag.tombstone.replace(version.clone()).is_none() {
                    ledger.add_key_tombstone(key);
                }
            }
        }
        Change { changed: true, removed }
    }

    pub(super) fn delete_record(
        &mut self,
        record: &Record,
        version: &Version,
        table: Table,
        ledger: &mut Ledger,
    ) -> Change {
        match self {
            Slot::Bag(bag) => bag.delete_record(record, version, table, ledger),
            // In a set, the store turns a record delete into a key delete.
            Slot::Empty | Slot::Single { .. } => Change::NONE,
        }
    }

    /// Removes all records and tombstones up to and including `version`, which the store's low watermark now
    /// covers. Returns the number of records removed.
    pub(super) fn remove_through(&mut self, key: &Term, version: &Version, ledger: &mut Ledger) -> u64 {
        match self {
            Slot::Empty => 0,
            Slot::Single { version: held, .. } if *held > *version => 0,
            Slot::Single { record, .. } => {
                let removed = match record {
                    Some(old) => {
                        ledger.remove_record(old);
                        1
                    }
                    None => {
                        ledger.remove_key_tombstone(key);
                        0
                    }
                };
                *self = Slot::Empty;
                removed
            }
            Slot::Bag(bag) => {
                let removed = bag.remove_through(version, ledger);
                if bag.tombstone.as_ref() <= Some(version) && bag.tombstone.take().is_some() {
                    ledger.remove_key_tombstone(key);
                }
                removed
            }
        }
    }

    /// Predicts the effect of absorbing `entry`:
    /// * `None`: the entry would change the slot.
    /// * `Some(None)`: the entry is redundant.
    /// * `Some(Some(version))`: the entry conflicts with the newer write `version` and loses.
    pub(super) fn outcome(&self, entry: &Entry, table: Table) -> Option<Option<&Version>> {
        let given = entry.version();
        match self {
            Slot::Empty => None,
            Slot::Single { version, .. } if version < given => None,
            Slot::Single { version, record, .. } => {
                let same = match entry {
                    Entry::Put { record: put, .. } => record.as_ref() == Some(put),
                    _ => record.is_none(),
                };
                Some((!same && version != given).then_some(version))
            }
            Slot::Bag(bag) => bag.outcome(entry, table),
        }
    }

    /// Returns `true` if the tombstone that a purge queue entry refers to is still present.
    pub(super) fn holds(&self, queued: &QueuedTombstone) -> bool {
        let version = match (self, &queued.record) {
            (Slot::Single { version, record: None, .. }, None) => Some(version),
            (Slot::Bag(bag), None) => bag.tombstone.as_ref(),
            (Slot::Bag(bag), Some(record)) => {
                bag.records.get(record).and_then(|instances| instances.tombstone.as_ref())
            }
            _ => None,
        };
        version == Some(&queued.version)
    }

    /// Purges a tombstone. The caller must have checked [`Self::holds`].
    pub(super) fn purge(&mut self, queued: &QueuedTombstone, ledger: &mut Ledger) {
        match (&mut *self, &queued.record) {
            (Slot::Single { .. }, _) => {
                ledger.remove_key_tombstone(&queued.key);
                *self = Slot::Empty;
            }
            (Slot::Bag(bag), None) => {
                bag.tombstone = None;
                ledger.remove_key_tombstone(&queued.key);
            }
            (Slot::Bag(bag), Some(record)) => {
                if let Some(instances) = bag.records.get_mut(record) {
                    instances.clear_tombstone(record, ledger);
                    if instances.is_empty() {
                        bag.records.remove(record);
                    }
                }
            }
            (Slot::Empty, _) => {}
        }
    }

    /// Returns the slot's contents as entries, skipping the records of a bag that sort before `from`.
    ///
    /// Each entry comes with its position within the key, as a record and a version. Positions strictly
    /// ascend, so a snapshot cursor can resume in the middle of a key.
    pub(super) fn entries<'a>(
        &'a self,
        key: &'a Term,
        from: Option<&'a Record>,
    ) -> impl Iterator<Item = (Option<&'a Record>, Option<&'a Version>, Entry)> {
        let (one, bag) = match self {
            Slot::Empty => (None, None),
            Slot::Single { version, record, .. } => (Some((version, record.as_ref())), None),
            Slot::Bag(bag) => (None, Some(bag)),
        };
        let one = one.map(|(version, record)| match record {
            Some(record) => Entry::Put { record: record.clone(), version: version.clone() },
            None => Entry::DeletedKey { key: key.clone(), version: version.clone() },
        });
        let tombstone = bag.and_then(|bag| bag.tombstone.clone());
        let tombstone = tombstone.map(|version| Entry::DeletedKey { key: key.clone(), version });
        let start = from.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Included);
        let range = bag.map(|bag| bag.records.range::<Record, _>((start, std::ops::Bound::Unbounded)));
        let records = range.into_iter().flatten().flat_map(|(record, instances)| {
            let deleted = instances.tombstone.clone();
            let deleted = deleted.map(|version| Entry::DeletedRecord { record: record.clone(), version });
            let live = instances.live.iter().map(move |version| {
                let entry = Entry::Put { record: record.clone(), version: version.clone() };
                (Some(record), Some(version), entry)
            });
            deleted.map(|entry| (Some(record), None, entry)).into_iter().chain(live)
        });
        one.into_iter().chain(tombstone).map(|entry| (None, None, entry)).chain(records)
    }

    /// Adds the slot's contents to `ledger`, for a recount.
    pub(super) fn count(&self, key: &Term, ledger: &mut Ledger) {
        self.live().for_each(|(record, _)| ledger.add_record(record));
        match self {
            Slot::Empty | Slot::Single { record: Some(_), .. } => {}
            Slot::Single { record: None, .. } => ledger.add_key_tombstone(key),
            Slot::Bag(bag) => {
                bag.tombstone.iter().for_each(|_| ledger.add_key_tombstone(key));
                let deleted = bag.records.iter().filter(|(_, instances)| instances.tombstone.is_some());
                deleted.for_each(|(record, _)| ledger.add_record_tombstone(record));
            }
        }
    }

    /// Checks the slot's invariants, and that its records have the key `key`.
    pub(super) fn check(&self, key: &Term, key_field: usize, table: Table) -> Result<(), String> {
        if let Some((record, _)) = self.live().find(|(record, _)| record.get(key_field) != Some(key)) {
            return Err(format!("record {record} is stored under the wrong key {key}"));
        }
        let Slot::Bag(bag) = self else { return Ok(()) };
        for (record, instances) in &bag.records {
            if instances.live.iter().zip(instances.live.iter().skip(1)).any(|(a, b)| a >= b) {
                return Err(format!("versions of {record} are not strictly ascending"));
            }
            if table == Table::Bag && instances.live.len() > 1 {
                return Err(format!("bag contains {record} more than once"));
            }
            let tombstone = instances.tombstone.as_ref().max(bag.tombstone.as_ref());
            if tombstone.is_some() && instances.live.first().is_some_and(|version| Some(version) <= tombstone)
            {
                return Err(format!("an instance of {record} is covered by a tombstone"));
            }
        }
        Ok(())
    }
}
