//! A node's answer to the request for its capabilities.
//!
//! ```text
//! | capabilities: 8 bytes | zone: postcard string | left out: postcard `LeftOut` | removals: postcard bytes | ignored |
//! ```
//!
//! An empty zone means none. The removals are left out if there are none.

use bytes::Bytes;

use crate::config::Zone;
use crate::delivery::gaps::LeftOut;
use crate::wire::capabilities::Capabilities;

/// What a node must know of a peer before it handles any of its frames.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) capabilities: Capabilities,
    pub(crate) zone: Option<Zone>,
    pub(crate) left_out: LeftOut,
    /// The encoded removals that the receiver has missed, and the nodes for which it must keep its own.
    pub(crate) removals: Bytes,
}

impl Introduction {
    pub(crate) fn encode(&self) -> Bytes {
        let label = self.zone.as_ref().map_or("", Zone::as_str);
        let bytes = self.capabilities.encode().to_vec();
        let mut bytes = postcard::to_extend(&(label, self.left_out), bytes).unwrap_or_default();
        if !self.removals.is_empty() {
            bytes = postcard::to_extend(&self.removals, bytes).unwrap_or_default();
        }
        bytes.into()
    }

    /// Reads an answer, unless it is incomplete, as those of outdated peers are. An invalid zone counts as none.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let ((label, left_out), rest) = postcard::take_from_bytes(bytes.get(size_of::<u64>()..)?).ok()?;
        let removals = postcard::from_bytes(rest).unwrap_or_default();
        Some(Self {
            capabilities: Capabilities::decode(bytes),
            zone: Zone::new(label).ok(),
            left_out,
            removals,
        })
    }
}
