//! [`KeyValue`], a typed map on top of a cache.
//!
//! An entry is stored as the two-field record `[(namespace, key), value]`, with key and value converted to
//! terms by [`encoding`]. The namespace is part of the record's key, so namespaces cannot collide.
//!
//! A key or value that a term cannot preserve is packed as MessagePack.

mod atomic;
pub(crate) mod compact;
pub(crate) mod encoding;
pub(crate) mod read_back;
mod shape;
mod ttl;
mod wrapper_limit;

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use smol_str::SmolStr;

use super::{Cache, CacheStream, CallOptions, Partition, Session};
use crate::cache::operation::{Key, ReadCommand};
use crate::cache::term::EncodedTerm;
use crate::cache::{CacheError, Found, PartitionId, Pattern, Record, Term, TermError, var};
use crate::config::ConfigError;
use crate::types::sort::sort_by_key;

/// A typed map in a [`Cache`], for keys and values that implement serde's traits.
///
/// Created by [`Cache::keyvalue`]; use [`KeyValue::within`] to access it through a session. The handle is
/// cheap to clone. Maps with different namespaces share a cache without seeing each other's entries.
///
/// A map returns every value that it accepts. Keys and values are stored as
/// [terms](crate::cache::term#conversion-from-rust-values) if they can be read back from those, and otherwise as
/// tagged MessagePack. A value that neither form preserves is rejected; see
/// [below](#stored-forms).
///
/// **Keys must serialize deterministically**: equal keys to equal data, and different keys to different data. A
/// `HashSet` or a `HashMap` in a key is sorted, unless the key must be stored as MessagePack; such a key is rejected.
///
/// A type may evolve as serde allows, for example by gaining a field with a default. A stored value that cannot
/// be deserialized as `V` is an error, not a missing entry.
///
/// # Stored forms
///
/// `KeyValue` reads each value back before it stores it, and uses the first form that preserves it:
///
/// | form | used for | raw reads and patterns see |
/// |---|---|---|
/// | a [term](crate::cache::term#conversion-from-rust-values) | most types | its fields |
/// | MessagePack | enums inside untagged, internally tagged or flattened types; integers beyond `i64`; NaN; deep nesting; a value whose term exceeds `max_record_len` | `{nil: ("muster/msgpack", bytes)}` |
///
/// In a value, a sequence of 16 or more `u8`, such as a `Vec<u8>`, is stored as a byte string instead of a list, unless
/// it is part of an untagged, internally tagged or flattened type. Both forms are read.
///
/// A key is stored as its term, unless it has none or another key of its type has the same term. Such a key works in
/// every call by key even if it cannot be read back, as with `skip_serializing_if` without `default`, or an untagged
/// `i64` variant after an `f64` one. `keys`, `entries` and their streams then fail with an error that names the key,
/// until it is removed.
///
/// A put fails with `Term` if neither form preserves the value. That affects an untagged variant that an earlier
/// variant also accepts, and `Some(None)` or `Some(())` in a value that needs MessagePack. Untagged variants that
/// serialize identically cannot be told apart, and come back as the first of them. In a term, -0.0 becomes 0.0.
///
/// A read fails with `Term` if the type would recurse without end on the stored value, as `struct N(Option<Box<N>>)`
/// does on a number. Do not put such a type inside an untagged, internally tagged or flattened one: serde decodes those
/// from its own buffer, which has no such limit.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// use muster_router::cache::{CacheConfig, KeyValue};
/// #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
/// struct User { name: String, age: u8 }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
/// let cache = muster.cache(CacheConfig::new("shop")).await?;
/// let users: KeyValue<u32, User> = cache.keyvalue("users")?;
/// users.put(&7, &User { name: "Ada".into(), age: 36 }).await?;
/// assert_eq!(users.get(&7).await?.map(|user| user.age), Some(36));
/// assert_eq!(cache.keyvalue::<u32, User>("guests")?.get(&7).await?, None, "another namespace");
/// assert!(users.remove(&7).await?);
/// # Ok(())
/// # }
/// ```
pub struct KeyValue<K, V> {
    cache: Cache,
    namespace: SmolStr,
    types: PhantomData<fn(K) -> V>,
}

impl<K, V> Clone for KeyValue<K, V> {
    fn clone(&self) -> Self {
        self.with_cache(self.cache.clone())
    }
}

impl<K, V> fmt::Debug for KeyValue<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValue").field("namespace", &self.namespace).field("cache", &self.cache).finish()
    }
}

impl Cache {
    /// Returns the typed map named `namespace` in this cache.
    ///
    /// # Errors
    /// Returns [`CacheError::Config`] unless the cache is a set of pairs: `table` must be `set` or
    /// `ordered_set`, `key_field` and `partition_field` must be 0, and `arity` must be 2 or unset.
    pub fn keyvalue<K, V>(&self, namespace: impl Into<Arc<str>>) -> Result<KeyValue<K, V>, CacheError>
    where
        K: Serialize + DeserializeOwned,
        V: Serialize + DeserializeOwned,
    {
        let config = self.config();
        let refuse = |option, given: String, allowed: &str| {
            Err(CacheError::Config(ConfigError::OutOfRange { option, given, allowed: allowed.into() }))
        };
        if !config.table.is_set() {
            return refuse("table", config.table.to_string(), "set, ordered_set (for KeyValue)");
        }
        if config.key_field != 0 {
            return refuse("key_field", config.key_field.to_string(), "0 (for KeyValue)");
        }
        if config.partition_field != 0 {
            return refuse("partition_field", config.partition_field.to_string(), "0 (for KeyValue)");
        }
        if let Some(arity) = config.arity.filter(|arity| *arity != 2) {
            return refuse("arity", arity.to_string(), "2 or none (for KeyValue)");
        }
        let namespace: Arc<str> = namespace.into();
        Ok(KeyValue { cache: self.clone(), namespace: namespace.into(), types: PhantomData })
    }
}

// Handles.
impl<K, V> KeyValue<K, V> {
    fn with_cache(&self, cache: Cache) -> Self {
        Self { cache, namespace: self.namespace.clone(), types: PhantomData }
    }

    /// Returns the namespace of this map.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the underlying cache.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Returns a handle to the same map whose operations use `options`. See [`Cache::with`].
    #[must_use]
    pub fn with(&self, options: CallOptions) -> Self {
        self.with_cache(self.cache.with(options))
    }

    /// Returns a handle to the same map whose operations go through `session`, and so read the session's
    /// writes.
    ///
    /// # Errors
    /// Returns [`CacheError::Token`] if the session belongs to another cache.
    pub fn within(&self, session: &Session) -> Result<Self, CacheError> {
        if session.name() == self.cache.name() {
            Ok(self.with_cache(session.with(self.cache.options).into_cache()))
        } else {
            let reason =
                format!("the session belongs to cache {:?}, not {:?}", session.name(), self.cache.name());
            Err(CacheError::Token { reason })
        }
    }
}

// Values.
impl<K, V> KeyValue<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the key field of the entry's record: the tuple `(namespace, key)`.
    fn key(&self, key: &K) -> Result<Term, TermError> {
        Ok(Term::Tuple(vec![Term::Str(self.namespace.clone()), encoding::encode_key(key)?]))
    }

    /// Reads the entry of a key, and counts a hit or a miss.
    async fn lookup(cache: &Cache, key: EncodedTerm) -> Result<Option<Record>, CacheError> {
        let found = cache.lookup(key).await?.pop();
        cache.hosted.stats.record_lookup(found.is_some());
        Ok(found)
    }

    /// Returns the encoding of [`Self::key`].
    fn encoded_key(&self, key: &K) -> Result<EncodedTerm, TermError> {
        EncodedTerm::tuple(&[Term::Str(self.namespace.clone()), encoding::encode_key(key)?])
    }

    /// Returns the validated record key of an entry, in the form that deletes, atomic operations and loads take.
    fn identity(&self, key: &K) -> Result<Key, CacheError> {
        Key::alone(self.key(key)?, self.cache.config())
    }

    /// Encodes the record of an entry. `key` is the result of `Self::key`.
    fn entry(&self, key: Term, value: &V) -> Result<Record, TermError> {
        // The record's tag and field count take two bytes.
        let room = self.cache.config().max_record_len.saturating_sub(2 + key.encoded_len());
        let value = encoding::encode_value(value, room)?;
        Record::encode_fields(&[key, value])
    }

    fn value(record: &Record) -> Result<V, CacheError> {
        let missing = || TermError::Custom("the record has no value".into());
        Ok(encoding::decode_value(&*record.decode_field(1).ok_or_else(missing)?)?)
    }

    fn key_and_value(record: &Record) -> Result<(K, V), CacheError> {
        let key = record.get(0).and_then(Term::items).and_then(|items| items.get(1));
        let missing = || TermError::Custom("the record has no key".into());
        Ok((encoding::decode_key(key.ok_or_else(missing)?)?, Self::value(record)?))
    }

    /// Returns the value of `key`, or `None` if there is none.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if the key cannot be serialized or the value cannot be deserialized as
    /// `V`, and otherwise the same errors as [`Cache::get`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::{CacheConfig, KeyValue};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// # let cache = muster.cache(CacheConfig::new("shop")).await?;
    /// let ages: KeyValue<String, u32> = cache.keyvalue("ages")?;
    /// ages.put(&"ada".into(), &36).await?;
    /// assert_eq!(ages.get(&"ada".into()).await?, Some(36));
    /// assert_eq!(ages.get(&"bob".into()).await?, None);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(&self, key: &K) -> Result<Option<V>, CacheError> {
        let found = Self::lookup(&self.cache, self.encoded_key(key)?).await?;
        found.as_ref().map(Self::value).transpose()
    }

    /// Reads several keys concurrently, and returns their values in the order of `keys`.
    ///
    /// The reads are independent and do not form a snapshot.
    ///
    /// # Errors
    /// * [`CacheError::Partial`] if some partitions did not respond. It carries the raw records from the
    ///   others.
    /// * [`CacheError::Term`] as for [`KeyValue::get`].
    /// * [`CacheError::TooLarge`] if there are more than `max_batch_records` keys.
    /// * [`CacheError::Stopped`] or [`CacheError::ConfigMismatch`], which fail the whole call.
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn get_many<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a K>,
    ) -> Result<Vec<Option<V>>, CacheError>
    where
        K: 'a,
    {
        let mut operations = Vec::new();
        let max = self.cache.config().max_batch_records;
        for key in keys {
            if operations.len() == max {
                return Err(self.cache.too_many("the number of keys"));
            }
            let key = self.encoded_key(key)?;
            let partition = PartitionId::of_hash(key.stable_hash(), self.cache.config().partitions);
            operations.push((partition, ReadCommand::Lookup(key).into()));
        }
        let mut found = Vec::with_capacity(operations.len());
        let mut missing = BTreeMap::new();
        for (partition, answer) in self.cache.call_all(operations).await {
            match answer {
                Ok(reply) => found.push(self.cache.records(reply)?.into_iter().next()),
                // These errors are not specific to a partition.
                Err(error @ (CacheError::Stopped | CacheError::ConfigMismatch { .. })) => return Err(error),
                Err(error) => drop(missing.entry(partition).or_insert(error)),
            }
        }
        if !missing.is_empty() {
            let found = Found::Records(found.into_iter().flatten().collect());
            return Err(CacheError::Partial { found, missing: missing.into_iter().collect() });
        }
        for record in &found {
            self.cache.hosted.stats.record_lookup(record.is_some());
        }
        found.iter().map(|record| record.as_ref().map(Self::value).transpose()).collect()
    }

    /// Returns `true` if `key` has a value. The value is fetched but not deserialized.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if the key cannot be serialized, and otherwise the same errors as
    /// [`Cache::get`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn contains(&self, key: &K) -> Result<bool, CacheError> {
        Ok(Self::lookup(&self.cache, self.encoded_key(key)?).await?.is_some())
    }

    /// Sets the value of `key`, replacing any previous value.
    ///
    /// # Errors
    /// * [`CacheError::Term`] if the key or the value cannot be serialized, or if the value would be read back as
    ///   a different one.
    /// * Otherwise the same errors as [`Cache::put`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn put(&self, key: &K, value: &V) -> Result<(), CacheError> {
        self.cache.put(self.entry(self.key(key)?, value)?).await
    }

    /// Sets the values of several keys, and returns the number written.
    ///
    /// Partitions are written concurrently; the operation is not atomic.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::put_batch`]. A pair that cannot be serialized is listed among the
    /// refused records of [`CacheError::Batch`], by its index in `pairs`.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, all, some or none of
    /// the pairs may be written.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::{CacheConfig, KeyValue};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// # let cache = muster.cache(CacheConfig::new("shop")).await?;
    /// let ages: KeyValue<String, u32> = cache.keyvalue("ages")?;
    /// let people = [("ada".to_string(), 36), ("bob".to_string(), 7)];
    /// ages.put_many(people.iter().map(|(name, age)| (name, age))).await?;
    /// assert_eq!(ages.entries().await?.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_many<'a>(
        &self,
        pairs: impl IntoIterator<Item = (&'a K, &'a V)>,
    ) -> Result<u64, CacheError>
    where
        K: 'a,
        V: 'a,
    {
        let mut records = Vec::new();
        let max = self.cache.config().max_batch_records;
        // `indices` maps an index in `records` to its index in `pairs`.
        let mut indices = Vec::new();
        let mut refused = Vec::new();
        for (index, (key, value)) in (0u64..).zip(pairs) {
            if records.len() + refused.len() == max {
                return Err(self.cache.too_many("the number of records in the batch"));
            }
            match self.key(key).and_then(|key| self.entry(key, value)) {
                Ok(record) => {
                    records.push(record);
                    indices.push(index);
                }
                Err(error) => refused.push((index, error.into())),
            }
        }
        let position = |index: u64| {
            let position = usize::try_from(index).ok().and_then(|index| indices.get(index));
            position.copied().unwrap_or(index)
        };
        let (applied, failed) = match self.cache.put_batch(records).await {
            Ok(applied) => (applied, Vec::new()),
            Err(CacheError::Batch { applied, refused: more, failed }) => {
                refused.extend(more.into_iter().map(|(index, error)| (position(index), error)));
                (applied, failed)
            }
            Err(error) => return Err(error),
        };
        if refused.is_empty() && failed.is_empty() {
            return Ok(applied);
        }
        sort_by_key(&mut refused, |(index, _)| *index);
        Err(CacheError::Batch { applied, refused, failed })
    }

    /// Removes `key`, and returns `true` if it had a value.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if the key cannot be serialized, and otherwise the same errors as
    /// [`Cache::delete`]. After [`CacheError::Uncounted`] the key is removed, but it is unknown whether it
    /// had a value.
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::{CacheConfig, KeyValue};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// # let cache = muster.cache(CacheConfig::new("shop")).await?;
    /// let ages: KeyValue<String, u32> = cache.keyvalue("ages")?;
    /// ages.put(&"ada".into(), &36).await?;
    /// assert!(ages.remove(&"ada".into()).await?);
    /// assert!(!ages.remove(&"ada".into()).await?, "already removed");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn remove(&self, key: &K) -> Result<bool, CacheError> {
        Ok(self.cache.delete_key(self.key(key)?).await? > 0)
    }

    /// Removes several keys, and returns the number that had a value. The operation is not atomic.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if a key cannot be serialized, and otherwise the same errors as
    /// [`Cache::delete_keys`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, all, some or none of
    /// the keys may be removed.
    pub async fn remove_many<'a>(&self, keys: impl IntoIterator<Item = &'a K>) -> Result<u64, CacheError>
    where
        K: 'a,
    {
        let groups = self.cache.group_keys(keys.into_iter().map(|key| self.identity(key)))?;
        self.cache.delete_groups(groups).await
    }

    /// Removes all entries of this namespace, and returns their number. Other namespaces are not affected.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::delete_match`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the operation may be
    /// applied to all, some or none of the partitions.
    pub async fn clear(&self) -> Result<u64, CacheError> {
        self.cache.delete_match(Partition::All, self.pattern()).await
    }

    /// Returns all entries of this namespace. This queries every partition, and is not a snapshot. For a
    /// large map, use [`KeyValue::stream_entries`].
    ///
    /// # Errors
    /// Returns [`CacheError::Term`] if a key cannot be deserialized as `K` or a value as `V`, and otherwise
    /// the same errors as [`Cache::get_by_match_object`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn entries(&self) -> Result<Vec<(K, V)>, CacheError> {
        let records = self.cache.get_by_match_object(Partition::All, self.pattern()).await?;
        records.iter().map(Self::key_and_value).collect()
    }

    /// Returns a stream of this namespace's entries, which reads them by cursor. See [`CacheStream`].
    pub fn stream_entries(&self) -> CacheStream<(K, V)> {
        self.cache.stream(Partition::All, self.pattern(), true, |row| Self::key_and_value(&Record::new(row)))
    }

    /// Returns a stream of this namespace's keys, without transferring the values. See [`CacheStream`].
    pub fn stream_keys(&self) -> CacheStream<K> {
        self.cache.stream(Partition::All, self.pattern(), false, |row| {
            Ok(encoding::decode_key(row.first().unwrap_or(&Term::Nil))?)
        })
    }

    /// Returns all keys of this namespace. This queries every partition, and is not a snapshot.
    ///
    /// # Errors
    /// Returns the same errors as [`KeyValue::entries`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn keys(&self) -> Result<Vec<K>, CacheError> {
        let rows = self.cache.get_by_match(Partition::All, self.pattern()).await?;
        Ok(rows.iter().flatten().map(encoding::decode_key).collect::<Result<_, _>>()?)
    }

    /// Counts the entries of this namespace in the whole cluster. Each partition scans its records for that.
    ///
    /// # Errors
    /// Returns the same errors as [`Cache::count`].
    ///
    /// # Cancel safety
    /// This method is cancel safe: a read has no effect on the cache.
    pub async fn count(&self) -> Result<u64, CacheError> {
        self.cache.count_matching(Some(self.cache.pattern(self.pattern())?)).await
    }

    /// Returns the pattern of this namespace's entries, whose only variable is the key.
    fn pattern(&self) -> Vec<Pattern> {
        let namespace = Pattern::Exact(Term::Str(self.namespace.clone()));
        vec![Pattern::Tuple(vec![namespace, var(1)]), Pattern::Any]
    }
}

#[cfg(test)]
mod tests {
    mod golden;
}
