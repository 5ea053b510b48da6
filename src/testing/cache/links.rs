//! The network between simulated cache nodes: one link per pair, with three FIFO lanes per direction.
//!
//! Each frame has an arrival time, and no frame overtakes another on its lane.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::testing::kit::{End, Mesh};

/// A frame body in flight, which holds one message.
#[derive(Clone, Debug)]
pub(super) struct Frame {
    pub(super) bytes: Bytes,
    /// A Raft or lease message, which nodes also exchange at rest.
    pub(super) periodic: bool,
}

/// One direction of one lane.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    pub(super) frames: VecDeque<Frame>,
    /// The arrival time of the last frame, which later frames must not precede.
    pub(super) last: Duration,
    /// The number of frames ever sent on this lane. It seeds the delay of each frame.
    pub(super) sent: u64,
}

/// Both directions between two places. Each array is indexed by side: 0 is the lower place.
#[derive(Clone, Debug, Default)]
pub(super) struct Link {
    /// The number of the current session.
    pub(super) session: u32,
    pub(super) ends: [End; 2],
    /// The link must not reconnect until it is healed.
    pub(super) cut: bool,
    /// The session is over, although its ends may not know it yet. Frames sent from now on are lost.
    pub(super) severed: bool,
    /// The incarnations at the two ends of this session.
    pub(super) incarnations: [u64; 2],
    /// No frame from this end is delivered.
    pub(super) blocked: [bool; 2],
    /// Extra delay for the frames from this end.
    pub(super) slow: [Duration; 2],
    pub(super) lanes: [[Queue; 3]; 2],
}

impl Link {
    pub(super) fn closed(&self) -> bool {
        self.ends == [End::Gone; 2]
    }

    pub(super) fn is_up(&self) -> bool {
        self.ends == [End::Up; 2] && !self.severed
    }

    pub(super) fn begin(&mut self, incarnations: [u64; 2]) {
        self.session += 1;
        self.severed = false;
        self.incarnations = incarnations;
        self.ends = [End::Waiting; 2];
        self.clear(0);
        self.clear(1);
    }

    /// Drops the frames in flight from `side`.
    pub(super) fn clear(&mut self, side: usize) {
        for queue in &mut self.lanes[side] {
            queue.frames.clear();
            queue.last = Duration::ZERO;
        }
    }

    /// True if only periodic messages are in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.lanes.iter().flatten().flat_map(|queue| &queue.frames).all(|frame| frame.periodic)
    }

    pub(super) fn in_flight(&self) -> usize {
        self.lanes.iter().flatten().map(|queue| queue.frames.len()).sum()
    }
}

pub(super) type Links = Mesh<Link>;

impl Links {
    /// Creates a mesh in which every link is closed.
    pub(super) fn closed(places: usize) -> Self {
        Self::new(places, Link { ends: [End::Gone; 2], ..Link::default() })
    }

    pub(super) fn in_flight(&self) -> usize {
        self.iter().map(Link::in_flight).sum()
    }
}
