//! The rank of a side in the vote. `guide/heals.md` explains it beside the ranks of the other layers.

use serde::{Deserialize, Serialize};

/// The least increase of the term by a vote.
const VOTED_STEP: u64 = 2;
/// The increase for voters that are installed without a vote.
const FORCED_STEP: u64 = 1;

// A minority that has continued must adopt the voters of a majority that has dropped it meanwhile.
const _: () = assert!(0 < FORCED_STEP && FORCED_STEP < VOTED_STEP);

/// Numbers the changes of the voters in which a node that may be running has lost its vote. **The later term wins**: a
/// node adopts the voters of the latest term that it hears of. The number is on the wire, so the steps must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Term(u64);

impl Term {
    /// The term of a node that has only been alone. It is the default.
    pub(crate) const ALONE: Self = Self(0);
    /// The term of a cluster that has never dropped a voter.
    pub(crate) const FIRST: Self = Self(1);

    /// Returns the earliest term in which a majority can drop voters of this one.
    pub(crate) fn after_vote(self) -> Self {
        Self(self.0.saturating_add(VOTED_STEP))
    }

    /// Returns the term of voters that replace those of this one without a vote.
    pub(crate) fn after_force(self) -> Self {
        Self(self.0.saturating_add(FORCED_STEP))
    }

    /// Returns the earliest term for a proposal that must not be mistaken for a withdrawn one of this term.
    pub(super) fn after_withdrawal(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns this term as it is after its cluster has moved from the term `from` to the later term `to`.
    pub(super) fn moved(self, from: Self, to: Self) -> Self {
        Self(self.0.saturating_add(to.0.saturating_sub(from.0)))
    }
}
