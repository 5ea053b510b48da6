//! Tests of `Strong` replication for one partition. A single-node Raft group decides for all replicas.
//! Messages arrive at once and in order, except that those to a frozen node are dropped.

use super::*;
use crate::cache::config::{CacheConfig, WriteMode};
use crate::cache::consensus::{ConsensusEffect, Member, Proposal};
use crate::cache::error::Applied;
use crate::cache::operation::WriteOp;
use crate::cache::replica::{Budget, Members, Rules};
use crate::cache::store::{SnapshotHeader, Write};
use crate::cache::version::MAX_LINEAGE;
use crate::types::{Incarnation, NodeId};
use crate::{pattern, record};

const MS: Duration = Duration::from_millis(1);

fn id() -> PartitionId {
    PartitionId::new(0)
}

fn peer(node: usize) -> Peer {
    Peer::new(NodeId::new(format!("n{node}")).unwrap(), Incarnation::MIN)
}

struct Net {
    config: CacheConfig,
    group: Consensus,
    /// A member without a group, which never decides.
    leaderless: Consensus,
    copies: Vec<StrongReplica>,
    members: Vec<Members>,
    frozen: BTreeSet<usize>,
    /// The nodes that use `leaderless` instead of `group`.
    without_leader: BTreeSet<usize>,
    /// If true, proposals stay pending.
    stuck: bool,
    leases: Leases,
    budget: Budget,
    in_flight: VecDeque<(usize, Peer, CopyMessage)>,
    written: Vec<(u64, Result<Reply, CacheError>)>,
    now: Duration,
}

impl Net {
    /// Creates `count` nodes, of which the first `owners` own the partition.
    fn new(count: usize, owners: usize, config: CacheConfig) -> Self {
        let now = Duration::from_secs(1);
        let member = |node| Member { peer: peer(node), opening: 1 };
        let mut group = Consensus::new(member(0), 1, 1, 7, now);
        group.handle_members(&BTreeSet::from([member(0)]), true, now);
        let config = config.write_mode(WriteMode::Strong).replicas(owners);
        let all: BTreeSet<Peer> = (0..count).map(peer).collect();
        let members = Members { live: all.clone(), up: all, complete: true, ..Members::default() };
        let mut net = Self {
            config,
            group,
            leaderless: Consensus::new(member(count), 3, 2, 7, now),
            copies: Vec::new(),
            members: vec![members; count],
            frozen: BTreeSet::new(),
            without_leader: BTreeSet::new(),
            stuck: false,
            leases: Leases::default(),
            budget: Budget::default(),
            in_flight: VecDeque::new(),
            written: Vec::new(),
            now,
        };
        for node in 0..count {
            let (config, members, budget) = (&net.config, &net.members[node], &net.budget);
            let rules = Rules::default();
            let me = &peer(node);
            net.copies.push(StrongReplica::new(id(), Context { me, config, now, members, rules, budget }));
        }
        net.wait(2000);
        assert!(net.group.can_decide());
        let wanted: Vec<_> = (0..owners).map(peer).collect();
        (0..count).for_each(|node| net.with(node, |copy, ctx| copy.handle_members(&wanted, ctx)));
        net.wait(5000);
        let decided = net.group.config(id()).unwrap();
        assert_eq!(decided.owners, wanted);
        assert!(
            net.copies[0].serving().is_some() && net.copies[..owners].iter().all(StrongReplica::is_active)
        );
        net
    }

    fn with<R>(&mut self, node: usize, input: impl FnOnce(&mut StrongReplica, StrongContext<'_>) -> R) -> R {
        let (me, rules) = (&peer(node), Rules::default());
        let (config, members, budget) = (&self.config, &self.members[node], &self.budget);
        let base = Context { me, config, now: self.now, members, rules, budget };
        let consensus = if self.without_leader.contains(&node) { &self.leaderless } else { &self.group };
        let result = input(&mut self.copies[node], StrongContext { base, consensus, leases: &self.leases });
        self.copies[node].check_invariants().unwrap();
        self.execute_effects(node);
        result
    }

    fn execute_effects(&mut self, node: usize) {
        while let Some(effect) = self.copies[node].poll_effect() {
            let group =
                if self.without_leader.contains(&node) { &mut self.leaderless } else { &mut self.group };
            match effect {
                StrongEffect::Send { to, message, .. } => {
                    if self.members[node].up.contains(&to) {
                        self.in_flight.push_back((node, to, message));
                    }
                }
                StrongEffect::Propose(change) if self.stuck => {
                    group.proposals.insert(id(), Proposal { change, retry_at: Duration::MAX });
                }
                StrongEffect::Propose(change) => group.propose(change, self.now),
                StrongEffect::Withdraw(change) => group.withdraw(&change),
                StrongEffect::Written { ticket, result } => self.written.push((ticket, result)),
                StrongEffect::Event(_) | StrongEffect::Changed => {}
            }
        }
    }

    /// Delivers all decisions and messages without advancing the clock.
    fn settle(&mut self) {
        loop {
            if let Some(effect) = self.group.poll_effect() {
                if matches!(effect, ConsensusEffect::Decided(_)) {
                    let recipients: Vec<_> =
                        (0..self.copies.len()).filter(|node| !self.without_leader.contains(node)).collect();
                    recipients.into_iter().for_each(|node| self.with(node, StrongReplica::handle_decided));
                }
            } else if let Some((from, to, message)) = self.in_flight.pop_front() {
                let to = (0..self.copies.len()).find(|node| peer(*node) == to).unwrap();
                if !self.frozen.contains(&to) {
                    self.with(to, |copy, ctx| copy.handle_message(&peer(from), message, ctx));
                }
            } else {
                return;
            }
        }
    }

    fn wait(&mut self, ms: u32) {
        let end = self.now + ms * MS;
        while self.now < end {
            self.now += 50 * MS;
            self.group.handle_timeout(self.now);
            for node in 0..self.copies.len() {
                if self.copies[node].poll_timeout().is_some_and(|at| at <= self.now) {
                    self.with(node, StrongReplica::handle_timeout);
                }
            }
            self.settle();
        }
    }

    /// Sets the view and the links of `node` to `others`, which must include `node` itself.
    fn set_view(&mut self, node: usize, others: &[usize]) {
        let seen: BTreeSet<Peer> = others.iter().copied().map(peer).collect();
        let before = std::mem::replace(&mut self.members[node].live, seen.clone());
        self.members[node].up.clone_from(&seen);
        for gone in before.difference(&seen) {
            self.with(node, |copy, ctx| copy.handle_peer_down(gone, ctx));
        }
        let wanted = self.copies[node].wanted.clone();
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
    net.frozen.insert(1);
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
    assert_eq!(net.copies[0].store().len(), 2, "the write is applied despite the error");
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
        assert_eq!(net.copies[2].config().unwrap().epoch, *net.copies[0].serving().unwrap());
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
    net.without_leader.insert(2);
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
    net.without_leader.insert(2);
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
    assert!(net.copies[2].serving().is_some() && net.copies[2].store().is_empty());
}

// Catches: purging tombstones only on writes, which a partition full of tombstones refuses
#[test]
fn tombstones_expire() {
    let ttl = Duration::from_secs(20);
    let config = CacheConfig::new("c").max_partition_bytes(100_000).tombstone_ttl(ttl);
    let mut net = Net::new(2, 2, config);
    let mut ticket = 0;
    let full = loop {
        ticket += 2;
        let key = ticket as i64;
        if let Err(error) = net.write(ticket, &put(key)) {
            break error;
        }
        net.write(ticket + 1, &WriteOp::DeleteKeys(vec![key.into()])).unwrap();
        assert!(ticket < 10_000);
    };
    assert!(matches!(full, CacheError::TooLarge { .. }), "{full}");
    let held = |net: &Net| [0, 1].map(|node| net.copies[node].store().tombstones());
    let many = held(&net);
    assert!(many[0] > 100 && many[0] == many[1], "{many:?}");
    assert!(net.copies[0].store().is_empty());
    net.wait(19_000);
    assert_eq!(held(&net), many, "no tombstone is purged before its TTL");
    assert_eq!(net.write(1, &put(ticket as i64)), Err(full));
    // Every owner purges, without any write.
    net.wait(8_000);
    assert_eq!(held(&net), [0, 0]);
    net.write(1, &put(ticket as i64)).unwrap();
    assert!(net.copies.iter().all(|copy| copy.poll_timeout().is_none_or(|at| at > net.now + ttl)), "idle");
}

// Catches: accepting any stream from the current primary, however old its config
#[test]
fn a_stream_from_before_another_primary_took_over_is_refused() {
    let mut net = Net::new(3, 3, CacheConfig::new("c"));
    let decided = net.group.config(id()).unwrap().clone();
    let primary = decided.epoch.primary.clone();
    net.write(1, &put(1)).unwrap();
    assert_eq!(net.copies[1].data.as_ref().unwrap().last_epoch_counter(), Some(decided.epoch.counter));
    // Pretend that this primary also led an earlier epoch, with another primary in between.
    let mut late = decided.clone();
    late.epoch.counter -= 1;
    let open = |stream, config: &Decided| CopyMessage::Open { stream, config: config.clone() };
    net.with(1, |copy, ctx| copy.handle_message(&primary, open(900, &late), ctx));
    assert!(!net.copies[1].follows(&primary, 900), "a stale stream would overwrite later writes");
    net.with(1, |copy, ctx| copy.handle_message(&primary, open(901, &decided), ctx));
    assert!(net.copies[1].follows(&primary, 901));
}

/// Returns the node's last applied write, as a session would record it.
fn last(net: &Net, node: usize) -> Version {
    net.copies[node].end().unwrap().clone()
}

/// Hands the partition back and forth within `pair` until all earlier epochs have left the lineage.
fn hand_back_and_forth(net: &mut Net, pair: [usize; 2]) {
    for round in 0..2 * MAX_LINEAGE {
        let [first, second] = [pair[round % 2], pair[(round + 1) % 2]];
        let wanted = [peer(first), peer(second)];
        (0..net.copies.len()).for_each(|node| net.with(node, |copy, ctx| copy.handle_members(&wanted, ctx)));
        net.wait(500);
        assert!(net.copies[first].serving().is_some(), "round {round}");
    }
    assert_eq!(net.copies[pair[0]].store().lineage().entries().len(), MAX_LINEAGE);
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
    assert!(net.copies[1].serving().is_some(), "the second owner takes over");
    assert_eq!(net.copies[1].covers(&write), Coverage::Yes);
    net.set_view(1, &[0, 1, 2]);
    hand_back_and_forth(&mut net, [0, 1]);
    for node in [0, 1] {
        assert!(net.copies[node].store().lineage().entries()[0].0 > write.epoch, "the epoch is truncated");
        assert_eq!(net.copies[node].covers(&write), Coverage::Yes);
        assert_eq!(net.copies[node].store().len(), 1);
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
    assert_eq!(net.copies[2].store().len(), 1);
    assert_eq!(net.copies[2].covers(&write), Coverage::Lost);
    let later = last(&net, 2);
    assert_eq!(net.copies[2].covers(&later), Coverage::Yes);
    // The answer stays the same after the lineage is truncated.
    net.set_view(2, &[0, 1, 2]);
    hand_back_and_forth(&mut net, [1, 2]);
    for node in [1, 2] {
        assert_eq!(net.copies[node].covers(&write), Coverage::Lost);
        assert_eq!(net.copies[node].covers(&later), Coverage::Yes);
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
    assert_eq!(net.copies[0].covers(&old(0, &dead)), Coverage::Lost);
    assert_eq!(net.copies[0].covers(&old(90, &dead)), Coverage::NotYet);
    let can_prove_lost =
        |net: &mut Net, write: &Version| net.with(0, |copy, ctx| copy.can_prove_lost(write, ctx));
    assert!(!can_prove_lost(&mut net, &old(90, &dead)), "no lease is held");
    let now = net.now;
    net.leases.handle_grant(&peer(1), now, 0, now);
    assert!(can_prove_lost(&mut net, &old(90, &dead)));
    assert!(!can_prove_lost(&mut net, &old(90, &peer(2))), "a live node may have accepted a loss");
    net.without_leader.insert(0);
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
    net.frozen.insert(1);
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
    net.frozen.insert(1);
    let (refused, error) = fill(&mut net, 1000);
    assert_eq!(error, CacheError::Busy, "pending writes may replace records, so the size is unknown");
    assert!((80..=100).contains(&refused), "{refused}");
    net.set_view(0, &[0]);
    net.wait(1000);
    assert_eq!(net.written.len() as u64, refused - 1);
    assert!(net.copies[0].store().bytes() <= 100_000);
    // With no pending writes, the size is known.
    let (_, error) = fill(&mut net, 50_000);
    assert!(matches!(error, CacheError::TooLarge { .. }), "{error}");
}
