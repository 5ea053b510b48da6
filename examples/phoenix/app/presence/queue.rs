//! The presence payloads that wait for one channel. The room never waits for a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::sync::mpsc;

/// A channel with this many bytes of unread diffs gets no further ones.
const MAX_UNREAD_BYTES: usize = 1 << 20;
/// The memory of a queued diff beyond its payload, in bytes.
const DIFF_OVERHEAD: usize = 64;

pub(super) struct Item {
    pub(super) event: &'static str,
    pub(super) payload: Bytes,
    /// The item's share of the unread bytes.
    charge: usize,
}

pub(super) fn channel() -> (Sender, Receiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let unread_bytes = Arc::new(AtomicUsize::new(0));
    (Sender { items: sender, unread_bytes: unread_bytes.clone() }, Receiver { items: receiver, unread_bytes })
}

pub(super) struct Sender {
    items: mpsc::UnboundedSender<Item>,
    unread_bytes: Arc<AtomicUsize>,
}

impl Sender {
    pub(super) fn is_closed(&self) -> bool {
        self.items.is_closed()
    }

    /// Sends the first item. It does not count as unread, or a large state would leave no capacity for diffs.
    pub(super) fn send_state(&self, payload: Bytes) -> bool {
        self.items.send(Item { event: "presence_state", payload, charge: 0 }).is_ok()
    }

    /// Returns `false` if the queue is full or closed. The caller must then drop the sender, which ends the queue.
    pub(super) fn send_diff(&self, payload: Bytes) -> bool {
        let charge = payload.len() + DIFF_OVERHEAD;
        let unread_before = self.unread_bytes.fetch_add(charge, Ordering::Relaxed);
        unread_before < MAX_UNREAD_BYTES
            && self.items.send(Item { event: "presence_diff", payload, charge }).is_ok()
    }
}

pub(super) struct Receiver {
    items: mpsc::UnboundedReceiver<Item>,
    unread_bytes: Arc<AtomicUsize>,
}

impl Receiver {
    pub(super) fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        let polled = self.items.poll_recv(context);
        if let Poll::Ready(Some(item)) = &polled {
            self.unread_bytes.fetch_sub(item.charge, Ordering::Relaxed);
        }
        polled
    }
}
