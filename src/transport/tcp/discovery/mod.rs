//! The address book, which decides which addresses to dial and when.
//!
//! It is a sans-IO state machine. The inputs are lookup results, dial results, link changes, peer messages
//! and the time; the outputs are dials, lookups and messages. It combines peer exchange with exponential
//! backoff, and optionally SWIM gossip.
//!
//! # Sources of addresses
//! * **Seeds** are configured by the user and never forgotten. A seed's host name is resolved again while no
//!   node behind it is linked.
//! * **DNS** names resolve to all nodes and are looked up at a fixed interval. An answer only adds addresses.
//!   Absence from an answer does not mean that a node is dead, so the address is kept until `forget_after`
//!   has passed without any source.
//! * **Peer exchange**: each node sends its linked peers the names and addresses of its other linked peers.
//!   Only first-hand links are reported, so a dead node's address cannot circulate forever. A node's own
//!   advertised address takes precedence: reports can locate a node that has moved, but cannot move a linked
//!   one.
//!
//! # States of an address
//! ```text
//!             due; its node is neither linked nor being dialled         handshake succeeded
//!   waiting ───────────────────────────────────────────▶ dialling ──────────────────────────────▶ held
//!      ▲ ▲                                                │   │ this node answered                │
//!      │ └──── failed: back off, up to redial_cap ────────┘   └──────────▶ own                    │
//!      └──────────────── link lost: redial soon if it was long-lived, else back off ──────────────┘
//! ```
//! An *own* address is retried only while no peer is linked, once a minute, because it may be a load balancer
//! that happened to pick this node. The advertised address is never dialled.
//!
//! # Driving the state machine
//! Call a `handle_*` method, carry out every action from [`AddressBook::poll_action`], and sleep until
//! [`AddressBook::poll_timeout`]. Each [`Action::Dial`] and [`Action::Resolve`] must be answered exactly
//! once, in bounded time.

mod exchange;
#[cfg(feature = "gossip")]
mod gossip;
#[cfg(not(feature = "gossip"))]
#[path = "no_gossip.rs"]
mod gossip;
mod members;
mod options;
mod random;

#[cfg(test)]
mod cluster_tests;
#[cfg(all(test, feature = "gossip"))]
mod gossip_tests;
#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use crate::transport::tick_timeout::TickTimeout;
use crate::types::{NodeId, Peer};
use exchange::{Ignored, MAX_NOTICE_ENTRIES, Message, Notice};
use gossip::Gossip;
#[cfg(feature = "gossip")]
pub use gossip::GossipOptions;
#[cfg(not(feature = "gossip"))]
pub(crate) use gossip::GossipOptions;
pub use members::{MemberInfo, MemberState};
pub use options::DiscoveryOptions;
pub(crate) use options::Endpoint;
use options::{canonical, unusable};
use random::Random;

/// Monotonic time since an arbitrary fixed origin.
pub(crate) type Time = Duration;

/// Minimum interval between successful lookups of a DNS name.
const MIN_DNS_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of concurrent dials.
const MAX_DIALS: usize = 64;
/// Maximum number of addresses taken from one DNS answer, and of nodes reported by one peer.
const MAX_REPORTED: usize = 4096;
/// Link changes are batched for this long before they are sent to peers.
const NOTICE_DELAY: Duration = Duration::from_millis(100);
/// Interval at which an own address is retried while no peer is linked.
const OWN_RECHECK: Duration = Duration::from_secs(60);
/// A node that answered a dial must link within this time, or its address is dialled again.
const LINK_WITHIN: Duration = Duration::from_secs(10);

/// The initial configuration of a [`AddressBook`].
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) me: Peer,
    /// The address at which other nodes reach this one.
    pub(crate) advertise: SocketAddr,
    pub(crate) seeds: Vec<Endpoint>,
    /// Names that resolve to all nodes, each with its lookup interval.
    pub(crate) dns: Vec<(Endpoint, Duration)>,
    pub(crate) options: DiscoveryOptions,
    /// `None` disables gossip.
    pub(crate) gossip: Option<GossipOptions>,
}

#[cfg(test)]
impl Config {
    /// Creates a configuration without seeds, DNS names or gossip.
    pub(crate) fn new(me: Peer, advertise: SocketAddr) -> Self {
        let options = DiscoveryOptions::default();
        Self { me, advertise, seeds: Vec::new(), dns: Vec::new(), options, gossip: None }
    }
}

/// The destination of a dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    /// The node expected at the address. A different one may answer.
    pub(crate) node: Option<NodeId>,
}

/// An effect for the driver to carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Connect to the target, and report the result to [`AddressBook::handle_dialled`].
    Dial(Target),
    /// Resolve this `host:port`, and report the result to [`AddressBook::handle_resolved`].
    Resolve(String),
    /// Send a discovery message to a linked node. It may be dropped if the link has just gone down.
    Send(NodeId, Bytes),
    /// Initial discovery has finished: every known address was tried, or `settle_within` elapsed. Emitted
    /// once.
    Settled,
}

/// The result of a dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// This node authenticated itself at the address. [`AddressBook::handle_linked`] follows, or
    /// [`AddressBook::handle_unlinked`] if the link is refused or breaks. The local node's name means that it
    /// dialled itself.
    Answered(NodeId),
    /// The connect or the handshake failed.
    Failed,
}

/// The counters of discovery since the transport last started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiscoveryStats {
    /// Dials started.
    pub dials: u64,
    /// Dials that failed to connect or to authenticate.
    pub failed_dials: u64,
    /// Name lookups that failed or returned no usable peer address.
    pub failed_lookups: u64,
    /// Addresses and gossip messages that were ignored because of a size limit, such as
    /// [`DiscoveryOptions::max_addresses`].
    pub overflow: u64,
    /// Addresses that were removed after [`DiscoveryOptions::forget_after`].
    pub forgotten: u64,
    /// Malformed discovery messages, which were ignored.
    pub malformed: u64,
    /// Discovery messages of an unknown version or kind, which were ignored. This includes gossip messages if
    /// gossip is disabled on this node.
    pub unknown: u64,
}

/// A seed name or DNS name, with its lookup schedule and its latest addresses.
#[derive(Debug)]
struct Source {
    name: String,
    /// The lookup interval; `None` for a seed.
    every: Option<Duration>,
    /// The time of the next lookup; `None` while one is in progress.
    due: Option<Time>,
    failures: u32,
    /// Whether at least one lookup has finished, successfully or not.
    tried: bool,
    addresses: BTreeSet<SocketAddr>,
}

/// The dial state of one address.
#[derive(Debug)]
struct Entry {
    /// Whether the user configured this address.
    seed: bool,
    /// The number of current reports of this address, from linked peers and from gossip.
    reports: u32,
    /// The node that answered at this address or is reported to be there.
    node: Option<NodeId>,
    /// Whether the node answered at this address, and has been linked or about to link ever since.
    answered: bool,
    own: bool,
    dialling: bool,
    due: Time,
    failures: u32,
    tried: bool,
    /// The time at which the address lost its last source.
    orphaned_since: Option<Time>,
}

/// A node that is linked, or that has answered a dial and is about to link.
#[derive(Debug)]
struct Node {
    /// The time at which the link came up.
    linked: Option<Time>,
    /// The deadline for the link to come up.
    link_deadline: Time,
    /// The node's advertised address, if it can be dialled.
    peer_address: Option<SocketAddr>,
    /// Whether the node has sent its initial peer list.
    sent_peer_list: bool,
    /// The peers that the node currently reports.
    reported: BTreeMap<NodeId, SocketAddr>,
}

/// The addresses that one node knows. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct AddressBook {
    me: Peer,
    advertise: SocketAddr,
    options: DiscoveryOptions,
    random: Random,
    now: Time,
    /// The timeout of initial discovery; `None` until the first `handle_timeout`.
    settle_timer: Option<TickTimeout>,
    settled: bool,
    sources: Vec<Source>,
    entries: BTreeMap<SocketAddr, Entry>,
    nodes: BTreeMap<NodeId, Node>,
    /// Link changes since the last notice: the new address of a linked node, or `None` to withdraw the node.
    changes: BTreeMap<NodeId, Option<SocketAddr>>,
    notice_due: Option<Time>,
    gossip: Option<Gossip>,
    /// The nodes that gossip considers alive or suspect. Each counts as one report of its address.
    alive: BTreeMap<NodeId, SocketAddr>,
    members_changed: bool,
    actions: VecDeque<Action>,
    wake: Option<Time>,
    stats: DiscoveryStats,
}

// Getters.
impl AddressBook {
    /// Creates the state machine; `seed` seeds its jitter. The first [`AddressBook::handle_timeout`]
    /// starts it.
    pub(crate) fn new(config: Config, seed: u64) -> Self {
        let Config { me, advertise, seeds, dns, options, gossip } = config;
        let advertise = canonical(advertise);
        let mut random = Random::new(seed);
        let gossip = gossip.map(|with| {
            Gossip::new(&with, &me, advertise, options.forget_after, options.max_addresses, random.next())
        });
        let mut book = Self {
            me,
            advertise,
            options,
            random,
            now: Time::ZERO,
            settle_timer: None,
            settled: false,
            sources: Vec::new(),
            entries: BTreeMap::new(),
            nodes: BTreeMap::new(),
            changes: BTreeMap::new(),
            notice_due: None,
            gossip,
            alive: BTreeMap::new(),
            members_changed: false,
            actions: VecDeque::new(),
            wake: Some(Time::ZERO),
            stats: DiscoveryStats::default(),
        };
        let seeds = seeds.into_iter().map(|seed| (seed, None));
        let dns = dns.into_iter().map(|(name, every)| (name, Some(every)));
        seeds.chain(dns).for_each(|(endpoint, every)| book.add_source(endpoint, every));
        book
    }

    pub(crate) fn stats(&self) -> DiscoveryStats {
        self.stats
    }

    /// Returns all nodes that are known by name, ordered by name. A link takes precedence over gossip, and
    /// gossip over peer reports.
    pub(crate) fn members(&self) -> Vec<MemberInfo> {
        let mut members: BTreeMap<&NodeId, MemberInfo> = BTreeMap::new();
        for (address, entry) in &self.entries {
            let Some(node) = &entry.node else { continue };
            let reported = entry.reports > 0;
            let state = if reported { MemberState::Unreachable } else { MemberState::Down };
            let info = MemberInfo { node: node.clone(), address: Some(*address), state };
            let known = members.entry(node).or_insert_with(|| info.clone());
            // prefer an address that a peer currently reports to one that is only remembered
            if reported && known.state == MemberState::Down {
                *known = info;
            }
        }
        if let Some(gossip) = &self.gossip {
            for (node, address, state) in gossip.member_states() {
                members.insert(node, MemberInfo { node: node.clone(), address: Some(address), state });
            }
        }
        for (node, known) in self.nodes.iter().filter(|(_, known)| known.linked.is_some()) {
            let info =
                MemberInfo { node: node.clone(), address: known.peer_address, state: MemberState::Linked };
            members.insert(node, info);
        }
        members.into_values().collect()
    }

    fn is_linked(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|n| n.linked.is_some())
    }

    /// Whether the node is linked or about to link, so that it need not be dialled.
    fn is_linked_or_pending(&self, node: &NodeId) -> bool {
        self.nodes.contains_key(node)
    }

    fn is_alone(&self) -> bool {
        self.nodes.values().all(|n| n.linked.is_none())
    }

    fn add_source(&mut self, endpoint: Endpoint, every: Option<Duration>) {
        match endpoint {
            Endpoint::Address(address) => {
                if address != self.advertise {
                    self.entries.entry(address).or_insert_with(Entry::new).seed = true;
                }
            }
            Endpoint::Name(name) => {
                if !self.sources.iter().any(|s| s.name == name && s.every == every) {
                    self.sources.push(Source::new(name, every));
                }
            }
        }
    }
}

// Inputs.
impl AddressBook {
    /// Handles the result of a lookup. An empty answer means that it failed.
    pub(crate) fn handle_resolved(&mut self, name: &str, answer: &[SocketAddr], now: Time) {
        self.tick(now);
        let answer: BTreeSet<SocketAddr> = answer
            .iter()
            .map(|address| canonical(*address))
            .filter(|address| unusable(*address).is_none() && *address != self.advertise)
            .take(MAX_REPORTED)
            .collect();
        let failed = answer.is_empty();
        if failed {
            self.stats.failed_lookups += 1;
        }
        for source in self.sources.iter_mut().filter(|s| s.name == name && s.due.is_none()) {
            source.tried = true;
            // a failed lookup keeps the previous addresses
            if !failed {
                source.addresses.clone_from(&answer);
            }
            // a seed's name backs off even after success, because it is looked up only while no node behind
            // it is linked; see `plan_lookups`
            source.failures =
                if failed || source.every.is_none() { source.failures.saturating_add(1) } else { 0 };
            let delay = self.options.delay(source.failures, &mut self.random);
            let delay = match (source.every, failed) {
                (Some(every), false) => every,
                (Some(every), true) => delay.min(every),
                (None, _) => delay,
            };
            source.due = Some(self.now + delay);
        }
        for address in answer {
            self.add(address, None);
        }
        self.plan();
    }

    /// Handles the result of a dial.
    pub(crate) fn handle_dialled(&mut self, address: SocketAddr, outcome: Outcome, now: Time) {
        self.tick(now);
        let address = canonical(address);
        let delay_by = |entry: &mut Entry, options: &DiscoveryOptions, random: &mut Random| {
            entry.failures = entry.failures.saturating_add(1);
            options.delay(entry.failures, random)
        };
        let Some(entry) = self.entries.get_mut(&address).filter(|entry| entry.dialling) else { return };
        entry.dialling = false;
        entry.tried = true;
        entry.own = false;
        match outcome {
            Outcome::Failed => {
                self.stats.failed_dials += 1;
                entry.answered = false;
                entry.due = self.now + delay_by(entry, &self.options, &mut self.random);
            }
            Outcome::Answered(node) if node == self.me.node => {
                entry.own = true;
                entry.node = None;
                entry.due = self.now + OWN_RECHECK;
            }
            Outcome::Answered(node) => {
                entry.node = Some(node.clone());
                entry.answered = true;
                // takes effect only if no link follows, so a node that accepts and then refuses is not
                // dialled in a tight loop
                entry.due = self.now + delay_by(entry, &self.options, &mut self.random);
                self.nodes
                    .entry(node)
                    .or_insert_with(|| Node::pending_until(now.saturating_add(LINK_WITHIN)));
            }
        }
        self.plan();
    }

    /// Handles a link to `node`, which advertises `advertised`. May be called again for the same link.
    pub(crate) fn handle_linked(&mut self, node: &NodeId, advertised: SocketAddr, now: Time) {
        self.tick(now);
        if *node == self.me.node {
            return;
        }
        let peer_address =
            Some(canonical(advertised)).filter(|a| unusable(*a).is_none() && *a != self.advertise);
        let known = self.nodes.entry(node.clone()).or_insert_with(|| Node::pending_until(now));
        let newly = known.linked.is_none();
        known.linked.get_or_insert(self.now);
        let moved = known.peer_address != peer_address;
        known.peer_address = peer_address;
        self.forget_stale_addresses(node, peer_address);
        if let Some(peer_address) = peer_address {
            let entry = self.entries.entry(peer_address).or_insert_with(Entry::new);
            entry.node = Some(node.clone());
            entry.tried = true;
        }
        if newly {
            self.send_peer_list(node);
        }
        if newly || moved {
            self.changes.insert(node.clone(), peer_address);
            self.notice_due.get_or_insert(self.now + NOTICE_DELAY);
        }
        if let Some(gossip) = self.gossip.as_mut().filter(|_| newly) {
            gossip.handle_linked(node, advertised, self.now);
        }
        self.plan();
    }

    /// Handles a link's move to a new connection by resending the full peer list. Unlike frames, discovery
    /// messages are not retransmitted.
    pub(crate) fn handle_reconnected(&mut self, node: &NodeId, now: Time) {
        self.tick(now);
        if self.is_linked(node) {
            self.send_peer_list(node);
        }
    }

    /// Handles the loss of the last connection to `node`.
    pub(crate) fn handle_unlinked(&mut self, node: &NodeId, now: Time) {
        self.tick(now);
        let Some(gone) = self.nodes.remove(node) else { return };
        for address in gone.reported.values() {
            self.remove_report(*address);
        }
        if gone.linked.is_some() {
            self.changes.insert(node.clone(), None);
            self.notice_due.get_or_insert(self.now + NOTICE_DELAY);
        }
        let lasted =
            gone.linked.is_some_and(|since| self.now.saturating_sub(since) >= self.options.redial_cap);
        for entry in self.entries.values_mut().filter(|e| e.node.as_ref() == Some(node)) {
            entry.answered = false;
            if lasted {
                entry.failures = 0;
                entry.due = self.now + self.random.up_to(self.options.redial_base);
            } else {
                // back off after a short-lived link, to avoid a tight reconnect loop
                entry.failures = entry.failures.max(1);
                entry.due = entry.due.max(self.now + self.options.delay(entry.failures, &mut self.random));
            }
        }
        if lasted && self.is_alone() {
            for entry in self.entries.values_mut().filter(|e| e.seed && !e.own) {
                entry.failures = 0;
                entry.due = self.now + self.random.up_to(self.options.redial_base);
            }
        }
        // seed names may resolve to different addresses by now
        for source in self.sources.iter_mut().filter(|s| s.every.is_none()) {
            source.failures = 0;
            let soon = self.now + self.random.up_to(self.options.redial_base);
            source.due = source.due.map(|due| due.min(soon));
        }
        self.plan();
    }

    /// Handles a discovery message from an authenticated node, whose link may have just gone down.
    pub(crate) fn handle_message(&mut self, from: &NodeId, message: &[u8], now: Time) {
        self.tick(now);
        match exchange::decode(message) {
            // a node's reports count only while it is linked
            Ok(Message::Notice(notice)) if self.is_linked(from) => self.on_notice(from, notice),
            Ok(Message::Notice(_)) => {}
            // gossip is accepted after the link is down, because a leave message may be handled late
            Ok(Message::Gossip(data)) => {
                let result = match &mut self.gossip {
                    Some(gossip) => gossip.handle_message(from, data, self.now),
                    None => Err(Ignored::Unknown),
                };
                result.err().into_iter().for_each(|ignored| self.ignored(ignored));
            }
            Err(ignored) => self.ignored(ignored),
        }
        self.plan();
    }

    fn ignored(&mut self, ignored: Ignored) {
        match ignored {
            Ignored::Unknown => self.stats.unknown += 1,
            Ignored::Malformed => self.stats.malformed += 1,
            Ignored::Overflow => self.stats.overflow += 1,
        }
    }

    /// Handles a change of this node's incarnation.
    pub(crate) fn handle_new_incarnation(&mut self, me: Peer, now: Time) {
        self.tick(now);
        self.me = me;
        if let Some(gossip) = &mut self.gossip {
            gossip.handle_identity(&self.me, self.advertise, self.now);
        }
        self.plan();
    }

    /// Announces that this node is leaving. The driver must then carry out the pending [`Action::Send`]s, and
    /// may ignore other actions.
    pub(crate) fn handle_leaving(&mut self, now: Time) {
        self.tick(now);
        if let Some(gossip) = &mut self.gossip {
            gossip.handle_leaving(self.now);
            self.take_gossip();
        }
    }

    /// Runs the timers that are due. The first call starts discovery.
    pub(crate) fn handle_timeout(&mut self, now: Time) {
        self.tick(now);
        if self.settle_timer.is_none() {
            self.settle_timer = Some(TickTimeout::new(self.now, self.options.settle_within));
            self.entries.values_mut().for_each(|entry| entry.due = now);
            self.sources.iter_mut().for_each(|source| source.due = Some(now));
        } else if self.wake.is_none_or(|wake| wake > self.now) {
            return;
        }
        self.plan();
    }

    fn tick(&mut self, now: Time) {
        self.now = self.now.max(now);
    }
}

// Outputs.
impl AddressBook {
    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns whether [`AddressBook::members`] may have changed since the last call.
    pub(crate) fn poll_members_changed(&mut self) -> bool {
        std::mem::take(&mut self.members_changed)
    }

    /// Returns the time at which to call [`AddressBook::handle_timeout`] next.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.wake
    }
}

// Peer exchange.
impl AddressBook {
    /// Sends the full peer list to `node`.
    fn send_peer_list(&mut self, node: &NodeId) {
        let all: Vec<(NodeId, SocketAddr)> = self
            .nodes
            .iter()
            .filter(|(other, known)| *other != node && known.linked.is_some())
            .filter_map(|(other, known)| Some((other.clone(), known.peer_address?)))
            .collect();
        let mut chunks = all.chunks(MAX_NOTICE_ENTRIES);
        let notice =
            Notice { first: true, linked: chunks.next().unwrap_or_default().to_vec(), gone: Vec::new() };
        self.send_notice(node, &notice);
        for chunk in chunks {
            self.send_notice(node, &Notice { first: false, linked: chunk.to_vec(), gone: Vec::new() });
        }
    }

    /// Sends the batched link changes to all linked nodes. A node that linked meanwhile gets some entries
    /// twice, which is harmless.
    fn send_changes(&mut self) {
        self.notice_due = None;
        let changes: Vec<(NodeId, Option<SocketAddr>)> =
            std::mem::take(&mut self.changes).into_iter().collect();
        let linked: Vec<NodeId> =
            self.nodes.iter().filter(|(_, n)| n.linked.is_some()).map(|(node, _)| node.clone()).collect();
        for chunk in changes.chunks(MAX_NOTICE_ENTRIES) {
            for to in &linked {
                let others = chunk.iter().filter(|(node, _)| node != to);
                let (mut up, mut gone) = (Vec::new(), Vec::new());
                for (node, peer_address) in others {
                    match peer_address {
                        Some(peer_address) => up.push((node.clone(), *peer_address)),
                        None => gone.push(node.clone()),
                    }
                }
                if !up.is_empty() || !gone.is_empty() {
                    self.send_notice(to, &Notice { first: false, linked: up, gone });
                }
            }
        }
    }

    fn send_notice(&mut self, to: &NodeId, notice: &Notice) {
        if let Some(message) = notice.encode() {
            self.actions.push_back(Action::Send(to.clone(), message));
        }
    }

    fn on_notice(&mut self, from: &NodeId, notice: Notice) {
        let Some(reporter) = self.nodes.get_mut(from) else { return };
        let mut withdrawn: Vec<SocketAddr> = Vec::new();
        if notice.first {
            reporter.sent_peer_list = true;
            withdrawn.extend(std::mem::take(&mut reporter.reported).into_values());
        }
        withdrawn.extend(notice.gone.iter().filter_map(|node| reporter.reported.remove(node)));
        let mut reported = Vec::new();
        for (node, address) in notice.linked {
            let address = canonical(address);
            if node == self.me.node || address == self.advertise || unusable(address).is_some() {
                continue;
            }
            if reporter.reported.len() >= MAX_REPORTED && !reporter.reported.contains_key(&node) {
                self.stats.overflow += 1;
                continue;
            }
            withdrawn.extend(reporter.reported.insert(node.clone(), address));
            reported.push((node, address));
        }
        for (node, address) in reported {
            if !self.add_report(node.clone(), address) {
                self.nodes.get_mut(from).and_then(|reporter| reporter.reported.remove(&node));
            }
        }
        for address in withdrawn {
            self.remove_report(address);
        }
    }

    /// Records a report that `node` is at `address`. Returns `false` if the address book is full.
    fn add_report(&mut self, node: NodeId, address: SocketAddr) -> bool {
        // both nodes learn of each other at about the same time; the one whose connection would win the
        // tie-break dials first
        let tie_break_delay = if self.me.node < node { Duration::ZERO } else { self.options.redial_base };
        let soon = self.now + tie_break_delay + self.random.up_to(self.options.redial_base);
        let known = self.entries.contains_key(&address);
        if !self.add(address, Some(soon)) {
            return false;
        }
        let occupied = self.entries.get(&address).and_then(|entry| entry.node.clone());
        let occupied = occupied.is_some_and(|occupant| self.is_linked_or_pending(&occupant));
        let Some(entry) = self.entries.get_mut(&address) else { return false };
        entry.reports = entry.reports.saturating_add(1);
        if !occupied {
            entry.node = Some(node);
        }
        // another node can reach the address now, so reset its backoff
        if known && !entry.own {
            entry.failures = 0;
            entry.due = entry.due.min(soon);
        }
        true
    }

    fn remove_report(&mut self, address: SocketAddr) {
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.reports = entry.reports.saturating_sub(1);
        }
    }
}

// Gossip.
impl AddressBook {
    fn plan_gossip(&mut self) -> Option<Time> {
        self.gossip.as_mut()?.handle_timeout(self.now);
        self.take_gossip();
        self.gossip.as_ref()?.poll_timeout()
    }

    fn take_gossip(&mut self) {
        let Some(gossip) = &mut self.gossip else { return };
        let output = gossip.take_output();
        for (to, data) in output.sends {
            // drop messages to unlinked nodes, so that their direct probes fail as they should
            if self.is_linked(&to) {
                self.actions.push_back(Action::Send(to, exchange::gossip(&data)));
            }
        }
        if output.changed {
            self.follow_gossip();
        }
    }

    /// Treats each live or suspect gossip member as a report of its address, and backs off from those that
    /// are down.
    fn follow_gossip(&mut self) {
        let Some(gossip) = &self.gossip else { return };
        let member_states: Vec<(NodeId, SocketAddr, MemberState)> =
            gossip.member_states().map(|(node, address, state)| (node.clone(), address, state)).collect();
        let mut alive = BTreeMap::new();
        for (node, address, state) in member_states {
            let address = canonical(address);
            let usable = unusable(address).is_none() && address != self.advertise && node != self.me.node;
            if state == MemberState::Down || !usable {
                continue;
            }
            if self.alive.get(&node) == Some(&address) || self.add_report(node.clone(), address) {
                alive.insert(node, address);
            }
        }
        for (node, address) in std::mem::replace(&mut self.alive, alive) {
            if self.alive.get(&node) != Some(&address) {
                self.remove_report(address);
                self.slow_down(&node);
            }
        }
    }

    fn slow_down(&mut self, node: &NodeId) {
        if self.is_linked_or_pending(node) || self.alive.contains_key(node) {
            return;
        }
        let Self { entries, options, random, now, .. } = self;
        for entry in entries.values_mut().filter(|e| e.node.as_ref() == Some(node) && e.reports == 0) {
            entry.failures = entry.failures.max(16);
            entry.due = entry.due.max(*now + options.delay(entry.failures, random));
        }
    }
}

// Addresses.
impl AddressBook {
    /// Ensures that the address has an entry. Returns `false` if the address book is full.
    fn add(&mut self, address: SocketAddr, due: Option<Time>) -> bool {
        if self.entries.contains_key(&address) {
            return true;
        }
        if self.entries.len() >= self.options.max_addresses {
            self.stats.overflow += 1;
            return false;
        }
        self.entries.insert(address, Entry { due: due.unwrap_or(self.now), ..Entry::new() });
        true
    }

    /// Removes a linked node's other addresses, unless they are in use or still have a source.
    fn forget_stale_addresses(&mut self, node: &NodeId, peer_address: Option<SocketAddr>) {
        let Self { entries, sources, .. } = self;
        entries.retain(|address, entry| {
            entry.node.as_ref() != Some(node)
                || Some(*address) == peer_address
                || entry.answered
                || entry.dialling
                || entry.seed
                || entry.reports > 0
                || sources.iter().any(|s| s.addresses.contains(address))
        });
    }

    fn has_source(&self, address: &SocketAddr, entry: &Entry) -> bool {
        // a link keeps alive only the address that was dialled and the one that the node advertises
        let node = entry.node.as_ref().and_then(|node| self.nodes.get(node));
        entry.seed
            || entry.reports > 0
            || node.is_some_and(|node| entry.answered || node.peer_address == Some(*address))
            || self.sources.iter().any(|s| s.addresses.contains(address))
    }

    /// Removes addresses that have had no source for `forget_after`. Returns the time of the next expiry.
    fn plan_forgetting(&mut self) -> Option<Time> {
        let mut next = None;
        let has_source: BTreeSet<SocketAddr> =
            self.entries.iter().filter(|(a, e)| self.has_source(a, e)).map(|(address, _)| *address).collect();
        let Self { entries, options, stats, now, .. } = self;
        entries.retain(|address, entry| {
            if has_source.contains(address) {
                entry.orphaned_since = None;
                return true;
            }
            let until = entry.orphaned_since.get_or_insert(*now).saturating_add(options.forget_after);
            if until <= *now && !entry.dialling {
                stats.forgotten += 1;
                return false;
            }
            // an expired address that is being dialled is checked again when the dial ends
            next = earliest(next, Some(until).filter(|until| until > now));
            true
        });
        next
    }
}

// Planning, after every input.
impl AddressBook {
    fn plan(&mut self) {
        if self.settle_timer.is_none() {
            return;
        }
        self.members_changed = true;
        let mut wake = self.expire_pending_links();
        wake = earliest(wake, self.plan_gossip());
        wake = earliest(wake, self.plan_lookups());
        wake = earliest(wake, self.plan_dials());
        wake = earliest(wake, self.plan_forgetting());
        if self.notice_due.is_some_and(|due| due <= self.now) {
            self.send_changes();
        }
        wake = earliest(wake, self.notice_due);
        if !self.settled {
            let tried = self.all_tried();
            let over = self.settle_timer.as_mut().is_some_and(|settle_timer| settle_timer.poll(self.now));
            if tried || over {
                self.settled = true;
                self.actions.push_back(Action::Settled);
            } else {
                wake = earliest(wake, self.settle_timer.as_ref().and_then(TickTimeout::next_tick));
            }
        }
        self.wake = wake;
    }

    fn all_tried(&self) -> bool {
        let tried = |entry: &Entry| {
            entry.tried || entry.node.as_ref().is_some_and(|node| self.is_linked_or_pending(node))
        };
        self.sources.iter().all(|source| source.tried)
            && self.entries.values().all(tried)
            && self.nodes.values().all(|node| node.linked.is_some() && node.sent_peer_list)
    }

    /// Gives up on nodes that answered a dial but did not link in time.
    fn expire_pending_links(&mut self) -> Option<Time> {
        let mut next = None;
        self.nodes.retain(|_, node| {
            let waiting = node.linked.is_none();
            if waiting && node.link_deadline > self.now {
                next = earliest(next, Some(node.link_deadline));
            }
            !waiting || node.link_deadline > self.now
        });
        next
    }

    fn plan_lookups(&mut self) -> Option<Time> {
        let mut next = None;
        let linked = |address: &SocketAddr| {
            let node = self.entries.get(address).and_then(|entry| entry.node.as_ref());
            node.is_some_and(|node| self.is_linked_or_pending(node))
        };
        let asleep: Vec<bool> =
            self.sources.iter().map(|s| s.every.is_none() && s.addresses.iter().any(linked)).collect();
        for (source, asleep) in self.sources.iter_mut().zip(asleep) {
            let Some(due) = source.due else { continue };
            if asleep {
                continue;
            }
            if due <= self.now {
                source.due = None;
                self.actions.push_back(Action::Resolve(source.name.clone()));
            } else {
                next = earliest(next, Some(due));
            }
        }
        next
    }

    fn plan_dials(&mut self) -> Option<Time> {
        let mut free_slots = MAX_DIALS.saturating_sub(self.entries.values().filter(|e| e.dialling).count());
        let mut busy: BTreeSet<NodeId> =
            self.entries.values().filter(|e| e.dialling).filter_map(|e| e.node.clone()).collect();
        let alone = self.is_alone();
        let mut next = None;
        let mut due: Vec<(Time, SocketAddr)> = Vec::new();
        for (address, entry) in &self.entries {
            let held = entry.node.as_ref().is_some_and(|node| self.is_linked_or_pending(node));
            if entry.dialling || held || (entry.own && !alone) {
                continue;
            }
            if entry.due <= self.now {
                due.push((entry.due, *address));
            } else {
                next = earliest(next, Some(entry.due));
            }
        }
        due.sort_unstable();
        for (_, address) in due {
            let Some(entry) = self.entries.get_mut(&address).filter(|_| free_slots > 0) else { break };
            // dial only one address of a node at a time
            if entry.node.clone().is_some_and(|node| !busy.insert(node)) {
                continue;
            }
            entry.dialling = true;
            free_slots -= 1;
            self.stats.dials += 1;
            self.actions.push_back(Action::Dial(Target { address, node: entry.node.clone() }));
        }
        next
    }
}

impl Source {
    fn new(name: String, every: Option<Duration>) -> Self {
        let every = every.map(|every| every.max(MIN_DNS_INTERVAL));
        Self { name, every, due: Some(Time::ZERO), failures: 0, tried: false, addresses: BTreeSet::new() }
    }
}

impl Entry {
    fn new() -> Self {
        Self {
            seed: false,
            reports: 0,
            node: None,
            answered: false,
            own: false,
            dialling: false,
            due: Time::ZERO,
            failures: 0,
            tried: false,
            orphaned_since: None,
        }
    }
}

impl Node {
    fn pending_until(until: Time) -> Self {
        Self {
            linked: None,
            link_deadline: until,
            peer_address: None,
            sent_peer_list: false,
            reported: BTreeMap::new(),
        }
    }
}

fn earliest(a: Option<Time>, b: Option<Time>) -> Option<Time> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}
