//! Starts, stops, crashes and inspects the chat nodes of this process.
//!
//! Each node has a slot that keeps its name and HTTP port across restarts. A slot goes from `Down` through
//! `Starting`, `Up` and `Stopping` back to `Down`, and accepts clients only once its node is ready.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, watch};

use muster_router::Reason;
use muster_router::history::History;
use muster_router::transport::Transport;
use muster_router::transport::memory::Network;
pub(crate) use muster_router::{Decision, Muster, Receipt, Route, ScopeState, Status};

use super::Failure;

/// How long a stopping node waits for its clients to move, and again for the remaining sessions to close.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the drain of a graceful stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's shutdown phase, which its sessions watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Serving normally.
    Open,
    /// Still serving, but clients should move to another node.
    Stopping,
    /// Stopped gracefully: sessions flush their queues and close their sockets.
    Closed,
    /// Crashed: sessions drop their sockets without flushing.
    Crashed,
}

/// How to stop a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Clients move first, then the node drains and leaves the cluster.
    Graceful,
    /// The node stops at once, without warning its clients or draining.
    Crash,
}

/// One incarnation of a chat node.
pub(crate) struct Node {
    pub(crate) name: Arc<str>,
    pub(crate) muster: Muster,
    pub(crate) history: History,
    pub(crate) phase: watch::Sender<Phase>,
    sessions: AtomicUsize,
    session_left: Notify,
}

/// Keeps a session in its node's session count until dropped.
pub(crate) struct SessionGuard(Arc<Node>);

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.sessions.fetch_sub(1, Ordering::SeqCst);
        self.0.session_left.notify_waiters();
    }
}

impl Node {
    /// Counts a new session, so that a graceful stop waits for it.
    pub(crate) fn enter(self: &Arc<Self>) -> SessionGuard {
        self.sessions.fetch_add(1, Ordering::SeqCst);
        SessionGuard(self.clone())
    }

    /// Waits until the node has no session.
    async fn until_empty(&self) {
        loop {
            let left = self.session_left.notified();
            tokio::pin!(left);
            // Register before reading the count. Otherwise the last session could end in between, unnoticed.
            left.as_mut().enable();
            if self.sessions.load(Ordering::SeqCst) == 0 {
                return;
            }
            left.await;
        }
    }

    /// Stops gracefully: moves the clients, hands over routing, then disconnects from the cluster.
    async fn stop_gracefully(&self) {
        self.phase.send_replace(Phase::Stopping);
        // Clients that do not move in time are disconnected below, and then reconnect elsewhere.
        let _moved = tokio::time::timeout(MOVE_TIMEOUT, self.until_empty()).await;
        if let Err(waiting) = self.muster.drain(DRAIN_TIMEOUT).await {
            eprintln!("{} is stopping before its drain completed: {waiting}", self.name);
        }
        self.phase.send_replace(Phase::Closed);
        let _flushed = tokio::time::timeout(MOVE_TIMEOUT, self.until_empty()).await;
        self.muster.shutdown().await;
    }
}

enum SlotState {
    Down,
    Starting,
    Up(Arc<Node>),
    Stopping(Arc<Node>),
}

/// The state of a node that persists across restarts.
struct Slot {
    name: Arc<str>,
    address: SocketAddr,
    lifecycle: Mutex<SlotState>,
    /// Passes accepted connections to the node's HTTP server. `None` while the node takes no new clients.
    acceptor: Arc<Mutex<Option<mpsc::Sender<TcpStream>>>>,
}

/// The transport between the nodes.
pub(crate) enum Backend {
    Memory(Network),
    #[cfg(feature = "tcp")]
    Tcp(super::tcp::Mesh),
    #[cfg(feature = "nats")]
    Nats(Arc<super::nats::Nats>),
}

impl Backend {
    fn transport(&self, name: &str) -> Result<Arc<dyn Transport>, Failure> {
        match self {
            Backend::Memory(network) => Ok(Arc::new(network.node(name))),
            #[cfg(feature = "tcp")]
            Backend::Tcp(mesh) => mesh.transport(name),
            #[cfg(feature = "nats")]
            Backend::Nats(nats) => nats.transport(name),
        }
    }
}

/// All nodes of this process and the network between them.
pub(crate) struct Cluster {
    network: Backend,
    slots: Vec<Slot>,
    accepting: Mutex<Vec<tokio::task::JoinHandle<()>>>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for task in self.accepting.lock().drain(..) {
            task.abort();
        }
    }
}

/// How HTTP ports are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ports {
    /// Consecutive ports from this one. A port that is in use is replaced by any free port.
    From(u16),
    /// Any free ports.
    Any,
    /// Exactly this port. Starting fails if it is in use.
    #[cfg(feature = "tcp")]
    Exact(u16),
}

impl Cluster {
    /// Starts `count` nodes, n1, n2, …, on a memory network, and returns when all are ready.
    pub(crate) async fn start(count: usize, ports: Ports) -> Result<Arc<Self>, Failure> {
        Self::start_on(Backend::Memory(Network::new()), numbered(count), ports).await
    }

    /// Like [`Cluster::start`], over loopback TCP.
    #[cfg(feature = "tcp")]
    pub(crate) async fn start_tcp(count: usize, ports: Ports) -> Result<Arc<Self>, Failure> {
        let mesh = super::tcp::Mesh::local(numbered(count))?;
        Self::start_on(Backend::Tcp(mesh), numbered(count), ports).await
    }

    /// Like [`Cluster::start`], over NATS.
    #[cfg(feature = "nats")]
    pub(crate) async fn start_nats(
        count: usize,
        ports: Ports,
        url: Option<String>,
    ) -> Result<Arc<Self>, Failure> {
        let nats = Arc::new(super::nats::Nats::start(url)?);
        Self::start_on(Backend::Nats(nats), numbered(count), ports).await
    }

    /// Kills and restarts the NATS server if the chat started it. Does nothing for other transports.
    pub(crate) async fn restart_network(&self) -> Result<(), Failure> {
        match &self.network {
            Backend::Memory(_) => Ok(()),
            #[cfg(feature = "tcp")]
            Backend::Tcp(_) => Ok(()),
            #[cfg(feature = "nats")]
            Backend::Nats(nats) => {
                if nats.restart_server().await? {
                    println!("nats-server was killed and restarted with messages in flight");
                }
                Ok(())
            }
        }
    }

    /// Starts the named nodes and waits until all are ready.
    pub(crate) async fn start_on(
        network: Backend,
        names: Vec<Arc<str>>,
        ports: Ports,
    ) -> Result<Arc<Self>, Failure> {
        let count = names.len();
        let mut slots = Vec::with_capacity(count);
        let mut accepting = Vec::with_capacity(count);
        for (index, name) in names.into_iter().enumerate() {
            let listener = listen(ports, index).await?;
            let acceptor = Arc::new(Mutex::new(None));
            slots.push(Slot {
                name,
                address: listener.local_addr()?,
                lifecycle: Mutex::new(SlotState::Down),
                acceptor: acceptor.clone(),
            });
            accepting.push(super::spawn(accept(listener, acceptor)));
        }
        let cluster = Arc::new(Self { network, slots, accepting: Mutex::new(accepting) });
        futures_util::future::try_join_all((0..count).map(|index| cluster.start_slot(index))).await?;
        if count > 1 {
            // A single node skips this wait, as its view may include nodes of other processes.
            cluster.until_all_ready().await?;
        }
        Ok(cluster)
    }

    /// The names and addresses of all nodes, running or not.
    pub(crate) fn addresses(&self) -> Vec<(Arc<str>, SocketAddr)> {
        self.slots.iter().map(|slot| (slot.name.clone(), slot.address)).collect()
    }

    /// Restarts a stopped node and waits until it is ready.
    pub(crate) async fn start_node(self: &Arc<Self>, name: &str) -> Result<(), Failure> {
        let index = self.index(name)?;
        self.start_slot(index).await
    }

    async fn start_slot(self: &Arc<Self>, index: usize) -> Result<(), Failure> {
        let slot = &self.slots[index];
        {
            let mut lifecycle = slot.lifecycle.lock();
            match &*lifecycle {
                SlotState::Down => *lifecycle = SlotState::Starting,
                SlotState::Starting => return Err(format!("{} is already starting", slot.name).into()),
                SlotState::Up(_) => return Err(format!("{} is already running", slot.name).into()),
                SlotState::Stopping(_) => return Err(format!("{} is still stopping", slot.name).into()),
            }
        }
        match self.bring_up(slot).await {
            Ok(node) => {
                *slot.lifecycle.lock() = SlotState::Up(node);
                Ok(())
            }
            Err(error) => {
                *slot.lifecycle.lock() = SlotState::Down;
                Err(error)
            }
        }
    }

    /// Starts a new incarnation of the slot's node, with its history and its HTTP server.
    async fn bring_up(self: &Arc<Self>, slot: &Slot) -> Result<Arc<Node>, Failure> {
        let muster = Muster::builder("chat").transport(self.network.transport(&slot.name)?).start().await?;
        // The first process of a cluster waits for the second, however long that takes.
        while let Err(error) = muster.until_ready(READY_TIMEOUT).await {
            if error.reasons != [Reason::NoPeer] {
                return Err(error.into());
            }
        }
        let node = Arc::new(Node {
            name: slot.name.clone(),
            history: muster.history("rooms").await?,
            muster,
            phase: watch::Sender::new(Phase::Open),
            sessions: AtomicUsize::new(0),
            session_left: Notify::new(),
        });
        // Accept clients last, so that every client finds a ready node.
        let streams = super::http::serve(slot.address, node.clone(), Arc::downgrade(self));
        *slot.acceptor.lock() = Some(streams);
        Ok(node)
    }

    /// Returns the first running node.
    #[cfg(any(feature = "tcp", test))]
    pub(crate) fn first(&self) -> Option<Arc<Node>> {
        self.running().into_iter().next()
    }

    /// Gracefully stops the only node of this process, which [`Cluster::stop_node`] would refuse.
    #[cfg(feature = "tcp")]
    pub(crate) async fn stop_gracefully(&self, node: &Node) {
        if let Ok(slot) = self.slot(&node.name) {
            *slot.acceptor.lock() = None;
        }
        node.stop_gracefully().await;
    }

    /// Stops a running node. Refuses to stop the last one, as no page would be left to restart nodes from.
    pub(crate) async fn stop_node(&self, name: &str, stop: Stop) -> Result<(), Failure> {
        let slot = self.slot(name)?;
        let node = {
            let others = self.slots.iter().filter(|other| other.name != slot.name);
            let alone = !others.clone().any(|other| matches!(&*other.lifecycle.lock(), SlotState::Up(_)));
            let mut lifecycle = slot.lifecycle.lock();
            match &*lifecycle {
                SlotState::Up(_) if alone => {
                    return Err(format!("{name} is the last running node and cannot be stopped").into());
                }
                SlotState::Up(node) => {
                    let node = node.clone();
                    *lifecycle = SlotState::Stopping(node.clone());
                    node
                }
                SlotState::Down | SlotState::Starting | SlotState::Stopping(_) => {
                    return Err(format!("{name} is not running").into());
                }
            }
        };
        // Refuse new connections. Existing sessions are notified through the phase.
        *slot.acceptor.lock() = None;
        match stop {
            Stop::Graceful => node.stop_gracefully().await,
            Stop::Crash => {
                // Set the phase first, so that clients never see the errors caused by the shutdown.
                node.phase.send_replace(Phase::Crashed);
                self.crash(&slot.name).await;
                node.muster.shutdown().await;
            }
        }
        *slot.lifecycle.lock() = SlotState::Down;
        Ok(())
    }

    /// Cuts a node off from the network. In-process TCP cannot do that, so there a crash is only a shutdown
    /// without a drain.
    async fn crash(&self, name: &str) {
        match &self.network {
            Backend::Memory(network) => {
                network.crash(name);
            }
            #[cfg(feature = "tcp")]
            Backend::Tcp(_) => {}
            #[cfg(feature = "nats")]
            Backend::Nats(nats) => nats.crash(name).await,
        }
    }

    /// Returns the network if it is in memory, where the check can cut links.
    pub(crate) fn memory_network(&self) -> Option<&Network> {
        match &self.network {
            Backend::Memory(network) => Some(network),
            #[cfg(feature = "tcp")]
            Backend::Tcp(_) => None,
            #[cfg(feature = "nats")]
            Backend::Nats(_) => None,
        }
    }

    /// Shuts all nodes down without draining, before the program exits.
    pub(crate) async fn shutdown(&self) {
        for slot in &self.slots {
            *slot.acceptor.lock() = None;
            let lifecycle = std::mem::replace(&mut *slot.lifecycle.lock(), SlotState::Down);
            if let SlotState::Up(node) | SlotState::Stopping(node) = lifecycle {
                node.phase.send_replace(Phase::Closed);
                node.muster.shutdown().await;
            }
        }
    }

    /// Waits until every running node is ready, with a view of all running nodes.
    pub(crate) async fn until_all_ready(&self) -> Result<(), Failure> {
        let running = self.running();
        for node in &running {
            let whole =
                |state: &ScopeState| state.status == Status::Ready && state.view.len() == running.len();
            node.muster.until(READY_TIMEOUT, whole).await?;
        }
        Ok(())
    }

    fn running(&self) -> Vec<Arc<Node>> {
        let up = |slot: &Slot| match &*slot.lifecycle.lock() {
            SlotState::Up(node) | SlotState::Stopping(node) => Some(node.clone()),
            SlotState::Down | SlotState::Starting => None,
        };
        self.slots.iter().filter_map(up).collect()
    }

    fn slot(&self, name: &str) -> Result<&Slot, Failure> {
        Ok(&self.slots[self.index(name)?])
    }

    fn index(&self, name: &str) -> Result<usize, Failure> {
        self.slots.iter().position(|slot| &*slot.name == name).ok_or_else(|| {
            let names: Vec<_> = self.slots.iter().map(|slot| &*slot.name).collect();
            format!("unknown node {name:?}; the nodes are {}", names.join(", ")).into()
        })
    }
}

fn numbered(count: usize) -> Vec<Arc<str>> {
    (1..=count).map(|number| format!("n{number}").into()).collect()
}

/// Binds the HTTP port of the node with this index.
async fn listen(ports: Ports, index: usize) -> Result<TcpListener, Failure> {
    #[cfg(feature = "tcp")]
    if let Ports::Exact(port) = ports {
        return Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?);
    }
    if let Ports::From(base) = ports {
        let wanted = base.saturating_add(u16::try_from(index).unwrap_or(u16::MAX));
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, wanted)).await {
            return Ok(listener);
        }
    }
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?)
}

/// Accepts connections for a slot. It keeps the port bound across restarts so that no other process can take
/// it, and closes connections at once while the node is down.
async fn accept(listener: TcpListener, acceptor: Arc<Mutex<Option<mpsc::Sender<TcpStream>>>>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let streams = acceptor.lock().clone();
                if let Some(streams) = streams {
                    let _too_many = streams.try_send(stream);
                }
            }
            // Errors such as running out of file descriptors are transient.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// One node's entry in the page's cluster panel.
#[derive(Debug, Serialize, PartialEq, Clone)]
pub(crate) struct NodeInfo {
    name: Arc<str>,
    port: u16,
    state: &'static str,
    status: String,
    view: Vec<String>,
    sessions: usize,
    members: usize,
}

/// The contents of the cluster panel: all nodes, and the routing of one room.
#[derive(Debug, Serialize, PartialEq, Clone)]
pub(crate) struct ClusterInfo {
    nodes: Vec<NodeInfo>,
    room: Option<RoomInfo>,
}

#[derive(Debug, Serialize, PartialEq, Clone)]
struct RoomInfo {
    name: String,
    /// The room's router according to the client's node, or `None` while that node floods.
    router: Option<String>,
    /// The number of connections in the room, for each node that has any.
    holders: BTreeMap<Arc<str>, usize>,
    /// The holders in the router's table, including the router itself if it has members.
    table: Vec<String>,
}

impl Cluster {
    /// Captures the current state of the cluster, with the router of `room` as node `from` sees it.
    pub(crate) fn info(&self, from: &Node, room: Option<&str>) -> ClusterInfo {
        let group = room.map(super::wire::room_group);
        let nodes = self.slots.iter().map(|slot| node_info(slot, group.as_deref())).collect();
        ClusterInfo { nodes, room: room.map(|room| self.room_info(from, room)) }
    }

    fn room_info(&self, from: &Node, room: &str) -> RoomInfo {
        let group = super::wire::room_group(room);
        let router = match from.muster.router(&group) {
            Route::Router(node) => Some(node.to_string()),
            Route::Flood(_) => None,
        };
        let running = self.running();
        let mut holders = BTreeMap::new();
        for node in &running {
            let members = node.muster.local_member_count(&group);
            if members > 0 {
                holders.insert(node.name.clone(), members);
            }
        }
        let table = running
            .iter()
            .find(|node| Some(&*node.name) == router.as_deref())
            .map(|node| node.muster.occupancy(&group).iter().map(ToString::to_string).collect())
            .unwrap_or_default();
        RoomInfo { name: room.to_owned(), router, holders, table }
    }
}

fn node_info(slot: &Slot, group: Option<&str>) -> NodeInfo {
    let (state, node) = match &*slot.lifecycle.lock() {
        SlotState::Down => ("down", None),
        SlotState::Starting => ("starting", None),
        SlotState::Up(node) => ("up", Some(node.clone())),
        SlotState::Stopping(node) => ("stopping", Some(node.clone())),
    };
    let mut info = NodeInfo {
        name: slot.name.clone(),
        port: slot.address.port(),
        state,
        status: String::new(),
        view: Vec::new(),
        sessions: 0,
        members: 0,
    };
    if let Some(node) = node {
        info.status = format!("{:?}", node.muster.status());
        info.view = node.muster.members().peers().map(|peer| peer.node.to_string()).collect();
        info.sessions = node.sessions.load(Ordering::SeqCst);
        info.members = group.map_or(0, |group| node.muster.local_member_count(group));
    }
    info
}
