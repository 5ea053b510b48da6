//! Bounds the recursion of `Deserialize` for [`CacheError`](super::CacheError).
//!
//! `Partial` and `Batch` hold other errors, so a few bytes of input add a stack frame. Derived code cannot pass
//! a depth along, so the current depth is kept per thread. The bound holds for every serde format.

use std::cell::Cell;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

/// Deepest accepted nesting. The library itself nests one level.
const MAX_DEPTH: u8 = 8;

thread_local! {
    static DEPTH: Cell<u8> = const { Cell::new(0) };
}

/// Restores the previous depth, also when a deserializer panics.
struct DepthGuard(u8);

impl Drop for DepthGuard {
    fn drop(&mut self) {
        DEPTH.set(self.0);
    }
}

/// Deserializes a field that holds errors, one level deeper.
pub(super) fn nested<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    let outer = DepthGuard(DEPTH.get());
    if outer.0 >= MAX_DEPTH {
        return Err(D::Error::custom(format_args!("errors are nested more than {MAX_DEPTH} levels deep")));
    }
    DEPTH.set(outer.0 + 1);
    T::deserialize(deserializer)
}

#[cfg(test)]
mod tests {
    use super::MAX_DEPTH;
    use crate::cache::{CacheError, Found, PartitionId};

    /// Each field through which an error can hold another.
    const WRAPPERS: [fn(CacheError) -> CacheError; 3] = [
        |inner| CacheError::Partial { found: Found::Removed(0), missing: vec![(PartitionId::new(0), inner)] },
        |inner| CacheError::Batch { applied: 0, refused: vec![(0, inner)], failed: Vec::new() },
        |inner| CacheError::Batch {
            applied: 0,
            refused: Vec::new(),
            failed: vec![(PartitionId::new(0), inner)],
        },
    ];

    #[test]
    fn nesting_is_accepted_up_to_the_limit_and_a_refusal_leaves_no_depth_behind() {
        for wrap in WRAPPERS {
            let round_trip = |depth: u8| {
                let error = (0..depth).fold(CacheError::Busy, |inner, _| wrap(inner));
                postcard::from_bytes::<CacheError>(&postcard::to_stdvec(&error).unwrap()).ok() == Some(error)
            };
            assert!(!round_trip(MAX_DEPTH + 1));
            assert!(round_trip(MAX_DEPTH));
        }
    }
}
