//! Feature negotiation between releases.
//!
//! The envelope's version stays 1.0, because a node drops every frame with a higher one. Instead, a node asks each peer
//! for its capabilities at the start of a session, through [`Service::Capabilities`], and refuses a peer that lacks one
//! of 0.2.0; see `driver/gate.rs`.
//!
//! Invariant: a message that 0.2.0 does not know is sent only to a peer whose answer has the matching capability.
//!
//! The answer is a little-endian set of 64 bits, followed by the fields of `driver/introduction.rs`. Bits that this
//! release does not know are ignored. The body of the request is described in `limits.rs`.
//!
//! [`Service::Capabilities`]: super::calls::Service::Capabilities

use std::fmt;

use bytes::Bytes;
use serde::{Serialize, Serializer};

/// The bit of a build with the feature `presence`.
const PRESENCE: u32 = 14;
/// The other bits of 0.2.0, which every peer must have. This node must send them all, because 0.2.0 refuses a peer that
/// lacks one of the bits below 35, and stores no headers beside a peer that lacks that one.
const REQUIRED: u64 = 0xF_FFFF_9EBF;
/// The bit of everything that 0.3.0 has added.
const RELEASE_0_3: u32 = 36;

/// The bit of each capability, with its name in summaries and logs. Never reuse a bit.
const NAMES: [(u32, &str); 34] = [
    (0, "cache-skips-unknown"),
    (1, "floods-on-request"),
    (2, "selective-acks"),
    (3, "annotated-batches"),
    (5, "gap-reports"),
    (7, "cache-heals"),
    (9, "cache-expiry"),
    (10, "cache-eviction"),
    (11, "cache-commands"),
    (PRESENCE, "presence"),
    (4, "keeps-order"),
    (12, "cache-splits"),
    (15, "cache-loads"),
    (16, "history-edits"),
    (17, "room-queries"),
    (18, "group-lists"),
    (19, "repeated-digests"),
    (20, "numbered-gaps"),
    (21, "voter-terms"),
    (22, "deadlines"),
    (23, "history-changes"),
    (24, "cache-shrinks"),
    (25, "cluster-ages"),
    (26, "removals"),
    (27, "actor-turns"),
    (28, "zones"),
    (29, "short-renewals"),
    (30, "config-digests"),
    (31, "history-ranks"),
    (32, "actor-lists"),
    (33, "history-pages"),
    (34, "late-acks"),
    (35, "history-headers"),
    (RELEASE_0_3, "release-0.3"),
];

/// The protocol features that a node supports.
///
/// [`Summary::capabilities`](crate::Summary::capabilities) has those of each peer. Serializes as a list of names.
///
/// Every node that can join the cluster has all capabilities of release 0.2.0, except that a build without the feature
/// `presence` lacks the one of that name. A node that lacks any other is
/// [refused](crate::guide::upgrade#older-clusters).
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Capabilities(u64);

impl Capabilities {
    /// Those of release 0.2.0.
    pub(crate) const OLDER: Self = Self(REQUIRED | ((cfg!(feature = "presence") as u64) << PRESENCE));

    /// Returns the capabilities of this release.
    pub fn current() -> Self {
        Self(Self::OLDER.0 | (1 << RELEASE_0_3))
    }

    /// Returns true if the set has no capability.
    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }

    /// Returns the name of each capability. Those that only a later release knows are left out.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        let set = *self;
        NAMES.into_iter().filter(move |(bit, _)| set.has(*bit)).map(|(_, name)| name)
    }

    /// Returns `true` if a peer with these capabilities may join.
    pub(crate) fn is_supported(self) -> bool {
        self.0 & REQUIRED == REQUIRED
    }

    /// Returns `true` if a peer with these capabilities knows the messages that 0.3.0 has added.
    pub(crate) fn is_current(self) -> bool {
        self.has(RELEASE_0_3)
    }

    #[cfg(feature = "presence")]
    pub(crate) fn has_presence(self) -> bool {
        self.has(PRESENCE)
    }

    fn has(self, bit: u32) -> bool {
        self.0 & (1 << bit) != 0
    }

    pub(crate) fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    /// Reads a peer's answer, and keeps only the capabilities that this build has too.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let bits = bytes.iter().take(8).rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
        Self(bits & Self::current().0)
    }
}

impl fmt::Debug for Capabilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}

impl Serialize for Capabilities {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.names().collect::<Vec<_>>().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A bit that is set here stays set: peers of this release rely on it.
    #[test]
    #[cfg(feature = "presence")]
    fn golden_bytes_of_the_capabilities() {
        assert_eq!(Capabilities::current().encode(), [191, 222, 255, 255, 31, 0, 0, 0][..]);
        assert_eq!(
            serde_json::to_string(&Capabilities::current()).unwrap(),
            r#"["cache-skips-unknown","floods-on-request","selective-acks","annotated-batches","gap-reports","cache-heals","cache-expiry","cache-eviction","cache-commands","presence","keeps-order","cache-splits","cache-loads","history-edits","room-queries","group-lists","repeated-digests","numbered-gaps","voter-terms","deadlines","history-changes","cache-shrinks","cluster-ages","removals","actor-turns","zones","short-renewals","config-digests","history-ranks","actor-lists","history-pages","late-acks","history-headers","release-0.3"]"#
        );
    }

    #[test]
    fn an_answer_of_any_length_is_read_and_unknown_bits_are_ignored() {
        assert!(Capabilities::decode(&[]).is_empty());
        assert!(Capabilities::decode(&[0, 0, 0, 0, 0, 0, 0, 0x80, 1]).is_empty());
        assert!(Capabilities::decode(&[1]).names().eq(["cache-skips-unknown"]));
        assert_eq!(Capabilities::decode(&[0xff; 100]), Capabilities::current());
    }
}
