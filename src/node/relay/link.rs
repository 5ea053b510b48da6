//! The data-lane state of one connection: frame numbering and cumulative acknowledgement in both directions.
//!
//! Frames are numbered from 1. The transport delivers them in order, so the numbers serve acknowledgement and
//! error detection only, not retransmission.
//!
//! Invariants: `confirmed <= sent` for outgoing frames, and `acknowledged <= handled <= received` for
//! incoming ones.

use std::collections::VecDeque;

use crate::node::message::Routed;
use crate::types::Peer;

use super::origin::FrameKind;
use super::router::RelayedBatch;
use super::seq_map::SeqMap;

/// The broadcast to update when a frame is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum FrameOwner {
    /// The open batch of this node with that number.
    Own(u64),
    /// The batch of that origin and number, which this node forwarded as router.
    Relayed(Peer, u64),
    /// An at-most-once frame, which only consumes a frame number.
    Untracked,
}

/// How an incoming frame number compares with the expected one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    Next,
    Repeated,
    /// Earlier frames are missing, in violation of the transport contract.
    Gap,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Link {
    pub(super) peer: Peer,
    pub(super) suspect: bool,
    /// The number of the last frame that the transport accepted.
    sent: u64,
    /// The highest frame number that the peer has acknowledged.
    confirmed: u64,
    /// The unacknowledged tracked frames, by ascending frame number.
    in_flight: VecDeque<(u64, FrameOwner)>,
    /// This node's batches that wait for send capacity or are held for batching, in send order.
    pub(super) unsent: VecDeque<(u64, FrameKind)>,
    /// True if `unsent` is waiting for a release rather than for send capacity.
    pub(super) held: bool,
    /// The number of the last frame received.
    received: u64,
    /// The number of the last frame delivered to the local members.
    handled: u64,
    /// The last value of `handled` that was sent to the peer.
    acknowledged: u64,
    /// Routing results that have not been sent to the peer yet.
    pub(super) answers: VecDeque<Routed>,
    /// The peer's batches that this node is relaying, by their first number.
    pub(super) relayed: SeqMap<RelayedBatch>,
}

impl Link {
    pub(super) fn new(peer: Peer) -> Self {
        Self {
            peer,
            suspect: false,
            sent: 0,
            confirmed: 0,
            in_flight: VecDeque::new(),
            unsent: VecDeque::new(),
            held: false,
            received: 0,
            handled: 0,
            acknowledged: 0,
            answers: VecDeque::new(),
            relayed: SeqMap::new(),
        }
    }

    /// True if frames are queued because the transport had no capacity.
    pub(super) fn is_full(&self) -> bool {
        !self.unsent.is_empty() && !self.held
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn next_hop(&self) -> u64 {
        self.sent + 1
    }

    /// Records that the transport accepted frame [`Link::next_hop`].
    pub(super) fn sent(&mut self, owner: FrameOwner) {
        self.sent += 1;
        // Tracking at-most-once frames would use unbounded memory if the peer never acknowledged.
        if owner != FrameOwner::Untracked {
            self.in_flight.push_back((self.sent, owner));
        }
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Applies a cumulative acknowledgement and returns the owners of the newly acknowledged frames. Returns
    /// `None` if frame `hop` was never sent.
    pub(super) fn progress(&mut self, hop: u64) -> Option<Vec<FrameOwner>> {
        if hop > self.sent {
            return None;
        }
        self.confirmed = self.confirmed.max(hop);
        let done = self.in_flight.partition_point(|(number, _)| *number <= hop);
        Some(self.in_flight.drain(..done).map(|(_, owner)| owner).collect())
    }

    pub(super) fn arrive(&mut self, hop: u64) -> Arrival {
        if hop <= self.received {
            return Arrival::Repeated;
        }
        if hop > self.received + 1 {
            return Arrival::Gap;
        }
        self.received = hop;
        Arrival::Next
    }

    /// Consumes and returns the next frame number, for a frame that could not be decoded.
    pub(super) fn skip(&mut self) -> u64 {
        self.received += 1;
        self.received
    }

    /// Marks the frames up to `hop` as delivered. Returns `true` if that advances the acknowledgement.
    pub(super) fn handled(&mut self, hop: u64) -> bool {
        if hop > self.received || hop <= self.handled {
            return false;
        }
        self.handled = hop;
        true
    }

    pub(super) fn owes_progress(&self) -> bool {
        self.handled > self.acknowledged || !self.answers.is_empty()
    }

    /// Returns the cumulative acknowledgement and marks it as sent.
    pub(super) fn acknowledge(&mut self) -> u64 {
        self.acknowledged = self.handled;
        self.handled
    }
}
