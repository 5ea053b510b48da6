//! Seeded jitter, which keeps discovery deterministic for a given seed.

use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

/// A SplitMix64 generator. Not cryptographically secure.
#[derive(Clone, Debug)]
pub(super) struct Random(SplitMix64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64::seed_from_u64(seed))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns `wait`, less a random amount of up to half.
    pub(super) fn jitter(&mut self, wait: Duration) -> Duration {
        wait / 2 + self.up_to(wait / 2)
    }

    /// Returns a uniformly distributed duration below `bound`, or zero if `bound` is zero.
    pub(super) fn up_to(&mut self, bound: Duration) -> Duration {
        let nanos = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        let scaled = (u128::from(self.next()) * u128::from(nanos)) >> 64;
        Duration::from_nanos(u64::try_from(scaled).unwrap_or(nanos))
    }
}

#[cfg(test)]
mod tests {
    //! The generator's sequence, on which recorded simulation seeds depend.

    use super::*;

    #[test]
    fn a_seed_gives_the_splitmix64_sequence() {
        let mut random = Random::new(7);
        let expected = [0x63cb_e1e4_5932_0dd7, 0x44c_3cd7_f43c_661c, 0xe698_4080_bab1_2a02];
        assert_eq!([random.next(), random.next(), random.next()], expected);
    }
}
