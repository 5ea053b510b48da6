//! The size limits that a node states in the body of its request for a peer's capabilities.
//!
//! Bytes after the known fields are ignored.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The limits that should be equal on all nodes, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SizeLimits {
    pub(crate) payload: u64,
    pub(crate) group: u64,
}

impl SizeLimits {
    pub(crate) fn encode(self) -> Bytes {
        postcard::to_stdvec(&self).unwrap_or_default().into()
    }

    /// Returns `None` if the body states no limits.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body).ok()
    }

    /// Returns each option that differs, with its value here and in `other`.
    pub(crate) fn differences(self, other: Self) -> impl Iterator<Item = (&'static str, u64, u64)> {
        let options =
            [("max_payload_len", self.payload, other.payload), ("max_group_len", self.group, other.group)];
        options.into_iter().filter(|(_, ours, theirs)| ours != theirs)
    }
}
