//! Reading a page of a log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::head::Head;
use super::{
    BATCH_BYTES, BATCH_LEN, Borrowed, Edits, Extent, HEAD_TTL, HeaderTable, Headers, Mark, Planner, Slot,
    Trailer,
};
use crate::cache::error::CacheError;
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

    pub(crate) fn payload_at(&self, offset: u64) -> Option<&Bytes> {
        self.payloads.get(usize::try_from(offset.checked_sub(self.start)?).ok()?)
    }

    /// Returns the bytes of all messages.
    pub(crate) fn bytes(&self) -> usize {
        self.payloads.iter().map(Bytes::len).sum::<usize>()
            + self.header_table().map_or(0, HeaderTable::bytes)
    }

    pub(crate) fn is_removed(&self, mark: Mark) -> bool {
        self.edits().is_some_and(|edits| edits.removed.contains(&mark.offset))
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
