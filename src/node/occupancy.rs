//! One shard of the occupancy table, by which a router finds the remote sources of each group.
//!
//! A row is a last-writer-wins register keyed by group and connection slot. The higher version wins, and a
//! tombstone wins a tie. Writes are therefore commutative and idempotent: claims, retractions and transfers
//! give the same table in any arrival order. A retraction writes a tombstone instead of deleting the row, so
//! that a delayed claim cannot resurrect it.
//!
//! Slots are never reused, so the rows of a closed connection become invisible as soon as it is unpublished,
//! and the sweep removes them later. This node's own members have no rows; a lookup consults the claim shard
//! for them.

use std::hash::{Hash, Hasher};

use indexmap::IndexMap;
use smallvec::SmallVec;

use crate::types::{Group, VecMap};

use super::Time;
use super::hashing::{GroupKey, SeededState, reserve_one, shrink_table};
use super::rules::{Mutation, Rules};

/// One register. The slot identifies the source's incarnation, so the version is a bare sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Row {
    /// The source's connection slot.
    pub(crate) slot: u32,
    /// Time of the last write in units of 100 ms since the node started. Used to expire tombstones.
    written: u32,
    /// `version << 1 | present`, packed to keep a row at 16 bytes.
    packed: u64,
}

impl Row {
    fn new(slot: u32, version: u64, present: bool, now: Time) -> Self {
        let written = u32::try_from(now.as_millis() / 100).unwrap_or(u32::MAX);
        Self { slot, written, packed: (version << 1) | u64::from(present) }
    }

    pub(crate) fn version(self) -> u64 {
        self.packed >> 1
    }

    pub(crate) fn present(self) -> bool {
        self.packed & 1 == 1
    }

    /// Time of the last write, rounded down to 100 ms.
    pub(crate) fn written(self) -> Time {
        Time::from_millis(u64::from(self.written) * 100)
    }
}

/// The sweep's decision for one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SweepAction {
    Keep,
    /// Replace the row with a tombstone of the same version.
    Tombstone,
    Drop,
}

/// The numbers of rows in a shard.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RowCounts {
    pub(crate) live: usize,
    pub(crate) tombstones: usize,
}

/// The rows of the groups that hash to one shard.
#[derive(Clone, Debug)]
pub(crate) struct OccupancyShard {
    rows: IndexMap<Group, SmallVec<[Row; 1]>, SeededState>,
    /// Number of rows per slot, including tombstones.
    counts: VecMap<u32, usize>,
    /// Number of rows that are not tombstones.
    present: usize,
    rules: Rules,
}

impl PartialEq for OccupancyShard {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl Eq for OccupancyShard {}

impl Hash for OccupancyShard {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut sorted: Vec<_> = self.rows.iter().collect();
        sorted.sort_by(|a, b| a.0.cmp(b.0));
        sorted.hash(state);
    }
}

impl OccupancyShard {
    pub(crate) fn new(hasher: SeededState, rules: Rules) -> Self {
        Self { rows: IndexMap::with_hasher(hasher), counts: VecMap::new(), present: 0, rules }
    }

    /// Iterates over the slots that have a live row for `group`.
    pub(crate) fn read(&self, group: GroupKey<'_>) -> impl Iterator<Item = u32> {
        let rows = group.find(&self.rows).map(|rows| rows.as_slice()).unwrap_or_default();
        rows.iter().filter(|row| row.present()).map(|row| row.slot)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn counts(&self) -> RowCounts {
        let all: usize = self.counts.values().sum();
        RowCounts { live: self.present, tombstones: all.saturating_sub(self.present) }
    }

    /// True if the shard has a row or tombstone for this slot.
    pub(crate) fn has_slot(&self, slot: u32) -> bool {
        self.counts.contains_key(&slot)
    }

    pub(crate) fn list(&self) -> impl Iterator<Item = (&Group, &Row)> {
        self.rows.iter().flat_map(|(group, rows)| rows.iter().map(move |row| (group, row)))
    }

    /// Writes one register. Returns `true` if the write took effect.
    pub(crate) fn apply(&mut self, group: &Group, slot: u32, version: u64, present: bool, now: Time) -> bool {
        if !present && self.rules.breaks(Mutation::DeleteInsteadOfTombstone) {
            return self.delete(group, slot, version);
        }
        let new = Row::new(slot, version, present, now);
        if !self.rows.contains_key(group.as_bytes()) {
            reserve_one(&mut self.rows);
            self.rows.insert(group.clone(), SmallVec::new());
        }
        let Some(rows) = self.rows.get_mut(group.as_bytes()) else { return false };
        let Some(row) = rows.iter_mut().find(|row| row.slot == slot) else {
            rows.push(new);
            *self.counts.entry(slot).or_default() += 1;
            self.present += usize::from(present);
            return true;
        };
        let wins = match present {
            true if self.rules.breaks(Mutation::ClaimWinsEqual) => version >= row.version(),
            true => version > row.version() || self.rules.breaks(Mutation::ClaimAlwaysWins),
            false => version >= row.version(),
        };
        if wins {
            self.present = self.present + usize::from(present) - usize::from(row.present());
            *row = new;
        }
        wins
    }

    /// Replaces the slot's rows older than `version` with tombstones of that version, in the groups selected by
    /// `matches`. Called after a source has sent a complete list of those groups, to remove the rows that the list did
    /// not renew.
    pub(crate) fn tombstone_older(
        &mut self,
        slot: u32,
        version: u64,
        now: Time,
        mut matches: impl FnMut(&Group) -> bool,
    ) {
        if !self.has_slot(slot) {
            return;
        }
        for (group, rows) in &mut self.rows {
            for row in rows.iter_mut().filter(|row| row.slot == slot && row.version() < version) {
                if matches(group) {
                    self.present -= usize::from(row.present());
                    *row = Row::new(slot, version, false, now);
                }
            }
        }
    }

    /// Applies `classify` to the rows of up to `limit` groups below index `from`. Returns the index to resume
    /// from, or 0 at the end.
    pub(crate) fn sweep(
        &mut self,
        from: usize,
        limit: usize,
        now: Time,
        mut classify: impl FnMut(&Group, Row) -> SweepAction,
    ) -> usize {
        let mut at = from.min(self.rows.len());
        for _ in 0..limit {
            if at == 0 {
                break;
            }
            at -= 1;
            let Some((group, rows)) = self.rows.get_index_mut(at) else { continue };
            rows.retain(|row| match classify(group, *row) {
                SweepAction::Keep => true,
                SweepAction::Tombstone => {
                    self.present -= usize::from(row.present());
                    *row = Row::new(row.slot, row.version(), false, now);
                    true
                }
                SweepAction::Drop => {
                    self.present -= usize::from(row.present());
                    decrement_count(&mut self.counts, row.slot);
                    false
                }
            });
            if rows.is_empty() {
                // The scan runs from the end, so the group swapped into this index is not one that it still
                // has to visit.
                self.rows.swap_remove_index(at);
            }
        }
        if at == 0 {
            shrink_table(&mut self.rows);
        }
        at
    }

    /// Visits the rows of up to `limit` groups below index `from`. Returns the index to resume from, or 0 at
    /// the end.
    pub(crate) fn visit(&self, from: usize, limit: usize, mut visit: impl FnMut(&Group, Row)) -> usize {
        let from = from.min(self.rows.len());
        let to = from.saturating_sub(limit);
        for (group, rows) in self.rows.get_range(to..from).into_iter().flatten() {
            for row in rows {
                visit(group, *row);
            }
        }
        to
    }

    /// Removes a row without leaving a tombstone. Used only by [`Mutation::DeleteInsteadOfTombstone`], a deliberate bug
    /// that the checkers must find.
    fn delete(&mut self, group: &Group, slot: u32, version: u64) -> bool {
        let Some(rows) = self.rows.get_mut(group.as_bytes()) else { return false };
        let Some(at) = rows.iter().position(|row| row.slot == slot && row.version() <= version) else {
            return false;
        };
        self.present -= usize::from(rows[at].present());
        rows.remove(at);
        if rows.is_empty() {
            self.rows.swap_remove(group.as_bytes());
        }
        decrement_count(&mut self.counts, slot);
        true
    }
}

fn decrement_count(counts: &mut VecMap<u32, usize>, slot: u32) {
    if let Some(count) = counts.get_mut(&slot) {
        *count -= 1;
        if *count == 0 {
            counts.remove(&slot);
        }
    }
}

/// Tests of the last-writer-wins rules and of the incremental sweep.
#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rand_xoshiro::SplitMix64;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    fn shard() -> OccupancyShard {
        OccupancyShard::new(SeededState(0), Rules::all())
    }

    fn key(name: &str) -> GroupKey<'_> {
        GroupKey::new(SeededState(0), name.as_bytes())
    }

    fn state(shard: &OccupancyShard) -> Vec<(Group, u32, u64, bool)> {
        let mut all: Vec<_> =
            shard.list().map(|(g, r)| (g.clone(), r.slot, r.version(), r.present())).collect();
        all.sort();
        all
    }

    #[test]
    fn a_tombstone_beats_an_equal_claim_in_either_order() {
        let group = Group::from("g");
        for order in [[true, false], [false, true]] {
            let mut shard = shard();
            for present in order {
                shard.apply(&group, 1, 7, present, Time::ZERO);
            }
            assert_eq!(shard.read(key("g")).count(), 0, "order {order:?}");
        }
    }

    #[test]
    fn a_late_claim_does_not_beat_a_newer_retraction() {
        let group = Group::from("g");
        let mut shard = shard();
        shard.apply(&group, 1, 9, false, Time::ZERO);
        assert!(!shard.apply(&group, 1, 8, true, Time::ZERO));
        assert!(shard.apply(&group, 1, 10, true, Time::ZERO));
        assert_eq!(shard.read(key("g")).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn tombstoning_spares_newer_rows_and_other_connections() {
        let mut shard = shard();
        for (name, slot, version) in [("a", 1, 1), ("b", 1, 5), ("c", 2, 1)] {
            shard.apply(&Group::from(name), slot, version, true, Time::ZERO);
        }
        shard.tombstone_older(1, 5, Time::ZERO, |_| true);
        assert_eq!(shard.read(key("a")).count(), 0);
        assert_eq!(shard.read(key("b")).count(), 1);
        assert_eq!(shard.read(key("c")).count(), 1);
        assert_eq!(shard.counts(), RowCounts { live: 2, tombstones: 1 });
    }

    proptest! {
        /// Writes are commutative and idempotent: shuffling and duplicating them gives the same table.
        #[test]
        fn writes_commute(
            writes in prop::collection::vec((0u8..3, 1u32..3, 1u64..6, any::<bool>()), 0..24),
            order in any::<u64>(),
        ) {
            let mut shuffled: Vec<_> = writes.iter().chain(writes.iter()).copied().collect();
            let mut random = SplitMix64::seed_from_u64(order);
            for i in (1..shuffled.len()).rev() {
                shuffled.swap(i, (Rng::next_u64(&mut random) % (i as u64 + 1)) as usize);
            }
            let (mut a, mut b) = (shard(), shard());
            for (shard, writes) in [(&mut a, &writes), (&mut b, &shuffled)] {
                for (name, slot, version, present) in writes {
                    shard.apply(&Group::from(&[*name]), *slot, *version, *present, Time::ZERO);
                }
            }
            prop_assert_eq!(state(&a), state(&b));
            prop_assert_eq!(a.counts(), b.counts());
        }

        /// An incremental sweep visits every group, even while it removes some.
        #[test]
        fn a_sweep_in_steps_misses_no_group(
            names in prop::collection::btree_set(any::<u16>(), 0..200),
            limit in 1usize..50,
        ) {
            let mut shard = shard();
            for name in &names {
                shard.apply(&Group::from(&name.to_le_bytes()), 1, 1, true, Time::ZERO);
            }
            let mut seen = std::collections::BTreeSet::new();
            let mut at = shard.len();
            while at > 0 {
                at = shard.sweep(at, limit, Time::ZERO, |group, _| {
                    seen.insert(group.clone());
                    if group.as_bytes()[0] % 2 == 0 { SweepAction::Drop } else { SweepAction::Keep }
                });
            }
            prop_assert_eq!(seen.len(), names.len());
            prop_assert_eq!(shard.len(), names.iter().filter(|n| *n % 2 == 1).count());
        }
    }
}
