//! A set of places in a batch, so that its broadcasts can be delivered and acknowledged separately.

use std::fmt;
use std::ops::{BitAnd, BitOr, Range, Sub};

use serde::{Deserialize, Serialize};

use super::message::MOST_IN_RUN;

const WORD_BITS: usize = u64::BITS as usize;
const WORDS: usize = MOST_IN_RUN / WORD_BITS;

/// A set of indices into the broadcasts of one frame, as a bitmap. Indices from `MOST_IN_RUN` up are never
/// members.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Places([u64; WORDS]);

impl Places {
    /// The empty set.
    pub const NONE: Self = Self([0; WORDS]);
    /// Every broadcast of any frame.
    pub const ALL: Self = Self([u64::MAX; WORDS]);

    /// Returns the set that contains only `place`.
    pub fn one(place: usize) -> Self {
        let mut places = Self::NONE;
        places.insert(place);
        places
    }

    /// Returns the set of the indices in `range`.
    #[inline]
    pub fn range(range: Range<usize>) -> Self {
        if range == (0..1) {
            return Self([1, 0, 0, 0]);
        }
        Self::below(range.end) - Self::below(range.start)
    }

    /// Returns the set of the indices below `end`.
    fn below(end: usize) -> Self {
        Self(std::array::from_fn(|word| match end.saturating_sub(word * WORD_BITS) {
            bits @ 0..WORD_BITS => (1 << bits) - 1,
            _ => u64::MAX,
        }))
    }

    /// Adds `place` to the set.
    pub fn insert(&mut self, place: usize) {
        if let Some(word) = self.0.get_mut(place / WORD_BITS) {
            *word |= 1 << (place % WORD_BITS);
        }
    }

    /// Returns `true` if `place` is in the set.
    pub fn contains(&self, place: usize) -> bool {
        self.0.get(place / WORD_BITS).is_some_and(|word| word & (1 << (place % WORD_BITS)) != 0)
    }

    /// Returns `true` if the set has no members.
    pub fn is_empty(&self) -> bool {
        matches!(self.0, [0, 0, 0, 0])
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        let [a, b, c, d] = self.0;
        // Most frames hold one broadcast, for which no bits need to be counted.
        if (a >> 1) | b | c | d == 0 {
            return a as usize;
        }
        (a.count_ones() + b.count_ones() + c.count_ones() + d.count_ones()) as usize
    }

    /// Maps indices into a part of a batch back to the batch. `self` is the set that the part was made of. A router
    /// needs this when a peer acknowledges a frame that had only some of a batch's broadcasts.
    pub(super) fn select(self, in_part: Self) -> Self {
        if in_part.is_empty() {
            return Self::NONE;
        }
        self.iter()
            .enumerate()
            .filter(|(index, _)| in_part.contains(*index))
            .map(|(_, place)| place)
            .collect()
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        std::iter::successors(self.first_from(0), move |place| self.first_from(place + 1))
    }

    /// Returns the lowest place that is not below `from`.
    #[inline]
    pub(super) fn first_from(&self, from: usize) -> Option<usize> {
        let mut index = from / WORD_BITS;
        let mut word = self.0.get(index)? & (u64::MAX << (from % WORD_BITS));
        while word == 0 {
            index += 1;
            word = *self.0.get(index)?;
        }
        Some(index * WORD_BITS + word.trailing_zeros() as usize)
    }
}

impl FromIterator<usize> for Places {
    fn from_iter<I: IntoIterator<Item = usize>>(iter: I) -> Self {
        let mut places = Self::NONE;
        for place in iter {
            places.insert(place);
        }
        places
    }
}

impl BitOr for Places {
    type Output = Self;
    fn bitor(self, other: Self) -> Self {
        let [a, b, c, d] = self.0;
        let [e, f, g, h] = other.0;
        Self([a | e, b | f, c | g, d | h])
    }
}

impl BitAnd for Places {
    type Output = Self;
    fn bitand(self, other: Self) -> Self {
        let [a, b, c, d] = self.0;
        let [e, f, g, h] = other.0;
        Self([a & e, b & f, c & g, d & h])
    }
}

impl Sub for Places {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        let [a, b, c, d] = self.0;
        let [e, f, g, h] = other.0;
        Self([a & !e, b & !f, c & !g, d & !h])
    }
}

impl fmt::Debug for Places {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL { f.write_str("ALL") } else { f.debug_set().entries(self.iter()).finish() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_holds_exactly_its_indices() {
        for (start, end) in [(0, 0), (0, 1), (3, 64), (63, 65), (64, 256), (200, 999), (9, 2)] {
            assert!(Places::range(start..end).iter().eq(start..end.min(MOST_IN_RUN)), "{start}..{end}");
        }
        assert_eq!(Places::range(0..MOST_IN_RUN), Places::ALL);
        assert!(Places::one(MOST_IN_RUN).is_empty());
    }

    #[test]
    fn indices_into_a_part_map_back_to_the_batch() {
        let part: Places = [2, 70, 71, 255].into_iter().collect();
        assert!(part.select([1, 3, 4].into_iter().collect()).iter().eq([70, 255]));
        assert_eq!(part.select(Places::ALL), part);
    }
}
