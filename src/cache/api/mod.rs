//! [`Cache`], the public handle of a cache, with its lifecycle and status methods.
//!
//! The handle validates arguments, maps each operation to its partitions and passes it to the driver.
//! Replication is implemented in [`crate::cache`].

mod atomic;
mod calls;
mod deletes;
pub(crate) mod keyvalue;
mod load;
#[cfg(feature = "history")]
pub(crate) mod log;
mod options;
mod puts;
mod reads;
mod session;
mod stream;
mod token;
mod ttl;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::cache::driver::{CacheEvents, CacheStats, Caches, HostedCache, report_conflicts};
use crate::cache::node::{PartitionStatus, Readiness};
use crate::cache::store::Loser;
use crate::cache::{CacheConfig, CacheError, PartitionId, Term};
use crate::driver::Driver;
use crate::error::DrainTimeout;
use crate::muster::Muster;
use crate::runtime::coop;
use crate::runtime::timing::FOREVER;
use crate::types::Peer;

pub use keyvalue::KeyValue;
pub use options::{CallOptions, Partition};
pub use reads::LocalScan;
pub use session::Session;
use session::WriteVersions;
pub use stream::CacheStream;
pub use token::SessionToken;
pub use ttl::TimeToLive;

/// A handle to a partitioned, replicated in-memory cache.
///
/// All nodes of a scope that open a cache of the same name share its data. Most programs open it with
/// [`Muster::cache`], wait with [`until_ready`](Self::until_ready), and call [`keyvalue`](Self::keyvalue) for a
/// typed map with [`put`](KeyValue::put), [`get`](KeyValue::get) and [`remove`](KeyValue::remove).
///
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// use muster_router::cache::{CacheConfig, KeyValue};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
/// let cache = muster.cache(CacheConfig::new("users")).await?;
/// cache.until_ready(std::time::Duration::from_secs(10)).await?;
///
/// let ages: KeyValue<String, u32> = cache.keyvalue("ages")?;
/// let ada = "ada".to_string();
/// ages.put(&ada, &36).await?;
/// assert_eq!(ages.get(&ada).await?, Some(36));
/// assert!(ages.remove(&ada).await?);
/// # Ok(())
/// # }
/// ```
///
/// # Choosing a call
/// The operations of `Cache` itself work on [records](crate::cache::Record), which are tuples of terms. Use them
/// for pattern matches, bags, or a partition field other than the key.
///
/// | to | use |
/// |---|---|
/// | write, read or delete one key | [`put`](Self::put), [`get_key`](Self::get_key), [`delete_key`](Self::delete_key) |
/// | do so if the partition field is not the key | [`get_by_key_partition`](Self::get_by_key_partition) and the other `*_by_key_partition` calls; [`get`](Self::get) and [`delete`](Self::delete) take a record instead |
/// | write or delete many keys | [`put_batch`](Self::put_batch), [`delete_keys`](Self::delete_keys), [`delete_batch`](Self::delete_batch), [`delete_all`](Self::delete_all) |
/// | select by pattern | [`get_by_match`](Self::get_by_match) for fields, [`get_by_match_object`](Self::get_by_match_object) for records, [`delete_match`](Self::delete_match) |
/// | read a large result in pages | [`stream_match`](Self::stream_match), [`stream_match_object`](Self::stream_match_object) |
/// | count all records, or fold over those on this node | [`count`](Self::count), [`scan`](Self::scan) |
/// | let records expire | [`put_with_ttl`](Self::put_with_ttl), [`touch`](Self::touch), [`ttl`](Self::ttl) |
/// | keep a counter | [`increment`](Self::increment), [`increment_field`](Self::increment_field) |
/// | write conditionally | [`put_if_absent`](Self::put_if_absent), [`compare_and_set`](Self::compare_and_set), [`compare_and_delete`](Self::compare_and_delete), [`update`](Self::update) |
/// | load a missing key once for the whole cluster | [`get_or_load`](Self::get_or_load) |
/// | read your own writes on another node | [`session`](Self::session), [`session_from`](Self::session_from) |
/// | override a mode, the timeout or the time to live | [`with`](Self::with) |
/// | monitor the cache | [`stats`](Self::stats), [`events`](Self::events), [`on_conflict`](Self::on_conflict), [`readiness`](Self::readiness), [`status`](Self::status); for probes, [`Muster::health`] |
/// | resume partitions that have lost their owners | [`accept_loss`](Self::accept_loss), [`accept_all_losses`](Self::accept_all_losses) |
/// | remove only this cache from this node | [`drain`](Self::drain), then [`close`](Self::close); [`Muster::graceful_shutdown`] covers all caches |
///
/// Any node accepts any operation. It forwards the operation to the partition's primary, or answers a read
/// locally if the read mode allows. The [cache guide](crate::guide::cache) gives the guarantees of each read
/// and write mode. A missing key is an empty result, never an error. An operation times out after the cache's
/// `operation_timeout`, or the [timeout of the handle](CallOptions::timeout).
///
/// The handle is cheap to clone. The cache runs until [`Cache::close`] is called or its scope stops; handles keep
/// neither the cache nor the scope running.
///
/// # Cancel safety
/// Dropping the future of a read has no effect. Dropping the future of a write does not undo it: the write
/// may or may not be applied, and a [`Session`] does not record it.
#[derive(Clone)]
pub struct Cache {
    driver: Arc<Driver>,
    hosted: Arc<HostedCache>,
    options: CallOptions,
    session: Option<Arc<WriteVersions>>,
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache")
            .field("name", &self.name())
            .field("node", self.driver.node.me())
            .field("options", &self.options)
            .field("session", &self.session.is_some())
            .finish_non_exhaustive()
    }
}

/// The error returned by [`Cache::until_ready`] and [`Cache::until`] when the timeout elapses or the cache
/// closes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not ready after {waited:?}: {} of {} partitions have all their owners{}{}",
    .readiness.complete,
    .readiness.partitions,
    describe_blockers(.readiness),
    if *.closed { ", and the cache is closed" } else { "" }
)]
#[non_exhaustive]
pub struct CacheNotReady {
    /// The readiness at the last check.
    pub readiness: Readiness,
    /// True if the cache is closed and can never become ready.
    pub closed: bool,
    /// The timeout that the caller passed. The wait ends earlier if the cache closes.
    pub waited: Duration,
}

/// Describes the peers that prevent readiness, for the error message.
fn describe_blockers(readiness: &Readiness) -> String {
    let named = |what: &str, peers: &[Peer]| match peers {
        [] => String::new(),
        [first] => format!(", {what} {first}"),
        [first, rest @ ..] => format!(", {what} {first} and {} more", rest.len()),
    };
    named("no response from", &readiness.unknown)
        + &named("no progress on the link to", &readiness.suspect)
        + &named("the options differ from those of", &readiness.differs)
}

impl CacheNotReady {
    /// Returns `true` unless the cache is closed.
    pub fn is_retryable(&self) -> bool {
        !self.closed
    }
}

impl Muster {
    /// Opens a cache on this node, which then takes its share of the partitions.
    ///
    /// Opening a cache again with the same options returns a handle to the same cache. Nodes that disagree on
    /// an option that must be equal across the cluster do not share data; a cache event names the option.
    ///
    /// This method does not wait for partitions to move. Until they have, operations are forwarded to the
    /// nodes that hold the data. Wait for [`Cache::until_ready`] before you remove another node. Before
    /// [`Muster::until_ready`] returns, operations may wait for discovery, and fail with [`CacheError::NotActive`].
    ///
    /// # Errors
    /// * [`CacheError::Config`] if an option is invalid or needs larger frames than the transport allows.
    /// * [`CacheError::AlreadyOpen`] if the cache is open on this node with different options.
    /// * [`CacheError::Closed`] if the cache took part in the cluster and was then closed on this node.
    /// * [`CacheError::TooLarge`] if 1024 caches have been opened on this node since the scope started.
    /// * [`CacheError::Draining`] or [`CacheError::Stopped`] if the scope is draining or has stopped.
    ///
    /// # Cancel safety
    /// This method is cancel safe: a call that is dropped opens nothing. It never waits, but may yield once.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::{CacheConfig, CacheError};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let config = CacheConfig::new("baskets").replicas(3);
    /// let baskets = muster.cache(config.clone()).await?;
    /// assert!(muster.cache(config.clone()).await.is_ok(), "the same cache");
    /// let other = muster.cache(config.replicas(2)).await;
    /// assert!(matches!(other, Err(CacheError::AlreadyOpen { .. })));
    /// # drop(baskets);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn cache(&self, config: CacheConfig) -> Result<Cache, CacheError> {
        // Before the cache opens, so that a cancelled call opens nothing.
        coop::spend().await;
        config.validate()?;
        let driver = self.driver().clone();
        let hosted = driver.extension::<Caches>().ok_or(CacheError::Stopped)?.open(&driver, config)?;
        Ok(Cache { driver, hosted, options: CallOptions::default(), session: None })
    }
}

// Status and lifecycle.
impl Cache {
    /// Returns the name of the cache.
    pub fn name(&self) -> &str {
        &self.hosted.config.name
    }

    /// Returns the options that the cache was opened with.
    pub fn config(&self) -> &CacheConfig {
        &self.hosted.config
    }

    /// Returns this node's name and incarnation.
    pub fn peer(&self) -> &Peer {
        self.driver.node.me()
    }

    /// Returns the partition of the records whose partition field equals `term`.
    pub fn partition_of(&self, term: impl Into<Term>) -> PartitionId {
        self.hosted.config.partition_of(&term.into())
    }

    /// Reports whether every partition has its full number of active owners, as far as this node knows.
    ///
    /// **Do not use this as a readiness probe**: one crash makes it fail on all survivors at once, although they
    /// still serve. [`Muster::health`] has the checks for [probes and rollouts](crate::guide::operations#probes).
    ///
    /// A crashed node is detected when its connection breaks, and a silent one when a frame or a ping has had no
    /// answer for [`LinkConfig::suspect_after`](crate::transport::link::LinkConfig::suspect_after) (500 ms by
    /// default). An idle link is pinged every second; on the memory network it carries only a heartbeat every 10 s.
    /// The method visits every partition, so call it about once a second, not for every request.
    ///
    /// On a node that takes part in a merge, a partition counts as incomplete until the merge has finished. A node that
    /// has found no peers is ready alone, unless `expected_nodes` is set; it then waits for more than half of them.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::CacheConfig, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.until_ready(std::time::Duration::from_secs(10)).await?;
    /// assert!(cache.readiness().is_ready());
    /// # Ok(())
    /// # }
    /// ```
    pub fn readiness(&self) -> Readiness {
        self.hosted.readiness(&self.driver)
    }

    /// Waits until [`Readiness::is_ready`] holds: every partition has its full number of active owners.
    ///
    /// # Errors
    /// Returns [`CacheNotReady`] if `timeout` elapses or the cache is closed.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::CacheConfig;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.until_ready(std::time::Duration::from_secs(10)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn until_ready(&self, timeout: Duration) -> Result<(), CacheNotReady> {
        self.until(timeout, Readiness::is_ready).await
    }

    /// Waits until `wanted` returns `true` for the cache's [readiness](Cache::readiness).
    ///
    /// # Errors
    /// Returns [`CacheNotReady`] if `timeout` elapses or the cache is closed.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    pub async fn until(
        &self,
        timeout: Duration,
        mut wanted: impl FnMut(&Readiness) -> bool,
    ) -> Result<(), CacheNotReady> {
        let deadline = Instant::now() + timeout.min(FOREVER);
        coop::spend().await;
        loop {
            let changed = self.hosted.events.changed.notified();
            tokio::pin!(changed);
            // Register before reading the state, so that no change is missed.
            changed.as_mut().enable();
            let readiness = self.readiness();
            let closed = self.is_closed();
            if !closed && wanted(&readiness) {
                return Ok(());
            }
            if closed || timeout_at(deadline, changed).await.is_err() {
                return Err(CacheNotReady { readiness, closed, waited: timeout });
            }
        }
    }

    /// Returns this node's view of one partition, or `None` if `partition` is out of range.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::CacheConfig;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.until_ready(std::time::Duration::from_secs(10)).await?;
    /// let status = cache.status(cache.partition_of("ada")).ok_or("no such partition")?;
    /// assert_eq!(status.primary.as_ref(), Some(cache.peer()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn status(&self, partition: PartitionId) -> Option<PartitionStatus> {
        if partition.get() >= self.config().partitions {
            return None;
        }
        Some(self.hosted.inspect(partition, |node| node.status(partition)))
    }

    /// Returns the cache's counters on this node.
    pub fn stats(&self) -> CacheStats {
        self.hosted.read_stats()
    }

    /// Returns `true` if the cache is closed on this node or its scope has stopped.
    pub fn is_closed(&self) -> bool {
        self.hosted.is_closed() || self.driver.is_stopped()
    }

    /// Subscribes to the cache's events on this node. Earlier events are not replayed.
    ///
    /// Events report conflicts after a network split, changes of a partition's primary or local state, and
    /// peers with different options.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::CacheConfig;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// let mut events = cache.events();
    /// tokio::spawn(async move {
    ///     while let Some(event) = events.recv().await {
    ///         println!("{event:?}");
    ///     }
    /// });
    /// # Ok(())
    /// # }
    /// ```
    pub fn events(&self) -> CacheEvents {
        self.hosted.events.subscribe()
    }

    /// Registers a callback for writes that lose a conflict when a network split heals.
    ///
    /// The callback is called on the node that serves the write's partition, so register it on every node. It
    /// runs in a task of the scope and must not block. A panic in it is caught and counted in
    /// [`CacheStats::panics`]. At most 65,536 conflicts are queued for it; further ones are dropped and
    /// counted in [`CacheStats::events_missed`].
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, cache::CacheConfig, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// cache.on_conflict(|partition, loser| eprintln!("lost in {partition}: {:?}", loser.record));
    /// # Ok(())
    /// # }
    /// ```
    pub fn on_conflict(&self, callback: impl Fn(PartitionId, &Loser) + Send + Sync + 'static) {
        let conflicts = self.hosted.events.conflicts();
        self.driver.tasks.spawn_reply(report_conflicts(conflicts, self.hosted.clone(), callback));
    }

    /// Resumes a stalled partition by giving up the writes that only its unreachable owners have.
    ///
    /// **This can lose data**: the partition continues from the replicas that remain, or empty if there are
    /// none. It is an operator's decision, for a partition that an event or [`Cache::status`] reports as
    /// stalled and whose other owners will not return.
    ///
    /// # Errors
    /// * [`CacheError::TooLarge`] if `partition` is out of range.
    /// * [`CacheError::NoQuorum`] or [`CacheError::NoConsensus`] in write mode `Strong`, if this node's
    ///   consensus group cannot decide now. The call has no effect.
    /// * [`CacheError::Stopped`] if the cache is closed.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::cache::CacheConfig;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// // an event reported this partition as stalled, and its other owners will not return
    /// let partition = cache.partition_of("ada");
    /// cache.accept_loss(partition)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn accept_loss(&self, partition: PartitionId) -> Result<(), CacheError> {
        self.check_open()?;
        self.check_partition(partition)?;
        self.hosted.accept_loss(&self.driver, partition)
    }

    /// Resumes every stalled partition, as [`Cache::accept_loss`] does for one, and makes the reachable nodes this
    /// cache's majority. Call it on any one node.
    ///
    /// **This can lose data.** Partitions that are not stalled keep theirs. The call returns before the
    /// partitions have resumed; wait for them with [`Cache::until_ready`].
    ///
    /// # Errors
    /// * [`CacheError::NoQuorum`] or [`CacheError::NoConsensus`] in write mode `Strong`, if the consensus
    ///   group of some partitions cannot decide now. The other partitions are resumed.
    /// * [`CacheError::Stopped`] if the cache is closed.
    pub fn accept_all_losses(&self) -> Result<(), CacheError> {
        self.check_open()?;
        self.hosted.accept_all_losses(&self.driver)
    }

    /// Hands this node's partitions over to other nodes, and waits until the handover is complete.
    ///
    /// `Ok` means that other nodes have all the data. This node keeps accepting operations and forwards them.
    /// Draining cannot be undone; call [`Cache::close`] afterwards. [`Muster::drain`] drains all caches of
    /// the scope.
    ///
    /// # Errors
    /// Returns [`DrainTimeout`] if `timeout` elapses. It is returned early if no remaining node has the cache
    /// open ([`DrainTimeout::without_taker`]), or if the scope stops or the cache closes first
    /// ([`DrainTimeout::stopped`]).
    ///
    /// # Cancel safety
    /// This method is cancel safe. The drain starts on the first poll and continues if the future is dropped.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::CacheConfig, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let network = Network::new();
    /// # let a = Muster::builder("shop").transport(network.node("a")).start().await?;
    /// # let b = Muster::builder("shop").transport(network.node("b")).start().await?;
    /// let config = CacheConfig::new("users");
    /// let (leaves, stays) = (a.cache(config.clone()).await?, b.cache(config).await?);
    /// stays.until_ready(Duration::from_secs(10)).await?;
    /// leaves.put(record!["ada", 36]).await?;
    /// leaves.drain(Duration::from_secs(30)).await?;
    /// leaves.close();
    /// assert_eq!(stays.get_key("ada").await?.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drain(&self, timeout: Duration) -> Result<(), DrainTimeout> {
        self.hosted.drain(&self.driver);
        let deadline = Instant::now() + timeout.min(FOREVER);
        loop {
            let pulse = self.driver.pulse.notified();
            tokio::pin!(pulse);
            pulse.as_mut().enable();
            if self.hosted.is_handed_over() {
                return Ok(());
            }
            let name = vec![self.name().to_owned()];
            if self.is_closed() {
                return Err(DrainTimeout::new(Vec::new()).with_caches(name).with_stopped());
            }
            let alone = self.hosted.has_no_taker();
            if alone || timeout_at(deadline, pulse).await.is_err() {
                let timeout = DrainTimeout::new(Vec::new()).with_caches(name.clone());
                return Err(if alone { timeout.with_nobody_for(name) } else { timeout });
            }
        }
    }

    /// Closes the cache on this node, for all handles.
    ///
    /// The other nodes take over its partitions as if this node had crashed, so writes that only this node
    /// has are lost; call [`Cache::drain`] first to avoid that. Operations on this node then fail with
    /// [`CacheError::Stopped`], and writes in flight with [`CacheError::Interrupted`].
    ///
    /// The cache cannot be reopened on this node until the scope is restarted. Under the same incarnation,
    /// peers would mistake the new, empty replica for the old one and rely on promises that it has forgotten.
    /// The exception is a cache that never took part, for example because its options differed from the
    /// cluster's.
    pub fn close(&self) {
        if let Some(caches) = self.driver.extension::<Caches>() {
            caches.close_one(&self.driver, &self.hosted);
        }
    }

    fn check_open(&self) -> Result<(), CacheError> {
        if self.is_closed() {
            return Err(CacheError::Stopped);
        }
        match self.driver.shut_out_by() {
            Some(nodes) => Err(CacheError::NeedsUpgrade { feature: "this cache".to_owned(), nodes }),
            None => Ok(()),
        }
    }

    fn check_partition(&self, partition: PartitionId) -> Result<(), CacheError> {
        let given = u64::from(partition.get());
        let partitions = u64::from(self.config().partitions);
        if given < partitions {
            return Ok(());
        }
        let what = "the partition".into();
        let option = "partitions".into();
        Err(CacheError::TooLarge { what, given, max: partitions - 1, option })
    }
}
