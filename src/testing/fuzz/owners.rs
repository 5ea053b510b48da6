//! The fuzz target for the messages of a partitioned service.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use crate::actors::directory::{Appendix, Directory};
use crate::owners::delta::Decoder;
use crate::owners::wire::{Answer, CallHead, CallId, Control, Outcome, StatusPayload};
use crate::requests::wire::{decode, encode};

/// Fuzzes the decoders of the control messages, of the replies and of a partition's list of actors. A decoded message must
/// survive a round trip.
pub fn owners_message(input: &[u8]) -> bool {
    expand_status(input);
    round_trip::<Outcome>(input);
    // Its last field is optional, so nothing can follow it.
    if let Ok(payload) = postcard::from_bytes::<StatusPayload>(input) {
        assert_eq!(postcard::from_bytes(&encode(&payload, b"")), Ok(payload));
    }
    round_trip::<Directory>(input);
    round_trip::<Appendix>(input);
    round_trip::<CallId>(input);
    round_trip::<CallHead>(input);
    round_trip::<Control>(input) | round_trip::<Answer>(input)
}

/// Expands a compressed status whose length is the first byte, with a dictionary and without.
fn expand_status(input: &[u8]) {
    let Some((&len, block)) = input.split_first() else { return };
    let mut decoder = Decoder::default();
    assert_eq!(decoder.decode(6, None, b"\x60status"), Some(&b"status"[..]));
    for base in [Some(xxh3_64(b"status")), None] {
        let status = decoder.decode(len.into(), base, block);
        assert!(status.is_none_or(|status| status.len() == usize::from(len)));
    }
}

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(input: &[u8]) -> bool {
    let decoded = decode::<T>(input);
    if let Some((head, payload)) = &decoded {
        assert_eq!(decode(&encode(head, payload)), decoded);
    }
    decoded.is_some()
}
