//! [`ServiceConfig`], the options of a partitioned service.

use std::time::Duration;

use super::name::{Flavor, ServiceName};
use super::rules::Rules;
use crate::cache::{Cache, CacheConfig, LossPolicy};
use crate::config::{ConfigError, at_most, within};

/// The options of a [`Service`](super::Service) or of [actors](crate::actors). Use the same on all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct ServiceConfig {
    pub(crate) name: ServiceName,
    pub(crate) partitions: u32,
    /// The name of the cache whose primaries own the partitions.
    pub(super) placement: Option<String>,
    pub(crate) hook_timeout: Option<Duration>,
    pub(crate) idle_timeout: Duration,
    pub(super) takeover_delay: Duration,
    pub(super) minority_grace: Duration,
    require_majority: Option<bool>,
    /// The node's `accept_replacements`, once the service is served.
    pub(crate) node_accepts_replacements: bool,
    pub(crate) rules: Rules,
}

impl ServiceConfig {
    /// Creates the default options for the service `name`, which has 1 to 200 bytes and no NUL.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: ServiceName::new(Flavor::Partitions, &name.into()),
            partitions: 64,
            placement: None,
            hook_timeout: None,
            idle_timeout: Duration::from_secs(120),
            takeover_delay: Duration::from_secs(4),
            minority_grace: Duration::from_secs(10),
            require_majority: None,
            node_accepts_replacements: false,
            rules: Rules::all(),
        }
    }

    /// Sets the number of partitions, which is also the number of calls that a `Service` can run at once. Give actors
    /// at least three for each node. A node with another number than the running ones owns nothing, and fails its
    /// [health](crate::Muster::health) check. To change the number, use a new name or stop all nodes.
    ///
    /// Range: 1 to 65,536. Default: 64.
    pub fn partitions(self, partitions: u32) -> Self {
        Self { partitions, ..self }
    }

    /// Gives the service the partitions of `cache`, and places each on that partition's primary if it serves.
    ///
    /// A handler then finds the records whose partition field is the call's key on its own node, except while the
    /// partition moves. For a [`KeyValue`](crate::cache::KeyValue), that key is `(namespace, key)`.
    pub fn placed_with(self, cache: &Cache) -> Self {
        Self { partitions: cache.config().partitions, placement: Some(cache.name().into()), ..self }
    }

    /// Sets a fixed time limit for `acquire`, for `release`, for a call that delays a release, and for an actor's start
    /// and stop. The limit of a stop counts from the actor's [turn](crate::actors#starting-and-stopping), so it includes
    /// the rest of a message.
    ///
    /// Range: 1 ms to 1 hour. By default the limit is 30 s, and [follows a drain](crate::owners#slow-code). An
    /// actor then has another five minutes to finish its message.
    pub fn hook_timeout(self, hook_timeout: Duration) -> Self {
        Self { hook_timeout: Some(hook_timeout), ..self }
    }

    /// Sets how long an actor gets no message before it is [asked to stop](crate::actors::StopReason::Idle). It has no
    /// effect on a `Service`.
    ///
    /// Range: at least 1 ms. Default: 2 minutes.
    pub fn idle_timeout(self, idle_timeout: Duration) -> Self {
        Self { idle_timeout, ..self }
    }

    /// Sets how long a node must have been out of the view before others take its partitions over.
    ///
    /// It also sets the length of the [lease](crate::owners#leases) that makes a node which is cut off release
    /// its partitions before the others take them over, whatever the link timeouts. Choose a third more than the
    /// longest network outage that must not interrupt an owner. The application's code on a node that is cut off has at
    /// least a quarter of this delay to finish.
    ///
    /// Range: 100 ms to `minority_grace`. Default: 4 s.
    pub fn takeover_delay(self, takeover_delay: Duration) -> Self {
        Self { takeover_delay, ..self }
    }

    /// Sets how long an absent node keeps its vote. With `require_majority(false)`, it is also how long nodes outside
    /// the majority wait before they presume the others dead and take over all partitions. Choose more than the longest
    /// network split in which no partition may have two owners.
    ///
    /// Range: `takeover_delay` to 7 days. Default: 10 s.
    pub fn minority_grace(self, minority_grace: Duration) -> Self {
        Self { minority_grace, ..self }
    }

    /// Sets what nodes outside the [majority](crate::guide::failures#the-majority) do.
    ///
    /// By default they own nothing and refuse calls, until the absent nodes return or restart, or until
    /// [`Muster::accept_loss`](crate::Muster::accept_loss). `true` is the same, but ignores the node's
    /// [`accept_replacements`](crate::Config#structfield.accept_replacements). With `false` they take over all
    /// partitions after `minority_grace`, so a partition can have an owner on each side of a split.
    pub fn require_majority(self, require_majority: bool) -> Self {
        Self { require_majority: Some(require_majority), ..self }
    }

    /// Returns `true` unless a minority takes over after `minority_grace`.
    pub(super) fn needs_majority(&self) -> bool {
        self.require_majority != Some(false)
    }

    /// Returns `true` if a minority takes over once new nodes have replaced the absent ones.
    pub(super) fn accepts_replacements(&self) -> bool {
        self.require_majority.map_or(self.node_accepts_replacements, |is_required| !is_required)
    }

    /// Marks the options as those of actors, whose names are separate from those of partitioned services.
    pub(crate) fn for_actors(mut self) -> Self {
        self.name.flavor = Flavor::Actors;
        self
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let name = &self.name.text;
        if !(1..=200).contains(&name.len()) || name.contains('\0') {
            let given = format!("{name:?}");
            let allowed = "1 to 200 bytes without a zero byte".into();
            return Err(ConfigError::OutOfRange { option: "name", given, allowed });
        }
        let hour = Duration::from_secs(3600);
        let delays = Duration::from_millis(100)..=7 * 24 * hour;
        if let Some(hook_timeout) = self.hook_timeout {
            within("hook_timeout", hook_timeout, Duration::from_millis(1)..=hour)?;
        }
        within("idle_timeout", self.idle_timeout, Duration::from_millis(1)..=Duration::MAX)?;
        within("takeover_delay", self.takeover_delay, delays.clone())?;
        within("minority_grace", self.minority_grace, delays)?;
        let why = "a minority must not take over before the majority would";
        at_most(("takeover_delay", self.takeover_delay), ("minority_grace", self.minority_grace), why)?;
        self.cache_config().validate()
    }

    /// Returns the options of the cache that each serving node opens. It stores nothing, and only tracks which nodes
    /// serve.
    pub(super) fn cache_config(&self) -> CacheConfig {
        CacheConfig::new(self.name.control())
            .partitions(self.partitions)
            .max_record_len(1 << 10)
            .loss_policy(LossPolicy::AnySide)
            .loss_grace(self.minority_grace)
    }
}

impl<T: Into<String>> From<T> for ServiceConfig {
    fn from(name: T) -> Self {
        Self::new(name)
    }
}
