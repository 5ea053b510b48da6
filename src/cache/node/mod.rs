//! The sans-IO state machine of one cache shard on one node: its replicas, its peers and its operations in
//! flight.
//!
//! A [`CacheNode`] receives inputs (view changes, link events, messages, timeouts and operations), each with
//! the time since the node's start, and emits effects through `CacheNode::poll_output`. It never reads a
//! clock, draws a random number, opens a socket or starts a task. Replication within a partition is delegated
//! to [`replica`](super::replica), or to `consensus` in a `Strong` cache; this module routes requests to the
//! primaries.
//!
//! ```text
//!   command ─▶ primary here? ─▶ local replica ─▶ Done
//!                   │ no
//!                   ▼ Forward, with the known epoch
//!                primary ─▶ Answer ─▶ Done
//!                any other node ─▶ WrongOwner, with a hint ─▶ the origin retries
//! ```
//!
//! # Invariants
//! * **Only participants own partitions.** A participant is a member of the view that has the cache open with
//!   matching options, as announced by `Hello`, `NotOpen` and `Bye`. Partitions are placed on a
//!   consistent-hash ring of the participants.
//! * **A forwarded operation is never forwarded again**, so it cannot loop. A write or a primary read is
//!   executed only by a serving primary whose epoch is at least the one that the origin knows. Other nodes
//!   respond with a redirect.
//! * **Every operation ends exactly once**, by its deadline, unless it is cancelled. While a partition has no
//!   primary, its operations wait, and are retried with backoff and whenever the partition's state changes.
//! * **A write that is not idempotent is executed at most once.** A lost response leaves a write in doubt.
//!   The origin resends it to the same opening of the cache on the same primary, which deduplicates it by
//!   request ID. If another node has taken over, an idempotent write is executed again there once its first
//!   attempt has expired, and any other write fails with [`Applied::Unknown`](crate::cache::Applied::Unknown).
//!   A repeated delete may not know how many records it removed; it then ends with
//!   [`Uncounted`](crate::cache::CacheError::Uncounted) and its version.
//! * **A primary that steps down** fails its unconfirmed writes with `NotEnoughAcks`. The origin retries the
//!   idempotent ones at the next primary, and reports the error for the others.
//!
//! A `Strong` cache never repeats a write at another primary, because that would break linearizability.
//!
//! # Sharding
//! Partitions are independent of each other, so the driver splits a cache into shards with one lock each. A
//! message about a partition costs work for that partition only. A change of the view, of a link or of a
//! peer's `Hello` visits every partition of the shard.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::config::{CacheConfig, ReadMode, WriteMode};
use super::error::CacheError;
use super::id_map::IdMap;
use super::operation::{Command, Options, ReadCommand, Reply, scope};
use super::partition::PartitionId;
use super::replica::{Budget, CacheEvent, Context, Coverage, Members, Mutation, OwnerState, Rules};
use super::store::Store;
use super::term::{EncodedTerm, Record};
use super::version::Version;
use crate::majority::{Audience, Side, StableView};
use crate::timing::earliest;
use crate::transport::Lane;
use crate::types::{NodeId, Peer};
use crate::wire::capabilities::Capabilities;

mod absences;
mod any_replica;
mod briefings;
mod calls;
mod clocks;
pub mod codec;
mod commands;
mod compat;
mod doubts;
mod effect;
mod expiry;
#[cfg(test)]
mod golden;
mod loads;
mod membership;
mod memory;
pub mod message;
mod peers;
mod pending;
mod placement;
mod quorum;
mod reads;
mod reply_cache;
mod serve;
mod status;
#[cfg(feature = "consensus")]
pub mod strong;
mod tagged;
#[cfg(test)]
mod tests;
mod uses;
mod waivers;

pub use codec::CodecError;
pub use effect::{CacheEffect, PartitionStatus, Readiness, Shard};
pub(crate) use loads::LOAD_LEASE;
pub use message::{CacheMessage, ForwardOptions};
pub(crate) use status::Availability;
pub(crate) use tagged::{Message, Output};

use any_replica::{AnyEffect, AnyMessage, InputContext, Replica};
use commands::ForwardCommand;
use peers::{Hello, Peers};
use pending::PendingTable;
use reply_cache::ReplyCache;
use serve::ForwardedWrite;

/// One shard of a cache on one node. See the [module documentation](self).
///
/// The methods are grouped into getters, inputs (`handle_*`), commands and outputs (`poll_*`).
#[derive(Debug)]
pub struct CacheNode {
    me: Peer,
    config: Arc<CacheConfig>,
    shard: Shard,
    rules: Rules,
    budget: Budget,
    /// The size limit of a forwarded operation or of its response, in bytes.
    max_message: usize,
    seed: u64,
    closed: bool,
    draining: bool,
    /// False under a driver that cannot report the peers' capabilities.
    learns_capabilities: bool,
    peers: Peers,
    stable: StableView,
    side: Side,
    briefings: briefings::Briefings,
    waivers: waivers::Waivers,
    members: Members,
    /// The nodes from which `wanted` was last computed.
    ring: Vec<NodeId>,
    /// One replica per partition of the shard, in ascending order. `wanted` and `alarm_of` use the same
    /// indices.
    replicas: Vec<Replica>,
    /// The owners that the ring assigns to each partition, the preferred primary first.
    wanted: Vec<Vec<Peer>>,
    /// The consensus and lease state. Present only in a `Strong` cache.
    #[cfg(feature = "consensus")]
    strong: Option<Box<strong::Strong>>,
    /// The replicas' timers, as deadline and replica index. A timer is only ever moved to an earlier time,
    /// so it may expire before its replica has anything to do.
    alarms: BTreeSet<(Duration, usize)>,
    /// The deadline under which each replica is listed in `alarms`.
    alarm_of: Vec<Option<Duration>>,
    /// The indices of the replicas that may have effects to poll. May contain duplicates.
    touched: VecDeque<usize>,
    pending: PendingTable,
    /// The pending operations to attempt before the current input returns.
    ready: BTreeSet<u64>,
    /// Other nodes' writes that a local replica is executing, by the local ID that the replica knows.
    forwarded_writes: IdMap<ForwardedWrite>,
    /// The deduplication state for forwarded writes, per origin.
    reply_caches: BTreeMap<Peer, ReplyCache>,
    loads: loads::Loads,
    uses: uses::UseReports,
    /// By replica index, the latest write that was started on this node, which `Local` reads must reflect.
    own_writes: Vec<Option<Version>>,
    clocks: clocks::Clocks,
    expiry: expiry::Expiry,
    memory: memory::Memory,
    /// The last ID assigned to a local or forwarded operation.
    last_id: u64,
    effects: tagged::Outputs,
    /// Set when a [`CacheEffect::Changed`] is due at the end of the current input.
    changed: bool,
    /// The cached result of [`Peers::outvoted`], which every operation checks.
    outvoted: Option<CacheError>,
    /// The time at which `members` last changed.
    members_changed_at: Duration,
}

// Getters.
impl CacheNode {
    /// Creates a shard without any peers. Follow up with [`handle_view`](Self::handle_view), and with
    /// [`handle_peer_up`](Self::handle_peer_up) for each link that is already up.
    ///
    /// `config` must be valid. `seed` determines the retry jitter; equal seeds and inputs produce equal runs.
    /// If the cache is reopened within one incarnation of the node, `now` must be later than at the previous
    /// opening, because it distinguishes the two.
    pub fn new(me: Peer, config: Arc<CacheConfig>, shard: Shard, seed: u64, now: Duration) -> Self {
        // IDs start at 16 times the opening time in microseconds. That counter grows faster than operations
        // arrive, so IDs never collide with those of an earlier opening.
        let opened = u64::try_from(now.as_micros()).unwrap_or(u64::MAX >> 4);
        let shard = Shard { index: shard.index, of: shard.of.max(1) };
        let members = Members::default();
        let (rules, budget) = (Rules::default(), Budget::default());
        let ctx = Context { me: &me, config: &config, now, members: &members, rules, budget: &budget };
        let replicas: Vec<_> = shard.partitions(config.partitions).map(|id| Replica::new(id, ctx)).collect();
        let count = replicas.len();
        #[cfg(feature = "consensus")]
        let strong = (config.write_mode == super::config::WriteMode::Strong).then(|| {
            let member = super::consensus::Member { peer: me.clone(), opening: opened as u32 };
            let expected = config.expected_nodes.unwrap_or(usize::MAX);
            Box::new(strong::Strong::new(member, expected, config.replicas, seed, now))
        });
        Self {
            #[cfg(feature = "consensus")]
            strong,
            peers: Peers::new(me.clone(), shard.of, opened as u32),
            stable: StableView::new(me.clone(), config.loss_grace, !config.require_majority),
            side: Side::default(),
            briefings: briefings::Briefings::default(),
            waivers: waivers::Waivers::default(),
            members,
            ring: Vec::new(),
            replicas,
            wanted: vec![Vec::new(); count],
            alarms: BTreeSet::new(),
            alarm_of: vec![None; count],
            touched: VecDeque::new(),
            pending: PendingTable::default(),
            ready: BTreeSet::new(),
            forwarded_writes: IdMap::default(),
            reply_caches: BTreeMap::new(),
            loads: loads::Loads::new(xxh3_64_with_seed(me.to_string().as_bytes(), seed ^ opened)),
            uses: uses::UseReports::default(),
            own_writes: vec![None; count],
            clocks: clocks::Clocks::new(),
            expiry: expiry::Expiry::default(),
            memory: memory::Memory::default(),
            last_id: opened << 4,
            effects: tagged::Outputs::default(),
            changed: false,
            outvoted: None,
            members_changed_at: Duration::ZERO,
            rules,
            budget,
            max_message: usize::MAX,
            closed: false,
            draining: false,
            learns_capabilities: true,
            me,
            config,
            shard,
            seed,
        }
    }

    /// Sets the state transfer budget, which all shards of the cache on this node share, and the message size
    /// limit in bytes. Operations and responses above the limit fail with [`CacheError::TooLarge`].
    #[must_use]
    pub fn within(mut self, budget: Budget, max_message: usize) -> Self {
        (self.budget, self.max_message) = (budget, max_message);
        self
    }

    /// Sets the protocol rules, so that a mutation test can break one of them.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn with_rules(mut self, rules: Rules) -> Self {
        self.rules = rules;
        #[cfg(feature = "consensus")]
        if let Some(strong) = &mut self.strong {
            strong.set_rules(rules);
        }
        self
    }

    /// Returns the session number that a [`CacheMessage::Replica`] from `peer` must carry to be accepted.
    #[cfg(feature = "testing")]
    pub fn session(&self, peer: &Peer) -> Option<u32> {
        self.peers.session(peer)
    }

    /// Returns the identity of this node.
    pub fn me(&self) -> &Peer {
        &self.me
    }

    /// Returns the configuration of the cache.
    pub fn config(&self) -> &Arc<CacheConfig> {
        &self.config
    }

    /// Returns the set of partitions that this state machine manages.
    pub fn shard(&self) -> Shard {
        self.shard
    }

    /// Returns the local store of a partition and whether the replica is active, or `None` if this node holds
    /// no replica of it.
    pub fn store(&self, partition: PartitionId) -> Option<(&Store, bool)> {
        let replica = self.replica(partition)?;
        (replica.state() != OwnerState::Absent).then(|| (replica.store(), replica.is_active()))
    }

    /// Answers a read immediately, if the read mode and the session allow the local replica to do so, and the
    /// read needs neither a lease nor upgraded peers.
    ///
    /// Returns `None` if the read has to go through [`CacheNode::execute_command`].
    pub(crate) fn try_command(
        &self,
        partition: PartitionId,
        read: &ReadCommand,
        options: &Options,
    ) -> Option<Result<Reply, CacheError>> {
        let (ReadCommand::Basic(_) | ReadCommand::Lookup(_) | ReadCommand::Get(_)) = read else {
            return None;
        };
        let replica = self.readable(partition, options.read_mode, &options.at_least)?;
        Some(self.read_replica(replica, read))
    }

    /// Like [`CacheNode::try_command`] for a lookup by key, the most common read. Returns only the records.
    pub(crate) fn try_lookup(
        &self,
        partition: PartitionId,
        key: &EncodedTerm,
        read_mode: ReadMode,
        at_least: &[Version],
    ) -> Option<Vec<Record>> {
        Some(self.readable(partition, read_mode, at_least)?.store().lookup(key.bytes()))
    }

    /// Returns the local replica if it may answer such a read immediately.
    fn readable(
        &self,
        partition: PartitionId,
        read_mode: ReadMode,
        at_least: &[Version],
    ) -> Option<&Replica> {
        let replica = self.replica(partition)?;
        let may = match read_mode {
            // A `Strong` primary also needs unexpired leases, which cannot be checked without the time.
            ReadMode::Primary => {
                let is_refused = self.config.require_majority && self.members.outside.is_some();
                replica.serving().is_some() && !replica.is_strong() && !is_refused
            }
            ReadMode::Local => {
                replica.serving().is_some()
                    || (replica.is_active() && replica.end() >= self.own_write(partition))
            }
            ReadMode::Quorum => false,
        };
        let covered = matches!(self.covers(replica, at_least), None | Some((Coverage::Yes, _)));
        (may && covered && !self.closed && self.outvoted.is_none()).then_some(replica)
    }

    /// Returns the worst coverage of `writes` by `replica`, with the write concerned. Returns `None` if
    /// `writes` is empty.
    fn covers<'a>(&self, replica: &Replica, writes: &'a [Version]) -> Option<(Coverage, &'a Version)> {
        let ignored = self.rules.breaks(Mutation::TokenIgnored);
        let of = |write: &'a Version| match ignored {
            true => (Coverage::Yes, write),
            false => (replica.covers(write), write),
        };
        let rank = |coverage: &Coverage| match coverage {
            Coverage::Lost => 0,
            Coverage::NotYet => 1,
            Coverage::Yes => 2,
        };
        writes.iter().map(of).min_by_key(|(coverage, _)| rank(coverage))
    }

    /// Returns the index of a partition in `replicas`, or `None` if it is not in this shard.
    fn index_of(&self, partition: PartitionId) -> Option<usize> {
        let index = self.shard.index_of(partition);
        (self.shard.holds(partition) && index < self.replicas.len()).then_some(index)
    }

    /// Returns `true` unless this is a `Strong` cache whose consensus group lacks a leader or its full set of
    /// voters.
    fn is_consensus_healthy(&self) -> bool {
        #[cfg(feature = "consensus")]
        return self.strong.as_ref().is_none_or(|strong| strong.consensus().is_whole());
        #[cfg(not(feature = "consensus"))]
        true
    }

    fn is_strong(&self) -> bool {
        self.config.write_mode == super::config::WriteMode::Strong
    }

    /// Like [`Self::covers`], but reports a missing write as lost if the replica is a `Strong` primary that
    /// is certain to have every acknowledged write.
    fn covers_now<'a>(
        &self,
        replica: &Replica,
        writes: &'a [Version],
        now: Duration,
    ) -> Option<(Coverage, &'a Version)> {
        match self.covers(replica, writes)? {
            (Coverage::NotYet, write) if replica.can_prove_lost(write, self.context(now)) => {
                Some((Coverage::Lost, write))
            }
            known => Some(known),
        }
    }

    /// Returns `true` if the local primary may answer reads now. In a `Strong` cache, this requires valid
    /// leases.
    fn may_read(&self, replica: &Replica, now: Duration) -> bool {
        replica.may_read(self.context(now))
    }

    fn context(&self, now: Duration) -> InputContext<'_> {
        let (me, config, members, rules) = (&self.me, &*self.config, &self.members, self.rules);
        let base = Context { me, config, now, members, rules, budget: &self.budget };
        #[cfg(feature = "consensus")]
        return InputContext { base, strong: self.strong.as_deref() };
        #[cfg(not(feature = "consensus"))]
        InputContext { base }
    }

    fn replica(&self, partition: PartitionId) -> Option<&Replica> {
        self.replicas.get(self.index_of(partition)?)
    }
}

// Inputs.
impl CacheNode {
    /// Handles a change of the scope's committed view. `members` includes this node.
    ///
    /// `settled` is `false` while a newly started node is still discovering its peers. Until then, the node
    /// does not start any partition empty.
    pub fn handle_view(&mut self, members: &[Peer], settled: bool, now: Duration) {
        self.handle_view_and_side(members, settled, Side::default(), now);
    }

    /// Like [`CacheNode::handle_view`], with what the scope knows of a split.
    pub(crate) fn handle_view_and_side(
        &mut self,
        members: &[Peer],
        settled: bool,
        side: Side,
        now: Duration,
    ) {
        if !self.closed && ((side != self.side) | self.peers.handle_view(members, settled)) {
            self.side = side;
            self.members_changed(now);
            self.settle(now);
        }
    }

    /// Handles a link to `peer` coming up. The driver also calls this for every link that is already up when
    /// the cache is opened.
    pub fn handle_peer_up(&mut self, peer: &Peer, now: Duration) {
        if self.closed || *peer == self.me {
            return;
        }
        if let Some(hello) = self.peers.handle_up(peer, &self.config) {
            self.send(peer.clone(), Lane::Control, hello);
            // The scope may count the peer before its `Hello` arrives.
            if self.members.missing.contains(peer) {
                self.await_replicas(peer, now);
                self.notify_replicas(now);
            }
        }
        self.settle(now);
    }

    /// Handles the capabilities of a peer whose link is up. They may arrive before or after its `Hello`.
    pub(crate) fn handle_capabilities(&mut self, peer: &Peer, capabilities: Capabilities, now: Duration) {
        if self.closed || !self.peers.handle_capabilities(peer, capabilities) {
            return;
        }
        self.release_learned(peer, now);
        self.ask_for_clock(peer, now);
        self.share_departures(&Audience::only(peer), now);
        self.members_changed(now);
        self.ready.extend(self.pending.waiting());
        self.changed = true;
        self.settle(now);
    }

    /// Handles the link to `peer` going down. All messages in flight in either direction count as lost.
    pub fn handle_peer_down(&mut self, peer: &Peer, now: Duration) {
        if self.closed {
            return;
        }
        self.clocks.remove(peer);
        self.stable.handle_link_down(peer);
        if self.peers.handle_down(peer, now) {
            self.on_peer_down(peer, now);
        }
        self.members_changed(now);
        self.settle(now);
    }

    /// The part of [`CacheNode::receive`] for the messages that release 0.1.0 knows.
    #[inline(always)]
    fn handle_base(&mut self, from: &Peer, message: CacheMessage, now: Duration) {
        if self.closed || *from == self.me {
            return;
        }
        match message {
            CacheMessage::Hello { terms, shards, life: opening, draining, heard } => {
                self.handle_hello(from, Hello { terms, shards, opening, draining, heard }, now);
            }
            CacheMessage::NotOpen | CacheMessage::Bye => {
                let outcome = self.peers.handle_not_open(from);
                self.apply_peer_update(from, outcome, now);
            }
            CacheMessage::Replica { partition, session, message } => {
                if self.peers.session(from) == Some(session) {
                    if self.peers.handle_session(from) {
                        self.on_peer_up(from, now);
                    }
                    if let Some(index) = self.index_of(partition) {
                        let message = AnyMessage::Plain(message);
                        self.with_replica(index, now, |replica, context| {
                            replica.handle_message(from, message, context)
                        });
                    }
                }
            }
            #[cfg(feature = "consensus")]
            CacheMessage::Strong { session, message } => {
                if self.peers.session(from) == Some(session) {
                    if self.peers.handle_session(from) {
                        self.on_peer_up(from, now);
                    }
                    self.handle_strong(from, message, now);
                }
            }
            CacheMessage::Forward { request, partition, operation, options, epoch } => {
                let command = operation.into();
                self.handle_forward(
                    from,
                    ForwardCommand { request, partition, command, options, epoch, expires_us: None },
                    now,
                );
            }
            CacheMessage::Answer { request, attempt, result } => {
                self.handle_answer(from, request, attempt, result, now);
            }
            CacheMessage::Copy { request, epoch, owners, covers, end, result } => {
                self.handle_read_response(
                    from,
                    request,
                    quorum::ReadResponse { epoch, owners, covers, end, result },
                    now,
                );
            }
            CacheMessage::Nudge { partition, owner } => {
                if self.peers.takes_part(from) {
                    self.catch_up(partition, &owner, now);
                }
            }
        }
        self.settle(now);
    }

    /// Handles the expiry of the deadline that [`CacheNode::poll_timeout`] returned.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.closed {
            return;
        }
        self.handle_expiry_timeout(now);
        self.handle_memory_timeout(now);
        self.handle_uses_timeout(now);
        #[cfg(feature = "consensus")]
        self.strong_timeout(now);
        if self.peers.handle_timeout(now) {
            self.members_changed(now);
        }
        self.expire_absences(now);
        let due: Vec<(Duration, usize)> = self.alarms.range(..=(now, usize::MAX)).copied().collect();
        for (at, index) in due {
            self.alarms.remove(&(at, index));
            self.alarm_of.get_mut(index).map(Option::take);
            self.with_replica(index, now, |replica, context| {
                if replica.poll_timeout().is_some_and(|wanted| wanted <= now) {
                    replica.handle_timeout(context);
                }
            });
        }
        // Process the replicas' results first: their `NotEnoughAcks` is more informative than the plain
        // timeout with which the operation would end below.
        self.settle(now);
        for id in self.pending.due(now) {
            self.handle_wake(id, now);
        }
        self.settle(now);
    }

    /// Passes an input to a replica, and marks the replica so that [`Self::settle`] polls its effects.
    #[inline(always)]
    fn with_replica<R>(
        &mut self,
        index: usize,
        now: Duration,
        input: impl FnOnce(&mut Replica, InputContext<'_>) -> R,
    ) -> Option<R> {
        let result = self.input_replica(index, now, input)?;
        if self.touched.back() != Some(&index) {
            self.touched.push_back(index);
        }
        Some(result)
    }

    /// Passes an input that causes no effect and sets no timer to a replica.
    #[inline(always)]
    fn input_replica<R>(
        &mut self,
        index: usize,
        now: Duration,
        input: impl FnOnce(&mut Replica, InputContext<'_>) -> R,
    ) -> Option<R> {
        let replica = self.replicas.get_mut(index)?;
        let (me, config, members, rules) = (&self.me, &*self.config, &self.members, self.rules);
        let base = Context { me, config, now, members, rules, budget: &self.budget };
        #[cfg(feature = "consensus")]
        let context = InputContext { base, strong: self.strong.as_deref() };
        #[cfg(not(feature = "consensus"))]
        let context = InputContext { base };
        Some(input(replica, context))
    }

    /// Runs to quiescence: processes replica effects, consensus effects and ready operations, in that order
    /// of priority.
    fn settle(&mut self, now: Duration) {
        loop {
            self.expire(now);
            if let Some(index) = self.touched.pop_front() {
                self.process_replica_effects(index, now);
            } else if self.process_strong_effect(now) {
            } else if let Some(id) = self.ready.pop_first() {
                self.attempt(id, now);
            } else {
                break;
            }
        }
        if self.briefings.is_due {
            self.send_briefings();
        }
        if std::mem::take(&mut self.changed) && !self.effects.ends_with_changed() {
            self.effects.push_back(CacheEffect::Changed);
        }
        self.debug_check();
    }

    /// Executes all queued effects of one replica and updates its timer.
    // Not inlined, because its large stack frame would slow down the inputs that touch no replica.
    #[inline(never)]
    fn process_replica_effects(&mut self, index: usize, now: Duration) {
        while let Some(effect) = self.replicas.get_mut(index).and_then(Replica::poll_effect) {
            match effect {
                AnyEffect::Send { to, lane, message } => {
                    let partition = self.partition_at(index);
                    if message.ends_snapshot() {
                        self.uses.forget_snapshot_receiver(index, &to);
                    }
                    // Messages to a peer that is not up are dropped. The replica resynchronizes with the peer
                    // when it comes up.
                    if let Some(session) = self.peers.session_up(&to) {
                        let message = match message {
                            AnyMessage::Plain(message) => {
                                CacheMessage::Replica { partition, session, message }
                            }
                            #[cfg(feature = "consensus")]
                            AnyMessage::Strong(message) => {
                                let message = strong::StrongMessage::Copy { partition, message };
                                CacheMessage::Strong { session, message }
                            }
                        };
                        self.send(to, lane, message);
                    }
                }
                #[cfg(feature = "consensus")]
                AnyEffect::Propose(change) => self.propose(change, now),
                #[cfg(feature = "consensus")]
                AnyEffect::Withdraw(change) => self.withdraw(&change),
                AnyEffect::Written { ticket, result } => self.handle_written(ticket, result, now),
                AnyEffect::Event(mut event) => {
                    if let CacheEvent::Stalled { .. } = event {
                        self.await_owners(index, now);
                    }
                    if let CacheEvent::Conflict { loser, .. } = &mut event {
                        scope::restore_loser(loser, &self.config);
                    }
                    self.effects.push_back(CacheEffect::Event(event));
                }
                AnyEffect::Changed => {
                    self.changed = true;
                    let partition = self.partition_at(index);
                    self.ready.extend(self.pending.waiting_for(partition));
                    if self.replicas.get(index).is_some_and(Replica::is_merging) {
                        // The other side may have invalidated any key.
                        self.loads.invalidate_if(partition, |_| true);
                    }
                    self.report_uses_to_new_owners(index);
                }
            }
        }
        self.expiry.schedule(self.replicas.get(index).and_then(|replica| replica.store().next_deadline()));
        self.account_memory(index, now);
        self.set_alarm(index);
    }

    /// Executes one consensus effect. Returns `false` if there was none.
    fn process_strong_effect(&mut self, now: Duration) -> bool {
        #[cfg(feature = "consensus")]
        return self.process_consensus_effect(now);
        #[cfg(not(feature = "consensus"))]
        {
            let _ = now;
            false
        }
    }

    fn set_alarm(&mut self, index: usize) {
        let Some(wanted) = self.replicas.get(index).and_then(Replica::poll_timeout) else { return };
        let Some(alarm) = self.alarm_of.get_mut(index) else { return };
        if alarm.is_some_and(|at| at <= wanted) {
            return;
        }
        if let Some(old) = alarm.replace(wanted) {
            self.alarms.remove(&(old, index));
        }
        self.alarms.insert((wanted, index));
    }

    /// Returns the partition of the replica at an index.
    fn partition_at(&self, index: usize) -> PartitionId {
        let number = u32::try_from(index).unwrap_or(u32::MAX).saturating_mul(self.shard.of);
        PartitionId::new(number.saturating_add(self.shard.index))
    }
}

// Commands.
impl CacheNode {
    /// Starts an operation on one partition.
    ///
    /// Exactly one [`CacheEffect::Done`] with `ticket` follows, by the deadline at the latest, unless the
    /// operation is cancelled. The caller must use a unique ticket for each operation.
    pub(crate) fn execute_command(
        &mut self,
        ticket: u64,
        partition: PartitionId,
        operation: Command,
        mut options: Options,
        now: Duration,
    ) {
        if self.config.write_mode == WriteMode::Strong {
            options.write_mode = WriteMode::Strong;
        }
        self.expire(now);
        self.begin(ticket, partition, operation, options, now);
        self.settle(now);
    }

    /// Cancels an operation, so that no `Done` follows. A write that has already started may still be
    /// applied.
    pub fn cancel(&mut self, ticket: u64) {
        self.abandon(ticket);
    }

    /// Lets a stalled partition resume with the reachable replicas, or empty if there are none. The operator
    /// thereby accepts the loss of any writes that only the unreachable owners hold.
    ///
    /// # Errors
    /// Returns [`CacheError::NoQuorum`] if this is a `Strong` cache whose consensus group cannot currently
    /// decide. The request then has no effect.
    pub fn accept_loss(&mut self, partition: PartitionId, now: Duration) -> Result<(), CacheError> {
        let index = self.index_of(partition).filter(|_| !self.closed);
        let result = index
            .and_then(|index| self.with_replica(index, now, |replica, context| replica.accept_loss(context)));
        self.settle(now);
        result.unwrap_or(Ok(()))
    }

    /// Starts handing over all partitions. The node keeps serving meanwhile; see [`CacheNode::is_drained`].
    pub fn drain(&mut self, now: Duration) {
        if self.closed || self.draining {
            return;
        }
        self.draining = true;
        for (peer, hello) in self.peers.drain(&self.config) {
            self.send(peer, Lane::Control, hello);
        }
        self.members_changed(now);
        self.settle(now);
    }

    /// Closes the shard: sends `Bye` to all linked peers, fails all pending operations, and ignores later
    /// inputs.
    ///
    /// Data that only this node holds is lost. Call [`CacheNode::drain`] first to keep it.
    pub fn close(&mut self, now: Duration) {
        if self.closed {
            return;
        }
        self.settle(now);
        self.closed = true;
        let linked: Vec<Peer> = self.peers.linked().cloned().collect();
        linked.into_iter().for_each(|peer| self.send(peer, Lane::Control, CacheMessage::Bye));
        self.fail_all();
        self.alarms.clear();
        self.replicas.clear();
        self.clocks.clear();
        self.memory = memory::Memory::default();
        self.effects.push_back(CacheEffect::Changed);
    }
}

// Outputs.
impl CacheNode {
    /// Returns the time, measured from the node's start, at which to call [`CacheNode::handle_timeout`].
    /// Returns `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Duration> {
        if self.closed {
            return None;
        }
        let mut next = earliest(self.alarms.first().map(|(at, _)| *at), self.pending.next_wake());
        next = earliest(next, earliest(self.peers.next_wake(), self.stable.poll_timeout()));
        #[cfg(feature = "consensus")]
        let next = earliest(next, self.strong_wake());
        earliest(next, earliest(self.expiry.wake, earliest(self.memory.wake, self.uses.wake)))
    }
}
