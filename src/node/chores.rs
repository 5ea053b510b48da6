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
pub(super) struct Walk {
    pub(super) shard: usize,
    pub(super) at: usize,
}

impl Walk {
    /// The end of the first shard. Each shard clamps the index to its length.
    pub(super) const START: Walk = Walk { shard: 0, at: usize::MAX };

    /// Moves to index `at`, or to the end of the next shard if `at` is 0.
    pub(super) fn advance(&mut self, at: usize) {
        if at == 0 {
            *self = Walk { shard: self.shard + 1, at: usize::MAX };
        } else {
            self.at = at;
        }
    }
}

/// A digest computation in progress: first over the claim shards, then over the routing table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Scan {
    pub(super) held_walk: Walk,
    pub(super) seen_walk: Walk,
    /// Digests of this node's claims, by router.
    pub(super) held: BTreeMap<NodeId, Digest>,
    /// Digests of this node's table rows, by source slot.
    pub(super) seen: BTreeMap<u32, Digest>,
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
    pub(super) walk: Walk,
    pub(super) groups: Vec<Group>,
}

impl RepairScan {
    pub(super) fn wants(&self, group: &Group) -> bool {
        self.buckets.contains(&bucket_of(group).0)
    }
}

/// The next due time of each timer, and the scans in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Chores {
    pub(super) flush_at: Time,
    pub(super) beat_at: Time,
    pub(super) sweep_at: Time,
    /// When the node stops waiting for discovery.
    pub(super) singleton_at: Time,
    pub(super) sweep: Option<Walk>,
    pub(super) scan: Option<Scan>,
    pub(super) repairs: BTreeMap<NodeId, RepairScan>,
}

impl Chores {
    pub(super) fn new(settings: &Settings, now: Time) -> Self {
        Self {
            flush_at: now.saturating_add(settings.flush_interval),
            beat_at: now.saturating_add(settings.heartbeat_interval),
            sweep_at: now.saturating_add(settings.sweep_interval),
            singleton_at: now.saturating_add(settings.singleton_timeout),
            sweep: None,
            scan: None,
            repairs: BTreeMap::new(),
        }
    }

    /// Restarts the sweep from the beginning.
    pub(super) fn sweep_again(&mut self) {
        self.sweep = Some(Walk::START);
    }

    /// Starts a digest scan unless one is in progress.
    pub(super) fn scan_again(&mut self) {
        if self.scan.is_none() {
            self.scan = Some(Scan {
                held_walk: Walk::START,
                seen_walk: Walk::START,
                held: BTreeMap::new(),
                seen: BTreeMap::new(),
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
