//! Tests of founding, membership and agreement in a simulated cluster with cut links, restarts, delayed
//! messages and corrupt input. Every run checks that at most one group is established and that each epoch
//! counter has one config.

use std::collections::BTreeMap;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::*;
use crate::cache::version::Epoch;
use crate::types::Incarnation;

fn peer(node: usize, incarnation: u64) -> Peer {
    let incarnation = Incarnation::new(incarnation).unwrap();
    Peer::new(NodeId::new(format!("n{node}")).unwrap(), incarnation)
}

fn member(node: usize, incarnation: u64) -> Member {
    Member { peer: peer(node, incarnation), opening: node as u32 + 7 }
}

/// Returns a random number in `0..bound`.
fn below(rng: &mut SplitMix64, bound: u64) -> u64 {
    rng.next_u64() % bound
}

struct Cluster {
    nodes: Vec<Option<Consensus>>,
    incarnations: Vec<u64>,
    expected: usize,
    replicas: usize,
    cut: BTreeSet<(usize, usize)>,
    /// The messages in flight with their arrival times, in order for each sender and receiver.
    in_flight: BTreeMap<(usize, usize), VecDeque<(Duration, ConsensusMessage)>>,
    now: Duration,
    rng: SplitMix64,
    /// The configs decided, by partition and epoch counter. All nodes must agree on them.
    decided: BTreeMap<(PartitionId, u64), Decided>,
    established: BTreeSet<GroupId>,
    /// True if the test forges messages, which disables the agreement checks.
    forged: bool,
}

impl Cluster {
    fn new(count: usize, expected: usize, replicas: usize, seed: u64) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            incarnations: vec![0; count],
            expected,
            replicas,
            cut: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            now: Duration::ZERO,
            rng: SplitMix64::seed_from_u64(seed),
            decided: BTreeMap::new(),
            established: BTreeSet::new(),
            forged: false,
        };
        cluster.nodes.resize_with(count, || None);
        (0..count).for_each(|node| cluster.start(node));
        cluster.views();
        cluster
    }

    fn start(&mut self, node: usize) {
        self.incarnations[node] += 1;
        let seed = below(&mut self.rng, u64::MAX);
        let me = member(node, self.incarnations[node]);
        self.nodes[node] = Some(Consensus::new(me, self.expected, self.replicas, seed, self.now));
    }

    fn crash(&mut self, node: usize) {
        self.nodes[node] = None;
        self.in_flight.retain(|(from, to), _| *from != node && *to != node);
    }

    fn linked(&self, a: usize, b: usize) -> bool {
        self.nodes[a].is_some() && self.nodes[b].is_some() && !self.cut.contains(&(a.min(b), a.max(b)))
    }

    /// Splits the network between `side` and the other nodes. An empty `side` heals it.
    fn split(&mut self, side: &[usize]) {
        self.cut.clear();
        for a in 0..self.nodes.len() {
            for b in a + 1..self.nodes.len() {
                if side.contains(&a) != side.contains(&b) {
                    self.cut.insert((a, b));
                }
            }
        }
        let cut = self.cut.clone();
        self.in_flight.retain(|(a, b), _| !cut.contains(&(*a.min(b), *a.max(b))));
        self.views();
    }

    /// Gives each node a view of the nodes that it can reach.
    fn views(&mut self) {
        let count = self.nodes.len();
        for node in 0..count {
            let there = (0..count).filter(|other| *other == node || self.linked(node, *other));
            let members: BTreeSet<_> = there.map(|other| member(other, self.incarnations[other])).collect();
            let now = self.now;
            if let Some(machine) = &mut self.nodes[node] {
                let before = machine.members.clone();
                before.difference(&members).for_each(|gone| machine.handle_peer_down(&gone.peer, now));
                machine.handle_members(&members, true, now);
                members.difference(&before).for_each(|new| machine.handle_peer_up(&new.peer, now));
            }
            self.execute_effects(node);
        }
    }

    fn execute_effects(&mut self, node: usize) {
        while let Some(effect) = self.nodes[node].as_mut().and_then(Consensus::poll_effect) {
            match effect {
                ConsensusEffect::Send { to, message } => {
                    let target =
                        (0..self.nodes.len()).find(|other| peer(*other, self.incarnations[*other]) == to);
                    let Some(target) = target.filter(|target| self.linked(node, *target)) else { continue };
                    let bytes = postcard::to_stdvec(&message).unwrap();
                    let message = postcard::from_bytes(&bytes).unwrap();
                    let lane = self.in_flight.entry((node, target)).or_default();
                    let after = lane.back().map_or(Duration::ZERO, |(at, _)| *at);
                    let at = self.now + Duration::from_millis(1 + below(&mut self.rng, 40));
                    lane.push_back((at.max(after), message));
                }
                ConsensusEffect::Decided(partition) => {
                    let config = self.nodes[node].as_ref().unwrap().config(partition).unwrap().clone();
                    let place = (partition, config.epoch.counter);
                    let known = self.decided.entry(place).or_insert_with(|| config.clone());
                    assert!(
                        self.forged || *known == config,
                        "two configs decided for one epoch counter: {known:?}, {config:?}"
                    );
                }
            }
        }
        let Some(machine) = &self.nodes[node] else { return };
        if machine.is_established() {
            self.established.insert(machine.group().unwrap().0.clone());
            assert!(self.forged || self.established.len() == 1, "two groups are established");
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let arrival = self.in_flight.values().filter_map(|lane| lane.front().map(|(at, _)| *at)).min();
            let timeout = self.nodes.iter().flatten().filter_map(Consensus::poll_timeout).min();
            let Some(next) = arrival.into_iter().chain(timeout).min().filter(|next| *next <= end) else {
                break;
            };
            self.now = self.now.max(next);
            let due: Vec<_> = self
                .in_flight
                .iter_mut()
                .filter_map(|(pair, lane)| {
                    let due = lane.front().is_some_and(|(at, _)| *at <= next);
                    due.then(|| lane.pop_front().map(|(_, message)| (*pair, message))).flatten()
                })
                .collect();
            for ((from, to), message) in due {
                let sender = peer(from, self.incarnations[from]);
                if let Some(machine) = &mut self.nodes[to] {
                    machine.handle_message(&sender, message, self.now);
                }
                self.execute_effects(to);
            }
            for node in 0..self.nodes.len() {
                if let Some(machine) = &mut self.nodes[node]
                    && machine.poll_timeout().is_some_and(|at| at <= self.now)
                {
                    machine.handle_timeout(self.now);
                    self.execute_effects(node);
                }
            }
        }
        self.now = end;
    }

    /// Proposes the partition's next config, with `node` as primary and its other members as owners.
    fn propose(&mut self, node: usize, partition: u32) {
        let now = self.now;
        let partition = PartitionId::new(partition);
        let Some(machine) = &mut self.nodes[node] else { return };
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
        machine.propose(Change { partition, expect, by, config }, now);
        self.execute_effects(node);
    }

    fn machine(&self, node: usize) -> &Consensus {
        self.nodes[node].as_ref().unwrap()
    }

    /// Asserts that all running nodes can decide and have the same configs, and that one is the leader.
    fn assert_agreed(&self, seed: u64) {
        let all: Vec<_> = self.nodes.iter().flatten().collect();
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
    cluster.run(5 * SECOND);
    cluster.assert_agreed(1);
    cluster.propose(2, 7);
    cluster.propose(1, 7);
    cluster.run(SECOND);
    cluster.assert_agreed(1);
    assert_eq!(cluster.decided.len(), 1, "exactly one of two competing proposals is decided");
    assert_eq!(cluster.machine(0).quorum(), (3, 2));
    assert!(cluster.nodes.iter().flatten().all(|machine| machine.wishes().next().is_none()));
}

// Catches: founding with only a majority of the expected nodes, or before every founder has joined
#[test]
fn two_sides_of_a_split_never_both_found_a_group() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(5, 5, 3, seed);
        let side: Vec<_> = (0..5).filter(|_| below(&mut cluster.rng, 2) == 0).collect();
        cluster.split(&side);
        cluster.run(5 * SECOND);
        if !side.is_empty() && side.len() < 5 {
            assert!(cluster.established.is_empty(), "seed {seed}");
        }
        cluster.split(&[]);
        // Split again in the middle of the founding.
        let after = Duration::from_millis(below(&mut cluster.rng, 1500));
        cluster.run(after);
        let side: Vec<_> = (0..5).filter(|_| below(&mut cluster.rng, 2) == 0).collect();
        cluster.split(&side);
        cluster.run(5 * SECOND);
        cluster.split(&[]);
        cluster.run(10 * SECOND);
        cluster.assert_agreed(seed);
    }
}

// Catches: a restarted voter that reuses its Raft ID; a lost voter that is never replaced
#[test]
fn a_restarted_voter_is_a_new_member_and_the_group_outlives_all_its_first_voters() {
    let mut cluster = Cluster::new(3, 3, 2, 5);
    cluster.run(5 * SECOND);
    for round in 0..9 {
        let node = round % 3;
        cluster.crash(node);
        cluster.views();
        cluster.run(3 * SECOND);
        cluster.propose((node + 1) % 3, round as u32);
        cluster.run(SECOND);
        cluster.start(node);
        cluster.views();
        cluster.run(5 * SECOND);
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
    cluster.run(5 * SECOND);
    let voters = cluster.machine(0).voters();
    let learner = (0..4).find(|node| !voters.contains(&member(*node, 1))).unwrap();
    let leader = (0..4).find(|node| cluster.machine(*node).is_leader()).unwrap();
    let (machine, index) = (cluster.machine(learner), cluster.machine(leader).heard());
    let confirmed = |node, index| BTreeMap::from([(peer(node, 1), index)]);
    let follower = (0..4).find(|node| ![leader, learner].contains(node)).unwrap();
    assert!(machine.needs_me(&confirmed(follower, index)), "only the leader promotes");
    assert!(machine.needs_me(&confirmed(leader, index + 1)), "the missing entry may be the promotion");
    assert!(!machine.needs_me(&confirmed(leader, index)));
    for machine in cluster.nodes.iter_mut().flatten() {
        machine.set_draining((0..4).map(|node| peer(node, 1)).collect());
    }
    cluster.crash(follower);
    cluster.views();
    cluster.run(5 * SECOND);
    assert_eq!(cluster.machine(leader).voters(), voters);
}

#[test]
fn founding_is_retried_after_the_founder_crashes() {
    for seed in 0..30 {
        let mut cluster = Cluster::new(3, 3, 2, seed);
        let after = Duration::from_millis(below(&mut cluster.rng, 1000));
        cluster.run(after);
        let node = below(&mut cluster.rng, 3) as usize;
        cluster.crash(node);
        cluster.views();
        cluster.run(2 * SECOND);
        cluster.start(node);
        cluster.views();
        cluster.run(10 * SECOND);
        cluster.assert_agreed(seed);
    }
}

#[test]
fn without_a_majority_of_voters_nothing_is_decided() {
    let mut cluster = Cluster::new(3, 3, 2, 9);
    cluster.run(5 * SECOND);
    cluster.crash(0);
    cluster.crash(1);
    cluster.views();
    cluster.run(5 * SECOND);
    assert!(!cluster.machine(2).can_decide());
    assert_eq!(cluster.machine(2).quorum(), (1, 2));
    cluster.propose(2, 1);
    cluster.start(0);
    cluster.start(1);
    cluster.views();
    cluster.run(10 * SECOND);
    // The two restarted nodes have no state, but the survivor knows the old group, so no second group is
    // founded.
    assert!(cluster.nodes.iter().flatten().all(|machine| !machine.can_decide()));
    assert!(cluster.decided.is_empty());
    // Once the last node that knows the old group restarts, a new one can be founded.
    cluster.established.clear();
    cluster.crash(2);
    cluster.views();
    cluster.start(2);
    cluster.views();
    cluster.run(10 * SECOND);
    cluster.assert_agreed(9);
}

// Catches: a snapshot that predates the learner that receives it; a log that is never compacted
#[test]
fn a_long_log_is_compacted_and_a_new_member_gets_a_snapshot() {
    let mut cluster = Cluster::new(3, 3, 2, 11);
    cluster.run(5 * SECOND);
    for round in 0..1200 {
        cluster.propose((round % 3) as usize, round % 10);
        cluster.run(Duration::from_millis(50));
    }
    assert!(cluster.machine(0).footprint() < 700, "{}", cluster.machine(0).footprint());
    cluster.crash(1);
    cluster.views();
    cluster.start(1);
    cluster.views();
    cluster.run(5 * SECOND);
    cluster.assert_agreed(11);
    assert_eq!(cluster.machine(1).configs().count(), 10);
}

#[test]
fn splits_crashes_and_late_views_never_give_two_decisions() {
    for seed in 0..25 {
        let count = 3 + (seed % 3) as usize;
        let mut cluster = Cluster::new(count, 3, 2, seed);
        cluster.run(6 * SECOND);
        let mut down = None;
        for _ in 0..30 {
            match below(&mut cluster.rng, 5) {
                0 => {
                    let side: Vec<_> = (0..count).filter(|_| below(&mut cluster.rng, 2) == 0).collect();
                    cluster.split(&side);
                }
                1 => cluster.split(&[]),
                // Crash one node at a time, and only after the previous one has rejoined the group.
                2 if down.is_none() && cluster.cut.is_empty() => {
                    cluster.run(5 * SECOND);
                    let node = below(&mut cluster.rng, count as u64) as usize;
                    cluster.crash(node);
                    cluster.views();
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
                let (node, partition) =
                    (below(&mut cluster.rng, count as u64) as usize, below(&mut cluster.rng, 4) as u32);
                cluster.propose(node, partition);
            }
            let time = Duration::from_millis(below(&mut cluster.rng, 3000));
            cluster.run(time);
        }
        if let Some(node) = down {
            cluster.start(node);
        }
        cluster.split(&[]);
        cluster.run(15 * SECOND);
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
        cluster.run(3 * SECOND);
        cluster.forged = true;
        for round in 0..300 {
            cluster.propose((round % 3) as usize, round % 5);
            let time = Duration::from_millis(below(&mut cluster.rng, 60));
            cluster.run(time);
            let lanes: Vec<_> = cluster.in_flight.iter().filter(|(_, lane)| !lane.is_empty()).collect();
            if lanes.is_empty() {
                continue;
            }
            let pick = lanes[round as usize % lanes.len()];
            let ((from, to), message) = (*pick.0, pick.1[0].1.clone());
            let mut bytes = postcard::to_stdvec(&message).unwrap();
            for _ in 0..1 + below(&mut cluster.rng, 3) {
                let at = below(&mut cluster.rng, bytes.len() as u64) as usize;
                bytes[at] = bytes[at].wrapping_add(1 + below(&mut cluster.rng, 255) as u8);
            }
            if let Ok(message) = postcard::from_bytes::<ConsensusMessage>(&bytes) {
                taken += 1;
                let (sender, now) = (peer(from, cluster.incarnations[from]), cluster.now);
                cluster.nodes[to].as_mut().unwrap().handle_message(&sender, message, now);
                // Discard the effects: this test checks only for panics, not for agreement.
                while cluster.nodes[to].as_mut().unwrap().poll_effect().is_some() {}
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
                let now = cluster.now;
                cluster.nodes[node].as_mut().unwrap().handle_message(&faulty.peer, message.clone(), now);
            }
            // The nodes have not promised the invalid group, so they can still found one.
            cluster.split(&[1]);
            cluster.split(&[]);
            cluster.run(5 * SECOND);
            cluster.assert_agreed(13);
        }
        let mut cluster = Cluster::new(3, 3, 2, 13);
        cluster.run(5 * SECOND);
        let own = cluster.machine(0).group().unwrap().0.clone();
        let decisions = cluster.machine(0).group.as_ref().unwrap().state().clone();
        let terms = |cluster: &Cluster| [0, 1, 2].map(|node| cluster.machine(node).group().unwrap().1);
        let before = terms(&cluster);
        for message in RaftMessage::hostile(number, &decisions) {
            for node in [0, 2] {
                let now = cluster.now;
                let message = raft(&own, message.clone());
                cluster.nodes[node].as_mut().unwrap().handle_message(&faulty.peer, message, now);
            }
        }
        assert_eq!(terms(&cluster), before);
        let leader = (0..3).find(|node| cluster.machine(*node).is_leader()).unwrap();
        cluster.crash(leader);
        cluster.views();
        cluster.run(5 * SECOND);
        assert!(cluster.nodes.iter().flatten().all(Consensus::can_decide), "{number}");
    }
}
