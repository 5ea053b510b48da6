//! Remembers the incarnations that the scope has excluded, so that their later handshakes are refused.

use super::Time;
use crate::types::{Incarnation, NodeId, Peer, VecMap};

/// The limit on names. A peer that is forgotten gets one more session, in which the scope excludes it again.
const MAX_NAMES: usize = 1024;

#[derive(Clone, Copy, Debug)]
struct Exclusion {
    incarnation: Incarnation,
    /// The time of the exclusion, or of the latest handshake since.
    seen_at: Time,
}

/// The latest excluded incarnation of each name.
#[derive(Clone, Debug, Default)]
pub(super) struct ExcludedPeers(VecMap<NodeId, Exclusion>);

impl ExcludedPeers {
    /// Returns when `peer` was last connected, or `None` if it is not excluded.
    pub(super) fn seen_at(&self, peer: &Peer) -> Option<Time> {
        let exclusion = self.0.get(&peer.node)?;
        (exclusion.incarnation == peer.incarnation).then_some(exclusion.seen_at)
    }

    pub(super) fn has_name(&self, node: &NodeId) -> bool {
        self.0.contains_key(node)
    }

    /// Excludes `peer`, or notes that it has connected again. Above the limit, forgets the name seen longest ago.
    pub(super) fn record(&mut self, peer: &Peer, now: Time) {
        self.0.insert(peer.node.clone(), Exclusion { incarnation: peer.incarnation, seen_at: now });
        if self.0.len() <= MAX_NAMES {
            return;
        }
        let oldest = self.0.iter().min_by_key(|(_, exclusion)| exclusion.seen_at);
        if let Some(node) = oldest.map(|(node, _)| node.clone()) {
            self.0.remove(&node);
        }
    }
}
