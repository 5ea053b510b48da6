//! Incremental scans over a node's shards, for anti-entropy. Each step locks one shard for a bounded number of groups.

use super::Time;
use super::claims::ClaimShard;
use super::coordinator::{Coordinator, Step};
use super::digest::{Digest, bucket_of};
use super::occupancy::OccupancyShard;
use super::published::Published;
use crate::runtime::sync::{Cell, Lock};
use crate::types::{Group, NodeId, Peer, VecMap};
use crate::view::ViewHash;

/// The position of a scan over all shards. Entries of `shard` below index `at` are still to be visited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Cursor {
    pub(super) shard: usize,
    pub(super) at: usize,
}

impl Cursor {
    /// The end of the first shard. Each shard clamps the index to its length.
    pub(super) const START: Cursor = Cursor { shard: 0, at: usize::MAX };

    /// Moves to index `at`, or to the end of the next shard if `at` is 0.
    pub(super) fn advance(&mut self, at: usize) {
        if at == 0 {
            *self = Cursor { shard: self.shard + 1, at: usize::MAX };
        } else {
            self.at = at;
        }
    }
}

/// Computes the digests for one round of heartbeats: first of the claim shards, then of the routing table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DigestScan {
    claims_cursor: Cursor,
    rows_cursor: Cursor,
    /// Digests of this node's claims, by router.
    claim_digests: VecMap<NodeId, Digest>,
    /// Digests of this node's table rows, by source slot.
    table_digests: VecMap<u32, Digest>,
}

impl DigestScan {
    pub(super) fn new() -> Self {
        Self {
            claims_cursor: Cursor::START,
            rows_cursor: Cursor::START,
            claim_digests: VecMap::new(),
            table_digests: VecMap::new(),
        }
    }

    /// Adds up to `limit` claimed groups to the digests. Returns `false` if no claim shard was left to scan.
    pub(super) fn scan_claims<M: Clone>(
        &mut self,
        shards: &[Lock<ClaimShard<M>>],
        published: &Cell<Published>,
        limit: usize,
    ) -> bool {
        let Some(shard) = shards.get(self.claims_cursor.shard) else { return false };
        let published = published.load();
        let at = shard.with_fairly(|shard| {
            shard.visit_claimed(self.claims_cursor.at, limit, |group| {
                let router = published.router(group.as_bytes());
                if *router != published.me {
                    self.claim_digests.entry(router.node.clone()).or_default().add(group);
                }
            })
        });
        self.claims_cursor.advance(at);
        true
    }

    /// Adds the rows of up to `limit` groups to the digests. Returns `false` if no table shard was left to scan.
    pub(super) fn scan_rows(
        &mut self,
        shards: &[Lock<OccupancyShard>],
        published: &Cell<Published>,
        limit: usize,
    ) -> bool {
        let Some(shard) = shards.get(self.rows_cursor.shard) else { return false };
        let published = published.load();
        let at = shard.with_fairly(|shard| {
            shard.visit(self.rows_cursor.at, limit, |group, row| {
                // Rows of groups that are routed elsewhere are left to the table's garbage collection.
                if row.present() && *published.router(group.as_bytes()) == published.me {
                    self.table_digests.entry(row.slot).or_default().add(group);
                }
            })
        });
        self.rows_cursor.advance(at);
        true
    }

    /// Schedules the heartbeats with the finished digests.
    pub(super) fn finish(self, coordinator: &mut Coordinator, step: &mut Step<'_>) {
        coordinator.schedule_heartbeats(&self.claim_digests, &self.table_digests, step);
    }
}

/// Collects this node's claimed groups in the digest buckets that a router has asked it to resend.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RepairScan {
    router: Peer,
    /// The view of the request. The result is discarded if the view has changed.
    hash: ViewHash,
    /// The version of the repair's rows.
    version: u64,
    buckets: Vec<u8>,
    cursor: Cursor,
    groups: Vec<Group>,
}

impl RepairScan {
    pub(super) fn new(router: Peer, hash: ViewHash, version: u64, buckets: Vec<u8>) -> Self {
        Self { router, hash, version, buckets, cursor: Cursor::START, groups: Vec::new() }
    }

    /// Returns the router that requested the repair.
    pub(super) fn router(&self) -> &Peer {
        &self.router
    }

    /// Examines up to `limit` groups. Returns `false` if no claim shard was left to scan.
    pub(super) fn scan_claims<M: Clone>(
        &mut self,
        shards: &[Lock<ClaimShard<M>>],
        published: &Cell<Published>,
        limit: usize,
    ) -> bool {
        let Some(shard) = shards.get(self.cursor.shard) else { return false };
        let published = published.load();
        let at = shard.with_fairly(|shard| {
            shard.visit_claimed(self.cursor.at, limit, |group| {
                let is_requested = self.buckets.contains(&bucket_of(group));
                if is_requested && *published.router(group.as_bytes()) == self.router {
                    self.groups.push(group.clone());
                }
            })
        });
        self.cursor.advance(at);
        true
    }

    /// Starts sending the collected groups, unless the view has changed or the router is being sent a transfer.
    pub(super) fn finish(self, coordinator: &mut Coordinator, step: &mut Step<'_>, now: Time) {
        if !coordinator.is_stable_in(self.hash) {
            return;
        }
        let Some(record) = coordinator.record(&self.router) else { return };
        if record.has_transfer() {
            return;
        }
        record.outgoing.begin_repair(self.version, self.buckets, self.groups, now);
        step.transmit(&self.router);
    }
}
