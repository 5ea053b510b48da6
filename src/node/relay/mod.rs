//! Reliable broadcast on the data lane: forwarding, acknowledgement, fallback to flooding, and deduplication.
//!
//! The relay sends at least once and deduplicates at the receiver, so each connected holder delivers a
//! broadcast exactly once. A node plays three roles:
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
//! link: the transport either delivers in order or reports the peer as down. Frames are passed to
//! [`Wire::try_send`] while the relay is borrowed mutably, so their numbers match their order on the wire.
//!
//! # Isolation and order
//!
//! A slow group or node must not delay another. The broadcasts of a batch are therefore acknowledged and settled
//! separately (`receiver`, `completion`), and admission has a budget per destination (`budget`). A burst does not
//! fill a link that other groups share (`congestion`), nor the queues behind the routers (`publisher_window`). A group's
//! broadcasts stay in order when their path changes (`streams`), also if a fault changes it (`order`).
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
//! origin's *low watermark* (`Cast::floor`), its lowest open number. The receiver treats all lower numbers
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
//! * An open broadcast waits for at least one peer unless it is deferred. That peer is connected, or its `backlog` is being
//!   given up.
//! * A relayed broadcast waits for at least one peer, and only for connected peers that are not suspect.
//! * The low watermark never exceeds the number of an open broadcast.

mod acks;
mod at_most_once;
mod backlog;
mod batch;
mod body;
mod budget;
mod compat;
mod completion;
mod congestion;
mod decision;
mod hot;
mod invariants;
mod link;
mod links;
mod lookup;
mod open;
mod order;
mod origin;
mod peers;
mod publisher_window;
mod receiver;
mod router;
mod seq_map;
mod streams;
#[cfg(test)]
mod tests;
mod types;
mod window;

use std::collections::{BTreeMap, VecDeque};

use crate::types::{Group, NodeId, Peer};

use super::effect::Effect;
use super::hashing::shrink_queue;
use super::message::Cast;
use super::rules::{Mutation, Rules};
use super::settings::Settings;
use super::{Action, Actions, Time};

use budget::{Budget, Load};
use congestion::LinkWindow;
use hot::HotGroup;
use link::Link;
use links::Links;
use open::OpenBatch;
use receiver::Origin;
use seq_map::SeqMap;
use streams::Streams;

pub use super::places::Places;
pub use body::Body;
pub(crate) use budget::Blocker;
#[cfg(feature = "testing")]
pub(crate) use budget::DISTANCE_FACTOR;
pub(crate) use congestion::MIN_WINDOW;
pub(super) use origin::Destination;
pub(crate) use publisher_window::{Conditions, Credit, PublisherWindow};
pub(crate) use receiver::{Arrival, DeliveredSet};
pub(crate) use types::{Attempt, Confirmed, Drops, Features, Skipped};
pub use types::{
    Audience, Begun, FrameId, LocalDelivery, NewCast, Reach, Received, Sent, Settled, Wire, World,
};

/// The data-lane state of one node, in its roles as origin, router and receiver.
///
/// Methods fall into four groups: getters, commands, inputs (`handle_*`) and outputs (`poll_*`).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Relay {
    me: Peer,
    rules: Rules,
    budget: Budget,
    window_ttl: Time,
    next_seq: u64,
    /// This node's open batches, by the number of their first broadcast.
    open: SeqMap<OpenBatch>,
    /// The sum of `open`.
    open_load: Load,
    /// The sum of the deferred batches in `open`.
    deferred_load: Load,
    backlog: backlog::Backlog,
    streams: Streams,
    lookups: lookup::Lookups,
    run_from: usize,
    /// True if every peer understands annotated batches.
    may_annotate: bool,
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
    /// The group of the last broadcast through a router, and the number of its repeats.
    streak: Option<(Group, usize)>,
    /// The value of `next_seq` at the previous timer tick.
    seq_at_last_tick: u64,
    links: Links,
    /// The number of links that this relay has had.
    sessions: u64,
    origins: BTreeMap<Peer, Origin>,
    hash_seed: u64,
    /// True if the peers have been probed since the last timer tick.
    probed: bool,
    settled: VecDeque<Confirmed>,
    /// Peers for which an acknowledgement is pending, in descending order.
    wake: Vec<Peer>,
    /// True if an [`Effect::Room`] is due.
    capacity_freed: bool,
    drops: Drops,
    /// The numbers of targeted and of flooded broadcasts that have settled.
    reach_counts: (u64, u64),
}

// Getters.
impl Relay {
    /// Creates a relay with no links and no open broadcasts.
    pub fn new(me: Peer, settings: &Settings) -> Self {
        Self {
            me,
            rules: settings.rules,
            budget: Budget::new(settings),
            window_ttl: settings.tombstone_ttl,
            next_seq: 1,
            open: SeqMap::new(),
            open_load: Load::default(),
            deferred_load: Load::default(),
            backlog: backlog::Backlog::default(),
            streams: Streams::new(settings.hash_seed),
            lookups: BTreeMap::new(),
            run_from: settings.run_from,
            may_annotate: true,
            held: false,
            release_due: false,
            single_group_batches: false,
            hot: BTreeMap::new(),
            hot_from: settings.hot_from,
            streak: None,
            seq_at_last_tick: 1,
            links: Links::default(),
            sessions: 0,
            origins: BTreeMap::new(),
            hash_seed: settings.hash_seed,
            probed: false,
            settled: VecDeque::new(),
            wake: Vec::new(),
            capacity_freed: false,
            drops: Drops::default(),
            reach_counts: (0, 0),
        }
    }

    /// Returns the number of this node's open broadcasts.
    pub fn open(&self) -> usize {
        self.open_load.count
    }

    /// Returns the number of frames that this node has forwarded as router and not yet responded to.
    pub fn serving(&self) -> usize {
        self.links.iter().map(|link| link.relayed.len()).sum()
    }

    /// Returns the number of protocol violations by peers: gaps in frame numbers, acknowledgements of unsent
    /// frames, sequence numbers outside the window, and route requests that did not come from the origin.
    pub fn violations(&self) -> u64 {
        self.drops.violations
    }

    pub(super) fn drops(&self) -> Drops {
        self.drops
    }

    pub(super) fn reach_counts(&self) -> (u64, u64) {
        self.reach_counts
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    pub(super) fn is_open(&self, seq: u64) -> bool {
        self.open.contains(seq)
    }

    pub(super) fn is_sending_to(&self, group: &Group) -> bool {
        self.streams.contains(group)
    }

    /// See [`Node::peers_without_lists`](crate::node::Node::peers_without_lists).
    pub(super) fn peers_without_lists(&self) -> (Vec<NodeId>, bool) {
        let older = self.links.iter().filter(|link| link.features.is_some() && !link.reads_lists());
        let unknown = self.links.iter().any(|link| link.features.is_none() && !link.suspect);
        (older.map(|link| link.peer.node.clone()).collect(), unknown)
    }

    pub(super) fn open_before(&self, seq: u64) -> usize {
        let batches = self.open.iter().take_while(|(first, _)| *first < seq);
        let below = |open: &OpenBatch| {
            let items = open.cast.items().enumerate();
            items.filter(|(place, (number, _))| *number < seq && open.unfinished.contains(*place)).count()
        };
        batches.map(|(_, open)| below(open)).sum()
    }

    pub(super) fn unconfirmed_by<'a>(&'a self, peer: &'a Peer) -> impl Iterator<Item = &'a Cast> {
        self.open.iter().filter(|(_, open)| open.is_unconfirmed_by(peer)).map(|(_, open)| &open.cast)
    }

    /// Returns the total number of entries in all queues, maps and windows. Tests use it to detect leaks.
    pub fn footprint(&self) -> usize {
        self.open()
            + self.streams.len()
            + self.lookups.len()
            + self.origins.values().map(|origin| origin.window.len()).sum::<usize>()
            + self.links.iter().map(Link::footprint).sum::<usize>()
            + self.settled.len()
            + self.hot.values().map(|hot| 1 + hot.holders.len()).sum::<usize>()
    }

    /// Returns the entries of all deduplication windows, and of the largest one.
    #[cfg(feature = "testing")]
    pub(super) fn window_entries(&self) -> (usize, usize) {
        let lengths = self.origins.values().map(|origin| origin.window.len());
        (lengths.clone().sum(), lengths.max().unwrap_or(0))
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
    pub fn handle_peer_up(&mut self, peer: &Peer, wire: &mut impl Wire) {
        if let Some(earlier) = self.links.by_node(&peer.node).map(|link| link.peer.clone()) {
            self.remove_link(&earlier, wire);
        }
        self.finish_backlog(peer, wire);
        self.sessions += 1;
        let mut link = Link::new(peer.clone(), self.sessions, self.next_seq);
        link.window = self.streams.min_window.map(|min| LinkWindow::new(min, wire.now()));
        self.links.insert(link);
        self.check_annotation_support();
    }

    /// Records what `peer` understands, once per session.
    pub(super) fn handle_features(&mut self, peer: &Peer, features: Features, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        link.features = Some(features);
        if features.selective_acks {
            self.enable_selective_acks(peer);
        }
        self.handle_annotation_support(peer, features.annotated_batches, wire);
    }

    /// Marks a link as suspect. Broadcasts that wait for the peer as router are flooded. Receipts and routing
    /// results stop waiting for it, but broadcasts sent to it stay open.
    pub fn handle_peer_suspect(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.links.get_mut(peer) else { return };
        // A broken connection is suspect at once, but a silent peer has held its groups up for a while already.
        let (now, timed) = (wire.now(), link.window.as_ref().and_then(LinkWindow::waiting_since));
        link.waited_since = link
            .window
            .is_some()
            .then(|| timed.into_iter().chain(self.streams.waiting_since()).fold(now, Time::min));
        link.suspect = true;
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
    pub fn handle_peer_resumed(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        (link.suspect, link.waited_since, link.stalled) = (false, None, false);
        self.handle_room(peer, wire);
    }

    /// Removes a link and its queue. Broadcasts that wait for the peer as router are flooded, and all others
    /// stop waiting for it. A large backlog takes further calls of [`Relay::release`] for that.
    pub(super) fn remove_link(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.links.remove(peer) else { return };
        self.wake.retain(|woken| woken != peer);
        // Copies of the peer's broadcasts can still be on their way through a router, however long it has been silent.
        if let Some(origin) = self.origins.get_mut(peer) {
            origin.window.last_used = origin.window.last_used.max(wire.now());
        }
        self.check_annotation_support();
        self.drop_at_most_once(&link);
        self.forget_origin(&link);
        self.fail_relay_target(peer);
        self.forget_target(peer, link.since, wire);
        self.lose_backlog(peer, wire);
        self.advance_streams(wire);
        self.capacity_freed = true;
    }

    /// Sends the frames queued or held for `peer`, in order, until the transport reports that it is full. Own and
    /// relayed frames take turns.
    pub fn handle_room(&mut self, peer: &Peer, wire: &mut impl Wire) {
        let Some(link) = self.link_mut(peer) else { return };
        let was_full = link.is_full();
        link.held = false;
        let own_first = !link.next_hop().is_multiple_of(2);
        self.flush_at_most_once(peer, wire);
        // With capacity for only one frame at a time, the same queue must not always be first.
        if !own_first {
            self.send_queued_forward(peer, wire);
        }
        loop {
            let own = self.send_queued(peer, wire);
            if !self.send_queued_forward(peer, wire) && !own {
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
        // The backlog of a suspect peer is given up in steps, once it is reported as down.
        sent == Sent::Accepted || (sent == Sent::NoLink && !self.link(peer).is_some_and(|link| link.suspect))
    }

    /// Runs the timers: expires idle hot groups and the windows of disconnected origins, retries queued frames,
    /// and frees the memory of past bursts.
    pub fn handle_timeout(&mut self, wire: &mut impl Wire, now: Time) {
        self.single_group_batches = false;
        self.evict_hot_groups();
        self.expire_lookups();
        self.skip_backlog();
        let (links, ttl) = (&self.links, self.window_ttl);
        self.origins.retain(|origin, state| {
            links.get(origin).is_some() || state.window.last_used.saturating_add(ttl) > now
        });
        self.check_stalls(now);
        self.tick_windows(now);
        let waiting = self.links.iter().filter(|link| link.has_unsent());
        let waiting: Vec<Peer> = waiting.map(|link| link.peer.clone()).collect();
        waiting.iter().for_each(|peer| self.handle_room(peer, wire));
        let owed = self.links.iter().filter(|link| link.inbox.owes_cumulative() && link.relayed.len() > 0);
        owed.map(|link| link.peer.clone()).collect::<Vec<_>>().iter().for_each(|peer| self.wake(peer));
        self.open.shrink();
        shrink_queue(&mut self.settled);
        self.links.iter_mut().for_each(Link::handle_tick);
        self.origins.values_mut().for_each(Origin::shrink);
    }

    fn wake(&mut self, peer: &Peer) {
        if let Err(place) = self.wake.binary_search_by(|woken| peer.cmp(woken)) {
            self.wake.insert(place, peer.clone());
        }
    }
}

// Outputs.
impl Relay {
    /// Appends all effects to `into`, in the order of [`Relay::poll_action`].
    #[inline]
    pub(super) fn take_actions(&mut self, into: &mut Actions) {
        while let Some(peer) = self.wake.pop() {
            into.push(Action::Acknowledge(peer));
        }
        if self.release_due
            || self.capacity_freed
            || !self.settled.is_empty()
            || !self.streams.reopened.is_empty()
        {
            into.reserve(self.settled.len());
            while let Some(action) = self.poll_action() {
                into.push(action);
            }
        }
    }

    /// Returns the next effect: transmit requests first, then the release request, retries, receipts and the
    /// capacity notification.
    #[inline]
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        if let Some(peer) = self.wake.pop() {
            return Some(Action::Acknowledge(peer));
        }
        if std::mem::take(&mut self.release_due) {
            return Some(Action::Effect(Effect::Release));
        }
        if let Some(group) = self.streams.reopened.pop() {
            return Some(Action::Retry(group));
        }
        match self.settled.pop_front() {
            Some(receipt) => Some(Action::Receipt(receipt)),
            None => std::mem::take(&mut self.capacity_freed).then_some(Action::Effect(Effect::Room)),
        }
    }
}
