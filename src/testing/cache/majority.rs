//! The `require_majority` and `accept_replacements` of a simulation. Only the seeds of three ranges set them, so that
//! all others keep their runs.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::CacheConfig;

/// The number of seeds in each range. The first range has the seeds with and without zones.
const RANGE: u64 = 2 * super::zones::ZONED;

/// Replaces three seeds in four: one with a seed of the default options, one with a seed that only accepts
/// replacements, and one with a seed that sets `require_majority` to `true`. Returns such a seed unchanged, so that it
/// can be replayed. Call it after [`draw_zones`](super::draw_zones).
#[must_use]
pub fn draw_majority(seed: u64) -> u64 {
    match xxh3_64_with_seed(b"majority", seed) % 4 {
        _ if seed >= RANGE => seed,
        0 => seed,
        1 => seed + 2 * RANGE,
        2 => seed + RANGE,
        _ => seed + 3 * RANGE,
    }
}

/// Returns the seed's `require_majority`. A seed that [`draw_majority`] has not replaced has the value `otherwise`.
#[must_use]
pub fn majority_of(seed: u64, otherwise: bool) -> Option<bool> {
    match seed / RANGE {
        1 | 3 => None,
        2 => Some(true),
        _ => Some(otherwise),
    }
}

/// Returns the seed's `accept_replacements`.
#[must_use]
pub fn accepts_replacements(seed: u64) -> bool {
    seed / RANGE != 3
}

/// Returns `config` as a node with this `accept_replacements` opens it.
#[must_use]
pub fn with_replacements(config: CacheConfig, accept_replacements: bool) -> CacheConfig {
    CacheConfig { node_accepts_replacements: accept_replacements, ..config }
}
