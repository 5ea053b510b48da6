//! The data-lane state of one connection: its frames in both directions, and those that wait for send capacity.
//!
//! A link carries this node's *own* frames, for the broadcasts that it starts, and those that it forwards as a router.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::node::Time;
use crate::node::hashing::shrink_queue;
use crate::node::message::{Cast, DataMessage};
use crate::types::Peer;

use super::body::{Body, Copies};
use super::flow::{LinkWindow, Load, LookupQueues};
use super::inbox::Inbox;
use super::open::OpenBatch;
use super::origin::FrameKind;
use super::relayed::RelayedBatches;
use super::sent_frames::{FrameOwner, SentFrames};
use super::{Sent, Wire};

/// How long a suspect peer with a full budget may delay its groups. The timer adds up to one tick.
const MAX_STALL: Time = Time::from_millis(250);

/// A frame of another origin, which this node forwards as router, while it waits for send capacity.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Forward {
    cast: Cast,
    body: Body,
    targeted: bool,
    /// The first number of the original batch, of which `cast` may be a part.
    batch_seq: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Link {
    pub(super) peer: Peer,
    /// Distinguishes this link from all others that the relay has had.
    pub(super) session: u64,
    /// The number of the first own broadcast that began while this link was up.
    pub(super) since: u64,
    /// No own batch below this number waits for the peer's response as router. A resend starts its search for earlier
    /// unanswered batches here, and only a resend advances it.
    pub(super) answered_below: u64,
    pub(super) suspect: bool,
    /// While the link is suspect, the time since which broadcasts may have been waiting for it.
    waited_since: Option<Time>,
    /// True if the link has been suspect for so long that a full budget makes the origin skip the peer.
    stalled: bool,
    /// `None` without congestion control.
    pub(super) window: Option<LinkWindow>,
    /// True if an acknowledgement must be sent even if it repeats the last one, to test whether the peer responds.
    pub(super) probe_due: bool,
    /// True if all frames of the peer that await an acknowledgement or a response allow a late one.
    pub(super) allows_late_acks: bool,
    pub(super) sent: SentFrames,
    /// This node's at-most-once batches that are held or wait for send capacity, in send order.
    pub(super) at_most_once_batches: Vec<(FrameKind, OpenBatch)>,
    /// This node's batches that wait for send capacity or are held for batching, in send order.
    pub(super) unsent: VecDeque<(u64, FrameKind)>,
    /// True if the unsent batches wait for a release rather than for send capacity.
    pub(super) held: bool,
    /// Other origins' batches that wait for send capacity, in send order.
    forwards: VecDeque<Forward>,
    /// This node's open batches that count against the peer's budget.
    pub(super) charged: Load,
    /// The relayed batches that wait for the peer as a holder.
    pub(super) forwarded: Load,
    pub(super) inbox: Inbox,
    /// The peer's batches that this node routes.
    pub(super) relayed: RelayedBatches,
    pub(super) lookups: LookupQueues,
}

// Getters.
impl Link {
    pub(super) fn new(peer: Peer, session: u64, since: u64) -> Self {
        Self {
            peer,
            session,
            since,
            answered_below: since,
            suspect: false,
            waited_since: None,
            stalled: false,
            window: None,
            probe_due: false,
            allows_late_acks: false,
            sent: SentFrames::new(),
            at_most_once_batches: Vec::new(),
            unsent: VecDeque::new(),
            held: false,
            forwards: VecDeque::new(),
            charged: Load::default(),
            forwarded: Load::default(),
            inbox: Inbox::new(),
            relayed: RelayedBatches::new(),
            lookups: LookupQueues::default(),
        }
    }

    /// True if the link has been suspect for so long that a full budget makes the origin skip the peer.
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// True if this node's frames are queued because the transport had no capacity.
    pub(super) fn is_full(&self) -> bool {
        !self.unsent.is_empty() && !self.held
    }

    /// True if any frame is queued because the transport had no capacity.
    pub(super) fn is_backlogged(&self) -> bool {
        self.is_full() || !self.forwards.is_empty() || (!self.held && !self.at_most_once_batches.is_empty())
    }

    /// True if any frame is queued or held.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || !self.forwards.is_empty() || !self.at_most_once_batches.is_empty()
    }

    /// True if every frame of the peer has been acknowledged, and answered if it was a route request.
    pub(super) fn has_answered_all(&self) -> bool {
        self.inbox.has_acknowledged_all() && self.relayed.len() == 0 && !self.relayed.has_answers()
    }

    /// The number of frames beyond the peer's cumulative acknowledgement.
    pub(super) fn unconfirmed(&self) -> u64 {
        self.sent.unconfirmed()
    }

    /// The number of entries in the link's queues.
    pub(super) fn footprint(&self) -> usize {
        let queued = self.unsent.len() + self.forwards.len() + self.at_most_once_batches.len();
        queued + self.sent.footprint() + self.inbox.len() + self.relayed.footprint()
    }
}

// Suspicion and timers.
impl Link {
    /// Marks the link as suspect. `waited_since` starts the timer after which the link is *stalled*: the origin then
    /// skips the peer while its budget is full. With `None` the link never stalls.
    pub(super) fn mark_suspect(&mut self, waited_since: Option<Time>) {
        self.waited_since = waited_since;
        self.suspect = true;
    }

    pub(super) fn mark_resumed(&mut self) {
        self.suspect = false;
        self.waited_since = None;
        self.stalled = false;
    }

    /// Marks the link as stalled if it has been suspect for too long, and returns `true` if that is new.
    pub(super) fn check_stall(&mut self, now: Time) -> bool {
        if self.stalled {
            return false;
        }
        self.stalled = self.waited_since.is_some_and(|since| since + MAX_STALL <= now);
        self.stalled
    }

    /// Runs the link's timers, and frees the memory of past bursts.
    pub(super) fn handle_tick(&mut self) {
        self.relayed.handle_tick();
        self.sent.shrink();
        self.inbox.shrink();
        shrink_queue(&mut self.unsent);
        shrink_queue(&mut self.forwards);
        self.lookups.shrink();
    }
}

// Frames that this node forwards to the peer as router.
impl Link {
    /// Tries to send another origin's frame at once. The caller must record an accepted frame in [`Link::sent`].
    pub(super) fn try_forward(
        &self,
        metadata: &mut Cast,
        body: &Bytes,
        targeted: bool,
        wire: &mut impl Wire,
    ) -> Sent {
        metadata.hop = self.sent.next_hop();
        wire.try_send(&self.peer, DataMessage::Deliver { cast: &*metadata, targeted }, body)
    }

    /// Sends another origin's frame, or queues it if it cannot be sent yet and `copies` is given. `copies` collects the
    /// queued bodies, to copy them out of the transport's read buffer later. Returns `false` if it did neither.
    pub(super) fn forward(
        &mut self,
        metadata: &mut Cast,
        body: &Bytes,
        targeted: bool,
        batch_seq: u64,
        copies: Option<&mut Copies>,
        wire: &mut impl Wire,
    ) -> bool {
        let sent =
            if self.is_backlogged() { Sent::Busy } else { self.try_forward(metadata, body, targeted, wire) };
        match (sent, copies) {
            (Sent::Accepted, _) => self.sent.push(FrameOwner::Relayed(metadata.id.origin.clone(), batch_seq)),
            (Sent::Busy, Some(copies)) => {
                let unnumbered = Cast { hop: 0, ..metadata.clone() };
                let body = copies.add(body.clone());
                self.forwards.push_back(Forward { cast: unnumbered, body, targeted, batch_seq });
            }
            (Sent::Busy | Sent::NoLink, _) => return false,
        }
        true
    }

    /// Tries to send the oldest queued frame of another origin. Returns `false` if there is none or no capacity.
    pub(super) fn send_queued_forward(&mut self, wire: &mut impl Wire) -> bool {
        let Some(mut frame) = self.forwards.pop_front() else { return false };
        // After `NoLink` the transport reports the peer as down, which fails its queued frames.
        if self.try_forward(&mut frame.cast, frame.body.bytes(), frame.targeted, wire) != Sent::Accepted {
            frame.cast.hop = 0;
            self.forwards.push_front(frame);
            return false;
        }
        self.sent.push(FrameOwner::Relayed(frame.cast.id.origin, frame.batch_seq));
        true
    }

    /// Discards the queued frames of all other origins. The caller reports the peer to those origins as not reached.
    pub(super) fn discard_forwards(&mut self) {
        self.forwards.clear();
    }

    /// Discards the queued frames of `origin`, and returns the number of broadcasts in them.
    pub(super) fn discard_forwards_of(&mut self, origin: &Peer) -> u64 {
        let mut discarded = 0;
        self.forwards.retain(|frame| {
            if frame.cast.id.origin != *origin {
                return true;
            }
            discarded += frame.cast.lengths.len().max(1) as u64;
            false
        });
        discarded
    }
}
