//! The memory of the *empty heads*, which reads write for logs that have no head.
//!
//! Anyone who may read can create them, so they never take memory from the other records. Each replica sets a reserve
//! aside for them, which the other records cannot use. They may exceed it while the node has free memory. Once it has
//! none, those that are least in use are evicted, and their subscribers are reset.

use super::eviction::{Order, plan_among};
use crate::cache::kind::is_empty_head;
use crate::cache::store::Store;
use crate::cache::term::Term;

/// One eviction takes the empty heads' bytes divided by this, so that deletes are replicated in batches.
const EVICTION_DIVISOR: u64 = 16;

/// Returns the memory that is attributed to empty heads of this accounted size. The added quarter covers what an
/// eviction leaves behind for a while: the unused slots, and the delete in the replication log.
pub(crate) fn charge(bytes: u64) -> u64 {
    bytes + bytes / 4
}

/// Returns the keys of the next empty heads to evict, which take at most `max_bytes`, or none if they are within their
/// reserve. The caller must delete them in its next write, which the store then treats as an eviction.
pub(crate) fn plan(store: &mut Store, order: Order, max_bytes: u64) -> Vec<Term> {
    let bytes = store.empty_head_bytes();
    if charge(bytes) <= order.reserve() {
        return Vec::new();
    }
    let keys = plan_among(store, max_bytes.min(bytes.div_ceil(EVICTION_DIVISOR)), is_empty_head);
    if !keys.is_empty() {
        store.expect_eviction();
    }
    keys
}
