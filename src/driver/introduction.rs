//! A node's answer to the request for its capabilities.
//!
//! ```text
//! | capabilities: 8 bytes | zone: postcard string | left out: postcard `LeftOut` | ignored |
//! ```
//!
//! An empty zone means none. Release 0.1.5 omits such a zone, sends nothing after the zone, and ignores what
//! follows it.

use bytes::Bytes;

use crate::config::Zone;
use crate::delivery::gaps::LeftOut;
use crate::wire::capabilities::Capabilities;

/// What a node must know of a peer before it handles any of its frames.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) capabilities: Capabilities,
    pub(crate) zone: Option<Zone>,
    pub(crate) left_out: Option<LeftOut>,
}

impl Introduction {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = self.capabilities.encode().to_vec();
        if self.zone.is_some() || self.left_out.is_some() {
            let label = self.zone.as_ref().map_or("", Zone::as_str);
            bytes.extend(postcard::to_stdvec(label).unwrap_or_default());
        }
        if let Some(left_out) = &self.left_out {
            bytes.extend(postcard::to_stdvec(left_out).unwrap_or_default());
        }
        bytes.into()
    }

    /// Reads an answer. An invalid zone counts as none.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let rest = bytes.get(size_of::<u64>()..).unwrap_or_default();
        let (label, rest) = postcard::take_from_bytes(rest).unwrap_or(("", &[]));
        let left_out = postcard::from_bytes(rest).ok();
        Self { capabilities: Capabilities::decode(bytes), zone: Zone::new(label).ok(), left_out }
    }
}
