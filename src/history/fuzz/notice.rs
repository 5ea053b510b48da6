//! The fuzz target for notices, which passes them to a feed with one subscriber.

use std::collections::HashSet;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;

use crate::cache::logs::{Content, Extent, Headers, Mark, Page};
use crate::history::cursor::Cursor;
use crate::history::feed::{Feed, Next};
use crate::history::notice::Notice;
use crate::history::position::Tag;
use crate::history::rules::Rules;
use crate::history::{HistoryEvent, Start};

const PAGE_LEN: u64 = 4;
/// The payload of every message in the log.
const STORED: Bytes = Bytes::from_static(b"stored");

/// Returns `true` for the offsets at which the log has no message. Some of those runs are longer than a page.
fn is_removed(offset: u64) -> bool {
    matches!(offset % 16, 3 | 8..14)
}

/// Fuzzes the notice decoder and the feed behind it.
///
/// The input is a list of commands with one byte as argument: receive a notice of that length; extend, trim or
/// replace the log; advance time; end the read in flight. A notice must survive a round trip. Between resets,
/// the subscriber must get all messages in order, each as the log or a notice has it. Once the notices
/// stop, it must reach the end of the log.
pub fn history_notice(mut input: &[u8]) -> bool {
    let mut harness = Harness {
        feed: Feed::new(Duration::MAX, Rules::all()),
        log: Extent::empty(0),
        read: None,
        cursor: None,
        announced: HashSet::new(),
        now: Duration::ZERO,
    };
    while let [command, argument, rest @ ..] = input {
        input = rest;
        let log = &mut harness.log;
        match command % 8 {
            0..=2 => {
                let body;
                (body, input) = rest.split_at(rest.len().min(usize::from(*argument)));
                harness.receive(body);
            }
            3 => log.last += u64::from(argument % 8),
            4 => log.floor = (log.floor + u64::from(argument % 8)).min(log.last),
            5 => *log = Extent::empty(log.end().epoch + 1),
            6 => harness.now += Duration::from_millis(1 << (argument % 17)),
            _ => harness.end_read(*argument < 128),
        }
        harness.poll();
    }
    // Each round reads one page. The spare ones are for the checks and the resets.
    let recovered = (0..harness.log.last + 8).any(|_| {
        harness.now += Duration::from_secs(60);
        harness.end_read(true);
        if harness.feed.identity() != Some(harness.log.end()) {
            harness.feed.check(harness.now);
        }
        harness.poll();
        harness.cursor.as_ref().is_some_and(|cursor| cursor.mark() == harness.log.end())
    });
    assert!(recovered, "the subscriber must reach the end of the log");
    !harness.announced.is_empty()
}

struct Harness {
    feed: Feed,
    log: Extent,
    /// The result of the read in flight.
    read: Option<Page>,
    /// The subscriber, which starts with the first page.
    cursor: Option<Cursor>,
    /// The messages of all notices.
    announced: HashSet<(Mark, (Bytes, Headers))>,
    now: Duration,
}

impl Harness {
    fn receive(&mut self, body: &[u8]) {
        let notice = Notice::decode(body);
        assert_eq!(Notice::decode(&notice.encode()), notice, "a notice must survive a round trip");
        if let Notice::Batch(batch) = &notice {
            let offsets = (batch.previous.offset..=u64::MAX).skip(1);
            let marks = offsets.map(|offset| Mark { epoch: batch.epoch, offset });
            self.announced.extend(marks.zip(batch.clone().into_messages()));
        }
        self.feed.handle_notice(notice, self.now);
    }

    fn end_read(&mut self, succeeds: bool) {
        match self.read.take() {
            Some(page) if succeeds => {
                let start = || Cursor::new(Start::Now, Tag::of("", "", b""), &page, Rules::all());
                self.cursor.get_or_insert_with(start);
                self.feed.expire(self.now);
                self.feed.handle_page(&Arc::new(page), self.now);
            }
            Some(_) => self.feed.handle_failed_read(self.now),
            None => {}
        }
    }

    /// Lets the subscriber take all that it can, and begins a read if one is due.
    fn poll(&mut self) {
        self.feed.take_wakers();
        while let Some(cursor) = &mut self.cursor {
            let before = cursor.mark();
            let event = match self.feed.poll(1, before, Waker::noop()) {
                Next::Message(mark, content, channel_epoch) => cursor.advance(mark, content, channel_epoch),
                Next::Page(page) => cursor.next_in(&page).or_else(|| {
                    self.feed.forget(1);
                    None
                }),
                Next::Wait | Next::WaitForRead | Next::Closed => break,
            };
            if let Some(HistoryEvent::Message(message)) = event {
                let mark = message.position.mark;
                let contents = (message.payload, message.headers);
                assert!(mark.offset > before.offset, "a duplicate without a reset");
                assert!((before.offset + 1..mark.offset).all(is_removed), "a hole without a reset");
                assert!(
                    contents == (STORED, Headers::default()) || self.announced.contains(&(mark, contents)),
                    "{mark:?} is unknown"
                );
            }
        }
        if self.read.is_none() {
            self.read = self.feed.begin_read(self.cursor.is_none(), self.now).map(|from| {
                let extent = self.log.clone();
                let after = (from - 1).clamp(extent.floor, extent.last);
                let through = extent.last.min(after + PAGE_LEN);
                let content = Content { payload: STORED, headers: Headers::default(), former: None };
                let offsets = (after + 1..=through).filter(|offset| !is_removed(*offset));
                let messages = offsets.map(|offset| (offset, content.clone())).collect();
                Page {
                    extent,
                    stamp: 0,
                    after,
                    through,
                    messages,
                    starts: Default::default(),
                    channel_epoch: None,
                }
            });
        }
    }
}
