//! The atomic operations of [`Cache`]: comparisons and increments, which the primary evaluates, and updates,
//! which repeat a comparison until it succeeds.

use std::time::Duration;

use super::{Cache, CallOptions};
use crate::cache::driver::Turn;
use crate::cache::operation::{CompareAndSet, Increment, Key, Outcome, WriteCommand, check_table};
use crate::cache::{Applied, CacheError, ReadMode, Record, Term};

/// The result of a comparison.
pub(super) enum Swap {
    Done,
    /// Nothing was changed, because the key has this record.
    Found(Option<Record>),
}

/// An update in progress. A node runs the updates of one key one at a time, so that an update's comparison does not
/// fail because of another update on the same node.
pub(super) struct Update<'a> {
    cache: &'a Cache,
    key: &'a Key,
    current: Option<Record>,
    deadline: Duration,
    _turn: Turn<'a>,
}

impl Update<'_> {
    /// Returns the key's record as last seen.
    pub(super) fn current(&self) -> Option<&Record> {
        self.current.as_ref()
    }

    /// Replaces the key's record with `new` if it still equals `current`. If another write came in between, sets
    /// `current` to that write's record and returns `false`.
    pub(super) async fn commit(&mut self, new: Option<Record>) -> Result<bool, CacheError> {
        let cache = self.cache.until_deadline(self.deadline)?;
        match cache.swap(self.key, self.current.take(), new).await? {
            Swap::Done => Ok(true),
            Swap::Found(current) => {
                self.current = current;
                Ok(false)
            }
        }
    }
}

impl Cache {
    /// Writes `record` unless its key has a record, and returns `true` if it did.
    ///
    /// The primary executes an atomic operation at most once, also if the request is resent. The
    /// [guide](crate::guide::cache#atomic-operations) says what each write mode guarantees.
    ///
    /// # Errors
    /// * [`CacheError::Config`] if the cache is a bag.
    /// * Otherwise the same errors as [`Cache::put`]. After [`Applied::Unknown`], the record may have been written.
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
    /// let seats = muster.cache(CacheConfig::new("seats")).await?;
    /// assert!(seats.put_if_absent(record!["12A", "ada"]).await?);
    /// assert!(!seats.put_if_absent(record!["12A", "bob"]).await?);
    /// assert!(seats.compare_and_set(&record!["12A", "ada"], record!["12A", "bob"]).await?);
    /// assert!(!seats.compare_and_delete(&record!["12A", "ada"]).await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_if_absent(&self, record: Record) -> Result<bool, CacheError> {
        let key = Key::of(&record, self.config())?;
        Ok(matches!(self.swap(&key, None, Some(record)).await?, Swap::Done))
    }

    /// Writes `new` if its key's record equals `expected`, and returns `true` if it did.
    ///
    /// # Errors
    /// Returns [`CacheError::Config`] if the two records have different keys, and otherwise the same errors as
    /// [`Cache::put_if_absent`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn compare_and_set(&self, expected: &Record, new: Record) -> Result<bool, CacheError> {
        let key = Key::of(expected, self.config())?;
        Ok(matches!(self.swap(&key, Some(expected.clone()), Some(new)).await?, Swap::Done))
    }

    /// Deletes the key of `expected` if its record equals `expected`, and returns `true` if it did.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::put_if_absent`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn compare_and_delete(&self, expected: &Record) -> Result<bool, CacheError> {
        let key = Key::of(expected, self.config())?;
        Ok(matches!(self.swap(&key, Some(expected.clone()), None).await?, Swap::Done))
    }

    /// Adds `delta` to the counter `[key, count]`, and returns the new count. A missing counter starts at 0.
    ///
    /// Unless [two sides are merged](crate::guide::failures#merging-two-sides), a `Sync` or `Strong` counter ends
    /// between the sum of its acknowledged increments and that sum plus the increments with an unknown outcome. For a
    /// busy counter, prefer this method to [`Cache::update`].
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::increment_field`]. Use that method unless `key_field` and
    /// `partition_field` are 0.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::CacheConfig, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let visits = muster.cache(CacheConfig::new("visits")).await?;
    /// assert_eq!(visits.increment("/", 1).await?, 1);
    /// assert_eq!(visits.increment("/", 1).await?, 2);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn increment(&self, key: impl Into<Term>, delta: i64) -> Result<i64, CacheError> {
        let Key { key, .. } = Key::alone(key.into(), self.config())?;
        self.increment_field(Record::new([key, Term::Int(0)]), 1, delta).await
    }

    /// Adds `delta` to the integer at index `field` of a record, and returns the result.
    ///
    /// `initial` supplies the key and the partition value. If the key has no record, `delta` is added to
    /// `initial`, which is then stored.
    ///
    /// # Errors
    /// * [`CacheError::Term`] if the field is not an integer, or the sum overflows.
    /// * [`CacheError::Config`] if `field` is the key field or the partition field.
    /// * Otherwise the same errors as [`Cache::put_if_absent`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn increment_field(
        &self,
        initial: Record,
        field: usize,
        delta: i64,
    ) -> Result<i64, CacheError> {
        self.add(initial, field, delta, (i64::MIN, i64::MAX)).await
    }

    /// Replaces the record of `key` with `change(record)`, and returns the new record. On either side, `None`
    /// stands for no record. The key field must also be the partition field.
    ///
    /// `change` runs on this node, and the primary applies its result only if the record is still the same.
    /// Otherwise `change` runs again with the newer record, so it should have no side effects. Exactly one of
    /// its results is applied.
    ///
    /// # Errors
    /// Returns the errors of [`Cache::get_key`] and [`Cache::compare_and_set`]. The timeout covers all
    /// attempts, and the wait for this node's other updates of the key.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn update(
        &self,
        key: impl Into<Term>,
        change: impl FnMut(Option<&Record>) -> Option<Record>,
    ) -> Result<Option<Record>, CacheError> {
        self.update_in(Key::alone(key.into(), self.config())?, change).await
    }

    /// Like [`Cache::update`], for the record of `key` whose partition field equals `partition_term`.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::update`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn update_by_key_partition(
        &self,
        key: impl Into<Term>,
        partition_term: impl Into<Term>,
        change: impl FnMut(Option<&Record>) -> Option<Record>,
    ) -> Result<Option<Record>, CacheError> {
        self.update_in(self.writable_key(key.into(), partition_term.into())?, change).await
    }

    async fn update_in(
        &self,
        key: Key,
        mut change: impl FnMut(Option<&Record>) -> Option<Record>,
    ) -> Result<Option<Record>, CacheError> {
        let mut update = self.begin_update(&key).await?;
        loop {
            let new = change(update.current());
            if update.commit(new.clone()).await? {
                return Ok(new);
            }
        }
    }

    /// Like [`Cache::locate_key`], but rejects a key that no record can have.
    pub(super) fn writable_key(&self, key: Term, partition_term: Term) -> Result<Key, CacheError> {
        self.locate_key(key, partition_term)?.ok_or_else(|| {
            CacheError::Config(crate::config::ConfigError::OutOfRange {
                option: "partition_term",
                given: "another term than the key".into(),
                allowed: "the key, because key_field is also partition_field".into(),
            })
        })
    }

    /// Waits for this node's earlier updates of `key`, and reads its record from the primary. One deadline covers these
    /// steps and all commits.
    pub(super) async fn begin_update<'a>(&'a self, key: &'a Key) -> Result<Update<'a>, CacheError> {
        check_table(self.config())?;
        let deadline = self.options()?.deadline;
        let turn = self.hosted.updates.wait(key.stable_hash());
        let turn = tokio::time::timeout(deadline.saturating_sub(self.driver.now()), turn).await;
        let turn = turn.map_err(|_| CacheError::Timeout { applied: Applied::No })?;
        let primary = self.until_deadline(deadline)?.with(CallOptions::new().read_mode(ReadMode::Primary));
        let current = primary.read_key(key.clone()).await?.pop();
        Ok(Update { cache: self, key, current, deadline, _turn: turn })
    }

    /// Returns a handle whose next operation ends by `deadline`.
    pub(super) fn until_deadline(&self, deadline: Duration) -> Result<Self, CacheError> {
        let left = deadline.saturating_sub(self.driver.now());
        if left < Duration::from_millis(1) {
            return Err(CacheError::Timeout { applied: Applied::No });
        }
        Ok(self.with(CallOptions::new().timeout(left)))
    }

    /// Has the primary replace the record of `key` with `new` if it equals `expected`. On either side, `None` stands
    /// for no record.
    pub(super) async fn swap(
        &self,
        key: &Key,
        expected: Option<Record>,
        new: Option<Record>,
    ) -> Result<Swap, CacheError> {
        let ttl = self.write_ttl()?;
        let swap = CompareAndSet { key: key.clone(), expected, new, ttl };
        let reply =
            self.call(key.partition(self.config()), WriteCommand::CompareAndSet(Box::new(swap))).await?;
        match reply.outcome {
            Outcome::Written(_) => Ok(Swap::Done),
            Outcome::Records(mut records) => Ok(Swap::Found(records.pop())),
            _ => Err(self.unexpected_response()),
        }
    }

    /// Like `increment_field`, but fails if the result is outside `range`, whose bounds are inclusive.
    pub(super) async fn add(
        &self,
        initial: Record,
        field: usize,
        delta: i64,
        range: (i64, i64),
    ) -> Result<i64, CacheError> {
        let partition = self.config().checked_partition(&initial)?;
        let ttl = self.write_ttl()?;
        let increment = Increment { initial, field, delta, range, ttl };
        match self.call(partition, WriteCommand::Increment(Box::new(increment))).await?.outcome {
            Outcome::Written(bits) => Ok(bits.cast_signed()),
            _ => Err(self.unexpected_response()),
        }
    }
}
