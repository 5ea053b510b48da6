//! Checks of the replicas' contents, and of a cluster at rest.

use super::*;

impl Cluster {
    /// Checks every active replica against the writes in its history.
    pub(in crate::testing::cache) fn check_replicas(&mut self) -> Checked {
        if !self.setup.oracle_knows_writes {
            return Ok(());
        }
        for partition in self.partitions() {
            for place in 0..self.slots.len() {
                let node = self.slots[place].nodes.get((partition.get() % self.setup.shards) as usize);
                let Some((store, active)) = node.and_then(|node| node.store(partition)) else { continue };
                if active {
                    self.oracle.check_replica(partition.get(), &format!("n{place}"), store)?;
                }
            }
        }
        Ok(())
    }

    /// Checks a cluster at rest: the owners' replicas are equal, no other node has one, every node is ready
    /// and no operation was forgotten.
    pub(in crate::testing::cache) fn check_at_rest(&mut self) -> Checked {
        if !self.is_fully_replicated() {
            return broken("convergence", format!("no longer fully replicated: {}", self.describe_unrest()));
        }
        self.check_replicas()?;
        for partition in self.partitions() {
            let wanted = self.wanted(partition);
            let stand = |place: usize| {
                self.store(place, partition).map(|(store, active)| {
                    (active, store.applied().cloned(), store.digest(), store.len(), store.floor().cloned())
                })
            };
            let first = wanted.first().and_then(|place| stand(*place));
            for place in 0..self.len() {
                let here = stand(place);
                if wanted.contains(&place) {
                    if here != first || here.is_none() {
                        let text =
                            format!("partition {partition}: n{place} has {here:?}, the primary {first:?}");
                        return broken("convergence", text);
                    }
                } else if here.is_some() {
                    return broken("convergence", format!("n{place} keeps partition {partition}: {here:?}"));
                }
            }
        }
        let ready = |slot: &Slot| slot.nodes.iter().all(|node| node.readiness().is_ready());
        if let Some(slot) = self.slots.iter().find(|slot| !ready(slot)) {
            let readiness: Vec<_> = slot.nodes.iter().map(CacheNode::readiness).collect();
            return broken("convergence", format!("{} is not ready: {readiness:?}", slot.id));
        }
        match self.oracle.open().first() {
            Some(open) if self.waiting() == 0 => broken("answers", format!("{open} was never answered")),
            _ => Ok(()),
        }
    }

    /// Checks that every acknowledged write is present, overwritten or reported as lost.
    pub(in crate::testing::cache) fn account(&mut self) -> Checked {
        for partition in self.partitions() {
            let Some(first) = self.wanted(partition).first().copied() else { continue };
            let node = self.slots[first].nodes.get((partition.get() % self.setup.shards) as usize);
            if let Some((store, _)) = node.and_then(|node| node.store(partition)) {
                self.oracle.account(partition.get(), store)?;
            }
        }
        Ok(())
    }

    /// Returns the number of tombstones in all replicas, and the largest bookkeeping footprint of any shard.
    pub(in crate::testing::cache) fn leftovers(&self) -> (u64, usize) {
        let stores = (0..self.len()).flat_map(|place| {
            self.partitions()
                .filter_map(move |partition| self.store(place, partition))
                .map(|(store, _)| store)
        });
        let kept = self.slots.iter().flat_map(|slot| &slot.nodes).map(CacheNode::footprint).max();
        (stores.map(Store::tombstones).sum(), kept.unwrap_or(0))
    }

    /// True if enough nodes take part to satisfy `min_copies` and `expected_nodes`.
    pub(in crate::testing::cache) fn may_write(&self) -> bool {
        let open = |place: &usize| self.is_open(*place) && !self.is_draining(*place);
        let config = &self.setup.config;
        let there = (0..self.len()).filter(open).count();
        let expected = config.expected_nodes.unwrap_or(0);
        there >= config.min_copies && there * 2 > expected
    }

    /// Clears the read-your-writes tokens of all sessions.
    pub(in crate::testing::cache) fn forget_tokens(&mut self) {
        self.oracle.forget_tokens();
    }

    /// Returns the partitions that lack their full set of active owners.
    pub(in crate::testing::cache) fn stuck(&self) -> Vec<PartitionId> {
        self.partitions().filter(|partition| self.missing(*partition).is_some()).collect()
    }
}
