//! The frames of one write to a socket.

use super::queue::{Content, Missed};
use super::{Encoded, Encoding};

/// A write has up to this many bytes, or a single frame.
pub(super) const MAX_WRITE_BYTES: usize = 64 << 10;

/// A frame that must be written before any other, because the socket has a part of it or it is a control frame.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) frame: Encoded,
    /// The number of bytes that the socket has taken.
    pub(super) offset: usize,
}

/// A writer has one batch, and uses it for each of its clients in turn.
#[derive(Default)]
pub(crate) struct Batch {
    /// The contents with the numbers of their entries. A [`Head`] comes first, with the number 0.
    items: Vec<(u64, Option<Content>)>,
    /// The bytes of the first item that an earlier write has taken.
    offset: usize,
    cost: usize,
    /// The frames of a batch that has several, one after another.
    joined: Vec<u8>,
    /// True if the batch ends with the answer to the client's close frame, so that the stream is shut down after it.
    pub(super) is_last: bool,
}

impl Batch {
    pub(crate) fn is_last(&self) -> bool {
        self.is_last
    }

    /// Encodes the batch's gaps. Returns `false` if the encoder has failed.
    pub(crate) fn encode_gaps(&mut self, encode: impl Fn(&Missed) -> Encoding) -> bool {
        for (_, content) in &mut self.items {
            let Some(Content::Gap(missed)) = content else { continue };
            *content = match encode(missed) {
                Encoding::Frame(frame) => Some(Content::Frame(frame)),
                Encoding::Nothing => None,
                Encoding::Failed => return false,
            };
        }
        true
    }

    /// Returns the bytes to write. The gaps must have been encoded.
    pub(crate) fn bytes(&mut self) -> &[u8] {
        if let [(_, Some(Content::Frame(only)))] = &self.items[..] {
            return only.bytes().get(self.offset..).unwrap_or_default();
        }
        self.joined.clear();
        let mut offset = self.offset;
        for (_, content) in &self.items {
            if let Some(Content::Frame(frame)) = content {
                self.joined.extend_from_slice(frame.bytes().get(offset..).unwrap_or_default());
            }
            offset = 0;
        }
        &self.joined
    }

    pub(super) fn add_head(&mut self, head: Head) {
        self.offset = head.offset;
        self.cost = head.frame.bytes().len() - head.offset;
        self.items.push((0, Some(Content::Frame(head.frame))));
    }

    /// Adds an entry of the queue. Returns `false` if the batch is full.
    pub(super) fn add(&mut self, number: u64, content: &Content) -> bool {
        self.cost += content.cost();
        let fits = self.items.is_empty() || self.cost <= MAX_WRITE_BYTES;
        if fits {
            self.items.push((number, Some(content.clone())));
        }
        fits
    }

    /// Empties the batch after the socket has taken `written` of its bytes. Returns the number of the last entry that
    /// must leave the queue, and the frame with which the next write must begin.
    pub(super) fn finish(&mut self, written: usize) -> (u64, Option<Head>) {
        let mut rest = std::mem::take(&mut self.offset) + written;
        let mut written_through = 0;
        self.cost = 0;
        self.is_last = false;
        for (number, content) in self.items.drain(..) {
            match content {
                Some(Content::Frame(frame)) if rest >= frame.bytes().len() => rest -= frame.bytes().len(),
                Some(Content::Frame(frame)) if rest > 0 || number == 0 => {
                    return (number, Some(Head { frame, offset: rest }));
                }
                Some(Content::Frame(_) | Content::Gap(_)) => break,
                None => {}
            }
            written_through = number;
        }
        (written_through, None)
    }
}
