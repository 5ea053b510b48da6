//! Timers and cursors of the periodic background work: table sweeps, digest scans and repair scans.
//!
//! Each task is an incremental scan that can be resumed after the shard lock was released. At most one sweep,
//! one digest scan and one repair scan per peer are scheduled at a time. The `rebalance` module runs the
//! steps.

use std::collections::BTreeMap;

use crate::types::{NodeId, Peer};
use crate::view::ViewHash;

use super::Time;
use super::digest::{Digest, bucket_of};
use super::settings::Settings;
use crate::types::Group;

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

/// A digest computation in progress: first over the claim shards, then over the routing table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DigestScan {
    pub(super) claims_cursor: Cursor,
    pub(super) rows_cursor: Cursor,
    /// Digests of this node's claims, by router.
    pub(super) claim_digests: BTreeMap<NodeId, Digest>,
    /// Digests of this node's table rows, by source slot.
    pub(super) table_digests: BTreeMap<u32, Digest>,
}

/// A scan that collects the claimed groups in the buckets that router `to` has requested.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RepairScan {
    pub(super) to: Peer,
    /// The view of the request. The result is discarded if the view has changed.
    pub(super) hash: ViewHash,
    /// The version of the repair's rows.
    pub(super) version: u64,
    pub(super) buckets: Vec<u8>,
    pub(super) cursor: Cursor,
    pub(super) groups: Vec<Group>,
}

impl RepairScan {
    pub(super) fn wants(&self, group: &Group) -> bool {
        self.buckets.contains(&bucket_of(group).0)
    }
}

/// The next due time of each timer, and the scans in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Maintenance {
    pub(super) flush_at: Time,
    pub(super) heartbeat_at: Time,
    pub(super) sweep_at: Time,
    /// When the node stops waiting for discovery.
    pub(super) singleton_at: Time,
    pub(super) sweep: Option<Cursor>,
    pub(super) scan: Option<DigestScan>,
    pub(super) repairs: BTreeMap<NodeId, RepairScan>,
}

impl Maintenance {
    pub(super) fn new(settings: &Settings, now: Time) -> Self {
        Self {
            flush_at: now.saturating_add(settings.flush_interval),
            heartbeat_at: now.saturating_add(settings.heartbeat_interval),
            sweep_at: now.saturating_add(settings.sweep_interval),
            singleton_at: now.saturating_add(settings.singleton_timeout),
            sweep: None,
            scan: None,
            repairs: BTreeMap::new(),
        }
    }

    /// Restarts the sweep from the beginning.
    pub(super) fn restart_sweep(&mut self) {
        self.sweep = Some(Cursor::START);
    }

    /// Starts a digest scan unless one is in progress.
    pub(super) fn start_scan(&mut self) {
        if self.scan.is_none() {
            self.scan = Some(DigestScan {
                claims_cursor: Cursor::START,
                rows_cursor: Cursor::START,
                claim_digests: BTreeMap::new(),
                table_digests: BTreeMap::new(),
            });
        }
    }

    pub(super) fn idle(&self) -> bool {
        self.sweep.is_none() && self.scan.is_none() && self.repairs.is_empty()
    }
}

/// Returns `true` if the timer `at` has expired, and then rearms it for `now + interval`.
pub(super) fn due(at: &mut Time, interval: Time, now: Time) -> bool {
    if *at > now {
        return false;
    }
    *at = now.saturating_add(interval);
    true
}
