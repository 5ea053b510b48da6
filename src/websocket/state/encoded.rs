//! Outgoing frames with their headers, and the count of the memory that they take.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use crate::websocket::Frame;

/// A control frame holds 125 bytes, and a close code takes two of them.
const MAX_REASON_LEN: usize = 123;

/// The memory of all queues on a node, or of all input. A frame counts once, however many queues share it.
#[derive(Debug, Default)]
pub(crate) struct Memory(AtomicUsize);

impl Memory {
    pub(crate) fn used(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Records that an allocation has changed its size.
    pub(crate) fn resize(&self, before: usize, after: usize) {
        if before != after {
            self.0.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }
}

/// A frame as it is written to a socket. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Encoded(Arc<Counted>);

#[derive(Debug)]
struct Counted {
    bytes: Vec<u8>,
    /// `None` for a control frame, of which a client has at most a few.
    memory: Option<Arc<Memory>>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        if let Some(memory) = &self.memory {
            memory.resize(self.bytes.capacity() + size_of::<Self>(), 0);
        }
    }
}

impl Encoded {
    pub(crate) fn data(frame: &Frame, memory: &Arc<Memory>) -> Self {
        let bytes = match frame {
            Frame::Text(text) => with_header(OpCode::Data(Data::Text), text.as_bytes()),
            Frame::Binary(bytes) => with_header(OpCode::Data(Data::Binary), bytes),
        };
        memory.resize(0, bytes.capacity() + size_of::<Counted>());
        Self(Arc::new(Counted { bytes, memory: Some(memory.clone()) }))
    }

    pub(super) fn ping() -> Self {
        Self::control(Control::Ping, &[])
    }

    pub(super) fn pong(payload: &[u8]) -> Self {
        Self::control(Control::Pong, payload)
    }

    /// Creates a close frame. A reason that does not fit is cut short.
    pub(super) fn close(code: u16, reason: &str) -> Self {
        let reason = prefix(reason, MAX_REASON_LEN);
        Self::control(Control::Close, &[&code.to_be_bytes(), reason.as_bytes()].concat())
    }

    fn control(kind: Control, payload: &[u8]) -> Self {
        Self(Arc::new(Counted { bytes: with_header(OpCode::Control(kind), payload), memory: None }))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }
}

/// Returns the longest beginning of `text` that has at most `max_len` bytes.
pub(crate) fn prefix(text: &str, max_len: usize) -> &str {
    (0..=max_len.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Returns an unfragmented, unmasked frame.
fn with_header(opcode: OpCode, payload: &[u8]) -> Vec<u8> {
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    let len = payload.len() as u64;
    let mut bytes = Vec::with_capacity(header.len(len) + payload.len());
    let _infallible = header.format(len, &mut bytes);
    bytes.extend_from_slice(payload);
    bytes
}

/// The result of the application's encoder for one event.
#[derive(Clone, Debug)]
pub(crate) enum Encoding {
    Frame(Encoded),
    /// The format leaves this event out.
    Nothing,
    /// The encoder has panicked. The client gets a gap in place of the event.
    Failed,
}
