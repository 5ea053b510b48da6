//! The outputs of the state machine: effects for the driver, and events for observers.
//!
//! Requests to transmit, to work and to reload the published state are level-triggered and coalesce, so they
//! need bounded memory however slowly the driver polls. Join results are never dropped. Events go into a
//! bounded queue that drops the oldest.

use std::collections::VecDeque;

use crate::types::{Group, NodeId, Peer, VecSet};

use super::hashing::shrink_queue;
use super::relay::Settled;

/// Correlates a pending join or broadcast with its result. The caller chooses it and must not reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The immediate result of [`super::Node::join`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinStart<M> {
    /// The member was added to the group.
    Joined,
    /// The member was already in the group and keeps its earlier handle.
    AlreadyMember,
    /// The join waits for the router to acknowledge the claim, which registers this node for the group. The result
    /// arrives as [`Effect::Joined`].
    Waiting,
    /// Initial discovery has not finished. Retry with the returned handle once it has.
    Unsettled(M),
    /// The join was refused, and no state has changed.
    Refused(JoinRefused),
}

/// The reason why a join failed. The member was not added.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum JoinRefused {
    /// The group's router did not acknowledge the claim within the join timeout.
    RouterUnreachable {
        /// The router that the claim was last sent to.
        router: NodeId,
    },
    /// This node is draining: it is handing the groups that it routes to the other nodes.
    Draining,
    /// A later incarnation of this node has replaced it.
    Superseded,
}

/// An action that the driver must perform.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Messages may be pending for this peer: call [`super::Node::poll_outbound`] for each lane until it returns
    /// `None`.
    Transmit(Peer),
    /// Background work is pending: call [`super::Node::work`] until it returns `false`.
    Work,
    /// A pending join has completed.
    Joined {
        /// The ticket that was passed to the join.
        ticket: Ticket,
        /// `Ok` if the member is now in the group.
        result: Result<(), JoinRefused>,
    },
    /// The published state (the node's view, status and connections) has changed.
    Changed,
    /// A broadcast's receipt is available: every recipient that is neither suspect nor down has acknowledged it.
    Settled(Settled),
    /// Broadcasts are held for batching, or some have yet to stop waiting for a disconnected peer: yield to the other
    /// runnable tasks, then call [`super::Node::release`].
    Release,
    /// Capacity may have been freed: retry the broadcasts that were refused as busy.
    Room,
    /// An event to pass on to observers.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "exported by `testing`"))]
    Event(NodeEvent),
}

/// A state change of interest to applications and monitoring.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NodeEvent {
    /// A peer has connected.
    PeerUp(Peer),
    /// A peer has disconnected.
    PeerDown(Peer),
    /// A peer's link has stopped making progress.
    PeerSuspect(Peer),
    /// A suspect link has recovered without losing frames.
    PeerResumed(Peer),
    /// The group has gained its first local member.
    Occupied(Group),
    /// The group has lost its last local member.
    Vacant(Group),
    /// A later incarnation of this node is in the cluster. This one refuses joins and never becomes `Ready`
    /// again.
    Superseded {
        /// The later incarnation.
        by: Peer,
    },
    /// The view of `peer` contains a node that this node has no link to. Broadcasts are flooded while this
    /// partial network partition lasts.
    Partitioned {
        /// The peer that reported its view.
        peer: NodeId,
        /// The node that is unreachable from here.
        missing: Peer,
    },
}

/// Capacity of the event queue. On overflow, the oldest event is dropped and counted.
const MAX_EVENTS: usize = 4096;

/// The pending effects of all components except the relay. Repeated requests coalesce.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Effects {
    joined: VecDeque<(Ticket, Result<(), JoinRefused>)>,
    changed: bool,
    transmit: VecSet<Peer>,
    work: bool,
    events: VecDeque<NodeEvent>,
    /// Number of events dropped on overflow since the driver last took this count.
    events_lost: u64,
}

impl Effects {
    pub(crate) fn joined(&mut self, ticket: Ticket, result: Result<(), JoinRefused>) {
        self.joined.push_back((ticket, result));
    }

    /// Tells the driver to reload the node's published view, status and connections.
    pub(crate) fn changed(&mut self) {
        self.changed = true;
    }

    /// Asks the driver to poll and send the messages for `peer`.
    pub(crate) fn transmit(&mut self, peer: &Peer) {
        if !self.transmit.contains(peer) {
            self.transmit.insert(peer.clone());
        }
    }

    /// Withdraws the request to transmit to a peer that has disconnected.
    pub(crate) fn forget(&mut self, peer: &Peer) {
        self.transmit.remove(peer);
    }

    /// Asks the driver to run the node's background work.
    pub(crate) fn work(&mut self) {
        self.work = true;
    }

    pub(crate) fn event(&mut self, event: NodeEvent) {
        if self.events.len() >= MAX_EVENTS {
            self.events.pop_front();
            self.events_lost += 1;
        }
        self.events.push_back(event);
    }

    /// Frees the memory of past bursts.
    pub(crate) fn shrink(&mut self) {
        shrink_queue(&mut self.joined);
        shrink_queue(&mut self.events);
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Returns the number of events dropped on overflow, and resets it.
    pub(crate) fn take_events_lost(&mut self) -> u64 {
        std::mem::take(&mut self.events_lost)
    }

    pub(crate) fn poll_event(&mut self) -> Option<NodeEvent> {
        self.events.pop_front()
    }

    /// Returns the next effect that is not an event.
    #[inline]
    pub(crate) fn poll_action(&mut self) -> Option<Effect> {
        if let Some((ticket, result)) = self.joined.pop_front() {
            return Some(Effect::Joined { ticket, result });
        }
        if std::mem::take(&mut self.changed) {
            return Some(Effect::Changed);
        }
        if !self.transmit.is_empty()
            && let Some(peer) = self.transmit.pop_first()
        {
            return Some(Effect::Transmit(peer));
        }
        if std::mem::take(&mut self.work) {
            return Some(Effect::Work);
        }
        None
    }
}
