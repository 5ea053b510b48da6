//! Handles the frames that this node cannot decode.
//!
//! A broadcast frame is counted, logged, acknowledged and reported to the members as a possible gap: they may have
//! missed messages.
//!
//! It may have been a request to route a broadcast, whose origin waits for a response that this node cannot give, as it
//! does not know the broadcast's number. So this node asks the sender to flood every broadcast that still waits for
//! this node to route it. Flooding is always safe, so a needless or repeated request does no harm, and one request
//! covers all frames received before it.

use std::sync::Arc;

use bytes::Bytes;

use super::Driver;
use super::session::Session;
use super::stats::Stats;
use crate::runtime::sync::Mutex;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::WireError;
use crate::wire::calls::Service;

/// The number of distinct decoding errors that are logged.
const MAX_LOGGED: usize = 32;

/// Counts the decoding errors of one scope, and limits how often they are logged.
pub(crate) struct DecodeErrors {
    /// The errors that have been logged already.
    logged: Mutex<Vec<WireError>>,
    stats: Arc<Stats>,
}

impl DecodeErrors {
    pub(super) fn new(stats: Arc<Stats>) -> Self {
        Self { logged: Mutex::default(), stats }
    }

    /// Records a frame that is dropped because of `error`.
    pub(crate) fn ignore_frame(&self, peer: &Peer, error: WireError) {
        self.stats.frames_ignored.add(1);
        self.log_once(peer, error);
    }

    /// Logs `error` the first time that it occurs, up to `MAX_LOGGED` distinct errors.
    pub(crate) fn log_once(&self, peer: &Peer, error: WireError) {
        let mut logged = self.logged.lock();
        if logged.len() < MAX_LOGGED && !logged.contains(&error) {
            logged.push(error);
            drop(logged);
            tracing::warn!(%peer, %error, "ignored input from a peer; repeats are only counted");
        }
    }

    /// Records a broadcast frame that is dropped because of `error`.
    pub(super) fn ignore_broadcast(&self, peer: &Peer, error: WireError) {
        self.stats.frames_ignored.add(1);
        let total = self.stats.broadcasts_undecodable.increment();
        // The log shows a continuing loss without being flooded by it.
        if total.is_power_of_two() {
            tracing::error!(%peer, %error, total, "dropped an undecodable broadcast; members may have missed it");
        }
    }
}

/// Asks the peer to flood whenever one of its broadcast frames was undecodable.
pub(super) async fn request_floods(driver: Arc<Driver>, session: Arc<Session>) {
    loop {
        session.flood_request_due().await;
        let call = driver.calls.call_until_answered(&driver, &session.peer, Service::Flood, Bytes::new());
        session.while_open(Lane::Bulk, call).await;
    }
}
