//! The mutations of the routing protocol: deliberate bugs that the checkers must detect.
//!
//! The variants also cover the relay, and the records and reports of `delivery/gaps/mod.rs`.

use crate::mutation::{mutations, rules};

mutations! {
    /// A deliberate protocol bug. Each variant describes the faulty behaviour.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Mutation {
        /// A view that grows is committed without the prepare phase.
        NoPrepareGrow,
        /// A view that only shrinks is committed without the prepare phase.
        NoPrepareShrink,
        /// A `Converging` origin sends through the router with its view hash instead of flooding.
        UnreadySenderTrusted,
        /// The view hash omits incarnations.
        NamesOnlyHash,
        /// A view is announced to a peer that has not acknowledged its transfer.
        AnnounceOwed,
        /// The sweep judges a row by the local ring even if its source has not announced that view.
        NoWatermark,
        /// A view member that disconnects and reconnects within a round is not marked as needing a snapshot.
        ForgetLost,
        /// A cancelled round is not followed by a new announcement.
        QuietCancel,
        /// A gather neither transfers nor reissues a pending claim whose router is unchanged.
        OmitClaiming,
        /// A commit that interrupts a gather ignores that gather's unfinished transfers.
        GatherCut,
        /// Every router gets a delta, even one that needs a snapshot.
        DeltaAlways,
        /// A retraction deletes the row instead of leaving a tombstone.
        DeleteInsteadOfTombstone,
        /// A claim overwrites a newer tombstone.
        ClaimAlwaysWins,
        /// `Leaving` is acknowledged without revoking the sender's agreement.
        AckWithoutMark,
        /// A router uses its table without comparing the origin's view hash with its own.
        NoHashCheck,
        /// A router uses its table while it is not `Ready`.
        UnreadyRouterDecides,
        /// A router omits itself from the targets although it holds the group.
        SelfLeftOut,
        /// A join completes before the router has acknowledged the claim.
        AnswerBeforeAck,
        /// A retraction's acknowledgement removes a group that has been joined again since.
        StaleRetractAck,
        /// A gather skips groups in cooldown.
        ForgetCooldown,
        /// An older transfer is applied after a newer one.
        OldRoundApplied,
        /// `NotHeld` is sent for a group that still has claim state.
        NotHeldWhileHeld,
        /// Broadcasts that wait for a dead or suspect router are not flooded.
        NoFloodOnDeadRouter,
        /// Receivers do not drop duplicates.
        NoDedupe,
        /// The origin does not send to the targets that the router left to it.
        FailedNotResent,
        /// The origin's low watermark advances past broadcasts that are still open.
        FloorRunsAhead,
        /// An acknowledgement of an abandoned round counts for the current one.
        StaleLeavingAck,
        /// A round commits on its first acknowledgement.
        CommitOnFirstAck,
        /// A snapshot keeps the source's older rows.
        SnapshotKeepsOlder,
        /// A delta removes the source's older rows as if it were a snapshot.
        DeltaRemoves,
        /// Repair requests are ignored.
        RepairsIgnored,
        /// The view hash omits the members' standing.
        DrainOutsideHash,
        /// A claim that timed out is forgotten instead of retracted.
        LateClaimForgotten,
        /// The acknowledgement of an earlier claim completes a later one.
        StaleClaimAck,
        /// An expired tombstone is dropped while older data from its source can still arrive.
        TombstoneDroppedEarly,
        /// A claim overwrites a tombstone of the same version.
        ClaimWinsEqual,
        /// A router does not verify the origin's holder set for a hot group.
        HotNotChecked,
        /// An origin that starts sending directly to a holder does not first send it the earlier broadcasts
        /// that the router has not verified yet.
        HotOvertakes,
        /// A router does not recheck the published state after reading its table. This needs a thread
        /// interleaving, so only the loom test detects it.
        NoSecondLook,
        /// A broadcast that takes a new path does not wait for its group's earlier broadcasts.
        PathChangeOvertakes,
        /// A router whose queue to a holder is full leaves the broadcast to the origin, and forwards later
        /// ones.
        FullQueueSkipsHolder,
        /// A selective acknowledgement of a part of a frame counts for the whole frame.
        PartialAckCompletes,
        /// A peer that vanishes raises no gap.
        LossNotTold,
        /// An origin keeps no record for a disconnected peer, and so reports only possible gaps.
        RecordNotKept,
        /// A peer that shuts down in order is treated as vanished.
        FarewellIgnored,
        /// A record is discarded when it is sent instead of when it is confirmed.
        RecordSentOnce,
        /// A duplicate is acknowledged while its first copy is still queued.
        DuplicateAckedEarly,
        /// A queued frame is acknowledged on arrival.
        FrameAckedEarly,
        /// A delivery that was interrupted starts again at its first member.
        TurnRestartsDelivery,
        /// A frame is delivered at once although earlier broadcasts to its group are queued.
        FanOutOvertakes,
        /// A refused broadcast goes to the back of its group's queue.
        AdmissionOvertakes,
        /// Refused broadcasts are not retried when capacity is freed.
        AdmissionNotRetried,
        /// A router forwards to a holder while an earlier broadcast that it has left to the origin is still open.
        ForwardOvertakesResend,
        /// An origin resends a batch to a holder before the earlier ones that still wait for the router.
        ResendOvertakes,
        /// An origin has a group forwarded while a suspect peer lacks its earlier broadcasts.
        LaggingGroupForwarded,
        /// A receiver delivers a broadcast after a later one of the same origin and group.
        LateBroadcastDelivered,
        /// An origin skips a suspect peer whose budget is full, and records no gap for it.
        SkipNotRecorded,
        /// A group that waits for its congestion window is not retried when the window opens.
        WindowNotReopened,
        /// A peer that vanishes is reported at once, although it may return with its record.
        NoGracePeriod,
        /// A silent peer is reported once, and not again when it is presumed dead.
        NoLastGap,
        /// A peer that the majority takes for dead is reported again later.
        DeathToldTwice,
        /// A receipt does not name the absent peers.
        AbsentNotNamed,
        /// A member of several groups gets a broadcast to them once in each.
        ListDeliveredTwice,
        /// A broadcast to several groups is acknowledged when the first of them has it.
        ListAckedEarly,
        /// A group is forwarded while a suspect peer lacks an earlier broadcast to several groups.
        ListOvertaken,
        /// A broadcast to several groups is not recorded under those groups for an absent peer.
        ListNotRecorded,
        /// A node outside the majority takes a refused dial for the peer's death.
        RefusalTrustedInMinority,
        /// A node takes a refused dial for the peer's death before its other peers have agreed on a view without it.
        RefusalTrustedUnagreed,
        /// A receiver discounts every numbered broadcast of a report, whether it has arrived or not.
        LostDiscounted,
        /// A receiver discounts a broadcast that it has dropped for being late.
        DroppedDiscounted,
        /// A receiver forgets what it has delivered when the next session raises the origin's low watermark.
        DeliveredForgotten,
    }

    /// Every mutation, in declaration order.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "exported by `testing`"))]
    pub const ALL;
}

rules!(#[derive(Hash)] pub struct Rules for Mutation);
