//! A custom transport over WebSockets: axum accepts connections, and tokio-tungstenite dials them.
//!
//! ```sh
//! cargo run --example custom_transport   # three nodes connect and broadcast
//! cargo test --example custom_transport  # runs the transport conformance suite
//! ```
//!
//! The example supplies only discovery and raw connections. [`Endpoint`] adds sessions, retransmission and
//! failure detection. `muster_router::guide::own_transport` explains each step.

use std::collections::BTreeMap;
use std::error::Error;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::Router;
use axum::extract::ws::{self, WebSocketUpgrade};
use axum::routing::any;
use bytes::Bytes;
use futures_util::{Sink, SinkExt, Stream, StreamExt};
use muster_router::transport::endpoint::{Attempt, Endpoint, MESSAGE_OVERHEAD, Running};
use muster_router::transport::link::LinkConfig;
use muster_router::transport::{Frame, Inbound, SendError, Transport, TransportError};
use muster_router::{Muster, NodeId, Peer, Status};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_tungstenite::tungstenite;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// The largest frame in bytes. Both WebSocket libraries reject messages above their configured limit, so that
/// limit must cover a frame and the endpoint's overhead.
const MAX_FRAME: usize = 8 << 20;
const MAX_MESSAGE: usize = MAX_FRAME + MESSAGE_OVERHEAD;

/// Maps node names to addresses, in place of a discovery service such as etcd or Consul. Names are unique.
#[derive(Default)]
struct Directory {
    addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    changed: Notify,
    /// Pairs of nodes that must not dial each other. The tests use this to split the network.
    #[cfg(test)]
    blocked: Mutex<Vec<[NodeId; 2]>>,
}

/// A node's registration in the directory. Dropping it frees the name.
struct Registration(Arc<Directory>, NodeId);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.addresses.lock().remove(&self.1);
    }
}

impl Directory {
    fn register(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<Registration, TransportError> {
        let mut addresses = self.addresses.lock();
        if addresses.contains_key(node) {
            return Err(TransportError::Failed { reason: format!("the name {node} is already in use") });
        }
        addresses.insert(node.clone(), address);
        self.changed.notify_waiters();
        Ok(Registration(self.clone(), node.clone()))
    }

    /// Returns the nodes that `me` may dial.
    fn others(&self, me: &NodeId) -> Vec<(NodeId, SocketAddr)> {
        let mut others: Vec<_> = self.addresses.lock().iter().map(|(node, at)| (node.clone(), *at)).collect();
        #[cfg(test)]
        others.retain(|(node, _)| !self.blocked.lock().contains(&[me.clone(), node.clone()]));
        others.retain(|(node, _)| node != me);
        others
    }
}

/// The transport. It delegates to an [`Endpoint`], which implements the [`Transport`] contract.
struct WebSockets {
    endpoint: Endpoint,
    directory: Arc<Directory>,
}

impl WebSockets {
    fn new(node: NodeId, directory: Arc<Directory>, link: LinkConfig) -> Self {
        let link = LinkConfig { max_frame: MAX_FRAME, ..link };
        Self { endpoint: Endpoint::new(node, link), directory }
    }
}

#[async_trait]
impl Transport for WebSockets {
    fn node(&self) -> &NodeId {
        self.endpoint.node()
    }
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let failed = |error: std::io::Error| TransportError::Failed { reason: error.to_string() };
        let listener = TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let directory = &self.directory;
        let join = |running: Running| {
            let registration = directory.register(running.node(), address)?;
            running.spawn(accept(running.clone(), listener, registration));
            running.spawn(dial_all(running.clone(), directory.clone()));
            Ok(directory.others(running.node()).into_iter().map(|(node, _)| node).collect::<Vec<_>>())
        };
        self.endpoint.start(inbound, join).await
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
}

/// Accepts connections on `/link`. An application can add this route to its existing server.
async fn accept(running: Running, listener: TcpListener, _registration: Registration) {
    let link = move |upgrade: WebSocketUpgrade| {
        let running = running.clone();
        let upgrade =
            upgrade.read_buffer_size(16 << 10).max_message_size(MAX_MESSAGE).max_frame_size(MAX_MESSAGE);
        ready(upgrade.on_upgrade(async move |socket| {
            let read = |message| if let ws::Message::Binary(bytes) = message { Some(bytes) } else { None };
            let (stream, sink) = halves(socket, read, ws::Message::Binary);
            // The peer is unauthenticated. In production, authenticate the request before the upgrade.
            running.accepted(None, stream, sink).await;
        }))
    };
    let _ = axum::serve(listener, Router::new().route("/link", any(link))).await;
}

/// Keeps dialling the registered nodes that are not connected. In each pair, only the node with the lower
/// name dials. If both did, one of the two connections would be closed as a duplicate.
async fn dial_all(running: Running, directory: Arc<Directory>) {
    loop {
        let changed = directory.changed.notified();
        for (node, address) in directory.others(running.node()) {
            if running.node() < &node
                && let Some(attempt) = running.attempt(&node)
            {
                running.spawn(dial(attempt, address));
            }
        }
        let _ = tokio::time::timeout(Duration::from_millis(200), changed).await;
    }
}

async fn dial(attempt: Attempt, address: SocketAddr) {
    let Ok(stream) = TcpStream::connect(address).await else { return };
    let config = WebSocketConfig::default()
        .read_buffer_size(16 << 10)
        .max_message_size(Some(MAX_MESSAGE))
        .max_frame_size(Some(MAX_MESSAGE));
    let url = format!("ws://{address}/link");
    let upgrade = tokio_tungstenite::client_async_with_config(url, stream, Some(config));
    // Without a timeout, an unresponsive server would hold this attempt forever.
    let Ok(Ok((socket, _))) = tokio::time::timeout(Duration::from_secs(3), upgrade).await else { return };
    let read = |message| if let tungstenite::Message::Binary(bytes) = message { Some(bytes) } else { None };
    let (stream, sink) = halves(socket, read, tungstenite::Message::Binary);
    attempt.carry(stream, sink).await;
}

/// Splits a WebSocket into the stream and sink of whole messages that an [`Endpoint`] needs. Messages for
/// which `read` returns `None`, such as pings, are skipped.
fn halves<S, M, E>(
    socket: S,
    read: fn(M) -> Option<Bytes>,
    write: fn(Bytes) -> M,
) -> (impl Stream<Item = Result<Bytes, E>>, impl Sink<Bytes>)
where
    S: Stream<Item = Result<M, E>> + Sink<M, Error = E>,
{
    let (sink, stream) = socket.split();
    let stream = stream.filter_map(move |message| ready(message.map(read).transpose()));
    (stream, sink.with(move |bytes| ready(Ok::<_, E>(write(bytes)))))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = Arc::new(Directory::default());
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        let transport = WebSockets::new(NodeId::new(name)?, directory.clone(), LinkConfig::default());
        nodes.push(Muster::builder("rooms").transport(transport).start().await?);
        println!("node {name} listens on {:?}", directory.addresses.lock().get(&NodeId::new(name)?));
    }
    let mut inboxes = Vec::new();
    for node in &nodes {
        node.until(Duration::from_secs(10), |s| s.status == Status::Ready && s.view.len() == 3).await?;
        inboxes.push(node.subscribe("room:42").await?);
    }
    for node in &nodes {
        let receipt = node.broadcast("room:42", format!("hello from {}", node.node())).await?;
        println!("{} broadcast: {:?}, reached {:?} nodes", node.node(), receipt.decision, receipt.nodes);
        for (inbox, at) in inboxes.iter_mut().zip(&nodes) {
            let message = inbox.recv().await.ok_or("the inbox was closed")?;
            println!("  {} received: {}", at.node(), String::from_utf8_lossy(message.payload()));
        }
    }
    Ok(())
}

/// Runs the conformance suite, with a harness that creates transports and injects faults.
#[cfg(test)]
mod tests {
    use super::*;
    use muster_router::testing::conformance::{Harness, Unsupported, patient_links};

    fn id(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    #[derive(Default)]
    struct WebSocketHarness(Arc<Directory>, Mutex<BTreeMap<String, Arc<WebSockets>>>);

    #[async_trait]
    impl Harness for WebSocketHarness {
        async fn new() -> Self {
            Self::default()
        }
        async fn transport(&self, node: &str) -> Arc<dyn Transport> {
            let transport = Arc::new(WebSockets::new(id(node), self.0.clone(), patient_links()));
            self.1.lock().insert(node.to_owned(), transport.clone());
            transport
        }
        async fn blip(&self, a: &str, b: &str) -> Result<(), Unsupported> {
            self.1.lock()[a].endpoint.break_connection(&id(b));
            Ok(())
        }
        async fn cut(&self, a: &str, b: &str) -> Result<(), Unsupported> {
            self.0.blocked.lock().extend([[id(a), id(b)], [id(b), id(a)]]);
            self.blip(a, b).await
        }
        async fn heal(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
            self.0.blocked.lock().clear();
            Ok(())
        }
        async fn crash(&self, node: &str) -> Result<(), Unsupported> {
            let crashing = self.1.lock()[node].clone();
            crashing.endpoint.abort().await;
            Ok(())
        }
    }

    muster_router::transport_conformance!(WebSocketHarness);
}
