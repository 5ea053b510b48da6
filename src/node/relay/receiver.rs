//! The receiver's role: checks frame numbers, detects duplicates, and acknowledges delivered broadcasts.
//!
//! The broadcasts of a link may be delivered in any order. The cumulative acknowledgement stops at the first frame with
//! an undelivered broadcast. The frames from there on get selective acknowledgements, so a peer's broadcasts to one
//! group do not wait for another group's backlog.
//!
//! Invariant: a broadcast is acknowledged only after the driver has reported it as complete.

use bytes::Bytes;

use crate::node::Time;
use crate::node::message::{Cast, DataMessage};
use crate::node::rules::Mutation;
use crate::types::Peer;

use super::decision::Decision;
use super::origin::RouteRequest;
use super::{DeliveredSet, FrameId, Places, Received, Relay, Wire, World};

/// A received data frame. [`Relay::receive`] fills in its session, its number and its duplicates in place.
pub(crate) struct Arrival {
    pub(crate) frame: Received,
    /// True if the frame's sender allows a late acknowledgement.
    pub(crate) is_unhurried: bool,
    request: Option<RouteRequest>,
    /// The holders for `request`, unless the routing table cannot be trusted.
    decision: Option<Decision>,
}

impl Arrival {
    #[inline]
    pub(crate) fn new(from: &Peer, message: DataMessage, body: Bytes) -> Self {
        let (metadata, targeted, request) = match message {
            DataMessage::Deliver { cast: metadata, targeted } => (metadata, targeted, None),
            DataMessage::Route { cast: metadata, hash, sent_to } => {
                (metadata, false, Some(RouteRequest { hash, sent_to }))
            }
        };
        let frame = FrameId { peer: from.clone(), session: 0, hop: 0 };
        Self {
            frame: Received { frame, cast: metadata, body, targeted, duplicates: Places::NONE },
            is_unhurried: false,
            request,
            decision: None,
        }
    }

    /// Looks up the holders if the frame is a route request to this node, `me`. Must precede [`Relay::receive`].
    #[inline]
    pub(in crate::node) fn look_up(&mut self, me: &Peer, world: &impl World) {
        let Some(request) = &self.request else { return };
        let frame = &self.frame;
        self.decision = Decision::look_up(&frame.cast, request.hash, me, world).ok();
        // With `sent_to`, the origin sends to the holders itself, so the router needs no frames for them.
        if request.sent_to.is_none()
            && let Some(decision) = &mut self.decision
        {
            decision.split(&frame.cast, &frame.body);
        }
    }
}

impl Relay {
    /// Checks the number of a frame, forwards it if it is a route request, and marks its duplicates. Returns `false`
    /// if the frame must be ignored.
    pub(in crate::node) fn receive(
        &mut self,
        Arrival { frame: received, is_unhurried, request, decision }: &mut Arrival,
        wire: &mut impl Wire,
        now: Time,
    ) -> bool {
        let Received { frame, cast: metadata, body, duplicates, .. } = received;
        let Some(link) = self.links.get_mut(&frame.peer) else { return false };
        if metadata.hop != link.inbox.received() + 1 {
            // A frame behind a gap is never acknowledged, so its sender cannot mistake it for delivered.
            self.drops.violations += u64::from(metadata.hop > link.inbox.received());
            return false;
        }
        link.allows_late_acks = *is_unhurried && (link.allows_late_acks || link.has_answered_all());
        frame.session = link.session;
        frame.hop = link.inbox.push(metadata.lengths.len().max(1));
        if let Some(request) = *request {
            if *is_unhurried {
                wire.allow_late_acks(&metadata.id);
            }
            self.route(&frame.peer, metadata, request, decision, body, wire);
        }
        *duplicates = self.find_duplicates(&frame.peer, metadata, now);
        true
    }

    /// Acknowledges and drops an undecodable frame. It still consumes a frame number, so that later frames
    /// are accepted.
    pub(crate) fn skip(&mut self, from: &Peer) {
        let Some(link) = self.link_mut(from) else { return };
        let hop = link.inbox.push(1);
        if link.inbox.complete(hop, Places::ALL) {
            self.wake(from);
        }
    }

    /// Like [`Relay::skip`], for a frame that may have been a route request, which its origin will then send to all
    /// peers. This node stops forwarding for that origin for the rest of the session, because its frames could overtake
    /// the origin's.
    pub(in crate::node) fn handle_undecodable(&mut self, from: &Peer) {
        if let Some(link) = self.link_mut(from) {
            link.relayed.detours_mut().add_all();
        }
        self.skip(from);
    }

    /// Records that the local members have the broadcasts at indices `places` of a frame, and schedules the
    /// acknowledgement if one is due. Backs [`Node::complete`](crate::node::Node::complete).
    pub(in crate::node) fn complete(&mut self, frame: &FrameId, places: Places) {
        let Some(link) = self.link_mut(&frame.peer).filter(|link| link.session == frame.session) else {
            return;
        };
        let waits_for_response =
            link.inbox.received() == frame.hop && link.relayed.will_acknowledge(frame.hop);
        let is_ack_due = link.inbox.complete(frame.hop, places);
        if is_ack_due && !waits_for_response {
            self.wake(&frame.peer);
        }
    }

    /// Returns the recent broadcasts of `origin` that this node has passed on to its members, so that the driver does
    /// not report them as missed. Backs [`Node::delivered_from`](crate::node::Node::delivered_from).
    pub(in crate::node) fn delivered_from(&self, origin: &Peer) -> Option<DeliveredSet> {
        self.dedupe.delivered_from(origin, self.rules)
    }

    /// Records the broadcasts of a frame in their origin's state, and returns those that are duplicates or late.
    fn find_duplicates(&mut self, from: &Peer, metadata: &Cast, now: Time) -> Places {
        // The origin has already delivered to its own members.
        if metadata.id.origin == self.me {
            return Places::range(0..metadata.lengths.len().max(1));
        }
        // An at-most-once broadcast takes a single path and is never resent, so it has no duplicates.
        if metadata.at_most_once || self.rules.breaks(Mutation::NoDedupe) {
            return Places::NONE;
        }
        let origin = &metadata.id.origin;
        // An origin without a link to this node may not have recorded a late broadcast as missed.
        let mut drops_late = from == origin || self.link(origin).is_some();
        if self.rules.breaks(Mutation::LateBroadcastDelivered) {
            drops_late = false;
        }
        let duplicates = self.dedupe.record(metadata, drops_late, now);
        self.drops.violations += duplicates.out_of_range;
        duplicates.places
    }
}
