//! Tests of founding, membership and agreement in a simulated cluster with cut links, restarts, delayed
//! messages and corrupt input. Every run checks that at most one group is established and that each epoch
//! counter has one config.

use std::collections::BTreeMap;

use super::*;
use crate::cache::tests::network::{Adapter, Network};
use crate::cache::version::Epoch;
use crate::transport::Lane;
use crate::types::Incarnation;

mod defunct;

fn peer(node: usize, incarnation: u64) -> Peer {
    let incarnation = Incarnation::new(incarnation).unwrap();
    Peer::new(NodeId::new(format!("n{node}")).unwrap(), incarnation)
}

fn member(node: usize, incarnation: u64) -> Member {
    Member { peer: peer(node, incarnation), opening: node as u32 + 7 }
}

type Cluster = Network<Groups>;

#[derive(Default)]
struct Groups {
    incarnations: Vec<u64>,
    expected: usize,
    replicas: usize,
    /// The nodes on one side of the current split.
    side: Vec<usize>,
    /// The configs decided, by partition and epoch counter. All nodes must agree on them.
    decided: BTreeMap<(PartitionId, u64), Decided>,
    established: BTreeSet<GroupId>,
    /// True if the test forges messages, which disables the agreement checks.
    forged: bool,
}

impl Adapter for Groups {
    type Node = Consensus;
    type Message = ConsensusMessage;

    fn deliver(cluster: &mut Cluster, from: &Peer, to: &Peer, message: ConsensusMessage) {
        cluster.with(to, |machine, now| machine.handle_message(from, message, now));
    }

    fn poll_timeout(&self, machine: &Consensus) -> Option<Duration> {
        machine.poll_timeout()
    }

    fn handle_timeout(cluster: &mut Cluster, me: &Peer) {
        cluster.with(me, Consensus::handle_timeout);
    }
}

impl Cluster {
    fn new(count: usize, expected: usize, replicas: usize, seed: u64) -> Self {
        let adapter = Groups { incarnations: vec![0; count], expected, replicas, ..Groups::default() };
        let mut cluster = Self::empty(seed, Duration::ZERO, adapter);
        cluster.max_delay_ms = Some(40);
        (0..count).for_each(|node| cluster.start(node));
        cluster.views();
        cluster
    }

    /// Returns the latest incarnation of a node.
    fn id(&self, node: usize) -> Peer {
        peer(node, self.incarnations[node])
    }

    fn start(&mut self, node: usize) {
        self.incarnations[node] += 1;
        let seed = self.random_below(usize::MAX) as u64;
        let me = member(node, self.incarnations[node]);
        self.nodes.insert(self.id(node), Consensus::new(me, self.expected, self.replicas, seed, self.now));
    }

    /// Crashes a node. The others get a view without it.
    fn kill(&mut self, node: usize) {
        self.crash(&self.id(node));
        self.views();
    }

    /// Splits the network between `side` and the other nodes. An empty `side` heals it.
    fn split(&mut self, side: &[usize]) {
        self.side = side.to_vec();
        self.views();
    }

    fn split_at_random(&mut self) {
        let side: Vec<_> = (0..self.incarnations.len()).filter(|_| self.random_below(2) == 0).collect();
        self.split(&side);
    }

    fn is_split(&self) -> bool {
        (1..self.incarnations.len()).contains(&self.side.len())
    }

    /// Connects the running nodes on each side of the split, and gives them a view of their side.
    fn views(&mut self) {
        let side: Vec<_> = self.side.iter().map(|node| self.id(*node)).collect();
        let (left, right): (Vec<_>, _) = self.peers().into_iter().partition(|me| side.contains(me));
        for side in [left, right] {
            self.connect(&side);
            let members: BTreeSet<_> = side.iter().map(|me| self.nodes[me].me.clone()).collect();
            for me in &side {
                self.with(me, |machine, now| {
                    let before: BTreeSet<_> = machine.members.iter().cloned().collect();
                    before.difference(&members).for_each(|gone| machine.handle_peer_down(&gone.peer, now));
                    machine.handle_members(&members, true, now);
                    members.difference(&before).for_each(|new| machine.handle_peer_up(&new.peer, now));
                });
            }
        }
    }

    /// Passes an input to a node, executes its effects, and checks that all nodes agree.
    fn with(&mut self, me: &Peer, input: impl FnOnce(&mut Consensus, Duration)) {
        input(self.nodes.get_mut(me).unwrap(), self.now);
        while let Some(effect) = self.nodes.get_mut(me).unwrap().poll_effect() {
            match effect {
                ConsensusEffect::Send { to, message } => {
                    let message = postcard::from_bytes(&postcard::to_stdvec(&message).unwrap()).unwrap();
                    self.send(me, &to, Lane::Control, message);
                }
                ConsensusEffect::Decided(partition) => {
                    let config = self.nodes[me].config(partition).unwrap();
                    let Groups { decided, forged, .. } = &mut self.adapter;
                    let known = decided.entry((partition, config.epoch.counter)).or_insert(config.clone());
                    let agree = *forged || known == config;
                    assert!(agree, "two configs decided for one epoch counter: {known:?}, {config:?}");
                }
            }
        }
        if self.nodes[me].is_established() {
            self.adapter.established.insert(self.nodes[me].group().unwrap().0.clone());
            assert!(self.forged || self.established.len() == 1, "two groups are established");
        }
    }

    /// Proposes the partition's next config, with `node` as primary and its other members as owners.
    fn propose(&mut self, node: usize, partition: u32) {
        let partition = PartitionId::new(partition);
        let Some(machine) = self.nodes.get(&self.id(node)) else { return };
        let current = machine.config(partition).cloned();
        let counter = current.as_ref().map_or(1, |config| config.epoch.counter + 1);
        let epoch = Epoch::new(counter, machine.me.peer.clone());
        let mut owners = vec![machine.me.peer.clone()];
        owners.extend(
            machine.members.iter().filter(|other| **other != machine.me).map(|other| other.peer.clone()),
        );
        let (by, expect) = (machine.me.peer.clone(), current.map(|config| config.epoch));
        // Restart the partition each time, because any node may propose that.
        let config = Decided { epoch, owners, born: counter };
        self.with(&self.id(node), |machine, now| {
            machine.propose(Change { partition, expect, by, config }, now)
        });
    }

    fn machine(&self, node: usize) -> &Consensus {
        &self.nodes[&self.id(node)]
    }

    /// Asserts that all running nodes can decide and have the same configs, and that one is the leader.
    fn assert_agreed(&self, seed: u64) {
        let all: Vec<_> = self.nodes.values().collect();
        let first: Vec<_> = all[0].configs().collect();
        for machine in &all {
            assert!(machine.can_decide(), "seed {seed}: {machine:?}");
            assert_eq!(machine.configs().collect::<Vec<_>>(), first, "seed {seed}");
        }
        assert_eq!(all.iter().filter(|machine| machine.is_leader()).count(), 1, "seed {seed}");
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_group_is_founded_when_all_expected_nodes_are_together_and_decides() {
    let mut cluster = Cluster::new(3, 3, 2, 1);
    cluster.run_for(5 * SECOND);
    cluster.assert_agreed(1);
    cluster.propose(2, 7);
    cluster.propose(1, 7);
    cluster.run_for(SECOND);
    cluster.assert_agreed(1);
    assert_eq!(cluster.decided.len(), 1, "exactly one of two competing proposals is decided");
    assert_eq!(cluster.machine(0).quorum(), (3, 2));
    assert!(cluster.nodes.values().all(|machine| machine.wishes().next().is_none()));
}

// Catches: founding with only a majority of the expected nodes, or before every founder has joined
#[test]
fn two_sides_of_a_split_never_both_found_a_group() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(5, 5, 3, seed);
        cluster.split_at_random();
        cluster.run_for(5 * SECOND);
        if cluster.is_split() {
            assert!(cluster.established.is_empty(), "seed {seed}");
        }
        cluster.split(&[]);
        // Split again in the middle of the founding.
        let after = cluster.random_ms(1500);
        cluster.run_for(after);
        cluster.split_at_random();
        cluster.run_for(5 * SECOND);
        cluster.split(&[]);
        cluster.run_for(10 * SECOND);
        cluster.assert_agreed(seed);
    }
}

// Catches: a restarted voter that reuses its Raft ID; a lost voter that is never replaced
#[test]
fn a_restarted_voter_is_a_new_member_and_the_group_outlives_all_its_first_voters() {
    let mut cluster = Cluster::new(3, 3, 2, 5);
    cluster.run_for(5 * SECOND);
    for round in 0..9 {
        let node = round % 3;
        cluster.kill(node);
        cluster.run_for(3 * SECOND);
        cluster.propose((node + 1) % 3, round as u32);
        cluster.run_for(SECOND);
        cluster.start(node);
        cluster.views();
        cluster.run_for(5 * SECOND);
        cluster.assert_agreed(5);
        assert_eq!(
            cluster.machine(node).configs().count(),
            round + 1,
            "the restarted node has learned the decisions it missed"
        );
        assert_eq!(cluster.machine(node).quorum(), (3, 2));
    }
}

// Catches: a learner that leaves while the leader may be promoting it; promoting a draining learner
// once all members drain
#[test]
fn a_learner_is_drained_once_the_leader_knows_and_is_then_never_promoted() {
    let mut cluster = Cluster::new(4, 3, 2, 3);
    cluster.run_for(5 * SECOND);
    let voters = cluster.machine(0).voters();
    let learner = (0..4).find(|node| !voters.contains(&member(*node, 1))).unwrap();
    let leader = (0..4).find(|node| cluster.machine(*node).is_leader()).unwrap();
    let (machine, index) = (cluster.machine(learner), cluster.machine(leader).heard());
    let confirmed = |node, index| VecMap::from([(peer(node, 1), index)]);
    let follower = (0..4).find(|node| ![leader, learner].contains(node)).unwrap();
    assert!(machine.needs_me(&confirmed(follower, index)), "only the leader promotes");
    assert!(machine.needs_me(&confirmed(leader, index + 1)), "the missing entry may be the promotion");
    assert!(!machine.needs_me(&confirmed(leader, index)));
    for machine in cluster.nodes.values_mut() {
        machine.set_draining((0..4).map(|node| peer(node, 1)).collect());
    }
    cluster.kill(follower);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.machine(leader).voters(), voters);
}

#[test]
fn founding_is_retried_after_the_founder_crashes() {
    for seed in 0..30 {
        let mut cluster = Cluster::new(3, 3, 2, seed);
        let after = cluster.random_ms(1000);
        cluster.run_for(after);
        let node = cluster.random_below(3);
        cluster.kill(node);
        cluster.run_for(2 * SECOND);
        cluster.start(node);
        cluster.views();
        cluster.run_for(10 * SECOND);
        cluster.assert_agreed(seed);
    }
}

#[test]
fn without_a_majority_of_voters_nothing_is_decided() {
    let mut cluster = Cluster::new(3, 3, 2, 9);
    cluster.run_for(5 * SECOND);
    cluster.crash(&cluster.id(0));
    cluster.kill(1);
    cluster.run_for(5 * SECOND);
    assert!(!cluster.machine(2).can_decide());
    assert_eq!(cluster.machine(2).quorum(), (1, 2));
    cluster.propose(2, 1);
    cluster.start(0);
    cluster.start(1);
    cluster.views();
    cluster.run_for(10 * SECOND);
    // The two restarted nodes have no state, but the survivor knows the old group. Without evidence that its
    // peers can replace that group, no second one is founded.
    assert!(cluster.nodes.values().all(|machine| !machine.can_decide()));
    assert!(cluster.decided.is_empty());
    // Once the last node that knows the old group restarts, a new one can be founded.
    cluster.established.clear();
    cluster.kill(2);
    cluster.start(2);
    cluster.views();
    cluster.run_for(10 * SECOND);
    cluster.assert_agreed(9);
}

// Catches: a snapshot that predates the learner that receives it; a log that is never compacted
#[test]
fn a_long_log_is_compacted_and_a_new_member_gets_a_snapshot() {
    let mut cluster = Cluster::new(3, 3, 2, 11);
    cluster.run_for(5 * SECOND);
    for round in 0..1200 {
        cluster.propose((round % 3) as usize, round % 10);
        cluster.run_for(Duration::from_millis(50));
    }
    assert!(cluster.machine(0).footprint() < 700, "{}", cluster.machine(0).footprint());
    cluster.kill(1);
    cluster.start(1);
    cluster.views();
    cluster.run_for(5 * SECOND);
    cluster.assert_agreed(11);
    assert_eq!(cluster.machine(1).configs().count(), 10);
}

#[test]
fn splits_crashes_and_late_views_never_give_two_decisions() {
    for seed in 0..25 {
        let count = 3 + (seed % 3) as usize;
        let mut cluster = Cluster::new(count, 3, 2, seed);
        cluster.run_for(6 * SECOND);
        let mut down = None;
        for _ in 0..30 {
            match cluster.random_below(5) {
                0 => {
                    cluster.split_at_random();
                }
                1 => cluster.split(&[]),
                // Crash one node at a time, and only after the previous one has rejoined the group.
                2 if down.is_none() && !cluster.is_split() => {
                    cluster.run_for(5 * SECOND);
                    let node = cluster.random_below(count);
                    cluster.kill(node);
                    down = Some(node);
                }
                3 => {
                    if let Some(node) = down.take() {
                        cluster.start(node);
                        cluster.split(&[]);
                    }
                }
                _ => {}
            }
            for _ in 0..3 {
                let (node, partition) = (cluster.random_below(count), cluster.random_below(4) as u32);
                cluster.propose(node, partition);
            }
            let time = cluster.random_ms(3000);
            cluster.run_for(time);
        }
        if let Some(node) = down {
            cluster.start(node);
        }
        cluster.split(&[]);
        cluster.run_for(15 * SECOND);
        cluster.assert_agreed(seed);
        assert!(cluster.decided.len() > 10, "seed {seed}: {}", cluster.decided.len());
    }
}

/// Corrupted messages must not make the Raft library panic.
#[test]
fn corrupted_messages_do_not_panic_raft() {
    let mut taken = 0;
    for seed in 0..20 {
        let mut cluster = Cluster::new(3, 3, 2, seed);
        cluster.run_for(3 * SECOND);
        cluster.forged = true;
        for round in 0..300 {
            cluster.propose((round % 3) as usize, round % 5);
            let time = cluster.random_ms(60);
            cluster.run_for(time);
            let lanes: Vec<_> = cluster.queues.iter().filter(|(_, lane)| !lane.is_empty()).collect();
            if lanes.is_empty() {
                continue;
            }
            let pick = lanes[round as usize % lanes.len()];
            let ((from, to, _), message) = (pick.0.clone(), pick.1[0].1.clone());
            let mut bytes = postcard::to_stdvec(&message).unwrap();
            for _ in 0..1 + cluster.random_below(3) {
                let at = cluster.random_below(bytes.len());
                bytes[at] = bytes[at].wrapping_add(1 + cluster.random_below(255) as u8);
            }
            if let Ok(message) = postcard::from_bytes::<ConsensusMessage>(&bytes) {
                taken += 1;
                let machine = cluster.nodes.get_mut(&to).unwrap();
                machine.handle_message(&from, message, cluster.now);
                // Discard the effects: this test checks only for panics, not for agreement.
                while machine.poll_effect().is_some() {}
            }
        }
    }
    assert!(taken > 500, "{taken}");
}

// Catches: accepting an attempt, term or index from the network that overflows when incremented
#[test]
fn out_of_range_counters_are_refused() {
    for number in [u64::MAX / 2 + 1, u64::MAX - 1, u64::MAX] {
        let faulty = member(1, 1);
        let group = GroupId { attempt: number, founder: faulty.clone() };
        let founders: Vec<_> = (0..3).map(|node| member(node, 1)).collect();
        let mut messages = vec![
            ConsensusMessage::Found { group: group.clone(), founders },
            ConsensusMessage::Joined { group: group.clone(), opening: faulty.opening },
            ConsensusMessage::Refused { promised: group.clone() },
            ConsensusMessage::Established { group: group.clone() },
        ];
        let raft = |group: &GroupId, message| ConsensusMessage::Raft {
            group: group.clone(),
            opening: faulty.opening,
            established: true,
            message: Box::new(message),
        };
        let any = RaftMessage::hostile(1, &state::State::default()).remove(0);
        messages.push(raft(&group, any));
        for message in messages {
            let mut cluster = Cluster::new(3, 3, 2, 13);
            for node in [0, 2] {
                Groups::deliver(&mut cluster, &faulty.peer, &peer(node, 1), message.clone());
            }
            // The nodes have not promised the invalid group, so they can still found one.
            cluster.split(&[1]);
            cluster.split(&[]);
            cluster.run_for(5 * SECOND);
            cluster.assert_agreed(13);
        }
        let mut cluster = Cluster::new(3, 3, 2, 13);
        cluster.run_for(5 * SECOND);
        let own = cluster.machine(0).group().unwrap().0.clone();
        let decisions = cluster.machine(0).group.as_ref().unwrap().state().clone();
        let terms = |cluster: &Cluster| [0, 1, 2].map(|node| cluster.machine(node).group().unwrap().1);
        let before = terms(&cluster);
        for message in RaftMessage::hostile(number, &decisions) {
            for node in [0, 2] {
                Groups::deliver(&mut cluster, &faulty.peer, &peer(node, 1), raft(&own, message.clone()));
            }
        }
        assert_eq!(terms(&cluster), before);
        let leader = (0..3).find(|node| cluster.machine(*node).is_leader()).unwrap();
        cluster.kill(leader);
        cluster.run_for(5 * SECOND);
        assert!(cluster.nodes.values().all(Consensus::can_decide), "{number}");
    }
}
