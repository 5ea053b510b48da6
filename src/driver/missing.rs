//! Names the nodes that a cluster-wide result may lack.
//!
//! [`Gaps::absent_peers`](crate::delivery::gaps::Gaps::absent_peers) is the only rule for the nodes without a session.
//! Receipts take it from the relay. Requests, counts and lists take it from here, and add the nodes that were asked and
//! gave no answer.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Driver;
use super::session::Session;
use crate::types::{NodeId, Peer};

impl Driver {
    /// Returns the peers that have vanished and may still be running.
    pub(crate) fn absent_peers(&self) -> Vec<Peer> {
        self.gaps.absent_peers()
    }

    /// Returns the other nodes that a complete result needs an answer from: the absent ones, and the result of `lookup`.
    /// If that is `None`, it stands for all connected nodes.
    pub(crate) async fn nodes_to_ask(
        &self,
        lookup: impl Future<Output = Option<Vec<NodeId>>>,
    ) -> BTreeSet<NodeId> {
        // Read before and after the lookup, which omits a node that returns or vanishes meanwhile.
        let mut absent = self.absent_peers();
        let mut nodes = match lookup.await {
            Some(holders) => BTreeSet::from_iter(holders),
            None => self.connected_nodes(),
        };
        absent.extend(self.absent_peers());
        nodes.extend(absent.into_iter().map(|peer| peer.node));
        nodes.remove(&self.node.me().node);
        nodes
    }

    /// Returns the session with the connected incarnation of `node`.
    pub(crate) fn session_with(&self, node: &NodeId) -> Option<Arc<Session>> {
        let published = self.node.published();
        let connected = published.connected.iter().find(|connected| connected.peer.node == *node)?;
        self.session(&connected.peer)
    }

    /// Adds the absent nodes to a sorted list of missing nodes.
    #[cfg(feature = "presence")]
    pub(crate) fn add_absent_nodes(&self, missing: &mut Vec<NodeId>) {
        missing.extend(self.absent_peers().into_iter().map(|peer| peer.node));
        missing.sort_unstable();
        missing.dedup();
    }

    fn connected_nodes(&self) -> BTreeSet<NodeId> {
        let published = self.node.published();
        published.connected.iter().map(|connected| connected.peer.node.clone()).collect()
    }
}
