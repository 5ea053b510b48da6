//! The node's interface to the [relay](super::relay): starting, receiving and acknowledging broadcasts.

use super::message::{Cast, SelectiveProgress};
use super::outputs::Actions;
use super::relay::{
    Approach, Arrival, Attempt, DeliveredSet, Destination, Drops, FrameId, LinkMeasurements, NewCast, Places,
    Reach, Relay, Wire,
};
use super::{Node, Time};
use crate::types::{Group, Peer};

// Sending.
impl<M: Clone> Node<M> {
    /// Switches congestion control on, with windows of at least `min` bytes. Call it before any peer is up. The
    /// [`Wire`] must then tell the time.
    pub(crate) fn control_congestion(&self, min: usize) {
        self.relay.with(|relay| relay.control_congestion(min));
    }

    /// Switches congestion control off, so that a shutdown sends the broadcasts that wait for a window.
    pub(crate) fn end_congestion_control(&self) {
        self.relay.with(|relay| relay.end_congestion_control());
    }

    pub(crate) fn link_measurements(&self) -> LinkMeasurements {
        self.relay.with(|relay| relay.link_measurements())
    }

    /// Sends a probe on each idle link, because a publisher's congestion window is full. The window may wait for a
    /// holder that has stopped, and the transport suspects a peer only while a frame to it is outstanding.
    pub(crate) fn handle_full_window(&self) {
        self.relay.with(Relay::probe_peers);
    }

    /// Starts a broadcast, or returns the cause of its refusal.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn try_broadcast(&self, broadcast: &NewCast, wire: &mut impl Wire) -> Attempt {
        self.begin_broadcast(broadcast, Approach { look_ahead: true, ..Approach::default() }, wire, |_| {})
    }

    /// Starts a broadcast, or returns the cause of its refusal. Passes the relay to `then` before it is unlocked.
    pub(crate) fn begin_broadcast(
        &self,
        broadcast: &NewCast,
        approach: Approach<'_>,
        wire: &mut impl Wire,
        then: impl FnOnce(&mut Relay),
    ) -> Attempt {
        let begin = |known: Option<&Destination<'_>>| {
            self.relay.with(|relay| {
                let attempt = relay.try_broadcast(broadcast, known, approach, self, wire);
                then(relay);
                attempt
            })
        };
        if !approach.look_ahead || broadcast.at_most_once {
            return begin(None);
        }
        self.with_published(|published| {
            let destination = Destination::look_up(broadcast.group.as_bytes(), published, self);
            begin(Some(&destination))
        })
    }

    /// Like [`Node::begin_broadcast`], and appends its effects to `actions`.
    pub(crate) fn start_broadcast(
        &self,
        broadcast: &NewCast,
        approach: Approach<'_>,
        wire: &mut impl Wire,
        actions: &mut Actions,
    ) -> Attempt {
        self.begin_broadcast(broadcast, approach, wire, |relay| relay.take_actions(actions))
    }

    /// Sends the broadcasts that were held for batching. Call it in response to [`Effect::Release`](super::Effect).
    pub fn release(&self, wire: &mut impl Wire) {
        self.relay.with_fairly(|relay| relay.release(wire));
    }

    /// Sends the broadcasts that wait for `router` directly to all peers, because the router could not decode a frame.
    pub(crate) fn handle_flood_request(&self, router: &Peer, wire: &mut impl Wire) {
        self.relay.with(|relay| relay.handle_flood_request(router, wire));
    }

    /// Retries the frames queued for `peer` after the transport has regained send capacity.
    pub(crate) fn handle_room(&self, peer: &Peer, wire: &mut impl Wire) {
        self.relay.with_fairly(|relay| relay.handle_room(peer, wire));
    }

    /// Handles a peer's selective acknowledgements.
    pub fn handle_selective(&self, from: &Peer, progress: SelectiveProgress, wire: &mut impl Wire) {
        self.relay.with(|relay| relay.handle_selective(from, progress, self, wire));
    }

    /// Returns how many of this node's acknowledged broadcasts have settled as targeted or as flooded, as `reach`
    /// selects.
    pub(crate) fn settled_as(&self, reach: Reach) -> u64 {
        self.relay.with(|relay| relay.settled_as(reach))
    }

    /// Returns the sequence number of this node's next broadcast.
    pub(crate) fn next_seq(&self) -> u64 {
        self.relay.with(|relay| relay.next_seq())
    }

    /// Returns the number of this node's broadcasts below `seq` that still wait for a peer.
    pub(crate) fn open_before(&self, seq: u64) -> usize {
        self.relay.with(|relay| relay.open_before(seq))
    }

    /// True while the batch that begins with this node's broadcast `seq` waits for a peer.
    pub(crate) fn is_open(&self, seq: u64) -> bool {
        self.relay.with(|relay| relay.is_open(seq))
    }

    /// True if some peer has yet to acknowledge one of this node's broadcasts to `group`.
    pub(crate) fn is_sending_to(&self, group: &Group) -> bool {
        self.relay.with(|relay| relay.is_sending_to(group))
    }

    /// Visits this node's open batches that `peer` may lack. `visit` must not call the node.
    pub(crate) fn for_each_unconfirmed(&self, peer: &Peer, mut visit: impl FnMut(&Cast)) {
        self.relay.with(|relay| {
            for batch in relay.unconfirmed_by(peer) {
                visit(batch);
            }
        });
    }

    /// Returns the relay's drop counters.
    pub(crate) fn drops(&self) -> Drops {
        self.relay.with(|relay| relay.drops())
    }
}

// Receiving.
impl<M: Clone> Node<M> {
    /// Handles a data-lane frame: forwards it if it is a route request, and marks its duplicates.
    ///
    /// Deliver each group's broadcasts in the order of these calls, and report them to [`Node::complete`].
    #[cfg(any(test, feature = "testing"))]
    pub fn receive_frame(
        &self,
        from: &Peer,
        message: super::message::DataMessage,
        body: bytes::Bytes,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<super::relay::Received> {
        let mut arrival = Arrival::new(from, message, body);
        self.look_up(&mut arrival);
        let is_accepted = self.receive(&mut arrival, wire, now);
        if is_accepted { Some(arrival.frame) } else { None }
    }

    /// The first half of [`Node::receive_frame`]: looks the frame up in the routing table. Takes no node-wide lock.
    #[inline]
    pub(crate) fn look_up(&self, arrival: &mut Arrival) {
        arrival.look_up(&self.me, self);
    }

    /// The second half of [`Node::receive_frame`]: forwards the frame and marks its duplicates in `arrival`. Returns
    /// `false` if the caller must ignore the frame.
    pub(crate) fn receive(&self, arrival: &mut Arrival, wire: &mut impl Wire, now: Time) -> bool {
        self.relay.with(|relay| relay.receive(arrival, wire, now))
    }

    /// Records that the local members have the broadcasts at the indices `places` of a frame, so that they can be
    /// acknowledged. Frames and places may complete in any order. No-op if the frame's session has ended.
    pub fn complete(&self, frame: &FrameId, places: Places) {
        self.relay.with(|relay| relay.complete(frame, places));
    }

    /// Returns the broadcasts of `origin` that this node has delivered or queued for its members, from the origin's low
    /// watermark on. Returns `None` if it knows of none. The driver uses the set to avoid reporting those broadcasts as
    /// missed.
    pub(crate) fn delivered_from(&self, origin: &Peer) -> Option<DeliveredSet> {
        self.relay.with(|relay| relay.delivered_from(origin))
    }

    /// Acknowledges and drops a data-lane frame that could not be decoded, such as one of a newer kind.
    pub(crate) fn handle_undecodable(&self, from: &Peer) {
        self.relay.with(|relay| relay.handle_undecodable(from));
    }

    /// Acknowledges and drops a data-lane frame without looking at it.
    pub(crate) fn skip_data_frame(&self, from: &Peer) {
        self.relay.with(|relay| relay.skip(from));
    }
}
