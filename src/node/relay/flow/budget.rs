//! Admission budgets: how much an origin may have in flight, per destination.
//!
//! An open batch is charged in full to every peer that it waits for. While it waits for a router, it is charged to the
//! router, or to the slow holders that the router has named in a report before its final response. A new broadcast is
//! admitted if it fits into the budget of each peer on its path and of each slow holder of its group. A slow node
//! therefore blocks only the groups that involve it.
//!
//! The reserve for light groups is half a budget. A group that saturates a node thus leaves capacity for the node's
//! quiet groups.
//!
//! A suspect peer does not hold its groups up for long. After about 250 ms it counts as *stalled*. The origin then
//! *skips* it for the broadcasts that exceed its budget, and records them as missed by that peer.
//!
//! # Invariants
//!
//! * The open batches never exceed [`TOTAL_BUDGETS`] budgets and their reserve, apart from one oversized
//!   broadcast. Routers and holders queue only broadcasts that are open at their origin, so this bounds them
//!   too.
//! * A destination with nothing in flight admits any broadcast.
//!
//! # Learning of a slow holder
//!
//! A slow holder's budget also counts the broadcasts that the router has not reported on yet, so that they do not all
//! start at once.
//!
//! An origin learns of a slow holder from a group's first broadcast in flight, so many groups together can take that
//! holder beyond its budget and reserve. While that lasts, the origin asks the router for a group's holders before its
//! first broadcast: the broadcast waits one round trip, and `try_broadcast` queues it.

use std::ops::{Add, AddAssign, SubAssign};

use super::Blocker;
use crate::config::MAX_DEDUPE_WINDOW;
use crate::node::Time;
use crate::node::relay::link::Link;
use crate::node::relay::origin::Plan;
use crate::node::relay::{Relay, Wire};
use crate::node::rules::Mutation;
use crate::node::settings::Settings;
use crate::types::{Group, Peer};

/// The limit for all destinations together, in budgets.
const TOTAL_BUDGETS: usize = 4;
/// A group is light while it has at most this fraction of a budget in flight.
const LIGHT_DIVISOR: usize = 64;
/// A router calls a holder slow once this fraction of a budget is unacknowledged there.
const SLOW_DIVISOR: usize = 16;
/// Caps that threshold, so that origins with a smaller budget than the router's also learn of the holder in
/// time.
const MAX_SLOW_BYTES: usize = 1 << 20;
/// How far the sequence numbers may run ahead of the low watermark (the oldest open broadcast), in multiples of
/// `dedupe_window`.
pub(crate) const DISTANCE_FACTOR: u64 = 32;

/// The bytes that [`Load::weight`] adds for each broadcast, for the work and memory that it costs its receiver.
const BROADCAST_OVERHEAD: usize = 256;

/// An amount of broadcasts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Load {
    pub(crate) bytes: usize,
    pub(crate) count: usize,
}

impl Load {
    pub(crate) fn one(bytes: usize) -> Self {
        Self { bytes, count: 1 }
    }

    /// The bytes of the broadcasts, plus a fixed overhead for the work and memory that each costs its receiver.
    pub(crate) fn weight(self) -> usize {
        self.bytes + self.count * BROADCAST_OVERHEAD
    }

    fn map(self, scale: impl Fn(usize) -> usize) -> Self {
        Self { bytes: scale(self.bytes), count: scale(self.count) }
    }

    fn within(self, limit: Self) -> bool {
        self.bytes <= limit.bytes && self.count <= limit.count
    }

    /// True if `extra` fits on top of this load. An empty load admits anything, so that an oversized broadcast passes.
    fn admits(self, extra: Self, limit: Self) -> bool {
        self.count == 0 || (self + extra).within(limit)
    }
}

impl Add for Load {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, count: self.count + other.count }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Load {
    fn sub_assign(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.count -= other.count;
    }
}

/// The limits that follow from [`Settings::max_unacknowledged`] and [`Settings::dedupe_window`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Budget {
    per_peer: Load,
    /// The maximum distance of a sequence number from the low watermark, which bounds the receivers' windows.
    max_distance: u64,
}

impl Budget {
    pub(crate) fn new(settings: &Settings) -> Self {
        let window = settings.dedupe_window.max(2);
        let count = usize::try_from(window / 2).unwrap_or(usize::MAX);
        Self {
            per_peer: Load { bytes: settings.max_unacknowledged, count },
            max_distance: window.saturating_mul(DISTANCE_FACTOR).min(MAX_DEDUPE_WINDOW / 2),
        }
    }

    /// The budget of one destination, with the reserve if the group is `light`.
    fn per_peer(self, light: bool) -> Load {
        self.per_peer.map(|limit| if light { limit.saturating_add(limit / 2) } else { limit })
    }

    /// True if a group with this much `in_flight` may use the reserve.
    fn is_light(self, in_flight: Load) -> bool {
        in_flight.within(self.per_peer.map(|limit| limit / LIGHT_DIVISOR))
    }

    /// The limit for all destinations together.
    pub(crate) fn total(self, light: bool) -> Load {
        self.per_peer(light).map(|limit| limit.saturating_mul(TOTAL_BUDGETS))
    }

    /// True if a peer's charge is above its budget, with or without the reserve for light groups.
    pub(crate) fn is_exceeded(self, charged: Load, light: bool) -> bool {
        !charged.within(self.per_peer(light))
    }

    /// The number of open batches from which the relay removes a disconnected peer in one step. The limit lets other
    /// broadcasts pass between the steps.
    pub(crate) fn backlog_step(self) -> usize {
        (self.per_peer.count / 16).clamp(1, 1024)
    }

    /// The limit on unacknowledged at-most-once frames per link, in bytes.
    pub(crate) fn at_most_once_bytes(self) -> usize {
        self.per_peer.bytes
    }

    /// True if a router must report a holder as slow that has yet to acknowledge `forwarded`.
    pub(crate) fn is_slow(self, forwarded: Load) -> bool {
        let limit = self.per_peer.map(|limit| limit / SLOW_DIVISOR);
        !forwarded.within(Load { bytes: limit.bytes.min(MAX_SLOW_BYTES), ..limit })
    }
}

impl Relay {
    /// True if `extra` fits whatever its destinations are. This is the usual case, and needs no lookup.
    pub(in crate::node::relay) fn has_spare_capacity(&self, extra: Load) -> bool {
        self.open.load().admits(extra, self.budget.per_peer) && !self.is_far_above_watermark()
    }

    /// True if the next sequence number would be too far above the low watermark for the receivers' windows.
    fn is_far_above_watermark(&self) -> bool {
        self.next_seq - self.low_watermark() >= self.budget.max_distance
    }

    /// Returns the limit that a broadcast of size `extra` would exceed, if any.
    pub(in crate::node::relay) fn blocker(
        &self,
        group: &Group,
        extra: Load,
        plan: &Plan,
        deferred: bool,
    ) -> Option<Blocker> {
        let pressure = self.streams.pressure(group);
        let light = self.budget.is_light(pressure.unfinished + extra);
        let limit = self.budget.per_peer(light);
        let slow_holders = pressure.slow_holders.iter().chain(self.lookups.slow_holders(group));
        // Until the router names their holders, broadcasts are charged to it alone. They count against a slow holder
        // too, or its first free byte would release all waiting broadcasts as one burst on the router's link.
        let router = plan.router().and_then(|(router, _)| self.link(router));
        let unattributed = router.map_or(Load::default(), |link| link.charged);
        let behind_router = slow_holders.filter(|peer| plan.frames.iter().all(|(to, _)| to != *peer));
        let first_hops = plan.frames.iter().map(|(peer, _)| (peer, extra));
        let mut peers = behind_router.map(|peer| (peer, extra + unattributed)).chain(first_hops);
        let full = |(peer, extra): &(&Peer, Load)| {
            // A stalled peer does not block: `skip_if_full` skips it. That does not apply to a broadcast to one node.
            let waited_for = |link: &&Link| !link.is_stalled() || plan.path.is_none();
            self.link(peer).filter(waited_for).is_some_and(|link| !link.charged.admits(*extra, limit))
        };
        if let Some((peer, _)) = peers.find(full) {
            Some(Blocker::Peer { peer: peer.clone(), light })
        } else if deferred && !self.open.deferred_load().admits(extra, limit) {
            Some(Blocker::Deferred { light })
        } else if !self.open.load().admits(extra, self.budget.total(light)) {
            Some(Blocker::Total { light })
        } else if self.is_far_above_watermark() {
            Some(Blocker::Watermark)
        } else {
            None
        }
    }

    /// Marks the peers that have been suspect for too long as stalled. Their budgets then block no more broadcasts.
    pub(in crate::node::relay) fn check_stalls(&mut self, now: Time) {
        for link in self.links.iter_mut() {
            self.capacity_freed |= link.check_stall(now);
        }
    }

    /// Gives up on a stalled `peer` for open batch `seq` if the batch exceeds the peer's budget. Returns `true` if it
    /// did.
    pub(in crate::node::relay) fn skip_if_full(
        &mut self,
        seq: u64,
        peer: &Peer,
        wire: &mut impl Wire,
    ) -> bool {
        let Some(link) = self.links.get(peer).filter(|link| link.is_stalled()) else { return false };
        let Some(open) = self.open.get_mut(seq).filter(|open| open.path.is_some()) else { return false };
        let light = self.budget.is_light(self.streams.pressure(&open.cast.group).unfinished);
        if link.charged.admits(open.load(), self.budget.per_peer(light)) {
            return false;
        }
        let skipped = open.receivers.lose(peer);
        if skipped && !self.rules.breaks(Mutation::SkipNotRecorded) {
            wire.broadcast_abandoned(peer, &open.cast);
        }
        skipped
    }
}
