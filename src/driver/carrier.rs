//! Calls the transport, and contains its panics.
//!
//! A panic must not end one of the scope's tasks or leave the relay half updated. The frame then counts as
//! not accepted, and is sent again.

use std::sync::Arc;
use std::time::Duration;

use super::Driver;
use super::member::report_panic;
use crate::panics::catch_future;
use crate::transport::{Frame, SendError, Transport};
use crate::types::Peer;

/// The delay before a `send` that panicked is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The transport, which only this module calls.
pub(crate) struct Carrier {
    transport: Arc<dyn Transport>,
    max_frame: usize,
    /// See [`Transport::allows_deferred_sends`].
    pub(super) defers: bool,
}

impl Carrier {
    pub(super) fn new(transport: Arc<dyn Transport>, max_frame: usize) -> Self {
        Self { defers: transport.allows_deferred_sends(), transport, max_frame }
    }

    pub(crate) fn max_frame(&self) -> usize {
        self.max_frame
    }
}

impl Driver {
    /// Calls [`Transport::try_send`], and returns `None` if it panics. For callers that can rebuild the
    /// frame.
    pub(super) fn offer(&self, to: &Peer, frame: Frame) -> Option<Result<(), SendError>> {
        let bytes = frame.len() as u64;
        let sent = self.contain("try_send", || self.carrier.transport.try_send(to, frame))?;
        Some(sent.inspect(|()| self.stats.bytes_out.add(bytes)))
    }

    /// See [`Transport::try_send`].
    pub(crate) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let again = frame.clone();
        self.offer(to, frame).unwrap_or(Err(SendError::Busy(again)))
    }

    /// See [`Transport::send`].
    pub(super) async fn send(&self, to: &Peer, mut frame: Frame) -> Result<(), SendError> {
        loop {
            let again = frame.clone();
            match catch_future(|| self.carrier.transport.send(to, frame)).await {
                Ok(sent) => return sent.inspect(|()| self.stats.bytes_out.add(again.len() as u64)),
                Err(panicked) => report_panic(Some(self), "send", panicked),
            }
            tokio::time::sleep(RETRY_DELAY).await;
            frame = again;
        }
    }

    /// See [`Transport::shutdown`].
    pub(super) async fn leave_network(&self) {
        if let Err(panicked) = catch_future(|| self.carrier.transport.shutdown()).await {
            report_panic(Some(self), "shutdown", panicked);
        }
    }
}
