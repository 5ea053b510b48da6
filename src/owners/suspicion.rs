//! Decides when failed starts of actors justify a test of this node. This core does no I/O.
//!
//! A start can fail because of its key, of an outage on all nodes, or of this node. A *test* tells these apart: it moves
//! the partition of one failing key to another node, which starts that key. That interrupts the partition's other
//! actors, so the tests that clear the node become ever rarer.

use std::time::Duration;

/// For how long the starts of several keys must have failed, with no success, before a node that has worked is tested.
const SUSPECT_AFTER: Duration = Duration::from_secs(5);
/// For how long after the beginning of a test the calls of all failing keys wait for its result.
const RESULT_TIME: Duration = Duration::from_secs(5);
/// The range of the pause after a test that has cleared the node, which grows fourfold each time.
const MIN_BACK_OFF: Duration = Duration::from_secs(60);
const MAX_BACK_OFF: Duration = Duration::from_secs(16 * 60);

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

#[derive(Clone, Copy, Debug)]
enum Test {
    Running { partition: u32, since: Duration },
    Cleared { partition: u32, until: Duration },
}

/// Methods are getters and inputs.
#[derive(Debug, Default)]
pub(super) struct Suspicion {
    /// When an actor last started on this node.
    last_start: Option<Duration>,
    streak: Streak,
    test: Option<Test>,
    back_off: Duration,
}

// Getters.
impl Suspicion {
    pub(super) fn has_started_actor(&self) -> bool {
        self.last_start.is_some()
    }

    /// Returns `true` if the latest start of an actor has failed.
    pub(super) fn fails_starts(&self) -> bool {
        self.streak != Streak::None
    }

    pub(super) fn fails_several_keys(&self) -> bool {
        matches!(self.streak, Streak::SeveralKeys { .. })
    }

    /// Returns `true` if several keys fail to start, and no actor has started at `since` or later.
    pub(super) fn suspects_outage(&self, since: Duration) -> bool {
        self.fails_several_keys() && self.last_start < Some(since)
    }

    /// Returns the partition that must be on another node for a test.
    pub(super) fn under_test(&self) -> Option<u32> {
        match self.test? {
            Test::Running { partition, .. } => Some(partition),
            Test::Cleared { .. } => None,
        }
    }

    /// Returns the partition that is away for a test, or may be on its way back from one.
    pub(super) fn tested(&self, now: Duration) -> Option<u32> {
        match self.test? {
            Test::Cleared { until, .. } if until <= now => None,
            Test::Running { partition, .. } | Test::Cleared { partition, .. } => Some(partition),
        }
    }

    pub(super) fn expects_result(&self, now: Duration) -> bool {
        matches!(self.test, Some(Test::Running { since, .. }) if now < since + RESULT_TIME)
    }

    pub(super) fn is_test_due(&self, now: Duration) -> bool {
        let has_lasted = matches!(self.streak, Streak::SeveralKeys { since } if since + SUSPECT_AFTER <= now);
        (has_lasted || !self.has_started_actor()) && self.tested(now).is_none()
    }
}

// Inputs.
impl Suspicion {
    pub(super) fn handle_start(&mut self, now: Duration) {
        self.streak = Streak::None;
        self.last_start = Some(now);
    }

    pub(super) fn handle_failed_start(&mut self, key_hash: u64, now: Duration) {
        self.streak = match self.streak {
            Streak::None => Streak::OneKey { hash: key_hash },
            Streak::OneKey { hash } if hash != key_hash => Streak::SeveralKeys { since: now },
            streak @ (Streak::OneKey { .. } | Streak::SeveralKeys { .. }) => streak,
        };
    }

    pub(super) fn begin_test(&mut self, partition: u32, now: Duration) {
        self.test = Some(Test::Running { partition, since: now });
    }

    /// Ends the test. Returns its partition if this node is to blame: the key starts elsewhere, and none does here.
    pub(super) fn end_test(&mut self, starts_elsewhere: bool, now: Duration) -> Option<u32> {
        let partition = self.under_test()?;
        if starts_elsewhere && self.fails_starts() {
            self.test = None;
            self.back_off = Duration::ZERO;
            return Some(partition);
        }
        self.back_off = (4 * self.back_off).clamp(MIN_BACK_OFF, MAX_BACK_OFF);
        self.test = Some(Test::Cleared { partition, until: now + self.back_off });
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_that_clear_the_node_become_rarer() {
        let mut suspicion = Suspicion::default();
        let mut minutes = Vec::new();
        for minute in 0..40 {
            let now = Duration::from_secs(60 * minute);
            suspicion.handle_failed_start(1, now);
            if suspicion.is_test_due(now) {
                suspicion.begin_test(3, now);
                assert_eq!(suspicion.end_test(false, now), None);
                minutes.push(minute);
            }
        }
        assert_eq!(minutes, [0, 1, 5, 21, 37]);
    }
}
