//! The table of the queues in which each group's local deliveries wait. A group is looked up by name once per queued
//! delivery. After that, the scheduler finds its queue by [`QueueId`].

use hashbrown::HashTable;
use slab::Slab;

use super::shard_of;
use crate::types::Group;

/// The number of queues for which an idle table keeps its memory.
pub(super) const KEPT_QUEUES: usize = 256;

/// Identifies a queue until it is removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueId(usize);

/// A group with its [seeded hash](shard_of).
#[derive(Clone, Copy, Debug)]
pub(super) struct Hashed<'a> {
    pub(super) group: &'a Group,
    pub(super) hash: u64,
}

impl<'a> Hashed<'a> {
    #[inline]
    pub(super) fn new(seed: u64, group: &'a Group) -> Self {
        Self { group, hash: shard_of(seed, group).0 }
    }
}

#[derive(Clone, Debug)]
struct Entry<Q> {
    group: Group,
    hash: u64,
    queue: Q,
}

/// A map from groups to queues of type `Q`. All its keys must be hashed with one seed.
#[derive(Clone, Debug)]
pub(super) struct GroupQueues<Q> {
    entries: Slab<Entry<Q>>,
    by_group: HashTable<usize>,
}

impl<Q> GroupQueues<Q> {
    pub(super) fn new() -> Self {
        Self { entries: Slab::new(), by_group: HashTable::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[inline]
    pub(super) fn find(&self, key: Hashed<'_>) -> Option<QueueId> {
        let matches = |index: &usize| self.entries.get(*index).is_some_and(|entry| entry.group == *key.group);
        self.by_group.find(key.hash, matches).copied().map(QueueId)
    }

    pub(super) fn get(&self, id: QueueId) -> Option<&Q> {
        self.entries.get(id.0).map(|entry| &entry.queue)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: QueueId) -> Option<(&Group, &mut Q)> {
        self.entries.get_mut(id.0).map(|entry| (&entry.group, &mut entry.queue))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Q> {
        self.entries.iter().map(|(_, entry)| &entry.queue)
    }

    /// Adds the queue of a group that has none.
    #[inline]
    pub(super) fn insert(&mut self, key: Hashed<'_>, queue: Q) -> QueueId {
        let index = self.entries.insert(Entry { group: key.group.clone(), hash: key.hash, queue });
        self.by_group.insert_unique(key.hash, index, |index| hash_at(&self.entries, *index));
        QueueId(index)
    }

    #[inline]
    pub(super) fn remove(&mut self, id: QueueId) -> Option<Q> {
        let entry = self.entries.try_remove(id.0)?;
        if let Ok(found) = self.by_group.find_entry(entry.hash, |index| *index == id.0) {
            found.remove();
        }
        Some(entry.queue)
    }

    /// Frees the memory of a past burst.
    pub(super) fn shrink(&mut self) {
        let kept = KEPT_QUEUES.max(2 * self.entries.len());
        if self.entries.is_empty() && self.entries.capacity() > kept {
            self.entries = Slab::with_capacity(kept);
        }
        self.by_group.shrink_to(kept, |index| hash_at(&self.entries, *index));
    }
}

fn hash_at<Q>(entries: &Slab<Entry<Q>>, index: usize) -> u64 {
    entries.get(index).map_or(0, |entry| entry.hash)
}
