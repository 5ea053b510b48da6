//! Measures the rate at which a full window goes on admitting during a pause.

use crate::node::Time;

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
        let pause = silence.saturating_sub(self.standing_queue());
        let bytes = u128::from(self.get()) * pause.as_micros() / 1_000_000 * 9 / 8;
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// The queueing that all of the last round trips have met.
    pub(super) fn standing_queue(&self) -> Time {
        self.queueing.into_iter().min().unwrap_or_default()
    }

    /// Records by how much a round trip has exceeded the fastest one.
    pub(super) fn record_queueing(&mut self, queued: Time) {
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
