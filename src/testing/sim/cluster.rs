//! A cluster of nodes, its network and its oracle, moved one step at a time.

mod checks;
mod drive;
mod frames;
mod members;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::links::Linked;
use super::network::{Frame, Link, Network, Out};
use super::step::{CastKind, LinkStep, Place, Step};
use crate::node::message::{DataMessage, Message};
use crate::node::relay::{Audience, Begun, NewCast, Settled};
use crate::node::{Effect, JoinStart, Node, NodeEvent, Published, Settings, Status, Ticket, Time};
use crate::testing::kit::{Checked, End};
use crate::testing::oracle::{self, CastId, Joined, Life, Oracle, Tally, Violation};
use crate::transport::link::{LinkConfig, LinkRules};
use crate::transport::{self, Lane};
use crate::types::{Group, Incarnation, MemberId, NodeId, Peer};
use crate::view::ViewHash;

/// How long a frame may be under way before a transport gives the link up.
pub(super) const MAX_UNDER_WAY: Time = Time::from_millis(4000);

/// A join that waits for its router.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    ticket: Ticket,
    group: usize,
    number: u64,
    since: Time,
}

/// One place: a name, and the node that lives there now.
#[derive(Clone, Debug)]
pub(super) struct Spot {
    id: NodeId,
    life: u64,
    pub(super) node: Option<Node<u64>>,
    work: bool,
    settled: bool,
    status: Status,
    hash: ViewHash,
    waiting: Vec<Waiting>,
    superseded: bool,
    drained: bool,
}

/// Nodes that have the settings of one cluster, in a network of the caller's whims.
///
/// Every step returns the first promise that it broke. Time stands still except in [`Step::Time`].
#[derive(Clone, Debug)]
pub struct Cluster {
    settings: Settings,
    pub(super) spots: Vec<Spot>,
    pub(super) names: Arc<BTreeMap<NodeId, usize>>,
    groups: Vec<Group>,
    group_index: BTreeMap<Group, usize>,
    pub(super) net: Network,
    /// The nodes' link layers, if they have them.
    pub(super) linked: Option<Box<Linked>>,
    oracle: Oracle,
    pub(super) now: Time,
    next_ticket: u64,
    steps: u64,
    trace: u64,
    pub(super) stale: bool,
    calm: bool,
    /// Frames that a data lane holds.
    room: usize,
    /// Broadcasts whose receipt is awaited.
    receipts: BTreeMap<Ticket, CastId>,
    /// Broadcasts that were refused because a queue was full.
    refused: u64,
    /// At which step any node's view last changed.
    view_changed: u64,
    /// At which step a node last had to do with a group: a join or a leave.
    touched: BTreeMap<(usize, Life), u64>,
    /// The longest that a join waited for its answer.
    longest_join: Time,
}

// Making one.
impl Cluster {
    /// `nodes` places `n0`, `n1`, … with nobody running, and the groups `g0`, `g1`, ….
    pub fn new(nodes: usize, groups: usize, settings: Settings) -> Self {
        let names: Vec<String> = (0..nodes).map(|place| format!("n{place}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut cluster = Self::named(&names, settings);
        (0..groups).for_each(|group| {
            cluster.group(&format!("g{group}"));
        });
        cluster
    }

    /// Places with these names; a name that no node may have is left out.
    pub fn named(names: &[&str], settings: Settings) -> Self {
        let ids: Vec<NodeId> = names.iter().filter_map(|name| NodeId::new(name).ok()).collect();
        let index = ids.iter().cloned().enumerate().map(|(place, id)| (id, place)).collect();
        let spot = |id: NodeId| Spot {
            id,
            life: 0,
            node: None,
            work: false,
            settled: false,
            status: Status::Converging,
            hash: ViewHash::UNSETTLED,
            waiting: Vec::new(),
            superseded: false,
            drained: false,
        };
        Self {
            oracle: Oracle::of_hot_groups(settings.hot_from < usize::MAX),
            settings,
            net: Network::new(ids.len(), Link::default()),
            linked: None,
            spots: ids.into_iter().map(spot).collect(),
            names: Arc::new(index),
            groups: Vec::new(),
            group_index: BTreeMap::new(),
            now: Time::ZERO,
            next_ticket: 0,
            steps: 0,
            trace: 0,
            stale: true,
            calm: false,
            room: usize::MAX,
            receipts: BTreeMap::new(),
            refused: 0,
            view_changed: 0,
            touched: BTreeMap::new(),
            longest_join: Time::ZERO,
        }
    }

    /// Gives every node that starts from now on a link layer, above raw connections.
    pub(super) fn link_layers(&mut self, config: LinkConfig, rules: LinkRules, width: usize) {
        self.linked = Some(Box::new(Linked::new(self.spots.len(), config, rules, width)));
    }

    /// The number of a group; it gets one when it is first named.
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
    /// How many places there are.
    pub fn len(&self) -> usize {
        self.spots.len()
    }

    /// Whether there is no place.
    pub fn is_empty(&self) -> bool {
        self.spots.is_empty()
    }

    /// How many groups have been named.
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// The name of a group.
    pub fn group_name(&self, group: usize) -> &Group {
        &self.groups[group]
    }

    /// The node that runs at this place.
    pub fn node(&self, place: usize) -> Option<&Node<u64>> {
        self.spots.get(place).and_then(|spot| spot.node.as_ref())
    }

    /// Who lives at this place, or lived there last.
    pub fn peer(&self, place: usize) -> Peer {
        let spot = &self.spots[place];
        Peer::new(spot.id.clone(), Incarnation::new(spot.life).unwrap_or(Incarnation::MIN))
    }

    /// This life of a place.
    pub(super) fn peer_of(&self, place: usize, life: u64) -> Peer {
        Peer::new(self.spots[place].id.clone(), Incarnation::new(life).unwrap_or(Incarnation::MIN))
    }

    /// The places where a node runs.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.spots.len()).filter(|place| self.spots[*place].node.is_some())
    }

    /// The life at this place.
    pub fn life(&self, place: usize) -> Life {
        Life { place, life: self.spots[place].life }
    }

    /// The time since the beginning.
    pub fn now(&self) -> Time {
        self.now
    }

    /// The settings of every node.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Inputs that nodes have taken so far.
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// A hash over all that has happened: equal traces, equal runs.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    /// Who knows what must hold.
    pub fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    /// What the oracle has seen.
    pub fn tally(&self) -> Tally {
        self.oracle.tally()
    }

    /// Lets a data lane hold so many frames.
    pub fn set_room(&mut self, frames: usize) {
        self.room = frames;
    }

    /// Broadcasts that were refused because a queue was full.
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Broadcasts whose receipt is still awaited.
    pub fn awaited_receipts(&self) -> usize {
        self.receipts.len()
    }

    /// How many joins wait.
    pub fn waiting_joins(&self) -> usize {
        self.spots.iter().map(|spot| spot.waiting.len()).sum()
    }

    /// The longest that any join has waited for its answer.
    pub fn longest_join(&self) -> Time {
        self.longest_join
    }

    /// What is on its way on a lane, the next to arrive first; messages only.
    pub fn on_the_way(&self, from: usize, to: usize, lane: Lane) -> Vec<Message> {
        let (link, side) = self.net.link(from, to);
        link.lanes[side][lane.index()].iter().filter_map(|f| postcard::from_bytes(&f.head).ok()).collect()
    }

    /// The data frames on their way, the next to arrive first.
    pub fn data_on_the_way(&self, from: usize, to: usize) -> Vec<DataMessage> {
        let (link, side) = self.net.link(from, to);
        link.lanes[side][Lane::Data.index()]
            .iter()
            .filter_map(|f| postcard::from_bytes(&f.head).ok())
            .collect()
    }

    /// Whether both ends of the link have been told of it and neither of its end.
    pub fn connected(&self, a: usize, b: usize) -> bool {
        a != b && self.net.link(a, b).0.connected() && self.stands(a, b)
    }

    /// Whether every running node is `Ready` with the same view, which is all of them.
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
        self.spots[place].work
    }

    pub(super) fn is_settled(&self, place: usize) -> bool {
        self.spots[place].settled
    }

    pub(super) fn is_drained(&self, place: usize) -> bool {
        self.spots[place].drained
    }

    /// Whether this node is not where it was in the beginning of its life: its groups' truth.
    fn up(&self, a: usize, b: usize) -> bool {
        let (link, side) = self.net.link(a, b);
        link.ends[side] == End::Up
    }
}
