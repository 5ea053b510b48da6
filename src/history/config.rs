//! [`HistoryConfig`], and the options of the cache that it implies.

use std::time::Duration;

use serde::Deserialize;

use super::MAX_PAYLOAD_LEN;
use super::rules::{Mutation, Rules};
use crate::cache::kind::CacheKind;
use crate::cache::logs::{LogOptions, MergeRules, Retention, WRITER_TTL};
use crate::cache::{CacheConfig, LossPolicy, WriteMode};
use crate::config::link_defaults::{IsSet, LinkTimes};
use crate::config::{ConfigError, input, output, within};
use crate::driver::random_seed;

const MILLISECOND: Duration = Duration::from_millis(1);
/// How long a history waits for absent nodes. A node that only subscribes and is cut off for less time resumes without
/// a `Reset`.
const LOSS_GRACE: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(10);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The options of a [`History`](super::History). A name converts into the default options.
///
/// `replicas` and `expected_nodes` must be equal on all nodes. A rolling restart can change the others; the
/// retention limits of each group's primary apply.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use muster_router::history::HistoryConfig;
/// let config = HistoryConfig::new("rooms").max_messages(500).max_age(Duration::from_secs(86_400));
/// assert!(config.validate().is_ok());
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct HistoryConfig {
    /// The name. Range: 1 to 200 bytes, without a zero byte. Default: `history`.
    pub name: String,
    /// The most messages that a group retains. Range: 1 to 1,000,000. Default: 10,000.
    #[serde(deserialize_with = "input::number")]
    pub max_messages: usize,
    /// The most bytes of payloads and [headers](super::NewMessage) that a group retains. Range: 1 B to 1 GiB.
    /// Default: 8 MiB.
    #[serde(deserialize_with = "input::bytes")]
    pub max_bytes: usize,
    /// How long a message is retained. Range: 1 ms to 1 year. Default: 1 hour.
    #[serde(with = "input::duration")]
    pub max_age: Duration,
    /// The most memory for all groups on this node, replicas included. A node normally uses two thirds of it, and keeps
    /// the rest for the replicas of a node that fails. When that part is full, it
    /// [evicts the oldest messages](crate::history#limits), even before `max_age`. The guide has a
    /// [formula](crate::guide::history#sizing). Range: 2 MiB to 1 TiB. Default: 384 MiB.
    #[serde(deserialize_with = "input::bytes")]
    pub max_memory: u64,
    /// The number of nodes that store each message. Range: 1 to 16. Default: 2, which survives one crash.
    #[serde(deserialize_with = "input::number")]
    pub replicas: usize,
    /// The size of the cluster. If it is set, a side of a network split with at most half of the nodes refuses to
    /// publish. The default of `require_majority` does that too, and follows the cluster's size. Range: `replicas` to
    /// 1024. Default: none.
    #[serde(deserialize_with = "input::optional_number")]
    pub expected_nodes: Option<usize>,
    /// How long an idempotency key is remembered. Range: 1 ms to 1 year. Default: 2 minutes.
    #[serde(with = "input::duration")]
    pub idempotency_window: Duration,
    /// How long an append or a read is retried. A call may first wait as long for an earlier one on the same
    /// group. Range: 1 ms to 5 minutes. Default: 10 s, or
    /// [more on slower links](crate::guide::timeouts#defaults-that-follow-the-links), such as 14 s on NATS.
    #[serde(with = "input::duration")]
    pub timeout: Duration,
    /// What a node outside the [majority](crate::guide::failures#the-majority) does. Unset or `true`, it refuses to
    /// publish and to read, so that no position changes when a network split heals. With `false` it keeps serving. The
    /// values are those of [a cache](CacheConfig#structfield.require_majority). Default: unset.
    #[serde(deserialize_with = "input::optional_switch")]
    pub require_majority: Option<bool>,
    #[serde(skip)]
    pub(crate) rules: Rules,
    #[serde(skip)]
    pub(crate) merge_rules: MergeRules,
    #[serde(skip)]
    is_timeout_set: IsSet,
}

output::serialize_options! {
    HistoryConfig {
        name,
        max_messages,
        max_bytes,
        max_age: output::duration,
        max_memory,
        replicas,
        expected_nodes,
        idempotency_window: output::duration,
        timeout: output::duration,
        require_majority,
    },
    unset: require_majority,
    skip: rules, merge_rules, is_timeout_set
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self {
            name: "history".into(),
            max_messages: 10_000,
            max_bytes: 8 << 20,
            max_age: Duration::from_secs(3600),
            max_memory: 384 << 20,
            replicas: 2,
            expected_nodes: None,
            idempotency_window: Duration::from_secs(120),
            timeout: TIMEOUT,
            require_majority: None,
            rules: Rules::all(),
            merge_rules: MergeRules::all(),
            is_timeout_set: IsSet(false),
        }
    }
}

macro_rules! setters {
    ($($field:ident: $type:ty),* $(,)?) => {
        impl HistoryConfig {
            $(
                #[doc = concat!("Sets [this option](Self#structfield.", stringify!($field), ").")]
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
    max_messages: usize,
    max_bytes: usize,
    max_age: Duration,
    max_memory: u64,
    replicas: usize,
    expected_nodes: Option<usize>,
    idempotency_window: Duration,
}

impl HistoryConfig {
    /// Creates the default options for the history `name`.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Sets [this option](Self#structfield.require_majority).
    #[must_use]
    pub fn require_majority(self, require_majority: bool) -> Self {
        Self { require_majority: Some(require_majority), ..self }
    }

    /// Sets [this option](Self#structfield.timeout).
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, is_timeout_set: IsSet(true), ..self }
    }

    /// Raises the default `timeout` to that of two calls to a cache on these links.
    pub(super) fn adapt_to(&mut self, links: LinkTimes) {
        let needed = links.call_timeout().saturating_mul(2).min(WRITER_TTL / 2);
        self.is_timeout_set.raise_default(&mut self.timeout, TIMEOUT, needed);
    }

    /// Checks every option.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the first invalid option.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if !(1..=200).contains(&self.name.len()) || self.name.contains('\0') {
            let given = format!("{:?}", self.name);
            let allowed = "1 to 200 bytes, without a zero byte".into();
            return Err(ConfigError::OutOfRange { option: "name", given, allowed });
        }
        within("max_messages", self.max_messages, 1..=1_000_000)?;
        within("max_bytes", self.max_bytes, 1..=1 << 30)?;
        within("max_age", self.max_age, MILLISECOND..=YEAR)?;
        within("max_memory", self.max_memory, 2 << 20..=1 << 40)?;
        within("idempotency_window", self.idempotency_window, MILLISECOND..=YEAR)?;
        within("timeout", self.timeout, MILLISECOND..=WRITER_TTL / 2)?;
        self.cache_config().validate()
    }

    /// Returns the options of the replicated cache that stores the history.
    pub(super) fn cache_config(&self) -> CacheConfig {
        let write_mode =
            if self.rules.breaks(Mutation::AsyncAppend) { WriteMode::Async } else { WriteMode::Sync };
        let loss_policy = match (self.require_majority != Some(false), self.expected_nodes) {
            (true, _) if self.rules.breaks(Mutation::EmptyStart) => LossPolicy::Majority,
            // Waits for the replicas that may still be running. If their partition restarted empty, the later merge
            // would give their messages new positions.
            (true, _) => LossPolicy::Auto,
            // Subscribers learn of the loss by a `Reset`, so a partition need not wait for an operator.
            (false, Some(_)) => LossPolicy::Majority,
            // Crashed nodes may be replaced under other names, which leaves no majority of the former ones.
            (false, None) => LossPolicy::AnySide,
        };
        let named = CacheConfig::new(CacheKind::Logs.cache_name(&self.name));
        let logs = LogOptions {
            retention: self.retention(),
            seed: random_seed(),
            has_own_storage: true,
            rules: self.merge_rules,
        };
        CacheConfig { require_majority: self.require_majority, logs, ..named }
            .partitions(64)
            .replicas(self.replicas)
            .expected_nodes(self.expected_nodes)
            .write_mode(write_mode)
            .loss_policy(loss_policy)
            .loss_grace(LOSS_GRACE)
            // The key of a record contains the group's name, of up to 64 KiB.
            .max_record_len(MAX_PAYLOAD_LEN + (65 << 10))
            .max_memory(Some(self.max_memory))
    }

    pub(super) fn retention(&self) -> Retention {
        Retention {
            max_messages: self.max_messages as u64,
            max_bytes: self.max_bytes as u64,
            max_age: self.max_age,
            key_ttl: self.idempotency_window,
        }
    }

    /// Returns the first option that differs and that the cache does not compare, with both values.
    pub(super) fn retention_difference(&self, other: &Self) -> Option<(&'static str, String, String)> {
        let texts = |config: &Self| {
            [
                ("max_messages", config.max_messages.to_string()),
                ("max_bytes", config.max_bytes.to_string()),
                ("max_age", format!("{:?}", config.max_age)),
                ("idempotency_window", format!("{:?}", config.idempotency_window)),
                ("timeout", format!("{:?}", config.timeout)),
            ]
        };
        let ((option, here), (_, there)) = texts(self).into_iter().zip(texts(other)).find(|(a, b)| a != b)?;
        Some((option, here, there))
    }
}

impl From<&str> for HistoryConfig {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl From<String> for HistoryConfig {
    fn from(name: String) -> Self {
        Self::new(name)
    }
}
