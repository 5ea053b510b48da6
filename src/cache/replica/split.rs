//! A primary's part in a network split: it makes the majority's history the surviving one, and serves nothing that
//! a merge may change.
//!
//! Both sides may begin epochs, and the later epoch survives. So only the majority takes large steps, whose
//! sizes are in [`rank`](super::rank):
//!
//! * **A primary is contested** if a participant has gone missing, or the primary is in a minority. Its epochs count up
//!   by one.
//! * **It asks every member to adopt its config as a witness.** Its own view proves nothing, because a node that is
//!   cut off loses its peers one by one. Once a majority of the voters has adopted the config, it takes a stride: it
//!   skips more epochs than a minority can catch up with. Until then it commits only if it knows that
//!   it is in a minority: the two ends of a broken link each see a majority, and the witnesses choose one of them.
//! * **A provisional majority takes short strides.** It is a minority that has been replaced. Its own splits then have
//!   a winner, but all its strides together stay behind one long stride of the former majority, should that return.
//! * **A side without an owner skips some epochs too**, but far fewer than a stride. If it continues the partition
//!   empty, its writes are then later than all records of a minority, and override them or are added to them in the
//!   merge.
//! * **A node that learns of another side's stride does not take over without that side's owners**, because its epoch
//!   would be the later one. The loss policy waits for another grace period, and for as long as the node is in a
//!   minority.
//! * **A new partition is contested too**, until all of several members have adopted it. It is then
//!   *established*, and outranks a partition that a node creates later when it starts alone.
//! * **A primary whose cluster meets a younger one is contested**, and its stride begins above that cluster's epochs.
//! * **A primary *holds* its operations** when a peer connects that may have writes of another side, until that peer
//!   has reported its position and has been merged. That hold has a deadline, so that it fails no operation.
//!
//! In a cache that *needs a majority*, as by default, no side continues on its own authority. Every change of owners
//! needs all members as witnesses, and they must be a majority. A config with the same owners needs none, because any
//! takeover asks a quorum of those. Every takeover skips a short stride. Takeovers are then ordered like the terms of
//! Raft: of two rival configs, the witnesses adopt only one. A missing node still contests the primaries, because its
//! side may be replaced and continue. Only `require_majority(true)` rules that out.

use std::time::Duration;

use super::message::{Config, ReplicaMessage, next_counter};
use super::participants::Arrival;
use super::primary::Leading;
use super::rank::{Beginning, EpochRank, Stride};
use super::stream::Phase;
use super::{Context, Mutation, Participants, Replica, Role};
use crate::cache::error::CacheError;
use crate::cache::kind::CacheKind;
use crate::transport::Lane;
use crate::types::Peer;

/// Returns the stride that this side takes once a majority of its voters has adopted the config.
fn stride_of(members: &Participants) -> Stride {
    if members.side.is_provisional { Stride::Short } else { Stride::Long }
}

fn beginning_of(was_written_alone: bool, members: &Participants) -> Beginning {
    match (members.side.misses_founder, was_written_alone) {
        (true, _) => Beginning::WithoutFounder,
        (false, true) => Beginning::AfterLoneWrites,
        (false, false) => Beginning::Together,
    }
}

/// Returns the rank that a takeover of `config` must exceed, if no owner is on this side.
pub(super) fn ownerless_rank(config: &Config, ctx: Context<'_>) -> Option<EpochRank> {
    let has_owner = config.owners.iter().any(|owner| ctx.members.live.contains(owner));
    let leads = !has_owner && !ctx.rules.breaks(Mutation::EmptyStartBehind);
    leads.then(|| EpochRank::of(&config.epoch).after_ownerless_takeover())
}

/// A replica's knowledge of the primaries on other sides of a split.
#[derive(Debug, Default)]
pub(super) struct Rivals {
    /// A primary that a later config has left out. It may not know that, if it cannot reach its successor.
    deposed: Option<Peer>,
    /// When this node learned of a majority's stride, if that majority does not count it as a member.
    outranked_at: Option<Duration>,
    /// True from a node's absence until it has ended, or has returned and been merged.
    pub(super) expects_merge: bool,
}

impl Rivals {
    /// Handles a newer `config`, which replaces one of the primary `former`.
    pub(super) fn handle_new_config(&mut self, former: Option<Peer>, config: &Config) {
        let deposed = self.deposed.take().or(former);
        self.deposed = deposed.filter(|primary| !config.owners.contains(primary));
    }

    /// Returns the end of the grace period that began when this node learned of another side's stride.
    pub(super) fn grace_end(&self, ctx: Context<'_>) -> Option<Duration> {
        self.outranked_at.map(|at| at.saturating_add(ctx.config.loss_grace))
    }

    /// Returns `true` if the loss policy must wait for these `owners`, because a takeover without them would get a
    /// later epoch than the majority that they belong to. In a cache that stores message history, a minority waits only
    /// for the grace period, since its merge keeps both sides' messages.
    pub(super) fn would_outrank<'a>(
        &self,
        mut owners: impl Iterator<Item = &'a Peer>,
        ctx: Context<'_>,
    ) -> bool {
        let is_minority = ctx.members.side.shortfall_in_cache.is_some() && ctx.kind == CacheKind::Records;
        self.grace_end(ctx).is_some_and(|end| is_minority || ctx.now < end)
            && owners.any(|owner| ctx.members.departed.given_up.contains(owner))
            && !ctx.rules.breaks(Mutation::StrideInherited)
    }
}

/// A primary's state with respect to splits.
#[derive(Debug, Default)]
pub(super) struct Contest {
    /// True while another side may have an epoch as late as this one.
    pub(super) open: bool,
    /// The last value of [`Departed::absence_count`](super::Departed::absence_count).
    absence_count: Option<u64>,
    /// The counter of the last epoch in which this node has seen no majority.
    minority_counter: Option<u64>,
    /// True while the primary accepts no operation, because a merge may be due.
    pub(super) holds: bool,
}

/// Why a primary must get ahead in epochs.
#[derive(Clone, Copy)]
enum ContestReason {
    /// Another side may continue the partition, or an earlier contest has not ended.
    Rival,
    /// The partition is not established, and other nodes are present.
    NewPartition,
    YoungerCluster,
}

/// Fails with `NoQuorum` if the cache requires a majority and this node knows that it is outside it.
pub(crate) fn check_majority(ctx: Context<'_>) -> Result<(), CacheError> {
    if ctx.config.needs_majority()
        && let Some(shortfall) = ctx.members.side.shortfall_in_cache_or_scope
    {
        return Err(CacheError::NoQuorum { got: shortfall.present, need: shortfall.needed });
    }
    Ok(())
}

/// Returns `true` unless the cache requires a majority, and this node lacks one or is still joining.
pub(super) fn may_begin_epochs(ctx: Context<'_>) -> bool {
    !ctx.config.needs_majority()
        || (ctx.members.side.has_joined && ctx.members.side.shortfall_in_cache_or_scope.is_none())
}

/// Returns `true` if this node may begin the epoch after `config`. A node that was handed the partition while it joined
/// must also overtake a younger cluster, because its join ends only after that meeting.
pub(super) fn may_succeed(config: Option<&Config>, ctx: Context<'_>) -> bool {
    let side = &ctx.members.side;
    let own = config.filter(|config| config.epoch.primary == *ctx.me);
    let must_overtake = own.is_some_and(|config| side.overtaking.is_due(EpochRank::of(&config.epoch)));
    may_begin_epochs(ctx) || (must_overtake && side.shortfall_in_cache_or_scope.is_none())
}

/// Returns `true` if this side is the majority and has given the missing nodes up. The loss policy proves
/// nothing: a minority that has continued without them counts as the majority as soon as they reconnect.
pub(super) fn has_outlasted(ctx: Context<'_>) -> bool {
    let members = ctx.members;
    let trusts_policy = ctx.rules.breaks(Mutation::LossPolicyOutlasts);
    members.side.shortfall_in_cache.is_none()
        && !members.side.is_provisional
        && !members.departed.missing.is_empty()
        && (ctx.config.needs_majority()
            || !members.departed.has_absent
            || (trusts_policy && members.departed.missing.is_subset(&members.departed.given_up)))
}

/// Returns `true` if a majority of the voters is in the view.
fn sees_majority(ctx: Context<'_>) -> bool {
    ctx.members.side.voters.shortfall(|voter| ctx.members.live.contains(voter)).is_none()
}

/// Returns the peers that have just connected.
fn returning(ctx: Context<'_>) -> impl Iterator<Item = (&Peer, &Arrival)> {
    ctx.members.departed.returning.iter().filter(move |(_, arrival)| ctx.now < arrival.until)
}

impl Leading {
    fn is_adopted_by(&self, peer: &Peer, ctx: Context<'_>) -> bool {
        peer == ctx.me || self.streams.get(peer).is_some_and(|stream| stream.adopted)
    }

    /// Returns `true` if a majority of the voters has adopted the current config.
    fn is_witnessed(&self, ctx: Context<'_>) -> bool {
        let has_adopted = |voter: &Peer| ctx.members.live.contains(voter) && self.is_adopted_by(voter, ctx);
        ctx.members.side.voters.shortfall(has_adopted).is_none()
    }

    /// Returns `true` if the config cannot become effective yet for lack of witnesses.
    pub(super) fn lacks_witnesses(&self, ctx: Context<'_>) -> bool {
        let live = &ctx.members.live;
        if ctx.config.needs_majority() && !self.config.keeps_owners() {
            // A member that has just returned may be the only one that knows what an earlier majority has decided.
            // An owner that drains has followed this primary so far, and must not delay its own replacement.
            let is_leaving = |peer: &Peer| {
                ctx.members.draining.contains(peer) && self.config.before.iter().any(|set| set.contains(peer))
            };
            let has_all = live.iter().all(|peer| self.is_adopted_by(peer, ctx) || is_leaving(peer))
                && self.is_witnessed(ctx);
            return !has_all && !ctx.rules.breaks(Mutation::UnwitnessedConfig);
        }
        self.contest.open
            && !ctx.members.departed.missing.is_empty()
            && sees_majority(ctx)
            && !self.is_witnessed(ctx)
            && !ctx.rules.breaks(Mutation::BothEndsContinue)
    }

    /// Returns `true` if the primary must acknowledge no write yet: it takes itself for the majority, but a peer has
    /// returned before the stride, and may have the later epoch.
    pub(super) fn awaits_stride(&self, wanted: &[Peer], ctx: Context<'_>) -> bool {
        self.contest.open
            && sees_majority(ctx)
            && (self.awaits_merge(wanted, ctx) || (self.is_established(ctx) && !self.is_witnessed(ctx)))
            && !ctx.rules.breaks(Mutation::AcknowledgesBeforeStride)
            && !ctx.rules.breaks(Mutation::BothEndsContinue)
    }

    /// Returns the members that get a stream whether or not they are to hold a replica.
    pub(super) fn witnesses<'a>(&self, ctx: Context<'a>) -> impl Iterator<Item = &'a Peer> + use<'a> {
        let contested = self.contest.open;
        let needs_all = (contested && ctx.members.side.shortfall_in_cache.is_none())
            || (ctx.config.needs_majority() && !self.effective);
        let arrived = returning(ctx).filter(move |(_, arrival)| contested || arrival.was_missing);
        let members = if needs_all { Some(&ctx.members.live) } else { None };
        members.into_iter().flatten().chain(arrived.map(|(peer, _)| peer))
    }

    /// Returns `true` if a returning peer may have writes of another side, or has and is being merged.
    fn awaits_merge(&self, wanted: &[Peer], ctx: Context<'_>) -> bool {
        let is_awaited = |(peer, arrival): (&Peer, &Arrival)| {
            let may_hold = self.contest.open
                || arrival.was_missing
                || self.config.owners.contains(peer)
                || wanted.contains(peer);
            let is_silent =
                self.streams.get(peer).is_none_or(|stream| stream.phase == Phase::AwaitingPosition);
            (may_hold && is_silent) || self.merges.contains_key(peer)
        };
        returning(ctx).any(is_awaited)
    }

    /// Returns `true` once the partition has skipped the epochs that follow its adoption by all members.
    fn is_established(&self, ctx: Context<'_>) -> bool {
        EpochRank::is_established(&self.config.epoch) || ctx.rules.breaks(Mutation::MinorityOutranks)
    }

    /// Records that another node may be continuing the partition. With `require_majority(true)`, none can.
    pub(super) fn contest(&mut self, ctx: Context<'_>) {
        self.contest.open |= ctx.config.may_have_rivals();
    }

    /// Returns the first reason why this primary is contested. `has_new_rival` is true if a node has just gone missing.
    fn reason_to_contest(&self, has_new_rival: bool, ctx: Context<'_>) -> Option<ContestReason> {
        let members = ctx.members;
        let is_split = has_new_rival || members.side.shortfall_in_cache.is_some();
        let has_peers = members.live.len() > 1 || !members.up.is_empty();
        let must_overtake = members.side.overtaking.is_due(EpochRank::of(&self.config.epoch));
        if self.contest.open || (is_split && ctx.config.may_have_rivals()) {
            Some(ContestReason::Rival)
        } else if has_peers && !self.is_established(ctx) {
            Some(ContestReason::NewPartition)
        } else if must_overtake {
            Some(ContestReason::YoungerCluster)
        } else {
            None
        }
    }
}

impl Replica {
    /// Marks the primary as contested if there is a [reason](ContestReason) for that.
    pub(super) fn update_contest(&mut self, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        let members = ctx.members;
        let seen = leading.contest.absence_count.replace(members.departed.absence_count);
        // Any missing node may be a rival: a former owner, or one whose loss policy continues without a replica.
        let mut has_rival = match seen {
            Some(seen) => seen != members.departed.absence_count,
            None => !members.departed.missing.is_empty(),
        };
        if ctx.rules.breaks(Mutation::OnlyOwnersRival) {
            has_rival = false;
        }
        if !sees_majority(ctx) {
            leading.contest.minority_counter = Some(leading.config.epoch.counter);
        }
        let reason = leading.reason_to_contest(has_rival, ctx);
        // Only a config that is adopted after the absence or the meeting shows which members are still connected.
        leading.renew |= match reason {
            Some(ContestReason::Rival) => has_rival,
            Some(ContestReason::YoungerCluster) => true,
            Some(ContestReason::NewPartition) | None => false,
        };
        leading.contest.open = reason.is_some();
    }

    /// Ends the contest with a much later epoch, once enough members have adopted the current one. Returns `true` if
    /// it did, or has asked for new witnesses.
    pub(super) fn outrank_other_sides(&mut self, ctx: Context<'_>) -> bool {
        let Role::Leading(leading) = &mut self.role else { return false };
        let is_steady = leading.effective && !leading.renew && !leading.hand_over.is_running();
        if !leading.contest.open || !is_steady || !leading.is_witnessed(ctx) {
            return false;
        }
        // A returning peer may belong to a side that has got ahead already.
        if leading.awaits_merge(&self.wanted, ctx) {
            return false;
        }
        let mut rank = EpochRank::of(&leading.config.epoch);
        // A witness from the time in the minority may since have met another side, and follow its later epoch.
        let was_minority = leading.contest.minority_counter == Some(leading.config.epoch.counter);
        if was_minority && !ctx.rules.breaks(Mutation::GrowthUntold) {
            leading.renew = true;
            return true;
        }
        let overtaking = ctx.members.side.overtaking;
        if overtaking.is_due(rank) {
            rank = rank.moved_to(overtaking.target);
        }
        let live = &ctx.members.live;
        let mut next = if leading.is_established(ctx) {
            rank.after_stride(stride_of(ctx.members))
        } else if ctx.members.side.shortfall_in_cache_or_scope.is_none()
            && live.len() > 1
            && live.iter().all(|peer| leading.is_adopted_by(peer, ctx))
        {
            let was_written_alone = self.store.applied().is_some() && leading.config.owners.len() == 1;
            ctx.initial_rank().established(beginning_of(was_written_alone, ctx.members))
        } else {
            return false;
        };
        if ctx.rules.breaks(Mutation::MinorityOutranks) {
            next = rank;
        } else if ctx.rules.breaks(Mutation::EqualStrides) && leading.is_established(ctx) {
            next = rank.after_majority_takeover();
        }
        let owners = leading.config.owners.clone();
        let began = self.begin_next_epoch(next_counter(next.counter()), owners.clone(), vec![owners]);
        // The witnesses get the new config too, so that they reject the other side's.
        self.update_streams(ctx);
        if let Role::Leading(leading) = &mut self.role {
            leading.contest.open = false;
        }
        began
    }

    /// Starts or ends the hold: the primary accepts no operations while a returning peer may have writes to merge.
    pub(super) fn update_hold(&mut self, ctx: Context<'_>) {
        let Role::Leading(leading) = &mut self.role else { return };
        let holds = leading.awaits_merge(&self.wanted, ctx) && !ctx.rules.breaks(Mutation::ServesBeforeMerge);
        if holds != leading.contest.holds {
            leading.contest.holds = holds;
            self.outputs.mark_changed();
        }
        // The timer is needed without a hold too: a returning peer's stream as a witness is closed at that time.
        for (_, arrival) in returning(ctx) {
            self.outputs.wake_at(arrival.until);
        }
    }

    /// Records the time if the newest config's epoch counter has jumped by a stride since `before`, so that the loss
    /// policy waits before this node takes over from that majority. Clears the time once the config's primary counts
    /// this node as a member, because it strides again when it loses one. `from` is the sender of the input, if that
    /// was a message.
    pub(super) fn follow_strides(&mut self, before: Option<u64>, from: Option<&Peer>, ctx: Context<'_>) {
        let Some(config) = self.config() else { return };
        let rank = EpochRank::of(&config.epoch);
        let primary = &config.epoch.primary;
        let is_confirmed_by_primary = ctx.members.confirmed
            && ctx.members.live.contains(primary)
            && from.is_none_or(|sender| sender == primary);
        // A primary names only members as owners. A witness may be a returning peer that it still counts as missing.
        if config.owners.contains(ctx.me) || is_confirmed_by_primary {
            self.rivals.outranked_at = None;
        } else if before.is_some_and(|before| rank.has_stride_since(EpochRank::from_counter(before))) {
            self.rivals.outranked_at = Some(ctx.now);
        }
    }

    /// Passes an effective config on to the primary that it has replaced, which would otherwise serve stale reads for
    /// as long as its link to the successor is broken.
    pub(super) fn inform_deposed(&mut self, ctx: Context<'_>) {
        let Some(known) = self.known.as_ref().filter(|known| known.effective) else { return };
        if let Some(deposed) = self.rivals.deposed.take()
            && ctx.members.can_reach(&deposed)
        {
            let message = ReplicaMessage::Known { config: known.config.clone(), effective: true };
            self.send(&deposed, Lane::Control, message);
        }
    }

    /// Returns `true` if this node is the primary of a config that is not effective yet.
    pub(crate) fn awaits_effect(&self) -> bool {
        matches!(&self.role, Role::Leading(leading) if !leading.effective)
    }

    /// Returns the rank of the newest config, if that is known to be effective.
    pub(crate) fn effective_rank(&self) -> Option<EpochRank> {
        self.known.as_ref().filter(|known| known.effective).map(|known| EpochRank::of(&known.config.epoch))
    }

    /// Returns the highest rank that the partition has, or will have once it is established.
    pub(crate) fn rank_ceiling(&self, ctx: Context<'_>) -> EpochRank {
        EpochRank::from_counter(self.highest_counter).max(ctx.initial_rank().once_established())
    }

    /// Returns the newest config, and whether it is effective. Returns `None` if there is none, or if this node is
    /// its primary and so knows that it is not effective yet.
    pub(crate) fn decided_config(&self) -> Option<(&Config, bool)> {
        if self.awaits_effect() {
            return None;
        }
        let known = self.known.as_ref()?;
        Some((&known.config, known.effective))
    }

    /// Returns `true` if this node is the primary, and another side may have an epoch as late as its own.
    pub(super) fn is_contested(&self) -> bool {
        matches!(&self.role, Role::Leading(leading) if leading.contest.open)
    }

    /// Makes the store remember the deletes that it purges, for as long as another side may have to be merged. A side
    /// that has been a minority also keeps the tombstones that the merge needs.
    pub(super) fn remember_purges(&mut self, ctx: Context<'_>) {
        let is_unheard = |peer: &Peer| peer != ctx.me && !ctx.members.can_reach(peer);
        let may_return = || returning(ctx).next().is_some() || ctx.members.live.iter().any(is_unheard);
        // A missing node ends when its successor enters the view, which can be before that one's `Hello`.
        let is_changing = !ctx.members.confirmed || !ctx.members.complete;
        let may_merge = || is_changing || may_return() || self.awaits_position() || self.is_merging();
        let expects_merge =
            !ctx.members.departed.missing.is_empty() || (self.rivals.expects_merge && may_merge());
        self.rivals.expects_merge = expects_merge;
        // A peer can notice a split first, and continue the partition with this node. A joining node can get its
        // replica before it hears of the split.
        let remembers = (expects_merge || is_changing) && ctx.kind == CacheKind::Records;
        let absence_count = if remembers { Some(ctx.members.departed.absence_count) } else { None };
        self.store.retention_mut().remember_purges(absence_count);
        let was_minority =
            ctx.members.side.shortfall_in_cache.is_some() || self.store.retention().spares_deletes();
        let spares = expects_merge && was_minority && !has_outlasted(ctx);
        self.store.spare_deletes(spares && !ctx.rules.breaks(Mutation::MinorityPurges));
    }
}
