//! The congestion window of a publisher: the bytes that it may have in flight without a receipt.
//!
//! The budgets per destination bound memory, but not time. Publishers that outrun a busy cluster would fill them
//! with seconds of work. Links then become suspect, and the resulting floods add to the load. So, as in TCP Vegas,
//! the window grows while receipts are about as fast as they have ever been, and shrinks when they queue.

use std::collections::VecDeque;

use super::OVERHEAD;
use crate::node::Time;

const MIN_BYTES: usize = 16 << 10;
const MAX_BYTES: usize = 8 << 20;
/// The delay beyond the fastest receipt at which the window shrinks. Half the fastest is allowed besides, because
/// a burst on a long path queues behind itself.
const MAX_QUEUEING: Time = Time::from_millis(25);

/// See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct SendWindow {
    /// The size and start time of each broadcast without a receipt. Receipts of different groups come in any
    /// order, and each is credited to the oldest entry.
    open: VecDeque<(usize, Time)>,
    bytes: usize,
    limit: usize,
    receipts: u64,
    fastest: Time,
}

impl SendWindow {
    pub(crate) fn new() -> Self {
        Self { open: VecDeque::new(), bytes: 0, limit: MIN_BYTES, receipts: 0, fastest: Time::MAX }
    }

    /// Returns the number of broadcasts so far.
    pub(crate) fn started(&self) -> u64 {
        self.receipts + self.open.len() as u64
    }

    /// If the window is full, returns the total of receipts to wait for.
    pub(crate) fn wanted(&self) -> Option<u64> {
        // Resuming at every receipt would send batches of one.
        (self.bytes >= self.limit).then(|| self.receipts + self.open.len().div_ceil(4) as u64)
    }

    pub(crate) fn handle_start(&mut self, content_bytes: usize, now: Time) {
        self.bytes += content_bytes + OVERHEAD;
        self.open.push_back((content_bytes + OVERHEAD, now));
    }

    /// Records that there are `total` receipts, of which the last came at time `at`.
    pub(crate) fn handle_receipts(&mut self, total: u64, at: Time) {
        let new = total.min(self.started()).saturating_sub(self.receipts);
        let mut last = None;
        for (bytes, began) in self.open.drain(..new as usize) {
            self.bytes -= bytes;
            last = Some(began);
        }
        self.receipts += new;
        let Some(delay) = last.map(|began| at.saturating_sub(began)) else { return };
        self.fastest = self.fastest.min(delay);
        let eighths = if delay - self.fastest < MAX_QUEUEING + self.fastest / 2 { 10 } else { 7 };
        self.limit = (self.limit / 8 * eighths).clamp(MIN_BYTES, MAX_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saturates a path for 30 s with 100-byte broadcasts. Returns their rate per second and their longest delay.
    fn saturate(round_trip: Time, per_broadcast: Time) -> (u64, Time) {
        let (mut window, mut arrivals, mut now) = (SendWindow::new(), Vec::<Time>::new(), Time::ZERO);
        let mut longest = Time::ZERO;
        while now < Time::from_secs(30) {
            if let Some(total) = window.wanted() {
                now = arrivals[total as usize - 1];
                window.handle_receipts(arrivals.partition_point(|at| *at <= now) as u64, now);
                continue;
            }
            let arrival = (now + round_trip).max(arrivals.last().map_or(now, |last| *last + per_broadcast));
            arrivals.push(arrival);
            longest = longest.max(arrival - now);
            window.handle_start(100, now);
        }
        (window.receipts / 30, longest)
    }

    // Catches: a fixed window, which queues 23 s of work here
    #[test]
    fn a_slow_path_is_kept_busy_with_a_short_queue() {
        let (rate, longest) = saturate(Time::from_millis(1), Time::from_millis(1));
        assert!(rate >= 990 && longest < Time::from_millis(150), "{rate} a second, up to {longest:?}");
    }

    // Catches: a long round trip that is mistaken for a queue
    #[test]
    fn a_long_path_is_filled() {
        let (rate, longest) = saturate(Time::from_millis(200), Time::from_micros(100));
        assert!(rate >= 8000 && longest < Time::from_millis(700), "{rate} a second, up to {longest:?}");
    }

    // Catches: a window that grows only while the publisher waits, so that a brief stall blocks a steady one
    #[test]
    fn prompt_receipts_open_the_window_up_to_its_maximum() {
        let mut window = SendWindow::new();
        for second in 0..40 {
            let now = Time::from_secs(second);
            window.handle_start(MAX_BYTES, now);
            window.handle_receipts(window.started(), now);
        }
        assert_eq!((window.limit, window.bytes), (MAX_BYTES, 0));
    }
}
