//! Lets the scope read the state of its links. The handle travels in `Inbound`, so it passes through a transport that
//! wraps another.

use std::sync::{Arc, OnceLock, Weak};

use super::LinkDriver;
use crate::transport::link::LinkSample;

type Source = dyn AsRef<LinkDriver> + Send + Sync;

#[derive(Clone, Default)]
pub(crate) struct LinkSampler(Arc<OnceLock<Weak<Source>>>);

impl LinkSampler {
    pub(super) fn attach(&self, source: Weak<Source>) {
        self.0.get_or_init(|| source);
    }

    /// Returns true if the transport runs a [`LinkDriver`].
    pub(crate) fn is_attached(&self) -> bool {
        self.0.get().is_some()
    }

    /// Returns one sample for each peer, or none if the transport does not run a [`LinkDriver`].
    pub(crate) fn sample(&self) -> Vec<LinkSample> {
        let Some(source) = self.0.get().and_then(Weak::upgrade) else { return Vec::new() };
        let driver = (*source).as_ref();
        driver.state.read().links.sample(driver.now())
    }
}
