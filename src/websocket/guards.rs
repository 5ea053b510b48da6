//! The guards of one room. Dropping them ends everything that the client has in the group.

use crate::muster::Membership;

#[derive(Default)]
pub(super) struct Guards {
    pub(super) membership: Option<Membership>,
    #[cfg(feature = "history")]
    pub(super) following: Option<super::history::Following>,
    #[cfg(feature = "presence")]
    pub(super) tracked: Option<std::sync::Arc<super::presence::OwnEntry>>,
    #[cfg(feature = "presence")]
    pub(super) watching: Option<super::presence::Watching>,
}

impl Guards {
    /// Ends the room on purpose, so that watchers skip their leave delay.
    pub(super) fn leave_now(self) {
        #[cfg(feature = "presence")]
        if let Some(tracked) = self.tracked {
            tracked.leave_now();
        }
    }
}
