//! Checks that each member receives an origin's acknowledged broadcasts to a group in order, through joins, drains
//! and graceful shutdowns of any node, and with full queues.
//!
//! A crash, a suspicion or a lost link suspends the check until the cluster is calm again. It then applies to the
//! broadcasts that begin from there on.

use std::collections::BTreeSet;

use super::*;

#[derive(Clone, Debug, Default)]
pub(super) struct OrderCheck {
    /// True from a fault until the cluster is calm.
    suspended: bool,
    /// The first broadcast that the check applies to.
    first: usize,
    /// The broadcasts that have no order: at-most-once ones and those to one node.
    unordered: BTreeSet<CastId>,
    /// The nodes that shut down after a complete drain.
    retired: BTreeSet<Peer>,
    /// The number of broadcasts that had begun at the last such shutdown.
    retired_at: usize,
    /// The latest broadcast delivered, by origin, group and member.
    last: BTreeMap<(Life, usize, Joined), CastId>,
}

impl Cluster {
    pub(super) fn order_exempts(&mut self, cast: CastId) {
        self.order.unordered.insert(cast);
    }

    /// Records that the node at `place` is about to stop, which is no fault if it has finished draining.
    pub(super) fn order_sees_stop(&mut self, place: usize) {
        let idle = |node: &Node<u64>| node.drain_waiting_for().is_empty() && node.in_flight() == (0, 0);
        if self.slots[place].drained && self.node(place).is_some_and(idle) {
            self.order.retired.insert(self.peer(place));
            self.order.retired_at = self.tally().broadcasts as usize;
        }
    }

    pub(super) fn order_sees_event(&mut self, event: &NodeEvent) {
        self.order.suspended |= match event {
            NodeEvent::PeerSuspect(_) => true,
            NodeEvent::PeerDown(peer) => !self.order.retired.contains(peer),
            _ => false,
        };
    }

    pub(super) fn order_sees_calm(&mut self) {
        if self.calm && std::mem::take(&mut self.order.suspended) {
            self.order.first = self.tally().broadcasts as usize;
        }
    }

    /// Checks a delivery. Call it before the oracle learns of the delivery.
    pub(in crate::testing::sim) fn check_order(
        &mut self,
        origin: Life,
        seq: u64,
        group: usize,
        member: Joined,
    ) -> Checked {
        let order = &mut self.order;
        let Some(cast) = self.oracle.find(origin, seq) else { return Ok(()) };
        if order.suspended || cast.0 < order.first || order.unordered.contains(&cast) {
            return Ok(());
        }
        // The flood that replaces a retired router's last responses can bring a new member a broadcast from before
        // its join.
        if cast.0 < order.retired_at && self.oracle.waiting(cast).all(|(required, _)| required != member) {
            return Ok(());
        }
        let last = order.last.entry((origin, group, member)).or_insert(cast);
        if *last > cast {
            let what =
                format!("{member:?} got {origin}:{seq} of group {group} after a later one, without a fault");
            return Err(Violation::new("P3", what));
        }
        *last = cast;
        Ok(())
    }
}
