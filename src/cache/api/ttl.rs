//! Times to live: the puts that set one, and the operations that change and read it.
//!
//! The calling node turns a time to live into a deadline before it sends a put, so retries do not extend it.

use std::time::Duration;

use super::{Cache, CallOptions};
use crate::cache::config::check_ttl;
use crate::cache::operation::scope::Key;
use crate::cache::operation::{Outcome, Touch, WriteCommand};
use crate::cache::{CacheError, Record, Term};

/// The remaining life of a key. Returned by [`Cache::ttl`] and [`KeyValue::ttl`](super::KeyValue::ttl).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum TimeToLive {
    /// The key expires after this time.
    Remaining(Duration),
    /// The key does not expire.
    Unlimited,
}

impl TimeToLive {
    /// Returns the remaining time, or `None` if the key does not expire.
    pub fn remaining(self) -> Option<Duration> {
        match self {
            TimeToLive::Remaining(time) => Some(time),
            TimeToLive::Unlimited => None,
        }
    }
}

impl Cache {
    /// Writes one record that expires after `ttl`. Short for [`Cache::put`] with [`CallOptions::ttl`].
    ///
    /// # Errors
    /// * [`CacheError::Config`] unless `ttl` is between 1 ms and 100 years.
    /// * The errors of [`Cache::put`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::CacheConfig, record, transport::memory::Network};
    /// use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("sessions")).await?;
    /// cache.put_with_ttl(record!["token", "ada"], Duration::from_secs(60)).await?;
    /// assert!(cache.touch("token", Duration::from_secs(90)).await?);
    /// tokio::time::sleep(Duration::from_secs(90)).await;
    /// assert_eq!(cache.get_key("token").await?, []);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_with_ttl(&self, record: Record, ttl: Duration) -> Result<(), CacheError> {
        self.with(CallOptions::new().ttl(ttl)).put(record).await
    }

    /// Makes the records of a key expire after `ttl` from now, or never for `None`. Returns `false` if the
    /// key has no records.
    ///
    /// This is a write: the primary replicates the records again, with their new deadline.
    ///
    /// # Errors
    /// * [`CacheError::KeyIsNotPartition`] if the cache is partitioned by another field; use
    ///   [`Cache::touch_by_key_partition`].
    /// * [`CacheError::Config`] in a `DuplicateBag`, where writing a record again would duplicate it.
    /// * The errors of [`Cache::put_with_ttl`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn touch(
        &self,
        key: impl Into<Term>,
        ttl: impl Into<Option<Duration>>,
    ) -> Result<bool, CacheError> {
        self.touch_key(Key::alone(key.into(), self.config())?, ttl.into()).await
    }

    /// Like [`Cache::touch`], for the key's records whose partition field equals `partition`.
    ///
    /// # Errors
    /// The errors of [`Cache::touch`], except for [`CacheError::KeyIsNotPartition`].
    ///
    /// # Cancel safety
    /// The same as for [`Cache::touch`].
    pub async fn touch_by_key_partition(
        &self,
        key: impl Into<Term>,
        partition: impl Into<Term>,
        ttl: impl Into<Option<Duration>>,
    ) -> Result<bool, CacheError> {
        let Some(key) = self.locate_key(key.into(), partition.into())? else { return Ok(false) };
        self.touch_key(key, ttl.into()).await
    }

    /// Has the primary give the records of `key` a new time to live. Returns `false` if the key has no records.
    async fn touch_key(&self, key: Key, ttl: Option<Duration>) -> Result<bool, CacheError> {
        check_ttl(ttl)?;
        let partition = key.partition(self.config());
        match self.call(partition, WriteCommand::Touch(Box::new(Touch { key, ttl }))).await?.outcome {
            Outcome::Written(count) => Ok(count > 0),
            _ => Err(self.unexpected_response()),
        }
    }

    /// Returns the remaining life of a key, or `None` if it has no records. In a bag, that is the life of the
    /// record that expires last.
    ///
    /// # Errors
    /// The same as for [`Cache::get_key`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn ttl(&self, key: impl Into<Term>) -> Result<Option<TimeToLive>, CacheError> {
        Ok(self.longest_ttl(&self.get_key(key).await?))
    }

    /// Like [`Cache::ttl`], for the key's records whose partition field equals `partition`.
    ///
    /// # Errors
    /// The same as for [`Cache::get_by_key_partition`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn ttl_by_key_partition(
        &self,
        key: impl Into<Term>,
        partition: impl Into<Term>,
    ) -> Result<Option<TimeToLive>, CacheError> {
        Ok(self.longest_ttl(&self.get_by_key_partition(key, partition).await?))
    }

    /// Returns the remaining life of the record that expires last, or `None` if there are no records.
    fn longest_ttl(&self, records: &[Record]) -> Option<TimeToLive> {
        let remaining =
            |deadline: Duration| TimeToLive::Remaining(deadline.saturating_sub(self.driver.now()));
        records.iter().map(|record| record.deadline().map_or(TimeToLive::Unlimited, remaining)).max()
    }

    /// Returns the validated time to live of this handle's writes.
    pub(super) fn write_ttl(&self) -> Result<Option<Duration>, CacheError> {
        let ttl = self.options.resolve_ttl(self.config());
        check_ttl(ttl)?;
        Ok(ttl)
    }

    /// Returns the deadline of a put that begins now.
    pub(super) fn write_deadline(&self) -> Result<Option<Duration>, CacheError> {
        Ok(self.write_ttl()?.map(|ttl| self.driver.now().saturating_add(ttl)))
    }
}
