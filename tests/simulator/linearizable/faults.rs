//! Injects faults at random intervals, within the limits under which the cache promises consistency.
//!
//! A replacement of the Raft group takes several steps, between which other faults go on:
//!
//! ```text
//!  Idle ─▶ Preparing ─▶ Stranded ─▶ Restarting ─▶ Idle
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::cache::{PartitionId, WriteMode};
use muster_router::testing::cache::Harness;
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use super::run::{Counts, Faults, Run, Schedule, millis};

enum Replacement {
    Idle,
    /// Waits for a stable cluster, and drains nodes until one of the others is no voter. No fault is injected.
    Preparing,
    /// A majority of the voters has crashed. These are the others, which crash next or survive.
    Stranded(Vec<usize>),
    /// The stopped nodes start at random times.
    Restarting,
}

pub(super) struct Injector<'a> {
    run: &'a Run,
    random: Random,
    next: Duration,
    is_cut: bool,
    replacement: Replacement,
    /// The partitions whose owners all crash with the group that is being replaced.
    doomed: BTreeSet<PartitionId>,
    /// False while `expected_nodes` nodes restart together. Cut off, they would found a second group.
    may_isolate: bool,
    /// The voters when the cluster was last stable.
    voters: BTreeSet<usize>,
    draining: Option<usize>,
}

impl<'a> Injector<'a> {
    pub(super) fn new(run: &'a Run, first: Duration) -> Self {
        Self {
            run,
            random: Random::new(run.seed.wrapping_mul(77)),
            next: first,
            is_cut: false,
            replacement: Replacement::Idle,
            doomed: BTreeSet::new(),
            may_isolate: true,
            voters: BTreeSet::new(),
            draining: None,
        }
    }
}

impl Faults for Injector<'_> {
    fn step(
        &mut self,
        cluster: &mut Harness,
        counts: &mut Counts,
    ) -> Result<BTreeSet<PartitionId>, Violation> {
        if cluster.now() < self.next {
            return Ok(BTreeSet::new());
        }
        self.next = cluster.now() + Duration::from_millis(200) + millis(&mut self.random, 2500);
        self.observe(cluster, counts)?;
        match &self.replacement {
            Replacement::Preparing => return self.prepare(cluster),
            Replacement::Stranded(_) if self.random.one_in(2) => return self.crash_stranded(cluster),
            Replacement::Restarting => {
                for at in self.stopped(cluster) {
                    if !self.random.one_in(3) {
                        cluster.start(at)?;
                    }
                }
            }
            Replacement::Idle | Replacement::Stranded(_) => {}
        }
        self.inject(cluster, counts)?;
        Ok(BTreeSet::new())
    }

    fn heal(
        &mut self,
        cluster: &mut Harness,
        counts: &mut Counts,
    ) -> Result<BTreeSet<PartitionId>, Violation> {
        self.set_cut(cluster, |_, _| false);
        self.observe(cluster, counts)?;
        let lost = self.crash_stranded(cluster)?;
        self.stopped(cluster).into_iter().try_for_each(|at| cluster.start(at))?;
        Ok(lost)
    }
}

impl Injector<'_> {
    /// Counts the drains, voter changes and replacements that have finished.
    fn observe(&mut self, cluster: &mut Harness, counts: &mut Counts) -> Result<(), Violation> {
        counts.drains += usize::from(self.draining.take_if(|at| !cluster.running().contains(at)).is_some());
        if !cluster.is_stable() {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.voters, cluster.voters());
        let reported = cluster.take_reported_losses();
        if let Replacement::Restarting = self.replacement {
            (self.replacement, self.may_isolate) = (Replacement::Idle, true);
            counts.replacements += 1;
            counts.inherited += self.run.config.partitions as usize - self.doomed.len();
            if let Some(partition) = self.doomed.iter().find(|it| !reported.contains_key(it)) {
                return Err(Violation::new(
                    "unreported",
                    format!("partition {partition} lost all its owners"),
                ));
            }
        } else if !before.is_empty() {
            counts.promotions += self.voters.difference(&before).count();
            counts.demotions += before.difference(&self.voters).count();
        }
        Ok(())
    }

    fn stopped(&self, cluster: &Harness) -> Vec<usize> {
        let running = cluster.running();
        (0..self.run.nodes).filter(|at| !running.contains(at)).collect()
    }

    fn set_cut(&mut self, cluster: &mut Harness, is_cut: impl Fn(usize, usize) -> bool) {
        self.is_cut = (0..self.run.nodes).any(|b| (0..b).any(|a| is_cut(a, b)));
        cluster.set_cut(is_cut);
    }

    fn drain(&mut self, cluster: &mut Harness, at: usize) -> Result<(), Violation> {
        self.draining = cluster.drain(at)?.then_some(at);
        Ok(())
    }

    /// Injects one random fault. A `Sync` cache gets only crashes and restarts.
    fn inject(&mut self, cluster: &mut Harness, counts: &mut Counts) -> Result<(), Violation> {
        let (nodes, config, stopped) = (self.run.nodes, &self.run.config, self.stopped(cluster));
        let is_strong = config.write_mode == WriteMode::Strong;
        let is_idle = matches!(self.replacement, Replacement::Idle);
        let may_lose = is_idle && stopped.is_empty() && !self.is_cut && cluster.is_ready();
        let pick = self.random.below(nodes);
        match self.random.below(if is_strong { 8 } else { 2 }) {
            0 if may_lose => {
                // Crash at most as many nodes at once as the write mode tolerates.
                let most = if is_strong { config.replicas - 1 } else { config.replicas / 2 };
                for next in 0..self.random.between(1, most) {
                    cluster.crash((pick + next) % nodes)?;
                    counts.crashes += 1;
                }
            }
            6 if may_lose => self.drain(cluster, pick)?,
            0 | 1 | 6 if is_idle && !stopped.is_empty() => {
                cluster.start(stopped[pick % stopped.len()])?;
                counts.joins += 1;
            }
            2 if self.may_isolate => {
                let side = self.random.next();
                self.set_cut(cluster, |a, b| (side >> a) & 1 != (side >> b) & 1);
                counts.cuts += 1;
            }
            3 if self.may_isolate => {
                // Cut one link, whose ends still reach the other nodes.
                let other = (pick + self.random.between(1, nodes - 1)) % nodes;
                self.set_cut(cluster, |a, b| (a, b) == (pick.min(other), pick.max(other)));
                counts.cuts += 1;
            }
            4 if self.may_isolate => {
                cluster.pause(pick, millis(&mut self.random, 4000));
                counts.pauses += 1;
            }
            7 if is_idle && self.run.schedule == (Schedule::Random { replaces_groups: true }) => {
                self.set_cut(cluster, |_, _| false);
                stopped.into_iter().try_for_each(|at| cluster.start(at))?;
                self.replacement = Replacement::Preparing;
            }
            _ => self.set_cut(cluster, |_, _| false),
        }
        Ok(())
    }

    /// Crashes a majority of the voters or all of them, once some node would be left that knows the group.
    fn prepare(&mut self, cluster: &mut Harness) -> Result<BTreeSet<PartitionId>, Violation> {
        let (running, mut voters) = (cluster.running(), Vec::from_iter(cluster.voters()));
        if !cluster.is_stable() || voters.len() == running.len() {
            if cluster.is_stable() {
                let at = running[self.random.below(running.len())];
                self.drain(cluster, at)?;
            }
            self.next = cluster.now() + Duration::from_millis(200);
            return Ok(BTreeSet::new());
        }
        let first: Vec<_> =
            (0..=voters.len() / 2).map(|_| voters.swap_remove(self.random.below(voters.len()))).collect();
        if self.random.one_in(2) {
            voters.clear();
        }
        let crashes = |at: &usize| first.contains(at) || voters.contains(at);
        let is_doomed = |partition: &PartitionId| cluster.owners(*partition).iter().all(crashes);
        self.doomed = PartitionId::all(self.run.config.partitions).filter(is_doomed).collect();
        let restarting = self.run.nodes - running.len() + first.len() + voters.len();
        self.may_isolate = Some(restarting) < self.run.config.expected_nodes;
        first.into_iter().try_for_each(|at| cluster.crash(at))?;
        let at_once = voters.is_empty() || self.random.one_in(2);
        self.replacement = Replacement::Stranded(voters);
        if at_once { self.crash_stranded(cluster) } else { Ok(BTreeSet::new()) }
    }

    fn crash_stranded(&mut self, cluster: &mut Harness) -> Result<BTreeSet<PartitionId>, Violation> {
        let Replacement::Stranded(voters) = &self.replacement else { return Ok(BTreeSet::new()) };
        voters.iter().try_for_each(|at| cluster.crash(*at))?;
        self.replacement = Replacement::Restarting;
        Ok(self.doomed.clone())
    }
}
