//! The digest by which checkers compare stores.

use xxhash_rust::xxh3::xxh3_64;

use crate::cache::term::{Record, ScratchBuffer, Sink};
use crate::cache::version::Version;

/// An order-independent checksum of a store's records and their versions. Stores with equal digests hold
/// equal records, except with a probability of about 2^-64.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Digest {
    /// The number of records, not counting tombstones.
    pub records: u64,
    /// The wrapping sum of the hashes of each record with its version.
    pub hash: u64,
}

impl Digest {
    pub(super) fn add(&mut self, record: &Record, version: &Version) {
        let mut encoding = ScratchBuffer::new();
        encoding.put(record.encoded());
        version.write(&mut encoding);
        self.records += 1;
        self.hash = self.hash.wrapping_add(xxh3_64(encoding.bytes()));
    }
}
