//! The memory that a history's replica may take beyond `max_memory`, because it has just come from another node.
//!
//! A node that takes over the replicas of an absent one holds more than its share, and a returning node holds its old
//! replicas beside the new ones. Both usually end soon, so evicting messages for them would be a needless loss. Waiting
//! with the transfer instead would leave the messages on one node.

use std::time::Duration;

use crate::cache::replica::Replica;

/// How long a received replica keeps its credit. Kubernetes takes five minutes to give up the pods of a failed host.
const CREDIT_TIME: Duration = Duration::from_secs(600);

/// The credit of one replica: its size when it arrived.
#[derive(Debug, Default)]
pub(super) struct TransferCredit {
    /// True from the time when the replica is absent or being replaced, until it is active.
    is_arriving: bool,
    bytes: u64,
    until: Duration,
}

impl TransferCredit {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the time at which to call [`Self::update`] at the latest.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        (self.bytes > 0).then_some(self.until)
    }

    /// Follows the state of `replica`. Call it after each input.
    pub(super) fn update(&mut self, replica: &Replica, now: Duration) {
        let incoming = replica.incoming_store();
        if self.is_arriving || incoming.is_some() || !replica.is_whole() {
            let store = incoming.unwrap_or(replica.store());
            self.bytes = store.ranked_heap_bytes() + store.empty_head_bytes();
            self.until = now.saturating_add(CREDIT_TIME);
            self.is_arriving = incoming.is_some() || !replica.is_active();
        } else if self.until <= now {
            self.bytes = 0;
        }
    }
}
