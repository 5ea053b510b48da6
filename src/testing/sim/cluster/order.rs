//! Checks that each member receives an origin's acknowledged broadcasts to a group in order, whatever the faults.

use std::collections::BTreeSet;

use super::*;

#[derive(Clone, Debug, Default)]
pub(super) struct OrderCheck {
    /// The broadcasts that have no order: at-most-once ones and those to one node.
    unordered: BTreeSet<CastId>,
    /// The latest broadcast delivered, by origin, group and member.
    last: BTreeMap<(Life, usize, Joined), CastId>,
}

impl Cluster {
    /// Excludes a broadcast from this check, because its kind has no guaranteed order.
    pub(super) fn order_exempts(&mut self, cast: CastId) {
        self.order.unordered.insert(cast);
    }

    /// Checks a delivery. Call it before the oracle learns of the delivery.
    pub(in crate::testing::sim) fn check_order(
        &mut self,
        origin: Life,
        seq: u64,
        group: usize,
        member: Joined,
    ) -> Checked {
        let Some(cast) = self.oracle.find(origin, seq) else { return Ok(()) };
        if self.order.unordered.contains(&cast) {
            return Ok(());
        }
        let last = self.order.last.entry((origin, group, member)).or_insert(cast);
        if *last > cast {
            let what = format!("{member:?} got {origin}:{seq} of group {group} after a later one");
            return Err(Violation::new("P3", what));
        }
        *last = cast;
        Ok(())
    }
}
