//! The rank of a line of owners, which decides between the rival states of a partition. `guide/heals.md` explains it
//! beside the ranks of the other layers.
//!
//! A line begins at the start time of its first owner, in microseconds, so the older of two clusters wins. Each
//! takeover then shifts the branch a little. Lines with a common past are therefore ranked by their takeovers, and not
//! by a clock. A node that has only been alone moves its lines behind those of the first cluster that it meets.
//!
//! ```text
//!   wins ◀──────────────────────────────────────────────────────────────────────────────────▶ loses
//!
//!   an older cluster ┊   -16         0         +1              +256            ┊ a younger cluster
//!                    ┊   majority,   before    minority,       minority,       ┊
//!                 -4096  empty       a split   with the state  empty         +4096
//! ```
//!
//! The encoding fails after many takeovers without a heal. Nine takeovers of a minority with the state look like an
//! empty start. 17 empty starts of a minority look like another cluster, and so do 257 of a majority.

use serde::{Deserialize, Serialize};

use crate::types::Incarnation;

/// How far a majority's empty start moves a line ahead.
const MAJORITY_LEAD: u64 = 16;
/// How far a minority's takeover with the state moves a line behind.
const MINORITY_LAG: u64 = 1;
/// How far a minority's empty start moves a line behind.
const EMPTY_MINORITY_LAG: u64 = 256;
/// The largest difference between two branches that counts as the result of takeovers.
const MAX_DISTANCE: u64 = 4096;

// Several takeovers with the state stay closer than half of an empty start, which is how `Distance` tells them apart.
const _: () = assert!(8 * MINORITY_LAG <= MAJORITY_LEAD / 2);
// A minority that has started empty stays behind, although it then counts as a majority and loses further nodes.
const _: () = assert!(16 * MAJORITY_LEAD <= EMPTY_MINORITY_LAG);
// A line that has started empty several times still belongs to its cluster.
const _: () = assert!(16 * EMPTY_MINORITY_LAG <= MAX_DISTANCE);

/// See the [module documentation](self). **The lower branch wins**, so branches sort with the winner first. The number
/// is on the wire, so the shifts must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Branch(u64);

/// The result of [`Branch::compare`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    SameLine,
    /// This line wins.
    Ahead(Distance),
    /// The other line wins.
    Behind(Distance),
}

/// What separates two lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Distance {
    /// Only takeovers with the state. Both lines continue the same one.
    Fork,
    /// One of the lines has begun empty.
    EmptyStart,
    /// The lines have no common past, because their clusters have formed apart.
    Unrelated,
}

// Constructors.
impl Branch {
    /// Returns the branch of a line that the node with this `incarnation` begins, if it missed no node at its start.
    pub(crate) fn begun_by(incarnation: Incarnation) -> Self {
        Self(incarnation.get())
    }

    /// Returns the branch of a line that begins with `token` while nodes are missing. It is behind all that exist.
    pub(crate) const fn begun_at(token: u64) -> Self {
        Self(token)
    }

    /// Returns the branch after the majority has continued without the state.
    pub(crate) fn after_empty_majority(self) -> Self {
        Self(self.0.saturating_sub(MAJORITY_LEAD))
    }

    /// Returns the branch after a minority has continued with the state.
    pub(crate) fn after_minority(self) -> Self {
        Self(self.0.saturating_add(MINORITY_LAG))
    }

    /// Returns the branch after a minority has continued without the state.
    pub(crate) fn after_empty_minority(self) -> Self {
        Self(self.0.saturating_add(EMPTY_MINORITY_LAG))
    }
}

// The comparison, and two questions about its result.
impl Branch {
    pub(crate) fn compare(self, other: Self) -> Order {
        let winner = self.min(other);
        let loser = self.max(other);
        // Half of the smallest shift of an empty start, so that a few forks on either side do not hide that start.
        let fork_limit = loser.0.midpoint(loser.after_empty_majority().0);
        let distance = if loser.0 - winner.0 > MAX_DISTANCE {
            Distance::Unrelated
        } else if winner.0 < fork_limit {
            Distance::EmptyStart
        } else {
            Distance::Fork
        };
        if self == other {
            Order::SameLine
        } else if self == winner {
            Order::Ahead(distance)
        } else {
            Order::Behind(distance)
        }
    }

    /// Returns `true` if this line is too far behind `other` to continue its state.
    pub(crate) fn is_outranked_by(self, other: Self) -> bool {
        matches!(self.compare(other), Order::Behind(Distance::EmptyStart | Distance::Unrelated))
    }

    pub(crate) fn is_unrelated_to(self, other: Self) -> bool {
        matches!(self.compare(other), Order::Ahead(Distance::Unrelated) | Order::Behind(Distance::Unrelated))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: Branch = Branch(1_000_000);

    /// Returns how a line compares with its own past after `count` takeovers.
    fn after(count: usize, takeover: fn(Branch) -> Branch) -> Order {
        (0..count).fold(BEFORE, |branch, _| takeover(branch)).compare(BEFORE)
    }

    #[test]
    fn the_encoding_fails_at_the_documented_counts() {
        assert_eq!(after(0, Branch::after_minority), Order::SameLine);
        assert_eq!(after(8, Branch::after_minority), Order::Behind(Distance::Fork));
        assert_eq!(after(9, Branch::after_minority), Order::Behind(Distance::EmptyStart));
        assert_eq!(after(16, Branch::after_empty_minority), Order::Behind(Distance::EmptyStart));
        assert_eq!(after(17, Branch::after_empty_minority), Order::Behind(Distance::Unrelated));
        assert_eq!(after(256, Branch::after_empty_majority), Order::Ahead(Distance::EmptyStart));
        assert_eq!(after(257, Branch::after_empty_majority), Order::Ahead(Distance::Unrelated));
    }
}
