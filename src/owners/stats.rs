//! The numbers behind the metrics of a service.

use super::name::ServiceName;
use crate::driver::accepted::Gauge;
use crate::driver::stats::Count;

/// The counts of a service on a node that serves it.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    /// The calls that wait in queues.
    pub(crate) queued: Gauge,
    /// The calls that left a queue without running, because their time was up.
    pub(crate) expired: Count,
    /// The partitions and actors whose code has not asked for the next call for some time.
    pub(crate) stuck: Gauge,
    pub(crate) actors: Gauge,
    /// The number of states in use here: of owned partitions, and of actors until their successors have them.
    pub(crate) states: Gauge,
    /// The partitions and actors that have come to this node without all of their state.
    pub(crate) states_lost: Count,
}

/// The metrics of a service that this node calls or serves.
pub(crate) enum Sample {
    Caller { name: ServiceName, outcomes: [(&'static str, u64); 3] },
    Server { name: ServiceName, stats: std::sync::Arc<Stats>, partitions: usize },
}
