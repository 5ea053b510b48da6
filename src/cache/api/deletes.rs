//! The delete operations of [`Cache`]: by key, by pattern, and of all records.

use super::calls::{Merged, complete, merge_responses};
use super::{Cache, Partition, key_and_partition};
use crate::cache::{CacheError, Found, Operation, PartitionId, Record, RecordPattern, Term, WriteOp};

impl Cache {
    /// Deletes all records that have the same key as `record` in its partition, and returns their number.
    ///
    /// Only the key field and the partition field of `record` are used. Deleting a missing key returns 0.
    ///
    /// # Errors
    /// Returns [`CacheError::Uncounted`] if the delete was applied, but its count is unknown because a retry
    /// may have run it twice. For any other [`CacheError`], [`CacheError::applied`] tells whether the delete
    /// took effect.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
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
    /// assert_eq!(cache.delete(&record!["ada", "London", 36]).await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete(&self, record: &Record) -> Result<u64, CacheError> {
        let (key, partition) = key_and_partition(self.config(), record)?;
        self.delete_in(partition, key.clone()).await
    }

    /// Deletes all records of `key` in the partition of `partition_term`, and returns their number.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::delete`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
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
    /// assert_eq!(cache.delete_by_key_partition("ada", "London").await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete_by_key_partition(
        &self,
        key: impl Into<Term>,
        partition_term: impl Into<Term>,
    ) -> Result<u64, CacheError> {
        match self.locate_key(key.into(), &partition_term.into())? {
            Some((key, partition)) => self.delete_in(partition, key).await,
            None => Ok(0),
        }
    }

    /// Deletes all records of `key`, and returns their number. The key field must also be the partition
    /// field.
    ///
    /// # Errors
    /// Returns [`CacheError::KeyIsNotPartition`] if the cache is partitioned by another field, and otherwise
    /// the same errors as [`Cache::delete`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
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
    /// assert_eq!((cache.delete_key("ada").await?, cache.delete_key("ada").await?), (1, 0));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete_key(&self, key: impl Into<Term>) -> Result<u64, CacheError> {
        let key = key.into();
        key.check()?;
        let partition = self.config().partition_of_key(&key)?;
        self.delete_in(partition, key).await
    }

    async fn delete_in(&self, partition: PartitionId, key: Term) -> Result<u64, CacheError> {
        let reply = self.call(partition, Operation::Write(WriteOp::DeleteKeys(vec![key]))).await?;
        self.removed(&reply)
    }

    /// Deletes the records that match `pattern`, and returns their number.
    ///
    /// Each partition's primary selects the records, and its replicas remove exactly those. In a set,
    /// deleting a matching record deletes its key. The operation is not atomic across partitions.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::get_by_match`], and [`CacheError::Uncounted`] as for
    /// [`Cache::delete`]. After [`CacheError::Partial`], the missing partitions may or may not have applied
    /// the delete.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the operation may be
    /// applied to all, some or none of the partitions.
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
    /// assert_eq!(cache.delete_match(Partition::All, pattern![_, 7]).await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete_match<P>(&self, partition: Partition, pattern: P) -> Result<u64, CacheError>
    where
        P: TryInto<RecordPattern>,
        CacheError: From<P::Error>,
    {
        let pattern = self.pattern(pattern)?;
        let delete = |pattern| Operation::Write(WriteOp::DeleteMatch(pattern));
        match self.call_matching(partition.clone(), pattern.clone(), delete).await {
            // nothing was deleted; a read distinguishes a wrong arity from a pattern that matches no record
            Err(CacheError::Pattern(_)) => match self.match_objects(partition, pattern).await {
                Err(error @ CacheError::Pattern(_)) => Err(error),
                _ => Ok(0),
            },
            merged => self.sum(merged?),
        }
    }

    /// Deletes all records, and returns their number.
    ///
    /// Each partition is cleared separately, so the operation is not atomic. Later writes are kept, and
    /// earlier writes stay deleted even if their replication messages arrive late.
    ///
    /// # Errors
    /// Returns [`CacheError::Partial`] if some partitions did not respond; they may or may not have been
    /// cleared. Returns [`CacheError::Uncounted`] as for [`Cache::delete`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the operation may be
    /// applied to all, some or none of the partitions.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::CacheConfig, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.put_batch([record!["ada", 36], record!["bob", 7]]).await?;
    /// assert_eq!(cache.delete_all().await?, 2);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete_all(&self) -> Result<u64, CacheError> {
        let partitions = Partition::All.select(self.config(), None)?;
        let delete = |id| (id, Operation::Write(WriteOp::DeleteAll));
        let responses = self.call_all(partitions.into_iter().map(delete).collect()).await;
        self.sum(merge_responses(responses)?)
    }

    fn sum(&self, merged: Merged) -> Result<u64, CacheError> {
        let Merged { answers, missing, uncounted } = merged;
        let mut removed = 0;
        for reply in answers {
            removed += self.removed(&reply)?;
        }
        let removed = complete(removed, missing, Found::Removed)?;
        if uncounted { Err(CacheError::Uncounted { at_least: removed, version: None }) } else { Ok(removed) }
    }
}
