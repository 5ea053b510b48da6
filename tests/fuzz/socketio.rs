//! The fuzz target for the wire format of `examples/socketio`.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use socketioxide_core::Sid;

use crate::wire::{self, Chunk, Frame};

/// Decodes the input as each kind of message. Each must survive a round trip, and the answers in a chunk must not depend
/// on where the chunk is cut.
pub(crate) fn messages(input: &[u8]) -> bool {
    let chunk = round_trip::<Chunk>(input);
    if let Some(Chunk { bytes, .. }) = &chunk {
        let answers = |cut: usize| {
            let mut buffer = bytes[..cut].to_vec();
            let mut answers = wire::take_answers(&mut buffer)?;
            buffer.extend(&bytes[cut..]);
            answers.extend(wire::take_answers(&mut buffer)?);
            Ok::<_, wire::DecodeError>((answers, buffer))
        };
        assert_eq!(answers(0), answers(bytes.len() / 2));
    }
    chunk.is_some() | round_trip::<Frame>(input).is_some() | round_trip::<Sid>(input).is_some()
}

fn round_trip<T: Debug + DeserializeOwned + PartialEq + Serialize>(input: &[u8]) -> Option<T> {
    let message = wire::decode(input).ok()?;
    let again = wire::encode(&message).ok().and_then(|bytes| wire::decode(&bytes).ok());
    assert_eq!(again.as_ref(), Some(&message), "a message must survive a round trip");
    again
}
