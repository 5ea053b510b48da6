//! The name, labels and source of every counter and gauge.

use crate::driver::Driver;
use crate::node::Status;
use crate::telemetry::health::health;
use crate::telemetry::links::LinkWatch;
use crate::types::VecMap;

/// The name and the value of a label.
pub(super) type Label = (&'static str, String);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Counter,
    Gauge,
}

/// The current value of one series.
pub(super) struct Sample {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) kind: Kind,
    pub(super) labels: Vec<Label>,
    /// In microseconds if the name ends in `_seconds`.
    pub(super) value: u64,
}

impl Sample {
    /// Returns the value in the unit of the metric's name.
    pub(super) fn number(&self) -> f64 {
        if self.name.ends_with("_seconds") { self.value as f64 / 1e6 } else { self.value as f64 }
    }
}

/// Collects samples, and adds `labels` to each.
struct Table {
    samples: Vec<Sample>,
    labels: Vec<Label>,
}

impl Table {
    /// Adds a metric with a single series. It is a counter if its name ends in `_total`, and otherwise a gauge.
    fn one(&mut self, name: &'static str, help: &'static str, value: u64) {
        let kind = if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge };
        self.samples.push(Sample { name, help, kind, labels: self.labels.clone(), value });
    }

    /// Adds a metric with one series for each value of `label`.
    fn by(&mut self, name: &'static str, help: &'static str, label: &'static str, values: &[(&str, u64)]) {
        for &(text, value) in values {
            self.labels.push((label, text.to_owned()));
            self.one(name, help, value);
            self.labels.pop();
        }
    }
}

/// Returns the labels that every series of the scope has.
pub(super) fn scope_labels(driver: &Driver) -> Vec<Label> {
    vec![("scope", driver.scope.clone()), ("node", driver.node.me().node.to_string())]
}

/// Returns the current value of every series. A closed cache has none, and a stopped scope has only its counters and
/// the failed `live` check: any other gauge would describe a state that has ended.
pub(super) fn sample(driver: &Driver, view_changes: u64) -> Vec<Sample> {
    let mut table = Table { samples: Vec::new(), labels: scope_labels(driver) };
    cluster(&mut table, driver, view_changes);
    zones(&mut table, driver);
    peers(&mut table, driver);
    traffic(&mut table, driver);
    requests(&mut table, driver);
    #[cfg(feature = "websocket")]
    if let Some(metrics) = crate::websocket::metrics::Totals::of(driver) {
        sockets(&mut table, metrics);
    }
    #[cfg(feature = "cache")]
    for service in
        driver.extension::<crate::owners::Services>().iter().flat_map(|services| services.samples())
    {
        self::service(&mut table, &service);
    }
    #[cfg(feature = "cache")]
    for cache in driver.extension::<crate::cache::driver::Caches>().iter().flat_map(|caches| caches.all()) {
        table.labels.push(("cache", cache.name.to_string()));
        self::cache(&mut table, driver, &cache);
        table.labels.pop();
    }
    if driver.is_stopped() {
        let is_live_check = |(name, value): &Label| *name == "check" && value == "live";
        table
            .samples
            .retain(|sample| sample.kind == Kind::Counter || sample.labels.iter().any(is_live_check));
    }
    table.samples
}

/// Adds the metrics of the WebSocket layer.
#[cfg(feature = "websocket")]
fn sockets(table: &mut Table, metrics: &crate::websocket::metrics::Metrics) {
    table.one(
        "muster_websocket_clients",
        "Clients whose socket or handler has not ended.",
        metrics.clients(),
    );
    table.one("muster_websocket_queued_bytes", "Memory of the clients' queues.", metrics.queued_bytes());
    table.one("muster_websocket_refused_total", "Connections that were refused.", metrics.refused());
    table.by("muster_websocket_closed_total", "Connections that have ended.", "cause", &metrics.closed());
}

/// Adds the metrics of this node's status, health, view and groups.
fn cluster(table: &mut Table, driver: &Driver, view_changes: u64) {
    let published = driver.node.published();
    let health = health(driver);
    let counts = driver.node.counts();
    let status = driver.readiness.status_of(&published);
    let is = |wanted| u64::from(status == wanted);
    let statuses = [
        ("ready", is(Status::Ready)),
        ("converging", is(Status::Converging)),
        ("rebalancing", is(Status::Rebalancing)),
    ];
    table.by("muster_status", "1 for the node's current status.", "status", &statuses);
    let checks = [
        ("live", health.live.ok.into()),
        ("serving", health.serving.ok.into()),
        ("started", health.started.ok.into()),
        ("safe_to_restart", health.safe_to_restart.ok.into()),
        ("majority", health.majority.ok.into()),
    ];
    table.by("muster_health", "1 if the health check passes.", "check", &checks);
    table.one("muster_nodes", "Nodes in this node's view.", published.view.len() as u64);
    table.one("muster_suspect_nodes", "Peers whose link makes no progress.", driver.suspects().len() as u64);
    table.one("muster_view_changes_total", "Completed view changes.", view_changes);
    table.one("muster_groups", "Groups with a member on this node.", counts.groups as u64);
    table.one("muster_members", "Memberships on this node.", counts.members as u64);
    table.one("muster_routing_rows", "Rows in this node's routing table.", counts.rows as u64);
}

fn zones(table: &mut Table, driver: &Driver) {
    let zones = driver.zones();
    let mut sizes = VecMap::new();
    for zone in zones.values() {
        *sizes.entry(zone.as_str()).or_default() += 1;
    }
    table.by(
        "muster_zone_nodes",
        "Connected nodes in each zone, including this one.",
        "zone",
        &Vec::from_iter(sizes),
    );
}

/// Adds the metrics of the link to each connected peer.
fn peers(table: &mut Table, driver: &Driver) {
    let Some(watch) = driver.extension::<LinkWatch>() else { return };
    for link in watch.samples() {
        table.labels.push(("peer", link.peer.node.to_string()));
        let micros = u64::try_from(link.round_trip.as_micros()).unwrap_or(u64::MAX);
        table.one(
            "muster_peer_round_trip_seconds",
            "Time from queueing a frame to its acknowledgement.",
            micros,
        );
        table.one(
            "muster_peer_queued_bytes",
            "Bytes that the peer has not acknowledged.",
            link.queued_bytes as u64,
        );
        table.labels.pop();
    }
}

/// Adds the metrics of broadcasts, deliveries, queues and links.
fn traffic(table: &mut Table, driver: &Driver) {
    let counters = driver.counters();
    let (open, relayed) = driver.node.in_flight();
    table.one("muster_broadcasts_started_total", "Broadcasts started on this node.", counters.broadcasts);
    let decisions = [("targeted", counters.targeted), ("flooded", counters.flooded)];
    table.by(
        "muster_broadcasts_total",
        "This node's broadcasts, by routing decision.",
        "decision",
        &decisions,
    );
    table.one("muster_broadcasts_busy_total", "Broadcasts that met a full queue.", counters.busy);
    let waits = driver.stats.waits.labelled();
    table.by("muster_broadcast_waits_total", "Broadcasts that a limit delayed or rejected.", "limit", &waits);
    table.one("muster_deliveries_total", "Messages accepted by local members.", counters.delivered);
    table.one("muster_slow_deliveries_total", "Subscriber calls above 10 ms.", counters.slow_deliveries);
    let drops = [
        ("member_full", counters.dropped),
        ("undecodable", counters.broadcasts_undecodable),
        ("frame_too_large", counters.frames_too_large),
        ("at_most_once", counters.at_most_once_dropped),
        ("unconfirmed", counters.unconfirmed),
        ("origin_lost", counters.forwards_dropped),
        ("discarded", counters.broadcasts_discarded),
    ];
    table.by("muster_drops_total", "Messages and frames dropped on this node.", "cause", &drops);
    table.by("muster_gaps_total", "Gaps that peers caused for local members.", "cause", &counters.gaps());
    let queues =
        [("delivery", driver.backlog() as u64), ("unacknowledged", open as u64), ("relayed", relayed as u64)];
    table.by("muster_queue_depth", "Broadcasts in each queue.", "queue", &queues);
    let bytes = [("received", counters.bytes_in), ("sent", counters.bytes_out)];
    table.by("muster_link_bytes_total", "Bytes in frames, without transport overhead.", "direction", &bytes);
    table.one("muster_link_refusals_total", "Handshakes refused by either end.", counters.links_refused);
    table.one("muster_panics_total", "Panics caught in subscribers, transport and tasks.", counters.panics);
}

/// Adds the metrics of the application's requests between nodes.
fn requests(table: &mut Table, driver: &Driver) {
    let Some(handlers) = driver.extension::<crate::requests::Handlers>() else { return };
    let outcomes = handlers.outcomes.labelled();
    table.by("muster_requests_total", "Requests from this node, by outcome.", "outcome", &outcomes);
    table.one(
        "muster_requests_running",
        "Requests that this node's handlers run.",
        handlers.running() as u64,
    );
}

/// Adds the metrics of one partitioned service or actor type, for this node's role as its caller or its server.
#[cfg(feature = "cache")]
fn service(table: &mut Table, sample: &crate::owners::stats::Sample) {
    use crate::owners::name::Flavor;
    use crate::owners::stats::Sample::{Caller, Server};

    let (Caller { name, .. } | Server { name, .. }) = sample;
    let kind = match name.flavor {
        Flavor::Partitions => "partitions",
        Flavor::Actors => "actors",
    };
    let common = table.labels.len();
    table.labels.extend([("service", name.text.to_string()), ("kind", kind.to_owned())]);
    match sample {
        Caller { outcomes, .. } => {
            table.by("muster_service_calls_total", "Calls from this node, by outcome.", "outcome", outcomes);
        }
        Server { stats, partitions, .. } => {
            table.one("muster_service_partitions", "Partitions that this node owns.", *partitions as u64);
            table.one("muster_service_actors", "Actors that run on this node.", stats.actors.get() as u64);
            table.one(
                "muster_service_queue_depth",
                "Calls that wait on this node.",
                stats.queued.get() as u64,
            );
            let expired = stats.expired.get();
            table.one("muster_service_expired_total", "Calls whose time ran out in a queue.", expired);
            let stuck = stats.stuck.get() as u64;
            table.one("muster_service_stuck_handlers", "Handlers that have taken no call for 5 s.", stuck);
            let lost = stats.states_lost.get();
            table.one(
                "muster_service_states_lost_total",
                "States of partitions and actors that were lost.",
                lost,
            );
        }
    }
    table.labels.truncate(common);
}

#[cfg(feature = "cache")]
fn cache(table: &mut Table, driver: &Driver, cache: &crate::cache::driver::HostedCache) {
    use crate::cache::node::Availability::{Complete, Degraded, Unavailable};

    let stats = cache.read_stats();
    let availability = cache.availability(driver);
    let partitions = cache.status();
    let operations = [("read", stats.reads), ("write", stats.writes)];
    table.by("muster_cache_operations_total", "Operations started on this node.", "kind", &operations);
    let errors = [("no", stats.failed), ("unknown", stats.unknown)];
    table.by(
        "muster_cache_errors_total",
        "Failed operations, by whether they took effect.",
        "applied",
        &errors,
    );
    let lookups = [("hit", stats.hits), ("miss", stats.misses)];
    table.by("muster_cache_lookups_total", "Reads of a key, by result.", "result", &lookups);
    table.one("muster_cache_uncached_loads_total", "Loads returned but not stored.", stats.loads_uncached);
    let removals = [("evicted", stats.evictions), ("expired", stats.expirations)];
    table.by("muster_cache_removals_total", "Records that the cache removed by itself.", "cause", &removals);
    table.one("muster_cache_evicted_messages_total", "History messages evicted.", stats.messages_evicted);
    let age_seconds = stats.evicted_age_ms / 1000;
    table.one("muster_cache_evicted_age_seconds_total", "The sum of those messages' ages.", age_seconds);
    table.one("muster_cache_memory_bytes", "The heap that max_memory limits.", stats.memory_bytes);
    table.one("muster_cache_data_losses_total", "Partitions that continued after a loss.", stats.data_losses);
    table.one("muster_cache_conflicts_total", "Writes discarded by a merge.", stats.conflicts);
    let merged = [("reappended", stats.messages_reappended), ("lost", stats.messages_lost)];
    let help = "History messages of the losing side of a split.";
    table.by("muster_cache_split_messages_total", help, "outcome", &merged);
    table.one(
        "muster_cache_records",
        "Records in this node's replicas.",
        partitions.iter().map(|partition| partition.records).sum(),
    );
    let lag = partitions.iter().filter_map(|partition| partition.lag).sum();
    table.one("muster_cache_replication_lag_writes", "Writes that some replica has not acknowledged.", lag);
    let count = |state| availability.values().filter(|actual| **actual == state).count() as u64;
    let states =
        [("complete", count(Complete)), ("degraded", count(Degraded)), ("unavailable", count(Unavailable))];
    table.by("muster_cache_partitions", "Partitions, by state.", "state", &states);
    let exposed = cache.single_zone_partitions(driver) as u64;
    table.one("muster_cache_single_zone_partitions", "Partitions with all replicas in one zone.", exposed);
}
