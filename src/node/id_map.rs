//! [`IdMap`], a table keyed by numbers that this node assigns from a counter: the IDs of its requests to peers, or the
//! tickets that identify its callers' operations.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;

use super::hashing::CounterHasher;

/// The number of entries for which an empty table keeps its memory.
const KEPT: usize = 16;

/// A hash table with a fixed hash, which frees its memory after a burst.
#[derive(Debug)]
pub(crate) struct IdMap<V>(HashMap<u64, V, BuildHasherDefault<CounterHasher>>);

impl<V> Default for IdMap<V> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<V> IdMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&V> {
        self.0.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: u64) -> Option<&mut V> {
        self.0.get_mut(&id)
    }

    pub(crate) fn get_or_insert_with(&mut self, id: u64, value: impl FnOnce() -> V) -> &mut V {
        self.0.entry(id).or_insert_with(value)
    }

    pub(crate) fn insert(&mut self, id: u64, value: V) {
        self.0.insert(id, value);
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<V> {
        let value = self.0.remove(&id)?;
        let needed = self.0.len().max(KEPT);
        if self.0.capacity() > 8 * needed {
            self.0.shrink_to(2 * needed);
        }
        Some(value)
    }

    /// Returns the entries in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &V)> {
        self.0.iter().map(|(id, value)| (*id, value))
    }

    /// Returns the IDs of the entries that `select` accepts, in ascending order.
    pub(crate) fn ids_where(&self, select: impl Fn(&V) -> bool) -> Vec<u64> {
        let mut ids: Vec<u64> = self.iter().filter(|(_, value)| select(value)).map(|(id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = V> {
        self.0.into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_freed_after_a_burst() {
        let mut map = IdMap::default();
        (0..100_000).for_each(|id| map.insert(id, id));
        (0..99_997).for_each(|id| assert_eq!(map.remove(id), Some(id)));
        assert_eq!(map.ids_where(|_| true), [99_997, 99_998, 99_999]);
        assert!(map.0.capacity() <= 16 * KEPT, "{}", map.0.capacity());
    }
}
