//! The atomic operations of [`KeyValue`], and loading on a miss.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::KeyValue;
use crate::cache::api::atomic::Swap;
use crate::cache::{CacheError, Record, Term};

impl<K, V> KeyValue<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Sets the value of `key` unless it has one, and returns `true` if it did.
    ///
    /// # Errors
    /// Returns the errors of [`KeyValue::put`] and of [`Cache::put_if_absent`](crate::cache::Cache::put_if_absent).
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn put_if_absent(&self, key: &K, value: &V) -> Result<bool, CacheError> {
        self.cache.put_if_absent(self.entry(self.key(key)?, value)?).await
    }

    /// Sets the value of `key` to `new` if it equals `expected`, and returns `true` if it did. On either side,
    /// `None` stands for no value.
    ///
    /// Values are compared with `==`, not by their encoding.
    ///
    /// # Errors
    /// Returns the same errors as [`KeyValue::update`].
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn compare_and_set(
        &self,
        key: &K,
        expected: Option<&V>,
        new: Option<&V>,
    ) -> Result<bool, CacheError>
    where
        V: PartialEq,
    {
        let key = self.identity(key)?;
        let encode = |value: &V| self.entry(key.key.clone(), value);
        let mut stored = expected.map(encode).transpose()?;
        let new = new.map(encode).transpose()?;
        let deadline = self.cache.options()?.deadline;
        loop {
            let cache = self.cache.until_deadline(deadline)?;
            stored = match cache.swap(&key, stored, new.clone()).await? {
                Swap::Done => return Ok(true),
                Swap::Found(current) => current,
            };
            // Equal values can have different encodings, such as hash sets or two versions of a struct.
            if stored.as_ref().map(Self::value).transpose()?.as_ref() != expected {
                return Ok(false);
            }
        }
    }

    /// Adds `delta` to the integer value of `key`, and returns the result. A missing value counts as 0.
    ///
    /// # Errors
    /// Returns [`CacheError::Term`], and changes nothing, if the result would not fit in both `V` and `i64`.
    /// The other errors are those of [`KeyValue::put_if_absent`].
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
    /// let stock: KeyValue<String, u32> = cache.keyvalue("stock")?;
    /// assert_eq!(stock.increment(&"pears".into(), 3).await?, 3);
    /// assert!(stock.increment(&"pears".into(), -4).await.is_err(), "a u32 cannot be negative");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn increment(&self, key: &K, delta: i64) -> Result<V, CacheError>
    where
        V: TryFrom<i64>,
    {
        let key = self.key(key)?;
        // The range of `V` is that of the widest primitive integer whose bounds convert to it.
        let widest = |bounds: &[i64]| bounds.iter().copied().find(|n| V::try_from(*n).is_ok()).unwrap_or(0);
        let min = widest(&[i64::MIN, i32::MIN.into(), i16::MIN.into(), i8::MIN.into()]);
        let max = widest(&[63, 32, 31, 16, 15, 8, 7].map(|bits| i64::MAX >> (63 - bits)));
        let value = self.cache.add(Record::new([key, Term::Int(0)]), 1, delta, (min, max)).await?;
        V::try_from(value).map_err(|_| self.cache.unexpected_response())
    }

    /// Replaces the value of `key` with `change(value)`, and returns the new value. On either side, `None`
    /// stands for no value.
    ///
    /// `change` runs on this node, and runs again if another write comes in between. Exactly one of its
    /// results is applied. See [`Cache::update`](crate::cache::Cache::update).
    ///
    /// # Errors
    /// Returns the errors of [`KeyValue::get`], [`KeyValue::put`] and
    /// [`Cache::update`](crate::cache::Cache::update).
    ///
    /// # Cancel safety
    /// This method is not cancel safe: if the future is dropped after its first poll, the write may or may
    /// not be applied.
    pub async fn update(
        &self,
        key: &K,
        mut change: impl FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>, CacheError> {
        let key = self.identity(key)?;
        let mut update = self.cache.begin_update(&key).await?;
        loop {
            let value = change(update.current().map(Self::value).transpose()?);
            let record = value.as_ref().map(|value| self.entry(key.key.clone(), value)).transpose()?;
            if update.commit(record).await? {
                return Ok(value);
            }
        }
    }

    /// Returns the value of `key`. If it has none, one caller in the cluster runs its `load` and stores the
    /// result, and the others wait for that. See [`Cache::get_or_load`](crate::cache::Cache::get_or_load).
    ///
    /// # Errors
    /// Returns the errors of [`Cache::get_or_load`](crate::cache::Cache::get_or_load), and [`CacheError::Term`] if
    /// the key or the value cannot be converted.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped while it loads, a waiting caller takes over.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::{CacheConfig, CacheError, KeyValue};
    /// # async fn query_name(id: u32) -> Result<String, CacheError> { Ok(format!("user {id}")) }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// # let cache = muster.cache(CacheConfig::new("shop")).await?;
    /// let names: KeyValue<u32, String> = cache.keyvalue("names")?;
    /// assert_eq!(names.get_or_load(&7, || query_name(7)).await?, "user 7");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_or_load<E, F>(&self, key: &K, load: impl FnOnce() -> F) -> Result<V, E>
    where
        E: From<CacheError>,
        F: Future<Output = Result<V, E>>,
    {
        let key = self.identity(key)?;
        let term = key.key.clone();
        let load_record = || async move {
            let record = self.entry(term, &load().await?).map_err(CacheError::from)?;
            Ok::<_, E>(record)
        };
        let record = self.cache.get_or_load_in(key, load_record).await?;
        Ok(Self::value(&record)?)
    }
}
