//! Continuing a `Strong` partition after the loss of all its owners, or of the group that decided its config.
//!
//! A partition restarts only by a decision of the group, and only while no other owner is in the proposer's view.
//! An operator's node asks for the restart, or the ring's first owner if the loss policy allows it or the owners ended
//! together with the previous group. A last owner without a complete replica asks in place of the ring's first owner.
//!
//! The partition restarts with the proposer's complete copy, or empty, so a [`search`](super::search) chooses the
//! proposer. That node cannot prove that it has every write, and always reports a loss.

use super::search::{LogEnd, SearchMessage};
use super::{Decided, RETRY_INTERVAL, StrongContext, StrongReplica};
use crate::cache::error::CacheError;
use crate::cache::replica::{CacheEvent, ReplicaEffect, StrongEffect};
use crate::cache::version::Epoch;
use crate::types::Peer;

impl StrongReplica {
    /// Begins to restart the partition, if no owner is available. Otherwise does nothing.
    ///
    /// # Errors
    /// [`CacheError::NoQuorum`] or [`CacheError::NoConsensus`] if the group cannot decide now. A later decision
    /// could discard the data of owners that have returned by then.
    pub(crate) fn accept_loss(&mut self, ctx: StrongContext<'_>) -> Result<(), CacheError> {
        if !ctx.consensus.is_working() {
            return Err(ctx.consensus.refusal());
        }
        if self.may_restart(ctx) {
            self.is_loss_accepted = true;
            self.reconcile(ctx);
        }
        Ok(())
    }

    /// Takes the next step of the search, and proposes the restart if no peer has a better copy.
    fn seek_restart(&mut self, ctx: StrongContext<'_>) {
        let counter = self.counter();
        let own = self.log_end();
        let search = self.search.get_or_insert_default();
        let awaited: Vec<&Peer> = search.awaited(ctx.base).collect();
        if !awaited.is_empty() {
            for peer in awaited {
                self.send_search(peer, SearchMessage::Ask { counter, restart: false });
            }
        } else if let Some(peer) = search.best_peer(own, ctx.base) {
            self.send_search(peer, SearchMessage::Ask { counter, restart: true });
        } else {
            self.propose_restart(ctx);
        }
    }

    pub(crate) fn handle_search(&mut self, from: &Peer, message: SearchMessage, ctx: StrongContext<'_>) {
        match message {
            SearchMessage::Ask { counter, restart } => {
                let end = self.log_end();
                self.send_search(from, SearchMessage::Answer { counter, end });
                if restart && counter == self.counter() && end.is_some() && self.may_restart(ctx) {
                    self.propose_restart(ctx);
                }
            }
            SearchMessage::Answer { counter, end } => {
                if counter == self.counter()
                    && let Some(search) = &mut self.search
                    && search.record(from, end, ctx.base)
                {
                    self.reconcile(ctx);
                }
            }
        }
    }

    /// Adopts a peer's config if the partition has restarted without this node.
    pub(crate) fn handle_restart(&mut self, config: Decided, ctx: StrongContext<'_>) {
        let is_later_start = self.config.as_ref().is_some_and(|known| known.born < config.born);
        if is_later_start && config.is_sound() && !config.has(ctx.base.me) {
            self.apply_decision(config, ctx);
        }
    }

    fn send_search(&mut self, to: &Peer, message: SearchMessage) {
        self.effects.push_back(StrongEffect::SendSearch { to: to.clone(), message }.into());
    }

    fn log_end(&self) -> Option<LogEnd> {
        let data = self.data.as_ref().filter(|data| data.whole)?;
        Some(LogEnd { counter: data.last_epoch_counter().unwrap_or(0), seq: data.end() })
    }

    fn propose_restart(&mut self, ctx: StrongContext<'_>) {
        let Some(config) = &self.config else { return };
        let counter = config.epoch.counter.saturating_add(1);
        let epoch = Epoch::new(counter, ctx.base.me.clone());
        let creation = Decided { epoch, owners: vec![ctx.base.me.clone()], born: counter };
        self.creation = Some(creation.clone());
        self.propose(creation, ctx);
        self.reconcile_at.get_or_insert(ctx.base.now + RETRY_INTERVAL);
    }

    /// Restarts or stalls a partition that has no owner with data in the view. Returns true if a retry is needed.
    pub(super) fn consider_restart(&mut self, ctx: StrongContext<'_>) -> bool {
        let Some(config) = &self.config else { return false };
        let members = ctx.base.members;
        let ended_with_group = config.is_inherited()
            && config.owners.iter().all(|owner| owner == ctx.base.me || members.has_ended(owner));
        if !ended_with_group && !members.may_continue(&config.owners) {
            self.stall();
            return false;
        }
        let is_first = config.has(ctx.base.me) || self.wanted.first() == Some(ctx.base.me);
        if is_first && ctx.consensus.is_working() {
            self.seek_restart(ctx);
        }
        is_first
    }

    /// Continues an operator's restart. Withdraws any undecided one if an owner is back or the group cannot decide: by
    /// the time it can again, after a split, the owners may be back too. Returns true if a restart is still pending.
    pub(super) fn reconsider_loss(&mut self, ctx: StrongContext<'_>) -> bool {
        let proposal = ctx.consensus.wish(self.id).filter(|proposal| proposal.is_restart());
        if !self.may_restart(ctx) {
            self.end_search();
            self.effects.extend(proposal.cloned().map(|change| StrongEffect::Withdraw(change).into()));
            return false;
        }
        if self.is_loss_accepted {
            self.seek_restart(ctx);
        }
        self.is_loss_accepted || proposal.is_some()
    }

    pub(super) fn end_search(&mut self) {
        self.search = None;
        self.is_loss_accepted = false;
    }

    fn may_restart(&self, ctx: StrongContext<'_>) -> bool {
        self.config.is_some() && !self.has_available_owner(ctx) && ctx.consensus.is_working()
    }

    /// Returns true if another owner is in the view, or this node is an owner with a complete replica.
    pub(super) fn has_available_owner(&self, ctx: StrongContext<'_>) -> bool {
        let Some(config) = &self.config else { return false };
        config.owners.iter().any(|owner| {
            if owner == ctx.base.me {
                self.has_complete_replica()
            } else {
                ctx.base.members.live.contains(owner)
            }
        })
    }

    /// Emits `DataLoss` if this node is the primary of `next`, and `next` restarts the partition or drops an
    /// ended owner of an inherited config. That owner may have committed writes under a later config that no founder
    /// knew.
    pub(super) fn report_if_lossy(&mut self, next: &Decided, ctx: StrongContext<'_>) {
        if next.epoch.primary != *ctx.base.me {
            return;
        }
        let Some(current) = &self.config else { return };
        let missing: Vec<_> = current.owners.iter().filter(|owner| !next.has(owner)).cloned().collect();
        let lost_owner =
            current.is_inherited() && missing.iter().any(|owner| ctx.base.members.has_ended(owner));
        if next.born == next.epoch.counter || lost_owner {
            let event = CacheEvent::DataLoss { partition: self.id, missing, records: self.store().len() };
            self.effects.push_back(ReplicaEffect::Event(event));
        }
    }

    /// Handles the first state of a group that has replaced an earlier one.
    ///
    /// If the group was founded without this node and did not inherit the partition, it has started the
    /// partition anew, possibly with lower epochs. This node's config and data are then void.
    ///
    /// The group's founders may never have received the earlier group's log. A partition that none of them knew may
    /// then have had data, and is reported as lost.
    pub(crate) fn handle_new_group(&mut self, ctx: StrongContext<'_>) {
        let is_current = |own: &Decided| {
            let Some(decided) = ctx.consensus.config(self.id) else { return false };
            (decided.generation() > 0 && decided.generation() >= own.generation())
                || decided.has(ctx.base.me)
                || self.follow.as_ref().is_some_and(|follow| follow.primary == decided.epoch.primary)
        };
        let is_void = !self.config.as_ref().is_none_or(is_current);
        let is_inherited = ctx.consensus.config(self.id).is_some_and(|decided| decided.generation() > 0);
        if !is_inherited || (is_void && self.is_active()) {
            let event = CacheEvent::DataLoss { partition: self.id, missing: Vec::new(), records: 0 };
            self.effects.push_back(ReplicaEffect::Event(event));
        }
        if is_void {
            self.stop_leading();
            self.config = None;
            self.reported_config = None;
            self.creation = None;
            self.data = None;
            self.follow = None;
            self.effects.push_back(ReplicaEffect::Changed);
        }
        self.handle_decided(ctx);
        self.follow_confirmed_stream(0, ctx);
    }
}
