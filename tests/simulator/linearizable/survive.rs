//! Checks the durability of `Strong` writes under repeated crashes.
//!
//! Each round crashes `replicas - 1` owners of a partition at once, directly after a write was acknowledged
//! and while other writes may be in flight, and then reads every key. The next round begins when all
//! partitions are fully replicated again.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_router::cache::replica::Rules;
use muster_router::cache::{
    Applied, CacheConfig, CacheError, Operation, Outcome, ReadOp, Record, Reply, Term, WriteMode, WriteOp,
};

use super::cluster::{Cluster, Random};

const KEYS: i64 = 16;
/// The number of keys whose writes are not awaited before the crashes.
const IN_FLIGHT_KEYS: i64 = 4;
/// The timeout of each operation.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(crate) struct Survival {
    pub(crate) acknowledged: usize,
    pub(crate) read: usize,
    pub(crate) crashes: usize,
    /// The number of crashes per node.
    pub(crate) crashes_by_node: BTreeMap<usize, usize>,
    /// A description of each read that failed or returned a wrong value.
    pub(crate) lost: Vec<String>,
}

/// The values that a read of one key may return.
#[derive(Clone, Debug, Default)]
struct Expected {
    acknowledged: Option<i64>,
    /// The values of later writes whose outcome is unknown.
    in_doubt: Vec<i64>,
}

struct Scenario {
    cluster: Cluster,
    random: Random,
    tickets: u64,
    keys: BTreeMap<i64, Expected>,
    survival: Survival,
}

/// Runs `rounds` rounds of crashes. [`Survival::lost`] is empty if the protocol is correct.
pub(crate) fn survive(seed: u64, nodes: usize, replicas: usize, rounds: usize, rules: Rules) -> Survival {
    let voters = 2 * replicas - 1;
    let config = CacheConfig::new("survive")
        .partitions(4)
        .replicas(replicas)
        .expected_nodes(Some(voters))
        .write_mode(WriteMode::Strong);
    let mut scenario = Scenario {
        cluster: Cluster::new(nodes, config, rules, seed),
        random: Random::new(seed.wrapping_mul(53)),
        tickets: 0,
        keys: BTreeMap::new(),
        survival: Survival::default(),
    };
    scenario.wait_for_replication(seed);
    for _ in 0..rounds {
        if scenario.living().len() < voters {
            let dead = (0..nodes).filter(|at| !scenario.cluster.is_alive(*at));
            dead.collect::<Vec<_>>().into_iter().for_each(|at| scenario.cluster.start(at));
        }
        scenario.wait_for_replication(seed);
        // Let the operations in flight complete or time out.
        scenario.pass(TIMEOUT);
        scenario.round(replicas - 1);
    }
    scenario.survival
}

impl Scenario {
    fn living(&self) -> Vec<usize> {
        (0..self.cluster.count()).filter(|at| self.cluster.is_alive(*at)).collect()
    }

    fn pass(&mut self, time: Duration) {
        let until = self.cluster.now + time;
        while self.cluster.now < until {
            self.cluster.run_until(until);
            drop(self.cluster.take_completions());
        }
    }

    /// Runs until every partition is fully replicated.
    fn wait_for_replication(&mut self, seed: u64) {
        let (mut whole, until) = (0, self.cluster.now + Duration::from_secs(120));
        // Require two seconds without interruption, because views may still change.
        while whole < 40 {
            self.pass(Duration::from_millis(50));
            whole = if self.cluster.is_fully_replicated() { whole + 1 } else { 0 };
            let late = self.cluster.now >= until;
            assert!(!late, "seed {seed}: not fully replicated within 120 s\n{}", self.cluster.describe());
        }
    }

    fn begin(&mut self, key: i64, operation: Operation) -> u64 {
        let living = self.living();
        let at = living[self.random.below(living.len() as u64) as usize];
        self.tickets += 1;
        assert!(self.cluster.operate(at, self.tickets, key, operation, TIMEOUT));
        self.tickets
    }

    /// Starts an operation on a random live node and runs the cluster until it completes.
    fn call(&mut self, key: i64, operation: Operation) -> Result<Reply, CacheError> {
        let ticket = self.begin(key, operation);
        loop {
            let until = self.cluster.now + 2 * TIMEOUT;
            self.cluster.run_until(until);
            let ended = self.cluster.take_completions();
            assert!(!ended.is_empty(), "an operation did not complete within twice its timeout");
            if let Some(ended) = ended.into_iter().find(|ended| ended.ticket == ticket) {
                return ended.result;
            }
        }
    }

    /// Builds a write of a new value, which is in doubt until it is acknowledged or refused.
    fn put(&mut self, key: i64) -> Operation {
        self.tickets += 1;
        let value = self.tickets as i64;
        self.keys.entry(key).or_default().in_doubt.push(value);
        Operation::Write(WriteOp::Put(vec![Record::new(vec![Term::from(key), Term::from(value)])]))
    }

    fn write(&mut self, key: i64) {
        let operation = self.put(key);
        let result = self.call(key, operation);
        let expected = self.keys.entry(key).or_default();
        match result {
            Ok(_) => {
                expected.acknowledged = expected.in_doubt.pop();
                expected.in_doubt.clear();
                self.survival.acknowledged += 1;
            }
            Err(error) if error.applied() == Applied::No => drop(expected.in_doubt.pop()),
            Err(_) => {}
        }
    }

    fn round(&mut self, crashes: usize) {
        for key in 0..KEYS - IN_FLIGHT_KEYS {
            self.write(key);
        }
        for key in KEYS - IN_FLIGHT_KEYS..KEYS {
            let operation = self.put(key);
            self.begin(key, operation);
        }
        // This write is the last one acknowledged before owners of its key crash.
        let last = self.random.below((KEYS - IN_FLIGHT_KEYS) as u64) as i64;
        self.write(last);
        let mut dying = self.cluster.owners(last);
        // Spare one owner, which is rarely the primary.
        let spared = self.random.below(dying.len() as u64 * 2).min(dying.len() as u64 - 1) as usize;
        dying.remove(spared);
        dying.truncate(crashes);
        for at in dying {
            self.cluster.crash(at);
            self.survival.crashes += 1;
            *self.survival.crashes_by_node.entry(at).or_default() += 1;
        }
        for key in 0..KEYS {
            self.read(key);
        }
    }

    fn read(&mut self, key: i64) {
        let result = self.call(key, Operation::Read(ReadOp::Get(key.into())));
        let expected = self.keys.entry(key).or_default();
        let found = match result {
            Ok(Reply { outcome: Outcome::Records(records), .. }) => {
                records.first().and_then(|record| match record.get(1) {
                    Some(Term::Int(value)) => Some(*value),
                    _ => None,
                })
            }
            other => {
                self.survival.lost.push(format!("key {key} cannot be read: {other:?}"));
                return;
            }
        };
        let doubtful = found.is_some_and(|found| expected.in_doubt.contains(&found));
        if found != expected.acknowledged && !doubtful {
            self.survival.lost.push(format!("key {key} is {found:?}, expected {expected:?}"));
        }
        self.survival.read += 1;
        if doubtful {
            // Once a value has been read, later reads must not return an older one.
            expected.acknowledged = found;
            expected.in_doubt.retain(|value| Some(*value) > found);
        }
    }
}
