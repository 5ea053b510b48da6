//! The mutations of the cache protocol: deliberate bugs that the checkers must detect.

#![cfg_attr(not(feature = "testing"), allow(dead_code, unreachable_pub, reason = "exported by `testing`"))]

#[cfg(feature = "testing")]
use crate::majority::VoteMutation;
use crate::majority::VoteRules;
use crate::mutation::{mutations, rules};

mutations! {
    /// A deliberate violation of one protocol rule.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Mutation {
        /// A node executes a forwarded operation even if it does not serve the partition.
        BlindExecution,
        /// A snapshot's chunks carry only records, and omit all tombstones.
        PutsOnly,
        /// A follower applies a write without checking for a gap before it.
        OutOfOrder,
        /// A candidate takes over without waiting for all promises or for a quorum of complete replicas.
        QuorumCountsSilence,
        /// An owner accepts configs and writes of an epoch older than its promise.
        NoEpochCheck in BY_HAND,
        /// Tombstones are purged without waiting for `tombstone_ttl` or for the other owners.
        TombstoneDroppedEarly,
        /// A node takes over although its replica may lack committed writes.
        ServeBeforeActive,
        /// A `Sync` write is answered before a majority has it.
        AckBeforeMajority,
        /// A partition is created without asking all members for existing replicas.
        BirthUnasked,
        /// A `Strong` primary serves reads without leases from the other owners.
        ReadWithoutLease in STRONG,
        /// A `Strong` write is committed as soon as the primary has logged it.
        CommitBeforeAll in STRONG,
        /// An owner takes over before the lease that it granted to the primary has expired.
        TakeoverUnderLease in STRONG,
        /// A primary uses a lease before it has applied the Raft log as far as the grantor had.
        LeaseUnheard in STRONG,
        /// A new `Strong` primary serves before all other owners have its log.
        ServeBeforeAll in STRONG,
        /// A node without a Raft leader treats its own proposals as decided.
        DecideAlone in STRONG,
        /// A diverged replica is dropped without offering its writes to the primary.
        CopyNotOffered,
        /// A quorum read returns the first response.
        OneCopyIsQuorum,
        /// A replica answers a session's read without checking the session token.
        TokenIgnored,
        /// A primary hands over before its successor has all writes.
        HandOverUnflushed,
        /// An operation that is retried after a lost response is executed again.
        AnswersForgotten,
        /// An owner that the ring no longer names is removed before its replacements are ready.
        OwnersDroppedEarly,
        /// `min_copies` is checked when a write starts, but not when it is committed.
        MinCopiesForgotten,
        /// `expected_nodes` is ignored.
        ExpectedIgnored,
        /// A Raft group that replaces a defunct one starts without the configs that its founders know.
        InheritanceDropped in STRONG,
        /// A Raft group counts as viable as long as any of its voters runs.
        LostMajorityIgnored in STRONG,
        /// A defunct Raft group is replaced although one of its members is absent and may be running.
        AbsentMemberIgnored in STRONG,
        /// A member of a Raft group ignores its peers' notice that the group is defunct.
        NoticeIgnored in STRONG,
        /// A member that has applied more than a notice covers waits for a Raft leader without limit.
        LeaderAwaitedForever in STRONG,
        /// A `Strong` primary sends the writes of a new epoch without that epoch's config.
        ConfigNotStreamed in STRONG,
        /// No primary skips epochs, so the side with the youngest nodes has the later ones.
        MinorityOutranks in SPLITS,
        /// A primary serves while a returning peer may have writes to merge.
        ServesBeforeMerge in SPLITS,
        /// A merge lets the higher version win, even over a write of the surviving side.
        HigherVersionWins in SPLITS,
        /// A merge adopts records whose tombstones the primary has purged.
        PurgedDeletesForgotten in SPLITS,
        /// In a cache that needs a majority, a config becomes effective without witnesses.
        UnwitnessedConfig in SPLITS,
        /// A primary that has replaced an owner behind a broken link commits without witnesses.
        BothEndsContinue in SPLITS,
        /// A minority purges its tombstones by their age alone.
        MinorityPurges in SPLITS,
        /// The voters grow before every participant has confirmed them.
        UnbriefedVoters in SPLITS,
        /// A node drops an absent voter without the other members' votes.
        VoterDroppedAlone in SPLITS,
        /// The voters change before the new ones know the configs that the former majority has adopted.
        VoterDroppedUntold in SPLITS,
        /// The loss policy replaces the owners of a config that the majority has begun without this node.
        StrideInherited in SPLITS,
        /// A primary expects no rival on a side that has no replica of its partition.
        OnlyOwnersRival in SPLITS,
        /// A minority that has continued without the other side purges its deletes when that side reconnects.
        LossPolicyOutlasts in SPLITS,
        /// A partition that continues empty ranks below the other side's records from before the split.
        EmptyStartBehind in SPLITS,
        /// A counter that has restarted in an empty partition overrides the record from before the split.
        CountersStayRestarted in SPLITS,
        /// A primary stores a loaded record although its key was written or deleted during the load.
        InvalidationIgnored in UPKEEP,
        /// A full partition purges tombstones although the other side of a split needs them.
        NeededTombstonesPurged in UPKEEP,
        /// A write is repeated at another primary while its first attempt can still arrive.
        RepeatedBeforeExpiry in SPLITS,
        /// A primary executes a forwarded write that has expired.
        ExpiredWriteExecuted in SPLITS,
        /// A node that was cut off is not told of the goodbyes that it has missed.
        GoodbyesWithheld in SPLITS,
        /// The last voters leave while a missing owner has yet to learn of its hand-over.
        MissingOwnerAbandoned in STRONG,
        /// The last voters leave before a lost owner has been removed.
        LostOwnerAbandoned in STRONG,
        /// The majority acknowledges writes although a peer has returned before its stride.
        AcknowledgesBeforeStride in SPLITS,
        /// Every stride has the same length, so a successor does not outrank a stride that it has missed.
        EqualStrides in SPLITS,
        /// A node ignores the voters of a later term, and so counts a peer that another voter has dropped.
        DroppedVoterCounted in SPLITS,
        /// A takeover has the same counter as the next epoch of the primary that it replaces.
        TakeoverTies in SPLITS,
        /// A node follows the late config of a primary whose successor it knows.
        LateConfigFollowed in SPLITS,
        /// A node forgets the voters that it has promised as soon as its members change.
        PromiseForgotten in SPLITS,
        /// An absent node keeps its vote for its whole grace period, even if a node joins or drains.
        VotersStandStill in SPLITS,
        /// A primary that regains the majority does not hear of the other side's configs before it strides: they do not
        /// precede the ballots, and it does not ask its witnesses again.
        GrowthUntold in SPLITS,
        /// A minority that has been replaced takes long strides, like the former majority.
        ReplacedOutranks in SPLITS,
    }

    /// The mutations of `Async` and `Sync` that the cluster simulator detects.
    pub const ALL;
    /// The mutations of `Async` and `Sync` that only a scripted schedule exposes.
    pub const BY_HAND;
    /// The mutations of write mode `Strong`.
    pub const STRONG;
    /// The mutations of the rules for network splits.
    pub const SPLITS;
    /// The mutations of the rules for loads and for full partitions.
    pub const UPKEEP;
}

rules!(#[derive(Hash)] pub struct Rules for Mutation);

impl Rules {
    /// Returns the rules for the vote among the cache's nodes.
    pub(crate) fn of_vote(self) -> VoteRules {
        #[cfg(feature = "testing")]
        if self.breaks(Mutation::VoterDroppedAlone) {
            return VoteRules::broken(VoteMutation::DropAlone);
        } else if self.breaks(Mutation::VotersStandStill) {
            return VoteRules::broken(VoteMutation::StandStill);
        }
        VoteRules::all()
    }
}
