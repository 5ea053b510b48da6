//! Turns a client's bytes into messages.
//!
//! tungstenite checks the protocol, and is given one whole frame at a time. Its buffers never shrink, so its state is
//! kept only between the fragments of a message. A client that sends nothing therefore has no buffer.

use std::io::{self, Cursor, Read, Write};

use bytes::Bytes;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::OpCode;
use tungstenite::protocol::{Role, WebSocketConfig, WebSocketContext};
use tungstenite::{Error, Message};

use super::close::Close;
use crate::websocket::Frame;

/// The number of fragments that any message may have. It may have another for each [`BYTES_PER_FRAGMENT`].
const FREE_FRAGMENTS: usize = 1024;
const BYTES_PER_FRAGMENT: usize = 16;
/// The least that tungstenite copies from a frame in one step.
const MIN_READ_BYTES: usize = 128;

/// The meaning of one frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    Message(Frame),
    Ping(Bytes),
    /// A close frame, with its code if it has one.
    Close(Option<u16>),
    /// A pong that is empty, like the server's pings.
    Pong,
    /// Any other pong, or a fragment before the last. It shows only that the client is alive.
    Other,
}

#[derive(Default)]
pub(crate) struct Decoder {
    buffer: Vec<u8>,
    /// The number of bytes at the start of `buffer` that are decoded.
    consumed: usize,
    partial: Option<Box<PartialMessage>>,
}

/// A message whose last fragment has not arrived.
struct PartialMessage {
    parser: WebSocketContext,
    fragments: usize,
    len: usize,
}

impl Decoder {
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.release_memory();
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn undecoded_len(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// The parser has up to twice the bytes of a partial message, and a buffer for its largest fragment.
    pub(super) fn heap_bytes(&self) -> usize {
        let partial =
            self.partial.as_ref().map_or(0, |partial| size_of::<PartialMessage>() + 3 * partial.len);
        self.buffer.capacity() + partial
    }

    /// Frees the memory of the frames that are decoded.
    pub(super) fn release_memory(&mut self) {
        if self.consumed > 0 {
            self.buffer = self.buffer.split_off(std::mem::take(&mut self.consumed));
        }
    }

    /// Decodes the next frame. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// The way to close a client that has broken the protocol or sent a message above `max_len` bytes.
    pub(crate) fn next(&mut self, max_len: usize) -> Result<Option<Decoded>, Close> {
        let rest = self.buffer.get(self.consumed..).unwrap_or_default();
        let mut cursor = Cursor::new(rest);
        let Some((header, len)) = FrameHeader::parse(&mut cursor).map_err(violation)? else {
            return Ok(None);
        };
        let is_control = matches!(header.opcode, OpCode::Control(_));
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let earlier_len = self.partial.as_ref().map_or(0, |partial| partial.len);
        if is_control && len > 125 {
            return Err(Close::protocol_error("a control frame has more than 125 bytes"));
        }
        if !is_control && len.saturating_add(earlier_len) > max_len {
            return Err(Close::too_large(format!("a message has more than {max_len} bytes")));
        }
        let Some(frame) = rest.get(..cursor.position() as usize + len) else { return Ok(None) };
        self.consumed += frame.len();

        let message = if is_control || (header.is_final && self.partial.is_none()) {
            parse(&mut new_parser(frame), frame)?
        } else {
            let new = || Box::new(PartialMessage { parser: new_parser(frame), fragments: 0, len: 0 });
            let message = self.partial.get_or_insert_with(new).add(frame, len)?;
            if message.is_some() {
                self.partial = None;
            }
            message
        };
        if self.consumed == self.buffer.len() {
            self.buffer = Vec::new();
            self.consumed = 0;
        }
        Ok(Some(match message {
            // Copied, so that a message that the application keeps does not keep the parser's buffer.
            Some(Message::Text(text)) => Decoded::Message(Frame::Text(text.as_str().to_owned())),
            Some(Message::Binary(bytes)) => Decoded::Message(Frame::Binary(Bytes::copy_from_slice(&bytes))),
            Some(Message::Ping(payload)) => Decoded::Ping(payload),
            Some(Message::Close(frame)) => Decoded::Close(frame.map(|frame| frame.code.into())),
            Some(Message::Pong(payload)) if payload.is_empty() => Decoded::Pong,
            Some(Message::Pong(_) | Message::Frame(_)) | None => Decoded::Other,
        }))
    }
}

impl PartialMessage {
    /// Adds a frame with `len` bytes of payload. Returns the message if that was its last fragment.
    fn add(&mut self, frame: &[u8], len: usize) -> Result<Option<Message>, Close> {
        self.fragments += 1;
        self.len += len;
        // Empty fragments would never reach the limit of the size.
        if self.fragments > FREE_FRAGMENTS + self.len / BYTES_PER_FRAGMENT {
            return Err(Close::too_large("a message has too many fragments".to_owned()));
        }
        parse(&mut self.parser, frame)
    }
}

fn new_parser(frame: &[u8]) -> WebSocketContext {
    let config = WebSocketConfig::default().read_buffer_size(frame.len().max(MIN_READ_BYTES));
    // `Decoder::next` has checked the size.
    WebSocketContext::new(Role::Server, Some(config.max_frame_size(None).max_message_size(None)))
}

/// Passes one frame to the parser. Returns `None` if its message needs more fragments.
fn parse(parser: &mut WebSocketContext, frame: &[u8]) -> Result<Option<Message>, Close> {
    match parser.read(&mut OneFrame(frame)) {
        Ok(message) => Ok(Some(message)),
        Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(violation(error)),
    }
}

fn violation(error: Error) -> Close {
    tracing::debug!(%error, "a client has sent an invalid frame");
    if matches!(error, Error::Utf8(_)) {
        Close::invalid_text()
    } else {
        Close::protocol_error("a frame breaks the WebSocket protocol")
    }
}

/// The stream that the parser sees. It discards the parser's pongs and close frames, because ours go through the queue.
struct OneFrame<'a>(&'a [u8]);

impl Read for OneFrame<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.0.is_empty() { Err(io::ErrorKind::WouldBlock.into()) } else { self.0.read(buffer) }
    }
}

impl Write for OneFrame<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
