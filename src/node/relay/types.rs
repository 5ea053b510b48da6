//! The types that cross the relay's interface.

use std::sync::Arc;

use bytes::Bytes;

use crate::node::Time;
use crate::node::effect::Ticket;
use crate::node::message::{Cast, DataMessage};
use crate::node::published::{Flood, Published};
use crate::types::{BroadcastId, Group, MemberId, Peer};
use crate::view::ViewHash;

use super::flow::Blocker;
use super::{Body, Places};

/// The relay's read-only access to the rest of the node.
pub(crate) trait World {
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

    /// Returns `true` if [`World::target_peers`] would return `expected`. A router asks this for each group of a
    /// batch, so implementations should avoid building the list.
    fn has_targets(&self, group: &[u8], sender: ViewHash, expected: &[Peer]) -> bool {
        self.target_peers(group, sender).is_ok_and(|targets| targets == expected)
    }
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

    /// Like [`Wire::try_send`]. A driver overrides this to read `body` only after the relay has been unlocked.
    fn try_send_lazily(&mut self, to: &Peer, message: DataMessage<&Cast>, body: &Body) -> Sent {
        self.try_send(to, message, body.bytes())
    }

    /// Says that the frames of broadcast `id` which follow in this input may be acknowledged late. A driver can mark
    /// them, so that their acknowledgements share a write with other frames.
    fn allow_late_acks(&mut self, _id: &BroadcastId) {}

    /// Returns `false` while the implementation has no use for [`Wire::broadcast_accepted`]. The relay then skips that
    /// call.
    fn records_broadcasts(&self) -> bool {
        true
    }

    /// Called once for each accepted acknowledged broadcast to [`Audience::Group`], also if it needs no frame. A driver
    /// uses it to record the broadcasts that disconnected peers miss.
    fn broadcast_accepted(&mut self, _group: &Group) {}

    /// Called when the relay gives up on `peer` for one of this node's own acknowledged broadcasts or batches, which
    /// the peer may lack. A driver uses it to report the loss to that peer later.
    fn broadcast_abandoned(&mut self, _peer: &Peer, _cast: &Cast) {}

    /// Returns the peers that have vanished and may still have members. Receipts name them as skipped.
    fn absent_peers(&self) -> Vec<Peer> {
        Vec::new()
    }

    /// Returns the current time. The relay asks for it about once per round trip, for its congestion windows.
    fn now(&self) -> Time {
        Time::ZERO
    }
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

/// The immediate result of an attempt to start a broadcast.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begun {
    /// A destination's budget of unacknowledged broadcasts, or the queue to the router, is full. The request is
    /// returned unsent.
    Busy(Box<NewCast>),
    /// The peer in [`Audience::Node`] is not connected. The request is returned unsent.
    NoLink(Box<NewCast>),
    /// The broadcast was accepted. Its receipt, if any, follows as an [`Effect::Settled`](crate::node::Effect).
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

/// How a driver attempts a broadcast.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Approach<'a> {
    /// Looks the group's destination up before the relay is locked, which shortens the time under the lock. Of no use
    /// for many broadcasts in a row, because the relay needs no lookup to extend a batch.
    pub(crate) look_ahead: bool,
    /// The peer whose link's window has refused the previous attempt.
    pub(crate) waited_for: Option<&'a Peer>,
    /// True if no caller needs the receipt at once; see the `acks` module.
    pub(crate) is_unhurried: bool,
}

/// A [`Begun`] with the details that a driver needs to schedule its next step.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) begun: Begun,
    /// The limit that caused a [`Begun::Busy`].
    pub(crate) blocker: Option<Blocker>,
}

/// A receipt with the nodes that it did not wait for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Confirmed {
    pub(crate) settled: Settled,
    pub(crate) skipped: Skipped,
}

/// The intended recipients of a broadcast that were suspect, disconnected or unreachable at its receipt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Skipped(pub(super) Option<Arc<[Peer]>>);

impl Skipped {
    /// Returns the peers, sorted.
    pub(crate) fn peers(&self) -> &[Peer] {
        self.0.as_deref().unwrap_or_default()
    }
}

/// Identifies a received frame, in one session with its sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FrameId {
    pub(super) peer: Peer,
    pub(super) session: u64,
    pub(super) hop: u64,
}

impl FrameId {
    /// Returns the peer that sent the frame: the origin or a router.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }
}

/// A received frame, whose broadcasts the driver delivers and completes one by one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Received {
    /// The frame to pass to [`Node::complete`](crate::node::Node::complete).
    pub frame: FrameId,
    /// The metadata of the broadcast or batch.
    pub cast: Cast,
    /// The payload, or the concatenated payloads of a batch.
    pub body: Bytes,
    /// True if the sender chose this node from its routing table, and should be notified if the group is not
    /// held here.
    pub targeted: bool,
    /// The indices of the broadcasts that this node has received before, or that arrived after a later one to their
    /// group. Do not deliver them, and complete each only after the broadcasts that its group has received so far.
    pub duplicates: Places,
}

/// Counts the broadcasts and frames that the relay has dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Drops {
    /// At-most-once broadcasts that this node did not send as origin or router, once per destination.
    pub(crate) at_most_once: u64,
    /// This node's acknowledged broadcasts that a peer never confirmed, once per peer.
    pub(crate) given_up: u64,
    /// Broadcasts that were queued for a holder when the link to their origin closed.
    pub(crate) orphaned: u64,
    /// Protocol violations by peers; [`Relay::violations`](super::Relay::violations) lists the kinds.
    pub(crate) violations: u64,
}
