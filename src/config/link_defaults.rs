//! The defaults that follow the links' timeouts, so that a call outlasts a crash on every transport.

use std::time::Duration;

/// The time for a takeover and one more attempt, once a crashed node is down.
#[cfg(feature = "cache")]
const TAKEOVER_TIME: Duration = Duration::from_secs(2);
/// The time by which a tombstone outlives a frame on a stalled link.
const TOMBSTONE_MARGIN: Duration = Duration::from_secs(10);

/// The longest times that a link takes to declare a peer down. They are zero if the transport does not tell them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkTimes {
    /// After a crash.
    #[cfg_attr(not(feature = "cache"), allow(dead_code, reason = "only the calls to caches wait for it"))]
    pub(crate) crash: Duration,
    /// On a link that stalls, falls silent and then reconnects.
    pub(crate) stall: Duration,
}

impl LinkTimes {
    /// Returns the time that a call to a cache needs to outlast a crash.
    #[cfg(feature = "cache")]
    pub(crate) fn call_timeout(self) -> Duration {
        self.crash.saturating_add(TAKEOVER_TIME)
    }

    pub(super) fn tombstone_ttl(self) -> Duration {
        self.stall.saturating_add(TOMBSTONE_MARGIN)
    }
}

/// Records that the setter of an option has been called. All values are equal, so that options compare by what they
/// show.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub(crate) struct IsSet(pub(crate) bool);

impl PartialEq for IsSet {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl IsSet {
    /// Raises `option` to `needed`, unless the application has chosen its value. A value that was assigned or read from
    /// a file counts as chosen if it differs from `default`.
    pub(crate) fn raise_default(self, option: &mut Duration, default: Duration, needed: Duration) {
        if !self.0 && *option == default {
            *option = default.max(needed);
        }
    }
}
