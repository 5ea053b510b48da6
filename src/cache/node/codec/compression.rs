//! Compresses a frame's body.
//!
//! ```text
//! | 255, which is no shard | length of the body: u32, little-endian | LZ4 block |
//! ```
//!
//! When the participants change, all shards send nearly the same messages, and those repeat the nodes' names.

use std::borrow::Cow;

use lz4_flex::block::{compress_prepend_size, decompress};

use super::{CodecError, MAX_MESSAGES, malformed};

const MARK: u8 = u8::MAX;
/// A shorter body has too little to repeat.
const MIN_BYTES: usize = 64;
/// Bounds the memory that a peer's block can expand to.
const MAX_BYTES: usize = 2 * MAX_MESSAGES;

/// Returns `body` unchanged if compressing it would save nothing.
pub(super) fn compress(body: Vec<u8>) -> Vec<u8> {
    if !(MIN_BYTES..=MAX_BYTES).contains(&body.len()) {
        return body;
    }
    let compressed = [&[MARK], &compress_prepend_size(&body)[..]].concat();
    if compressed.len() < body.len() { compressed } else { body }
}

/// Returns a received body in its plain form.
pub(crate) fn expand(bytes: &[u8]) -> Result<Cow<'_, [u8]>, CodecError> {
    let &[MARK, a, b, c, d, ref block @ ..] = bytes else { return Ok(Cow::Borrowed(bytes)) };
    let length = u32::from_le_bytes([a, b, c, d]) as usize;
    if length > MAX_BYTES {
        return Err(malformed("oversized compressed body"));
    }
    let body = decompress(block, length).map_err(malformed)?;
    if body.len() == length { Ok(Cow::Owned(body)) } else { Err(malformed("truncated compressed body")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_of_a_compressed_body() {
        let mut bytes = [255, 70, 0, 0, 0, 0x1f, 7, 1, 0, 44, 0x60, 7, 7, 7, 7, 7, 7];
        assert_eq!(*expand(&bytes).unwrap(), [7; 70]);
        for (index, wrong_length) in [(1, 69), (1, 71), (4, 255)] {
            bytes[index] = wrong_length;
            assert!(expand(&bytes).is_err());
        }
    }

    #[test]
    fn a_body_of_any_size_is_restored() {
        for (length, shrinks) in [(MIN_BYTES - 1, false), (MAX_BYTES, true), (MAX_BYTES + 1, false)] {
            let compressed = compress(vec![7; length]);
            assert_eq!(compressed.len() < length, shrinks);
            assert_eq!(expand(&compressed).unwrap(), vec![7; length]);
        }
    }
}
