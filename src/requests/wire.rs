//! The bodies of requests and responses: a head in postcard's encoding, and then the payload.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::Group;

/// The handler that a request is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Address {
    pub(crate) handler: String,
    /// If set, the handler runs only on a node that has members of this group.
    pub(crate) group: Option<Group>,
}

/// The head of a request to `Service::TimedRequests`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timed {
    pub(crate) address: Address,
    /// The time for which the caller still waits. The nodes' clocks are unrelated, so this is no instant.
    pub(crate) timeout: Duration,
}

/// The head of a response. Never reorder the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Status {
    Replied,
    NoSuchHandler,
    NotHeld,
    Busy,
    Panicked,
    ReplyTooLarge,
    ShuttingDown,
}

pub(crate) fn encode(head: &impl Serialize, payload: &[u8]) -> Bytes {
    // Encoding these types into a vector cannot fail.
    let mut body = postcard::to_allocvec(head).unwrap_or_default();
    body.reserve_exact(payload.len());
    body.extend_from_slice(payload);
    body.into()
}

/// Copies the payload, because a slice would keep the transport's whole read buffer alive.
pub(crate) fn decode<'a, H: Deserialize<'a>>(body: &'a [u8]) -> Option<(H, Bytes)> {
    let (head, payload) = postcard::take_from_bytes(body).ok()?;
    Some((head, Bytes::copy_from_slice(payload)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wire format. Changing it breaks compatibility between releases.
    #[test]
    fn golden_bytes() {
        let address = Address { handler: "h".into(), group: Some("g".into()) };
        assert_eq!(encode(&address, b"x"), [1, b'h', 1, 1, b'g', b'x'][..]);
        use Status::*;
        let all = [Replied, NoSuchHandler, NotHeld, Busy, Panicked, ReplyTooLarge];
        assert_eq!(all.map(|status| encode(&status, b"")).concat(), [0, 1, 2, 3, 4, 5]);
    }
}
