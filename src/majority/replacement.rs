//! Decides when the minority side of a split *continues*: declares itself the majority, without an operator. The
//! scope's vote does that, and that of a cache or a service only with `accept_replacements`.
//!
//! The survivors of several crashes cannot tell themselves from the minority of a split. But a platform starts
//! replacements where its control plane and its clients are, so a side that has been replaced is taken for the cluster.
//! The majority that it becomes is *provisional* for an hour: if the former one returns, that one's writes win.

use std::time::Duration;

use crate::runtime::timing::earliest;

/// How long a side must have been back at the size of the former cluster before it continues without the absent nodes.
const REPLACED_AFTER: Duration = Duration::from_secs(60);
/// How long a minority allows for its absent nodes still running as the majority, on the other side of a split.
pub(super) const PRESUMED_DEAD_AFTER: Duration = Duration::from_secs(3600);

/// The state of one node. Methods are getters, inputs (`handle_*`) and commands.
#[derive(Clone, Debug)]
pub(super) struct Replacement {
    is_allowed: bool,
    /// When this side, back at its former size, continues without the absent nodes.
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
    /// `has_former_size` is true if new nodes have filled the view to the number of voters.
    /// `last_vanished` is set if the view would be a majority with restarted nodes counted as voters. It is the time at
    /// which the last absent node that has not restarted left.
    pub(super) fn handle_minority(
        &mut self,
        has_former_size: bool,
        last_vanished: Option<Duration>,
        is_agreed: bool,
        now: Duration,
    ) -> bool {
        let is_replaced = self.count_down(self.is_allowed && has_former_size, is_agreed, now);
        let has_outlasted =
            last_vanished.is_some_and(|since| since.saturating_add(PRESUMED_DEAD_AFTER) <= now);
        let continues = self.is_allowed && is_agreed && (is_replaced || has_outlasted);
        if continues {
            self.continues_at = None;
            self.provisional_until = now.saturating_add(PRESUMED_DEAD_AFTER);
        }
        continues
    }

    /// Returns `true` once this side has had its former size for [`REPLACED_AFTER`], from when its members agreed.
    pub(super) fn count_down(&mut self, has_former_size: bool, is_agreed: bool, now: Duration) -> bool {
        if !has_former_size {
            self.continues_at = None;
        } else if is_agreed {
            self.continues_at.get_or_insert(now.saturating_add(REPLACED_AFTER));
        }
        self.continues_at.is_some_and(|at| at <= now)
    }

    /// Cancels the countdown, because an absent voter has returned, or this side has lost or regained the majority.
    pub(super) fn cancel_countdown(&mut self) {
        self.continues_at = None;
    }

    /// Sets how much longer this side's majority is provisional: as a peer's ballot says, or zero after `accept_loss`.
    pub(super) fn set_provisional_for(&mut self, time: Duration, now: Duration) {
        self.provisional_until = now.saturating_add(time.min(PRESUMED_DEAD_AFTER));
    }
}
