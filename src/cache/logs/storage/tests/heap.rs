//! The heap of one replica, as the allocator counts it.

use allocation_counter::measure;

use super::*;
use crate::cache::logs::Extent;

/// Messages arrive 50 ms apart, on a node that has run for a day.
fn time_of(offset: u64) -> Time {
    Time(86_400_000 + 50 * offset as i64)
}

#[derive(Default)]
struct Filler {
    logs: Logs,
    seq: u64,
    has_keys: bool,
    max_messages: Option<u64>,
}

impl Filler {
    fn apply(&mut self, operation: &Operation) {
        self.seq += 1;
        self.logs.apply(operation, self.seq, time_of(0));
    }

    /// Creates a room, to which three nodes in turn append `count` messages, one at a time.
    fn fill(&mut self, name: &str, count: u64, payload_len: usize) {
        let log = Group::from(name);
        self.apply(&Operation::Create { log: log.clone(), id: 7, time: time_of(0) });
        let content = plain(vec![b'x'; payload_len].into());
        for offset in 1..=count {
            let (id, key_deadline) = (message_id(self.seq), self.has_keys.then_some(NEVER));
            let messages =
                vec![Message { offset, time: time_of(offset), id, key_deadline, content: content.clone() }];
            let end = Mark { epoch: 7, offset };
            let receipt =
                Some(Receipt { writer: offset % 3, number: self.seq, deadline: NEVER, end, skipped: None });
            let floor = self.max_messages.map_or(0, |max| offset.saturating_sub(max));
            let (log, segments, absorbed) = (log.clone(), Vec::new(), Vec::new());
            self.apply(&Operation::Append(Addition {
                log,
                segments,
                messages,
                end,
                floor,
                receipt,
                absorbed,
            }));
        }
    }

    /// Returns the heap of these rooms, and checks that the estimate is within 8 % of it.
    fn heap_of(mut self, rooms: u64, count: u64, payload_len: usize) -> u64 {
        let heap =
            measure(|| (0..rooms).for_each(|room| self.fill(&format!("room:{room}"), count, payload_len)));
        let (heap, estimate) = (heap.bytes_current as u64, self.logs.heap_bytes());
        assert!(
            estimate.abs_diff(heap) <= heap * 8 / 100,
            "{heap} bytes in rooms of {count} count as {estimate}"
        );
        heap
    }
}

#[test]
fn a_message_takes_little_more_than_its_payload() {
    for (count, payload_len, max) in
        [(2000, 100, 120), (10, 100, 200), (1, 100, 520), (2000, 21, 41), (500, 830, 865)]
    {
        let rooms = (20_000 / count).min(5000);
        let each = Filler::default().heap_of(rooms, count, payload_len) / (rooms * count);
        println!("{payload_len} bytes in a room of {count}: {each}");
        assert!(each <= max, "{payload_len} bytes in a room of {count} take {each}");
    }
}

// Catches: trimmed entries that stay in a block which never fills.
#[test]
fn a_small_room_at_its_limit_does_not_grow() {
    let each = Filler { max_messages: Some(10), ..Filler::default() }.heap_of(100, 200, 100) / (100 * 10);
    println!("at its limit: {each}");
    assert!(each <= 200, "{each}");
}

#[test]
fn a_key_and_an_empty_log_are_small() {
    let with_keys = Filler { has_keys: true, ..Filler::default() }.heap_of(10, 2000, 0);
    let key = (with_keys - Filler::default().heap_of(10, 2000, 0)) / 20_000;
    let empty_log = Filler::default().heap_of(10_000, 0, 0) / 10_000;
    println!("a key: {key}, an empty log: {empty_log}");
    assert!(key <= 55 && empty_log <= 200, "a key takes {key}, and an empty log {empty_log}");
}

// Catches: a log that keeps the memory of its expired messages, or forgets its end with that.
#[test]
fn an_expired_log_is_as_small_as_an_empty_one() {
    let (mut expired, mut empty) = (Filler::default(), Filler::default());
    expired.fill("room", 3, 100);
    empty.fill("room", 0, 0);
    let name = Group::from("room");
    let extent = Extent { floor: 3, ..expired.logs.get(&name).unwrap().extent().into_owned() };
    expired.logs.apply(&Operation::Trim(vec![(name.clone(), Trim::Floor(3))]), 9, NEVER);
    assert_eq!(expired.logs.heap_bytes(), empty.logs.heap_bytes());
    assert_eq!(*expired.logs.get(&name).unwrap().extent(), extent);
}

// Catches: a step whose length grows with a log or with the keys; memory that no step releases.
#[test]
fn a_large_log_and_its_keys_are_released_in_bounded_steps() {
    let mut filler = Filler { has_keys: true, ..Filler::default() };
    let filled = measure(|| filler.fill("large", 5000, 3000)).bytes_current;
    let mut steps = vec![measure(|| filler.apply(&Operation::Trim(vec![("large".into(), Trim::Drop)])))];
    let mut is_done = false;
    while !is_done {
        steps.push(measure(|| is_done = filler.logs.release_step(NEVER)));
    }
    let most_freed = steps.iter().map(|step| -step.count_current).max().unwrap();
    assert!(most_freed <= 2 * STEP_BLOCKS as i64, "one step has freed {most_freed} allocations");
    let left = filled + steps.iter().map(|step| step.bytes_current).sum::<i64>();
    assert!(left < 2000 && filler.logs.heap_bytes() == 0, "{left} bytes are left");
}
