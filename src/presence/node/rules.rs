//! Deliberate bugs in the presence protocol, for mutation tests. Each variant describes the faulty behaviour.

use crate::mutation::{mutations, rules};

mutations! {
    /// A deliberate bug in the presence protocol, to prove that the simulator detects it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
    pub enum Mutation {
        /// A watcher keeps the entries of a node that went down.
        EntriesOutliveNode,
        /// An owner stays registered at a group's former directory.
        RegistrationNotMoved,
        /// A watcher does not tell a group's new directory.
        WatchNotMoved,
        /// A directory reports the owners only when it is asked.
        NewOwnerNotReported,
        /// Watchers rely on the directories even if placements differ for good.
        NoDirectFallback,
        /// `track` returns before the directory has acknowledged the registration.
        VisibleBeforeAck,
        /// `track` returns while a former directory still holds a promise.
        StalePromiseIgnored,
        /// A placement is promised while its registrations are still queued.
        PromiseBeforeRegistrations,
        /// A directory's answer omits the nodes that have made no promise, although they may have entries.
        DirectoryIgnoresPromises,
        /// A watcher trusts the directory about an owner that has withdrawn its promise to the watcher.
        WatcherIgnoresPromises,
        /// A directory answers as if it knew all nodes, although the asker has another placement.
        PlacementNotCompared,
        /// An owner confirms a round before it has sent all changes.
        SyncedEarly,
        /// A new subscription continues at the cursor of the previous one.
        FeedNotRestarted,
        /// A watcher applies the changes of an earlier subscription.
        OldFeedApplied,
        /// A retransmitted batch is applied again.
        DuplicateApplied,
        /// A slow watcher skips the dropped diffs and gets no snapshot.
        OverflowIgnored,
        /// A node stays subscribed after its last watcher has gone.
        NeverUnsubscribes,
        /// A view reports the leave of a key's last entry at once.
        LeaveNotDelayed,
        /// A snapshot omits the entries whose leave is delayed.
        SnapshotOmitsDeparted,
        /// A new view ignores the departed entries of other nodes.
        DepartedNotRecalled,
        /// A query stops after each node's first page.
        FirstPageOnly,
        /// A directory names only its registered owners to a query.
        QueryIgnoresPromises,
        /// A node does not tell its peers of the nodes that they cannot reach.
        PeersNotShared,
        /// A node lists a group that peers only watch.
        WatchedGroupListed,
        /// An owner that is its group's reporter has no backup.
        NoWitness,
        /// The tenures of a crashed node are dropped.
        TenureNotAdopted,
        /// A group is reported as vacated whatever its count.
        VacancyNotChecked,
        /// A reporter does not correct the `Vacated` of a former one.
        OccupiedNotRepeated,
        /// A listener that cannot reach some node keeps its groups.
        CutOffReporterKept,
        /// A new view ignores the entries of a silent owner that other nodes still have.
        SilentOwnerNotRecalled,
        /// A view delays the leave of an entry that was removed with `leave_now`.
        ImmediateLeaveDelayed,
        /// A view replaces recalled metadata with a change that the owner sent before the recall.
        RecalledMetaNotPinned,
        /// A watcher's round ends on a confirmation from before the recall, while its view shows recalled metadata.
        RoundEndsWhilePinned,
    }

    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "exported by `testing`"))]
    pub(crate) const ALL;
}

rules!(pub(crate) struct Rules for Mutation);
