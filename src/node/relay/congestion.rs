//! Congestion control for all of an origin's broadcasts, however they are sent.
//!
//! The budgets bound memory, but not time: callers that outrun a link would fill it with seconds of work, which every
//! other group on it must wait for. So a broadcast is admitted only while two [`SendWindow`]s are open, and otherwise
//! waits in the admission queue, where groups take turns.
//!
//! * Each **link** has a window for this node's frames, until the peer acknowledges them or a later one. It limits
//!   the queue on the first hop, however many groups share it. A slow holder behind a router does not count.
//! * Each **busy group** has a window for its broadcasts, until their receipts. It limits the queue at a bottleneck
//!   anywhere on the group's path, and affects no other group.
//!
//! Neither limits the queue of many quiet groups behind their routers. The `publisher_window` module does that for
//! the callers that do not wait for their receipts.
//!
//! A window starts at 64 KiB and stays between 16 KiB and 64 MiB. It grows while round trips are about as fast as the
//! fastest one, and shrinks when they take 25 ms longer than 1.5 times that. A payload is never split, so a quiet group
//! can still wait for one or two of them: 84 ms each for 1 MiB at 100 Mbit/s. A shutdown ignores the windows.
//!
//! A *quiet* group may pass a link's full window, by up to another window. Otherwise a group whose members are slow
//! could keep the window full of unacknowledged frames.
//!
//! A full window that gets no acknowledgement goes on admitting at the rate that its path has recently delivered. That
//! builds no queue at a bottleneck, and lets a group's other holders keep up while one of them pauses.

use std::collections::VecDeque;

use super::budget::{Blocker, Load};
use super::link::Link;
use super::origin::Plan;
use super::{Relay, Wire};
use crate::node::Time;
use crate::node::hashing::shrink_queue;
use crate::node::rules::Mutation;
use crate::types::Group;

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
pub(super) struct DeliveryRate {
    /// The last two measurements. The latest may include a part of a pause.
    rates: [u64; 2],
    /// The start of the current measurement, and the total of the bytes delivered then.
    since: Time,
    delivered_then: u64,
}

impl DeliveryRate {
    /// `rate` stands in until the first measurements.
    pub(super) fn new(rate: u64, now: Time) -> Self {
        Self { rates: [rate; 2], since: now, delivered_then: 0 }
    }

    fn get(&self) -> u64 {
        self.rates[0].max(self.rates[1])
    }

    /// The bytes that a full window admits in `silence`. It adds an eighth, so that a stream which has waited catches up.
    pub(super) fn allowance(&self, silence: Time) -> usize {
        let bytes = u128::from(self.get()) * silence.as_micros() / 1_000_000 * 9 / 8;
        usize::try_from(bytes).unwrap_or(usize::MAX)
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

    /// Starts the current measurement again if it is empty. Call it while nothing is in flight.
    fn skip_idle_time(&mut self, delivered: u64, now: Time) {
        if delivered <= self.delivered_then {
            self.since = now;
        }
    }
}

/// A limit on the bytes in flight. As in TCP Vegas, it grows while round trips are about as fast as they have been,
/// and shrinks when they queue. One round trip is timed at a time, and only a window that is in use grows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct SendWindow {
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
    timed: Option<Timed>,
    /// True if at least half of the window was in flight since the last timer tick.
    used: bool,
}

/// The send whose round trip is being timed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Timed {
    /// The value of [`SendWindow::sent`] after it.
    end: u64,
    at: Time,
    used: bool,
    /// Its bytes if they were most of those in flight, so that its delay is not due to this window.
    alone: Option<usize>,
}

impl SendWindow {
    /// Creates a window for which `in_flight` bytes have been sent already. `rate` stands in for its delivery rate
    /// until that is measured.
    pub(super) fn new(min: usize, in_flight: usize, rate: u64, now: Time) -> Self {
        Self {
            min,
            limit: INITIAL_FACTOR * min,
            sent: in_flight as u64,
            done: 0,
            full_since: None,
            rate: DeliveryRate::new(rate, now),
            fastest: None,
            timed: None,
            used: false,
        }
    }

    /// True if nothing more may be sent while `in_flight` bytes are outstanding.
    pub(super) fn is_full(&self, in_flight: usize, now: impl FnOnce() -> Time) -> bool {
        in_flight.checked_sub(self.limit).is_some_and(|excess| {
            let silence = self.full_since.map_or(Time::ZERO, |since| now().saturating_sub(since));
            excess >= self.rate.allowance(silence)
        })
    }

    /// The start of the round trip that is being timed.
    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.timed.map(|timed| timed.at)
    }

    /// Records a send of `bytes`, which `in_flight` includes.
    pub(super) fn handle_sent(&mut self, bytes: usize, in_flight: usize, now: impl Fn() -> Time) {
        if in_flight >= self.limit {
            self.full_since.get_or_insert_with(&now);
        }
        let used = 2 * in_flight >= self.limit;
        self.sent += bytes as u64;
        self.used |= used;
        // Only the second of two large payloads shows whether they queue.
        let follows =
            |timed: Timed| self.fastest.is_some() && timed.alone.is_some_and(|first| first <= 2 * bytes);
        if self.timed.is_none_or(follows) && (used || self.fastest.is_none()) {
            // A small frame that passes a full window is fast because of its size, not because the path has capacity.
            let used = used && in_flight.saturating_sub(bytes) < self.limit;
            self.timed = Some(Timed {
                end: self.sent,
                at: now(),
                used,
                alone: (in_flight < 2 * bytes).then_some(bytes),
            });
        }
    }

    /// Records that only the last `in_flight` bytes are outstanding.
    pub(super) fn handle_progress(&mut self, in_flight: usize, now: impl Fn() -> Time) {
        let done = self.sent.saturating_sub(in_flight as u64);
        if std::mem::replace(&mut self.done, done) == done {
            return;
        }
        if let Some(timed) = self.timed.take_if(|timed| timed.end <= done) {
            self.resize(timed, now());
        }
        self.full_since = (in_flight >= self.limit).then(now);
    }

    fn resize(&mut self, timed: Timed, now: Time) {
        let delay = now.saturating_sub(timed.at);
        let fastest = self.fastest.map_or(delay, |fastest| fastest.min(delay));
        self.fastest = Some(fastest);
        let (queued, allowed) = (delay - fastest, MAX_QUEUEING + fastest / 2);
        let limit = match timed.alone {
            _ if !timed.used => self.limit,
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
    pub(super) fn handle_tick(&mut self, now: Time) -> bool {
        self.rate.measure(self.done, now);
        if self.done == self.sent {
            self.rate.skip_idle_time(self.done, now);
        }
        self.fastest.take_if(|_| !self.used && self.timed.is_none());
        std::mem::take(&mut self.used)
    }
}

/// The window of one link, with this node's frames in flight on it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LinkWindow {
    window: SendWindow,
    /// The number and the bytes of each frame that is not known to have arrived.
    frames: VecDeque<(u64, usize)>,
    in_flight: usize,
    /// The bytes sent since the frame that last filled the window.
    beyond: usize,
    /// The fastest round trip of the session, as of the last timer tick.
    fastest: Option<Time>,
}

impl LinkWindow {
    pub(super) fn new(min: usize, now: Time) -> Self {
        Self {
            window: SendWindow::new(min, 0, 0, now),
            frames: VecDeque::new(),
            in_flight: 0,
            beyond: 0,
            fastest: None,
        }
    }

    fn is_full(&self, quiet: bool, now: impl FnOnce() -> Time) -> bool {
        self.window.is_full(if quiet { self.in_flight.min(self.beyond) } else { self.in_flight }, now)
    }

    /// The bytes per second that the link has recently delivered.
    pub(super) fn rate(&self) -> u64 {
        self.window.rate.get()
    }

    pub(super) fn handle_sent(&mut self, hop: u64, load: Load, now: impl Fn() -> Time) {
        let bytes = load.weight();
        self.beyond = if self.in_flight >= self.window.limit { self.beyond + bytes } else { 0 };
        self.in_flight += bytes;
        self.frames.push_back((hop, bytes));
        self.window.handle_sent(bytes, self.in_flight, now);
    }

    /// Records that frame `hop` has arrived. The link is FIFO, so all earlier ones have too.
    pub(super) fn handle_arrived(&mut self, hop: u64, now: impl Fn() -> Time) {
        while let Some(&(_, bytes)) = self.frames.front().filter(|(frame, _)| *frame <= hop) {
            self.in_flight -= bytes;
            self.frames.pop_front();
        }
        self.window.handle_progress(self.in_flight, now);
    }

    pub(super) fn waiting_since(&self) -> Option<Time> {
        self.window.waiting_since()
    }

    /// Runs the timer. Returns `true` if the window may have refused a broadcast that it now admits.
    pub(super) fn handle_tick(&mut self, now: Time) -> bool {
        self.fastest = self.fastest.into_iter().chain(self.window.fastest).min();
        self.window.handle_tick(now);
        shrink_queue(&mut self.frames);
        self.window.full_since.is_some()
    }
}

impl Relay {
    /// Switches congestion control on, with windows of at least `min` bytes. Call it before any peer is up.
    pub(in crate::node) fn control_congestion(&mut self, min: usize) {
        self.streams.min_window = Some(min);
    }

    /// Switches congestion control off, so that only the budgets limit what is sent.
    pub(in crate::node) fn end_congestion_control(&mut self) {
        self.links.iter_mut().for_each(|link| link.window = None);
        self.streams.remove_windows();
        self.capacity_freed = true;
    }

    /// See [`Node::longest_round_trip`](crate::node::Node::longest_round_trip).
    pub(in crate::node) fn longest_round_trip(&self) -> Time {
        self.links.iter().filter_map(|link| link.window.as_ref()?.fastest).max().unwrap_or_default()
    }

    /// Runs the timers of all windows, and has the broadcasts that they have refused retried.
    pub(super) fn tick_windows(&mut self, now: Time) {
        for window in self.links.iter_mut().filter_map(|link| link.window.as_mut()) {
            self.capacity_freed |= window.handle_tick(now);
        }
        self.probed = false;
        if self.streams.handle_tick(!self.rules.breaks(Mutation::WindowNotReopened), now) {
            self.probe_peers();
        }
    }

    /// Refuses a broadcast while the window of its group is full.
    pub(super) fn group_congestion(&mut self, group: &Group, wire: &impl Wire) -> Result<(), Blocker> {
        if !self.streams.refuses(group, || wire.now()) {
            return Ok(());
        }
        self.probe_peers();
        Err(Blocker::GroupWindow)
    }

    /// Refuses a broadcast of size `load` while the window of one of its first hops is full. A suspect link has
    /// only its budget.
    pub(super) fn link_congestion(
        &self,
        group: &Group,
        load: Load,
        plan: &Plan,
        wire: &impl Wire,
    ) -> Result<(), Blocker> {
        let links = plan.frames.iter().filter_map(|(peer, _)| self.link(peer)).filter(|link| !link.suspect);
        for (link, window) in links.filter_map(|link| Some((link, link.window.as_ref()?))) {
            if window.is_full(false, || wire.now()) {
                let quiet = self.streams.in_flight(group) + load.weight() <= window.window.min / 4;
                if window.is_full(quiet, || wire.now()) {
                    return Err(Blocker::LinkWindow { peer: link.peer.clone(), quiet });
                }
            }
        }
        Ok(())
    }

    /// Repeats the acknowledgement on every link without a frame in flight, at most once per timer tick.
    ///
    /// A window may be waiting for a holder behind a router that has stopped. The transport suspects only a peer
    /// with a frame outstanding, and would otherwise start counting when the router has given that holder up.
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
        probed.iter().rev().for_each(|peer| self.wake(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saturates a path for 30 s. Returns the broadcasts per second, and their longest delay after the first second.
    fn saturate(bytes: usize, round_trip: Time, per_broadcast: Time) -> (usize, Time) {
        let (mut window, mut arrivals) =
            (SendWindow::new(MIN_WINDOW, 0, 0, Time::ZERO), VecDeque::<Time>::new());
        let (mut now, mut longest, mut count) = (Time::ZERO, Time::ZERO, 0);
        while now < Time::from_secs(30) {
            if window.is_full(arrivals.len() * bytes, || now) {
                now = arrivals.pop_front().unwrap();
                window.handle_progress(arrivals.len() * bytes, || now);
                count += 1;
                continue;
            }
            let arrival = (now + round_trip).max(*arrivals.back().unwrap_or(&now)) + per_broadcast;
            arrivals.push_back(arrival);
            longest = if now < Time::from_secs(1) { Time::ZERO } else { longest.max(arrival - now) };
            window.handle_sent(bytes, arrivals.len() * bytes, || now);
        }
        (count / 30, longest)
    }

    // Catches: a fixed window, which queues 23 s of work here
    #[test]
    fn a_slow_path_is_kept_busy_with_a_short_queue() {
        let (rate, longest) = saturate(356, Time::from_millis(1), Time::from_millis(1));
        assert!(rate >= 990 && longest < Time::from_millis(150), "{rate} a second, up to {longest:?}");
    }

    // Catches: a long round trip that is mistaken for a queue
    #[test]
    fn a_long_path_is_filled() {
        let (rate, longest) = saturate(356, Time::from_millis(200), Time::from_micros(100));
        assert!(rate >= 8000 && longest < Time::from_millis(700), "{rate} a second, up to {longest:?}");
    }

    // Catches: a window below the payload's size that opens by small steps
    #[test]
    fn large_payloads_fill_a_long_path_within_a_few_round_trips() {
        let (mut window, bytes, mut counts) =
            (SendWindow::new(MIN_WINDOW, 0, 0, Time::ZERO), 200_000, Vec::new());
        for round in 0..5 {
            let (now, mut in_flight) = (|| Time::from_millis(80 * round), 0);
            window.handle_progress(0, now);
            while !window.is_full(in_flight, now) {
                in_flight += bytes;
                window.handle_sent(bytes, in_flight, now);
            }
            counts.push(in_flight / bytes);
        }
        assert!(counts[4] >= 8, "{counts:?}");
    }

    // Catches: a window that small broadcasts open, so that the next burst fills the link
    #[test]
    fn an_unused_window_does_not_grow() {
        let mut window = SendWindow::new(MIN_WINDOW, 0, 0, Time::ZERO);
        for second in 0..40 {
            window.handle_sent(356, 356, || Time::from_secs(second));
            window.handle_progress(0, || Time::from_secs(second));
            window.handle_tick(Time::from_secs(second));
        }
        assert_eq!(window.limit, INITIAL_FACTOR * MIN_WINDOW);
    }
}
