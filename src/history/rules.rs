//! Switches for mutation testing. Each disables one rule of the history protocol, to prove that the tests detect its
//! absence.

use crate::mutation::rules;

/// A rule of the history protocol to disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
#[non_exhaustive]
pub enum Mutation {
    /// An append is acknowledged before a backup has it.
    AsyncAppend,
    /// A repeated append is not recognized.
    RetryAsNew,
    /// Broadcasts are delivered in their order of arrival.
    ArrivalOrder,
    /// Only a later broadcast reveals a missing one.
    NoCheck,
    /// Trimmed messages are skipped without a reset.
    SilentTrim,
    /// A subscriber leaves a lost epoch without a reset.
    SilentLoss,
    /// Subscribers' buffers keep a removed message.
    KeepBuffers,
    /// A page before a position includes the message at that position.
    OverlappingPages,
    /// In a history that needs a majority, a group starts empty although its owners may be running.
    EmptyStart,
}

rules!(pub(crate) struct Rules for Mutation);
