//! The messages that a client has sent and its handler has not yet received, and the limits on them.
//!
//! Neither limit drops a message. The layer stops reading instead, so the client's own writes have to wait.

use std::collections::VecDeque;
use std::time::Duration;

use super::close::Close;
use super::decoder::{Decoded, Decoder};
use crate::node::Time;
use crate::websocket::{Frame, SocketOptions};

/// The memory of an unread message beside its payload.
const MESSAGE_OVERHEAD: usize = 64;
/// A client may send this much of its rate at once.
const BURST: Duration = Duration::from_secs(1);
/// A client above its rate is read this often, so that a pause is not followed by a single frame.
const THROTTLE_STEP: Duration = Duration::from_millis(50);
/// The time for which the handler may leave a full queue unread.
const FULL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Input {
    decoder: Decoder,
    /// True after the client's close frame or violation of the protocol. Later bytes are discarded.
    has_ended: bool,
    unread: VecDeque<Frame>,
    unread_bytes: usize,
    full_since: Option<Time>,
    /// The time by which the client's rate covers all its frames so far.
    paid_until: Time,
    throttled_until: Option<Time>,
}

impl Input {
    pub(super) fn wants_bytes(&self) -> bool {
        self.full_since.is_none() && self.throttled_until.is_none()
    }

    pub(super) fn is_full(&self) -> bool {
        self.full_since.is_some()
    }

    /// Returns the time at which the client is closed unless the handler receives a message.
    pub(super) fn full_deadline(&self) -> Option<Time> {
        self.full_since.map(|since| since + FULL_TIMEOUT)
    }

    /// Returns the time at which [`Input::decode`] continues with a client that is above its rate.
    pub(super) fn throttled_until(&self) -> Option<Time> {
        self.throttled_until
    }

    pub(super) fn handle_bytes(&mut self, bytes: &[u8], now: Time, options: &SocketOptions) {
        if self.has_ended {
            self.charge(now, options);
        } else {
            self.decoder.extend(bytes);
        }
    }

    /// Returns the next frame, unless it is incomplete or a limit has been reached.
    pub(super) fn decode(&mut self, now: Time, options: &SocketOptions) -> Result<Option<Decoded>, Close> {
        self.throttled_until.take_if(|until| *until <= now);
        if !self.wants_bytes() {
            return Ok(None);
        }
        let decoded = self.decoder.next(options.max_message_bytes);
        match decoded {
            Ok(None) => {}
            Ok(Some(Decoded::Close(_))) | Err(_) => {
                self.has_ended = true;
                self.decoder = Decoder::default();
            }
            Ok(Some(Decoded::Message(_) | Decoded::Ping(_) | Decoded::Other)) => self.charge(now, options),
        }
        decoded
    }

    /// Counts one frame against the rate.
    fn charge(&mut self, now: Time, options: &SocketOptions) {
        self.paid_until = self.paid_until.max(now) + Duration::from_secs(1) / options.max_message_rate;
        if self.paid_until >= now + BURST {
            self.throttled_until = Some(self.paid_until - BURST + THROTTLE_STEP);
        }
    }

    pub(super) fn push(&mut self, message: Frame, now: Time, options: &SocketOptions) {
        self.unread_bytes += MESSAGE_OVERHEAD + message.as_bytes().len();
        self.unread.push_back(message);
        if self.unread_bytes >= options.max_message_bytes {
            self.full_since = Some(now);
        }
    }

    pub(super) fn pop(&mut self, options: &SocketOptions) -> Option<Frame> {
        let message = self.unread.pop_front()?;
        self.unread_bytes -= MESSAGE_OVERHEAD + message.as_bytes().len();
        if self.unread_bytes < options.max_message_bytes {
            self.full_since = None;
        }
        if self.unread.is_empty() {
            self.unread.shrink_to(4);
        }
        Some(message)
    }

    /// Discards the unread messages.
    pub(super) fn clear(&mut self) {
        self.unread = VecDeque::new();
        self.unread_bytes = 0;
        self.full_since = None;
    }
}
