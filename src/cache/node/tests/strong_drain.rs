//! Tests of a drain from a `Strong` cache, while the consensus group has decisions pending.

use super::*;
use crate::cache::config::WriteMode;

const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

/// Returns the options of a cache with three voters.
fn strong(partitions: u32) -> CacheConfig {
    let config = config().write_mode(WriteMode::Strong).replicas(2);
    config.expected_nodes(Some(NAMES.len())).partitions(partitions)
}

/// Returns a filter for the Raft messages of one kind.
fn raft(kind: &str) -> Filter<Message> {
    let field = format!("RaftMessage {{ kind: {kind},");
    Some(Box::new(move |_, _, message| format!("{message:?}").contains(&field)))
}

fn learners(net: &Net) -> Vec<&'static str> {
    let voters = net.node("a").shared.replicas.strong().unwrap().voters();
    NAMES.into_iter().filter(|name| !voters.contains(&peer(name))).collect()
}

/// Drains a node for a while, lets the group decide, and stops the node as soon as it is drained.
fn drain_and_stop(net: &mut Net, name: &str) {
    net.with(name, |node, now| node.drain(now));
    net.run_for(SECOND * 2);
    assert!(!net.node(name).is_drained(), "the group may yet make {name} an owner");
    net.lose = None;
    net.run_for(SECOND * 10);
    assert!(net.node(name).is_drained());
    net.kill(name);
}

fn assert_all_served(net: &mut Net, config: &CacheConfig) {
    let caller = net.names().remove(0);
    for partition in PartitionId::all(config.partitions) {
        net.put(&caller, &key_of(config, partition), 1).unwrap();
    }
}

// Catches: a voter that leaves at once because it has not learned yet that the group is established.
#[test]
fn a_drain_awaits_a_group_that_may_be_established() {
    let config = strong(1);
    let mut net = Net::new(1);
    net.lose = Some(Box::new(|_, _, message| format!("{message:?}").contains("established: true")));
    NAMES.iter().for_each(|name| net.open(name, &config));
    net.see(&NAMES);
    net.run_for(SECOND / 2);
    let is_established = |name| net.node(name).shared.replicas.strong().unwrap().consensus().is_established();
    assert!(is_established("a"));
    let learners = learners(&net);
    let voter = NAMES.into_iter().find(|name| !learners.contains(name) && !is_established(name)).unwrap();
    net.with(voter, |node, now| node.drain(now));
    assert!(!net.node(voter).is_drained());
    net.lose = None;
    net.run_for(SECOND * 10);
    assert!(net.node(voter).is_drained());
}

// Catches: a node that leaves while its proposal to create a partition is on its way to the leader.
#[test]
fn a_drain_awaits_the_creation_of_a_partition() {
    let config = strong(32);
    let mut net = Net::new(1);
    net.lose = raft("Propose");
    NAMES.iter().for_each(|name| net.open(name, &config));
    net.see(&NAMES);
    net.run_for(SECOND * 5);
    let learner = learners(&net)[0];
    drain_and_stop(&mut net, learner);
    assert_all_served(&mut net, &config);
}

// Catches: a node that leaves after withdrawing a restart which the leader has logged already.
#[test]
fn a_drain_awaits_a_withdrawn_restart() {
    let config = strong(1);
    let partition = PartitionId::new(0);
    let mut net = Net::of(1, &NAMES, &config);
    let wanted = net.node("a").status(partition).wanted;
    let (owners, others): (Vec<_>, Vec<_>) = NAMES.into_iter().partition(|name| wanted.contains(&peer(name)));
    let learner = learners(&net).into_iter().find(|name| others.contains(name)).unwrap();
    net.see(&owners);
    net.see(&others);
    net.run_for(SECOND * 5);
    net.lose = raft("AppendResponse");
    net.with(learner, |node, now| node.accept_loss(partition, now)).unwrap();
    net.run_for(SECOND / 10);
    net.see(&NAMES);
    drain_and_stop(&mut net, learner);
    assert_all_served(&mut net, &config);
}
