//! Remembers the peers that are older than 0.2.0, and decides whether this node may serve without them. Sans-IO.
//!
//! A node that is started into an older cluster has none of its data. It is *shut out*, because it would otherwise
//! serve as an empty cluster. An old node that is started into a running cluster must not stop that cluster, so a node
//! that has been ready together with a peer is never shut out.

use crate::types::{NodeId, Peer, VecMap};

/// The limit on peers that are remembered.
const MAX_PEERS: usize = 1024;

#[derive(Default)]
pub(super) struct Outdated {
    /// The latest refused incarnation of each name.
    peers: VecMap<NodeId, Peer>,
    /// True once this node has been ready in a view with other nodes.
    has_cluster: bool,
}

impl Outdated {
    pub(super) fn peers(&self) -> Vec<Peer> {
        self.peers.values().cloned().collect()
    }

    /// Returns `true` if this node, whose view has `nodes` nodes, must not serve. The peers are counted, so that two
    /// nodes that are started into an older cluster do not vouch for each other.
    pub(super) fn shuts_out(&self, nodes: usize) -> bool {
        !self.has_cluster && self.peers.len() >= nodes.max(1)
    }

    /// Records a refused peer. Returns `true` if it is new.
    pub(super) fn insert(&mut self, peer: &Peer) -> bool {
        if self.peers.len() >= MAX_PEERS && !self.peers.contains_key(&peer.node) {
            return false;
        }
        self.peers.insert(peer.node.clone(), peer.clone()).as_ref() != Some(peer)
    }

    /// Forgets the peer with this name.
    pub(super) fn remove(&mut self, node: &NodeId) {
        self.peers.remove(node);
    }

    /// Notes that this node is ready in a view of `nodes` nodes.
    pub(super) fn handle_ready(&mut self, nodes: usize) {
        self.has_cluster |= nodes > 1;
    }
}
