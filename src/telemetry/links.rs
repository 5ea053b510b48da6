//! Samples the links to the peers, for the metrics and for the warnings about slow nodes.

use std::time::Duration;

use super::slow_links::{Finding, SlowLinks};
use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::runtime::sync::Mutex;
use crate::transport::link::LinkSample;
use crate::types::Peer;

#[derive(Default)]
pub(crate) struct LinkWatch(Mutex<State>);

#[derive(Default)]
struct State {
    due: Duration,
    samples: Vec<LinkSample>,
    slow: SlowLinks,
}

impl LinkWatch {
    /// Returns the latest sample of each connected peer.
    pub(super) fn samples(&self) -> Vec<LinkSample> {
        self.0.lock().samples.clone()
    }
}

impl Extension for LinkWatch {
    fn tick(&self, driver: &Driver) {
        let now = driver.now();
        let mut state = self.0.lock();
        if now < state.due {
            return;
        }
        state.due = Duration::from_secs(now.as_secs() + 1);
        let samples = driver.link_access.sample();
        let findings = state.slow.handle_samples(&samples);
        state.samples = samples;
        drop(state);
        for finding in findings {
            log(driver, finding);
        }
    }

    fn peer_down(&self, _driver: &Driver, peer: &Peer) {
        self.0.lock().samples.retain(|sample| sample.peer != *peer);
    }
}

fn log(driver: &Driver, finding: Finding) {
    let scope = &driver.scope;
    let node = &driver.node.me().node;
    match finding {
        Finding::SlowPeer(LinkSample { peer, round_trip, queued_bytes, .. }) => tracing::warn!(
            scope, %node, %peer, ?round_trip, queued_bytes,
            "the link to a peer is slow; if other nodes name it too, check its network and load, or replace it"
        ),
        Finding::Recovered(peer) => tracing::info!(scope, %node, %peer, "a slow link has recovered"),
        Finding::MostLinksSlow => tracing::warn!(
            scope, %node,
            "most links of this node are slow; check its own network and load"
        ),
    }
}
