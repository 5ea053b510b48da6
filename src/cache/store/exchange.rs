//! State transfer between replicas: chunked snapshots, and merges after a network split.
//!
//! * A snapshot is fuzzy: its chunks are read while writes continue. The receiver also applies the log from
//!   the header's position onwards, and converges because entries commute.
//! * A merge is last-writer-wins per entry. It reports the writes that were made after the replicas diverged
//!   and then overridden.
//! * The surviving replica's own writes since the divergence win whatever their versions, and so do the deletes whose
//!   tombstones it has purged ([`Store::plan_adoption`]).
//! * Beside a node of release 0.1.1 or earlier, versions alone decide, and one replica is discarded if the other has
//!   purged tombstones that it has not seen ([`Store::merge_plan`]).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::slot::Slot;
use super::{Entry, Store, Write};
use crate::cache::config::CacheConfig;
use crate::cache::error::CacheError;
use crate::cache::term::{Record, Term, TermError};
use crate::cache::version::{Lineage, Version};

/// An upper bound on the bytes that an entry's version and framing add to a chunk.
const ENTRY_OVERHEAD: usize = 300;

/// The position of a replica, sent before the chunks of its snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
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
pub struct Cursor {
    key: Term,
    record: Option<Record>,
    version: Option<Version>,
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
pub struct Chunk {
    /// The records and tombstones, in key order.
    pub entries: Vec<Entry>,
    /// The cursor for the next chunk, or `None` if this chunk is the last.
    pub next: Option<Cursor>,
}

/// The way in which two diverged replicas are reconciled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergePlan {
    /// Merges entry by entry; the higher version wins. Writes after `common` can conflict.
    Merge {
        /// The last write that both replicas share, if any.
        common: Option<Version>,
    },
    /// Discards the other replica, because it diverged before deletes whose tombstones this one has purged.
    KeepOurs {
        /// The last write that both replicas share, if any.
        common: Option<Version>,
    },
    /// Replaces this replica with the other's snapshot, because it diverged before deletes whose tombstones
    /// the other has purged.
    KeepTheirs {
        /// The last write that both replicas share, if any.
        common: Option<Version>,
    },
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

/// The predicted effect of merging one entry.
#[derive(Debug, PartialEq, Eq)]
enum MergeEffect {
    /// The entry is redundant.
    Redundant,
    /// The entry loses to the newer write with this version.
    Loses(Version),
    /// The entry takes effect and overrides these local writes.
    Wins(Vec<OverriddenWrite>),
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
    pub fn snapshot_header(&self) -> SnapshotHeader {
        SnapshotHeader {
            lineage: self.lineage.clone(),
            applied: self.applied.clone(),
            purged_through: self.purged_through.clone(),
            records: self.ledger.records,
            bytes: self.bytes(),
        }
    }

    /// Returns the snapshot chunk that follows `after`, or the first chunk for `None`.
    ///
    /// A chunk holds about `max_bytes`; a larger entry forms a chunk of its own. The store may change between
    /// calls. Changes behind the cursor reach the receiver through the log after the header's `applied`.
    pub fn chunk(&self, after: Option<&Cursor>, max_bytes: usize) -> Chunk {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut last: Option<(&Slot, Option<&Record>, Option<&Version>)> = None;
        if let (None, Some(version)) = (after, &self.floor) {
            entries.push(Entry::DeletedAll { version: version.clone() });
            bytes += ENTRY_OVERHEAD;
        }
        let resumed_slot = after.and_then(|cursor| self.slots.find_term(&cursor.key));
        for (id, slot) in self.slots.iter_from(after.map(|cursor| &cursor.key)) {
            let resumed = after.filter(|_| resumed_slot == Some(id));
            let given = resumed.map(|cursor| (cursor.record.as_ref(), cursor.version.as_ref()));
            let from = resumed.and_then(|cursor| cursor.record.as_ref());
            for (record, version, entry) in slot.entries(self.key_field, from) {
                if given.is_some_and(|given| (record, version) <= given) {
                    continue;
                }
                let length = entry_len(&entry);
                if let Some((slot, record, version)) = last.filter(|_| bytes + length > max_bytes) {
                    let (record, version) = (record.cloned(), version.cloned());
                    let next = Some(Cursor { key: slot.decode_key(self.key_field), record, version });
                    return Chunk { entries, next };
                }
                bytes += length;
                entries.push(entry);
                last = Some((slot, record, version));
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
    pub fn from_header(config: &CacheConfig, header: SnapshotHeader) -> Result<Self, CacheError> {
        let epoch = header.lineage.epoch();
        let reached = header.applied.as_ref().is_none_or(|applied| Some(&applied.epoch) <= epoch)
            && header.lineage.base() <= header.applied.as_ref();
        if !header.lineage.is_sound() || !reached {
            return Err(TermError::malformed("inconsistent snapshot header").into());
        }
        let mut store = Self::new(config);
        store.lineage = header.lineage;
        store.applied = header.applied;
        store.purged_through = header.purged_through;
        Ok(store)
    }

    /// Absorbs one chunk. The chunk must come from the replica whose header created this store.
    ///
    /// # Errors
    /// Returns [`CacheError::RecordTooShort`], and leaves the store unchanged, if a record has no key field.
    pub fn install(&mut self, entries: &[Entry], now: Duration) -> Result<(), CacheError> {
        self.check_entries(entries)?;
        for entry in entries {
            self.absorb(entry, now);
        }
        self.expire(now);
        Ok(())
    }

    // Merges.

    /// Decides how to reconcile this replica with the one that `theirs` describes.
    pub fn merge_plan(&self, theirs: &SnapshotHeader) -> MergePlan {
        let (ours, there) = (self.applied.as_ref(), theirs.applied.as_ref());
        let common = self.lineage.common(ours, &theirs.lineage, there);
        let they_missed = self.purged_through.as_ref() > common.as_ref();
        let we_missed = theirs.purged_through.as_ref() > common.as_ref();
        match (they_missed, we_missed) {
            (false, false) => MergePlan::Merge { common },
            (true, false) => MergePlan::KeepOurs { common },
            (false, true) => MergePlan::KeepTheirs { common },
            // Each side has missed purged deletes. Keep the side with the higher version, whose writes would
            // win a merge.
            (true, true) if ours >= there => MergePlan::KeepOurs { common },
            (true, true) => MergePlan::KeepTheirs { common },
        }
    }

    /// Plans the merge of one chunk of the other replica's snapshot, without changing the store.
    ///
    /// Returns the write that the primary must append to its log, and the writes of either side that lose.
    /// With [`MergePlan::KeepOurs`], nothing is adopted, and the other side's writes since the divergence are
    /// reported as lost. With [`MergePlan::KeepTheirs`], nothing is adopted or reported: the other side has
    /// to run the merge.
    ///
    /// # Errors
    /// Returns [`CacheError::RecordTooShort`] if a record has no key field.
    pub fn plan_merge(&self, plan: &MergePlan, entries: &[Entry]) -> Result<(Write, Vec<Loser>), CacheError> {
        match plan {
            MergePlan::Merge { common } => self.plan_with_veto(common.as_ref(), entries, |_, _| None),
            MergePlan::KeepOurs { common } => {
                self.plan_with_veto(common.as_ref(), entries, |_, _| self.applied.clone())
            }
            MergePlan::KeepTheirs { .. } => {
                self.check_entries(entries).map(|()| (Write::Merge(Vec::new()), Vec::new()))
            }
        }
    }

    /// Like [`Store::plan_merge`], but a write of this replica's history wins against a concurrent one of `theirs`,
    /// whatever their versions. That includes its purged deletes, unless `ignore_purged` is set.
    pub(crate) fn plan_adoption(
        &self,
        theirs: &SnapshotHeader,
        common: Option<&Version>,
        entries: &[Entry],
        ignore_purged: bool,
    ) -> Result<(Write, Vec<Loser>), CacheError> {
        // A lineage that has dropped its oldest epochs may have contained any write up to its first base.
        let shared = common.max(theirs.lineage.entries().first().and_then(|(_, base)| base.as_ref()));
        let is_ours = |write: &Version| {
            Some(write) > shared && self.lineage.surely_contains(self.applied.as_ref(), write)
        };
        self.plan_with_veto(common, entries, |entry, overridden| {
            // An entry that they have adopted from a third side may have overwritten ours in order.
            let is_theirs = theirs.lineage.surely_contains(theirs.applied.as_ref(), entry.version());
            let wins = |write: &Version| write >= entry.version() || (is_theirs && is_ours(write));
            let purged = match entry {
                Entry::Put { record, .. } if !ignore_purged => self.purged_delete(record, common),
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
        let may_conflict = |version: &Version| {
            Some(version) > common || !self.lineage.surely_contains(self.applied.as_ref(), version)
        };
        let (mut taken, mut losers) = (Vec::new(), Vec::new());
        for entry in entries {
            match self.merge_effect(entry) {
                MergeEffect::Redundant => {}
                MergeEffect::Loses(by) if may_conflict(entry.version()) => losers.push(self.loser(entry, by)),
                MergeEffect::Loses(_) => {}
                MergeEffect::Wins(lost) => {
                    let by = entry.version();
                    let lost = lost.into_iter().map(|(key, record, version)| Loser {
                        key,
                        record,
                        version,
                        by: by.clone(),
                    });
                    let overridden: Vec<Loser> = self
                        .overridden_deletes(entry)
                        .chain(lost)
                        .filter(|it| may_conflict(&it.version))
                        .collect();
                    match veto(entry, &overridden) {
                        Some(by) => {
                            losers.extend(may_conflict(entry.version()).then(|| self.loser(entry, by)))
                        }
                        None => {
                            losers.extend(overridden);
                            taken.push(entry.clone());
                        }
                    }
                }
            }
        }
        Ok((Write::Merge(taken), losers))
    }

    pub(super) fn loser(&self, entry: &Entry, by: Version) -> Loser {
        let (key, record) = match entry {
            Entry::Put { record, .. } => (record.get(self.key_field), Some(record)),
            Entry::DeletedKey { key, .. } => (Some(key), None),
            Entry::DeletedRecord { record, .. } => (record.get(self.key_field), None),
            Entry::DeletedAll { .. } => (None, None),
        };
        Loser { key: key.cloned(), record: record.cloned(), version: entry.version().clone(), by }
    }

    /// Returns the deletes that remain as tombstones but are overridden by a newer put: `entry` itself if it
    /// is a delete and a newer put is held here, or the older local deletes if `entry` is a put.
    ///
    /// A set keeps either the record or the tombstone of a key, so [`Self::merge_effect`] covers its conflicts,
    /// and only a delete of everything shows up here.
    fn overridden_deletes<'a>(&'a self, entry: &'a Entry) -> impl Iterator<Item = Loser> + 'a {
        let version = entry.version();
        let slot_of = |key: Option<&Term>| key.and_then(|key| self.slots.get(key));
        let by = match entry {
            Entry::Put { .. } => None,
            Entry::DeletedKey { key, .. } => slot_of(Some(key)).and_then(|slot| latest(slot, None)),
            Entry::DeletedRecord { record, .. } => {
                slot_of(record.get(self.key_field)).and_then(|slot| latest(slot, Some(record)))
            }
            Entry::DeletedAll { .. } => self.slots.values().filter_map(|slot| latest(slot, None)).max(),
        };
        let theirs = by.filter(|by| by > version).map(|by| self.loser(entry, by));
        let put = match entry {
            Entry::Put { record, .. } => record.get(self.key_field).map(|key| (key, record)),
            _ => None,
        };
        let ours = put.into_iter().flat_map(move |(key, record)| {
            let bag = self.slots.get(key).and_then(Slot::bag).into_iter();
            let slot = bag.flat_map(move |bag| [bag.tombstone(None), bag.tombstone(Some(record))]).flatten();
            let here = slot.map(move |gone| (Some(key), gone));
            let all = self.floor.iter().map(|gone| (None, gone)).chain(here);
            let before = all.filter(move |(_, gone)| *gone < version);
            before.map(move |(key, gone)| Loser {
                key: key.cloned(),
                record: None,
                version: gone.clone(),
                by: version.clone(),
            })
        });
        theirs.into_iter().chain(ours)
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
        match entry {
            Entry::DeletedAll { .. } => MergeEffect::Wins(
                self.slots.values().flat_map(|slot| self.records_through(slot, version)).collect(),
            ),
            Entry::DeletedRecord { record, .. } if !self.table.is_set() => {
                let slot = record.get(self.key_field).and_then(|key| self.slots.get(key));
                let probe = self.probe(entry);
                let instances = slot.into_iter().flat_map(|slot| self.records_through(slot, version));
                probe.unwrap_or_else(|| {
                    MergeEffect::Wins(instances.filter(|(_, r, _)| r.as_ref() == Some(record)).collect())
                })
            }
            Entry::DeletedRecord { record, .. } => match record.get(self.key_field) {
                Some(key) => {
                    self.merge_effect(&Entry::DeletedKey { key: key.clone(), version: version.clone() })
                }
                None => MergeEffect::Redundant,
            },
            Entry::DeletedKey { key, .. } => {
                let slot = self.slots.get(key);
                let lost = slot.into_iter().flat_map(|slot| self.records_through(slot, version));
                self.probe(entry).unwrap_or_else(|| MergeEffect::Wins(lost.collect()))
            }
            Entry::Put { record, .. } => self.probe(entry).unwrap_or_else(|| {
                let slot = record.get(self.key_field).and_then(|key| self.slots.get(key));
                MergeEffect::Wins(slot.and_then(|slot| self.replaced(slot, record)).into_iter().collect())
            }),
        }
    }

    /// Returns the effect of an entry that is redundant or loses, or `None` if it would change its key's
    /// slot.
    fn probe(&self, entry: &Entry) -> Option<MergeEffect> {
        let key = match entry {
            Entry::Put { record, .. } | Entry::DeletedRecord { record, .. } => record.get(self.key_field)?,
            Entry::DeletedKey { key, .. } => key,
            Entry::DeletedAll { .. } => return None,
        };
        Some(
            self.slots
                .get(key)?
                .outcome(entry, self.table)?
                .map_or(MergeEffect::Redundant, MergeEffect::Loses),
        )
    }

    /// Returns the slot's records up to and including `version`, which a delete at that version would remove.
    fn records_through(&self, slot: &Slot, version: &Version) -> impl Iterator<Item = OverriddenWrite> {
        let up_to = slot.live().filter(move |(_, held)| held <= version);
        up_to.map(|(record, held)| (record.get(self.key_field).cloned(), Some(record), held))
    }

    /// Returns the record or tombstone that putting `by` would replace in a set, unless that loses nothing.
    fn replaced(&self, slot: &Slot, by: &Record) -> Option<OverriddenWrite> {
        let (version, record) = (slot.stamp()?.version(), slot.record());
        (!slot.has_effect_of(by)).then(|| (Some(slot.decode_key(self.key_field)), record, version))
    }
}

/// The key, record and version of an overridden write, as in [`Loser`].
type OverriddenWrite = (Option<Term>, Option<Record>, Version);

/// Returns the highest live version of the record `of`, or of any record in the slot for `None`.
fn latest(slot: &Slot, of: Option<&Record>) -> Option<Version> {
    slot.live().filter(|(record, _)| of.is_none_or(|of| of == record)).map(|(_, version)| version).max()
}
