//! Handles broadcast frames that this node cannot decode.
//!
//! The frame is counted, logged, acknowledged and reported to the members as a possible gap.
//!
//! It may have been a route request, whose origin waits for a response that this node cannot give, as it does
//! not know the broadcast's number. So this node asks the sender to flood every broadcast that still waits for
//! this router. Flooding is always safe, so a needless or repeated request does no harm, and one request covers
//! all frames received before it.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Notify;

use super::{Driver, Out};
use crate::types::Peer;
use crate::wire::WireError;
use crate::wire::calls::Service;

impl Driver {
    pub(super) fn undecodable_broadcast(self: &Arc<Self>, peer: &Peer, error: WireError) {
        self.stats.frames_ignored.add(1);
        let total = self.stats.broadcasts_undecodable.increment();
        // The log shows a continuing loss without being flooded by it.
        if total.is_power_of_two() {
            tracing::error!(%peer, %error, total, "dropped an undecodable broadcast; members may have missed it");
        }
        self.update_gaps(|gaps, now| gaps.handle_undecodable(peer, now));
        if let Some(session) = self.session(peer) {
            session.undecodable.notify_one();
        }
    }

    /// Sends a request after each notification. The caller drops the future when the session ends.
    pub(super) async fn request_floods(&self, peer: &Peer, undecodable: &Notify) {
        loop {
            undecodable.notified().await;
            self.call_until_answered(peer, Service::Flood, Bytes::new()).await;
        }
    }

    pub(super) fn serve_flood_request(&self, router: &Peer) {
        self.node.handle_flood_request(router, &mut Out::new(self));
    }
}
