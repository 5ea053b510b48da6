//! The memory of the *empty heads*, which reads write for logs that have no head.
//!
//! Anyone who may read can create them, so they never take memory from the other records. Each replica sets a reserve
//! aside for them, which the other records cannot use. They may exceed it by the node's free memory, and by an
//! allowance beyond `max_memory`. After that, those that are least in use are evicted. That alone resets no reader,
//! because the primary derives the same epoch for the next head; see `node::first_epochs`.

use super::eviction::{Order, plan_among};
use crate::cache::kind::is_empty_head;
use crate::cache::store::Store;
use crate::cache::term::Term;

/// Returns the accounted size that the empty heads of a replica may always have. The rest of the reserve is for its
/// unused slots.
fn limit(order: Order) -> u64 {
    order.reserve() / 4 * 3
}

/// Returns the bytes by which the empty heads exceed their part of the reserve.
pub(crate) fn excess_bytes(store: &Store, order: Order) -> u64 {
    store.empty_head_bytes().saturating_sub(limit(order))
}

/// Returns the bytes of empty heads that the next eviction takes, or 0 if they have no excess.
pub(crate) fn batch_bytes(store: &Store, order: Order) -> u64 {
    // Only a small part goes, because the rest may fit in the node's allowance.
    if excess_bytes(store, order) > 0 { store.empty_head_bytes().div_ceil(16) } else { 0 }
}

/// Returns the keys of the next empty heads to evict, which take at most `max_bytes`, or none if they have no excess.
/// The caller must delete them in its next write, which the store then treats as an eviction.
pub(crate) fn plan(store: &mut Store, order: Order, max_bytes: u64) -> Vec<Term> {
    let keys = plan_among(store, batch_bytes(store, order).min(max_bytes), is_empty_head);
    if !keys.is_empty() {
        store.expect_eviction();
    }
    keys
}
