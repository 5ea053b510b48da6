//! The partitions that the application's code fails to start on this node. This core does no I/O.
//!
//! The node *declines* them, so that [placement](super::placement) moves them to nodes that work. A *try* takes one of
//! them back, to see whether it starts now. The node tries one at a time, since the move interrupts that partition, and
//! takes all back once a try succeeds.
//!
//! The start of an actor can also fail because of its key, or because of an outage that concerns all nodes. A move
//! would then stop the partition's running actors in vain, so it needs evidence against this node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::placement::Share;

/// The range of the pause between two tries, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_secs(5);
const MAX_BACK_OFF: Duration = Duration::from_secs(60);
/// For how long the starts of several keys must have failed, with no success, before a node that has worked is blamed.
const BLAME_NODE_AFTER: Duration = Duration::from_secs(5);
/// For how long a partition is declined after an actor could not start with its state. All other nodes try it
/// meanwhile.
const STATE_DECLINED_FOR: Duration = Duration::from_secs(60);

/// The likely cause of an actor's failed start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    Node,
    /// The key, its state, or an outage on all nodes.
    Other,
}

/// The starts that have failed since an actor last started on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Streak {
    #[default]
    None,
    OneKey {
        hash: u64,
    },
    SeveralKeys {
        since: Duration,
    },
}

/// The failed acquires and actor starts of one service on this node; see the [module documentation](self). Methods are
/// getters and inputs.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// The time since which each partition's acquire has failed.
    failing: BTreeMap<u32, Duration>,
    declined: BTreeSet<u32>,
    /// The partition of the last try. The declined partitions take turns, in case the state of one is the cause.
    tried: Option<u32>,
    /// When to ask for the next declined partition back.
    try_at: Duration,
    back_off: Duration,
    has_started_actor: bool,
    streak: Streak,
    /// The partitions that are declined because an actor could not start with its inherited state, each with the time
    /// at which that ends. The start of another key does not end it.
    declined_states: BTreeMap<u32, Duration>,
}

// Getters.
impl Failures {
    pub(super) fn declined(&self) -> BTreeSet<u32> {
        self.declined.iter().chain(self.declined_states.keys()).copied().collect()
    }

    /// Returns `true` if the latest start of an actor has failed.
    pub(super) fn fails_starts(&self) -> bool {
        self.streak != Streak::None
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

    /// Records the failed start of an actor. The node is blamed if no actor has ever started on it, or if none has for
    /// some time although they start on another node.
    pub(super) fn handle_failed_start(&mut self, key_hash: u64, others_work: bool, now: Duration) -> Blame {
        self.streak = match self.streak {
            Streak::None => Streak::OneKey { hash: key_hash },
            Streak::OneKey { hash } if hash != key_hash => Streak::SeveralKeys { since: now },
            streak @ (Streak::OneKey { .. } | Streak::SeveralKeys { .. }) => streak,
        };
        let has_lasted =
            matches!(self.streak, Streak::SeveralKeys { since } if since + BLAME_NODE_AFTER <= now);
        if !self.has_started_actor || (has_lasted && others_work) { Blame::Node } else { Blame::Other }
    }

    /// Declines a partition in which an actor cannot start with the state that its predecessor has left.
    ///
    /// A repeat does not extend the time. A partition that all nodes decline returns to the node that is its first
    /// choice, and would leave it again if another node's time ended sooner.
    pub(crate) fn decline_for_state(&mut self, partition: u32, now: Duration) {
        self.declined_states.entry(partition).or_insert(now + STATE_DECLINED_FOR);
    }

    /// Records the start of an actor. If it `has_failed_before` with the same state, an outage has ended.
    pub(crate) fn handle_start(&mut self, has_failed_before: bool) {
        self.streak = Streak::None;
        self.has_started_actor = true;
        if has_failed_before {
            self.declined_states.clear();
        }
        self.accept_all();
    }

    /// Handles a partition that has arrived without a running actor. It cannot show whether actors start here again,
    /// and its move has interrupted nothing, so the next try follows at once.
    pub(crate) fn handle_idle_partition(&mut self, partition: u32, now: Duration) {
        if self.tried == Some(partition) && !self.declined.is_empty() {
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

    /// Declines a partition until a later try succeeds.
    pub(crate) fn decline(&mut self, partition: u32, now: Duration) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_declined_for_a_minute_from_its_first_failure() {
        let mut failures = Failures::default();
        failures.decline_for_state(3, Duration::ZERO);
        failures.handle_start(false);
        failures.decline_for_state(3, STATE_DECLINED_FOR / 2);
        failures.handle_timeout(STATE_DECLINED_FOR / 2);
        assert_eq!(failures.declined(), [3].into());
        failures.handle_timeout(STATE_DECLINED_FOR);
        assert_eq!(failures.declined(), [].into());
    }
}
