//! Reading a group's stored messages backwards. It uses only forward reads.

use std::ops::Range;

use super::rules::Mutation;
use super::shared::Shared;
use super::{HistoryMessage, HistoryPage, Position, Reset, ResetCause};
use crate::cache::CacheError;
use crate::cache::operation::log::{BATCH_LEN, Extent};
use crate::types::Group;

/// Returns the last `limit` messages before `before`.
pub(super) async fn read_before(
    shared: &Shared,
    group: &Group,
    before: Position,
    limit: usize,
) -> Result<HistoryPage, CacheError> {
    let mut end = before.offset();
    if shared.config.rules.breaks(Mutation::OverlappingPages) {
        end = end.saturating_add(1);
    }
    let mut span = limit.min(BATCH_LEN) as u64;
    let mut newest_first = Vec::new();
    loop {
        let from = end.saturating_sub(span).max(1);
        let RangeRead { extent, first, messages } = read_range(shared, group, before, from..end).await?;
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
    shared: &Shared,
    group: &Group,
    before: Position,
    offsets: Range<u64>,
) -> Result<RangeRead, CacheError> {
    let mut first = offsets.start;
    let mut next = offsets.start;
    let mut messages = Vec::new();
    loop {
        let page = shared.read_at_most(group, next, offsets.end.saturating_sub(next)).await?;
        if page.start > next && !offsets.is_empty() {
            first = page.start;
            messages = Vec::new();
        }
        for (offset, payload) in (page.start..offsets.end).zip(&page.payloads) {
            let mark = page.extent.mark_near(offset);
            if page.is_removed(mark) {
                continue;
            }
            let position = Position { mark, ..before };
            let former = page.former(mark).map(|mark| Position { mark, ..before });
            messages.push(HistoryMessage { position, former, payload: payload.clone() });
        }
        next = page.start.saturating_add(page.payloads.len() as u64);
        if next >= offsets.end || page.payloads.is_empty() || !page.extent.may_contain(before.mark) {
            return Ok(RangeRead { extent: page.extent, first, messages });
        }
    }
}
