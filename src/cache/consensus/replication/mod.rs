//! Replication of one partition in write mode `Strong`: primary-backup with acknowledgement by all owners,
//! under configs that the Raft group decides.
//!
//! # The three phases of a write
//! ```text
//!  primary                                             each owner
//!  prepare  Append{entries}            ─────────────▶  logs the writes, which stay invisible
//!                                      ◀─────────────  Logged{end}
//!  decide   all owners have logged them: commit, apply, answer
//!  commit   Append{commit}             ─────────────▶  applies the writes
//! ```
//! The primary commits only writes that **all** owners have logged. Every committed write is therefore in
//! every owner's log and any one owner can continue alone, so `replicas - 1` owners may crash at once.
//!
//! # Rules
//! * **Configs.** The group decides one [`Decided`] config after another, each by compare-and-swap on its
//!   predecessor. A node takes a role only from a decided config. The primary sends each config on its streams
//!   before the writes of that epoch, so the owners know it even if the group's log is lost.
//! * **Adding an owner.** Only the primary adds one. It fills the node by snapshot and stream, and requires
//!   its acknowledgement for every commit from *before* it proposes the new config. So whenever that config
//!   is decided, the new owner has every committed write. The primary also removes owners that have left the
//!   view, and hands over to the ring's first owner once no write is in progress.
//! * **Takeover.** An owner with a complete replica proposes itself as primary when the primary has left its
//!   complete view, the [`lease`](super::lease) that it granted has expired, and it has waited [`TAKEOVER_STAGGER`]
//!   for each earlier owner in the view. It drops the other missing owners and adds none.
//! * **Recovery.** A new primary has every committed write, and possibly uncommitted ones. It appends an
//!   empty entry of its own epoch and makes every other owner's log match its own; entries that differ were
//!   never committed and are truncated. When all owners have that entry, the whole log is committed and the
//!   primary serves.
//! * **Fencing.** The old primary cannot commit again: the new primary is one of its owners and logs nothing
//!   more from it.
//! * **Reads.** A linearizable read sees only applied writes, on a serving primary that holds a lease from
//!   every other owner, including proposed ones.
//! * **Creation.** A partition starts on a single owner: the node that proposed it, and only if that node still
//!   remembers the proposal. It starts with that node's complete copy, if one has survived a loss, or empty. An
//!   owner that has lost its data never mistakes that for an empty partition.
//!
//! Two primaries can never both commit, so nothing is merged after a split. A side that lacks an owner, and
//! cannot get a new config decided, commits nothing.

use std::collections::VecDeque;
use std::time::Duration;

use super::lease::Leases;
use super::{Change, Consensus, Decided};

use crate::cache::partition::PartitionId;
use crate::cache::replica::{
    CacheEvent, Config, Context, Coverage, Mutation, OwnerState, ReplicaEffect, StrongEffect, contains,
};
use crate::cache::store::Store;
use crate::cache::version::{Epoch, Version};
use crate::types::{Peer, VecMap};

mod data;
mod follower;
mod loss;
mod message;
mod primary;
mod search;
#[cfg(test)]
mod tests;
mod upkeep;

use data::ReplicaData;
use follower::{FollowerState, RefusedOpen};
pub(crate) use message::CopyMessage;
use primary::PrimaryState;
use search::Search;
pub(crate) use search::SearchMessage;

/// The delay before a pending step, such as a takeover or a change of owners, is evaluated again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time that each earlier owner in the view gets to take over before the next one tries.
const TAKEOVER_STAGGER: Duration = Duration::from_millis(1000);
/// The time in which a working group decides the last proposal of a lost primary, and tells all members.
const LAST_DECISION_TIME: Duration = Duration::from_secs(2);

/// The node-wide state that a replica borrows for each input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StrongContext<'a> {
    pub(crate) base: Context<'a>,
    pub(crate) consensus: &'a Consensus,
    pub(crate) leases: &'a Leases,
}

/// The state machine of one `Strong` partition on one node; see the [module](self). Methods are grouped:
/// getters, inputs, commands, outputs.
#[derive(Debug)]
pub(crate) struct StrongReplica {
    id: PartitionId,
    /// Returned by [`Self::store`] while there is no data.
    empty: Store,
    /// The owners that the ring names, preferred primary first.
    wanted: Vec<Peer>,
    config: Option<Decided>,
    /// `config` in the form that the other write modes report.
    reported_config: Option<Config>,
    data: Option<Box<ReplicaData>>,
    /// The [`Decided::born`] that `data` belongs to.
    data_born: u64,
    lead: Option<Box<PrimaryState>>,
    follow: Option<FollowerState>,
    /// Each peer's last `Open`, if it was refused. It is valid after all if the group confirms it, or if this node's
    /// config belongs to a group that has been replaced.
    refused_opens: VecMap<Peer, RefusedOpen>,
    /// The config with which this node has proposed to create or restart the partition.
    creation: Option<Decided>,
    /// When this node first saw the primary missing from its view.
    gone_since: Option<Duration>,
    /// The time since which a working group could have made this draining node an owner, at a lost primary's request.
    awaited_since: Option<Duration>,
    /// Present while this node wants to restart the partition.
    search: Option<Search>,
    /// True while an operator's `accept_loss` on this node is pending.
    is_loss_accepted: bool,
    reconcile_at: Option<Duration>,
    last_stream: u64,
    /// The followers and stream IDs that this node had when it last stopped leading.
    abandoned_streams: Vec<(Peer, u64)>,
    /// The state last reported in an event.
    reported_state: OwnerState,
    /// The epoch counter for which `Stalled` was last emitted.
    stalled: Option<u64>,
    effects: VecDeque<ReplicaEffect>,
}

// Getters.
impl StrongReplica {
    pub(crate) fn new(id: PartitionId, ctx: Context<'_>) -> Self {
        Self {
            id,
            empty: Store::new(ctx.config),
            wanted: Vec::new(),
            config: None,
            reported_config: None,
            data: None,
            data_born: 0,
            lead: None,
            follow: None,
            refused_opens: VecMap::new(),
            creation: None,
            gone_since: None,
            awaited_since: None,
            search: None,
            is_loss_accepted: false,
            reconcile_at: None,
            last_stream: 0,
            abandoned_streams: Vec::new(),
            reported_state: OwnerState::Absent,
            stalled: None,
            effects: VecDeque::new(),
        }
    }

    /// Returns the epoch in which this node accepts writes as primary.
    pub(crate) fn serving(&self) -> Option<&Epoch> {
        if !self.lead.as_ref()?.is_serving() {
            return None;
        }
        Some(&self.config.as_ref()?.epoch)
    }

    /// Returns true if this node is serving and holds a usable lease from every other owner.
    pub(crate) fn may_read(&self, ctx: StrongContext<'_>) -> bool {
        let (Some(config), Some(lead)) = (&self.config, &self.lead) else { return false };
        if !lead.is_serving() {
            return false;
        }
        if ctx.base.rules.breaks(Mutation::ReadWithoutLease) {
            return true;
        }
        let applied_index = ctx.consensus.heard();
        // A proposed owner may already have been decided, and could then take over.
        let mut others =
            config.owners.iter().chain(lead.proposed_owners()).filter(|owner| *owner != ctx.base.me);
        others.all(|owner| ctx.leases.holds(owner, applied_index, ctx.base.now))
    }

    /// Returns true if this node has data, and is not in the middle of a snapshot.
    fn has_complete_replica(&self) -> bool {
        self.data.as_ref().is_some_and(|data| data.whole)
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state() == OwnerState::Active
    }

    pub(crate) fn state(&self) -> OwnerState {
        self.reported_state
    }

    pub(crate) fn config(&self) -> Option<&Config> {
        self.reported_config.as_ref()
    }

    pub(crate) fn decided(&self) -> Option<&Decided> {
        self.config.as_ref()
    }

    /// Returns the committed data; empty if this node holds no replica.
    pub(crate) fn store(&self) -> &Store {
        self.data.as_ref().map_or(&self.empty, |data| &data.store)
    }

    /// Returns the version of the last applied write.
    pub(crate) fn end(&self) -> Option<&Version> {
        self.store().applied()
    }

    /// Returns whether the replica has the write `at_least`. One that a restart has not kept is `Lost`.
    pub(crate) fn covers(&self, at_least: &Version) -> Coverage {
        let lineage = self.store().lineage();
        let predates_restart = self.data.is_some() && at_least.epoch.counter < self.data_born;
        if predates_restart && !lineage.surely_contains(self.end(), at_least) {
            return Coverage::Lost;
        }
        contains(lineage, self.end(), at_least)
    }

    /// Returns true if this node would have `write` had it survived, so that its absence proves it lost.
    ///
    /// While the leases hold, no owner has taken over, and this primary has every committed write. Only an operator's
    /// `accept_loss` overrides leases, and a node that is cut off from the deciding side learns of it late. So the
    /// write's primary must also be absent from the view, and the Raft group must have a leader.
    pub(crate) fn can_prove_lost(&self, write: &Version, ctx: StrongContext<'_>) -> bool {
        let alive = ctx.base.members.live.contains(&write.epoch.primary);
        !alive && ctx.consensus.can_decide() && self.may_read(ctx)
    }

    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        if let Some(data) = &self.data {
            data.check()?;
        }
        if let Some(lead) = &self.lead {
            if !self.has_complete_replica() {
                return Err("primary has no complete replica".into());
            }
            lead.check()?;
        }
        if self.lead.is_some() && self.follow.is_some() {
            return Err("replica is both primary and follower".into());
        }
        Ok(())
    }
}

// Inputs.
impl StrongReplica {
    /// Handles a change of the view. `wanted` are the owners that the ring now names, preferred primary first.
    pub(crate) fn handle_members(&mut self, wanted: &[Peer], ctx: StrongContext<'_>) {
        self.wanted = wanted.to_vec();
        self.reconcile(ctx);
    }

    pub(crate) fn handle_peer_up(&mut self, _peer: &Peer, ctx: StrongContext<'_>) {
        self.reconcile(ctx);
    }

    pub(crate) fn handle_peer_down(&mut self, peer: &Peer, ctx: StrongContext<'_>) {
        if let Some(lead) = &mut self.lead {
            lead.streams.remove(peer);
        }
        self.refused_opens.remove(peer);
        if self.follow.as_ref().is_some_and(|follow| follow.primary == *peer) {
            self.follow = None;
        }
        self.reconcile(ctx);
    }

    /// Handles a decision of the group about this partition.
    pub(crate) fn handle_decided(&mut self, ctx: StrongContext<'_>) {
        match ctx.consensus.config(self.id) {
            Some(config) => self.apply_decision(config.clone(), ctx),
            None => self.reconcile(ctx),
        }
    }

    fn apply_decision(&mut self, config: Decided, ctx: StrongContext<'_>) {
        let before = self.counter();
        self.adopt(config, ctx);
        self.follow_confirmed_stream(before, ctx);
        self.reconcile(ctx);
    }

    pub(crate) fn handle_message(&mut self, from: &Peer, message: CopyMessage, ctx: StrongContext<'_>) {
        if !message.is_sound() {
            return;
        }
        match message {
            CopyMessage::Opened { stream, whole, applied, tail } => {
                self.handle_opened(from, stream, whole, applied.as_ref(), &tail, ctx);
            }
            CopyMessage::Logged { stream, end } => self.handle_logged(from, stream, end, ctx),
            CopyMessage::PieceIn { stream } => self.handle_piece_in(from, stream, ctx),
            CopyMessage::Open { stream, config } => self.handle_open(from, stream, config, ctx),
            CopyMessage::Snapshot { stream, header } => self.handle_snapshot(from, stream, header, ctx),
            CopyMessage::Piece { stream, entries, last } => {
                self.handle_piece(from, stream, &entries, last, ctx)
            }
            CopyMessage::Append { stream, after, entries, commit } => {
                self.handle_append(from, stream, after, entries, commit, ctx);
            }
            CopyMessage::Drop { stream } => {
                self.refused_opens.retain(|peer, open| peer != from || open.stream != stream);
                if self.follows(from, stream) {
                    self.follow = None;
                    self.reconcile(ctx);
                }
            }
        }
    }

    pub(crate) fn handle_timeout(&mut self, ctx: StrongContext<'_>) {
        self.expire(ctx.base.now);
        if let Some(data) = &mut self.data {
            data.purge(ctx.base.config, ctx.base.now);
        }
        self.send_pending(ctx);
        if self.reconcile_at.is_some_and(|at| at <= ctx.base.now) {
            self.reconcile(ctx);
        }
    }

    /// Switches to a decided config, unless it is not newer than the current one, and takes the role that it
    /// assigns.
    fn adopt(&mut self, config: Decided, ctx: StrongContext<'_>) {
        let newer = self.config.as_ref().is_none_or(|known| known.epoch.counter < config.epoch.counter);
        if !newer {
            return;
        }
        // A group that inherits the proposed config changes its epoch counter.
        let is_inherited =
            |own: &Decided| config.is_inherited() && own.owners == config.owners && own.born == config.born;
        let creation = self.creation.take();
        if creation.is_some_and(|creation| creation == config || is_inherited(&creation)) {
            if !self.has_complete_replica() {
                self.data = Some(Box::new(ReplicaData::empty(ctx.base.config)));
            }
            self.data_born = config.born;
        } else if self.data_born != config.born && self.data.is_some() {
            // The loss of this data has been accepted, so it must not come back.
            self.stop_leading();
            self.data = None;
            self.follow = None;
        }
        self.report_if_lossy(&config, ctx);
        let primary = config.epoch.primary.clone();
        self.reported_config = Some(Config {
            epoch: config.epoch.clone(),
            base: None,
            owners: config.owners.clone(),
            before: Vec::new(),
        });
        self.config = Some(config);
        self.end_search();
        self.gone_since = None;
        if self.follow.as_ref().is_some_and(|follow| follow.primary != primary) {
            self.follow = None;
        }
        if primary != *ctx.base.me {
            self.stop_leading();
        } else if self.lead.is_some() {
            self.continue_leading();
        } else if self.has_complete_replica() {
            self.follow = None;
            self.start_leading(ctx);
        }
        self.effects.push_back(ReplicaEffect::Changed);
    }

    /// Takes the next step for this node's role, and arms the retry timer if anything remains pending.
    fn reconcile(&mut self, ctx: StrongContext<'_>) {
        let waits = self.reconsider_loss(ctx);
        let needs_retry = match &self.config {
            None => self.consider_creation(ctx),
            Some(config) if config.epoch.primary == *ctx.base.me && self.lead.is_some() => {
                self.reconfigure(ctx)
            }
            Some(config) if config.epoch.primary == *ctx.base.me => self.hand_over_without_data(ctx),
            Some(_) => self.consider_takeover(ctx),
        };
        let delays_drain = self.drop_unneeded_data(ctx);
        self.report_state(ctx);
        self.reconcile_at =
            if needs_retry || waits || delays_drain { Some(ctx.base.now + RETRY_INTERVAL) } else { None };
    }

    /// Asks the Raft group to replace the current config with `config`, unless the same proposal is pending.
    fn propose(&mut self, config: Decided, ctx: StrongContext<'_>) {
        let expect = self.config.as_ref().map(|config| config.epoch.clone());
        let change = Change { partition: self.id, expect, by: ctx.base.me.clone(), config };
        if ctx.consensus.wish(self.id) != Some(&change) {
            self.effects.push_back(StrongEffect::Propose(change).into());
        }
    }

    /// Proposes the successor of the current config.
    fn propose_next(&mut self, primary: &Peer, owners: Vec<Peer>, ctx: StrongContext<'_>) {
        let Some(current) = &self.config else { return };
        let epoch = Epoch::new(current.epoch.counter.saturating_add(1), primary.clone());
        let next = Decided { epoch, owners, born: current.born };
        self.propose(next, ctx);
    }

    /// Proposes to create the partition, if this node is the ring's first owner. Returns true if a retry is
    /// needed.
    fn consider_creation(&mut self, ctx: StrongContext<'_>) -> bool {
        if self.wanted.first() != Some(ctx.base.me) {
            return false;
        }
        if ctx.consensus.can_decide() && self.creation.is_none() {
            let epoch = Epoch::new(1, ctx.base.me.clone());
            let creation = Decided { epoch, owners: vec![ctx.base.me.clone()], born: 1 };
            self.creation = Some(creation.clone());
            self.propose(creation, ctx);
        }
        true
    }

    /// Proposes a hand-over because this node is the decided primary but has no complete replica, as after
    /// reopening the cache. Returns true if a retry is needed.
    fn hand_over_without_data(&mut self, ctx: StrongContext<'_>) -> bool {
        let Some(config) = &self.config else { return false };
        let others: Vec<_> = config
            .owners
            .iter()
            .filter(|owner| *owner != ctx.base.me && ctx.base.members.live.contains(*owner))
            .cloned()
            .collect();
        let Some(next) = others.first().cloned() else {
            self.stall();
            return true;
        };
        if ctx.consensus.can_decide() {
            self.propose_next(&next, others, ctx);
        }
        true
    }

    /// Proposes this node as primary if the takeover rule of the [module](self) allows it. Returns true if a
    /// retry is needed.
    fn consider_takeover(&mut self, ctx: StrongContext<'_>) -> bool {
        let me = ctx.base.me;
        let live = &ctx.base.members.live;
        let now = ctx.base.now;
        let Some(config) = &self.config else { return false };
        let primary = &config.epoch.primary;
        if live.contains(primary) {
            self.gone_since = None;
            return false;
        }
        // An incomplete view may lack a healthy primary.
        if !ctx.base.members.complete {
            return false;
        }
        let since = *self.gone_since.get_or_insert(now);
        let living: Vec<_> = config.owners.iter().filter(|owner| live.contains(*owner)).collect();
        let whole = self.has_complete_replica();
        if living.iter().all(|owner| *owner == me && !whole) {
            return self.consider_restart(ctx);
        }
        let Some(rank) = living.iter().position(|owner| *owner == me) else { return false };
        let mut is_bound_by_lease = ctx.leases.granted_until(primary).is_some_and(|until| now <= until);
        if ctx.base.rules.breaks(Mutation::TakeoverUnderLease) {
            is_bound_by_lease = false;
        }
        let is_own_turn = now >= since + TAKEOVER_STAGGER * u32::try_from(rank).unwrap_or(u32::MAX);
        if whole && !is_bound_by_lease && is_own_turn && ctx.consensus.can_decide() {
            let mut owners = vec![me.clone()];
            owners.extend(living.into_iter().filter(|owner| *owner != me).cloned());
            self.propose_next(me, owners, ctx);
        }
        whole
    }

    /// Emits `Stalled`, once per config, because no owner with the data is in the view.
    fn stall(&mut self) {
        let counter = self.config.as_ref().map(|config| config.epoch.counter);
        if self.stalled != counter {
            self.stalled = counter;
            self.effects.push_back(ReplicaEffect::Event(CacheEvent::Stalled {
                partition: self.id,
                got: 0,
                need: 1,
            }));
        }
    }

    /// Drops the data if this node is not an owner, follows no stream, and is not wanted by the ring. It waits while
    /// the primary is unreachable, because the group may have made it an owner at that primary's last request. A
    /// draining node waits only for that decision, unless no owner is left and its copy may be the last.
    /// Returns true if a retry is needed.
    fn drop_unneeded_data(&mut self, ctx: StrongContext<'_>) -> bool {
        let me = ctx.base.me;
        let members = ctx.base.members;
        let is_lost = |primary: &Peer| primary != me && !members.up.contains(primary);
        let awaited_since = self.awaited_since.take().unwrap_or(ctx.base.now);
        let config = self.config.as_ref();
        if config.is_some_and(|config| config.has(me)) || self.follow.is_some() || self.wanted.contains(me) {
            return false;
        }
        let is_draining = members.draining.contains(me);
        let awaits_decision = self.gone_since.is_some() && self.has_available_owner(ctx);
        if is_draining && awaits_decision && ctx.consensus.is_working() {
            self.awaited_since = Some(awaited_since);
        }
        let has_waited = self.awaited_since.is_some_and(|since| since + LAST_DECISION_TIME <= ctx.base.now);
        let is_ruled_out = !self.has_complete_replica() || (has_waited && ctx.consensus.has_applied_all());
        if !config.is_some_and(|config| is_lost(&config.epoch.primary)) || (is_draining && is_ruled_out) {
            self.data = None;
        }
        is_draining && self.data.is_some()
    }

    /// Emits an event if the replica has changed between absent, syncing and active.
    fn report_state(&mut self, ctx: StrongContext<'_>) {
        let owner = self.config.as_ref().is_some_and(|config| config.has(ctx.base.me));
        let state = match &self.data {
            None => OwnerState::Absent,
            Some(data) if data.whole && owner => OwnerState::Active,
            Some(_) => OwnerState::Syncing,
        };
        if state != self.reported_state {
            self.reported_state = state;
            self.effects.push_back(ReplicaEffect::Event(CacheEvent::State { partition: self.id, state }));
            self.effects.push_back(ReplicaEffect::Changed);
        }
    }
}

// Outputs.
impl StrongReplica {
    pub(crate) fn poll_effect(&mut self) -> Option<ReplicaEffect> {
        self.effects.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let lead = self.lead.as_ref().and_then(|lead| lead.next_timeout());
        let purge = self.data.as_ref().and_then(|data| data.purge_at());
        self.reconcile_at.into_iter().chain(lead).chain(purge).min()
    }
}
