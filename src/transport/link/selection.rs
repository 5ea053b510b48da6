//! The choice of one connection per peer name.
//!
//! A name is *vacant* when it has lost its selected connection. The handshake then repeats admission for the connection
//! that has been waiting.

use super::RawId;
use crate::types::{NodeId, VecMap, VecSet};

/// For each name, the connection that the handshake has selected, and at most one *parked* connection. A parked
/// connection waits in [`Phase::Probing`](super::raw::Phase::Probing) to learn whether the selected one is alive.
#[derive(Clone, Debug, Default)]
pub(super) struct Selection {
    current: VecMap<NodeId, RawId>,
    parked: VecMap<NodeId, RawId>,
    /// Names that lost their selected connection during the current input. Empty between inputs.
    vacant: VecSet<NodeId>,
}

impl Selection {
    /// Returns the connection that is selected for `node`.
    pub(super) fn current(&self, node: &NodeId) -> Option<RawId> {
        self.current.get(node).copied()
    }

    pub(super) fn parked(&self, node: &NodeId) -> Option<RawId> {
        self.parked.get(node).copied()
    }

    /// Returns `true` if some name has lost its selected connection, so that a parked one may take over.
    #[inline]
    pub(super) fn has_vacancy(&self) -> bool {
        !self.vacant.is_empty()
    }

    pub(super) fn select(&mut self, node: NodeId, raw: RawId) {
        self.current.insert(node, raw);
    }

    /// Parks `raw`, and returns the connection that was parked for `node` before.
    pub(super) fn park(&mut self, node: NodeId, raw: RawId) -> Option<RawId> {
        self.parked.insert(node, raw)
    }

    /// Removes and returns the parked connection of `node`.
    pub(super) fn unpark(&mut self, node: &NodeId) -> Option<RawId> {
        self.parked.remove(node)
    }

    /// Removes a connection that is closing. If it was the selected one, its name becomes vacant.
    pub(super) fn release(&mut self, node: &NodeId, raw: RawId) {
        if self.current(node) == Some(raw) {
            self.current.remove(node);
            self.mark_vacant(node.clone());
        }
        if self.parked(node) == Some(raw) {
            self.parked.remove(node);
        }
    }

    /// Records that the parked connection of `node`, if any, must go through admission again.
    pub(super) fn mark_vacant(&mut self, node: NodeId) {
        self.vacant.insert(node);
    }

    /// Takes a name whose parked connection, if any, must go through admission again.
    pub(super) fn pop_vacant(&mut self) -> Option<NodeId> {
        self.vacant.pop_first()
    }

    /// Forgets all selected and parked connections.
    pub(super) fn clear(&mut self) {
        self.current.clear();
        self.parked.clear();
    }

    #[cfg(test)]
    pub(super) fn all_current(&self) -> &VecMap<NodeId, RawId> {
        &self.current
    }

    #[cfg(test)]
    pub(super) fn all_parked(&self) -> &VecMap<NodeId, RawId> {
        &self.parked
    }
}
