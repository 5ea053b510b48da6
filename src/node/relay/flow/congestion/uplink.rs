//! Bounds the queue of links that may share the node's uplink.
//!
//! There is a *contest* while several links are busy. Each window would then take the others' queue for its path, and
//! add to it. So a link keeps the round trip that it measured before, and accepts only [`MAX_CONTESTED_QUEUEING`] more.
//! A delay that remains when the windows have shrunk is accepted too, because the path may have become longer.
//!
//! The window that accepts the longest delay would take the whole uplink. So one below the mean size accepts a third
//! more than any other, and the rest get only two thirds of the bound.

use super::{MAX_QUEUEING, SendWindow};
use crate::node::Time;

const MAX_CONTESTED_QUEUEING: Time = Time::from_millis(300);

/// Limits on what a window concludes from its own round trips.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct DelayBounds {
    /// The round trip without a queue.
    pub(super) path: Time,
    /// The round trip at which the window shrinks.
    pub(super) longest: Time,
    /// The round trip below which it does not, unless that exceeds `longest`.
    pub(super) accepted: Time,
}

impl DelayBounds {
    pub(super) const NONE: Self = Self { path: Time::MAX, longest: Time::MAX, accepted: Time::ZERO };
}

/// What the busy links have measured together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contest {
    /// Their fastest round trip. It stands in for that of a link which was not measured before.
    fastest: Time,
    /// True if one that meets a long queue has a window that can still shrink.
    is_queue_avoidable: bool,
    /// The mean size of their windows.
    mean_limit: usize,
    /// The longest delay that one of them accepts because it has been starved.
    tolerated: Time,
}

impl Contest {
    pub(super) fn among<'a>(windows: impl Iterator<Item = &'a SendWindow>) -> Option<Self> {
        let busy: Vec<&SendWindow> = windows.filter(|window| window.used).collect();
        if busy.len() < 2 {
            return None;
        }
        let fastest = busy.iter().filter_map(|window| window.fastest).min()?;
        let mut queued =
            busy.iter().filter(|window| window.rate.standing_queue() > MAX_CONTESTED_QUEUEING / 2);
        Some(Self {
            fastest,
            is_queue_avoidable: queued.any(|window| !window.is_smallest),
            mean_limit: busy.iter().map(|window| window.limit / busy.len()).sum(),
            tolerated: busy.iter().map(|window| window.tolerance.limit()).max()?,
        })
    }
}

/// What one link has measured while the other links' windows added little delay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Baseline {
    /// The fastest round trip before the contest.
    path: Option<Time>,
    /// The delay beyond that which the smallest windows have met.
    unavoidable: Time,
}

impl Baseline {
    /// Takes the measurements of the link's `window` at a timer tick, and returns its bounds until the next.
    pub(super) fn update(&mut self, window: &SendWindow, contest: Option<Contest>) -> DelayBounds {
        if !contest.is_some_and(|contest| contest.is_queue_avoidable) {
            self.unavoidable = window.rate.standing_queue();
        }
        let Some(contest) = contest else {
            self.path = window.fastest.or(self.path);
            return DelayBounds::NONE;
        };
        let path = self.path.unwrap_or(contest.fastest);
        let (allowed, accepted) = if window.limit < contest.mean_limit {
            (MAX_CONTESTED_QUEUEING, contest.tolerated * 4 / 3)
        } else {
            (MAX_CONTESTED_QUEUEING * 2 / 3, Time::ZERO)
        };
        let queueing = allowed.max(self.unavoidable + 2 * MAX_QUEUEING);
        DelayBounds { path, longest: path + path / 2 + queueing, accepted }
    }
}
