//! A queue that stores its first item inline.
//!
//! Most clients have at most one frame waiting. On the heap, it would cost a cache miss for each delivery and each write.

use std::collections::VecDeque;

#[derive(Debug)]
pub(super) struct Deque<T> {
    /// `None` only while `rest` is empty.
    front: Option<T>,
    rest: VecDeque<T>,
}

impl<T> Default for Deque<T> {
    fn default() -> Self {
        Self { front: None, rest: VecDeque::new() }
    }
}

impl<T> Deque<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.front.is_none()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.rest.capacity() * size_of::<T>()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.front.iter().chain(&self.rest)
    }

    /// Returns the index of the item with `key`. The items must be sorted by their keys.
    pub(super) fn find(&self, key: u64, key_of: impl Fn(&T) -> u64) -> Option<usize> {
        if key_of(self.front.as_ref()?) == key {
            return Some(0);
        }
        Some(1 + self.rest.binary_search_by_key(&key, key_of).ok()?)
    }

    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        match index.checked_sub(1) {
            None => self.front.as_mut(),
            Some(index) => self.rest.get_mut(index),
        }
    }

    pub(super) fn push_back(&mut self, item: T) {
        match self.front {
            None => self.front = Some(item),
            Some(_) => self.rest.push_back(item),
        }
    }

    pub(super) fn pop_front_if(&mut self, is_taken: impl FnOnce(&T) -> bool) -> Option<T> {
        if self.front.as_ref().is_some_and(is_taken) { self.remove(0) } else { None }
    }

    pub(super) fn remove(&mut self, index: usize) -> Option<T> {
        match index.checked_sub(1) {
            None => std::mem::replace(&mut self.front, self.rest.pop_front()),
            Some(index) => self.rest.remove(index),
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&T) -> bool) {
        self.rest.retain(&is_kept);
        self.pop_front_if(|front| !is_kept(front));
    }

    /// Frees most of the spare memory, unless that is little or holds no more than `kept` items.
    pub(super) fn shrink(&mut self, kept: usize) {
        if self.rest.capacity() > kept.max(4 * self.rest.len()) {
            self.rest.shrink_to(2 * self.rest.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_acts_as_a_plain_queue(steps in prop::collection::vec((0..6u8, 0..4usize), 0..50)) {
            let mut deque = Deque::default();
            let mut plain = VecDeque::new();
            for (item, (step, index)) in (0u64..).zip(steps) {
                match step {
                    0 => prop_assert_eq!(deque.remove(index), plain.remove(index)),
                    1 => {
                        let is_kept = |item: &u64| item % 4 != index as u64;
                        deque.retain(is_kept);
                        plain.retain(is_kept);
                    }
                    _ => {
                        deque.push_back(item);
                        plain.push_back(item);
                    }
                }
                prop_assert!(deque.iter().eq(&plain));
                prop_assert_eq!(deque.is_empty(), plain.is_empty());
                prop_assert_eq!(deque.get_mut(index), plain.get_mut(index));
                for key in 0..=item {
                    prop_assert_eq!(deque.find(key, |item| *item), plain.binary_search(&key).ok());
                }
            }
        }
    }
}
