//! Reading backwards. It uses only forward reads, which every release answers.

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
    let overlap = u64::from(shared.config.rules.breaks(Mutation::OverlappingPages));
    let (mut end, mut span) = (before.offset().saturating_add(overlap), limit.min(BATCH_LEN) as u64);
    let mut newest_first = Vec::new();
    loop {
        let from = end.saturating_sub(span).max(1);
        let (extent, first, messages) = read_range(shared, group, before, from..end).await?;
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
            let reset = Reset { cause: ResetCause::Trimmed, position: at(first.saturating_sub(1)) };
            let reset = (!has_more && first > 1 && before.offset() > 1).then_some(reset);
            newest_first.reverse();
            return Ok(HistoryPage { reset, messages: newest_first, next, has_more });
        }
        // The span grows, so that a long run of removed messages takes few reads.
        (end, span) = (from, (2 * span).min(BATCH_LEN as u64));
    }
}

/// Reads `offsets`. Returns the log's extent, the offset after the last missing message or else the first one, and
/// the messages from there on.
async fn read_range(
    shared: &Shared,
    group: &Group,
    before: Position,
    offsets: Range<u64>,
) -> Result<(Extent, u64, Vec<HistoryMessage>), CacheError> {
    let (mut first, mut next, mut messages) = (offsets.start, offsets.start, Vec::new());
    loop {
        let page = shared.read(group, next).await?;
        if page.start > next && !offsets.is_empty() {
            (first, messages) = (page.start, Vec::new());
        }
        for (offset, payload) in (page.start..offsets.end).zip(&page.payloads) {
            let mark = page.extent.mark_near(offset);
            let former = page.former(mark).map(|mark| Position { mark, ..before });
            let message =
                HistoryMessage { position: Position { mark, ..before }, former, payload: payload.clone() };
            messages.extend((!page.is_removed(mark)).then_some(message));
        }
        next = page.start.saturating_add(page.payloads.len() as u64);
        if next >= offsets.end || page.payloads.is_empty() || !page.extent.may_contain(before.mark) {
            return Ok((page.extent, first, messages));
        }
    }
}
