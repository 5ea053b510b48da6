//! The slots of a store: a slab, with a hash index for lookups and an ordered index for scans.
//!
//! Both indexes hold only 4-byte slot IDs and read the keys from the slots, so a key is stored once, inside
//! its record. An ID is stable until [`Slots::compact`]. The hash index is never iterated in a way that affects
//! a result.

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::slot::Slot;
use crate::cache::term::{ScratchBuffer, Term, compare_encoded};
use crate::cache::version::Version;

/// The position of a slot in the slab.
pub(super) type SlotId = u32;

/// The number of IDs at which a leaf of the ordered index splits.
const LEAF_LEN: usize = 256;
/// The bytes of both indexes per slot, at their usual load.
const INDEX_BYTES: usize = 16;
/// The bytes of a slot in the slab and in the indexes.
pub(super) const SLOT_BYTES: usize = size_of::<Option<Slot>>() + INDEX_BYTES;

/// A slab is compacted once its free slots are more than its length divided by this.
pub(super) const FREE_DIVISOR: usize = 4;
/// The same for a full history, which does not count its free slots when it evicts.
pub(super) const TIGHT_FREE_DIVISOR: usize = 32;

/// The slots of a store. See the [module documentation](self).
#[derive(Clone, Debug, Default)]
pub(super) struct Slots {
    key_field: usize,
    /// Chosen with the first key, so that clients cannot prepare colliding keys.
    seed: u64,
    slab: Vec<Option<Slot>>,
    free: Vec<SlotId>,
    by_hash: HashTable<SlotId>,
    /// All IDs in key order, in leaves that are never empty.
    by_key: Vec<Vec<SlotId>>,
}

/// A position in the ordered index.
#[derive(Clone, Copy, Default)]
pub(super) struct Place {
    leaf: usize,
    /// The position within the leaf.
    offset: usize,
}

/// The new ID of each slot after a compaction.
pub(super) struct Renumbering(Vec<Option<SlotId>>);

impl Renumbering {
    /// Updates `id`. Returns `false` if its slot no longer exists.
    pub(super) fn apply(&self, id: &mut SlotId) -> bool {
        let Some(Some(new)) = self.0.get(*id as usize) else { return false };
        *id = *new;
        true
    }
}

fn key_in(slab: &[Option<Slot>], id: SlotId, key_field: usize) -> &[u8] {
    slab.get(id as usize).and_then(Option::as_ref).map_or(&[], |slot| slot.key(key_field))
}

/// Returns the function with which the hash index hashes its IDs again when it is resized.
fn rehasher(slab: &[Option<Slot>], key_field: usize, seed: u64) -> impl Fn(&SlotId) -> u64 {
    move |id| xxh3_64_with_seed(key_in(slab, *id, key_field), seed)
}

impl Slots {
    pub(super) fn new(key_field: usize) -> Self {
        Self { key_field, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.by_hash.len()
    }

    /// Estimates the heap memory of the slab and the indexes, without the records and bags that the slots point to.
    pub(super) fn heap_bytes(&self) -> usize {
        self.slab.capacity() * SLOT_BYTES + self.free.capacity() * size_of::<SlotId>()
    }

    pub(super) fn hash(&self, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.seed)
    }

    /// Returns the encoded key of a slot.
    pub(super) fn key(&self, id: SlotId) -> &[u8] {
        key_in(&self.slab, id, self.key_field)
    }

    pub(super) fn decode_key(&self, slot: &Slot) -> Term {
        slot.decode_key(self.key_field)
    }

    /// Returns bytes that begin with the encoded key of a slot. That suffices for a comparison, and saves finding the
    /// key's end.
    #[inline]
    fn key_onwards(&self, id: SlotId) -> &[u8] {
        self.at(id).map_or(&[], |slot| slot.key_onwards(self.key_field))
    }

    /// Looks up an encoded key.
    pub(super) fn find(&self, key: &[u8]) -> Option<SlotId> {
        // No term's encoding is a prefix of another's.
        let has_key = |id: &SlotId| self.key_onwards(*id).starts_with(key);
        self.by_hash.find(self.hash(key), has_key).copied()
    }

    pub(super) fn find_term(&self, key: &Term) -> Option<SlotId> {
        self.find(ScratchBuffer::of(key).bytes())
    }

    pub(super) fn get(&self, key: &Term) -> Option<&Slot> {
        self.at(self.find_term(key)?)
    }

    pub(super) fn at(&self, id: SlotId) -> Option<&Slot> {
        self.slab.get(id as usize)?.as_ref()
    }

    /// Returns a slot for a change that keeps its key.
    pub(super) fn at_mut(&mut self, id: SlotId) -> Option<&mut Slot> {
        self.slab.get_mut(id as usize)?.as_mut()
    }

    /// Returns the slots in key order, starting at the first key that is not below `from`.
    pub(super) fn iter_from<'a>(
        &'a self,
        from: Option<&Term>,
    ) -> impl Iterator<Item = (SlotId, &'a Slot)> + use<'a> {
        let start = from.map(|key| self.locate(ScratchBuffer::of(key).bytes()));
        self.iter_at(start.unwrap_or_default())
    }

    /// Returns the slots in key order, starting at a result of [`Slots::locate`].
    pub(super) fn iter_at(&self, start: Place) -> impl Iterator<Item = (SlotId, &Slot)> {
        let first = self.by_key.get(start.leaf).and_then(|ids| ids.get(start.offset..)).unwrap_or_default();
        let later = self.by_key.get(start.leaf + 1..).unwrap_or_default();
        first.iter().chain(later.iter().flatten()).filter_map(|id| Some((*id, self.at(*id)?)))
    }

    /// Returns the slots in key order.
    pub(super) fn values(&self) -> impl Iterator<Item = &Slot> {
        self.iter_from(None).map(|(_, slot)| slot)
    }

    /// Returns the position in the ordered index at which `key` is or belongs.
    pub(super) fn locate(&self, key: &[u8]) -> Place {
        let order = |id: &SlotId| compare_encoded(self.key_onwards(*id), key);
        let after = self.by_key.partition_point(|leaf| leaf.first().is_some_and(|id| order(id).is_le()));
        let leaf = after.saturating_sub(1);
        let offset = self.by_key.get(leaf).map_or(0, |ids| ids.partition_point(|id| order(id).is_lt()));
        Place { leaf, offset }
    }

    /// Adds a slot whose key is absent. `version` is that of the write that creates it.
    pub(super) fn insert(&mut self, slot: Slot, version: &Version) -> SlotId {
        if self.by_hash.is_empty() {
            self.seed = version.epoch.counter.rotate_left(32) ^ version.epoch.primary.incarnation.get();
        }
        let key = slot.key(self.key_field);
        let hash = self.hash(key);
        let Place { leaf, offset } = self.locate(key);
        let id = self.free.pop().unwrap_or_else(|| {
            // Doubling would waste up to a slot per record.
            if self.slab.len() == self.slab.capacity() {
                self.slab.reserve_exact(self.slab.len() / 8 + 2);
            }
            self.slab.push(None);
            (self.slab.len() - 1) as SlotId
        });
        if let Some(cell) = self.slab.get_mut(id as usize) {
            *cell = Some(slot);
        }
        self.by_hash.insert_unique(hash, id, rehasher(&self.slab, self.key_field, self.seed));
        match self.by_key.get_mut(leaf) {
            None => self.by_key.push(vec![id]),
            Some(ids) => {
                ids.insert(offset, id);
                if ids.len() == LEAF_LEN {
                    let upper = ids.split_off(LEAF_LEN / 2);
                    self.by_key.insert(leaf + 1, upper);
                }
            }
        }
        id
    }

    pub(super) fn remove(&mut self, id: SlotId) {
        if self.at(id).is_none() {
            return;
        }
        let key = self.key(id);
        let hash = self.hash(key);
        let Place { leaf, offset } = self.locate(key);
        if let Ok(entry) = self.by_hash.find_entry(hash, |other| *other == id) {
            entry.remove();
        }
        if let Some(ids) = self.by_key.get_mut(leaf).filter(|ids| ids.get(offset) == Some(&id)) {
            ids.remove(offset);
            if ids.is_empty() {
                self.by_key.remove(leaf);
            }
        }
        if let Some(cell) = self.slab.get_mut(id as usize) {
            *cell = None;
        }
        self.free.push(id);
    }

    /// Removes the slots for which `keep` returns `false`.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&mut Slot) -> bool) {
        for (id, cell) in (0..).zip(&mut self.slab) {
            if cell.take_if(|slot| !keep(slot)).is_some() {
                self.free.push(id);
            }
        }
        let exists = |id: &SlotId| self.slab.get(*id as usize).is_some_and(Option::is_some);
        self.by_hash.retain(|id| exists(id));
        for ids in &mut self.by_key {
            ids.retain(exists);
        }
        self.by_key.retain(|ids| !ids.is_empty());
    }

    /// Returns unused memory to the allocator once the free slots are more than the slab's length divided by `divisor`.
    /// The caller must then update all IDs that it holds.
    pub(super) fn compact(&mut self, divisor: usize) -> Option<Renumbering> {
        if self.free.len() * divisor <= self.slab.len() {
            return None;
        }
        let mut ids = 0..;
        let renumbering =
            Renumbering(self.slab.iter().map(|cell| cell.as_ref().and_then(|_| ids.next())).collect());
        self.slab.retain(Option::is_some);
        self.slab.shrink_to_fit();
        self.free = Vec::new();
        let mut ordered: Vec<SlotId> = self.by_key.concat();
        for id in ordered.iter_mut().chain(self.by_hash.iter_mut()) {
            renumbering.apply(id);
        }
        self.by_key = ordered.chunks(LEAF_LEN / 2).map(<[SlotId]>::to_vec).collect();
        self.by_hash.shrink_to_fit(rehasher(&self.slab, self.key_field, self.seed));
        Some(renumbering)
    }

    /// Checks that both indexes list exactly the slots of the slab, and that the keys ascend.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut count = 0;
        let mut last = None;
        for id in self.by_key.iter().flatten() {
            let key = self.key(*id);
            if last.replace(key).is_some_and(|last| compare_encoded(last, key).is_ge()) {
                return Err(format!("slot {id} is out of key order"));
            }
            if self.by_hash.find(self.hash(key), |other| other == id).is_none() {
                return Err(format!("slot {id} is missing from the hash index"));
            }
            count += 1;
        }
        if count != self.len() || count + self.free.len() != self.slab.len() {
            return Err(format!("{count} ordered and {} hashed slots do not match the slab", self.len()));
        }
        Ok(())
    }
}
