//! Scripted failovers that end with a read at a moment which random runs rarely hit. Each returns the history of
//! its key.

use std::time::Duration;

use muster_router::cache::replica::Rules;
use muster_router::cache::{CacheConfig, PartitionId, WriteMode};
use muster_router::testing::cache::{Harness, KeyOp};

use super::history::Call;
use super::run::stabilize;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a stable cluster of `2 * replicas - 1` nodes with one partition, its primary and its first backup.
fn start(replicas: usize, seed: u64, rules: Rules) -> (Harness, usize, usize) {
    let nodes = 2 * replicas - 1;
    let config = CacheConfig::new("failover").partitions(1).replicas(replicas).expected_nodes(Some(nodes));
    let mut cluster = Harness::new(nodes, config.write_mode(WriteMode::Strong), rules, seed).unwrap();
    stabilize(&mut cluster, |_| Ok(())).unwrap();
    let owners = cluster.owners(PartitionId::new(0));
    (cluster, owners[0], owners[1])
}

/// Runs an operation to its end. `turn` is its position in the history.
fn call(cluster: &mut Harness, turn: u64, at: usize, op: KeyOp) -> Call {
    cluster.begin(at, 0, op, TIMEOUT).unwrap().unwrap();
    let (_, result) = cluster.run_until(cluster.now() + 2 * TIMEOUT).unwrap().remove(0);
    Call { invoked: 2 * turn, response: result.ok().map(|outcome| (2 * turn + 1, outcome.into())), op }
}

/// The primary crashes as it acknowledges a write, which its successor may have logged but not applied.
pub(crate) fn read_during_a_takeover(seed: u64, rules: Rules) -> Vec<Call> {
    let (mut cluster, primary, backup) = start(3, seed, rules);
    let put = call(&mut cluster, 0, primary, KeyOp::Put(1));
    cluster.crash(primary).unwrap();
    vec![put, call(&mut cluster, 1, backup, KeyOp::Get)]
}

/// A primary is cut off and replaced, and then reaches only its successor, which grants it a lease. It is
/// draining, so the successor opens no stream that would tell it of the new config.
pub(crate) fn read_at_a_deposed_primary(seed: u64, rules: Rules) -> Vec<Call> {
    let (mut cluster, primary, backup) = start(2, seed, rules);
    let first = call(&mut cluster, 0, primary, KeyOp::Put(1));
    cluster.set_cut(|a, b| [a, b].contains(&primary));
    cluster.drain(primary).unwrap();
    cluster.run_for(TIMEOUT).unwrap();
    let second = call(&mut cluster, 1, backup, KeyOp::Put(2));
    cluster.set_cut(|a, b| ![a, b].contains(&backup));
    vec![first, second, call(&mut cluster, 2, primary, KeyOp::Get)]
}
