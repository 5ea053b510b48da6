//! Compares the logs with plain lists of messages, after each of many random operations.
//! Meanwhile, another replica receives them as a snapshot.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;
use crate::cache::logs::past::Clearing;
use crate::cache::logs::{BATCH_BYTES, BATCH_LEN, Query, Skip};

const NAMES: [&str; 3] = ["a", "b", "a name that is too long to be stored inline"];

#[derive(Default)]
struct Expected {
    id: u64,
    seq: u64,
    time: i64,
    floor: u64,
    /// The epoch of each offset, from 0.
    epochs: Vec<u64>,
    stamp: u64,
    messages: Vec<Message>,
    receipts: BTreeMap<u64, Receipt>,
}

impl Expected {
    fn last(&self) -> u64 {
        self.epochs.len() as u64 - 1
    }

    fn trim(&mut self, floor: u64) {
        self.floor = self.floor.max(floor.min(self.last()));
        self.messages.retain(|message| message.offset > self.floor);
    }

    fn floor_within(&self, limits: Limits) -> Option<u64> {
        let mut bytes = 0;
        let mut newest_first = self.messages.iter().rev().enumerate();
        let beyond = newest_first.find(|(later, message)| {
            bytes += message.content.bytes();
            *later >= limits.messages || bytes > limits.bytes || message.time <= limits.expired
        });
        beyond.map(|(_, message)| message.offset)
    }

    fn check_page(&self, log: &Log, from: u64, limit: u64, count: u64) {
        let page = log.page(&Query { from, limit, counts: [count].into() }, 0, 0);
        assert!(page.is_sound());
        assert_eq!((page.extent.floor, page.extent.last, page.stamp), (self.floor, self.last(), self.stamp));
        for offset in self.floor..=self.last() {
            assert_eq!(page.extent.mark_at(offset).epoch, self.epochs[offset as usize]);
        }
        assert!(
            page.extent.segments.iter().skip(1).all(|segment| segment.first > self.floor),
            "an unneeded segment"
        );
        assert_eq!(page.after, from.saturating_sub(1).clamp(self.floor, self.last()));
        let later = self.messages.iter().filter(|message| message.offset > page.after);
        let (inside, beyond): (Vec<_>, Vec<_>) = later.partition(|message| message.offset <= page.through);
        let contents: Vec<_> =
            inside.iter().map(|message| (message.offset, message.content.clone())).collect();
        assert_eq!(page.messages, contents);
        let max_len = limit.min(BATCH_LEN as u64) as usize;
        assert!(inside.len() <= max_len && (page.bytes() <= BATCH_BYTES || inside.len() == 1));
        match beyond.first() {
            None => assert_eq!(page.through, self.last()),
            Some(next) => {
                let is_too_large = !inside.is_empty() && page.bytes() + next.content.bytes() > BATCH_BYTES;
                assert!(inside.len() == max_len || is_too_large, "the page has space for another message");
            }
        }
        let start = page.before_last(count);
        let after_start = self.messages.iter().filter(|message| message.offset > start).count();
        assert_eq!(after_start, self.messages.len().min(count as usize));
        assert!((self.floor..=self.last()).contains(&start));
    }
}

#[derive(Default)]
struct Model {
    logs: Logs,
    expected: BTreeMap<Group, Expected>,
    keys: BTreeMap<MessageId, (Mark, Time)>,
    seq: u64,
    now: i64,
}

fn clear(log: Group, id: u64, time: Time) -> Operation {
    Operation::Clear(Restart { log, id, epoch: id, clearing: Clearing { id, time }, kept: Vec::new() })
}

/// A replica that receives a snapshot. The stream of operations can lag behind the chunks, but never leads them.
struct Receiver {
    logs: Logs,
    snapshot: Transfer,
    unsent: VecDeque<(Operation, u64)>,
}

impl Receiver {
    fn take_operations(&mut self, count: usize, now: Time) {
        for (operation, seq) in self.unsent.drain(..count.min(self.unsent.len())) {
            self.logs.apply(&operation, seq, now);
        }
    }

    fn take_chunk(&mut self, source: &Logs, max_bytes: usize, now: Time) {
        let pieces = self.snapshot.next_chunk(source, max_bytes, now);
        let encoded = postcard::to_stdvec(&pieces).unwrap();
        assert!(encoded.len() <= 2 + pieces.iter().map(Piece::wire_len).sum::<usize>());
        assert!(encoded.len() <= max_bytes + 2 || pieces.len() == 1, "{} bytes in a chunk", encoded.len());
        postcard::from_bytes::<Vec<Piece>>(&encoded)
            .unwrap()
            .iter()
            .for_each(|piece| self.logs.install(piece));
    }
}

impl Model {
    fn message(&self, offset: u64, variety: u64) -> Message {
        let len = [0, 1, 21, 100, 100, 100, 700, 3000, 5000][variety as usize % 9];
        let len = if variety.is_multiple_of(499) { 200 << 10 } else { len };
        let mut content = plain(vec![offset as u8; len].into());
        if variety.is_multiple_of(5) {
            content.headers = vec![("type".to_owned(), Bytes::from(offset.to_string()))].into();
        }
        content.former = variety.is_multiple_of(7).then_some(Mark { epoch: variety, offset });
        let key_deadline = variety.is_multiple_of(4).then_some(Time(self.now + 1000));
        Message { offset, time: Time(self.now), id: message_id(variety % 300), key_deadline, content }
    }

    /// Draws an operation on `log`, and applies it to the lists.
    fn draw(&mut self, log: Group, kind: u8, number: u64) -> Operation {
        let (seq, time) = (self.seq, Time(self.now));
        let Some(mut expected) = self.expected.remove(&log) else {
            if kind.is_multiple_of(2) {
                return clear(log, seq, time);
            }
            let new = Expected { id: seq, seq, time: time.0, epochs: vec![seq], ..Expected::default() };
            self.expected.insert(log.clone(), new);
            return Operation::Create { log, id: seq, time };
        };
        let (name, offset) = (log.clone(), expected.floor + number % (expected.last() - expected.floor + 3));
        expected.seq = seq;
        let operation = match kind {
            0 => return Operation::Trim(vec![(log, Trim::Drop)]),
            1 => {
                let receipts = expected.receipts;
                expected =
                    Expected { id: seq, seq, stamp: seq, epochs: vec![seq], receipts, ..Expected::default() };
                clear(log, seq, time)
            }
            2 => Operation::Trim(vec![(log, Trim::Renew(time))]),
            3..7 => {
                expected.trim(offset);
                self.expected.insert(name, expected);
                return Operation::Trim(vec![(log, Trim::Floor(offset))]);
            }
            7..20 => {
                expected.messages.retain(|message| message.offset != offset);
                expected.stamp = seq;
                Operation::Remove(Removal {
                    log,
                    offsets: vec![offset],
                    traces: Vec::new(),
                    stamp: Some(seq),
                    time,
                })
            }
            _ => self.append(log, &mut expected, kind, number),
        };
        expected.time = time.0;
        self.expected.insert(name, expected);
        operation
    }

    fn append(&mut self, log: Group, expected: &mut Expected, kind: u8, number: u64) -> Operation {
        let epoch = if kind == 20 { self.seq } else { expected.epochs[expected.last() as usize] };
        let is_new_epoch = epoch != expected.epochs[expected.last() as usize];
        let segments = Vec::from_iter(is_new_epoch.then_some(Segment { epoch, first: expected.last() + 1 }));
        let mut messages = Vec::new();
        for index in 0..if kind == 21 { 300 } else { 1 + number % 8 } {
            // A merge leaves out the offsets of removed messages.
            let offset = expected.last() + if kind == 22 { 3 } else { 1 };
            let message = self.message(offset, if kind == 21 { 2 } else { number + index });
            if let Some(deadline) = message.key_deadline {
                self.keys.insert(message.id, (Mark { epoch, offset }, deadline));
            }
            expected.epochs.resize(offset as usize + 1, epoch);
            messages.push(message);
        }
        expected.messages.extend(messages.iter().cloned());
        let floor = if kind == 23 { expected.last().saturating_sub(number % 50) } else { 0 };
        expected.trim(floor);
        let (writer, end) = (number % 3, Mark { epoch, offset: expected.last() });
        let skipped =
            number.is_multiple_of(5).then(|| Box::new([(1, Skip::TooManyKeys)].into_iter().collect()));
        let receipt = Receipt { writer, number: self.seq, deadline: Time(self.now + 500), end, skipped };
        expected.receipts.insert(writer, receipt.clone());
        Operation::Append(Addition {
            log,
            segments,
            messages,
            end,
            floor,
            receipt: Some(receipt),
            absorbed: Vec::new(),
        })
    }

    fn check_log(&self, name: &Group, number: u64) {
        assert_eq!(self.logs.get(name).is_some(), self.expected.contains_key(name));
        let Some((log, expected)) = self.logs.get(name).zip(self.expected.get(name)) else { return };
        let now = Time(self.now);
        assert_eq!((log.id(), log.seq(), log.len()), (expected.id, expected.seq, expected.messages.len()));
        assert_eq!(
            log.oldest_time(),
            expected.messages.first().map_or(Time(expected.time), |first| first.time)
        );
        let entries = log.entries_from(0).map(|entry| (entry.offset, entry.time, entry.id));
        assert!(entries.eq(expected.messages.iter().map(|message| (
            message.offset,
            message.time,
            message.id
        ))));
        for writer in 0..3 {
            assert_eq!(
                log.receipts(now).find(|receipt| receipt.writer == writer),
                expected.receipts.get(&writer).filter(|it| now < it.deadline)
            );
        }
        expected.check_page(log, 0, u64::MAX, number % 40);
        expected.check_page(log, number % (expected.last() + 3), number % 11, number % 400);
        let (any, never) = (usize::MAX, Time(i64::MIN));
        for (messages, bytes, expired) in [
            (number as usize % 100, any, never),
            (any, number as usize % 50_000, never),
            (any, any, Time(self.now - number as i64 % 2000)),
        ] {
            let limits = Limits { messages, bytes, expired };
            assert_eq!(log.floor_within(limits), expected.floor_within(limits), "{limits:?}");
        }
    }

    fn check_partition(&self) {
        self.logs.check_invariants().unwrap();
        for (id, (mark, deadline)) in &self.keys {
            assert_eq!(
                self.logs.keys().get(*id, Time(self.now)).map(|key| key.mark),
                (self.now < deadline.0).then_some(*mark)
            );
        }
        let class_of = |name: &Group, log: &Log| measure(name, log).rank.next_class();
        let mut oldest = BTreeMap::new();
        for (name, log) in &self.logs.logs {
            let time = oldest.entry(class_of(name, log)).or_insert(NEVER);
            *time = log.oldest_time().min(*time);
        }
        assert!(
            self.logs
                .classes()
                .filter_map(|mut class| class.next())
                .map(|(name, log)| (class_of(name, log), log.oldest_time()))
                .eq(oldest)
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 24 } else { 500 }))]

    #[test]
    fn the_logs_equal_their_lists(steps in prop::collection::vec((0..3usize, 0..48u8, 0..1u64 << 32), 1..250)) {
        // The first messages are older than the node.
        let mut model = Model { now: -3000, ..Model::default() };
        let mut receiver = None;
        let snapshot_at = steps.len() / 2;
        for (step, (name, kind, number)) in steps.into_iter().enumerate() {
            let name = Group::from(NAMES[name]);
            model.seq += 1;
            model.now += (number % 97) as i64;
            let now = Time(model.now);
            let operation = model.draw(name.clone(), kind, number);
            model.logs.apply(&operation, model.seq, now);
            if number.is_multiple_of(10) {
                model.logs.release_step(now);
            }
            model.check_log(&name, number);
            model.check_partition();
            if step == snapshot_at {
                let (logs, snapshot, unsent) = (Logs::default(), Transfer::snapshot(), VecDeque::new());
                receiver = Some(Receiver { logs, snapshot, unsent });
            } else if let Some(receiver) = &mut receiver {
                receiver.unsent.push_back((operation, model.seq));
                receiver.take_operations(number as usize % 7 / 2, now);
                if number.is_multiple_of(3) {
                    receiver.take_chunk(&model.logs, 1024 << (number % 5), now);
                }
            }
        }
        let (mut receiver, now) = (receiver.unwrap(), Time(model.now));
        while !receiver.snapshot.is_finished() {
            receiver.take_chunk(&model.logs, 4096, now);
        }
        receiver.take_operations(usize::MAX, now);
        model.logs = receiver.logs;
        NAMES.iter().for_each(|name| model.check_log(&Group::from(*name), 7));
        model.check_partition();
    }
}
