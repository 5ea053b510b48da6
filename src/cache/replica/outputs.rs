//! The queue of a replica's effects, its timer, and the values that it reports only when they change.

use std::collections::VecDeque;
use std::time::Duration;

use super::effect::{CacheEvent, OwnerState, ReplicaEffect};
use super::message::ReplicaMessage;
use crate::cache::partition::PartitionId;
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::Peer;

/// Too few owners or nodes for a partition to continue. See [`CacheEvent::Stalled`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stall {
    pub(super) got: usize,
    pub(super) need: usize,
}

/// See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Outputs {
    effects: VecDeque<ReplicaEffect>,
    /// True if a [`ReplicaEffect::Changed`] is due once the other effects are drained.
    changed: bool,
    /// The earliest timer, apart from write deadlines.
    wake: Option<Duration>,
    /// The owner state as last reported.
    state: OwnerState,
    /// Whether the replica was last reported as merging.
    was_merging: bool,
    /// The last stall reported, to suppress duplicates.
    stall: Option<Stall>,
}

impl Outputs {
    #[inline]
    pub(super) fn state(&self) -> OwnerState {
        self.state
    }

    /// Returns true if a [`ReplicaEffect::Changed`] is due.
    pub(super) fn is_changed(&self) -> bool {
        self.changed
    }

    pub(super) fn wake(&self) -> Option<Duration> {
        self.wake
    }

    #[inline]
    pub(super) fn push(&mut self, effect: ReplicaEffect) {
        self.effects.push_back(effect);
    }

    #[inline]
    pub(super) fn send(&mut self, to: &Peer, lane: Lane, message: ReplicaMessage) {
        self.push(ReplicaEffect::Send { to: to.clone(), lane, message });
    }

    /// Notes that the primary, the owners or this node's state may have changed.
    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }

    /// Requests a timeout at `at` or earlier.
    pub(super) fn wake_at(&mut self, at: Duration) {
        self.wake = earliest(self.wake, Some(at));
    }

    pub(super) fn cancel_wake(&mut self) {
        self.wake = None;
    }

    /// Emits [`CacheEvent::State`] if the state has changed.
    pub(super) fn report_state(&mut self, partition: PartitionId, state: OwnerState) {
        if state != self.state {
            self.state = state;
            self.changed = true;
            self.push(ReplicaEffect::Event(CacheEvent::State { partition, state }));
        }
    }

    /// Makes a `ReplicaEffect::Changed` due if a merge after a split has begun or ended.
    pub(super) fn report_merging(&mut self, is_merging: bool) {
        self.changed |= is_merging != self.was_merging;
        self.was_merging = is_merging;
    }

    /// Emits [`CacheEvent::Stalled`], unless the current stall has been reported with the same numbers.
    pub(super) fn report_stall(&mut self, partition: PartitionId, stall: Stall) {
        if self.stall != Some(stall) {
            self.stall = Some(stall);
            self.changed = true;
            let Stall { got, need } = stall;
            self.push(ReplicaEffect::Event(CacheEvent::Stalled { partition, got, need }));
        }
    }

    /// Ends the current stall, so that the next one is reported whatever its numbers.
    pub(super) fn end_stall(&mut self) {
        self.stall = None;
    }

    /// Drops the queued result of the write with this ticket.
    pub(super) fn forget_result(&mut self, ticket: u64) {
        self.effects
            .retain(|effect| !matches!(effect, ReplicaEffect::Written { ticket: of, .. } if *of == ticket));
    }

    /// Returns the next effect. `Changed` comes last, once for any number of changes.
    #[inline]
    pub(super) fn poll(&mut self) -> Option<ReplicaEffect> {
        if self.effects.is_empty() {
            // Clearing moves the ring buffer's head back to its start, so that a partition keeps few lines of the CPU
            // cache in use.
            self.effects.clear();
            let is_changed = std::mem::take(&mut self.changed);
            return if is_changed { Some(ReplicaEffect::Changed) } else { None };
        }
        self.effects.pop_front()
    }
}
