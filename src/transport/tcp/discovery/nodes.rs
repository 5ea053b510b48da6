//! The nodes that are linked or about to link, and the peers that each of them reports.

use super::exchange::Notice;
use super::{Address, MAX_REPORTED, Time};
use crate::types::{NodeId, VecMap};

/// A node that is linked, or that has answered a dial and is about to link.
#[derive(Debug, Default)]
struct Node {
    /// The time at which the link came up.
    linked: Option<Time>,
    /// The deadline for the link to come up. Unused once it has.
    link_deadline: Time,
    /// The node's advertised address, if it can be dialled.
    peer_address: Option<Address>,
    /// Whether the node has sent its initial peer list.
    sent_peer_list: bool,
    /// The peers that the node currently reports.
    reported: VecMap<NodeId, Address>,
}

/// The result of [`Nodes::handle_linked`].
pub(super) struct LinkUpdate {
    /// Whether the node had no link before.
    pub(super) is_new: bool,
    /// Whether its advertised address has changed.
    pub(super) has_moved: bool,
}

/// The remaining state of a node that has been removed.
pub(super) struct Unlinked {
    /// The time at which its link came up; `None` if it never did.
    pub(super) linked_at: Option<Time>,
    /// The peers that it reported last.
    pub(super) reported: VecMap<NodeId, Address>,
}

/// How one notice has changed a node's reports.
#[derive(Default)]
pub(super) struct ReportChanges {
    pub(super) added: Vec<(NodeId, Address)>,
    pub(super) withdrawn: Vec<Address>,
    /// The number of reports that were ignored because of [`MAX_REPORTED`].
    pub(super) overflow: u64,
}

/// The nodes that need not be dialled, by name.
#[derive(Debug, Default)]
pub(super) struct Nodes(VecMap<NodeId, Node>);

// Getters.
impl Nodes {
    /// Returns whether no node is linked or about to link.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether no node is linked.
    pub(super) fn is_alone(&self) -> bool {
        self.0.values().all(|known| known.linked.is_none())
    }

    pub(super) fn is_linked(&self, node: &NodeId) -> bool {
        self.0.get(node).is_some_and(|known| known.linked.is_some())
    }

    /// Returns whether the node is linked or about to link, so that it need not be dialled.
    pub(super) fn is_linked_or_pending(&self, node: &NodeId) -> bool {
        self.0.contains_key(node)
    }

    /// Returns whether `node` is linked and advertises `address`.
    pub(super) fn advertises(&self, node: &NodeId, address: &Address) -> bool {
        self.0.get(node).is_some_and(|known| known.peer_address.as_ref() == Some(address))
    }

    /// Returns whether every node here is linked and has sent its initial peer list. Until then, a starting node may
    /// still learn of more peers.
    pub(super) fn all_listed_their_peers(&self) -> bool {
        self.0.values().all(|known| known.linked.is_some() && known.sent_peer_list)
    }

    /// Iterates over the linked nodes in order of name, each with its advertised address if that can be dialled.
    pub(super) fn linked(&self) -> impl Iterator<Item = (&NodeId, Option<&Address>)> {
        let linked = self.0.iter().filter(|(_, known)| known.linked.is_some());
        linked.map(|(node, known)| (node, known.peer_address.as_ref()))
    }

    #[cfg(test)]
    pub(super) fn reported_by(&self, node: &NodeId) -> &VecMap<NodeId, Address> {
        &self.0[node].reported
    }
}

// Inputs.
impl Nodes {
    /// Records that `node` has answered a dial and must link by `link_deadline`. No-op if it is already known.
    pub(super) fn expect_link(&mut self, node: NodeId, link_deadline: Time) {
        self.0.entry(node).or_insert_with(|| Node { link_deadline, ..Node::default() });
    }

    /// Gives up on nodes that answered a dial but did not link in time. Returns the next such deadline.
    pub(super) fn expire_pending(&mut self, now: Time) -> Option<Time> {
        self.0.retain(|_, node| node.linked.is_some() || node.link_deadline > now);
        self.0.values().filter(|node| node.linked.is_none()).map(|node| node.link_deadline).min()
    }

    /// Records a link to `node`. `peer_address` is its advertised address, if that can be dialled.
    pub(super) fn handle_linked(
        &mut self,
        node: &NodeId,
        peer_address: Option<Address>,
        now: Time,
    ) -> LinkUpdate {
        let known = self.0.entry(node.clone()).or_default();
        let update =
            LinkUpdate { is_new: known.linked.is_none(), has_moved: known.peer_address != peer_address };
        known.linked.get_or_insert(now);
        known.peer_address = peer_address;
        update
    }

    /// Removes a node that has lost its last connection, and returns its state so that the caller can withdraw its
    /// reports.
    pub(super) fn remove(&mut self, node: &NodeId) -> Option<Unlinked> {
        let Node { linked, reported, .. } = self.0.remove(node)?;
        Some(Unlinked { linked_at: linked, reported })
    }

    /// Updates the peers that `from` reports, and skips those for which `is_wanted` is false. Returns `None` if `from`
    /// is unknown.
    pub(super) fn handle_notice(
        &mut self,
        from: &NodeId,
        notice: Notice,
        is_wanted: impl Fn(&NodeId, &Address) -> bool,
    ) -> Option<ReportChanges> {
        let reporter = self.0.get_mut(from)?;
        let mut changes = ReportChanges::default();
        if notice.first {
            reporter.sent_peer_list = true;
            changes.withdrawn.extend(std::mem::take(&mut reporter.reported).into_values());
        }
        for node in &notice.gone {
            if let Some(address) = reporter.reported.remove(node) {
                changes.withdrawn.push(address);
            }
        }
        for (node, address) in notice.linked {
            let address = address.canonical();
            if !is_wanted(&node, &address) {
                continue;
            }
            if reporter.reported.len() >= MAX_REPORTED && !reporter.reported.contains_key(&node) {
                changes.overflow += 1;
                continue;
            }
            if let Some(previous) = reporter.reported.insert(node.clone(), address.clone()) {
                changes.withdrawn.push(previous);
            }
            changes.added.push((node, address));
        }
        Some(changes)
    }

    /// Forgets that `reporter` has reported `node`, after the address book had no space for the address.
    pub(super) fn discard_report(&mut self, reporter: &NodeId, node: &NodeId) {
        if let Some(reporter) = self.0.get_mut(reporter) {
            reporter.reported.remove(node);
        }
    }
}
