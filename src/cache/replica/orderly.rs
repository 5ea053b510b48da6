//! What a replica knows about an *orderly* change of its owners, as for a drain or a new node: one during which no
//! participant is missing, so that no other side can be continuing the partition.
//!
//! Such a change ends within a round trip or two, and its outcome is known beforehand. The shard uses that to save
//! operations a further trip, for which those to or from a lagging node have no time.

use super::message::next_counter;
use super::{Context, Replica, Role};
use crate::cache::version::Epoch;

impl Replica {
    fn is_orderly(&self, ctx: Context<'_>) -> bool {
        let may_have_rival = match &self.role {
            Role::Leading(leading) => leading.contest.open || leading.contest.holds || self.is_merging(),
            Role::Idle | Role::Following(_) => false,
        };
        ctx.members.departed.missing.is_empty() && !may_have_rival
    }

    /// Records the current epoch, unless a change would be orderly now.
    pub(super) fn note_disorder(&mut self, ctx: Context<'_>) {
        if !self.is_orderly(ctx) {
            self.disorder_counter = self.config().map(|config| config.epoch.counter);
        }
    }

    /// Returns true if all changes since the beginning of `epoch` have been orderly.
    pub(crate) fn is_orderly_since(&self, epoch: &Epoch) -> bool {
        self.disorder_counter < Some(epoch.counter)
    }

    /// Returns true if this node is a primary that accepts no operations until an orderly change is complete: it is
    /// handing the partition over, or has just been handed it. `needs_positions` adds the wait for a new follower's
    /// position.
    pub(crate) fn is_pausing(&self, needs_positions: bool, ctx: Context<'_>) -> bool {
        let Role::Leading(leading) = &self.role else { return false };
        (!leading.accepts() || (needs_positions && self.awaits_position())) && self.is_orderly(ctx)
    }

    /// Returns true if `epoch` is the one that this node would begin after a hand-over from its primary.
    pub(crate) fn would_succeed_in(&self, epoch: &Epoch, ctx: Context<'_>) -> bool {
        let Role::Following(following) = &self.role else { return false };
        let is_next = Some(epoch.counter) == next_counter(following.epoch.counter);
        is_next && epoch.primary == *ctx.me && self.is_orderly(ctx)
    }

    /// Returns the successor's epoch, if this node has handed the partition over and waits for that epoch to begin.
    pub(crate) fn successor_epoch(&self) -> Option<&Epoch> {
        let promised = self.promised.as_ref()?;
        self.candidacy.awaits_successor(&promised.primary).then_some(promised)
    }
}
