//! The nodes for which a removal is kept, because they have recently vanished and may be running. Sans-IO.
//!
//! A node tells each new peer of them, since that peer may never have met them.

use std::time::Duration;

use super::kept::{Change, KEEP_FOR, Missed};
use crate::types::{NodeId, VecMap, VecSet};

/// A node beyond this number is only told that it was presumed dead.
const MAX_NODES: usize = 64;

/// The time from which each node no longer counts.
#[derive(Debug, Default)]
pub(super) struct Vanished(VecMap<NodeId, Duration>);

impl Vanished {
    pub(super) fn nodes(&self) -> VecSet<NodeId> {
        self.0.keys().cloned().collect()
    }

    /// Returns the list for a new peer.
    pub(super) fn report(&self, now: Duration) -> impl Iterator<Item = Missed> {
        self.0.iter().map(move |(node, until)| Missed {
            id: 0,
            age: KEEP_FOR.saturating_sub(until.saturating_sub(now)),
            change: Change::Vanished,
            owed: VecSet::from([node.clone()]),
        })
    }

    /// Records a node that was still awaited `age` ago.
    pub(super) fn insert(&mut self, node: NodeId, age: Duration, now: Duration) {
        let until = self.0.entry(node).or_default();
        *until = now.saturating_add(KEEP_FOR.saturating_sub(age)).max(*until);
        if self.0.len() > MAX_NODES
            && let Some(oldest) = self.0.iter().min_by_key(|(_, until)| **until).map(|(node, _)| node.clone())
        {
            self.0.remove(&oldest);
        }
    }

    /// Forgets the nodes that have been away for too long, and those that `is_present` selects.
    pub(super) fn prune(&mut self, is_present: impl Fn(&NodeId) -> bool, now: Duration) {
        self.0.retain(|node, until| now < *until && !is_present(node));
    }
}
