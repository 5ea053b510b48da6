//! The groups of one shard that have local members: their number, and their order while a caller lists them.
//!
//! The sorted index exists from the first page of a listing until [`IDLE_TIME`] after the last. Joins and leaves keep
//! it exact meanwhile, so a page costs only its own names, and a node that lists nothing pays nothing.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use super::Time;
use crate::types::Group;

/// How long the index outlives its last use.
const IDLE_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default)]
pub(super) struct HeldGroups {
    count: usize,
    index: Option<Box<Index>>,
}

#[derive(Clone, Debug)]
struct Index {
    sorted: BTreeSet<Group>,
    last_used: Time,
}

impl HeldGroups {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of names in the index, if there is one.
    pub(super) fn indexed(&self) -> Option<usize> {
        self.index.as_ref().map(|index| index.sorted.len())
    }

    /// Records that `group` has got its first member.
    #[inline]
    pub(super) fn insert(&mut self, group: &Group) {
        self.count += 1;
        if let Some(index) = &mut self.index {
            index.sorted.insert(group.clone());
        }
    }

    /// Records that `group` has lost its last member.
    #[inline]
    pub(super) fn remove(&mut self, group: &Group) {
        self.count -= 1;
        if let Some(index) = &mut self.index {
            index.sorted.remove(group);
        }
    }

    /// Returns the groups after the name `after`, in order. `all` must yield every group with members, and is read
    /// only to build a missing index.
    pub(super) fn sorted_after<'a>(
        &mut self,
        after: &[u8],
        all: impl Iterator<Item = &'a Group>,
        now: Time,
    ) -> impl Iterator<Item = &Group> {
        let build = || Box::new(Index { sorted: all.cloned().collect(), last_used: now });
        let index = self.index.get_or_insert_with(build);
        index.last_used = now;
        index.sorted.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded))
    }

    /// Frees the index once it has been unused for [`IDLE_TIME`].
    pub(super) fn handle_timeout(&mut self, now: Time) {
        self.index.take_if(|index| now.saturating_sub(index.last_used) >= IDLE_TIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: an index that misses a join or a leave, is built for each page, or stays for good.
    #[test]
    fn the_index_follows_the_groups_until_it_is_idle() {
        let [a, b, c] = ["a", "b", "c"].map(Group::from);
        let mut held = HeldGroups::default();
        held.insert(&b);
        held.insert(&a);
        assert!(held.sorted_after(b"", [&b, &a].into_iter(), Time::ZERO).eq([&a, &b]));
        held.remove(&b);
        held.insert(&c);
        assert!(held.sorted_after(b"a", std::iter::empty(), IDLE_TIME).eq([&c]));
        held.handle_timeout(IDLE_TIME);
        assert_eq!(held.indexed(), Some(2));
        held.handle_timeout(2 * IDLE_TIME);
        assert_eq!(held.indexed(), None);
    }
}
