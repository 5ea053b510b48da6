//! Loading a missing key once for the whole cluster (single flight).
//!
//! The callers on one node take turns, and the one whose turn it is competes with the other nodes for a lease
//! at the key's primary. The holder renews the lease while it loads, and releases it however the load ends.
//! The other nodes poll the primary, which answers with the record as soon as there is one.

use std::convert::Infallible;
use std::time::Duration;

use super::atomic::Swap;
use super::{Cache, CallOptions};
use crate::cache::node::LOAD_LEASE;
use crate::cache::operation::{Key, ReadCommand, check_table};
use crate::cache::{CacheError, Outcome, ReadMode, Record, Term};
use crate::driver::random_seed;

/// The first and the longest interval at which a node asks for a lease that another node holds.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));

/// One caller's claim to the lease of a key. Dropping it releases the lease.
struct Lease<'a> {
    /// A handle that reads from the primary.
    cache: &'a Cache,
    key: &'a Key,
    holder: u64,
}

impl Lease<'_> {
    async fn request(&self) -> Result<Outcome, CacheError> {
        let acquire = ReadCommand::Acquire { key: Box::new(self.key.clone()), holder: self.holder };
        let reply = self.cache.call_and_wait(self.key.partition(self.cache.config()), acquire.into());
        Ok(reply.await?.outcome)
    }

    /// Waits until this caller holds the lease, or returns the record that another caller has loaded.
    async fn acquire(&self) -> Result<Option<Record>, CacheError> {
        let mut interval = POLL_INTERVAL.0;
        loop {
            match self.request().await? {
                Outcome::Written(_) => return Ok(None),
                Outcome::Records(records) if records.is_empty() => tokio::time::sleep(interval).await,
                Outcome::Records(mut records) => return Ok(records.pop()),
                _ => return Err(self.cache.unexpected_response()),
            }
            interval = (interval * 2).min(POLL_INTERVAL.1);
        }
    }

    async fn renew(&self) -> Infallible {
        loop {
            tokio::time::sleep(LOAD_LEASE / 4).await;
            // A lost lease only risks a second load, so this one continues.
            let _ = self.request().await;
        }
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        // The request is sent at once, and its response is not needed. If it is lost, the lease expires.
        let release = ReadCommand::Release { key: Box::new(self.key.clone()), holder: self.holder };
        drop(self.cache.call_and_wait(self.key.partition(self.cache.config()), release.into()));
    }
}

impl Cache {
    /// Returns the record of `key`. If it has none, one caller in the cluster runs its `load` and stores the
    /// result, and the others wait for that. The key field must also be the partition field.
    ///
    /// If the load fails, panics or is cancelled, one waiting caller runs its own `load` next. If the loading
    /// node crashes, that happens within two seconds. A change of the key's primary or a network split can
    /// cause a second load. A record that is put during the load wins over the loaded one; a delete does not
    /// prevent it from being stored.
    ///
    /// The timeout applies to each request to the cache, but neither to `load` nor to the wait for another
    /// caller's load. `load` must not call this method for the same key, because it would wait for itself.
    ///
    /// # Errors
    /// Returns the error of this call's `load`, and the errors of [`Cache::get_key`] and
    /// [`Cache::compare_and_set`].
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

    pub(super) async fn get_or_load_in<E, F>(&self, key: Key, load: impl FnOnce() -> F) -> Result<Record, E>
    where
        E: From<CacheError>,
        F: Future<Output = Result<Record, E>>,
    {
        check_table(self.config())?;
        if let Some(record) = self.get_in(key.clone()).await?.pop() {
            return Ok(record);
        }
        let primary = self.with(CallOptions::new().read_mode(ReadMode::Primary));
        let turn = loop {
            let turn = self.hosted.loads.wait(key.stable_hash()).await;
            if !turn.is_superseded() {
                break turn;
            }
            drop(turn);
            if let Some(record) = primary.read_key(key.clone()).await?.pop() {
                return Ok(record);
            }
        };
        let lease = Lease { cache: &primary, key: &key, holder: random_seed() };
        let result = match lease.acquire().await.transpose() {
            Some(found_or_failed) => found_or_failed,
            None => {
                let work = async { Ok::<_, E>(self.store_loaded(&key, load().await?).await) };
                tokio::select! {
                    biased;
                    stored = work => stored?,
                    never = lease.renew() => match never {},
                }
            }
        };
        // The waiting callers now read concurrently: they find the record, or fail without a turn each.
        turn.supersede_waiting();
        Ok(result?)
    }

    /// Stores a loaded record unless the key has one by now, and returns the key's record.
    async fn store_loaded(&self, key: &Key, record: Record) -> Result<Record, CacheError> {
        match self.swap(key, None, Some(record.clone())).await? {
            Swap::Found(Some(newer)) => Ok(newer),
            Swap::Done | Swap::Found(None) => Ok(record),
        }
    }
}
