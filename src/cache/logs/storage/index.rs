//! Sorts a partition's logs into classes by size, and each class by age.
//!
//! The logs of a class have about the same size, so the first one has about the class's highest product of bytes and
//! age. It is also the first to expire. Eviction and expiry therefore examine one log of each class, however many logs
//! there are.

use std::collections::BTreeSet;

use super::log::Log;
use crate::types::Group;

/// The bits of a [`Rank`] that hold the time, which is 70,000 years in each direction.
const TIME_BITS: u32 = 52;
/// The bits above those, which hold the size class.
const SIZE_BITS: u32 = 7;

/// A log's class, followed by its [oldest time](Log::oldest_time). Empty logs, and those with one message, have classes
/// of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(u64);

impl Rank {
    /// `bytes` is the memory of the log.
    pub(super) fn of(log: &Log, bytes: usize) -> Self {
        let bytes = bytes.max(2) as u64;
        // Two size classes for each doubling.
        let doublings = bytes.ilog2();
        let size_class = 2 * u64::from(doublings) + ((bytes >> (doublings - 1)) & 1);
        let class = ((log.len().min(2) as u64) << SIZE_BITS) | size_class;
        let half = 1 << (TIME_BITS - 1);
        let time = log.oldest_time().0.clamp(-half, half - 1) + half;
        Self((class << TIME_BITS) | time as u64)
    }

    /// Returns the lowest rank of the next class.
    pub(super) fn next_class(self) -> Self {
        Self(((self.0 >> TIME_BITS) + 1) << TIME_BITS)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Index(BTreeSet<(Rank, Group)>);

impl Index {
    /// Returns the names in each class, oldest first.
    pub(super) fn classes(&self) -> impl Iterator<Item = impl Iterator<Item = &Group>> {
        let from = |rank: Rank| self.0.range((rank, Group::from(""))..);
        let firsts = std::iter::successors(self.0.first(), move |(rank, _)| from(rank.next_class()).next());
        firsts.map(move |(first, _)| {
            from(*first).take_while(|(rank, _)| *rank < first.next_class()).map(|(_, name)| name)
        })
    }

    /// Moves a log. A rank of `None` means that the log does not exist.
    pub(super) fn update(&mut self, name: &Group, from: Option<Rank>, to: Option<Rank>) {
        if from == to {
            return;
        }
        if let Some(rank) = from {
            self.0.remove(&(rank, name.clone()));
        }
        if let Some(rank) = to {
            self.0.insert((rank, name.clone()));
        }
    }
}
