//! Mutation testing: switches that each break one rule of the cache protocol, to show that the checkers
//! detect the violation.
//!
//! A rule can be broken only with the `testing` feature. Without it, [`Rules`] is zero-sized and
//! [`Rules::breaks`] is the constant `false`.

/// A deliberate violation of one protocol rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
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
    NoEpochCheck,
    /// Tombstones are purged without waiting for `tombstone_ttl` or for the other owners.
    TombstoneDroppedEarly,
    /// A node takes over although its replica may lack committed writes.
    ServeBeforeActive,
    /// A `Sync` write is answered before a majority has it.
    AckBeforeMajority,
    /// A partition is created without asking all members for existing replicas.
    BirthUnasked,
    /// A `Strong` primary serves reads without leases from the other owners.
    ReadWithoutLease,
    /// A `Strong` write is committed as soon as the primary has logged it.
    CommitBeforeAll,
    /// An owner takes over before the lease that it granted to the primary has expired.
    TakeoverUnderLease,
    /// A primary uses a lease before it has applied the Raft log as far as the grantor had.
    LeaseUnheard,
    /// A new `Strong` primary serves before all other owners have its log.
    ServeBeforeAll,
    /// A node without a Raft leader treats its own proposals as decided.
    DecideAlone,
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
}

impl Mutation {
    /// The mutations of write mode `Strong`.
    pub const STRONG: &[Mutation] = &[
        Mutation::ReadWithoutLease,
        Mutation::CommitBeforeAll,
        Mutation::TakeoverUnderLease,
        Mutation::LeaseUnheard,
        Mutation::ServeBeforeAll,
        Mutation::DecideAlone,
    ];

    /// The mutations of `Async` and `Sync` that only a scripted schedule exposes, and the cluster simulator
    /// does not.
    pub const BY_HAND: &[Mutation] = &[Mutation::NoEpochCheck];

    /// The remaining mutations of `Async` and `Sync`. The cluster simulator detects each of them.
    pub const ALL: &[Mutation] = &[
        Mutation::BlindExecution,
        Mutation::PutsOnly,
        Mutation::OutOfOrder,
        Mutation::QuorumCountsSilence,
        Mutation::TombstoneDroppedEarly,
        Mutation::ServeBeforeActive,
        Mutation::AckBeforeMajority,
        Mutation::BirthUnasked,
        Mutation::CopyNotOffered,
        Mutation::OneCopyIsQuorum,
        Mutation::TokenIgnored,
        Mutation::HandOverUnflushed,
        Mutation::AnswersForgotten,
        Mutation::OwnersDroppedEarly,
        Mutation::MinCopiesForgotten,
        Mutation::ExpectedIgnored,
    ];
}

/// The protocol rules that a node obeys: all of them, or all but one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rules {
    #[cfg(feature = "testing")]
    broken: Option<Mutation>,
}

impl Rules {
    /// Returns the unmodified protocol.
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the protocol with `mutation` applied.
    #[cfg(feature = "testing")]
    pub fn broken(mutation: Mutation) -> Self {
        Self { broken: Some(mutation) }
    }

    /// Returns true if `mutation` is applied; always false without the `testing` feature.
    #[inline]
    pub fn breaks(self, mutation: Mutation) -> bool {
        #[cfg(feature = "testing")]
        return self.broken == Some(mutation);
        #[cfg(not(feature = "testing"))]
        {
            let _ = mutation;
            false
        }
    }
}
