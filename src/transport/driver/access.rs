//! Lets the scope reach the link layer beneath its transport. The handle travels in `Inbound`, so it passes through a
//! transport that wraps another, and reaches every transport that is built on an `Endpoint`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use super::LinkDriver;
use super::silent_seeds::Seeds;
use crate::config::link_defaults::LinkTimes;
use crate::runtime::sync::Mutex;
use crate::transport::link::{LinkConfig, LinkSample};
use crate::types::{NodeId, Peer};

type Source = dyn AsRef<LinkDriver> + Send + Sync;

/// If the transport does not run a [`LinkDriver`], the getters return nothing and the commands have no effect.
#[derive(Clone, Default)]
pub(crate) struct LinkAccess(Arc<Shared>);

#[derive(Default)]
struct Shared {
    source: OnceLock<Weak<Source>>,
    is_in_memory: AtomicBool,
    /// True while the scope needs `seeds`.
    counts_seeds: AtomicBool,
    seeds: Mutex<Seeds>,
}

impl LinkAccess {
    pub(super) fn attach(&self, source: Weak<Source>, is_in_memory: bool) {
        self.0.source.get_or_init(|| source);
        self.0.is_in_memory.store(is_in_memory, Ordering::Release);
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.0.is_in_memory.load(Ordering::Acquire)
    }

    pub(crate) fn set_counts_seeds(&self, counts_seeds: bool) {
        self.0.counts_seeds.store(counts_seeds, Ordering::Release);
    }

    pub(super) fn counts_seeds(&self) -> bool {
        self.0.counts_seeds.load(Ordering::Acquire)
    }

    pub(super) fn set_seeds(&self, seeds: Seeds) {
        *self.0.seeds.lock() = seeds;
    }

    /// See [`Seeds::lacking`].
    pub(crate) fn lacking_seeds(&self, is_present: impl Fn(&NodeId) -> bool) -> Vec<String> {
        self.0.seeds.lock().lacking(is_present)
    }

    /// Returns true if the transport runs a [`LinkDriver`].
    pub(crate) fn is_attached(&self) -> bool {
        self.0.source.get().is_some()
    }

    fn with<R>(&self, act: impl FnOnce(&LinkDriver) -> R) -> Option<R> {
        let source = self.0.source.get()?.upgrade()?;
        Some(act((*source).as_ref()))
    }

    /// Returns the timeouts and limits of the links.
    pub(crate) fn config(&self) -> Option<LinkConfig> {
        self.with(|driver| driver.state.read().links.config().clone())
    }

    pub(crate) fn times(&self) -> LinkTimes {
        self.config().map_or_else(LinkTimes::default, |link| LinkTimes {
            crash: link.ping_timeout.max(link.reconnect_grace),
            stall: link.stall_timeout.saturating_add(link.ping_timeout).saturating_add(link.reconnect_grace),
        })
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
