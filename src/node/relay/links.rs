//! The links to all connected peers, in a vector sorted by node name with at most one link per name.
//!
//! A lookup by [`Peer`] matches the incarnation too, so a stale peer never finds its successor's link.

use super::link::Link;
use crate::types::{NodeId, Peer};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Links(Vec<Link>);

/// Number of leading links that a lookup checks by pointer identity before it falls back to binary search.
/// This avoids string comparisons and covers most clusters entirely.
const POINTER_SCAN_LEN: usize = 8;

impl Links {
    pub(super) fn get(&self, peer: &Peer) -> Option<&Link> {
        self.0.get(self.index(peer)?)
    }

    pub(super) fn get_mut(&mut self, peer: &Peer) -> Option<&mut Link> {
        let index = self.index(peer)?;
        self.0.get_mut(index)
    }

    /// Returns the link to `node`, whatever its incarnation.
    pub(super) fn by_node(&self, node: &NodeId) -> Option<&Link> {
        self.0.get(self.search(node).ok()?)
    }

    /// Adds a link, replacing any link to the same node.
    pub(super) fn insert(&mut self, link: Link) {
        match self.search(&link.peer.node) {
            Ok(index) => {
                if let Some(there) = self.0.get_mut(index) {
                    *there = link;
                }
            }
            Err(index) => self.0.insert(index, link),
        }
    }

    pub(super) fn remove(&mut self, peer: &Peer) -> Option<Link> {
        self.index(peer).map(|index| self.0.remove(index))
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Link> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> std::slice::IterMut<'_, Link> {
        self.0.iter_mut()
    }

    fn index(&self, peer: &Peer) -> Option<usize> {
        let near = self.0.iter().take(POINTER_SCAN_LEN).position(|link| link.peer.ptr_eq(peer));
        near.or_else(|| {
            let index = self.search(&peer.node).ok()?;
            self.0.get(index).is_some_and(|link| link.peer == *peer).then_some(index)
        })
    }

    fn search(&self, node: &NodeId) -> Result<usize, usize> {
        self.0.binary_search_by(|link| link.peer.node.cmp(node))
    }
}

/// Tests of lookup by name and incarnation.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;

    #[test]
    fn a_link_is_looked_up_by_the_value_of_name_and_incarnation() {
        let peer = |number: usize, incarnation| {
            Peer::new(NodeId::new(format!("n{number:02}")).unwrap(), Incarnation::new(incarnation).unwrap())
        };
        let mut links = Links::default();
        for number in (0..30).rev() {
            links.insert(Link::new(peer(number, 1), 0, 0));
        }
        links.insert(Link::new(peer(7, 2), 0, 0));
        assert!(links.iter().map(|link| &link.peer).is_sorted());
        for number in 0..30 {
            let incarnation = if number == 7 { 2 } else { 1 };
            let there = links.by_node(&peer(number, 9).node).unwrap().peer.clone();
            assert_eq!(there, peer(number, incarnation));
            // Look up both by the same allocation and by an equal name in another allocation.
            for asked in [there, peer(number, incarnation)] {
                assert_eq!(links.get(&asked).map(|link| &link.peer), Some(&asked));
                assert_eq!(links.get_mut(&asked).map(|link| link.peer.clone()), Some(asked));
            }
            assert!(links.get(&peer(number, 3)).is_none());
        }
        links.remove(&peer(7, 1));
        assert!(links.get(&peer(7, 2)).is_some(), "removing another incarnation must have no effect");
        links.remove(&peer(7, 2));
        assert!(links.by_node(&peer(7, 2).node).is_none() && links.iter().len() == 29);
    }
}
