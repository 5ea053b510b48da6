//! Asks each peer for its capabilities, once per session. The rules are in `transport/capabilities.rs`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::Driver;
use super::calls::CallError;
use crate::transport::calls::{Declined, Service};
use crate::transport::capabilities::Capabilities;
use crate::types::{NodeId, Peer};

/// Delay before a failed request is repeated.
const RETRY: Duration = Duration::from_secs(1);

/// Stores the peer's answer in `learned`, which belongs to one session. The end of the session aborts this task.
pub(super) async fn learn(driver: Arc<Driver>, peer: Peer, learned: Arc<OnceLock<Capabilities>>) {
    let capabilities = loop {
        match driver.call(&peer, Service::Capabilities, Bytes::new(), driver.config.rpc_timeout).await {
            Ok(answer) => break Capabilities::decode(&answer),
            Err(CallError::Declined(Declined::Unknown)) => break Capabilities::default(),
            // A paused or overloaded peer must not be mistaken for an old one.
            Err(error) => tracing::debug!(%peer, %error, "capability request failed; retrying"),
        }
        tokio::time::sleep(RETRY).await;
    };
    tracing::debug!(%peer, ?capabilities, "learned the peer's capabilities");
    learned.get_or_init(|| capabilities);
}

impl Driver {
    /// Returns the capabilities of each connected peer that has answered.
    pub(crate) fn peer_capabilities(&self) -> BTreeMap<NodeId, Capabilities> {
        let links = self.links.lock();
        links.iter().filter_map(|(peer, link)| Some((peer.node.clone(), *link.capabilities.get()?))).collect()
    }
}
