//! The interface through which the layers above the router, such as the cache, take part in a scope.
//!
//! The set of extensions is fixed when the scope starts, so each one sees every session from its start. The
//! driver holds none of its locks during a callback. A callback must not wait, and must not run application
//! code.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Driver;
use super::readiness::Reason;
use super::session::Session;
use crate::transport::Frame;
use crate::types::{Peer, VisitGroups};
use crate::wire::calls::{Declined, Service};

/// The data that extensions have not handed over to other nodes, by cache name.
#[derive(Debug, Default)]
pub(crate) struct HandOver {
    /// Set by the driver, for the extensions to read: the nodes that have vanished and may still be running, across a
    /// network split.
    pub(crate) absent: Vec<Peer>,
    pub(crate) pending: Vec<String>,
    /// The subset of `pending` that no remaining node can take over.
    pub(crate) without_taker: Vec<String>,
    /// The caches that never have data, and for which a drain does not wait.
    pub(crate) empty_caches: Vec<String>,
    /// The number of publishes to a history that were accepted before the drain and have not finished.
    pub(crate) publishes: usize,
    /// The number of requests to this node's handlers, and of its messages to actors, that began before the drain and
    /// have not finished.
    pub(crate) requests: usize,
    /// The number of states of partitions and actors that would be lost if this node stopped now.
    pub(crate) states: usize,
    /// True until the peers know that this node refuses their requests.
    pub(crate) owes_farewells: bool,
}

/// The numbers of states and one-way messages that a drain has lost, and no longer waits for.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    pub(crate) states: usize,
    pub(crate) messages: usize,
}

/// A check of [`Health`](crate::Health) for which an extension can give reasons to fail.
#[derive(Clone, Copy, Debug)]
pub(crate) enum HealthCheck {
    /// Fails if this node should get no traffic. Another node's failure is never a reason.
    Serving,
    /// Fails during a hand-over that will finish by itself.
    Started,
    /// Fails if restarting this node now could lose data.
    SafeToRestart,
    /// Fails if this node is outside the extension's majority, although the scope has one.
    Majority,
}

/// A peer's request to a service.
pub(crate) struct IncomingCall<'a> {
    pub(crate) session: &'a Arc<Session>,
    /// The number that the response must carry.
    pub(crate) number: u64,
    pub(crate) service: Service,
    pub(crate) body: &'a Bytes,
}

/// The result of [`Extension::serve`].
pub(crate) enum Served {
    Now(Result<Bytes, Declined>),
    /// A task calls [`answer_from_task`](super::calls::answer_from_task).
    Later,
}

/// A layer that shares the scope's transport and view.
pub(crate) trait Extension: Any + Send + Sync {
    /// The scope has started. No session has been reported yet.
    fn start(&self, _driver: &Arc<Driver>) {}

    /// A removal may have left this node out. The session with the peer that has shown this is about to begin.
    fn presumed_dead(&self, _driver: &Driver) {}

    /// Returns the encoded removals that `peer` has missed, if this layer keeps them.
    fn missed_removals(&self, _driver: &Driver, _peer: &Peer) -> Option<Bytes> {
        None
    }

    /// Applies a peer's [`Extension::missed_removals`]. The session with that peer is about to begin.
    fn apply_missed_removals(&self, _driver: &Driver, _removals: &[u8]) {}

    /// A session has begun. No frame of it has been delivered yet.
    fn peer_up(&self, _driver: &Arc<Driver>, _session: &Arc<Session>) {}

    /// The peer has shut down in order, and all its frames were delivered. `peer_down` follows.
    fn peer_left(&self, _driver: &Driver, _peer: &Peer) {}

    /// The session with `peer` has ended.
    fn peer_down(&self, _driver: &Driver, _peer: &Peer) {}

    /// The link to a peer has stopped making progress (the peer is *suspect*), or has resumed.
    fn suspicion_changed(&self, _driver: &Driver) {}

    /// The node has published a new view or status, has lost or regained the majority, or has found a peer dead.
    fn view_changed(&self, _driver: &Driver) {}

    /// Called on each tick of the scope's timer.
    fn tick(&self, _driver: &Driver) {}

    /// Handles the cache frames of one batch from `from`, or returns `false` if they are not for this extension.
    fn cache_frames(&self, _driver: &Driver, _from: &Peer, _frames: &[Frame]) -> bool {
        false
    }

    /// Answers or starts a request. Returns `None` if its service is not this extension's.
    fn serve(&self, _driver: &Arc<Driver>, _call: &IncomingCall<'_>) -> Option<Served> {
        None
    }

    /// Passes the groups that this node uses without members to `visit`, in order from the name after `after`.
    fn visit_groups(&self, _after: &[u8], _visit: &mut VisitGroups<'_>) {}

    /// Starts handing this node's data over to other nodes, for a caller that waits for `timeout`. Notifies
    /// [`Driver::pulse`] on progress.
    fn drain(&self, _driver: &Driver, _timeout: Duration) {}

    /// Adds the states and messages that a drain has lost since the last call, and resets their counts.
    fn take_losses(&self, _losses: &mut Losses) {}

    /// Called when a graceful shutdown has finished waiting for its drain. Refuses further requests;
    /// [`HandOver::requests`] then counts all accepted ones.
    fn refuse_requests(&self, _driver: &Arc<Driver>) {}

    /// Adds to `state` the data and work of this extension that a drain still waits for.
    fn hand_over(&self, _state: &mut HandOver) {}

    /// The operator has declared the reachable nodes to be the whole cluster.
    fn accept_loss(&self, _driver: &Driver) {}

    /// Adds the reasons why `check` fails.
    fn check_health(&self, _driver: &Driver, _check: HealthCheck, _reasons: &mut Vec<Reason>) {}

    /// Returns the absent nodes whose return would end this layer's reasons for [`HealthCheck::Majority`].
    fn awaited_nodes(&self) -> Vec<Peer> {
        Vec::new()
    }

    /// Returns `true` if this node is about to become a voter in one of this layer's own majorities.
    fn awaits_own_vote(&self) -> bool {
        false
    }

    /// The scope is stopping. Called while the transport still runs, and again after it has stopped.
    fn close(&self, _driver: &Driver) {}
}
