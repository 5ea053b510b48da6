//! Tests of `Strong` replication for one partition. A single-node Raft group decides for all replicas.
//! Every link stays up; a node sends only to the peers in its own view.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::cache::config::{CacheConfig, WriteMode};
use crate::cache::consensus::{ConsensusEffect, Member, Proposal};
use crate::cache::error::Applied;
use crate::cache::error::CacheError;
use crate::cache::kind::CacheKind;
use crate::cache::operation::{Reply, WriteOp};
use crate::cache::replica::{Budget, Participants, Rules};
use crate::cache::store::{SnapshotHeader, Write};
use crate::cache::tests::network::{Adapter, Network};
use crate::cache::version::MAX_LINEAGE;
use crate::transport::Lane;
use crate::types::VecSet;
use crate::types::{Incarnation, NodeId};
use crate::{pattern, record};

const MS: Duration = Duration::from_millis(1);

fn id() -> PartitionId {
    PartitionId::new(0)
}

fn peer(node: usize) -> Peer {
    Peer::new(NodeId::new(format!("n{node}")).unwrap(), Incarnation::MIN)
}

type Net = Network<Replicas>;

struct Replicas {
    config: CacheConfig,
    group: Consensus,
    /// A member without a group, which never decides.
    leaderless: Consensus,
    members: BTreeMap<Peer, Participants>,
    /// The nodes that use `leaderless` instead of `group`.
    without_leader: BTreeSet<Peer>,
    /// If true, proposals stay pending.
    stuck: bool,
    leases: Leases,
    budget: Budget,
    written: Vec<(u64, Result<Reply, CacheError>)>,
}

#[derive(Clone, Debug)]
enum Message {
    Copy(CopyMessage),
    Search(SearchMessage),
}

impl Adapter for Replicas {
    type Node = StrongReplica;
    type Message = Message;

    fn deliver(net: &mut Net, from: &Peer, to: &Peer, message: Message) {
        net.with_peer(to, |copy, ctx| match message {
            Message::Copy(message) => copy.handle_message(from, message, ctx),
            Message::Search(message) => copy.handle_search(from, message, ctx),
        });
        net.announce_decisions();
    }

    fn poll_timeout(&self, copy: &StrongReplica) -> Option<Duration> {
        copy.poll_timeout()
    }

    fn handle_timeout(net: &mut Net, me: &Peer) {
        net.with_peer(me, StrongReplica::handle_timeout);
        net.announce_decisions();
    }
}

impl Net {
    /// Creates `count` nodes, of which the first `owners` own the partition.
    fn new(count: usize, owners: usize, config: CacheConfig) -> Self {
        let now = Duration::from_secs(1);
        let member = |node| Member { peer: peer(node), opening: 1 };
        let mut group = Consensus::new(member(0), 1, 1, 7, now);
        group.handle_members(&BTreeSet::from([member(0)]), true, now);
        let config = config.write_mode(WriteMode::Strong).replicas(owners);
        let all: VecSet<Peer> = (0..count).map(peer).collect();
        let view =
            Participants { live: all.clone(), up: all.clone(), complete: true, ..Participants::default() };
        let members = all.iter().map(|me| (me.clone(), view.clone())).collect();
        let leaderless = Consensus::new(member(count), 3, 2, 7, now);
        let (without_leader, stuck, leases, budget, written) = Default::default();
        let adapter =
            Replicas { config, group, leaderless, members, without_leader, stuck, leases, budget, written };
        let mut net = Self::empty(1, now, adapter);
        for me in &all {
            let (config, rules, budget) = (&net.config, Rules::default(), &net.budget);
            let copy = StrongReplica::new(
                id(),
                Context { me, config, kind: CacheKind::Records, now, members: &view, rules, budget },
            );
            net.nodes.insert(me.clone(), copy);
        }
        net.connect(&net.peers());
        net.wait(2000);
        assert!(net.group.can_decide());
        let wanted: Vec<_> = (0..owners).map(peer).collect();
        (0..count).for_each(|node| net.with(node, |copy, ctx| copy.handle_members(&wanted, ctx)));
        net.wait(5000);
        let decided = net.group.config(id()).unwrap();
        assert_eq!(decided.owners, wanted);
        assert!(net.copy(0).serving().is_some() && (0..owners).all(|node| net.copy(node).is_active()));
        net
    }

    fn copy(&self, node: usize) -> &StrongReplica {
        &self.nodes[&peer(node)]
    }

    fn with<R>(&mut self, node: usize, input: impl FnOnce(&mut StrongReplica, StrongContext<'_>) -> R) -> R {
        self.with_peer(&peer(node), input)
    }

    /// Passes an input to a replica, checks the invariants, and executes its effects.
    fn with_peer<R>(
        &mut self,
        me: &Peer,
        input: impl FnOnce(&mut StrongReplica, StrongContext<'_>) -> R,
    ) -> R {
        let (copy, shared, now) = (self.nodes.get_mut(me).unwrap(), &mut self.adapter, self.now);
        let (config, members, budget) = (&shared.config, &shared.members[me], &shared.budget);
        let base =
            Context { me, config, kind: CacheKind::Records, now, members, rules: Rules::default(), budget };
        let group =
            if shared.without_leader.contains(me) { &mut shared.leaderless } else { &mut shared.group };
        let result = input(copy, StrongContext { base, consensus: group, leases: &shared.leases });
        copy.check_invariants().unwrap();
        let mut sends = Vec::new();
        while let Some(effect) = copy.poll_effect() {
            match effect {
                ReplicaEffect::Strong(StrongEffect::Send { to, lane, message })
                    if members.up.contains(&to) =>
                {
                    sends.push((to, lane, Message::Copy(message)))
                }
                ReplicaEffect::Strong(StrongEffect::SendSearch { to, message })
                    if members.up.contains(&to) =>
                {
                    sends.push((to, Lane::Control, Message::Search(message)))
                }
                ReplicaEffect::Strong(StrongEffect::Propose(change)) if shared.stuck => {
                    group.proposals.insert(id(), Proposal { change, retry_at: Duration::MAX });
                }
                ReplicaEffect::Strong(StrongEffect::Propose(change)) => group.propose(change, now),
                ReplicaEffect::Strong(StrongEffect::Withdraw(change)) => group.withdraw(&change),
                ReplicaEffect::Written { ticket, result } => shared.written.push((ticket, result)),
                ReplicaEffect::Send { .. }
                | ReplicaEffect::SendPurged { .. }
                | ReplicaEffect::SendCallResults { .. }
                | ReplicaEffect::Strong(StrongEffect::Send { .. } | StrongEffect::SendSearch { .. })
                | ReplicaEffect::Event(_)
                | ReplicaEffect::Changed => {}
            }
        }
        sends.into_iter().for_each(|(to, lane, message)| self.send(me, &to, lane, message));
        result
    }

    fn announce_decisions(&mut self) {
        while let Some(effect) = self.group.poll_effect() {
            for me in self.peers() {
                if matches!(effect, ConsensusEffect::Decided(_)) && !self.without_leader.contains(&me) {
                    self.with_peer(&me, StrongReplica::handle_decided);
                }
            }
        }
    }

    /// Runs the network, and ticks the group every 50 ms.
    fn wait(&mut self, ms: u32) {
        for _ in 0..ms / 50 {
            self.announce_decisions();
            self.run_for(50 * MS);
            self.adapter.group.handle_timeout(self.now);
        }
        self.settle();
    }

    /// Delivers all decisions and messages without advancing the clock.
    fn settle(&mut self) {
        self.announce_decisions();
        self.run();
    }

    /// Drops all messages to `node` from now on.
    fn freeze(&mut self, node: usize) {
        self.lose = Some(Box::new(move |_, to, _| *to == peer(node)));
    }

    /// Sets the view and the links of `node` to `others`, which must include `node` itself.
    fn set_view(&mut self, node: usize, others: &[usize]) {
        let seen: VecSet<Peer> = others.iter().copied().map(peer).collect();
        let members = self.members.get_mut(&peer(node)).unwrap();
        let before = std::mem::replace(&mut members.live, seen.clone());
        members.up.clone_from(&seen);
        for gone in before.difference(&seen) {
            self.with(node, |copy, ctx| copy.handle_peer_down(gone, ctx));
        }
        let wanted = self.copy(node).wanted.clone();
        self.with(node, |copy, ctx| copy.handle_members(&wanted, ctx));
        self.settle();
    }

    fn write(&mut self, ticket: u64, op: &WriteOp) -> Result<(), CacheError> {
        let deadline = self.now + Duration::from_secs(60);
        let result = self.with(0, |copy, ctx| copy.write(ticket, op, deadline, ctx));
        self.settle();
        result
    }
}

fn put(key: i64) -> WriteOp {
    WriteOp::Put(vec![record![key, "value"]])
}

// Catches: checking `min_copies` against the owners at the start of a write, not against those at its
// commit
#[test]
fn a_write_fails_when_too_few_owners_remain() {
    let mut net = Net::new(2, 2, CacheConfig::new("c").min_copies(2));
    net.write(1, &put(1)).unwrap();
    assert!(matches!(&net.written[..], [(1, Ok(_))]), "{:?}", net.written);
    net.written.clear();
    net.freeze(1);
    net.write(2, &put(2)).unwrap();
    // A pattern delete depends on the preceding write, so it stays queued.
    net.write(3, &WriteOp::DeleteMatch(pattern![_, _].try_into().unwrap())).unwrap();
    assert_eq!(net.written, []);
    net.set_view(0, &[0]);
    net.wait(1000);
    assert_eq!(net.group.config(id()).unwrap().owners, [peer(0)]);
    let few = CacheError::NotEnoughAcks { got: 1, need: 2 };
    assert_eq!(few.applied(), Applied::Unknown);
    let refused = CacheError::NoQuorum { got: 1, need: 2 };
    assert_eq!(net.written, [(2, Err(few)), (3, Err(refused.clone()))]);
    assert_eq!(net.copy(0).store().len(), 2, "the write is applied despite the error");
    assert_eq!(net.write(4, &put(4)), Err(refused));
}

// Catches: accepting an epoch counter or sequence number from the network that overflows when incremented
#[test]
fn out_of_range_counters_are_refused() {
    for number in [u64::MAX / 2 + 1, u64::MAX] {
        let mut net = Net::new(3, 2, CacheConfig::new("c"));
        let from = peer(1);
        let epoch = |counter| Epoch::new(counter, from.clone());
        let config = |counter| Decided { epoch: epoch(counter), owners: vec![from.clone()], born: 1 };
        let header = |version: Version| {
            let mut store = Store::new(&net.config);
            store.open_epoch(&version.epoch, None).unwrap();
            SnapshotHeader { applied: Some(version), ..store.snapshot_header() }
        };
        let write = |version| CopyMessage::Append {
            stream: 9,
            after: 0,
            entries: vec![(version, Write::Nothing)],
            commit: 0,
        };
        let hostile = [
            CopyMessage::Open { stream: 9, config: config(number) },
            CopyMessage::Open { stream: 9, config: Decided { born: number, ..config(number) } },
            CopyMessage::Opened { stream: 9, whole: true, applied: None, tail: vec![(epoch(1), number)] },
            CopyMessage::Opened { stream: 9, whole: true, applied: None, tail: vec![(epoch(number), 1)] },
            CopyMessage::Opened {
                stream: 9,
                whole: true,
                applied: Some(Version::new(epoch(1), number)),
                tail: Vec::new(),
            },
            CopyMessage::Snapshot { stream: 9, header: header(Version::new(epoch(1), number)) },
            CopyMessage::Snapshot { stream: 9, header: header(Version::new(epoch(number), 1)) },
            CopyMessage::Append { stream: 9, after: number, entries: Vec::new(), commit: number },
            write(Version::new(epoch(number), 1)),
            write(Version::new(epoch(1), number)),
        ];
        for message in hostile {
            assert!(!message.is_sound(), "{message:?}");
            // The message therefore has no effect.
            for node in 0..3 {
                net.with(node, |copy, ctx| copy.handle_message(&from, message.clone(), ctx));
            }
        }
        net.with(2, StrongReplica::handle_timeout);
        let _ = net.with(2, StrongReplica::accept_loss);
        net.wait(1000);
        assert_eq!(net.copy(2).config().unwrap().epoch, *net.copy(0).serving().unwrap());
        // Incrementing the highest accepted counter does not overflow either.
        net.with(2, |copy, ctx| {
            copy.handle_message(&from, CopyMessage::Open { stream: 9, config: config(u64::MAX / 2) }, ctx);
        });
        net.set_view(2, &[2]);
        let _ = net.with(2, StrongReplica::accept_loss);
        net.wait(1000);
    }
}

// Catches: an `accept_loss` that stays pending until the owners return, and then discards their data
#[test]
fn accept_loss_takes_effect_immediately_or_never() {
    let mut net = Net::new(3, 2, CacheConfig::new("c"));
    net.write(1, &put(1)).unwrap();
    net.set_view(2, &[2]);
    let before = net.group.config(id()).cloned();
    // Without a leader the call is refused, and leaves no proposal behind.
    net.without_leader.insert(peer(2));
    let refused = net.with(2, StrongReplica::accept_loss);
    assert!(matches!(refused, Err(CacheError::NoQuorum { .. })), "{refused:?}");
    assert_eq!(net.leaderless.wish(id()), None);
    net.without_leader.clear();
    net.stuck = true;
    let accept_loss = |net: &mut Net| {
        net.with(2, StrongReplica::accept_loss).unwrap();
        net.wait(3000);
        net.group.wish(id()).expect("the proposal stays pending").clone()
    };
    // An owner returns.
    let proposal = accept_loss(&mut net);
    assert_eq!(proposal.config.owners, [peer(2)]);
    net.set_view(2, &[1, 2]);
    assert_eq!(net.group.wish(id()), None);
    net.set_view(2, &[2]);
    // The node loses its leader. When a split heals, a leader may appear before the owners do.
    let proposal = accept_loss(&mut net);
    net.leaderless.proposals.insert(id(), Proposal { change: proposal, retry_at: Duration::MAX });
    net.without_leader.insert(peer(2));
    net.wait(500);
    assert_eq!(net.leaderless.wish(id()), None);
    assert_eq!(net.group.config(id()).cloned(), before);
    // If no owner returns, the partition restarts empty.
    net.without_leader.clear();
    net.stuck = false;
    net.group.proposals.clear();
    net.with(2, StrongReplica::accept_loss).unwrap();
    net.wait(1000);
    let config = net.group.config(id()).unwrap();
    assert_eq!((&config.owners[..], config.born), (&[peer(2)][..], config.epoch.counter));
    assert!(net.copy(2).serving().is_some() && net.copy(2).store().is_empty());
}

#[test]
fn a_restart_keeps_the_writes_of_a_former_owner_and_reports_later_ones_lost() {
    let mut net = Net::new(2, 2, CacheConfig::new("c"));
    net.write(1, &put(1)).unwrap();
    net.settle();
    let kept = net.copy(0).end().unwrap().clone();
    net.set_view(0, &[0]);
    net.wait(1000);
    net.write(2, &put(2)).unwrap();
    let lost = net.copy(0).end().unwrap().clone();
    net.set_view(1, &[1]);
    net.with(1, StrongReplica::accept_loss).unwrap();
    net.wait(1000);
    assert!(net.copy(1).serving().is_some());
    assert_eq!(net.copy(1).store().len(), 1);
    assert_eq!([kept, lost].map(|write| net.copy(1).covers(&write)), [Coverage::Yes, Coverage::Lost]);
}

/// Node 0 has dropped node 2 after one write and node 1 after two, and is then lost. Node 3 has no copy.
fn two_former_owners() -> Net {
    let mut net = Net::new(4, 3, CacheConfig::new("c"));
    for (key, view) in [(1, &[0, 1][..]), (2, &[0])] {
        net.write(key, &put(key as i64)).unwrap();
        net.set_view(0, view);
        net.wait(1000);
    }
    (1..4).for_each(|node| net.set_view(node, &[1, 2, 3]));
    net
}

// Catches: a restart with the caller's copy, or with the first one that is proposed
#[test]
fn a_restart_uses_the_most_advanced_copy_whichever_node_asks() {
    for caller in 1..4 {
        let mut net = two_former_owners();
        net.with(caller, StrongReplica::accept_loss).unwrap();
        net.wait(1000);
        assert!(net.copy(1).serving().is_some(), "asked on {caller}");
        assert_eq!([1, 2].map(|node| net.copy(node).store().len()), [2, 2]);
    }
}

// Catches: overtaking a slow node, which discards its copy; waiting for one that has left
#[test]
fn a_restart_waits_for_each_peer_that_can_answer() {
    let resumes: fn(&mut Net) = |net| net.lose = None;
    let leaves: fn(&mut Net) = |net| net.set_view(3, &[2, 3]);
    for (event, records) in [(resumes, 2), (leaves, 1)] {
        let mut net = two_former_owners();
        net.freeze(1);
        net.with(3, StrongReplica::accept_loss).unwrap();
        net.wait(3000);
        assert_eq!(net.group.config(id()).unwrap().owners, [peer(0)]);
        event(&mut net);
        net.wait(1000);
        assert!(net.copy(2).is_active());
        assert_eq!(net.copy(2).store().len(), records);
    }
}

// Catches: a search that outlives the return of an owner, and restarts the partition at the next split
#[test]
fn an_owner_that_returns_ends_the_search() {
    let mut net = two_former_owners();
    net.freeze(1);
    net.with(3, StrongReplica::accept_loss).unwrap();
    net.set_view(3, &[0, 1, 2, 3]);
    net.set_view(3, &[2, 3]);
    net.wait(3000);
    assert_eq!(net.group.config(id()).unwrap().owners, [peer(0)]);
}

// Catches: following the primary of a second group, whose epoch happens to be as high
#[test]
fn a_stream_from_outside_the_owners_waits_for_the_decision() {
    let mut net = Net::new(3, 2, CacheConfig::new("c"));
    let current = net.group.config(id()).unwrap().epoch.clone();
    let config = |born| Decided { epoch: Epoch::new(born, peer(2)), owners: vec![peer(2)], born };
    for counter in [current.counter, current.counter + 1] {
        let open = CopyMessage::Open { stream: 9, config: config(counter) };
        net.with(0, |copy, ctx| copy.handle_message(&peer(2), open, ctx));
        assert!(!net.copy(0).follows(&peer(2), 9));
        assert_eq!(net.copy(0).serving(), Some(&current));
    }
    let config = config(current.counter + 1);
    net.adapter
        .group
        .propose(Change { partition: id(), expect: Some(current), by: peer(2), config }, net.now);
    net.with(0, StrongReplica::handle_decided);
    assert!(net.copy(0).follows(&peer(2), 9));
}

// Catches: purging tombstones only on writes, which a partition full of tombstones refuses
#[test]
fn tombstones_expire() {
    let ttl = Duration::from_secs(20);
    // One partition has the cache's whole allowance of tombstones, so only its own size limits them.
    let config = CacheConfig::new("c").partitions(1).max_partition_bytes(100_000).tombstone_ttl(ttl);
    let mut net = Net::new(2, 2, config);
    // These tombstones would fill the partition several times, so the oldest make way.
    for key in 0..5_000 {
        net.write(2 * key as u64 + 2, &put(key)).unwrap();
        net.write(2 * key as u64 + 3, &WriteOp::DeleteKeys(vec![key.into()])).unwrap();
    }
    let held = |net: &Net| [0, 1].map(|node| net.copy(node).store().tombstones());
    let many = held(&net);
    assert!(many[0] == many[1] && (50..200).contains(&many[0]), "{many:?} in an eighth of the partition");
    assert!(net.copy(0).store().is_empty());
    net.wait(19_000);
    assert_eq!(held(&net), many, "a tombstone that fits is kept for its TTL");
    // Every owner purges, without any write.
    net.wait(8_000);
    assert_eq!(held(&net), [0, 0]);
    net.write(1, &put(0)).unwrap();
    assert!(net.nodes.values().all(|copy| copy.poll_timeout().is_none_or(|at| at > net.now + ttl)), "idle");
}

// Catches: accepting any stream from the current primary, however old its config
#[test]
fn a_stream_from_before_another_primary_took_over_is_refused() {
    let mut net = Net::new(3, 3, CacheConfig::new("c"));
    let decided = net.group.config(id()).unwrap().clone();
    let primary = decided.epoch.primary.clone();
    net.write(1, &put(1)).unwrap();
    assert_eq!(net.copy(1).data.as_ref().unwrap().last_epoch_counter(), Some(decided.epoch.counter));
    // Pretend that this primary also led an earlier epoch, with another primary in between.
    let mut late = decided.clone();
    late.epoch.counter -= 1;
    let open = |stream, config: &Decided| CopyMessage::Open { stream, config: config.clone() };
    net.with(1, |copy, ctx| copy.handle_message(&primary, open(900, &late), ctx));
    assert!(!net.copy(1).follows(&primary, 900), "a stale stream would overwrite later writes");
    net.with(1, |copy, ctx| copy.handle_message(&primary, open(901, &decided), ctx));
    assert!(net.copy(1).follows(&primary, 901));
}

/// Returns the node's last applied write, as a session would record it.
fn last(net: &Net, node: usize) -> Version {
    net.copy(node).end().unwrap().clone()
}

/// Hands the partition back and forth within `pair` until all earlier epochs have left the lineage.
fn hand_back_and_forth(net: &mut Net, pair: [usize; 2]) {
    for round in 0..2 * MAX_LINEAGE {
        let [first, second] = [pair[round % 2], pair[(round + 1) % 2]];
        let wanted = [peer(first), peer(second)];
        (0..net.nodes.len()).for_each(|node| net.with(node, |copy, ctx| copy.handle_members(&wanted, ctx)));
        net.wait(500);
        assert!(net.copy(first).serving().is_some(), "round {round}");
    }
    assert_eq!(net.copy(pair[0]).store().lineage().entries().len(), MAX_LINEAGE);
}

// Catches: treating every write older than the lineage as lost; a takeover that does not continue the
// lineage
#[test]
fn a_session_sees_its_write_after_many_takeovers_and_handovers() {
    let mut net = Net::new(3, 2, CacheConfig::new("c"));
    net.write(1, &put(1)).unwrap();
    let write = last(&net, 0);
    net.set_view(1, &[1, 2]);
    net.wait(1000);
    assert!(net.copy(1).serving().is_some(), "the second owner takes over");
    assert_eq!(net.copy(1).covers(&write), Coverage::Yes);
    net.set_view(1, &[0, 1, 2]);
    hand_back_and_forth(&mut net, [0, 1]);
    for node in [0, 1] {
        assert!(net.copy(node).store().lineage().entries()[0].0 > write.epoch, "the epoch is truncated");
        assert_eq!(net.copy(node).covers(&write), Coverage::Yes);
        assert_eq!(net.copy(node).store().len(), 1);
    }
}

// Catches: treating every epoch before the lineage's first as contained, before or after the lineage is
// truncated
#[test]
fn a_session_reports_a_write_lost_by_accept_loss() {
    let mut net = Net::new(3, 2, CacheConfig::new("c"));
    net.write(1, &put(1)).unwrap();
    let write = last(&net, 0);
    net.set_view(2, &[2]);
    net.with(2, StrongReplica::accept_loss).unwrap();
    net.wait(1000);
    let deadline = net.now + Duration::from_secs(60);
    net.with(2, |copy, ctx| copy.write(2, &put(2), deadline, ctx)).unwrap();
    assert_eq!(net.copy(2).store().len(), 1);
    assert_eq!(net.copy(2).covers(&write), Coverage::Lost);
    let later = last(&net, 2);
    assert_eq!(net.copy(2).covers(&later), Coverage::Yes);
    // The answer stays the same after the lineage is truncated.
    net.set_view(2, &[0, 1, 2]);
    hand_back_and_forth(&mut net, [1, 2]);
    for node in [1, 2] {
        assert_eq!(net.copy(node).covers(&write), Coverage::Lost);
        assert_eq!(net.copy(node).covers(&later), Coverage::Yes);
    }
}

// Catches: waiting until the deadline on a token from a defunct cluster; declaring a write lost although
// its primary is in the view and may be ahead, or this node may merely be cut off
#[test]
fn a_primary_with_a_lease_can_prove_a_write_lost() {
    let mut net = Net::new(3, 2, CacheConfig::new("c"));
    net.write(1, &put(1)).unwrap();
    let dead = Peer::new(NodeId::new("n0").unwrap(), Incarnation::new(7).unwrap());
    let old = |counter, peer: &Peer| Version::new(Epoch::new(counter, peer.clone()), 5);
    // One epoch from before the partition's creation, and one later than the current epoch.
    assert_eq!(net.copy(0).covers(&old(0, &dead)), Coverage::Lost);
    assert_eq!(net.copy(0).covers(&old(90, &dead)), Coverage::NotYet);
    let can_prove_lost =
        |net: &mut Net, write: &Version| net.with(0, |copy, ctx| copy.can_prove_lost(write, ctx));
    assert!(!can_prove_lost(&mut net, &old(90, &dead)), "no lease is held");
    let now = net.now;
    net.leases.handle_grant(&peer(1), now, 0, now);
    assert!(can_prove_lost(&mut net, &old(90, &dead)));
    assert!(!can_prove_lost(&mut net, &old(90, &peer(2))), "a live node may have accepted a loss");
    net.without_leader.insert(peer(0));
    assert!(!can_prove_lost(&mut net, &old(90, &dead)), "without a leader, decisions may be missed");
}

fn large(key: u64, bytes: usize) -> WriteOp {
    WriteOp::Put(vec![record![key as i64, "x".repeat(bytes)]])
}

/// Writes until a write is refused. Returns its ticket and the error.
fn fill(net: &mut Net, bytes: usize) -> (u64, CacheError) {
    let mut refused = |ticket| Some((ticket, net.write(ticket, &large(ticket, bytes)).err()?));
    (1..4096).find_map(&mut refused).expect("a byte limit applies before the count limit")
}

// Catches: bounding the queue only by count, although a write may have 512 KiB, or more if it comes from a
// peer
#[test]
fn the_write_queue_for_a_slow_owner_is_bounded_in_bytes() {
    let mut net = Net::new(2, 2, CacheConfig::new("c"));
    net.freeze(1);
    let (refused, error) = fill(&mut net, 512 << 10);
    assert_eq!(error, CacheError::Busy);
    assert!((32..=33).contains(&refused), "{refused}");
    assert_eq!(net.write(9000, &WriteOp::DeleteAll), Err(CacheError::Busy), "deletes are refused too");
    // Cancelling a queued write frees its capacity.
    net.with(0, |copy, _| copy.forget(refused - 1));
    assert_eq!(net.write(9001, &WriteOp::DeleteKeys(vec![1.into()])), Ok(()));
    assert_eq!(net.write(9002, &put(1)), Ok(()));
    net.set_view(0, &[0]);
    net.wait(1000);
    assert_eq!(net.written.len() as u64, refused - 2 + 2);
    assert!(net.written.iter().all(|(_, result)| result.is_ok()), "{:?}", net.written);
    assert_eq!(net.write(9003, &put(2)), Ok(()), "the queue has drained");
}

// Catches: leaving pending writes out of the size check, so that a partition grows to several times its
// limit
#[test]
fn queued_writes_count_against_the_partition_size_limit() {
    let mut net = Net::new(2, 2, CacheConfig::new("c").max_partition_bytes(100_000));
    net.freeze(1);
    let (refused, error) = fill(&mut net, 1000);
    assert_eq!(error, CacheError::Busy, "pending writes may replace records, so the size is unknown");
    assert!((80..=100).contains(&refused), "{refused}");
    net.set_view(0, &[0]);
    net.wait(1000);
    assert_eq!(net.written.len() as u64, refused - 1);
    assert!(net.copy(0).store().bytes() <= 100_000);
    // With no pending writes, the size is known.
    let (_, error) = fill(&mut net, 50_000);
    assert!(matches!(error, CacheError::TooLarge { .. }), "{error}");
}

// Catches: a primary without data, because the config that it proposed reached it with a new group's counter
#[test]
fn a_creation_that_a_new_group_inherits_starts_the_partition() {
    let mut net = Net::new(2, 1, CacheConfig::new("c"));
    net.stuck = true;
    net.set_view(1, &[1]);
    net.with(1, StrongReplica::accept_loss).unwrap();
    let mut inherited = net.group.wish(id()).unwrap().config.clone();
    inherited.epoch.counter = 1 << 32;
    net.with(1, |copy, ctx| copy.adopt(inherited, ctx));
    assert!(net.copy(1).serving().is_some());
}
