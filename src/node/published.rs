//! The node's status flag and routing state, as an immutable snapshot for lock-free readers.
//!
//! The coordinator replaces the whole value atomically (read-copy-update). A reader therefore always sees a
//! status, view, ring and connection list that belong together.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ring::Ring;
use crate::types::{NodeId, Peer};
use crate::view::{View, ViewHash};

/// Whether a node can route by its tables. In any status but `Ready`, it floods broadcasts to all connected
/// peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Status {
    /// The view is committed, but not every member has announced the same view, or initial discovery is still
    /// running.
    Converging,
    /// Every member has announced this view, so the routing table contains every source of the groups routed
    /// here.
    Ready,
    /// A view change is being prepared, or the local groups are being gathered for their new routers.
    Rebalancing,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Status::Converging => "Converging",
            Status::Ready => "Ready",
            Status::Rebalancing => "Rebalancing",
        })
    }
}

/// One connection in [`Published::connected`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Connected {
    /// Identifies the connection among all that this node has had. Table rows are keyed by it, so rows from
    /// an earlier connection to the same peer are ignored.
    pub slot: u32,
    /// The name and incarnation of the remote node.
    pub peer: Peer,
    /// True while the link makes no progress.
    pub suspect: bool,
}

/// A consistent snapshot of a node's view, status and connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// The name and incarnation of this node.
    pub me: Peer,
    /// Whether this node routes by its tables or floods.
    pub status: Status,
    /// The committed view. While a view change is being prepared, it differs from `connected`.
    pub view: View,
    /// The hash of `view` and the ring parameters.
    pub hash: ViewHash,
    /// The ring built from `view`.
    pub ring: Ring,
    /// The peer for each entry of [`Ring::nodes`], at the same index.
    pub routers: Arc<[Peer]>,
    /// All connected peers, sorted by node, whether or not they are in the view. A flood goes to these.
    pub connected: Arc<[Connected]>,
    /// `(slot, index into connected)` pairs, sorted by slot.
    pub slots: Arc<[(u32, u32)]>,
    /// True once initial discovery has finished or timed out. Joins are deferred until then.
    pub settled: bool,
    /// True once this node has started draining, that is, handing the groups that it routes to the other nodes. It then
    /// refuses joins.
    pub draining: bool,
    /// True once a later incarnation of this node has been seen. It then refuses joins and is never `Ready`.
    pub superseded: bool,
}

impl Hash for Published {
    /// Skips the fields that are derived from `view` and `connected`.
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.me, self.status, &self.view, &self.connected).hash(state);
        (self.settled, self.draining, self.superseded).hash(state);
    }
}

impl Published {
    /// Returns the router of `group` in the committed view.
    pub fn router(&self, group: &[u8]) -> &Peer {
        self.ring.router_index(group).and_then(|index| self.routers.get(index)).unwrap_or(&self.me)
    }

    /// Returns the hash to present to a router: the view hash if this node is `Ready`, otherwise
    /// [`ViewHash::UNSETTLED`].
    pub fn sender_hash(&self) -> ViewHash {
        if self.status == Status::Ready { self.hash } else { ViewHash::UNSETTLED }
    }

    /// Returns the connection with this slot, or `None` if it is closed.
    pub(crate) fn by_slot(&self, slot: u32) -> Option<&Connected> {
        let found = self.slots.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
        self.connected.get(self.slots.get(found)?.1 as usize)
    }

    /// Returns the connection to this exact incarnation, if there is one.
    pub(crate) fn connection(&self, peer: &Peer) -> Option<&Connected> {
        let index = self.connected.binary_search_by(|c| c.peer.node.cmp(&peer.node)).ok()?;
        self.connected.get(index).filter(|c| c.peer == *peer)
    }

    /// Returns `true` if this exact incarnation is connected and not suspect.
    pub(crate) fn serves(&self, peer: &Peer) -> bool {
        self.connection(peer).is_some_and(|c| !c.suspect)
    }
}

/// The first hop of a broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// Send to this node, which looks up the holders of the group.
    Router(NodeId),
    /// Send to all of these peers. The list excludes the calling node, which must also deliver to its own
    /// members.
    Flood(Arc<[NodeId]>),
}

/// The router cannot guarantee a complete list of targets, so the caller must send to all connected peers.
///
/// Returned if the node is not `Ready`, has a different view than the sender, is not the group's router, or
/// changed state during the lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot determine the targets for the sender's view; flood instead")]
pub struct Flood;
