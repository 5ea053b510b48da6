//! Reading a range of a group's stored messages, forwards or backwards. Both use only forward reads.

use std::ops::Range;

use super::cursor::Cursor;
use super::position::Tag;
use super::rules::Mutation;
use super::shared::Shared;
use super::{HistoryError, HistoryEvent, HistoryMessage, HistoryPage, Position, Reset, ResetCause, Start};
use crate::cache::CacheError;
use crate::cache::logs::{BATCH_LEN, Extent, Page, Query};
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
    async fn fetch(&mut self, query: Query) -> Result<Page, CacheError> {
        let Some(max_bytes) = self.max_bytes else { return self.shared.read(self.group, &query).await };
        let page = self.shared.fetch(self.group, &query).await?;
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
    let from = start.first_offset().unwrap_or(Query::END);
    let counts = start.count().into_iter().collect();
    let mut page = reader.fetch(Query { from, limit: limit as u64, counts }).await?;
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
                page = reader.fetch(Query::new(cursor.mark().next(), wanted)).await?;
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
        let has_more = newest_first.len() > limit || (first == from && from - 1 > extent.floor);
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
        let page = reader.fetch(Query::new(next, offsets.end.saturating_sub(next))).await?;
        if page.extent.floor >= next && !offsets.is_empty() {
            first = page.extent.floor.saturating_add(1);
            messages = Vec::new();
        }
        messages.extend(messages_of(&page, before.tag, offsets.end));
        next = page.through.saturating_add(1);
        if next >= offsets.end || page.through == page.after || !page.extent.may_contain(before.mark) {
            return Ok(RangeRead { extent: page.extent, first, messages });
        }
    }
}

/// Returns the messages of `page` before the offset `end`.
pub(super) fn messages_of(
    page: &Page,
    tag: Tag,
    end: u64,
) -> impl DoubleEndedIterator<Item = HistoryMessage> {
    let (messages, _) = page.split_after(end.saturating_sub(1));
    messages.iter().map(move |(offset, content)| {
        HistoryMessage::new(
            Position { tag, mark: page.extent.mark_at(*offset) },
            content.clone(),
            page.channel_epoch,
        )
    })
}
