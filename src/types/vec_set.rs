//! An ordered set in a sorted vector. It is to a `BTreeSet` what a [`VecMap`](super::VecMap) is to a `BTreeMap`.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::sort::sort;
use super::vec_map::{release_spare, search_by};

/// See the [module documentation](self).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub(crate) struct VecSet<T>(Vec<T>);

impl<T> VecSet<T> {
    pub(crate) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    pub(crate) fn first(&self) -> Option<&T> {
        self.0.first()
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        // A trait object, so that the vector's method is compiled once for all closures.
        let keep: &mut dyn FnMut(&T) -> bool = &mut keep;
        self.0.retain(keep);
        release_spare(&mut self.0);
    }

    pub(crate) fn pop_first(&mut self) -> Option<T> {
        if self.is_empty() { None } else { Some(self.remove_at(0)) }
    }

    fn remove_at(&mut self, index: usize) -> T {
        let item = self.0.remove(index);
        release_spare(&mut self.0);
        item
    }

    pub(crate) fn clear(&mut self) {
        self.0 = Vec::new();
    }
}

impl<T: Ord> VecSet<T> {
    fn search<Q: Ord + ?Sized>(&self, item: &Q) -> Result<usize, usize>
    where
        T: Borrow<Q>,
    {
        search_by(&self.0, |other| other.borrow().cmp(item))
    }

    pub(crate) fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.search(item).is_ok()
    }

    #[cfg(feature = "cache")]
    pub(crate) fn get<Q: Ord + ?Sized>(&self, item: &Q) -> Option<&T>
    where
        T: Borrow<Q>,
    {
        self.0.get(self.search(item).ok()?)
    }

    /// Returns `false` if the set had the item already.
    pub(crate) fn insert(&mut self, item: T) -> bool {
        let Err(index) = self.search(&item) else { return false };
        self.0.insert(index, item);
        true
    }

    /// Returns `false` if the set did not have the item.
    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        let Ok(index) = self.search(item) else { return false };
        self.remove_at(index);
        true
    }

    /// Returns the lowest item above `item`.
    #[cfg(feature = "nats-no-provider")]
    pub(crate) fn next_after(&self, item: &T) -> Option<&T> {
        let mut rest = self.0.as_slice();
        skip_past(&mut rest, item);
        rest.first()
    }

    pub(crate) fn intersection<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a T> + Clone {
        let mut rest = other.0.as_slice();
        self.iter().filter(move |item| skip_past(&mut rest, item))
    }

    pub(crate) fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a T> + Clone {
        let mut rest = other.0.as_slice();
        self.iter().filter(move |item| !skip_past(&mut rest, item))
    }

    pub(crate) fn is_subset(&self, other: &Self) -> bool {
        self.len() <= other.len() && self.difference(other).next().is_none()
    }

    pub(crate) fn is_superset(&self, other: &Self) -> bool {
        other.is_subset(self)
    }

    pub(crate) fn is_disjoint(&self, other: &Self) -> bool {
        self.intersection(other).next().is_none()
    }

    /// Builds a set in `O(n log n)` time.
    fn from_unsorted(mut items: Vec<T>) -> Self {
        sort(&mut items);
        items.dedup();
        release_spare(&mut items);
        Self(items)
    }
}

/// Removes the items up to and including `item` from the sorted `rest`, and returns `true` if `item` was among them.
/// Two sets are usually almost equal, so the first comparison usually decides.
fn skip_past<T: Ord>(rest: &mut &[T], item: &T) -> bool {
    let Some(first) = rest.first() else { return false };
    let found = match first.cmp(item) {
        Ordering::Less => search_by(rest, |other| other.cmp(item)),
        Ordering::Equal => Ok(0),
        Ordering::Greater => Err(0),
    };
    match found {
        Ok(index) => *rest = &rest[index + 1..],
        Err(index) => *rest = &rest[index..],
    }
    found.is_ok()
}

impl<'a, T> IntoIterator for &'a VecSet<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T> IntoIterator for VecSet<T> {
    type Item = T;
    type IntoIter = std::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<T: Ord> FromIterator<T> for VecSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        // Not `collect`, which compiles several specialized loops for each type of iterator.
        let mut unsorted = Vec::new();
        for item in items {
            unsorted.push(item);
        }
        Self::from_unsorted(unsorted)
    }
}

impl<T: Ord> Extend<T> for VecSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            self.insert(item);
        }
    }
}

impl<T: Ord, const N: usize> From<[T; N]> for VecSet<T> {
    fn from(items: [T; N]) -> Self {
        Self::from_unsorted(items.into())
    }
}

impl<T> Default for VecSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: fmt::Debug> fmt::Debug for VecSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self).finish()
    }
}

impl<'de, T: Deserialize<'de> + Ord> Deserialize<'de> for VecSet<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ItemsVisitor(PhantomData)).map(Self::from_unsorted)
    }
}

/// Reads a set's items. It allocates nothing for an announced length, which a peer chooses.
struct ItemsVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ItemsVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element()? {
            items.push(item);
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn items() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..12_u8, 0..24)
    }

    proptest! {
        #[test]
        fn it_compares_like_a_b_tree(left in items(), right in items()) {
            let [a, b] = [&left, &right].map(|items| VecSet::from_iter(items.clone()));
            let [model_a, model_b] = [left, right].map(BTreeSet::from_iter);
            prop_assert!(a.intersection(&b).eq(model_a.intersection(&model_b)));
            prop_assert!(a.difference(&b).eq(model_a.difference(&model_b)));
            prop_assert_eq!(a.is_subset(&b), model_a.is_subset(&model_b));
            prop_assert_eq!(a.is_disjoint(&b), model_a.is_disjoint(&model_b));
        }

        // A peer can send its items in any order, and repeat one.
        #[test]
        fn it_has_the_encoding_and_the_changes_of_a_b_tree(first in items(), added in items(), removed in items()) {
            let bytes = postcard::to_allocvec(&first).unwrap();
            let mut set: VecSet<u8> = postcard::from_bytes(&bytes).unwrap();
            let mut model: BTreeSet<u8> = postcard::from_bytes(&bytes).unwrap();
            for (added, removed) in added.into_iter().zip(removed) {
                prop_assert_eq!(set.insert(added), model.insert(added));
                prop_assert_eq!(set.remove(&removed), model.remove(&removed));
            }
            prop_assert_eq!(postcard::to_allocvec(&set), postcard::to_allocvec(&model));
        }
    }
}
