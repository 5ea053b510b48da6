//! [`HistoryGroups`], the stream of a history's groups, which reads one page of one partition at a time.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use super::HistoryError;
use super::shared::Shared;
use crate::cache::api::log::Listing;
use crate::cache::{CacheError, PartitionId};
use crate::driver::readiness::Reason;
use crate::runtime::coop;
use crate::types::Group;

type Fetch = Pin<Box<dyn Future<Output = Result<Option<(Vec<Group>, Walk)>, CacheError>> + Send>>;

/// A [`Stream`] of the groups of a history.
///
/// Created by [`History::groups`](super::History::groups). The groups come in no useful order, and are not a snapshot:
/// a group that exists throughout is returned once, also while nodes come and go, and one that begins or is cleared
/// meanwhile may or may not be. A group whose replicas are all lost or cut off is not listed.
///
/// # Errors
/// The stream yields [`HistoryError::Cache`] and ends if some groups are unavailable for
/// [`HistoryConfig::timeout`](super::HistoryConfig::timeout), if this node is outside the
/// [majority](crate::guide::failures#the-majority), or if the scope stops.
#[must_use = "a stream reads nothing until it is polled"]
pub struct HistoryGroups {
    names: std::vec::IntoIter<Group>,
    /// The read of the next page, which starts when `names` is exhausted.
    fetch: Option<Fetch>,
}

/// The place in the partitions from which a stream reads its next page.
struct Walk {
    shared: Arc<Shared>,
    partition: u32,
    listing: Listing,
}

impl Walk {
    /// Returns the names of the next page, or `None` after the last partition.
    async fn fetch(mut self) -> Result<Option<(Vec<Group>, Self)>, CacheError> {
        let Shared { driver, cache, config, .. } = &*self.shared;
        while self.partition < cache.config().partitions {
            let partition = PartitionId::new(self.partition);
            let deadline = driver.now() + config.timeout;
            let page = cache.list_logs(partition, &mut self.listing, deadline).await?;
            // A minority starts the partitions that it lacks empty, so the list would look complete without their
            // groups.
            if let Some(Reason::Minority { present, needed, .. }) = driver.majority.minority() {
                return Err(CacheError::NoQuorum { got: present, need: needed });
            }
            if let Some(names) = page {
                return Ok(Some((names, self)));
            }
            self.partition += 1;
            self.listing = Listing::new();
        }
        Ok(None)
    }
}

impl HistoryGroups {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let walk = Walk { partition: 0, listing: Listing::new(), shared };
        Self { names: Vec::new().into_iter(), fetch: Some(Box::pin(walk.fetch())) }
    }

    /// Receives the next group. Returns `None` after the last one.
    ///
    /// # Cancel safety
    /// This method is cancel safe: no group is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<Result<Group, HistoryError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn poll_group(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Group, HistoryError>>> {
        loop {
            if let Some(name) = self.names.next() {
                return Poll::Ready(Some(Ok(name)));
            }
            let Some(fetch) = &mut self.fetch else { return Poll::Ready(None) };
            let page = ready!(fetch.as_mut().poll(context));
            self.fetch = None;
            if let Some((names, walk)) = page? {
                self.names = names.into_iter();
                self.fetch = Some(Box::pin(walk.fetch()));
            }
        }
    }
}

impl Stream for HistoryGroups {
    type Item = Result<Group, HistoryError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        coop::poll_next(context, |context| self.poll_group(context))
    }
}

impl fmt::Debug for HistoryGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HistoryGroups").field("buffered", &self.names.len()).finish_non_exhaustive()
    }
}
