//! Batches the changes of the local node's links, so that one notice to each peer carries many of them.

use std::time::Duration;

use super::{Address, Time};
use crate::types::{NodeId, VecMap};

/// Link changes are batched for this long before they are sent to peers.
const NOTICE_DELAY: Duration = Duration::from_millis(100);

/// The latest change of each node's link since the last notice.
#[derive(Debug, Default)]
pub(super) struct LinkChanges {
    changes: VecMap<NodeId, Option<Address>>,
    due: Option<Time>,
}

impl LinkChanges {
    /// Records the new address of a linked node, or `None` to withdraw the node.
    pub(super) fn record(&mut self, node: NodeId, address: Option<Address>, now: Time) {
        self.changes.insert(node, address);
        self.due.get_or_insert(now + NOTICE_DELAY);
    }

    /// Returns when the changes must be sent, or `None` if there are none.
    pub(super) fn due(&self) -> Option<Time> {
        self.due
    }

    /// Takes the changes, ordered by name.
    pub(super) fn take(&mut self) -> Vec<(NodeId, Option<Address>)> {
        self.due = None;
        std::mem::take(&mut self.changes).into_iter().collect()
    }
}
