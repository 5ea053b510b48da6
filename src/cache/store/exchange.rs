//! State transfer between replicas: chunked snapshots, and merges after a network split.
//!
//! * A snapshot is fuzzy: its chunks are read while writes continue. The receiver also applies the log from
//!   the header's position onwards, and converges because entries commute.
//! * A merge is last-writer-wins per entry. It reports the writes that were made after the replicas diverged
//!   and then overridden.
//! * The surviving replica's own writes since the divergence win whatever their versions, and so do the deletes whose
//!   tombstones it has purged ([`Store::plan_adoption`]).
//!
//! `common` is the last write that both replicas share.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::position::LogPosition;
use super::retention::Retention;
use super::slot::{Outcome, PositionInKey, Slot};
use super::{Entry, Store, Write};
use crate::cache::config::CacheConfig;
use crate::cache::error::CacheError;
use crate::cache::term::{Record, Term, TermError, encoded_field};
use crate::cache::version::{Lineage, Version};

/// An upper bound on the bytes that an entry's version and framing add to a chunk.
const ENTRY_OVERHEAD: usize = 300;

/// The position of a replica, sent before the chunks of its snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    /// The replica's epoch history.
    pub lineage: Lineage,
    /// The last applied write. Chunks that are read later may contain newer writes; the log after this
    /// version supplies those that the chunks miss.
    pub applied: Option<Version>,
    /// The version up to which the replica may have purged tombstones.
    pub purged_through: Option<Version>,
    /// The number of records, for progress reporting.
    pub records: u64,
    /// The accounted size of the records and tombstones, in bytes.
    pub bytes: u64,
}

/// A position in a snapshot: the key, record and version of the last entry already returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    key: Term,
    record: Option<Record>,
    version: Option<Version>,
}

impl Cursor {
    fn position_in_key(&self) -> PositionInKey<'_> {
        PositionInKey { record: self.record.as_ref(), version: self.version.as_ref() }
    }
}

#[cfg(feature = "history")]
impl Cursor {
    /// Returns the position that precedes all keys above `key`.
    pub(crate) fn at(key: Term) -> Self {
        Self { key, record: None, version: None }
    }

    pub(crate) fn key(&self) -> &Term {
        &self.key
    }
}

/// One part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The records and tombstones, in key order.
    pub entries: Vec<Entry>,
    /// The cursor for the next chunk, or `None` if this chunk is the last.
    pub next: Option<Cursor>,
}

/// A write that was accepted on one side of a network split and overridden when the sides merged.
///
/// Reported by [`CacheEvent::Conflict`](crate::cache::CacheEvent::Conflict) and
/// [`Cache::on_conflict`](crate::cache::Cache::on_conflict).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loser {
    /// The key of the write, or `None` if the write deleted the whole partition.
    pub key: Option<Term>,
    /// The record that was put, or `None` if the write was a delete.
    pub record: Option<Record>,
    /// The version of the overridden write.
    pub version: Version,
    /// The version of the winning write, which can be the lower one. If the surviving replica has purged that write's
    /// tombstone, this can be its last write.
    pub by: Version,
}

/// The purged deletes that win against the records of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purges {
    /// Also those whose keys are not listed. They beat every key that this replica lacks, unless a filter clears it.
    Possible,
    /// Only those whose keys are listed.
    Remembered,
    Ignored,
}

/// The predicted effect of merging one entry.
#[derive(Debug, PartialEq, Eq)]
enum MergeEffect {
    /// The entry is redundant.
    Redundant,
    /// The entry loses to the newer write with this version.
    Loses(Version),
    /// The entry takes effect and overrides these local writes.
    Wins(Vec<Loser>),
}

fn entry_len(entry: &Entry) -> usize {
    ENTRY_OVERHEAD
        + match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => record.encoded_len(),
            Entry::DeletedKey { key, .. } => key.encoded_len(),
            Entry::DeletedAll { .. } => 0,
        }
}

impl Store {
    // Snapshots.

    /// Returns the store's current position, with which a snapshot starts.
    pub(crate) fn snapshot_header(&self) -> SnapshotHeader {
        SnapshotHeader {
            lineage: self.lineage().clone(),
            applied: self.applied().cloned(),
            purged_through: self.purged_through().cloned(),
            records: self.len(),
            bytes: self.bytes(),
        }
    }

    /// Returns the snapshot chunk that follows `after`, or the first chunk for `None`.
    ///
    /// A chunk holds about `max_bytes`; a larger entry forms a chunk of its own. The store may change between
    /// calls. Changes behind the cursor reach the receiver through the log after the header's `applied`.
    pub(crate) fn chunk(&self, after: Option<&Cursor>, max_bytes: usize) -> Chunk {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut last: Option<(&Slot, PositionInKey<'_>)> = None;
        if after.is_none()
            && let Some(version) = &self.floor
        {
            entries.push(Entry::DeletedAll { version: version.clone() });
            bytes += ENTRY_OVERHEAD;
        }
        let cursor_slot = after.and_then(|cursor| self.slots.find_term(&cursor.key));
        for (id, slot) in self.slots.iter_from(after.map(|cursor| &cursor.key)) {
            // The previous chunk has ended within the cursor's key, at this position.
            let sent = if cursor_slot == Some(id) { after.map(Cursor::position_in_key) } else { None };
            let from = sent.and_then(|sent| sent.record);
            for (position, entry) in slot.entries(self.key_field, from) {
                if sent.is_some_and(|sent| position <= sent) {
                    continue;
                }
                let length = entry_len(&entry);
                if bytes + length > max_bytes
                    && let Some((slot, position)) = last
                {
                    let cursor = Cursor {
                        key: slot.decode_key(self.key_field),
                        record: position.record.cloned(),
                        version: position.version.cloned(),
                    };
                    return Chunk { entries, next: Some(cursor) };
                }
                bytes += length;
                entries.push(entry);
                last = Some((slot, position));
            }
        }
        Chunk { entries, next: None }
    }

    /// Creates an empty store that is ready to receive a snapshot.
    ///
    /// Call [`Store::install`] for each chunk, and [`Store::apply`] for the log after the header's `applied`,
    /// in any interleaving. The store is complete once it has the last chunk and the log up to the point at
    /// which that chunk was read.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if the header's lineage is malformed or inconsistent with its `applied`.
    pub(crate) fn from_header(config: &CacheConfig, header: SnapshotHeader) -> Result<Self, CacheError> {
        let Some(position) = LogPosition::checked(header.lineage, header.applied) else {
            return Err(TermError::malformed("inconsistent snapshot header").into());
        };
        let retention = Retention::purged_up_to(header.purged_through);
        Ok(Self { position, retention, ..Self::new(config) })
    }

    /// Absorbs one chunk. The chunk must come from the replica whose header created this store.
    ///
    /// # Errors
    /// Returns [`CacheError::RecordTooShort`], and leaves the store unchanged, if a record has no key field.
    pub(crate) fn install(&mut self, entries: &[Entry], now: Duration) -> Result<(), CacheError> {
        self.check_entries(entries)?;
        for entry in entries {
            self.absorb(entry, now);
        }
        self.expire(now);
        Ok(())
    }

    // Merges.

    /// Returns the last write that this replica shares with the one that `theirs` describes.
    pub(crate) fn common_write(&self, theirs: &SnapshotHeader) -> Option<Version> {
        self.lineage().common(self.applied(), &theirs.lineage, theirs.applied.as_ref())
    }

    /// Plans the merge of one chunk of the other replica's snapshot by versions alone, without changing the store.
    ///
    /// Returns the write that the primary must append to its log, and the writes of either side that lose.
    ///
    /// # Errors
    /// Returns [`CacheError::RecordTooShort`] if a record has no key field.
    pub(crate) fn plan_merge(
        &self,
        common: Option<&Version>,
        entries: &[Entry],
    ) -> Result<(Write, Vec<Loser>), CacheError> {
        self.plan_with_veto(common, entries, |_, _| None)
    }

    /// Like [`Store::plan_merge`], but a write of this replica's history wins against a concurrent one of `theirs`,
    /// whatever their versions. That includes its purged deletes, as far as `purges` says.
    pub(crate) fn plan_adoption(
        &self,
        theirs: &SnapshotHeader,
        common: Option<&Version>,
        entries: &[Entry],
        purges: Purges,
    ) -> Result<(Write, Vec<Loser>), CacheError> {
        // A lineage that has dropped its oldest epochs may have contained any write up to its first base.
        let their_first_base = theirs.lineage.entries().first().and_then(|(_, base)| base.as_ref());
        let shared = common.max(their_first_base);
        let is_ours = |write: &Version| Some(write) > shared && self.position.surely_contains(write);
        self.plan_with_veto(common, entries, |entry, overridden| {
            // An entry that the other replica has adopted from a third side may be a later overwrite of this replica's
            // write rather than a concurrent one, so only a higher version beats it.
            let is_theirs = theirs.lineage.surely_contains(theirs.applied.as_ref(), entry.version());
            let wins = |write: &Version| write >= entry.version() || (is_theirs && is_ours(write));
            let purged = match (entry, purges) {
                (Entry::Put { record, .. }, Purges::Possible) => self.purged_delete(record, common),
                (Entry::Put { record, .. }, Purges::Remembered) => {
                    self.purged_delete(record, self.purged_through())
                }
                _ => None,
            };
            let rivals =
                overridden.iter().map(|loser| &loser.version).filter(|write| *write != entry.version());
            rivals.cloned().chain(purged).find(wins)
        })
    }

    /// Plans a merge by last-writer-wins. `veto` gets each winning entry with the writes that it would override, and
    /// may name a version to which it loses instead.
    fn plan_with_veto(
        &self,
        common: Option<&Version>,
        entries: &[Entry],
        veto: impl Fn(&Entry, &[Loser]) -> Option<Version>,
    ) -> Result<(Write, Vec<Loser>), CacheError> {
        self.check_entries(entries)?;
        // Only writes that one side has not seen can conflict. An entry adopted from a third side keeps its
        // version, which can be lower than `common`. It is unknown whether such an entry arrived before the
        // divergence, so it is reported too.
        let may_conflict =
            |version: &Version| Some(version) > common || !self.position.surely_contains(version);
        let mut taken = Vec::new();
        let mut losers = Vec::new();
        for entry in entries {
            let winner = match self.merge_effect(entry) {
                MergeEffect::Redundant => continue,
                MergeEffect::Loses(winner) => winner,
                MergeEffect::Wins(replaced) => {
                    let mut overridden = self.overridden_deletes(entry);
                    overridden.extend(replaced);
                    overridden.retain(|loser| may_conflict(&loser.version));
                    let Some(winner) = veto(entry, &overridden) else {
                        losers.extend(overridden);
                        taken.push(entry.clone());
                        continue;
                    };
                    winner
                }
            };
            if may_conflict(entry.version()) {
                losers.push(self.loser(entry, winner));
            }
        }
        // A delete with the record's own version is its expiry, which one side has reached first.
        losers.retain(|loser| loser.by != loser.version);
        Ok((Write::Merge(taken), losers))
    }

    /// Returns the version of a purged delete that may have removed `record`, unless its key was written since. Without
    /// [complete knowledge](Retention::knows_deletes_after), the result is the last applied write, as an upper bound.
    pub(super) fn purged_delete(&self, record: &Record, common: Option<&Version>) -> Option<Version> {
        let key = encoded_field(record.encoded(), self.key_field)?;
        if self.table.is_set() && self.slots.find(key).is_some() {
            return None;
        }
        let purged = self.retention.purged();
        if purged.knows_deletes_after(common) {
            return purged.delete_of(key);
        }
        if purged.rules_out(key, common) { None } else { self.applied().cloned() }
    }

    /// Describes `entry` as a write that has lost to the write with the version `by`.
    pub(super) fn loser(&self, entry: &Entry, by: Version) -> Loser {
        let record = match entry {
            Entry::Put { record, .. } => Some(record.clone()),
            Entry::DeletedKey { .. } | Entry::DeletedRecord { .. } | Entry::DeletedAll { .. } => None,
        };
        Loser { key: self.key_of(entry).cloned(), record, version: entry.version().clone(), by }
    }

    /// Returns the key of an entry, or `None` if it deletes everything.
    fn key_of<'a>(&self, entry: &'a Entry) -> Option<&'a Term> {
        match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => record.get(self.key_field),
            Entry::DeletedKey { key, .. } => Some(key),
            Entry::DeletedAll { .. } => None,
        }
    }

    fn slot_for(&self, entry: &Entry) -> Option<&Slot> {
        self.slots.get(self.key_of(entry)?)
    }

    /// Returns the deletes that remain as tombstones but are overridden by a newer put: `entry` itself if it
    /// is a delete and a newer put is held here, or the older local deletes if `entry` is a put.
    ///
    /// A set keeps either the record or the tombstone of a key, so [`Self::merge_effect`] covers its conflicts,
    /// and only a delete of everything shows up here.
    fn overridden_deletes(&self, entry: &Entry) -> Vec<Loser> {
        let latest_put = match entry {
            Entry::Put { record, version } => return self.deletes_before(record, version),
            Entry::DeletedKey { .. } => self.slot_for(entry).and_then(|slot| latest(slot, None)),
            Entry::DeletedRecord { record, .. } => {
                self.slot_for(entry).and_then(|slot| latest(slot, Some(record)))
            }
            Entry::DeletedAll { .. } => self.slots.values().filter_map(|slot| latest(slot, None)).max(),
        };
        match latest_put {
            Some(put) if put > *entry.version() => vec![self.loser(entry, put)],
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns the local deletes that cover `record`, and that are older than its put with the version `put`.
    fn deletes_before(&self, record: &Record, put: &Version) -> Vec<Loser> {
        let mut losers = Vec::new();
        let Some(key) = record.get(self.key_field) else { return losers };
        let mut add_if_older = |key: Option<&Term>, deleted: Option<&Version>| {
            if let Some(deleted) = deleted.filter(|deleted| *deleted < put) {
                losers.push(Loser {
                    key: key.cloned(),
                    record: None,
                    version: deleted.clone(),
                    by: put.clone(),
                });
            }
        };
        add_if_older(None, self.floor());
        if let Some(bag) = self.slots.get(key).and_then(Slot::bag) {
            add_if_older(Some(key), bag.tombstone(None));
            add_if_older(Some(key), bag.tombstone(Some(record)));
        }
        losers
    }

    /// Predicts the effect of absorbing `entry`, including the local writes that it would override.
    fn merge_effect(&self, entry: &Entry) -> MergeEffect {
        let version = entry.version();
        if let Some(floor) = self.floor.as_ref().filter(|floor| *floor >= version) {
            return match entry {
                Entry::Put { .. } => MergeEffect::Loses(floor.clone()),
                _ => MergeEffect::Redundant,
            };
        }
        if let Entry::DeletedAll { .. } = entry {
            let removed = self.slots.values().flat_map(|slot| self.records_through(slot, version));
            return MergeEffect::Wins(removed.collect());
        }
        let Some(slot) = self.slot_for(entry) else { return MergeEffect::Wins(Vec::new()) };
        match slot.outcome(entry, self.table) {
            Outcome::Redundant => MergeEffect::Redundant,
            Outcome::LosesTo(winner) => MergeEffect::Loses(winner),
            Outcome::Changes => MergeEffect::Wins(self.overridden_in(slot, entry)),
        }
    }

    /// Returns the writes in `slot` that `entry` replaces or removes when it takes effect.
    fn overridden_in(&self, slot: &Slot, entry: &Entry) -> Vec<Loser> {
        match entry {
            Entry::Put { record, version } => self.replaced(slot, record, version).into_iter().collect(),
            // In a set, the delete of a record removes its key, whatever record that holds.
            Entry::DeletedRecord { record, version } if !self.table.is_set() => {
                let is_instance = |loser: &Loser| loser.record.as_ref() == Some(record);
                self.records_through(slot, version).filter(is_instance).collect()
            }
            Entry::DeletedRecord { version, .. }
            | Entry::DeletedKey { version, .. }
            | Entry::DeletedAll { version } => self.records_through(slot, version).collect(),
        }
    }

    /// Returns the slot's records up to and including the version `delete`, which a delete at that version would
    /// remove.
    fn records_through(&self, slot: &Slot, delete: &Version) -> impl Iterator<Item = Loser> {
        let removed = slot.live().filter(move |(_, version)| version <= delete);
        removed.map(move |(record, version)| {
            let key = record.get(self.key_field).cloned();
            Loser { key, record: Some(record), version, by: delete.clone() }
        })
    }

    /// Returns the record or tombstone that the put of `record` at the version `put` would replace in a set, unless
    /// that loses nothing.
    fn replaced(&self, slot: &Slot, record: &Record, put: &Version) -> Option<Loser> {
        let stamp = slot.stamp()?;
        if slot.has_effect_of(record) {
            return None;
        }
        let key = slot.decode_key(self.key_field);
        Some(Loser { key: Some(key), record: slot.record(), version: stamp.version(), by: put.clone() })
    }
}

/// Returns the highest live version of the record `of`, or of any record in the slot for `None`.
fn latest(slot: &Slot, of: Option<&Record>) -> Option<Version> {
    let matching = slot.live().filter(|(record, _)| of.is_none_or(|of| of == record));
    matching.map(|(_, version)| version).max()
}
