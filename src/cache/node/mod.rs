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
//! # Terms
//! These add to the terms in `cache/mod.rs`.
//!
//! * A write is *in doubt* if its response was lost. The *doubted peer* is the one that may have executed it.
//! * A *briefing* is a participant's report of the participants that it sees and misses.
//! * A *taker* is another participant that is not draining, and so can take this node's partitions.
//! * A read's *session* (`at_least`) lists the caller's earlier writes that the read must reflect. A *session number*
//!   is unrelated: it identifies the openings at both ends of a link.
//!
//! # Invariants
//! * **Only participants own partitions.** A node announces whether it is one by `Hello`, `NotOpen` and `Bye`.
//!   Partitions are placed on a consistent-hash ring of the participants.
//! * **A forwarded operation is never forwarded again**, so it cannot loop. A write or a primary read is
//!   executed only by a serving primary whose epoch is at least the one that the origin knows. Other nodes
//!   respond with a redirect. A primary that is handing over does so once its successor can serve.
//! * **Every operation ends exactly once**, by its deadline, unless it is cancelled. While a partition has no
//!   primary, its operations wait, and are retried with backoff and whenever the partition's state changes.
//! * **A write takes effect at most once.** A lost response leaves a write in doubt. The origin resends it to the same
//!   opening of the cache on the same primary, which deduplicates it by request ID. If another node has taken over, the
//!   origin *repeats* the write there once its first attempt has expired. That primary knows from its
//!   [`CallResults`](super::replica::CallResults) whether its history has the call.
//! * **A primary that steps down** fails its unconfirmed writes with `NotEnoughAcks`. The origin repeats them too.
//!
//! No call is tracked beside a node of release 0.2.0. A repeat is then executed again, so only idempotent writes are
//! repeated, and a delete may end with [`Uncounted`](crate::cache::CacheError::Uncounted).
//!
//! A `Strong` cache never repeats a write at another primary, because that would break linearizability.
//!
//! # Parts
//! `CacheNode` passes each input to the parts that it concerns, and each part guards its own state.
//!
//! | part | state |
//! |---|---|
//! | `Membership` | the handshakes, the participants, their departures and the side of a split |
//! | `Replicas` | the replicas with their placement and timers, and the consensus group of a `Strong` cache |
//! | `Outbox` | the outputs, and the peers' clocks for the deadlines in them |
//! | `ReadLease` | the time until which the primaries may answer from their own records |
//! | `Calls` | the operations that have started on this node |
//! | `Server` | the operations that other nodes have forwarded |
//! | `Expiry`, `Memory`, `UseReports` | the expiry and eviction of records |
//!
//! The first four are grouped in `Shared`, which the others borrow for each input. `StrongDispatch` passes the
//! inputs on to the consensus group.
//!
//! # Sharding
//! Partitions are independent of each other, so the driver splits a cache into shards with one lock each. A
//! message about a partition costs work for that partition only. A change of the view, of a link or of a
//! peer's `Hello` visits every partition of the shard.

use std::sync::Arc;
use std::time::Duration;

use super::config::{CacheConfig, ReadMode, WriteMode};
use super::error::CacheError;
use super::kind::CacheKind;
use super::legacy_log::eviction::{Histogram, Level};
use super::operation::{Command, Options, ReadCommand, Reply, scope};
use super::partition::PartitionId;
use super::replica::{Budget, CacheEvent, Coverage, OwnerState, ReplicaEffect, ReplicaMessage, Rules};
use super::store::Store;
use super::term::{EncodedTerm, Record};
use super::version::Version;
use crate::config::Zone;
use crate::majority::{Audience, Side};
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::Peer;

mod any_replica;
mod briefings;
mod calls;
mod clocks;
pub(crate) mod codec;
mod commands;
mod deferred;
mod effect;
mod expiry;
mod first_backup;
mod first_epochs;
mod foundings;
mod history_usage;
mod loads;
mod log_memory;
mod logs;
mod membership;
mod memory;
pub(crate) mod message;
mod outbox;
mod peers;
mod placement;
mod quorum;
mod read_lease;
mod replacements;
mod replicas;
mod reply_cache;
mod serve;
mod settings;
mod shared;
mod status;
#[cfg(feature = "consensus")]
pub(crate) mod strong;
#[cfg_attr(not(feature = "consensus"), path = "strong_disabled.rs")]
mod strong_dispatch;
mod tagged;
#[cfg(test)]
mod tests;
mod told_configs;
mod transfer_credit;
mod uses;
mod waivers;

pub(crate) use effect::{CacheEffect, Shard};
pub use effect::{PartitionStatus, Readiness};
pub(crate) use loads::LOAD_LEASE;
pub(crate) use log_memory::{KEY_REFUSAL, LogUsage};
pub(crate) use message::CacheMessage;
#[cfg(test)]
pub(crate) use message::ForwardOptions;
#[cfg(feature = "testing")]
pub(crate) use peers::marked;
pub(crate) use read_lease::{LeaseTerms, Renewals, needs_lease};
pub(crate) use status::Availability;
pub(crate) use tagged::{BallotMessage, CallResultsMessage, Message, Output, PurgedMessage};

use any_replica::Replica;
use calls::Calls;
use commands::ForwardCommand;
use expiry::Expiry;
use log_memory::LogMemory;
use memory::Memory;
use peers::{Hello, PeerUpdate};
use quorum::ReadResponse;
use read_lease::ReadLease;
use serve::Server;
use settings::Settings;
use shared::Shared;
use strong_dispatch::StrongDispatch;
use uses::UseReports;

/// One shard of a cache on one node. See the [module documentation](self).
///
/// The methods are grouped into getters, inputs (`handle_*`), commands and outputs (`poll_*`). The reports
/// of its state are in `status.rs`.
#[derive(Debug)]
pub(crate) struct CacheNode {
    shared: Shared,
    calls: Calls,
    server: Server,
    expiry: Expiry,
    memory: Memory,
    log_memory: LogMemory,
    uses: UseReports,
    closed: bool,
}

// Getters.
impl CacheNode {
    /// Creates a shard without any peers. Follow up with [`handle_view`](Self::handle_view), and with
    /// `handle_peer_up` for each link that is already up.
    ///
    /// `config` must be valid. `seed` determines the retry jitter; equal seeds and inputs produce equal runs.
    /// If the cache is reopened within one incarnation of the node, `now` must be later than at the previous
    /// opening, because it distinguishes the two.
    pub(crate) fn new(me: Peer, config: Arc<CacheConfig>, shard: Shard, seed: u64, now: Duration) -> Self {
        let shard = Shard { index: shard.index, of: shard.of.max(1) };
        let settings = Settings {
            me,
            kind: CacheKind::of(&config.name),
            config,
            shard,
            rules: Rules::default(),
            budget: Budget::default(),
            max_message: usize::MAX,
        };
        let shared = Shared::new(settings, seed, now);
        Self {
            calls: Calls::new(&shared, seed),
            shared,
            server: Server::default(),
            expiry: Expiry::default(),
            memory: Memory::default(),
            log_memory: LogMemory::default(),
            uses: UseReports::default(),
            closed: false,
        }
    }

    /// Sets the state transfer budget, which all shards of the cache on this node share, and the message size
    /// limit in bytes. Operations and responses above the limit fail with [`CacheError::TooLarge`].
    #[must_use]
    pub(crate) fn within(mut self, budget: Budget, max_message: usize) -> Self {
        self.shared.settings.budget = budget;
        self.shared.settings.max_message = max_message;
        self
    }

    /// Makes the primaries read under a [lease](read_lease), if the cache refuses calls in a minority. The driver must
    /// then call [`CacheNode::update_lease`], and check [`CacheNode::has_lease`] for a direct read.
    #[must_use]
    pub(crate) fn with_read_lease(mut self) -> Self {
        let settings = &self.shared.settings;
        // A `Strong` cache has leases of its own.
        self.shared.lease = ReadLease::new(settings.config.needs_majority() && !settings.is_strong());
        self
    }

    /// Sets the protocol rules, so that a mutation test can break one of them.
    #[cfg(feature = "testing")]
    #[must_use]
    pub(crate) fn with_rules(mut self, rules: Rules) -> Self {
        self.shared.settings.rules = rules;
        self.strong(Duration::ZERO).handle_rules();
        self
    }

    /// Returns the session number that a [`CacheMessage::Replica`] from `peer` must carry to be accepted.
    #[cfg(feature = "testing")]
    pub(crate) fn session(&self, peer: &Peer) -> Option<u32> {
        self.shared.peers().session(peer)
    }

    /// Returns the identity of this node.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn me(&self) -> &Peer {
        &self.shared.settings.me
    }

    /// Returns the configuration of the cache.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn config(&self) -> &Arc<CacheConfig> {
        &self.shared.settings.config
    }

    /// Returns the local store of a partition and whether the replica is active, or `None` if this node holds
    /// no replica of it.
    pub(crate) fn store(&self, partition: PartitionId) -> Option<(&Store, bool)> {
        let replica = self.shared.replicas.of(partition)?;
        if replica.state() == OwnerState::Absent {
            return None;
        }
        Some((replica.store(), replica.is_active()))
    }

    /// Returns the store of a partition that this node serves.
    #[cfg(feature = "history")]
    pub(crate) fn served_store(&self, partition: PartitionId) -> Option<&Store> {
        self.shared
            .replicas
            .of(partition)
            .filter(|replica| replica.serving().is_some())
            .map(|replica| replica.store())
    }

    /// Like [`CacheNode::served_store`], for a caller that takes its record of changes.
    #[cfg(feature = "history")]
    pub(crate) fn served_store_mut(&mut self, partition: PartitionId) -> Option<&mut Store> {
        let index = self.shared.replicas.index_of(partition)?;
        self.shared.replicas.get_mut(index).filter(|replica| replica.serving().is_some())?.store_mut()
    }

    /// Answers a read immediately, if the read mode and the session allow the local replica to do so, and the
    /// read is a lookup or a basic operation.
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
        Some(self.shared.read_replica(replica, read))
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
        let shared = &self.shared;
        let replica = shared.replicas.of(partition)?;
        let mode_allows = match read_mode {
            // A `Strong` primary also needs unexpired leases, which cannot be checked without the time.
            ReadMode::Primary => {
                let is_refused = shared.settings.config.needs_majority()
                    && shared.participants().side.shortfall_in_cache_or_scope.is_some();
                replica.serving().is_some() && !replica.is_strong() && !is_refused
            }
            ReadMode::Local => {
                replica.serving().is_some()
                    || (replica.is_active() && replica.end() >= self.calls.own_write(partition, shared))
            }
            ReadMode::Quorum => false,
        };
        let covered = matches!(shared.covers(replica, at_least), None | Some((Coverage::Yes, _)));
        if mode_allows && covered && !self.closed && shared.membership.outvoted().is_none() {
            Some(replica)
        } else {
            None
        }
    }

    /// Returns `true` if any record may have a time to live. A direct read, such as `try_lookup`, must then be preceded
    /// by [`CacheNode::expire`].
    pub(crate) fn has_deadlines(&self) -> bool {
        self.expiry.has_deadlines()
    }

    /// Returns `true` if the result of a direct read, such as `try_lookup`, may be used. Calls `now` only if that
    /// depends on the time.
    #[inline]
    pub(crate) fn has_lease(&self, read_mode: ReadMode, now: impl FnOnce() -> Duration) -> bool {
        read_mode != ReadMode::Primary || self.shared.lease.covers(now)
    }

    /// Returns `true` while an operation waits for a peer's answer, which [`CacheNode::handle_renewal`] must report.
    pub(crate) fn awaits_renewal(&self) -> bool {
        self.shared.lease.is_awaited()
    }

    /// Returns `true` if [`CacheNode::update_lease`] is due. Check it after every input and command.
    #[inline]
    pub(crate) fn is_lease_update_due(&self) -> bool {
        self.shared.lease.is_update_due()
    }
}

// Inputs.
impl CacheNode {
    /// Handles a change of the scope's committed view. `members` includes this node.
    ///
    /// `settled` is `false` while a newly started node is still discovering its peers. Until then, the node
    /// does not start any partition empty.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn handle_view(&mut self, members: &[Peer], settled: bool, now: Duration) {
        self.handle_view_and_side(members, settled, Side::default(), now);
    }

    /// Like [`CacheNode::handle_view`], and also records whether this node is in the majority of the scope, and which
    /// nodes are absent.
    pub(crate) fn handle_view_and_side(
        &mut self,
        members: &[Peer],
        settled: bool,
        side: Side,
        now: Duration,
    ) {
        if !self.closed && self.shared.membership.handle_view(members, settled, side) {
            self.members_changed(now);
            self.run_to_quiescence(now);
        }
    }

    /// Handles a link to `peer`, which is in `zone`, coming up. The driver also calls this for every link that is
    /// already up when the cache is opened.
    pub(crate) fn handle_peer_up(&mut self, peer: &Peer, zone: Option<&Zone>, now: Duration) {
        let shared = &mut self.shared;
        if self.closed || *peer == shared.settings.me {
            return;
        }
        if let Some(hello) = shared.membership.peers_mut().handle_up(peer, zone, &shared.settings.config) {
            shared.send(peer.clone(), Lane::Control, hello);
            StrongDispatch::new(shared, now).handle_link_up(peer);
            // The scope may count the peer before its `Hello` arrives.
            if shared.participants().departed.missing.contains(peer) {
                shared.membership.await_replicas(peer, &shared.settings.config, now);
                self.refresh_if_stale(now);
                self.shared.notify_replicas(now);
            }
            // The peer may be about to join, or be a member that has had no link.
            self.shared.membership.refresh_soon(now);
        }
        self.run_to_quiescence(now);
    }

    /// Records that `peer` is of release 0.2.0, which knows no tracked calls. Call it right before
    /// [`CacheNode::handle_peer_up`].
    pub(crate) fn handle_older_release(&mut self, peer: &Peer) {
        self.shared.membership.peers_mut().handle_older_release(peer);
        self.calls.stop_tracking(&mut self.shared);
    }

    /// Records the zone of this node, before its first view.
    pub(crate) fn set_zone(&mut self, zone: Option<&Zone>) {
        self.shared.membership.peers_mut().set_zone(zone);
    }

    /// Handles the link to `peer` going down. All messages in flight in either direction count as lost.
    pub(crate) fn handle_peer_down(&mut self, peer: &Peer, now: Duration) {
        if self.closed {
            return;
        }
        self.refresh_if_stale(now);
        self.shared.outbox.forget_clock(peer);
        self.shared.lease.handle_peer_down(peer);
        if self.shared.membership.handle_link_down(peer, now) {
            self.on_peer_down(peer, now);
        }
        self.members_changed(now);
        self.run_to_quiescence(now);
    }

    /// Handles a message from a peer whose link is up.
    #[inline(always)]
    pub(crate) fn receive(&mut self, from: &Peer, message: Message, now: Duration) {
        self.expire(now);
        if self.closed {
            return;
        }
        if self.shared.membership.is_stale() && message.may_change_owners() {
            self.members_changed(now);
            self.run_to_quiescence(now);
        }
        match message {
            Message::Base(message) => self.handle_base(from, message, now),
            Message::Ballot(body) => {
                let BallotMessage { departures, ballot } = *body;
                if self.shared.membership.handle_ballot(from, departures, ballot, &self.shared.settings, now)
                {
                    self.shared.membership.refresh_soon(now);
                }
            }
            #[cfg(feature = "consensus")]
            Message::Group(message) => {
                if self.strong(now).handle_group_message(from, message) {
                    self.run_to_quiescence(now);
                }
            }
            Message::Briefing(briefing) => {
                if self.shared.peers().can_answer(from) {
                    self.shared.lease.handle_briefing(from);
                }
                if self.shared.membership.handle_briefing(from, *briefing, now) {
                    self.members_changed(now);
                    self.run_to_quiescence(now);
                }
            }
            Message::Founding(report) => {
                self.shared.membership.handle_founding(from, *report);
                self.shared.membership.refresh_soon(now);
            }
            Message::Purged(body) => {
                let PurgedMessage { partition, session, keys } = *body;
                if let Some(replica) = self.snapshot_receiver(from, partition, session) {
                    replica.handle_purged_keys(from, keys);
                }
            }
            Message::CallResults(body) => {
                let CallResultsMessage { partition, session, results } = *body;
                if let Some(replica) = self.snapshot_receiver(from, partition, session) {
                    replica.handle_call_results(from, results, now);
                }
            }
            Message::ConfigDigest(digest) => self.shared.membership.handle_digest(from, digest),
            Message::Clock(clock) => self.shared.outbox.handle_clock(from, clock, now),
            Message::Evict(answer) => {
                self.memory.handle_evict(&answer, now, &mut self.shared, &mut self.uses);
                self.run_to_quiescence(now);
            }
            Message::Shrink(request) => {
                self.memory.handle_shrink(from, &request, now, &mut self.shared);
                self.run_to_quiescence(now);
            }
            Message::Trim(request) => {
                self.memory.handle_trim(from, &request, now, &mut self.shared);
                self.run_to_quiescence(now);
            }
            Message::LogRequest(request) => {
                if self.shared.peers().takes_part(from) {
                    self.log_memory.handle_request(request, now, &mut self.shared);
                    self.run_to_quiescence(now);
                }
            }
            Message::Uses(report) => self.uses.handle_report(from, &report, now, &mut self.shared),
            Message::Command(forward) => {
                if *from != self.shared.settings.me {
                    self.server.handle_forward(from, forward, now, &mut self.shared);
                    self.run_to_quiescence(now);
                }
            }
        }
    }

    /// Returns the replica to which a message beside a snapshot's chunks is addressed, unless its session has ended.
    fn snapshot_receiver(
        &mut self,
        from: &Peer,
        partition: PartitionId,
        session: u32,
    ) -> Option<&mut super::replica::Replica> {
        if self.shared.peers().session_up(from) != Some(session) {
            return None;
        }
        let index = self.shared.replicas.index_of(partition)?;
        match self.shared.replicas.get_mut(index)? {
            Replica::Plain(replica) => Some(replica),
            #[cfg(feature = "consensus")]
            Replica::Strong(_) => None,
        }
    }

    /// The part of [`CacheNode::receive`] for a [`CacheMessage`].
    #[inline(always)]
    fn handle_base(&mut self, from: &Peer, message: CacheMessage, now: Duration) {
        if *from == self.shared.settings.me {
            return;
        }
        match message {
            CacheMessage::Hello { terms, shards, life: opening, draining, heard } => {
                let hello = Hello { terms, shards, opening, draining, heard };
                if self.shared.membership.hold_hello(from, &hello, &self.shared.settings) {
                    self.shared.membership.peers_mut().handle_held_hello(from);
                    self.shared.membership.refresh_soon(now);
                } else {
                    self.handle_hello(from, hello, now);
                }
            }
            CacheMessage::NotOpen | CacheMessage::Bye => {
                let update = self.shared.membership.handle_not_open(from);
                self.apply_peer_update(from, update, now);
            }
            CacheMessage::Replica { partition, session, message } => {
                if self.accept_session(from, session, now)
                    && let Some(index) = self.shared.replicas.index_of(partition)
                {
                    self.shared.with_replica(index, now, |replica, context| {
                        replica.handle_message(from, message, context)
                    });
                }
            }
            #[cfg(feature = "consensus")]
            CacheMessage::Strong { session, message } => {
                if self.accept_session(from, session, now) {
                    StrongDispatch::new(&mut self.shared, now).handle_message(from, message, &mut self.calls);
                }
            }
            CacheMessage::Forward { request, partition, operation, options, epoch } => {
                let command = operation.into();
                let forward = ForwardCommand {
                    request,
                    partition,
                    command,
                    options,
                    epoch,
                    expires_us: None,
                    call: None,
                };
                self.server.handle_forward(from, forward, now, &mut self.shared);
            }
            CacheMessage::Answer { request, attempt, result } => {
                self.calls.handle_answer(from, request, attempt, result, now, &mut self.shared);
            }
            CacheMessage::Copy { request, epoch, owners, covers, end, result } => {
                let response = ReadResponse { epoch, owners, covers, end, result };
                self.calls.handle_read_response(from, request, response, now, &mut self.shared);
            }
            CacheMessage::Nudge { partition, owner } => {
                if self.shared.peers().takes_part(from) {
                    self.shared.catch_up(partition, &owner, now);
                }
            }
        }
        self.run_to_quiescence(now);
    }

    /// Returns `true` if a message with this session number is for the current openings of the cache on both nodes.
    /// Such a message also completes the handshake.
    #[inline(always)]
    fn accept_session(&mut self, from: &Peer, session: u32, now: Duration) -> bool {
        let Some(came_up) = self.shared.membership.peers_mut().handle_session(from, session) else {
            return false;
        };
        if came_up {
            self.on_peer_up(from, now);
        }
        true
    }

    #[inline]
    fn strong(&mut self, now: Duration) -> StrongDispatch<'_> {
        StrongDispatch::new(&mut self.shared, now)
    }

    /// Handles a `Forward` that the driver dropped because the send queue to `to` was full.
    pub(crate) fn not_sent(&mut self, to: &Peer, request: u64, now: Duration) {
        self.calls.not_sent(to, request, now, &mut self.shared);
        self.run_to_quiescence(now);
    }

    /// Handles new answers in the node's [`Renewals`].
    pub(crate) fn handle_renewal(&mut self) {
        self.shared.lease.handle_answers();
    }

    /// Records for how long the machine has been suspended so far, which the read lease counts too.
    #[inline]
    pub(crate) fn handle_suspensions(&mut self, total: Duration) {
        self.shared.lease.handle_suspensions(total);
    }

    /// Extends the lease as far as `renewals` allow. Returns `true` if [`CacheNode::resume_operations`] must follow.
    pub(crate) fn update_lease(&mut self, renewals: &mut Renewals, now: Duration) -> bool {
        let Shared { settings, membership, lease, .. } = &mut self.shared;
        lease.update(renewals, &settings.me, &membership.participants().side.voters, now)
    }

    /// Attempts the operations that have waited for the lease.
    pub(crate) fn resume_operations(&mut self, now: Duration) {
        if self.closed {
            return;
        }
        self.expire(now);
        for index in 0..self.shared.replicas.len() {
            self.server.resume(index, now, &mut self.shared);
        }
        self.calls.retry_all();
        self.run_to_quiescence(now);
    }

    /// Handles the expiry of the deadline that [`CacheNode::poll_timeout`] returned.
    pub(crate) fn handle_timeout(&mut self, now: Duration) {
        if self.closed {
            return;
        }
        self.expire(now);
        self.refresh_if_stale(now);
        self.expiry.handle_timeout(now);
        self.memory.handle_timeout(now, &mut self.shared, &mut self.uses);
        self.log_memory.handle_timeout(now, &mut self.shared);
        self.uses.handle_timeout(now, &mut self.shared);
        self.strong(now).handle_timeout();
        if self.shared.membership.handle_timeout(now) {
            self.members_changed(now);
        }
        if self.shared.membership.stable().poll_timeout().is_some_and(|due| due <= now) {
            self.members_changed(now);
            // `is_drained` may have become true with this timeout, so let the driver check it again.
            if self.shared.peers().has_begun_drain() {
                self.shared.outbox.mark_changed();
            }
        }
        let (membership, mut ctx) = self.shared.membership_mut(now);
        membership.send_digests(&mut ctx);
        let base = self.shared.settings.context(self.shared.membership.participants(), now);
        self.shared.replicas.handle_timeout(base);
        // Process the replicas' results first: their `NotEnoughAcks` is more informative than the plain
        // timeout with which the operation would end below.
        self.run_to_quiescence(now);
        self.server.handle_timeout(now, &mut self.shared);
        self.calls.handle_timeout(now, &mut self.shared);
        self.run_to_quiescence(now);
    }
}

// Passing a change among the peers on to all parts.
impl CacheNode {
    /// Handles a `Hello` that is not held back.
    fn handle_hello(&mut self, from: &Peer, hello: Hello, now: Duration) {
        if self.shared.peers().must_follow(from, &hello) {
            self.adopt_log_format();
            // The sender may have been the last to adopt it, so that the imports can begin.
            self.shared.outbox.mark_changed();
        }
        let update =
            self.shared.membership.peers_mut().handle_hello(from, hello, &self.shared.settings.config);
        self.apply_peer_update(from, update, now);
    }

    /// Acts on a change of a peer's handshake state.
    fn apply_peer_update(&mut self, peer: &Peer, update: PeerUpdate, now: Duration) {
        if let Some(reply) = update.reply {
            self.shared.send(peer.clone(), Lane::Control, reply);
        }
        if let Some(error) = update.mismatch {
            self.shared.outbox.push(CacheEffect::Event(CacheEvent::Disagrees { error }));
        }
        let mut unaware = None;
        if update.ended {
            unaware = Some(self.shared.membership.handle_goodbye(peer, now));
        }
        if update.down {
            self.on_peer_down(peer, now);
        }
        if (update.changed || update.up) && self.shared.peers().can_answer(peer) {
            self.shared.membership.await_replicas(peer, &self.shared.settings.config, now);
        }
        // Greetings that are released together share one refresh.
        let is_in_batch = self.shared.membership.has_released_hellos() && !update.up;
        if update.down || (update.changed && !is_in_batch) {
            self.members_changed(now);
        } else if update.changed || update.up {
            self.shared.membership.refresh_soon(now);
        }
        // A node that has never met the peer may have to take over one of its partitions.
        if let Some(audience) = unaware {
            self.share_departures(&audience, now);
        }
        if update.up {
            self.on_peer_up(peer, now);
        }
    }

    /// Notifies the replicas that the handshake with `peer` is complete, and retries the waiting operations.
    fn on_peer_up(&mut self, peer: &Peer, now: Duration) {
        let shared = &mut self.shared;
        shared.membership.handle_peer_up(peer, now);
        // Forwarded writes expire on the peer's clock, except those of a `Strong` cache. So do a history's records.
        if !shared.settings.is_strong() {
            shared.outbox.track_clock(peer, now);
        }
        self.share_departures(&Audience::only(peer), now);
        self.strong(now).handle_peer_up(peer);
        self.shared.with_each_replica(now, |replica, context| replica.handle_peer_up(peer, context));
        self.retry_calls_and_notify();
    }

    /// Notifies the replicas and the pending operations that all messages in flight to or from `peer` are
    /// lost.
    fn on_peer_down(&mut self, peer: &Peer, now: Duration) {
        self.shared.membership.handle_peer_down(peer);
        self.shared.lease.handle_peer_down(peer);
        self.shared.outbox.forget_clock(peer);
        self.uses.forget_peer(peer);
        self.strong(now).handle_peer_down(peer);
        self.shared.with_each_replica(now, |replica, context| replica.handle_peer_down(peer, context));
        self.server.handle_peer_down(peer);
        self.calls.lose_peer(peer, now, &mut self.shared);
        self.shared.outbox.mark_changed();
    }

    /// Lets the inputs that wait for a refresh take effect.
    #[inline]
    fn refresh_if_stale(&mut self, now: Duration) {
        if self.shared.membership.is_stale() && !self.closed {
            self.members_changed(now);
        }
    }

    /// Recomputes the participants. If they changed, recomputes the placement and notifies every replica.
    fn members_changed(&mut self, now: Duration) {
        let (membership, mut ctx) = self.shared.membership_mut(now);
        let changes = membership.refresh(&mut ctx);
        if changes.outvoted {
            self.retry_calls_and_notify();
        }
        self.strong(now).handle_members();
        if self.is_log_format_due() {
            self.adopt_log_format();
        }
        if !changes.participants {
            return;
        }
        let shared = &mut self.shared;
        shared.lease.reset();
        if shared.replicas.place_on_ring(shared.membership.participants()) {
            self.log_memory.handle_ring_change(now, shared);
        }
        shared.notify_replicas(now);
        self.calls.lose_departed_peers(now, shared);
        self.server.expire_reply_caches(now);
        self.retry_calls_and_notify();
    }

    /// Tells the peers of `audience` which former participants have left, because they may have to take over those
    /// nodes' partitions.
    fn share_departures(&mut self, audience: &Audience, now: Duration) {
        let (membership, mut ctx) = self.shared.membership_mut(now);
        membership.share_departures(audience, &mut ctx);
    }

    /// Retries all waiting operations, and tells the driver that the status may have changed.
    fn retry_calls_and_notify(&mut self) {
        self.calls.retry_all();
        self.shared.outbox.mark_changed();
    }
}

// Executing the consequences of an input.
impl CacheNode {
    /// Processes replica effects, consensus effects and ready operations, in that order of priority, until none is
    /// left.
    fn run_to_quiescence(&mut self, now: Duration) {
        loop {
            self.expire(now);
            if let Some(index) = self.shared.replicas.pop_touched() {
                self.process_replica_effects(index, now);
                continue;
            }
            if self.strong(now).step() {
                continue;
            }
            if self.advance_meeting(now) {
                continue;
            }
            let Some(id) = self.calls.pop_ready() else { break };
            self.calls.attempt(id, now, &mut self.shared);
        }
        if self.shared.membership.owes_briefings() && !self.closed {
            let (membership, mut ctx) = self.shared.membership_mut(now);
            membership.send_briefings(&mut ctx);
        }
        self.shared.outbox.flush_changed();
        self.debug_check();
    }

    /// Handles each `Hello` that is no longer held back, or tells the peers that all partitions have got ahead of a
    /// younger cluster. Returns `false` if neither is due.
    #[inline]
    fn advance_meeting(&mut self, now: Duration) -> bool {
        if self.closed {
            return false;
        }
        if self.shared.membership.has_released_hellos() {
            while let Some((peer, hello)) = self.shared.membership.poll_hello() {
                self.handle_hello(&peer, hello, now);
            }
            self.refresh_if_stale(now);
            return true;
        }
        let has_overtaken = self.shared.membership.has_just_overtaken(&self.shared.replicas);
        if has_overtaken {
            self.members_changed(now);
        }
        has_overtaken
    }

    /// Executes all queued effects of one replica and updates its timer.
    // Not inlined, because its large stack frame would slow down the inputs that touch no replica.
    #[inline(never)]
    fn process_replica_effects(&mut self, index: usize, now: Duration) {
        while let Some(effect) = self.shared.replicas.get_mut(index).and_then(Replica::poll_effect) {
            match effect {
                ReplicaEffect::Send { to, lane, mut message } => {
                    if let ReplicaMessage::Append { calls, .. } = &mut message
                        && self.shared.peers().is_of_older_release(&to)
                    {
                        calls.clear();
                    }
                    if matches!(message, ReplicaMessage::SnapshotChunk { last: true, .. }) {
                        self.uses.forget_snapshot_receiver(index, &to);
                    }
                    // Messages to a peer that is not up are dropped. The replica resynchronizes with the peer
                    // when it comes up.
                    if let Some(session) = self.shared.peers().session_up(&to) {
                        let partition = self.shared.replicas.partition_at(index);
                        self.shared.send(to, lane, CacheMessage::Replica { partition, session, message });
                    }
                }
                ReplicaEffect::SendPurged { to, keys } => {
                    if let Some(session) = self.shared.peers().session_up(&to) {
                        let partition = self.shared.replicas.partition_at(index);
                        let message = Box::new(PurgedMessage { partition, session, keys });
                        self.shared.send(to, Lane::Bulk, Message::Purged(message));
                    }
                }
                ReplicaEffect::SendCallResults { to, results } => {
                    if let Some(session) = self.shared.peers().session_up(&to)
                        && !self.shared.peers().is_of_older_release(&to)
                    {
                        let partition = self.shared.replicas.partition_at(index);
                        let message = Box::new(CallResultsMessage { partition, session, results });
                        self.shared.send(to, Lane::Bulk, Message::CallResults(message));
                    }
                }
                #[cfg(feature = "consensus")]
                ReplicaEffect::Strong(effect) => {
                    StrongDispatch::new(&mut self.shared, now).execute(index, effect, &mut self.uses);
                }
                ReplicaEffect::Written { ticket: id, result } => match self.calls.partition_of(id) {
                    Some(partition) => {
                        self.calls.handle_written(id, partition, result, now, &mut self.shared)
                    }
                    None => self.server.finish_forwarded_write(id, result, now, &mut self.shared),
                },
                ReplicaEffect::Event(event) => self.publish_event(index, event, now),
                ReplicaEffect::Changed => self.on_replica_changed(index, now),
            }
        }
        let next_deadline =
            self.shared.replicas.get(index).and_then(|replica| replica.store().next_deadline());
        self.expiry.schedule(next_deadline);
        self.memory.account(index, now, &mut self.shared, &mut self.uses);
        self.log_memory.account(index, now, &self.shared);
        self.shared.replicas.set_alarm(index);
        self.server.resume(index, now, &mut self.shared);
    }

    /// Passes an event of the replica at `index` on to the application.
    fn publish_event(&mut self, index: usize, mut event: CacheEvent, now: Duration) {
        let shared = &mut self.shared;
        if let CacheEvent::Stalled { .. } = event
            && let Some(stalled) = shared.replicas.get(index).and_then(Replica::config)
        {
            shared.membership.await_owners(stalled, shared.settings.config.loss_policy, now);
        }
        if let CacheEvent::Conflict { loser, .. } = &mut event {
            scope::restore_loser(loser, &shared.settings.config);
        }
        shared.outbox.push(CacheEffect::Event(event));
    }

    /// Handles a possible change of a partition's primary, owners or state.
    fn on_replica_changed(&mut self, index: usize, now: Duration) {
        let shared = &mut self.shared;
        shared.membership.handle_replica_change(now);
        shared.outbox.mark_changed();
        let partition = shared.replicas.partition_at(index);
        self.calls.retry_partition(partition);
        if shared.replicas.get(index).is_some_and(Replica::is_merging) {
            // The other side of the split may have invalidated any key.
            shared.invalidate_loads(partition);
        }
        self.uses.report_to_new_owners(index, shared);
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
        if self.shared.settings.is_strong() {
            options.write_mode = WriteMode::Strong;
        }
        self.expire(now);
        if self.closed {
            self.shared.outbox.push(CacheEffect::Done { ticket, result: Err(CacheError::Stopped) });
        } else {
            self.calls.begin(ticket, partition, operation, options, now, &mut self.shared);
        }
        self.run_to_quiescence(now);
    }

    /// Cancels an operation, so that no `Done` follows. A write that has already started may still be
    /// applied.
    pub(crate) fn cancel(&mut self, ticket: u64) {
        self.calls.abandon(ticket, &mut self.shared);
    }

    /// Removes the records whose deadline has passed. This produces no output, and the timer that is already
    /// set covers its consequences.
    #[inline]
    pub(crate) fn expire(&mut self, now: Duration) {
        self.shared.outbox.set_time(now);
        self.expiry.expire(now, &mut self.shared);
    }

    /// Shrinks every replica by `fraction` of its size, but its records not below `floor` bytes. Returns `false` if a
    /// further call could not free more before other nodes have responded.
    pub(crate) fn evict(&mut self, fraction: f64, floor: u64, now: Duration) -> bool {
        if self.closed {
            return false;
        }
        self.expire(now);
        self.server.shrink(memory::share_of_limit(&self.shared) / 8);
        let progress = self.memory.evict(fraction, floor, now, &mut self.shared, &mut self.uses);
        self.run_to_quiescence(now);
        progress
    }

    /// Frees a history's surplus, if this shard has any.
    pub(crate) fn free_surplus(&mut self, now: Duration) {
        if self.memory.history_usage().surplus > 0 {
            self.memory.free_surplus(now, &mut self.shared, &mut self.uses);
            self.run_to_quiescence(now);
        }
    }

    /// Evicts some of a history's empty heads. Returns `false` if they have no excess, or await other nodes.
    pub(crate) fn evict_empty_heads(&mut self, now: Duration) -> bool {
        let progress = self.memory.evict_empty_heads(now, &mut self.shared, &mut self.uses);
        self.run_to_quiescence(now);
        progress
    }

    /// Frees the memory of a history that holds no records, and adds its records to `histogram`.
    pub(crate) fn survey_logs(&mut self, histogram: &mut Histogram, now: Duration) {
        if self.closed {
            return;
        }
        self.expire(now);
        self.server.shrink(memory::share_of_limit(&self.shared) / 8);
        self.memory.survey_logs(histogram, now, &mut self.shared, &mut self.uses);
        self.run_to_quiescence(now);
    }

    /// Evicts the surveyed records that `level` selects. Returns `false` if there are none, or they await other nodes.
    pub(crate) fn trim_logs(&mut self, level: Level, now: Duration) -> bool {
        if self.closed {
            return false;
        }
        self.expire(now);
        let progress = self.memory.trim_logs(level, now, &mut self.shared, &mut self.uses);
        self.run_to_quiescence(now);
        progress
    }

    /// Lets a stalled partition resume with the reachable replicas, or empty if there are none. The operator
    /// thereby accepts the loss of any writes that only the unreachable owners hold.
    ///
    /// # Errors
    /// Returns [`CacheError::NoQuorum`] if this is a `Strong` cache whose consensus group cannot currently
    /// decide. The request then has no effect.
    pub(crate) fn accept_loss(&mut self, partition: PartitionId, now: Duration) -> Result<(), CacheError> {
        self.refresh_if_stale(now);
        let mut result = None;
        if !self.closed
            && let Some(index) = self.shared.replicas.index_of(partition)
        {
            result = self.shared.with_replica(index, now, |replica, context| replica.accept_loss(context));
        }
        self.run_to_quiescence(now);
        result.unwrap_or(Ok(()))
    }

    /// Stops waiting for all absent participants, which makes this side of a split the majority.
    pub(crate) fn give_up_absent(&mut self, now: Duration) {
        if !self.closed {
            self.shared.membership.give_up_absent(now);
            self.members_changed(now);
            self.run_to_quiescence(now);
        }
    }

    /// Starts handing over all partitions. The node keeps serving meanwhile; see [`CacheNode::is_drained`].
    pub(crate) fn drain(&mut self, now: Duration) {
        let shared = &mut self.shared;
        if self.closed || shared.peers().has_begun_drain() {
            return;
        }
        for (peer, hello) in shared.membership.peers_mut().drain(&shared.settings.config) {
            shared.send(peer, Lane::Control, hello);
        }
        self.members_changed(now);
        self.run_to_quiescence(now);
    }

    /// Closes the shard: sends `Bye` to all linked peers, fails all pending operations, and ignores later
    /// inputs.
    ///
    /// Data that only this node holds is lost. Call [`CacheNode::drain`] first to keep it.
    pub(crate) fn close(&mut self, now: Duration) {
        if self.closed {
            return;
        }
        self.refresh_if_stale(now);
        self.run_to_quiescence(now);
        self.closed = true;
        let shared = &mut self.shared;
        let linked: Vec<Peer> = shared.peers().linked().cloned().collect();
        for peer in linked {
            shared.send(peer, Lane::Control, CacheMessage::Bye);
        }
        self.calls.fail_all(shared);
        self.server = Server::default();
        self.memory = Memory::default();
        self.log_memory = LogMemory::default();
        shared.replicas.close();
        shared.outbox.forget_all_clocks();
        shared.outbox.push(CacheEffect::Changed);
    }
}

// Outputs.
impl CacheNode {
    /// Returns the time, measured from the node's start, at which to call [`CacheNode::handle_timeout`].
    /// Returns `None` if no timer is set.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        if self.closed {
            return None;
        }
        let mut next = earliest(self.shared.replicas.next_alarm(), self.calls.poll_timeout());
        next = earliest(next, self.shared.membership.poll_timeout());
        next = earliest(next, self.shared.replicas.consensus_timeout());
        next = earliest(next, self.server.poll_timeout());
        next = earliest(next, self.expiry.poll_timeout());
        next = earliest(next, self.memory.poll_timeout());
        next = earliest(next, self.log_memory.poll_timeout());
        earliest(next, self.uses.poll_timeout())
    }

    #[inline]
    pub(crate) fn has_outputs(&self) -> bool {
        self.shared.outbox.len() > 0
    }

    /// Passes each output to `visit` in place, and then drops them all. That is cheaper than moving each one out
    /// with [`CacheNode::poll_output`].
    #[inline]
    pub(crate) fn drain_outputs(&mut self, visit: impl FnMut(&mut Output)) {
        self.shared.outbox.drain(visit);
    }

    /// Returns the next output. Call it until it returns `None` after every input and command.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.shared.outbox.pop()
    }
}
