use std::collections::{BTreeMap, btree_map};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{Sink, Stream, sink, stream};
use muster_router::transport::endpoint::{Endpoint, Running};
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{NodeId, Peer};
use parking_lot::Mutex;
use tokio::sync::mpsc::{self, Receiver, Sender};

/// One end of a connection: its incoming and outgoing messages.
type Connection = (Receiver<Bytes>, Sender<Bytes>);

fn halves((mut from, to): Connection) -> (impl Stream<Item = Result<Bytes, Infallible>>, impl Sink<Bytes>) {
    let stream = stream::poll_fn(move |context| from.poll_recv(context).map(|bytes| bytes.map(Ok)));
    let sink = sink::unfold(to, |to, bytes| async move { to.send(bytes).await.map(|()| to) });
    (stream, sink)
}

/// The network: each node's listener, by name. A real transport has sockets and a source of addresses.
type Registry = Arc<Mutex<BTreeMap<NodeId, Sender<Connection>>>>;

/// A registered name. The accept task owns it, so the name is released when the incarnation ends.
struct Entry(Registry, NodeId);

impl Entry {
    /// Registers the name, or fails if another node holds it.
    fn new(registry: &Registry, node: &NodeId, incoming: Sender<Connection>) -> Result<Self, TransportError> {
        match registry.lock().entry(node.clone()) {
            btree_map::Entry::Occupied(_) => {
                Err(TransportError::Failed { reason: format!("{node} is taken") })
            }
            btree_map::Entry::Vacant(free) => {
                free.insert(incoming);
                Ok(Self(registry.clone(), node.clone()))
            }
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}

struct ChannelTransport {
    endpoint: Endpoint,
    registry: Registry,
}

#[async_trait]
impl Transport for ChannelTransport {
    fn node(&self) -> &NodeId {
        self.endpoint.node()
    }
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.endpoint.send(to, frame).await
    }
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.endpoint.try_send(to, frame)
    }
    fn max_frame(&self) -> usize {
        self.endpoint.max_frame()
    }
    async fn shutdown(&self) {
        self.endpoint.shutdown().await;
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        // Bind first: a failure before the incarnation starts needs no cleanup.
        let (sender, incoming) = mpsc::channel(16);
        let join = |running: Running| {
            let me = running.node().clone();
            let entry = Entry::new(&self.registry, &me, sender)?;
            running.spawn(accept(running.clone(), incoming, entry));
            running.spawn(dial_all(running.clone(), self.registry.clone()));
            // The known peers. The start waits until each one is linked or has been tried.
            let others: Vec<NodeId> =
                self.registry.lock().keys().filter(|node| **node != me).cloned().collect();
            Ok(others)
        };
        self.endpoint.start(inbound, join).await
    }
}

/// Passes each inbound connection to the endpoint, in a task of its own.
async fn accept(running: Running, mut incoming: Receiver<Connection>, _entry: Entry) {
    while let Some(connection) = incoming.recv().await {
        let carrier = running.clone();
        running.spawn(async move {
            let (stream, sink) = halves(connection);
            carrier.accepted(None, stream, sink).await;
        });
    }
}

/// Polls every known node. The endpoint decides whether a dial is due, and applies the back-off.
async fn dial_all(running: Running, registry: Registry) {
    loop {
        let known: Vec<(NodeId, Sender<Connection>)> =
            registry.lock().iter().map(|(n, s)| (n.clone(), s.clone())).collect();
        for (node, theirs) in known {
            // In each pair, the node with the lower name dials.
            if running.node() < &node
                && let Some(attempt) = running.attempt(&node)
            {
                running.spawn(async move {
                    let ((there, from), (here, to)) = (mpsc::channel(64), mpsc::channel(64));
                    // Dropping the attempt records a failed dial.
                    let Ok(()) = theirs.send((from, here)).await else { return };
                    let (stream, sink) = halves((to, there));
                    attempt.carry(stream, sink).await;
                });
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
