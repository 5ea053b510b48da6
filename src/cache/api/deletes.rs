//! The delete operations of [`Cache`]: by key, by pattern, and of all records.

use std::collections::BTreeMap;

use super::calls::{Merged, complete, merge_responses};
use super::puts::into_chunks;
use super::{Cache, Partition};
use crate::cache::operation::{Command, Key, Operation, WriteCommand, WriteOp};
use crate::cache::{CacheError, Found, PartitionId, Record, RecordPattern, Term};

impl Cache {
    /// Deletes all records that have the same key and partition value as `record`, and returns their number.
    ///
    /// Only the key field and the partition field of `record` are used. Deleting a missing key returns 0.
    ///
    /// # Errors
    /// Returns [`CacheError::Uncounted`] if the delete was applied, but a retry beside a node of release 0.2.0 has
    /// made its count unknown. For any other [`CacheError`], [`CacheError::applied`] tells whether the delete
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
        self.delete_in(Key::of(record, self.config())?).await
    }

    /// Deletes all records of `key` whose partition field equals `partition_term`, and returns their number.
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
        match self.locate_key(key.into(), partition_term.into())? {
            Some(key) => self.delete_in(key).await,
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
        self.delete_in(Key::alone(key.into(), self.config())?).await
    }

    /// Deletes the records of one key.
    async fn delete_in(&self, key: Key) -> Result<u64, CacheError> {
        let partition = key.partition(self.config());
        self.removed(&self.call(partition, self.delete_command(vec![key])).await?)
    }

    /// Returns the write that deletes `keys`. In a cache that is partitioned by key, it is the plain delete by key.
    fn delete_command(&self, keys: Vec<Key>) -> Command {
        if self.config().key_field != self.config().partition_field {
            return WriteCommand::Delete(keys).into();
        }
        let keys = keys.into_iter().map(|key| key.key).collect();
        Operation::Write(WriteOp::DeleteKeys(keys)).into()
    }

    /// Deletes all records of several keys, and returns their number. The key field must also be the partition
    /// field.
    ///
    /// Partitions are written concurrently; the operation is not atomic.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::delete_batch`], and [`CacheError::KeyIsNotPartition`] if the cache is
    /// partitioned by another field.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, all, some or none of
    /// the keys may be deleted.
    pub async fn delete_keys(
        &self,
        keys: impl IntoIterator<Item = impl Into<Term>>,
    ) -> Result<u64, CacheError> {
        let groups = self.group_keys(keys.into_iter().map(|key| Key::alone(key.into(), self.config())))?;
        self.delete_groups(groups).await
    }

    /// Does what [`Cache::delete`] does for each of `records`, and returns the number of records deleted.
    ///
    /// Partitions are written concurrently; the operation is not atomic.
    ///
    /// # Errors
    /// Nothing is sent if a key is invalid, or if there are more than `max_batch_records` keys. Later errors
    /// are those of [`Cache::delete_all`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, all, some or none of
    /// the keys may be deleted.
    pub async fn delete_batch(&self, records: impl IntoIterator<Item = Record>) -> Result<u64, CacheError> {
        let groups = self.group_keys(records.into_iter().map(|record| Key::of(&record, self.config())))?;
        self.delete_groups(groups).await
    }

    /// Groups keys by partition. Fails at the first invalid key, or beyond `max_batch_records` keys.
    pub(super) fn group_keys(
        &self,
        keys: impl Iterator<Item = Result<Key, CacheError>>,
    ) -> Result<BTreeMap<PartitionId, Vec<Key>>, CacheError> {
        let mut groups: BTreeMap<PartitionId, Vec<Key>> = BTreeMap::new();
        for (index, key) in keys.enumerate() {
            if index == self.config().max_batch_records {
                return Err(self.too_many("the number of keys"));
            }
            let key = key?;
            groups.entry(key.partition(self.config())).or_default().push(key);
        }
        Ok(groups)
    }

    /// Deletes the keys of each partition in concurrent chunks, and returns the number of records removed.
    pub(super) async fn delete_groups(
        &self,
        groups: BTreeMap<PartitionId, Vec<Key>>,
    ) -> Result<u64, CacheError> {
        let mut commands = Vec::new();
        for (partition, keys) in groups {
            for chunk in into_chunks(keys, Key::wire_len) {
                commands.push((partition, self.delete_command(chunk)));
            }
        }
        self.sum(merge_responses(self.call_all(commands).await)?)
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
        self.sum(self.call_matching(partition, pattern, delete).await?)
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
        let delete = |id| (id, Operation::Write(WriteOp::DeleteAll).into());
        let responses = self.call_all(partitions.into_iter().map(delete).collect()).await;
        self.sum(merge_responses(responses)?)
    }

    /// Adds up the records that the partitions have removed. The total is returned in `Partial` if a partition failed,
    /// and otherwise in `Uncounted` if a retry may have made it too low.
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
