//! A cache's part in the node's health checks.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::HostedCache;
use crate::cache::node::Availability;
use crate::cache::replica::OwnerState;
use crate::cache::{PartitionId, PartitionStatus, Readiness, WriteMode};
use crate::driver::Driver;
use crate::driver::readiness::Reason;

impl HostedCache {
    pub(crate) fn readiness(&self, driver: &Driver) -> Readiness {
        let suspect = driver.suspects();
        let shards = self.inspect_all(|node| node.readiness_without(&suspect));
        shards.into_iter().fold(Readiness::default(), Readiness::and)
    }

    pub(crate) fn availability(&self, driver: &Driver) -> BTreeMap<PartitionId, Availability> {
        let suspect = driver.suspects();
        self.inspect_all(|node| node.availability(&suspect)).into_iter().flatten().collect()
    }

    /// Records that the cache has joined its cluster. A peer that arrives later with other options then no longer
    /// counts against this node.
    pub(super) fn update_joined(&self, driver: &Driver) {
        if !self.joined.load(Ordering::Relaxed) {
            let readiness = self.readiness(driver);
            if readiness.served > 0 && readiness.unknown.is_empty() && !is_outnumbered(&readiness) {
                self.joined.store(true, Ordering::Relaxed);
            }
        }
    }

    pub(super) fn check_serving(&self, driver: &Driver) -> Option<Reason> {
        if self.joined.load(Ordering::Relaxed) {
            return None;
        }
        let readiness = self.readiness(driver);
        is_outnumbered(&readiness)
            .then(|| Reason::CacheMismatch { cache: self.name.to_string(), peers: readiness.differs })
    }

    pub(super) fn check_started(&self, driver: &Driver) -> Option<Reason> {
        let now = driver.now();
        let moving: usize = self.inspect_all(|node| node.moving_partitions(now)).into_iter().sum();
        let partitions = u32::try_from(moving).unwrap_or(u32::MAX);
        (partitions > 0 || !self.readiness(driver).unknown.is_empty())
            .then(|| Reason::CacheHandOver { cache: self.name.to_string(), partitions })
    }

    pub(super) fn check_majority(&self) -> Option<Reason> {
        let merges = self.config.write_mode != WriteMode::Strong;
        let shards = merges.then(|| self.inspect_all(|node| node.shortfall()))?;
        let (present, needed) = shards.into_iter().flatten().next()?;
        Some(Reason::CacheMinority { cache: self.name.to_string(), present, needed })
    }

    fn check_owners(&self) -> Option<Reason> {
        let orphaned: usize = self.inspect_all(|node| node.partitions_without_owners()).into_iter().sum();
        let partitions = u32::try_from(orphaned).unwrap_or(u32::MAX);
        (partitions > 0).then(|| Reason::CacheLacksOwners { cache: self.name.to_string(), partitions })
    }

    pub(super) fn check_restart(&self, driver: &Driver) -> Option<Reason> {
        if self.is_drained() {
            return None;
        }
        if self.config.require_majority
            && let Some(stalled) = self.check_majority().or_else(|| self.check_owners())
        {
            return Some(stalled);
        }
        let (cache, readiness, all) = (self.name.to_string(), self.readiness(driver), self.status());
        let has_records = all.iter().any(|status| status.records > 0);
        if self.has_no_taker() || (readiness.nodes <= 1 && has_records) {
            return Some(Reason::CacheOnlyReplica { cache });
        }
        // A `Strong` cache needs its expected nodes only to start.
        let expected = self.config.expected_nodes.filter(|_| self.config.write_mode != WriteMode::Strong);
        let nodes = readiness.nodes as usize;
        if let Some(expected_nodes) = expected.filter(|expected| nodes.saturating_sub(1) * 2 <= *expected) {
            return Some(Reason::CacheExpectedNodes { cache, nodes, expected_nodes });
        }
        if self.inspect_all(|node| node.is_needed_for_majority()).contains(&true) {
            return Some(Reason::CacheNoSpareVoter { cache });
        }
        let draining = driver.node.with_published(|published| published.draining);
        let moving = all.iter().filter(|status| match draining {
            true => status.state != OwnerState::Absent,
            false => !is_placed(status),
        });
        let moving = u32::try_from(moving.count()).unwrap_or(u32::MAX);
        let partitions = moving.max(readiness.partitions.saturating_sub(readiness.complete));
        if draining || partitions > 0 || !readiness.unknown.is_empty() {
            return Some(Reason::CacheHandOver { cache, partitions });
        }
        #[cfg(feature = "consensus")]
        if self.inspect_all(|node| node.lacks_spare_voter()).contains(&true) {
            return Some(Reason::CacheNoSpareVoter { cache });
        }
        None
    }
}

fn is_outnumbered(readiness: &Readiness) -> bool {
    !readiness.differs.is_empty() && readiness.differs.len() >= readiness.nodes as usize
}

/// Returns true if the partition's owners are those that the ring assigns.
fn is_placed(status: &PartitionStatus) -> bool {
    status.owners.len() == status.wanted.len()
        && status.wanted.iter().all(|peer| status.owners.contains(peer))
}
