//! The conditions outside the routing protocol that keep a node from being ready.
//!
//! The routing core is `Ready` as soon as its view agrees, even if that view has one member because every
//! peer refused the link. This gate reports such a node as `Converging` to the application. It never affects
//! the core, so joins and broadcasts keep working.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use super::Driver;
use crate::delivery::ClosedReason;
use crate::node::{Published, Status};
use crate::transport::Problem;
use crate::types::Peer;
use crate::view::{Standing, View, ViewHash};

/// The heartbeat intervals after which a disagreement about the view counts as lasting. Peers that disagree send their
/// views after two.
const DISPUTE_HEARTBEATS: u32 = 4;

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
    /// The Raft group of a `Strong` cache would lose its majority if one more voter stopped, or a cache with
    /// `require_majority` would if this node did.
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
    #[error("this node reaches {present} of the {needed} nodes that a majority needs; absent: {}", names(.absent))]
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
    /// A cache with `require_majority` has the majority, but some partitions have no owner on this side.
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
    /// A service with `require_majority` is outside its majority here, and owns nothing.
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
}

fn names<'a>(peers: impl IntoIterator<Item = &'a Peer>) -> String {
    peers.into_iter().map(|peer| peer.node.as_str()).collect::<Vec<_>>().join(", ")
}

/// Decides the status that the application sees.
#[derive(Default)]
pub(super) struct Gate {
    problem: Option<Problem>,
    /// True once the node has been ready. From then on the size of the cluster no longer matters.
    started: bool,
    /// True if the transport has promised to report the end of discovery. The node is not ready before then:
    /// two nodes that start together could otherwise agree on a view before either has met the running
    /// cluster.
    pub(super) expects_discovery: bool,
    /// The view on which the nodes disagree, and since when.
    dispute: Option<(ViewHash, Duration)>,
    /// True if a peer has named a node that this one does not reach, since they last agreed.
    pub(super) lacks_link: bool,
    /// See [`Driver::is_past_waiting`].
    past_waiting: bool,
}

impl Driver {
    /// Returns the status of `published` as the application sees it.
    pub(crate) fn status_of(&self, published: &Published) -> Status {
        if published.status != Status::Ready {
            return published.status;
        }
        let mut gate = self.gate.lock();
        (gate.dispute, gate.lacks_link, gate.past_waiting) = (None, false, false);
        let discovered = published.settled || !gate.expects_discovery;
        let joined = gate.started || (discovered && published.view.len() >= self.config.min_nodes);
        let ready = joined && gate.problem.is_none();
        gate.started |= ready;
        if ready { Status::Ready } else { Status::Converging }
    }

    /// Returns `true` if the nodes keep disagreeing about the view, although this one reaches them all. A link between
    /// two others is then broken, and waiting for the agreement cannot help.
    pub(crate) fn is_past_waiting(&self) -> bool {
        self.gate.lock().past_waiting
    }

    /// Lets a node that [is past waiting](Driver::is_past_waiting) serve.
    pub(super) fn dispute_timer(&self) {
        let (published, now) = (self.node.published(), self.now());
        if published.status == Status::Ready || !published.settled || published.superseded {
            return;
        }
        let mut gate = self.gate.lock();
        gate.dispute.take_if(|(view, _)| *view != published.hash);
        let (_, since) = *gate.dispute.get_or_insert((published.hash, now));
        let has_lasted = now >= since + self.config.heartbeat_interval * DISPUTE_HEARTBEATS;
        let has_nodes = gate.started || published.view.len() >= self.config.min_nodes;
        let past_waiting = has_lasted && has_nodes && !gate.lacks_link && gate.problem.is_none();
        gate.started |= past_waiting;
        let changed = std::mem::replace(&mut gate.past_waiting, past_waiting) != past_waiting;
        drop(gate);
        if changed {
            self.publish_change();
        }
    }

    /// Returns the reasons why this node cannot take part in the cluster. A view change is not one of them.
    pub(crate) fn obstacles(&self) -> Vec<Reason> {
        if self.is_stopped() {
            return vec![Reason::Stopped];
        }
        let published = self.node.published();
        let status = self.status_of(&published);
        let gate = self.gate.lock();
        let name_taken = self.superseded_by().map(|by| Problem::NameTaken { by: by.clone() });
        let problem = name_taken.or_else(|| gate.problem.clone());
        let mut reasons: Vec<Reason> =
            problem.map(|problem| Reason::Transport { problem }).into_iter().collect();
        let (nodes, min_nodes) = (published.view.len(), self.config.min_nodes);
        if !gate.started && nodes < min_nodes {
            reasons.push(Reason::TooFewNodes { nodes, min_nodes });
        }
        if !gate.started && status != Status::Ready && reasons.is_empty() {
            reasons.push(Reason::Starting);
        }
        reasons
    }

    pub(super) fn transport_problem(&self, problem: Option<Problem>) {
        if let Some(Problem::NameTaken { by }) = &problem {
            // The core yields only to a later incarnation, but the transport may have chosen an earlier one.
            let me = self.node.me();
            let by = Peer::new(me.node.clone(), by.incarnation.max(me.incarnation.next()));
            self.update(|node, wire| node.handle_peer_up(by, wire, self.now()));
            return;
        }
        let previous = std::mem::replace(&mut self.gate.lock().problem, problem.clone());
        if previous == problem {
            return;
        }
        let node = &self.node.me().node;
        match problem {
            Some(problem) => tracing::warn!(scope = self.scope, %node, %problem, "not ready"),
            None => tracing::info!(scope = self.scope, %node, "the transport has recovered"),
        }
        self.publish_change();
    }

    pub(super) fn log_view_change(&self, before: &View, after: &View) {
        let joined = names(after.peers().filter(|peer| !before.contains(peer)));
        let left = names(before.peers().filter(|peer| !after.contains(peer)));
        let draining = after.iter().filter(|(_, standing)| *standing == Standing::Draining);
        let draining = names(draining.map(|(peer, _)| peer));
        let (node, nodes) = (&self.node.me().node, after.len());
        tracing::info!(scope = self.scope, %node, nodes, joined, left, draining, "cluster membership changed");
    }
}

/// Ends every membership if another process takes over this node's name: no broadcast would reach them again.
pub(super) async fn close_members_if_superseded(driver: Arc<Driver>) {
    if driver.state.subscribe().wait_for(|state| state.superseded).await.is_ok() {
        let node = driver.node.me();
        tracing::error!(scope = driver.scope, %node, "another process has taken over this node's name");
        driver.update(|_, _| driver.close_members(ClosedReason::Superseded));
    }
}
