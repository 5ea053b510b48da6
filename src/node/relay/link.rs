//! The data-lane state of one connection: frame numbers and acknowledgements in both directions, and the frames
//! that wait for send capacity.
//!
//! Frames are numbered from 1. The transport delivers them in order, so the numbers serve acknowledgement and
//! error detection only, not retransmission.
//!
//! Invariant: `confirmed <= sent`.

use std::collections::{BTreeSet, VecDeque};

use crate::node::Time;
use crate::node::hashing::shrink_queue;
use crate::node::message::{Cast, Interim, Routed};
use crate::types::{Group, Peer};

use super::Features;
use super::budget::Load;
use super::congestion::LinkWindow;
use super::open::OpenBatch;
use super::order::Detours;
use super::origin::FrameKind;
use super::receiver::Inbox;
use super::router::{Forward, RelayedBatch};
use super::seq_map::SeqMap;

/// At-most-once frames are accounted for in spans of about this many bytes, not one by one.
const SPAN_BYTES: usize = 64 << 10;

/// The batch to update when a frame is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum FrameOwner {
    /// The open batch of this node with that number.
    Own(u64),
    /// The batch of that origin and number, which this node forwarded as router.
    Relayed(Peer, u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Link {
    pub(super) peer: Peer,
    /// Distinguishes this link from all others that the relay has had.
    pub(super) session: u64,
    /// The number of the first own broadcast that began while this link was up.
    pub(super) since: u64,
    /// No own batch below this number waits for the peer's response. Advanced only by a resend.
    pub(super) answered_below: u64,
    pub(super) suspect: bool,
    /// While the link is suspect, the time since which broadcasts may have been waiting for it.
    pub(super) waited_since: Option<Time>,
    /// True if the link has been suspect for so long that a full budget makes the origin skip the peer.
    pub(super) stalled: bool,
    /// `None` without congestion control.
    pub(super) window: Option<LinkWindow>,
    /// True if an acknowledgement is due although it has no news.
    pub(super) probe_due: bool,
    /// `None` until the peer's capabilities are known.
    pub(super) features: Option<Features>,
    /// The number of the last frame that the transport accepted.
    sent: u64,
    /// The highest cumulative acknowledgement from the peer.
    confirmed: u64,
    /// The unacknowledged frames other than at-most-once ones, by frame number.
    in_flight: SeqMap<FrameOwner>,
    /// The unacknowledged at-most-once frames, as the last frame number and the bytes of each span.
    at_most_once: VecDeque<(u64, usize)>,
    at_most_once_bytes: usize,
    /// This node's at-most-once batches that are held or wait for send capacity, in send order.
    pub(super) at_most_once_batches: Vec<(FrameKind, OpenBatch)>,
    /// This node's batches that wait for send capacity or are held for batching, in send order.
    pub(super) unsent: VecDeque<(u64, FrameKind)>,
    /// True if the unsent batches wait for a release rather than for send capacity.
    pub(super) held: bool,
    /// Other origins' batches that wait for send capacity, in send order.
    pub(super) forwards: VecDeque<Forward>,
    /// This node's open batches that count against the peer's budget.
    pub(super) charged: Load,
    /// The relayed batches that wait for the peer as a holder.
    pub(super) forwarded: Load,
    pub(super) inbox: Inbox,
    /// Routing results that have not been sent to the peer yet.
    pub(super) answers: VecDeque<Routed>,
    /// The peer's batches that this node is relaying, by their first number.
    pub(super) relayed: SeqMap<Box<RelayedBatch>>,
    /// The peer's groups for which this node has left a holder to it.
    pub(super) detours: Detours,
    /// The sum of `relayed`.
    pub(super) relayed_load: Load,
    /// The batches in `relayed` for which an interim result is due.
    pub(super) interim_due: BTreeSet<u64>,
    /// Interim results that must precede their batches' `answers`.
    pub(super) last_interims: VecDeque<Interim>,
    /// Unsent holder lookups, and unsent answers to the peer's; see the `lookup` module.
    pub(super) queries: VecDeque<Group>,
    pub(super) replies: VecDeque<(Group, Vec<Peer>)>,
}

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
            features: None,
            sent: 0,
            confirmed: 0,
            in_flight: SeqMap::new(),
            at_most_once: VecDeque::new(),
            at_most_once_bytes: 0,
            at_most_once_batches: Vec::new(),
            unsent: VecDeque::new(),
            held: false,
            forwards: VecDeque::new(),
            charged: Load::default(),
            forwarded: Load::default(),
            inbox: Inbox::new(),
            answers: VecDeque::new(),
            relayed: SeqMap::new(),
            detours: Detours::default(),
            relayed_load: Load::default(),
            interim_due: BTreeSet::new(),
            last_interims: VecDeque::new(),
            queries: VecDeque::new(),
            replies: VecDeque::new(),
        }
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

    /// Whether the peer understands `cast`, if that is known.
    pub(super) fn can_read(&self, cast: &Cast) -> Option<bool> {
        if cast.annotation_table().is_some() {
            self.features.map(|it| it.annotated_batches)
        } else {
            Some(true)
        }
    }

    /// True if the peer is known to understand a broadcast to several groups.
    pub(super) fn reads_lists(&self) -> bool {
        self.features.is_some_and(|it| it.group_lists)
    }

    /// The number of frames beyond the peer's cumulative acknowledgement.
    pub(super) fn unconfirmed(&self) -> u64 {
        self.sent - self.confirmed
    }

    /// True if fewer than `window` bytes of at-most-once frames are unacknowledged.
    pub(super) fn takes_at_most_once(&self, window: usize) -> bool {
        // The lower limit keeps a tiny budget from being used up by the overhead of a few frames.
        self.at_most_once_bytes < window.max(16 * SPAN_BYTES)
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The number of entries in the link's queues.
    pub(super) fn footprint(&self) -> usize {
        let outgoing = self.in_flight() + self.at_most_once.len() + self.unsent.len() + self.forwards.len();
        let results = self.answers.len() + self.interim_due.len() + self.last_interims.len();
        outgoing + self.at_most_once_batches.len() + results + self.inbox.len() + self.relayed.len()
    }

    /// Runs the link's timers, and frees the memory of past bursts.
    pub(super) fn handle_tick(&mut self) {
        self.detours.expire();
        self.in_flight.shrink();
        self.relayed.shrink();
        self.inbox.shrink();
        shrink_queue(&mut self.unsent);
        shrink_queue(&mut self.forwards);
        shrink_queue(&mut self.answers);
        shrink_queue(&mut self.last_interims);
        shrink_queue(&mut self.queries);
        shrink_queue(&mut self.replies);
    }

    pub(super) fn next_hop(&self) -> u64 {
        self.sent + 1
    }

    /// Records that the transport accepted frame [`Link::next_hop`].
    pub(super) fn sent(&mut self, owner: FrameOwner) {
        self.sent += 1;
        self.in_flight.insert(self.sent, owner);
    }

    /// Like [`Link::sent`], for an at-most-once frame.
    pub(super) fn sent_at_most_once(&mut self, load: Load) {
        self.sent += 1;
        let bytes = load.weight();
        self.at_most_once_bytes += bytes;
        match self.at_most_once.back_mut() {
            Some(span) if span.1 < SPAN_BYTES => *span = (self.sent, span.1 + bytes),
            _ => self.at_most_once.push_back((self.sent, bytes)),
        }
    }

    /// Records a cumulative acknowledgement. Returns whether it is new, or `None` if frame `hop` was never sent.
    pub(super) fn confirm(&mut self, hop: u64) -> Option<bool> {
        if hop > self.sent {
            return None;
        }
        while let Some(&(_, bytes)) = self.at_most_once.front().filter(|(last, _)| *last <= hop) {
            self.at_most_once_bytes -= bytes;
            self.at_most_once.pop_front();
        }
        let new = hop > self.confirmed;
        self.confirmed = self.confirmed.max(hop);
        Some(new)
    }

    /// Takes the owner of the oldest frame that the cumulative acknowledgement covers.
    pub(super) fn pop_confirmed(&mut self) -> Option<FrameOwner> {
        self.in_flight.first().filter(|first| *first <= self.confirmed)?;
        self.in_flight.pop_first()
    }

    /// Returns the owner of frame `hop`, and forgets the frame if it is `complete`.
    pub(super) fn owner(&mut self, hop: u64, complete: bool) -> Option<FrameOwner> {
        if complete { self.in_flight.remove(hop) } else { self.in_flight.get(hop).cloned() }
    }
}
