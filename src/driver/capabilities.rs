//! Asks each peer for its capabilities, once per session, and compares its size limits. The rules are in `wire/capabilities.rs`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::Driver;
use super::session::Session;
use crate::types::{NodeId, Peer};
use crate::wire::calls::Service;
use crate::wire::capabilities::Capabilities;
use crate::wire::limits::SizeLimits;

impl Driver {
    /// Waits for the peer's answer, however long: a paused or overloaded peer must not be mistaken for an old one.
    pub(super) async fn ask_capabilities(&self, peer: &Peer) -> Capabilities {
        let answer = self.call_until_answered(peer, Service::Capabilities, self.size_limits().encode()).await;
        answer.map(|answer| Capabilities::decode(&answer)).unwrap_or_default()
    }

    /// Answers the peer's request, and warns if it states other size limits.
    pub(super) fn serve_capabilities(&self, session: &Session, request: &[u8]) -> Bytes {
        // The peer repeats a request that times out.
        if let Some(theirs) = SizeLimits::decode(request)
            && !session.limits_compared.swap(true, Ordering::Relaxed)
        {
            for (option, ours, theirs) in self.size_limits().differences(theirs) {
                tracing::warn!(
                    node = %self.node.me().node, peer = %session.peer,
                    "`{option}` mismatch: this node has {ours}, the peer {theirs}; one can send what the other does \
                     not allow"
                );
            }
        }
        Capabilities::current().encode()
    }

    fn size_limits(&self) -> SizeLimits {
        SizeLimits { payload: self.config.max_payload_len as u64, group: self.config.max_group_len as u64 }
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
