//! The application: the three hops of a broadcast, from the caller to the router, to the nodes with members, and to
//! each member.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use muster_router::{FirstHop, Message, Muster, NodeId, ViewHash};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// A message, the caller's view hash if the receiver is to route it, and the channel for the acknowledgement.
pub(crate) type Packet = (Message, Option<ViewHash>, oneshot::Sender<()>);

/// The application's network: each node's inbox, by name.
#[derive(Clone, Default)]
pub(crate) struct Channels(Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<Packet>>>>);

impl Channels {
    /// Adds a node to the network, and returns its inbox.
    pub(crate) fn listen(&self, node: &NodeId) -> mpsc::Receiver<Packet> {
        let (sender, inbox) = mpsc::channel(64);
        self.0.lock().insert(node.clone(), sender);
        inbox
    }

    /// Returns true if `to` has acknowledged the message.
    async fn send(&self, to: &NodeId, message: &Message, route: Option<ViewHash>) -> bool {
        let Some(inbox) = self.0.lock().get(to).cloned() else { return false };
        let (ack, acked) = oneshot::channel();
        inbox.send((message.clone(), route, ack)).await.is_ok() && acked.await.is_ok()
    }

    /// Sends a message to `nodes` for delivery to their members, and waits until each has answered or failed.
    async fn deliver_on(&self, nodes: &[NodeId], message: &Message) {
        futures_util::future::join_all(nodes.iter().map(|node| self.send(node, message, None))).await;
    }
}

/// Hop 1, on the caller: sends a message to its group's router, or to every node if the router cannot be used.
pub(crate) async fn broadcast(muster: &Muster, channels: &Channels, message: &Message) {
    let nodes = match muster.first_hop(message.group()) {
        FirstHop::Flood(nodes) => nodes,
        FirstHop::Router { node, hash } if channels.send(&node, message, Some(hash)).await => return,
        // The router has crashed, or cannot be sure of the targets.
        FirstHop::Router { .. } => muster.flood_targets(),
    };
    channels.deliver_on(&nodes, message).await;
}

/// Hops 2 and 3: routes or delivers each message that arrives at this node.
pub(crate) async fn serve(muster: Muster, channels: Channels, mut inbox: mpsc::Receiver<Packet>) {
    // A flood can repeat a message that a router has already forwarded. A real server bounds this set.
    let mut seen = HashSet::new();
    while let Some((message, route, ack)) = inbox.recv().await {
        if let Some(hash) = route {
            // Hop 2, on the router. Without an acknowledgement, the caller floods.
            let Ok(targets) = muster.targets(message.group(), hash) else { continue };
            let channels = channels.clone();
            tokio::spawn(async move {
                channels.deliver_on(targets.as_slice(), &message).await;
                ack.send(())
            });
            continue;
        }
        // Hop 3, on each target.
        if seen.insert(message.id().clone()) {
            for member in muster.local_members(message.group()).iter() {
                member.handle.deliver(&message);
            }
        }
        let _caller_gone = ack.send(());
    }
}
