//! Tells whether the whole node is busy, from the input that gathers between its reads. Sans-IO.
//!
//! In a large mesh, each connection of a saturated node looks quiet. The node's rate of writes does not show its load
//! either, because a lone caller in a loop reaches a higher one. But a node that keeps up finds at most one frame and
//! one acknowledgement in most reads, and a node that is behind finds more.

use std::sync::atomic::{AtomicUsize, Ordering};

/// One packet in the fixed-point mean.
const PACKET: usize = 1 << 10;
/// The mean from which the node is busy: 2.5 packets per read.
const BUSY_MEAN: usize = 5 * PACKET / 2;
/// The mean from which the node is busy even if each frame comes with a late acknowledgement: 6 packets per read.
const SATURATED_MEAN: usize = 6 * PACKET;
/// Each read moves the mean by one part in this many.
const SMOOTHING: usize = 16;
/// The most packets that one read counts for, so that a single burst does not make the node busy.
const MAX_PACKETS: usize = 8;

/// An exponential moving average of the packets per read, over all connections.
#[derive(Default)]
pub(super) struct NodeLoad {
    mean: AtomicUsize,
}

impl NodeLoad {
    /// Records a read. Of two concurrent calls one may have no effect, which only loses a sample.
    pub(super) fn record_read(&self, packets: usize) {
        let sample = packets.min(MAX_PACKETS) * PACKET;
        let before = self.mean.load(Ordering::Relaxed);
        let after = (before * (SMOOTHING - 1) + sample) / SMOOTHING;
        self.mean.store(after, Ordering::Relaxed);
    }

    /// Returns `true` if other tasks are likely to add to a connection's output soon.
    pub(super) fn is_busy(&self) -> bool {
        self.mean.load(Ordering::Relaxed) >= BUSY_MEAN
    }

    /// Like [`NodeLoad::is_busy`], if the reads also bring late acknowledgements.
    pub(super) fn is_saturated(&self) -> bool {
        self.mean.load(Ordering::Relaxed) >= SATURATED_MEAN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_backlog_makes_the_node_busy() {
        let load = NodeLoad::default();
        for (phase, reads, packets, is_busy) in [
            ("a lone caller", 1000, 2, false),
            ("one burst", 1, usize::MAX, false),
            ("a backlog", 16, 3, true),
            ("saturation", 1000, 100, true),
            ("one short read", 1, 1, true),
            ("a lone caller again", 40, 2, false),
        ] {
            for _ in 0..reads {
                load.record_read(packets);
            }
            assert_eq!(load.is_busy(), is_busy, "{phase}");
        }
    }
}
