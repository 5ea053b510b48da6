//! Congestion control for all of an origin's broadcasts, however they are sent.
//!
//! The budgets bound memory, but not time: callers that outrun a link would fill it with seconds of work, which every
//! other group on it must wait for. So a broadcast is admitted only while two [`SendWindow`]s are open, and otherwise
//! waits in the admission queue, where groups take turns.
//!
//! * Each **link** has a window for this node's held batches and frames, until the peer acknowledges them or a later
//!   one. It limits the queue on the first hop, however many groups share it. A slow holder behind a router does not
//!   count.
//! * Each **busy group** has a window for its broadcasts, until their receipts. It limits the queue at a bottleneck
//!   anywhere on the group's path, and affects no other group.
//!
//! Neither limits the queue of many quiet groups behind their routers. The `publisher_window` module does that for a
//! `Publisher`. `try_broadcast` has no such window, so only the budgets limit its share of that queue.
//!
//! A window starts at 64 KiB and stays between 16 KiB and 64 MiB. It grows while round trips are about as fast as the
//! fastest one, and shrinks when they take 25 ms longer than 1.5 times that, unless its [`Tolerance`] finds that the
//! path has become longer. A payload is never split, so a quiet group can still wait for one or two of them: 84 ms each
//! for 1 MiB at 100 Mbit/s. A shutdown ignores the windows.
//!
//! A *quiet* group, one with at most a quarter of the smallest window in flight, may pass a link's full window, by up
//! to another window. Otherwise a group whose members are slow could keep the window full of unacknowledged frames.
//!
//! A full window that gets no acknowledgement goes on admitting at the rate that its path has recently delivered. That
//! builds no queue at a bottleneck, and lets a group's other holders keep up while one of them *pauses*, that is, stops
//! acknowledging for a while.

use std::collections::VecDeque;

use super::Blocker;
use super::budget::Load;
use super::tolerance::{RoundTrip, Tolerance};
use crate::node::Time;
use crate::node::hashing::shrink_queue;
use crate::node::relay::link::Link;
use crate::node::relay::origin::Plan;
use crate::node::relay::{Relay, Wire};
use crate::node::rules::Mutation;
use crate::types::{Group, Peer};

/// The smallest window of a server, in bytes.
pub(crate) const MIN_WINDOW: usize = 16 << 10;
/// The size of a new window and of the largest one, in multiples of the smallest.
const INITIAL_FACTOR: usize = 4;
const MAX_FACTOR: usize = 4096;
/// The delay beyond the fastest round trip at which a window shrinks. Half the fastest is allowed besides, because
/// a burst on a long path queues behind itself.
const MAX_QUEUEING: Time = Time::from_millis(25);
/// The shortest period over which a delivery rate is measured.
const MIN_RATE_PERIOD: Time = Time::from_millis(100);

/// The bytes per second that a path has recently delivered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DeliveryRate {
    /// The last two measurements. The latest may include a part of a pause.
    rates: [u64; 2],
    /// The start of the current measurement, and the total of the bytes delivered then.
    since: Time,
    delivered_then: u64,
    /// The queueing in the last timed round trips, latest first. Several in a row may include a pause.
    queueing: [Time; 4],
}

impl DeliveryRate {
    /// `rate` stands in until the first measurements.
    pub(crate) fn new(rate: u64, now: Time) -> Self {
        Self { rates: [rate; 2], since: now, delivered_then: 0, queueing: [Time::ZERO; 4] }
    }

    pub(crate) fn get(&self) -> u64 {
        self.rates[0].max(self.rates[1])
    }

    pub(super) fn is_known(&self) -> bool {
        self.get() > 0
    }

    /// The bytes that a full window admits after `silence` without an acknowledgement. It adds an eighth, so that a
    /// stream which has waited catches up.
    pub(super) fn allowance(&self, silence: Time) -> usize {
        // In a queue that windows share, each is silent while the others are served. If that counted as a pause, they
        // would all keep sending an eighth more than the bottleneck delivers.
        let standing_queue = self.queueing.into_iter().min().unwrap_or_default();
        let pause = silence.saturating_sub(standing_queue);
        let bytes = u128::from(self.get()) * pause.as_micros() / 1_000_000 * 9 / 8;
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Records by how much a round trip has exceeded the fastest one.
    fn record_queueing(&mut self, queued: Time) {
        self.queueing.rotate_right(1);
        self.queueing[0] = queued;
    }

    /// Ends the current measurement if it is long enough and not empty. `delivered` is the total so far.
    pub(super) fn measure(&mut self, delivered: u64, now: Time) {
        let period = now.saturating_sub(self.since);
        let bytes = delivered.saturating_sub(self.delivered_then);
        if bytes > 0 && period >= MIN_RATE_PERIOD {
            let rate = u128::from(bytes) * 1_000_000 / period.as_micros();
            self.rates = [u64::try_from(rate).unwrap_or(u64::MAX), self.rates[0]];
            self.since = now;
            self.delivered_then = delivered;
        }
    }

    /// Like [`DeliveryRate::measure`], and starts an empty measurement again if the path `is_idle`.
    pub(crate) fn handle_tick(&mut self, delivered: u64, is_idle: bool, now: Time) {
        self.measure(delivered, now);
        if is_idle && delivered <= self.delivered_then {
            self.since = now;
        }
    }
}

/// A limit on the bytes in flight. As in TCP Vegas, it grows while round trips are about as fast as they have been,
/// and shrinks when they queue. One round trip is timed at a time, and only a window that is in use grows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SendWindow {
    min: usize,
    limit: usize,
    /// The total of all bytes sent.
    sent: u64,
    /// The total of those that are no longer in flight.
    done: u64,
    /// While the limit is reached, the time since which there has been no progress.
    full_since: Option<Time>,
    rate: DeliveryRate,
    fastest: Option<Time>,
    tolerance: Tolerance,
    timed: Option<Timed>,
    /// True if at least half of the window was in flight since the last timer tick.
    used: bool,
}

/// The send whose round trip is being timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Timed {
    /// The value of [`SendWindow::sent`] after this send.
    end: u64,
    at: Time,
    /// True if the round trip may resize the window: the window was at least half full, and the send did not pass it
    /// while it was full.
    used: bool,
    /// The bytes of the send if they were more than half of those in flight. Its delay is then due to its own size, not
    /// to this window.
    alone: Option<usize>,
}

impl SendWindow {
    /// Creates a window for which `in_flight` bytes have been sent already. `rate` stands in for its delivery rate
    /// until that is measured.
    pub(crate) fn new(min: usize, in_flight: usize, rate: u64, now: Time) -> Self {
        Self {
            min,
            limit: INITIAL_FACTOR * min,
            sent: in_flight as u64,
            done: 0,
            full_since: None,
            rate: DeliveryRate::new(rate, now),
            fastest: None,
            tolerance: Tolerance::default(),
            timed: None,
            used: false,
        }
    }

    /// True if nothing more may be sent while `in_flight` bytes are outstanding.
    pub(crate) fn is_full(&self, in_flight: usize, now: impl FnOnce() -> Time) -> bool {
        in_flight.checked_sub(self.limit).is_some_and(|excess| {
            let silence = self.full_since.map_or(Time::ZERO, |since| now().saturating_sub(since));
            excess >= self.rate.allowance(silence)
        })
    }

    /// The start of the round trip that is being timed.
    pub(crate) fn waiting_since(&self) -> Option<Time> {
        self.timed.map(|timed| timed.at)
    }

    /// Records a send of `bytes`, which `in_flight` includes.
    pub(crate) fn handle_sent(&mut self, bytes: usize, in_flight: usize, now: impl Fn() -> Time) {
        if in_flight >= self.limit {
            self.full_since.get_or_insert_with(&now);
        }
        let used = 2 * in_flight >= self.limit;
        self.sent += bytes as u64;
        self.used |= used;
        // A small frame that passes a full window is fast because of its size, not because the path has capacity.
        let can_resize = used && in_flight.saturating_sub(bytes) < self.limit;
        let should_time = match (self.timed, self.fastest) {
            (None, None) => true,
            (None, Some(_)) => used,
            (Some(_), None) => false,
            (Some(timed), Some(_)) => {
                // Only the second of two large payloads shows whether they queue.
                let is_second_payload = timed.alone.is_some_and(|first| first <= 2 * bytes);
                // Otherwise a stream whose frames keep passing the full window would never resize it.
                let says_more = can_resize && !timed.used;
                used && (is_second_payload || says_more)
            }
        };
        if should_time {
            self.timed = Some(Timed {
                end: self.sent,
                at: now(),
                used: can_resize,
                alone: if in_flight < 2 * bytes { Some(bytes) } else { None },
            });
        }
    }

    /// Records that only the last `in_flight` bytes are outstanding.
    pub(crate) fn handle_progress(&mut self, in_flight: usize, now: impl Fn() -> Time) {
        let done = self.sent.saturating_sub(in_flight as u64);
        if std::mem::replace(&mut self.done, done) == done {
            return;
        }
        if let Some(timed) = self.timed.take_if(|timed| timed.end <= done) {
            self.resize(timed, now());
        }
        self.full_since = if in_flight >= self.limit { Some(now()) } else { None };
    }

    /// Grows or shrinks the window by the queueing delay of the `timed` send, which has just been acknowledged.
    fn resize(&mut self, timed: Timed, now: Time) {
        let delay = now.saturating_sub(timed.at);
        let fastest = self.fastest.map_or(delay, |fastest| fastest.min(delay));
        self.fastest = Some(fastest);
        let queued = delay - fastest;
        self.rate.record_queueing(queued);
        if !timed.used {
            return;
        }
        let has_doubled = self.limit >= 2 * self.min;
        let trip = RoundTrip {
            delay,
            limit: fastest + fastest / 2 + MAX_QUEUEING,
            is_window_minimal: !has_doubled || timed.alone.is_some(),
            has_competitors: false,
        };
        self.tolerance.review_step(delay, has_doubled);
        let allowed = self.tolerance.handle_round_trip(trip, now) - fastest;
        let limit = match timed.alone {
            // A large payload's own transmission is no queue. A second one helps if the path idles between them.
            Some(bytes) if queued < allowed || 8 * fastest > delay => self.limit.max(bytes + bytes / 8),
            Some(_) => self.limit,
            None if 2 * queued < allowed => self.limit * 2,
            None if queued < allowed => self.limit * 9 / 8,
            None if queued < 2 * allowed => self.limit * 7 / 8,
            None => self.limit / 2,
        };
        self.limit = limit.clamp(self.min, MAX_FACTOR * self.min);
    }

    /// Runs the timer, and returns `true` if the window has been in use since the last call. An unused one measures
    /// its path again, which may have become longer.
    pub(crate) fn handle_tick(&mut self, now: Time) -> bool {
        self.rate.handle_tick(self.done, self.done == self.sent, now);
        if !self.used && self.timed.is_none() {
            self.fastest = None;
            self.tolerance = Tolerance::default();
        }
        // A window that waits for its queue to drain sends nothing, but must not take that queue for its path.
        let is_half_full = 2 * (self.sent - self.done) >= self.limit as u64;
        std::mem::replace(&mut self.used, is_half_full)
    }
}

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
        }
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
        self.window.handle_sent(bytes, self.in_flight, now);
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
    pub(crate) fn handle_tick(&mut self, now: Time) -> bool {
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
        for window in self.links.iter_mut().filter_map(|link| link.window.as_mut()) {
            self.capacity_freed |= window.handle_tick(now);
        }
        self.probed = false;
        if self.streams.handle_tick(!self.rules.breaks(Mutation::WindowNotReopened), now) {
            self.probe_peers();
        }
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
    /// only its budget.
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
        let links = peers.skip(passed).filter_map(|peer| self.link(peer)).filter(|link| !link.suspect);
        for (link, window) in links.filter_map(|link| Some((link, link.window.as_ref()?))) {
            if window.is_full(false, || wire.now()) {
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

#[cfg(test)]
mod tests;
