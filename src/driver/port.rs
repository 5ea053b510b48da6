//! The [`Receiver`] to which the transport reports.
//!
//! The node can be created only after the transport has started and chosen an incarnation. Reports made
//! before then are buffered, within a byte limit, and replayed in order.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::Driver;
use super::backlog::{Backlog, Input};
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Problem, Receiver};
use crate::types::Peer;

/// Buffers reports until [`Port::open`], then passes each one to the driver. Those about a session go through
/// its admission.
#[derive(Default)]
pub(crate) struct Port {
    driver: OnceLock<Weak<Driver>>,
    early: Mutex<Backlog>,
}

impl Port {
    /// Replays the buffer. The lock keeps later reports from overtaking it. No member exists yet, so no
    /// application code runs under the lock.
    pub(crate) fn open(&self, driver: &Arc<Driver>) {
        let mut early = self.early.lock();
        for input in std::mem::take(&mut *early).into_inputs() {
            hand_over(driver, input);
        }
        let _ = self.driver.set(Arc::downgrade(driver));
    }

    fn report(&self, apply: impl FnOnce(&Arc<Driver>) + Send + 'static) {
        self.take(Input::Report(Box::new(apply)));
    }

    fn report_about(&self, peer: &Peer, apply: impl FnOnce(&Arc<Driver>, &Peer) + Send + 'static) {
        let peer = peer.clone();
        self.report(move |driver| {
            let subject = peer.clone();
            let report = Input::Report(Box::new(move |driver| apply(driver, &subject)));
            driver.admission.handle_input(driver, &peer, report);
        });
    }

    /// Returns the driver if it takes the frames of `peer` directly.
    #[inline]
    fn driver_for(&self, peer: &Peer) -> Option<Arc<Driver>> {
        self.driver.get()?.upgrade().filter(|driver| !driver.admission.holds(peer))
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
    match &input {
        Input::Report(_) => driver.apply(input),
        Input::Down(peer) | Input::Frame(peer, _) | Input::Missed(peer, _) => {
            driver.admission.handle_input(driver, &peer.clone(), input);
        }
    }
}

impl Receiver for Port {
    fn peer_up(&self, peer: Peer) {
        self.report(move |driver| driver.admission.handle_peer_up(driver, peer));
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
        self.report(|driver| driver.started_alone());
    }

    fn expect_dials(&self, within: Duration) {
        self.report(move |driver| driver.majority.expect_dials_until(driver.now().saturating_add(within)));
    }

    fn discovery_settled(&self) {
        self.report(|driver| driver.admission.handle_discovery_settled(driver));
    }

    fn frame(&self, peer: &Peer, frame: Frame) {
        match self.driver_for(peer) {
            Some(driver) => driver.frames(peer, [frame]),
            None => self.take(Input::Frame(peer.clone(), frame)),
        }
    }

    fn frames(&self, peer: &Peer, frames: Vec<Frame>) {
        match self.driver_for(peer) {
            Some(driver) => driver.frames(peer, frames),
            None => {
                for frame in frames {
                    self.take(Input::Frame(peer.clone(), frame));
                }
            }
        }
    }
}
