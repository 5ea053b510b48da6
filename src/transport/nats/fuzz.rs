//! The fuzz target for the messages of the NATS transport; see [`crate::testing::fuzz`].

use bytes::Bytes;

use super::envelope::Envelope;

/// Decodes one NATS message. It must survive being encoded and decoded again.
pub fn nats_envelope(input: &[u8]) -> bool {
    let Ok(envelope) = Envelope::decode(Bytes::copy_from_slice(input)) else { return false };
    assert_eq!(Envelope::decode(envelope.encode()), Ok(envelope));
    true
}
