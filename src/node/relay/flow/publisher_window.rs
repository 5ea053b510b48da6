//! The end-to-end congestion window of one publisher, over all of its groups.
//!
//! It counts the *weight* of broadcasts: their bytes plus a fixed overhead for each.
//!
//! A publisher that spreads its broadcasts over many groups fills no group's window, and the links' windows end at the
//! routers. Its queue would grow at the holders, which costs latency, memory and cache misses. The window belongs to
//! the publisher because an origin does not know a quiet group's holders: in a window that callers share, the
//! broadcasts for a slow holder would hold up all others.
//!
//! The publisher's broadcasts form consecutive *spans* of half a window. When the open span is full, the publisher
//! waits until the previous one has *returned*: half of its broadcasts have their receipts. So a slow holder of fewer
//! than half does not pace the publisher.
//!
//! As in TCP Vegas, the time that a span takes beyond the fastest one counts as queueing. After a wait, the window
//! doubles if there was hardly any. Otherwise it is scaled by the ratio of the allowed delay to the measured one, as in
//! FAST TCP. The window is never smaller than the publisher's share of [`SHARED_BYTES`], because small batches cost
//! more CPU than a short queue saves. Its [`Tolerance`] allows more delay if the path has become longer.
//!
//! A broadcast is *late* if it has no receipt when the span after next opens. There is a queue on its path then, which
//! the spans' times do not show. While any is late, all delay that the links' lengths do not explain counts as
//! queueing.
//!
//! A *pause* is a time without receipts although a span is overdue, as when a holder stops for a moment. During a pause
//! the window grants an *allowance*: it admits at the recent delivery rate, like the windows of the `congestion`
//! module. Until the publisher's own rate is measured, its share of the node's rate of receipts stands in.
//!
//! Invariant: a publisher waits only for its own receipts, so it never waits longer than a flush would.

use super::budget::Load;
use super::congestion::LinkMeasurements;
use super::rate::DeliveryRate;
use super::tolerance::{RoundTrip, Tolerance};
use crate::node::Time;
use crate::node::relay::NewCast;
use crate::node::relay::origin::load_of;

/// The sum of the smallest windows of a node's busy publishers. All sizes are [weights](Load::weight).
const SHARED_BYTES: usize = 256 << 10;
const MIN_WINDOW_BYTES: usize = 4 << 10;
const MAX_WINDOW_BYTES: usize = 64 << 20;
/// The largest [`Credit`], so that a publisher soon notices others that become busy.
const MAX_CREDIT_BYTES: usize = 16 << 10;
/// The queueing that is allowed, besides a third of the path's own delay.
const MAX_QUEUEING: Time = Time::from_millis(5);
/// The most delay beyond the links' lengths that a publisher accepts while 64 or more are busy. Their smallest windows
/// can form a standing queue, which each would take for its path, and add to.
const MAX_UNEXPLAINED: Time = Time::from_millis(400);
/// The number of spans whose times are kept. Each pause delays two.
const SPAN_TIMES: usize = 8;
/// The part of a span's usual time beyond this may be a standing queue, which can double without any pause.
const STEADY_SPAN: Time = Time::from_millis(50);
/// A span that takes longer has waited in a queue, because by default a holder that pauses is suspect sooner.
const MAX_PAUSE: Time = Time::from_secs(1);
/// After this long without a wait, the window measures its path again, which may have become longer.
const REMEASURE_AFTER: Time = Time::from_secs(1);

/// What the windows of a node's publishers have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    /// The number of publishers that have recently used up a [`Credit`].
    pub(crate) busy_publishers: usize,
    pub(crate) links: LinkMeasurements,
}

impl Conditions {
    /// The number of a publisher's broadcasts that may wait for delivery to its own node's members: as many as the
    /// smallest window holds if they are empty.
    pub(crate) fn max_local_deliveries(&self) -> usize {
        self.smallest_window() / Load::one(0).weight()
    }

    fn smallest_window(&self) -> usize {
        let share = SHARED_BYTES / self.busy_publishers.max(1);
        share.max(MIN_WINDOW_BYTES)
    }

    /// One publisher's share of the bytes per second that have recently got their receipts.
    fn share_of_rate(&self) -> u64 {
        self.links.receipt_rate / self.busy_publishers.max(1) as u64
    }
}

/// The bytes that a publisher may send before it consults its window, and what it has sent since it last did.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Credit {
    granted: usize,
    spent: Load,
    last_seq: u64,
    is_window_full: bool,
}

impl Credit {
    /// Returns the credit of a new publisher.
    pub(crate) fn initial() -> Self {
        Self { granted: MIN_WINDOW_BYTES / 2, spent: Load::default(), last_seq: 0, is_window_full: false }
    }

    /// Returns the bytes to pass to [`Credit::spend`] for `broadcast`.
    pub(crate) fn cost_of(broadcast: &NewCast) -> usize {
        load_of(broadcast).bytes
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.spent.weight() >= self.granted
    }

    /// True if the window waited for receipts at the last renewal, even if it granted an allowance.
    pub(crate) fn is_window_full(&self) -> bool {
        self.is_window_full
    }

    /// Records that broadcast `seq` has started, and will get a receipt.
    pub(crate) fn spend(&mut self, seq: u64, bytes: usize) {
        self.spent += Load::one(bytes);
        self.last_seq = seq;
    }
}

/// Consecutive broadcasts of the publisher.
#[derive(Clone, Copy, Debug, Default)]
struct Span {
    /// The sequence number of the last broadcast before the span.
    after_seq: u64,
    opened_at: Time,
    sent: Load,
    receipts: usize,
    /// The size of the window when the span became full; `None` until then. The span stays full if the window grows,
    /// because more broadcasts would make it seem to take a second round trip.
    filled: Option<usize>,
}

impl Span {
    fn has_returned(&self) -> bool {
        2 * self.receipts >= self.sent.count
    }

    /// Estimates the weight of the broadcasts that have their receipts.
    fn delivered(&self) -> u64 {
        (self.sent.weight() / self.sent.count.max(1) * self.receipts) as u64
    }
}

/// A wait for the previous span.
#[derive(Clone, Copy, Debug)]
struct Wait {
    /// The time since which that span is overdue and has had no receipt, and the weight of the open span then.
    silent_since: Time,
    weight_then: usize,
    /// The delay that the links' lengths explain.
    path_delay: Time,
    /// The publisher's share of [`SHARED_BYTES`], below which its window does not shrink.
    smallest_window: usize,
}

/// See the [module documentation](self).
#[derive(Clone, Debug)]
pub(crate) struct PublisherWindow {
    previous: Span,
    open: Span,
    /// The number of broadcasts before the previous span that have no receipt.
    late: usize,
    /// The size of the window, unless the publisher's share is larger.
    window: usize,
    wait: Option<Wait>,
    last_wait_ended: Time,
    renewed_at: Time,
    /// The first renewal since the publisher was last idle.
    busy_since: Time,
    /// The shortest time from the opening of a span to its return, among the spans that were waited for.
    fastest: Option<Time>,
    tolerance: Tolerance,
    /// The times in which the last spans have returned, latest first. Unlike `fastest`, they are also measured without
    /// a wait, so the first wait can already tell a pause from a normal round trip.
    span_times: [Option<Time>; SPAN_TIMES],
    /// The total weight of the spans that have returned.
    delivered: u64,
    rate: DeliveryRate,
}

impl PublisherWindow {
    /// Creates the window of a publisher that has had `receipts` for its [initial](Credit::initial) credit.
    pub(crate) fn new(receipts: usize, now: Time) -> Self {
        Self {
            previous: Span::default(),
            open: Span { opened_at: now, receipts, ..Span::default() },
            late: 0,
            window: MIN_WINDOW_BYTES,
            wait: None,
            last_wait_ended: now,
            renewed_at: now,
            busy_since: now,
            fastest: None,
            tolerance: Tolerance::default(),
            span_times: [None; SPAN_TIMES],
            delivered: 0,
            rate: DeliveryRate::new(0, now),
        }
    }

    /// Renews a credit that is used up. If it is still used up afterwards, the publisher must wait: call this again
    /// when [`PublisherWindow::handle_receipt`] returns `true`, and at each timer tick.
    pub(crate) fn renew(&mut self, credit: &mut Credit, conditions: Conditions, now: Time) {
        if now.saturating_sub(self.renewed_at) >= REMEASURE_AFTER {
            self.busy_since = now;
        }
        self.open.sent += std::mem::take(&mut credit.spent);
        let window = self.window.max(conditions.smallest_window());
        let mut limit = window / 2;
        if self.open.sent.weight() >= limit {
            self.open.filled.get_or_insert(window);
        }
        if self.open.filled.is_some() {
            if self.previous.has_returned() {
                self.open_span(credit.last_seq, now);
            } else {
                limit = self.limit_while_waiting(conditions, now);
            }
        }
        credit.granted = limit.saturating_sub(self.open.sent.weight()).min(MAX_CREDIT_BYTES);
        credit.is_window_full = self.wait.is_some();
        self.renewed_at = now;
    }

    /// Records the receipt of broadcast `seq`. Returns `true` if that ends a wait.
    #[inline]
    pub(crate) fn handle_receipt(&mut self, seq: u64, now: impl FnOnce() -> Time) -> bool {
        if seq > self.open.after_seq {
            self.open.receipts += 1;
            return false;
        }
        if seq <= self.previous.after_seq {
            self.late = self.late.saturating_sub(1);
            return false;
        }
        self.previous.receipts += 1;
        let Some(wait) = &mut self.wait else { return false };
        if !self.previous.has_returned() {
            wait.silent_since = wait.silent_since.max(now());
            wait.weight_then = self.open.sent.weight();
            return false;
        }
        self.end_wait(now());
        true
    }

    /// Makes the open span the previous one, and opens a new span after broadcast `after_seq`. Updates the delivery
    /// rate and `span_times`.
    fn open_span(&mut self, after_seq: u64, now: Time) {
        self.delivered += self.previous.sent.weight() as u64;
        self.rate.measure(self.delivered + self.open.delivered(), now);
        let returned = if self.open.has_returned() { &self.open } else { &self.previous };
        if returned.sent.count > 0 {
            let took = now.saturating_sub(returned.opened_at.max(self.busy_since));
            if took > MAX_PAUSE {
                self.span_times.fill(None);
            }
            self.span_times.rotate_right(1);
            self.span_times[0] = Some(took);
        }
        self.late += self.previous.sent.count.saturating_sub(self.previous.receipts);
        self.previous = self.open;
        self.open = Span { after_seq, opened_at: now, ..Span::default() };
    }

    /// Begins or continues a wait, and returns the weight that the open span may reach meanwhile.
    fn limit_while_waiting(&mut self, conditions: Conditions, now: Time) -> usize {
        if self.wait.is_none() && now.saturating_sub(self.last_wait_ended) >= REMEASURE_AFTER {
            self.fastest = None;
            self.tolerance = Tolerance::default();
        }
        // No receipts are expected before the previous span is due, so that time earns no allowance. The usual time
        // is the shortest, because several spans in a row may meet a pause.
        let usual = self.span_times.into_iter().flatten().min().unwrap_or_default();
        let variation = usual.saturating_sub(STEADY_SPAN);
        let due = self.previous.opened_at + usual + variation;
        let wait = self.wait.get_or_insert(Wait {
            // Count from the previous renewal rather than from now, so that a steady stream has an allowance at once
            // and need not stop.
            silent_since: due.max(self.renewed_at),
            weight_then: self.open.sent.weight(),
            // A path has two hops: to the router, and from there to a holder.
            path_delay: conditions.links.longest_round_trip.saturating_mul(2),
            smallest_window: conditions.smallest_window(),
        });
        let assumed = DeliveryRate::new(conditions.share_of_rate(), now);
        let rate = if self.rate.is_known() { &self.rate } else { &assumed };
        let silence = now.saturating_sub(wait.silent_since);
        wait.weight_then.saturating_add(rate.allowance(silence))
    }

    /// Ends the wait now that the previous span has returned, and resizes the window by the time that the span took.
    fn end_wait(&mut self, now: Time) {
        let Some(wait) = self.wait.take() else { return };
        let delay = now.saturating_sub(self.previous.opened_at);
        self.last_wait_ended = now;
        let Some(fastest) = self.fastest.map(|fastest| fastest.min(delay)) else {
            self.fastest = Some(delay);
            return;
        };
        self.fastest = Some(fastest);
        let unqueued = if self.late > 0 {
            wait.path_delay
        } else {
            // The fastest span may have gone to near groups only, and the next ones to distant ones.
            fastest.max(wait.path_delay)
        };
        // The delay is due to the window that sent the span. Scaling a later one would overshoot.
        let window = self.previous.filled.unwrap_or(self.window);
        let trip = RoundTrip {
            delay,
            // When a wait ends, one and a half spans are in flight, which is 3/4 of the window. For that to fill the
            // path, the window must be 4/3 of what the path holds, and a span then takes 4/3 of `unqueued`.
            limit: unqueued + unqueued / 3 + MAX_QUEUEING,
            is_window_minimal: window <= wait.smallest_window,
            has_competitors: wait.smallest_window < SHARED_BYTES,
        };
        let mut limit = self.tolerance.handle_round_trip(trip, now);
        if wait.smallest_window == MIN_WINDOW_BYTES {
            limit = limit.min(wait.path_delay + wait.path_delay / 3 + MAX_UNEXPLAINED);
        }
        let queued = delay.saturating_sub(unqueued);
        let allowed = limit.saturating_sub(unqueued);
        let next = if queued < allowed / 4 {
            2 * window
        } else {
            let scaled = window as u128 * limit.as_micros() / delay.as_micros().max(1);
            usize::try_from(scaled).unwrap_or(usize::MAX).clamp(window / 2, 2 * window)
        };
        self.window = next.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Time = Time::from_millis(20);

    /// Publishes as fast as the window allows for ten round trips, and returns the broadcasts of the last one. Those
    /// that `is_slow` selects get no receipt.
    fn last_round(longest_round_trip: Time, is_slow: impl Fn(u64) -> bool) -> usize {
        let links = LinkMeasurements { longest_round_trip, receipt_rate: 0 };
        let conditions = Conditions { busy_publishers: 1000, links };
        let mut window = PublisherWindow::new(0, Time::ZERO);
        let mut credit = Credit::initial();
        let mut seq = 0;
        let mut in_flight = Vec::new();
        for round in 0..10 {
            let now = ROUND_TRIP * round;
            for seq in in_flight.drain(..).filter(|seq| !is_slow(*seq)) {
                window.handle_receipt(seq, || now);
            }
            loop {
                if credit.is_used_up() {
                    window.renew(&mut credit, conditions, now);
                }
                if credit.is_used_up() {
                    break;
                }
                seq += 1;
                credit.spend(seq, 100);
                in_flight.push(seq);
            }
        }
        in_flight.len()
    }

    // Catches: a window that grows while a part of its broadcasts queue; one that a slow holder keeps from filling a
    // long link
    #[test]
    fn late_broadcasts_limit_a_window_to_what_its_links_explain() {
        let every_third = |seq: u64| seq.is_multiple_of(3);
        let short_link = Time::from_millis(1);
        let all_in_time = last_round(short_link, |_| false);
        let late_on_short_links = last_round(short_link, every_third);
        let late_on_a_long_link = last_round(ROUND_TRIP, every_third);
        assert!(all_in_time >= 100, "{all_in_time}");
        assert!(late_on_short_links <= 12, "{late_on_short_links}");
        assert_eq!(late_on_a_long_link, all_in_time);
    }
}
