//! The first hop of a message, for applications that carry payloads over their own network.
//!
//! A group's *router* is the node that knows which nodes have members of it. While that cannot be trusted, a message is
//! *flooded*: sent to every connected node.

use std::sync::Arc;

use super::Muster;
use crate::node::{Published, Status};
use crate::types::NodeId;
use crate::view::ViewHash;

/// Where to send a message first. Returned by [`Muster::first_hop`].
// Exhaustive on purpose: a wildcard arm could only lose the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirstHop {
    /// Send the message to the group's router, which passes `hash` to [`Muster::targets`].
    Router {
        /// The router, which may be this node.
        node: NodeId,
        /// The view in which `node` is the router.
        hash: ViewHash,
    },
    /// Send the message to the members on each of these nodes. The list includes this node.
    Flood(Arc<[NodeId]>),
}

impl Muster {
    /// Returns the first hop of a message to `group`, from one snapshot of this node's state.
    ///
    /// A message takes three hops: `first_hop` on the caller, [`Muster::targets`] on the router, and
    /// [`Muster::local_members`] on each target. If the router's `targets` fails or the router does not respond,
    /// send the message to [`Muster::flood_targets`]. A node may then receive it twice, so give messages an id.
    /// `examples/three_hops` is a complete program.
    ///
    /// This method takes no lock. A stopped scope returns an empty flood list.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{FirstHop, Muster, NodeId, ViewHash};
    /// # fn send_to_router(_: &NodeId, _: ViewHash) {}
    /// # fn send_to_members_on(_: &NodeId) {}
    /// # fn send(muster: &Muster) {
    /// match muster.first_hop("room:42") {
    ///     FirstHop::Router { node, hash } => send_to_router(&node, hash),
    ///     FirstHop::Flood(nodes) => nodes.iter().for_each(send_to_members_on),
    /// }
    /// # }
    /// ```
    pub fn first_hop(&self, group: impl AsRef<[u8]>) -> FirstHop {
        let choose = |published: &Published| match published.status {
            Status::Ready => {
                FirstHop::Router { node: published.router(group.as_ref()).node.clone(), hash: published.hash }
            }
            Status::Converging | Status::Rebalancing => FirstHop::Flood(all_nodes(published)),
        };
        self.read(choose).unwrap_or_else(|| FirstHop::Flood(Arc::new([])))
    }

    /// Returns this node and every connected peer: the destinations of a flood. Empty if the scope is stopped.
    ///
    /// A router can call this when [`Muster::targets`] fails. Its list lacks a node that only the caller can
    /// reach, so a flood by the caller is safer.
    pub fn flood_targets(&self) -> Arc<[NodeId]> {
        self.read(all_nodes).unwrap_or_default()
    }
}

fn all_nodes(published: &Published) -> Arc<[NodeId]> {
    let peers = published.connected.iter().map(|connected| &connected.peer);
    std::iter::once(&published.me).chain(peers).map(|peer| peer.node.clone()).collect()
}
