//! Reconfiguration by a live primary: changing the owners, handing over, and purging tombstones. Each change
//! of owners is a new epoch that needs a quorum of the old owners and a majority of the new ones, much like
//! joint consensus.
//!
//! * **A replica is never traded for an empty one.** A learner receives the snapshot and the stream, counts towards no
//!   majority, and becomes an owner when it lacks only writes in flight. Owners that the ring no longer names stay
//!   until all wanted owners are ready.
//! * **Owners that left the view are dropped at once**, provided that a quorum of the owners follows this
//!   epoch or is known to have ended. Without such a quorum the primary may be on the smaller side of a
//!   split. It then emits [`CacheEvent::Stalled`](super::CacheEvent::Stalled) and keeps its config, unless
//!   the loss policy or the operator accepts the loss.
//! * **A hand-over** to the ring's first owner stops accepting operations, waits until the successor has
//!   acknowledged every write and no write awaits its commit, and only then sends `HandOver`. The primary
//!   steps down and promises the successor's epoch first, so a lost message cannot leave two primaries. If
//!   the successor does not begin, this node takes over again by a normal inquiry.
//! * **A move gives no zone a majority of the owners**, whose loss would stall the partition. A learner waits until it
//!   can replace the owner in its zone. If that is the primary, the partition takes a *detour*: it is handed over to
//!   another zone first.
//! * **A tombstone is purged** only when every owner has it and it is older than `tombstone_ttl` or its space
//!   is needed (see `upkeep`).

use std::time::Duration;

use super::message::{ReplicaMessage, next_counter};
use super::outputs::Stall;
use super::quorum::{majority, quorum};
use super::split::{may_begin_epochs, may_succeed};
use super::stream::Stream;
use super::{Context, Mutation, Replica, Role};
use crate::cache::store::Store;
use crate::cache::version::{Epoch, Version};
use crate::transport::Lane;
use crate::types::Peer;

/// How long a hand-over may block operations before it is aborted.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The same on a draining node, and after an attempt has timed out. A hand-over needs a round trip, so on a slow link
/// every short attempt would block operations in vain.
const LONG_HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between an aborted hand-over and the next attempt.
const HAND_OVER_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a former primary waits for its successor to begin.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of tombstones purged in one step.
const PURGE_BATCH: usize = 4096;
/// The interval between purges is `tombstone_ttl / 4`, but at least this.
const MIN_PURGE_INTERVAL: Duration = Duration::from_millis(250);
/// The longest interval between purges.
const MAX_PURGE_INTERVAL: Duration = Duration::from_secs(30);
/// The results that a burst of calls has left are kept for `operation_timeout`, but at least this long. A call can have
/// a longer timeout of its own, and this covers a failover.
const MIN_RESULT_AGE: Duration = Duration::from_secs(30);

/// A primary's attempts to hand the partition over.
#[derive(Debug, Default)]
pub(super) struct HandOver {
    running: Option<Attempt>,
    /// The earliest time for the next attempt, after one was aborted.
    retry_at: Duration,
    has_timed_out: bool,
}

/// A hand-over in progress. The primary accepts no operations until it completes or is aborted, at `until` at
/// the latest.
#[derive(Debug)]
struct Attempt {
    to: Peer,
    until: Duration,
}

impl HandOver {
    #[inline]
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the time at which the running attempt is aborted.
    fn deadline(&self) -> Option<Duration> {
        self.running.as_ref().map(|attempt| attempt.until)
    }

    fn begin(&mut self, to: &Peer, is_draining: bool, now: Duration) {
        let timeout =
            if is_draining || self.has_timed_out { LONG_HAND_OVER_TIMEOUT } else { HAND_OVER_TIMEOUT };
        self.running = Some(Attempt { to: to.clone(), until: now.saturating_add(timeout) });
    }

    /// Aborts the running attempt if it has timed out, or if its receiver is no longer the `successor`. Returns true if
    /// it did.
    fn abort_if_outdated(&mut self, successor: Option<&Peer>, now: Duration) -> bool {
        let Some(attempt) = &self.running else { return false };
        if successor == Some(&attempt.to) && now < attempt.until {
            return false;
        }
        self.has_timed_out = attempt.until <= now;
        self.running = None;
        self.retry_at = now.saturating_add(HAND_OVER_RETRY_DELAY);
        true
    }

    /// Drops an attempt whose receiver is `peer`, without delaying the next one.
    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        self.running.take_if(|attempt| attempt.to == *peer);
    }
}

impl Replica {
    /// Returns the wanted node in this primary's zone that replaces it after a detour, if one is due.
    fn replacement_after_detour(&self, ctx: Context<'_>) -> Option<Peer> {
        let zones = &ctx.members.zones;
        let in_zone = zones.neighbours(ctx.me, &self.wanted) + 1;
        let has_other_zone = in_zone <= self.wanted.len();
        let would_be_majority = in_zone >= majority(self.wanted.len() + 1);
        if self.wanted.contains(ctx.me) || self.has_detoured || !has_other_zone || !would_be_majority {
            return None;
        }
        self.wanted.iter().rfind(|peer| zones.are_together(ctx.me, peer)).cloned()
    }

    /// Begins a new epoch if the owners should change, or if `Leading::renew` asks for one with the same owners.
    /// Returns true if it did.
    pub(super) fn change_owners(&mut self, ctx: Context<'_>) -> bool {
        let replacement = self.replacement_after_detour(ctx);
        let end = self.store.applied();
        let Role::Leading(leading) = &mut self.role else { return false };
        leading.in_place = false;
        if !leading.effective || leading.hand_over.is_running() || !may_succeed(Some(&leading.config), ctx) {
            return false;
        }
        let owners = &leading.config.owners;
        let stream = |peer: &Peer| leading.streams.get(peer);
        let ready = |peer: &Peer| match stream(peer) {
            _ if peer == ctx.me => true,
            Some(stream) if owners.contains(peer) => stream.counts(),
            Some(stream) => stream.is_caught_up(end),
            None => false,
        };
        let live = |peer: &&Peer| ctx.members.live.contains(*peer);
        let all_ready = ctx.members.complete && !self.wanted.is_empty() && self.wanted.iter().all(ready);
        let wanted = self.wanted.iter().filter(|peer| ready(peer));
        let keeps_owners = !all_ready && !ctx.rules.breaks(Mutation::OwnersDroppedEarly);
        let kept: &[Peer] = if keeps_owners { owners } else { &[] };
        let mut target = Vec::with_capacity(owners.len().max(self.wanted.len()) + 1);
        target.push(ctx.me.clone());
        target.extend(kept.iter().filter(live).filter(|peer| *peer != ctx.me).cloned());
        for peer in wanted {
            let has_neighbour = ctx.members.zones.neighbours(peer, &target) > 0;
            let must_wait = match keeps_owners {
                true => has_neighbour && target.len() >= self.wanted.len(),
                false => replacement.as_ref() == Some(peer),
            };
            if !must_wait && !target.contains(peer) {
                target.push(peer.clone());
            }
        }
        let has_all = |some: &[Peer], of: &[Peer]| of.iter().all(|peer| some.contains(peer));
        if has_all(&target, owners) && has_all(owners, &target) && !leading.renew {
            let in_place = all_ready && self.wanted.contains(ctx.me) && owners.iter().all(ready);
            if in_place {
                self.outputs.mark_changed();
            }
            leading.in_place = in_place;
            // The partition is not stalled. An `accept_loss` must not carry over to a later stall.
            leading.accept_loss = false;
            self.outputs.end_stall();
            return false;
        }
        // Count the owners that follow this epoch, and the dead ones, which cannot follow another.
        let dead = |peer: &&Peer| ctx.members.has_ended(peer);
        let agree = |peer: &&Peer| *peer == ctx.me || stream(peer).is_some_and(|stream| stream.adopted);
        let got = owners.iter().filter(|peer| dead(peer) || (live(peer) && agree(peer))).count();
        let need = quorum(owners.len());
        let forced = got < need;
        if forced {
            let living = owners.iter().filter(|peer| dead(peer) || live(peer)).count();
            if living >= need {
                // Enough owners are in the view; wait until they have adopted this epoch.
                return false;
            }
            if !leading.accept_loss && !ctx.members.may_continue(owners) {
                self.outputs.report_stall(self.id, Stall { got: living, need });
                return false;
            }
        }
        let before = if forced { Vec::new() } else { vec![owners.clone()] };
        let missing: Vec<Peer> = owners.iter().filter(|peer| !live(peer)).cloned().collect();
        if missing.iter().any(|peer| !dead(&peer)) {
            leading.contest(ctx);
        }
        let counter = next_counter(leading.config.epoch.counter);
        if forced {
            self.report_loss(missing);
        }
        self.outputs.end_stall();
        self.begin_next_epoch(counter, target, before)
    }

    /// Starts, aborts or completes a hand-over to the ring's first owner, or to the next on a detour.
    pub(super) fn hand_over(&mut self, ctx: Context<'_>) {
        let replacement = self.replacement_after_detour(ctx);
        let is_replacement = |peer: &Peer| replacement.as_ref() == Some(peer);
        let end = self.store.applied();
        let Role::Leading(leading) = &mut self.role else { return };
        // While another side of a split may be continuing the partition, a primary in the majority keeps it: its
        // successor would not know that it must still skip ahead of the other side's epochs.
        let is_free = may_begin_epochs(ctx)
            && (!leading.contest.open || ctx.members.side.shortfall_in_cache_or_scope.is_some());
        let may_hand_over = ctx.members.complete && leading.effective && is_free;
        let first = self.wanted.iter().find(|peer| !is_replacement(peer));
        let successor = if may_hand_over { first.filter(|first| *first != ctx.me) } else { None };
        if leading.hand_over.abort_if_outdated(successor, ctx.now) {
            self.outputs.mark_changed();
        }
        let Some(to) = successor else { return };
        let skip_checks = ctx.rules.breaks(Mutation::HandOverUnflushed);
        if !leading.hand_over.is_running() {
            let counts = |peer: &Peer| {
                peer == ctx.me || leading.streams.get(peer).is_some_and(Stream::counts) || skip_checks
            };
            let is_owner = |peer: &Peer| leading.config.owners.contains(peer) || is_replacement(peer);
            let are_owners = self.wanted.iter().all(|peer| is_owner(peer) && counts(peer));
            let caught_up =
                leading.streams.get(to).is_some_and(|stream| stream.is_caught_up(end)) || skip_checks;
            if !are_owners || !caught_up || !leading.merges.is_empty() {
                return;
            }
            if ctx.now < leading.hand_over.retry_at {
                return self.outputs.wake_at(leading.hand_over.retry_at);
            }
            leading.hand_over.begin(to, ctx.members.draining.contains(ctx.me), ctx.now);
            self.outputs.mark_changed();
            // The successor may be delaying its acknowledgement, so probe it.
            if let Some(stream) = leading.streams.get_mut(to) {
                stream.probe |= !stream.has_all(end);
            }
        }
        let Some(until) = leading.hand_over.deadline() else { return };
        let has_all = leading.streams.get(to).is_some_and(|stream| stream.has_all(end));
        let flushed = has_all && leading.waiters.is_empty();
        if !flushed && !skip_checks {
            self.send_pending(ctx);
            return self.outputs.wake_at(until);
        }
        let to = to.clone();
        let from = leading.config.epoch.clone();
        let Some(counter) = next_counter(from.counter) else { return };
        let epoch = Epoch::new(counter, to.clone());
        self.highest_counter = self.highest_counter.max(epoch.counter);
        self.promised = Some(epoch.clone());
        self.has_detoured |= replacement.is_some();
        self.step_down(ctx);
        self.send(&to, Lane::Bulk, ReplicaMessage::HandOver { from, epoch });
        let until = ctx.now.saturating_add(SUCCESSOR_TIMEOUT);
        self.candidacy.await_successor(to, until);
        self.outputs.wake_at(until);
    }

    // ---- purging tombstones

    /// Arms the purge timer while there are tombstones, unneeded log entries or the results of a burst, or a follower
    /// lacks the current low watermark.
    pub(super) fn plan_purge(&mut self, ctx: Context<'_>) {
        let planned = match &self.role {
            Role::Leading(leading) => leading.purge_at,
            Role::Following(following) => following.purge_at,
            Role::Idle => return,
        };
        if let Some(at) = planned {
            // Already armed. The conditions are checked again when it fires.
            return self.outputs.wake_at(at);
        }
        let all_have = self.low_watermark(ctx).cloned();
        let has_garbage = self.store.tombstones() > 0
            || self.unneeded_log(ctx).is_some()
            || self.call_results.is_releasable();
        let purge_at = match &mut self.role {
            Role::Leading(leading) => {
                let is_watermark_due = all_have.is_some()
                    && leading.streams.values().any(|stream| stream.lacks_watermark(&all_have));
                if !has_garbage && !is_watermark_due {
                    return;
                }
                &mut leading.purge_at
            }
            Role::Following(following) if has_garbage && following.all_have.is_some() => {
                &mut following.purge_at
            }
            Role::Following(_) | Role::Idle => return,
        };
        let interval = (ctx.config.tombstone_ttl / 4).clamp(MIN_PURGE_INTERVAL, MAX_PURGE_INTERVAL);
        let at = ctx.now.saturating_add(interval);
        *purge_at = Some(at);
        self.outputs.wake_at(at);
    }

    /// Purges the expired tombstones and the log up to the low watermark, if the timer is due. The primary also
    /// sends the watermark to its followers, which purge by their own clocks.
    pub(super) fn purge(&mut self, ctx: Context<'_>) {
        let purge_at = match &mut self.role {
            Role::Leading(leading) => &mut leading.purge_at,
            Role::Following(following) => &mut following.purge_at,
            Role::Idle => return,
        };
        if purge_at.take_if(|at| *at <= ctx.now).is_none() {
            return;
        }
        if let Some(through) = self.unneeded_log(ctx) {
            self.log.shrink(0, through);
        }
        self.call_results.release_idle(ctx.config.operation_timeout.max(MIN_RESULT_AGE), ctx.now);
        let all_have = match &self.role {
            Role::Following(following) if following.incoming.is_none() => following.all_have.clone(),
            Role::Following(_) | Role::Idle => None,
            Role::Leading(_) => {
                let all_have = self.low_watermark(ctx).cloned();
                self.probe_for_watermark(&all_have);
                if ctx.rules.breaks(Mutation::TombstoneDroppedEarly) {
                    self.end().cloned().or(all_have)
                } else {
                    all_have
                }
            }
        };
        if let Some(all_have) = all_have {
            self.purge_through(&all_have, ctx);
        }
    }

    /// Purges one batch of the expired tombstones up to the low watermark `all_have`, and sets the timer if more may be
    /// due.
    pub(super) fn purge_through(&mut self, all_have: &Version, ctx: Context<'_>) {
        let early = ctx.rules.breaks(Mutation::TombstoneDroppedEarly);
        let purged = self.store.purge_older(ctx.now, self.tombstone_lifetime(ctx), all_have, PURGE_BATCH);
        if purged >= PURGE_BATCH {
            // More may be due. Continue soon, or tombstones could accumulate faster than they are purged.
            let soon = ctx.now.saturating_add(MIN_PURGE_INTERVAL);
            match &mut self.role {
                Role::Leading(leading) => leading.purge_at = Some(soon),
                Role::Following(following) => following.purge_at = Some(soon),
                Role::Idle => {}
            }
            self.outputs.wake_at(soon);
        }
        if early && purged > 0 {
            // The mutation also erases the record of the purge, which a merge would check.
            let mut header = self.store.snapshot_header();
            header.purged_through = None;
            let Ok(mut store) = Store::from_header(ctx.config, header) else { return };
            let _ = store.install(&self.store.chunk(None, usize::MAX).entries, ctx.now);
            self.store = store;
        }
    }
}
