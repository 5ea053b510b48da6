//! Asks each peer for its capabilities and its zone, once per session, and compares its size limits. The rules are in
//! `wire/capabilities.rs`.

use std::sync::Arc;

use bytes::Bytes;

use super::introduction::Introduction;
use super::session::Session;
use super::{Driver, undecodable};
use crate::config::{Config, Zone};
use crate::node::relay::Features;
use crate::transport::Lane;
use crate::types::{Peer, VecMap};
use crate::wire::calls::Service;
use crate::wire::capabilities::{Capabilities, Capability};
use crate::wire::limits::SizeLimits;

/// The task that learns the peer's capabilities. If the peer supports it, the task then stays to handle the peer's
/// undecodable broadcast frames: it asks the peer to send directly to all nodes the broadcasts that wait for this node
/// to route them.
pub(super) async fn negotiate(driver: Arc<Driver>, session: Arc<Session>) {
    let Some(answer) = session.while_open(Lane::Bulk, ask(&driver, &session.peer)).await else { return };
    let learned = answer.capabilities;
    // The task is restarted if it panics, and must not announce the capabilities twice.
    if session.set_introduction(answer) {
        announce(&driver, &session, learned);
    }
    if learned.has(Capability::FloodsOnRequest) {
        session.while_open(Lane::Bulk, undecodable::request_floods(&driver, &session)).await;
    }
}

/// Waits for the peer's answer, however long: a paused or overloaded peer must not be mistaken for an old one.
async fn ask(driver: &Driver, peer: &Peer) -> Introduction {
    let request = size_limits(&driver.config).encode();
    let answer = driver.calls.call_until_answered(driver, peer, Service::Capabilities, request).await;
    answer.map(|answer| Introduction::decode(&answer)).unwrap_or_default()
}

/// Passes the peer's capabilities to the node, the gap tracker, the majority vote and the extensions.
fn announce(driver: &Arc<Driver>, session: &Arc<Session>, learned: Capabilities) {
    let peer = &session.peer;
    tracing::debug!(%peer, capabilities = ?learned, "learned the peer's capabilities");
    let features = Features {
        selective_acks: learned.has(Capability::SelectiveAcks),
        annotated_batches: learned.has(Capability::AnnotatedBatches),
        gap_reports: learned.has(Capability::GapReports),
        keeps_order: learned.has(Capability::KeepsOrder),
        group_lists: learned.has(Capability::GroupLists),
        repeated_digests: learned.has(Capability::RepeatedDigests),
    };
    driver.update(|node, wire| node.handle_features(peer, features, wire));
    driver.gaps.update(driver, |gaps, now| {
        gaps.handle_capabilities(peer, learned.has(Capability::GapReports), now);
        if learned.has(Capability::NumberedGaps) {
            gaps.enable_numbers(peer);
        }
    });
    driver.majority.refresh(driver);
    session.schedule_departures();
    for extension in driver.extensions() {
        extension.capabilities_learned(driver, session, learned);
    }
    // A broadcast to several groups waits until the capabilities of all peers are known.
    driver.pulse.notify_waiters();
}

/// Answers the peer's request with this node's capabilities, and warns if it states other size limits.
pub(super) fn serve(driver: &Driver, session: &Session, request: &[u8]) -> Bytes {
    // The peer repeats a request that times out, and one warning is enough.
    if let Some(theirs) = SizeLimits::decode(request)
        && session.begin_limits_comparison()
    {
        for (option, ours, theirs) in size_limits(&driver.config).differences(theirs) {
            tracing::warn!(
                node = %driver.node.me().node, peer = %session.peer,
                "`{option}` mismatch: this node has {ours}, the peer {theirs}; one can send what the other does \
                 not allow"
            );
        }
    }
    Introduction { capabilities: Capabilities::current(), zone: driver.zone.clone() }.encode()
}

impl Driver {
    /// Returns the zones of this node and of the connected peers, as far as they have one.
    pub(crate) fn zones(&self) -> VecMap<Peer, Zone> {
        let mut zones = VecMap::new();
        if let Some(zone) = &self.zone {
            zones.insert(self.node.me().clone(), zone.clone());
        }
        for session in self.sessions.all() {
            if let Some(zone) = session.zone() {
                zones.insert(session.peer.clone(), zone.clone());
            }
        }
        zones
    }
}

fn size_limits(config: &Config) -> SizeLimits {
    SizeLimits { payload: config.max_payload_len as u64, group: config.max_group_len as u64 }
}
