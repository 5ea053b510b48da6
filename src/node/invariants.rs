//! Runs the invariant checks of the relay, the coordinator and the claim shards.
//!
//! Debug builds check after state changes; the simulator also calls the full check in release builds.

use super::Node;

/// The debug check skips claim shards with more groups than this, to keep its cost bounded.
const DEBUG_CHECK_MAX_GROUPS: usize = 32;

impl<M: Clone> Node<M> {
    /// Checks the invariants of the relay, the coordinator and every claim shard. Visits every group, so it
    /// is meant for tests.
    ///
    /// # Errors
    /// A description of the first violation, prefixed with the component's name.
    #[cfg_attr(not(feature = "testing"), allow(dead_code, reason = "exported by `testing`"))]
    pub fn check_invariants(&self) -> Result<(), String> {
        self.check_up_to(usize::MAX)
    }

    /// Runs all checks, but skips the claim shards with more than `size` groups.
    fn check_up_to(&self, size: usize) -> Result<(), String> {
        self.relay
            .with(|relay| relay.check_invariants())
            .map_err(|broken| format!("relay of {}: {broken}", self.me))?;
        self.coordinator.with(|coordinator| {
            coordinator.check().map_err(|broken| format!("coordinator of {}: {broken}", self.me))?;
            let published = coordinator.published();
            for shard in &self.claims {
                shard
                    .with(|shard| if shard.len() <= size { shard.check(published) } else { Ok(()) })
                    .map_err(|broken| format!("claims of {}: {broken}", self.me))?;
            }
            Ok(())
        })
    }

    /// Panics in a debug build if an invariant is broken. No-op in a release build.
    #[inline]
    pub(super) fn debug_check(&self) {
        if cfg!(debug_assertions) {
            let checked = self.check_up_to(DEBUG_CHECK_MAX_GROUPS);
            debug_assert!(checked.is_ok(), "{}", checked.err().unwrap_or_default());
        }
    }
}
