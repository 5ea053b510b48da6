//! Lets the scope reach the link layer beneath its transport. The handle travels in `Inbound`, so it passes through a
//! transport that wraps another, and reaches every transport that is built on an `Endpoint`.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::LinkDriver;
use crate::transport::link::LinkSample;
use crate::types::Peer;

type Source = dyn AsRef<LinkDriver> + Send + Sync;

/// If the transport does not run a [`LinkDriver`], the getters return nothing and the commands have no effect.
#[derive(Clone, Default)]
pub(crate) struct LinkAccess(Arc<OnceLock<Weak<Source>>>);

impl LinkAccess {
    pub(super) fn attach(&self, source: Weak<Source>) {
        self.0.get_or_init(|| source);
    }

    /// Returns true if the transport runs a [`LinkDriver`].
    pub(crate) fn is_attached(&self) -> bool {
        self.0.get().is_some()
    }

    fn with<R>(&self, act: impl FnOnce(&LinkDriver) -> R) -> Option<R> {
        let source = self.0.get()?.upgrade()?;
        Some(act((*source).as_ref()))
    }

    /// Returns the timeouts and limits of the links.
    #[cfg(feature = "cache")]
    pub(crate) fn config(&self) -> Option<crate::transport::link::LinkConfig> {
        self.with(|driver| driver.state.read().links.config().clone())
    }

    /// Returns one sample for each peer.
    pub(crate) fn sample(&self) -> Vec<LinkSample> {
        self.with(|driver| driver.state.read().links.sample(driver.now())).unwrap_or_default()
    }

    /// Returns the time since an excluded peer was last connected.
    pub(crate) fn absence_of_excluded(&self, peer: &Peer) -> Option<Duration> {
        self.with(|driver| {
            let seen_at = driver.state.read().links.excluded_seen_at(peer)?;
            Some(driver.now().saturating_sub(seen_at))
        })?
    }

    /// Ends the session with `peer`, and refuses its later handshakes. May be called during a report.
    pub(crate) fn exclude(&self, peer: &Peer) {
        self.with(|driver| driver.feed(|links, now| links.exclude(peer, now)));
    }
}
