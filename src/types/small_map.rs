//! An ordered map for a group's tables. Most of those have a few entries, and some have many thousands.
//!
//! A `BTreeMap` allocates eleven slots for its first entry. This one is a sorted vector
//! while it is small.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use either::Either::{Left, Right};

use self::Entries::{Few, Many};
use super::vec_map::search_by;

/// The most entries in the vector. A tree becomes a vector again at half of that.
const MAX_FEW: usize = 16;

#[derive(Debug)]
pub(crate) struct SmallMap<K, V>(Entries<K, V>);

#[derive(Debug)]
enum Entries<K, V> {
    Few(Vec<(K, V)>),
    #[allow(clippy::box_collection, reason = "the map is then as small as its vector")]
    Many(Box<BTreeMap<K, V>>),
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self(Few(Vec::new()))
    }
}

fn search<K: Borrow<Q>, Q: Ord + ?Sized, V>(few: &[(K, V)], key: &Q) -> Result<usize, usize> {
    search_by(few, |(other, _)| other.borrow().cmp(key))
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Few(few) => few.len(),
            Many(many) => many.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match &self.0 {
            Few(few) => search(few, key).ok().map(|index| &few[index].1),
            Many(many) => many.get(key),
        }
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        match &mut self.0 {
            Few(few) => search(few, key).ok().map(|index| &mut few[index].1),
            Many(many) => many.get_mut(key),
        }
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        let few = match &mut self.0 {
            Few(few) => few,
            Many(many) => return drop(many.insert(key, value)),
        };
        match search(few, &key) {
            Ok(index) => few[index].1 = value,
            Err(index) if few.len() < MAX_FEW => {
                // A vector would begin with four slots, and double them.
                few.reserve_exact(1);
                few.insert(index, (key, value));
            }
            Err(_) => self.0 = Many(Box::new(few.drain(..).chain([(key, value)]).collect())),
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let value = match &mut self.0 {
            Few(few) => few.remove(search(few, key).ok()?).1,
            Many(many) => many.remove(key)?,
        };
        self.shrink();
        Some(value)
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        let first = match &mut self.0 {
            Few(few) => (!few.is_empty()).then(|| few.remove(0)),
            Many(many) => many.pop_first(),
        };
        self.shrink();
        first
    }

    fn shrink(&mut self) {
        match &mut self.0 {
            Few(few) if 2 * few.len() < few.capacity() => few.shrink_to(1),
            Many(many) if many.len() <= MAX_FEW / 2 => {
                self.0 = Few(std::mem::take(&mut **many).into_iter().collect());
            }
            Few(_) | Many(_) => {}
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        match &self.0 {
            Few(few) => Left(few.iter().map(|(key, value)| (key, value))),
            Many(many) => Right(many.iter()),
        }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        match &mut self.0 {
            Few(few) => Left(few.iter_mut().map(|(key, value)| (&*key, value))),
            Many(many) => Right(many.iter_mut()),
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn into_entries(self) -> impl Iterator<Item = (K, V)> {
        match self.0 {
            Few(few) => Left(few.into_iter()),
            Many(many) => Right(many.into_iter()),
        }
    }

    /// Returns the entries whose keys are above `key`.
    pub(crate) fn after(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        match &self.0 {
            Few(few) => {
                let start = search(few, &key).map_or_else(|index| index, |index| index + 1);
                Left(few[start..].iter().map(|(key, value)| (key, value)))
            }
            Many(many) => Right(many.range((Excluded(key), Unbounded))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_changes_like_a_b_tree(added in prop::collection::vec(0..40_u8, 0..60), removed in prop::collection::vec(0..50_u8, 0..90)) {
            let mut map = SmallMap::default();
            let mut model = BTreeMap::new();
            for (step, &key) in added.iter().chain(&removed).enumerate() {
                if step < added.len() {
                    map.insert(key, step);
                    model.insert(key, step);
                } else if key < 40 {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                } else {
                    prop_assert_eq!(map.pop_first(), model.pop_first());
                }
                prop_assert!(map.iter().eq(&model));
                prop_assert!(map.after(key / 2).eq(model.range(key / 2 + 1..)));
                prop_assert_eq!(map.get(&key), model.get(&key));
                prop_assert_eq!(map.get_mut(&(key / 2)), model.get_mut(&(key / 2)));
                match &map.0 {
                    Few(few) => prop_assert!(few.capacity() <= (2 * few.len()).clamp(1, MAX_FEW)),
                    Many(many) => prop_assert!(many.len() > MAX_FEW / 2),
                }
            }
        }
    }
}
