//! Replication of one partition in the write modes `Async` and `Sync`: primary-backup with epochs, with a
//! takeover modelled on the prepare phase of Paxos. The state machine does no I/O: membership, messages and
//! time are inputs, and effects are outputs.
//!
//! ```text
//!          inquiry, promises of a quorum           effective
//!   Idle ─────────────────────────────▶ Leading ───────────────▶ Leading, serving ──┐ new owners: next epoch
//!    ▲ ◀──────────────────────────────────┴─ later epoch, or no quorum ──┘   ▲───────┘
//!    │ released                                                              │ hand-over
//!    └─────────────── Following ◀── NewConfig from a primary, unless a later epoch was promised
//! ```
//!
//! # Terms
//! These add to the terms in `cache/mod.rs`.
//!
//! * A [`Config`] is *effective* once no older primary can commit and a majority of its owners has every earlier write.
//!   The owners are *in place* when they are exactly the wanted ones, and all are active.
//! * A *candidate* wants to begin an epoch as primary. In an *inquiry*, it asks every member to *promise* that epoch:
//!   to accept nothing older. A *nomination* lets a node inquire although it is not first in line. A primary hands the
//!   partition over to its *successor*.
//! * A primary is *contested* while another node may be continuing its partition. A *witness* adopts a config only to
//!   show that the primary reaches it.
//! * Of `n` owners, a *majority* is `n / 2 + 1` and a *quorum* is `n - majority + 1`: 1 of 2, 2 of 3, 2 of 4, 3 of 5.
//!   Every quorum intersects every majority. Two quorums need not intersect. Only complete replicas count in either.
//!
//! # Guarantees
//! * An epoch has one primary.
//! * Without a network split, a committed `Sync` write survives `floor(replicas / 2)` simultaneous crashes,
//!   and further crashes once the lost replicas are rebuilt.
//! * A record that the surviving side has deleted does not reappear after a split.
//! * A write that loses in a merge is reported as [`CacheEvent::Conflict`].
//!
//! # When is a write committed?
//! The primary numbers each write, applies it and streams it to the other owners, which apply writes in order
//! and acknowledge cumulatively. An `Async` write is answered as soon as the primary has applied it. A `Sync`
//! write is *committed*, and answered, when all of these hold:
//! * the primary's config is effective (see [Fencing](#fencing));
//! * a majority of the owners, and at least `min_copies` of them, have the write; the primary counts, and so
//!   does each owner that follows this epoch with a complete replica;
//! * with zones, an owner outside the primary's zone has the write, if there is such an owner;
//! * the primary is not waiting for its stride (see `split`);
//! * more than half of `expected_nodes`, if set, are in the view.
//!
//! # When may a replica take over?
//! A node begins a new epoch as primary when all of these hold:
//! 1. **It is the candidate.** All participants are known, and the node comes first among those owners of its
//!    newest config that are still in the view; or no owner is in the view and it is the ring's first owner;
//!    or it was nominated. A primary counts as gone only when it leaves the view; replicas run no failure
//!    detector of their own.
//! 2. **Every member of the view has promised** to accept nothing from an older epoch, and has reported its
//!    replica. A member refuses if it knows a newer config, has promised a later epoch, or is itself the
//!    primary of an effective config. The candidate waits for a silent member until it leaves the view.
//! 3. **A quorum of the owners reported a complete replica.** If the newest config is not known to be
//!    effective, the same may be required of the owner sets that preceded it. Without a quorum the partition
//!    *stalls* ([`CacheEvent::Stalled`]).
//! 4. **Its own replica is the most advanced** among the owners' complete replicas that belong to the
//!    config's history. Otherwise it nominates the node with that replica, which runs its own inquiry. If
//!    even that replica lacks the base of an effective config, the partition stalls.
//!
//! The takeover loses no write that the old config committed: a majority had the write, the quorum of rule 3
//! includes one node of that majority, and rule 4 picks a replica at least as advanced. The reports stay true
//! because a node that has promised applies no further write of the old epoch. The new primary serves once
//! its config is effective.
//!
//! There are four special cases. If no member knows a config, the candidate creates the partition empty,
//! provided that more than half of `expected_nodes` answered. An operator's `accept_loss` waives that limit
//! and rule 3, and lets any complete replica, or else an empty one, take over ([`CacheEvent::DataLoss`]). The
//! loss policy does the same, apart from that limit, once every missing owner has ended or been given up. A
//! merge may nominate a replica that is not the most advanced. A live primary may hand over, without an
//! inquiry, to an owner that has acknowledged all its writes.
//!
//! # Fencing
//! Each node remembers the highest epoch it has promised or followed. It answers a stream of an older epoch
//! with [`Reject`](ReplicaMessage::Reject), and the old primary steps down. A config becomes effective when
//! * in each preceding owner set, a quorum follows the new epoch or is known to have ended, so that no
//!   older primary can reach a majority; and
//! * a majority of the new owners has every write up to the base, so that any later takeover finds them.
//!
//! A deposed primary answers reads and `Async` writes until it learns of the later epoch. In a cache that needs a
//! majority, its reads end before its successor commits: with its read lease, or because a witness tells it (`deposal`).
//!
//! # Merging after a split
//! Both sides of a split may serve: the old primary on one, and a quorum of the owners on the other. When
//! they meet, the primary with the lower epoch steps down, and the majority has made sure that its own is the higher
//! one. Each replica that has writes outside the surviving history offers them to the surviving primary, and is
//! dropped only afterwards. If both sides have written a key, the survivor's write wins.
//!
//! # Source files
//! Each file gives its part of the argument in detail: `takeover` (starting an epoch), `primary` (serving and
//! committing), `writes` and `call_results` (executing a call once), `stream` and `snapshot` (replication), `follower`
//! (fencing), `reconfigure` (owner changes, hand-over, purging tombstones), `orderly` (changes without a fault),
//! `split` and `rank` (which side survives), `merge`, and `logs` (the generations and the upkeep of a history).

use std::time::Duration;

use super::config::CacheConfig;
use super::kind::CacheKind;
use super::partition::PartitionId;
use super::store::Store;
use super::version::{Epoch, Version};
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::{Peer, VecSet};

mod budget;
mod call_results;
mod candidacy;
mod deposal;
mod effect;
mod follower;
mod late_acks;
mod log;
mod logs;
mod merge;
mod message;
mod orderly;
mod outputs;
mod participants;
mod primary;
mod quorum;
pub(crate) mod rank;
mod reconfigure;
mod rules;
mod snapshot;
mod split;
mod stream;
mod takeover;
#[cfg(test)]
mod tests;
mod upkeep;
mod waiters;
mod writes;
mod zones;

pub(crate) use budget::Budget;
#[cfg(feature = "consensus")]
pub(crate) use budget::PacedSnapshot;
pub(crate) use call_results::{AppendedCalls, CallId, CallResult, CallResults, Count, TrackedCall};
use candidacy::{Candidacy, Nomination};
#[cfg(feature = "consensus")]
pub(crate) use effect::StrongEffect;
pub use effect::{CacheEvent, OwnerState};
pub(crate) use effect::{Coverage, ReplicaEffect};
use follower::Following;
use log::Log;
#[cfg(feature = "consensus")]
pub(crate) use log::{OVERHEAD_BYTES, write_len};
use logs::LogState;
use merge::OutgoingOffer;
#[cfg(test)]
pub(crate) use message::Report;
pub(crate) use message::{Config, ReplicaMessage, Writes};
use outputs::Outputs;
pub(crate) use participants::{Arrival, CacheSide, Departed, Overtaking, Participants};
use primary::Leading;
#[cfg(all(feature = "history", feature = "websocket"))]
pub(crate) use primary::lacks_majority;
pub(crate) use quorum::contains;
use quorum::is_prefix;
pub(crate) use rank::EpochRank;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "exported by `testing`"))]
pub use rules::{Mutation, Rules};
use split::Rivals;
pub(crate) use split::check_majority;

use takeover::{Inquiry, StalePromise};
pub(crate) use writes::Writer;
pub(crate) use zones::Zones;

/// The node-wide state that a replica borrows for each input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Context<'a> {
    pub(crate) me: &'a Peer,
    pub(crate) config: &'a CacheConfig,
    pub(crate) kind: CacheKind,
    /// The time since the node started.
    pub(crate) now: Duration,
    pub(crate) members: &'a Participants,
    /// The protocol rule, if any, that a mutation test has disabled.
    pub(crate) rules: Rules,
    /// The rate limiter for snapshots.
    pub(crate) budget: &'a Budget,
}

impl Context<'_> {
    /// Returns the rank at which this node would create a partition now.
    fn initial_rank(&self) -> EpochRank {
        EpochRank::initial(self.me.incarnation, self.now)
    }
}

/// The newest config that a node has learned of.
#[derive(Clone, Debug)]
struct KnownConfig {
    config: Config,
    /// True if the config is known to be effective. False means unknown.
    effective: bool,
}

/// A node's role for one partition.
#[derive(Debug)]
enum Role {
    /// Neither primary nor follower. The node may still hold a replica or run an inquiry.
    Idle,
    /// Receives a primary's stream, as an owner, a former owner or a learner.
    Following(Box<Following>),
    /// Primary of an epoch, which may not be effective yet.
    Leading(Box<Leading>),
}

/// The state machine of one partition on one node; see the [module](self). Methods are grouped: getters,
/// inputs, commands, outputs.
#[derive(Debug)]
pub(crate) struct Replica {
    id: PartitionId,
    /// The owners that the ring names, preferred primary first.
    wanted: Vec<Peer>,
    /// True once this node has tried a detour to these owners. A node with another view hands the partition back.
    has_detoured: bool,
    /// The data; empty if this node holds no replica.
    store: Store,
    /// True if the replica is complete: it has every write of its history up to its last one.
    whole: bool,
    log: Log,
    call_results: CallResults,
    /// Set if all writes from this sequence number on are `Sync` writes that this node has logged as primary, and has
    /// not acknowledged. Their callers may have repeated them elsewhere, so no merge may bring them back.
    unanswered_from: Option<u64>,
    /// The same for a follower, in a cache that needs a majority: it does not know that a quorum has the writes from
    /// this number on. Those that were acknowledged are known to every later primary, unless a loss was accepted.
    unconfirmed_from: Option<u64>,
    /// The fence: messages of an older epoch are rejected.
    promised: Option<Epoch>,
    known: Option<Box<KnownConfig>>,
    role: Role,
    inquiry: Option<Box<Inquiry>>,
    candidacy: Candidacy,
    /// The transfer of this replica's divergent writes to the primary, during a merge.
    offer: Option<Box<OutgoingOffer>>,
    /// What this node knows of primaries on other sides of a split.
    rivals: Rivals,
    deposal: Option<Box<deposal::Deposal>>,
    /// A promise above the followed epoch, which is reported to the primary if its takeover does not happen.
    stale_promise: Option<StalePromise>,
    /// The number of streams that this node has opened as primary, and so the ID of the latest.
    last_stream_id: u64,
    /// The highest epoch counter seen.
    highest_counter: u64,
    /// The counter of the last epoch in which another side of a split may have existed; see [`orderly`].
    disorder_counter: Option<u64>,
    log_state: LogState,
    outputs: Outputs,
}

impl Replica {
    /// Creates the state of a node that has no replica and knows no config.
    pub(crate) fn new(id: PartitionId, ctx: Context<'_>) -> Self {
        Self {
            id,
            wanted: Vec::new(),
            has_detoured: false,
            store: Store::new(ctx.config),
            whole: false,
            log: Log::default(),
            call_results: CallResults::default(),
            unanswered_from: None,
            unconfirmed_from: None,
            promised: None,
            known: None,
            role: Role::Idle,
            inquiry: None,
            candidacy: Candidacy::default(),
            offer: None,
            rivals: Rivals::default(),
            deposal: None,
            stale_promise: None,
            last_stream_id: 0,
            // A reopened cache is the same peer and must not reuse an epoch, so the counter grows with the
            // node's uptime. Where incarnations are timestamps, a partition that is recreated after the loss
            // of all replicas also gets later epochs than the lost ones.
            highest_counter: ctx.initial_rank().counter(),
            disorder_counter: None,
            log_state: LogState::default(),
            outputs: Outputs::default(),
        }
    }

    // ---- getters

    /// Returns the epoch in which this node accepts operations as primary; `None` during a hand-over, or while it
    /// delays operations because a returning peer may have writes to merge.
    pub(crate) fn serving(&self) -> Option<&Epoch> {
        match &self.role {
            Role::Leading(leading) if leading.accepts() => Some(&leading.config.epoch),
            Role::Leading(_) | Role::Idle | Role::Following(_) => None,
        }
    }

    /// Returns true if this node is an owner with a complete replica in the current history.
    pub(crate) fn is_active(&self) -> bool {
        self.outputs.state() == OwnerState::Active
    }

    /// Returns true if this node has a complete replica, which may be outdated.
    pub(crate) fn is_whole(&self) -> bool {
        self.whole
    }

    pub(crate) fn state(&self) -> OwnerState {
        self.outputs.state()
    }

    /// Returns the newest config known here, which may not be effective.
    pub(crate) fn config(&self) -> Option<&Config> {
        self.known.as_ref().map(|known| &known.config)
    }

    /// Returns the data; empty if this node holds no replica.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the version of the last applied write.
    pub(crate) fn end(&self) -> Option<&Version> {
        self.store.applied()
    }

    /// Returns true if this node is the primary and the owners are exactly the wanted ones, all active.
    #[cfg(test)]
    pub(crate) fn has_owners_in_place(&self) -> bool {
        match &self.role {
            Role::Leading(leading) => leading.in_place,
            Role::Idle | Role::Following(_) => false,
        }
    }

    /// Returns whether the replica has the write `at_least`, may still receive it, or never will.
    pub(crate) fn covers(&self, at_least: &Version) -> Coverage {
        if !self.whole {
            return Coverage::NotYet;
        }
        match contains(self.store.lineage(), self.end(), at_least) {
            // The store's lineage omits epochs without a write, but such an epoch can prove a loss.
            Coverage::NotYet => match self.history() {
                Some(history) if contains(&history, self.end(), at_least) == Coverage::Lost => Coverage::Lost,
                _ => Coverage::NotYet,
            },
            known => known,
        }
    }

    /// Checks the invariants, and describes the first violation.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        self.store.check_invariants()?;
        if self.whole {
            self.log.check(self.end())?;
        }
        let promised = self.promised.as_ref();
        match &self.role {
            Role::Idle => Ok(()),
            Role::Following(following) if Some(&following.epoch) > promised => {
                Err(format!("following epoch {}, which is above the promised epoch", following.epoch))
            }
            Role::Following(_) => Ok(()),
            Role::Leading(leading) => {
                if promised != Some(&leading.config.epoch) {
                    return Err(format!("leading {}, but promised {promised:?}", leading.config.epoch));
                }
                if self.config() != Some(&leading.config) || !self.whole {
                    return Err(format!(
                        "leading {} without its config or a complete replica",
                        leading.config.epoch
                    ));
                }
                leading.check(self.end())
            }
        }
    }

    // ---- inputs

    /// Handles a change of the members or the ring. `wanted` lists the owners that the ring names, without
    /// draining nodes.
    pub(crate) fn handle_members(&mut self, wanted: &[Peer], ctx: Context<'_>) {
        if self.wanted != wanted {
            self.wanted = wanted.to_vec();
            self.has_detoured = false;
        }
        self.forget_unreachable(ctx);
        self.follow_strides(None, None, ctx);
        self.reconcile(ctx);
    }

    /// Handles a link that came up. `ctx.members.up` already contains `peer`.
    pub(crate) fn handle_peer_up(&mut self, peer: &Peer, ctx: Context<'_>) {
        // Messages in flight on an earlier link are lost, even if no link-down was reported.
        self.forget_peer(peer, ctx);
        self.reconcile(ctx);
    }

    /// Handles a link that went down, losing the messages in flight. `ctx.members.up` no longer contains
    /// `peer`.
    pub(crate) fn handle_peer_down(&mut self, peer: &Peer, ctx: Context<'_>) {
        self.forget_peer(peer, ctx);
        self.reconcile(ctx);
    }

    /// Handles a message. One with an out-of-range counter or sequence number is ignored.
    pub(crate) fn handle_message(&mut self, from: &Peer, message: ReplicaMessage, ctx: Context<'_>) {
        use ReplicaMessage as M;
        if !message.is_bounded() {
            return;
        }
        self.confirm_as_owner(ctx);
        let fast_path = match message {
            M::Append { epoch, prev, entries, all_have, awaited, calls } => self.on_append(
                from,
                follower::AppendArgs { epoch, prev, entries, all_have, awaited, calls },
                ctx,
            ),
            M::Ack { epoch, end, whole } => self.on_ack(from, &epoch, end, whole, ctx),
            other => {
                let before = self.config().map(|config| config.epoch.counter);
                self.handle_control_message(from, other, ctx);
                self.follow_strides(before, Some(from), ctx);
                false
            }
        };
        if fast_path {
            self.advance_replication(ctx);
        } else {
            self.reconcile(ctx);
        }
    }

    /// Dispatches every message except `Append` and `Ack`, which are on the path of each write.
    fn handle_control_message(&mut self, from: &Peer, message: ReplicaMessage, ctx: Context<'_>) {
        use ReplicaMessage as M;
        match message {
            M::Append { .. } | M::Ack { .. } => {}
            M::Inquire { attempt, known } => self.on_inquire(from, attempt, known, ctx),
            M::Promise { attempt, report } => self.on_promise(from, &attempt, report),
            M::Refuse { attempt, config, .. } if attempt.counter == deposal::PROBE_COUNTER => {
                self.on_deposal_answer(from, config.as_ref().map(|config| &config.epoch));
            }
            M::Refuse { attempt, promised, config, effective } => {
                self.on_refuse(from, &attempt, promised, config, effective, ctx);
            }
            M::Nominate { seen, config, effective, accept_loss, replace: _ } => {
                self.on_nominate(&seen, config, effective, Nomination::new(accept_loss, ctx), ctx);
            }
            M::AcceptLoss => self.on_accept_loss(ctx),
            M::NewConfig { config, lineage, since, effective, goes_on, stream } => {
                self.on_proposed_config(
                    from,
                    follower::NewConfigArgs { config, lineage, since, effective, goes_on, stream },
                    ctx,
                );
            }
            M::SnapshotBegin { epoch, header } => self.on_snapshot_begin(from, &epoch, header, ctx),
            M::SnapshotChunk { epoch, number, entries, last, through } => {
                self.on_snapshot_chunk(
                    from,
                    &epoch,
                    snapshot::SnapshotChunkArgs { number, pieces: Vec::new(), entries, last, through },
                    ctx,
                );
            }
            M::LogChunk { epoch, number, pieces } => {
                let chunk = snapshot::SnapshotChunkArgs {
                    number,
                    pieces,
                    entries: Vec::new(),
                    last: false,
                    through: None,
                };
                self.on_snapshot_chunk(from, &epoch, chunk, ctx);
            }
            M::LogOffer { epoch, number, pieces } => self.on_log_offer(from, &epoch, number, pieces, ctx),
            M::Position { epoch, header, whole, follows, stream } => {
                self.on_position(from, &epoch, stream::PositionArgs { header, whole, follows, stream }, ctx);
            }
            M::SnapshotAck { epoch, number } => self.on_snapshot_ack(from, &epoch, number),
            M::Reject { epoch, promised, config, effective } => {
                self.on_reject(&epoch, &promised, config, effective, ctx);
            }
            M::Announce { config, settled: in_place } => self.on_announce(from, config, in_place, ctx),
            M::Release { epoch } => self.on_release(from, &epoch, ctx),
            M::Want { epoch, lineage, end } => self.on_want(from, epoch, lineage, end, ctx),
            M::Offer { epoch, number, entries, last } => {
                self.on_offer(from, &epoch, merge::OfferArgs { number, entries, last }, ctx);
            }
            M::OfferAck { epoch, number } => self.on_offer_ack(from, &epoch, number, ctx),
            M::Known { config, effective } => self.observe_config(Some(config), effective, ctx),
            M::HandOver { from: ended, epoch } => self.on_hand_over(from, &ended, epoch, ctx),
        }
    }

    /// Handles the timers that are due at `ctx.now`.
    pub(crate) fn handle_timeout(&mut self, ctx: Context<'_>) {
        self.expire(ctx);
        self.reconcile(ctx);
    }

    // ---- commands

    /// Cancels the reply for `ticket`. The write stays applied and is still replicated.
    pub(crate) fn forget(&mut self, ticket: u64) {
        if let Role::Leading(leading) = &mut self.role {
            leading.waiters.forget(ticket);
        }
        self.outputs.forget_result(ticket);
    }

    /// Lets the partition continue with the reachable replicas, at the risk of losing committed writes. The
    /// operator may call this on any node.
    pub(crate) fn accept_loss(&mut self, ctx: Context<'_>) {
        self.on_accept_loss(ctx);
        self.reconcile(ctx);
    }

    // ---- outputs

    /// Returns the next effect. `Changed` comes last, once for any number of changes.
    #[inline]
    pub(crate) fn poll_effect(&mut self) -> Option<ReplicaEffect> {
        self.outputs.poll()
    }

    /// Returns when to call [`Replica::handle_timeout`] next.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let waiters = match &self.role {
            Role::Leading(leading) => leading.waiters.deadline(),
            Role::Idle | Role::Following(_) => None,
        };
        earliest(self.outputs.wake(), waiters)
    }

    // ---- internals

    #[inline]
    fn send(&mut self, to: &Peer, lane: Lane, message: ReplicaMessage) {
        self.outputs.send(to, lane, message);
    }

    fn emit(&mut self, event: CacheEvent) {
        self.outputs.push(ReplicaEffect::Event(event));
    }

    /// Re-evaluates the role, the timers and the owner state. Runs after every input that does not take the
    /// fast path, [`Self::advance_replication`].
    fn reconcile(&mut self, ctx: Context<'_>) {
        self.outputs.cancel_wake();
        self.advance_deposal(ctx);
        self.follow_majority(ctx);
        match self.role {
            Role::Leading(_) => self.run_primary(ctx),
            Role::Idle | Role::Following(_) => self.advance_takeover(ctx),
        }
        self.note_disorder(ctx);
        self.report_stale_promise(ctx);
        self.inform_deposed(ctx);
        self.remember_purges(ctx);
        self.plan_purge(ctx);
        self.acknowledge_if_due(ctx);
        let state = self.compute_state(ctx);
        self.outputs.report_state(self.id, state);
        self.outputs.report_merging(self.is_merging());
    }

    /// The fast path after a write, `Append` or `Ack` that only advanced a replica's position. The role, the
    /// owners and the owner state are unchanged, so all timers stay armed.
    fn advance_replication(&mut self, ctx: Context<'_>) {
        if let Role::Leading(_) = self.role {
            self.send_pending(ctx);
            self.commit(ctx);
            self.evict_large_log(ctx);
        }
        self.plan_purge(ctx);
    }

    /// Returns the state to report: `Active` for an owner with a complete replica in the current history, `Syncing` for
    /// any other node that has or is to get a replica, and otherwise `Absent`.
    fn compute_state(&self, ctx: Context<'_>) -> OwnerState {
        let owner = self.config().is_some_and(|config| config.owners.contains(ctx.me));
        let (active, filling) = match &self.role {
            Role::Leading(leading) => (leading.effective, true),
            Role::Following(following) => (self.is_in_history(following), following.incoming.is_some()),
            Role::Idle => (false, false),
        };
        if owner && self.whole && active {
            OwnerState::Active
        } else if owner || self.whole || filling || self.wanted.contains(ctx.me) {
            OwnerState::Syncing
        } else {
            OwnerState::Absent
        }
    }

    /// Returns true if the replica belongs to the followed config's history: it has the base, and no write
    /// that the history lacks.
    fn is_in_history(&self, following: &Following) -> bool {
        let Some(config) = self.config() else { return false };
        let lineage = self.store.lineage();
        let end = self.end();
        let base = config.base.as_ref();
        following.epoch == config.epoch
            && base.is_none_or(|base| contains(lineage, end, base) == Coverage::Yes)
            && end.is_none_or(|end| {
                end.epoch == following.epoch || is_prefix(&following.lineage, Some(end), Some(end))
            })
    }

    /// Drops the per-peer state of every peer that is unreachable.
    fn forget_unreachable(&mut self, ctx: Context<'_>) {
        let is_unreachable = |peer: &&Peer| !ctx.members.can_reach(peer) && *peer != ctx.me;
        let mut unreachable: VecSet<Peer> = self.candidacy.peers().filter(is_unreachable).cloned().collect();
        if let Role::Leading(leading) = &self.role {
            unreachable.extend(leading.peers().filter(is_unreachable).cloned());
        }
        if let Some(inquiry) = &self.inquiry {
            unreachable.extend(inquiry.peers().filter(is_unreachable).cloned());
        }
        for peer in &unreachable {
            self.forget_peer(peer, ctx);
        }
    }

    /// Drops the stream, the inquiry answer and all other state that relied on the link to `peer`, because messages on
    /// that link may have been lost.
    fn forget_peer(&mut self, peer: &Peer, ctx: Context<'_>) {
        match &mut self.role {
            Role::Leading(leading) => leading.forget_peer(peer, ctx.rules),
            Role::Idle | Role::Following(_) => {}
        }
        if let Some(inquiry) = &mut self.inquiry {
            inquiry.forget_peer(peer);
        }
        self.candidacy.forget_peer(peer);
        if let Some(deposal) = &mut self.deposal {
            deposal.forget_peer(peer);
        }
        if self.offer.as_ref().is_some_and(|offer| offer.to == *peer) {
            self.offer = None;
        }
    }

    /// Records `config` unless a newer one is known. Returns true if it is new or newly known to be
    /// effective.
    fn learn(&mut self, config: Config, effective: bool) -> bool {
        self.highest_counter = self.highest_counter.max(config.epoch.counter);
        match &mut self.known {
            Some(known) if known.config.epoch > config.epoch => false,
            Some(known) if known.config.epoch == config.epoch => {
                let is_new = effective && !known.effective;
                known.effective |= effective;
                if is_new {
                    self.outputs.mark_changed();
                }
                is_new
            }
            _ => {
                let former = self.config().map(|known| known.epoch.primary.clone());
                self.rivals.handle_new_config(former, &config);
                self.known = Some(Box::new(KnownConfig { config, effective }));
                self.candidacy.reset_back_off();
                self.outputs.end_stall();
                self.outputs.mark_changed();
                true
            }
        }
    }

    /// Returns the lineage that this node follows or leads, ending with the current epoch.
    fn history(&self) -> Option<super::version::Lineage> {
        match &self.role {
            Role::Idle => None,
            Role::Following(following) => Some(following.lineage.clone()),
            Role::Leading(leading) => Some(leading.history(&self.store)),
        }
    }

    /// Discards the data and the log.
    fn drop_replica(&mut self, ctx: Context<'_>) {
        self.store = Store::new(ctx.config);
        self.log = Log::default();
        self.call_results = CallResults::default();
        self.unanswered_from = None;
        self.unconfirmed_from = None;
        self.whole = false;
        self.outputs.mark_changed();
    }
}
