//! Remembers the incarnations of peers with which this node has had a session. An incarnation number comes from the
//! clock at a node's start, so the handshake uses this record to detect a restart whose clock went backwards.

use crate::types::{Incarnation, NodeId, Peer, VecMap};

/// The limit on names that are remembered. Names with a session are never evicted.
const KNOWN_NAMES: usize = 16_384;

/// The highest incarnation that has had a session, per name.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownIncarnations(VecMap<NodeId, Incarnation>);

impl KnownIncarnations {
    pub(super) fn get(&self, node: &NodeId) -> Option<Incarnation> {
        self.0.get(node).copied()
    }

    /// Records that `peer` begins a session. Above the limit, evicts the lowest name for which `has_session` is false.
    pub(super) fn remember(&mut self, peer: &Peer, has_session: impl Fn(&NodeId) -> bool) {
        let known = self.0.entry(peer.node.clone()).or_insert(peer.incarnation);
        *known = (*known).max(peer.incarnation);
        if self.0.len() <= KNOWN_NAMES {
            return;
        }
        let idle = self.0.keys().find(|node| !has_session(node)).cloned();
        if let Some(idle) = idle {
            self.0.remove(&idle);
        }
    }
}
