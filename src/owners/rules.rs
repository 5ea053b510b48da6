//! The mutations of the hand-over.

use crate::mutation::rules;

/// A rule of the hand-over to disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
#[non_exhaustive]
pub enum Mutation {
    /// A node outside the majority keeps its partitions.
    KeepInMinority,
    /// A vanished node's partitions are taken over at once.
    NoTakeoverDelay,
    /// A node supports a claim although it has other members than the claimant.
    IgnoreMembers,
    /// A state that is handed over keeps its token.
    KeepToken,
    /// The reports on a new connection are ignored.
    IgnoreReports,
    /// A partition without a released state counts as new.
    SilentLoss,
    /// A call is repeated although it may have run.
    RetryInDoubt,
    /// A drained node does not tell its callers that their open calls have not run.
    NoFarewell,
    /// Only the nodes that this one has a link to are members.
    NoRelay,
    /// A node keeps its partitions although its only relay drains.
    StrandPartitions,
    /// Both ends of a broken link take over after the loss of their relay.
    BothEndsTakeOver,
    /// A member counts for the majority as long as the link to it is up, without renewing the lease.
    TrustLinks,
    /// A takeover does not wait for the end of the missing node's lease.
    IgnoreLeases,
    /// A failed acquire drops the state that it was given.
    FailedAcquireDrops,
    /// A node keeps the partitions that it fails to start.
    NothingDeclined,
    /// An actor's successor starts without waiting for its end.
    SuccessorStartsEarly,
    /// An actor admits a call although it has not admitted the caller's previous one.
    OrderIgnored,
    /// An actor whose partition has lost its owner is not told of that.
    ActorNotTold,
}

rules!(pub(crate) struct Rules for Mutation);
