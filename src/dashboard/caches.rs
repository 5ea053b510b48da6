//! The caches' part of the status page.

use serde::Serialize;

use crate::cache::PartitionStatus;
use crate::cache::driver::{Caches, HostedCache};
use crate::cache::node::Availability;
use crate::driver::Driver;
use crate::types::Peer;
use crate::types::sort::sort_by_key;

/// The number of caches on the page.
const MAX_CACHES: usize = 16;
/// The number of partitions drawn per cache. If a cache has more, those in the most urgent states are drawn.
const MAX_PARTITIONS: usize = 512;

#[derive(Serialize)]
pub(super) struct CacheRow {
    name: String,
    partitions: u32,
    complete: u32,
    /// The partitions whose replicas are all in one zone.
    single_zone: usize,
    /// The records in this node's replicas.
    records: u64,
    bytes: u64,
    /// Each partition's number, state and owners.
    cells: Vec<(u32, State, String)>,
}

/// The state of a partition on the page, in order of decreasing urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Unavailable,
    Degraded,
    Moving,
    Complete,
}

pub(super) fn rows(driver: &Driver) -> Vec<CacheRow> {
    let published = driver.node.published();
    let caches = driver.extension::<Caches>().map(Caches::all);
    let is_up = |peer: &Peer| {
        *peer == published.me || published.connection(peer).is_some_and(|connection| !connection.suspect)
    };
    caches.iter().flatten().take(MAX_CACHES).map(|cache| row(cache, driver, &is_up)).collect()
}

/// Summarizes one cache for the page. A partition counts as complete if it has enough live owners, even while it moves
/// to other nodes.
fn row(cache: &HostedCache, driver: &Driver, is_up: &impl Fn(&Peer) -> bool) -> CacheRow {
    let all = cache.status();
    let availability = cache.availability(driver);
    let mut shown: Vec<(State, &PartitionStatus)> = all
        .iter()
        .map(|status| (state(status, availability.get(&status.partition), is_up), status))
        .collect();
    let complete = shown.iter().filter(|(state, _)| *state >= State::Moving).count();
    // If not all partitions fit on the page, the most urgent ones are kept.
    sort_by_key(&mut shown, |(state, _)| *state);
    shown.truncate(MAX_PARTITIONS);
    sort_by_key(&mut shown, |(_, status)| status.partition);
    let cell = |(state, status): (State, &PartitionStatus)| {
        let owners: Vec<&str> = status.owners.iter().map(|peer| peer.node.as_str()).collect();
        (status.partition.get(), state, owners.join(", "))
    };
    CacheRow {
        name: cache.name.to_string(),
        partitions: cache.config.partitions,
        complete: u32::try_from(complete).unwrap_or(u32::MAX),
        single_zone: cache.single_zone_partitions(driver),
        records: all.iter().map(|status| status.records).sum(),
        bytes: all.iter().map(|status| status.bytes).sum(),
        cells: shown.into_iter().map(cell).collect(),
    }
}

/// Classifies a partition: `Unavailable` without a live primary or if the cache says so, `Degraded` with fewer live
/// owners than the ring assigns, and `Moving` while an assigned node is not an owner yet.
fn state(
    status: &PartitionStatus,
    availability: Option<&Availability>,
    is_up: &impl Fn(&Peer) -> bool,
) -> State {
    if !status.primary.as_ref().is_some_and(is_up) || availability == Some(&Availability::Unavailable) {
        State::Unavailable
    } else if status.owners.iter().filter(|owner| is_up(owner)).count() < status.wanted.len() {
        State::Degraded
    } else if status.wanted.iter().any(|peer| !status.owners.contains(peer)) {
        State::Moving
    } else {
        State::Complete
    }
}
