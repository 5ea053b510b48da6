//! The messages that wait for the NATS client to accept them.

use std::collections::VecDeque;

use async_nats::message::OutboundMessage;

/// The payload bytes at which the outbox is full.
const MAX_BYTES: usize = 4 << 20;

/// A first-in, first-out queue of messages that counts their payload bytes.
#[derive(Default)]
pub(super) struct Outbox {
    messages: VecDeque<OutboundMessage>,
    bytes: usize,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns `true` if the outbox has reached its byte limit, so that the connections must hold back their output.
    /// [`Outbox::push`] still succeeds.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    #[inline]
    pub(super) fn push(&mut self, message: OutboundMessage) {
        self.bytes += message.payload.len();
        self.messages.push_back(message);
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<OutboundMessage> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.payload.len();
        Some(message)
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
    }
}
