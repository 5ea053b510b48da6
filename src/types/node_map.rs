//! A map by node name with a fast lookup, for the tables that are consulted for every frame.

use std::hash::{Hash, Hasher};

use super::{NodeId, VecMap};

/// The number of hint slots per entry. It is high so that few names collide in one slot.
const HINTS_PER_ENTRY: usize = 32;

/// A [`VecMap`] whose lookup first tries the position that a hash table of hints suggests, and falls back to a binary
/// search. Insertion and removal take linear time.
#[derive(Clone)]
pub(crate) struct NodeMap<T> {
    entries: VecMap<NodeId, T>,
    /// The likely position of a name, by the low bits of its hash. The length is a power of two, or zero.
    hints: Vec<u16>,
}

impl<T> NodeMap<T> {
    #[inline]
    fn position(&self, node: &NodeId) -> Option<usize> {
        let slot = node.cached_hash() as usize & self.hints.len().wrapping_sub(1);
        let hint = usize::from(*self.hints.get(slot)?);
        match self.entries.as_slice().get(hint) {
            Some((name, _)) if name == node => Some(hint),
            Some(_) | None => self.search(node),
        }
    }

    #[cold]
    fn search(&self, node: &NodeId) -> Option<usize> {
        self.entries.search(node).ok()
    }

    /// Rebuilds the hints after an insertion or a removal has shifted the entries.
    fn renew_hints(&mut self) {
        let len = (HINTS_PER_ENTRY * self.entries.len()).next_power_of_two();
        self.hints.resize(len, 0);
        for (at, (name, _)) in (0..=u16::MAX).zip(&self.entries) {
            let slot = name.cached_hash() as usize & (len - 1);
            if let Some(hint) = self.hints.get_mut(slot) {
                *hint = at;
            }
        }
    }

    #[inline]
    pub(crate) fn get(&self, node: &NodeId) -> Option<&T> {
        self.entries.as_slice().get(self.position(node)?).map(|(_, value)| value)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, node: &NodeId) -> Option<&mut T> {
        let at = self.position(node)?;
        self.entries.value_at_mut(at)
    }

    /// Adds an entry, or replaces the value of the one with this name.
    pub(crate) fn insert(&mut self, node: NodeId, value: T) {
        if let Some(existing) = self.get_mut(&node) {
            *existing = value;
            return;
        }
        self.entries.insert(node, value);
        self.renew_hints();
    }

    pub(crate) fn remove(&mut self, node: &NodeId) -> Option<T> {
        let value = self.entries.remove(node)?;
        self.renew_hints();
        Some(value)
    }

    /// Iterates in the order of the names.
    pub(crate) fn values(&self) -> impl ExactSizeIterator<Item = &T> {
        self.entries.values()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.values_mut()
    }
}

impl<T> Default for NodeMap<T> {
    fn default() -> Self {
        Self { entries: VecMap::new(), hints: Vec::new() }
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for NodeMap<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.entries.as_slice().fmt(f)
    }
}

impl<T: PartialEq> PartialEq for NodeMap<T> {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl<T: Eq> Eq for NodeMap<T> {}

impl<T: Hash> Hash for NodeMap<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.entries.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        #[cfg_attr(not(feature = "testing"), ignore = "slow; the feature `testing` runs it")]
        fn it_behaves_like_a_b_tree(steps in prop::collection::vec((0..40_u8, any::<Option<u8>>()), 0..200)) {
            let (mut map, mut model) = (NodeMap::default(), BTreeMap::new());
            let name = |number: u8| NodeId::new(format!("n{number}")).unwrap();
            for (number, value) in steps {
                match value {
                    Some(value) => _ = (map.insert(name(number), value), model.insert(name(number), value)),
                    None => prop_assert_eq!(map.remove(&name(number)), model.remove(&name(number))),
                }
                prop_assert!(map.values().eq(model.values()));
                prop_assert!((0..40).all(|number| map.get(&name(number)) == model.get(&name(number))));
            }
        }
    }
}
