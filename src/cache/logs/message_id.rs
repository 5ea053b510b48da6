//! The identity of a message, by which a retry and a merge recognize it.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::Group;

/// Set in the first byte if the ID comes from an idempotency key.
const HAS_KEY: u8 = 0x80;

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
        id[0] &= !HAS_KEY;
        id[7] = index as u8;
        Self(id)
    }

    pub(super) fn has_key(self) -> bool {
        self.0[0] & HAS_KEY != 0
    }

    /// Returns `true` if this is the ID of any message without a key in the given append.
    pub(super) fn is_of_append(self, writer: u64, number: u64) -> bool {
        self == Self::of_append(writer, number, self.0[7].into())
    }
}
