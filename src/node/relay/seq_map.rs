//! An ordered map keyed by sequence number, optimised for insertion and removal in ascending order.
//!
//! It is a sorted deque with lazy deletion, which avoids the entry moves of a B-tree on every insertion and
//! removal. A removed entry leaves a gap until it reaches an end or the deque is compacted.
//!
//! Invariants: the first and last entries are live, and the gaps outnumber the live entries by at most
//! [`GAP_SLACK`].

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::ops::Range;

use crate::node::hashing::shrink_queue;

#[derive(Clone, Debug)]
pub(super) struct SeqMap<T> {
    entries: VecDeque<(u64, Option<T>)>,
    /// Number of live entries.
    count: usize,
}

/// How far the gaps may outnumber the live entries before the deque is compacted.
const GAP_SLACK: usize = 32;

impl<T> SeqMap<T> {
    pub(super) fn new() -> Self {
        Self { entries: VecDeque::new(), count: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn shrink(&mut self) {
        shrink_queue(&mut self.entries);
    }

    /// Returns the lowest key.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|(number, _)| *number)
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.get(number).is_some()
    }

    pub(super) fn get(&self, number: u64) -> Option<&T> {
        let index = self.index(number).ok()?;
        self.entries.get(index)?.1.as_ref()
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        let index = self.index(number).ok()?;
        self.entries.get_mut(index)?.1.as_mut()
    }

    /// Returns the entry with the highest key.
    pub(super) fn last(&self) -> Option<(u64, &T)> {
        self.entries.back().and_then(|(number, entry)| Some((*number, entry.as_ref()?)))
    }

    /// Inserts an entry, replacing the value of an existing one.
    pub(super) fn insert(&mut self, number: u64, value: T) {
        if self.entries.back().is_none_or(|(last, _)| *last < number) {
            self.entries.push_back((number, Some(value)));
            self.count += 1;
            return;
        }
        match self.index(number) {
            Ok(index) => {
                if let Some((_, entry)) = self.entries.get_mut(index) {
                    self.count += usize::from(entry.replace(value).is_none());
                }
            }
            Err(index) => {
                self.entries.insert(index, (number, Some(value)));
                self.count += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<T> {
        let index = self.index(number).ok()?;
        let value = self.entries.get_mut(index)?.1.take()?;
        self.removed();
        Some(value)
    }

    pub(super) fn pop_first(&mut self) -> Option<T> {
        let value = self.entries.pop_front()?.1;
        self.removed();
        value
    }

    /// Like [`SeqMap::remove`], but drops the value in place instead of moving it out.
    pub(super) fn discard(&mut self, number: u64) {
        let index = self.index(number).ok();
        if let Some((_, entry)) = index.and_then(|index| self.entries.get_mut(index))
            && entry.is_some()
        {
            *entry = None;
            self.removed();
        }
    }

    /// Restores the invariants after an entry became a gap.
    fn removed(&mut self) {
        self.count -= 1;
        if self.count == 0 {
            return self.entries.clear();
        }
        while self.entries.front().is_some_and(|(_, entry)| entry.is_none()) {
            self.entries.pop_front();
        }
        while self.entries.back().is_some_and(|(_, entry)| entry.is_none()) {
            self.entries.pop_back();
        }
        if self.entries.len() > 2 * self.count + GAP_SLACK {
            self.entries.retain(|(_, entry)| entry.is_some());
        }
    }

    /// Iterates in ascending key order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, &T)> {
        self.entries.iter().filter_map(|(number, entry)| Some((*number, entry.as_ref()?)))
    }

    /// Iterates over the entries whose keys are in `keys`, in ascending order.
    pub(super) fn range(&self, keys: Range<u64>) -> impl DoubleEndedIterator<Item = (u64, &T)> {
        let [start, end] = [keys.start, keys.end].map(|key| self.index(key).unwrap_or_else(|index| index));
        let entries = self.entries.range(start..end.max(start));
        entries.filter_map(|(number, entry)| Some((*number, entry.as_ref()?)))
    }

    /// Iterates in ascending key order.
    pub(super) fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = (u64, &mut T)> {
        self.entries.iter_mut().filter_map(|(number, entry)| Some((*number, entry.as_mut()?)))
    }

    /// Returns the index of `number`, or the index at which to insert it.
    #[inline]
    fn index(&self, number: u64) -> Result<usize, usize> {
        match self.first() {
            Some(first) if first == number => Ok(0),
            Some(first) => self.search(number, number.saturating_sub(first)),
            None => Err(0),
        }
    }

    /// Like [`SeqMap::index`], for a `number` that is `ahead` of the first key by that much.
    fn search(&self, number: u64, ahead: u64) -> Result<usize, usize> {
        // Where the keys are consecutive, the distance from the first or the last key gives the index.
        let behind = self.entries.back().map_or(0, |(last, _)| last.saturating_sub(number));
        let guesses = [ahead, (self.entries.len() as u64).saturating_sub(behind.saturating_add(1))];
        let is_right = |index: &usize| self.entries.get(*index).is_some_and(|(there, _)| *there == number);
        let guessed = guesses.into_iter().filter_map(|guess| usize::try_from(guess).ok()).find(is_right);
        guessed.map_or_else(|| self.entries.binary_search_by_key(&number, |(number, _)| *number), Ok)
    }
}

impl<T: PartialEq> PartialEq for SeqMap<T> {
    /// Compares live entries only; gaps depend on the history of removals.
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.iter().eq(other.iter())
    }
}

impl<T: Eq> Eq for SeqMap<T> {}

impl<T: Hash> Hash for SeqMap<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_usize(self.count);
        for entry in self.iter() {
            entry.hash(state);
        }
    }
}

/// Tests against a `BTreeMap` model, and of equality in the presence of gaps.
#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn seq_map_behaves_like_a_map(steps in prop::collection::vec((0u8..8, 0u64..300), 0..600)) {
            let (mut seq_map, mut truth, mut next) = (SeqMap::new(), BTreeMap::new(), 0);
            for (act, number) in steps {
                match act {
                    // The common case: append the next key, occasionally skipping one.
                    0..4 => {
                        next += 1 + number / 250;
                        seq_map.insert(next, number);
                        truth.insert(next, number);
                    }
                    4 => {
                        seq_map.insert(number, number);
                        truth.insert(number, number);
                    }
                    5 => {
                        let first = truth.first_key_value().map(|(first, _)| *first);
                        prop_assert_eq!(seq_map.first(), first);
                        if let Some(first) = first {
                            prop_assert_eq!(seq_map.remove(first), truth.remove(&first));
                        }
                    }
                    6 => prop_assert_eq!(seq_map.remove(number), truth.remove(&number)),
                    _ => {
                        seq_map.discard(number);
                        truth.remove(&number);
                    }
                }
                prop_assert_eq!(seq_map.get(number), truth.get(&number));
                prop_assert_eq!(seq_map.get_mut(next), truth.get_mut(&next));
                prop_assert_eq!(seq_map.contains(next), truth.contains_key(&next));
                prop_assert!(seq_map.iter().eq(truth.iter().map(|(number, value)| (*number, value))));
                prop_assert_eq!(seq_map.len(), truth.len());
                prop_assert!(seq_map.entries.len() <= 2 * seq_map.len() + GAP_SLACK);
                let there = |end: Option<&(u64, Option<u64>)>| end.is_none_or(|(_, entry)| entry.is_some());
                prop_assert!(there(seq_map.entries.front()) && there(seq_map.entries.back()));
            }
        }
    }

    #[test]
    fn maps_with_the_same_entries_are_equal() {
        let mut gaps = SeqMap::new();
        (0..9).for_each(|number| gaps.insert(number, ()));
        gaps.remove(4);
        let mut none = SeqMap::new();
        (0..9).filter(|number| *number != 4).for_each(|number| none.insert(number, ()));
        assert_eq!(gaps, none);
    }
}
