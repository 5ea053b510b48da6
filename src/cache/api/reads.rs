//! The read operations of [`Cache`]: by key, by pattern, and scans of the local replicas.

use super::calls::{Merged, complete, merge_responses};
use super::{Cache, Partition};
use crate::cache::operation::{Key, Operation, Outcome, ReadCommand, ReadOp, scope};
use crate::cache::store::{Cursor, Entry};
use crate::cache::{CacheError, Found, Record, RecordPattern, Table, Term};

/// Bytes of records that a scan copies per acquisition of the shard's lock.
const SCAN_BYTES: usize = 128 << 10;

/// The result of [`Cache::scan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalScan<A> {
    /// The final value of the fold.
    pub value: A,
    /// True if this node was an owner with a complete replica of each selected partition, throughout the scan of that
    /// partition. If false, it had no replica of some partition or was still catching up, so the scan may have missed
    /// records.
    pub complete: bool,
}

impl Cache {
    /// Returns the records that have the same key and the same partition value as `record`.
    ///
    /// Only the key field and the partition field of `record` are used. A missing key gives an empty result.
    /// In a bag, a key's records are returned in value order, not in insertion order.
    ///
    /// # Errors
    /// Returns a [`CacheError`] if the key is invalid, the cache is closed, or no suitable replica responds
    /// in time.
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::CacheConfig, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users").partition_field(1)).await?;
    /// cache.put(record!["ada", "London", 36]).await?;
    /// assert_eq!(cache.get(&record!["ada", "London"]).await?, [record!["ada", "London", 36]]);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(&self, record: &Record) -> Result<Vec<Record>, CacheError> {
        self.get_in(Key::of(record, self.config())?).await
    }

    /// Returns the records of `key` whose partition field equals `partition_term`, in value order in a bag.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::get`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::CacheConfig, record, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users").key_field(0).partition_field(1)).await?;
    /// cache.put(record!["ada", "London", 36]).await?;
    /// assert_eq!(cache.get_by_key_partition("ada", "London").await?.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_by_key_partition(
        &self,
        key: impl Into<Term>,
        partition_term: impl Into<Term>,
    ) -> Result<Vec<Record>, CacheError> {
        match self.locate_key(key.into(), partition_term.into())? {
            Some(key) => self.get_in(key).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the records of `key`, in value order in a bag. The key field must also be the partition field.
    ///
    /// # Errors
    /// Returns [`CacheError::KeyIsNotPartition`] if the cache is partitioned by another field, and otherwise
    /// the same errors as [`Cache::get`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::CacheConfig, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.put(record!["ada", 36]).await?;
    /// assert_eq!(cache.get_key("ada").await?, [record!["ada", 36]]);
    /// assert!(cache.get_key("bob").await?.is_empty(), "a missing key is not an error");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_key(&self, key: impl Into<Term>) -> Result<Vec<Record>, CacheError> {
        self.get_in(Key::alone(key.into(), self.config())?).await
    }

    /// Returns the bindings of the pattern's variables for each matching record, ordered by variable number.
    ///
    /// Results are ordered by partition and then by key; for a [`Table::OrderedSet`] they are ordered by key
    /// across all partitions. If the pattern fixes the partition field to an exact term, only that partition
    /// is queried. Partitions are read independently, so the result is not a snapshot.
    ///
    /// # Errors
    /// * [`CacheError::Pattern`] if the pattern is invalid, or violates the cache's `arity`.
    /// * [`CacheError::Partial`] if the query spans several partitions and some of them fail.
    /// * Otherwise the same errors as [`Cache::get`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::{CacheConfig, Partition, var}, pattern, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.put_batch([record!["ada", 36], record!["bob", 7]]).await?;
    /// let names = cache.get_by_match(Partition::All, pattern![var(1), 36]).await?;
    /// assert_eq!(names, [["ada".into()]]);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_by_match<P>(
        &self,
        partition: Partition,
        pattern: P,
    ) -> Result<Vec<Vec<Term>>, CacheError>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        let pattern = self.pattern(pattern)?;
        if self.config().table == Table::OrderedSet && partition == Partition::All {
            // The bindings may not include the key, so whole records are fetched and sorted.
            return match self.match_objects(partition, pattern.clone()).await {
                Ok(records) => Ok(bindings(&pattern, &records)),
                Err(CacheError::Partial { found: Found::Records(records), missing }) => {
                    let found = Found::Bindings(bindings(&pattern, &records));
                    Err(CacheError::Partial { found, missing })
                }
                Err(error) => Err(error),
            };
        }
        let read = |pattern| Operation::Read(ReadOp::Match(pattern));
        let Merged { answers, missing, .. } = self.call_matching(partition, pattern, read).await?;
        let mut found = Vec::new();
        for reply in answers {
            match reply.outcome {
                Outcome::Bindings(bindings) => found.extend(bindings),
                Outcome::Nothing => {}
                _ => return Err(self.unexpected_response()),
            }
        }
        complete(found, missing, Found::Bindings)
    }

    /// Returns the records that match `pattern`, in the same order as [`Cache::get_by_match`].
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::get_by_match`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::{CacheConfig, Partition}, pattern, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users").partition_field(1)).await?;
    /// cache.put_batch([record!["ada", "London"], record!["bob", "Oslo"]]).await?;
    /// let londoners = cache.get_by_match_object(Partition::of("London"), pattern![_, "London"]).await?;
    /// assert_eq!(londoners, [record!["ada", "London"]]);
    /// assert_eq!(cache.get_by_match_object(Partition::All, pattern![_, _]).await?.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_by_match_object<P>(
        &self,
        partition: Partition,
        pattern: P,
    ) -> Result<Vec<Record>, CacheError>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        let pattern = self.pattern(pattern)?;
        self.match_objects(partition, pattern).await
    }

    /// Like `get_by_match_object`, for a pattern that has been validated.
    pub(super) async fn match_objects(
        &self,
        partition: Partition,
        pattern: RecordPattern,
    ) -> Result<Vec<Record>, CacheError> {
        let read = |pattern| Operation::Read(ReadOp::MatchObject(pattern));
        let Merged { answers, missing, .. } = self.call_matching(partition, pattern, read).await?;
        let mut found = Vec::new();
        for reply in answers {
            found.extend(self.records(reply)?);
        }
        if self.config().table == Table::OrderedSet {
            let key_field = self.config().key_field;
            // A stable sort keeps equal keys in partition order.
            found.sort_by(|a, b| a.get(key_field).cmp(&b.get(key_field)));
        }
        complete(found, missing, Found::Records)
    }

    /// Counts the records in the whole cluster. Partitions are read independently, so the count is not a
    /// snapshot.
    ///
    /// # Errors
    /// * [`CacheError::Partial`], with the count of the others, if some partitions fail.
    /// * Otherwise the same errors as [`Cache::get`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn count(&self) -> Result<u64, CacheError> {
        self.count_matching(None).await
    }

    /// Counts the records in all partitions that match `pattern`, or all records for `None`.
    pub(super) async fn count_matching(&self, pattern: Option<RecordPattern>) -> Result<u64, CacheError> {
        let partitions = Partition::All.select(self.config(), None)?.into_iter();
        let counts = partitions.map(|id| (id, ReadCommand::Count(pattern.clone()).into()));
        let Merged { answers, missing, .. } = merge_responses(self.call_all(counts.collect()).await)?;
        let mut total = 0u64;
        for reply in answers {
            let Outcome::Bindings(rows) = reply.outcome else { return Err(self.unexpected_response()) };
            let count = rows.first().and_then(|row| row.first()?.as_int());
            total = total.saturating_add(count.ok_or_else(|| self.unexpected_response())?.unsigned_abs());
        }
        complete(total, missing, Found::Counted)
    }

    /// Folds the records that this node stores, as primary or as replica, without contacting other nodes.
    ///
    /// Records are visited by partition and then by key. Concurrent writes may or may not be seen.
    /// [`LocalScan::complete`] tells whether this node owned all selected partitions.
    ///
    /// No lock is held while `fold` runs. The scan blocks the calling thread until it is done; on a large
    /// cache, scan one partition at a time or use `tokio::task::spawn_blocking`.
    ///
    /// # Errors
    /// Returns [`CacheError::Stopped`] if the cache is closed, and [`CacheError::Term`] if `partition` holds
    /// an invalid term.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::{CacheConfig, Partition}, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.put_batch([record!["ada", 36], record!["bob", 7]]).await?;
    /// let ages = cache.scan(Partition::All, 0, |sum, user| sum + user.get(1).unwrap().as_int().unwrap())?;
    /// assert_eq!((ages.value, ages.complete), (43, true), "a single node owns every partition");
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan<A>(
        &self,
        partition: Partition,
        start: A,
        mut fold: impl FnMut(A, &Record) -> A,
    ) -> Result<LocalScan<A>, CacheError> {
        let mut scan = LocalScan { value: start, complete: true };
        for id in partition.select(self.config(), None)? {
            self.check_open()?;
            let mut cursor: Option<Cursor> = None;
            loop {
                let fetched = self.hosted.inspect(id, |node| {
                    let (store, active) = node.store(id)?;
                    Some((store.chunk(cursor.as_ref(), SCAN_BYTES), active))
                });
                let Some((chunk, active)) = fetched else {
                    scan.complete = false;
                    break;
                };
                scan.complete &= active;
                for entry in chunk.entries {
                    if let Entry::Put { record, .. } = entry {
                        scan.value = fold(scan.value, &scope::user_form(record, self.config()));
                    }
                }
                cursor = chunk.next;
                if cursor.is_none() {
                    break;
                }
            }
        }
        Ok(scan)
    }
}

fn bindings(pattern: &RecordPattern, records: &[Record]) -> Vec<Vec<Term>> {
    records.iter().filter_map(|record| pattern.bindings(record)).collect()
}
