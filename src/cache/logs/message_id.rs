//! The identity of a message, by which a retry and a merge recognize it.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::Group;

/// Set in the first byte if the ID comes from an idempotency key.
const HAS_KEY: u8 = 0x80;
/// Set in the first byte of any other ID if the publisher has chosen the message's offset.
const IS_FIXED: u8 = 0x40;

/// Identifies a message in all its copies: a hash of its idempotency key, or else of its first append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MessageId(pub(super) [u8; 8]);

impl MessageId {
    /// The hash is cryptographic, because a client chooses its keys, and a collision would drop another's message.
    pub(crate) fn of_key(log: &Group, key: &[u8]) -> Self {
        let name = log.as_bytes();
        let hasher = Sha256::new().chain_update((name.len() as u64).to_le_bytes()).chain_update(name);
        let mut id = hasher.chain_update(key).finalize().first_chunk().copied().unwrap_or([0; 8]);
        id[0] |= HAS_KEY;
        Self(id)
    }

    /// Returns the ID of the message at `index` in a writer's append, which has at most 256.
    pub(crate) fn of_append(writer: u64, number: u64, index: usize) -> Self {
        let mut id = xxh3_64_with_seed(&number.to_le_bytes(), writer).to_le_bytes();
        id[0] &= !(HAS_KEY | IS_FIXED);
        id[7] = index as u8;
        Self(id)
    }

    /// Like [`Self::of_append`], for a message that must stay at its offset.
    pub(super) fn of_append_at(writer: u64, number: u64, index: usize) -> Self {
        let mut id = Self::of_append(writer, number, index);
        id.0[0] |= IS_FIXED;
        id
    }

    pub(super) fn is_fixed(self) -> bool {
        self.0[0] & (HAS_KEY | IS_FIXED) == IS_FIXED
    }

    pub(super) fn has_key(self) -> bool {
        self.0[0] & HAS_KEY != 0
    }

    /// Returns `true` if this is the ID of any message in the given append that has no key and no fixed offset.
    pub(super) fn is_of_append(self, writer: u64, number: u64) -> bool {
        self == Self::of_append(writer, number, self.0[7].into())
    }
}
