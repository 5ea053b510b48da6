//! Holds a transport's inputs, within byte limits, until the driver can take them in order.

use std::sync::Arc;

use super::Driver;
use crate::transport::{Frame, Lane};
use crate::types::{Peer, VecMap};

/// Passes one of the transport's reports to the driver.
pub(super) type Report = Box<dyn FnOnce(&Arc<Driver>) + Send>;

/// An input from the transport.
pub(super) enum Input {
    /// A report that the backlog need not inspect.
    Report(Report),
    Down(Peer),
    Frame(Peer, Frame),
    /// The number of the peer's broadcast frames that did not fit a backlog.
    Missed(Peer, u64),
}

/// The limit for broadcasts, in bytes. Further ones are acknowledged and dropped, and this node's members get a gap. No
/// other node misses them, because a peer routes nothing through this node before it has heard from it.
const MAX_DATA: usize = 4 << 20;
/// The limit for all other frames, in bytes. Correct peers send little before they get a response, and never
/// reach it.
const MAX_REST: usize = 64 << 20;
/// The overhead of a held frame, in bytes.
const FRAME: usize = size_of::<Input>();

#[derive(Default)]
pub(super) struct Backlog {
    inputs: Vec<Input>,
    /// The bytes that count against [`MAX_DATA`] and [`MAX_REST`].
    data: usize,
    rest: usize,
    /// The index of each peer's [`Input::Missed`]. Once a peer has one, all its later broadcasts are dropped.
    missed: VecMap<Peer, usize>,
}

impl Backlog {
    pub(super) fn push(&mut self, input: Input) {
        match input {
            Input::Frame(peer, frame) if frame.lane == Lane::Data => self.push_data(peer, frame),
            Input::Frame(peer, frame) => {
                if self.rest + frame.len() + FRAME > MAX_REST {
                    tracing::error!(%peer, "start-up buffer is full; dropping a frame");
                    return;
                }
                self.rest += frame.len() + FRAME;
                self.inputs.push(Input::Frame(peer, frame));
            }
            Input::Missed(peer, count) => self.push_missed(peer, count),
            Input::Down(peer) => {
                self.missed.remove(&peer);
                self.inputs.push(Input::Down(peer));
            }
            Input::Report(_) => self.inputs.push(input),
        }
    }

    fn push_data(&mut self, peer: Peer, frame: Frame) {
        if self.missed.contains_key(&peer) || self.data + frame.len() + FRAME > MAX_DATA {
            return self.push_missed(peer, 1);
        }
        self.data += frame.len() + FRAME;
        self.inputs.push(Input::Frame(peer, frame));
    }

    /// Data frames are numbered by their order on the link, so the dropped ones are counted at that position.
    fn push_missed(&mut self, peer: Peer, more: u64) {
        let place = self.missed.get(&peer).copied();
        if let Some(Input::Missed(_, count)) = place.and_then(|place| self.inputs.get_mut(place)) {
            *count += more;
            return;
        }
        self.missed.insert(peer.clone(), self.inputs.len());
        self.inputs.push(Input::Missed(peer, more));
    }

    pub(super) fn into_inputs(self) -> Vec<Input> {
        self.inputs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn up() -> Input {
        Input::Report(Box::new(|_| {}))
    }

    fn frame(lane: Lane, len: usize) -> Frame {
        Frame::new(lane, "", vec![0; len])
    }

    /// Returns the frames buffered from b and c, then the frames dropped from b and c.
    fn kept(backlog: &Backlog) -> [u64; 4] {
        let mut all = [0; 4];
        for input in &backlog.inputs {
            match input {
                Input::Frame(from, _) => all[usize::from(*from == peer("c"))] += 1,
                Input::Missed(from, count) => all[2 + usize::from(*from == peer("c"))] += count,
                _ => {}
            }
        }
        all
    }

    #[test]
    fn a_backlog_is_bounded_and_counts_dropped_frames() {
        let mut backlog = Backlog::default();
        backlog.push(up());
        backlog.push(up());
        for _ in 0..3 {
            backlog.push(Input::Frame(peer("b"), frame(Lane::Data, MAX_DATA / 2)));
        }
        // This frame would fit, but it follows a dropped one.
        backlog.push(Input::Frame(peer("b"), frame(Lane::Data, 1)));
        backlog.push(Input::Frame(peer("b"), frame(Lane::Control, 1)));
        backlog.push(Input::Frame(peer("c"), frame(Lane::Data, 1)));
        assert_eq!(kept(&backlog), [2, 1, 3, 0]);
        for _ in 0..100_000 {
            backlog.push(Input::Frame(peer("c"), frame(Lane::Data, 100)));
        }
        let [_, of_c, _, missed_of_c] = kept(&backlog);
        assert_eq!(of_c + missed_of_c, 100_001);
        assert!(missed_of_c > 50_000 && backlog.data <= MAX_DATA);
        // A new session starts a new count.
        backlog.push(Input::Down(peer("c")));
        backlog.push(up());
        backlog.push(Input::Frame(peer("c"), frame(Lane::Data, MAX_DATA)));
        let last: Vec<&Input> = backlog.inputs.iter().rev().take(3).collect();
        assert!(matches!(last[..], [Input::Missed(_, 1), Input::Report(_), Input::Down(_)]));
        for _ in 0..10 {
            backlog.push(Input::Frame(peer("b"), frame(Lane::Bulk, MAX_REST / 4)));
        }
        assert!(backlog.rest <= MAX_REST);
    }
}
