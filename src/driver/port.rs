//! The [`Receiver`] to which the transport reports.
//!
//! The node can be created only after the transport has started and chosen an incarnation. Reports made
//! before then are buffered, within a byte limit, and replayed in order.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::Driver;
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Lane, Problem, Receiver};
use crate::types::{Peer, VecMap};

/// Passes one of the transport's reports to the driver.
type Report = Box<dyn FnOnce(&Arc<Driver>) + Send>;

/// An input from the transport.
enum Input {
    /// A report that the buffer need not inspect.
    Report(Report),
    Down(Peer),
    Frame(Peer, Frame),
    /// The number of the peer's broadcast frames that did not fit the buffer.
    Missed(Peer, u64),
}

/// The buffer's limit for broadcasts, in bytes. Further ones are acknowledged and dropped. That loses nothing, because
/// this node has no members yet and routes no group's broadcasts in any view.
const EARLY_DATA: usize = 4 << 20;
/// The limit for all other frames, in bytes. Correct peers send little before they get a response, and never
/// reach it.
const EARLY_REST: usize = 64 << 20;
/// The overhead of a buffered frame, in bytes.
const FRAME: usize = size_of::<Input>();

/// The inputs that have arrived while the transport was starting.
#[derive(Default)]
struct Early {
    inputs: Vec<Input>,
    /// The bytes that count against [`EARLY_DATA`] and [`EARLY_REST`].
    data: usize,
    rest: usize,
    /// The index of each peer's [`Input::Missed`]. Once a peer has one, all its later broadcasts are dropped.
    missed: VecMap<Peer, usize>,
}

impl Early {
    fn push(&mut self, input: Input) {
        match input {
            Input::Frame(peer, frame) if frame.lane == Lane::Data => self.push_data(peer, frame),
            Input::Frame(peer, frame) => {
                self.rest += frame.len() + FRAME;
                if self.rest > EARLY_REST {
                    self.rest -= frame.len() + FRAME;
                    tracing::error!(%peer, "start-up buffer is full; dropping a frame");
                    return;
                }
                self.inputs.push(Input::Frame(peer, frame));
            }
            Input::Down(peer) => {
                self.missed.remove(&peer);
                self.inputs.push(Input::Down(peer));
            }
            other => self.inputs.push(other),
        }
    }

    /// Buffers a data frame, or drops it if the buffer is full. Data frames are numbered by their order on the link, so
    /// the dropped ones are counted at that position in the buffer.
    fn push_data(&mut self, peer: Peer, frame: Frame) {
        let place = self.missed.get(&peer).copied();
        if let Some(Input::Missed(_, count)) = place.and_then(|place| self.inputs.get_mut(place)) {
            *count += 1;
            return;
        }
        if self.data + frame.len() + FRAME > EARLY_DATA {
            self.missed.insert(peer.clone(), self.inputs.len());
            self.inputs.push(Input::Missed(peer, 1));
            return;
        }
        self.data += frame.len() + FRAME;
        self.inputs.push(Input::Frame(peer, frame));
    }
}

/// Buffers reports until [`Port::open`], then passes each one straight to the driver.
#[derive(Default)]
pub(crate) struct Port {
    driver: OnceLock<Weak<Driver>>,
    early: Mutex<Early>,
}

impl Port {
    /// Replays the buffer. The lock keeps later reports from overtaking it. No member exists yet, so no
    /// application code runs under the lock.
    pub(crate) fn open(&self, driver: &Arc<Driver>) {
        let mut early = self.early.lock();
        for input in std::mem::take(&mut *early).inputs {
            hand_over(driver, input);
        }
        let _ = self.driver.set(Arc::downgrade(driver));
    }

    fn report(&self, apply: impl FnOnce(&Arc<Driver>) + Send + 'static) {
        self.take(Input::Report(Box::new(apply)));
    }

    fn report_about(&self, peer: &Peer, apply: impl FnOnce(&Arc<Driver>, &Peer) + Send + 'static) {
        let peer = peer.clone();
        self.report(move |driver| apply(driver, &peer));
    }

    /// Passes `input` to the driver, or buffers it if the port is not open yet.
    fn take(&self, input: Input) {
        if self.driver.get().is_none() {
            let mut early = self.early.lock();
            if self.driver.get().is_none() {
                early.push(input);
                return;
            }
        }
        if let Some(driver) = self.driver.get().and_then(Weak::upgrade) {
            hand_over(&driver, input);
        }
    }
}

fn hand_over(driver: &Arc<Driver>, input: Input) {
    match input {
        Input::Report(apply) => apply(driver),
        Input::Down(peer) => driver.peer_down(&peer),
        Input::Frame(peer, frame) => driver.frames(&peer, [frame]),
        Input::Missed(peer, count) => driver.missed_data(&peer, count),
    }
}

impl Receiver for Port {
    fn peer_up(&self, peer: Peer) {
        self.report(move |driver| driver.peer_up(peer));
    }

    fn peer_suspect(&self, peer: &Peer) {
        self.report_about(peer, |driver, peer| driver.peer_suspect(peer));
    }

    fn peer_resumed(&self, peer: &Peer) {
        self.report_about(peer, |driver, peer| driver.peer_resumed(peer));
    }

    fn peer_down(&self, peer: &Peer) {
        self.take(Input::Down(peer.clone()));
    }

    fn peer_left(&self, peer: &Peer) {
        self.report_about(peer, Driver::peer_left);
    }

    fn peer_died(&self, peer: &Peer) {
        self.report_about(peer, |driver, peer| {
            driver.gaps.update(driver, |gaps, _| gaps.handle_refused(peer))
        });
    }

    fn problem(&self, problem: Option<Problem>) {
        self.report(move |driver| driver.transport_problem(problem));
    }

    fn link_refused(&self) {
        self.report(|driver| driver.stats.links_refused.add(1));
    }

    fn discovery_started(&self) {
        self.report(|driver| driver.readiness.expect_discovery());
    }

    fn started_alone(&self) {
        self.report(|driver| driver.majority.set_started_alone());
    }

    fn expect_dials(&self, within: Duration) {
        self.report(move |driver| driver.majority.expect_dials_until(driver.now().saturating_add(within)));
    }

    fn discovery_settled(&self) {
        self.report(|driver| driver.discovery_settled());
    }

    fn frame(&self, peer: &Peer, frame: Frame) {
        match self.driver.get().and_then(Weak::upgrade) {
            Some(driver) => driver.frames(peer, [frame]),
            None => self.take(Input::Frame(peer.clone(), frame)),
        }
    }

    fn frames(&self, peer: &Peer, frames: Vec<Frame>) {
        match self.driver.get().and_then(Weak::upgrade) {
            Some(driver) => driver.frames(peer, frames),
            None => {
                for frame in frames {
                    self.take(Input::Frame(peer.clone(), frame));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    fn up(name: &str) -> Input {
        let peer = peer(name);
        Input::Report(Box::new(|driver| driver.peer_up(peer)))
    }

    fn frame(lane: Lane, len: usize) -> Frame {
        Frame::new(lane, "", vec![0; len])
    }

    /// Returns the frames buffered from b and c, then the frames dropped from b and c.
    fn kept(early: &Early) -> [u64; 4] {
        let mut all = [0; 4];
        for input in &early.inputs {
            match input {
                Input::Frame(from, _) => all[usize::from(*from == peer("c"))] += 1,
                Input::Missed(from, count) => all[2 + usize::from(*from == peer("c"))] += count,
                _ => {}
            }
        }
        all
    }

    #[test]
    fn the_start_buffer_is_bounded_and_counts_dropped_frames() {
        let mut early = Early::default();
        early.push(up("b"));
        early.push(up("c"));
        for _ in 0..3 {
            early.push(Input::Frame(peer("b"), frame(Lane::Data, EARLY_DATA / 2)));
        }
        // This frame would fit, but it follows a dropped one.
        early.push(Input::Frame(peer("b"), frame(Lane::Data, 1)));
        early.push(Input::Frame(peer("b"), frame(Lane::Control, 1)));
        early.push(Input::Frame(peer("c"), frame(Lane::Data, 1)));
        assert_eq!(kept(&early), [2, 1, 3, 0]);
        for _ in 0..100_000 {
            early.push(Input::Frame(peer("c"), frame(Lane::Data, 100)));
        }
        let [_, of_c, _, missed_of_c] = kept(&early);
        assert_eq!(of_c + missed_of_c, 100_001);
        assert!(missed_of_c > 50_000 && early.data <= EARLY_DATA);
        // A new session starts a new count.
        early.push(Input::Down(peer("c")));
        early.push(up("c"));
        early.push(Input::Frame(peer("c"), frame(Lane::Data, EARLY_DATA)));
        let last: Vec<&Input> = early.inputs.iter().rev().take(3).collect();
        assert!(matches!(last[..], [Input::Missed(_, 1), Input::Report(_), Input::Down(_)]));
        for _ in 0..10 {
            early.push(Input::Frame(peer("b"), frame(Lane::Bulk, EARLY_REST / 4)));
        }
        assert!(early.rest <= EARLY_REST);
    }
}
