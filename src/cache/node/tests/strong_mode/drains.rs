//! Tests of a drain from a `Strong` cache, while the consensus group has decisions pending.

use super::*;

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

// Catches: a node that leaves after withdrawing a restart which the leader has logged already, whether or not the entry
// has reached the node.
#[test]
fn a_drain_awaits_a_withdrawn_restart() {
    for lost in ["AppendResponse", "Append"] {
        let config = strong(1);
        let mut net = Net::of(1, &NAMES, &config);
        let learner = cut_off_owners(&mut net);
        net.lose = raft(lost);
        propose_and_withdraw(&mut net, learner);
        drain_and_stop(&mut net, learner);
        assert_all_served(&mut net, &config);
    }
}

// Catches: a drain that waits forever for a restart which no leader has logged; a marker that changes the partition.
#[test]
fn a_drain_ends_if_a_withdrawn_restart_was_lost() {
    let mut net = Net::of(1, &NAMES, &strong(1));
    net.put("a", "k", 7).unwrap();
    let learner = cut_off_owners(&mut net);
    net.lose = raft("Propose");
    propose_and_withdraw(&mut net, learner);
    drain_and_stop(&mut net, learner);
    let caller = net.names().remove(0);
    assert_eq!(net.get(&caller, "k"), Some(7));
}

// Catches: a former leader that forwards a delayed restart, which then overrides the owners that have returned.
#[test]
fn a_withdrawn_restart_does_not_reach_the_next_leader() {
    let mut net = Net::of(1, &NAMES, &strong(1));
    net.put("a", "k", 7).unwrap();
    let learner = cut_off_owners(&mut net);
    let former = leader(&net);
    net.hold = Some(Box::new(move |from, to, message| {
        *from == peer(learner) && *to == peer(former) && raft("Propose").unwrap()(from, to, message)
    }));
    propose_and_withdraw(&mut net, learner);
    net.lose = Some(Box::new(move |from, _, message| {
        *from == peer(former) && format!("{message:?}").contains("RaftMessage")
    }));
    net.run_for(SECOND * 5);
    net.lose = None;
    assert_ne!(leader(&net), former);
    net.with(learner, |node, now| node.drain(now));
    net.run_for(SECOND * 5);
    assert!(net.node(learner).is_drained());
    net.hold = None;
    net.deliver_queued(&peer(learner), &peer(former));
    net.kill(learner);
    net.run_for(SECOND * 5);
    assert_eq!(net.get(former, "k"), Some(7));
}
