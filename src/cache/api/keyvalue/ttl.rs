//! The times to live of a [`KeyValue`]'s entries.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::KeyValue;
use crate::cache::{CacheError, CallOptions, TimeToLive};

impl<K, V> KeyValue<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Sets the value of `key`, which expires after `ttl`. Short for [`KeyValue::put`] with
    /// [`CallOptions::ttl`].
    ///
    /// # Errors
    /// The errors of [`KeyValue::put`] and [`Cache::put_with_ttl`](crate::cache::Cache::put_with_ttl).
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn put_with_ttl(&self, key: &K, value: &V, ttl: Duration) -> Result<(), CacheError> {
        self.with(CallOptions::new().ttl(ttl)).put(key, value).await
    }

    /// Makes `key` expire after `ttl` from now, or never for `None`. Returns `false` if it has no value.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if the key cannot be serialized, and otherwise the same errors as
    /// [`Cache::touch`](crate::cache::Cache::touch).
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn touch(&self, key: &K, ttl: impl Into<Option<Duration>>) -> Result<bool, CacheError> {
        self.cache.touch(self.key(key)?, ttl).await
    }

    /// Returns the remaining life of `key`, or `None` if it has no value.
    ///
    /// # Errors
    /// The same as for [`KeyValue::contains`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn ttl(&self, key: &K) -> Result<Option<TimeToLive>, CacheError> {
        self.cache.ttl(self.key(key)?).await
    }
}
