//! Reliable broadcast on the data lane: forwarding, acknowledgement, fallback to flooding, and deduplication.
//!
//! The relay sends at least once and deduplicates at the receiver, so each connected holder delivers a
//! broadcast exactly once. A node plays three roles:
//!
//! * The **origin** sends a broadcast to the group's router and retains it. The broadcast stays *open* until
//!   the router has responded or been given up, and every peer that the origin sent it to has acknowledged it
//!   or gone down.
//! * The **router** forwards the broadcast to the other holders. It responds once they have all acknowledged
//!   it or failed, and lists the failed ones. It retains no payload and never retries: the origin sends to
//!   those holders directly.
//! * A **receiver** drops duplicates by broadcast id, and acknowledges a frame after delivering it to its
//!   members.
//!
//! Frames are numbered per link and acknowledged cumulatively. The relay never retransmits on a link: the
//! transport either delivers in order or reports the peer as down. Frames are passed to [`Wire::try_send`]
//! while the relay is borrowed mutably, so their numbers match their order on the wire.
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
//! A receiver keeps a sliding window of the sequence numbers seen from each origin. Every frame carries the
//! origin's *low watermark* ([`Cast::floor`]), its lowest open number. The receiver treats all lower numbers
//! as duplicates and forgets them. The origin refuses new broadcasts when it gets too far ahead of its
//! watermark, which bounds the window.
//!
//! This is why a broadcast stays open for a suspect peer. If the watermark passed a broadcast that was still
//! queued for that peer, a frame on another path could bring it the higher watermark first, and it would drop
//! the broadcast unseen. The *receipt* does not wait for suspect peers, so it can be issued before the
//! broadcast closes.
//!
//! An at-most-once broadcast takes a single path. It is not retained, resent or deduplicated, and has no
//! receipt.
//!
//! # Invariants
//!
//! * An open broadcast waits for at least one peer, and only for connected peers.
//! * A relayed broadcast waits for at least one peer, and only for connected peers that are not suspect.
//! * The low watermark never exceeds the number of an open broadcast.

#[cfg(test)]
mod accounting_tests;
mod batch;
mod hot;
mod link;
mod links;
mod origin;
mod peers;
mod router;
mod seq_map;
#[cfg(test)]
mod storm;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::types::{BroadcastId, Group, MemberId, Peer};
use crate::view::ViewHash;

use super::Time;
use super::effect::{Effect, Ticket};
use super::message::{Cast, DataMessage, Progress, Routed};
use super::published::{Flood, Published};
use super::rules::{Mutation, Rules};
use super::settings::Settings;

use hot::HotGroup;
use link::{Arrival, Link};
use links::Links;
use origin::{OpenBatch, RouteRequest};
use seq_map::SeqMap;
use window::{SeqStatus, Window};

/// Maximum number of routing results in one `Progress` message.
const MAX_PROGRESS_RESULTS: usize = 256;
/// Maximum number of peers listed in those results, unless the first result alone has more.
const MAX_PROGRESS_PEERS: usize = 4096;
/// Maximum number of deduplication windows. The least recently used one is evicted, after which duplicates of
/// that origin's open broadcasts go undetected.
const MAX_WINDOWS: usize = 65_536;

/// The relay's read-only access to the rest of the node.
pub trait World {
    /// Returns the current published state.
    fn published(&self) -> Arc<Published>;
    /// Calls `look` with the current published state. Implementations can override this to avoid cloning the
    /// `Arc`.
    fn with_published<R>(&self, look: impl FnOnce(&Published) -> R) -> R {
        look(&self.published())
    }
    /// Returns the holders of `group`, for an origin whose view hash is `sender`.
    ///
    /// # Errors
    /// [`Flood`] if this node cannot guarantee that the list is complete.
    fn target_peers(&self, group: &[u8], sender: ViewHash) -> Result<Vec<Peer>, Flood>;
}

/// The result of [`Wire::try_send`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// The transport has queued the frame.
    Accepted,
    /// The send queue is full; the frame was not queued.
    Busy,
    /// The peer is not connected; the frame was not queued.
    NoLink,
}

/// The sink for data-lane frames. Implementations must not call back into the relay or the node.
pub trait Wire {
    /// Queues one frame for `to` without blocking.
    fn try_send(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Bytes) -> Sent;
}

/// The recipients of a broadcast.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Audience {
    /// The group's members on all nodes.
    Group,
    /// The group's members on one node. The broadcast bypasses the router.
    Node(Peer),
}

/// A request to start a broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewCast {
    /// The destination group.
    pub group: Group,
    /// The payload, opaque to the relay.
    pub body: Bytes,
    /// A member to exclude from delivery.
    pub except: Option<MemberId>,
    /// Application-defined headers, as name and value.
    pub headers: Vec<(String, Bytes)>,
    /// True to send once, without retries or a receipt.
    pub at_most_once: bool,
    /// The nodes whose members receive the broadcast.
    pub audience: Audience,
    /// Identifies the receipt. `None` if the caller wants no receipt.
    pub ticket: Option<Ticket>,
}

/// The immediate result of [`Relay::broadcast`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begun {
    /// Too many broadcasts are open, or the queue to the router is full. The request is returned unsent.
    Busy(Box<NewCast>),
    /// The peer in [`Audience::Node`] is not connected. The request is returned unsent.
    NoLink(Box<NewCast>),
    /// The broadcast was accepted. Its receipt, if any, comes from [`Relay::poll_settled`].
    Sent {
        /// The id assigned to the broadcast.
        id: BroadcastId,
        /// True if the caller must now deliver the broadcast to this node's members.
        deliver_here: bool,
    },
}

/// How the recipients of a broadcast were chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reach {
    /// From a routing table, or named by the caller.
    Targeted,
    /// The origin or the router sent to all its connected peers.
    Flooded,
}

/// The receipt of a broadcast: every recipient that is neither suspect nor down has acknowledged it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Settled {
    /// The ticket from [`NewCast::ticket`].
    pub ticket: Ticket,
    /// The id that was assigned to the broadcast.
    pub id: BroadcastId,
    /// Whether the broadcast was targeted or flooded.
    pub reach: Reach,
    /// If targeted, the number of nodes that hold the group (1 for [`Audience::Node`]). If flooded, the
    /// number of nodes known to have received the broadcast, including the origin.
    pub nodes: usize,
}

/// A received broadcast or batch, to be delivered to the local members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalDelivery {
    /// The metadata of the broadcast or batch.
    pub cast: Cast,
    /// The payload, or the concatenated payloads of a batch.
    pub body: Bytes,
    /// True if the sender chose this node from its routing table, and should be notified if the group is not
    /// held here.
    pub targeted: bool,
    /// The frame number to pass to [`Relay::delivered`].
    pub hop: u64,
}

/// The data-lane state of one node, in its roles as origin, router and receiver.
///
/// Methods fall into four groups: getters, commands, inputs (`handle_*`) and outputs (`poll_*`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Relay {
    me: Peer,
    rules: Rules,
    /// See [`Settings::dedupe_window`].
    window: u64,
    /// The limit for `open_bytes`.
    max_bytes: usize,
    window_ttl: Time,
    next_seq: u64,
    /// This node's open batches, by the number of their first broadcast.
    open: SeqMap<OpenBatch>,
    /// Number of broadcasts in `open`, counting each one of a batch.
    open_count: usize,
    /// Bytes retained in `open`.
    open_bytes: usize,
    run_from: usize,
    /// True if a batch has been held since the last [`Relay::release`].
    held: bool,
    /// True if an [`Effect::Release`] is due.
    release_due: bool,
    /// Restricts batches to a single group until the next timer tick. Set when a router fails to reach a
    /// holder of a mixed batch: the origin then has to send it the whole batch, including groups that it does
    /// not hold.
    single_group_batches: bool,
    /// The groups whose holders this node sends to directly.
    hot: BTreeMap<Group, HotGroup>,
    hot_from: usize,
    /// The value of `next_seq` at the previous timer tick.
    seq_at_last_tick: u64,
    links: Links,
    /// The deduplication window of each origin.
    windows: BTreeMap<Peer, Window>,
    /// Number of frames between [`Relay::receive`] and [`Relay::dedupe`]. Any of them may be a duplicate, so
    /// no window expires while this is non-zero.
    awaiting_dedupe: usize,
    settled: VecDeque<Settled>,
    /// Peers for which a `Progress` message is pending.
    wake: BTreeSet<Peer>,
    /// True if an [`Effect::Room`] is due.
    capacity_freed: bool,
    violations: u64,
}

// Getters.
impl Relay {
    /// Creates a relay with no links and no open broadcasts.
    pub fn new(me: Peer, settings: &Settings) -> Self {
        Self {
            me,
            rules: settings.rules,
            window: settings.dedupe_window.max(2),
            max_bytes: settings.max_unacknowledged,
            window_ttl: settings.tombstone_ttl,
            next_seq: 1,
            open: SeqMap::new(),
            open_count: 0,
            open_bytes: 0,
            run_from: settings.run_from,
            held: false,
            release_due: false,
            single_group_batches: false,
            hot: BTreeMap::new(),
            hot_from: settings.hot_from,
            seq_at_last_tick: 1,
            links: Links::default(),
            windows: BTreeMap::new(),
            awaiting_dedupe: 0,
            settled: VecDeque::new(),
            wake: BTreeSet::new(),
            capacity_freed: false,
            violations: 0,
        }
    }

    /// Returns the number of this node's open broadcasts.
    pub fn open(&self) -> usize {
        self.open_count
    }

    /// Returns the number of frames that this node has forwarded as router and not yet responded to.
    pub fn serving(&self) -> usize {
        self.links.iter().map(|link| link.relayed.len()).sum()
    }

    /// Returns the number of protocol violations by peers: gaps in frame numbers, acknowledgements of unsent
    /// frames, sequence numbers outside the window, and route requests that did not come from the origin.
    pub fn violations(&self) -> u64 {
        self.violations
    }

    /// Returns the total number of entries in all queues, maps and windows. Tests use it to detect leaks.
    pub fn footprint(&self) -> usize {
        self.open_count
            + self.serving()
            + self.windows.values().map(Window::len).sum::<usize>()
            + self.links.iter().map(|l| l.in_flight() + l.unsent.len() + l.answers.len()).sum::<usize>()
            + self.settled.len()
            + self.hot.values().map(|hot| 1 + hot.holders.len()).sum::<usize>()
    }

    /// Checks the relay's invariants and cached counters.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        let bytes: usize = self.open.iter().map(|(_, open)| open.size()).sum();
        if bytes != self.open_bytes {
            return Err(format!("{bytes} bytes are open, but the cached count is {}", self.open_bytes));
        }
        let count: u64 = self.open.iter().map(|(_, open)| open.count()).sum();
        if count != self.open_count as u64 {
            return Err(format!("{count} broadcasts are open, but the cached count is {}", self.open_count));
        }
        if !self.held && self.links.iter().any(|link| link.held) {
            return Err("a link holds a batch, but no release is pending".to_owned());
        }
        for (seq, open) in self.open.iter() {
            if let Some(gone) = open.waits_for().find(|p| self.link(p).is_none()) {
                return Err(format!("broadcast {seq} waits for {gone}, which is not connected"));
            }
            if open.is_done() {
                return Err(format!("broadcast {seq} is complete but still open"));
            }
        }
        for (origin, seq, serving) in self.relayed_batches() {
            if let Some(gone) = serving.pending.iter().find(|p| self.link(p).is_none_or(|l| l.suspect)) {
                return Err(format!("{origin}:{seq} waits for {gone}, which is suspect or down"));
            }
            if serving.pending.is_empty() {
                return Err(format!("{origin}:{seq} has no pending target but no response"));
            }
        }
        Ok(())
    }

    fn link(&self, peer: &Peer) -> Option<&Link> {
        self.links.get(peer)
    }

    fn link_mut(&mut self, peer: &Peer) -> Option<&mut Link> {
        self.links.get_mut(peer)
    }

    fn peers(&self) -> Vec<Peer> {
        self.links.iter().map(|link| link.peer.clone()).collect()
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
    pub fn handle_peer_up(&mut self, peer: &Peer, wire: &mut impl Wire) {
        if let Some(earlier) = self.links.by_node(&peer.node).map(|link| link.peer.clone()) {
            self.handle_peer_down(&earlier, wire);
        }
        self.links.insert(Link::new(peer.clone()));
    }

    /// Marks a link as suspect. Broadcasts that wait for the peer as router are flooded. Receipts and routing
    /// results stop waiting for it, but broadcasts sent to it stay open.
    pub fn handle_peer_suspect(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        link.suspect = true;
        self.fail_relay_target(peer);
        self.flood_for_lost_router(peer, wire);
        self.check_all_completions();
    }

    /// Floods the broadcasts that wait for `router`, which could not decode a frame. For those broadcasts this is
    /// the same as a suspicion that ends at once.
    pub(super) fn handle_flood_request(&mut self, router: &Peer, wire: &mut impl Wire) {
        self.flood_for_lost_router(router, wire);
        self.check_all_completions();
    }

    /// Clears the suspect flag of a link that lost no frames, and retries its queue.
    pub fn handle_peer_resumed(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        link.suspect = false;
        self.handle_room(peer, wire);
    }

    /// Removes a link and its queue. Broadcasts that wait for the peer as router are flooded, and all others
    /// stop waiting for it.
    pub fn handle_peer_down(&mut self, peer: &Peer, wire: &mut impl Wire) {
        if self.link(peer).is_none() {
            return;
        }
        self.links.remove(peer);
        self.wake.remove(peer);
        self.fail_relay_target(peer);
        self.flood_for_lost_router(peer, wire);
        self.forget_target(peer);
        self.check_all_completions();
        self.capacity_freed = true;
    }

    /// Handles a data-lane frame: forwards it if it is a route request, and returns the broadcasts that are
    /// new to this node.
    ///
    /// If this returns `Some`, deliver to the local members and then call [`Relay::delivered`].
    /// Acknowledgements are cumulative and a duplicate is acknowledged at once, so finish each delivery
    /// before passing in the next frame from that peer.
    pub fn handle_data(
        &mut self,
        from: &Peer,
        message: DataMessage,
        body: Bytes,
        world: &impl World,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<LocalDelivery> {
        let received = self.receive(from, message, body, world, wire)?;
        let hop = received.hop;
        let delivery = self.dedupe(received, now);
        if delivery.is_none() {
            self.delivered(from, hop);
        }
        delivery
    }

    /// The first phase of [`Relay::handle_data`]: checks the frame number and forwards a route request. The
    /// result may still be a duplicate, and must be passed to [`Relay::dedupe`].
    pub(super) fn receive(
        &mut self,
        from: &Peer,
        message: DataMessage,
        body: Bytes,
        world: &impl World,
        wire: &mut impl Wire,
    ) -> Option<LocalDelivery> {
        let hop = match &message {
            DataMessage::Route { cast, .. } | DataMessage::Deliver { cast, .. } => cast.hop,
        };
        match self.link_mut(from)?.arrive(hop) {
            Arrival::Next => {}
            Arrival::Repeated => return None,
            Arrival::Gap => {
                // The frame is never acknowledged, so its sender cannot mistake it for delivered.
                self.violations += 1;
                return None;
            }
        }
        let (cast, targeted) = match message {
            DataMessage::Deliver { cast, targeted } => (cast, targeted),
            DataMessage::Route { mut cast, hash, sent_to } => {
                self.route(from, &mut cast, RouteRequest { hash, sent_to }, &body, world, wire);
                (cast, false)
            }
        };
        self.awaiting_dedupe += 1;
        Some(LocalDelivery { cast, body, targeted, hop })
    }

    /// The second phase of [`Relay::handle_data`]: removes the broadcasts that were delivered before.
    ///
    /// It may run arbitrarily late, even after the link has closed, but must see the frames of all peers in
    /// the order of their arrival. Otherwise a later frame could raise the low watermark past a broadcast
    /// that is still queued.
    pub(super) fn dedupe(&mut self, received: LocalDelivery, now: Time) -> Option<LocalDelivery> {
        self.awaiting_dedupe = self.awaiting_dedupe.saturating_sub(1);
        let (cast, body) = self.drop_duplicates(received.cast, received.body, now)?;
        Some(LocalDelivery { cast, body, ..received })
    }

    /// Acknowledges and drops an undecodable frame. It still consumes a frame number, so that later frames
    /// are accepted.
    pub fn skip(&mut self, from: &Peer) {
        if let Some(hop) = self.receive_unreadable(from) {
            self.delivered(from, hop);
        }
    }

    /// Like [`Relay::skip`], but returns the frame number instead of acknowledging it. The acknowledgement is
    /// cumulative, so it has to wait for earlier frames that are still queued.
    pub(super) fn receive_unreadable(&mut self, from: &Peer) -> Option<u64> {
        self.link_mut(from).map(Link::skip)
    }

    /// Records that all frames from `from` up to and including `hop` were delivered, and schedules the
    /// acknowledgement.
    pub fn delivered(&mut self, from: &Peer, hop: u64) {
        if self.link_mut(from).is_some_and(|link| link.handled(hop)) {
            self.wake(from);
        }
    }

    /// Handles a peer's cumulative acknowledgement and its routing results.
    pub fn handle_progress(&mut self, from: &Peer, progress: Progress, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(from) else { return };
        let moved = progress.hop > link.confirmed();
        // Reject an acknowledgement of frames that were never sent: it could close broadcasts that the peer
        // has not received.
        let Some(done) = link.progress(progress.hop) else {
            self.violations += 1;
            return;
        };
        for owner in done {
            self.handle_frame_ack(from, owner);
        }
        for answer in progress.routed {
            self.handle_routed(from, answer, wire);
        }
        if moved {
            if self.link(from).is_some_and(Link::is_full) {
                self.handle_room(from, wire);
            }
            self.capacity_freed = true;
        }
    }

    /// Sends the frames queued or held for `peer`, in order, until the transport reports that it is full.
    pub fn handle_room(&mut self, peer: &Peer, wire: &mut impl Wire) {
        if let Some(link) = self.link_mut(peer) {
            link.held = false;
        }
        while let Some((seq, kind)) = self.link_mut(peer).and_then(|link| link.unsent.pop_front()) {
            match self.send_own(seq, peer, kind, wire) {
                Sent::Accepted => {}
                Sent::NoLink => self.not_sent(seq, kind, wire),
                Sent::Busy => {
                    if let Some(link) = self.link_mut(peer) {
                        link.unsent.push_front((seq, kind));
                    }
                    break;
                }
            }
        }
    }

    /// Runs the timers: expires idle hot groups and the windows of disconnected origins, and retries queued
    /// frames.
    pub fn handle_timeout(&mut self, wire: &mut impl Wire, now: Time) {
        self.single_group_batches = false;
        self.evict_hot_groups();
        let (links, ttl) = (&self.links, self.window_ttl);
        if self.awaiting_dedupe == 0 {
            self.windows.retain(|origin, window| {
                links.get(origin).is_some() || window.last_used.saturating_add(ttl) > now
            });
        }
        let waiting: Vec<Peer> =
            self.links.iter().filter(|l| !l.unsent.is_empty()).map(|l| l.peer.clone()).collect();
        waiting.iter().for_each(|peer| self.handle_room(peer, wire));
    }

    fn wake(&mut self, peer: &Peer) {
        if !self.wake.contains(peer) {
            self.wake.insert(peer.clone());
        }
    }

    /// Records the broadcasts of a frame in their origin's window and returns those not seen before.
    fn drop_duplicates(&mut self, cast: Cast, body: Bytes, now: Time) -> Option<(Cast, Bytes)> {
        // The origin has already delivered to its own members.
        if cast.id.origin == self.me {
            return None;
        }
        // An at-most-once broadcast takes a single path and is never resent, so it has no duplicates.
        if cast.at_most_once || self.rules.breaks(Mutation::NoDedupe) {
            return Some((cast, body));
        }
        let window = match self.windows.get_mut(&cast.id.origin) {
            Some(window) => window,
            None => self.new_window(&cast.id.origin, now),
        };
        let mut out_of_range = 0;
        let mut note = |seq| match window.note(seq, cast.floor, crate::config::MAX_DEDUPE_WINDOW, now) {
            SeqStatus::New => true,
            SeqStatus::Duplicate => false,
            SeqStatus::OutOfRange => {
                out_of_range += 1;
                false
            }
        };
        let new: SmallVec<[bool; 64]> = cast.items().map(|(seq, _)| note(seq)).collect();
        self.violations += out_of_range;
        if new.iter().all(|new| *new) {
            return Some((cast, body));
        }
        // A plain duplicate yields `None`. Rarely a batch is partly new: the router forwarded a part of it,
        // and the origin then sent all of it.
        cast.only(&body, |place| new.get(place).is_some_and(|new| *new))
    }
}

impl Relay {
    fn new_window(&mut self, origin: &Peer, now: Time) -> &mut Window {
        if self.windows.len() >= MAX_WINDOWS {
            let oldest =
                self.windows.iter().min_by_key(|(_, window)| window.last_used).map(|(o, _)| o.clone());
            oldest.and_then(|origin| self.windows.remove(&origin));
        }
        self.windows.entry(origin.clone()).or_insert_with(|| Window::new(now))
    }
}

// Outputs.
impl Relay {
    /// Returns the next peer for which [`Relay::poll_progress`] should be called.
    pub fn poll_wake(&mut self) -> Option<Peer> {
        self.wake.pop_first()
    }

    /// Returns the pending acknowledgement and routing results for `to`. Call it until it returns `None`.
    pub fn poll_progress(&mut self, to: &Peer) -> Option<Progress> {
        let link = self.link_mut(to).filter(|link| link.owes_progress())?;
        let mut names = 0;
        let fit = |answer: &&Routed| {
            names += answer.named();
            names <= MAX_PROGRESS_PEERS
        };
        // Always include the first result, to make progress. Even a list of the whole cluster fits into one
        // message.
        let count = link
            .answers
            .iter()
            .take(MAX_PROGRESS_RESULTS)
            .take_while(fit)
            .count()
            .max(1)
            .min(link.answers.len());
        let routed = link.answers.drain(..count).collect();
        Some(Progress { hop: link.acknowledge(), routed })
    }

    /// Number of pending effects.
    pub(super) fn effects(&self) -> usize {
        self.wake.len()
            + self.settled.len()
            + usize::from(self.capacity_freed)
            + usize::from(self.release_due)
    }

    /// Returns the next effect: transmit requests first, then the release request, receipts and the capacity
    /// notification.
    pub(super) fn poll_effect(&mut self) -> Option<Effect> {
        if let Some(peer) = self.poll_wake() {
            return Some(Effect::Transmit(peer));
        }
        if std::mem::take(&mut self.release_due) {
            return Some(Effect::Release);
        }
        match self.poll_settled() {
            Some(settled) => Some(Effect::Settled(settled)),
            None => self.poll_room().then_some(Effect::Room),
        }
    }

    /// Returns the next receipt.
    pub fn poll_settled(&mut self) -> Option<Settled> {
        self.settled.pop_front()
    }

    /// Returns `true` if capacity may have been freed since the last call, so that broadcasts refused with
    /// [`Begun::Busy`] can be retried.
    pub fn poll_room(&mut self) -> bool {
        std::mem::take(&mut self.capacity_freed)
    }
}
