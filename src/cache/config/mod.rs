//! Cache configuration: [`CacheConfig`], the table kinds, and the read and write modes.
//!
//! Each option documents its range and default. The options are validated when the cache is opened, and those
//! that determine data placement are compared with every peer before any data is exchanged.

mod modes;
mod terms;

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Deserialize;

use super::error::CacheError;
use super::kind::CacheKind;
use super::logs::LogOptions;
use super::partition::PartitionId;
use super::pattern::{PatternError, RecordPattern};
use super::term::{Record, Term};
use crate::config::link_defaults::{IsSet, LinkTimes};
use crate::config::{Config, ConfigError, at_most, input, output, within};
use crate::types::Peer;

pub use modes::{LossPolicy, ReadMode, Table, WriteMode};
pub use terms::CacheTerms;
use terms::Difference;

/// The configuration of a cache.
///
/// Start with [`CacheConfig::new`] and override options with the setters of the same name. Opening the cache
/// calls [`CacheConfig::validate`].
///
/// It can be deserialized from a configuration file, [like `Config`](crate::Config#configuration-files).
///
/// Some options **must match on all nodes**. Peers compare them when they connect. Nodes that disagree
/// exchange no data and report [`CacheError::ConfigMismatch`] with both values.
///
/// # Examples
/// ```
/// use muster_router::cache::{CacheConfig, Table};
/// let config = CacheConfig::new("sessions").table(Table::OrderedSet).replicas(3).min_copies(2);
/// config.validate()?;
/// # Ok::<(), muster_router::ConfigError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct CacheConfig {
    /// The name of the cache within its scope. Nodes that open the same name share the same data.
    ///
    /// Range: 1 to 255 bytes, without NUL bytes. Default: `"cache"`.
    pub name: String,
    /// The zero-based index of the record field that holds the key.
    ///
    /// Range: 0 to 1023. Default: 0. **Must match on all nodes.**
    #[serde(deserialize_with = "input::number")]
    pub key_field: usize,
    /// The zero-based index of the record field that determines the partition.
    ///
    /// Use a field other than the key to keep related records on one node. Keys are then unique only within a
    /// partition.
    ///
    /// Range: 0 to 1023. Default: 0. **Must match on all nodes.**
    #[serde(deserialize_with = "input::number")]
    pub partition_field: usize,
    /// The number of fields that every record must have, or `None` to allow records of different lengths.
    ///
    /// Range: greater than `key_field` and `partition_field`, up to 1024. Default: `None`. **Must match on
    /// all nodes.**
    #[serde(deserialize_with = "input::optional_number")]
    pub arity: Option<usize>,
    /// The kind of table, which determines how many records a key can have.
    ///
    /// Default: [`Table::Set`]. **Must match on all nodes.**
    pub table: Table,
    /// The number of partitions. It cannot be changed while the cache holds data.
    ///
    /// A partition is the unit of rebalancing, and a pattern match holds a lock while it scans one. Choose at
    /// least ten per node for the largest cluster that you expect.
    ///
    /// Range: 1 to 65,536. Default: 256. **Must match on all nodes.**
    #[serde(deserialize_with = "input::number")]
    pub partitions: u32,
    /// The number of nodes that store each partition, including the primary.
    ///
    /// With 2 replicas the data survives one crash. With 3, a majority also remains available after one
    /// crash.
    ///
    /// Range: 1 to 16. Default: 2. **Must match on all nodes.**
    #[serde(deserialize_with = "input::number")]
    pub replicas: usize,
    /// When writes are acknowledged.
    ///
    /// Individual calls can switch between `Async` and `Sync`. [`WriteMode::Strong`] cannot be selected or
    /// overridden per call, and its use **must match on all nodes**.
    ///
    /// Default: [`WriteMode::Sync`].
    pub write_mode: WriteMode,
    /// Which replica answers reads. Individual calls can override it.
    ///
    /// Default: [`ReadMode::Primary`].
    pub read_mode: ReadMode,
    /// The minimum number of owners that must be reachable for a write to start, in every write mode. A
    /// `Sync` write also waits for at least this many owners to confirm it.
    ///
    /// Range: 1 to `replicas`. Default: 1.
    #[serde(deserialize_with = "input::number")]
    pub min_copies: usize,
    /// The intended size of the cluster. Outside `Strong` mode, prefer
    /// [`require_majority`](Self#structfield.require_majority), which follows the cluster's size.
    ///
    /// When it is set, a side of a network split with at most half of these nodes rejects `Sync` writes, and
    /// a partition starts empty only if a majority of these nodes hold no replica of it.
    ///
    /// [`WriteMode::Strong`] requires a value of at least `2 * replicas - 1`. A `Strong` cache serves nothing
    /// until this many nodes have connected, and the cluster must stay below twice this size.
    ///
    /// Range: `replicas` to 1024. Default: `None`. **Must match on all nodes.**
    #[serde(deserialize_with = "input::optional_number")]
    pub expected_nodes: Option<usize>,
    /// Whether a partition that has lost too many owners continues by itself or waits for an operator. The
    /// node that would continue it applies its own setting.
    ///
    /// Default: [`LossPolicy::Auto`].
    pub loss_policy: LossPolicy,
    /// How long a node that is out of the view keeps its vote in the cache's majority. With `require_majority(false)`,
    /// or a [`LossPolicy`] of `Majority` or `AnySide`, a partition also continues without such an owner after this time.
    ///
    /// Choose a value longer than the network interruptions that should be waited out. The partitions that
    /// depend on the owner are unavailable for at least this long.
    ///
    /// Range: 100 ms to 7 days. Default: 10 s.
    #[serde(with = "input::duration")]
    pub loss_grace: Duration,
    /// The time for which a tombstone records a delete. A tombstone is also kept until all owners have it. A partition
    /// that is short of space, or has many that no owner needs, [purges earlier](crate::cache#tombstones).
    ///
    /// A minority keeps a tombstone for longer if the other side of the split may have the deleted record.
    ///
    /// Range: 1 s to 7 days. Default: 10 min.
    #[serde(with = "input::duration")]
    pub tombstone_ttl: Duration,
    /// The rate, in bytes per second, at which a node sends data to fill other nodes' replicas after a change
    /// of owners. The limit covers all partitions of the cache together.
    ///
    /// Choose about a quarter of the network bandwidth, because the cache keeps serving during a transfer.
    ///
    /// Range: 64 KiB to 1 TiB. Default: 64 MiB.
    #[serde(deserialize_with = "input::rate")]
    pub transfer_rate: u64,
    /// The time limit for one operation, including forwarding and retries.
    ///
    /// Range: 1 ms to 10 min. Default: 5 s, or [more on slower
    /// links](crate::guide::timeouts#defaults-that-follow-the-links), such as 7 s on NATS.
    #[serde(with = "input::duration")]
    pub operation_timeout: Duration,
    /// The maximum encoded size of a record, in bytes.
    ///
    /// A rolling restart can change it. While the nodes differ, a put must fit the limits of the caller's node
    /// and of the primary. Stored records are kept whatever their size.
    ///
    /// Range: 16 bytes to 64 MiB. Default: 1 MiB.
    #[serde(deserialize_with = "input::bytes")]
    pub max_record_len: usize,
    /// The maximum number of records or keys in one batch.
    ///
    /// Range: 1 to 1,048,576. Default: 65,536.
    #[serde(deserialize_with = "input::number")]
    pub max_batch_records: usize,
    /// The maximum size of a partition, in bytes. Each record and tombstone counts with its encoded size plus
    /// 128 bytes.
    ///
    /// A put that would exceed the limit fails with [`CacheError::TooLarge`]. In a `Strong` cache, a put
    /// fails with [`CacheError::Busy`] while it and the writes in flight might together exceed the limit.
    ///
    /// Range: `max_record_len` to 1 TiB. Default: 1 GiB.
    #[serde(deserialize_with = "input::bytes")]
    pub max_partition_bytes: u64,
    /// The maximum size, in bytes, of the log that a node keeps per partition for lagging replicas. A replica
    /// that falls further behind receives a snapshot instead.
    ///
    /// Entries that all replicas have are normally dropped at the next write, and otherwise within a minute.
    /// While an owner is missing and has not been given up, an eighth of this size is retained for it, so choose
    /// eight times the volume written to a partition during a short outage.
    ///
    /// Range: `max_record_len` to 1 GiB. Default: 4 MiB.
    #[serde(deserialize_with = "input::bytes")]
    pub max_log_bytes: usize,
    /// The target size of a snapshot chunk, in bytes. A larger record is sent as a chunk of its own.
    ///
    /// Range: 1 KiB to 16 MiB. Default: 256 KiB.
    #[serde(deserialize_with = "input::bytes")]
    pub chunk_bytes: usize,
    /// The maximum number of this node's operations that can be in flight at once. Further operations fail
    /// with [`CacheError::Busy`].
    ///
    /// Range: 1 to 1,048,576. Default: 65,536.
    #[serde(deserialize_with = "input::number")]
    pub max_pending: usize,
    /// The time to live of the records that this node writes, or `None` if they do not expire.
    /// [`CallOptions::ttl`](super::CallOptions::ttl) overrides it. See the
    /// [rules for expiry](crate::cache#expiry).
    ///
    /// Range: 1 ms to 100 years. Default: `None`.
    #[serde(with = "input::optional_duration")]
    pub ttl: Option<Duration>,
    /// The heap memory, in bytes, above which this node has keys evicted, or `None` for no eviction. It
    /// covers the records, tombstones, logs and indexes of all replicas on the node, and may differ between
    /// nodes. See the [rules for eviction](crate::cache#memory-and-eviction).
    ///
    /// Range: at least `max_record_len` and 12 KiB per partition (3 MiB by default), up to 16 TiB. Default:
    /// `None`.
    #[serde(deserialize_with = "input::optional_bytes")]
    pub max_memory: Option<u64>,
    /// What a node outside the [majority](crate::guide::failures#the-majority) does. A rolling restart can change it.
    ///
    /// * Unset, it refuses writes, and all reads but `Local` ones, with [`CacheError::NoQuorum`]. A network split then
    ///   loses no acknowledged `Sync` write or atomic operation. The node continues when the absent nodes return or
    ///   restart, or at [`Muster::accept_loss`](crate::Muster::accept_loss). A
    ///   [read lease](crate::guide::timeouts#the-read-lease) keeps a paused or cut-off node from serving stale reads
    ///   before it has noticed the fault.
    /// * `true` is the same, but ignores the node's
    ///   [`accept_replacements`](crate::Config#structfield.accept_replacements).
    /// * `false` lets it [keep serving](crate::guide::failures#letting-a-minority-serve), without a read lease. Use that
    ///   only for data that may be lost.
    ///
    /// Unset means `false` with [`LossPolicy::AnySide`], and in a `Strong` cache, which has a majority of its own.
    ///
    /// Default: unset, which is not serialized.
    #[serde(deserialize_with = "input::optional_switch")]
    pub require_majority: Option<bool>,
    /// The options of the history that this cache stores, if it stores one.
    #[serde(skip)]
    pub(crate) logs: LogOptions,
    /// The node's `accept_replacements`, once the cache is open.
    #[serde(skip)]
    pub(crate) node_accepts_replacements: bool,
    #[serde(skip)]
    pub(crate) is_timeout_set: IsSet,
}

output::serialize_options! {
    CacheConfig {
        name,
        key_field,
        partition_field,
        arity,
        table,
        partitions,
        replicas,
        write_mode,
        read_mode,
        min_copies,
        expected_nodes,
        loss_policy,
        loss_grace: output::duration,
        tombstone_ttl: output::duration,
        transfer_rate,
        operation_timeout: output::duration,
        max_record_len,
        max_batch_records,
        max_partition_bytes,
        max_log_bytes,
        chunk_bytes,
        max_pending,
        ttl: output::duration,
        max_memory,
        require_majority,
    },
    unset: require_majority,
    skip: logs, node_accepts_replacements, is_timeout_set
}

impl Default for CacheConfig {
    fn default() -> Self {
        Self {
            name: "cache".into(),
            key_field: 0,
            partition_field: 0,
            arity: None,
            table: Table::Set,
            partitions: 256,
            replicas: 2,
            write_mode: WriteMode::Sync,
            read_mode: ReadMode::Primary,
            min_copies: 1,
            expected_nodes: None,
            loss_policy: LossPolicy::Auto,
            loss_grace: Duration::from_secs(10),
            tombstone_ttl: Duration::from_secs(600),
            transfer_rate: 64 << 20,
            operation_timeout: OPERATION_TIMEOUT,
            max_record_len: 1 << 20,
            max_batch_records: 1 << 16,
            max_partition_bytes: 1 << 30,
            max_log_bytes: 4 << 20,
            chunk_bytes: 256 << 10,
            max_pending: 1 << 16,
            ttl: None,
            max_memory: None,
            require_majority: None,
            logs: LogOptions::default(),
            node_accepts_replacements: false,
            is_timeout_set: IsSet(false),
        }
    }
}

/// The allowed length of a cache name, in bytes.
pub(crate) const NAME_LEN: RangeInclusive<usize> = 1..=255;
const FIELD: RangeInclusive<usize> = 0..=1023;
const ARITY: RangeInclusive<usize> = 1..=1024;
const PARTITIONS: RangeInclusive<u32> = 1..=65_536;
const REPLICAS: RangeInclusive<usize> = 1..=16;
const NODES: RangeInclusive<usize> = 1..=1024;
const RECORD_LEN: RangeInclusive<usize> = 16..=64 << 20;
const LOG_BYTES: RangeInclusive<usize> = 16..=1 << 30;
const COUNT_LIMIT: RangeInclusive<usize> = 1..=1 << 20;
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_OPERATION_TIMEOUT: Duration = Duration::from_secs(600);
const TEBIBYTE: u64 = 1 << 40;
/// The bytes of replication state per partition that a node holds, apart from its data.
pub(super) const PARTITION_BYTES: u64 = 6 << 10;

macro_rules! setters {
    ($($field:ident: $type:ty),* $(,)?) => {
        impl CacheConfig {
            $(
                #[doc = concat!("Sets [`CacheConfig::", stringify!($field), "`](CacheConfig#structfield.", stringify!($field), ").")]
                #[must_use]
                pub fn $field(mut self, $field: $type) -> Self {
                    self.$field = $field;
                    self
                }
            )*
        }
    };
}

setters! {
    key_field: usize,
    partition_field: usize,
    arity: Option<usize>,
    table: Table,
    partitions: u32,
    replicas: usize,
    write_mode: WriteMode,
    read_mode: ReadMode,
    min_copies: usize,
    expected_nodes: Option<usize>,
    loss_policy: LossPolicy,
    loss_grace: Duration,
    tombstone_ttl: Duration,
    transfer_rate: u64,
    max_record_len: usize,
    max_batch_records: usize,
    max_partition_bytes: u64,
    max_log_bytes: usize,
    chunk_bytes: usize,
    max_pending: usize,
    ttl: Option<Duration>,
    max_memory: Option<u64>,
}

/// Checks the time to live of a cache or of a write.
pub(crate) fn check_ttl(ttl: Option<Duration>) -> Result<(), ConfigError> {
    let range = Duration::from_millis(1)..=Duration::from_secs(100 * 365 * 86_400);
    ttl.map_or(Ok(()), |ttl| within("ttl", ttl, range))
}

/// Returns the error for an option whose value is not among the `allowed` names.
fn one_of(option: &'static str, given: &str, allowed: &str) -> ConfigError {
    ConfigError::OutOfRange { option, given: format!("{given:?}"), allowed: format!("one of {allowed}") }
}

impl CacheConfig {
    /// Creates a configuration with the given name and default options.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Sets [`CacheConfig::operation_timeout`](CacheConfig#structfield.operation_timeout).
    #[must_use]
    pub fn operation_timeout(self, operation_timeout: Duration) -> Self {
        Self { operation_timeout, is_timeout_set: IsSet(true), ..self }
    }

    /// Sets [`CacheConfig::require_majority`](CacheConfig#structfield.require_majority).
    #[must_use]
    pub fn require_majority(self, require_majority: bool) -> Self {
        Self { require_majority: Some(require_majority), ..self }
    }

    /// Checks that every option is in range and that the options are consistent with each other.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first invalid option, with its name, its value and the allowed
    /// values.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_name()?;
        within("key_field", self.key_field, FIELD)?;
        within("partition_field", self.partition_field, FIELD)?;
        if let Some(arity) = self.arity {
            within("arity", arity, ARITY)?;
        }
        within("partitions", self.partitions, PARTITIONS)?;
        within("replicas", self.replicas, REPLICAS)?;
        if self.write_mode == WriteMode::Strong && !cfg!(feature = "consensus") {
            return Err(one_of(
                "write_mode",
                "strong",
                "async, sync (strong requires the `consensus` feature)",
            ));
        }
        within("min_copies", self.min_copies, REPLICAS)?;
        if let Some(nodes) = self.expected_nodes {
            within("expected_nodes", nodes, NODES)?;
        }
        within(
            "tombstone_ttl",
            self.tombstone_ttl,
            Duration::from_secs(1)..=Duration::from_secs(7 * 86_400),
        )?;
        within("loss_grace", self.loss_grace, Duration::from_millis(100)..=Duration::from_secs(7 * 86_400))?;
        within("transfer_rate", self.transfer_rate, 64 << 10..=TEBIBYTE)?;
        within(
            "operation_timeout",
            self.operation_timeout,
            Duration::from_millis(1)..=Duration::from_secs(600),
        )?;
        within("max_record_len", self.max_record_len, RECORD_LEN)?;
        within("max_batch_records", self.max_batch_records, COUNT_LIMIT)?;
        within("max_partition_bytes", self.max_partition_bytes, 16..=TEBIBYTE)?;
        within("max_log_bytes", self.max_log_bytes, LOG_BYTES)?;
        within("chunk_bytes", self.chunk_bytes, 1 << 10..=16 << 20)?;
        within("max_pending", self.max_pending, COUNT_LIMIT)?;
        check_ttl(self.ttl)?;
        if let Some(max) = self.max_memory {
            within("max_memory", max, 16..=16 * TEBIBYTE)?;
        }
        self.validate_pairs()
    }

    fn validate_name(&self) -> Result<(), ConfigError> {
        let length = self.name.len();
        let option = "name";
        if !NAME_LEN.contains(&length) {
            let given = format!("{length} bytes long");
            let allowed = "1 to 255 bytes".into();
            return Err(ConfigError::OutOfRange { option, given, allowed });
        }
        if self.name.contains('\0') {
            let given = format!("{:?}", self.name);
            let allowed = "text without a zero byte".into();
            return Err(ConfigError::OutOfRange { option, given, allowed });
        }
        Ok(())
    }

    /// Checks the constraints that involve two options.
    fn validate_pairs(&self) -> Result<(), ConfigError> {
        if let Some(arity) = self.arity {
            // Field indices are zero-based.
            let last = ("arity - 1", arity.saturating_sub(1));
            at_most(("key_field", self.key_field), last, "records must contain the key field")?;
            at_most(
                ("partition_field", self.partition_field),
                last,
                "records must contain the partition field",
            )?;
        }
        let replicas = ("replicas", self.replicas);
        at_most(("min_copies", self.min_copies), replicas, "otherwise no write could ever start")?;
        if self.write_mode == WriteMode::Strong {
            // The consensus group must tolerate as many crashes as the data does. Nothing is stored on disk,
            // so a node can distinguish a new cluster from one side of a split only if it knows the cluster
            // size.
            let voters = self.replicas.saturating_mul(2).saturating_sub(1);
            let Some(nodes) = self.expected_nodes else {
                let given = "none".into();
                let allowed = format!("{voters} to 1024 with write_mode strong");
                return Err(ConfigError::OutOfRange { option: "expected_nodes", given, allowed });
            };
            let voters = ("2 * replicas - 1", voters);
            at_most(
                voters,
                ("expected_nodes", nodes),
                "strong writes require a majority of voters after replicas - 1 crashes",
            )?;
        }
        if let Some(nodes) = self.expected_nodes {
            at_most(replicas, ("expected_nodes", nodes), "each replica requires a separate node")?;
        }
        let fits = "otherwise a record of the maximum size would not fit";
        at_most(("max_record_len", self.max_record_len), ("max_log_bytes", self.max_log_bytes), fits)?;
        let record = ("max_record_len", self.max_record_len as u64);
        if let Some(max) = self.max_memory {
            at_most(record, ("max_memory", max), fits)?;
            at_most(
                ("12 KiB * partitions", 2 * PARTITION_BYTES * u64::from(self.partitions)),
                ("max_memory", max),
                "otherwise empty partitions would take more than half of the limit",
            )?;
        }
        at_most(record, ("max_partition_bytes", self.max_partition_bytes), fits)
    }

    /// Returns `true` if a node outside the majority refuses calls.
    #[inline]
    pub(crate) fn needs_majority(&self) -> bool {
        self.require_majority
            .unwrap_or(self.write_mode != WriteMode::Strong && self.loss_policy != LossPolicy::AnySide)
    }

    /// Returns `true` unless the options rule out that two sides continue one partition. A peer may accept replacements
    /// although this node does not.
    pub(crate) fn may_have_rivals(&self) -> bool {
        self.require_majority != Some(true)
    }

    /// Returns `true` if a minority continues once new nodes have replaced the absent ones.
    pub(crate) fn accepts_replacements(&self) -> bool {
        self.may_have_rivals() && (self.node_accepts_replacements || !self.needs_majority())
    }

    /// Returns `true` if the majority restarts a partition once new nodes have replaced its owners. A history's always
    /// does, because its subscribers are told, and a heal appends the old messages.
    pub(crate) fn accepts_replaced_owners(&self) -> bool {
        let is_history = CacheKind::of(&self.name) == CacheKind::Logs;
        self.awaits_absent_owners()
            && self.may_have_rivals()
            && (self.node_accepts_replacements || is_history)
    }

    /// Completes the options with what depends on the node that opens the cache.
    pub(crate) fn adapt_to(&mut self, node: &Config, links: LinkTimes) {
        self.node_accepts_replacements = node.accept_replacements;
        let needed = links.call_timeout().min(MAX_OPERATION_TIMEOUT);
        self.is_timeout_set.raise_default(&mut self.operation_timeout, OPERATION_TIMEOUT, needed);
    }

    /// Returns `true` if no grace period lets a partition continue without owners that may still be running.
    pub(crate) fn awaits_absent_owners(&self) -> bool {
        self.needs_majority() && self.loss_policy == LossPolicy::Auto
    }

    /// Returns `true` if the loss policy lets a partition continue without an operator.
    pub(crate) fn continues_after_loss(&self) -> bool {
        match self.loss_policy {
            LossPolicy::Auto => {
                // The subscribers of a history learn of a loss by a reset, so it need not wait for an operator.
                let is_unsized =
                    self.expected_nodes.is_none() || CacheKind::of(&self.name) == CacheKind::Logs;
                self.write_mode != WriteMode::Strong && self.min_copies == 1 && is_unsized
            }
            LossPolicy::Wait => false,
            LossPolicy::Majority | LossPolicy::AnySide => true,
        }
    }

    /// Returns `true` if a stalled partition, which has too few owners left for a takeover, may continue without an
    /// operator when a remaining owner drains. Further waiting would lose that owner's replica too.
    pub(crate) fn continues_on_drain(&self) -> bool {
        self.loss_policy == LossPolicy::Auto && self.write_mode != WriteMode::Strong
    }

    /// Returns one partition's share of `max_memory`.
    pub(crate) fn memory_per_partition(&self) -> Option<u64> {
        Some(self.max_memory? / u64::from(self.partitions.max(1)))
    }

    /// Returns the size of a majority of `replicas` owners.
    pub fn majority(&self) -> usize {
        self.replicas / 2 + 1
    }

    /// Checks that a record can be stored in this cache.
    ///
    /// # Errors
    /// * [`CacheError::RecordTooShort`] if the record lacks the key field or the partition field.
    /// * [`CacheError::Arity`] if `arity` is set and the record has a different number of fields.
    /// * [`CacheError::Term`] if the record contains NaN or is nested too deeply.
    /// * [`CacheError::TooLarge`] if its encoding is longer than `max_record_len`.
    pub fn check_record(&self, record: &Record) -> Result<(), CacheError> {
        self.checked_partition(record).map(drop)
    }

    /// Validates a record as [`Self::check_record`] does and returns its partition.
    pub(crate) fn checked_partition(&self, record: &Record) -> Result<PartitionId, CacheError> {
        let partition = PartitionId::of_record(record, self.partition_field, self.partitions)?;
        if record.len() <= self.key_field {
            return Err(self.lacks_key(record));
        }
        if let Some(allowed) = self.arity.filter(|arity| *arity != record.len()) {
            return Err(CacheError::Arity { given: record.len(), allowed });
        }
        record.check()?;
        let given = record.encoded_len() as u64;
        let max = self.max_record_len as u64;
        if given > max {
            let what = "the record in bytes".into();
            let option = "max_record_len".into();
            return Err(CacheError::TooLarge { what, given, max, option });
        }
        Ok(partition)
    }

    /// Returns the key and the partition of a record, without validating it.
    ///
    /// # Errors
    /// Returns [`CacheError::RecordTooShort`] if the record lacks the key field or the partition field.
    pub fn key_and_partition<'a>(&self, record: &'a Record) -> Result<(&'a Term, PartitionId), CacheError> {
        let partition = PartitionId::of_record(record, self.partition_field, self.partitions)?;
        let key = record.get(self.key_field).ok_or_else(|| self.lacks_key(record))?;
        Ok((key, partition))
    }

    fn lacks_key(&self, record: &Record) -> CacheError {
        CacheError::RecordTooShort { given: record.len(), field: self.key_field, option: "key_field".into() }
    }

    /// Returns the partition of the records whose partition field equals `term`.
    pub fn partition_of(&self, term: &Term) -> PartitionId {
        PartitionId::of(term, self.partitions)
    }

    /// Returns the partition of a key, in a cache that is partitioned by key.
    ///
    /// # Errors
    /// Returns [`CacheError::KeyIsNotPartition`] if `key_field` and `partition_field` differ.
    pub fn partition_of_key(&self, key: &Term) -> Result<PartitionId, CacheError> {
        let key_field = self.key_field;
        let partition_field = self.partition_field;
        if key_field == partition_field {
            Ok(self.partition_of(key))
        } else {
            Err(CacheError::KeyIsNotPartition { key_field, partition_field })
        }
    }

    /// Checks that a pattern has a valid number of fields for this cache.
    ///
    /// # Errors
    /// * [`PatternError::TooShort`] if the pattern lacks the key field or the partition field.
    /// * [`PatternError::Arity`] if `arity` is set and the pattern has a different number of fields.
    pub fn check_pattern(&self, pattern: &RecordPattern) -> Result<(), PatternError> {
        pattern.reaches(self.key_field, "key_field")?;
        pattern.reaches(self.partition_field, "partition_field")?;
        match self.arity {
            Some(arity) if arity != pattern.arity() => {
                Err(PatternError::Arity { given: pattern.arity(), held: vec![arity] })
            }
            _ => Ok(()),
        }
    }

    /// Returns the options that must match on all nodes, in the form that peers exchange in their handshake.
    pub(crate) fn terms(&self) -> CacheTerms {
        CacheTerms::of(self)
    }

    /// Returns the first option that differs from `other`, as its name, this value and the other value.
    pub(crate) fn difference(&self, other: &Self) -> Option<(&'static str, String, String)> {
        // Destructuring without `..` makes a newly added field a compile error here.
        let Self {
            name,
            key_field,
            partition_field,
            arity,
            table,
            partitions,
            replicas,
            write_mode,
            read_mode,
            min_copies,
            expected_nodes,
            loss_policy,
            loss_grace,
            tombstone_ttl,
            transfer_rate,
            operation_timeout,
            max_record_len,
            max_batch_records,
            max_partition_bytes,
            max_log_bytes,
            chunk_bytes,
            max_pending,
            ttl,
            max_memory,
            require_majority,
            logs: _,
            node_accepts_replacements: _,
            is_timeout_set: _,
        } = self;
        let pairs: [(&'static str, &dyn fmt::Debug, &dyn fmt::Debug); 25] = [
            ("name", name, &other.name),
            ("key_field", key_field, &other.key_field),
            ("partition_field", partition_field, &other.partition_field),
            ("arity", arity, &other.arity),
            ("table", table, &other.table),
            ("partitions", partitions, &other.partitions),
            ("replicas", replicas, &other.replicas),
            ("write_mode", write_mode, &other.write_mode),
            ("read_mode", read_mode, &other.read_mode),
            ("min_copies", min_copies, &other.min_copies),
            ("expected_nodes", expected_nodes, &other.expected_nodes),
            ("loss_policy", loss_policy, &other.loss_policy),
            ("loss_grace", loss_grace, &other.loss_grace),
            ("tombstone_ttl", tombstone_ttl, &other.tombstone_ttl),
            ("transfer_rate", transfer_rate, &other.transfer_rate),
            ("operation_timeout", operation_timeout, &other.operation_timeout),
            ("max_record_len", max_record_len, &other.max_record_len),
            ("max_batch_records", max_batch_records, &other.max_batch_records),
            ("max_partition_bytes", max_partition_bytes, &other.max_partition_bytes),
            ("max_log_bytes", max_log_bytes, &other.max_log_bytes),
            ("chunk_bytes", chunk_bytes, &other.chunk_bytes),
            ("max_pending", max_pending, &other.max_pending),
            ("ttl", ttl, &other.ttl),
            ("max_memory", max_memory, &other.max_memory),
            ("require_majority", require_majority, &other.require_majority),
        ];
        let texts = pairs.map(|(option, here, there)| (option, format!("{here:?}"), format!("{there:?}")));
        texts.into_iter().find(|(_, here, there)| here != there)
    }

    /// Checks this configuration against the options that a peer sent in its handshake.
    ///
    /// # Errors
    /// Returns [`CacheError::ConfigMismatch`], with both values of every option that differs.
    pub(crate) fn agrees_with(&self, theirs: &CacheTerms, peer: &Peer) -> Result<(), CacheError> {
        let differences = self.terms().differences(theirs);
        if differences.is_empty() {
            return Ok(());
        }
        let list =
            |column: fn(&Difference) -> &str| differences.iter().map(column).collect::<Vec<_>>().join(", ");
        Err(CacheError::ConfigMismatch {
            name: self.name.clone(),
            option: list(|difference| &difference.option),
            here: list(|difference| &difference.here),
            there: list(|difference| &difference.there),
            peer: peer.clone(),
        })
    }

    /// Returns `true` if a peer's options differ in `max_record_len` and in nothing else. The handshake can tolerate
    /// that difference, so that a rolling restart can change the limit.
    pub(crate) fn differs_only_in_limits(&self, theirs: &CacheTerms) -> bool {
        let differences = self.terms().differences(theirs);
        matches!(differences.as_slice(), [only] if only.option == "max_record_len")
    }
}

#[cfg(test)]
mod tests;
