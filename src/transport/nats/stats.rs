//! The counters of a NATS transport, and the NATS client's event callback, which updates some of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_nats::{Event, ServerError};
use tokio::sync::Notify;

use super::builder::OnEvent;
use crate::runtime::panics::{Panicked, catch};
use crate::runtime::sync::Mutex;
use crate::transport::link::LinkStats;

/// Counters and gauges for one incarnation of a [`NatsTransport`](super::NatsTransport).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NatsStats {
    /// Whether the client is currently connected to a server.
    pub connected: bool,
    /// The number of peers that are up, including suspect ones.
    pub peers: usize,
    /// NATS messages received, excluding status replies from the server.
    pub messages_in: u64,
    /// NATS messages handed to the client for sending.
    pub messages_out: u64,
    /// Link-layer packets sent. Can exceed `messages_out`, because small packets share a message.
    pub packets_out: u64,
    /// Total payload bytes of the messages received.
    pub bytes_in: u64,
    /// Total payload bytes of the messages sent.
    pub bytes_out: u64,
    /// Messages dropped because they could not be decoded or held an invalid packet length.
    pub malformed: u64,
    /// Sequence gaps detected. Each closed its raw connection to trigger retransmission.
    pub gaps: u64,
    /// Raw connections opened, by either end.
    pub opened: u64,
    /// Requests for a raw connection that this node has sent.
    pub dials: u64,
    /// Handshakes refused by either end, because of mismatched terms or a name conflict.
    pub refused: u64,
    /// Heartbeats and connection requests ignored because [`NatsLimits::peers`](super::NatsLimits::peers) was
    /// reached.
    pub too_many: u64,
    /// Slow-consumer events, in which the client dropped a message because the transport did not read in
    /// time.
    pub slow_consumers: u64,
    /// Errors reported by the server or the client.
    pub errors: u64,
    /// Times that the connection to NATS was lost.
    pub disconnects: u64,
    /// The counters of the link layer.
    pub link: LinkStats,
}

/// The state that the NATS client's event callback updates.
#[derive(Default)]
pub(super) struct Signals {
    /// Wakes the driver's task.
    pub(super) wake: Arc<Notify>,
    /// Every field but `peers` and `link`.
    pub(super) stats: Mutex<NatsStats>,
    pub(super) on_event: Option<OnEvent>,
    /// The text of the first permissions violation that has not been taken yet.
    pub(super) denial: Mutex<Option<String>>,
    pub(super) denied: Notify,
    /// The number of errors that the server has reported, which limits their log lines. The client's own errors, one
    /// per failed reconnect, are neither counted here nor logged.
    pub(super) server_errors: AtomicU64,
}

/// The limit on logged server errors. A forbidden subject causes one error per message.
const WARNINGS: u64 = 16;

impl Signals {
    pub(super) fn handle_event(&self, event: &Event) {
        match event {
            Event::SlowConsumer(_) => self.stats.lock().slow_consumers += 1,
            Event::ServerError(error) => self.handle_server_error(error),
            Event::ClientError(_) => self.stats.lock().errors += 1,
            Event::Connected
            | Event::Disconnected
            | Event::LameDuckMode
            | Event::Draining
            | Event::Closed => {}
        }
        // Let the driver's task react to a reconnect immediately.
        self.wake.notify_one();
        // An uncaught panic would end the client's event task, and no further events would arrive.
        if let Some(callback) = &self.on_event
            && let Err(Panicked(text)) = catch(|| callback(event))
        {
            tracing::error!(panic = text, "the NATS `on_event` callback panicked");
        }
    }

    fn handle_server_error(&self, error: &ServerError) {
        self.stats.lock().errors += 1;
        if self.server_errors.fetch_add(1, Ordering::Relaxed) < WARNINGS {
            tracing::warn!(%error, "NATS server error; only the first {WARNINGS} errors are logged");
        }
        if let ServerError::Other(text) = error
            && text.to_ascii_lowercase().contains("permissions violation")
        {
            self.denial.lock().get_or_insert_with(|| error.to_string());
            self.denied.notify_one();
        }
    }

    /// Waits for a permissions violation and returns the server's message. Cancel safe.
    pub(super) async fn denied(&self) -> String {
        loop {
            if let Some(denial) = self.denial.lock().take() {
                return denial;
            }
            self.denied.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: letting a panic in the callback end the client's event task
    #[test]
    fn a_panicking_callback_does_not_block_notifications() {
        let on_event: OnEvent = Arc::new(|_| panic!("in a callback"));
        let signals = Signals { on_event: Some(on_event), ..Signals::default() };
        signals.handle_event(&Event::SlowConsumer(1));
        assert_eq!(signals.stats.lock().slow_consumers, 1);
    }
}
