//! One client's share of the node's memory for input: unfinished frames and messages, and unread messages.
//!
//! Each client has a small reserve, which the node does not count, so small messages always pass. Above half of the
//! node's limit, a client that holds more without progress is closed. At the limit, no client can begin to hold more.

use std::sync::Arc;
use std::time::Duration;

use super::encoded::Memory;
use super::limits::RESERVED_BYTES;
use crate::node::Time;
use crate::websocket::SocketOptions;

/// The time for which a client may hold more than its reserve while its handler receives no message.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// After that time, the client looks this often whether the node needs the memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The size of a read while the node is at its limit. A client can pass its reserve by one read.
const SHORT_READ_BYTES: usize = 1 << 10;

pub(super) struct Share {
    memory: Arc<Memory>,
    /// The bytes above the reserve.
    counted: usize,
    held_since: Option<Time>,
}

impl Share {
    pub(super) fn new(memory: Arc<Memory>) -> Self {
        Self { memory, counted: 0, held_since: None }
    }

    /// True if a client that holds `bytes` may take more.
    pub(super) fn allows(&self, bytes: usize, options: &SocketOptions) -> bool {
        bytes <= RESERVED_BYTES || self.memory.used() < node_limit(options)
    }

    pub(super) fn read_limit(&self, options: &SocketOptions) -> usize {
        if self.memory.used() < node_limit(options) { usize::MAX } else { SHORT_READ_BYTES }
    }

    pub(super) fn is_overdue(&self, now: Time, options: &SocketOptions) -> bool {
        let has_expired = self.held_since.is_some_and(|since| now >= since + HOLD_TIMEOUT);
        has_expired && self.memory.used() >= node_limit(options) / 2
    }

    /// Returns the next time after `now` at which to call [`Share::is_overdue`].
    pub(super) fn next_check(&self, now: Time) -> Option<Time> {
        let deadline = self.held_since? + HOLD_TIMEOUT;
        Some(if deadline > now { deadline } else { now + CHECK_INTERVAL })
    }

    /// Records that the client holds `bytes`.
    pub(super) fn resize(&mut self, bytes: usize) {
        let counted = bytes.saturating_sub(RESERVED_BYTES);
        self.memory.resize(std::mem::replace(&mut self.counted, counted), counted);
        if counted == 0 {
            self.held_since = None;
        }
    }

    /// Starts the timeout if the client holds more than its reserve, unless it is running.
    pub(super) fn start_clock(&mut self, now: Time) {
        if self.counted > 0 {
            self.held_since.get_or_insert(now);
        }
    }

    /// The handler has received a message.
    pub(super) fn handle_progress(&mut self, now: Time) {
        self.held_since = None;
        self.start_clock(now);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// One client alone stays below half of this, also with the largest messages in fragments.
fn node_limit(options: &SocketOptions) -> usize {
    (options.max_node_queued_bytes / 4).max(options.max_message_bytes.saturating_mul(16))
}
