//! Crashes nodes while the voters of the Raft group change, and starts them again. No operator steps in.
//!
//! ```text
//!  Preparing ─▶ Changing ─▶ Crashing ─▶ Restarting ─▶ Done
//! ```
//!
//! The time of a crash is counted from the first change of the voters, so that a few runs reach the windows of some
//! milliseconds in which the number of voters is even.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_router::cache::{CacheConfig, LossPolicy, PartitionId, WriteMode};
use muster_router::testing::cache::{Harness, Rules};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use super::run::{Counts, Faults, Run, Schedule, millis};

/// The time after which a run stops waiting for a stable cluster or for a change of the voters.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// A change of the group's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Drain,
    /// A crashed node returns.
    Rejoin,
    /// A node joins after a drain.
    ScaleOut,
    /// A learner replaces a crashed voter.
    Replace,
}

/// The change, the nodes, `replicas`, and the number of nodes that crash during the change.
const SCENARIOS: [(Change, usize, usize, usize); 8] = [
    (Change::Drain, 3, 2, 1),
    (Change::Rejoin, 3, 2, 1),
    (Change::ScaleOut, 3, 2, 1),
    (Change::Drain, 5, 3, 2),
    (Change::Rejoin, 5, 3, 2),
    (Change::ScaleOut, 5, 3, 2),
    (Change::Replace, 5, 2, 1),
    (Change::Drain, 5, 2, 2),
];

/// Returns a run whose seed selects the scenario, the crashing nodes and the times.
pub(crate) fn window(seed: u64, operations: usize, rules: Rules) -> Run {
    let (change, nodes, replicas, crashes) = SCENARIOS[seed as usize % SCENARIOS.len()];
    // Only where a partition can lose all its owners may it continue empty without a new group.
    let may_lose = crashes + usize::from(change == Change::Replace) >= replicas;
    let config = CacheConfig::new("linear")
        .partitions(3)
        .replicas(replicas)
        .expected_nodes(Some(2 * replicas - 1))
        .loss_policy(if may_lose { LossPolicy::Majority } else { LossPolicy::Wait })
        .write_mode(WriteMode::Strong);
    Run { nodes, config, schedule: Schedule::Window { change, crashes, may_lose }, seed, operations, rules }
}

enum Phase {
    /// Waits until the cluster is stable without the subject.
    Preparing,
    /// Waits until the number of voters changes.
    Changing,
    /// Crashes this many more nodes.
    Crashing(usize),
    Restarting,
    Done,
}

pub(super) struct Window<'a> {
    run: &'a Run,
    change: Change,
    crashes: usize,
    may_lose: bool,
    lost: BTreeSet<PartitionId>,
    random: Random,
    /// The node that leaves or joins.
    subject: usize,
    phase: Phase,
    /// The time of the next action, or the end of the wait.
    next: Duration,
    /// The numbers of voters that nodes have known since the change began.
    counts_seen: BTreeSet<usize>,
}

impl<'a> Window<'a> {
    pub(super) fn new(
        run: &'a Run,
        (change, crashes, may_lose): (Change, usize, bool),
        cluster: &mut Harness,
    ) -> Result<Self, Violation> {
        let mut random = Random::new(run.seed.wrapping_mul(91));
        let voters = Vec::from_iter(cluster.voters());
        let subject = voters[random.below(voters.len())];
        match change {
            Change::Rejoin => cluster.crash(subject)?,
            Change::ScaleOut => assert!(cluster.drain(subject)?),
            Change::Drain | Change::Replace => {}
        }
        let (phase, next) = (Phase::Preparing, cluster.now() + Duration::from_millis(500));
        Ok(Self {
            run,
            change,
            crashes,
            may_lose,
            lost: BTreeSet::new(),
            random,
            subject,
            phase,
            next,
            counts_seen: BTreeSet::new(),
        })
    }

    /// Returns true if some node knows a number of voters that none knew before during the change.
    fn has_new_voter_count(&mut self, cluster: &Harness) -> bool {
        let before = self.counts_seen.len();
        self.counts_seen
            .extend((0..self.run.nodes).map(|at| cluster.voter_count(at)).filter(|count| *count > 0));
        self.counts_seen.len() > before
    }

    /// Crashes a node. Returns the partitions without a running owner, in their newest config or in the newest
    /// that a survivor knows.
    fn crash(&mut self, cluster: &mut Harness, at: usize) -> Result<BTreeSet<PartitionId>, Violation> {
        let mut lost = self.newly_lost(cluster, &[at]);
        cluster.crash(at)?;
        lost.extend(self.newly_lost(cluster, &[]));
        Ok(lost)
    }

    /// Returns the partitions whose running owners are exactly `crashing`, each only once in a run.
    fn newly_lost(&mut self, cluster: &Harness, crashing: &[usize]) -> BTreeSet<PartitionId> {
        let partitions = PartitionId::all(self.run.config.partitions).filter(|_| self.may_lose);
        partitions.filter(|id| cluster.owners(*id) == crashing && self.lost.insert(*id)).collect()
    }

    fn begin_change(&mut self, cluster: &mut Harness) -> Result<(), Violation> {
        self.counts_seen.clear();
        self.has_new_voter_count(cluster);
        match self.change {
            Change::Drain => assert!(cluster.drain(self.subject)?),
            Change::Rejoin | Change::ScaleOut => cluster.start(self.subject)?,
            Change::Replace => cluster.crash(self.subject)?,
        }
        // One run in four crashes at any time of the change.
        (self.phase, self.next) = match self.random.one_in(4) {
            true => (Phase::Crashing(self.crashes), cluster.now() + millis(&mut self.random, 600)),
            false => (Phase::Changing, cluster.now() + STEP_TIMEOUT),
        };
        Ok(())
    }
}

impl Faults for Window<'_> {
    fn interval(&self) -> Duration {
        let is_timed = matches!(self.phase, Phase::Changing | Phase::Crashing(_));
        Duration::from_millis(if is_timed { 1 } else { 20 })
    }

    fn needs_traffic(&self) -> bool {
        !matches!(self.phase, Phase::Done)
    }

    fn step(
        &mut self,
        cluster: &mut Harness,
        counts: &mut Counts,
    ) -> Result<BTreeSet<PartitionId>, Violation> {
        let (now, running) = (cluster.now(), cluster.running());
        let has_changed = self.has_new_voter_count(cluster);
        match self.phase {
            Phase::Changing if has_changed || now >= self.next => {
                let span = if self.random.one_in(2) { 5 } else { 60 };
                (self.phase, self.next) =
                    (Phase::Crashing(self.crashes), now + millis(&mut self.random, span));
            }
            _ if now < self.next => {}
            Phase::Preparing if cluster.is_stable() => self.begin_change(cluster)?,
            Phase::Preparing if now > self.next + STEP_TIMEOUT => {
                return Err(Violation::new("convergence", cluster.describe()));
            }
            Phase::Crashing(0) => {
                (self.phase, self.next) = (Phase::Restarting, now + millis(&mut self.random, 1500))
            }
            Phase::Crashing(left) => {
                (self.phase, self.next) = (Phase::Crashing(left - 1), now + millis(&mut self.random, 5));
                counts.crashes += 1;
                let at = running[self.random.below(running.len())];
                return self.crash(cluster, at);
            }
            Phase::Restarting => {
                let stopped: Vec<_> = (0..self.run.nodes).filter(|at| !running.contains(at)).collect();
                match stopped.len() {
                    0 => self.phase = Phase::Done,
                    count => cluster.start(stopped[self.random.below(count)])?,
                }
                self.next = now + millis(&mut self.random, 400);
            }
            Phase::Preparing | Phase::Changing | Phase::Done => {}
        }
        // A config that a primary proposed just before its crash is decided later.
        let has_crashed = matches!(self.phase, Phase::Restarting);
        Ok(if has_crashed { self.newly_lost(cluster, &[]) } else { BTreeSet::new() })
    }

    /// Starts the subject again, whose drain may have ended only after the group had recovered.
    fn heal(&mut self, cluster: &mut Harness, _: &mut Counts) -> Result<BTreeSet<PartitionId>, Violation> {
        cluster.start(self.subject).map(|()| BTreeSet::new())
    }
}
