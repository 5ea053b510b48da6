//! The rank of a line of owners, which decides between the rival states of a partition. The lowest branch wins.
//!
//! A line begins at the start time of its first owner, so the older of two clusters wins. Each takeover then shifts the
//! branch by a few microseconds. Lines with a common past are therefore ranked by their takeovers, and not by a clock.
//! A node that has only been alone moves its lines behind those of the first cluster that it meets.

/// The largest difference between two branches that counts as the result of takeovers: 16 of the largest shift.
const MAX_DISTANCE: u64 = 4096;

/// An event after which another line of owners may exist.
#[derive(Clone, Copy, Debug)]
pub(super) enum Takeover {
    /// The majority continues without the state.
    Majority,
    /// A minority continues with the state.
    Minority,
    /// A minority continues without the state.
    EmptyMinority,
}

impl Takeover {
    /// Returns the branch of the line after this event. Each shift outweighs several of the next smaller one, so that
    /// later faults within one side do not change which side wins.
    pub(super) fn shift(self, branch: u64) -> u64 {
        match self {
            Self::Majority => branch.saturating_sub(16),
            Self::Minority => branch.saturating_add(1),
            Self::EmptyMinority => branch.saturating_add(256),
        }
    }
}

/// Returns `true` if the two lines have no common past, because their clusters have formed apart.
pub(super) fn began_apart(branch: u64, other: u64) -> bool {
    branch.abs_diff(other) > MAX_DISTANCE
}

/// Returns `true` if `branch` is too far behind `other` to continue its state: one of the two lines has begun empty.
pub(super) fn is_outranked(branch: u64, other: u64) -> bool {
    other < branch.midpoint(Takeover::Majority.shift(branch))
}
