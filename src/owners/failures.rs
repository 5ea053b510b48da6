//! The partitions that the application's code fails to start on this node. This core does no I/O.
//!
//! The node declines them, so that [placement](super::placement) moves them to nodes that work. A *try* takes one of
//! them back, to see whether it starts now. The node tries one at a time, since the move interrupts that partition, and
//! takes all back once a try succeeds.
//!
//! The start of an actor can also fail because of its key, so the node is blamed only after a [test](super::suspicion).
//! Its running actors may be unable to save. Their partitions therefore leave one at a time, and once a stop has failed,
//! the rest are *pinned* here. One start does not show that the outage is over, because it may not need the store. So
//! they stay pinned until an actor starts a minute after a stop, or the starts of several keys in a row, last failed.

use std::time::Duration;

use super::placement::Share;
use super::suspicion::Suspicion;
use crate::types::{VecMap, VecSet};

/// The range of the pause between two tries, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_secs(5);
const MAX_BACK_OFF: Duration = Duration::from_secs(60);
/// For how long a partition is declined after an actor could not start with its state. All other nodes try it
/// meanwhile.
const STATE_DECLINED_FOR: Duration = Duration::from_secs(60);
/// The time from the last sign of an outage until a start unpins the partitions.
const PINNED_FOR: Duration = Duration::from_secs(60);

/// The likely cause of an actor's failed start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    Node,
    /// The key, its state, or an outage on all nodes.
    Other,
    /// A test is about to tell.
    Undecided,
}

/// The circumstances of an actor's failed start.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedStart {
    pub(super) partition: u32,
    pub(super) key_hash: u64,
    /// True if the actor was given a state, with which it has run elsewhere.
    pub(super) has_state: bool,
    /// True if a node on which actors still start would take the partition.
    pub(super) others_work: bool,
    /// True while a partition or an actor is leaving this node, so that a stop may yet fail.
    pub(super) is_handing_over: bool,
}

/// The result of [`Failures::handle_failed_start`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding {
    pub(crate) blame: Blame,
    /// True if the caller must try the key on the partition's next owner, and then call [`Failures::handle_test`].
    pub(crate) begins_test: bool,
    pub(crate) is_pinned: bool,
}

/// The failed acquires and actor starts of one service on this node; see the [module documentation](self). Methods are
/// getters and inputs.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// The time since which each partition's acquire has failed.
    failing: VecMap<u32, Duration>,
    declined: VecSet<u32>,
    /// The partition of the last try. The declined partitions take turns, in case the state of one is the cause.
    tried: Option<u32>,
    /// When to ask for the next declined partition back.
    try_at: Duration,
    back_off: Duration,
    suspicion: Suspicion,
    /// The partitions in which an actor has started since this node last acquired them.
    running: VecSet<u32>,
    /// Those of them that will be declined, one after another.
    queued: VecSet<u32>,
    /// Once an actor has failed to stop, the time of the latest sign of an outage.
    pinned_since: Option<Duration>,
    /// The partitions that are declined because an actor could not start with its inherited state, each with the time
    /// at which that ends. The start of another key does not end it.
    declined_states: VecMap<u32, Duration>,
}

// Getters.
impl Failures {
    pub(super) fn declined(&self) -> VecSet<u32> {
        let failing = self.declined.iter().chain(self.declined_states.keys()).copied();
        failing.chain(self.suspicion.under_test()).collect()
    }

    /// Returns `true` if the latest start of an actor has failed.
    pub(super) fn fails_starts(&self) -> bool {
        self.suspicion.fails_starts()
    }

    /// See [`Suspicion::suspects_outage`].
    pub(crate) fn suspects_outage(&self, since: Duration) -> bool {
        self.suspicion.suspects_outage(since)
    }

    /// Returns the partition that moves only for a test, which does not count against this node.
    pub(super) fn tested(&self, now: Duration) -> Option<u32> {
        self.suspicion.tested(now)
    }

    pub(super) fn is_failing(&self, partition: u32) -> bool {
        self.declined.contains(&partition) || self.failing.contains_key(&partition)
    }

    /// Returns the number of partitions that this node is the first choice for and fails to start, for the health
    /// check. A state that fails on every node does not count against this one.
    pub(super) fn count_failing(&self, share: &Share) -> usize {
        let is_stood_in_for = |partition: u32| {
            self.declined_states.contains_key(&partition) && !share.wanted.contains(&partition)
        };
        let placed = share.placed.iter().copied();
        placed.filter(|partition| self.is_failing(*partition) || is_stood_in_for(*partition)).count()
    }

    pub(super) fn failing_since(&self, partition: u32) -> Option<Duration> {
        self.failing.get(&partition).copied()
    }
}

// Inputs.
impl Failures {
    pub(super) fn handle_failed_acquire(&mut self, partition: u32, now: Duration) {
        self.failing.entry(partition).or_insert(now);
        self.decline(partition, now);
    }

    /// Records a successful acquire. If the partition had failed before, the node works again and stops declining.
    pub(super) fn handle_acquire(&mut self, partition: u32) {
        if self.failing.remove(&partition).is_some() {
            self.accept_all();
        }
    }

    /// Records the failed start of an actor, and begins a test if one is due. A state needs none, because it has worked
    /// on another node.
    pub(super) fn handle_failed_start(&mut self, start: FailedStart, now: Duration) -> Finding {
        let FailedStart { partition, key_hash, has_state, others_work, is_handing_over } = start;
        self.suspicion.handle_failed_start(key_hash, now);
        if self.suspicion.fails_several_keys() {
            self.pinned_since = self.pinned_since.and(Some(now));
        }
        let is_running = self.running.contains(&partition);
        let is_pinned = is_running && self.pinned_since.is_some();
        let was_blamed = !self.declined.is_empty();
        let is_blamed = if self.suspicion.has_started_actor() {
            was_blamed && others_work
        } else {
            was_blamed || has_state
        };
        if is_blamed || has_state {
            let blame = if is_blamed { Blame::Node } else { Blame::Other };
            return Finding { blame, begins_test: false, is_pinned };
        }
        let must_stay = is_pinned || (is_running && is_handing_over);
        let begins_test = others_work && !must_stay && self.suspicion.is_test_due(now);
        if begins_test {
            self.suspicion.begin_test(partition, now);
        }
        let blame = if self.suspicion.expects_result(now) { Blame::Undecided } else { Blame::Other };
        Finding { blame, begins_test, is_pinned }
    }

    /// Handles the result of a test. Its partition stays away if this node is to blame, and otherwise returns.
    pub(crate) fn handle_test(&mut self, starts_elsewhere: bool, now: Duration) {
        if let Some(partition) = self.suspicion.end_test(starts_elsewhere, now) {
            self.decline_now(partition, now);
        }
    }

    /// Records that an actor has lost its state in a move.
    pub(crate) fn handle_failed_stop(&mut self, now: Duration) {
        self.pinned_since = Some(now);
        self.queued.clear();
    }

    /// Declines the next queued partition. Call it while no partition or actor is leaving this node.
    pub(super) fn handle_rest(&mut self, now: Duration) {
        if let Some(partition) = self.queued.pop_first() {
            self.decline_now(partition, now);
        }
    }

    /// Declines a partition in which an actor cannot start with the state that its predecessor has left.
    ///
    /// A repeat does not extend the time. A partition that all nodes decline returns to the node that is its first
    /// choice, and would leave it again if another node's time ended sooner.
    pub(crate) fn decline_for_state(&mut self, partition: u32, now: Duration) {
        self.declined_states.entry(partition).or_insert(now + STATE_DECLINED_FOR);
    }

    /// Records the start of an actor. If it `has_failed_before` with the same state, an outage has ended.
    pub(crate) fn handle_start(&mut self, partition: u32, has_failed_before: bool, now: Duration) {
        self.suspicion.handle_start(now);
        self.running.insert(partition);
        self.pinned_since = self.pinned_since.filter(|since| now < *since + PINNED_FOR);
        if has_failed_before {
            self.declined_states.clear();
        }
        self.accept_all();
    }

    /// Handles a partition of actors that has arrived. Without states it cannot show whether actors start here again,
    /// and its move has interrupted nothing, so the next try follows at once.
    pub(crate) fn handle_arrival(&mut self, partition: u32, has_states: bool, now: Duration) {
        self.running.remove(&partition);
        if !has_states && self.tried == Some(partition) && !self.declined.is_empty() {
            self.try_at = now;
            self.back_off /= 2;
        }
    }

    /// Ends the declines that have expired, and begins the next try if it is due.
    pub(super) fn handle_timeout(&mut self, now: Duration) {
        self.declined_states.retain(|_, until| now < *until);
        if now < self.try_at {
            return;
        }
        let later = self.declined.iter().find(|partition| Some(**partition) > self.tried);
        let Some(next) = later.or(self.declined.first()).copied() else { return };
        self.declined.remove(&next);
        self.tried = Some(next);
        self.back_off = MAX_BACK_OFF.min(2 * self.back_off);
        self.try_at = now + self.back_off;
    }

    /// Declines a partition until a later try succeeds. One with running actors is queued for that.
    pub(crate) fn decline(&mut self, partition: u32, now: Duration) {
        if self.running.contains(&partition) {
            self.queued.insert(partition);
        } else {
            self.decline_now(partition, now);
        }
    }

    fn decline_now(&mut self, partition: u32, now: Duration) {
        self.back_off = self.back_off.max(MIN_BACK_OFF);
        if self.declined.insert(partition) {
            self.try_at = now + self.back_off;
        }
    }

    fn accept_all(&mut self) {
        self.declined.clear();
        self.queued.clear();
        self.back_off = MIN_BACK_OFF;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_declined_for_a_minute_from_its_first_failure() {
        let mut failures = Failures::default();
        failures.decline_for_state(3, Duration::ZERO);
        failures.handle_start(3, false, Duration::ZERO);
        failures.decline_for_state(3, STATE_DECLINED_FOR / 2);
        failures.handle_timeout(STATE_DECLINED_FOR / 2);
        assert_eq!(failures.declined(), [3].into());
        failures.handle_timeout(STATE_DECLINED_FOR);
        assert_eq!(failures.declined(), [].into());
    }

    #[test]
    fn a_failed_stop_pins_until_a_start_a_minute_after_the_last_failure() {
        let at = Duration::from_secs;
        let start = |key_hash| FailedStart {
            partition: 3,
            key_hash,
            has_state: false,
            others_work: true,
            is_handing_over: false,
        };
        let mut failures = Failures::default();
        failures.handle_failed_stop(at(0));
        let pinned = [50, 100, 160].map(|seconds| {
            failures.handle_start(3, false, at(seconds));
            failures.handle_failed_start(start(1), at(seconds));
            failures.handle_failed_start(start(2), at(seconds)).is_pinned
        });
        assert_eq!(pinned, [true, true, false]);
    }
}
