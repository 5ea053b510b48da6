//! Packs a websocket's events and binary items into frames, and writes them.

use std::collections::VecDeque;
use std::time::Duration;

use axum::extract::ws::{Message as Frame, WebSocket};
use bytes::{Bytes, BytesMut};
use futures_util::SinkExt;
use futures_util::stream::SplitSink;
use tokio::sync::mpsc;

use super::wire::{BinaryItem, Event};

/// A frame is closed once it reaches this many bytes.
const FRAME_BYTES: usize = 256 * 1024;
/// The number of closed frames at which the outbox is full.
const MAX_FRAMES: usize = 16;
/// A client that takes no frame for this long is disconnected.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The output that waits for the writer. Order is preserved among events and among binary items, but not between them.
#[derive(Default)]
pub(crate) struct Outbox {
    frames: VecDeque<Frame>,
    text: String,
    binary: BytesMut,
}

impl Outbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.text.is_empty() && self.binary.is_empty()
    }

    /// True if a complete frame waits for the writer. The session then takes no history or presence events, which lose
    /// nothing by waiting.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.frames.is_empty()
    }

    /// True if the client is too far behind. The session then takes no command and no message.
    pub(crate) fn is_full(&self) -> bool {
        self.frames.len() >= MAX_FRAMES
    }

    pub(crate) fn event(&mut self, event: &Event<'_>) {
        self.encoded(&event.encode());
    }

    /// Adds an event that is already JSON to the current text frame.
    pub(crate) fn encoded(&mut self, event: &str) {
        self.text.push(if self.text.is_empty() { '[' } else { ',' });
        self.text.push_str(event);
        self.close_frames(FRAME_BYTES);
    }

    pub(crate) fn binary(&mut self, item: &BinaryItem) {
        item.write(&mut self.binary);
        self.close_frames(FRAME_BYTES);
    }

    /// Adds a ping ahead of all other output.
    pub(crate) fn ping(&mut self) {
        self.frames.push_front(Frame::Ping(Bytes::new()));
    }

    /// Returns the next frame. If none is complete, closes the current ones early, so that no output is delayed.
    pub(crate) fn pop(&mut self) -> Option<Frame> {
        self.close_frames(if self.frames.is_empty() { 1 } else { FRAME_BYTES });
        self.frames.pop_front()
    }

    /// Queues the current text and binary frames if they have at least `min_bytes`.
    fn close_frames(&mut self, min_bytes: usize) {
        if self.text.len() >= min_bytes {
            self.frames.push_back(Frame::text(std::mem::take(&mut self.text) + "]"));
        }
        if self.binary.len() >= min_bytes {
            self.frames.push_back(Frame::binary(self.binary.split().freeze()));
        }
    }
}

/// Writes frames until the channel closes, the socket fails or the client stops reading.
pub(crate) async fn write(mut sink: SplitSink<WebSocket, Frame>, mut frames: mpsc::Receiver<Frame>) {
    while let Some(frame) = frames.recv().await
        && let Ok(Ok(())) = tokio::time::timeout(SEND_TIMEOUT, sink.send(frame)).await
    {}
}
