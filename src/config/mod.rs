//! The options of a scope, and their validation.
//!
//! [`Config::validate`] checks the range of each option and then the constraints between options. The cache
//! configuration reuses the range checks.

#[cfg(feature = "cache")]
pub(crate) mod choice;
pub(crate) mod input;
pub(crate) mod link_defaults;
pub(crate) mod output;
mod zone;

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Deserialize;

use crate::ring::RingConfig;
use link_defaults::{IsSet, LinkTimes};
pub(crate) use zone::Zone;

const MILLISECOND: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const TOMBSTONE_TTL: Duration = Duration::from_secs(25);

/// The longest time that a link with the default `LinkConfig` takes to declare a peer down: `stall_timeout` (10 s) plus
/// `ping_timeout` (3 s) plus `reconnect_grace` (2 s; the NATS transport uses 5 s). `tombstone_ttl` must exceed this, so
/// that the tombstone of a retracted claim outlives any older claim that is still in flight.
const LINK_GIVES_UP: Duration = Duration::from_secs(15);

/// The options of a scope.
///
/// Start from [`Config::default`] and change options with the setters of the same name. Starting a scope
/// calls [`Config::validate`].
///
/// # Configuration files
/// This type and the options of caches and transports can be deserialized from any `serde` format. Missing
/// fields take their defaults, unknown fields are rejected, and whitespace around a value is ignored.
///
/// | kind of value | accepted | rejected as ambiguous |
/// |---|---|---|
/// | count | `3`, `"3"`, `"1_000"`, `1e3` | `"1,000"`, `2.5` |
/// | switch | `true`, `"true"`, `"Yes"`, `"on"`, `"1"`, `1`, and their opposites | `2` |
/// | bytes | a count; `"64MiB"`, `"64Mi"` (binary); `"64MB"`, `"64M"` (decimal) | `"1,5MiB"` |
/// | duration | `"250ms"`, `"1m 30s"`, `"90 seconds"` | `30`, `"30"`; `"30M"` (write `"30min"` or `"30months"`) |
/// | no value, for an `Option` | null, `"none"`, `"null"`, `""` | |
/// | mode | `"ordered_set"`, `"OrderedSet"`, `"ORDERED-SET"` | |
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use muster_router::Config;
/// let config = Config::default().vnodes(256).join_timeout(Duration::from_secs(10));
/// config.validate()?;
/// # Ok::<(), muster_router::ConfigError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The number of tokens per node on the consistent-hash ring. Range: 1 to 4096. Default: 128.
    ///
    /// **Must be the same on every node**; nodes with different values refuse to connect. More tokens spread
    /// groups more evenly but make the ring slower to build. With 128 tokens, the busiest of 50 nodes routes
    /// about 1.2 times the mean, and rarely more than 1.3 times.
    #[serde(deserialize_with = "input::number")]
    pub vnodes: u32,
    /// The number of independently locked shards for this node's groups. Range: 1 to 65,536. Default: four
    /// times the available cores.
    ///
    /// Raise it if joins and leaves contend for locks.
    #[serde(deserialize_with = "input::number")]
    pub shards: usize,
    /// How long this node stays registered at a group's router after its last local member has left. Range: 0
    /// to 1 day. Default: 30 s.
    ///
    /// A join during the cooldown needs no network round trip. In exchange, the node keeps receiving the
    /// group's broadcasts until the cooldown ends. Choose a value above the usual reconnect time of your
    /// clients.
    ///
    /// Groups that this node routes itself skip the cooldown: joining them needs no round trip, so they are
    /// released as soon as their last member leaves.
    #[serde(with = "input::duration")]
    pub vacancy_cooldown: Duration,
    /// How often groups whose cooldown has ended are retracted from their routers, in one batch per router.
    /// Range: 1 ms to 1 hour. Default: 5 s.
    ///
    /// A shorter interval frees routing table rows sooner; a longer one makes larger batches.
    #[serde(with = "input::duration")]
    pub flush_interval: Duration,
    /// How often a node announces its view again and compares digests with its peers. Range: 1 ms to 1 hour.
    /// Default: 10 s.
    ///
    /// This anti-entropy exchange repairs state that the event-driven protocol missed: a cluster is ready
    /// within two intervals after the last fault. A ready node sends a heartbeat to at most 64 peers per interval.
    #[serde(with = "input::duration")]
    pub heartbeat_interval: Duration,
    /// How long a starting node waits for its seeds before it takes them for
    /// [silent](crate::guide::operations#silent-seeds). Range: 1 ms to 1 hour, and below `join_timeout`. Default: 5 s.
    ///
    /// Joins wait during this time, and so do acknowledged broadcasts unless `min_nodes` is 1. The wait ends early if
    /// the transport reports that discovery has finished. Choose a value above your slowest connection setup. Otherwise
    /// the other nodes do not learn of early joins until the views have merged. With the built-in transports or an
    /// `Endpoint`, a pause of the process counts as at most a tenth of this time.
    #[serde(with = "input::duration")]
    pub singleton_timeout: Duration,
    /// How long a request to another node may go without progress. Range: 1 ms to 10 minutes, and below
    /// `tombstone_ttl`. Default: 5 s.
    ///
    /// This is an idle timeout: a long transfer does not time out while it makes progress.
    #[serde(with = "input::duration")]
    pub rpc_timeout: Duration,
    /// The total time allowed for a join. Range: 1 ms to 1 hour, and above `singleton_timeout`. Default:
    /// 30 s.
    ///
    /// Choose a value above the duration of a view change, so that a join can be retried at the new router if
    /// the old one fails.
    #[serde(with = "input::duration")]
    pub join_timeout: Duration,
    /// How long a node allows for delayed frames, and how long a lost peer is absent before it is presumed
    /// dead. Range: above 15 s and above `rpc_timeout`, up to 1 day. Default: 25 s, or
    /// [more on slower links](crate::guide::timeouts#defaults-that-follow-the-links), such as 28 s on NATS.
    ///
    /// * A router keeps the tombstone of a retracted claim this long. A claim that arrives later could restore
    ///   the row.
    /// * A node keeps the deduplication window of a restarted origin this long after its last use. A duplicate
    ///   that arrives later could be delivered again. For an origin that is only disconnected, and may resend its
    ///   broadcasts, that time is at least an hour.
    /// * A peer that vanished without an orderly shutdown is presumed dead this long after its link went down.
    ///   Receipts name it until then, and all members then get a last [gap](crate::Gap) for it.
    ///
    /// **It must exceed the sum of the link's `stall_timeout`, `ping_timeout` and `reconnect_grace`** (see
    /// [`LinkConfig`](crate::transport::link::LinkConfig)), the longest time that a frame can wait on a stalled
    /// link. The default does. Validation does not know the transport, and checks only the 15 s of TCP's defaults.
    #[serde(with = "input::duration")]
    pub tombstone_ttl: Duration,
    /// How often the routing table is swept for groups that this node no longer routes. Range: 1 ms to 1 day.
    /// Default: 25 s.
    ///
    /// The rows of such groups cost only memory, so a long interval is safe.
    #[serde(with = "input::duration")]
    pub sweep_interval: Duration,
    /// The maximum length of a group name, in bytes. Range: 1 to 65,535. Default: 1024.
    ///
    /// **Must be the same on every node**, because a group's router has to accept every name that its holders
    /// accept. Each name is stored once on each holder and once on the router.
    #[serde(deserialize_with = "input::bytes")]
    pub max_group_len: usize,
    /// The maximum size of a broadcast's payload, in bytes. Range: 1 byte to 1 GiB. Default: 1 MiB.
    ///
    /// **Must be the same on every node.** A payload stays in memory until every target node has acknowledged
    /// it.
    #[serde(deserialize_with = "input::bytes")]
    pub max_payload_len: usize,
    /// The budget per destination node for this node's unacknowledged broadcasts (group names, headers and
    /// payloads), in bytes. Range: `max_payload_len` to 4 GiB - 1. Default: 64 MiB.
    ///
    /// These broadcasts are kept for retransmission in case a node on their path fails. When a node's budget is
    /// used up, `broadcast` waits and `try_broadcast` returns `Busy` for the groups that involve that node. All
    /// destinations together may use four budgets, and groups with little in flight half as much again; see
    /// [backpressure](crate::Muster#backpressure). Choose your bandwidth to one node times the
    /// link's reconnect grace, and use the same value on all nodes.
    #[serde(deserialize_with = "input::bytes")]
    pub max_unacknowledged: usize,
    /// Twice the number of this node's broadcasts that may be unacknowledged per destination node. Range: 2 to
    /// 67,108,864. Default: 1,048,576.
    ///
    /// This limit works like `max_unacknowledged`. In addition, the sequence numbers run at most 32 times this
    /// value, and at most 33,554,432, ahead of the oldest unacknowledged broadcast. The option limits only the
    /// sender: receivers deduplicate over the largest allowed window, and allocate memory on demand. Choose
    /// twice the number of broadcasts that the node sends in the time that a link takes to go down.
    #[serde(deserialize_with = "input::number")]
    pub dedupe_window: u64,
    /// The number of nodes, including this one, that the cluster must reach before this node first becomes
    /// ready. Range: 1 to 65,536. Default: unset, which text formats leave out.
    ///
    /// Until then `until_ready` waits and the node is not serving, but joins and broadcasts work. Once the
    /// node has been ready, a smaller cluster does not make it unready.
    ///
    /// Unset, a new cluster [waits for more than half of its seeds](crate::guide::operations#silent-seeds). A number
    /// replaces that count. Unless it is 1, a node that has a seed other than itself still waits for a peer. With 1, it
    /// starts alone after `singleton_timeout`, as a minority, and a node
    /// [without seeds](crate::guide::operations#a-node-without-seeds) starts at once.
    #[serde(deserialize_with = "input::number_or_unset")]
    pub min_nodes: Option<usize>,
    /// This node's failure domain, such as an availability zone or a host name. Range: 1 to 255 bytes, without
    /// surrounding whitespace, control characters, U+200B, U+2060 or U+FEFF. Default: none, which makes the node a zone
    /// of its own.
    ///
    /// Caches and histories keep a partition's primary where the ring puts it. Its other replicas go to the next nodes
    /// on the ring in the zones that have the fewest so far. A `Sync` write also waits for a replica outside the
    /// primary's zone, if there is one. A `Strong` cache spreads its voters too. Labels are compared exactly.
    ///
    /// Use at least three zones, so that a majority survives the loss of one. Keep them about equal in size: the nodes
    /// of a small zone hold more data, and the log warns above 1.5 times the mean.
    ///
    /// The log also warns, and names the nodes, if some nodes lack a label, if two labels differ only in case or in
    /// invisible characters, or if a label looks like an unexpanded variable. So it does if one of several zones has
    /// half of the nodes or more. The warnings about missing labels and large zones wait for a minute without a change
    /// of the nodes, so a rollout causes none.
    ///
    /// A rolling restart can add or change labels.
    #[serde(deserialize_with = "input::optional_label")]
    pub zone: Option<String>,
    /// Whether nodes with new names count as evidence that the absent ones have stopped. Default: `false`.
    ///
    /// By default, the caches, histories and actors of a minority wait until the absent nodes return or restart under
    /// their names, or for [`Muster::accept_loss`](crate::Muster::accept_loss). So does a cache's partition that has no
    /// replica left. With `true`, they also
    /// [continue once new nodes have replaced them](crate::guide::failures#recovering-without-a-majority), unless their
    /// `require_majority` is `true`.
    ///
    /// **If new nodes start on the smaller side of a split, both sides then serve**, so a lock can be granted twice and
    /// acknowledged writes can be lost. Choose it if your nodes have generated names, and recovery from several crashes
    /// without an operator matters more. Use the same value on all nodes.
    #[serde(deserialize_with = "input::switch")]
    pub accept_replacements: bool,
    #[serde(skip)]
    is_tombstone_ttl_set: IsSet,
    /// True if the peers are to take this node for one of release 0.2.0. Only tests set it.
    #[serde(skip)]
    pub(crate) poses_as_older: bool,
}

output::serialize_options! {
    Config {
        vnodes,
        shards,
        vacancy_cooldown: output::duration,
        flush_interval: output::duration,
        heartbeat_interval: output::duration,
        singleton_timeout: output::duration,
        rpc_timeout: output::duration,
        join_timeout: output::duration,
        tombstone_ttl: output::duration,
        sweep_interval: output::duration,
        max_group_len,
        max_payload_len,
        max_unacknowledged,
        dedupe_window,
        min_nodes: output::number_or_zero,
        zone,
        accept_replacements,
    },
    unset: min_nodes,
    skip: is_tombstone_ttl_set, poses_as_older
}

impl Default for Config {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            vnodes: RingConfig::default().vnodes,
            shards: (4 * cores).min(*SHARDS.end()),
            vacancy_cooldown: Duration::from_secs(30),
            flush_interval: Duration::from_secs(5),
            heartbeat_interval: Duration::from_secs(10),
            singleton_timeout: Duration::from_secs(5),
            rpc_timeout: Duration::from_secs(5),
            join_timeout: Duration::from_secs(30),
            tombstone_ttl: TOMBSTONE_TTL,
            sweep_interval: Duration::from_secs(25),
            max_group_len: 1024,
            max_payload_len: 1 << 20,
            max_unacknowledged: 64 << 20,
            dedupe_window: 1 << 20,
            min_nodes: None,
            zone: None,
            accept_replacements: false,
            is_tombstone_ttl_set: IsSet(false),
            poses_as_older: false,
        }
    }
}

const SHARDS: RangeInclusive<usize> = 1..=65_536;
const GROUP_LEN: RangeInclusive<usize> = 1..=65_535;
const PAYLOAD_LEN: RangeInclusive<usize> = 1..=1 << 30;
const KEPT_BYTES: RangeInclusive<usize> = 1..=u32::MAX as usize;
/// The largest `dedupe_window`. Receivers always deduplicate over this window, whatever their own setting.
pub(crate) const MAX_DEDUPE_WINDOW: u64 = 1 << 26;
const DEDUPE_WINDOW: RangeInclusive<u64> = 2..=MAX_DEDUPE_WINDOW;

macro_rules! setters {
    ($($field:ident: $type:ty),* $(,)?) => {
        impl Config {
            $(
                #[doc = concat!(
                    "Sets [`Config::", stringify!($field), "`](Config#structfield.", stringify!($field), ")."
                )]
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
    vnodes: u32,
    shards: usize,
    vacancy_cooldown: Duration,
    flush_interval: Duration,
    heartbeat_interval: Duration,
    singleton_timeout: Duration,
    rpc_timeout: Duration,
    join_timeout: Duration,
    sweep_interval: Duration,
    max_group_len: usize,
    max_payload_len: usize,
    max_unacknowledged: usize,
    dedupe_window: u64,
    accept_replacements: bool,
}

impl Config {
    /// Sets [`Config::tombstone_ttl`](Config#structfield.tombstone_ttl).
    #[must_use]
    pub fn tombstone_ttl(self, tombstone_ttl: Duration) -> Self {
        Self { tombstone_ttl, is_tombstone_ttl_set: IsSet(true), ..self }
    }

    /// Raises the default `tombstone_ttl` to what these links need.
    pub(crate) fn adapt_to(&mut self, links: LinkTimes) {
        let needed = links.tombstone_ttl().min(DAY);
        self.is_tombstone_ttl_set.raise_default(&mut self.tombstone_ttl, TOMBSTONE_TTL, needed);
    }

    /// Sets [`Config::min_nodes`](Config#structfield.min_nodes).
    #[must_use]
    pub fn min_nodes(mut self, min_nodes: usize) -> Self {
        self.min_nodes = Some(min_nodes);
        self
    }

    /// Sets [`Config::zone`](Config#structfield.zone).
    #[must_use]
    pub fn zone(mut self, label: impl Into<String>) -> Self {
        self.zone = Some(label.into());
        self
    }

    pub(crate) fn checked_zone(&self) -> Result<Option<Zone>, ConfigError> {
        self.zone.as_deref().map(Zone::new).transpose()
    }

    /// Checks the range of each option and the constraints between options.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first option that is out of range, in field order, or else for the
    /// first conflict.
    pub fn validate(&self) -> Result<(), ConfigError> {
        within("vnodes", self.vnodes, RingConfig::MIN_VNODES..=RingConfig::MAX_VNODES)?;
        within("shards", self.shards, SHARDS)?;
        within("vacancy_cooldown", self.vacancy_cooldown, Duration::ZERO..=DAY)?;
        within("flush_interval", self.flush_interval, MILLISECOND..=HOUR)?;
        within("heartbeat_interval", self.heartbeat_interval, MILLISECOND..=HOUR)?;
        within("singleton_timeout", self.singleton_timeout, MILLISECOND..=HOUR)?;
        within("rpc_timeout", self.rpc_timeout, MILLISECOND..=HOUR / 6)?;
        within("join_timeout", self.join_timeout, MILLISECOND..=HOUR)?;
        within("tombstone_ttl", self.tombstone_ttl, LINK_GIVES_UP + MILLISECOND..=DAY)?;
        within("sweep_interval", self.sweep_interval, MILLISECOND..=DAY)?;
        within("max_group_len", self.max_group_len, GROUP_LEN)?;
        within("max_payload_len", self.max_payload_len, PAYLOAD_LEN)?;
        within("max_unacknowledged", self.max_unacknowledged, KEPT_BYTES)?;
        within("dedupe_window", self.dedupe_window, DEDUPE_WINDOW)?;
        if let Some(min_nodes) = self.min_nodes {
            within("min_nodes", min_nodes, 1..=65_536)?;
        }
        self.checked_zone()?;
        self.validate_pairs()
    }

    /// Checks the constraints that involve two options.
    fn validate_pairs(&self) -> Result<(), ConfigError> {
        below(
            ("singleton_timeout", self.singleton_timeout),
            ("join_timeout", self.join_timeout),
            "joins wait for discovery to finish, which takes singleton_timeout on a node without peers",
        )?;
        below(
            ("rpc_timeout", self.rpc_timeout),
            ("tombstone_ttl", self.tombstone_ttl),
            "a claim that is still in flight could outlive the tombstone and resurrect the group",
        )?;
        let fits = "a payload of the maximum size would exceed the limit";
        let payload = ("max_payload_len", self.max_payload_len);
        at_most(payload, ("max_unacknowledged", self.max_unacknowledged), fits)
    }

    /// Returns the parameters of the consistent-hash ring.
    pub fn ring(&self) -> RingConfig {
        RingConfig { vnodes: self.vnodes }
    }
}

/// An invalid option. The operation that reported it had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// An option is outside its allowed range.
    #[error("option {option} is {given}; expected {allowed}")]
    OutOfRange {
        /// The name of the option.
        option: &'static str,
        /// The rejected value.
        given: String,
        /// The allowed values. A range includes both ends.
        allowed: String,
    },
    /// Two options are each within range but conflict with each other.
    #[error(
        "option {option} is {given} and {other} is {other_given}; {option} must be {rule} {other}: {why}"
    )]
    Conflict {
        /// The name of the option that must be the smaller one.
        option: &'static str,
        /// The value of `option`.
        given: String,
        /// The name of the option that must be the larger one.
        other: &'static str,
        /// The value of `other`.
        other_given: String,
        /// The required relation of `option` to `other`: "below" or "at most".
        rule: &'static str,
        /// The reason for the constraint.
        why: &'static str,
    },
}

impl ConfigError {
    /// Returns the name of the invalid option. For a conflict, this is the option that must be the smaller
    /// one.
    pub fn option(&self) -> &'static str {
        match self {
            ConfigError::OutOfRange { option, .. } | ConfigError::Conflict { option, .. } => option,
        }
    }
}

pub(crate) fn within<T: PartialOrd + Debug>(
    option: &'static str,
    given: T,
    allowed: RangeInclusive<T>,
) -> Result<(), ConfigError> {
    if allowed.contains(&given) {
        return Ok(());
    }
    let allowed = format!("{:?} to {:?}", allowed.start(), allowed.end());
    Err(ConfigError::OutOfRange { option, given: format!("{given:?}"), allowed })
}

/// An option's name and value.
pub(crate) type Named<T> = (&'static str, T);

fn below<T: PartialOrd + Debug>(
    small: Named<T>,
    large: Named<T>,
    why: &'static str,
) -> Result<(), ConfigError> {
    if small.1 < large.1 { Ok(()) } else { Err(conflict(small, large, "below", why)) }
}

pub(crate) fn at_most<T: PartialOrd + Debug>(
    small: Named<T>,
    large: Named<T>,
    why: &'static str,
) -> Result<(), ConfigError> {
    if small.1 <= large.1 { Ok(()) } else { Err(conflict(small, large, "at most", why)) }
}

fn conflict<T: Debug>(
    small: Named<T>,
    large: Named<T>,
    rule: &'static str,
    why: &'static str,
) -> ConfigError {
    ConfigError::Conflict {
        option: small.0,
        given: format!("{:?}", small.1),
        other: large.0,
        other_given: format!("{:?}", large.1),
        rule,
        why,
    }
}

#[cfg(test)]
mod tests;
