//! A node's answer to the request for its capabilities.
//!
//! ```text
//! | capabilities: 8 bytes | zone: postcard string, if the node has one | ignored |
//! ```
//!
//! An empty zone means none.

use bytes::Bytes;

use crate::config::Zone;
use crate::wire::capabilities::Capabilities;

/// The facts about a node that are fixed for its incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) capabilities: Capabilities,
    pub(crate) zone: Option<Zone>,
}

impl Introduction {
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = self.capabilities.encode().to_vec();
        if let Some(zone) = &self.zone {
            bytes.extend(postcard::to_stdvec(zone.as_str()).unwrap_or_default());
        }
        bytes.into()
    }

    /// Reads an answer. An invalid zone counts as none.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let rest = bytes.get(size_of::<u64>()..).unwrap_or_default();
        let label = postcard::from_bytes(rest).unwrap_or("");
        Self { capabilities: Capabilities::decode(bytes), zone: Zone::new(label).ok() }
    }
}
