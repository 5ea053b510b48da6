//! Reliable broadcast on the data lane: forwarding, acknowledgement, fallback to flooding, and deduplication.
//!
//! The relay sends at least once and deduplicates at the receiver, so each connected holder delivers a broadcast
//! exactly once. A node plays three roles:
//!
//! * The **origin** sends a broadcast to the group's router and retains it. The broadcast stays *open* until
//!   the router has responded or been given up, and every peer that the origin sent it to has acknowledged it
//!   or gone down.
//! * The **router** forwards the broadcast to the other holders. It responds once they have all acknowledged
//!   it or failed, and lists the failed ones. It never retries: the origin sends to those holders directly.
//! * A **receiver** drops duplicates by broadcast id, and acknowledges a frame after delivering it to its
//!   members.
//!
//! Frames are numbered per link, and acknowledged cumulatively or selectively. The relay never retransmits on a
//! link: the transport either delivers in order or reports the peer as down. The relay numbers a frame and queues it
//! with [`Wire::try_send`] in one step, so the numbers match the order on the wire. The driver encodes and sends the
//! queued frames after it has unlocked the relay.
//!
//! # Terms
//!
//! These add to the terms of the [node](super).
//!
//! * A batch is *held* while more broadcasts may join it, until the driver *releases* it, and *sealed* once none can.
//!   It is *deferred* while it is unsent because its group's earlier broadcasts are in flight on another path. It is
//!   *annotated* if a broadcast has headers or an excluded member.
//! * A *segment* is a part of a batch with one group and consecutive sequence numbers. `turns` has one item for each
//!   segment after the first. A frame's number on its link is its `hop`.
//! * A broadcast is *settled*, and gets its receipt, when only suspect peers have yet to acknowledge it. It is
//!   *finished* when no connected peer has. To *give up* on a peer is to stop waiting for its acknowledgement.
//! * An open batch is *charged* to the budget of each peer that it waits for. A *light* group, one with little in
//!   flight, may exceed a budget by a *reserve*.
//! * A *route request* asks a router to forward a frame to its *targets*. Before its response, the router may send an
//!   *interim result*: the broadcasts that are still pending, and the holders that are slow.
//! * A router *leaves a target to the origin* by reporting it as not reached, and records that as a *detour*.
//! * A broadcast is *late* if it arrives after a later one of the same origin and group.
//!
//! # Isolation and order
//!
//! A slow group or node must not delay another. The broadcasts of a batch are therefore acknowledged and settled
//! separately (`receiver`, `completion`), and admission has a budget per destination. A burst does not fill a link that
//! other groups share, nor the queues behind the routers (`flow`). A group's broadcasts stay in order when their path
//! changes (`streams`), also if a fault changes it (`order`).
//!
//! # Flooding
//!
//! A flood goes to every connected peer, in the view or not, and so does not depend on any table. Receivers
//! do not forward it.
//!
//! * The origin floods a new broadcast if it is not `Ready`, or if the router is suspect or disconnected.
//! * The origin floods an open broadcast if the router becomes suspect or goes down before it responds. The
//!   router may have forwarded it to some holders already; those drop the duplicate.
//! * The router floods if it cannot trust its table. It reports the peers that it reached, and the origin
//!   sends to the rest of its own peers, because the two may have different connections.
//!
//! # Deduplication
//!
//! A receiver keeps a window of sequence numbers seen from each origin. Every frame carries the origin's low watermark
//! (`Cast::floor`). The receiver treats all lower numbers as duplicates and forgets them. The origin refuses new
//! broadcasts when it gets too far ahead of its watermark, which bounds the window.
//!
//! This is why a broadcast stays open for a suspect peer. If the watermark passed a broadcast that was still queued for
//! that peer, a frame on another path could bring it the higher watermark first, and it would drop the broadcast
//! unseen. The receipt does not wait for suspect peers, so it can be issued before the broadcast closes.
//!
//! An at-most-once broadcast takes a single path. It is not retained, resent or deduplicated, and has no
//! receipt.
//!
//! # Invariants
//!
//! * An open broadcast waits for at least one peer unless it is deferred. That peer is connected, or it has
//!   disconnected and the `backlog` module is removing it from the open broadcasts in steps.
//! * A relayed broadcast waits for at least one peer, and only for connected peers that are not suspect.
//! * The low watermark never exceeds the number of an open broadcast.

mod acks;
mod at_most_once;
mod backlog;
mod batch;
mod body;
mod completion;
mod decision;
mod dedupe;
mod dedupe_window;
mod flow;
mod hot;
mod inbox;
mod invariants;
mod link;
mod links;
mod open;
mod open_batches;
mod order;
mod origin;
mod outputs;
mod peers;
mod receiver;
mod relayed;
mod router;
mod sent_frames;
mod seq_map;
mod streams;
#[cfg(test)]
mod tests;
mod types;

use crate::types::{Group, Peer};

use super::effect::Effect;
use super::message::Cast;
use super::rules::{Mutation, Rules};
use super::settings::Settings;
use super::{Action, Actions, Time};

use backlog::Backlog;
use batch::Batching;
use dedupe::Deduplicator;
use flow::{Budget, LinkWindow, Lookups};
use hot::HotGroups;
use link::Link;
use links::Links;
use open_batches::OpenBatches;
use outputs::Outputs;
use streams::Streams;

pub use super::places::Places;
pub(crate) use acks::Acks;
pub(crate) use body::Body;
pub(crate) use dedupe::DeliveredSet;
#[cfg(feature = "testing")]
pub(crate) use flow::DISTANCE_FACTOR;
pub(crate) use flow::{Blocker, Conditions, Credit, Limit, LinkMeasurements, MIN_WINDOW, PublisherWindow};
pub(super) use origin::Destination;
pub(crate) use receiver::Arrival;
pub(crate) use types::{Approach, Attempt, Confirmed, Drops, Reach, Settled, Skipped, World};
pub use types::{Audience, Begun, FrameId, NewCast, Received, Sent, Wire};

/// The data-lane state of one node, in its roles as origin, router and receiver.
///
/// Methods fall into four groups: getters, commands, inputs (`handle_*`) and outputs (`poll_*`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Relay {
    me: Peer,
    rules: Rules,
    budget: Budget,
    /// The sequence number of this node's next broadcast.
    next_seq: u64,
    open: OpenBatches,
    backlog: Backlog,
    streams: Streams,
    lookups: Lookups,
    batching: Batching,
    hot: HotGroups,
    links: Links,
    dedupe: Deduplicator,
    /// True if `probe_peers` has tested the idle links since the last timer tick.
    probed: bool,
    outputs: Outputs,
    /// True if an [`Effect::Room`] is due, which makes the driver retry the broadcasts that were refused as busy.
    capacity_freed: bool,
    drops: Drops,
}

// Getters.
impl Relay {
    /// Creates a relay with no links and no open broadcasts.
    pub(crate) fn new(me: Peer, settings: &Settings) -> Self {
        Self {
            me,
            rules: settings.rules,
            budget: Budget::new(settings),
            next_seq: 1,
            open: OpenBatches::new(),
            backlog: Backlog::default(),
            streams: Streams::new(settings.hash_seed),
            lookups: Lookups::default(),
            batching: Batching::new(settings.run_from),
            hot: HotGroups::new(settings.hot_from),
            links: Links::default(),
            dedupe: Deduplicator::new(settings),
            probed: false,
            outputs: Outputs::default(),
            capacity_freed: false,
            drops: Drops::default(),
        }
    }

    /// Returns the number of this node's open broadcasts.
    pub(crate) fn open(&self) -> usize {
        self.open.load().count
    }

    /// Returns the number of frames that this node has forwarded as router and not yet responded to.
    pub(crate) fn serving(&self) -> usize {
        self.links.iter().map(|link| link.relayed.len()).sum()
    }

    /// Returns the number of protocol violations by peers: gaps in frame numbers, acknowledgements of unsent
    /// frames, sequence numbers outside the window, and route requests that did not come from the origin.
    pub(crate) fn violations(&self) -> u64 {
        self.drops.violations
    }

    pub(super) fn drops(&self) -> Drops {
        self.drops
    }

    /// Returns the number of this node's broadcasts that have settled as targeted or as flooded, as `reach` selects.
    pub(super) fn settled_as(&self, reach: Reach) -> u64 {
        self.outputs.settled_as(reach)
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// True while the batch that begins with this node's broadcast `seq` waits for a peer.
    pub(super) fn is_open(&self, seq: u64) -> bool {
        self.open.get(seq).is_some()
    }

    /// True if some peer has yet to acknowledge one of this node's broadcasts to `group`.
    pub(super) fn is_sending_to(&self, group: &Group) -> bool {
        self.streams.contains(group)
    }

    /// Returns the number of this node's broadcasts below `seq` that still wait for a peer.
    pub(super) fn open_before(&self, seq: u64) -> usize {
        let batches = self.open.iter().take_while(|(first, _)| *first < seq);
        batches.map(|(_, open)| open.unfinished_before(seq)).sum()
    }

    /// Returns the metadata of this node's open batches that `peer` may lack.
    pub(super) fn unconfirmed_by<'a>(&'a self, peer: &'a Peer) -> impl Iterator<Item = &'a Cast> {
        self.open.iter().filter(|(_, open)| open.is_unconfirmed_by(peer)).map(|(_, open)| &open.cast)
    }

    /// Returns the total number of entries in all queues, maps and windows. Tests use it to detect leaks.
    pub(crate) fn footprint(&self) -> usize {
        self.open()
            + self.streams.len()
            + self.lookups.len()
            + self.dedupe.window_lengths().sum::<usize>()
            + self.links.iter().map(Link::footprint).sum::<usize>()
            + self.outputs.pending_receipts()
            + self.hot.footprint()
    }

    /// Returns the number of entries in each deduplication window.
    #[cfg(feature = "testing")]
    pub(super) fn window_lengths(&self) -> Vec<usize> {
        self.dedupe.window_lengths().collect()
    }

    fn link(&self, peer: &Peer) -> Option<&Link> {
        self.links.get(peer)
    }

    fn link_mut(&mut self, peer: &Peer) -> Option<&mut Link> {
        self.links.get_mut(peer)
    }

    /// The low watermark: all of this node's broadcasts below this number are closed.
    fn low_watermark(&self) -> u64 {
        if self.rules.breaks(Mutation::FloorRunsAhead) {
            return self.next_seq;
        }
        self.open.first().unwrap_or(self.next_seq)
    }
}

// Inputs.
impl Relay {
    /// Creates the link to a newly connected peer. An existing link to that node is first treated as down.
    pub(crate) fn handle_peer_up(&mut self, peer: &Peer, wire: &mut impl Wire) {
        if let Some(earlier) = self.links.by_node(&peer.node).map(|link| link.peer.clone()) {
            self.remove_link(&earlier, wire);
        }
        self.finish_backlog(peer, wire);
        let mut link = Link::new(peer.clone(), self.links.next_session(), self.next_seq);
        link.window = self.streams.min_window.map(|min| LinkWindow::new(min, wire.now()));
        self.links.insert(link);
        self.dedupe.handle_peer_up(peer);
    }

    /// Marks a link as suspect. Broadcasts that wait for the peer as router are flooded. Receipts and routing
    /// results stop waiting for it, but broadcasts sent to it stay open.
    pub(crate) fn handle_peer_suspect(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.links.get_mut(peer) else { return };
        let now = wire.now();
        // A broken connection is suspect at once, but a silent peer has delayed its groups for a while already. The
        // wait therefore counts from the oldest round trip that a congestion window is timing.
        let waited_since = link.window.as_ref().map(|window| {
            let timed = window.waiting_since().into_iter().chain(self.streams.waiting_since());
            timed.fold(now, Time::min)
        });
        link.mark_suspect(waited_since);
        self.capacity_freed = true;
        self.check_stalls(now);
        self.fail_relay_target(peer);
        self.give_up_router(peer, wire);
        self.advance_streams(wire);
    }

    /// Floods the broadcasts that wait for `router`, which could not decode a frame. For those broadcasts this is
    /// the same as a suspicion that ends at once.
    pub(super) fn handle_flood_request(&mut self, router: &Peer, wire: &mut impl Wire) {
        self.give_up_router(router, wire);
        self.advance_streams(wire);
    }

    /// Clears the suspect flag of a link that lost no frames, and retries its queue.
    pub(crate) fn handle_peer_resumed(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        link.mark_resumed();
        self.handle_room(peer, wire);
    }

    /// Removes a link and its queue. Broadcasts that wait for the peer as router are flooded, and all others
    /// stop waiting for it. If there are many of them, further calls of [`Relay::release`] finish that work.
    pub(super) fn remove_link(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.links.remove(peer) else { return };
        self.outputs.cancel_ack(peer);
        self.dedupe.handle_peer_down(peer, || wire.now());
        self.drop_at_most_once(&link);
        self.forget_origin(&link);
        self.fail_relay_target(peer);
        self.forget_target(peer, link.since, wire);
        self.lose_backlog(peer, wire);
        self.advance_streams(wire);
        self.capacity_freed = true;
    }

    /// Sends the frames for `peer` that wait for send capacity or are held for batching, in order, until the transport
    /// reports that it is full. Own and relayed frames take turns.
    pub(crate) fn handle_room(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        let was_full = link.is_full();
        link.held = false;
        if let Some(window) = &mut link.window {
            window.handle_released();
        }
        let own_first = !link.sent.next_hop().is_multiple_of(2);
        self.flush_at_most_once(peer, wire);
        // With capacity for only one frame at a time, the same queue must not always be first.
        if !own_first {
            self.send_queued_forward(peer, wire);
        }
        loop {
            let sent_own = self.send_queued(peer, wire);
            let sent_relayed = self.send_queued_forward(peer, wire);
            if !sent_own && !sent_relayed {
                break;
            }
        }
        self.capacity_freed |= was_full && self.link(peer).is_some_and(|link| !link.is_full());
        self.advance_streams(wire);
    }

    /// Tries to send this node's oldest queued frame for `peer`. Returns `false` if there is none or no capacity.
    fn send_queued(&mut self, peer: &Peer, wire: &mut impl Wire) -> bool {
        let Some((seq, kind)) = self.link_mut(peer).and_then(|link| link.unsent.pop_front()) else {
            return false;
        };
        let sent = self.send_own(seq, peer, kind, wire);
        match (sent, self.link_mut(peer)) {
            (Sent::Busy, Some(link)) => link.unsent.push_front((seq, kind)),
            (Sent::NoLink, _) => self.check_completion(seq),
            (Sent::Accepted | Sent::Busy, _) => {}
        }
        // Stop at a closed link to a suspect peer. Its queue can be very long, so those batches are left to
        // `remove_link`, which gives them up in steps.
        sent == Sent::Accepted || (sent == Sent::NoLink && !self.link(peer).is_some_and(|link| link.suspect))
    }

    /// Runs the timers: expires the cached holder lists of idle groups and the deduplication windows of disconnected
    /// origins, retries queued frames, and frees the memory of past bursts.
    pub(crate) fn handle_timeout(&mut self, wire: &mut impl Wire, now: Time) {
        self.batching.handle_tick();
        self.hot.handle_tick(self.next_seq, &self.links, &self.streams);
        self.expire_lookups();
        self.skip_backlog();
        self.dedupe.expire(&self.links, now);
        self.check_stalls(now);
        self.tick_windows(now);
        for peer in &self.links.peers_where(Link::has_unsent) {
            self.handle_room(peer, wire);
        }
        // A router delays the acknowledgement of a route request so that its response can carry it, but only until the
        // next tick.
        let delays_ack = |link: &Link| link.inbox.owes_cumulative() && link.relayed.len() > 0;
        for peer in &self.links.peers_where(delays_ack) {
            self.wake(peer);
        }
        self.open.shrink();
        self.outputs.shrink();
        for link in self.links.iter_mut() {
            link.handle_tick();
        }
        self.dedupe.shrink();
    }

    /// Asks the driver to poll the acknowledgements for `peer`.
    fn wake(&mut self, peer: &Peer) {
        self.outputs.request_ack(peer);
    }
}

// Outputs.
impl Relay {
    /// Appends all effects to `into`, in the order of [`Relay::poll_action`].
    #[inline]
    pub(super) fn take_actions(&mut self, into: &mut Actions) {
        while let Some(peer) = self.outputs.pop_ack() {
            into.push(Action::Acknowledge(peer));
        }
        if self.outputs.is_release_due()
            || self.capacity_freed
            || self.outputs.pending_receipts() > 0
            || self.streams.has_reopened()
        {
            into.reserve(self.outputs.pending_receipts());
            while let Some(action) = self.poll_action() {
                into.push(action);
            }
        }
    }

    /// Returns the next effect: transmit requests first, then the release request, retries, receipts and the
    /// capacity notification.
    #[inline]
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        if let Some(peer) = self.outputs.pop_ack() {
            return Some(Action::Acknowledge(peer));
        }
        if self.outputs.take_release() {
            return Some(Action::Effect(Effect::Release));
        }
        if let Some(group) = self.streams.pop_reopened() {
            return Some(Action::Retry(group));
        }
        if let Some(receipt) = self.outputs.pop_receipt() {
            return Some(Action::Receipt(receipt));
        }
        if std::mem::take(&mut self.capacity_freed) {
            return Some(Action::Effect(Effect::Room));
        }
        None
    }
}
