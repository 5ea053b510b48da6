//! Calls the application's encoder: once for each broadcast on a node, under no lock, and guarded against its panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::options::EncodeFn;
use super::state::{Encoded, Encoding, Memory};
use super::{Event, Frame};
use crate::delivery::Message;
use crate::driver::Driver;

pub(super) struct Encoder {
    /// Tells this encoder's frames from those of other encoders in a message's encodings.
    format: u64,
    encode: Arc<EncodeFn>,
    memory: Arc<Memory>,
    driver: Arc<Driver>,
}

impl Encoder {
    pub(super) fn new(encode: Arc<EncodeFn>, memory: Arc<Memory>, driver: Arc<Driver>) -> Self {
        static FORMATS: AtomicU64 = AtomicU64::new(0);
        Self { format: FORMATS.fetch_add(1, Ordering::Relaxed), encode, memory, driver }
    }

    pub(super) fn event(&self, event: Event<'_>) -> Encoding {
        match self.driver.contain("websocket encoder", || (self.encode)(event)) {
            Some(Some(frame)) => self.frame(&frame),
            Some(None) => Encoding::Nothing,
            None => Encoding::Failed,
        }
    }

    /// Returns the encoding of a broadcast, which the message keeps for its other recipients.
    pub(super) fn message<'a>(&self, message: &'a Message) -> &'a Encoding {
        let encode = || self.event(Event::Message(message));
        message.encodings().get_or_encode(self.format, encode).unwrap_or(&Encoding::Failed)
    }

    pub(super) fn frame(&self, frame: &Frame) -> Encoding {
        Encoding::Frame(Encoded::data(frame, &self.memory))
    }
}
