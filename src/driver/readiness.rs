//! The conditions outside the routing protocol that keep a node from being ready.
//!
//! The routing core is `Ready` as soon as its view agrees, even if that view has one member because every
//! peer refused the link. This gate reports such a node as `Converging` to the application. It never affects
//! the core, so joins and broadcasts keep working.
//!
//! A node that may have a cluster which it has not met is an exception, because its results would look complete. See
//! [`PeerWait`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Serialize;

use super::Driver;
use super::cluster_wait::{ClusterWait, Progress};
use super::outdated::Outdated;
use crate::config::Config;
use crate::delivery::ClosedReason;
use crate::node::{Published, Status};
use crate::runtime::sync::Mutex;
use crate::transport::Problem;
use crate::types::{NodeId, Peer, VecSet};
use crate::view::{Standing, View, ViewHash};

/// The heartbeat intervals after which a disagreement about the view counts as lasting. Peers that disagree send their
/// views after two.
const DISPUTE_HEARTBEATS: u32 = 4;
/// The most nodes that are remembered as running behind a broken link.
const MAX_UNREACHED: usize = 1024;

/// A reason why a node is not ready, or why a check of [`Health`](crate::Health) fails.
///
/// `Display` gives a sentence for an operator. The serialized form has the variant's name in the field
/// `reason`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[serde(tag = "reason", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// The scope has stopped.
    #[error("the scope has stopped")]
    Stopped,
    /// The node has not been ready since it started.
    #[error("the node is still joining the cluster")]
    Starting,
    /// The node cannot take part in the cluster.
    #[error("{problem}")]
    Transport {
        /// The cause.
        problem: Problem,
    },
    /// The cluster has not yet reached [`Config::min_nodes`](crate::Config#structfield.min_nodes).
    #[error("the cluster has {nodes} of the {min_nodes} nodes that min_nodes requires")]
    TooFewNodes {
        /// The number of nodes in this node's view.
        nodes: usize,
        /// The configured minimum.
        min_nodes: usize,
    },
    /// The node is draining.
    #[error("the node is draining")]
    Draining,
    /// The nodes have not yet agreed on the current membership.
    #[error("a membership change is in progress")]
    ViewChange,
    /// The links to some peers make no progress.
    #[error("no response from {}", names(.peers))]
    Suspect {
        /// The silent peers.
        peers: Vec<Peer>,
    },
    /// This node opened a cache with options that differ from those of the running nodes.
    #[error("cache {cache:?} has other options on {}", names(.peers))]
    CacheMismatch {
        /// The name of the cache.
        cache: String,
        /// The nodes with other options.
        peers: Vec<Peer>,
    },
    /// Some partitions of a cache lack a replica or have not reached their assigned owners.
    #[error("cache {cache:?} has {partitions} partitions that are not fully replicated or handed over")]
    CacheHandOver {
        /// The name of the cache.
        cache: String,
        /// The number of such partitions.
        partitions: u32,
    },
    /// No other node could take over this node's records of a cache.
    #[error("no other node can take over the data of cache {cache:?}")]
    CacheOnlyReplica {
        /// The name of the cache.
        cache: String,
    },
    /// The Raft group of a `Strong` cache would lose its majority if one more voter stopped, or a cache that
    /// requires a majority would if this node did.
    #[error("cache {cache:?} would lose the majority of its voters if one more stopped")]
    CacheNoSpareVoter {
        /// The name of the cache.
        cache: String,
    },
    /// Without this node, a cache would have at most half of its `expected_nodes`, and refuse `Sync` writes.
    #[error(
        "cache {cache:?} has {nodes} nodes, and needs more than half of expected_nodes ({expected_nodes}) to write"
    )]
    CacheExpectedNodes {
        /// The name of the cache.
        cache: String,
        /// The number of nodes that have it open.
        nodes: usize,
        /// The configured number.
        expected_nodes: usize,
    },
    /// This node may be on the smaller side of a network split.
    #[error(
        "this node reaches {present} of the {needed} nodes that a majority needs; absent: {}; if they will not \
         return, call Muster::accept_loss",
        names(.absent)
    )]
    Minority {
        /// The voters that are in this node's view.
        present: usize,
        /// The number of them that would be a majority.
        needed: usize,
        /// The nodes that have vanished without a goodbye.
        absent: Vec<Peer>,
    },
    /// A cache or history is outside its majority here, although the scope may have one. It counts only the nodes that
    /// have it open.
    #[error(
        "cache {cache:?} reaches {present} of the {needed} nodes that its majority needs; if the others will not \
         return, call Muster::accept_loss"
    )]
    CacheMinority {
        /// The name of the cache.
        cache: String,
        /// The number of its voters that this node reaches.
        present: usize,
        /// The number of them that would be a majority.
        needed: usize,
    },
    /// This node has met no other, although it has seeds. It may have started on the smaller side of a split.
    #[error("no seed has answered since this node started")]
    StartedAlone,
    /// Partitions that are placed on this node have no owner, because their last acquire has failed.
    #[error("the acquire hook of service {service:?} panics or times out for {partitions} partitions")]
    AcquireFails {
        /// The name of the service.
        service: String,
        /// The number of such partitions.
        partitions: u32,
    },
    /// A cache that requires a majority has it, but some partitions have no owner on this side.
    #[error(
        "cache {cache:?} has {partitions} partitions that wait for their owners; if those will not return, call \
         Muster::accept_loss"
    )]
    CacheLacksOwners {
        /// The name of the cache.
        cache: String,
        /// The number of such partitions.
        partitions: u32,
    },
    /// A service that requires a majority is outside it here, and owns nothing.
    #[error(
        "service {service:?} lacks a majority of its serving nodes; if the others will not return, call \
         Muster::accept_loss"
    )]
    ServiceMinority {
        /// The name of the service.
        service: String,
    },
    /// Actors [fail to start](crate::guide::actors#failing-code), and this node is the likely cause.
    #[error("actors of {service:?} fail to start on this node, in {partitions} partitions")]
    ActorsFail {
        /// The name of the kind of actor.
        service: String,
        /// The number of such partitions.
        partitions: u32,
    },
    /// Partitions of a service, or the states of their actors, are still on their way to this node.
    #[error("this node does not run its whole share of {service:?} yet")]
    ServiceMoving {
        /// The name of the service or of the kind of actor.
        service: String,
    },
    /// This node has refused peers whose release is [too old](crate::guide::upgrade#older-clusters).
    #[error("{}", describe_outdated(.peers))]
    Outdated {
        /// The refused peers.
        peers: Vec<Peer>,
    },
    /// None of this node's seeds has answered, so it [waits for a peer](crate::guide::operations#silent-seeds).
    #[error("no seed has answered, so this node waits for a peer; set min_nodes to 1 if it may start alone")]
    NoPeer,
    /// No node that this one reaches has been ready, and they are at most half of its seeds. It
    /// [waits for more](crate::guide::operations#silent-seeds), because the others may be running out of its reach.
    #[error(
        "a new cluster needs more than half of its seeds, and these have not answered: {}; start them or repair the \
         network; if they will not come, call Muster::accept_loss, or set min_nodes to more than half of the nodes",
        .silent.join(", ")
    )]
    TooFewSeeds {
        /// The addresses and names that lead to no linked node.
        silent: Vec<String>,
    },
    /// The nodes for which the caches, histories and services of the other reasons wait. It is given once one of them
    /// is [presumed dead](crate::guide::failures#missing-nodes).
    #[error(
        "waiting for {}; reconnect them or restart them under these names, because a node with a new name replaces none \
         without accept_replacements; if they have stopped for good, call Muster::accept_loss",
        names(.absent)
    )]
    AwaitsNodes {
        /// The nodes that have vanished without a goodbye.
        absent: Vec<Peer>,
    },
}

fn describe_outdated(peers: &[Peer]) -> String {
    let (noun, verb) = if peers.len() == 1 { ("node", "is") } else { ("nodes", "are") };
    format!("{noun} {} {verb} older than 0.2.0; upgrade the cluster to 0.2.0 first", names(peers))
}

fn names<'a>(peers: impl IntoIterator<Item = &'a Peer>) -> String {
    peers.into_iter().map(|peer| peer.node.as_str()).collect::<Vec<_>>().join(", ")
}

/// A starting node's wait for its first peer, and then [for the rest](ClusterWait). Receipts and cluster-wide results
/// need it to be over.
///
/// ```text
///   Discovering ── too few seeds have answered ──▶ Alone ── enough have, or `accept_loss` ──▶ Over
///        └──────────── the nodes agree, or discovery has ended without seeds ──────────────────┘
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerWait {
    Discovering,
    Alone,
    Over,
}

/// Decides the status that the application sees.
pub(crate) struct ReadinessGate {
    min_nodes: Option<usize>,
    heartbeat_interval: Duration,
    state: Mutex<State>,
    superseded_by: OnceLock<Peer>,
    /// The result of [`Outdated::shuts_out`], which every call to a cache reads.
    is_shut_out: AtomicBool,
    /// False if the [`PeerWait`] is over. It keeps the lock off the path of a broadcast.
    is_waiting: AtomicBool,
}

/// A disagreement between the nodes about the view.
#[derive(Clone, Copy)]
struct Dispute {
    /// This node's view.
    view: ViewHash,
    since: Duration,
}

#[derive(Default)]
struct State {
    problem: Option<Problem>,
    /// True once the node has been ready. From then on the size of the cluster no longer matters.
    started: bool,
    /// True if the transport has promised to report the end of discovery. The node waits for that report, or with peers
    /// for `singleton_timeout`: two nodes that start together could otherwise agree on a view before either has met the
    /// running cluster.
    expects_discovery: bool,
    /// True until that report or the first peer. The transport may still say that this node has started alone, so the
    /// node waits beyond `singleton_timeout`. One with peers must not: they need its vote and its replicas.
    may_start_alone: bool,
    /// True while the node is [`PeerWait::Alone`] for lack of any peer.
    awaits_peer: bool,
    cluster: ClusterWait,
    /// True once all layers have been told of a peer. The view has it earlier, while their results would still lack it.
    has_had_session: bool,
    /// True while a connected peer has not told its capabilities, and so is not in the view yet.
    is_asking: bool,
    outdated: Outdated,
    /// The number of nodes in the latest view.
    nodes: usize,
    dispute: Option<Dispute>,
    /// The nodes that peers have named and this one did not reach, since the nodes last agreed on a view.
    unreached: VecSet<Peer>,
    /// True while a lasting disagreement between other nodes keeps this one from being `Ready`. See
    /// [`ReadinessGate::is_past_waiting`].
    past_waiting: bool,
}

impl State {
    fn is_discovered(&self, published: &Published) -> bool {
        (published.settled && !self.may_start_alone) || !self.expects_discovery
    }

    fn start(&mut self) {
        self.started = true;
        self.cluster.handle_ready();
    }
}

impl ReadinessGate {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            min_nodes: config.min_nodes,
            heartbeat_interval: config.heartbeat_interval,
            state: Mutex::new(State { cluster: ClusterWait::new(config), ..State::default() }),
            superseded_by: OnceLock::new(),
            is_shut_out: AtomicBool::new(false),
            is_waiting: AtomicBool::new(false),
        }
    }

    /// Keeps the node from being ready until the transport reports the end of discovery. A node with peers waits at most
    /// `singleton_timeout`.
    pub(super) fn expect_discovery(&self) {
        self.update(|state| {
            state.expects_discovery = true;
            state.may_start_alone = true;
        });
    }

    /// Notes that discovery has ended.
    pub(super) fn handle_discovery_settled(&self) {
        self.update(|state| state.may_start_alone = false);
    }

    /// Notes that no seed has answered. Returns `true` if the node begins to wait for a peer.
    pub(super) fn handle_started_alone(&self) -> bool {
        self.update(|state| {
            let begins = self.needs_peer() && !state.awaits_peer && !state.started && state.nodes <= 1;
            state.awaits_peer |= begins;
            begins
        })
    }

    /// Notes that all layers have been told of a peer. Returns `true` if the next view may end the wait for one.
    pub(super) fn handle_session(&self) -> bool {
        let mut state = self.state.lock();
        state.has_had_session = true;
        state.awaits_peer
    }

    /// Ends the wait for a peer, because the operator has declared that none will come.
    pub(super) fn accept_loss(&self) {
        self.update(|state| {
            state.awaits_peer = false;
            state.cluster.give_up_seeds();
        });
    }

    pub(super) fn counts_seeds(&self) -> bool {
        self.state.lock().cluster.counts_seeds()
    }

    pub(super) fn awaits_seeds(&self) -> bool {
        !self.state.lock().cluster.lacking_seeds().is_empty()
    }

    /// Returns the reason, if the node has waited for more seeds for `singleton_timeout`.
    pub(super) fn too_few_seeds(&self) -> Option<Reason> {
        let state = self.state.lock();
        let is_waiting = state.nodes > 1 && state.cluster.stage() == PeerWait::Alone;
        is_waiting.then(|| Reason::TooFewSeeds { silent: state.cluster.lacking_seeds().to_vec() })
    }

    /// See [`ClusterWait::is_overdue`].
    pub(super) fn misses_cluster(&self, now: Duration) -> bool {
        self.state.lock().cluster.is_overdue(now)
    }

    /// See [`ClusterWait::is_due`].
    pub(super) fn is_wait_due(&self, now: Duration) -> bool {
        self.state.lock().cluster.is_due(now)
    }

    pub(super) fn expire_wait(&self) {
        self.update(|state| state.cluster.expire());
    }

    fn needs_peer(&self) -> bool {
        self.min_nodes != Some(1)
    }

    #[inline]
    pub(crate) fn peer_wait(&self) -> PeerWait {
        if !self.is_waiting.load(Ordering::Acquire) {
            return PeerWait::Over;
        }
        self.peer_wait_in(&self.state.lock())
    }

    fn peer_wait_in(&self, state: &State) -> PeerWait {
        if state.awaits_peer {
            return PeerWait::Alone;
        }
        // The discovery of a node that is shut out has no end.
        let is_discovering = state.may_start_alone && !self.is_shut_out();
        if is_discovering && self.needs_peer() { PeerWait::Discovering } else { state.cluster.stage() }
    }

    /// Notes the current view, and the seeds for which a new cluster would wait.
    pub(super) fn handle_view(&self, published: &Published, lacking_seeds: Vec<String>, now: Duration) {
        let nodes = published.view.len();
        self.update(|state| {
            state.nodes = nodes;
            state.may_start_alone &= nodes <= 1;
            state.awaits_peer &= nodes <= 1 || !state.has_had_session;
            let is_agreed =
                published.status == Status::Ready && state.is_discovered(published) && !state.is_asking;
            state.cluster.handle_progress(Progress { has_peer: nodes > 1, is_agreed, lacking_seeds }, now);
        });
    }

    /// Records whether a connected peer has yet to tell its capabilities. Returns `true` if that is a change.
    pub(super) fn set_asking(&self, is_asking: bool) -> bool {
        std::mem::replace(&mut self.state.lock().is_asking, is_asking) != is_asking
    }

    /// Records a peer that is older than 0.2.0. Returns `true` if it is new.
    pub(super) fn handle_outdated(&self, peer: &Peer) -> bool {
        self.update(|state| state.outdated.insert(peer))
    }

    /// Forgets the outdated peer with this name, if there is one.
    pub(super) fn forget_outdated(&self, node: &NodeId) {
        self.update(|state| state.outdated.remove(node));
    }

    /// Changes the state, and decides again whether this node is shut out, and whether it waits for a peer.
    fn update<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.is_shut_out.store(state.outdated.shuts_out(state.nodes), Ordering::Release);
        self.is_waiting.store(self.peer_wait_in(&state) != PeerWait::Over, Ordering::Release);
        result
    }

    /// Returns the refused peers that are older than 0.2.0.
    pub(crate) fn outdated(&self) -> Vec<Peer> {
        self.state.lock().outdated.peers()
    }

    /// Returns `true` if this node must not serve, because it has been started into an older cluster.
    #[inline]
    pub(crate) fn is_shut_out(&self) -> bool {
        self.is_shut_out.load(Ordering::Acquire)
    }

    #[cfg(feature = "cache")]
    pub(super) fn may_start_alone(&self) -> bool {
        let state = self.state.lock();
        state.may_start_alone || state.awaits_peer || !state.cluster.lacking_seeds().is_empty()
    }

    /// Notes that a peer's view has a node that this one does not reach.
    pub(super) fn handle_missing_link(&self, missing: &Peer) {
        let mut state = self.state.lock();
        state.unreached.retain(|peer| peer.node != missing.node);
        if state.unreached.len() < MAX_UNREACHED {
            state.unreached.insert(missing.clone());
        }
    }

    /// Returns the nodes that were running behind a broken link, while the nodes still disagree about the view.
    pub(super) fn unreached(&self) -> VecSet<Peer> {
        self.state.lock().unreached.clone()
    }

    /// Notes that another incarnation has taken over this node's name. The first one is kept.
    pub(super) fn handle_superseded(&self, by: &Peer) {
        let _ = self.superseded_by.set(by.clone());
    }

    pub(super) fn superseded_by(&self) -> Option<&Peer> {
        self.superseded_by.get()
    }

    /// Returns the status of `published` as the application sees it.
    pub(crate) fn status_of(&self, published: &Published) -> Status {
        if published.status != Status::Ready {
            return published.status;
        }
        let mut state = self.state.lock();
        state.dispute = None;
        state.unreached.clear();
        state.past_waiting = false;
        let has_nodes = !state.awaits_peer && self.has_enough_nodes(&state, published);
        let joined = state.started || (state.is_discovered(published) && has_nodes);
        if !joined || state.problem.is_some() || state.is_asking || self.is_shut_out() {
            return Status::Converging;
        }
        state.start();
        state.outdated.handle_ready(published.view.len());
        Status::Ready
    }

    /// Returns `true` if the view is large enough for a first start. A view that [`Self::handle_view`] has yet to get
    /// may lack seeds.
    fn has_enough_nodes(&self, state: &State, published: &Published) -> bool {
        let nodes = published.view.len();
        let has_seeds = nodes == state.nodes.max(1) && state.cluster.lacking_seeds().is_empty();
        nodes >= self.min_nodes.unwrap_or(1) && (has_seeds || !state.cluster.counts_seeds())
    }

    /// Returns `true` if the nodes keep disagreeing about the view, although this one reaches them all. A link between
    /// two others is then broken, and waiting for the agreement cannot help.
    pub(crate) fn is_past_waiting(&self) -> bool {
        self.state.lock().past_waiting
    }

    /// Tracks how long the nodes have disagreed about the view. After a few heartbeats, a node that reaches them all
    /// [is past waiting](Self::is_past_waiting), and counts as started although it is not `Ready`. Returns `true` if
    /// that state has changed.
    pub(super) fn handle_timeout(&self, published: &Published, now: Duration) -> bool {
        if published.status == Status::Ready || !published.settled || published.superseded {
            return false;
        }
        let mut state = self.state.lock();
        let dispute = match state.dispute {
            Some(dispute) if dispute.view == published.hash => dispute,
            Some(_) | None => Dispute { view: published.hash, since: now },
        };
        state.dispute = Some(dispute);
        let has_lasted = now >= dispute.since + self.heartbeat_interval * DISPUTE_HEARTBEATS;
        let has_nodes = state.started || self.has_enough_nodes(&state, published);
        let past_waiting = has_lasted && has_nodes && state.unreached.is_empty() && state.problem.is_none();
        if past_waiting {
            state.start();
        }
        let was_past_waiting = std::mem::replace(&mut state.past_waiting, past_waiting);
        past_waiting != was_past_waiting
    }

    /// Returns the reasons why a running node cannot take part in the cluster. A view change is not one of them.
    pub(super) fn obstacles(&self, published: &Published) -> Vec<Reason> {
        let status = self.status_of(published);
        let state = self.state.lock();
        let name_taken = self.superseded_by().map(|by| Problem::NameTaken { by: by.clone() });
        let problem = name_taken.or_else(|| state.problem.clone());
        let mut reasons = Vec::new();
        if let Some(problem) = problem {
            reasons.push(Reason::Transport { problem });
        }
        if self.is_shut_out() {
            reasons.push(Reason::Outdated { peers: state.outdated.peers() });
        }
        let nodes = published.view.len();
        let min_nodes = self.min_nodes.unwrap_or(1);
        if !state.started && nodes < min_nodes {
            reasons.push(Reason::TooFewNodes { nodes, min_nodes });
        } else if state.awaits_peer && reasons.is_empty() {
            reasons.push(Reason::NoPeer);
        } else if !state.may_start_alone && reasons.is_empty() {
            let silent = state.cluster.lacking_seeds().to_vec();
            reasons.extend((!silent.is_empty()).then_some(Reason::TooFewSeeds { silent }));
        }
        if !state.started && status != Status::Ready && reasons.is_empty() {
            reasons.push(Reason::Starting);
        }
        reasons
    }

    /// Records the transport's current problem. Returns `true` if it differs from the previous one.
    pub(super) fn set_problem(&self, problem: Option<&Problem>) -> bool {
        let previous = std::mem::replace(&mut self.state.lock().problem, problem.cloned());
        previous.as_ref() != problem
    }
}

pub(super) fn log_view_change(driver: &Driver, before: &View, after: &View) {
    let joined = names(after.peers().filter(|peer| !before.contains(peer)));
    let left = names(before.peers().filter(|peer| !after.contains(peer)));
    let draining = after.iter().filter(|(_, standing)| *standing == Standing::Draining);
    let draining = names(draining.map(|(peer, _)| peer));
    let node = &driver.node.me().node;
    let nodes = after.len();
    tracing::info!(scope = driver.scope, %node, nodes, joined, left, draining, "cluster membership changed");
}

/// Ends every membership if another process takes over this node's name: no broadcast would reach them again.
pub(super) async fn close_members_if_superseded(driver: Arc<Driver>) {
    if driver.state.subscribe().wait_for(|state| state.superseded).await.is_ok() {
        let node = driver.node.me();
        tracing::error!(scope = driver.scope, %node, "another process has taken over this node's name");
        driver.update(|_, _| driver.close_members(ClosedReason::Superseded));
    }
}
