//! The window of a link, and the relay's use of the windows.
//!
//! A *quiet* group, one with at most a quarter of the smallest window in flight, may pass a link's full window, by up
//! to another window. Otherwise a group whose members are slow could keep the window full of unacknowledged frames.

use std::collections::VecDeque;

use super::uplink::{Baseline, Contest};
use super::{MAX_QUEUEING, SendWindow};
use crate::node::Time;
use crate::node::hashing::shrink_queue;
use crate::node::relay::flow::{Blocker, Load};
use crate::node::relay::link::Link;
use crate::node::relay::origin::Plan;
use crate::node::relay::{Relay, Wire};
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};

/// A frame that is not known to have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct FrameInFlight {
    hop: u64,
    bytes: usize,
    /// The time at which it was sent, if the window was full then.
    passed_at: Option<Time>,
}

/// The window of one link, with this node's frames in flight on it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LinkWindow {
    window: SendWindow,
    frames: VecDeque<FrameInFlight>,
    in_flight: usize,
    /// The bytes of the batches that are held for the link. If they did not count, an open window would admit every
    /// waiting broadcast at once.
    held: usize,
    /// The bytes sent since the frame that last filled the window.
    beyond: usize,
    /// The fastest round trip of the session, as of the last timer tick.
    fastest: Option<Time>,
    baseline: Baseline,
}

impl LinkWindow {
    pub(crate) fn new(min: usize, now: Time) -> Self {
        Self {
            window: SendWindow::new(min, 0, 0, now),
            frames: VecDeque::new(),
            in_flight: 0,
            held: 0,
            beyond: 0,
            fastest: None,
            baseline: Baseline::default(),
        }
    }

    /// True if the link admits a broadcast of any group, without an allowance.
    pub(crate) fn has_space(&self) -> bool {
        self.in_flight + self.held < self.window.limit
    }

    /// True if the link admits no broadcast now. For a `quiet` group, only the bytes beyond the full window count.
    fn is_full(&self, quiet: bool, now: impl FnOnce() -> Time) -> bool {
        let admitted = self.in_flight + self.held;
        // Held bytes beyond the window count twice. A passing frame as large as the window would keep it full until
        // nothing is in flight, and the link would then idle for a round trip.
        let counted = if !quiet {
            admitted
        } else if self.in_flight < self.window.limit {
            2 * admitted.saturating_sub(self.window.limit)
        } else {
            self.in_flight.min(self.beyond) + 2 * self.held
        };
        self.window.is_full(counted, now)
    }

    /// True if the window would not time a frame with this `load`.
    fn ignores(&self, load: Load) -> bool {
        !self.window.would_time(self.in_flight + self.held + load.weight())
    }

    /// True if the link's last round trips have all queued.
    fn is_bottleneck(&self) -> bool {
        self.window.rate.is_known() && self.window.rate.standing_queue() >= MAX_QUEUEING / 2
    }

    /// The bytes per second that the link has recently delivered.
    pub(crate) fn rate(&self) -> u64 {
        self.window.rate.get()
    }

    /// Records that `load` has joined a held batch.
    pub(crate) fn handle_held(&mut self, load: Load) {
        self.held += load.weight();
    }

    /// Records that no batch is held any more. Each counts again when it is sent.
    pub(crate) fn handle_released(&mut self) {
        self.held = 0;
    }

    pub(crate) fn handle_sent(&mut self, hop: u64, load: Load, now: impl Fn() -> Time) {
        let bytes = load.weight();
        let passed_at = if self.in_flight >= self.window.limit { Some(now()) } else { None };
        self.beyond = if passed_at.is_some() { self.beyond + bytes } else { 0 };
        self.in_flight += bytes;
        self.frames.push_back(FrameInFlight { hop, bytes, passed_at });
        self.window.handle_batch(bytes, bytes / load.count.max(1), self.in_flight, now);
    }

    /// Records that frame `hop` has arrived. The link is FIFO, so all earlier ones have too.
    pub(crate) fn handle_arrived(&mut self, hop: u64, now: impl Fn() -> Time) {
        let mut last_passed_at = None;
        while let Some(frame) = self.frames.front().filter(|frame| frame.hop <= hop) {
            self.in_flight -= frame.bytes;
            last_passed_at = frame.passed_at.or(last_passed_at);
            self.frames.pop_front();
        }
        if let Some(sent_at) = last_passed_at {
            self.window.tolerance.handle_passing_frame(now().saturating_sub(sent_at));
        }
        self.window.handle_progress(self.in_flight, now);
    }

    pub(crate) fn waiting_since(&self) -> Option<Time> {
        self.window.waiting_since()
    }

    /// Runs the timer. Returns `true` if the window may have refused a broadcast that it now admits.
    fn handle_tick(&mut self, contest: Option<Contest>, now: Time) -> bool {
        self.window.bounds = self.baseline.update(&self.window, contest);
        self.fastest = self.fastest.into_iter().chain(self.window.fastest).min();
        self.window.handle_tick(now);
        shrink_queue(&mut self.frames);
        self.window.full_since.is_some()
    }
}

/// What the windows of a node's links have measured, as of the last timer tick. Only the links that have carried the
/// node's own broadcasts count.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkMeasurements {
    /// The longest round trip of any link, without queueing delay.
    pub(crate) longest_round_trip: Time,
    /// The bytes per second that have recently got their receipts. A first hop can be much faster than that.
    pub(crate) receipt_rate: u64,
}

impl Relay {
    /// Switches congestion control on, with windows of at least `min` bytes. Call it before any peer is up.
    pub(in crate::node) fn control_congestion(&mut self, min: usize) {
        self.streams.min_window = Some(min);
    }

    /// Switches congestion control off, so that only the budgets limit what is sent.
    pub(in crate::node) fn end_congestion_control(&mut self) {
        for link in self.links.iter_mut() {
            link.window = None;
        }
        self.streams.remove_windows();
        self.capacity_freed = true;
    }

    pub(in crate::node) fn link_measurements(&self) -> LinkMeasurements {
        let windows = self.links.iter().filter_map(|link| link.window.as_ref());
        LinkMeasurements {
            longest_round_trip: windows.filter_map(|window| window.fastest).max().unwrap_or_default(),
            receipt_rate: self.streams.receipt_rate(),
        }
    }

    /// Runs the timers of all windows, and has the broadcasts that they have refused retried.
    pub(in crate::node::relay) fn tick_windows(&mut self, now: Time) {
        let windows = self.links.iter().filter_map(|link| link.window.as_ref());
        let contest = Contest::among(windows.map(|link| &link.window));
        for window in self.links.iter_mut().filter_map(|link| link.window.as_mut()) {
            self.capacity_freed |= window.handle_tick(contest, now);
        }
        self.probed = false;
        if self.streams.handle_tick(!self.rules.breaks(Mutation::WindowNotReopened), now) {
            self.probe_peers();
        }
    }

    /// True if no window would take a round trip from this broadcast, so that a late acknowledgement misleads none.
    pub(in crate::node::relay) fn is_unmeasured(&self, group: &Group, load: Load, plan: &Plan) -> bool {
        let mut windows = plan.frames.iter().filter_map(|(peer, _)| self.link(peer)?.window.as_ref());
        windows.all(|window| window.ignores(load)) && !self.streams.would_have_window(group, load.weight())
    }

    /// Refuses a broadcast while the window of its group is full.
    pub(in crate::node::relay) fn group_congestion(
        &mut self,
        group: &Group,
        wire: &impl Wire,
    ) -> Result<(), Blocker> {
        if !self.streams.refuses(group, || wire.now()) {
            return Ok(());
        }
        self.probe_peers();
        Err(Blocker::GroupWindow)
    }

    /// Refuses a broadcast of size `load` while the window of one of its first hops is full. A suspect link has
    /// only its budget, unless it was a bottleneck: its groups then keep their rate, because it could take minutes to
    /// deliver a whole budget.
    ///
    /// The broadcast passes the windows one after another, and resumes at the one that it has `waited_for`. The windows
    /// of two busy links may never be open at the same time.
    pub(in crate::node::relay) fn link_congestion(
        &self,
        group: &Group,
        load: Load,
        plan: &Plan,
        waited_for: Option<&Peer>,
        wire: &impl Wire,
    ) -> Result<(), Blocker> {
        let peers = plan.frames.iter().map(|(peer, _)| peer);
        let passed = waited_for.and_then(|last| peers.clone().position(|peer| peer == last)).unwrap_or(0);
        let links = peers.skip(passed).filter_map(|peer| self.link(peer));
        for (link, window) in links.filter_map(|link| Some((link, link.window.as_ref()?))) {
            let is_paced = !link.suspect || window.is_bottleneck();
            if is_paced && window.is_full(false, || wire.now()) {
                let in_flight = self.streams.in_flight(group);
                let quiet = in_flight + load.weight() <= window.window.min / 4;
                if window.is_full(quiet, || wire.now()) {
                    return Err(Blocker::LinkWindow { peer: link.peer.clone(), quiet, idle: in_flight == 0 });
                }
            }
        }
        Ok(())
    }

    /// Repeats the acknowledgement on every link without a frame in flight, at most once per timer tick.
    ///
    /// A window may be waiting for a stopped holder that this node reaches only through a router. The transport
    /// suspects only a peer with a frame outstanding, and would otherwise start counting when the router has given that
    /// holder up.
    pub(in crate::node) fn probe_peers(&mut self) {
        if self.streams.min_window.is_none() || std::mem::replace(&mut self.probed, true) {
            return;
        }
        let is_idle = |link: &&mut Link| link.unconfirmed() == 0 && link.unsent.is_empty() && !link.suspect;
        let mut probed = Vec::new();
        for link in self.links.iter_mut().filter(is_idle) {
            link.probe_due = true;
            probed.push(link.peer.clone());
        }
        for peer in probed.iter().rev() {
            self.wake(peer);
        }
    }
}
