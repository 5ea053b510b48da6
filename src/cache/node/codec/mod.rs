//! The encoding of cache messages.
//!
//! The four messages of every put and get have a hand-written encoding (`compact`); all others use postcard.
//! Messages are concatenated without a length, so that one frame carries the traffic of many partitions (`body`).
//! The format is frozen: variants travel by position, so no message is ever extended or reordered.
//!
//! # Untrusted input
//! Decoding never panics and allocates at most a small multiple of the input's length. Every recursive type has a
//! depth limit: terms, patterns and errors. An answer whose error holds other errors is malformed, because no
//! single-partition operation fails with one.

use super::message::CacheMessage;
use crate::cache::term::write_postcard;

pub(crate) mod body;
pub(super) mod compact;
pub(crate) mod compression;
pub(super) mod tracked;

/// A cache message could not be decoded or encoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum CodecError {
    /// The bytes are not the encoding of a known message.
    #[error("malformed cache message: {reason}")]
    Malformed {
        /// The decoder's description of the fault.
        reason: String,
    },
    /// The message holds a value that has no encoding, such as NaN.
    #[error("cannot encode cache message: {reason}")]
    Unwritable {
        /// The encoder's description of the fault.
        reason: String,
    },
}

/// Most messages in one frame. A sender starts a new frame after this many bytes, and a message takes at least
/// one. The limit bounds the work for one frame, and the memory that [`decode`] returns.
pub(crate) const MAX_MESSAGES: usize = 128 << 10;

/// Appends the encoding of a message to `out`.
///
/// # Errors
/// [`CodecError::Unwritable`]; `out` is then unchanged.
pub(crate) fn encode(message: &CacheMessage, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let length = out.len();
    tracked::write_calls(message, out);
    let written = match compact::write(message, out) {
        Ok(true) => Ok(()),
        Ok(false) => write_postcard(message, out).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    written.map_err(|reason| {
        out.truncate(length);
        CodecError::Unwritable { reason }
    })
}

/// Decodes a concatenation of messages that [`encode`] has written.
///
/// # Errors
/// [`CodecError::Malformed`] if any of them cannot be decoded, or is no [`CacheMessage`].
#[cfg(test)]
pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<CacheMessage>, CodecError> {
    let mut messages = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        if messages.len() == MAX_MESSAGES {
            return Err(malformed("too many messages in one frame"));
        }
        let (message, after) = super::Message::decode(rest)?;
        messages.push(message.into_base().ok_or_else(|| malformed("unexpected message type"))?);
        rest = after;
    }
    Ok(messages)
}

/// Appends a tag and the postcard encoding of a message that is no [`CacheMessage`]. `out` is unchanged after an error.
pub(super) fn write_tagged(
    tag: u8,
    body: &impl serde::Serialize,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let length = out.len();
    write_postcard(&(tag, body), out).map_err(|error| {
        out.truncate(length);
        CodecError::Unwritable { reason: error.to_string() }
    })
}

/// Decodes one postcard value, and returns it with the remaining bytes.
pub(super) fn read<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), CodecError> {
    postcard::take_from_bytes(bytes).map_err(malformed)
}

pub(super) fn malformed(error: impl std::fmt::Display) -> CodecError {
    CodecError::Malformed { reason: error.to_string() }
}

/// The wire form of an operation's result: the reply, or the error's postcard encoding as a byte string.
pub(super) mod result_codec {
    use std::borrow::Cow;

    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::cache::error::CacheError;
    use crate::cache::operation::Reply;

    #[derive(Serialize)]
    enum Outgoing<'a> {
        Good(&'a Reply),
        Bad(&'a [u8]),
    }

    #[derive(Deserialize)]
    enum Incoming<'a> {
        Good(Reply),
        Bad(#[serde(borrow)] Cow<'a, [u8]>),
    }

    pub(in super::super) fn serialize<S: Serializer>(
        result: &Result<Reply, CacheError>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match result {
            Ok(reply) => Outgoing::Good(reply).serialize(serializer),
            Err(error) => {
                let bytes = postcard::to_stdvec(error).map_err(S::Error::custom)?;
                Outgoing::Bad(&bytes).serialize(serializer)
            }
        }
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Result<Reply, CacheError>, D::Error> {
        match Incoming::deserialize(deserializer)? {
            Incoming::Good(reply) => Ok(Ok(reply)),
            // Check the decoded value, not its first byte: postcard accepts padded variant tags.
            Incoming::Bad(bytes) => match postcard::from_bytes(&bytes).map_err(D::Error::custom)? {
                CacheError::Batch { .. } | CacheError::Partial { .. } => {
                    Err(D::Error::custom("nested error in an answer"))
                }
                error => Ok(Err(error)),
            },
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
