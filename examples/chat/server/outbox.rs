//! A websocket's bounded send queue, and the [`Subscriber`]s that fill it.
//!
//! `Subscriber::deliver` must not block, so a member only queues the message, and a writer task encodes and
//! sends it. Deliveries of one broadcast to several users of a socket are coalesced into one item.

use std::sync::Arc;

use axum::extract::ws::{CloseFrame, Message as Frame, WebSocket, close_code};
use bytes::{Bytes, BytesMut};
use futures_util::stream::SplitSink;
use futures_util::{SinkExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cluster::{BroadcastId, Delivered, Message, Subscriber};
use super::wire::{BinaryItem, ChatMessage, Event};

/// Queue capacity in bytes. A client that exceeds it is disconnected, then reconnects and reads the history.
/// The alternatives would be unbounded memory or silent loss.
const MAX_QUEUED_BYTES: usize = 64 * 1024 * 1024;
/// A frame is closed once it reaches this many bytes.
const FRAME_BYTES: usize = 256 * 1024;
/// Number of recent items searched when coalescing. A node delivers a broadcast to all of its members
/// consecutively, so the matching item is the last one unless several threads deliver at once.
const COALESCE_WINDOW: usize = 8;

enum Item {
    Event(String),
    Binary(BinaryItem),
    /// A message and its recipients, in the text protocol.
    TextDelivery {
        id: BroadcastId,
        room: Arc<str>,
        payload: Bytes,
        to: Vec<Arc<str>>,
    },
    /// A message and its recipients, in the binary protocol.
    BinaryDelivery {
        id: BroadcastId,
        room: u32,
        payload: Bytes,
        to: Vec<u32>,
    },
}

#[derive(Default)]
struct Queue {
    items: Vec<Item>,
    bytes: usize,
    /// Once true, new items are rejected. Queued items are still written.
    closed: bool,
    overflowed: bool,
}

/// The send queue of one websocket.
#[derive(Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    ready: Notify,
}

impl Outbox {
    pub(crate) fn event(&self, event: &Event<'_>) {
        let text = event.encode();
        self.put(text.len(), Item::Event(text));
    }

    pub(crate) fn push_binary(&self, item: BinaryItem) {
        self.put(32, Item::Binary(item));
    }

    pub(crate) fn close(&self) {
        self.queue.lock().closed = true;
        self.ready.notify_one();
    }

    fn put(&self, bytes: usize, item: Item) {
        let mut queue = self.queue.lock();
        if queue.reserve(bytes) {
            queue.items.push(item);
        }
        drop(queue);
        self.ready.notify_one();
    }

    fn deliver_text(&self, message: &Message, room: &Arc<str>, user: &Arc<str>) -> Delivered {
        let mut queue = self.queue.lock();
        for item in queue.items.iter_mut().rev().take(COALESCE_WINDOW) {
            if let Item::TextDelivery { id, room: known, to, .. } = item
                && id == message.id()
                && known == room
            {
                to.push(user.clone());
                return Delivered::Accepted;
            }
        }
        let payload = message.payload().clone();
        if !queue.reserve(payload.len() + 200) {
            drop(queue);
            self.ready.notify_one();
            return Delivered::Closed;
        }
        queue.items.push(Item::TextDelivery {
            id: message.id().clone(),
            room: room.clone(),
            payload,
            to: vec![user.clone()],
        });
        drop(queue);
        self.ready.notify_one();
        Delivered::Accepted
    }

    fn deliver_binary(&self, message: &Message, room: u32, user: u32) -> Delivered {
        let mut queue = self.queue.lock();
        for item in queue.items.iter_mut().rev().take(COALESCE_WINDOW) {
            if let Item::BinaryDelivery { id, room: known, to, .. } = item
                && *known == room
                && id == message.id()
            {
                to.push(user);
                return Delivered::Accepted;
            }
        }
        let payload = message.payload().clone();
        if !queue.reserve(payload.len() + 64) {
            drop(queue);
            self.ready.notify_one();
            return Delivered::Closed;
        }
        queue.items.push(Item::BinaryDelivery { id: message.id().clone(), room, payload, to: vec![user] });
        drop(queue);
        self.ready.notify_one();
        Delivered::Accepted
    }

    /// Writes queued items until the outbox is closed and empty, or the socket fails.
    pub(crate) async fn write_to(&self, mut sink: SplitSink<WebSocket, Frame>) {
        loop {
            let (items, closed, overflowed) = self.drain();
            if items.is_empty() {
                if closed {
                    let (code, reason) = if overflowed {
                        (close_code::AGAIN, "slow consumer: send queue overflowed")
                    } else {
                        (close_code::NORMAL, "bye")
                    };
                    let _gone =
                        sink.send(Frame::Close(Some(CloseFrame { code, reason: reason.into() }))).await;
                    return;
                }
                self.ready.notified().await;
                continue;
            }
            for frame in frames(items) {
                if sink.feed(frame).await.is_err() {
                    return;
                }
            }
            if sink.flush().await.is_err() {
                return;
            }
        }
    }

    fn drain(&self) -> (Vec<Item>, bool, bool) {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        (std::mem::take(&mut queue.items), queue.closed, queue.overflowed)
    }
}

impl Queue {
    /// Reserves capacity for an item. Returns `false` if the queue is closed, or overflows and closes now.
    fn reserve(&mut self, bytes: usize) -> bool {
        if self.closed {
            return false;
        }
        if self.bytes + bytes > MAX_QUEUED_BYTES {
            self.closed = true;
            self.overflowed = true;
            return false;
        }
        self.bytes += bytes;
        true
    }
}

/// Packs items into frames. Order is preserved among text items and among binary items, but not between them.
fn frames(items: Vec<Item>) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut text = String::new();
    let mut binary = BytesMut::new();
    for item in items {
        match item {
            Item::Event(event) => append(&mut text, &event, &mut frames),
            Item::TextDelivery { id, room, payload, to } => {
                if let Ok(said) = serde_json::from_slice::<ChatMessage>(&payload) {
                    let origin = id.origin.node.as_str();
                    append(
                        &mut text,
                        &Event::Said { room: &room, origin, to: &to, said: &said }.encode(),
                        &mut frames,
                    );
                }
            }
            Item::Binary(item) => item.write(&mut binary),
            Item::BinaryDelivery { room, payload, to, .. } => {
                BinaryItem::Deliver { room, payload, to }.write(&mut binary)
            }
        }
        if binary.len() >= FRAME_BYTES {
            frames.push(Frame::Binary(binary.split().freeze()));
        }
    }
    if !text.is_empty() {
        text.push(']');
        frames.push(Frame::Text(text.into()));
    }
    if !binary.is_empty() {
        frames.push(Frame::Binary(binary.freeze()));
    }
    frames
}

fn append(text: &mut String, event: &str, frames: &mut Vec<Frame>) {
    text.push(if text.is_empty() { '[' } else { ',' });
    text.push_str(event);
    if text.len() >= FRAME_BYTES {
        text.push(']');
        frames.push(Frame::Text(std::mem::take(text).into()));
    }
}

/// The member for one user of the text protocol in one room.
pub(crate) struct TextMember {
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) room: Arc<str>,
    pub(crate) user: Arc<str>,
}

impl Subscriber for TextMember {
    fn deliver(&self, message: &Message) -> Delivered {
        self.outbox.deliver_text(message, &self.room, &self.user)
    }
}

/// The member for one user of the binary protocol in one room.
pub(crate) struct BinaryMember {
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) room: u32,
    pub(crate) user: u32,
}

impl Subscriber for BinaryMember {
    fn deliver(&self, message: &Message) -> Delivered {
        self.outbox.deliver_binary(message, self.room, self.user)
    }
}

/// Discards incoming frames until the stream ends, so that the closing handshake can complete.
pub(crate) async fn discard_incoming(mut stream: futures_util::stream::SplitStream<WebSocket>) {
    while let Some(Ok(_)) = stream.next().await {}
}
