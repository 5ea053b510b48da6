//! Reading a range of a group's stored messages, forwards or backwards. Both use only forward reads.

use std::ops::Range;

use super::cursor::Cursor;
use super::position::Tag;
use super::rules::Mutation;
use super::shared::Shared;
use super::{HistoryError, HistoryEvent, HistoryMessage, HistoryPage, Position, Reset, ResetCause, Start};
use crate::cache::CacheError;
use crate::cache::legacy_log::{Action, Extent, LogPage};
use crate::cache::logs::BATCH_LEN;
use crate::runtime::coop;
use crate::types::Group;

/// The side of a group from which a read takes its messages.
#[derive(Clone, Copy)]
pub(crate) enum Direction {
    From(Start),
    Before(Position),
}

/// Fetches the pages of one read.
struct Reader<'a> {
    shared: &'a Shared,
    group: &'a Group,
    max_bytes: Option<usize>,
    fetched_bytes: usize,
}

impl Reader<'_> {
    /// Reads one page with up to `limit` messages, from the offset `from`.
    async fn fetch(&mut self, from: u64, limit: u64) -> Result<LogPage, CacheError> {
        let read = Action::ReadAtMost { from, limit };
        let Some(max_bytes) = self.max_bytes else { return self.shared.call(self.group, read).await };
        let page = self.shared.fetch(self.group, read).await?;
        self.fetched_bytes += page.bytes();
        if self.fetched_bytes > max_bytes {
            return Err(CacheError::TooLarge {
                what: "the messages of a page in bytes".into(),
                given: self.fetched_bytes as u64,
                max: max_bytes as u64,
                option: "limit".into(),
            });
        }
        Ok(page)
    }
}

/// Reads up to `limit` messages. With `max_bytes`, the read counts among the node's fetches, and fails with
/// [`CacheError::TooLarge`] as soon as its messages exceed that size.
pub(super) async fn read(
    shared: &Shared,
    group: &Group,
    direction: Direction,
    limit: usize,
    max_bytes: Option<usize>,
) -> Result<HistoryPage, HistoryError> {
    let reader = Reader { shared, group, max_bytes, fetched_bytes: 0 };
    match direction {
        Direction::From(start) => {
            let tag = coop::spend_on_error(shared.check(group, start)).await?;
            Ok(read_from(reader, start, tag, limit).await?)
        }
        Direction::Before(position) => {
            coop::spend_on_error(shared.check(group, Start::After(position))).await?;
            Ok(read_before(reader, position, limit).await?)
        }
    }
}

/// Returns the first `limit` messages from `start` on.
async fn read_from(
    mut reader: Reader<'_>,
    start: Start,
    tag: Tag,
    limit: usize,
) -> Result<HistoryPage, CacheError> {
    let from = if let Start::After(position) = start { position.mark.next() } else { u64::MAX };
    let mut page = reader.fetch(from, limit as u64).await?;
    let mut cursor = Cursor::new(start, tag, &page, reader.shared.config.rules);
    let mut reset = None;
    let mut messages = Vec::new();
    let mut next = cursor.position();
    // Messages that arrive meanwhile are left to the next call, so the retention limits bound the result.
    let last = page.extent.last;
    while messages.len() < limit {
        match cursor.next_in(&page) {
            Some(HistoryEvent::Message(message)) => messages.push(message),
            Some(HistoryEvent::Reset(_)) if !messages.is_empty() => break,
            Some(HistoryEvent::Reset(new)) => reset = Some(new.following(reset)),
            None if cursor.mark().offset >= last.min(page.extent.last) => {
                next = cursor.position();
                break;
            }
            None => {
                let wanted = (limit - messages.len()) as u64;
                page = reader.fetch(cursor.mark().next(), wanted).await?;
            }
        }
        next = cursor.position();
    }
    Ok(HistoryPage { reset, messages, next, has_more: next.mark != page.extent.end() })
}

/// Returns the last `limit` messages before `before`.
async fn read_before(
    mut reader: Reader<'_>,
    before: Position,
    limit: usize,
) -> Result<HistoryPage, CacheError> {
    let mut end = before.offset();
    if reader.shared.config.rules.breaks(Mutation::OverlappingPages) {
        end = end.saturating_add(1);
    }
    let mut span = limit.min(BATCH_LEN) as u64;
    let mut newest_first = Vec::new();
    loop {
        let from = end.saturating_sub(span).max(1);
        let RangeRead { extent, first, messages } = read_range(&mut reader, before, from..end).await?;
        let at = |offset| Position { mark: extent.mark_near(offset), ..before };
        if !extent.may_contain(before.mark) {
            let reset = Reset { cause: ResetCause::Lost, position: at(extent.last) };
            return Ok(HistoryPage {
                reset: Some(reset),
                messages: Vec::new(),
                next: before,
                has_more: false,
            });
        }
        newest_first.extend(messages.into_iter().rev());
        let has_more = newest_first.len() > limit || (first == from && from > extent.first);
        if newest_first.len() >= limit || !has_more {
            newest_first.truncate(limit);
            let next = newest_first.last().map_or(before, HistoryMessage::position);
            let ends_at_trim = !has_more && first > 1 && before.offset() > 1;
            let reset = if ends_at_trim {
                Some(Reset { cause: ResetCause::Trimmed, position: at(first.saturating_sub(1)) })
            } else {
                None
            };
            newest_first.reverse();
            return Ok(HistoryPage { reset, messages: newest_first, next, has_more });
        }
        // The span grows, so that a long sequence of removed messages takes few reads.
        end = from;
        span = (2 * span).min(BATCH_LEN as u64);
    }
}

/// The messages in a range of offsets that follow the last missing one.
struct RangeRead {
    extent: Extent,
    /// The offset after the last missing message, or the start of the range if none is missing.
    first: u64,
    /// The messages from `first` on, without the removed ones.
    messages: Vec<HistoryMessage>,
}

/// Reads `offsets`. Stops early if `before` turns out not to be part of the log's history.
async fn read_range(
    reader: &mut Reader<'_>,
    before: Position,
    offsets: Range<u64>,
) -> Result<RangeRead, CacheError> {
    let mut first = offsets.start;
    let mut next = offsets.start;
    let mut messages = Vec::new();
    loop {
        let page = reader.fetch(next, offsets.end.saturating_sub(next)).await?;
        if page.start > next && !offsets.is_empty() {
            first = page.start;
            messages = Vec::new();
        }
        messages.extend(messages_of(&page, before.tag, offsets.end));
        next = page.start.saturating_add(page.payloads.len() as u64);
        if next >= offsets.end || page.payloads.is_empty() || !page.extent.may_contain(before.mark) {
            return Ok(RangeRead { extent: page.extent, first, messages });
        }
    }
}

/// Returns the messages of `page` before the offset `end`, without the removed ones.
pub(super) fn messages_of(page: &LogPage, tag: Tag, end: u64) -> impl Iterator<Item = HistoryMessage> {
    (page.start..end).zip(&page.payloads).filter_map(move |(offset, payload)| {
        let mark = page.extent.mark_near(offset);
        if page.is_removed(mark) {
            return None;
        }
        Some(HistoryMessage {
            position: Position { tag, mark },
            former: page.former(mark).map(|mark| Position { tag, mark }),
            payload: payload.clone(),
            headers: page.headers(mark),
        })
    })
}
