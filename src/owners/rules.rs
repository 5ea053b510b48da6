//! Deliberate bugs in the hand-over of partitions between nodes. Mutation tests enable one at a time, to prove that the
//! checkers detect it.

use crate::mutation::rules;

/// A rule of the hand-over of partitions to disable. Each variant describes the faulty behaviour that results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
#[non_exhaustive]
pub enum Mutation {
    /// A node on the minority side of a network split keeps its partitions, instead of releasing them before the
    /// majority takes them over.
    KeepInMinority,
    /// A vanished node's partitions are taken over at once, without the wait in which that node releases them.
    NoTakeoverDelay,
    /// A node supports another's claim to a partition although the two disagree on which nodes serve.
    IgnoreMembers,
    /// The next owner of a state gets the previous owner's fencing token, instead of a higher one.
    KeepToken,
    /// A node ignores the owners and states that a newly connected node reports, so two owners of a partition do not
    /// notice each other.
    IgnoreReports,
    /// A partition whose state was lost is acquired as `First` instead of `Lost`.
    SilentLoss,
    /// A call is repeated although it may have run.
    RetryInDoubt,
    /// A drained node does not tell its callers that their open calls have not run.
    NoFarewell,
    /// Only the serving nodes that this one has a link to are members, and not those that it reaches through another.
    NoRelay,
    /// A node keeps its partitions although the only node that connects it to the other members drains.
    StrandPartitions,
    /// Both ends of a broken link take over all partitions after the loss of the bridge between them.
    BothEndsTakeOver,
    /// A member counts for the majority as long as the link to it is up, without renewing the lease.
    TrustLinks,
    /// A takeover does not wait for the end of the missing node's lease.
    IgnoreLeases,
    /// A failed acquire drops the state that it was given.
    FailedAcquireDrops,
    /// A node keeps the partitions that it fails to start, instead of passing them to another node.
    NothingDeclined,
    /// An actor's successor starts without waiting for its end.
    SuccessorStartsEarly,
    /// An actor admits a call although it has not admitted the caller's previous one.
    OrderIgnored,
    /// An actor whose partition has lost its state starts as `Fresh` instead of `Lost`.
    ActorNotTold,
}

rules!(pub(crate) struct Rules for Mutation);
