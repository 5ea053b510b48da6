//! The local members of one group, as a copy-on-write sorted set.
//!
//! A broadcast takes a snapshot under the shard lock and delivers after releasing it. Members are stored in
//! reference-counted chunks, so a snapshot costs O(1). While a snapshot exists, a join or leave copies one
//! chunk and the list of chunk pointers; otherwise it updates in place.
//!
//! Members are sorted by number within and across chunks, and no chunk is empty.

use std::cmp::Ordering;
use std::sync::Arc;

/// Maximum number of members in a chunk.
const CHUNK_LEN: usize = 128;

/// A local member of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MemberRef<M> {
    /// The member's number, unique within this incarnation of the node.
    pub number: u64,
    /// The handle through which the driver delivers to the member.
    pub handle: M,
}

type Chunk<M> = Arc<Vec<MemberRef<M>>>;

/// A set of members, sorted by number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum GroupMembers<M> {
    /// A single member, stored inline because this is the common case.
    One(MemberRef<M>),
    /// One chunk of 2 to `CHUNK_LEN` members.
    Few(Chunk<M>),
    /// Two or more chunks.
    Many(Arc<Vec<Chunk<M>>>),
    None,
}

impl<M: Clone> GroupMembers<M> {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, GroupMembers::None)
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            GroupMembers::None => 0,
            GroupMembers::One(_) => 1,
            GroupMembers::Few(chunk) => chunk.len(),
            GroupMembers::Many(chunks) => chunks.iter().map(|c| c.len()).sum(),
        }
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        let chunk = match self {
            GroupMembers::None => return false,
            GroupMembers::One(one) => return one.number == number,
            GroupMembers::Few(chunk) => chunk,
            GroupMembers::Many(chunks) => match chunks.get(chunk_index(chunks, number)) {
                Some(chunk) => chunk,
                None => return false,
            },
        };
        chunk.binary_search_by_key(&number, |m| m.number).is_ok()
    }

    /// Adds a member. Returns `false`, and keeps the existing handle, if the number is already present.
    pub(crate) fn insert(&mut self, number: u64, handle: M) -> bool {
        let member = MemberRef { number, handle };
        match self {
            GroupMembers::None => {
                *self = GroupMembers::One(member);
                true
            }
            GroupMembers::One(one) => {
                let mut both = vec![one.clone(), member];
                match one.number.cmp(&number) {
                    Ordering::Less => {}
                    Ordering::Equal => return false,
                    Ordering::Greater => both.reverse(),
                }
                *self = GroupMembers::Few(Arc::new(both));
                true
            }
            GroupMembers::Few(chunk) => {
                if !insert_into(chunk, member) {
                    return false;
                }
                if chunk.len() > CHUNK_LEN {
                    let mut chunks = vec![chunk.clone()];
                    split(&mut chunks, 0);
                    *self = GroupMembers::Many(Arc::new(chunks));
                }
                true
            }
            GroupMembers::Many(chunks) => {
                let chunks = Arc::make_mut(chunks);
                let at = chunk_index(chunks, number).min(chunks.len().saturating_sub(1));
                let Some(chunk) = chunks.get_mut(at) else { return false };
                if !insert_into(chunk, member) {
                    return false;
                }
                if chunk.len() > CHUNK_LEN {
                    split(chunks, at);
                }
                true
            }
        }
    }

    /// Removes a member and returns its handle.
    pub(crate) fn remove(&mut self, number: u64) -> Option<M> {
        match self {
            GroupMembers::None => None,
            GroupMembers::One(one) if one.number != number => None,
            GroupMembers::One(_) => match std::mem::replace(self, GroupMembers::None) {
                GroupMembers::One(one) => Some(one.handle),
                _ => None,
            },
            GroupMembers::Few(chunk) => {
                let handle = remove_from(chunk, number)?;
                if let [only] = chunk.as_slice() {
                    *self = GroupMembers::One(only.clone());
                }
                Some(handle)
            }
            GroupMembers::Many(chunks) => {
                let chunks = Arc::make_mut(chunks);
                let at = chunk_index(chunks, number);
                let chunk = chunks.get_mut(at)?;
                let handle = remove_from(chunk, number)?;
                if chunk.is_empty() {
                    chunks.remove(at);
                }
                if let [only] = chunks.as_slice() {
                    *self = match only.as_slice() {
                        [one] => GroupMembers::One(one.clone()),
                        _ => GroupMembers::Few(only.clone()),
                    };
                }
                Some(handle)
            }
        }
    }
}

/// Index of the first chunk whose last member is at or above `number`.
fn chunk_index<M>(chunks: &[Chunk<M>], number: u64) -> usize {
    chunks.partition_point(|chunk| chunk.last().is_some_and(|m| m.number < number))
}

fn insert_into<M: Clone>(chunk: &mut Chunk<M>, member: MemberRef<M>) -> bool {
    match chunk.binary_search_by_key(&member.number, |m| m.number) {
        Ok(_) => false,
        Err(at) => {
            Arc::make_mut(chunk).insert(at, member);
            true
        }
    }
}

fn remove_from<M: Clone>(chunk: &mut Chunk<M>, number: u64) -> Option<M> {
    let at = chunk.binary_search_by_key(&number, |m| m.number).ok()?;
    Some(Arc::make_mut(chunk).remove(at).handle)
}

/// Splits an overfull chunk in half. The last chunk stays full instead, because numbers mostly ascend and its
/// lower half would never fill up again.
fn split<M: Clone>(chunks: &mut Vec<Chunk<M>>, at: usize) {
    let last = at + 1 == chunks.len();
    let Some(chunk) = chunks.get_mut(at) else { return };
    let keep = if last { CHUNK_LEN } else { CHUNK_LEN / 2 };
    let tail = Arc::make_mut(chunk).split_off(keep);
    chunks.insert(at + 1, Arc::new(tail));
}

/// A snapshot of one group's local members. Later joins and leaves do not affect it.
#[derive(Clone, Debug)]
pub struct LocalMembers<M>(GroupMembers<M>);

impl<M: Clone> LocalMembers<M> {
    pub(crate) fn new(members: GroupMembers<M>) -> Self {
        Self(members)
    }

    /// Returns an empty snapshot.
    pub fn none() -> Self {
        Self(GroupMembers::None)
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the group had no local members.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the members in ascending order of number.
    pub fn iter(&self) -> impl Iterator<Item = &MemberRef<M>> {
        self.slices().flatten()
    }

    /// Returns the member if there is exactly one.
    pub(crate) fn sole(&self) -> Option<&MemberRef<M>> {
        match &self.0 {
            GroupMembers::One(one) => Some(one),
            GroupMembers::None | GroupMembers::Few(_) | GroupMembers::Many(_) => None,
        }
    }

    /// Iterates over the members as contiguous slices, in the same order. A slice may be empty.
    pub(crate) fn slices(&self) -> impl Iterator<Item = &[MemberRef<M>]> {
        let (few, many): (&[MemberRef<M>], &[Chunk<M>]) = match &self.0 {
            GroupMembers::None => (&[], &[]),
            GroupMembers::One(one) => (std::slice::from_ref(one), &[]),
            GroupMembers::Few(chunk) => (chunk, &[]),
            GroupMembers::Many(chunks) => (&[], chunks),
        };
        std::iter::once(few).chain(many.iter().map(|chunk| chunk.as_slice()))
    }
}

/// Tests against a `BTreeMap` model, and of chunk occupancy.
#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn members_equal_an_ordered_map(steps in prop::collection::vec((any::<bool>(), 0u64..600), 0..1500)) {
            let mut members = GroupMembers::None;
            let mut truth = std::collections::BTreeMap::new();
            for (add, number) in steps {
                let before = LocalMembers::new(members.clone());
                let count = truth.len();
                if add {
                    let new = !truth.contains_key(&number);
                    prop_assert_eq!(members.insert(number, number as u8), new);
                    truth.entry(number).or_insert(number as u8);
                } else {
                    prop_assert_eq!(members.remove(number), truth.remove(&number));
                }
                prop_assert_eq!(before.iter().count(), count, "a snapshot must not change");
                prop_assert_eq!(members.len(), truth.len());
                prop_assert_eq!(members.contains(number), truth.contains_key(&number));
                prop_assert_eq!(members.is_empty(), truth.is_empty());
            }
            let seen: Vec<u64> = LocalMembers::new(members).iter().map(|m| m.number).collect();
            prop_assert_eq!(seen, truth.keys().copied().collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_large_group_that_grows_in_order_fills_its_chunks() {
        let mut members = GroupMembers::None;
        for number in 0..1000 {
            members.insert(number, ());
        }
        let GroupMembers::Many(chunks) = &members else { panic!("1000 members need chunks") };
        assert_eq!(chunks.len(), 1000usize.div_ceil(CHUNK_LEN));
    }
}
