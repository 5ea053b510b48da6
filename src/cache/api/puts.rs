//! The put operations of [`Cache`]: single records and batches.
//!
//! A batch is grouped by partition and split into chunks of bounded size. Each partition has one chunk in
//! flight at a time, which keeps its records in order.

use std::collections::BTreeMap;

use super::Cache;
use crate::cache::driver::BATCH_BYTES;
use crate::cache::operation::{Operation, Options, Outcome, WriteOp, scope};
use crate::cache::{CacheError, PartitionId, Record};
use crate::runtime::coop;
use crate::types::sort::sort_by_key;

impl Cache {
    /// Writes one record. In a set it replaces the record with the same key; in a bag it is added to that
    /// key's records.
    ///
    /// # Errors
    /// An invalid call fails before anything is sent, with [`CacheError::RecordTooShort`],
    /// [`CacheError::Arity`], [`CacheError::Term`], [`CacheError::TooLarge`], or [`CacheError::Config`] for a
    /// write mode that the cache does not allow. Later errors depend on the write mode;
    /// [`CacheError::applied`] tells whether the write took effect.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::CacheConfig, record, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users").arity(Some(2))).await?;
    /// cache.put(record!["ada", 36]).await?;
    /// assert!(cache.put(record!["ada"]).await.is_err(), "records must have two fields");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(&self, record: Record) -> Result<(), CacheError> {
        let partition = self.config().checked_partition(&record)?;
        let record = record.with_deadline(self.write_deadline()?);
        let mut record = scope::store_form(record, self.config());
        // The record is kept until the write is answered, and only its encoding is needed, so free its decoded fields.
        record.pack();
        self.call_and_wait(partition, Operation::Write(WriteOp::Put(vec![record])).into()).await.map(drop)
    }

    /// Writes several records, and returns the number written.
    ///
    /// Partitions are written concurrently; the batch is not atomic. Records with the same key are applied in
    /// the given order.
    ///
    /// # Errors
    /// Returns [`CacheError::Batch`] if part of the batch failed. The error lists invalid records by index
    /// and failed partitions with their errors; all other records were written. A failed partition may have
    /// applied some of its records; see [`CacheError::applied`].
    ///
    /// Nothing is sent if there are more than `max_batch_records` records ([`CacheError::TooLarge`]), the
    /// call options are invalid, or the cache is closed.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, all, some or none of
    /// the records may be written.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::{CacheConfig, CacheError}, record, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users").arity(Some(2))).await?;
    /// let records = vec![record!["ada", 36], record!["bob"], record!["eve", 7]];
    /// match cache.put_batch(records).await {
    ///     Err(CacheError::Batch { applied: 2, refused, .. }) => assert_eq!(refused[0].0, 1),
    ///     other => panic!("{other:?}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_batch(&self, records: impl IntoIterator<Item = Record>) -> Result<u64, CacheError> {
        let config = self.config();
        let max = config.max_batch_records;
        let records: Vec<Record> = records.into_iter().take(max.saturating_add(1)).collect();
        if records.len() > max {
            return Err(self.too_many("the number of records in the batch"));
        }
        let options = coop::spend_on_error(self.check_open().and_then(|()| self.options())).await?;
        let deadline = self.write_deadline()?;
        let mut refused = Vec::new();
        let mut groups: BTreeMap<PartitionId, Vec<Record>> = BTreeMap::new();
        for (index, record) in (0..).zip(records) {
            match config.checked_partition(&record) {
                Ok(partition) => {
                    let record = scope::store_form(record, config);
                    groups.entry(partition).or_default().push(record.with_deadline(deadline));
                }
                Err(error) => refused.push((index, error)),
            }
        }
        if groups.is_empty() {
            coop::spend().await;
        }
        let (applied, failed) = self.put_groups(groups, options).await;
        if refused.is_empty() && failed.is_empty() {
            Ok(applied)
        } else {
            Err(CacheError::Batch { applied, refused, failed })
        }
    }

    /// Returns the error for a call with too many items. It reports the limit plus one, because the rest of
    /// the iterator is not consumed.
    pub(super) fn too_many(&self, what: &str) -> CacheError {
        let max = self.config().max_batch_records as u64;
        let what = what.into();
        let option = "max_batch_records".into();
        CacheError::TooLarge { what, given: max.saturating_add(1), max, option }
    }

    /// Writes all partitions concurrently, in rounds of one chunk per partition. Returns the number of
    /// records written and the partitions that failed.
    async fn put_groups(
        &self,
        groups: BTreeMap<PartitionId, Vec<Record>>,
        options: Options,
    ) -> (u64, Vec<(PartitionId, CacheError)>) {
        let mut chunks: Vec<_> = groups
            .into_iter()
            .map(|(partition, records)| (partition, into_chunks(records, Record::encoded_len)))
            .collect();
        let mut applied = 0;
        let mut failed = Vec::new();
        while !chunks.is_empty() {
            let next = chunks.iter_mut().filter_map(|(partition, chunks)| {
                let records = chunks.next()?;
                Some((*partition, Operation::Write(WriteOp::Put(records)).into()))
            });
            for (partition, answer) in self.call_all_with(next.collect(), options.clone()).await {
                match answer.map(|reply| reply.outcome) {
                    Ok(Outcome::Written(written)) => applied += written,
                    Ok(_) => failed.push((partition, self.unexpected_response())),
                    Err(error) => failed.push((partition, error)),
                }
            }
            // After a failed chunk, the partition's remaining chunks are not sent.
            chunks.retain(|(partition, chunks)| {
                chunks.len() > 0 && !failed.iter().any(|(failed, _)| failed == partition)
            });
        }
        sort_by_key(&mut failed, |(partition, _)| *partition);
        (applied, failed)
    }
}

/// Splits items into chunks of at most [`BATCH_BYTES`], in order. A larger item gets a chunk of its own.
pub(super) fn into_chunks<T>(items: Vec<T>, len: fn(&T) -> usize) -> std::vec::IntoIter<Vec<T>> {
    let mut chunks = Vec::new();
    let mut chunk = Vec::new();
    let mut bytes = 0;
    for item in items {
        let length = len(&item);
        if bytes + length > BATCH_BYTES && !chunk.is_empty() {
            chunks.push(std::mem::take(&mut chunk));
            bytes = 0;
        }
        bytes += length;
        chunk.push(item);
    }
    chunks.push(chunk);
    chunks.into_iter()
}
