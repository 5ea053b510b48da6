//! An ordered map in a sorted vector, for keys whose number is bounded: by the cluster's size, as for nodes, links and
//! partitions, or by a small limit. It also suits a large map that is collected once and then only read.
//!
//! It has the order, the methods and the encoding of a `BTreeMap`. A tree compiles to several times as much code for
//! each pair of types, and the crate has about a hundred such pairs. But insertion and removal take linear time here,
//! so use a tree wherever users or peers decide the number of entries.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::sort::sort_by;

/// The capacity that a vector keeps however few elements it has, so that a small one is not reallocated all the time.
const KEPT_CAPACITY: usize = 16;

/// Frees most of the memory of a vector that was once much larger, as a tree does.
pub(super) fn release_spare<T>(items: &mut Vec<T>) {
    if items.capacity() > KEPT_CAPACITY && items.len() < items.capacity() / 4 {
        items.shrink_to(2 * items.len());
    }
}

/// Like `binary_search_by`, but stops at the first equal item, which saves a comparison of names in a small map.
#[inline]
pub(super) fn search_by<T>(items: &[T], compare: impl Fn(&T) -> Ordering) -> Result<usize, usize> {
    let mut low = 0;
    let mut high = items.len();
    while low < high {
        let middle = low + (high - low) / 2;
        match compare(&items[middle]) {
            Ordering::Less => low = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

/// See the [module documentation](self).
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct VecMap<K, V>(Vec<(K, V)>);

impl<K, V> VecMap<K, V> {
    pub(crate) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the entries in the order of their keys.
    #[inline]
    pub(crate) fn as_slice(&self) -> &[(K, V)] {
        &self.0
    }

    /// Returns the value of the entry at `index` in [`Self::as_slice`].
    #[inline]
    pub(crate) fn value_at_mut(&mut self, index: usize) -> Option<&mut V> {
        self.0.get_mut(index).map(|(_, value)| value)
    }

    pub(crate) fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.0.iter())
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(self.0.iter_mut())
    }

    pub(crate) fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.0.iter())
    }

    pub(crate) fn values(&self) -> Values<'_, K, V> {
        Values(self.0.iter())
    }

    pub(crate) fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.0.iter_mut())
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = V> {
        self.0.into_iter().map(|(_, value)| value)
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// Takes a trait object, so that it is compiled once for all closures.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        self.0.retain_mut(|(key, value)| keep(key, value));
        release_spare(&mut self.0);
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(0)) }
    }

    fn remove_at(&mut self, index: usize) -> (K, V) {
        let entry = self.0.remove(index);
        release_spare(&mut self.0);
        entry
    }

    pub(crate) fn clear(&mut self) {
        self.0 = Vec::new();
    }
}

impl<K: Ord, V> VecMap<K, V> {
    /// Returns the index of the entry with this key, or else the index at which it would be inserted.
    #[inline]
    pub(crate) fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        search_by(&self.0, |(other, _)| other.borrow().cmp(key))
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(index) = self.search(key) else { return None };
        Some(&self.0[index].1)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(index) = self.search(key) else { return None };
        Some(&mut self.0[index].1)
    }

    /// Adds an entry, or replaces the value of the one with this key and returns the former value.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(index) => Some(std::mem::replace(&mut self.0[index].1, value)),
            Err(index) => {
                self.0.insert(index, (key, value));
                None
            }
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(index) = self.search(key) else { return None };
        Some(self.remove_at(index).1)
    }

    /// Returns the entries whose keys are below `key`.
    pub(crate) fn before(&self, key: &K) -> &[(K, V)] {
        let (Ok(end) | Err(end)) = self.search(key);
        &self.0[..end]
    }

    /// Returns the entries whose keys are above `key`.
    pub(crate) fn after(&self, key: &K) -> &[(K, V)] {
        match self.search(key) {
            Ok(index) => &self.0[index + 1..],
            Err(index) => &self.0[index..],
        }
    }

    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { map: self, key }
    }

    /// Builds a map in `O(n log n)` time. The last entry with a key wins.
    fn from_unsorted(mut entries: Vec<(K, V)>) -> Self {
        sort_by(&mut entries, |(a, _), (b, _)| a.cmp(b));
        entries.dedup_by(|later, kept| {
            let is_repeated = later.0 == kept.0;
            if is_repeated {
                std::mem::swap(later, kept);
            }
            is_repeated
        });
        release_spare(&mut entries);
        Self(entries)
    }
}

/// The place of one key in a [`VecMap`], which may be vacant.
pub(crate) struct Entry<'a, K, V> {
    map: &'a mut VecMap<K, V>,
    key: K,
}

impl<'a, K: Ord, V> Entry<'a, K, V> {
    pub(crate) fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        let found = self.map.search(&self.key);
        let (Ok(index) | Err(index)) = found;
        if found.is_err() {
            self.map.0.insert(index, (self.key, value()));
        }
        &mut self.map.0[index].1
    }

    pub(crate) fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub(crate) fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

/// Defines an iterator that projects each entry. It compiles to less code than `Iterator::map` with a closure does.
macro_rules! entry_iterator {
    ($name:ident, $entries:ident, $item:ty, |$entry:pat_param| $projection:expr) => {
        pub(crate) struct $name<'a, K, V>(std::slice::$entries<'a, (K, V)>);

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                let $entry = self.0.next()?;
                Some($projection)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.size_hint()
            }
        }

        impl<K, V> ExactSizeIterator for $name<'_, K, V> {}
    };
}

entry_iterator!(Iter, Iter, (&'a K, &'a V), |(key, value)| (key, value));
entry_iterator!(IterMut, IterMut, (&'a K, &'a mut V), |(key, value)| (key, value));
entry_iterator!(Keys, Iter, &'a K, |(key, _)| key);
entry_iterator!(Values, Iter, &'a V, |(_, value)| value);
entry_iterator!(ValuesMut, IterMut, &'a mut V, |(_, value)| value);

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Clone for Keys<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<'a, K, V> IntoIterator for &'a VecMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut VecMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K, V> IntoIterator for VecMap<K, V> {
    type Item = (K, V);
    type IntoIter = std::vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for VecMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        // Not `collect`, which compiles several specialized loops for each type of iterator.
        let mut unsorted = Vec::new();
        for entry in entries {
            unsorted.push(entry);
        }
        Self::from_unsorted(unsorted)
    }
}

impl<K: Ord, V> Extend<(K, V)> for VecMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for VecMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_unsorted(entries.into())
    }
}

// Only for tests, because it panics if the key is missing.
#[cfg(test)]
impl<K: Ord, V> std::ops::Index<&K> for VecMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).unwrap()
    }
}

impl<K, V> Default for VecMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for VecMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Serialize, V: Serialize> Serialize for VecMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for VecMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor(PhantomData)).map(Self::from_unsorted)
    }
}

/// Reads a map's entries. It allocates nothing for an announced length, which a peer chooses.
struct EntriesVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for EntriesVisitor<K, V> {
    type Value = Vec<(K, V)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_changes_like_a_b_tree(steps in prop::collection::vec((0..6_u8, 0..40_u8, any::<u8>()), 0..60)) {
            let mut map = VecMap::new();
            let mut model = BTreeMap::new();
            for (step, key, value) in steps {
                match step {
                    0 | 1 => prop_assert_eq!(map.insert(key, value), model.insert(key, value)),
                    2 => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    3 => prop_assert_eq!(map.entry(key).or_insert(value), model.entry(key).or_insert(value)),
                    4 => prop_assert_eq!(map.pop_first(), model.pop_first()),
                    _ => {
                        map.retain(|other, _| other % 8 != key % 8);
                        model.retain(|other, _| other % 8 != key % 8);
                    }
                }
                prop_assert!(map.iter().eq(&model));
                prop_assert_eq!(map.before(&key).len(), model.range(..key).count());
                prop_assert_eq!(map.after(&key).len(), model.range(key + 1..).count());
                prop_assert_eq!(map.get(&key), model.get(&key));
            }
        }

        // A peer can send its entries in any order, and repeat a key.
        #[test]
        fn it_has_the_encoding_of_a_b_tree(entries in prop::collection::vec((0..20_u8, any::<u8>()), 0..40)) {
            let bytes = postcard::to_allocvec(&entries).unwrap();
            let map: VecMap<u8, u8> = postcard::from_bytes(&bytes).unwrap();
            let model: BTreeMap<u8, u8> = postcard::from_bytes(&bytes).unwrap();
            prop_assert_eq!(postcard::to_allocvec(&map), postcard::to_allocvec(&model));
            prop_assert_eq!(map, VecMap::from_iter(entries));
        }
    }

    #[test]
    fn a_map_that_has_shrunk_frees_its_memory() {
        let mut map: VecMap<u32, u32> = (0..1000).map(|key| (key, key)).collect();
        map.retain(|key, _| *key < 100);
        assert_eq!(map.0.capacity(), 200);
        for key in 2..100 {
            map.remove(&key);
        }
        assert!(map.0.capacity() <= KEPT_CAPACITY);
    }
}
