//! The partitions that the application's code fails to start on this node. This core does no I/O.
//!
//! The node *declines* them, so that [placement](super::placement) moves them to nodes that work. It asks for one of them
//! back at a time, since each try interrupts that partition, and for all once a try succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The range of the pause between two tries, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_secs(5);
const MAX_BACK_OFF: Duration = Duration::from_secs(60);

/// See the [module documentation](self). Methods are getters and inputs.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// The time since which each partition's acquire has failed.
    failing: BTreeMap<u32, Duration>,
    declined: BTreeSet<u32>,
    /// The partition of the last try. They take turns, in case one partition's state is the cause.
    tried: u32,
    try_at: Duration,
    back_off: Duration,
    actor_starts: u64,
}

// Getters.
impl Failures {
    pub(super) fn declined(&self) -> &BTreeSet<u32> {
        &self.declined
    }

    pub(super) fn is_failing(&self, partition: u32) -> bool {
        self.declined.contains(&partition) || self.failing.contains_key(&partition)
    }

    pub(super) fn failing_since(&self, partition: u32) -> Option<Duration> {
        self.failing.get(&partition).copied()
    }

    /// Returns the number of actors that have started on this node.
    pub(crate) fn actor_starts(&self) -> u64 {
        self.actor_starts
    }
}

// Inputs.
impl Failures {
    pub(super) fn handle_failed_acquire(&mut self, partition: u32, now: Duration) {
        self.failing.entry(partition).or_insert(now);
        self.decline(partition, now);
    }

    pub(super) fn handle_acquire(&mut self, partition: u32) {
        if self.failing.remove(&partition).is_some() {
            self.accept_all();
        }
    }

    /// Declines the partition, unless an actor has started on this node: then the key is more likely to be the cause.
    /// Returns `true` if it did.
    pub(crate) fn handle_failed_start(&mut self, partition: u32, now: Duration) -> bool {
        if self.actor_starts == 0 {
            self.decline(partition, now);
        }
        self.actor_starts == 0
    }

    pub(crate) fn handle_start(&mut self) {
        self.actor_starts += 1;
        self.accept_all();
    }

    /// Asks for the next partition back, if that is due.
    pub(super) fn handle_timeout(&mut self, now: Duration) {
        if now < self.try_at {
            return;
        }
        let later = self.declined.range(self.tried.saturating_add(1)..).next();
        let Some(next) = later.or(self.declined.first()).copied() else { return };
        self.declined.remove(&next);
        self.tried = next;
        self.back_off = MAX_BACK_OFF.min(2 * self.back_off);
        self.try_at = now + self.back_off;
    }

    fn decline(&mut self, partition: u32, now: Duration) {
        self.back_off = self.back_off.max(MIN_BACK_OFF);
        if self.declined.insert(partition) {
            self.try_at = now + self.back_off;
        }
    }

    fn accept_all(&mut self) {
        self.declined.clear();
        self.back_off = MIN_BACK_OFF;
    }
}
