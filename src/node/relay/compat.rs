//! Public entry points of earlier releases. The driver no longer calls them, and each wraps a method that it does call.

use bytes::Bytes;

use super::{Begun, FrameId, LocalDelivery, NewCast, Places, Received, Relay, Settled, Wire, World};
use crate::node::Time;
use crate::node::message::{DataMessage, Progress};
use crate::types::Peer;

impl Relay {
    /// Starts a broadcast: sends it, queues it, or adds it to a batch.
    ///
    /// The relay does not deliver to this node's members; see [`Begun::Sent`].
    pub fn broadcast(&mut self, broadcast: NewCast, world: &impl World, wire: &mut impl Wire) -> Begun {
        self.try_broadcast(&broadcast, None, super::Approach::default(), world, wire).begun
    }

    /// Removes a link and its queue. Broadcasts that wait for the peer as router are flooded, and all others
    /// stop waiting for it.
    pub fn handle_peer_down(&mut self, peer: &Peer, wire: &mut impl Wire) {
        self.remove_link(peer, wire);
        self.finish_backlog(peer, wire);
    }

    /// Handles a data-lane frame: forwards it if it is a route request, and returns the broadcasts that are
    /// new to this node.
    ///
    /// If this returns `Some`, deliver to the local members and then call [`Relay::delivered`]. A duplicate is
    /// acknowledged at once, so finish each delivery before passing in the next frame.
    pub fn handle_data(
        &mut self,
        from: &Peer,
        message: DataMessage,
        body: Bytes,
        world: &impl World,
        wire: &mut impl Wire,
        now: Time,
    ) -> Option<LocalDelivery> {
        let Received { frame, cast: metadata, body, targeted, duplicates } =
            self.receive_frame(from, message, body, world, wire, now)?;
        let new = match duplicates.is_empty() {
            true => Some((metadata, body)),
            false => metadata.only(&body, |at| !duplicates.contains(at)),
        };
        if new.is_none() {
            self.complete(&frame, Places::ALL);
        }
        new.map(|(metadata, body)| LocalDelivery { cast: metadata, body, targeted, hop: frame.hop })
    }

    /// Records that all frames from `from` up to and including `hop` were delivered, and schedules the
    /// acknowledgement.
    pub fn delivered(&mut self, from: &Peer, hop: u64) {
        let Some(link) = self.link(from) else { return };
        let session = link.session;
        for hop in link.inbox.undelivered_through(hop) {
            self.complete(&FrameId { peer: from.clone(), session, hop }, Places::ALL);
        }
    }

    /// Returns the next peer for which [`Relay::poll_progress`] should be called.
    pub fn poll_wake(&mut self) -> Option<Peer> {
        self.outputs.pop_ack()
    }

    /// Returns the pending cumulative acknowledgement and routing results for `to`. Call it until it returns
    /// `None`.
    pub fn poll_progress(&mut self, to: &Peer) -> Option<Progress> {
        self.link_mut(to)?.poll_progress()
    }

    /// Returns the next receipt: the notice that every responsive recipient has acknowledged a broadcast.
    pub fn poll_settled(&mut self) -> Option<Settled> {
        self.outputs.pop_receipt().map(|receipt| receipt.settled)
    }

    /// Returns `true` if capacity may have been freed since the last call, so that broadcasts refused with
    /// [`Begun::Busy`] can be retried.
    pub fn poll_room(&mut self) -> bool {
        std::mem::take(&mut self.capacity_freed)
    }
}
