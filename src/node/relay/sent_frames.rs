//! The numbers of the frames that one link has sent, and the frames that the peer has not acknowledged.
//!
//! Frames are numbered from 1. The transport delivers them in order, so the numbers serve acknowledgement and error
//! detection only, not retransmission.
//!
//! Invariant: `confirmed <= sent`.

use std::collections::VecDeque;

use super::flow::Load;
use super::seq_map::SeqMap;
use crate::types::Peer;

/// At-most-once frames are accounted for in spans of about this many bytes, not one by one.
const SPAN_BYTES: usize = 64 << 10;

/// The batch to update when a frame is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum FrameOwner {
    /// This node's own batch, by the sequence number of its first broadcast.
    Own(u64),
    /// The batch of that origin and number, which this node forwarded as router.
    Relayed(Peer, u64),
}

/// Consecutive at-most-once frames that are not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Span {
    last_hop: u64,
    bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SentFrames {
    /// The number of the last frame that the transport accepted.
    sent: u64,
    /// The highest cumulative acknowledgement from the peer.
    confirmed: u64,
    /// The unacknowledged frames other than at-most-once ones, by frame number.
    in_flight: SeqMap<FrameOwner>,
    at_most_once: VecDeque<Span>,
    /// The sum of the bytes in `at_most_once`.
    at_most_once_bytes: usize,
}

impl SentFrames {
    pub(super) fn new() -> Self {
        Self {
            sent: 0,
            confirmed: 0,
            in_flight: SeqMap::new(),
            at_most_once: VecDeque::new(),
            at_most_once_bytes: 0,
        }
    }

    /// The number of frames beyond the peer's cumulative acknowledgement.
    pub(super) fn unconfirmed(&self) -> u64 {
        self.sent - self.confirmed
    }

    /// True if fewer than `window` bytes of at-most-once frames are unacknowledged.
    pub(super) fn takes_at_most_once(&self, window: usize) -> bool {
        // The lower limit keeps a tiny `window` from being used up by the overhead of a few frames.
        self.at_most_once_bytes < window.max(16 * SPAN_BYTES)
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The number of stored entries.
    pub(super) fn footprint(&self) -> usize {
        self.in_flight() + self.at_most_once.len()
    }

    pub(super) fn shrink(&mut self) {
        self.in_flight.shrink();
    }

    /// The number that the next frame must carry.
    pub(super) fn next_hop(&self) -> u64 {
        self.sent + 1
    }

    /// Records that the transport accepted frame [`SentFrames::next_hop`].
    pub(super) fn push(&mut self, owner: FrameOwner) {
        self.sent += 1;
        self.in_flight.insert(self.sent, owner);
    }

    /// Like [`SentFrames::push`], for an at-most-once frame.
    pub(super) fn push_at_most_once(&mut self, load: Load) {
        self.sent += 1;
        let bytes = load.weight();
        self.at_most_once_bytes += bytes;
        match self.at_most_once.back_mut() {
            Some(span) if span.bytes < SPAN_BYTES => {
                span.last_hop = self.sent;
                span.bytes += bytes;
            }
            _ => self.at_most_once.push_back(Span { last_hop: self.sent, bytes }),
        }
    }

    /// Records a cumulative acknowledgement. Returns whether it is new, or `None` if frame `hop` was never sent.
    pub(super) fn confirm(&mut self, hop: u64) -> Option<bool> {
        if hop > self.sent {
            return None;
        }
        while let Some(span) = self.at_most_once.front()
            && span.last_hop <= hop
        {
            self.at_most_once_bytes -= span.bytes;
            self.at_most_once.pop_front();
        }
        let new = hop > self.confirmed;
        self.confirmed = self.confirmed.max(hop);
        Some(new)
    }

    /// Takes the owner of the oldest frame that the cumulative acknowledgement covers.
    pub(super) fn pop_confirmed(&mut self) -> Option<FrameOwner> {
        if self.in_flight.first()? > self.confirmed {
            return None;
        }
        self.in_flight.pop_first()
    }

    /// Returns the batch that a selective acknowledgement of frame `hop` refers to. Forgets the frame if the
    /// acknowledgement is `complete`, that is, covers all of its broadcasts.
    pub(super) fn owner(&mut self, hop: u64, complete: bool) -> Option<FrameOwner> {
        if complete { self.in_flight.remove(hop) } else { self.in_flight.get(hop).cloned() }
    }
}
