//! Reading a page of a log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::head::Head;
use super::{
    Action, BATCH_BYTES, BATCH_LEN, Borrowed, Edits, Extent, HEAD_TTL, HeaderTable, Headers, Mark, Planner,
    Slot, Trailer,
};
use crate::cache::error::CacheError;
use crate::cache::logs::{self, Content, Page, Query};
use crate::types::VecMap;

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogPage<P = Bytes> {
    pub(crate) extent: Extent,
    /// The offset at which the search began. The messages from here up to `start` are gone.
    pub(crate) from: u64,
    /// The offset of the first payload.
    pub(crate) start: u64,
    /// The payloads of consecutive offsets. A removed message has an empty one.
    pub(crate) payloads: Vec<P>,
    pub(crate) extras: Trailer<Extras>,
}

/// The part of a page that is sent only after a merge or an edit, or with headers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Extras {
    /// By offset, the first mark of each message that a merge has appended again.
    pub(super) formers: VecMap<u64, Mark>,
    /// The headers follow the edits, so a page with headers has those even if the log was never edited. Default edits
    /// mean the same as none.
    pub(super) rest: Trailer<(Edits, Trailer<HeaderTable>)>,
}

impl LogPage {
    /// Returns the mark at which the message at `mark` was first appended, if a merge has moved it.
    pub(crate) fn former(&self, mark: Mark) -> Option<Mark> {
        self.extras.0.as_ref()?.formers.get(&mark.offset).copied()
    }

    /// Returns the log's record of removals and clears, if it has one.
    pub(crate) fn edits(&self) -> Option<&Edits> {
        self.extras.0.as_ref()?.rest.0.as_ref().map(|(edits, _)| edits)
    }

    fn header_table(&self) -> Option<&HeaderTable> {
        let (_, headers) = self.extras.0.as_ref()?.rest.0.as_ref()?;
        headers.0.as_ref()
    }

    /// Returns the headers of the message at `mark`.
    pub(crate) fn headers(&self, mark: Mark) -> Headers {
        let find = |table: &HeaderTable| {
            let index = usize::try_from(mark.offset.checked_sub(self.start)?).ok()?;
            Some(table.get(index))
        };
        self.header_table().and_then(find).unwrap_or_default()
    }

    pub(crate) fn is_removed(&self, mark: Mark) -> bool {
        self.edits().is_some_and(|edits| edits.removed.contains(&mark.offset))
    }

    /// Converts the result of [`Action::read`] for `query`.
    pub(crate) fn into_page(mut self, query: &Query) -> Page {
        let after = self.start.saturating_sub(1);
        // The head does not know which messages have expired or been evicted. A read that begins among them does.
        let floor = if self.start > self.from { after } else { self.extent.first.saturating_sub(1) };
        let extent = logs::Extent { floor, ..self.extent.converted() };
        let through = after.saturating_add(self.payloads.len() as u64);
        let mut messages = Vec::with_capacity(self.payloads.len());
        for (offset, payload) in (self.start..=through).zip(std::mem::take(&mut self.payloads)) {
            let mark = extent.mark_at(offset);
            if !self.is_removed(mark) {
                messages.push((
                    offset,
                    Content { payload, headers: self.headers(mark), former: self.former(mark) },
                ));
            }
        }
        let starts = query.counts.iter().map(|count| (*count, self.before_last(*count))).collect();
        let stamp = self.edits().map_or(0, |edits| edits.stamp);
        Page { extent, stamp, after, through, messages, starts, channel_epoch: None }
    }

    /// Returns the offset before the last `count` messages, as far as the head lists the removed ones.
    fn before_last(&self, count: u64) -> u64 {
        let mut offset = self.extent.last.saturating_sub(count);
        for removed in self.edits().into_iter().flat_map(|edits| edits.removed.iter().rev()) {
            // Each removed message after the start moves it back by one.
            if *removed > offset {
                offset = offset.saturating_sub(1);
            }
        }
        offset
    }
}

impl Action {
    /// Returns the read that answers `query`.
    pub(crate) fn read(query: &Query) -> Self {
        match *query {
            Query { from, limit: u64::MAX, .. } => Self::Read(from),
            Query { from, limit, .. } => Self::ReadAtMost { from, limit },
        }
    }
}

impl<'a> Planner<'a> {
    /// Reads a page that starts at the offset `from`, or at the next message that still exists. It has at most
    /// `limit` messages, apart from removed ones. Returns `None` if the log must be merged first.
    pub(super) fn read(
        &mut self,
        from: u64,
        limit: u64,
    ) -> Result<Option<LogPage<Borrowed<'a>>>, CacheError> {
        let heads = self.heads();
        // A minority refuses to read until it has appended itself. The majority may have continued the log, or dropped
        // its last append, and a reader that had seen this side's state could then have to go back.
        let appended = heads.winner.as_ref().filter(|head| !head.is_from_read());
        let is_ours = appended.is_some_and(|head| head.written_in == self.command.serving);
        if !is_ours
            && !self.command.stands_alone
            && let Some(partition) = self.command.in_minority
        {
            return Err(CacheError::NotActive { partition });
        }
        if self.awaits_merge(&heads) {
            return Ok(None);
        }
        let mut head = match heads.winner {
            Some(head) => head,
            None => {
                // An empty head gives the reader a mark, with which it notices if the log is lost.
                let written_in = self.command.serving.clone();
                let head = Head { written_in, owns_segment: true, ..self.empty_head() };
                self.put(&Slot::Head(None), &head, HEAD_TTL);
                head
            }
        };
        self.load_archive(&mut head);
        let mut edits = head.edits().cloned();
        let extent = head.extent;
        let from = from.min(extent.end().next());
        let start = self.skip_missing(&extent, from.max(extent.first));
        let mut payloads = Vec::new();
        let mut formers = VecMap::new();
        let mut headers = HeaderTable::default();
        let mut bytes = 0;
        let mut count = 0;
        for offset in (start..=extent.last).take(BATCH_LEN) {
            if count == limit {
                break;
            }
            let Some(stored) = self.message(&extent, offset) else { break };
            bytes += stored.bytes();
            if bytes > BATCH_BYTES && !payloads.is_empty() {
                break;
            }
            if stored.is_removed() {
                edits.get_or_insert_default().removed.insert(offset);
            } else {
                count += 1;
            }
            if let Some(stored) = stored.headers() {
                headers.insert(payloads.len(), stored);
            }
            payloads.push(stored.payload);
            if let Some(former) = stored.provenance.0.and_then(|provenance| provenance.former) {
                formers.insert(offset, former);
            }
        }
        let rest = if headers.is_empty() {
            edits.map(|edits| (edits, Trailer(None)))
        } else {
            Some((edits.unwrap_or_default(), Trailer(Some(headers))))
        };
        let has_extras = !formers.is_empty() || rest.is_some();
        let extras = if has_extras { Some(Extras { formers, rest: Trailer(rest) }) } else { None };
        Ok(Some(LogPage { extent, from, start, payloads, extras: Trailer(extras) }))
    }

    /// Returns `from` if its message exists, and otherwise the offset that ends the hole. The search is
    /// exponential, so it may take nearby holes for one.
    pub(super) fn skip_missing(&self, extent: &Extent, from: u64) -> u64 {
        let exists = |offset| offset > extent.last || self.message(extent, offset).is_some();
        let mut low = from;
        let mut high = from;
        let mut step = 1u64;
        while !exists(high) && high < u64::MAX {
            low = high + 1;
            high = high.saturating_add(step).min(extent.end().next());
            step = step.saturating_mul(2);
        }
        while low < high {
            let middle = low + (high - low) / 2;
            if exists(middle) { high = middle } else { low = middle + 1 }
        }
        high
    }
}
