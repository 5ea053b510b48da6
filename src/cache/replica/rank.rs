//! The rank of a side in a cache, which is the counter of its epoch. `guide/heals.md` explains it beside the ranks of
//! the other layers, and [`split`](super::split) says when a primary takes each step.
//!
//! A counter begins at the time of the partition's creation, in microseconds. Each event then adds to it, by so much
//! that the smaller events on another side do not catch up:
//!
//! ```text
//!   loses ◀────────────────────────────────────────────────────────────────────────────────────────────▶ wins
//!
//!   created ··· established ─┬─ + 1      a new epoch, on any side
//!   by one      by several   ├─── + 2^12     a takeover without an owner, on any side
//!   node        nodes:       ├────── + 2^20      a short stride: a provisional majority
//!               + 5/8, 3/4   ├───────── + 2^36       a long stride: the majority
//!               or all       └──────────── + 2^39        the majority of the older of two clusters,
//!               of 2^54                                  counted from the higher of their counters
//! ```
//!
//! A stride ends at a multiple of 2^20. A counter's remainder is therefore the number of epochs since the last stride.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::message::MAX_NUMBER;
use crate::cache::version::Epoch;
use crate::types::Incarnation;

/// More epochs than a minority begins during one split.
const EMPTY_LEAD: u64 = 1 << 12;
/// The unit of strides.
const STRIDE: u64 = 1 << 20;
/// More epochs than the short strides of an hour skip. It leaves room for a hundred million strides.
const LONG_STRIDE: u64 = 1 << 36;
/// The least lead over a younger cluster's counters.
const CLUSTER_LEAD: u64 = 1 << 39;
/// The lead of an established partition over a node's initial counter: 570 years, if that counts microseconds.
const ESTABLISHED: u64 = 1 << 54;
const ESTABLISHED_AFTER_LONE_WRITES: u64 = ESTABLISHED / 4 * 3;
const ESTABLISHED_WITHOUT_FOUNDER: u64 = ESTABLISHED / 8 * 5;
/// The least lead by which an epoch is recognized as established.
const ESTABLISHED_THRESHOLD: u64 = ESTABLISHED / 2;
/// The modulus that reduces an incarnation to an initial counter. A Unix time in nanoseconds stays below it until the
/// year 2116.
const INCARNATION_LIMIT: u64 = 1 << 62;
const UPTIME_LIMIT: u64 = INCARNATION_LIMIT / 4;
/// Another cluster's counters are cut to this, so that a faulty peer cannot exhaust the epochs.
const MAX_REPORTED: u64 = 1 << 62;

// A takeover without an owner is never taken for a stride.
const _: () = assert!(EMPTY_LEAD < STRIDE / 2);
// A provisional majority stays behind the former one, even if it has taken over without an owner before its stride.
const _: () = assert!((EMPTY_LEAD + 2) * STRIDE < LONG_STRIDE);
// A younger cluster may stride a few times while it is being overtaken.
const _: () = assert!(7 * (LONG_STRIDE + (EMPTY_LEAD + 2) * STRIDE) < CLUSTER_LEAD);
// Every established partition is recognized as such, and the beginning decides before any meeting does.
const _: () = assert!(ESTABLISHED_THRESHOLD + 3 * CLUSTER_LEAD < ESTABLISHED_WITHOUT_FOUNDER);
const _: () = assert!(ESTABLISHED_WITHOUT_FOUNDER + 3 * CLUSTER_LEAD < ESTABLISHED_AFTER_LONE_WRITES);
const _: () = assert!(ESTABLISHED_AFTER_LONE_WRITES + 3 * CLUSTER_LEAD < ESTABLISHED);
// No large step changes the remainder, which counts the epochs since the last stride.
const _: () = assert!(LONG_STRIDE.is_multiple_of(STRIDE));
const _: () = assert!(CLUSTER_LEAD.is_multiple_of(STRIDE));
const _: () = assert!(ESTABLISHED.is_multiple_of(STRIDE));
const _: () = assert!(ESTABLISHED_AFTER_LONE_WRITES.is_multiple_of(STRIDE));
const _: () = assert!(ESTABLISHED_WITHOUT_FOUNDER.is_multiple_of(STRIDE));
// Peers accept every counter that a beginning or a meeting can produce.
const _: () = assert!(INCARNATION_LIMIT + UPTIME_LIMIT + STRIDE + ESTABLISHED < MAX_NUMBER);
const _: () = assert!(MAX_REPORTED + 3 * CLUSTER_LEAD < MAX_NUMBER);

/// How far a side that has a majority of its voters gets ahead.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stride {
    /// The side is provisional.
    Short,
    Long,
}

/// How a new partition has come to several nodes.
///
/// A lone starter may have met only a new member of the cluster, which knows no config to refuse it with, and may not
/// have heard of the founder yet. The partition that these two establish must stay behind that cluster's.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Beginning {
    /// The cluster's founder is not among the participants.
    WithoutFounder,
    /// The primary has accepted writes as the only owner.
    AfterLoneWrites,
    Together,
}

/// See the [module documentation](self). **The higher rank wins.** The counters are on the wire, so the steps must not
/// change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct EpochRank(u64);

// Conversions.
impl EpochRank {
    /// Below the rank of every epoch. It is the default.
    pub(crate) const LOWEST: Self = Self(0);

    pub(crate) fn of(epoch: &Epoch) -> Self {
        Self(epoch.counter)
    }

    pub(crate) fn from_counter(counter: u64) -> Self {
        Self(counter)
    }

    pub(crate) fn counter(self) -> u64 {
        self.0
    }
}

// The events. Each returns the rank that the event's epoch must exceed.
impl EpochRank {
    /// Returns the rank at which a node creates a partition. Both parts are bounded, because an incarnation may be any
    /// number and peers ignore counters that are out of range.
    pub(crate) fn initial(incarnation: Incarnation, uptime: Duration) -> Self {
        let uptime = u64::try_from(uptime.as_micros()).unwrap_or(0);
        Self(incarnation.get() % INCARNATION_LIMIT + uptime.min(UPTIME_LIMIT))
    }

    /// Returns the rank of a new partition that all of several nodes have adopted. `self` is its primary's initial
    /// rank.
    pub(crate) fn established(self, beginning: Beginning) -> Self {
        let lead = match beginning {
            Beginning::WithoutFounder => ESTABLISHED_WITHOUT_FOUNDER,
            Beginning::AfterLoneWrites => ESTABLISHED_AFTER_LONE_WRITES,
            Beginning::Together => ESTABLISHED,
        };
        // Strides rank the sides by their epochs since the last multiple, so no side may pass the next one early.
        let next_multiple = (self.0 / STRIDE + 1).saturating_mul(STRIDE);
        Self(next_multiple.saturating_add(lead))
    }

    /// Returns the rank of a takeover. The former primary may be behind a broken link, and begin its next epoch without
    /// an inquiry. That epoch must rank below the takeover's.
    pub(crate) fn after_takeover(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the rank of a takeover on a side without an owner.
    pub(crate) fn after_ownerless_takeover(self) -> Self {
        Self(self.0.saturating_add(EMPTY_LEAD))
    }

    /// Returns the rank of a takeover that needs a majority, which the former primary's own epochs never reach.
    pub(crate) fn after_majority_takeover(self) -> Self {
        Self(self.0.saturating_add(STRIDE))
    }

    /// Returns the rank after a stride. It goes one multiple further for each epoch since the last stride. A primary
    /// that is cut off just as it strides then stays far behind its successor, which strides from a later epoch.
    pub(crate) fn after_stride(self, stride: Stride) -> Self {
        let multiples = self.0 / STRIDE + self.epochs_since_stride() + 1;
        let short = multiples.saturating_mul(STRIDE);
        match stride {
            Stride::Short => Self(short),
            Stride::Long => Self(short.saturating_add(LONG_STRIDE)),
        }
    }

    /// Returns the target that an older cluster must pass, if `self` is the highest rank in either cluster. It is a
    /// round number, so that nodes which know slightly different ranks choose the same.
    pub(crate) fn overtaking_target(self) -> Self {
        Self((self.capped().0 + 2 * CLUSTER_LEAD).next_multiple_of(CLUSTER_LEAD))
    }

    /// Returns the rank from which a primary strides to pass `target`. It keeps its epochs since the last stride.
    pub(crate) fn moved_to(self, target: Self) -> Self {
        Self(target.0 + self.epochs_since_stride())
    }

    fn epochs_since_stride(self) -> u64 {
        self.0 % STRIDE
    }
}

// Bounds, and the events that a rank reveals.
impl EpochRank {
    /// The highest rank that counts in a report of a cluster.
    pub(crate) const MAX_REPORTED: Self = Self(MAX_REPORTED);

    /// Cuts a rank in a report of a cluster to [`Self::MAX_REPORTED`].
    pub(crate) fn capped(self) -> Self {
        self.min(Self::MAX_REPORTED)
    }

    /// Returns the rank that a partition with this initial rank gets by being established, up to a stride.
    pub(super) fn once_established(self) -> Self {
        Self(self.0.saturating_add(ESTABLISHED))
    }

    /// Returns `true` if a cluster that has passed this rank is safely ahead of one whose highest rank is `younger`.
    pub(crate) fn leads_cluster(self, younger: Self) -> bool {
        younger.0.saturating_add(CLUSTER_LEAD) <= self.0
    }

    /// Returns `true` if a stride lies between `before` and this rank.
    pub(super) fn has_stride_since(self, before: Self) -> bool {
        self.0.saturating_sub(before.0) > STRIDE / 2
    }

    /// Returns `false` for an epoch of a partition that has only ever been on one node.
    pub(super) fn is_established(epoch: &Epoch) -> bool {
        let initial = Self::initial(epoch.primary.incarnation, Duration::ZERO);
        epoch.counter >= initial.0 + ESTABLISHED_THRESHOLD
    }
}
