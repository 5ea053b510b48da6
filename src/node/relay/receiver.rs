//! The receiver's role: checks frame numbers, detects duplicates, and acknowledges what has been delivered.
//!
//! The broadcasts of a link may be delivered in any order. The cumulative acknowledgement stops at the first frame
//! with an undelivered broadcast. A peer with the capability also gets selective acknowledgements for the frames
//! from there on, so its receipts do not depend on another group's backlog.
//!
//! Invariant: a broadcast is acknowledged only after the driver has reported it as complete.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::config::MAX_DEDUPE_WINDOW;
use crate::node::Time;
use crate::node::message::{Cast, DataMessage};
use crate::node::rules::Mutation;
use crate::types::Peer;

use super::decision::Decision;
use super::order::Latest;
use super::origin::RouteRequest;
use super::seq_map::SeqMap;
use super::window::{SeqStatus, Window};
use super::{FrameId, Places, Received, Relay, Wire, World};

/// Maximum number of deduplication windows. The least recently used one is evicted, after which duplicates of
/// that origin's open broadcasts go undetected.
const MAX_WINDOWS: usize = 65_536;
/// Maximum number of frames in one selective acknowledgement.
const MAX_SELECTIVE_FRAMES: usize = 512;

/// A data frame on its way into the relay, which completes it in place.
pub(crate) struct Arrival {
    pub(crate) frame: Received,
    request: Option<RouteRequest>,
    /// The holders for that request, unless the table cannot be trusted.
    decision: Option<Decision>,
}

impl Arrival {
    #[inline]
    pub(crate) fn new(from: &Peer, message: DataMessage, body: Bytes) -> Self {
        let (cast, targeted, request) = match message {
            DataMessage::Deliver { cast, targeted } => (cast, targeted, None),
            DataMessage::Route { cast, hash, sent_to } => (cast, false, Some(RouteRequest { hash, sent_to })),
        };
        let frame = FrameId { peer: from.clone(), session: 0, hop: 0 };
        Self {
            frame: Received { frame, cast, body, targeted, duplicates: Places::NONE },
            request,
            decision: None,
        }
    }

    /// Looks up the holders if the frame is a route request to this node, `me`. Must precede [`Relay::receive`].
    #[inline]
    pub(in crate::node) fn look_up(&mut self, me: &Peer, world: &impl World) {
        let (Some(request), Received { cast, body, .. }) = (&self.request, &self.frame) else { return };
        self.decision = Decision::look_up(cast, request.hash, me, world).ok();
        if let Some(decision) = self.decision.as_mut().filter(|_| request.sent_to.is_none()) {
            decision.split(cast, body);
        }
    }
}

/// What this node has received of one origin's broadcasts, on all links.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) window: Window,
    latest: Latest,
    /// The highest number that was dropped for being late. The window has it, although no member does.
    last_dropped: u64,
}

/// Broadcasts of one origin that this node has passed on to its members, as of some moment. It may omit others.
#[derive(Clone, Debug)]
pub(crate) struct DeliveredSet {
    window: Window,
    last_dropped: u64,
}

impl DeliveredSet {
    pub(crate) fn contains(&self, seq: u64) -> bool {
        seq > self.last_dropped && self.window.contains(seq)
    }
}

/// Returns the highest number among the `late` broadcasts of a frame that have not arrived before, or 0.
#[cold]
fn last_unseen(cast: &Cast, late: Places, window: &Window) -> u64 {
    let late = cast.items().enumerate().filter(|(place, _)| late.contains(*place));
    late.map(|(_, (seq, _))| seq).filter(|seq| !window.contains(*seq)).max().unwrap_or(0)
}

impl Origin {
    pub(super) fn shrink(&mut self) {
        self.window.shrink();
        self.latest.expire(self.window.low_watermark());
        self.latest.shrink();
    }
}

/// The incoming frames of one link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Inbox {
    /// The number of the last frame received.
    received: u64,
    /// The last cumulative acknowledgement sent.
    acknowledged: u64,
    /// The undelivered broadcasts, by frame number.
    incomplete: SeqMap<Places>,
    /// True if the peer understands selective acknowledgements and interim results.
    pub(super) selective: bool,
    /// The frames that have progressed since their last selective acknowledgement.
    unreported: BTreeSet<u64>,
}

impl Inbox {
    pub(super) fn new() -> Self {
        let (incomplete, unreported) = (SeqMap::new(), BTreeSet::new());
        Self { received: 0, acknowledged: 0, incomplete, selective: false, unreported }
    }

    pub(super) fn len(&self) -> usize {
        self.incomplete.len() + self.unreported.len()
    }

    pub(super) fn shrink(&mut self) {
        self.incomplete.shrink();
    }

    /// All frames up to this number are delivered.
    fn delivered(&self) -> u64 {
        self.incomplete.first().map_or(self.received, |first| first - 1)
    }

    /// The numbers of the frames up to `hop` that may be incomplete. Empty if frame `hop` has not arrived.
    pub(super) fn undelivered_through(&self, hop: u64) -> RangeInclusive<u64> {
        self.delivered() + 1..=if hop <= self.received { hop } else { 0 }
    }

    /// Records the next frame, with `count` broadcasts, and returns its number.
    fn push(&mut self, count: usize) -> u64 {
        self.received += 1;
        self.incomplete.insert(self.received, Places::range(0..count));
        self.received
    }

    /// Marks broadcasts of frame `hop` as delivered. Returns `true` if an acknowledgement is now due.
    fn complete(&mut self, hop: u64, places: Places) -> bool {
        let Some(pending) = self.incomplete.get_mut(hop) else { return false };
        *pending = *pending - places;
        if pending.is_empty() {
            self.incomplete.discard(hop);
        }
        let cumulative = hop <= self.delivered();
        if !cumulative && self.selective {
            self.unreported.insert(hop);
        }
        cumulative || self.selective
    }

    /// Returns the number of the last frame if all earlier ones have been acknowledged.
    pub(super) fn sole_unacknowledged(&self) -> Option<u64> {
        (self.acknowledged + 1 == self.received).then_some(self.received)
    }

    pub(super) fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    pub(super) fn owes_cumulative(&self) -> bool {
        self.delivered() > self.acknowledged
    }

    /// Returns the cumulative acknowledgement and marks it as sent.
    pub(super) fn take_cumulative(&mut self) -> u64 {
        self.acknowledged = self.delivered();
        self.acknowledged
    }

    /// Takes the selective acknowledgements that the cumulative one does not cover.
    pub(super) fn take_selective(&mut self) -> Vec<(u64, Places)> {
        let delivered = self.delivered();
        let hops = std::iter::from_fn(|| self.unreported.pop_first()).filter(|hop| *hop > delivered);
        let pending = |hop| (hop, self.incomplete.get(hop).copied().unwrap_or_default());
        hops.take(MAX_SELECTIVE_FRAMES).map(pending).collect()
    }
}

impl Relay {
    /// Checks the number of a frame, forwards it if it is a route request, and marks its duplicates. Returns `false`
    /// if the frame must be ignored.
    pub(in crate::node) fn receive(
        &mut self,
        Arrival { frame: received, request, decision }: &mut Arrival,
        wire: &mut impl Wire,
        now: Time,
    ) -> bool {
        let Received { frame, cast, body, duplicates, .. } = received;
        let Some(link) = self.links.get_mut(&frame.peer) else { return false };
        if cast.hop != link.inbox.received + 1 {
            // A frame behind a gap is never acknowledged, so its sender cannot mistake it for delivered.
            self.drops.violations += u64::from(cast.hop > link.inbox.received);
            return false;
        }
        (frame.session, frame.hop) = (link.session, link.inbox.push(cast.lengths.len().max(1)));
        let keeps_order = link.features.is_some_and(|features| features.keeps_order);
        if let Some(request) = *request {
            self.route(&frame.peer, cast, request, decision, body, wire);
        }
        *duplicates = self.find_duplicates(&frame.peer, keeps_order, cast, now);
        true
    }

    /// Like [`Node::receive_frame`](crate::node::Node::receive_frame), but looks the holders up itself.
    pub(in crate::node) fn receive_frame(
        &mut self,
        from: &Peer,
        message: DataMessage,
        body: Bytes,
        world: &impl World,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<Received> {
        let mut arrival = Arrival::new(from, message, body);
        arrival.look_up(&self.me, world);
        self.receive(&mut arrival, wire, now).then_some(arrival.frame)
    }

    /// Acknowledges and drops an undecodable frame. It still consumes a frame number, so that later frames
    /// are accepted.
    pub fn skip(&mut self, from: &Peer) {
        let Some(link) = self.link_mut(from) else { return };
        let hop = link.inbox.push(1);
        if link.inbox.complete(hop, Places::ALL) {
            self.wake(from);
        }
    }

    /// Like [`Relay::skip`], for a frame that may have been a route request, which its origin will flood.
    pub(in crate::node) fn handle_undecodable(&mut self, from: &Peer) {
        if let Some(link) = self.link_mut(from) {
            link.detours.all = true;
        }
        self.skip(from);
    }

    /// See [`Node::complete`](crate::node::Node::complete).
    pub(in crate::node) fn complete(&mut self, frame: &FrameId, places: Places) {
        let Some(link) = self.link_mut(&frame.peer).filter(|link| link.session == frame.session) else {
            return;
        };
        let rides = link.inbox.received == frame.hop
            && link.relayed.last().is_some_and(|(_, relayed)| relayed.acknowledges == Some(frame.hop));
        if link.inbox.complete(frame.hop, places) && !rides {
            self.wake(&frame.peer);
        }
    }

    /// Starts sending selective acknowledgements to `peer`, including those for frames that came earlier.
    pub(in crate::node) fn enable_selective_acks(&mut self, peer: &Peer) {
        let Some(link) = self.link_mut(peer) else { return };
        link.inbox.selective = true;
        link.inbox.unreported = (link.inbox.delivered() + 1..=link.inbox.received).collect();
        link.interim_due = link.relayed.iter().map(|(seq, _)| seq).collect();
        if !link.inbox.unreported.is_empty() || !link.interim_due.is_empty() {
            self.wake(peer);
        }
    }

    /// See [`Node::delivered_from`](crate::node::Node::delivered_from).
    pub(in crate::node) fn delivered_from(&self, origin: &Peer) -> Option<DeliveredSet> {
        let state = self.origins.get(origin)?;
        let last_dropped =
            if self.rules.breaks(Mutation::DroppedDiscounted) { 0 } else { state.last_dropped };
        Some(DeliveredSet { window: state.window.clone(), last_dropped })
    }

    /// Records the broadcasts of a frame in their origin's state, and returns those that are duplicates or late.
    fn find_duplicates(&mut self, from: &Peer, keeps_order: bool, cast: &Cast, now: Time) -> Places {
        // The origin has already delivered to its own members.
        if cast.id.origin == self.me {
            return Places::range(0..cast.lengths.len().max(1));
        }
        // An at-most-once broadcast takes a single path and is never resent, so it has no duplicates.
        if cast.at_most_once || self.rules.breaks(Mutation::NoDedupe) {
            return Places::NONE;
        }
        let origin = &cast.id.origin;
        let in_order = keeps_order || from == origin;
        let enforced = match from == origin {
            true => keeps_order,
            false => self.links.get(origin).and_then(|link| link.features).is_some_and(|it| it.keeps_order),
        };
        let checks_order = !self.rules.breaks(Mutation::LateBroadcastDelivered);
        let Origin { window, latest, last_dropped } = match self.origins.get_mut(origin) {
            Some(state) => state,
            None => self.new_origin(origin, now),
        };
        latest.enforced |= enforced && checks_order;
        let (mut duplicates, mut out_of_range) = (latest.check(cast, in_order), 0);
        if !duplicates.is_empty() {
            *last_dropped = last_unseen(cast, duplicates, window).max(*last_dropped);
        }
        for (place, (seq, _)) in cast.items().enumerate() {
            let status = window.note(seq, cast.floor, MAX_DEDUPE_WINDOW, now);
            out_of_range += u64::from(status == SeqStatus::OutOfRange);
            if status != SeqStatus::New {
                duplicates.insert(place);
            }
        }
        self.drops.violations += out_of_range;
        duplicates
    }

    fn new_origin(&mut self, origin: &Peer, now: Time) -> &mut Origin {
        if self.origins.len() >= MAX_WINDOWS {
            let oldest =
                self.origins.iter().min_by_key(|(_, it)| it.window.last_used).map(|(o, _)| o.clone());
            oldest.and_then(|origin| self.origins.remove(&origin));
        }
        let new =
            || Origin { window: Window::new(now), latest: Latest::new(self.hash_seed), last_dropped: 0 };
        self.origins.entry(origin.clone()).or_insert_with(new)
    }
}
