//! Carries messages over the application's own network, here plain channels, and uses the library only to decide
//! where they go: caller, router, source nodes, members.
//!
//! ```sh
//! cargo run --release --example three_hops              # a short run
//! cargo run --release --example three_hops -- --check   # a longer one
//! ```
//!
//! Nodes join, drain and crash meanwhile. The run fails if a member misses a message or receives one twice.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{BroadcastId, FirstHop, Message, Muster, NodeId, ViewHash};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

type Error = Box<dyn std::error::Error>;

/// A message, the caller's view hash if the receiver is to route it, and the channel for the acknowledgement.
type Packet = (Message, Option<ViewHash>, oneshot::Sender<()>);

/// The application's network: each node's inbox, by name.
#[derive(Clone, Default)]
struct Channels(Arc<Mutex<BTreeMap<NodeId, mpsc::Sender<Packet>>>>);

impl Channels {
    /// Returns true if `to` has acknowledged the message.
    async fn send(&self, to: &NodeId, message: &Message, route: Option<ViewHash>) -> bool {
        let Some(inbox) = self.0.lock().get(to).cloned() else { return false };
        let (ack, acked) = oneshot::channel();
        inbox.send((message.clone(), route, ack)).await.is_ok() && acked.await.is_ok()
    }

    async fn deliver_on(&self, nodes: &[NodeId], message: &Message) {
        futures_util::future::join_all(nodes.iter().map(|node| self.send(node, message, None))).await;
    }
}

/// Hop 1, on the caller.
async fn broadcast(muster: &Muster, channels: &Channels, message: &Message) {
    let nodes = match muster.first_hop(message.group()) {
        FirstHop::Flood(nodes) => nodes,
        FirstHop::Router { node, hash } if channels.send(&node, message, Some(hash)).await => return,
        // The router has crashed, or cannot be sure of the targets.
        FirstHop::Router { .. } => muster.flood_targets(),
    };
    channels.deliver_on(&nodes, message).await;
}

async fn serve(muster: Muster, channels: Channels, mut inbox: mpsc::Receiver<Packet>) {
    // A flood can repeat what a router has already forwarded. A real server bounds this set.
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

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let check = clap::arg!(--check "Replace 200 nodes instead of 16");
    let rounds =
        if clap::Command::new("three_hops").arg(check).get_matches().get_flag("check") { 200 } else { 16 };
    let network = Network::new();
    let channels = Channels::default();
    let received = Arc::<Mutex<Vec<NodeId>>>::default();
    let mut nodes = Vec::new();
    let mut sent = 0;
    let mut due = 0;
    let mut delivered = 0;
    let mut duplicated = 0;
    for round in 0..rounds {
        let muster = Muster::builder("rooms").transport(network.node(format!("n{round}"))).start().await?;
        let (sender, inbox) = mpsc::channel(64);
        channels.0.lock().insert(muster.node().clone(), sender);
        let server = tokio::spawn(serve(muster.clone(), channels.clone(), inbox));
        let node = muster.node().clone();
        let log = received.clone();
        let member =
            muster.join_fn(format!("room{}", round % 3), move |_: &Message| log.lock().push(node.clone()));
        nodes.push((member.await?, muster, server));
        if nodes.len() > 8 {
            let (_, oldest, server) = nodes.remove(0);
            if round % 2 == 0 {
                network.crash(oldest.node().as_str());
                server.abort();
            } else {
                tokio::spawn(async move {
                    let _timed_out = oldest.drain(Duration::from_secs(5)).await;
                    oldest.shutdown().await;
                    server.abort();
                });
            }
        }
        // Each node sends to each room while the cluster settles.
        for (caller, room) in nodes.iter().flat_map(|(_, caller, _)| (0..3).map(move |room| (caller, room))) {
            sent += 1;
            let id = BroadcastId::new(caller.peer().clone(), sent);
            let message = Message::new(format!("room{room}"), "hello", id, Vec::new());
            // The message is due to each member on the caller's node or on a connected one.
            let reachable =
                |node: &Muster| node.peer() == caller.peer() || caller.connected().contains(node.peer());
            let holds = |node: &&Muster| node.local_member_count(message.group()) > 0 && reachable(node);
            let holders: Vec<&Muster> = nodes.iter().map(|(_, node, _)| node).filter(holds).collect();
            broadcast(caller, &channels, &message).await;
            let received = std::mem::take(&mut *received.lock());
            due += holders.len();
            delivered += holders.iter().filter(|holder| received.contains(holder.node())).count();
            duplicated += received.len() - HashSet::<_>::from_iter(&received).len();
        }
    }
    let result =
        format!("{delivered} of {due} deliveries, {} missed, {duplicated} duplicated", due - delivered);
    if delivered != due || duplicated != 0 {
        return Err(format!("check failed: {result}").into());
    }
    println!("check passed: {result}");
    Ok(())
}
