//! A discrete-event simulation of cache nodes and their network.
//!
//! A step injects a fault, begins an operation or advances time. Deliveries, link reports and view changes
//! are events in a queue ordered by time and then by insertion. Their delays are hashes of the seed and the
//! link instead of draws from a shared generator, so removing a step leaves most other delays unchanged,
//! which helps shrinking. The routing protocol is not simulated: a node's view follows its links after a
//! delay.

mod checks;
mod effects;
pub(super) mod expiry;
pub(super) mod fencing;
pub(super) mod harness;
mod operator;
mod steps;
mod time;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::links::{Frame, Links};
use super::oracle::{Kind, Op, OpKind, Oracle, Requirement, Tally, class_of, describe_op};
use super::step::{Place, ReadKind, Step, WriteKind};
use crate::cache::node::codec::body::{Body, BodyWriter};
use crate::cache::node::{CacheEffect, CacheMessage, CacheNode, Message, Output, PartitionStatus, Shard};
use crate::cache::operation::{Command, Operation, Options, Outcome, ReadCommand, ReadOp, Reply, WriteOp};
use crate::cache::replica::{Budget, CacheEvent, OwnerState, ReplicaMessage, Rules};
use crate::cache::store::Store;
use crate::cache::{
    CacheConfig, CacheError, Epoch, PartitionId, ReadMode, Record, RecordPattern, Term, Version, WriteMode,
};
use crate::config::Zone;
use crate::ring::{Ring, RingConfig};
use crate::testing::kit::{Checked, End};
use crate::testing::oracle::Violation;
use crate::transport::Lane;
use crate::types::{Incarnation, NodeId, Peer};

/// The time after which the transport drops a blocked link.
const BLOCKED_LINK_TIMEOUT: Duration = Duration::from_millis(1500);
/// More messages than this in flight count as a message storm.
const MAX_IN_FLIGHT: usize = 20_000;
/// More inputs than this at one node in one instant count as a livelock.
const MAX_INPUTS_PER_INSTANT: u32 = 20_000;
/// The results of tickets from this one up go to [`Cluster::completions`] instead of the oracle.
const FIRST_OWN_TICKET: u64 = 1 << 40;
/// The rate of a clock that does not drift.
const EXACT_RATE: u128 = 1000;

/// The initial conditions of a run.
#[derive(Clone, Debug)]
pub(super) struct Setup {
    pub(super) kind: Kind,
    pub(super) places: usize,
    /// The number of places that start at the beginning.
    pub(super) first: usize,
    pub(super) keys: u8,
    pub(super) sessions: u8,
    pub(super) shards: u32,
    pub(super) config: Arc<CacheConfig>,
    /// The timeout of an operation, in milliseconds.
    pub(super) timeout_ms: u64,
    /// The bytes of padding in each record.
    pub(super) padding: usize,
    /// The largest random delay of a frame, in milliseconds.
    pub(super) delay: u64,
    /// The largest random delay between a link report and the view change, in milliseconds.
    pub(super) view_delay: u64,
    /// Whether clocks drift by up to 3%, one frame in 50 is up to 200 ms late, and one broken link in three is
    /// detected up to 2.2 s late.
    pub(super) erratic: bool,
    /// False if writes bypass the oracle, which then cannot judge the contents of replicas.
    pub(super) oracle_knows_writes: bool,
    pub(super) rules: Rules,
    /// The seed of the whole run, from which the zones follow.
    pub(super) zone_seed: u64,
    pub(super) seed: u64,
}

impl Setup {
    /// Returns the conditions for a caller that chooses the faults itself: all nodes start, each with one shard.
    fn scripted(places: usize, config: CacheConfig, rules: Rules, seed: u64) -> Self {
        Self {
            kind: Kind::Wild,
            places,
            first: places,
            keys: 1,
            sessions: 1,
            shards: 1,
            config: Arc::new(config),
            timeout_ms: 4000,
            padding: 0,
            delay: 8,
            view_delay: 250,
            erratic: false,
            oracle_knows_writes: true,
            rules,
            zone_seed: seed,
            seed,
        }
    }
}

/// An operation that awaits its response.
#[derive(Clone, Copy, Debug)]
struct PendingOp {
    /// Its index in the oracle.
    op: usize,
    /// In global time.
    deadline: Duration,
}

/// One place: a node name, and the incarnation that runs under it.
#[derive(Debug)]
struct Slot {
    id: NodeId,
    incarnation: u64,
    running: bool,
    /// The global time at which this node's clock read zero.
    clock_origin: Duration,
    /// The speed of this node's clock, in thousandths of the global one.
    clock_rate: u128,
    /// The node gets no input before this time. Its clock keeps running.
    paused_until: Duration,
    /// One node per shard. Empty while the cache is closed.
    nodes: Vec<CacheNode>,
    openings: u32,
    draining: bool,
    view: BTreeSet<Peer>,
    settled: bool,
    /// The pending operations, by ticket.
    waiting: BTreeMap<u64, PendingOp>,
    /// The partitions that this node serves. Updated at the end of an input.
    serves: BTreeMap<u32, Served>,
    /// The partitions for which this node has seen another primary.
    knows: BTreeSet<u32>,
    /// The largest view of this incarnation.
    most_seen: usize,
    /// True if the node was last told that its view is not agreed.
    is_disputed: bool,
    /// The global time of the last input.
    last_input: Duration,
    /// The number of inputs at that instant.
    inputs_at_once: u32,
}

/// The epoch in which a primary serves a partition.
#[derive(Debug)]
struct Served {
    epoch: Epoch,
    owners: usize,
    /// The number of owners in the epoch before, if the primary has kept serving since then.
    former_owners: Option<usize>,
}

impl Slot {
    /// Returns the first global time at which this node's clock reads at least `local`.
    fn global(&self, local: Duration) -> Duration {
        let nanos = (local.as_nanos() * EXACT_RATE).div_ceil(self.clock_rate);
        self.clock_origin + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

#[derive(Clone, Debug)]
enum Event {
    Connect(usize, usize),
    Up { at: usize, of: usize, session: u32 },
    Down { at: usize, of: usize, session: u32 },
    Suspect { from: usize, to: usize, session: u32 },
    Deliver { from: usize, to: usize, lane: usize, session: u32 },
    View { at: usize, incarnation: u64 },
    Settle { at: usize, incarnation: u64 },
    Leave { at: usize, incarnation: u64 },
}

/// Cache nodes in a network that the schedule controls. Every step returns the first violation that it
/// caused.
#[derive(Debug)]
pub(super) struct Cluster {
    setup: Setup,
    slots: Vec<Slot>,
    links: Links,
    events: BTreeMap<(Duration, u64), Event>,
    oracle: Oracle,
    now: Duration,
    /// The number of events scheduled so far, which orders the events of one instant.
    order: u64,
    /// The last ticket assigned to an operation.
    tickets: u64,
    /// A hash of every delivered message and every response.
    trace: u64,
    /// In a `Whole` run, the number of crashes allowed until the cluster is next at rest.
    crash_budget: usize,
    /// The number of crashes since the cluster was last at rest.
    crashes_spent: usize,
    /// The number of inputs that the nodes have handled.
    inputs: u64,
    /// The partitions for which the operator has accepted data loss.
    loss_accepted: BTreeSet<u32>,
    /// The partitions for which a node has reported data loss, with the records that they kept.
    loss_reported: BTreeMap<PartitionId, u64>,
    /// The ticket, time and result of each operation that ended and is not checked by the oracle.
    completions: Vec<(u64, Duration, Result<Reply, CacheError>)>,
    /// True if every node that starts opens the cache at once.
    pub(super) healing: bool,
    /// True if a drained node keeps running once it has closed its cache.
    lingers: bool,
    /// True if a broken link refuses dials, so that the majority takes the node behind it for dead.
    refuses_dials: bool,
    log: Option<Vec<String>>,
    /// Rings by the places on them. Building one costs more than most steps do.
    rings: RefCell<BTreeMap<Vec<usize>, Ring>>,
}

fn broken(promise: &'static str, what: String) -> Checked {
    Err(Violation::new(promise, what))
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

// Construction and getters.
impl Cluster {
    pub(super) fn new(setup: Setup) -> Self {
        let slot = |place: usize| {
            NodeId::new(format!("n{place}")).ok().map(|id| Slot {
                id,
                incarnation: 0,
                running: false,
                clock_origin: Duration::ZERO,
                clock_rate: EXACT_RATE,
                paused_until: Duration::ZERO,
                nodes: Vec::new(),
                openings: 0,
                draining: false,
                view: BTreeSet::new(),
                settled: false,
                waiting: BTreeMap::new(),
                serves: BTreeMap::new(),
                knows: BTreeSet::new(),
                most_seen: 0,
                is_disputed: false,
                last_input: Duration::ZERO,
                inputs_at_once: 0,
            })
        };
        let config = &setup.config;
        let oracle =
            Oracle::new(setup.kind, config.table.is_set(), config.partitions, usize::from(setup.sessions));
        Self {
            slots: (0..setup.places).filter_map(slot).collect(),
            links: Links::closed(setup.places),
            events: BTreeMap::new(),
            oracle,
            now: Duration::from_secs(1000),
            order: 0,
            tickets: 0,
            trace: 0,
            crash_budget: 0,
            crashes_spent: 0,
            inputs: 0,
            loss_accepted: BTreeSet::new(),
            loss_reported: BTreeMap::new(),
            completions: Vec::new(),
            healing: false,
            lingers: false,
            refuses_dials: false,
            log: None,
            rings: RefCell::default(),
            setup,
        }
    }

    /// Starts the first nodes and gives them 3 s to form a cluster.
    pub(super) fn boot(&mut self) -> Checked {
        for place in 0..self.setup.first {
            self.start(place)?;
        }
        self.run_for(ms(3000))
    }

    /// Logs every step, message and response from now on.
    pub(super) fn keep_log(&mut self) {
        self.log = Some(Vec::new());
    }

    pub(super) fn log(&self) -> &[String] {
        self.log.as_deref().unwrap_or_default()
    }

    fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            let at = self.now.as_secs_f64();
            log.push(format!("{at:10.4} {}", text()));
        }
    }

    pub(super) fn setup(&self) -> &Setup {
        &self.setup
    }

    pub(super) fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    pub(super) fn tally(&self) -> Tally {
        self.oracle.tally()
    }

    pub(super) fn trace(&self) -> u64 {
        self.trace
    }

    pub(super) fn inputs(&self) -> u64 {
        self.inputs
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn is_running(&self, place: usize) -> bool {
        self.slots[place].running
    }

    pub(super) fn is_open(&self, place: usize) -> bool {
        !self.slots[place].nodes.is_empty()
    }

    pub(super) fn is_draining(&self, place: usize) -> bool {
        self.slots[place].draining
    }

    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        let link = self.links.link(a, b).0;
        link.cut || link.blocked != [false; 2]
    }

    pub(super) fn waiting(&self) -> usize {
        self.slots.iter().map(|slot| slot.waiting.len()).sum()
    }

    fn peer(&self, place: usize) -> Peer {
        let slot = &self.slots[place];
        Peer::new(slot.id.clone(), Incarnation::new(slot.incarnation).unwrap_or(Incarnation::MIN))
    }

    /// Returns the time on the clock of the node at `place`.
    fn local(&self, place: usize) -> Duration {
        let slot = &self.slots[place];
        let nanos = self.now.saturating_sub(slot.clock_origin).as_nanos() * slot.clock_rate / EXACT_RATE;
        Duration::from_nanos(nanos as u64)
    }

    fn is_paused(&self, place: usize) -> bool {
        self.slots[place].paused_until > self.now
    }

    fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        PartitionId::all(self.setup.config.partitions)
    }

    fn node(&self, place: usize, partition: PartitionId) -> Option<&CacheNode> {
        self.slots[place].nodes.get((partition.get() % self.setup.shards) as usize)
    }

    pub(super) fn status(&self, place: usize, partition: PartitionId) -> Option<PartitionStatus> {
        self.node(place, partition).map(|node| node.status(partition))
    }

    pub(super) fn store(&self, place: usize, partition: PartitionId) -> Option<(&Store, bool)> {
        self.node(place, partition)?.store(partition)
    }

    /// Returns a number in `0..=most` that depends only on the seed and the arguments. `what` is a different
    /// constant for each kind of delay or choice.
    fn draw(&self, what: u64, a: usize, b: usize, n: u64, most: u64) -> u64 {
        let mut bytes = [0; 32];
        for (at, number) in [what, a as u64, b as u64, n].into_iter().enumerate() {
            bytes[at * 8..][..8].copy_from_slice(&number.to_le_bytes());
        }
        xxh3_64_with_seed(&bytes, self.setup.seed) % (most + 1)
    }

    /// Like [`Self::draw`], for the milliseconds until a node detects that a session has ended.
    fn detection_delay(&self, what: u64, a: usize, b: usize, n: u64, most: u64) -> u64 {
        let is_late = self.setup.erratic && self.draw(23, a, b, n, 2) == 0;
        self.draw(what, a, b, n, if is_late { most + 2200 } else { most })
    }

    fn at(&mut self, when: Duration, event: Event) {
        self.order += 1;
        self.events.insert((when, self.order), event);
    }

    fn later(&mut self, millis: u64, event: Event) {
        self.at(self.now + ms(millis), event);
    }

    /// Returns the zone of `peer`, which is an incarnation of the node at `place`.
    fn zone(&self, place: usize, peer: &Peer) -> Option<Zone> {
        Zone::new(&super::zone_of(self.setup.zone_seed, place, peer.incarnation.get())?).ok()
    }

    /// Reorders `places`: the first of each zone, then the second of each, and so on.
    fn interleave_zones(&self, places: Vec<usize>) -> Vec<usize> {
        let mut seen = Vec::new();
        let mut ranked = Vec::new();
        for place in places {
            let zone = self.zone(place, &self.peer(place));
            let rank = seen.iter().filter(|earlier| Some(*earlier) == zone.as_ref()).count();
            ranked.push((rank, place));
            seen.extend(zone);
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, place)| place).collect()
    }

    /// Returns the places that the ring and the zones assign to a partition, primary first.
    fn wanted(&self, partition: PartitionId) -> Vec<usize> {
        let takes_part = |place: &usize| self.is_open(*place) && !self.slots[*place].draining;
        let places: Vec<usize> = (0..self.len()).filter(takes_part).collect();
        let mut rings = self.rings.borrow_mut();
        let ring = rings.entry(places).or_insert_with_key(|places| {
            Ring::of(places.iter().map(|p| self.slots[*p].id.clone()), RingConfig::default())
        });
        let key = partition.ring_key(&self.setup.config.name);
        let owners = ring.owners(key, self.len());
        let place = |id: &NodeId| self.slots.iter().position(|slot| slot.id == *id);
        let mut wanted = self.interleave_zones(owners.into_iter().filter_map(place).collect());
        wanted.truncate(self.setup.config.replicas);
        wanted
    }

    /// Describes why a partition lacks its full set of active owners, or returns `None` if it has them.
    pub(super) fn missing(&self, partition: PartitionId) -> Option<String> {
        let wanted = self.wanted(partition);
        let Some(first) = wanted.first() else { return Some("no node takes part".into()) };
        let serving: Vec<usize> =
            (0..self.len()).filter(|p| self.status(*p, partition).is_some_and(|s| s.serving)).collect();
        if serving != [*first] {
            return Some(format!("served by {serving:?}, wanted {wanted:?}"));
        }
        let status = self.status(*first, partition)?;
        let owners: BTreeSet<&Peer> = status.owners.iter().collect();
        let peers: Vec<Peer> = wanted.iter().map(|place| self.peer(*place)).collect();
        if owners != peers.iter().collect() || status.owners.len() != peers.len() {
            return Some(format!("owners {:?}, wanted {peers:?}", status.owners));
        }
        let active = |place: &usize| {
            let owner = self.status(*place, partition);
            owner.is_some_and(|s| s.state == OwnerState::Active && s.epoch == status.epoch)
        };
        wanted.iter().find(|p| !active(p)).map(|place| {
            format!(
                "n{place} of {wanted:?} is not active in {:?}: {:?}",
                status.epoch,
                self.status(*place, partition)
            )
        })
    }

    fn views_agree(&self) -> bool {
        let running: BTreeSet<Peer> =
            (0..self.len()).filter(|p| self.is_running(*p)).map(|p| self.peer(p)).collect();
        self.slots.iter().all(|slot| !slot.running || slot.view == running)
    }

    /// True if all views agree and every partition has its full set of active owners.
    pub(super) fn is_fully_replicated(&self) -> bool {
        self.views_agree() && self.partitions().all(|partition| self.missing(partition).is_none())
    }

    /// Describes why the cluster is not at rest.
    pub(super) fn describe_unrest(&self) -> String {
        let missing =
            self.partitions().find_map(|p| self.missing(p).map(|why| format!("partition {p}: {why}")));
        missing.unwrap_or_else(|| {
            let views: Vec<_> = self.slots.iter().map(|s| &s.view).collect();
            format!("{} messages in flight, views: {views:?}", self.links.in_flight())
        })
    }

    /// Describes every node and replica, for a failure report.
    pub(super) fn describe(&self) -> String {
        let mut text = format!("at {:.4}, {} in flight\n", self.now.as_secs_f64(), self.links.in_flight());
        for (place, slot) in self.slots.iter().enumerate() {
            let state = match (slot.running, slot.nodes.is_empty(), slot.draining) {
                (false, ..) => "dead",
                (_, true, _) => "closed",
                (.., true) => "draining",
                _ => "open",
            };
            let view = &slot.view;
            let settled = slot.settled;
            text.push_str(&format!(
                "n{place}#{} {state} settled {settled}, view {view:?}\n",
                slot.incarnation
            ));
            for readiness in slot.nodes.iter().map(|node| node.readiness()).filter(|it| !it.is_ready()) {
                text.push_str(&format!("  not ready: {readiness:?}\n"));
            }
            for partition in self.partitions() {
                let Some(status) = self.status(place, partition) else { continue };
                let store = self.store(place, partition);
                let PartitionStatus { state, serving, epoch, owners, wanted, lag, .. } = &status;
                text.push_str(&format!(
                    "  partition {partition}: {state:?}{}, epoch {epoch:?}, owners {owners:?}, \
                     wanted {wanted:?}, lag {lag:?}, {:?}\n",
                    if *serving { " SERVING" } else { "" },
                    store.map(|(store, active)| {
                        let tombstones = (store.tombstones(), store.purged_through());
                        (active, store.applied(), store.digest(), tombstones)
                    })
                ));
            }
        }
        text
    }
}
