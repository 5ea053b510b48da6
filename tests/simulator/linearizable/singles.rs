//! Injects one fault at a time into a cache with default options: a crash, a pause, a split or a rollout. The next one
//! begins when the cluster is stable again.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::cache::{CacheConfig, PartitionId};
use muster_router::testing::cache::{Harness, Rules};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use super::run::{Counts, Faults, Run, Schedule, millis};

pub(crate) fn singles(seed: u64, operations: usize, rules: Rules) -> Run {
    let config = CacheConfig::new("default").partitions(3);
    Run { nodes: 3 + (seed % 3) as usize, config, schedule: Schedule::Singles, seed, operations, rules }
}

enum Stage {
    /// Waits for a stable cluster.
    Recovering,
    /// The node at this place has crashed.
    Crashed(usize),
    Split,
    /// The node at this place drains. Those at the lower places have been restarted.
    Draining(usize),
    /// Waits for a stable cluster, and then drains the node at this place.
    Rolling(usize),
}

pub(super) struct Singles {
    nodes: usize,
    random: Random,
    stage: Stage,
    next: Duration,
}

impl Singles {
    pub(super) fn new(run: &Run) -> Self {
        let random = Random::new(run.seed.wrapping_mul(77));
        Self { nodes: run.nodes, random, stage: Stage::Recovering, next: Duration::ZERO }
    }

    fn inject(&mut self, cluster: &mut Harness, counts: &mut Counts) -> Result<Stage, Violation> {
        let at = self.random.below(self.nodes);
        let length = millis(&mut self.random, 8000);
        let stage = match self.random.below(7) {
            0..2 => {
                cluster.crash(at)?;
                counts.crashes += 1;
                Stage::Crashed(at)
            }
            2..4 => {
                cluster.pause(at, length);
                counts.pauses += 1;
                Stage::Recovering
            }
            4..6 => {
                cluster.set_cut(|a, b| a == at || b == at);
                counts.cuts += 1;
                Stage::Split
            }
            _ => return Ok(Stage::Rolling(0)),
        };
        self.next = cluster.now() + length;
        Ok(stage)
    }
}

impl Faults for Singles {
    fn step(
        &mut self,
        cluster: &mut Harness,
        counts: &mut Counts,
    ) -> Result<BTreeSet<PartitionId>, Violation> {
        if cluster.now() < self.next {
            return Ok(BTreeSet::new());
        }
        self.next = cluster.now() + millis(&mut self.random, 500);
        self.stage = match self.stage {
            Stage::Recovering if cluster.is_stable() => self.inject(cluster, counts)?,
            Stage::Crashed(at) => {
                cluster.start(at)?;
                Stage::Recovering
            }
            Stage::Split => {
                cluster.set_cut(|_, _| false);
                Stage::Recovering
            }
            Stage::Rolling(at) if at == self.nodes => Stage::Recovering,
            Stage::Rolling(at) if cluster.is_stable() && cluster.drain(at)? => Stage::Draining(at),
            Stage::Draining(at) if !cluster.running().contains(&at) => {
                cluster.start(at)?;
                counts.drains += 1;
                Stage::Rolling(at + 1)
            }
            Stage::Recovering | Stage::Rolling(_) | Stage::Draining(_) => return Ok(BTreeSet::new()),
        };
        Ok(BTreeSet::new())
    }

    fn heal(&mut self, cluster: &mut Harness, _: &mut Counts) -> Result<BTreeSet<PartitionId>, Violation> {
        cluster.set_cut(|_, _| false);
        let running = cluster.running();
        (0..self.nodes).filter(|at| !running.contains(at)).try_for_each(|at| cluster.start(at))?;
        Ok(BTreeSet::new())
    }
}
