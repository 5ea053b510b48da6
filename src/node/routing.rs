//! Routing lookups: the router of a group, and its holders.
//!
//! Invariant: a list of holders is returned only if the node was `Ready` in the caller's view for the whole
//! lookup.

use std::sync::Arc;

use super::relay::World;
use super::{Flood, Mutation, Node, Published, Route, Status};
use crate::types::{NodeId, Peer};
use crate::view::ViewHash;

/// The nodes that must receive a broadcast, each listed once. Includes the router if it holds the group. May
/// be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets(Vec<NodeId>);

impl Targets {
    /// Returns the nodes as a slice, in no particular order.
    pub fn as_slice(&self) -> &[NodeId] {
        &self.0
    }

    /// Returns the number of nodes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if no node holds the group.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `true` if `node` is a target.
    pub fn contains(&self, node: &NodeId) -> bool {
        self.0.contains(node)
    }

    /// Iterates over the nodes, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter()
    }
}

impl IntoIterator for Targets {
    type Item = NodeId;
    type IntoIter = std::vec::IntoIter<NodeId>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<M: Clone> World for Node<M> {
    fn published(&self) -> Arc<Published> {
        self.published.load()
    }

    fn with_published<R>(&self, look: impl FnOnce(&Published) -> R) -> R {
        Node::with_published(self, look)
    }

    fn target_peers(&self, group: &[u8], sender: ViewHash) -> Result<Vec<Peer>, Flood> {
        Node::target_peers(self, group, sender)
    }

    fn has_targets(&self, group: &[u8], sender: ViewHash, expected: &[Peer]) -> bool {
        let mut expected = expected.iter();
        let mut same = true;
        // The closure returns `()`, so the vector that `decide` collects does not allocate.
        let decided = self.decide(group, sender, |peer| same &= expected.next() == Some(peer));
        decided.is_ok() && same && expected.next().is_none()
    }
}

impl<M: Clone> Node<M> {
    /// Returns the destination of a broadcast to `group`: the router, or all connected peers while the node
    /// is `Rebalancing`.
    ///
    /// A `Converging` node also names the router. Its [`Published::sender_hash`] matches no view, so that
    /// router responds with [`Flood`].
    pub fn router(&self, group: &[u8]) -> Route {
        self.published.read(|published| match published.status {
            Status::Ready | Status::Converging => Route::Router(published.router(group).node.clone()),
            Status::Rebalancing => {
                Route::Flood(published.connected.iter().map(|c| c.peer.node.clone()).collect())
            }
        })
    }

    /// Returns `true` if this node is `Ready` and its view hash equals `sender`.
    pub fn can_decide(&self, sender: ViewHash) -> bool {
        self.published.read(|published| self.may_decide(published, sender))
    }

    /// Returns the nodes that hold `group`, for a caller whose view hash is `sender`.
    ///
    /// # Errors
    /// [`Flood`] if this node is not `Ready`, has a different view hash or is not the group's router, or if
    /// the published state changed during the lookup.
    pub fn targets(&self, group: &[u8], sender: ViewHash) -> Result<Targets, Flood> {
        self.decide(group, sender, |peer| peer.node.clone()).map(Targets)
    }

    /// Like [`Node::targets`], but includes each target's incarnation.
    ///
    /// # Errors
    /// [`Flood`] under the same conditions as [`Node::targets`].
    pub(crate) fn target_peers(&self, group: &[u8], sender: ViewHash) -> Result<Vec<Peer>, Flood> {
        // All threads clone this node's own name, and would contend for one reference count.
        let clone = |peer: &Peer| if *peer == self.me { peer.clone_for_thread() } else { peer.clone() };
        self.decide(group, sender, clone)
    }

    fn may_decide(&self, published: &Published, sender: ViewHash) -> bool {
        let rules = self.settings.rules;
        (published.status == Status::Ready || rules.breaks(Mutation::UnreadyRouterDecides))
            && (published.hash == sender || rules.breaks(Mutation::NoHashCheck))
    }

    /// Looks up the holders with an optimistic read, as in a seqlock: check the published state, read the
    /// table, then verify that the state was not replaced. Without the second check, a concurrent view change
    /// could remove rows between the first check and the read.
    fn decide<T>(
        &self,
        group: &[u8],
        sender: ViewHash,
        mut name: impl FnMut(&Peer) -> T,
    ) -> Result<Vec<T>, Flood> {
        self.published.read(|before| {
            if !self.may_decide(before, sender) || *before.router(group) != self.me {
                return Err(Flood);
            }
            let (key, shard) = self.locate(group);
            let mut targets: Vec<T> = self.occupancy_at(shard).with(|shard| {
                shard.read(key).filter_map(|slot| before.by_slot(slot)).map(|c| name(&c.peer)).collect()
            });
            let holds = self.claims_at(shard).with(|shard| shard.holds(key));
            if holds && !self.settings.rules.breaks(Mutation::SelfLeftOut) {
                targets.push(name(&self.me));
            }
            let same = self.published.read(|after| Arc::ptr_eq(before, after));
            if same || self.settings.rules.breaks(Mutation::NoSecondLook) { Ok(targets) } else { Err(Flood) }
        })
    }
}
