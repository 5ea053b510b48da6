//! Loading a missing key once for the whole cluster (single flight).
//!
//! The callers on one node take turns, and the one whose turn it is competes with the other nodes for a lease
//! at the key's primary. The holder renews the lease while it loads, and releases it however the load ends.
//! The other nodes poll the primary, which answers with the record as soon as there is one, and otherwise says how
//! the last loads ended. `node::loads` decides whether a loaded record is stored.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::Instant;

use super::{Cache, CallOptions};
use crate::cache::driver::{Audience, Caller};
use crate::cache::node::LOAD_LEASE;
use crate::cache::operation::{
    Command, CompareAndSet, Fill, Key, LeaseAction, LeaseRequest, LeaseStatus, LoadEnd, Outcome, ReadCommand,
    Reply, WriteCommand, check_table,
};
use crate::cache::{Applied, CacheError, ReadMode, Record, Term};
use crate::driver::random_seed;

/// The first interval at which a node asks for a lease that another node holds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The limit up to which that interval doubles.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The error of a caller that has waited for failing loads.
const GAVE_UP: CacheError = CacheError::Timeout { applied: Applied::No };

/// One caller's attempt to get a missing key. Dropping it releases the lease.
struct Attempt<'a> {
    /// A handle that reads from the primary.
    cache: Cache,
    key: &'a Key,
    caller: &'a Caller,
    /// A random number that identifies this attempt to the primary as the holder of the lease.
    holder: u64,
    /// False once the partition has not answered. The load then runs without a lease, and is not stored.
    is_available: bool,
    /// The primary's last response; `Some` from the first request on.
    lease: Option<LeaseStatus>,
    /// The way in which the load ended, which the release of the lease reports to the primary.
    end: LoadEnd,
}

impl Attempt<'_> {
    /// Sends a request about the key's lease to the primary at once, and returns a future for the response.
    fn request(&self, action: LeaseAction) -> impl Future<Output = Result<Reply, CacheError>> {
        let request = LeaseRequest { key: self.key.clone(), holder: self.holder, action };
        let command = ReadCommand::Lease(Box::new(request)).into();
        self.cache.call_and_wait(self.key.partition(self.cache.config()), command)
    }

    /// Polls the primary for the lease. Returns the key's record if another caller has provided one. Returns `None` if
    /// this caller must load: it has the lease, the partition is unavailable, or a load that ended after its arrival
    /// could not be stored, so that waiting is of no use.
    async fn acquire(&mut self) -> Result<Option<Record>, CacheError> {
        if let Some(record) = self.caller.shared(self.key) {
            return Ok(Some(record));
        }
        let mut interval = MIN_POLL_INTERVAL;
        while self.is_available {
            let audience = self.caller.audience();
            let asked = Instant::now();
            self.lease.get_or_insert_default();
            let status = match self.request(LeaseAction::Acquire).await.map(|reply| reply.outcome) {
                Ok(Outcome::Records(mut records)) if !records.is_empty() => {
                    self.lease = None;
                    let record = records.pop();
                    if let Some(record) = &record {
                        self.caller.share(audience, self.key, record);
                    }
                    return Ok(record);
                }
                Ok(outcome) => LeaseStatus::from_outcome(&outcome),
                Err(error) if error.is_retryable() => {
                    self.is_available = false;
                    break;
                }
                Err(error) => return Err(error),
            };
            let status = status.ok_or_else(|| self.cache.unexpected_response())?;
            self.lease = Some(status);
            let time_of = |ago: Option<Duration>| asked.checked_sub(ago?);
            if let Some(at) = time_of(status.failed_ago) {
                self.caller.report_failure(at, status.failures);
            }
            if status.granted || time_of(status.unstorable_ago) > Some(self.caller.arrived) {
                break;
            }
            tokio::time::sleep(interval).await;
            interval = (interval * 2).min(MAX_POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Renews the lease periodically, until the future is dropped at the end of the load.
    async fn renew(&self) -> Infallible {
        loop {
            tokio::time::sleep(LOAD_LEASE / 4).await;
            // A lost lease only risks a second load, so this load continues if the renewal fails.
            if self.is_available {
                let _ = self.request(LeaseAction::Renew).await;
            }
        }
    }

    /// Returns the write that stores `record` if the key still has none. It carries the lease's fencing token, with
    /// which the primary detects that the key was invalidated during the load.
    fn fill(&self, record: &Record, ttl: Option<Duration>) -> Command {
        let swap = CompareAndSet { key: self.key.clone(), expected: None, new: Some(record.clone()), ttl };
        WriteCommand::Fill(Box::new(Fill { swap, fence: self.lease.and_then(|lease| lease.fence) })).into()
    }

    /// Asks the primary to store a loaded record. Returns the key's record afterwards.
    async fn store(&self, record: &Record) -> Result<Option<Record>, CacheError> {
        let config = self.cache.config();
        let partition = self.key.partition(config);
        self.fill(record, None).check(config, partition)?;
        if !self.is_available {
            return Err(CacheError::NotActive { partition });
        }
        let ttl = self.cache.write_ttl()?;
        match self.cache.call(partition, self.fill(record, ttl)).await?.outcome {
            Outcome::Written(_) => Ok(Some(record.clone())),
            Outcome::Records(mut records) => Ok(records.pop()),
            _ => Err(self.cache.unexpected_response()),
        }
    }

    /// Stores a loaded record if possible, and shares the result with the waiting callers. A record that is not stored
    /// goes only to `early`, the callers that had arrived when the load began.
    async fn finish(&self, loaded: Record, early: Audience) -> Result<(Record, LoadEnd), CacheError> {
        let late = self.caller.audience();
        let end = match self.store(&loaded).await {
            Ok(Some(record)) => {
                self.caller.share(late, self.key, &record);
                return Ok((record, LoadEnd::Ordinary));
            }
            Ok(None) => LoadEnd::Ordinary,
            // The record or the call is invalid, so the caller gets the error instead of an uncached record.
            Err(
                error @ (CacheError::Config(_)
                | CacheError::Term(_)
                | CacheError::RecordTooShort { .. }
                | CacheError::Arity { .. }),
            ) => return Err(error),
            Err(_) => LoadEnd::Unstorable,
        };
        self.cache.hosted.stats.loads_uncached.add(1);
        self.caller.share(early, self.key, &loaded);
        Ok((loaded, end))
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let end = if std::thread::panicking() && self.lease.is_some() { LoadEnd::Failed } else { self.end };
        if end == LoadEnd::Failed {
            self.caller.report_failure(Instant::now(), self.caller.failures().saturating_add(1));
        }
        if self.lease.is_some() {
            // The request is sent at once, and its response is not needed. If it is lost, the lease expires.
            drop(self.request(LeaseAction::Release(end)));
        }
    }
}

impl Cache {
    /// Returns the record of `key`. If it has none, one caller in the cluster runs its `load` and stores the
    /// result, and the others wait for that. The key field must also be the partition field.
    ///
    /// A write to the key during the load wins, from any node. After a put, the call returns the record that was put.
    /// After a delete of any kind, it returns the loaded record without storing it, and the next call loads again. It
    /// also returns the record without storing it if that is too large, the partition is unavailable or its owners
    /// have changed. [`CacheStats::loads_uncached`](crate::cache::CacheStats::loads_uncached) counts these loads.
    ///
    /// If the load fails, panics or is cancelled, one waiting caller runs its own `load` next: at once, or after a
    /// growing pause from the second failure on. If the loading node crashes, that happens within two seconds. The
    /// table below has all cases.
    ///
    /// The timeout applies to each request to the cache, and to the wait for other callers' loads from the first one
    /// that fails. It never applies to `load`. `load` must not call this method for the same key, because it would
    /// wait for itself.
    ///
    /// | event | effect |
    /// |---|---|
    /// | the key is put during the load | The put wins, and all callers return its value. |
    /// | the key is deleted during the load, on any node: by key, by a pattern that its key fits, or with all others | The delete wins, also if the key had no record. The loader's caller gets the row, which is not stored, and the next call loads again. |
    /// | the partition's owners change, or a split heals, during the load | The row is not stored, because a delete may have been missed. A second loader may run. |
    /// | the sides of a split are merged | If the other side has written to a partition, the rows that either side has loaded into it since the split are deleted, because they may have been invalidated. The next call loads again. |
    /// | the row exceeds a [limit](crate::cache#limits), or the partition is unavailable | The caller gets the row uncached, after the timeout of the request that failed. Each node then runs its own loader. |
    /// | the loader fails or panics | Only its caller sees that error. One waiting caller runs its own loader next: at once after one failure, then after 150 ms, 600 ms and each 1.2 s, for up to half of the timeout after the first failure. That makes five loads by default. Those still waiting get `Timeout`, at the latest when the timeout has passed. |
    /// | the loader is cancelled | One waiting caller runs its own loader next. |
    /// | the loader's node crashes | Another node loads once the lease has expired, within 2 s. |
    ///
    /// [`CacheStats::loads_uncached`](crate::cache::CacheStats::loads_uncached) counts the rows that were not stored.
    /// Such a row also serves the callers on its node that were waiting when its load began. No timeout applies to a
    /// loader, nor to its waiters until a load fails. A caller that has not waited for a failed load never pauses.
    ///
    /// If both sides of a split serve, each caches its rows and does not see the other's deletes. In the
    /// [merge](crate::cache#network-splits-and-pauses), a loaded row counts as a delete of its key, also in a conflict.
    /// It stays a loaded row through `touch`, but not through a put or an atomic operation. A node that has started
    /// alone shares no history with the cluster, so merging one of its partitions deletes all of the loaded rows there.
    ///
    /// # Errors
    /// * The error of this call's `load`.
    /// * [`CacheError::Timeout`] if other callers' loads have failed and none has succeeded in time.
    /// * The errors of [`Cache::get_key`] that are not [retryable](CacheError::is_retryable).
    /// * The errors of [`Cache::compare_and_set`] for an invalid record, or one with another key.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped while it loads, a waiting caller takes over.
    pub async fn get_or_load<E, F>(&self, key: impl Into<Term>, load: impl FnOnce() -> F) -> Result<Record, E>
    where
        E: From<CacheError>,
        F: Future<Output = Result<Record, E>>,
    {
        self.get_or_load_in(Key::alone(key.into(), self.config())?, load).await
    }

    /// Like [`Cache::get_or_load`], for the record of `key` whose partition field equals `partition_term`.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::get_or_load`].
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped while it loads, a waiting caller takes over.
    pub async fn get_or_load_by_key_partition<E, F>(
        &self,
        key: impl Into<Term>,
        partition_term: impl Into<Term>,
        load: impl FnOnce() -> F,
    ) -> Result<Record, E>
    where
        E: From<CacheError>,
        F: Future<Output = Result<Record, E>>,
    {
        self.get_or_load_in(self.writable_key(key.into(), partition_term.into())?, load).await
    }

    /// Implements `get_or_load` for a validated key: reads the key, and on a miss waits for another caller's result, or
    /// runs `load` and stores its record.
    pub(super) async fn get_or_load_in<E, F>(&self, key: Key, load: impl FnOnce() -> F) -> Result<Record, E>
    where
        E: From<CacheError>,
        F: Future<Output = Result<Record, E>>,
    {
        check_table(self.config())?;
        let is_available = match self.get_in(key.clone()).await.map(|mut found| found.pop()) {
            Ok(Some(record)) => return Ok(record),
            Ok(None) => true,
            Err(error) if error.is_retryable() => false,
            Err(error) => return Err(error.into()),
        };
        let (_, _, timeout) = self.options.resolve(self.config())?;
        // `turn` is declared before the attempt, and so dropped after it: the next caller finds the lease released.
        let (mut turn, flight) = self.hosted.loads.join(key.stable_hash());
        let caller = Caller::new(flight);
        let mut attempt = Attempt {
            cache: self.with(CallOptions::new().read_mode(ReadMode::Primary)),
            key: &key,
            caller: &caller,
            holder: random_seed(),
            is_available,
            lease: None,
            end: LoadEnd::Ordinary,
        };
        let found = tokio::select! {
            biased;
            found = async { turn.wait().await; attempt.acquire().await } => found,
            () = caller.overdue(timeout) => Err(GAVE_UP),
        };
        if let Some(record) = found? {
            return Ok(record);
        }
        // Once a load has failed, a new one starts only in the first half of the timeout. A later one could fail after
        // the timeout has passed.
        let backoff = caller.backoff();
        if caller.first_failure().is_some_and(|at| at.elapsed() + backoff > timeout / 2) {
            return Err(GAVE_UP.into());
        }
        let work = async {
            // The backoff is spent under the lease, so that the other nodes pause too.
            if !backoff.is_zero() {
                tokio::time::sleep(backoff).await;
            }
            let early = caller.audience();
            let loaded = load().await?;
            let finished = attempt.finish(loaded, early).await;
            Ok::<_, E>(finished?)
        };
        let result = tokio::select! {
            biased;
            result = work => result,
            never = attempt.renew() => match never {},
        };
        attempt.end = result.as_ref().map_or(LoadEnd::Failed, |(_, end)| *end);
        result.map(|(record, _)| record)
    }
}
