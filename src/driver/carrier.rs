//! Calls the transport, and contains its panics.
//!
//! A panic must not end one of the scope's tasks or leave the state of a broadcast half updated. The frame then counts
//! as not accepted, and is sent again.

use std::sync::Arc;
use std::time::Duration;

use super::stats::Stats;
use crate::runtime::panics::catch_future;
use crate::transport::{Frame, SendError, Transport};
use crate::types::Peer;

/// The delay before a `send` that panicked is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The transport, which only this module calls.
pub(crate) struct Carrier {
    transport: Arc<dyn Transport>,
    max_frame: usize,
    /// True if data frames may be queued, and sent after the node is unlocked. See
    /// [`Transport::allows_deferred_sends`].
    defers: bool,
    stats: Arc<Stats>,
}

impl Carrier {
    pub(super) fn new(transport: Arc<dyn Transport>, max_frame: usize, stats: Arc<Stats>) -> Self {
        Self { defers: transport.allows_deferred_sends(), transport, max_frame, stats }
    }

    pub(super) fn allows_deferred_sends(&self) -> bool {
        self.defers
    }

    pub(crate) fn max_frame(&self) -> usize {
        self.max_frame
    }

    /// Calls [`Transport::try_send`], and returns `None` if it panics. For callers that can rebuild the
    /// frame.
    pub(super) fn offer(&self, to: &Peer, frame: Frame) -> Option<Result<(), SendError>> {
        let bytes = frame.len() as u64;
        let sent = self.stats.contain("try_send", || self.transport.try_send(to, frame))?;
        Some(sent.inspect(|()| self.stats.bytes_out.add(bytes)))
    }

    /// Sends a frame without waiting, with [`Transport::try_send`]. After a panic, returns the frame in `Busy` so that
    /// the caller can retry.
    pub(crate) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let again = frame.clone();
        self.offer(to, frame).unwrap_or(Err(SendError::Busy(again)))
    }

    /// Waits until [`Transport::send`] has accepted or refused the frame. Retries after a panic.
    pub(super) async fn send(&self, to: &Peer, mut frame: Frame) -> Result<(), SendError> {
        loop {
            let again = frame.clone();
            match catch_future(|| self.transport.send(to, frame)).await {
                Ok(sent) => return sent.inspect(|()| self.stats.bytes_out.add(again.len() as u64)),
                Err(panicked) => self.stats.record_panic("send", panicked),
            }
            tokio::time::sleep(RETRY_DELAY).await;
            frame = again;
        }
    }

    /// Counts and logs a frame that the transport has refused as too large.
    pub(crate) fn record_too_large(&self, peer: &Peer, frame: &Frame) {
        self.stats.frames_too_large.add(1);
        tracing::error!(%peer, bytes = frame.len(), limit = self.max_frame(), "message exceeds the transport's frame limit");
    }

    /// Calls [`Transport::shutdown`], and records a panic so that the scope's shutdown can go on.
    pub(super) async fn shutdown(&self) {
        if let Err(panicked) = catch_future(|| self.transport.shutdown()).await {
            self.stats.record_panic("shutdown", panicked);
        }
    }
}
