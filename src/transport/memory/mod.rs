//! An in-process network with fault injection.
//!
//! [`Network::node`] creates a transport, and all transports of one network discover each other. Frames pass
//! through the same [link layer](super::link) and packet encoding as on a real network. Frame bodies are
//! shared, not copied.
//!
//! ```
//! use muster_router::transport::memory::{Fault, Network};
//! use std::time::Duration;
//!
//! let network = Network::with_seed(7);
//! let (a, b) = (network.node("a"), network.node("b")); // not started yet
//! let late = network.rule("a", "b", Fault::Delay(Duration::ZERO..Duration::from_millis(5)));
//! network.cut("a", "b"); // both ends see the break and cannot reconnect
//! network.heal("a", "b"); // within `reconnect_grace`, no frame is lost
//! network.remove_rule(late);
//! # drop((a, b));
//! ```
//!
//! Each node runs one task, which makes all reports to its [`Inbound`] handle; `try_send` only queues.
//! Requires a Tokio runtime of either flavour with the time driver enabled. A paused clock is supported.

mod connection;
mod faults;
mod io;

use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use tokio::time::Instant;

use super::driver::{self, LinkDriver, Slot, StartGuard, Stop, TaskGuard, next_incarnation};
use super::link::{LinkConfig, LinkStats, Links, RawId};
use super::{Frame, Inbound, SendError, Transport, TransportError};
use crate::runtime::boxed_task::boxed;
use crate::runtime::sync::Mutex;
use crate::types::{Incarnation, NameError, NodeId, Peer, VecMap, VecSet};
use connection::{Arrival, Connection, Item, NodeState};
use faults::Faults;
pub use faults::{Fault, RuleId};

/// An in-process network. Clones refer to the same network.
///
/// Cuts, delays and rules are attached to names: they can be set before a node starts, and they outlast its
/// restarts. The other faults act on a running node and do nothing if there is none with that name.
#[derive(Clone)]
pub struct Network(Arc<Shared>);

/// Configures a [`Network`]. Created by [`Network::builder`].
#[derive(Clone, Debug)]
pub struct NetworkBuilder {
    link: LinkConfig,
    seed: u64,
}

struct Shared {
    config: LinkConfig,
    state: Mutex<State>,
    faults: Mutex<Faults>,
    /// True once any rule has been added. Until then packets bypass `faults`.
    faulty: AtomicBool,
}

#[derive(Default)]
struct State {
    last_incarnation: Option<Incarnation>,
    last_raw: u64,
    nodes: VecMap<NodeId, Arc<NodeState>>,
    /// The connection of each pair of nodes, keyed with the lower name first.
    connections: VecMap<(NodeId, NodeId), Arc<Connection>>,
    /// The directions that are cut, as (sender, receiver).
    cuts: VecSet<(NodeId, NodeId)>,
    /// Those of the cuts that refuse a dial instead of dropping it.
    refusing: VecSet<(NodeId, NodeId)>,
}

impl NetworkBuilder {
    /// Sets the timeouts and limits of all links.
    #[must_use]
    pub fn link(mut self, config: LinkConfig) -> Self {
        self.link = config;
        self
    }

    /// Sets the seed for random faults. Default: 1.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Creates the network, without any nodes.
    pub fn build(self) -> Network {
        Network(Arc::new(Shared {
            config: self.link,
            state: Mutex::default(),
            faults: Mutex::new(Faults::new(self.seed)),
            faulty: AtomicBool::new(false),
        }))
    }
}

// Nodes.
impl Network {
    /// Creates an empty network with the default configuration.
    pub fn new() -> Self {
        Self::builder().build()
    }

    /// Creates an empty network whose random faults are drawn from `seed`.
    pub fn with_seed(seed: u64) -> Self {
        Self::builder().seed(seed).build()
    }

    /// Returns a builder for a network with a custom configuration.
    ///
    /// The default is [`LinkConfig::default`] without a `ping_interval`, so idle links are not pinged. A
    /// silent fault, such as [`Network::cut_one_way`] or [`Network::freeze`], is then detected only while
    /// frames are outstanding.
    pub fn builder() -> NetworkBuilder {
        NetworkBuilder { link: LinkConfig { ping_interval: None, ..LinkConfig::default() }, seed: 1 }
    }

    /// Creates a transport for the node `name`.
    ///
    /// If `name` is not a valid [`NodeId`], starting the transport fails with [`TransportError::Name`].
    pub fn node(&self, name: impl AsRef<str>) -> MemoryTransport {
        let node = NodeId::new(name.as_ref());
        MemoryTransport(Arc::new(Inner { network: self.clone(), node, slot: Slot::new() }))
    }

    /// Returns the running nodes, ordered by name.
    pub fn nodes(&self) -> Vec<Peer> {
        self.0.state.lock().nodes.values().map(|end| end.peer.clone()).collect()
    }

    /// Returns the link counters of `node`, or `None` if it is not running.
    pub fn link_stats(&self, node: &str) -> Option<LinkStats> {
        let end = self.0.state.lock().nodes.get(node).cloned()?;
        Some(end.driver.links(|links| links.stats()))
    }
}

// Faults.
impl Network {
    /// Delays every packet from `from` to `to` by a random duration in `range`, preserving their order.
    ///
    /// Replaces the delay that this method last set for the direction. An empty range removes it. See
    /// [`Network::rule`] for other faults.
    pub fn delay(&self, from: &str, to: &str, range: Range<Duration>) {
        let Ok(from) = NodeId::new(from) else { return };
        let Ok(to) = NodeId::new(to) else { return };
        self.0.faulty.store(true, Ordering::Release);
        self.0.faults.lock().set_delay(from, to, range);
    }

    /// Adds a fault for packets from `from` to `to`. Rules for the same direction stack.
    ///
    /// `"*"` matches every node, as does any name that is not a valid [`NodeId`].
    pub fn rule(&self, from: &str, to: &str, fault: Fault) -> RuleId {
        let name = |name: &str| if name == "*" { None } else { NodeId::new(name).ok() };
        self.0.faulty.store(true, Ordering::Release);
        self.0.faults.lock().add(name(from), name(to), fault)
    }

    /// Removes a rule. Packets that it has already delayed keep their delay.
    pub fn remove_rule(&self, rule: RuleId) {
        self.0.faults.lock().remove(rule);
    }

    /// Removes all rules and delays. Cuts remain.
    pub fn clear_rules(&self) {
        self.0.faults.lock().clear();
    }

    /// Breaks the connection between two nodes and prevents a new one until [`Network::heal`]. Both nodes see
    /// the break immediately.
    pub fn cut(&self, a: &str, b: &str) {
        self.0.cut(a, b, true);
    }

    /// Cuts two nodes apart like [`Network::cut`], but only `a` sees the break. `b` has to detect it by
    /// timeout.
    pub fn cut_seen_by(&self, a: &str, b: &str) {
        self.0.cut(a, b, false);
    }

    /// Cuts two nodes apart like [`Network::cut`], and refuses their dials to each other until [`Network::heal`], as
    /// a stopped proxy would. Each node sees what it would see if the other had crashed.
    pub fn refuse(&self, a: &str, b: &str) {
        let Ok(a) = NodeId::new(a) else { return };
        let Ok(b) = NodeId::new(b) else { return };
        let mut state = self.0.state.lock();
        state.disconnect(&a, &b, true);
        for direction in [(a.clone(), b.clone()), (b, a)] {
            state.cuts.insert(direction.clone());
            state.refusing.insert(direction);
        }
    }

    /// Splits the network: applies [`Network::refuse`] to each pair of a node of `side` and a node of `others`.
    pub fn refuse_between(&self, side: &[&str], others: &[&str]) {
        for a in side {
            for b in others {
                self.refuse(a, b);
            }
        }
    }

    /// Silently drops everything that `from` sends to `to`, and prevents a new connection between them, until
    /// [`Network::heal`].
    pub fn cut_one_way(&self, from: &str, to: &str) {
        let Ok(from) = NodeId::new(from) else { return };
        let Ok(to) = NodeId::new(to) else { return };
        let mut state = self.0.state.lock();
        if let Some(connection) = state.connections.get(&pair(&from, &to)) {
            connection.blackholed[connection.side(&from)].store(true, Ordering::SeqCst);
        }
        state.cuts.insert((from, to));
    }

    /// Removes the cuts between two nodes, in both directions, and reconnects them.
    pub fn heal(&self, a: &str, b: &str) {
        self.0.heal(|from, to| {
            (from.as_str() == a && to.as_str() == b) || (from.as_str() == b && to.as_str() == a)
        });
    }

    /// Removes all cuts and reconnects the affected nodes.
    pub fn heal_all(&self) {
        self.0.heal(|_, _| true);
    }

    /// Breaks the connection between two nodes once. They reconnect immediately.
    pub fn blip(&self, a: &str, b: &str) {
        let Ok(a) = NodeId::new(a) else { return };
        let Ok(b) = NodeId::new(b) else { return };
        self.0.state.lock().disconnect(&a, &b, true);
    }

    /// Suspends the node's transport task and leaves its connections open, as `SIGSTOP` would.
    pub fn freeze(&self, node: &str) {
        if let Some(end) = self.0.state.lock().nodes.get(node) {
            end.frozen.store(true, Ordering::Release);
        }
    }

    /// Resumes a node that [`Network::freeze`] suspended.
    pub fn thaw(&self, node: &str) {
        if let Some(end) = self.0.state.lock().nodes.get(node) {
            end.frozen.store(false, Ordering::Release);
            end.wake();
        }
    }

    /// Stops (`true`) or resumes (`false`) the flow of frames to `node`. The node still answers pings, like a
    /// live peer that does not drain its input.
    pub fn slow(&self, node: &str, slow: bool) {
        let state = self.0.state.lock();
        let Some(end) = state.nodes.get(node) else { return };
        end.slow.store(slow, Ordering::SeqCst);
        if !slow {
            for other in state.nodes.keys() {
                if let Some(connection) = state.connections.get(&pair(&end.peer.node, other)) {
                    connection.unblock(connection.side(other));
                }
            }
        }
    }

    /// Removes a node immediately, without a graceful shutdown. Its peers see their connections break. Its
    /// transport can be started again.
    ///
    /// Its own scope is not told, so calls on it that need a peer wait until it is shut down.
    pub fn crash(&self, node: &str) {
        let end = self.0.state.lock().nodes.get(node).cloned();
        if let Some(end) = end {
            self.0.remove(&end);
        }
    }
}

impl Default for Network {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").field("nodes", &self.nodes()).finish_non_exhaustive()
    }
}

fn pair(a: &NodeId, b: &NodeId) -> (NodeId, NodeId) {
    if a < b { (a.clone(), b.clone()) } else { (b.clone(), a.clone()) }
}

impl State {
    /// Returns `true` if this incarnation is on the network.
    fn has(&self, end: &Arc<NodeState>) -> bool {
        self.nodes.get(&end.peer.node).is_some_and(|there| Arc::ptr_eq(there, end))
    }

    /// Removes this incarnation and breaks its connections.
    fn remove(&mut self, end: &Arc<NodeState>) {
        if !self.has(end) {
            return;
        }
        self.nodes.remove(&end.peer.node);
        for other in self.nodes.keys().cloned().collect::<Vec<_>>() {
            self.disconnect(&end.peer.node, &other, true);
        }
    }

    /// Breaks the connection between two nodes, if there is one. Notifies `a`, and `b` if `b_sees` is true.
    fn disconnect(&mut self, a: &NodeId, b: &NodeId, b_sees: bool) {
        let Some(connection) = self.connections.remove(&pair(a, b)) else { return };
        connection.open.store(false, Ordering::SeqCst);
        for end in connection.ends.iter().filter(|end| b_sees || end.peer.node == *a) {
            end.push([Arrival { due: None, item: Item::Closed(connection.raw) }]);
        }
    }

    /// Returns `true` if either direction between two nodes is cut.
    fn is_cut(&self, a: &NodeId, b: &NodeId) -> bool {
        self.cuts.contains(&(a.clone(), b.clone())) || self.cuts.contains(&(b.clone(), a.clone()))
    }

    /// Returns `true` if a dial is refused: by a fault, or because it reaches an address at which no node runs.
    fn refuses(&self, from: &NodeId, to: &NodeId) -> bool {
        self.refusing.contains(&(from.clone(), to.clone()))
            || (!self.nodes.contains_key(to) && !self.is_cut(from, to))
    }

    /// Connects two nodes, unless they are already connected or either direction is cut.
    fn connect(&mut self, a: &Arc<NodeState>, b: &Arc<NodeState>) {
        let key = pair(&a.peer.node, &b.peer.node);
        // Healing a cut between a node and itself must not connect the node to itself.
        if self.is_cut(&key.0, &key.1) || key.0 == key.1 || self.connections.contains_key(&key) {
            return;
        }
        self.last_raw += 1;
        let raw = RawId(self.last_raw);
        let connection = Arc::new(Connection::new(raw, [a.clone(), b.clone()]));
        self.connections.insert(key, connection.clone());
        connection.announce();
    }
}

/// The task of a node that is starting, and the nodes for which its start waits.
type Starting = (TaskGuard, VecSet<NodeId>);

impl Shared {
    /// Adds a new incarnation of `node` and connects it to all other nodes. Also returns the nodes for which
    /// its start must wait, which are those not cut off from it.
    fn add(&self, node: &NodeId, inbound: Inbound) -> Result<(Arc<NodeState>, Starting), TransportError> {
        let mut state = self.state.lock();
        if let Some(live) = state.nodes.get(node) {
            return Err(TransportError::Superseded { node: node.clone(), live: live.peer.incarnation });
        }
        // Stay above every earlier incarnation on this network, even if the clock went backwards.
        let incarnation = next_incarnation(None, state.last_incarnation);
        state.last_incarnation = Some(incarnation);
        let (driver, alive) =
            LinkDriver::new(Peer::new(node.clone(), incarnation), inbound, self.config.clone());
        driver.links(Links::settle);
        let end = Arc::new(NodeState::new(driver));
        let others: Vec<Arc<NodeState>> = state.nodes.values().cloned().collect();
        for other in &others {
            state.connect(&end, other);
        }
        let untried = state.nodes.keys().filter(|other| !state.is_cut(node, other)).cloned().collect();
        state.nodes.insert(node.clone(), end.clone());
        Ok((end, (alive, untried)))
    }

    /// Takes this incarnation off the network, breaks its connections and halts it.
    fn remove(&self, end: &Arc<NodeState>) {
        self.state.lock().remove(end);
        end.leave();
    }

    /// Connects `end` to `node` if possible. Returns whether `node` is running.
    fn connect(&self, end: &Arc<NodeState>, node: &NodeId) -> bool {
        let mut state = self.state.lock();
        let Some(other) = state.nodes.get(node).cloned() else { return false };
        // Do not use `is_halted`, which is set only after the connections were broken. A connection made in
        // between would never be broken.
        if state.has(end) {
            state.connect(end, &other);
        }
        true
    }

    /// Forgets a connection that one end has closed.
    fn closed(&self, connection: &Arc<Connection>) {
        connection.open.store(false, Ordering::SeqCst);
        let mut state = self.state.lock();
        let key = pair(&connection.ends[0].peer.node, &connection.ends[1].peer.node);
        if state.connections.get(&key).is_some_and(|there| Arc::ptr_eq(there, connection)) {
            state.connections.remove(&key);
        }
    }

    /// Breaks the connection between two nodes and blocks both directions. Notifies `a`, and `b` if `b_sees` is true.
    fn cut(&self, a: &str, b: &str, b_sees: bool) {
        let Ok(a) = NodeId::new(a) else { return };
        let Ok(b) = NodeId::new(b) else { return };
        let mut state = self.state.lock();
        state.disconnect(&a, &b, b_sees);
        state.cuts.insert((a.clone(), b.clone()));
        state.cuts.insert((b, a));
    }

    /// Removes the cuts for which `which(sender, receiver)` is true, and reconnects the nodes that have no cut left
    /// between them.
    fn heal(&self, which: impl Fn(&NodeId, &NodeId) -> bool) {
        let mut state = self.state.lock();
        let healed: Vec<(NodeId, NodeId)> =
            state.cuts.iter().filter(|(from, to)| which(from, to)).cloned().collect();
        for cut in healed {
            state.cuts.remove(&cut);
            state.refusing.remove(&cut);
            let (from, to) = &cut;
            if let Some(connection) = state.connections.get(&pair(from, to)) {
                connection.blackholed[connection.side(from)].store(false, Ordering::SeqCst);
            }
            if let Some(a) = state.nodes.get(from).cloned()
                && let Some(b) = state.nodes.get(to).cloned()
            {
                state.connect(&a, &b);
            }
        }
    }

    /// Delivers the items that `side` has written to the other side, applying the fault rules.
    fn carry(&self, connection: &Connection, side: usize, items: Vec<Item>) {
        let lost =
            !connection.open.load(Ordering::SeqCst) || connection.blackholed[side].load(Ordering::SeqCst);
        if items.is_empty() || lost {
            return;
        }
        let other = connection.other(side);
        if !self.faulty.load(Ordering::Acquire) {
            other.push(items.into_iter().map(|item| Arrival { due: None, item }));
            return;
        }
        let names = (&connection.ends[side].peer.node, &other.peer.node);
        let now = Instant::now();
        let mut faults = self.faults.lock();
        let mut order = connection.order.lock();
        let mut arrivals = Vec::with_capacity(items.len());
        for item in items {
            let (lane, acknowledgement) = match &item {
                Item::Packet(_, packet) => (packet.lane(), packet.is_acknowledgement()),
                Item::Opened(_) | Item::Closed(_) => (None, false),
            };
            let outcome = faults.apply(names, lane, acknowledgement, &mut order[side], now);
            let Item::Packet(raw, packet) = item else {
                arrivals.push(Arrival { due: outcome.due, item });
                continue;
            };
            if outcome.copies == 0 && lane.is_some() {
                connection.release(side, &packet);
            }
            for copy in 0..outcome.copies {
                if copy > 0 {
                    connection.sent(side, &packet);
                }
                arrivals.push(Arrival { due: outcome.due, item: Item::Packet(raw, packet.clone()) });
            }
        }
        drop((faults, order));
        other.push(arrivals);
    }
}

/// The transport of one node on a [`Network`]. Clones refer to the same transport.
///
/// Starting it while it runs fails with [`TransportError::AlreadyStarted`]. Starting it while another
/// transport runs under the same name fails with [`TransportError::Superseded`].
///
/// Dropping the last clone shuts the node down gracefully.
#[derive(Clone)]
pub struct MemoryTransport(Arc<Inner>);

struct Inner {
    network: Network,
    node: Result<NodeId, NameError>,
    slot: Slot<NodeState>,
}

impl fmt::Debug for MemoryTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryTransport").field("node", self.node()).finish_non_exhaustive()
    }
}

#[async_trait]
impl Transport for MemoryTransport {
    /// Returns the node's name, or `"?"` if the given name is invalid.
    fn node(&self) -> &NodeId {
        static PLACEHOLDER: LazyLock<NodeId> = LazyLock::new(NodeId::placeholder);
        self.0.node.as_ref().unwrap_or(&PLACEHOLDER)
    }

    fn allows_deferred_sends(&self) -> bool {
        true
    }

    fn max_frame(&self) -> usize {
        self.0.network.0.config.max_frame
    }

    /// Joins the network, and waits until every running node that is not cut off has been linked or has
    /// refused the link.
    ///
    /// Waits for at most [`LinkConfig::suspect_after`]; a pause of the process counts as at most a tenth of
    /// that.
    async fn start(&self, inbound: Inbound) -> Result<Peer, TransportError> {
        let node = self.0.node.clone()?;
        let network = &self.0.network.0;
        let (end, (alive, known)) = self.0.slot.begin(|_| network.add(&node, inbound.clone()))?;
        if known.is_empty() && network.state.lock().nodes.keys().any(|other| *other != node) {
            inbound.started_alone();
        }
        let io = io::MemoryIo::new(network.clone(), end.clone(), known);
        tokio::spawn(boxed(driver::run(end.clone(), io, alive)));
        StartGuard::new(|| network.remove(&end)).started(&end.driver).await
    }

    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.slot.send(to, frame).await
    }

    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        self.0.slot.try_send(to, frame)
    }

    async fn shutdown(&self) {
        self.0.slot.stop(Stop::Graceful).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::driver::tests::no_inbound;

    // Catches: a `connect` that checks `is_halted`, which lets peers resume sessions with a dead node and
    // keep them forever
    #[test]
    fn a_node_that_is_being_removed_does_not_reconnect() {
        let network = Network::new().0;
        let [a, b] = ["a", "b"].map(|name| network.add(&NodeId::new(name).unwrap(), no_inbound()).unwrap().0);
        assert_eq!(network.state.lock().connections.len(), 1);

        // The first half of a crash. The node's task then sees its connection break and redials.
        network.state.lock().remove(&b);
        network.connect(&b, &a.peer.node);
        assert_eq!(network.state.lock().connections.len(), 0);
    }
}
