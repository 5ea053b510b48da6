//! Runs concurrent clients against a cluster under random faults, and records a history for each key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_router::cache::{Applied, CacheConfig, PartitionId, ReadMode, WriteMode};
use muster_router::testing::cache::{Completion, Harness, KeyOp as Op, Rules};
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::Random;

use super::faults::Injector;
use super::history::{Call, Ret};
use super::singles::Singles;
use super::windows::{Change, Window};

const CLIENTS: usize = 6;
/// The number of keys in use at a time.
const KEYS: usize = 4;
/// A key is retired after this many operations, because the cost of checking a history grows exponentially.
const MAX_HISTORY_LEN: usize = 18;
/// A key is retired early when this many of its writes are pending or have an unknown outcome.
const MAX_IN_DOUBT: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    /// Random faults. `replaces_groups` adds crashes of a majority of the voters.
    Random { replaces_groups: bool },
    /// Crashes during one change of the group. Unless `may_lose` is set, every partition keeps an owner.
    Window { change: Change, crashes: usize, may_lose: bool },
    /// One fault at a time. The clients only write, and pause for at most 20 ms.
    Singles,
}

/// The source of a run's faults. `step` and `heal` return the partitions that have just lost all their owners.
pub(super) trait Faults {
    /// Returns the longest time until the next step.
    fn interval(&self) -> Duration {
        Duration::from_millis(5)
    }

    /// Returns true while the clients' operations do not count towards the run's total.
    fn needs_traffic(&self) -> bool {
        false
    }

    /// Injects a fault if one is due.
    fn step(
        &mut self,
        cluster: &mut Harness,
        counts: &mut Counts,
    ) -> Result<BTreeSet<PartitionId>, Violation>;

    /// Ends all faults.
    fn heal(
        &mut self,
        cluster: &mut Harness,
        counts: &mut Counts,
    ) -> Result<BTreeSet<PartitionId>, Violation>;
}

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) nodes: usize,
    pub(crate) config: CacheConfig,
    pub(crate) schedule: Schedule,
    pub(crate) seed: u64,
    pub(crate) operations: usize,
    pub(crate) rules: Rules,
}

/// What one or more runs have exercised.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Successful writes, atomic ones included.
    pub(crate) acknowledged: usize,
    pub(crate) read: usize,
    pub(crate) in_doubt: usize,
    pub(crate) refused: usize,
    /// The atomic operations that changed a record, by kind, and the comparisons that failed.
    pub(crate) put_if_absent: usize,
    pub(crate) compare_and_set: usize,
    pub(crate) compare_and_delete: usize,
    pub(crate) increment: usize,
    pub(crate) mismatches: usize,
    pub(crate) crashes: usize,
    pub(crate) cuts: usize,
    pub(crate) pauses: usize,
    /// Nodes that finished a drain, and nodes that joined a working group.
    pub(crate) drains: usize,
    pub(crate) joins: usize,
    /// Nodes that became voters of a working group, and nodes that ceased to be.
    pub(crate) promotions: usize,
    pub(crate) demotions: usize,
    /// Runs that ended with another Raft group than their first.
    pub(crate) new_groups: usize,
    /// Clusters that became stable after a majority of their voters had restarted, and the partitions that kept
    /// an owner.
    pub(crate) replacements: usize,
    pub(crate) inherited: usize,
    /// Replicas that were compared with their primary's at the end.
    pub(crate) replicas_compared: usize,
}

#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) histories: Vec<Vec<Call>>,
    /// The failed check that ended the run early.
    pub(crate) violation: Option<Violation>,
    /// The first case in which two nodes served a partition in one epoch.
    pub(crate) dual_primaries: Option<String>,
    pub(crate) trace: u64,
}

impl Report {
    pub(crate) fn operations(&self) -> usize {
        self.histories.iter().map(Vec::len).sum()
    }
}

/// Draws a time below this many milliseconds.
pub(super) fn millis(random: &mut Random, below: usize) -> Duration {
    Duration::from_micros(random.below(below * 1000) as u64)
}

/// Runs until the cluster has been stable for two seconds. Calls `repair` every 50 ms.
pub(super) fn stabilize(
    cluster: &mut Harness,
    mut repair: impl FnMut(&mut Harness) -> Result<(), Violation>,
) -> Result<(), Violation> {
    let (mut stable, until) = (0, cluster.now() + Duration::from_secs(120));
    while stable < 40 {
        if cluster.now() >= until {
            return Err(Violation::new(
                "convergence",
                format!("not stable within 120 s\n{}", cluster.describe()),
            ));
        }
        repair(cluster)?;
        cluster.run_for(Duration::from_millis(50))?;
        stable = if cluster.is_stable() { stable + 1 } else { 0 };
    }
    Ok(())
}

/// The clients' operations, as one history per key.
struct Workload<'a> {
    run: &'a Run,
    random: Random,
    histories: BTreeMap<i64, Vec<Call>>,
    /// The keys in use.
    open: Vec<i64>,
    /// The keys whose partition lost all its owners. Their histories end there.
    lost: BTreeSet<i64>,
    /// By ticket: the client, the key and the index in the key's history of each pending operation.
    pending: BTreeMap<u64, (usize, i64, usize)>,
    /// The logical clock, which orders invocations and responses.
    moment: u64,
}

impl Workload<'_> {
    fn pick_key(&mut self) -> i64 {
        self.open.retain(|key| {
            let history = &self.histories[key];
            let in_doubt =
                history.iter().filter(|call| call.response.is_none() && call.op != Op::Get).count();
            history.len() < MAX_HISTORY_LEN && in_doubt < MAX_IN_DOUBT && !self.lost.contains(key)
        });
        while self.open.len() < KEYS {
            let key = self.histories.len() as i64;
            self.open.push(key);
            self.histories.insert(key, Vec::new());
        }
        self.open[self.random.below(KEYS)]
    }

    /// Draws an operation. A cache that is checked only for stale reads gets no atomic ones.
    fn pick_op(&mut self, key: i64) -> Op {
        // Values are far enough apart that increments do not turn one into another.
        let value = (self.moment as i64 + 1) * 100;
        let last_seen = self.histories[&key].iter().rev().find_map(|call| match (call.op, &call.response) {
            (_, Some((_, Ret::Got(seen)))) => *seen,
            (Op::Put(put) | Op::Swap(_, Some(put)), Some(_)) => Some(put),
            _ => None,
        });
        let draw = match (self.run.schedule, self.run.config.write_mode) {
            (Schedule::Singles, _) => [5, 9, 12, 13, 14, 15][self.random.below(6)],
            (_, WriteMode::Strong) => self.random.below(16),
            _ => self.random.below(10),
        };
        match draw {
            0..5 | 10 | 11 => Op::Get,
            5..9 => Op::Put(value),
            9 => Op::Delete,
            12 => Op::Swap(None, Some(value)),
            13 => Op::Swap(last_seen, Some(value)),
            14 => Op::Swap(last_seen, None),
            _ => Op::Increment(1),
        }
    }

    /// Starts an operation on a random node. Returns false if that node is stopped or paused.
    fn begin(
        &mut self,
        cluster: &mut Harness,
        client: usize,
        key: i64,
        op: Op,
        timeout: Duration,
    ) -> Result<bool, Violation> {
        let at = self.random.below(self.run.nodes);
        let Some(ticket) = cluster.begin(at, key, op, timeout)? else { return Ok(false) };
        self.moment += 1;
        let history = self.histories.get_mut(&key).unwrap();
        self.pending.insert(ticket, (client, key, history.len()));
        history.push(Call { invoked: self.moment, response: None, op });
        Ok(true)
    }

    fn complete(&mut self, (ticket, result): Completion, counts: &mut Counts) {
        let (_, key, index) = self.pending.remove(&ticket).unwrap();
        let call = &mut self.histories.get_mut(&key).unwrap()[index];
        self.moment += 1;
        match result.map(Ret::from) {
            Ok(ret) if !self.lost.contains(&key) => {
                match (call.op, &ret) {
                    (Op::Swap(..), Ret::Got(_)) => counts.mismatches += 1,
                    (Op::Swap(None, Some(_)), _) => counts.put_if_absent += 1,
                    (Op::Swap(Some(_), Some(_)), _) => counts.compare_and_set += 1,
                    (Op::Swap(Some(_), None), _) => counts.compare_and_delete += 1,
                    (Op::Increment(_), _) => counts.increment += 1,
                    _ => {}
                }
                if call.op == Op::Get {
                    counts.read += 1
                } else {
                    counts.acknowledged += 1
                }
                call.response = Some((self.moment, ret));
            }
            Err(error) if error.applied() == Applied::No => {
                // The operation will never take effect. Turn it into an unanswered read, which is removed later.
                counts.refused += 1;
                call.op = Op::Get;
            }
            _ => counts.in_doubt += 1,
        }
    }

    /// Ends the histories of these partitions' keys. New keys in them start empty, and are checked as usual.
    fn lose(&mut self, partitions: &BTreeSet<PartitionId>) {
        if !partitions.is_empty() {
            let is_lost = |key: &&i64| partitions.contains(&self.run.config.partition_of(&(**key).into()));
            self.lost.extend(self.histories.keys().filter(is_lost));
        }
    }

    /// Runs the clients under faults, then heals the cluster and compares the replicas.
    fn drive(&mut self, cluster: &mut Harness, counts: &mut Counts) -> Result<(), Violation> {
        stabilize(cluster, |_| Ok(()))?;
        let mut injector: Box<dyn Faults> = match self.run.schedule {
            Schedule::Random { .. } => {
                Box::new(Injector::new(self.run, cluster.now() + Duration::from_secs(1)))
            }
            Schedule::Window { change, crashes, may_lose } => {
                Box::new(Window::new(self.run, (change, crashes, may_lose), cluster)?)
            }
            Schedule::Singles => Box::new(Singles::new(self.run)),
        };
        let longest_pause = if self.run.schedule == Schedule::Singles { 20 } else { 120 };
        let (mut next, mut left) = ([cluster.now(); CLIENTS], self.run.operations);
        while left > 0 || !self.pending.is_empty() {
            if left > 0 {
                self.lose(&injector.step(cluster, counts)?);
            }
            for (client, next) in next.iter_mut().enumerate() {
                if left == 0 || *next > cluster.now() || self.pending.values().any(|(of, ..)| *of == client) {
                    continue;
                }
                *next = cluster.now() + Duration::from_millis(1) + millis(&mut self.random, longest_pause);
                let key = self.pick_key();
                let (op, timeout) =
                    (self.pick_op(key), Duration::from_millis(200) + millis(&mut self.random, 3000));
                left -=
                    usize::from(self.begin(cluster, client, key, op, timeout)? && !injector.needs_traffic());
            }
            for ended in cluster.run_until(cluster.now() + injector.interval())? {
                self.complete(ended, counts);
            }
        }
        stabilize(cluster, |cluster| injector.heal(cluster, counts).map(|lost| self.lose(&lost)))?;
        counts.replicas_compared += cluster.compare_replicas()?;
        counts.new_groups += usize::from(cluster.is_group_replaced());
        self.read_all(cluster)
    }

    /// Appends a final read to each history, so that a lost write fails its check.
    fn read_all(&mut self, cluster: &mut Harness) -> Result<(), Violation> {
        let keys: Vec<i64> = self.histories.keys().filter(|key| !self.lost.contains(key)).copied().collect();
        for key in keys {
            assert!(self.begin(cluster, 0, key, Op::Get, Duration::from_secs(10))?);
            let ended = cluster.run_until(cluster.now() + Duration::from_secs(11))?.remove(0);
            if let Err(error) = &ended.1 {
                return Err(Violation::new(
                    "service",
                    format!("the final read of key {key} failed: {error}"),
                ));
            }
            self.complete(ended, &mut Counts::default());
        }
        Ok(())
    }
}

/// Performs a run, and adds to `counts`.
pub(crate) fn execute(run: &Run, counts: &mut Counts) -> Report {
    let mut cluster = Harness::new(run.nodes, run.config.clone(), run.rules, run.seed).unwrap();
    let mut workload = Workload {
        run,
        random: Random::new(run.seed.wrapping_mul(31)),
        histories: BTreeMap::new(),
        open: Vec::new(),
        lost: BTreeSet::new(),
        pending: BTreeMap::new(),
        moment: 0,
    };
    let violation = workload.drive(&mut cluster, counts).err();
    let mut histories: Vec<_> = workload.histories.into_values().collect();
    for history in &mut histories {
        // An unanswered read does not constrain the history.
        history.retain(|call| call.response.is_some() || call.op != Op::Get);
    }
    let dual_primaries = cluster.dual_primaries().map(str::to_owned);
    Report { histories, violation, dual_primaries, trace: cluster.trace() }
}

/// Returns a `Strong` run. The seed selects the cluster, the read mode, and whether groups are replaced.
pub(crate) fn strong(seed: u64, operations: usize, rules: Rules) -> Run {
    let clusters = [(5, 3, 5), (4, 2, 3), (3, 2, 3), (5, 2, 4), (4, 2, 4), (3, 2, 3), (6, 3, 6)];
    let (nodes, replicas, expected) = clusters[(seed % 7) as usize];
    let config = CacheConfig::new("linear")
        .partitions(3)
        .replicas(replicas)
        .expected_nodes(Some(expected))
        .write_mode(WriteMode::Strong)
        .read_mode(if seed.is_multiple_of(2) { ReadMode::Primary } else { ReadMode::Quorum });
    Run {
        nodes,
        config,
        schedule: Schedule::Random { replaces_groups: !seed.is_multiple_of(3) },
        seed,
        operations,
        rules,
    }
}
