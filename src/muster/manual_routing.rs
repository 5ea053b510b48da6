//! The three hops as separate calls, for applications that carry payloads over their own network.

use std::sync::Arc;

use super::Muster;
use crate::node::{Flood, Published, Route, Status, Targets};
use crate::ring::Ring;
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

/// # Routing by hand
///
/// These calls are for applications that carry payloads over their own network. Start with [`Muster::first_hop`].
impl Muster {
    /// Returns the first hop of a message to `group`, from one snapshot of this node's state.
    ///
    /// A message takes three hops: `first_hop` on the caller, [`Muster::targets`] on the router, and
    /// [`Muster::local_members`] on each target. If the router's `targets` fails or the router does not respond,
    /// send the message to [`Muster::flood_targets`]. A node may then receive it twice, so give messages an id.
    /// `examples/three_hops` is a complete program.
    ///
    /// The result omits no node that the transport has reported. This method takes a lock only while a new link is
    /// being set up. A stopped scope returns an empty flood list.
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
        let unanswered = self.driver().unanswered_nodes();
        let choose = |published: &Published| {
            if published.status == Status::Ready && unanswered.is_empty() {
                FirstHop::Router { node: published.router(group.as_ref()).node.clone(), hash: published.hash }
            } else {
                FirstHop::Flood(all_nodes(published, &unanswered))
            }
        };
        self.read(choose).unwrap_or_else(|| FirstHop::Flood(Arc::new([])))
    }

    /// Returns the nodes that must receive a message to `group`. Call this on the group's router.
    ///
    /// `sender` is the hash from the caller's [`Muster::first_hop`]. The result includes this node if it holds
    /// the group.
    ///
    /// # Errors
    /// Returns [`Flood`] if this node is not `Ready`, has a different view than the sender, is not
    /// the group's router, or changed its view during the call. The message must then go to
    /// [`Muster::flood_targets`].
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Flood, Muster, ViewHash};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// // a sender that is not ready always has to flood
    /// assert_eq!(muster.targets("room:42", ViewHash::UNSETTLED), Err(Flood));
    /// if let Ok(nodes) = muster.targets("room:42", muster.sender_hash()) {
    ///     assert!(nodes.is_empty());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn targets(&self, group: impl AsRef<[u8]>, sender: ViewHash) -> Result<Targets, Flood> {
        self.running().ok_or(Flood)?.node.targets(group.as_ref(), sender)
    }

    /// Returns this node and every connected peer: the destinations of a flood. Empty if the scope is stopped.
    ///
    /// A router can call this when [`Muster::targets`] fails. Its list lacks a node that only the caller can
    /// reach, so a flood by the caller is safer.
    pub fn flood_targets(&self) -> Arc<[NodeId]> {
        let unanswered = self.driver().unanswered_nodes();
        self.read(|published| all_nodes(published, &unanswered)).unwrap_or_default()
    }

    /// Returns the router of `group`, or the peers to flood. Prefer [`Muster::first_hop`], which also returns
    /// the view hash and includes this node in a flood.
    ///
    /// * [`Route::Router`] names the group's router, which may be this node. Send it the message together
    ///   with [`Muster::sender_hash`]; it finds the next hops with [`Muster::targets`].
    /// * [`Route::Flood`] is returned while the view is changing. It lists the connected peers and **does not
    ///   include this node**: send the message to each of them, and also deliver it to
    ///   [`Muster::local_members`].
    ///
    /// This method takes a lock only while a new link is being set up.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{BroadcastId, Message, Muster, NodeId, Route, ViewHash};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// # fn send_to_router(_: &NodeId, _: ViewHash, _: &Message) {}
    /// # fn send_to_members_on(_: &NodeId, _: &Message) {}
    /// # let id = BroadcastId::new(muster.peer().clone(), 1);
    /// let message = Message::new("room:42", "hello", id, Vec::new());
    /// match muster.router("room:42") {
    ///     Route::Router(router) => send_to_router(&router, muster.sender_hash(), &message),
    ///     Route::Flood(peers) => {
    ///         for peer in peers.iter() {
    ///             send_to_members_on(peer, &message);
    ///         }
    ///         // `peers` does not include this node
    ///         for member in muster.local_members("room:42").iter() {
    ///             member.handle.deliver(&message);
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn router(&self, group: impl AsRef<[u8]>) -> Route {
        let Some(driver) = self.running() else { return Route::Flood(Arc::new([])) };
        if driver.has_unanswered_nodes() {
            return self.flood_of_peers();
        }
        driver.node.router(group.as_ref())
    }

    #[cold]
    fn flood_of_peers(&self) -> Route {
        Route::Flood(self.flood_targets().iter().filter(|node| *node != self.node()).cloned().collect())
    }

    /// Returns the hash to send along with a manually routed message, for [`Muster::targets`].
    ///
    /// This is the view hash while this node is [`Status::Ready`]. Otherwise it is [`ViewHash::UNSETTLED`],
    /// which every router answers with [`Flood`].
    pub fn sender_hash(&self) -> ViewHash {
        self.read(Published::sender_hash).unwrap_or(ViewHash::UNSETTLED)
    }

    /// Returns `true` if this node is `Ready` and its view hash is `sender`, which
    /// [`Muster::targets`] requires.
    pub fn can_decide(&self, sender: ViewHash) -> bool {
        self.running().is_some_and(|driver| driver.node.can_decide(sender))
    }

    /// Returns the nodes that hold `group` according to this node's routing table.
    ///
    /// This is for inspection only. The list is complete only on the group's router, and it may be stale
    /// while the view is changing.
    pub fn occupancy(&self, group: impl AsRef<[u8]>) -> Vec<NodeId> {
        self.running().map_or_else(Vec::new, |driver| driver.node.occupancy(group.as_ref()))
    }

    /// Returns the consistent-hash ring of the committed view.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster};
    /// # use muster_router::transport::memory::Network;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let ring = muster.ring();
    /// let owners = ring.owners("user:7", 2);
    /// assert_eq!(owners.first().copied(), ring.router_for("user:7"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn ring(&self) -> Arc<Ring> {
        let empty = || Ring::of([], self.driver().config.ring());
        Arc::new(self.read(|published| published.ring.clone()).unwrap_or_else(empty))
    }
}

fn all_nodes(published: &Published, unanswered: &[NodeId]) -> Arc<[NodeId]> {
    let peers = published.connected.iter().map(|connected| &connected.peer.node);
    let is_new = |node: &&NodeId| !peers.clone().any(|peer| peer == *node);
    std::iter::once(&published.me.node)
        .chain(peers.clone())
        .chain(unanswered.iter().filter(is_new))
        .cloned()
        .collect()
}
