//! The table of connected peers, as the view-change protocol (the `Coordinator`) keeps it.

use super::agreement::{Agreement, PeerRecord};
use super::published::{Connected, Published};
use crate::types::sort::sort;
use crate::types::{NodeId, Peer, VecMap};
use crate::view::ViewHash;

/// The records of the connected peers, whether or not they are in the view yet. Iteration is in order of name.
///
/// Each `hash` parameter is the hash of this node's committed view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ConnectedPeers {
    records: VecMap<NodeId, PeerRecord>,
    /// Number of view members that agree with this node's view. Maintained incrementally, because most messages
    /// recompute the status.
    agreeing: usize,
    /// True if the connections or their suspect flags have changed since they were last published.
    is_unpublished: bool,
}

// Getters.
impl ConnectedPeers {
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the number of view members that have announced this node's view.
    pub(crate) fn agreeing(&self) -> usize {
        self.agreeing
    }

    /// Returns the record of whichever incarnation of `node` is connected.
    pub(crate) fn get(&self, node: &NodeId) -> Option<&PeerRecord> {
        self.records.get(node)
    }

    pub(crate) fn get_mut(&mut self, node: &NodeId) -> Option<&mut PeerRecord> {
        self.records.get_mut(node)
    }

    /// True if this exact incarnation is connected.
    pub(crate) fn contains(&self, peer: &Peer) -> bool {
        self.get(&peer.node).is_some_and(|record| record.peer == *peer)
    }

    /// Returns the record of `peer` if this exact incarnation is connected.
    pub(crate) fn record(&mut self, peer: &Peer) -> Option<&mut PeerRecord> {
        self.get_mut(&peer.node).filter(|record| record.peer == *peer)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &PeerRecord> {
        self.records.values()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PeerRecord> {
        self.records.values_mut()
    }

    /// Iterates over the peers whose names precede `node`.
    pub(crate) fn before(&self, node: &NodeId) -> impl Iterator<Item = &PeerRecord> {
        self.records.before(node).iter().map(|(_, record)| record)
    }

    /// Iterates over the peers whose names follow `node`, or over all peers if it is `None`.
    pub(crate) fn after(&self, node: Option<&NodeId>) -> impl Iterator<Item = &PeerRecord> {
        let records = node.map_or(self.records.as_slice(), |node| self.records.after(node));
        records.iter().map(|(_, record)| record)
    }

    /// Checks that the cached count of agreeing members is correct, and that every change has been published.
    pub(crate) fn check(&self, hash: ViewHash) -> Result<(), String> {
        let agreeing = self.count_agreeing(hash);
        if agreeing != self.agreeing {
            return Err(format!("{agreeing} members agree, but the cached count is {}", self.agreeing));
        }
        if self.is_unpublished {
            return Err("connection change was not published".into());
        }
        Ok(())
    }

    fn count_agreeing(&self, hash: ViewHash) -> usize {
        self.iter().filter(|record| record.agrees_with(hash)).count()
    }
}

// Commands.
impl ConnectedPeers {
    /// Adds the record of a new connection, which has no agreement yet.
    pub(crate) fn insert(&mut self, record: PeerRecord, hash: ViewHash) {
        let replaced = self.records.insert(record.peer.node.clone(), record);
        self.is_unpublished = true;
        if replaced.is_some_and(|record| record.agrees_with(hash)) {
            self.agreeing -= 1;
        }
    }

    pub(crate) fn remove(&mut self, node: &NodeId, hash: ViewHash) {
        let removed = self.records.remove(node);
        self.is_unpublished = true;
        if removed.is_some_and(|record| record.agrees_with(hash)) {
            self.agreeing -= 1;
        }
    }

    /// Sets the suspect flag of a connected peer. Returns `true` if it has changed.
    pub(crate) fn set_suspect(&mut self, peer: &Peer, suspect: bool) -> bool {
        let Some(record) = self.record(peer) else { return false };
        if record.suspect == suspect {
            return false;
        }
        record.suspect = suspect;
        self.is_unpublished = true;
        true
    }

    /// Updates a peer's agreement, if `newer` has a higher version.
    pub(crate) fn update_agreement(&mut self, peer: &Peer, newer: Agreement, hash: ViewHash) {
        let Some(record) = self.record(peer) else { return };
        let agreed_before = record.agrees_with(hash);
        record.agreement.update(newer);
        let agrees_now = record.agrees_with(hash);
        self.agreeing = self.agreeing + usize::from(agrees_now) - usize::from(agreed_before);
    }

    /// Counts the agreeing members anew. Must follow a commit, which changes the members and the hash.
    pub(crate) fn recount_agreeing(&mut self, hash: ViewHash) {
        self.agreeing = self.count_agreeing(hash);
    }

    /// Writes the connection lists into `published` if they have changed since the last call. Returns `true` if so.
    pub(crate) fn publish_into(&mut self, published: &mut Published) -> bool {
        if !std::mem::take(&mut self.is_unpublished) {
            return false;
        }
        let describe = |record: &PeerRecord| Connected {
            slot: record.slot,
            peer: record.peer.clone(),
            suspect: record.suspect,
        };
        let connected: Vec<Connected> = self.iter().map(describe).collect();
        let mut slots: Vec<(u32, u32)> =
            connected.iter().map(|connection| connection.slot).zip(0u32..).collect();
        sort(&mut slots);
        published.connected = connected.into();
        published.slots = slots.into();
        true
    }
}
