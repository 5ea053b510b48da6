//! Explicit-state model checking of the routing core: a breadth-first search (stateright) over the
//! interleavings of small clusters of real [`Node`]s.
//!
//! A state holds the nodes, the frames in flight and the test's own record of members and broadcasts. Each
//! lane of each link is FIFO, and different lanes and links interleave freely, which is all that `Transport`
//! guarantees. The two ends of a link see it go up or down in separate steps.
//!
//! The guarantees are numbered as in the protocol guide. P1 (delivery) is checked at each receipt, and P2 (no
//! duplicates), P3 (order) and P4 (precision) at each data frame. A *quiet* state, with all live nodes
//! connected and nothing in flight, is checked twice for P5 (convergence) and P6 (liveness):
//!
//! * As it is: all nodes are `Ready` in one view, no row is missing, and any extra row is one that a timer
//!   will remove.
//! * After heartbeats, sweeps and tombstone expiry have run: every routing table is exact.
//!
//! To rule out a vacuous pass, each configuration lists the events ([`CoverPoint`]) that an exhaustive search
//! must reach. `cargo test --release --all-features --test simulator model:: -- --nocapture` prints the number
//! of states and events per configuration. `MODEL_DEPTH=n` adds larger configurations, for n seconds each.

#![allow(clippy::unwrap_used, clippy::panic, reason = "test helpers")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use muster_router::node::message::{Cast, DataKind, DataMessage, Message, RoutedOutcome};
use muster_router::node::relay::{Audience, Begun, NewCast, Sent, Wire};
use muster_router::node::{Effect, JoinStart, Mutation, Node, Rules, Settings, Status, Ticket, Time};
use muster_router::transport::Lane;
use muster_router::{Config, Group, Incarnation, NodeId, Peer, Ring, RingConfig};
use stateright::{Checker, Model, Property};

use crate::runner::{number, sized};
use CoverPoint::*;

/// The duration of the timers that must not expire during the search.
const NEVER: Time = Time::from_secs(1 << 20);

/// The number of actions of each kind that a path may still take. This bounds the state space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    crashes: u8,
    /// Restarts of a crashed node under its name.
    restarts: u8,
    cuts: u8,
    connects: u8,
    joins: u8,
    leaves: u8,
    /// Broadcasts that at least one other node must receive.
    broadcasts: u8,
    /// Broadcasts that no other node is required to receive.
    idle_broadcasts: u8,
    /// Claim timeouts.
    timeouts: u8,
    suspects: u8,
    drains: u8,
}

/// An event that a configuration can require the search to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CoverPoint {
    /// A pending join completed successfully.
    JoinCompleted,
    /// A pending join failed, as it does when its claim times out.
    JoinFailed,
    /// A claim reached its router when the source had no member or pending join left in the group.
    LateClaim,
    /// A source sent a retraction.
    Retraction,
    Crash,
    Restart,
    Drain,
    /// One end saw a link go down while the other end still had it up.
    HalfClosedLink,
    /// A round was cancelled, and the node kept its committed view.
    CancelledRound,
    /// The next commit interrupted a gather.
    InterruptedGather,
    /// A source sent all of its rows for a router.
    Snapshot,
    /// A source sent only the rows that had moved.
    Delta,
    /// A payload was sent as part of a flood.
    Flood,
    /// A payload was sent to a known holder.
    Targeted,
    /// A router reported a holder that it could not reach.
    FailedHolderReported,
    /// A broadcast went to a group without members.
    BroadcastToEmptyGroup,
    /// A broadcast went to a group with a member on the origin and no other required receiver.
    BroadcastToOwnGroup,
    /// A node reported that it does not hold the group of a targeted broadcast.
    NotHeld,
    /// A quiet cluster had an extra row that a timer will remove.
    TransientRow,
    /// An origin deferred a broadcast in order to batch it.
    Deferred,
    /// A frame carried several broadcasts.
    Batch,
    /// A router sent the holders of a hot group to the origin.
    HoldersListed,
    /// A router answered a broadcast to a hot group without listing the holders.
    HoldersKnown,
    /// A quiet cluster passed the checks after all its timers had run.
    Converged,
}

impl CoverPoint {
    const ALL: [CoverPoint; 24] = [
        CoverPoint::JoinCompleted,
        CoverPoint::JoinFailed,
        CoverPoint::LateClaim,
        CoverPoint::Retraction,
        CoverPoint::Crash,
        CoverPoint::Restart,
        CoverPoint::Drain,
        CoverPoint::HalfClosedLink,
        CoverPoint::CancelledRound,
        CoverPoint::InterruptedGather,
        CoverPoint::Snapshot,
        CoverPoint::Delta,
        CoverPoint::Flood,
        CoverPoint::Targeted,
        CoverPoint::FailedHolderReported,
        CoverPoint::BroadcastToEmptyGroup,
        CoverPoint::BroadcastToOwnGroup,
        CoverPoint::NotHeld,
        CoverPoint::TransientRow,
        CoverPoint::Deferred,
        CoverPoint::Batch,
        CoverPoint::HoldersListed,
        CoverPoint::HoldersKnown,
        CoverPoint::Converged,
    ];
}

/// Counters and caches that all threads of one search share.
#[derive(Debug, Default)]
struct Coverage {
    counts: [AtomicU64; CoverPoint::ALL.len()],
    /// Hashes of the clusters that have passed [`Cluster::check_after_timers`], so that it is not repeated.
    converged: Mutex<BTreeSet<u64>>,
    /// The number of states whose successors the checker has asked for.
    expanded: AtomicU64,
    /// Set after the search, when stateright asks for successors again to rebuild the path of a discovery.
    finished: AtomicBool,
}

impl Coverage {
    fn mark(&self, point: CoverPoint) {
        self.counts[point as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self, point: CoverPoint) -> u64 {
        self.counts[point as usize].load(Ordering::Relaxed)
    }
}

/// A configuration to check.
#[derive(Clone, Debug)]
struct Cluster {
    nodes: usize,
    /// The number of nodes, from index 0, that begin connected and `Ready`.
    start: usize,
    /// Groups chosen for their order of routers on the ring; see [`group_routed_by`].
    groups: Vec<Group>,
    budget: Budget,
    mutation: Option<Mutation>,
    /// Delivers broadcast acknowledgements immediately, which reduces the number of interleavings.
    instant_progress: bool,
    /// Also delivers the acknowledgements of rounds, transfers, claims and retractions immediately.
    instant_acks: bool,
    /// Makes each slice of a gather a separate action, so that other actions can interrupt it.
    stepwise_gathers: bool,
    /// Treats every group as hot from its first broadcast.
    hot: bool,
    /// Defers every broadcast for batching, until [`Action::Release`].
    batching: bool,
    /// The only nodes that may join, broadcast and crash, in this order. `None` allows all nodes.
    roles: Option<[usize; 3]>,
    /// The events that an exhaustive search must reach.
    expected: &'static [CoverPoint],
    /// The number of states after which the search is cut off.
    max_expanded: u64,
    coverage: Arc<Coverage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Packet {
    Message(Message),
    Data(DataMessage),
}

/// One node, with the state of its transport and its members.
#[derive(Clone, Debug)]
struct Host {
    incarnation: u64,
    /// `None` after a crash. States share a node until an input changes it.
    node: Option<Arc<Node<u8>>>,
    /// The cached hash of `node`, which stands in for it when states are compared.
    fingerprint: u64,
    /// The peers that have been reported up to this node.
    up: BTreeSet<Peer>,
    suspects: BTreeSet<Peer>,
    /// The groups with a member whose join has completed.
    joined: BTreeSet<usize>,
    /// The group of each pending join, by ticket.
    joining: BTreeMap<u64, usize>,
    /// True while the node has deferred broadcasts.
    has_deferred: bool,
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
            && (self.incarnation, &self.up, &self.suspects, &self.joined, &self.joining, self.has_deferred)
                == (
                    other.incarnation,
                    &other.up,
                    &other.suspects,
                    &other.joined,
                    &other.joining,
                    other.has_deferred,
                )
    }
}

impl Eq for Host {}

impl Hash for Host {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.incarnation, self.fingerprint, &self.up, &self.suspects, &self.joined, &self.joining)
            .hash(state);
        self.has_deferred.hash(state);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Broadcast {
    origin: usize,
    group: usize,
    /// The required receivers. [`Cluster::excuse`] and a leave remove entries.
    required: BTreeSet<Peer>,
    /// The number of deliveries per node.
    received: BTreeMap<Peer, u8>,
    /// True if it began in a `Ready` cluster and no fault, topology change, leave or claim timeout has
    /// followed. P3 and P4 are checked only while this holds.
    precise: bool,
    /// The nodes that had a claim on the group, in any state, when the broadcast began.
    held: BTreeSet<Peer>,
    /// The number of times that each node has received the payload.
    frames: BTreeMap<Peer, u8>,
    settled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct State {
    hosts: Vec<Host>,
    /// The frames in flight, by sender, receiver and lane.
    net: BTreeMap<(Peer, Peer, u8), VecDeque<Packet>>,
    /// Links `(dialler, acceptor)` that only the acceptor has seen come up.
    half_open: BTreeSet<(usize, usize)>,
    /// All broadcasts, by ticket.
    broadcasts: BTreeMap<u64, Broadcast>,
    budget: Budget,
    /// Virtual time in seconds.
    now: u64,
    ticket: u64,
    /// The first violation on this path.
    violation: Option<String>,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hosts.hash(state);
        self.net.hash(state);
        self.half_open.hash(state);
        self.broadcasts.hash(state);
        self.budget.hash(state);
        self.now.hash(state);
        self.violation.hash(state);
    }
}

/// A transition of the model. A `usize` is a node index, except for the group index that comes second in
/// `Join`, `Leave` and `Broadcast`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    HalfUp(usize, usize),
    FullUp(usize, usize),
    Down(usize, Peer),
    Suspect(usize, Peer),
    Resume(usize, Peer),
    Crash(usize),
    Restart(usize),
    Settle(usize),
    Join(usize, usize),
    Leave(usize, usize),
    Tick(usize),
    ClaimTimeout(usize),
    Work(usize),
    Broadcast(usize, usize),
    Drain(usize),
    /// The node sends its deferred broadcasts.
    Release(usize),
    Deliver(Peer, Peer, u8),
}

/// A [`Wire`] that appends to the queues of [`State::net`].
struct ModelWire<'a> {
    me: Peer,
    up: &'a BTreeSet<Peer>,
    coverage: &'a Coverage,
    net: &'a mut BTreeMap<(Peer, Peer, u8), VecDeque<Packet>>,
}

impl Wire for ModelWire<'_> {
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, _body: &Bytes) -> Sent {
        if !self.up.contains(to) {
            return Sent::NoLink;
        }
        if let DataMessage::Deliver { targeted, .. } = message {
            self.coverage.mark(if targeted { CoverPoint::Targeted } else { CoverPoint::Flood });
        }
        let key = (self.me.clone(), to.clone(), Lane::Data.index() as u8);
        self.net.entry(key).or_default().push_back(Packet::Data(message.cloned()));
        Sent::Accepted
    }
}

fn name(index: usize) -> NodeId {
    NodeId::new(["a", "b", "c", "d"][index]).unwrap()
}

fn index(peer: &Peer) -> usize {
    (peer.node.as_bytes()[0] - b'a') as usize
}

/// Finds a group whose owners on the ring of all nodes are `order`. The first live one is its router.
fn group_routed_by(order: &[usize], nodes: usize) -> Group {
    let ring = Ring::of((0..nodes).map(name), RingConfig::default());
    let wanted: Vec<NodeId> = order.iter().map(|i| name(*i)).collect();
    (0..)
        .map(|i| format!("g{i}"))
        .find(|g| ring.owners(g, nodes).into_iter().cloned().collect::<Vec<_>>() == wanted)
        .map(Group::from)
        .unwrap()
}

impl Cluster {
    fn new(nodes: usize, start: usize, orders: &[&[usize]], budget: Budget) -> Self {
        Self {
            nodes,
            start,
            groups: orders.iter().map(|order| group_routed_by(order, nodes)).collect(),
            budget,
            mutation: None,
            instant_progress: true,
            instant_acks: false,
            stepwise_gathers: false,
            hot: false,
            batching: false,
            roles: None,
            expected: &[],
            max_expanded: u64::MAX,
            coverage: Arc::default(),
        }
    }

    fn expecting(self, expected: &'static [CoverPoint]) -> Self {
        Self { expected, ..self }
    }

    fn settings(&self) -> Settings {
        let mut settings = Settings::from(&Config::default());
        settings.shards = 1;
        settings.vacancy_cooldown = Time::ZERO;
        settings.flush_interval = Time::ZERO;
        settings.join_timeout = Time::from_secs(1);
        for long in [
            &mut settings.heartbeat_interval,
            &mut settings.sweep_interval,
            &mut settings.singleton_timeout,
            &mut settings.rpc_timeout,
            &mut settings.tombstone_ttl,
        ] {
            *long = NEVER;
        }
        settings.hot_from = if self.hot { 0 } else { usize::MAX };
        settings.run_from = if self.batching { 0 } else { usize::MAX };
        settings.rules = self.mutation.map_or(Rules::all(), Rules::broken);
        settings
    }

    fn peer(&self, s: &State, i: usize) -> Peer {
        Peer::new(name(i), Incarnation::new(s.hosts[i].incarnation).unwrap())
    }

    fn now(&self, s: &State) -> Time {
        Time::from_secs(s.now)
    }

    /// Applies an input to node `i` and executes its effects. Returns `None` if the node has crashed.
    fn apply<R>(
        &self,
        s: &mut State,
        i: usize,
        act: impl FnOnce(&Node<u8>, &mut ModelWire<'_>, Time) -> R,
    ) -> Option<R> {
        let (me, now) = (self.peer(s, i), self.now(s));
        let shared = s.hosts[i].node.take()?;
        let node = Arc::try_unwrap(shared).unwrap_or_else(|shared| (*shared).clone());
        let host = &s.hosts[i];
        let view_state = |node: &Node<u8>| node.with_published(|p| (p.status == Status::Rebalancing, p.hash));
        let (changing, hash) = view_state(&node);
        let gathers = self.stepwise_gathers && changing && format!("{node:?}").contains("gather: Some");
        let result =
            act(&node, &mut ModelWire { me, up: &host.up, coverage: &self.coverage, net: &mut s.net }, now);
        if changing && view_state(&node) == (false, hash) && !self.stepwise_gathers {
            self.coverage.mark(CoverPoint::CancelledRound);
        }
        if gathers && view_state(&node).1 != hash {
            self.coverage.mark(CoverPoint::InterruptedGather);
        }
        self.run_effects(s, i, &node);
        self.store_node(s, i, Some(node));
        Some(result)
    }

    fn release(&self, s: &mut State, i: usize) {
        s.hosts[i].has_deferred = false;
        self.apply(s, i, |node, out, _| node.release(out));
    }

    fn store_node(&self, s: &mut State, i: usize, node: Option<Node<u8>>) {
        let mut hasher = std::hash::DefaultHasher::new();
        node.hash(&mut hasher);
        s.hosts[i].fingerprint = hasher.finish();
        s.hosts[i].node = node.map(Arc::new);
    }

    /// Executes the node's pending effects, then checks its invariants.
    fn run_effects(&self, s: &mut State, i: usize, node: &Node<u8>) {
        let (me, now) = (self.peer(s, i), self.now(s));
        loop {
            if !self.stepwise_gathers {
                while node.work(now) {}
            }
            let Some(effect) = node.poll_effect() else { break };
            match effect {
                Effect::Transmit(to) => {
                    while let Some(out) = node.poll_transmit(&to, now) {
                        if s.hosts[i].up.contains(&to) {
                            self.mark_message(&out.message);
                            let key = (me.clone(), to.clone(), out.lane.index() as u8);
                            s.net.entry(key).or_default().push_back(Packet::Message(out.message));
                        }
                    }
                }
                Effect::Joined { ticket, result } => {
                    if let Some(group) = s.hosts[i].joining.remove(&ticket.0) {
                        self.coverage.mark(if result.is_ok() {
                            CoverPoint::JoinCompleted
                        } else {
                            CoverPoint::JoinFailed
                        });
                        if result.is_ok() {
                            s.hosts[i].joined.insert(group);
                        }
                    }
                }
                Effect::Settled(settled) => self.check_receipt(s, settled.ticket.0),
                Effect::Release => {
                    self.coverage.mark(CoverPoint::Deferred);
                    s.hosts[i].has_deferred = true;
                }
                Effect::Work | Effect::Changed | Effect::Room | Effect::Event(_) => {}
            }
        }
        if let Err(violation) = node.check_invariants() {
            s.violation.get_or_insert(violation);
        }
    }

    fn mark_message(&self, message: &Message) {
        match message {
            Message::Data { kind: DataKind::Snapshot, .. } => self.coverage.mark(CoverPoint::Snapshot),
            Message::Data { kind: DataKind::Delta, .. } => self.coverage.mark(CoverPoint::Delta),
            Message::Retract { .. } => self.coverage.mark(CoverPoint::Retraction),
            Message::NotHeld { .. } => self.coverage.mark(CoverPoint::NotHeld),
            Message::Progress(progress) => {
                for outcome in progress.routed.iter().map(|routed| &routed.outcome) {
                    match outcome {
                        RoutedOutcome::Holders { .. } => self.coverage.mark(CoverPoint::HoldersListed),
                        RoutedOutcome::Targeted { .. } if self.hot => {
                            self.coverage.mark(CoverPoint::HoldersKnown)
                        }
                        RoutedOutcome::Targeted { failed, .. } if !failed.is_empty() => {
                            self.coverage.mark(CoverPoint::FailedHolderReported)
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    /// P1: when a receipt is issued, every required receiver that the origin does not suspect has the
    /// broadcast.
    fn check_receipt(&self, s: &mut State, ticket: u64) {
        let Some(cast) = s.broadcasts.get_mut(&ticket) else { return };
        cast.settled = true;
        let suspects = &s.hosts[cast.origin].suspects;
        if let Some(missed) =
            cast.required.iter().find(|p| !cast.received.contains_key(*p) && !suspects.contains(*p))
        {
            s.violation.get_or_insert(format!("P1: {missed} missed broadcast {ticket} despite its receipt"));
        }
    }

    /// Removes the required deliveries that a fault excuses: the loss of the link between `a` and `b`, or the
    /// crash of `a` if `b` is `None`.
    fn excuse(s: &mut State, a: &Peer, b: Option<&Peer>) {
        for cast in s.broadcasts.values_mut() {
            let origin =
                Peer::new(name(cast.origin), Incarnation::new(s.hosts[cast.origin].incarnation).unwrap());
            match b {
                None if origin == *a => cast.required.clear(),
                None => {
                    cast.required.remove(a);
                }
                Some(b) if origin == *a => {
                    cast.required.remove(b);
                }
                Some(b) if origin == *b => {
                    cast.required.remove(a);
                }
                Some(_) => {}
            }
        }
    }

    fn deliver(&self, s: &mut State, from: &Peer, to: &Peer, lane: u8) {
        let key = (from.clone(), to.clone(), lane);
        let Some(queue) = s.net.get_mut(&key) else { return };
        let Some(packet) = queue.pop_front() else { return };
        if queue.is_empty() {
            s.net.remove(&key);
        }
        let i = index(to);
        match packet {
            Packet::Message(message) => {
                if let Message::Claims { claims, .. } = &message {
                    let source = &s.hosts[index(from)];
                    let waits = |group: &Group| {
                        let known = |g: &usize| self.groups[*g] == *group;
                        source.joining.values().any(known) || source.joined.iter().any(known)
                    };
                    if source.node.is_some() && claims.iter().any(|(group, _)| !waits(group)) {
                        self.coverage.mark(CoverPoint::LateClaim);
                    }
                }
                self.apply(s, i, |node, out, now| node.handle_message(from, message, out, now));
            }
            Packet::Data(message) => {
                self.check_precision(s, to, &message);
                let delivery = self.apply(s, i, |node, out, now| {
                    node.handle_data_frame(from, message, Bytes::new(), out, now)
                });
                let Some(Some(delivery)) = delivery else { return };
                if delivery.cast.lengths.len() > 1 {
                    self.coverage.mark(CoverPoint::Batch);
                }
                for (seq, group) in delivery.cast.items() {
                    let held = s.hosts[i].node.as_ref().is_some_and(|n| n.holds(group.as_bytes()));
                    if held {
                        let ticket = self.ticket_of(s, &delivery.cast.id.origin, seq);
                        Self::record_delivery(s, to, ticket);
                    } else if delivery.targeted {
                        self.apply(s, i, |node, _, now| node.tell_not_held(from, group, now));
                    }
                }
                self.apply(s, i, |node, _, _| node.delivered(from, delivery.hop));
            }
        }
    }

    /// Records a delivery and checks P2 (no duplicates) and P3 (order per origin and group).
    fn record_delivery(s: &mut State, to: &Peer, ticket: u64) {
        let Some(cast) = s.broadcasts.get_mut(&ticket) else { return };
        let times = cast.received.entry(to.clone()).or_default();
        *times += 1;
        if *times > 1 {
            s.violation.get_or_insert(format!("P2: {to} received broadcast {ticket} twice"));
        }
        let (origin, group, precise) = (cast.origin, cast.group, cast.precise);
        let mut later = s.broadcasts.iter().filter(|(other, _)| **other > ticket);
        if let Some((late, _)) = later.find(|(_, cast)| {
            precise
                && cast.precise
                && cast.origin == origin
                && cast.group == group
                && cast.received.contains_key(to)
        }) {
            s.violation.get_or_insert(format!("P3: {to} received broadcast {ticket} after {late}"));
        }
    }

    /// P4: the payload reaches the router and each holder at most once, and no other node.
    fn check_precision(&self, s: &mut State, to: &Peer, message: &DataMessage) {
        let (DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. }) = message;
        for (seq, group) in cast.items() {
            let ticket = self.ticket_of(s, &cast.id.origin, seq);
            let holder = s.hosts[index(to)].node.as_ref().is_some_and(|node| {
                node.claims().iter().any(|(claimed, ..)| claimed == group)
                    || node.with_published(|p| *p.router(group.as_bytes()) == *to)
            });
            let Some(cast) = s.broadcasts.get_mut(&ticket).filter(|cast| cast.precise) else { continue };
            let holder = holder || cast.held.contains(to);
            let times = cast.frames.entry(to.clone()).or_default();
            *times += 1;
            if *times > 1 || !holder {
                s.violation.get_or_insert(format!(
                    "P4: broadcast {ticket} reached {to} {times} times (router or holder: {holder})"
                ));
            }
        }
    }

    fn all_ready(&self, s: &State) -> bool {
        let hashes: BTreeSet<_> = s.hosts.iter().flat_map(|h| &h.node).map(|n| n.published().hash).collect();
        let ready = s.hosts.iter().flat_map(|h| &h.node).all(|n| n.published().status == Status::Ready);
        ready && hashes.len() == 1 && s.half_open.is_empty() && self.meshed(s)
    }

    /// Maps a broadcast id to its ticket, or to 0. An origin's tickets and sequence numbers have the same
    /// order.
    fn ticket_of(&self, s: &State, origin: &Peer, seq: u64) -> u64 {
        let own: Vec<u64> =
            s.broadcasts.iter().filter(|(_, c)| c.origin == index(origin)).map(|(t, _)| *t).collect();
        own.get(seq as usize - 1).copied().unwrap_or(0)
    }

    fn down(&self, s: &mut State, i: usize, peer: &Peer) {
        let me = self.peer(s, i);
        Self::excuse(s, &me, Some(peer));
        s.hosts[i].up.remove(peer);
        s.hosts[i].suspects.remove(peer);
        s.net.retain(|(from, to, _), _| !(*from == *peer && *to == me));
        let other = &s.hosts[index(peer)];
        if other.node.is_some() && other.up.contains(&me) {
            self.coverage.mark(CoverPoint::HalfClosedLink);
        }
        let gone = other.node.is_none() || self.peer(s, index(peer)) != *peer || !other.up.contains(&me);
        if gone {
            s.net.retain(|(from, to, _), _| !(*from == me && *to == *peer));
        }
        let peer = peer.clone();
        self.apply(s, i, move |node, out, now| node.handle_peer_down(&peer, out, now));
    }

    fn up(&self, s: &mut State, i: usize, peer: Peer) {
        let earlier: Vec<Peer> = s.hosts[i].up.iter().filter(|p| p.node == peer.node).cloned().collect();
        earlier.iter().for_each(|earlier| self.down(s, i, earlier));
        s.hosts[i].up.insert(peer.clone());
        self.apply(s, i, move |node, out, now| node.handle_peer_up(peer, out, now));
    }

    /// True if neither node has a link, even a half-open one, to any incarnation of the other.
    fn disconnected(&self, s: &State, i: usize, j: usize) -> bool {
        let knows = |a: usize, b: usize| s.hosts[a].up.iter().any(|p| index(p) == b);
        !knows(i, j) && !knows(j, i) && !s.half_open.contains(&(i, j)) && !s.half_open.contains(&(j, i))
    }

    /// Returns the other nodes that have a member of `group` and a link to `origin` that is up at both ends.
    fn required(&self, s: &State, origin: usize, group: usize) -> BTreeSet<Peer> {
        let me = self.peer(s, origin);
        (0..self.nodes)
            .filter(|i| *i != origin && s.hosts[*i].joined.contains(&group))
            .map(|i| self.peer(s, i))
            .filter(|p| s.hosts[origin].up.contains(p) && s.hosts[index(p)].up.contains(&me))
            .collect()
    }

    fn start_node(&self, s: &mut State, i: usize) {
        let node = Node::new(self.peer(s, i), self.settings(), self.now(s));
        self.store_node(s, i, Some(node));
    }

    /// Delivers frames in a fixed order until `pick` accepts no deliverable frame at the head of a lane.
    fn deliver_all(&self, s: &mut State, pick: impl Fn(&Packet) -> bool) {
        loop {
            let next = s.net.iter().find(|((from, to, _), queue)| {
                queue.front().is_some_and(&pick)
                    && s.hosts[index(to)].up.contains(from)
                    && self.peer(s, index(to)) == *to
            });
            let Some((from, to, lane)) = next.map(|(key, _)| key.clone()) else { return };
            self.deliver(s, &from, &to, lane);
        }
    }

    /// True if every live node is connected to exactly the other live nodes and suspects none.
    fn meshed(&self, s: &State) -> bool {
        let alive: BTreeSet<Peer> =
            (0..self.nodes).filter(|i| s.hosts[*i].node.is_some()).map(|i| self.peer(s, i)).collect();
        alive.iter().all(|p| {
            let mut known = s.hosts[index(p)].up.clone();
            known.insert(p.clone());
            known == alive && s.hosts[index(p)].suspects.is_empty()
        })
    }

    /// Checks P1, P5 and P6 if the state is quiet. Any other state passes.
    fn check_quiet(&self, s: &State) -> Result<(), String> {
        let working = self.stepwise_gathers
            && s.hosts
                .iter()
                .flat_map(|h| &h.node)
                .any(|n| n.with_published(|p| p.status == Status::Rebalancing));
        let waits = s.hosts.iter().any(|host| host.has_deferred);
        if !s.net.is_empty() || !s.half_open.is_empty() || working || waits || !self.meshed(s) {
            return Ok(());
        }
        let nodes: Vec<&Node<u8>> = s.hosts.iter().filter_map(|h| h.node.as_deref()).collect();
        if let [only] = nodes.as_slice() {
            if !only.with_published(|p| p.settled) {
                return Ok(());
            }
        }
        let first = nodes.first().map(|n| n.published().hash);
        for node in &nodes {
            let published = node.published();
            if published.status != Status::Ready || Some(published.hash) != first {
                return Err(format!("P5: quiet, but {} is {}", node.me(), published.status));
            }
            if node.in_flight() != (0, 0) {
                return Err(format!("P6: quiet, but {} has broadcasts in flight", node.me()));
            }
        }
        if let Some(host) = s.hosts.iter().find(|host| !host.joining.is_empty()) {
            return Err(format!("P6: quiet, but a join is pending: {:?}", host.joining));
        }
        self.check_tables(s, true)?;
        for cast in s.broadcasts.values() {
            if let Some(missed) = cast.required.iter().find(|p| !cast.received.contains_key(*p)) {
                return Err(format!("P1: {missed} never received a broadcast from {}", name(cast.origin)));
            }
        }
        self.check_after_timers(s)
    }

    /// P5: the routing tables hold exactly the rows that the members need.
    ///
    /// With `before_timers`, extra rows that a timer will remove are allowed: rows at a former router, rows
    /// whose source still has a claim to retract, and rows older than the source's announcement. The last
    /// kind remains when a group is vacated while it has another router and then moves back; sweeps and
    /// digests remove it.
    fn check_tables(&self, s: &State, before_timers: bool) -> Result<(), String> {
        let nodes: Vec<&Node<u8>> = s.hosts.iter().filter_map(|h| h.node.as_deref()).collect();
        let mut truth = BTreeSet::new();
        for host in &s.hosts {
            let Some(node) = host.node.as_deref() else { continue };
            for group in host.joined.iter().map(|group| self.groups[*group].clone()) {
                if !node.holds(group.as_bytes()) {
                    return Err(format!("P5: {} has forgotten its member of {group}", node.me()));
                }
                let router = node.with_published(|p| p.router(group.as_bytes()).clone());
                if router != *node.me() {
                    truth.insert((router, group, node.me().clone()));
                }
            }
        }
        let mut actual = BTreeSet::new();
        for node in &nodes {
            for (group, source, version, present) in node.rows() {
                let router = node.with_published(|p| p.router(group.as_bytes()).clone());
                if !present || (before_timers && router != *node.me()) {
                    continue;
                }
                let row = (node.me().clone(), group.clone(), source.clone());
                if before_timers && !truth.contains(&row) {
                    let Some(at) = nodes.iter().find(|n| *n.me() == source) else {
                        return Err(format!("P5: quiet, but {} has a row of crashed {source}", node.me()));
                    };
                    if version < at.announced() || at.claims().iter().any(|(g, ..)| *g == group) {
                        self.coverage.mark(CoverPoint::TransientRow);
                        continue;
                    }
                }
                actual.insert(row);
            }
        }
        if let Some((router, group, source)) = truth.difference(&actual).next() {
            return Err(format!("P5: {router} lacks the row of {source} for {group}"));
        }
        if let Some((router, group, source)) = actual.difference(&truth).next() {
            return Err(format!("P5: {router} has a stale row of {source} for {group}"));
        }
        Ok(())
    }

    /// Fires all timers several times on a clone of the state, then checks that every table is exact and
    /// every remaining claim is `Held`.
    fn check_after_timers(&self, s: &State) -> Result<(), String> {
        let mut hasher = std::hash::DefaultHasher::new();
        s.hosts.iter().for_each(|host| (host.fingerprint, &host.joined).hash(&mut hasher));
        let fingerprint = hasher.finish();
        if self.coverage.converged.lock().unwrap().contains(&fingerprint) {
            return Ok(());
        }
        let fast = Cluster { stepwise_gathers: false, coverage: Arc::default(), ..self.clone() };
        let mut s = s.clone();
        // Enough passes for a retraction, two digests, a repair and the expiry of tombstones.
        for _ in 0..5 {
            s.now += NEVER.as_secs();
            for i in 0..fast.nodes {
                fast.apply(&mut s, i, |node, out, now| node.handle_timeout(out, now));
            }
            fast.deliver_all(&mut s, |_| true);
        }
        if let Some(violation) = s.violation {
            return Err(violation);
        }
        for node in s.hosts.iter().flat_map(|host| &host.node) {
            let status = node.published().status;
            if status != Status::Ready || node.in_flight() != (0, 0) {
                return Err(format!(
                    "P5: all timers ran, but {} is {status}: {:?}",
                    node.me(),
                    node.in_flight()
                ));
            }
            if let Some((group, state, _)) = node.claims().iter().find(|(_, state, _)| *state != "Held") {
                return Err(format!("P5: all timers ran, but {group} is {state} at {}", node.me()));
            }
        }
        fast.check_tables(&s, false).map_err(|violation| format!("{violation}, after all timers ran"))?;
        self.coverage.mark(CoverPoint::Converged);
        self.coverage.converged.lock().unwrap().insert(fingerprint);
        Ok(())
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let host = Host {
            incarnation: 1,
            node: None,
            fingerprint: 0,
            up: BTreeSet::new(),
            suspects: BTreeSet::new(),
            joined: BTreeSet::new(),
            joining: BTreeMap::new(),
            has_deferred: false,
        };
        let mut s = State {
            hosts: vec![host; self.nodes],
            net: BTreeMap::new(),
            half_open: BTreeSet::new(),
            broadcasts: BTreeMap::new(),
            budget: self.budget,
            now: 0,
            ticket: 0,
            violation: None,
        };
        for i in 0..self.nodes {
            self.start_node(&mut s, i);
        }
        for i in 0..self.start {
            for j in 0..i {
                let (pi, pj) = (self.peer(&s, i), self.peer(&s, j));
                self.up(&mut s, j, pi);
                self.up(&mut s, i, pj);
            }
            self.apply(&mut s, i, |node, _, now| node.handle_discovery_settled(now));
        }
        if self.stepwise_gathers {
            // The initial view changes are not under test, so complete their gathers here.
            let fast = Cluster { stepwise_gathers: false, ..self.clone() };
            loop {
                fast.deliver_all(&mut s, |_| true);
                for i in 0..self.nodes {
                    fast.apply(&mut s, i, |_, _, _| ());
                }
                if s.net.is_empty() {
                    break;
                }
            }
        } else {
            self.deliver_all(&mut s, |_| true);
        }
        vec![s]
    }

    fn actions(&self, s: &State, out: &mut Vec<Action>) {
        // stateright checks its own limit only once per 1,500 states, which is too coarse for a debug build.
        let expanded = self.coverage.expanded.fetch_add(1, Ordering::Relaxed);
        if expanded >= self.max_expanded && !self.coverage.finished.load(Ordering::Relaxed) {
            return;
        }
        if s.violation.is_some() {
            return;
        }
        for (key, _) in s.net.iter() {
            let (from, to, lane) = key;
            let host = &s.hosts[index(to)];
            if host.node.is_some() && self.peer(s, index(to)) == *to && host.up.contains(from) {
                out.push(Action::Deliver(from.clone(), to.clone(), *lane));
            }
        }
        for i in 0..self.nodes {
            let host = &s.hosts[i];
            let Some(node) = host.node.as_deref() else {
                if s.budget.restarts > 0 {
                    out.push(Action::Restart(i));
                }
                continue;
            };
            let me = self.peer(s, i);
            for j in 0..self.nodes {
                if i < j && s.hosts[j].node.is_some() && s.budget.connects > 0 && self.disconnected(s, i, j) {
                    out.push(Action::HalfUp(i, j));
                    if self.nodes < 4 {
                        out.push(Action::HalfUp(j, i));
                    }
                }
                if s.half_open.contains(&(i, j)) {
                    out.push(Action::FullUp(i, j));
                }
            }
            for peer in &host.up {
                let other = &s.hosts[index(peer)];
                let dead = other.node.is_none() || self.peer(s, index(peer)) != *peer;
                let half_open = s.half_open.iter().any(|(x, y)| (*x, *y) == (index(peer), i));
                let closed = !dead && !other.up.contains(&me) && !half_open;
                if dead || closed || s.budget.cuts > 0 {
                    out.push(Action::Down(i, peer.clone()));
                }
                if host.suspects.contains(peer) {
                    out.push(Action::Resume(i, peer.clone()));
                } else if s.budget.suspects > 0 {
                    out.push(Action::Suspect(i, peer.clone()));
                }
            }
            let [may_join, may_broadcast, may_crash] =
                self.roles.map_or([true; 3], |roles| roles.map(|at| at == i));
            if s.budget.crashes > 0 && may_crash {
                out.push(Action::Crash(i));
            }
            let (settled, rebalancing) =
                node.with_published(|p| (p.settled, p.status == Status::Rebalancing));
            if !settled {
                out.push(Action::Settle(i));
            }
            if self.stepwise_gathers && rebalancing {
                out.push(Action::Work(i));
            }
            if host.has_deferred {
                out.push(Action::Release(i));
            }
            if s.budget.drains > 0 {
                out.push(Action::Drain(i));
            }
            let claims = node.claims();
            if claims.iter().any(|(_, state, _)| matches!(*state, "Cooldown" | "Retracting")) {
                out.push(Action::Tick(i));
            }
            if s.budget.timeouts > 0 && claims.iter().any(|(_, state, _)| *state == "Claiming") {
                out.push(Action::ClaimTimeout(i));
            }
            for g in 0..self.groups.len() {
                let joined = host.joined.contains(&g);
                if may_join
                    && settled
                    && s.budget.joins > 0
                    && !joined
                    && !host.joining.values().any(|x| *x == g)
                {
                    out.push(Action::Join(i, g));
                }
                if joined && s.budget.leaves > 0 {
                    out.push(Action::Leave(i, g));
                }
                let idle = self.required(s, i, g).is_empty();
                if (if idle { s.budget.idle_broadcasts } else { s.budget.broadcasts }) > 0 && may_broadcast {
                    out.push(Action::Broadcast(i, g));
                }
            }
        }
    }

    fn next_state(&self, last: &State, act: Action) -> Option<State> {
        let mut s = last.clone();
        let changes = !matches!(
            act,
            Action::Deliver(..)
                | Action::Join(..)
                | Action::Tick(_)
                | Action::Work(_)
                | Action::Broadcast(..)
                | Action::Release(_)
        );
        if changes {
            s.broadcasts.values_mut().for_each(|cast| cast.precise = false);
        }
        match act {
            Action::Deliver(from, to, lane) => self.deliver(&mut s, &from, &to, lane),
            Action::HalfUp(i, j) => {
                // The acceptor sees the link first, and the dialler in `FullUp`.
                s.budget.connects -= 1;
                let pi = self.peer(&s, i);
                s.half_open.insert((i, j));
                self.up(&mut s, j, pi);
            }
            Action::FullUp(i, j) => {
                s.half_open.remove(&(i, j));
                let pj = self.peer(&s, j);
                self.up(&mut s, i, pj);
            }
            Action::Down(i, peer) => {
                let other = &s.hosts[index(&peer)];
                let dead = other.node.is_none() || self.peer(&s, index(&peer)) != peer;
                if !dead && other.up.contains(&self.peer(&s, i)) {
                    s.budget.cuts -= 1;
                } else if !dead && s.half_open.contains(&(index(&peer), i)) {
                    s.budget.cuts = s.budget.cuts.checked_sub(1)?;
                }
                s.half_open.remove(&(index(&peer), i));
                s.half_open.remove(&(i, index(&peer)));
                self.down(&mut s, i, &peer);
            }
            Action::Suspect(i, peer) => {
                s.budget.suspects -= 1;
                s.hosts[i].suspects.insert(peer.clone());
                self.apply(&mut s, i, |node, out, now| node.handle_peer_suspect(&peer, out, now));
            }
            Action::Resume(i, peer) => {
                s.hosts[i].suspects.remove(&peer);
                self.apply(&mut s, i, |node, out, now| node.handle_peer_resumed(&peer, out, now));
            }
            Action::Crash(i) => {
                s.budget.crashes -= 1;
                self.coverage.mark(CoverPoint::Crash);
                let me = self.peer(&s, i);
                Self::excuse(&mut s, &me, None);
                s.net.retain(|(_, to, _), _| *to != me);
                s.half_open.retain(|(x, y)| *x != i && *y != i);
                self.store_node(&mut s, i, None);
                let host = &mut s.hosts[i];
                host.up.clear();
                host.suspects.clear();
                host.joined.clear();
                host.joining.clear();
                host.has_deferred = false;
            }
            Action::Restart(i) => {
                s.budget.restarts -= 1;
                self.coverage.mark(CoverPoint::Restart);
                s.hosts[i].incarnation += 1;
                s.broadcasts.retain(|_, cast| cast.origin != i);
                self.start_node(&mut s, i);
            }
            Action::Settle(i) => {
                self.apply(&mut s, i, |node, _, now| node.handle_discovery_settled(now));
            }
            Action::Join(i, g) => {
                s.budget.joins -= 1;
                s.ticket += 1;
                let (ticket, group) = (s.ticket, self.groups[g].clone());
                s.hosts[i].joining.insert(ticket, g);
                let start = self.apply(&mut s, i, |node, _, now| node.join(group, 1, 0, Ticket(ticket), now));
                match start {
                    Some(JoinStart::Waiting) => {}
                    Some(JoinStart::Joined) => {
                        s.hosts[i].joining.remove(&ticket);
                        s.hosts[i].joined.insert(g);
                    }
                    _ => return None,
                }
            }
            Action::Leave(i, g) => {
                s.budget.leaves -= 1;
                s.hosts[i].joined.remove(&g);
                let me = self.peer(&s, i);
                for cast in s.broadcasts.values_mut().filter(|cast| cast.group == g) {
                    cast.required.remove(&me);
                }
                let group = self.groups[g].clone();
                self.apply(&mut s, i, |node, _, now| node.leave(group.as_bytes(), 1, now));
            }
            Action::Tick(i) => {
                self.apply(&mut s, i, |node, out, now| node.handle_timeout(out, now));
            }
            Action::ClaimTimeout(i) => {
                s.budget.timeouts -= 1;
                s.now += 1;
                self.apply(&mut s, i, |node, out, now| node.handle_timeout(out, now));
            }
            Action::Work(i) => {
                self.apply(&mut s, i, |node, _, now| node.work(now));
            }
            Action::Release(i) => self.release(&mut s, i),
            Action::Drain(i) => {
                s.budget.drains -= 1;
                self.coverage.mark(CoverPoint::Drain);
                self.apply(&mut s, i, |node, _, now| node.drain(now));
            }
            Action::Broadcast(i, g) => {
                s.ticket += 1;
                let ticket = s.ticket;
                let required = self.required(&s, i, g);
                let own = s.hosts[i].joined.contains(&g);
                if required.is_empty() {
                    s.budget.idle_broadcasts -= 1;
                    let nobody = s.hosts.iter().all(|host| !host.joined.contains(&g));
                    if nobody || own {
                        self.coverage.mark(if own {
                            CoverPoint::BroadcastToOwnGroup
                        } else {
                            CoverPoint::BroadcastToEmptyGroup
                        });
                    }
                } else {
                    s.budget.broadcasts -= 1;
                }
                let precise = self.all_ready(&s);
                let claimed = |host: &&Host| {
                    host.node.iter().any(|n| n.claims().iter().any(|(group, ..)| *group == self.groups[g]))
                };
                let held: BTreeSet<Peer> =
                    s.hosts.iter().filter(claimed).flat_map(|h| &h.node).map(|n| n.me().clone()).collect();
                let (received, frames) = (BTreeMap::new(), BTreeMap::new());
                s.broadcasts.insert(
                    ticket,
                    Broadcast {
                        origin: i,
                        group: g,
                        required,
                        received,
                        precise,
                        held,
                        frames,
                        settled: false,
                    },
                );
                let cast = NewCast {
                    group: self.groups[g].clone(),
                    body: Bytes::new(),
                    except: None,
                    headers: Vec::new(),
                    at_most_once: false,
                    audience: Audience::Group,
                    ticket: Some(Ticket(ticket)),
                };
                match self.apply(&mut s, i, |node, out, _| node.broadcast(cast, out)) {
                    Some(Begun::Sent { deliver_here, .. }) if own && !deliver_here => {
                        s.violation =
                            Some(format!("P1: {} did not deliver its own broadcast locally", name(i)));
                    }
                    Some(Begun::Sent { .. }) => {}
                    _ => return None,
                }
            }
        }
        if self.instant_acks {
            self.deliver_all(&mut s, |packet| {
                matches!(
                    packet,
                    Packet::Message(
                        Message::Progress(_)
                            | Message::LeavingAck { .. }
                            | Message::DataAck { .. }
                            | Message::ClaimsAck { .. }
                            | Message::RetractAck { .. }
                    )
                )
            });
        } else if self.instant_progress {
            self.deliver_all(&mut s, |packet| matches!(packet, Packet::Message(Message::Progress(_))));
        }
        if s.violation.is_none() {
            s.violation = self.check_quiet(&s).err();
        }
        (s != *last).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("the protocol's guarantees hold", |_, s: &State| s.violation.is_none()),
            Property::sometimes("a broadcast is settled", |m: &Cluster, s: &State| {
                m.budget.broadcasts == 0 || s.broadcasts.values().any(|cast| cast.settled)
            }),
        ]
    }
}

/// Formats the count of each event that occurred.
fn format_coverage(coverage: &Coverage) -> String {
    let all =
        CoverPoint::ALL.iter().map(|point| (point, coverage.count(*point))).filter(|(_, count)| *count > 0);
    all.map(|(point, count)| format!("{point:?} {count}")).collect::<Vec<_>>().join(", ")
}

/// Searches a configuration and returns its number of states. Fails with a violation and the actions that
/// lead to it, or if an exhaustive search missed a required event.
fn check(label: &str, cluster: Cluster, limit: Option<Duration>) -> Result<usize, String> {
    let start = std::time::Instant::now();
    // With one thread, a search that is cut off by a count visits the same states every time.
    let threads = if cluster.max_expanded == u64::MAX { 2 } else { 1 };
    let mut builder = cluster.clone().checker().threads(threads);
    if let Some(limit) = limit {
        builder = builder.timeout(limit);
    }
    let checker = builder.spawn_bfs().join();
    let cut_off = cluster.coverage.expanded.load(Ordering::Relaxed) > cluster.max_expanded;
    cluster.coverage.finished.store(true, Ordering::Relaxed);
    let violation = checker.discovery("the protocol's guarantees hold");
    let whole = checker.is_done() && !cut_off && limit.is_none_or(|l| start.elapsed() < l);
    let exhausted = match (&violation, whole) {
        (Some(_), _) => "violated",
        (None, true) => "exhausted",
        (None, false) => "cut off",
    };
    println!(
        "{label}: {} states, depth {}, {exhausted}, {:.1} s",
        checker.unique_state_count(),
        checker.max_depth(),
        start.elapsed().as_secs_f64()
    );
    println!("    {}", format_coverage(&cluster.coverage));
    let unreached: Vec<_> =
        cluster.expected.iter().filter(|point| cluster.coverage.count(**point) == 0).collect();
    match violation {
        None if exhausted == "exhausted" && checker.discovery("a broadcast is settled").is_none() => {
            Err(format!("{label}: vacuous check: no broadcast received a receipt"))
        }
        None if exhausted == "exhausted" && !unreached.is_empty() => {
            Err(format!("{label}: vacuous check: required events did not occur: {unreached:?}"))
        }
        None => Ok(checker.unique_state_count()),
        Some(path) => {
            let violation = path.last_state().violation.clone().unwrap_or_default();
            let steps: Vec<String> = path.into_actions().iter().map(|act| format!("  {act:?}")).collect();
            Err(format!("{label}: {violation}, after\n{}", steps.join("\n")))
        }
    }
}

fn assert_holds(label: &str, cluster: Cluster) {
    if let Err(violation) = check(label, cluster, None) {
        panic!("{violation}");
    }
}

/// Checks a large configuration: exhaustively in a release build, and its first states in a debug build.
fn assert_holds_large(label: &str, cluster: Cluster) {
    assert_holds(label, Cluster { max_expanded: sized(120, u64::MAX), ..cluster });
}

const NOTHING: Budget = Budget {
    crashes: 0,
    restarts: 0,
    cuts: 0,
    connects: 0,
    joins: 0,
    leaves: 0,
    broadcasts: 0,
    idle_broadcasts: 0,
    timeouts: 0,
    suspects: 0,
    drains: 0,
};

const ONE_CUT: Budget = Budget { cuts: 1, connects: 1, joins: 1, broadcasts: 1, ..NOTHING };

#[test]
fn two_nodes_meet() {
    let budget = Budget { connects: 1, joins: 1, broadcasts: 1, idle_broadcasts: 1, ..NOTHING };
    let cluster = Cluster::new(2, 0, &[&[1, 0]], budget);
    let expected = &[JoinCompleted, Snapshot, Flood, BroadcastToEmptyGroup, BroadcastToOwnGroup, Converged];
    assert_holds_large("two nodes meet", cluster.expecting(expected));
}

#[test]
fn two_nodes_meet_while_a_member_leaves() {
    let cluster = Cluster::new(2, 0, &[&[1, 0]], Budget { connects: 1, joins: 2, leaves: 2, ..NOTHING });
    assert_holds(
        "two nodes meet, a member leaves",
        cluster.expecting(&[JoinCompleted, Snapshot, Retraction, Converged]),
    );
}

#[test]
fn two_nodes_part_and_meet() {
    let cluster = Cluster::new(2, 2, &[&[1, 0]], ONE_CUT);
    assert_holds(
        "two nodes part and meet",
        cluster.expecting(&[JoinCompleted, HalfClosedLink, Snapshot, Flood, Targeted]),
    );
}

#[test]
fn two_nodes_with_late_acknowledgements() {
    let cluster = Cluster { instant_progress: false, ..Cluster::new(2, 2, &[&[1, 0]], ONE_CUT) };
    assert_holds(
        "two nodes, late acknowledgements",
        cluster.expecting(&[JoinCompleted, HalfClosedLink, Flood, Targeted]),
    );
}

#[test]
fn two_nodes_leave_and_join_again() {
    let budget = Budget { joins: 2, leaves: 2, broadcasts: 1, timeouts: 1, ..NOTHING };
    let cluster = Cluster::new(2, 2, &[&[1, 0]], budget);
    assert_holds(
        "two nodes, leaves and timeouts",
        cluster.expecting(&[JoinFailed, LateClaim, Retraction, NotHeld]),
    );
}

#[test]
fn two_nodes_broadcast_to_an_empty_group() {
    let budget = Budget { joins: 1, leaves: 1, broadcasts: 1, idle_broadcasts: 1, ..NOTHING };
    let cluster = Cluster::new(2, 2, &[&[1, 0], &[0, 1]], budget);
    assert_holds_large(
        "two nodes, groups without remote holders",
        cluster.expecting(&[BroadcastToEmptyGroup, BroadcastToOwnGroup, Targeted]),
    );
}

#[test]
fn three_nodes_lose_a_link() {
    let cluster = Cluster::new(3, 3, &[&[0, 1, 2]], Budget { connects: 0, ..ONE_CUT });
    assert_holds_large(
        "three nodes, a cut",
        cluster.expecting(&[JoinCompleted, HalfClosedLink, Flood, Targeted]),
    );
}

#[test]
fn three_nodes_one_arrives() {
    let cluster = Cluster::new(3, 2, &[&[2, 0, 1]], Budget { cuts: 0, connects: 2, ..ONE_CUT });
    assert_holds_large(
        "three nodes, one arrives",
        cluster.expecting(&[JoinCompleted, Snapshot, Flood, Targeted, Converged]),
    );
}

#[test]
fn three_nodes_one_drains() {
    let budget = Budget { joins: 1, broadcasts: 1, drains: 1, ..NOTHING };
    let cluster = Cluster::new(3, 3, &[&[0, 1, 2]], budget);
    assert_holds_large(
        "three nodes, one drains",
        cluster.expecting(&[Drain, Delta, Flood, Targeted, Converged]),
    );
}

#[test]
fn three_nodes_the_router_falls_silent() {
    let budget = Budget { joins: 1, broadcasts: 1, suspects: 1, ..NOTHING };
    let cluster = Cluster { instant_progress: false, ..Cluster::new(3, 3, &[&[0, 1, 2]], budget) };
    assert_holds("three nodes, a suspect", cluster.expecting(&[Flood, Targeted, FailedHolderReported]));
}

#[test]
fn two_nodes_and_a_restart_under_the_same_name() {
    let budget = Budget { crashes: 2, restarts: 1, connects: 1, joins: 1, broadcasts: 1, ..NOTHING };
    let cluster = Cluster::new(2, 2, &[&[1, 0]], budget);
    assert_holds("two nodes, a restart", cluster.expecting(&[Crash, Restart, Snapshot, Flood]));
}

#[test]
fn two_nodes_with_gathers_cut_short() {
    let cluster = Cluster {
        stepwise_gathers: true,
        ..Cluster::new(2, 2, &[&[1, 0]], Budget { connects: 2, ..ONE_CUT })
    };
    assert_holds_large("two nodes, gathers as steps", cluster.expecting(&[InterruptedGather, Snapshot]));
}

#[test]
fn three_nodes_and_two_groups_lose_a_link() {
    let cluster = Cluster::new(3, 3, &[&[0, 1, 2], &[1, 2, 0]], Budget { connects: 0, ..ONE_CUT });
    assert_holds_large(
        "three nodes, two groups, a cut",
        cluster.expecting(&[JoinCompleted, HalfClosedLink, Delta, Flood, Targeted]),
    );
}

#[test]
fn a_claim_that_times_out_lands_later() {
    let budget = Budget { joins: 2, leaves: 1, broadcasts: 1, timeouts: 2, ..NOTHING };
    let cluster = Cluster::new(2, 2, &[&[1, 0]], budget);
    assert_holds("two nodes, claims that land late", cluster.expecting(&[JoinFailed, LateClaim, Retraction]));
}

#[test]
fn three_nodes_and_a_round_that_is_cancelled() {
    let budget = Budget { cuts: 1, connects: 1, ..NOTHING };
    let cluster = Cluster::new(3, 2, &[&[2, 0, 1]], budget);
    assert_holds_large(
        "three nodes, one comes and goes",
        cluster.expecting(&[CancelledRound, HalfClosedLink]),
    );
}

#[test]
fn four_nodes_and_a_router_that_falls_silent() {
    let budget = Budget { joins: 1, broadcasts: 1, suspects: 1, ..NOTHING };
    let cluster = Cluster::new(4, 4, &[&[3, 2, 1, 0]], budget);
    assert_holds_large(
        "four nodes, a suspect",
        cluster.expecting(&[JoinCompleted, Flood, Targeted, Converged]),
    );
}

#[test]
fn four_nodes_broadcast_to_two_groups() {
    let budget = Budget { joins: 2, leaves: 1, broadcasts: 1, ..NOTHING };
    let cluster = Cluster::new(4, 4, &[&[0, 1, 2, 3], &[3, 2, 1, 0]], budget);
    assert_holds_large("four nodes, two groups", cluster.expecting(&[JoinCompleted, Targeted, Retraction]));
}

#[test]
fn four_nodes_and_a_router_that_dies() {
    let budget = Budget { crashes: 1, joins: 1, broadcasts: 1, ..NOTHING };
    // Node 3, the router, crashes. Its successor, node 2, neither joins nor broadcasts.
    let roles = Some([0, 1, 3]);
    let cluster = Cluster { instant_acks: true, roles, ..Cluster::new(4, 4, &[&[3, 2, 1, 0]], budget) };
    assert_holds_large(
        "four nodes, the router dies",
        cluster.expecting(&[Crash, JoinCompleted, Delta, Flood, Targeted, Converged]),
    );
}

#[test]
fn three_nodes_broadcast_while_members_come_and_go() {
    let budget = Budget { joins: 2, leaves: 1, broadcasts: 2, ..NOTHING };
    let cluster = Cluster::new(3, 3, &[&[0, 1, 2], &[1, 2, 0]], budget);
    assert_holds_large(
        "three nodes, members come and go",
        cluster.expecting(&[JoinCompleted, Targeted, Retraction, Converged]),
    );
}

#[test]
fn direct_sends_to_holders_while_members_come_and_go() {
    let budget = Budget { joins: 2, leaves: 1, broadcasts: 3, ..NOTHING };
    // Node 2 joins, node 1 broadcasts, and the router does neither.
    let roles = Some([2, 1, 0]);
    let cluster = Cluster { hot: true, roles, ..Cluster::new(3, 3, &[&[0, 1, 2]], budget) };
    let expected = &[JoinCompleted, HoldersListed, HoldersKnown, Retraction, Converged];
    assert_holds_large("three nodes, a hot group", cluster.expecting(expected));
}

#[test]
fn direct_sends_to_holders_while_a_link_breaks() {
    let budget = Budget { connects: 0, broadcasts: 2, ..ONE_CUT };
    let roles = Some([2, 1, 0]);
    let cluster = Cluster { hot: true, roles, ..Cluster::new(3, 3, &[&[0, 1, 2]], budget) };
    assert_holds_large(
        "three nodes, a hot group, a cut",
        cluster.expecting(&[HoldersListed, HalfClosedLink, Flood]),
    );
}

#[test]
fn direct_sends_to_holders_while_a_node_falls_silent() {
    let budget = Budget { joins: 1, broadcasts: 2, suspects: 1, ..NOTHING };
    let roles = Some([2, 1, 0]);
    let cluster = Cluster { hot: true, roles, ..Cluster::new(3, 3, &[&[0, 1, 2]], budget) };
    assert_holds_large(
        "three nodes, a hot group, a suspect",
        cluster.expecting(&[HoldersListed, HoldersKnown, Flood]),
    );
}

#[test]
fn batched_broadcasts_while_members_come_and_go() {
    let budget = Budget { joins: 2, leaves: 1, broadcasts: 2, idle_broadcasts: 1, ..NOTHING };
    let roles = Some([2, 1, 0]);
    let cluster = Cluster { batching: true, roles, ..Cluster::new(3, 3, &[&[0, 1, 2], &[0, 2, 1]], budget) };
    assert_holds_large(
        "three nodes, batches",
        cluster.expecting(&[JoinCompleted, Deferred, Batch, Targeted, Converged]),
    );
}

#[test]
fn batched_broadcasts_while_a_link_breaks() {
    let budget = Budget { connects: 0, broadcasts: 2, ..ONE_CUT };
    let roles = Some([2, 1, 0]);
    let cluster = Cluster { batching: true, roles, ..Cluster::new(3, 3, &[&[0, 1, 2]], budget) };
    assert_holds_large(
        "three nodes, batches, a cut",
        cluster.expecting(&[Deferred, Batch, HalfClosedLink, Flood, Targeted]),
    );
}

#[test]
fn batches_go_directly_to_holders() {
    let budget = Budget { joins: 1, leaves: 1, broadcasts: 3, ..NOTHING };
    let roles = Some([2, 1, 0]);
    let cluster = Cluster { batching: true, hot: true, roles, ..Cluster::new(3, 3, &[&[0, 1, 2]], budget) };
    assert_holds_large(
        "three nodes, batches to a hot group",
        cluster.expecting(&[Deferred, Batch, HoldersListed, HoldersKnown]),
    );
}

/// Tests the model itself: it must find a violation for each of these mutations.
#[test]
fn the_model_detects_mutations() {
    let cut = Budget { connects: 0, ..ONE_CUT };
    let silence = Budget { joins: 1, broadcasts: 1, suspects: 1, ..NOTHING };
    let come_and_go = Budget { joins: 2, leaves: 2, broadcasts: 1, ..NOTHING };
    let meet = Budget { connects: 1, joins: 1, leaves: 1, ..NOTHING };
    let talk = Budget { joins: 1, broadcasts: 3, ..NOTHING };
    let cases = [
        (Mutation::NoPrepareShrink, 3, 3, cut),
        (Mutation::UnreadySenderTrusted, 3, 3, cut),
        (Mutation::NoFloodOnDeadRouter, 3, 3, silence),
        (Mutation::AnnounceOwed, 2, 2, ONE_CUT),
        (Mutation::AnswerBeforeAck, 2, 2, come_and_go),
        (Mutation::NotHeldWhileHeld, 2, 2, come_and_go),
        // A retraction on the control lane overtakes a snapshot on the bulk lane.
        (Mutation::DeleteInsteadOfTombstone, 2, 0, meet),
        (Mutation::ClaimAlwaysWins, 2, 0, meet),
        (Mutation::HotNotChecked, 3, 3, talk),
        (Mutation::HotOvertakes, 3, 3, talk),
    ];
    for (mutation, nodes, start, budget) in cases {
        let orders: &[&[usize]] = if nodes == 3 { &[&[0, 1, 2]] } else { &[&[1, 0]] };
        let hot = matches!(mutation, Mutation::HotNotChecked | Mutation::HotOvertakes);
        let cluster = Cluster { mutation: Some(mutation), hot, ..Cluster::new(nodes, start, orders, budget) };
        match check(&format!("{mutation:?}"), Cluster { max_expanded: 100_000, ..cluster }, None) {
            Ok(states) => panic!("{mutation:?} survived {states} states"),
            Err(run) => println!("{run}"),
        }
    }
}

/// Tests the table checks of a quiet state, on a lost member and a stale row.
#[test]
fn a_missing_row_a_stale_row_and_a_lost_member_are_detected() {
    let cluster = Cluster::new(2, 2, &[&[1, 0]], NOTHING);
    let [whole] = cluster.init_states().try_into().unwrap();
    assert_eq!(cluster.check_quiet(&whole), Ok(()));

    let mut lost = whole.clone();
    lost.hosts[0].joined.insert(0);
    assert!(cluster.check_tables(&lost, true).unwrap_err().contains("forgotten"));
    assert!(cluster.check_after_timers(&lost).unwrap_err().contains("after all timers ran"));

    let mut phantom = whole;
    let source = cluster.peer(&phantom, 0);
    let version = phantom.hosts[0].node.as_ref().unwrap().announced() + 1;
    let claims = Message::Claims { call: 1, claims: vec![(cluster.groups[0].clone(), version)] };
    cluster.apply(&mut phantom, 1, |node, out, now| node.handle_message(&source, claims, out, now));
    cluster.deliver_all(&mut phantom, |_| true);
    assert!(cluster.check_quiet(&phantom).unwrap_err().contains("b#1 has a stale row of a#1"));
    assert!(cluster.check_tables(&phantom, false).unwrap_err().contains("b#1 has a stale row of a#1"));
}

/// Searches larger configurations for `MODEL_DEPTH` seconds each.
#[test]
fn larger_clusters_within_a_time_budget() {
    let Some(seconds) = number("MODEL_DEPTH") else {
        println!("skipped: MODEL_DEPTH=n searches the larger clusters for n seconds each");
        return;
    };
    let limit = Some(Duration::from_secs(seconds));
    let configurations = [
        ("three nodes, a cut and a new link", Cluster::new(3, 3, &[&[0, 1, 2]], ONE_CUT)),
        (
            "three nodes, two groups, one arrives",
            Cluster::new(3, 2, &[&[2, 0, 1], &[0, 1, 2]], Budget { cuts: 0, connects: 2, ..ONE_CUT }),
        ),
        (
            "three nodes, a restart",
            Cluster::new(
                3,
                3,
                &[&[2, 1, 0]],
                Budget { cuts: 0, crashes: 1, restarts: 1, connects: 2, ..ONE_CUT },
            ),
        ),
        ("four nodes, a cut", Cluster::new(4, 4, &[&[3, 2, 1, 0]], Budget { connects: 0, ..ONE_CUT })),
        (
            "four nodes, one dies",
            Cluster::new(4, 4, &[&[3, 2, 1, 0]], Budget { crashes: 1, joins: 1, broadcasts: 1, ..NOTHING }),
        ),
        (
            "four nodes, two groups and their members",
            Cluster::new(
                4,
                4,
                &[&[0, 1, 2, 3], &[3, 2, 1, 0]],
                Budget { joins: 2, leaves: 1, broadcasts: 1, idle_broadcasts: 1, ..NOTHING },
            ),
        ),
        (
            "three nodes, a drain and a cut",
            Cluster::new(3, 3, &[&[0, 1, 2]], Budget { connects: 0, drains: 1, ..ONE_CUT }),
        ),
    ];
    for (label, cluster) in configurations {
        if let Err(violation) = check(label, cluster, limit) {
            panic!("{violation}");
        }
    }
}
