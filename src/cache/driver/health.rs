//! A cache's part in the node's health checks.

use std::sync::atomic::{AtomicBool, Ordering};

use super::HostedCache;
use crate::cache::node::CacheNode;
use crate::cache::replica::OwnerState;
use crate::cache::{PartitionStatus, Readiness, WriteMode};
use crate::driver::Driver;
use crate::driver::extension::HealthCheck;
use crate::driver::readiness::Reason;
use crate::majority::Shortfall;

/// The state that the health checks of one cache keep between calls.
#[derive(Default)]
pub(super) struct Health {
    /// True once the cache has served with options that its cluster shares.
    joined: AtomicBool,
}

impl Health {
    /// Sets `joined` once partitions are served, all peers have answered, and the nodes with other options are fewer
    /// than those with this node's. From then on, a peer that arrives with other options cannot make this node fail the
    /// `Serving` check.
    pub(super) fn update_joined(&self, driver: &Driver, hosted: &HostedCache) {
        if self.joined.load(Ordering::Relaxed) {
            return;
        }
        // The readiness visits every peer, and each of them sends several frames before any partition has owners.
        if !hosted.inspect_all(CacheNode::knows_owners).contains(&true) {
            return;
        }
        let readiness = hosted.readiness(driver);
        if readiness.served > 0 && readiness.unknown.is_empty() && !is_outnumbered(&readiness) {
            self.joined.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the reason why the cache fails `check`, if it does.
    pub(super) fn check(&self, driver: &Driver, hosted: &HostedCache, check: HealthCheck) -> Option<Reason> {
        match check {
            HealthCheck::Serving if self.joined.load(Ordering::Relaxed) => None,
            HealthCheck::Serving => check_options(driver, hosted),
            HealthCheck::Started => check_started(driver, hosted),
            HealthCheck::SafeToRestart => check_restart(driver, hosted),
            HealthCheck::Majority => check_majority(hosted).or_else(|| check_owners(hosted)),
        }
    }
}

/// Fails if at least as many nodes have opened the cache with other options as with this node's.
fn check_options(driver: &Driver, hosted: &HostedCache) -> Option<Reason> {
    let readiness = hosted.readiness(driver);
    if !is_outnumbered(&readiness) {
        return None;
    }
    Some(Reason::CacheMismatch { cache: hosted.name.to_string(), peers: readiness.differs })
}

/// Fails while partitions are moving to their assigned owners without outside help, or a peer has not answered.
fn check_started(driver: &Driver, hosted: &HostedCache) -> Option<Reason> {
    let now = driver.now();
    let moving: usize = hosted.inspect_all(|node| node.moving_partitions(now)).into_iter().sum();
    if moving == 0 && hosted.readiness(driver).unknown.is_empty() {
        return None;
    }
    let partitions = u32::try_from(moving).unwrap_or(u32::MAX);
    Some(Reason::CacheHandOver { cache: hosted.name.to_string(), partitions })
}

/// Fails if this side of a network split is outside the cache's majority. A `Strong` cache always passes.
fn check_majority(hosted: &HostedCache) -> Option<Reason> {
    if hosted.config.write_mode == WriteMode::Strong {
        return None;
    }
    let shortfalls = hosted.inspect_all(|node| node.shortfall());
    let Shortfall { present, needed } = shortfalls.into_iter().flatten().next()?;
    Some(Reason::CacheMinority { cache: hosted.name.to_string(), present, needed })
}

/// Fails if some partition has none of its owners on this side of a network split.
fn check_owners(hosted: &HostedCache) -> Option<Reason> {
    let orphaned: usize = hosted.inspect_all(|node| node.partitions_without_owners()).into_iter().sum();
    if orphaned == 0 || !hosted.config.needs_majority() {
        return None;
    }
    let partitions = u32::try_from(orphaned).unwrap_or(u32::MAX);
    Some(Reason::CacheLacksOwners { cache: hosted.name.to_string(), partitions })
}

/// Fails if restarting this node now could lose data or leave the other nodes unable to serve: the cache is stalled,
/// this node has the only replica or is needed for a majority, or partitions are incomplete or still moving.
fn check_restart(driver: &Driver, hosted: &HostedCache) -> Option<Reason> {
    if hosted.is_drained() {
        return None;
    }
    if hosted.config.needs_majority()
        && let Some(stalled) = check_majority(hosted).or_else(|| check_owners(hosted))
    {
        return Some(stalled);
    }
    let cache = hosted.name.to_string();
    let readiness = hosted.readiness(driver);
    let statuses = hosted.status();
    let has_records = statuses.iter().any(|status| status.records > 0);
    if hosted.has_no_taker() || (readiness.nodes <= 1 && has_records) {
        return Some(Reason::CacheOnlyReplica { cache });
    }
    let nodes = readiness.nodes as usize;
    // A `Strong` cache needs its expected nodes only to start.
    if hosted.config.write_mode != WriteMode::Strong
        && let Some(expected_nodes) = hosted.config.expected_nodes
        && nodes.saturating_sub(1) * 2 <= expected_nodes
    {
        return Some(Reason::CacheExpectedNodes { cache, nodes, expected_nodes });
    }
    if hosted.inspect_all(|node| node.is_needed_for_majority()).contains(&true) {
        return Some(Reason::CacheNoSpareVoter { cache });
    }
    let draining = driver.node.with_published(|published| published.draining);
    let moving = if draining {
        statuses.iter().filter(|status| status.state != OwnerState::Absent).count()
    } else {
        statuses.iter().filter(|status| !is_placed(status)).count()
    };
    let moving = u32::try_from(moving).unwrap_or(u32::MAX);
    let incomplete = readiness.partitions.saturating_sub(readiness.complete);
    let partitions = moving.max(incomplete);
    if draining || partitions > 0 || !readiness.unknown.is_empty() {
        return Some(Reason::CacheHandOver { cache, partitions });
    }
    #[cfg(feature = "consensus")]
    if hosted.inspect_all(|node| node.lacks_spare_voter()).contains(&true) {
        return Some(Reason::CacheNoSpareVoter { cache });
    }
    None
}

/// Returns true if at least as many nodes have other options as share this node's.
fn is_outnumbered(readiness: &Readiness) -> bool {
    !readiness.differs.is_empty() && readiness.differs.len() >= readiness.nodes as usize
}

/// Returns true if the partition's owners are those that the ring assigns.
fn is_placed(status: &PartitionStatus) -> bool {
    status.owners.len() == status.wanted.len()
        && status.wanted.iter().all(|peer| status.owners.contains(peer))
}
