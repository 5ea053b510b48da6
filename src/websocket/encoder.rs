//! Calls one of the application's encoders: once for each broadcast on a node, under no lock, and guarded against its panics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::layer::Layer;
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
    pub(super) fn new(encode: Arc<EncodeFn>, layer: &Layer) -> Arc<Self> {
        static FORMATS: AtomicU64 = AtomicU64::new(0);
        let format = FORMATS.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self {
            format,
            encode,
            memory: layer.metrics.memory.clone(),
            driver: layer.muster.driver().clone(),
        })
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

/// The encodings of one event, for each format that has needed it.
#[cfg(any(feature = "history", feature = "presence"))]
#[derive(Default)]
pub(super) struct PerFormat(smallvec::SmallVec<[(u64, Encoding); 2]>);

#[cfg(any(feature = "history", feature = "presence"))]
impl PerFormat {
    pub(super) fn get(&self, encoder: &Encoder) -> Option<&Encoding> {
        self.0.iter().find(|(format, _)| *format == encoder.format).map(|(_, encoding)| encoding)
    }

    /// Calls `encode` with `encoder`, unless that format has its encoding already.
    pub(super) fn get_or_encode(
        &mut self,
        encoder: &Encoder,
        encode: impl FnOnce(&Encoder) -> Encoding,
    ) -> &Encoding {
        if self.get(encoder).is_none() {
            self.0.push((encoder.format, encode(encoder)));
        }
        self.get(encoder).unwrap_or(&Encoding::Failed)
    }
}
