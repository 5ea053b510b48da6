//! Reading messages by their offsets, up to a number and a size, for a protocol that has no [`Position`](super::Position).

use super::pages::messages_of;
use super::position::Tag;
use super::shared::Shared;
use super::{HistoryError, HistoryMessage, Mark, Start};
use crate::cache::CacheError;
use crate::cache::logs::{BATCH_LEN, Page, Query};
use crate::types::Group;

/// The messages after an offset, oldest first, or those before it, newest first.
#[derive(Clone, Copy)]
pub(crate) struct Range {
    pub(crate) offset: u64,
    /// A channel epoch, as for [`History::recover`](super::History::recover). `None` skips the check.
    pub(crate) epoch: Option<u64>,
    pub(crate) is_reverse: bool,
}

impl Range {
    /// An offset that has been trimmed with its epoch cannot be checked, and passes.
    fn is_in(self, page: &Page) -> bool {
        let Some(epoch) = self.epoch else { return true };
        let claimed = Mark { epoch, offset: self.offset.saturating_sub(self.is_reverse.into()) };
        page.locate(claimed).is_some() || page.extent.may_contain(claimed)
    }
}

/// The space that is left in a page.
#[derive(Clone, Copy)]
pub(crate) struct PageLimit {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

impl PageLimit {
    /// Takes the space of `message`. Returns `false`, and takes nothing, if it does not fit.
    pub(crate) fn take(&mut self, message: &HistoryMessage) -> bool {
        let left = self.messages.checked_sub(1).zip(self.bytes.checked_sub(message.bytes()));
        let Some((messages, bytes)) = left else { return false };
        *self = Self { messages, bytes };
        true
    }
}

/// Some messages of a log, and its end.
pub(crate) struct Excerpt {
    pub(crate) messages: Vec<HistoryMessage>,
    /// The last offset, and the channel epoch.
    pub(crate) end: Mark,
}

/// Collects the messages of one excerpt.
struct Reader<'a> {
    shared: &'a Shared,
    group: &'a Group,
    tag: Tag,
    limit: PageLimit,
    messages: Vec<HistoryMessage>,
    /// The end of the log at the last read.
    end: Mark,
    channel_epoch: Option<u64>,
}

/// Reads the first messages of `range`, and at least one if `limit` allows any. Skips those that have been trimmed.
/// Returns `None` if the range's position is not in the log.
pub(super) async fn read(
    shared: &Shared,
    group: &Group,
    range: Range,
    limit: PageLimit,
) -> Result<Option<Excerpt>, HistoryError> {
    let tag = shared.check(group, Start::Now)?;
    let from = if range.is_reverse { Query::END } else { range.offset.saturating_add(1) };
    let page = shared.fetch(group, &Query::new(from, limit.messages as u64)).await?;
    if !range.is_in(&page) {
        return Ok(None);
    }
    let mut reader = Reader {
        shared,
        group,
        tag,
        limit,
        messages: Vec::new(),
        end: page.extent.end(),
        channel_epoch: page.channel_epoch,
    };
    if range.is_reverse {
        reader.read_backwards(range.offset.min(reader.end.next())).await?;
    } else {
        reader.read_forwards(page).await?;
    }
    let end = Mark { epoch: reader.channel_epoch.unwrap_or(reader.end.epoch), ..reader.end };
    Ok(Some(Excerpt { messages: reader.messages, end }))
}

impl Reader<'_> {
    async fn read_forwards(&mut self, mut page: Page) -> Result<(), CacheError> {
        loop {
            let next = page.through.saturating_add(1);
            let has_more = page.through > page.after && next <= self.end.offset;
            if !self.add(messages_of(&page, self.tag, next)) || !has_more {
                return Ok(());
            }
            let Some(following) = self.fetch(next, self.limit.messages as u64).await? else { return Ok(()) };
            page = following;
        }
    }

    /// Reads the offsets before `before` in spans that fit a page, because a read goes only forwards.
    async fn read_backwards(&mut self, mut before: u64) -> Result<(), CacheError> {
        let mut span = self.limit.messages.min(BATCH_LEN) as u64;
        while span > 0 && before > 1 {
            let from = before.saturating_sub(span).max(1);
            let Some(page) = self.fetch(from, before - from).await? else { return Ok(()) };
            if page.through < before - 1 {
                span = (page.through - page.after).min(span - 1);
                continue;
            }
            if !self.add(messages_of(&page, self.tag, before).rev()) || page.extent.floor >= from {
                return Ok(());
            }
            before = from;
            // The span grows, so that a long sequence of removed messages takes few reads.
            span = (2 * span).min(BATCH_LEN as u64);
        }
        Ok(())
    }

    /// Returns `None` if the log no longer continues the earlier pages.
    async fn fetch(&mut self, from: u64, limit: u64) -> Result<Option<Page>, CacheError> {
        let page = self.shared.fetch(self.group, &Query::new(from, limit)).await?;
        if !page.extent.may_contain(self.end) {
            return Ok(None);
        }
        (self.end, self.channel_epoch) = (page.extent.end(), page.channel_epoch);
        Ok(Some(page))
    }

    /// Returns `false` once the excerpt is full.
    fn add(&mut self, messages: impl Iterator<Item = HistoryMessage>) -> bool {
        for message in messages {
            if !self.limit.take(&message) {
                if self.messages.is_empty() && self.limit.messages > 0 {
                    self.messages.push(message);
                }
                return false;
            }
            self.messages.push(message);
        }
        self.limit.messages > 0
    }
}
