//! Per-handle overrides of a cache's options, and the partition selector of pattern operations.

use std::time::Duration;

use crate::cache::{CacheConfig, CacheError, PartitionId, ReadMode, Term, WriteMode};
use crate::config::{ConfigError, within};

/// Overrides of a cache's write mode, read mode, timeout and time to live. See
/// [`Cache::with`](super::Cache::with).
///
/// The overrides are validated when an operation uses them; an invalid one fails the operation with
/// [`CacheError::Config`].
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// use std::time::Duration;
/// use muster_router::cache::{CacheConfig, CallOptions, ReadMode, WriteMode};
/// use muster_router::record;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
/// let cache = muster.cache(CacheConfig::new("users")).await?;
/// let fast = cache.with(CallOptions::new().write_mode(WriteMode::Async).read_mode(ReadMode::Local));
/// fast.put(record!["ada", 36]).await?;
/// let patient = cache.with(CallOptions::new().timeout(Duration::from_secs(60)));
/// assert_eq!(patient.get_key("ada").await?.len(), 1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallOptions {
    write_mode: Option<WriteMode>,
    read_mode: Option<ReadMode>,
    timeout: Option<Duration>,
    ttl: Option<Option<Duration>>,
}

impl CallOptions {
    /// Creates options that override nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the write mode, which determines when a write is acknowledged.
    ///
    /// `Strong` is a property of the whole cache. It cannot be requested from a cache of another mode, and a
    /// `Strong` cache allows no weaker mode.
    #[must_use]
    pub fn write_mode(mut self, mode: WriteMode) -> Self {
        self.write_mode = Some(mode);
        self
    }

    /// Sets the read mode, which determines the replicas that may answer a read.
    #[must_use]
    pub fn read_mode(mut self, mode: ReadMode) -> Self {
        self.read_mode = Some(mode);
        self
    }

    /// Sets the timeout of each operation, including forwarding and retries. Range: 1 ms to 10 minutes.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the time to live of the records written, or with `None` writes them without one. Range: 1 ms to
    /// 100 years. The [rules for expiry](crate::cache#expiry) say which writes keep an existing deadline.
    #[must_use]
    pub fn ttl(mut self, ttl: impl Into<Option<Duration>>) -> Self {
        self.ttl = Some(ttl.into());
        self
    }

    /// Returns the time to live of a write: the override if one is set, even to `None`, and otherwise the cache's.
    pub(super) fn resolve_ttl(&self, config: &CacheConfig) -> Option<Duration> {
        self.ttl.unwrap_or(config.ttl)
    }

    /// Merges two sets of overrides; those in `later` win.
    pub(super) fn merge(self, later: Self) -> Self {
        Self {
            write_mode: later.write_mode.or(self.write_mode),
            read_mode: later.read_mode.or(self.read_mode),
            timeout: later.timeout.or(self.timeout),
            ttl: later.ttl.or(self.ttl),
        }
    }

    /// Returns the read mode for a read that the local replica may answer at once, or `None` if other overrides need
    /// validation by [`Self::resolve`].
    pub(super) fn fast_path_read_mode(&self, config: &CacheConfig) -> Option<ReadMode> {
        if self.write_mode.is_some() || self.timeout.is_some() {
            return None;
        }
        Some(self.read_mode.unwrap_or(config.read_mode))
    }

    /// Validates the overrides and returns the effective write mode, read mode and timeout.
    pub(super) fn resolve(
        &self,
        config: &CacheConfig,
    ) -> Result<(WriteMode, ReadMode, Duration), CacheError> {
        let write_mode = self.write_mode.unwrap_or(config.write_mode);
        let is_call_strong = write_mode == WriteMode::Strong;
        let is_cache_strong = config.write_mode == WriteMode::Strong;
        if is_call_strong != is_cache_strong {
            return Err(CacheError::Config(ConfigError::OutOfRange {
                option: "write_mode",
                given: format!("{write_mode} for one call"),
                allowed: if is_cache_strong { "strong (the mode of the cache)" } else { "async, sync" }
                    .into(),
            }));
        }
        let read_mode = self.read_mode.unwrap_or(config.read_mode);
        if let Some(timeout) = self.timeout {
            within("timeout", timeout, Duration::from_millis(1)..=Duration::from_secs(600))?;
        }
        Ok((write_mode, read_mode, self.timeout.unwrap_or(config.operation_timeout)))
    }
}

/// The partitions that a pattern operation or a scan visits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Partition {
    /// The partition of the records whose partition field equals this term.
    ///
    /// This selects a partition and is not a filter: other records in the same partition are visited too.
    Of(Term),
    /// All partitions. If some do not respond, the operation fails with [`CacheError::Partial`], which
    /// carries the results of the others.
    All,
}

impl Partition {
    /// Selects the partition of the records whose partition field equals `term`.
    ///
    /// # Examples
    /// ```
    /// use muster_router::cache::{Partition, Term};
    /// assert_eq!(Partition::of("London"), Partition::Of(Term::from("London")));
    /// ```
    pub fn of(term: impl Into<Term>) -> Self {
        Self::Of(term.into())
    }

    /// Returns the selected partitions. If the pattern fixes the partition field to `exact`, only that term's
    /// partition can match, so the others are left out.
    pub(super) fn select(
        &self,
        config: &CacheConfig,
        exact: Option<&Term>,
    ) -> Result<Vec<PartitionId>, CacheError> {
        let exact = exact.map(|term| config.partition_of(term));
        match self {
            Partition::Of(term) => {
                term.check()?;
                let id = config.partition_of(term);
                Ok(if exact.is_none_or(|exact| exact == id) { vec![id] } else { Vec::new() })
            }
            Partition::All => Ok(match exact {
                Some(exact) => vec![exact],
                None => PartitionId::all(config.partitions).collect(),
            }),
        }
    }
}
