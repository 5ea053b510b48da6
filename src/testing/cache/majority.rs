//! The `require_majority` of a simulation. Only the seeds of two ranges set it, so that all others keep their runs.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of seeds in each range. The first range has the seeds with and without zones.
const RANGE: u64 = 2 * super::zones::ZONED;

/// Replaces two seeds in four with one that leaves `require_majority` unset, and one in four with one that sets it to
/// `true`. Returns such a seed unchanged, so that it can be replayed. Call it after [`draw_zones`](super::draw_zones).
#[must_use]
pub fn draw_majority(seed: u64) -> u64 {
    match xxh3_64_with_seed(b"majority", seed) % 4 {
        _ if seed >= RANGE => seed,
        0 => seed,
        1 => seed + 2 * RANGE,
        _ => seed + RANGE,
    }
}

/// Returns the seed's `require_majority`. A seed that [`draw_majority`] has not replaced has the value `otherwise`.
#[must_use]
pub fn majority_of(seed: u64, otherwise: bool) -> Option<bool> {
    match seed / RANGE {
        1 => None,
        2 => Some(true),
        _ => Some(otherwise),
    }
}
