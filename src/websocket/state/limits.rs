//! The limit of each account of a client's queue.

use super::accounts::Account;
use crate::websocket::SocketOptions;

/// The most that is queued of traffic that can wait elsewhere, such as in a history.
const PACED_BYTES: usize = 256 << 10;
const NOTICE_BYTES: usize = 1 << 20;
/// The limit of every account, and of the input, while the node is short of memory.
pub(super) const RESERVED_BYTES: usize = 4 << 10;
/// An account below its limit accepts a frame of any size. Such frames may take the node this far above its own.
const OVERDRAFT_BYTES: usize = 64 << 20;

/// The options, and the memory that all queues on the node take at this moment.
#[derive(Clone, Copy)]
pub(crate) struct Limits<'a> {
    pub(crate) options: &'a SocketOptions,
    pub(crate) node_bytes: usize,
}

impl Limits<'_> {
    pub(crate) fn is_overdrawn(self) -> bool {
        self.node_bytes.saturating_sub(OVERDRAFT_BYTES) >= self.options.max_node_queued_bytes
    }

    /// Returns the limit for frames that have arrived and cannot wait.
    ///
    /// Slow clients may use half of the node's memory, so that they cannot take it from the others.
    pub(super) fn for_offer(self, account: Account, is_slow: bool) -> usize {
        let node_limit = self.options.max_node_queued_bytes / if is_slow { 2 } else { 1 };
        match (self.node_bytes < node_limit, is_slow) {
            (true, false) => usize::MAX,
            (true, true) => self.own(account),
            (false, _) => self.own(account).min(RESERVED_BYTES),
        }
    }

    /// Returns the limit for a producer that can wait.
    pub(super) fn for_waiter(self, account: Account, is_slow: bool) -> usize {
        self.for_offer(account, is_slow).min(self.own(account))
    }

    fn own(self, account: Account) -> usize {
        let max = self.options.max_queued_bytes;
        match account {
            Account::Broadcasts | Account::Latest => max,
            Account::History | Account::Presence | Account::Snapshots | Account::Sends => {
                max.min(PACED_BYTES)
            }
            Account::Notices | Account::Gaps => NOTICE_BYTES,
        }
    }
}
