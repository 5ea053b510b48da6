//! Asks each peer for its capabilities, once per session. The rules are in `transport/capabilities.rs`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::Driver;
use super::calls::CallError;
use crate::transport::calls::{Declined, Service};
use crate::transport::capabilities::Capabilities;
use crate::types::{NodeId, Peer};

/// Delay before a failed request is repeated.
const RETRY: Duration = Duration::from_secs(1);

impl Driver {
    /// Repeats the request until the peer answers. The caller drops the future when the session ends.
    pub(super) async fn ask_capabilities(&self, peer: &Peer) -> Capabilities {
        loop {
            match self.call(peer, Service::Capabilities, Bytes::new(), self.config.rpc_timeout).await {
                Ok(answer) => return Capabilities::decode(&answer),
                Err(CallError::Declined(Declined::Unknown)) => return Capabilities::default(),
                // A paused or overloaded peer must not be mistaken for an old one.
                Err(error) => tracing::debug!(%peer, %error, "capability request failed; retrying"),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Returns the capabilities of each connected peer that has answered.
    pub(crate) fn peer_capabilities(&self) -> BTreeMap<NodeId, Capabilities> {
        let links = self.links.lock();
        links.iter().filter_map(|(peer, link)| Some((peer.node.clone(), *link.capabilities.get()?))).collect()
    }
}
