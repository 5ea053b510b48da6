//! The rules by which the sweep keeps or removes a row of the routing table.
//!
//! The sweep garbage-collects the routing table. An extra row only costs a frame, whereas a missing row loses
//! a broadcast, so each rule errs towards keeping the row:
//!
//! * Rows of closed connections are dropped.
//! * A row for a group that is routed elsewhere becomes a tombstone, but only if the source has announced our
//!   view and the row is not newer than that announcement. A newer row may belong to a view that the source
//!   has committed and we have not. The source would not send that row again.
//! * A tombstone is dropped after `tombstone_ttl`, but only if the source has announced a view and none of
//!   its transfers is partly applied. Otherwise a late chunk could resurrect the row.

use std::sync::Arc;

use super::Time;
use super::agreement::{Agreement, PeerRecord};
use super::occupancy::{Row, SweepAction};
use super::published::Published;
use super::rules::{Mutation, Rules};
use super::settings::Settings;
use crate::runtime::sync::Cell;
use crate::types::Group;
use crate::types::sort::sort_by_key;
use crate::view::ViewHash;

/// The sweep's snapshot of one connection.
pub(super) struct SweepSource {
    slot: u32,
    /// The version of the source's announcement, if it announced our view. Only rows up to this version may
    /// be judged by our ring.
    watermark: Option<u64>,
    /// True if the source has announced a view and has no transfer or repair partly applied.
    steady: bool,
}

impl SweepSource {
    /// Reads a peer's record. `our_hash` is the hash of this node's view.
    pub(super) fn of(record: &PeerRecord, our_hash: ViewHash, rules: Rules) -> Self {
        let mut watermark = match record.agreement {
            Agreement::With { hash, version } if hash == our_hash => Some(version),
            Agreement::With { .. } | Agreement::Unknown | Agreement::InTransition { .. } => None,
        };
        if rules.breaks(Mutation::NoWatermark) {
            watermark = Some(u64::MAX);
        }
        let has_announced = matches!(record.agreement, Agreement::With { .. });
        Self { slot: record.slot, watermark, steady: has_announced && record.incoming.is_idle() }
    }
}

/// The node state by which one step of the sweep judges rows.
pub(super) struct SweepRules<'a> {
    /// The published state at the time that `sources` was read.
    published: Arc<Published>,
    /// Sorted by slot.
    sources: Vec<SweepSource>,
    /// The current published state, which may include later connections.
    latest: &'a Cell<Published>,
    settings: &'a Settings,
    now: Time,
}

impl<'a> SweepRules<'a> {
    pub(super) fn new(
        published: Arc<Published>,
        mut sources: Vec<SweepSource>,
        latest: &'a Cell<Published>,
        settings: &'a Settings,
        now: Time,
    ) -> Self {
        sort_by_key(&mut sources, |source| source.slot);
        Self { published, sources, latest, settings, now }
    }

    /// Applies the rules from the module documentation to one row.
    pub(super) fn classify(&self, group: &Group, row: Row) -> SweepAction {
        let source = self.sources.binary_search_by_key(&row.slot, |source| source.slot).ok();
        let Some(source) = source.and_then(|index| self.sources.get(index)) else {
            // The connection is closed, unless it was opened after `sources` was read.
            let is_up = self.latest.read(|latest| latest.by_slot(row.slot).is_some());
            return if is_up { SweepAction::Keep } else { SweepAction::Drop };
        };
        if !row.present() {
            let old = row.written().saturating_add(self.settings.tombstone_ttl) <= self.now;
            let mutated = self.settings.rules.breaks(Mutation::TombstoneDroppedEarly);
            return if old && (source.steady || mutated) { SweepAction::Drop } else { SweepAction::Keep };
        }
        let elsewhere = *self.published.router(group.as_bytes()) != self.published.me;
        // A row above the watermark may belong to a view that we have not committed yet.
        if elsewhere && source.watermark.is_some_and(|watermark| row.version() <= watermark) {
            SweepAction::Tombstone
        } else {
            SweepAction::Keep
        }
    }
}
