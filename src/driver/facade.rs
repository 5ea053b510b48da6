//! The calls of the public handles and the extensions that involve several parts of the driver.
//!
//! These methods keep no state. A call that needs only one part goes to that part directly.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::AbortHandle;

use super::Driver;
use super::broadcasts::Cutoff;
use super::calls::Answer;
use super::extension::{Extension, HandOver};
use super::member::Member;
use super::readiness::{PeerWait, Reason};
use super::receipts::Outcome;
use super::session::Session;
use super::stats::Counters;
use crate::config::Zone;
use crate::delivery::{Gap, GapCause};
use crate::error::BroadcastError;
use crate::node::relay::{NewCast, Reach};
use crate::types::{BroadcastId, Group, NodeId, Peer, VecMap};
use crate::wire::calls::Service;

// Extensions and tasks.
impl Driver {
    /// Returns the extension of type `T`, if the scope was started with one.
    pub(crate) fn extension<T: Extension>(&self) -> Option<&T> {
        self.extensions.iter().find_map(|extension| (&**extension as &dyn Any).downcast_ref())
    }

    pub(crate) fn extensions(&self) -> impl Iterator<Item = &dyn Extension> {
        self.extensions.iter().map(|extension| &**extension)
    }

    /// Returns the data that a drain still waits for. `has_ended` is true once the drain has stopped waiting for the
    /// absent peers. A peer that refuses connections then counts as crashed.
    pub(crate) fn hand_over(&self, has_ended: bool) -> HandOver {
        let absent = if has_ended { self.gaps.silent_peers() } else { self.absent_peers() };
        let mut state = HandOver { absent, ..HandOver::default() };
        for extension in self.extensions() {
            extension.hand_over(&mut state);
        }
        state.pending.retain(|name| !state.empty_caches.contains(name));
        state
    }

    /// Spawns a task that is restarted if it panics, and aborted by the shutdown.
    pub(crate) fn spawn_lasting<F>(
        self: &Arc<Self>,
        name: &'static str,
        task: impl Fn(Arc<Self>) -> F + Send + Sync + 'static,
    ) -> AbortHandle
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.spawn_lasting(self, name, task)
    }

    /// Runs code that may reach a waker, a destructor or the transport. Returns `None` if it panics.
    #[inline]
    pub(crate) fn contain<R>(&self, place: &'static str, act: impl FnOnce() -> R) -> Option<R> {
        self.stats.contain(place, act)
    }
}

// Peers and calls.
impl Driver {
    /// Returns the current session with `peer`.
    pub(crate) fn session(&self, peer: &Peer) -> Option<Arc<Session>> {
        self.sessions.get(peer)
    }

    /// Returns the current sessions, in no particular order.
    pub(crate) fn sessions(&self) -> Vec<Arc<Session>> {
        self.sessions.all()
    }

    /// Returns the session with the connected incarnation of `node`.
    pub(crate) fn session_with(&self, node: &NodeId) -> Option<Arc<Session>> {
        let published = self.node.published();
        let connected = published.connected.iter().find(|connected| connected.peer.node == *node)?;
        self.session(&connected.peer)
    }

    /// Returns a number that identifies the current session with `peer`, or `None` if there is none.
    pub(crate) fn connection_number(&self, peer: &Peer) -> Option<u32> {
        self.node.with_published(|published| published.connection(peer).map(|connection| connection.slot))
    }

    /// Returns the zones of this node and of the connected peers, as far as they have one.
    pub(crate) fn zones(&self) -> VecMap<Peer, Zone> {
        let mut zones = VecMap::new();
        if let Some(zone) = &self.zone {
            zones.insert(self.node.me().clone(), zone.clone());
        }
        for session in self.sessions.all() {
            if let Some(zone) = session.zone() {
                zones.insert(session.peer.clone(), zone.clone());
            }
        }
        zones
    }

    /// Returns the peers whose links are up but make no progress.
    pub(crate) fn suspects(&self) -> Vec<Peer> {
        self.node.with_published(|published| {
            let suspect = published.connected.iter().filter(|connected| connected.suspect);
            suspect.map(|connected| connected.peer.clone()).collect()
        })
    }

    /// Returns the peers that have vanished and may still be running.
    pub(crate) fn absent_peers(&self) -> Vec<Peer> {
        self.gaps.absent_peers()
    }

    /// Returns `true` if the address of some absent peer has not refused a dial, so that it has not just crashed.
    #[cfg(feature = "cache")]
    pub(crate) fn has_silent_peers(&self) -> bool {
        !self.gaps.silent_peers().is_empty()
    }

    /// Sends a request, and waits for the response while the peer makes progress every `idle_timeout`. If the
    /// future is dropped, the peer may still execute the request.
    pub(crate) fn call(
        &self,
        to: &Peer,
        service: Service,
        request: Bytes,
        idle_timeout: Duration,
    ) -> impl Future<Output = Answer> {
        self.call_and_report(to, service, request, idle_timeout, || {})
    }

    /// Like [`Driver::call`], and runs `on_sent` once no later request on the same lane can overtake this one.
    pub(crate) fn call_and_report(
        &self,
        to: &Peer,
        service: Service,
        request: Bytes,
        idle_timeout: Duration,
        on_sent: impl FnOnce(),
    ) -> impl Future<Output = Answer> {
        self.calls.call(self, to, service, request, idle_timeout, on_sent)
    }
}

// Members and broadcasts.
impl Driver {
    /// Tells a member that has just joined that it may miss messages, if this node is cut off from running nodes.
    /// `generation` is the number of the member's join.
    pub(crate) fn tell_if_cut_off(&self, group: &Group, generation: u64) {
        if self.majority.is_cut_off() {
            self.gaps.tell_new_member(self, group, generation);
        }
    }

    /// Drops one guard of a membership, and leaves the group if it was the last. Neither waits nor spawns.
    pub(crate) fn release(&self, group: &Group, number: u64, generation: u64) {
        self.update(|node, _| {
            let leave = || node.leave(group.as_bytes(), number, self.now());
            self.registry.release(group, number, generation, leave);
        });
    }

    /// Ends a membership regardless of its guards. Returns `false` if it has ended already, or has not begun.
    pub(crate) fn remove(&self, member: &Member) -> bool {
        let group = member.group().as_bytes();
        let number = member.id().number;
        // A join that waits for its router counts as later than the removal. Ending its slot would not stop the node
        // from admitting it, and it could then never leave.
        if !self.node.is_local_member(group, number) {
            return false;
        }
        self.update(|node, _| self.registry.end(member, || node.leave(group, number, self.now())))
    }

    /// Starts a broadcast when there is capacity, and waits for its acknowledgements unless it is at-most-once.
    pub(crate) fn broadcast(
        self: &Arc<Self>,
        broadcast: NewCast,
    ) -> impl Future<Output = Result<(BroadcastId, Option<Outcome>), BroadcastError>> {
        self.broadcast_paced(broadcast, false)
    }

    /// Does the same. If `is_unhurried`, the receipt may be a few milliseconds late.
    pub(crate) fn broadcast_paced(
        self: &Arc<Self>,
        broadcast: NewCast,
        is_unhurried: bool,
    ) -> impl Future<Output = Result<(BroadcastId, Option<Outcome>), BroadcastError>> {
        self.broadcasts.broadcast(self, broadcast, is_unhurried)
    }

    /// Starts or queues a broadcast without waiting. Returns `false` if there is no capacity. If `is_unhurried`, its
    /// acknowledgements may be a few milliseconds late.
    #[inline]
    pub(crate) fn try_broadcast(self: &Arc<Self>, broadcast: NewCast, is_unhurried: bool) -> bool {
        self.broadcasts.try_broadcast(self, broadcast, is_unhurried)
    }

    /// Delivers to this node's members only. Returns their number, or 0 if there is no capacity.
    #[inline]
    pub(crate) fn broadcast_local(self: &Arc<Self>, broadcast: NewCast) -> usize {
        self.broadcasts.broadcast_local(self, broadcast)
    }

    /// True if one of this node's broadcasts to `group` is queued or in flight, or its members here are behind, so that
    /// a broadcast on another path could overtake it.
    pub(crate) fn is_sending_to(&self, group: &Group) -> bool {
        self.broadcasts.is_sending_to(self, group)
    }

    /// Returns a marker behind all broadcasts accepted so far, so that a drain or a shutdown can wait for only those.
    pub(crate) fn broadcast_cutoff(&self) -> Cutoff {
        self.broadcasts.cutoff(self)
    }

    /// Returns the number of broadcasts before `cutoff` that are queued, unacknowledged or not yet delivered here.
    pub(crate) fn unfinished_before(&self, cutoff: &mut Cutoff) -> usize {
        self.broadcasts.unfinished_before(self, cutoff)
    }

    /// Waits for the acknowledgement of broadcast `seq` to `peer` alone, because a broadcast's receipt does not wait
    /// for a suspect peer. Returns `false` if the session `connection` has ended. A later session with the same
    /// incarnation does not count, because the frames in flight were lost.
    pub(crate) async fn until_acknowledged(&self, peer: &Peer, connection: Option<u32>, seq: u64) -> bool {
        loop {
            // Created before the checks, so that it sees every later `notify_waiters`.
            let pulse = self.pulse.notified();
            // In this order, because the end of the session closes the broadcast too.
            let is_acknowledged = !self.node.is_open(seq) && self.sessions.contains(peer);
            let is_suspect = self.node.with_published(|published| {
                let link = published.connection(peer).filter(|link| Some(link.slot) == connection)?;
                Some(link.suspect)
            });
            if peer == self.node.me() {
                return true;
            }
            let Some(is_suspect) = is_suspect else { return false };
            if is_acknowledged && !is_suspect {
                return true;
            }
            if self.is_stopped() {
                return false;
            }
            pulse.await;
        }
    }

    /// Returns the number of broadcasts and frames that wait to be started or delivered.
    pub(crate) fn backlog(&self) -> usize {
        self.deliveries.backlog() + self.broadcasts.queued()
    }

    /// Returns the driver's counters together with those that the relay keeps.
    pub(crate) fn counters(&self) -> Counters {
        let drops = self.node.drops();
        let mut counters = self.stats.read();
        counters.targeted += self.node.settled_as(Reach::Targeted);
        counters.flooded += self.node.settled_as(Reach::Flooded);
        counters.at_most_once_dropped += drops.at_most_once;
        counters.unconfirmed += drops.given_up;
        counters.forwards_dropped += drops.orphaned;
        counters
    }
}

// Readiness and the majority.
impl Driver {
    /// Waits for the initial discovery and the end of the [`PeerWait`], before which an empty result would look
    /// complete. Returns `join_timeout` if that passes first.
    pub(crate) async fn until_discovered(&self) -> Result<(), Duration> {
        let is_discovered = || self.node.with_published(|published| published.settled) && !self.awaits_peer();
        self.until(self.config.join_timeout, is_discovered).await
    }

    /// Waits for the end of the [`PeerWait`]. Returns `timeout` if that passes first.
    pub(crate) async fn until_peer(&self, timeout: Duration) -> Result<(), Duration> {
        self.until(timeout, || !self.awaits_peer()).await
    }

    /// True while this node waits for most of its seeds.
    #[cfg(feature = "cache")]
    pub(crate) fn awaits_seeds(&self) -> bool {
        self.readiness.awaits_seeds()
    }

    pub(crate) fn awaits_peer(&self) -> bool {
        self.readiness.peer_wait() != PeerWait::Over
    }

    /// Waits until a condition on this node's status holds, or the node is stopped or superseded.
    async fn until(&self, timeout: Duration, holds: impl Fn() -> bool) -> Result<(), Duration> {
        if holds() {
            return Ok(());
        }
        let mut states = self.state.subscribe();
        let has_ended = states.wait_for(|state| state.stopped || state.superseded);
        let has_held = async {
            loop {
                // Created before the check, so that it sees every later change.
                let pulse = self.pulse.notified();
                if holds() {
                    return;
                }
                pulse.await;
            }
        };
        let either = async {
            tokio::select! {
                biased;
                _ = has_ended => {}
                () = has_held => {}
            }
        };
        // Boxed, so that the wait does not enlarge the future of every call.
        Box::pin(tokio::time::timeout(timeout, either)).await.map_err(|_| timeout)
    }

    /// True while the transport may still report that this node has started alone, or the node waits for a peer after
    /// that report.
    #[cfg(feature = "cache")]
    pub(crate) fn may_start_alone(&self) -> bool {
        self.readiness.may_start_alone()
    }

    /// Returns the reasons why this node cannot take part in the cluster. A view change is not one of them.
    pub(crate) fn obstacles(&self) -> Vec<Reason> {
        if self.is_stopped() {
            return vec![Reason::Stopped];
        }
        self.readiness.obstacles(&self.node.published())
    }

    /// Returns the outdated nodes, if this node has been started into their cluster and must refuse calls for its data.
    #[inline]
    pub(crate) fn shut_out_by(&self) -> Option<Vec<NodeId>> {
        if !self.readiness.is_shut_out() {
            return None;
        }
        Some(self.readiness.outdated().into_iter().map(|peer| peer.node).collect())
    }

    /// Returns the incarnation that has taken over this node's name, if any.
    pub(crate) fn superseded_by(&self) -> Option<&Peer> {
        self.readiness.superseded_by()
    }

    /// Returns the current view, and whether this node is in the majority in that view. The caches need both from the
    /// same moment.
    #[cfg(feature = "cache")]
    pub(crate) fn view_and_side(&self) -> (Arc<crate::node::Published>, crate::majority::Side) {
        self.majority.view_and_side(self)
    }

    /// True if this node is outside the majority in its current view.
    #[cfg(feature = "presence")]
    pub(crate) fn is_minority(&self) -> bool {
        self.majority.is_minority_now(self)
    }

    /// True if nodes outside the view may still be running, or may be about to dial this one. A service checks this
    /// before it acquires partitions on a node that has met no other.
    #[cfg(feature = "cache")]
    pub(crate) fn misses_nodes(&self) -> bool {
        self.readiness.is_shut_out() || self.majority.misses_nodes(self)
    }

    /// True if this node and all others in its view are draining, so that none will stay.
    #[cfg(feature = "cache")]
    pub(crate) fn is_cluster_draining(&self) -> bool {
        let published = self.node.published();
        let mut others = published.view.iter().filter(|(peer, _)| **peer != published.me);
        published.draining && others.all(|(_, standing)| standing == crate::view::Standing::Draining)
    }

    /// Returns the time by which the age of a join is measured. It includes the machine's suspensions.
    pub(crate) fn join_clock(&self) -> Duration {
        let now = self.now();
        now.saturating_add(self.suspensions.total(now))
    }

    /// Makes the members check their access again, because this node may have missed a removal.
    pub(crate) fn tell_of_missed_removals(&self) {
        for extension in self.extensions() {
            extension.presumed_dead(self);
        }
        let gap = Gap::possible(GapCause::PresumedDead, None);
        self.deliveries.raise_gap(self, None, gap, 0..self.registry.next_generation());
    }

    /// Returns the nodes that are connected but not in the view yet. A drain waits for them, because they may take its
    /// data over.
    pub(crate) fn unanswered_nodes(&self) -> Vec<NodeId> {
        self.admission.unanswered()
    }

    #[inline]
    pub(crate) fn has_unanswered_nodes(&self) -> bool {
        self.admission.is_active() && !self.admission.unanswered().is_empty()
    }

    /// Returns the nodes that a drain waits for, because they would lose the majority if this node left before they
    /// have agreed on new voters.
    pub(crate) fn awaited_voters(&self) -> Vec<NodeId> {
        self.majority.awaited_voters(self)
    }

    /// Makes this side of a split the majority, in the scope and in every extension.
    pub(crate) fn accept_loss(&self) {
        self.readiness.accept_loss();
        self.majority.accept_loss(self);
        // After the others, because it publishes the node's status.
        self.admission.accept_loss(self);
        for extension in self.extensions() {
            extension.accept_loss(self);
        }
    }
}
