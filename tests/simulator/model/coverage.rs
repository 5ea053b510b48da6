//! The events that a search must reach, and their counters.

use super::*;

/// An event that a configuration can require the search to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CoverPoint {
    /// A pending join completed successfully.
    JoinCompleted,
    /// A pending join failed, as it does when its claim times out.
    JoinFailed,
    /// A claim reached its router when the source had no member or pending join left in the group.
    LateClaim,
    /// A source sent a retraction.
    Retraction,
    Crash,
    Restart,
    Drain,
    /// One end saw a link go down while the other end still had it up.
    HalfClosedLink,
    /// A round was cancelled, and the node kept its committed view.
    CancelledRound,
    /// The next commit interrupted a gather.
    InterruptedGather,
    /// A source sent all of its rows for a router.
    Snapshot,
    /// A source sent only the rows that had moved.
    Delta,
    /// A payload was sent as part of a flood.
    Flood,
    /// A payload was sent to a known holder.
    Targeted,
    /// A router reported a holder that it could not reach.
    FailedHolderReported,
    /// A broadcast went to a group without members.
    BroadcastToEmptyGroup,
    /// A broadcast went to a group with a member on the origin and no other required receiver.
    BroadcastToOwnGroup,
    /// A node reported that it does not hold the group of a targeted broadcast.
    NotHeld,
    /// A quiet cluster had an extra row that a timer will remove.
    TransientRow,
    /// An origin deferred a broadcast in order to batch it.
    Deferred,
    /// A frame carried several broadcasts.
    Batch,
    /// A batch carried the headers of single broadcasts.
    AnnotatedBatch,
    /// A router sent the holders of a hot group to the origin.
    HoldersListed,
    /// A router answered a broadcast to a hot group without listing the holders.
    HoldersKnown,
    /// A frame was acknowledged ahead of an earlier one, or in part.
    SelectiveAck,
    /// A router sent an interim result.
    InterimResult,
    /// A broadcast got its receipt while an earlier one of its origin was queued at a holder.
    ReceiptAheadOfBacklog,
    /// A duplicate arrived while its first copy was queued.
    QueuedDuplicate,
    /// An origin accepted a broadcast without sending or holding it, because its path had changed.
    PathBarrier,
    /// A quiet cluster passed the checks after all its timers had run.
    Converged,
}

impl CoverPoint {
    pub(super) const ALL: [CoverPoint; 30] = [
        CoverPoint::JoinCompleted,
        CoverPoint::JoinFailed,
        CoverPoint::LateClaim,
        CoverPoint::Retraction,
        CoverPoint::Crash,
        CoverPoint::Restart,
        CoverPoint::Drain,
        CoverPoint::HalfClosedLink,
        CoverPoint::CancelledRound,
        CoverPoint::InterruptedGather,
        CoverPoint::Snapshot,
        CoverPoint::Delta,
        CoverPoint::Flood,
        CoverPoint::Targeted,
        CoverPoint::FailedHolderReported,
        CoverPoint::BroadcastToEmptyGroup,
        CoverPoint::BroadcastToOwnGroup,
        CoverPoint::NotHeld,
        CoverPoint::TransientRow,
        CoverPoint::Deferred,
        CoverPoint::Batch,
        CoverPoint::AnnotatedBatch,
        CoverPoint::HoldersListed,
        CoverPoint::HoldersKnown,
        CoverPoint::SelectiveAck,
        CoverPoint::InterimResult,
        CoverPoint::ReceiptAheadOfBacklog,
        CoverPoint::QueuedDuplicate,
        CoverPoint::PathBarrier,
        CoverPoint::Converged,
    ];
}

/// Counters and caches that all threads of one search share.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    pub(super) counts: [AtomicU64; CoverPoint::ALL.len()],
    /// Hashes of the clusters that have passed [`Cluster::check_after_timers`], so that it is not repeated.
    pub(super) converged: Mutex<BTreeSet<u64>>,
    /// The number of states whose successors the checker has asked for.
    pub(super) expanded: AtomicU64,
    /// Set after the search, when stateright asks for successors again to rebuild the path of a discovery.
    pub(super) finished: AtomicBool,
}

impl Coverage {
    pub(super) fn mark(&self, point: CoverPoint) {
        self.counts[point as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count(&self, point: CoverPoint) -> u64 {
        self.counts[point as usize].load(Ordering::Relaxed)
    }
}

/// Formats the count of each event that occurred.
pub(super) fn format_coverage(coverage: &Coverage) -> String {
    let all =
        CoverPoint::ALL.iter().map(|point| (point, coverage.count(*point))).filter(|(_, count)| *count > 0);
    all.map(|(point, count)| format!("{point:?} {count}")).collect::<Vec<_>>().join(", ")
}
