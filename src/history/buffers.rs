//! The budget that the feeds of all histories on a node share, for their windows, early batches and pages.
//!
//! Above the budget, the largest feeds are cut to a common size. A subscriber whose messages are dropped reads them
//! from the log.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use super::follower::Followed;
use super::shared::Shared;
use crate::runtime::sync::Mutex;

const BUDGET_BYTES: usize = 64 << 20;
/// A cut visits every feed, so it frees more than it must.
const BYTES_AFTER_CUT: usize = BUDGET_BYTES / 8 * 7;

#[derive(Default)]
pub(super) struct Buffers {
    /// An upper bound. A feed reports its size when it may have grown, and during a cut.
    bytes: AtomicUsize,
    histories: Mutex<Vec<Weak<Shared>>>,
    is_cutting: AtomicBool,
}

impl Buffers {
    pub(super) fn add_history(&self, shared: &Arc<Shared>) {
        let mut histories = self.histories.lock();
        histories.retain(|history| history.strong_count() > 0);
        histories.push(Arc::downgrade(shared));
    }

    /// Records that a feed has changed its size.
    pub(super) fn resize(&self, before: usize, after: usize) {
        if before != after {
            self.bytes.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Cuts the largest feeds if all exceed the budget together. The caller must hold no feed's lock.
    pub(super) fn enforce(&self) {
        if self.bytes.load(Ordering::Relaxed) <= BUDGET_BYTES || self.is_cutting.swap(true, Ordering::Acquire)
        {
            return;
        }
        let feeds = self.feeds();
        let sizes = feeds.iter().map(|feed| feed.shrink_to(usize::MAX)).collect();
        if let Some(max_bytes) = common_size(sizes, BYTES_AFTER_CUT) {
            for feed in &feeds {
                feed.shrink_to(max_bytes);
            }
        }
        self.is_cutting.store(false, Ordering::Release);
    }

    fn feeds(&self) -> Vec<Arc<Followed>> {
        let histories = self.histories.lock().clone();
        let mut followers = Vec::new();
        for history in histories.iter().filter_map(Weak::upgrade) {
            followers.extend(history.followers.lock().values().cloned());
        }
        // Outside the lock, which dropping the last handle of a follower takes.
        followers.iter().filter_map(Weak::upgrade).map(|follower| follower.followed()).collect()
    }
}

/// Returns the size to which the largest of `sizes` must shrink, so that all fit in `total`, unless they fit already.
fn common_size(mut sizes: Vec<usize>, total: usize) -> Option<usize> {
    sizes.sort_unstable();
    let mut free = total;
    for (index, size) in sizes.iter().enumerate() {
        let equal_share = free / (sizes.len() - index);
        if *size > equal_share {
            return Some(equal_share);
        }
        free -= size;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_feeds_shrink() {
        assert_eq!(common_size(vec![90, 10, 60, 0], 100), Some(45));
        assert_eq!(common_size(vec![90, 10], 100), None);
    }
}
