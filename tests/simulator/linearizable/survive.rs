//! Checks the durability of `Strong` writes under repeated crashes.
//!
//! Each round crashes `replicas - 1` owners of a partition at once, directly after a write was acknowledged
//! and while other writes may be in flight, and then reads every key. The next round begins when all
//! partitions are fully replicated again. As long as some owner has never crashed, each round includes such a node.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_router::cache::{Applied, CacheConfig, CacheError, WriteMode};
use muster_router::testing::cache::{Harness, KeyOp, Rules};
use muster_router::testing::sim::Random;

use super::history::Ret;
use super::run::stabilize;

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
    cluster: Harness,
    config: CacheConfig,
    random: Random,
    last_value: i64,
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
        cluster: Harness::new(nodes, config.clone(), rules, seed).unwrap(),
        config,
        random: Random::new(seed.wrapping_mul(53)),
        last_value: 0,
        keys: BTreeMap::new(),
        survival: Survival::default(),
    };
    scenario.wait_for_replication(seed);
    for _ in 0..rounds {
        if scenario.cluster.running().len() < voters {
            (0..nodes).for_each(|at| scenario.cluster.start(at).unwrap());
        }
        scenario.wait_for_replication(seed);
        // Let the operations in flight complete or time out.
        scenario.cluster.run_for(TIMEOUT).unwrap();
        scenario.round(replicas - 1);
    }
    scenario.survival
}

impl Scenario {
    fn wait_for_replication(&mut self, seed: u64) {
        stabilize(&mut self.cluster, |_| Ok(()))
            .unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }

    fn begin(&mut self, key: i64, operation: KeyOp) -> u64 {
        let running = self.cluster.running();
        let at = running[self.random.below(running.len())];
        self.cluster.begin(at, key, operation, TIMEOUT).unwrap().unwrap()
    }

    /// Starts an operation on a random live node and runs the cluster until it completes.
    fn call(&mut self, key: i64, operation: KeyOp) -> Result<Ret, CacheError> {
        let ticket = self.begin(key, operation);
        loop {
            let ended = self.cluster.run_until(self.cluster.now() + 2 * TIMEOUT).unwrap();
            if let Some((_, result)) = ended.into_iter().find(|(ended, _)| *ended == ticket) {
                return result.map(Ret::from);
            }
        }
    }

    /// Builds a write of a new value, which is in doubt until it is acknowledged or refused.
    fn put(&mut self, key: i64) -> KeyOp {
        self.last_value += 1;
        self.keys.entry(key).or_default().in_doubt.push(self.last_value);
        KeyOp::Put(self.last_value)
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

    /// Draws a key whose writes are awaited, and `crashes` of its owners. If possible, one of them has never crashed.
    fn draw_victims(&mut self, crashes: usize) -> (i64, Vec<usize>) {
        let mut choices = Vec::new();
        for key in 0..KEYS - IN_FLIGHT_KEYS {
            let owners = self.cluster.owners(self.config.partition_of(&key.into()));
            // Spare one owner, which is rarely the primary.
            for spared in 0..2 * owners.len() {
                let mut victims = owners.clone();
                victims.remove(spared.min(owners.len() - 1));
                victims.truncate(crashes);
                choices.push((key, victims));
            }
        }
        let crashed = &self.survival.crashes_by_node;
        let has_new_victim = |victims: &[usize]| victims.iter().any(|at| !crashed.contains_key(at));
        if choices.iter().any(|(_, victims)| has_new_victim(victims)) {
            choices.retain(|(_, victims)| has_new_victim(victims));
        }
        choices.swap_remove(self.random.below(choices.len()))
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
        let (last, victims) = self.draw_victims(crashes);
        self.write(last);
        for at in victims {
            self.cluster.crash(at).unwrap();
            self.survival.crashes += 1;
            *self.survival.crashes_by_node.entry(at).or_default() += 1;
        }
        for key in 0..KEYS {
            self.read(key);
        }
    }

    fn read(&mut self, key: i64) {
        let result = self.call(key, KeyOp::Get);
        let expected = self.keys.entry(key).or_default();
        let found = match result {
            Ok(Ret::Got(found)) => found,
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
