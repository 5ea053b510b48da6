//! The epoch with which a log without a head begins.
//!
//! A reader of an empty log holds a mark in that epoch. The epoch is derived, not drawn at random, so the mark stays
//! valid if its [empty head](crate::cache::legacy_log::empty_heads) is evicted and written again.
//!
//! Invariant: a log gets the same first epoch again only if it has had no other head in between. Otherwise a reader
//! could miss that head's messages without a reset. So the epoch changes
//! * with the partition's epoch, because only one primary knows what it has evicted,
//! * when a head with messages or edits is evicted, and
//! * in each [`HEAD_TTL`], which every such head outlasts before it expires.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::kind::is_empty_head;
use crate::cache::legacy_log::{HEAD_TTL, log_of_head};
use crate::cache::term::Term;
use crate::cache::version::Epoch;

/// A shard has one counter for this many bytes of its share of `max_memory`.
const BYTES_PER_COUNTER: u64 = 4 << 10;
const MAX_COUNTERS: u64 = 1 << 16;

/// The first epochs of the logs that one shard serves.
#[derive(Debug)]
pub(super) struct FirstEpochs {
    /// Differs between shards, nodes and their restarts.
    seed: u64,
    /// The numbers of evicted heads, by the hash of their log's name. Empty until the first eviction.
    evictions: Vec<u32>,
}

impl FirstEpochs {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, evictions: Vec::new() }
    }

    /// Returns the first epoch of `log`, whose primary serves in the partition's epoch `serving`.
    pub(super) fn of(&self, log: &[u8], serving: &Epoch, now: Duration) -> u64 {
        let hash = xxh3_64_with_seed(log, self.seed);
        let evictions = self.counter_of(hash).map_or(0, |index| self.evictions[index]);
        let period = now.as_secs() / HEAD_TTL.as_secs();
        let parts = [serving.counter, period, evictions.into()].map(u64::to_le_bytes);
        xxh3_64_with_seed(parts.as_flattened(), hash)
    }

    /// Records the eviction of these `keys` from a shard that has `memory_share` bytes.
    pub(super) fn handle_eviction(&mut self, keys: &[Term], memory_share: u64) {
        for key in keys {
            let Term::Bytes(key) = key else { continue };
            let Some(log) = log_of_head(key).filter(|_| !is_empty_head(key)) else { continue };
            if self.evictions.is_empty() {
                self.evictions = vec![0; (memory_share / BYTES_PER_COUNTER).clamp(1, MAX_COUNTERS) as usize];
            }
            if let Some(index) = self.counter_of(xxh3_64_with_seed(log, self.seed)) {
                self.evictions[index] = self.evictions[index].wrapping_add(1);
            }
        }
    }

    fn counter_of(&self, hash: u64) -> Option<usize> {
        (hash as usize).checked_rem(self.evictions.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::golden::peer;

    // Catches: an epoch that is used again after the log may have had messages in it, or that changes without a reason.
    #[test]
    fn a_first_epoch_lasts_until_the_log_may_have_lost_a_head() {
        let serving = Epoch::new(1, peer("a"));
        let head_key = |epoch: Option<&Epoch>| {
            Term::Bytes(postcard::to_stdvec(&(true, b"g".as_slice(), 3u32, epoch)).unwrap().into())
        };
        let of = |epochs: &FirstEpochs, log: &[u8]| epochs.of(log, &serving, Duration::ZERO);
        let mut epochs = FirstEpochs::new(7);
        let (first, other) = (of(&epochs, b"g"), of(&epochs, b"h"));
        assert_ne!(first, other);
        assert_ne!(of(&FirstEpochs::new(8), b"g"), first);
        assert_ne!(epochs.of(b"g", &Epoch::new(2, peer("a")), Duration::ZERO), first);
        assert_ne!(epochs.of(b"g", &serving, HEAD_TTL), first);

        epochs.handle_eviction(&[head_key(None)], 16 << 20);
        assert_eq!(of(&epochs, b"g"), first);
        epochs.handle_eviction(&[head_key(Some(&serving))], 16 << 20);
        assert_ne!(of(&epochs, b"g"), first);
        assert_eq!(of(&epochs, b"h"), other);
    }
}
