//! The state of one key.
//!
//! A set's key is a last-writer-wins register that holds a record or a tombstone. A bag's key holds a [`Bag`].
//! A slot takes 40 bytes, and points to the encoding that its record shares with the log. Every change is
//! reported to the store's [`Ledger`].

use std::sync::Arc;

use super::Entry;
use super::bag::Bag;
use super::ledger::{Ledger, OVERHEAD};
use super::stamp::Stamp;
use crate::cache::config::Table;
use crate::cache::term::{Deadline, Marks, Record, Term, encoded_field, encoded_from_field};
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
    pub(super) const DONE: Self = Self { changed: true, removed: 0 };
}

/// The state of one key.
#[derive(Clone, Debug)]
pub(super) enum Slot {
    /// A set's record. The `marks` are flags for a merge: whether `get_or_load` has stored the record, and which fields
    /// are counters. Reads omit them, and only the record's [entry](Slot::entries) carries them.
    Live { record: Arc<[u8]>, stamp: Stamp, deadline: Deadline, marks: Marks },
    /// A set's tombstone. `serial` identifies its entry in the purge queue.
    Deleted { key: Arc<[u8]>, stamp: Stamp, serial: u32 },
    /// A bag's key.
    Bag(Box<Bag>),
}

/// The position of an entry within its key. Positions strictly ascend, so a snapshot cursor can resume in the middle of
/// a key.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PositionInKey<'a> {
    /// `None` for a set's entry, and for the tombstone of a whole key.
    pub(super) record: Option<&'a Record>,
    /// `None` unless the entry is an instance of a record in a bag.
    pub(super) version: Option<&'a Version>,
}

/// The predicted effect of absorbing an entry into a slot.
pub(super) enum Outcome {
    Changes,
    Redundant,
    /// The entry conflicts with the newer write that has this version.
    LosesTo(Version),
}

impl Slot {
    /// Returns the encoded key.
    pub(super) fn key(&self, key_field: usize) -> &[u8] {
        match self {
            Slot::Live { record, .. } => encoded_field(record, key_field).unwrap_or_default(),
            Slot::Deleted { key, .. } => key,
            Slot::Bag(bag) => bag.key(),
        }
    }

    /// Returns bytes that begin with [`Self::key`], without finding the end of the key field.
    #[inline]
    pub(super) fn key_onwards(&self, key_field: usize) -> &[u8] {
        match self {
            Slot::Live { record, .. } => encoded_from_field(record, key_field).unwrap_or_default(),
            Slot::Deleted { key, .. } => key,
            Slot::Bag(bag) => bag.key(),
        }
    }

    pub(super) fn decode_key(&self, key_field: usize) -> Term {
        // Keys are validated before they are stored.
        Term::decode(self.key(key_field)).unwrap_or_default()
    }

    pub(super) fn bag(&self) -> Option<&Bag> {
        match self {
            Slot::Bag(bag) => Some(bag),
            Slot::Live { .. } | Slot::Deleted { .. } => None,
        }
    }

    /// Returns the version of a set's record or tombstone.
    pub(super) fn stamp(&self) -> Option<&Stamp> {
        match self {
            Slot::Live { stamp, .. } | Slot::Deleted { stamp, .. } => Some(stamp),
            Slot::Bag(_) => None,
        }
    }

    /// Returns the deadline of a set's record.
    pub(super) fn deadline(&self) -> Deadline {
        match self {
            Slot::Live { deadline, .. } => *deadline,
            Slot::Deleted { .. } | Slot::Bag(_) => Deadline::NEVER,
        }
    }

    /// Returns a set's record.
    pub(super) fn record(&self) -> Option<Record> {
        match self {
            Slot::Live { record, deadline, .. } => Some(Record::from_parts(record.clone(), *deadline)),
            Slot::Deleted { .. } | Slot::Bag(_) => None,
        }
    }

    /// Returns the live records, in value order.
    pub(super) fn records(&self) -> impl Iterator<Item = Record> {
        let bag = self.bag().into_iter().flat_map(Bag::live);
        self.record().into_iter().chain(bag.map(|(record, _)| record))
    }

    /// Returns the live records with their versions, in value order.
    pub(super) fn live(&self) -> impl Iterator<Item = (Record, Version)> {
        let one = self.record().and_then(|record| Some((record, self.stamp()?.version())));
        let bag = self.bag().into_iter().flat_map(Bag::live);
        one.into_iter().chain(bag.map(|(record, version)| (record, version.clone())))
    }

    /// Returns the number of bytes that putting `record` would free by replacing a record or a tombstone.
    pub(super) fn freed_by(&self, record: &Record, table: Table) -> u64 {
        let len = match self {
            Slot::Live { record: bytes, .. } | Slot::Deleted { key: bytes, .. } => bytes.len(),
            Slot::Bag(bag) if table == Table::Bag && bag.contains(record) => record.encoded_len(),
            Slot::Bag(_) => return 0,
        };
        len as u64 + OVERHEAD
    }

    /// Returns the highest version of any record or tombstone.
    pub(super) fn version(&self) -> Option<Version> {
        self.stamp().map(Stamp::version).or_else(|| self.bag()?.versions().max().cloned())
    }

    /// Returns `true` if any record or tombstone is at or below `version`.
    pub(super) fn reaches_down_to(&self, version: &Version) -> bool {
        self.stamp().is_some_and(|stamp| stamp <= version)
            || self.bag().is_some_and(|bag| bag.versions().any(|held| held <= version))
    }

    /// Returns `true` if the slot holds a record equal to `record`, so that a concurrent put of `record` is no
    /// conflict. That never holds for counters: even if they are equal, each lacks the other's increments.
    pub(super) fn has_effect_of(&self, record: &Record) -> bool {
        matches!(self, Slot::Live { marks, .. } if marks.counters() == 0)
            && self.record().as_ref() == Some(record)
    }

    /// Predicts the effect of absorbing `entry`.
    pub(super) fn outcome(&self, entry: &Entry, table: Table) -> Outcome {
        let stamp = match self {
            Slot::Live { stamp, .. } | Slot::Deleted { stamp, .. } => stamp,
            Slot::Bag(bag) => return bag.outcome(entry, table),
        };
        let given = entry.version();
        if stamp < given {
            return Outcome::Changes;
        }
        let has_same_effect = match entry {
            Entry::Put { record, .. } => self.has_effect_of(record),
            _ => matches!(self, Slot::Deleted { .. }),
        };
        if has_same_effect || stamp == given { Outcome::Redundant } else { Outcome::LosesTo(stamp.version()) }
    }

    /// Returns the slot's contents as entries, skipping the records of a bag that sort before `from`.
    pub(super) fn entries<'a>(
        &'a self,
        key_field: usize,
        from: Option<&'a Record>,
    ) -> impl Iterator<Item = (PositionInKey<'a>, Entry)> {
        let deleted = |version| Entry::DeletedKey { key: self.decode_key(key_field), version };
        let first = match self {
            Slot::Live { marks, .. } => self.live().next().map(|(mut record, version)| {
                record.set_marks(*marks);
                Entry::Put { record, version }
            }),
            Slot::Deleted { stamp, .. } => Some(deleted(stamp.version())),
            Slot::Bag(bag) => bag.tombstone(None).cloned().map(deleted),
        };
        let bag = self.bag().into_iter().flat_map(move |bag| bag.entries(from));
        first.map(|entry| (PositionInKey::default(), entry)).into_iter().chain(bag)
    }

    /// Adds the slot's contents to `ledger`.
    pub(super) fn count(&self, ledger: &mut Ledger) {
        match self {
            Slot::Live { record, .. } => ledger.add_to_set(record),
            Slot::Deleted { key, .. } => ledger.add_tombstone(key.len()),
            Slot::Bag(bag) => bag.count(ledger),
        }
    }

    /// Subtracts a set's record or tombstone from `ledger`, and returns the number of records subtracted.
    pub(super) fn discount(&self, ledger: &mut Ledger) -> u64 {
        match self {
            Slot::Live { record, .. } => ledger.remove_from_set(record),
            Slot::Deleted { key, .. } => ledger.remove_tombstone(key.len()),
            Slot::Bag(_) => {}
        }
        matches!(self, Slot::Live { .. }).into()
    }
}
