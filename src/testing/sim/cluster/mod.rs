//! A cluster of nodes with its network and its oracle, advanced one step at a time.
//!
//! This file holds the state and the getters; the submodules hold the steps and the checks. Time advances
//! only when a step asks for it, and the cluster draws no random numbers, so equal steps give equal runs.

mod checks;
mod drive;
mod frames;
mod gaps;
mod members;
mod order;
mod publisher;
mod queues;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::links::LinkLayers;
use super::network::{Frame, Link, Network, NodeWire};
use super::step::{CastKind, LinkStep, Place, Step};
use crate::node::message::{DataMessage, Message};
use crate::node::relay::{Audience, Begun, NewCast, Settled};
use crate::node::{Effect, JoinStart, Node, NodeEvent, Outbound, Published, Settings, Status, Ticket, Time};
use crate::testing::kit::{Checked, End};
use crate::testing::oracle::{self, CastId, Joined, Life, Oracle, Tally, Violation};
use crate::transport::link::{LinkConfig, LinkRules};
use crate::transport::{self, Lane};
use crate::types::{Group, Incarnation, MemberId, NodeId, Peer};
use crate::view::ViewHash;

/// The longest time that a frame may be in flight. A real transport would drop the link after it, so the
/// clock does not advance further until the frame is delivered or lost.
pub(super) const MAX_TIME_IN_FLIGHT: Time = Time::from_millis(4000);

/// A join that waits for its router.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingJoin {
    ticket: Ticket,
    group: usize,
    number: u64,
    since: Time,
}

/// One place: a node name, and the incarnation that runs under it.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    id: NodeId,
    incarnation: u64,
    pub(super) node: Option<Node<u64>>,
    queues: queues::Queues,
    /// True if the node or its queues have asked for a work step.
    work: bool,
    /// True once the node's discovery has settled.
    settled: bool,
    status: Status,
    hash: ViewHash,
    waiting: Vec<PendingJoin>,
    superseded: bool,
    /// True once the node has begun to drain.
    drained: bool,
}

/// Simulated nodes in a network that the caller controls.
///
/// Every step returns the first violation that it caused. Time advances only on request, as with
/// [`Step::Time`].
#[derive(Clone, Debug)]
pub struct Cluster {
    settings: Settings,
    pub(super) slots: Vec<Slot>,
    pub(super) names: Arc<BTreeMap<NodeId, usize>>,
    groups: Vec<Group>,
    group_index: BTreeMap<Group, usize>,
    pub(super) net: Network,
    /// The nodes' link layers, if they have them.
    pub(super) linked: Option<Box<LinkLayers>>,
    /// The state machine of each place that decides which members are told of a gap.
    gaps: Vec<gaps::GapLayer>,
    oracle: Oracle,
    order: order::OrderCheck,
    pub(super) now: Time,
    next_ticket: u64,
    steps: u64,
    trace: u64,
    /// True if `calm` must be recomputed.
    pub(super) calm_is_stale: bool,
    /// True while all nodes are `Ready` in one view and no link is disturbed.
    calm: bool,
    /// The capacity of a data lane, in frames.
    lane_capacity: usize,
    /// True if the nodes queue deliveries and refused broadcasts; see [`Cluster::defer_deliveries`].
    deferring: bool,
    /// True if the nodes that start from now on have congestion control.
    pub(super) windows: bool,
    /// Broadcasts whose receipt is awaited.
    receipts: BTreeMap<Ticket, CastId>,
    /// Broadcasts that were refused because a queue was full.
    refused: u64,
    /// The value of `steps` when a node's view last changed.
    view_changed: u64,
    /// The value of `steps` at the last join or leave, by group and incarnation.
    touched: BTreeMap<(usize, Life), u64>,
    /// The longest time that a join waited for its result.
    longest_join: Time,
}

// Construction.
impl Cluster {
    /// Creates `nodes` places `n0`, `n1`, … with no node running, and `groups` groups `g0`, `g1`, ….
    pub fn new(nodes: usize, groups: usize, settings: Settings) -> Self {
        let names: Vec<String> = (0..nodes).map(|place| format!("n{place}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut cluster = Self::named(&names, settings);
        for group in 0..groups {
            cluster.group(&format!("g{group}"));
        }
        cluster
    }

    /// Creates places with these names. An invalid node name is skipped.
    pub fn named(names: &[&str], settings: Settings) -> Self {
        let ids: Vec<NodeId> = names.iter().filter_map(|name| NodeId::new(name).ok()).collect();
        let index = ids.iter().cloned().enumerate().map(|(place, id)| (id, place)).collect();
        let slot = |id: NodeId| Slot {
            id,
            incarnation: 0,
            node: None,
            queues: queues::Queues::new(&settings),
            work: false,
            settled: false,
            status: Status::Converging,
            hash: ViewHash::UNSETTLED,
            waiting: Vec::new(),
            superseded: false,
            drained: false,
        };
        let slots: Vec<Slot> = ids.iter().cloned().map(slot).collect();
        Self {
            oracle: Oracle::of_hot_groups(settings.hot_from < usize::MAX),
            gaps: vec![gaps::GapLayer::new(&settings); ids.len()],
            order: order::OrderCheck::default(),
            settings,
            net: Network::new(ids.len(), Link::default()),
            linked: None,
            slots,
            names: Arc::new(index),
            groups: Vec::new(),
            group_index: BTreeMap::new(),
            now: Time::ZERO,
            next_ticket: 0,
            steps: 0,
            trace: 0,
            calm_is_stale: true,
            calm: false,
            lane_capacity: usize::MAX,
            deferring: false,
            windows: false,
            receipts: BTreeMap::new(),
            refused: 0,
            view_changed: 0,
            touched: BTreeMap::new(),
            longest_join: Time::ZERO,
        }
    }

    /// Gives every node that starts from now on a link layer, above raw connections.
    pub(super) fn link_layers(&mut self, config: LinkConfig, rules: LinkRules, connection_capacity: usize) {
        self.linked = Some(Box::new(LinkLayers::new(self.slots.len(), config, rules, connection_capacity)));
    }

    /// Returns the index of a group, and assigns the next one if the name is new.
    pub fn group(&mut self, name: &str) -> usize {
        let group = Group::from(name);
        if let Some(index) = self.group_index.get(&group) {
            return *index;
        }
        self.groups.push(group.clone());
        self.group_index.insert(group, self.groups.len() - 1);
        self.groups.len() - 1
    }
}

// Getters.
impl Cluster {
    /// Returns the number of places, running or not.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns true if the cluster has no places.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns the number of groups that have an index.
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns the name of a group. Panics if the index is out of range.
    pub fn group_name(&self, group: usize) -> &Group {
        &self.groups[group]
    }

    /// Returns the node at this place, if one is running.
    pub fn node(&self, place: usize) -> Option<&Node<u64>> {
        self.slots.get(place).and_then(|slot| slot.node.as_ref())
    }

    /// Returns the identity of the current or most recent incarnation at this place.
    pub fn peer(&self, place: usize) -> Peer {
        let slot = &self.slots[place];
        Peer::new(slot.id.clone(), Incarnation::new(slot.incarnation).unwrap_or(Incarnation::MIN))
    }

    /// Returns the identity of the given incarnation at this place.
    pub(super) fn peer_of(&self, place: usize, incarnation: u64) -> Peer {
        Peer::new(self.slots[place].id.clone(), Incarnation::new(incarnation).unwrap_or(Incarnation::MIN))
    }

    /// Iterates over the places at which a node is running.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.slots.len()).filter(|place| self.slots[*place].node.is_some())
    }

    /// Returns the oracle's name for the current or most recent incarnation at this place.
    pub fn life(&self, place: usize) -> Life {
        Life { place, life: self.slots[place].incarnation }
    }

    /// Returns the virtual time since the cluster was created.
    pub fn now(&self) -> Time {
        self.now
    }

    /// Returns the settings that [`Cluster::start`] gives to a node.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the number of inputs that the nodes have handled.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// Returns a hash of every applied [`Step`] and every delivered frame head, for comparing runs.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    /// Returns the oracle, which knows the true membership.
    pub fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    /// Returns the oracle's counters.
    pub fn tally(&self) -> Tally {
        self.oracle.tally()
    }

    /// Sets the capacity of every data lane, in frames. It is unlimited at first.
    pub fn set_room(&mut self, frames: usize) {
        self.lane_capacity = frames;
    }

    /// Returns the number of broadcasts that were refused because a queue was full.
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Returns the number of broadcasts whose receipt is outstanding.
    pub fn awaited_receipts(&self) -> usize {
        self.receipts.len()
    }

    /// Returns the number of pending joins on all nodes.
    pub fn waiting_joins(&self) -> usize {
        self.slots.iter().map(|slot| slot.waiting.len()).sum()
    }

    /// Returns the longest time that a join has waited for its result.
    pub fn longest_join(&self) -> Time {
        self.longest_join
    }

    /// Returns the messages in flight on a control or bulk lane, in order of arrival.
    pub fn on_the_way(&self, from: usize, to: usize, lane: Lane) -> Vec<Message> {
        let (link, side) = self.net.link(from, to);
        link.lanes[side][lane.index()].iter().filter_map(|f| postcard::from_bytes(&f.head).ok()).collect()
    }

    /// Returns the data messages in flight, in order of arrival.
    pub fn data_on_the_way(&self, from: usize, to: usize) -> Vec<DataMessage> {
        let (link, side) = self.net.link(from, to);
        link.lanes[side][Lane::Data.index()]
            .iter()
            .filter_map(|f| postcard::from_bytes(&f.head).ok())
            .collect()
    }

    /// Returns true if both ends currently see the same session as up.
    pub fn connected(&self, a: usize, b: usize) -> bool {
        a != b && self.net.link(a, b).0.connected() && self.session_intact(a, b)
    }

    /// Returns true if all running nodes are `Ready` and have the same view hash.
    pub fn is_ready(&self) -> bool {
        let mut hash: Option<ViewHash> = None;
        self.running().all(|place| {
            let Some(node) = self.node(place) else { return false };
            node.with_published(|published| {
                let same = hash.is_none_or(|hash| hash == published.hash);
                hash = Some(published.hash);
                same && published.status == Status::Ready
            })
        })
    }

    pub(super) fn net(&self) -> &Network {
        &self.net
    }

    pub(super) fn has_work(&self, place: usize) -> bool {
        self.slots[place].work
    }

    pub(super) fn is_settled(&self, place: usize) -> bool {
        self.slots[place].settled
    }

    pub(super) fn is_drained(&self, place: usize) -> bool {
        self.slots[place].drained
    }

    /// True if `a` currently sees `b` as up.
    fn up(&self, a: usize, b: usize) -> bool {
        let (link, side) = self.net.link(a, b);
        link.ends[side] == End::Up
    }
}
