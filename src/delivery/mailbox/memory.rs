//! The memory that a node's mailboxes share beyond their own limits.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The shared limits of one node. A message counts once for each mailbox that holds it.
pub(crate) struct SharedMemory {
    /// For the bytes above the limit of a default mailbox.
    pub(super) large: Allowance,
    /// For the messages in burst buffers, which wait behind a full mailbox until its reader is scheduled.
    pub(super) bursts: Allowance,
}

impl Default for SharedMemory {
    fn default() -> Self {
        let allowance = |limit| Allowance { limit, used: AtomicUsize::new(0) };
        Self { large: allowance(128 << 20), bursts: allowance(64 << 20) }
    }
}

/// A limit in bytes, with the amount in use. Threads that check it at the same moment can exceed it by one message
/// each.
pub(super) struct Allowance {
    limit: usize,
    used: AtomicUsize,
}

impl Allowance {
    pub(super) fn has(&self, bytes: usize) -> bool {
        self.used.load(Ordering::Relaxed).saturating_add(bytes) <= self.limit
    }

    /// Records that a mailbox which used `before` bytes now uses `after`.
    pub(super) fn update(&self, before: usize, after: usize) {
        self.used.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }
}
