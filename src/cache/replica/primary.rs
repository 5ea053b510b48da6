//! The primary of an epoch: it counts cumulative acknowledgements, and commits [writes](super::writes) by majority.
//!
//! * **Serving** starts when the config becomes effective. In each preceding owner set a quorum must follow
//!   the new epoch or be known to have ended, so that no older primary can reach a majority. And a
//!   majority of the new owners must have every write up to the base, so that the quorum of any later
//!   takeover finds them. A primary that moves on from its own epoch keeps serving, because no other epoch
//!   can begin in between, but until the new config is effective it commits only by
//!   [late acknowledgements](super::late_acks).
//! * **A `Sync` write is committed** when a majority of the owners, and at least `min_copies`, have it, and more than
//!   half of `expected_nodes` are in the view. The primary counts itself, and each owner that has adopted this very
//!   epoch and has a complete replica. With zones, an owner outside the primary's zone must have the write, if there is
//!   such an owner. A contested primary may also have to wait for its stride (see `split`).
//! * **The primary steps down** as soon as it learns of a later config, an owner rejects it for a later
//!   promise, or its config can no longer become effective. An inquiry alone deposes only a primary that is
//!   not yet effective. Waiting writes fail with an unknown outcome: this replica has applied them, and the
//!   next epoch may or may not contain them.

use std::collections::BTreeSet;
use std::time::Duration;

use smallvec::SmallVec;

use super::candidacy::BACK_OFF;
use super::late_acks::LateAcks;
use super::merge::IncomingMerge;
use super::message::{Config, ReplicaMessage};
use super::quorum::{majority, quorum, with_epoch};
use super::reconfigure::HandOver;
use super::split::Contest;
use super::stream::Stream;
use super::waiters::{Waiter, Waiters};
use super::{CacheEvent, Context, Mutation, Replica, ReplicaEffect, Role, Rules};
use crate::cache::error::CacheError;
use crate::cache::store::Store;
use crate::cache::version::{Epoch, Lineage, Version};
use crate::transport::Lane;
use crate::types::{Peer, VecMap};

/// The state of a primary.
#[derive(Debug)]
pub(super) struct Leading {
    pub(super) config: Config,
    /// The epoch that authorizes the config; see [`ReplicaMessage::NewConfig`].
    pub(super) since: Epoch,
    /// True once the current config is effective.
    pub(super) effective: bool,
    /// True once any config of this leadership has been effective. It stays true during a reconfiguration.
    pub(super) serving: bool,
    /// True if the owners are exactly the wanted ones, and all are active.
    pub(super) in_place: bool,
    pub(super) streams: VecMap<Peer, Stream>,
    /// The members that were sent this config, each with the `in_place` flag that was sent.
    pub(super) announced: VecMap<Peer, bool>,
    pub(super) waiters: Waiters,
    /// Set from a change of epoch with waiting writes until the new config is effective.
    late_acks: Option<Box<LateAcks>>,
    pub(super) hand_over: HandOver,
    pub(super) merges: VecMap<Peer, IncomingMerge>,
    /// The version and content hash of each write reported as a conflict. Other replicas from the same side
    /// of the split offer the same writes again.
    pub(super) reported: BTreeSet<(Version, u64)>,
    /// True if the operator allows dropping missing owners without a quorum.
    pub(super) accept_loss: bool,
    /// True if a node rejected this config because of a promise above `since`. The next epoch is authorized
    /// by the current one, which is not below that promise, so the node will accept it.
    pub(super) renew: bool,
    pub(super) purge_at: Option<Duration>,
    /// Whether another side of a split may be continuing the partition, and whether operations wait for its merge.
    pub(super) contest: Contest,
}

impl Leading {
    fn new(config: Config, since: Epoch) -> Self {
        Self {
            config,
            since,
            effective: false,
            serving: false,
            in_place: false,
            streams: VecMap::new(),
            announced: VecMap::new(),
            waiters: Waiters::default(),
            late_acks: None,
            hand_over: HandOver::default(),
            merges: VecMap::new(),
            reported: BTreeSet::new(),
            accept_loss: false,
            renew: false,
            purge_at: None,
            contest: Contest::default(),
        }
    }

    /// Returns true in the steady state: the owners are in place, this node is the ring's first owner, and no
    /// hand-over or merge is in progress. An acknowledgement can then only commit writes and open the send
    /// window.
    pub(super) fn is_steady(&self, wanted: &[Peer], me: &Peer) -> bool {
        self.in_place && !self.hand_over.is_running() && self.merges.is_empty() && wanted.first() == Some(me)
    }

    /// Returns true if the primary accepts operations now.
    pub(super) fn accepts(&self) -> bool {
        self.serving && !self.hand_over.is_running() && !self.contest.holds
    }

    /// Returns the peers that have a stream, an announcement or a merge, possibly more than once.
    pub(super) fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.streams.keys().chain(self.announced.keys()).chain(self.merges.keys())
    }

    /// Schedules another `Announce` for a peer that acknowledged data of a closed stream. It got the last
    /// announcement while it had no replica, and would otherwise keep its new one forever.
    pub(super) fn announce_again(&mut self, peer: &Peer) {
        self.announced.remove(peer);
    }

    /// Drops the stream, announcement, merge and hand-over for `peer`, whose link has lost messages. They start anew
    /// when it is reachable.
    pub(super) fn forget_peer(&mut self, peer: &Peer, rules: Rules) {
        if rules.breaks(Mutation::OutOfOrder) {
            // The mutation: assume that everything in flight has arrived.
            if let Some(stream) = self.streams.get_mut(peer) {
                stream.forget_in_flight();
            }
        } else {
            self.streams.remove(peer);
        }
        self.announced.remove(peer);
        self.merges.remove(peer);
        self.hand_over.forget_peer(peer);
    }

    /// Returns the store's lineage, extended by the current epoch.
    pub(super) fn history(&self, store: &Store) -> Lineage {
        with_epoch(store.lineage(), &self.config.epoch, self.config.base.as_ref())
    }

    /// Returns the last sequence number that `owner` has, or `None` if its replica does not count. `end` is
    /// the primary's own.
    fn acked_by(&self, owner: &Peer, me: &Peer, end: u64) -> Option<u64> {
        if owner == me {
            return Some(end);
        }
        self.streams.get(owner).filter(|stream| stream.counts()).map(Stream::acked_seq)
    }

    /// Returns the number of owners that have the write `seq`.
    pub(super) fn count(&self, seq: u64, me: &Peer, end: u64) -> usize {
        self.config.owners.iter().filter(|owner| self.acked_by(owner, me, end) >= Some(seq)).count()
    }

    /// Checks the invariants of the streams and the config. `end` is the primary's last write.
    pub(super) fn check(&self, end: Option<&Version>) -> Result<(), String> {
        for (peer, stream) in &self.streams {
            stream.check(end).map_err(|what| format!("stream to {peer}: {what}"))?;
        }
        if !self.config.is_sound() {
            return Err(format!("inconsistent config: {:?}", self.config));
        }
        Ok(())
    }
}

fn seq_of(version: Option<&Version>) -> u64 {
    version.map_or(0, |version| version.seq)
}

impl Replica {
    /// Returns true if this node, `me`, is the primary and a majority of the owners has a write of its epoch.
    /// Any successor then finds the epoch in its lineage.
    pub(crate) fn has_replicated_epoch(&self, me: &Peer) -> bool {
        let Role::Leading(leading) = &self.role else { return false };
        let first = seq_of(leading.config.base.as_ref()).saturating_add(1);
        leading.count(first, me, seq_of(self.store.applied())) >= majority(leading.config.owners.len())
    }

    /// Makes this node the primary of `epoch`, authorized by `since`. The replica must be complete.
    pub(super) fn begin_epoch(
        &mut self,
        epoch: Epoch,
        since: Epoch,
        owners: Vec<Peer>,
        before: Vec<Vec<Peer>>,
    ) {
        self.check_predecessor();
        let config = Config { epoch: epoch.clone(), base: self.end().cloned(), owners, before };
        if !self.log.ends_with(self.end()) {
            self.log = super::Log::from(self.end().cloned());
        }
        self.promised = Some(epoch);
        self.inquiry = None;
        self.candidacy.end();
        self.offer = None;
        self.learn(config.clone(), false);
        self.outputs.end_stall();
        self.role = Role::Leading(Box::new(Leading::new(config, since)));
        self.outputs.mark_changed();
    }

    /// Moves this primary to a later epoch, with new owners. Returns false if this node is not the primary
    /// or the epoch `counter` is exhausted.
    pub(super) fn begin_next_epoch(
        &mut self,
        counter: Option<u64>,
        owners: Vec<Peer>,
        before: Vec<Vec<Peer>>,
    ) -> bool {
        let base = self.end().cloned();
        let Role::Leading(leading) = &mut self.role else { return false };
        let since = leading.config.epoch.clone();
        let Some(counter) = counter else { return false };
        let epoch = Epoch::new(counter, since.primary.clone());
        let config = Config { epoch: epoch.clone(), base, owners, before };
        leading.late_acks = None;
        if leading.effective && !leading.contest.open && !leading.waiters.is_empty() {
            leading.late_acks = LateAcks::of(&leading.config, &leading.streams).map(Box::new);
        }
        leading.config = config.clone();
        leading.since = since;
        leading.effective = false;
        leading.in_place = false;
        leading.renew = false;
        leading.announced.clear();
        // Offers are tied to the epoch that ends, so the merges restart.
        leading.merges.clear();
        for stream in leading.streams.values_mut() {
            stream.next_epoch();
        }
        self.promised = Some(epoch);
        self.learn(config, false);
        self.outputs.mark_changed();
        true
    }

    /// Runs all of the primary's duties: activation, streams, reconfiguration, commits, announcements, merges
    /// and hand-over.
    pub(super) fn run_primary(&mut self, ctx: Context<'_>) {
        // A reconfiguration restarts these steps. The next one normally has to wait for acknowledgements, so
        // a few iterations suffice.
        for _ in 0..4 {
            self.update_contest(ctx);
            self.check_effective(ctx);
            if let Role::Idle | Role::Following(_) = self.role {
                return self.advance_takeover(ctx);
            }
            self.update_streams(ctx);
            if !self.change_owners(ctx) && !self.outrank_other_sides(ctx) {
                break;
            }
        }
        self.send_pending(ctx);
        self.commit(ctx);
        self.announce(ctx);
        self.request_offers(ctx);
        if let Role::Leading(_) = self.role {
            self.hand_over(ctx);
        }
        self.update_hold(ctx);
    }

    /// Marks the config effective once its conditions hold, or steps down if they no longer can.
    fn check_effective(&mut self, ctx: Context<'_>) {
        let end = seq_of(self.store.applied());
        let Role::Leading(leading) = &mut self.role else { return };
        if leading.effective {
            return;
        }
        let follows =
            |peer: &&Peer| *peer == ctx.me || leading.streams.get(*peer).is_some_and(|stream| stream.adopted);
        // A node that follows this epoch, or is dead, acknowledges no write of an older epoch.
        let fenced = |peer: &&Peer| follows(peer) || ctx.members.has_ended(peer);
        let before = &leading.config.before;
        let is_fenced = before.iter().all(|set| set.iter().filter(fenced).count() >= quorum(set.len()));
        let base = seq_of(leading.config.base.as_ref());
        let has_base = leading.count(base, ctx.me, end) >= majority(leading.config.owners.len());
        if !(is_fenced && has_base) || leading.lacks_witnesses(ctx) {
            // If too many owners have left in the meantime, a new inquiry must find the survivors.
            let lives = |peer: &&Peer| ctx.members.live.contains(*peer);
            let known = |peer: &&Peer| lives(peer) || ctx.members.has_ended(peer);
            let owners = &leading.config.owners;
            // A diverged owner counts only after its merge, which itself needs an effective config.
            let may_count = |peer: &&Peer| lives(peer) && !leading.merges.contains_key(*peer);
            let hopeless = owners.iter().filter(may_count).count() < majority(owners.len())
                || before.iter().any(|set| set.iter().filter(known).count() < quorum(set.len()));
            if hopeless {
                // Back off, because an immediate inquiry might produce the same config again.
                let accepted = leading.accept_loss;
                self.step_down(ctx);
                if accepted {
                    self.accept_loss_here(ctx);
                }
                self.candidacy.defer_until(ctx.now.saturating_add(BACK_OFF));
            }
            return;
        }
        let is_new = !leading.serving;
        leading.effective = true;
        leading.late_acks = None;
        leading.serving = true;
        leading.accept_loss = false;
        let epoch = leading.config.epoch.clone();
        if let Some(known) = &mut self.known {
            known.effective = true;
        }
        self.outputs.mark_changed();
        if is_new {
            self.emit(CacheEvent::Primary { partition: self.id, epoch });
        }
        self.reopen_logs(ctx);
    }

    /// Announces an effective config to each reachable member, and again once the owners are in place.
    fn announce(&mut self, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        if !leading.effective {
            return;
        }
        let config = leading.config.clone();
        let in_place = leading.in_place;
        let mut to = Vec::new();
        for peer in ctx.members.live.iter().filter(|peer| *peer != ctx.me && ctx.members.can_reach(peer)) {
            let announced = leading.announced.get(peer);
            if announced.is_none() || (in_place && announced == Some(&false)) {
                leading.announced.insert(peer.clone(), in_place);
                to.push(peer.clone());
            }
        }
        for peer in to {
            self.send(
                &peer,
                Lane::Control,
                ReplicaMessage::Announce { config: config.clone(), settled: in_place },
            );
        }
    }

    // ---- commits

    /// Answers the callers and the merges whose writes are committed.
    ///
    /// `min_copies` is checked again here, because owners may have left since the write started, which
    /// shrinks the majority. A merge needs only the majority, because the replica that it comes from can
    /// count as an owner only afterwards.
    pub(super) fn commit(&mut self, ctx: Context<'_>) {
        let end = seq_of(self.store.applied());
        let Role::Leading(leading) = &mut self.role else { return };
        if !leading.effective {
            return;
        }
        // The writes that this node has received as a follower are now the partition's history.
        self.unconfirmed_from = None;
        if leading.waiters.is_empty() && leading.merges.is_empty() {
            return;
        }
        let has = |owner: &Peer| leading.acked_by(owner, ctx.me, end).unwrap_or(0);
        let mut ends: SmallVec<[u64; 8]> = leading.config.owners.iter().map(has).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        let held_by = |copies: usize| ends.get(copies.saturating_sub(1)).copied().unwrap_or(0);
        let on_majority = held_by(majority(ends.len()));
        let may_answer = check_expected_nodes(ctx).is_ok() && !leading.awaits_stride(&self.wanted, ctx);
        let committed = if may_answer { held_by(required_acks(&leading.config, ctx)) } else { 0 };
        let committed = committed.min(leading.acked_in_other_zone(ctx, end).unwrap_or(committed));
        let has_merges = !leading.merges.is_empty();
        self.answer_through(committed);
        if has_merges {
            self.acknowledge_offers(on_majority);
        }
    }

    /// Handles a complete replica's acknowledgement that names an earlier epoch.
    pub(super) fn on_late_ack(
        &mut self,
        from: &Peer,
        epoch: &Epoch,
        end: Option<&Version>,
        ctx: Context<'_>,
    ) {
        let Role::Leading(leading) = &mut self.role else { return };
        let Some(late_acks) = &mut leading.late_acks else { return };
        if end > leading.config.base.as_ref() || leading.contest.open || check_expected_nodes(ctx).is_err() {
            return;
        }
        if let Some(committed) = late_acks.handle_ack(from, epoch, seq_of(end), ctx.config.min_copies) {
            self.answer_through(committed);
        }
    }

    /// Answers the callers of the writes up to the sequence number `committed`.
    #[inline]
    fn answer_through(&mut self, committed: u64) {
        let Role::Leading(leading) = &mut self.role else { return };
        while let Some(Waiter { seq, ticket, reply, .. }) = leading.waiters.pop_through(committed) {
            if let Some(from) = &mut self.unanswered_from {
                *from = seq.saturating_add(1).max(*from);
            }
            self.outputs.push(ReplicaEffect::Written { ticket, result: Ok(reply) });
        }
    }

    /// Purges tombstones if that is due, and fails the writes whose deadline has passed.
    pub(super) fn expire(&mut self, ctx: Context<'_>) {
        let end = seq_of(self.store.applied());
        self.purge(ctx);
        let Role::Leading(leading) = &mut self.role else { return };
        while let Some(Waiter { seq, ticket, .. }) = leading.waiters.pop_expired(ctx.now) {
            let result = Err(leading.not_enough_acks(seq, ctx, end));
            self.outputs.push(ReplicaEffect::Written { ticket, result });
        }
    }

    /// Gives up leadership, if this node has it. Waiting writes fail with an unknown outcome.
    pub(super) fn step_down(&mut self, ctx: Context<'_>) {
        if let Role::Leading(_) = self.role {
            self.fail_waiters(ctx);
            self.role = Role::Idle;
            self.outputs.mark_changed();
        }
    }

    /// Fails the waiting writes with an unknown outcome.
    pub(super) fn fail_waiters(&mut self, ctx: Context<'_>) {
        let end = seq_of(self.store.applied());
        let Role::Leading(leading) = &mut self.role else { return };
        while let Some(Waiter { seq, ticket, .. }) = leading.waiters.pop_through(u64::MAX) {
            let result = Err(leading.not_enough_acks(seq, ctx, end));
            self.outputs.push(ReplicaEffect::Written { ticket, result });
        }
    }

    /// Handles a node's refusal to follow `epoch` because it has promised `promised`.
    pub(super) fn on_reject(
        &mut self,
        epoch: &Epoch,
        promised: &Epoch,
        config: Option<Config>,
        effective: bool,
        ctx: Context<'_>,
    ) {
        self.highest_counter = self.highest_counter.max(promised.counter);
        if let Role::Leading(leading) = &mut self.role {
            if leading.config.epoch < *promised && *epoch <= leading.config.epoch {
                self.step_down(ctx);
            } else if leading.config.epoch == *epoch {
                // The promise is above `since` but not above this epoch. An effective config can authorize
                // its successor at once; any other needs a new inquiry.
                leading.renew = true;
                if !leading.effective {
                    self.step_down(ctx);
                }
            }
            // The rival may be behind a broken link. Immediate inquiries would let the two depose each other forever.
            if matches!(self.role, Role::Idle) && !ctx.members.departed.missing.is_empty() {
                self.back_off(ctx);
            }
        }
        self.observe_config(config, effective, ctx);
    }
}

impl Leading {
    /// Returns the last write that an owner outside this node's zone has, if there are zones and such owners. A commit
    /// waits for it, because one zone can have a majority of the owners, above all while a replica moves.
    #[inline]
    fn acked_in_other_zone(&self, ctx: Context<'_>, end: u64) -> Option<u64> {
        let zones = &ctx.members.zones;
        // The majority of two owners is both.
        if zones.is_empty() || self.config.owners.len() <= 2 {
            return None;
        }
        let others = self.config.owners.iter().filter(|owner| !zones.are_together(ctx.me, owner));
        others.map(|owner| self.acked_by(owner, ctx.me, end).unwrap_or(0)).max()
    }

    /// Builds the error for a write that was applied but not committed.
    fn not_enough_acks(&self, seq: u64, ctx: Context<'_>, end: u64) -> CacheError {
        let got = self.count(seq, ctx.me, end);
        let need = required_acks(&self.config, ctx);
        match check_expected_nodes(ctx) {
            // Enough owners have the write, but too few nodes are in the view. Report the same numbers as for
            // a write that is refused at the start.
            Err(CacheError::NoQuorum { got: here, need: expected }) if got >= need => {
                CacheError::NotEnoughAcks { got: here, need: expected }
            }
            // A config that is not effective commits nothing, however many owners have the write. Report at
            // least one acknowledgement as missing.
            _ => CacheError::NotEnoughAcks { got: got.min(need.saturating_sub(1)), need },
        }
    }
}

/// Returns the number of owners that must have a `Sync` write before it is answered.
fn required_acks(config: &Config, ctx: Context<'_>) -> usize {
    let least = if ctx.rules.breaks(Mutation::MinCopiesForgotten) { 0 } else { ctx.config.min_copies };
    majority(config.owners.len()).max(least)
}

/// Returns `true` if a primary refuses `Sync` writes because too few nodes are on its side.
#[cfg(all(feature = "history", feature = "websocket"))]
pub(crate) fn lacks_majority(ctx: Context<'_>) -> bool {
    super::split::check_majority(ctx).is_err() || check_expected_nodes(ctx).is_err()
}

/// Fails with `NoQuorum` unless `expected_nodes` is unset or more than half of them are in the view.
pub(super) fn check_expected_nodes(ctx: Context<'_>) -> Result<(), CacheError> {
    let got = ctx.members.live.len();
    let expected = ctx.config.expected_nodes.unwrap_or(0);
    if got * 2 <= expected && expected > 0 && !ctx.rules.breaks(Mutation::ExpectedIgnored) {
        return Err(CacheError::NoQuorum { got, need: expected / 2 + 1 });
    }
    Ok(())
}
