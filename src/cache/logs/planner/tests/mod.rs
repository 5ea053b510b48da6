//! The planner's rules on the logs of single replicas. `tests/simulator/history` has them in whole clusters.

mod merges;

use bytes::Bytes;

use super::*;
use crate::cache::logs::{
    Append, Appended, Draft, Edit, Headers, Level, Retention, Skip, Transfer, WRITER_TTL,
};
use crate::cache::version::Epoch;
use crate::tests::golden::peer;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const RETENTION: Retention =
    Retention { max_messages: 100, max_bytes: 1 << 20, max_age: HOUR, key_ttl: Duration::from_secs(120) };

/// A primary without backups. All its commands are for the log `g`, unless it is told another.
#[derive(Clone)]
struct Primary {
    logs: Logs,
    options: LogOptions,
    log: Group,
    seq: u64,
    now: Duration,
    refuses_keys: bool,
    /// The number of the last append of its own writer.
    number: u64,
}

/// Returns the append of the words of `text`. The word `key=payload` has a key.
fn append_of(number: u64, text: &str) -> Append {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let draft = |word: &str| {
        let (key, payload) =
            word.split_once('=').map_or((None, word), |(key, payload)| (Some(bytes(key)), payload));
        Draft { key, payload: bytes(payload), headers: Headers::default() }
    };
    Append { number, is_repeat: false, drafts: text.split(' ').map(draft).collect() }
}

impl Primary {
    fn new(seed: u64) -> Self {
        let options = LogOptions { retention: RETENTION, ..LogOptions::default() };
        let logs = Logs::default();
        Self { logs, options, log: "g".into(), seq: 0, now: HOUR, refuses_keys: false, number: 0 }
            .successor(seed)
    }

    /// Returns a primary that has taken this one's replica over.
    fn successor(&self, seed: u64) -> Self {
        let mut successor = self.clone();
        successor.options.seed = seed;
        successor.apply(&Operation::Open(Opening {
            epoch: Epoch::new(seed, peer("a")),
            seed,
            generation: 1,
        }));
        successor
    }

    fn planner(&self) -> Planner<'_> {
        Planner::new(&self.logs, &self.options, self.seq + 1, Time::at(self.now))
            .unwrap()
            .refusing_keys(self.refuses_keys)
    }

    fn apply(&mut self, operation: &Operation) {
        self.seq += 1;
        self.logs.apply(operation, self.seq, Time::at(self.now));
        self.logs.check_invariants().unwrap();
    }

    fn run<T: serde::de::DeserializeOwned>(&mut self, writer: u64, action: Action) -> Result<T, Refusal> {
        let (operations, result) = self.planner().plan(&Command::new(self.log.clone(), writer, action))?;
        operations.iter().for_each(|operation| self.apply(operation));
        Ok(postcard::from_bytes(&result).unwrap())
    }

    fn append_as(&mut self, writer: u64, append: Append) -> Appended {
        self.run(writer, Action::Append(append)).unwrap()
    }

    /// Appends the words of `text`, a moment after the last command, and returns the end of the log.
    fn publish(&mut self, text: &str) -> Mark {
        self.number += 1;
        self.now += Duration::from_millis(10);
        self.append_as(self.options.seed, append_of(self.number, text)).end
    }

    fn edit(&mut self, edit: Edit) -> u64 {
        self.run(0, Action::Edit(edit)).unwrap()
    }

    fn page(&mut self) -> Page {
        let page: Page = self.run(0, Action::Read(Query::new(0, u64::MAX))).unwrap();
        assert!(page.is_sound(), "{page:?}");
        page
    }

    /// Returns the payloads. One that has moved ends with an asterisk.
    fn text(&mut self) -> String {
        let word = |(_, content): &(u64, crate::cache::logs::Content)| {
            format!(
                "{}{}",
                str::from_utf8(&content.payload).unwrap(),
                if content.former.is_some() { "*" } else { "" }
            )
        };
        Vec::from_iter(self.page().messages.iter().map(word)).join(" ")
    }

    fn expire(&mut self) {
        while let Some(operation) = self.planner().expire() {
            self.apply(&operation);
        }
    }

    /// Evicts from the heaviest logs, and returns their names and the evicted messages.
    fn evict(&mut self) -> (Vec<Group>, Evicted) {
        let now = Time::at(self.now);
        let level = Level { is_only_small: false, min_weight: self.logs.top_weight(false, now).unwrap() };
        let victims = self.logs.victims(level, u64::MAX, now).logs;
        let mut evicted = Evicted::default();
        // A backup may repeat its request.
        for _ in 0..2 {
            let operation = self.planner().evict(&victims, &mut evicted);
            self.apply(&operation);
        }
        (victims.into_iter().map(|(name, _)| name).collect(), evicted)
    }
}

#[test]
fn a_retry_gets_the_first_result_from_any_later_primary() {
    let mut first = Primary::new(1);
    first.publish("k=a");
    let append = append_of(7, "b k=again l=c l=again");
    let result = first.append_as(9, append.clone());
    assert_eq!((result.previous.offset, result.end.offset, result.skipped.len()), (1, 3, 2));
    let mut second = first.successor(2);
    second.publish("d");
    assert_eq!(second.append_as(9, append.clone()), result);
    assert_eq!(second.run::<Appended>(9, Action::Append(append_of(6, "late"))), Err(Refusal::Superseded));
    assert_eq!(second.text(), "a b c d");

    second.edit(Edit::Clear(5));
    let after_clear = second.append_as(9, append);
    assert_eq!((after_clear.end, second.text()), (result.end, String::new()));
    assert_ne!(after_clear.channel.map(|it| it.epoch), second.page().channel_epoch);
}

#[test]
fn each_primary_and_each_clear_has_marks_of_its_own() {
    let mut first = Primary::new(1);
    let empty = first.page().extent.end();
    let (mut left, mut right) = (first.successor(2), first.successor(3));
    let marks = [first.publish("a"), left.publish("b"), right.publish("c")];
    let channel_epoch = left.page().channel_epoch;
    assert!(left.page().extent.contains(empty) && channel_epoch == first.page().channel_epoch);
    left.edit(Edit::Clear(5));
    let cleared = left.publish("d");
    let epochs = std::collections::BTreeSet::from_iter(marks.iter().chain([&cleared]).map(|mark| mark.epoch));
    assert_eq!((epochs.len(), cleared.offset), (4, 1));
    assert_ne!(left.page().channel_epoch, channel_epoch);
    left.edit(Edit::Clear(6));
    left.publish("e");
    [5, 6].into_iter().for_each(|id| assert_eq!(left.edit(Edit::Clear(id)), u64::MAX));
    assert_eq!(left.text(), "e");
}

#[test]
fn at_the_quota_only_new_keys_are_refused_and_that_stays_so() {
    let mut primary = Primary::new(1);
    let mark = primary.publish("k=a");
    primary.refuses_keys = true;
    let result = primary.append_as(9, append_of(1, "l=new k=again b"));
    let skipped = [(0, Skip::TooManyKeys), (1, Skip::Repeat { mark, is_in_log: true })];
    assert_eq!(result.skipped, skipped.into_iter().collect());
    let refused = primary.append_as(9, append_of(2, "m=new"));
    primary.refuses_keys = false;
    assert_eq!((primary.append_as(9, append_of(2, "m=new")), primary.text()), (refused, "a b".into()));
}

#[test]
fn a_key_lasts_for_its_window_even_if_its_log_is_dropped() {
    let mut primary = Primary::new(1);
    primary.options.retention.key_ttl = 30 * 24 * HOUR;
    let mark = primary.publish("k=a");
    primary.now += 8 * 24 * HOUR;
    primary.expire();
    assert!(primary.logs.is_empty());
    assert_eq!(
        primary.append_as(9, append_of(1, "k=b")).skipped.get(&0),
        Some(&Skip::Repeat { mark, is_in_log: false })
    );
    primary.now += 22 * 24 * HOUR;
    primary.publish("k=c");
    assert_eq!(primary.text(), "c");
}

#[test]
fn the_limits_leave_the_newest_messages_without_a_hole() {
    let mut primary = Primary::new(1);
    primary.options.retention = Retention { max_messages: 3, max_bytes: 6, ..RETENTION };
    for (published, expected) in
        [("a b", "a b"), ("c d", "b c d"), ("e f g h", "f g h"), ("12345", "h 12345"), ("1234567", "1234567")]
    {
        primary.publish(published);
        assert_eq!(primary.text(), expected);
    }
    primary.now += HOUR;
    let page = primary.page();
    assert_eq!((page.messages.len(), page.extent.floor, primary.logs.message_count()), (0, 10, 0));
}

#[test]
fn a_followed_empty_log_is_renewed_and_an_idle_one_dropped() {
    let mut primary = Primary::new(1);
    let page = primary.page();
    let identity = page.extent.end().with_stamp(page.channel_epoch.unwrap());
    assert!(primary.planner().check(&primary.log, identity));
    for _ in 0..10 {
        primary.now += 24 * HOUR;
        primary.expire();
        assert!(!primary.planner().check(&primary.log, identity), "the follower must read");
        assert_eq!(primary.page(), page);
    }
    primary.now += 7 * 24 * HOUR + HOUR;
    primary.expire();
    assert!(!primary.page().extent.may_contain(page.extent.end()));
}

#[test]
fn eviction_takes_the_highest_product_of_bytes_and_age() {
    let mut primary = Primary::new(1);
    for (name, count, pause) in [("old", 8, 100), ("large", 80, 30), ("new", 8, 1)] {
        primary.log = name.into();
        for _ in 0..count {
            primary.publish(&"x".repeat(1000));
        }
        primary.now += pause * SECOND;
    }
    let (names, evicted) = primary.evict();
    assert_eq!((names, primary.logs.message_count()), (vec!["large".into()], 96 - 10));
    assert_eq!((evicted.count, evicted.age_ms / evicted.count / 1000), (10, 31));
    primary.now += 100 * HOUR;
    while !primary.logs.is_empty() {
        primary.evict();
    }
    assert_eq!(primary.logs.heap_bytes(), 0);
}

#[test]
fn an_empty_log_in_use_outlasts_those_that_were_read_once() {
    let mut primary = Primary::new(1);
    let followed = primary.page();
    primary.apply(&primary.planner().note_uses(&["g".into(), "unknown".into()]).unwrap());
    assert_eq!(primary.planner().note_uses(&["g".into()]), None);
    for number in 0..100 {
        primary.now += SECOND / 2;
        primary.log = number.to_string().into();
        primary.page();
        primary.evict();
    }
    primary.log = "g".into();
    assert_eq!(primary.page(), followed);
}

// Catches: a step whose length grows with the number of logs.
#[test]
fn expiry_and_eviction_take_bounded_steps() {
    let mut primary = Primary::new(1);
    for number in 0..1000 {
        let command = Command::new(number.to_string().into(), 1, Action::Append(append_of(1, "x")));
        for operation in primary.planner().plan(&command).unwrap().0 {
            primary.seq += 1;
            primary.logs.apply(&operation, primary.seq, Time::at(primary.now));
        }
    }
    primary.now += HOUR;
    assert!(matches!(primary.planner().expire(), Some(Operation::Trim(trims)) if trims.len() == 256));
    let level = Level { is_only_small: true, min_weight: 0 };
    assert_eq!(primary.logs.victims(level, u64::MAX, Time::at(primary.now)).logs.len(), 256);
    primary.expire();
    assert_eq!((primary.logs.message_count(), primary.logs.list(None).0.len()), (0, 1000));
}
