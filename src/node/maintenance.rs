//! The timers and the pending tasks of the periodic background work: table sweeps, digest scans and repair scans.
//!
//! Each task is an incremental scan that can be resumed after the shard lock was released. At most one sweep,
//! one digest scan and one repair scan per peer are scheduled at a time. The `rebalance` module runs the
//! steps.

use super::Time;
use super::scans::{Cursor, DigestScan, RepairScan};
use super::settings::Settings;
use crate::types::{NodeId, VecMap};

/// The result of [`Maintenance::handle_timeout`].
pub(super) struct DueTimers {
    /// The queued retractions, which unregister this node from groups that it no longer has members of, must be sent.
    pub(super) flush: bool,
    /// A sweep or a digest scan was scheduled, so the driver must call [`Node::work`](super::Node::work).
    pub(super) background_work: bool,
    /// The node must stop waiting for discovery.
    pub(super) singleton: bool,
}

/// The next due time of each timer, and the scans in progress.
///
/// A caller takes a task out, runs one step of it without the lock, and puts it back if more steps remain. Concurrent
/// callers therefore never run the same step.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Maintenance {
    flush_at: Time,
    heartbeat_at: Time,
    sweep_at: Time,
    /// When the node stops waiting for discovery.
    singleton_at: Time,
    sweep: Option<Cursor>,
    scan: Option<DigestScan>,
    repairs: VecMap<NodeId, RepairScan>,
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
            repairs: VecMap::new(),
        }
    }

    /// Restarts the sweep from the beginning.
    pub(super) fn restart_sweep(&mut self) {
        self.sweep = Some(Cursor::START);
    }

    /// Rearms the expired timers, and schedules the sweep and the digest scan if they are due.
    pub(super) fn handle_timeout(&mut self, settings: &Settings, now: Time) -> DueTimers {
        let sweep = fire(&mut self.sweep_at, settings.sweep_interval, now);
        if sweep {
            self.restart_sweep();
        }
        let heartbeat = fire(&mut self.heartbeat_at, settings.heartbeat_interval, now);
        if heartbeat && self.scan.is_none() {
            self.scan = Some(DigestScan::new());
        }
        let flush = fire(&mut self.flush_at, settings.flush_interval, now);
        DueTimers { flush, background_work: sweep || heartbeat, singleton: self.singleton_at <= now }
    }

    /// Schedules a repair scan, unless one is already scheduled for the same router.
    pub(super) fn start_repair(&mut self, repair: RepairScan) {
        self.repairs.entry(repair.router().node.clone()).or_insert(repair);
    }

    pub(super) fn take_sweep(&mut self) -> Option<Cursor> {
        self.sweep.take()
    }

    /// Puts an unfinished sweep back. A sweep that was restarted in the meantime takes precedence.
    pub(super) fn resume_sweep(&mut self, cursor: Cursor) {
        self.sweep.get_or_insert(cursor);
    }

    pub(super) fn take_repair(&mut self) -> Option<RepairScan> {
        self.repairs.pop_first().map(|(_, repair)| repair)
    }

    pub(super) fn resume_repair(&mut self, repair: RepairScan) {
        self.repairs.insert(repair.router().node.clone(), repair);
    }

    pub(super) fn take_digest_scan(&mut self) -> Option<DigestScan> {
        self.scan.take()
    }

    pub(super) fn resume_digest_scan(&mut self, scan: DigestScan) {
        self.scan = Some(scan);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.sweep.is_none() && self.scan.is_none() && self.repairs.is_empty()
    }
}

/// Returns `true` if the timer `at` has expired, and then rearms it for `now + interval`.
fn fire(at: &mut Time, interval: Time, now: Time) -> bool {
    if *at > now {
        return false;
    }
    *at = now.saturating_add(interval);
    true
}
