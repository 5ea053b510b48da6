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
//! A full window that gets no acknowledgement goes on admitting at the rate that its path has recently delivered. That
//! builds no queue at a bottleneck, and lets a group's other holders keep up while one of them *pauses*, that is, stops
//! acknowledging for a while.

mod link;
mod uplink;

use super::rate::DeliveryRate;
use super::tolerance::{RoundTrip, Tolerance};
use crate::node::Time;
use uplink::DelayBounds;

pub(crate) use link::{LinkMeasurements, LinkWindow};

/// The smallest window of a server, in bytes.
pub(crate) const MIN_WINDOW: usize = 16 << 10;
/// The size of a new window and of the largest one, in multiples of the smallest.
const INITIAL_FACTOR: usize = 4;
const MAX_FACTOR: usize = 4096;
/// The delay beyond the fastest round trip at which a window shrinks. Half the fastest is allowed besides, because
/// a burst on a long path queues behind itself.
const MAX_QUEUEING: Time = Time::from_millis(25);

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
    bounds: DelayBounds,
    /// True if the window was within one step of its minimum when it was last resized.
    is_smallest: bool,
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
    /// The mean bytes of the send's broadcasts. A smaller window would have split a batch, but not one broadcast.
    payload: usize,
    /// True if `payload` was more than half of the bytes in flight. The delay is then due to its size, not to this
    /// window.
    alone: bool,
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
            bounds: DelayBounds::NONE,
            is_smallest: false,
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

    /// True if a send that leaves `in_flight` bytes outstanding may be timed: it is the first one, or the window is in
    /// use.
    fn would_time(&self, in_flight: usize) -> bool {
        (self.timed.is_none() && self.fastest.is_none()) || 2 * in_flight >= self.limit
    }

    /// The start of the round trip that is being timed.
    pub(crate) fn waiting_since(&self) -> Option<Time> {
        self.timed.map(|timed| timed.at)
    }

    /// Records a broadcast of `bytes`, which `in_flight` includes.
    pub(crate) fn handle_sent(&mut self, bytes: usize, in_flight: usize, now: impl Fn() -> Time) {
        self.handle_batch(bytes, bytes, in_flight, now);
    }

    /// Like [`SendWindow::handle_sent`], for broadcasts of about `payload` bytes each.
    fn handle_batch(&mut self, bytes: usize, payload: usize, in_flight: usize, now: impl Fn() -> Time) {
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
                let is_second_payload = timed.alone && timed.payload <= 2 * bytes;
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
                payload,
                alone: in_flight < 2 * payload,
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
        let fastest = fastest.min(self.bounds.path);
        self.rate.record_queueing(delay - fastest);
        if !timed.used {
            return;
        }
        let smallest = self.min.max(timed.payload);
        let has_doubled = self.limit >= 2 * smallest;
        self.is_smallest = self.limit <= smallest + smallest / 8 || timed.alone;
        let trip = RoundTrip {
            delay,
            limit: fastest + fastest / 2 + MAX_QUEUEING,
            is_window_minimal: !has_doubled || timed.alone,
            has_competitors: false,
        };
        self.tolerance.review_step(delay, has_doubled);
        let tolerated = self.tolerance.handle_round_trip(trip, now);
        let longest = tolerated.max(self.bounds.accepted).min(self.bounds.longest);
        let unqueued = fastest.max(self.tolerance.path());
        let allowed = longest.saturating_sub(unqueued);
        let queued = delay.saturating_sub(unqueued);
        let limit = match timed.alone.then_some(timed.payload) {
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
            self.rate.record_queueing(Time::ZERO);
            self.tolerance = Tolerance::default();
        }
        // A window that waits for its queue to drain sends nothing, but must not take that queue for its path.
        let is_half_full = 2 * (self.sent - self.done) >= self.limit as u64;
        std::mem::replace(&mut self.used, is_half_full)
    }
}

#[cfg(test)]
mod tests;
