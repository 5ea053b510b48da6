//! Asks each peer for its capabilities, once per session. The rules are in `wire/capabilities.rs`.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Driver;
use crate::types::{NodeId, Peer};
use crate::wire::calls::Service;
use crate::wire::capabilities::Capabilities;

impl Driver {
    /// Waits for the peer's answer, however long: a paused or overloaded peer must not be mistaken for an old one.
    pub(super) async fn ask_capabilities(&self, peer: &Peer) -> Capabilities {
        let answer = self.call_until_answered(peer, Service::Capabilities, Bytes::new()).await;
        answer.map(|answer| Capabilities::decode(&answer)).unwrap_or_default()
    }

    /// Returns the capabilities of each connected peer that has answered.
    pub(crate) fn peer_capabilities(&self) -> BTreeMap<NodeId, Capabilities> {
        let sessions = self.sessions();
        sessions
            .iter()
            .filter_map(|session| Some((session.peer.node.clone(), session.capabilities()?)))
            .collect()
    }
}
