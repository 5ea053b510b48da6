//! Switches for mutation testing. Each disables one rule of the vote, to prove that the tests detect its absence.

#![cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only caches enable a mutation"))]

use crate::mutation::rules;

/// A rule of the vote to disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteMutation {
    /// A node drops a missing voter without the other members' votes.
    DropAlone,
    /// A missing voter keeps its vote for its whole grace period, even if a node joins or drains.
    StandStill,
}

rules!(pub(crate) struct VoteRules for VoteMutation);
