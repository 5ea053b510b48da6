//! A frame for a client.

use bytes::buf::Chain;
use bytes::{Buf, Bytes};

/// A websocket message in up to three parts, so that the messages of many clients can share one payload.
pub(crate) struct Outgoing {
    is_text: bool,
    unsent: Chain<Chain<Bytes, Bytes>, Bytes>,
}

impl Outgoing {
    /// Builds a text message. The parts together must be UTF-8.
    pub(super) fn text(head: Bytes, payload: Bytes, tail: &'static str) -> Self {
        Self { is_text: true, unsent: head.chain(payload).chain(Bytes::from(tail)) }
    }

    pub(super) fn binary(frame: Bytes) -> Self {
        Self { is_text: false, unsent: frame.chain(Bytes::new()).chain(Bytes::new()) }
    }

    pub(crate) fn is_text(&self) -> bool {
        self.is_text
    }

    /// True once all bytes have been taken.
    pub(crate) fn is_empty(&self) -> bool {
        !self.unsent.has_remaining()
    }

    /// Removes and returns the next bytes, at most `max_len` of them.
    pub(crate) fn take(&mut self, max_len: usize) -> Bytes {
        let len = self.unsent.remaining().min(max_len);
        self.unsent.copy_to_bytes(len)
    }
}
