//! Decides when an outage that the application has reported is over. Sans-IO.
//!
//! When the network returns, a node has no links yet, and would be ready alone. So the outage lasts until its peers are
//! linked again, or have had the time for that.

use std::time::Duration;

use crate::transport::link::Time;

/// The longest time for which a node waits for its peers after the network has returned.
const RELINK_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Outage {
    #[default]
    None,
    Reported,
    Ending {
        by: Time,
    },
}

impl Outage {
    /// Handles a report that the network is up. Returns `true` if it was down.
    pub(super) fn handle_online(&mut self, now: Time) -> bool {
        let was_down = *self == Self::Reported;
        if was_down {
            *self = Self::Ending { by: now + RELINK_WITHIN };
        }
        was_down
    }

    /// Returns `true` once, when the outage is over.
    pub(super) fn poll_over(&mut self, now: Time, reaches_all: impl FnOnce() -> bool) -> bool {
        let is_over = self.poll_timeout().is_some_and(|by| by <= now || reaches_all());
        if is_over {
            *self = Self::None;
        }
        is_over
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        match self {
            Self::Ending { by } => Some(*by),
            Self::None | Self::Reported => None,
        }
    }
}
