//! The user's transport, as the scope calls it: a panic in it is caught here, so that it ends no task of ours and leaves
//! nothing half done. What it was to carry counts as not accepted, and is sent again.

use std::sync::Arc;
use std::time::Duration;

use super::Driver;
use super::member::report_panic;
use crate::panics::{catch, catch_future};
use crate::transport::{Frame, SendError, Transport};
use crate::types::Peer;

/// How long a `send` that has panicked rests.
const AGAIN: Duration = Duration::from_millis(10);

/// Only this file calls it.
pub(crate) struct Carrier {
    transport: Arc<dyn Transport>,
    /// It never changes.
    max_frame: usize,
}

impl Carrier {
    pub(super) fn new(transport: Arc<dyn Transport>, max_frame: usize) -> Self {
        Self { transport, max_frame }
    }

    pub(crate) fn max_frame(&self) -> usize {
        self.max_frame
    }
}

impl Driver {
    /// See [`Transport::try_send`]; `None` if it has panicked. For a caller who can make the frame again.
    pub(super) fn offer(&self, to: &Peer, frame: Frame) -> Option<Result<(), SendError>> {
        catch(|| self.carrier.transport.try_send(to, frame))
            .map_err(|panicked| report_panic(Some(self), "try_send", panicked))
            .ok()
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
                Ok(sent) => return sent,
                Err(panicked) => report_panic(Some(self), "send", panicked),
            }
            tokio::time::sleep(AGAIN).await;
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
