//! The links to all connected peers, sorted by node name and with at most one link per name.
//!
//! A lookup by [`Peer`] matches the incarnation too, so a stale peer never finds its successor's link.

use super::link::Link;
use crate::types::{NodeId, NodeMap, Peer};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Links {
    by_node: NodeMap<Link>,
    /// The last session number that was assigned.
    last_session: u64,
}

impl Links {
    #[inline]
    pub(super) fn get(&self, peer: &Peer) -> Option<&Link> {
        self.by_node.get(&peer.node).filter(|link| link.peer.incarnation == peer.incarnation)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, peer: &Peer) -> Option<&mut Link> {
        self.by_node.get_mut(&peer.node).filter(|link| link.peer.incarnation == peer.incarnation)
    }

    /// Returns the link to `node`, whatever its incarnation.
    pub(super) fn by_node(&self, node: &NodeId) -> Option<&Link> {
        self.by_node.get(node)
    }

    /// Returns the peers whose links satisfy `test`, sorted.
    pub(super) fn peers_where(&self, test: impl Fn(&Link) -> bool) -> Vec<Peer> {
        self.iter().filter(|link| test(link)).map(|link| link.peer.clone()).collect()
    }

    /// Assigns the session number for a new link.
    pub(super) fn next_session(&mut self) -> u64 {
        self.last_session += 1;
        self.last_session
    }

    /// Adds a link, replacing any link to the same node.
    pub(super) fn insert(&mut self, link: Link) {
        self.by_node.insert(link.peer.node.clone(), link);
    }

    pub(super) fn remove(&mut self, peer: &Peer) -> Option<Link> {
        self.get(peer)?;
        self.by_node.remove(&peer.node)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Link> {
        self.by_node.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.by_node.values_mut()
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
