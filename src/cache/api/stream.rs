//! Pattern matches as streams, which read one page of one partition at a time.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use super::{Cache, Partition};
use crate::cache::operation::{Outcome, Page, ReadCommand};
use crate::cache::{CacheError, PartitionId, Record, RecordPattern, Term};
use crate::runtime::coop;

type Row = Vec<Term>;
type Fetch = Pin<Box<dyn Future<Output = Result<(Vec<Row>, Option<Position>), CacheError>> + Send>>;

/// The results of a match, read by cursor.
///
/// Created by [`Cache::stream_match`], [`Cache::stream_match_object`],
/// [`KeyValue::stream_entries`](super::KeyValue::stream_entries) and
/// [`KeyValue::stream_keys`](super::KeyValue::stream_keys). The stream holds one page of about 256 KiB at a time,
/// so the results may be larger than a frame or than memory. The timeout applies to each page.
///
/// Results are ordered by partition and then by key, also in an `OrderedSet`. They are not a snapshot: a record
/// that exists throughout is returned once, also if its partition moves, and one that is written or deleted
/// meanwhile may or may not be.
///
/// # Errors
/// The stream ends after an invalid pattern or a page that could not be read. It yields the errors of
/// [`Cache::get`] then. It continues after an entry that could not be deserialized.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// use muster_router::{cache::{CacheConfig, Partition}, pattern, record};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
/// let cache = muster.cache(CacheConfig::new("users")).await?;
/// cache.put_batch([record!["ada", 36], record!["bob", 7]]).await?;
/// let mut users = cache.stream_match_object(Partition::All, pattern![_, 36]);
/// while let Some(user) = users.recv().await {
///     assert_eq!(user?, record!["ada", 36]);
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "a stream reads nothing until it is polled"]
pub struct CacheStream<T> {
    rows: std::vec::IntoIter<Row>,
    /// The read of the next page, which starts when `rows` is exhausted.
    fetch: Option<Fetch>,
    convert: fn(Row) -> Result<T, CacheError>,
}

/// The place in the partitions from which a stream reads its next page.
struct Position {
    cache: Cache,
    page: Page,
    /// The remaining partitions, in descending order.
    partitions: Vec<PartitionId>,
}

impl Position {
    /// Reads one page, and returns its rows and the position after it. The position is `None` once no partition is
    /// left. The last row of a reply is not a result: it holds the next cursor, or is empty at the end of the
    /// partition.
    async fn fetch(mut self) -> Result<(Vec<Row>, Option<Self>), CacheError> {
        let Some(partition) = self.partitions.last().copied() else { return Ok((Vec::new(), None)) };
        // Pages of the local replica are ready at once, and many in a row may hold no match.
        tokio::task::yield_now().await;
        let reply = self.cache.call(partition, ReadCommand::Page(Box::new(self.page.clone()))).await?;
        let Outcome::Bindings(mut rows) = reply.outcome else { return Err(self.cache.unexpected_response()) };
        self.page.after = rows.pop().ok_or_else(|| self.cache.unexpected_response())?.pop();
        if self.page.after.is_none() {
            self.partitions.pop();
        }
        Ok((rows, Some(self)))
    }
}

impl<T> CacheStream<T> {
    /// Receives the next result. Returns `None` after the last one.
    ///
    /// # Cancel safety
    /// This method is cancel safe: no result is lost if the future is dropped.
    pub async fn recv(&mut self) -> Option<Result<T, CacheError>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T> Stream for CacheStream<T> {
    type Item = Result<T, CacheError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        coop::poll_next(context, |context| self.poll_row(context))
    }
}

impl<T> CacheStream<T> {
    fn poll_row(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<T, CacheError>>> {
        loop {
            if let Some(row) = self.rows.next() {
                return Poll::Ready(Some((self.convert)(row)));
            }
            let Some(fetch) = &mut self.fetch else { return Poll::Ready(None) };
            let page = ready!(fetch.as_mut().poll(context));
            self.fetch = None;
            let (rows, next) = page?;
            self.rows = rows.into_iter();
            self.fetch = next.map(|next| Box::pin(next.fetch()) as Fetch);
        }
    }
}

impl<T> fmt::Debug for CacheStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheStream").field("buffered", &self.rows.len()).finish_non_exhaustive()
    }
}

impl Cache {
    /// Like [`Cache::get_by_match`], as a stream that reads by cursor. See [`CacheStream`].
    pub fn stream_match<P>(&self, partition: Partition, pattern: P) -> CacheStream<Vec<Term>>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        self.stream(partition, pattern, false, Ok)
    }

    /// Like [`Cache::get_by_match_object`], as a stream that reads by cursor. See [`CacheStream`].
    pub fn stream_match_object<P>(&self, partition: Partition, pattern: P) -> CacheStream<Record>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        self.stream(partition, pattern, true, |row| Ok(Record::new(row)))
    }

    /// Creates a stream of the matches of `pattern`. `convert` makes an item from each row, which holds the record's
    /// fields if `whole_records` is set, and otherwise the values of the pattern's variables.
    pub(super) fn stream<P, T>(
        &self,
        partition: Partition,
        pattern: P,
        whole_records: bool,
        convert: fn(Row) -> Result<T, CacheError>,
    ) -> CacheStream<T>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        let start = self.pattern(pattern).and_then(|pattern| self.start(&partition, pattern, whole_records));
        let fetch: Fetch = match start {
            Ok(start) => Box::pin(start.fetch()),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        };
        CacheStream { rows: Vec::new().into_iter(), fetch: Some(fetch), convert }
    }

    /// Returns the position before the first page of the partitions that can hold a match.
    fn start(
        &self,
        partition: &Partition,
        pattern: RecordPattern,
        whole_records: bool,
    ) -> Result<Position, CacheError> {
        let exact = pattern.exact(self.config().partition_field);
        let mut partitions = partition.select(self.config(), exact.as_ref())?;
        partitions.reverse();
        Ok(Position { cache: self.clone(), page: Page { pattern, whole_records, after: None }, partitions })
    }
}
