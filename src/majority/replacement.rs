//! When a minority continues without an operator.
//!
//! The survivors of several crashes cannot tell themselves from the minority of a split. But a platform starts
//! replacements where its control plane and its clients are, so a side that has been replaced is taken for the cluster.
//! The majority that it becomes is *provisional* for an hour: if the former one returns, that one's writes win.

use std::time::Duration;

use crate::timing::earliest;

/// How long a minority must have had its former size.
const REPLACED_AFTER: Duration = Duration::from_secs(60);
/// How long the absent nodes of a minority may be the majority of a split.
const PRESUMED_DEAD_AFTER: Duration = Duration::from_secs(3600);

/// The state of one node. Methods are getters, inputs (`handle_*`) and commands.
#[derive(Clone, Debug)]
pub(super) struct Replacement {
    is_allowed: bool,
    /// When this minority, back at its former size, continues.
    continues_at: Option<Duration>,
    provisional_until: Duration,
}

impl Replacement {
    pub(super) fn new(is_allowed: bool) -> Self {
        Self { is_allowed, continues_at: None, provisional_until: Duration::ZERO }
    }

    /// Returns the time for which the former majority's writes still win.
    pub(super) fn provisional_for(&self, now: Duration) -> Duration {
        self.provisional_until.saturating_sub(now)
    }

    /// Returns the first time after `now` at which a decision may change.
    pub(super) fn poll_timeout(&self, now: Duration) -> Option<Duration> {
        let is_ahead = |at: &Duration| *at > now;
        earliest(self.continues_at.filter(is_ahead), Some(self.provisional_until).filter(is_ahead))
    }

    /// Handles a view in which this node is in the minority. Returns `true` if the minority continues now.
    ///
    /// `has_former_size` is true if the view has as many nodes as there are voters. `last_vanished` is set if the view
    /// would be a majority with restarted nodes counted as voters: it is when the last of the other voters left.
    pub(super) fn handle_minority(
        &mut self,
        has_former_size: bool,
        last_vanished: Option<Duration>,
        is_agreed: bool,
        now: Duration,
    ) -> bool {
        if !self.is_allowed || !has_former_size {
            self.continues_at = None;
        } else if is_agreed {
            self.continues_at.get_or_insert(now.saturating_add(REPLACED_AFTER));
        }
        let is_replaced = self.continues_at.is_some_and(|at| at <= now);
        let has_outlasted =
            last_vanished.is_some_and(|since| since.saturating_add(PRESUMED_DEAD_AFTER) <= now);
        let continues = self.is_allowed && is_agreed && (is_replaced || has_outlasted);
        if continues {
            self.continues_at = None;
            self.provisional_until = now.saturating_add(PRESUMED_DEAD_AFTER);
        }
        continues
    }

    /// Handles the return of an absent voter or of the majority, either of which starts the wait afresh.
    pub(super) fn handle_return(&mut self) {
        self.continues_at = None;
    }

    pub(super) fn set_provisional_for(&mut self, time: Duration, now: Duration) {
        self.provisional_until = now.saturating_add(time.min(PRESUMED_DEAD_AFTER));
    }
}
