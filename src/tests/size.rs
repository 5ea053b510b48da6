//! The amount of work of the randomized unit tests.

/// Returns `true` under `MUSTER_FULL_SIZE=1`, which `.ci/soak unit` sets.
pub(crate) fn is_full() -> bool {
    std::env::var("MUSTER_FULL_SIZE").is_ok_and(|value| value == "1")
}

/// Returns `full` at full size, and otherwise a tenth of it.
pub(crate) fn scaled(full: u64) -> u64 {
    if is_full() { full } else { full.div_ceil(10) }
}
