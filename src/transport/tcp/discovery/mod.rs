//! The address book, which decides which addresses to dial and when.
//!
//! It is a sans-IO state machine. The inputs are lookup results, dial results, link changes, peer messages and the
//! time; the outputs are dials, lookups and messages. It combines peer exchange with exponential backoff, and
//! optionally SWIM gossip.
//!
//! # Terms
//! These add to the terms in `tcp/mod.rs`.
//!
//! * A *report* says that a node is alive at an address. A *notice* carries a node's reports of its linked peers.
//! * An address has a *source* while it is a configured seed, is in a DNS answer, is reported by a peer or by gossip,
//!   or belongs to a link.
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
//! The backoff applies only to a node without a session. While a session can still resume, its node is dialled at
//! a fixed short interval, because a growing wait would pass the end of `reconnect_grace`.
//!
//! An address is *held* if it leads to a node that is linked or about to link, and *own* if it leads to the local node.
//! Such a seed may be a load balancer that happened to pick that node, so it is still dialled (probed) at a falling
//! rate; see [`probes`]. The advertised address is never dialled.
//!
//! # Driving the state machine
//! Call a `handle_*` method, carry out every action from [`AddressBook::poll_action`], and sleep until
//! [`AddressBook::poll_timeout`]. Each [`Action::Dial`] and [`Action::Resolve`] must be answered exactly
//! once, in bounded time.

mod address;
mod exchange;
mod first_round;
#[cfg(feature = "gossip-no-provider")]
mod gossip;
mod inputs;
mod link_changes;
mod members;
#[cfg(not(feature = "gossip-no-provider"))]
mod no_gossip;
mod nodes;
mod options;
mod outputs;
mod plan;
mod probes;
mod random;
mod redial;
mod reports;
mod sources;

#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;

use crate::transport::driver::Seeds;
use crate::types::{NodeId, Peer, VecMap};
pub(crate) use address::Address;
use first_round::FirstRound;
use gossip::Gossip;
#[cfg(feature = "gossip-no-provider")]
pub use gossip::GossipOptions;
#[cfg(not(feature = "gossip-no-provider"))]
pub(crate) use gossip::GossipOptions;
use link_changes::LinkChanges;
pub use members::{MemberInfo, MemberState};
#[cfg(not(feature = "gossip-no-provider"))]
use no_gossip as gossip;
use nodes::Nodes;
pub use options::DiscoveryOptions;
pub(crate) use options::Endpoint;
use outputs::Outputs;
use probes::ProbeSchedule;
use random::Random;
pub(crate) use redial::LOOPBACK_REDIAL_CAP;
use redial::Redial;
use sources::Sources;

/// Monotonic time since an arbitrary fixed origin.
pub(crate) type Time = Duration;

/// Maximum number of addresses taken from one DNS answer, and of nodes reported by one peer.
const MAX_REPORTED: usize = 4096;

/// The initial configuration of an [`AddressBook`].
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) me: Peer,
    /// The address at which other nodes reach this one.
    pub(crate) advertise: Address,
    pub(crate) seeds: Vec<Endpoint>,
    /// Names that resolve to all nodes, each with its lookup interval.
    pub(crate) dns: Vec<(Endpoint, Duration)>,
    pub(crate) options: DiscoveryOptions,
    /// The longest wait between the dials of a node whose session can still resume.
    pub(crate) resume_interval: Duration,
    /// `None` disables gossip, which needs IP addresses.
    pub(crate) gossip: Option<GossipOptions>,
}

/// The destination of a dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) address: Address,
    /// The node expected at the address. A different one may answer.
    pub(crate) node: Option<NodeId>,
    /// Whether the address has already led to this node or a linked one, so that no link depends on the dial.
    pub(crate) is_probe: bool,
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
    /// The first round of discovery has finished: every known address was tried, or `settle_within` elapsed.
    /// Emitted once.
    Settled,
}

/// The result of a dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The named node authenticated itself at the address. [`AddressBook::handle_linked`] follows, or
    /// [`AddressBook::handle_unlinked`] if the link is refused or breaks. The local node's name means that it dialled
    /// itself.
    Answered(NodeId),
    /// The connect or the handshake failed.
    Failed,
}

/// The counters of discovery since the transport last started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiscoveryStats {
    /// Dials started, including the repeated dials of a seed that may be a load balancer.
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

/// The dial state of one address.
#[derive(Debug, Default)]
struct Entry {
    /// Whether the user configured this address.
    seed: bool,
    /// The number of current reports of this address, from linked peers and from gossip.
    reports: u32,
    /// The node that answered at this address or is reported to be there.
    node: Option<NodeId>,
    /// Whether the node answered at this address, and has been linked or about to link ever since.
    answered: bool,
    /// Whether the last answer at this address came from the local node.
    own: bool,
    /// Whether two live nodes have answered at this address, as behind a load balancer.
    shared: bool,
    dialling: bool,
    /// Whether the dial in progress is a probe.
    probing: bool,
    /// The time at which the latest dial began.
    dialled_at: Time,
    /// The time of the next dial.
    due: Time,
    /// Takes the place of `due` while the node's session can still resume.
    resume_due: Time,
    failures: u32,
    /// Whether a dial has ended or the node there has linked, since the last report of the address. The first round
    /// waits for this.
    tried: bool,
    /// The time at which the address lost its last source.
    orphaned_since: Option<Time>,
}

/// Returns whether a seed's name that resolves to `address` needs no retry: the address leads to a node that is linked
/// or about to link, or to the local node while that has peers.
fn is_found(entries: &VecMap<Address, Entry>, nodes: &Nodes, address: &Address) -> bool {
    let Some(entry) = entries.get(address) else { return false };
    let is_held = entry.node.as_ref().is_some_and(|node| nodes.is_linked_or_pending(node));
    is_held || (entry.own && !nodes.is_alone())
}

/// The addresses that one node knows. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct AddressBook {
    me: Peer,
    advertise: Address,
    options: DiscoveryOptions,
    redial: Redial,
    now: Time,
    first_round: FirstRound,
    sources: Sources,
    /// True if the advertised address is a seed.
    is_own_seed: bool,
    /// True while the node waits for more of its seeds.
    lacks_seeds: bool,
    entries: VecMap<Address, Entry>,
    probes: ProbeSchedule,
    nodes: Nodes,
    link_changes: LinkChanges,
    gossip: Option<Gossip>,
    /// The nodes that gossip considers alive or suspect. Each counts as one report of its address.
    alive: VecMap<NodeId, Address>,
    outputs: Outputs,
    stats: DiscoveryStats,
}

// Getters.
impl AddressBook {
    /// Creates the state machine; `seed` seeds its jitter. The first [`AddressBook::handle_timeout`]
    /// starts it.
    pub(crate) fn new(config: Config, seed: u64) -> Self {
        let Config { me, advertise, seeds, dns, options, resume_interval, gossip } = config;
        let advertise = advertise.canonical();
        let mut random = Random::new(seed);
        let gossip = gossip
            .zip(advertise.socket())
            .map(|(timing, address)| Gossip::new(&timing, &me, address, &options, random.next()));
        let mut book = Self {
            me,
            advertise,
            redial: Redial::new(&options, resume_interval, random),
            options,
            now: Time::ZERO,
            first_round: FirstRound::default(),
            sources: Sources::default(),
            is_own_seed: false,
            lacks_seeds: false,
            entries: VecMap::new(),
            probes: ProbeSchedule::default(),
            nodes: Nodes::default(),
            link_changes: LinkChanges::default(),
            gossip,
            alive: VecMap::new(),
            outputs: Outputs::new(),
            stats: DiscoveryStats::default(),
        };
        for seed in seeds {
            book.add_source(seed, None);
        }
        for (name, every) in dns {
            book.add_source(name, Some(every));
        }
        book
    }

    pub(crate) fn stats(&self) -> DiscoveryStats {
        self.stats
    }

    /// Returns all nodes that are known by name, ordered by name. A link takes precedence over gossip, and
    /// gossip over peer reports.
    pub(crate) fn members(&self) -> Vec<MemberInfo> {
        let mut members: VecMap<&NodeId, MemberInfo> = VecMap::new();
        for (address, entry) in &self.entries {
            let Some(node) = &entry.node else { continue };
            let reported = entry.reports > 0;
            let state = if reported { MemberState::Unreachable } else { MemberState::Down };
            let info = MemberInfo { node: node.clone(), address: address.socket(), state };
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
        for (node, advertised) in self.nodes.linked() {
            let address = advertised.and_then(Address::socket);
            let info = MemberInfo { node: node.clone(), address, state: MemberState::Linked };
            members.insert(node, info);
        }
        members.into_values().collect()
    }

    /// Returns whether the transport's start need not wait for discovery any longer: the first round has finished. If
    /// that round found no peer and one has answered since, the peers that it lists must have been tried too.
    pub(crate) fn has_tried_all(&self) -> bool {
        if !self.first_round.is_settled() {
            return false;
        }
        !self.first_round.is_retrying() || self.nodes.is_empty() || self.all_tried()
    }

    /// Returns whether every known address leads to the local node or to a linked one.
    pub(crate) fn reaches_all(&self) -> bool {
        self.entries.values().all(|entry| self.leads_to_live_node(entry))
    }

    /// Returns the known addresses other than this node's own, and the names that did not resolve. A starting node lists
    /// them in its warning if no peer answers.
    pub(crate) fn other_addresses(&self) -> Vec<String> {
        let others = self.entries.keys().filter(|address| !self.is_own(address));
        others.map(Address::to_string).chain(self.sources.unresolved().map(str::to_owned)).collect()
    }

    /// Returns the seeds. The silent ones are the addresses that lead neither to a linked node nor to the local one,
    /// and the unresolved names. A name with both IP families contributes only the addresses of one, so that each node
    /// is counted once.
    pub(crate) fn seeds(&self) -> Seeds {
        let mut seeds =
            Seeds { silent: self.sources.unresolved().map(str::to_owned).collect(), ..Seeds::default() };
        if self.is_own_seed || self.sources.include_own() {
            seeds.found.insert(self.me.node.clone());
        }
        for (address, entry) in &self.entries {
            if !entry.seed && !self.sources.contains(address) {
                continue;
            }
            if self.is_own(address) {
                seeds.found.insert(self.me.node.clone());
            } else if self.leads_to_live_node(entry) {
                seeds.found.extend(entry.node.clone());
            } else if !self.sources.is_second_family(address, &self.advertise) {
                seeds.silent.push(address.to_string());
            }
        }
        seeds
    }

    /// Returns whether `address` leads to the local node. The IPv4 and the IPv6 loopback address count as one, because
    /// `localhost` resolves to both and a node usually listens on only one of them.
    fn is_own(&self, address: &Address) -> bool {
        let own = |address: &Address| {
            *address == self.advertise || self.entries.get(address).is_some_and(|entry| entry.own)
        };
        let port = address.socket().map_or(0, |address| address.port());
        let localhost = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
            .map(|ip| Address::from(SocketAddr::new(ip, port)));
        own(address) || (localhost.contains(address) && localhost.iter().any(own))
    }

    /// Returns whether the last answer at this address came from the local node or from a linked one.
    fn leads_to_live_node(&self, entry: &Entry) -> bool {
        entry.own || entry.node.as_ref().is_some_and(|node| self.nodes.is_linked(node))
    }

    /// Returns the canonical form of `address`, unless it cannot be dialled or is the advertised one.
    fn dialable(&self, address: impl Into<Address>) -> Option<Address> {
        let address = address.into().canonical();
        if address.is_usable() && address != self.advertise { Some(address) } else { None }
    }

    /// Adds an address that is never forgotten, unless it is this node's advertised address.
    fn add_seed(&mut self, address: Address) {
        if address == self.advertise {
            self.is_own_seed = true;
        } else {
            self.entries.entry(address).or_default().seed = true;
        }
    }

    /// Adds a configured address or name. `every` is the lookup interval of a DNS name, and `None` for a seed.
    fn add_source(&mut self, endpoint: Endpoint, every: Option<Duration>) {
        match endpoint {
            Endpoint::Address(address) => self.add_seed(address.into()),
            Endpoint::Text(address) => self.add_seed(address),
            Endpoint::Name(name) => self.sources.add(name, every),
        }
    }
}

// Outputs.
impl AddressBook {
    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        self.outputs.pop()
    }

    /// Returns whether [`AddressBook::members`] may have changed since the last call.
    pub(crate) fn poll_members_changed(&mut self) -> bool {
        self.outputs.take_members_changed()
    }

    /// Returns the time at which to call [`AddressBook::handle_timeout`] next.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.outputs.timeout()
    }
}
