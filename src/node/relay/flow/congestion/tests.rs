use std::collections::VecDeque;

use super::*;

/// Saturates a path for 30 s. Returns the broadcasts per second, and their longest delay after the first second.
fn saturate(bytes: usize, round_trip: Time, per_broadcast: Time) -> (usize, Time) {
    let (mut window, mut arrivals) = (SendWindow::new(MIN_WINDOW, 0, 0, Time::ZERO), VecDeque::<Time>::new());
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

/// A bottleneck that serves one broadcast of 356 bytes per millisecond, for windows that always have more to send.
#[derive(Default)]
struct SharedPath {
    now: Time,
    /// Each window with its bytes in flight.
    windows: Vec<(SendWindow, usize)>,
    /// The time of each acknowledgement that is on its way, and the index of its window.
    acknowledgements: VecDeque<(Time, usize)>,
}

impl SharedPath {
    const BYTES: usize = 356;
    const STEP: Time = Time::from_millis(1);

    fn add_window(&mut self) {
        self.windows.push((SendWindow::new(MIN_WINDOW, 0, 0, self.now), 0));
    }

    /// Runs for `seconds`, and returns the number of broadcasts that are acknowledged in the last one.
    fn run(&mut self, seconds: u32, round_trip: Time) -> usize {
        let mut acknowledged = 0;
        for millisecond in 0..seconds * 1000 {
            self.now += Self::STEP;
            if millisecond % 1000 == 0 {
                acknowledged = 0;
            }
            acknowledged += self.acknowledge();
            if millisecond % 250 == 0 {
                for (window, _) in &mut self.windows {
                    window.handle_tick(self.now);
                }
            }
            self.send(round_trip);
        }
        acknowledged
    }

    fn acknowledge(&mut self) -> usize {
        let due = self.acknowledgements.partition_point(|(at, _)| *at <= self.now);
        for (_, index) in self.acknowledgements.drain(..due) {
            let (window, in_flight) = &mut self.windows[index];
            *in_flight -= Self::BYTES;
            window.handle_progress(*in_flight, || self.now);
        }
        due
    }

    fn send(&mut self, round_trip: Time) {
        for (index, (window, in_flight)) in self.windows.iter_mut().enumerate() {
            while !window.is_full(*in_flight, || self.now) {
                *in_flight += Self::BYTES;
                window.handle_sent(Self::BYTES, *in_flight, || self.now);
                let previous = self.acknowledgements.back().map_or(self.now, |(at, _)| *at);
                let at = (self.now + round_trip).max(previous + Self::STEP);
                self.acknowledgements.push_back((at, index));
            }
        }
    }

    /// Returns the round trip of the latest broadcast.
    fn delay(&self) -> Time {
        self.acknowledgements.back().unwrap().0 - self.now
    }
}

// Catches: a window that stays at its minimum, which admits 47 broadcasts per round trip
#[test]
fn a_busy_window_fills_a_path_that_has_become_longer() {
    for (round_trips, seconds) in [([1, 20, 200], 10), ([1, 20, 90], 10), ([20, 120, 240], 20)] {
        let mut path = SharedPath::default();
        path.add_window();
        for round_trip in round_trips.map(Time::from_millis) {
            let rate = path.run(seconds, round_trip);
            let delay = path.delay();
            assert!(rate >= 950, "{round_trip:?} of {round_trips:?}: {rate} a second");
            assert!(
                delay <= 2 * round_trip + 2 * MAX_QUEUEING,
                "{round_trip:?} of {round_trips:?}: {delay:?}"
            );
        }
    }
}

// Catches: windows that take each other's turns for pauses; one that measures its path while its own queue drains
#[test]
fn competing_windows_do_not_let_their_queue_run_away() {
    for round_trip in [1, 200].map(Time::from_millis) {
        let mut path = SharedPath::default();
        for _ in 0..8 {
            path.add_window();
            path.run(2, round_trip);
        }
        let rate = path.run(120, round_trip);
        let delay = path.delay();
        assert!(rate >= 990 && delay < Time::from_secs(4), "{round_trip:?}: {rate} a second, {delay:?}");
    }
}

// Catches: a window that never grows, because it times only the small frames that pass it while it is full
#[test]
fn a_frame_that_passes_a_full_window_does_not_keep_it_from_growing() {
    const BYTES: usize = 356;
    let mut window = SendWindow::new(MIN_WINDOW, 0, 0, Time::ZERO);
    let limit = window.limit;
    let round_trip = Time::from_millis(200);
    window.handle_sent(BYTES, BYTES, || Time::ZERO);
    window.handle_sent(limit, BYTES + limit, || Time::ZERO);

    window.handle_progress(limit, || round_trip);
    window.handle_sent(BYTES, limit + BYTES, || round_trip);
    window.handle_progress(BYTES, || round_trip);
    for in_flight in (2 * BYTES..limit).step_by(BYTES) {
        window.handle_sent(BYTES, in_flight, || round_trip);
    }

    window.handle_progress(0, || 2 * round_trip);
    assert_eq!(window.limit, 2 * limit);
}
