//! Scripted failovers that reach a state which random runs rarely hit. Each returns the history of its key, or
//! whether the cluster has recovered.

use std::time::Duration;

use muster_router::cache::{CacheConfig, LossPolicy, PartitionId, WriteMode};
use muster_router::testing::cache::{Harness, KeyOp, Rules};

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

/// Returns a stable cluster with three voters and one partition. Its name, and so its owners, vary with the seed.
fn start_with_learners(nodes: usize, seed: u64, rules: Rules) -> Harness {
    let config = CacheConfig::new(format!("failover{seed}"))
        .partitions(1)
        .replicas(2)
        .expected_nodes(Some(3))
        .loss_policy(LossPolicy::Majority)
        .loss_grace(100 * TIMEOUT);
    let mut cluster = Harness::new(nodes, config.write_mode(WriteMode::Strong), rules, seed).unwrap();
    stabilize(&mut cluster, |_| Ok(())).unwrap();
    cluster
}

/// Runs in steps of a millisecond until `is_reached` holds. Returns `None` after the timeout.
fn run_to(cluster: &mut Harness, is_reached: impl Fn(&Harness) -> bool) -> Option<()> {
    let end = cluster.now() + TIMEOUT;
    while !is_reached(cluster) && cluster.now() < end {
        cluster.run_for(Duration::from_millis(1)).unwrap();
    }
    is_reached(cluster).then_some(())
}

/// Heals all links and starts all nodes. Returns true if the cluster becomes stable within three timeouts.
fn recovers(cluster: &mut Harness, nodes: usize) -> bool {
    cluster.set_cut(|_, _| false);
    (0..nodes).for_each(|at| cluster.start(at).unwrap());
    (0..30).any(|_| {
        cluster.run_for(TIMEOUT / 10).unwrap();
        cluster.is_stable()
    })
}

/// A voter is cut off while the two learners take over. The other former voters restart on its side, so all the
/// voters that it knows are present or have restarted.
pub(crate) fn read_beside_restarted_voters(seed: u64, rules: Rules) -> Vec<Call> {
    let mut cluster = start_with_learners(5, seed, rules);
    let voters = Vec::from_iter(cluster.voters());
    let learner = (0..5).find(|at| !voters.contains(at)).unwrap();
    cluster.set_cut(|a, b| [a, b].contains(&voters[0]));
    for at in &voters[1..] {
        cluster.run_for(TIMEOUT).unwrap();
        cluster.crash(*at).unwrap();
    }
    cluster.run_for(TIMEOUT).unwrap();
    let put = call(&mut cluster, 0, learner, KeyOp::Put(1));
    cluster.set_cut(|a, b| voters.contains(&a) != voters.contains(&b));
    voters.iter().for_each(|at| cluster.start(*at).unwrap());
    vec![put, call(&mut cluster, 1, voters[0], KeyOp::Get)]
}

/// A node becomes an owner while it reaches only the primary, and so does not hear the group's decision. Then
/// the primary and the Raft leader crash. Returns no history if the seed makes another node the owner.
pub(crate) fn read_at_an_owner_that_missed_its_config(seed: u64, rules: Rules) -> Vec<Call> {
    let mut cluster = start_with_learners(4, seed, rules);
    // The founder is the first leader.
    let (partition, leader) = (PartitionId::new(0), 0);
    let owners = cluster.owners(partition);
    let (primary, backup) = (owners[0], owners[1]);
    if owners.contains(&leader) || !cluster.voters().contains(&primary) {
        return Vec::new();
    }
    let newcomer = (1..4).find(|at| !owners.contains(at)).unwrap();
    cluster.set_cut(|a, b| ![a, b].contains(&primary) || [a, b].contains(&backup));
    cluster.run_for(TIMEOUT).unwrap();
    if cluster.owners(partition) != [primary, newcomer] {
        return Vec::new();
    }
    let put = call(&mut cluster, 0, primary, KeyOp::Put(1));
    [primary, leader].into_iter().for_each(|at| cluster.crash(at).unwrap());
    assert!(recovers(&mut cluster, 4), "{}", cluster.describe());
    vec![put, call(&mut cluster, 1, newcomer, KeyOp::Get)]
}

/// Crashes a voter of five nodes, and runs until a node knows its replacement.
fn begin_replacement(cluster: &mut Harness) -> Option<()> {
    let crashed = cluster.voters().pop_last()?;
    cluster.crash(crashed).unwrap();
    run_to(cluster, |cluster| (0..5).any(|at| cluster.voter_count(at) == 4))
}

/// A learner is cut off, and misses the promotion of a node that then crashes. By the voters that it knows, the
/// group has a majority. Returns true if the cluster recovers.
pub(crate) fn recovers_with_a_lagging_learner(seed: u64, rules: Rules) -> bool {
    let mut cluster = start_with_learners(5, seed, rules);
    let learners: Vec<_> = (0..5).filter(|at| !cluster.voters().contains(at)).collect();
    cluster.set_cut(|a, b| [a, b].contains(&learners[0]));
    cluster.run_for(TIMEOUT).unwrap();
    begin_replacement(&mut cluster).unwrap();
    cluster.crash(learners[1]).unwrap();
    cluster.run_for(TIMEOUT / 2).unwrap();
    recovers(&mut cluster, 5)
}

/// The leader removes a crashed voter, and only a learner may hear of that before the leader crashes too. The
/// remaining voters then take themselves for two of four. Returns true if the cluster recovers.
pub(crate) fn recovers_with_a_learner_that_is_ahead(seed: u64, rules: Rules) -> bool {
    let (mut cluster, leader) = (start_with_learners(5, seed, rules), 0);
    begin_replacement(&mut cluster).unwrap();
    run_to(&mut cluster, |cluster| cluster.voter_count(leader) == 3).unwrap();
    let voters = cluster.voters();
    cluster.set_cut(|a, b| a == leader && voters.contains(&b));
    cluster.run_for(Duration::from_millis(50)).unwrap();
    cluster.crash(leader).unwrap();
    recovers(&mut cluster, 5)
}

/// A node is cut off as it becomes the only owner, and is given up. The other voters drain, and restart after the heal.
pub(crate) fn recovers_with_a_missing_owner(seed: u64, rules: Rules) -> bool {
    let config =
        CacheConfig::new(format!("failover{seed}")).partitions(1).replicas(1).expected_nodes(Some(3));
    let config = config.write_mode(WriteMode::Strong).loss_policy(LossPolicy::Auto).loss_grace(TIMEOUT / 10);
    let mut cluster = Harness::new(3, config, rules, seed).unwrap();
    stabilize(&mut cluster, |_| Ok(())).unwrap();
    let partition = PartitionId::new(0);
    let primary = cluster.owners(partition)[0];
    cluster.drain(primary).unwrap();
    run_to(&mut cluster, |cluster| !cluster.owners(partition).contains(&primary)).unwrap();
    let successor = cluster.owners(partition)[0];
    cluster.set_cut(|a, b| [a, b].contains(&successor));
    cluster.run_for(TIMEOUT).unwrap();
    cluster.drain(3 - primary - successor).unwrap();
    cluster.run_for(TIMEOUT).unwrap();
    cluster.set_cut(|_, _| false);
    cluster.run_for(TIMEOUT).unwrap();
    let running = cluster.running();
    for stopped in (0..3).filter(|place| !running.contains(place)) {
        cluster.start(stopped).unwrap();
    }
    cluster.run_for(TIMEOUT).unwrap();
    call(&mut cluster, 0, successor, KeyOp::Get).response.is_some()
        && cluster.take_reported_losses().is_empty()
}
