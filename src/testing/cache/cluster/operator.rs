//! The operator of a simulated cluster, and the check of reported data losses.
//!
//! The operator acts only where the guide says that a cache needs one. In all other runs, convergence is a
//! liveness check of the cache's own recovery.

use super::*;

impl Setup {
    pub(in crate::testing::cache) fn is_strong(&self) -> bool {
        self.config.write_mode == WriteMode::Strong
    }
}

impl Cluster {
    /// Accepts the loss for every incomplete partition, with one call on one node.
    pub(in crate::testing::cache) fn accept_losses(&mut self) -> Checked {
        let staying: Vec<usize> =
            (0..self.len()).filter(|place| self.is_open(*place) && !self.is_draining(*place)).collect();
        let turn = self.draw(22, 0, 0, self.order, 64) as usize;
        let Some(place) = staying.get(turn % staying.len().max(1)).copied() else { return Ok(()) };
        for partition in self.stuck() {
            self.loss_accepted.insert(partition.get());
            self.input_of(place, (partition.get() % self.setup.shards) as usize, |node, now| {
                // A consensus group that cannot decide refuses, and has to recover by itself.
                let _ = node.accept_loss(partition, now);
            })?;
        }
        Ok(())
    }

    /// True if every consensus group would keep a majority without the node at `place`.
    pub(super) fn voters_tolerate_a_crash(&self, place: usize) -> bool {
        self.voters().all(|(running, all)| running.iter().filter(|voter| **voter != place).count() * 2 > all)
    }

    /// For each shard of each node: the places of the voters that it knows and that still run, and the number
    /// of all its voters.
    pub(super) fn voters(&self) -> impl Iterator<Item = (Vec<usize>, usize)> {
        self.slots.iter().flat_map(|slot| &slot.nodes).map(CacheNode::voters).map(|voters| {
            let is_voter = |place: &usize| self.is_open(*place) && voters.contains(&self.peer(*place));
            ((0..self.len()).filter(is_voter).collect(), voters.len())
        })
    }

    /// Checks that the run's faults and the loss policy allow a reported loss.
    pub(super) fn check_loss(&self, place: usize, partition: PartitionId, missing: &[Peer]) -> Checked {
        let kind = self.setup.kind;
        let setup = &self.setup;
        // The event also names an owner that is present and has never received its replica.
        let is_present_and_empty = |other: usize| {
            self.slots[place].view.contains(&self.peer(other))
                && self
                    .store(other, partition)
                    .is_none_or(|(store, active)| !active && store.applied().is_none())
        };
        let is_missing = |other: usize| {
            self.is_open(other) && missing.contains(&self.peer(other)) && !is_present_and_empty(other)
        };
        let is_rescue = setup.config.continues_on_drain()
            && (0..self.len()).any(|other| self.is_draining(other))
            && !(0..self.len()).any(is_missing);
        // A `Strong` cache also continues when its consensus group is replaced.
        let by_itself = match setup.is_strong() {
            true => kind == Kind::Wild,
            false => kind != Kind::Whole && (setup.config.continues_after_loss() || is_rescue),
        };
        if by_itself || self.loss_accepted.contains(&partition.get()) {
            return Ok(());
        }
        broken("loss policy", format!("n{place} gives up data of partition {partition}, without {missing:?}"))
    }
}
