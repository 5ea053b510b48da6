//! The zones of simulated nodes. Only the seeds of some ranges have zones, so that all others keep their runs.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The first seed with zones, and the number of such seeds.
pub(super) const ZONED: u64 = 100_000_000_000_000_000;

fn draw(seed: u64, subject: &str, below: u64) -> u64 {
    xxh3_64_with_seed(subject.as_bytes(), seed) % below
}

/// Replaces one seed in three with a seed that has zones. Returns such a seed unchanged, so that it can be replayed.
#[must_use]
pub fn draw_zones(seed: u64) -> u64 {
    if seed < ZONED && draw(seed, "zoned", 3) == 0 { seed + ZONED } else { seed }
}

/// Returns the zone of one start of the node at `place`. A run has two or three zones. One start in eight has no
/// label, and another one moves to the next zone.
#[must_use]
pub fn zone_of(seed: u64, place: usize, start: u64) -> Option<String> {
    if (seed / ZONED).is_multiple_of(2) {
        return None;
    }
    let zones = 2 + draw(seed, "zones", 2);
    let shift = match draw(seed, &format!("{place} {start}"), 8) {
        0 => return None,
        1 => 1,
        _ => 0,
    };
    Some(format!("z{}", (place as u64 + shift) % zones))
}
