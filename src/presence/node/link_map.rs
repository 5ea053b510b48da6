//! A map from links to per-group state, as a sorted vector.
//!
//! Most groups involve one or two nodes, and a `BTreeMap` would allocate eleven slots for each of them.

use super::links::LinkId;

#[derive(Debug)]
pub(super) struct LinkMap<V>(Vec<(LinkId, V)>);

impl<V> Default for LinkMap<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V> LinkMap<V> {
    fn find(&self, id: LinkId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&id, |(id, _)| *id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, id: LinkId) -> Option<&V> {
        self.find(id).ok().map(|index| &self.0[index].1)
    }

    pub(super) fn get_mut(&mut self, id: LinkId) -> Option<&mut V> {
        self.find(id).ok().map(|index| &mut self.0[index].1)
    }

    pub(super) fn get_or_insert(&mut self, id: LinkId, value: V) -> &mut V {
        let index = self.find(id).unwrap_or_else(|index| {
            self.0.reserve_exact(1);
            self.0.insert(index, (id, value));
            index
        });
        &mut self.0[index].1
    }

    pub(super) fn remove(&mut self, id: LinkId) {
        if let Ok(index) = self.find(id) {
            self.0.remove(index);
            // A lookup that asked every node has grown the vector, and most of those nodes are removed again.
            self.0.shrink_to_fit();
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &LinkId> {
        self.0.iter().map(|(id, _)| id)
    }

    pub(super) fn values(&self) -> impl ExactSizeIterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&LinkId, &V)> {
        self.0.iter().map(|(id, value)| (id, value))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&LinkId, &mut V)> {
        self.0.iter_mut().map(|(id, value)| (&*id, value))
    }
}
