//! Takeover: starting an epoch when the primary is gone, and creating a partition. The inquiry works like the
//! prepare phase of Paxos: it collects promises that fence older epochs, together with the state of each
//! replica.
//!
//! ```text
//!  candidate ── Inquire(attempt) ──▶ every member of the view
//!            ◀── Promise(report) ──   the member accepts nothing older than the attempt from now on
//!            ◀── Refuse(config) ───   the candidate backs off, or learns a newer config and reconsiders
//!  when all have promised:
//!    no member knows a config         create the partition, empty, on the wanted owners
//!    every owner set that may have committed writes has a quorum of complete replicas:
//!        this one is most advanced    begin the epoch (NewConfig to the owners)
//!        another one is               Nominate its node
//!    the loss policy or the operator accepts the loss:
//!                                     the same with any complete replica, or else start empty; DataLoss
//!    otherwise                        Stalled, until membership changes
//! ```
//!
//! * **The candidate is the first owner of the newest config that is still in the view**, or the ring's first
//!   owner if there is none, or a nominee. The primary may have died before all owners learned of that
//!   config, so every node that knows it sends it to the candidate.
//! * **Every member of the view must promise.** A quorum of the owners that the candidate knows is not
//!   enough: with two owners the quorum is one, and the other owner may have moved the partition to new
//!   owners in the meantime. The inquiry waits for a silent member until the failure detector removes it from
//!   the view.
//! * **A quorum is needed from every owner set that may hold committed writes.** A write is committed by a
//!   majority of its config's owners, so for an effective config a quorum of those owners suffices. If the
//!   config is not known to be effective, its base may exist only on the preceding owners (`before`), and a
//!   quorum of each of those sets is needed too, with two exceptions. A primary ends the preceding config
//!   before it begins its own, so the base covers every earlier commit: if a quorum of the owners answers and
//!   one of them has the base, the preceding sets are not needed. And if the config's own primary promises
//!   and reports that it never became effective, it never will: then only the preceding sets count.
//! * **Only complete replicas count, and only one in the config's history is adopted.** A replica that
//!   continued an epoch which this config superseded may end with a higher version and yet lack writes
//!   committed here. It is merged later.
//! * **The most advanced replica is not fetched; its node is nominated.** The nominee runs its own inquiry,
//!   so a promise is never reused for another epoch. The ring's first owner gets the partition back later by
//!   a hand-over.
//! * **A promise covers one attempt.** A [`Config`] is sent with the epoch that authorizes it (`since`), and
//!   an owner accepts it only if it has promised nothing later. A live primary can therefore move from epoch
//!   to epoch without an inquiry, but can never overtake a takeover that it does not know of.

use std::time::Duration;

use super::candidacy::Nomination;
use super::message::{Config, ReplicaMessage, Report, next_counter};
use super::outputs::Stall;
use super::quorum::{is_prefix, quorum};
use super::rank::EpochRank;
use super::split::{may_begin_epochs, may_succeed, ownerless_rank};
use super::{CacheEvent, Context, KnownConfig, Mutation, Replica, Role};
use crate::cache::version::{Epoch, Version};
use crate::transport::Lane;
use crate::types::{Peer, VecMap, VecSet};

/// How long a candidate waits for its nominee before it inquires again.
const NOMINEE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a follower waits for a promised takeover before it reports the promise to its primary.
const PROMISE_TIMEOUT: Duration = Duration::from_secs(1);

/// A candidate's attempt to begin an epoch.
#[derive(Debug)]
pub(super) struct Inquiry {
    attempt: Epoch,
    /// The candidate's promise before this attempt.
    promised_before: Option<Epoch>,
    asked: VecSet<Peer>,
    /// The reports of the members that have promised, including the candidate.
    answers: VecMap<Peer, Report>,
}

impl Inquiry {
    pub(super) fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.asked.iter()
    }

    /// Discards the request to `peer` and its answer, so that it is asked again on its next link.
    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        self.asked.remove(peer);
        self.answers.remove(peer);
    }

    /// Returns the owner sets that each need a quorum, by the rules in the [module](self) documentation.
    fn required_owner_sets(&self, known: &KnownConfig) -> Vec<Vec<Peer>> {
        let config = &known.config;
        if known.effective {
            return vec![config.owners.clone()];
        }
        let of_config = |report: &&Report| report.config.as_ref().is_some_and(|of| of.epoch == config.epoch);
        if self.answers.get(&config.epoch.primary).as_ref().is_some_and(of_config) {
            return config.before.clone();
        }
        let whole = |owner: &Peer| self.answers.get(owner).filter(|report| report.whole);
        let ends: Vec<&Report> = config.owners.iter().filter_map(whole).collect();
        let mut sets = vec![config.owners.clone()];
        if ends.len() < quorum(config.owners.len()) || !ends.iter().any(|report| has_base(report, config)) {
            sets.extend(config.before.iter().filter(|set| **set != config.owners).cloned());
        }
        sets
    }

    /// Returns the most advanced complete replica that `eligible` accepts. Ties go to `me`, then to the
    /// earliest owner.
    fn best_replica(
        &self,
        config: &Config,
        me: &Peer,
        eligible: impl Fn(&Peer, &Report) -> bool,
    ) -> Option<(&Peer, &Report)> {
        let rank = |peer: &Peer| config.owners.iter().position(|owner| owner == peer).unwrap_or(usize::MAX);
        let replicas = self.answers.iter().filter(|(peer, report)| report.whole && eligible(peer, report));
        replicas.max_by_key(|(peer, report)| (report.end.clone(), *peer == me, std::cmp::Reverse(rank(peer))))
    }

    fn has_replica(&self, peer: &Peer) -> bool {
        self.answers.get(peer).is_some_and(|report| report.whole)
    }

    /// Returns the node whose replica has every committed write. If none is certain to, returns the number of
    /// replicas found and the number required.
    fn safe_successor(
        &self,
        known: &KnownConfig,
        sets: &[Vec<Peer>],
        ctx: Context<'_>,
    ) -> Result<&Peer, Stall> {
        let config = &known.config;
        let is_checked = !ctx.rules.breaks(Mutation::QuorumCountsSilence);
        if is_checked {
            let found = |set: &Vec<Peer>| set.iter().filter(|peer| self.has_replica(peer)).count();
            let counts = sets.iter().map(|set| Stall { got: found(set), need: quorum(set.len()) });
            if let Some(stall) = counts.filter(|count| count.got < count.need).min() {
                return Err(stall);
            }
        }
        let no_replica = Stall { got: 0, need: 1 };
        let eligible = |peer: &Peer, report: &Report| {
            config.all_owners().any(|owner| owner == peer) && fits_history(report.end.as_ref(), config)
        };
        let (best, report) = self.best_replica(config, ctx.me, eligible).ok_or(no_replica)?;
        // The base of an effective config reached a majority, so a replica that ends before it has lost
        // writes.
        if is_checked && known.effective && report.end < config.base { Err(no_replica) } else { Ok(best) }
    }
}

/// A promise above the followed epoch, whose takeover may have been abandoned.
#[derive(Debug)]
pub(super) struct StalePromise {
    epoch: Epoch,
    /// When to report the promise to the followed primary. `Duration::MAX` once it has been reported.
    report_at: Duration,
}

/// Returns true if the partition may continue without its owners only because new nodes have replaced some of them.
fn are_owners_replaced(known: &KnownConfig, ctx: Context<'_>) -> bool {
    let before = if known.effective { &[][..] } else { &known.config.before };
    let required = || known.config.owners.iter().chain(before.iter().flatten());
    ctx.config.awaits_absent_owners()
        && may_begin_epochs(ctx)
        && required().any(|owner| ctx.members.departed.given_up.contains(owner))
        && ctx.members.may_continue(required())
}

impl Replica {
    /// Advances the takeover on a node that is not the primary: checks its candidacy, runs the inquiry, and
    /// decides.
    pub(super) fn advance_takeover(&mut self, ctx: Context<'_>) {
        self.candidacy.expire(ctx.now);
        if let Some(until) = self.candidacy.awaits_successor_until() {
            return self.outputs.wake_at(until);
        }
        if !self.is_candidate(ctx) {
            return self.abandon_inquiry(ctx);
        }
        if let Some(until) = self.candidacy.nominated_until() {
            self.outputs.wake_at(until);
        }
        if self.inquiry.is_none() {
            let retry_at = self.candidacy.retry_at();
            if ctx.now < retry_at {
                return self.outputs.wake_at(retry_at);
            }
            self.start_inquiry(ctx);
        }
        self.send_inquiries(ctx);
        self.decide(ctx);
        if let Role::Leading(_) = self.role {
            self.run_primary(ctx);
        }
    }

    /// Returns true while this node is inquiring, is nominated, or awaits its successor after a hand-over.
    pub(super) fn is_taking_over(&self) -> bool {
        self.inquiry.is_some() || self.candidacy.is_pending()
    }

    /// Abandons the inquiry because another node is the candidate. This node's promise to itself still holds,
    /// so it notifies the primary that it follows now, instead of rejecting that primary's next write.
    fn abandon_inquiry(&mut self, ctx: Context<'_>) {
        self.notify_candidate(ctx);
        if self.inquiry.take().is_none() {
            return;
        }
        let Role::Following(following) = &self.role else { return };
        let epoch = following.epoch.clone();
        if self.promised.as_ref() > Some(&epoch) && ctx.members.can_reach(&epoch.primary) {
            self.reject(&epoch.primary.clone(), epoch);
        }
    }

    /// Reports a promise to the followed primary, once, if the takeover has not happened after
    /// [`PROMISE_TIMEOUT`]. The takeover may have been abandoned, and the primary would otherwise learn of
    /// the promise only when its next write is rejected.
    pub(super) fn report_stale_promise(&mut self, ctx: Context<'_>) {
        let Role::Following(following) = &self.role else {
            self.stale_promise = None;
            return;
        };
        let Some(promised) = &self.promised else {
            self.stale_promise = None;
            return;
        };
        let epoch = following.epoch.clone();
        if *promised <= epoch || !ctx.members.can_reach(&epoch.primary) {
            self.stale_promise = None;
            return;
        }
        match &mut self.stale_promise {
            Some(stale) if stale.epoch == *promised => {
                if stale.report_at == Duration::MAX {
                    return;
                }
                if ctx.now < stale.report_at {
                    return self.outputs.wake_at(stale.report_at);
                }
                stale.report_at = Duration::MAX;
                self.reject(&epoch.primary.clone(), epoch);
            }
            _ => {
                let report_at = ctx.now.saturating_add(PROMISE_TIMEOUT);
                self.stale_promise = Some(StalePromise { epoch: promised.clone(), report_at });
                self.outputs.wake_at(report_at);
            }
        }
    }

    /// Sends the newest config to the candidate, if its primary is gone. That node must take over, but may know only an
    /// older config in which another node comes first. If it is a new node, it cannot tell either that the owners have
    /// been replaced, so this node then accepts their loss as an operator would.
    fn notify_candidate(&mut self, ctx: Context<'_>) {
        let Some(known) = &self.known else { return };
        let KnownConfig { config, effective } = &**known;
        let owner = config.owners.iter().find(|owner| ctx.members.live.contains(*owner));
        let Some(first) = owner.or(self.wanted.first()) else { return };
        if *first == config.epoch.primary || first == ctx.me || !ctx.members.can_reach(first) {
            return;
        }
        if self.candidacy.record_notification(first, &config.epoch) {
            let message = ReplicaMessage::Known { config: config.clone(), effective: *effective };
            self.outputs.send(first, Lane::Control, message);
        }
        if owner.is_none() && are_owners_replaced(known, ctx) {
            if self.candidacy.record_acceptance(ctx.now) {
                self.outputs.send(first, Lane::Control, ReplicaMessage::AcceptLoss);
            }
            self.outputs.wake_at(self.candidacy.next_acceptance());
        }
    }

    /// Returns true if this node is nominated, is the first owner in the view, or is the ring's first owner
    /// while no owner is in the view.
    ///
    /// Always false until all participants are known: the inquiry could not finish, and the node's promise to
    /// itself would only prevent it from following another primary.
    fn is_candidate(&self, ctx: Context<'_>) -> bool {
        let live = &ctx.members.live;
        let skip_checks =
            ctx.rules.breaks(Mutation::BirthUnasked) || ctx.rules.breaks(Mutation::QuorumCountsSilence);
        if !live.contains(ctx.me)
            || !(ctx.members.complete || skip_checks)
            || !may_succeed(self.config(), ctx)
        {
            return false;
        }
        let owners = self.config().map_or(&[][..], |config| &config.owners);
        let mut first_owner = owners.iter().find(|owner| live.contains(*owner));
        if ctx.rules.breaks(Mutation::ServeBeforeActive) {
            first_owner = None;
        }
        self.candidacy.nominated_until().is_some() || first_owner.or(self.wanted.first()) == Some(ctx.me)
    }

    /// Starts an inquiry for an epoch above all that this node has seen, and promises that epoch itself.
    fn start_inquiry(&mut self, ctx: Context<'_>) {
        let promised = self.promised.as_ref().map_or(0, |promised| promised.counter);
        let mut highest = EpochRank::from_counter(self.highest_counter.max(promised));
        if self.known.is_some() && !ctx.rules.breaks(Mutation::TakeoverTies) {
            highest = if ctx.config.needs_majority() {
                highest.after_majority_takeover()
            } else {
                highest.after_takeover()
            };
        }
        if let Some(least) = self.config().and_then(|config| ownerless_rank(config, ctx)) {
            highest = highest.max(least);
        }
        let Some(counter) = next_counter(highest.counter()) else {
            return;
        };
        let attempt = Epoch::new(counter, ctx.me.clone());
        self.highest_counter = counter;
        let promised_before = self.promised.replace(attempt.clone());
        let answers = VecMap::from([(ctx.me.clone(), self.report())]);
        self.inquiry = Some(Box::new(Inquiry { attempt, promised_before, asked: VecSet::new(), answers }));
    }

    /// Describes this node's replica and newest config, for a candidate.
    fn report(&self) -> Report {
        Report {
            whole: self.whole,
            end: self.end().cloned(),
            config: self.config().cloned(),
            effective: self.known.as_ref().is_some_and(|known| known.effective),
        }
    }

    /// Sends `Inquire` to each reachable member that has not been asked yet.
    fn send_inquiries(&mut self, ctx: Context<'_>) {
        let known = self.config().map(|config| config.epoch.clone());
        let Some(inquiry) = &mut self.inquiry else { return };
        for peer in &ctx.members.live {
            if peer == ctx.me || !ctx.members.can_reach(peer) || inquiry.asked.contains(peer) {
                continue;
            }
            inquiry.asked.insert(peer.clone());
            let message = ReplicaMessage::Inquire { attempt: inquiry.attempt.clone(), known: known.clone() };
            self.outputs.send(peer, Lane::Control, message);
        }
    }

    /// Ends the inquiry, and defers the next one.
    pub(super) fn back_off(&mut self, ctx: Context<'_>) {
        self.inquiry = None;
        self.candidacy.back_off(self.id, ctx);
    }

    // ---- message handlers

    /// Answers a candidate: promises `attempt` and reports this replica, or refuses. `known` is the epoch of the
    /// candidate's newest config.
    pub(super) fn on_inquire(&mut self, from: &Peer, attempt: Epoch, known: Option<Epoch>, ctx: Context<'_>) {
        if attempt.primary != *from {
            return;
        }
        let newest = self.config().map(|config| &config.epoch);
        // An effective primary does not yield to a candidate that considers it dead or does not know of it.
        let in_force =
            matches!(&self.role, Role::Leading(leading) if leading.effective) && newest >= known.as_ref();
        if newest > known.as_ref() || in_force || self.promised.as_ref() > Some(&attempt) {
            let (config, effective) = self.known_config();
            let promised = self.promised.clone();
            let message = ReplicaMessage::Refuse { attempt, promised, config, effective };
            return self.send(from, Lane::Control, message);
        }
        if self.promised.as_ref() < Some(&attempt) {
            self.highest_counter = self.highest_counter.max(attempt.counter);
            self.promised = Some(attempt.clone());
            self.step_down(ctx);
            if self.inquiry.is_some() {
                self.back_off(ctx);
            }
        }
        let report = self.report();
        self.send(from, Lane::Control, ReplicaMessage::Promise { attempt, report });
    }

    /// Returns the newest config, and whether it is known to be effective.
    pub(super) fn known_config(&self) -> (Option<Config>, bool) {
        match &self.known {
            Some(known) => (Some(known.config.clone()), known.effective),
            None => (None, false),
        }
    }

    /// Records a member's promise and report, if they answer the running inquiry.
    pub(super) fn on_promise(&mut self, from: &Peer, attempt: &Epoch, report: Report) {
        if report.config.as_ref().is_some_and(|config| !config.is_sound()) {
            return;
        }
        let Some(inquiry) = self.inquiry.as_mut().filter(|inquiry| inquiry.attempt == *attempt) else {
            return;
        };
        if !inquiry.asked.contains(from) {
            return;
        }
        inquiry.answers.insert(from.clone(), report.clone());
        if let Some(config) = report.config {
            if Some(&config.epoch) == self.config().map(|config| &config.epoch) {
                self.learn(config, report.effective);
            }
        }
    }

    /// Ends the refused inquiry with a back-off, and learns the config that the refusing member knows.
    pub(super) fn on_refuse(
        &mut self,
        from: &Peer,
        attempt: &Epoch,
        promised: Option<Epoch>,
        config: Option<Config>,
        effective: bool,
        ctx: Context<'_>,
    ) {
        self.highest_counter =
            self.highest_counter.max(promised.as_ref().map_or(0, |promised| promised.counter));
        let ours = self.inquiry.as_ref().is_some_and(|inquiry| inquiry.attempt == *attempt);
        let leads =
            |config: &Config| config.epoch.primary == *from && promised.as_ref() == Some(&config.epoch);
        if ours {
            if config.is_some() {
                self.retract_creation();
            }
            // The refusal comes from an effective primary, so no takeover is needed, even on nomination.
            if effective && config.as_ref().is_some_and(leads) {
                self.candidacy.drop_nomination();
            }
            self.back_off(ctx);
        }
        // A newer config cancels the back-off.
        self.observe_config(config, effective, ctx);
    }

    /// Ends this node's attempt to create a partition that turns out to exist, and takes back its promise to
    /// itself. Only that attempt relied on the promise. Kept, it would make every joining node depose the
    /// primaries of the partitions that it is to receive.
    pub(super) fn retract_creation(&mut self) {
        if self.known.is_none()
            && let Some(inquiry) = self.inquiry.take()
        {
            self.promised = inquiry.promised_before;
        }
    }

    /// Records a config learned outside a stream. A newer one than was known ends this node's inquiry,
    /// nomination and leadership.
    pub(super) fn observe_config(&mut self, config: Option<Config>, effective: bool, ctx: Context<'_>) {
        let Some(config) = config.filter(Config::is_sound) else { return };
        self.retract_creation();
        let overtaken = self.config().is_none_or(|known| known.epoch < config.epoch);
        let epoch = config.epoch.clone();
        if self.learn(config, effective) && overtaken {
            // Fence the older epochs, unless this node follows the same primary: that stream's remaining
            // writes must be accepted, and it will deliver the new config in order.
            if !self.follows(&epoch.primary) {
                self.promised = self.promised.take().max(Some(epoch));
            }
            let accepted = self.candidacy.is_loss_accepted(ctx.now);
            self.candidacy.drop_nomination();
            self.inquiry = None;
            self.step_down(ctx);
            if accepted {
                // The request was made without this config, which may name another node to act on it.
                self.on_accept_loss(ctx);
            }
        }
    }

    /// Makes this node a candidate at another node's request, unless it is the primary. Its inquiry will use an epoch
    /// above `seen`.
    pub(super) fn on_nominate(
        &mut self,
        seen: &Epoch,
        config: Option<Config>,
        effective: bool,
        nomination: Nomination,
        ctx: Context<'_>,
    ) {
        if let Role::Leading(_) = self.role {
            return;
        }
        self.observe_config(config, effective, ctx);
        self.highest_counter = self.highest_counter.max(seen.counter);
        self.inquiry = None;
        self.candidacy.nominate(nomination, ctx.now);
    }

    /// Routes the operator's `accept_loss` to the first owner in the view, or acts on it if that is this node
    /// or is unreachable.
    ///
    /// The request travels with the sender's config, so each hop moves to a newer config or to an earlier
    /// owner of the same one. A later owner must not act on it: it would take over from a healthy primary.
    pub(super) fn on_accept_loss(&mut self, ctx: Context<'_>) {
        let (config, effective) = self.known_config();
        let owners = config.as_ref().map_or(&[][..], |config| &config.owners);
        let first = owners.iter().find(|owner| ctx.members.live.contains(*owner));
        let first = first.filter(|first| *first != ctx.me && ctx.members.can_reach(first)).cloned();
        let Some((first, config)) = first.zip(config) else { return self.accept_loss_here(ctx) };
        self.send(&first, Lane::Control, ReplicaMessage::Known { config, effective });
        self.send(&first, Lane::Control, ReplicaMessage::AcceptLoss);
    }

    /// Acts on `accept_loss`: a primary may drop its missing owners, and any other node nominates itself.
    pub(super) fn accept_loss_here(&mut self, ctx: Context<'_>) {
        self.outputs.end_stall();
        if let Role::Leading(leading) = &mut self.role {
            leading.accept_loss = true;
            return;
        }
        self.candidacy.nominate(Nomination::new(true, ctx), ctx.now);
    }

    // ---- the decision

    /// Concludes the inquiry once all participants are known and every member has promised.
    fn decide(&mut self, ctx: Context<'_>) {
        let Some(inquiry) = &self.inquiry else { return };
        let all = ctx.members.live.iter().all(|peer| inquiry.answers.contains_key(peer));
        let skip_checks = match &self.known {
            None => ctx.rules.breaks(Mutation::BirthUnasked),
            Some(_) => ctx.rules.breaks(Mutation::QuorumCountsSilence),
        };
        let all_reported = all && ctx.members.complete;
        if !all_reported && !skip_checks {
            return;
        }
        match self.known.clone() {
            None => self.create_partition(ctx),
            Some(known) => self.take_over(&known, ctx),
        }
    }

    /// Creates the partition empty, on this node and the wanted owners that answered. Stalls unless more than
    /// half of `expected_nodes` answered or the operator accepted the loss.
    fn create_partition(&mut self, ctx: Context<'_>) {
        let Some(inquiry) = &self.inquiry else { return };
        let got = inquiry.answers.len();
        let expected = ctx.config.expected_nodes.unwrap_or(0);
        let ignored = ctx.rules.breaks(Mutation::ExpectedIgnored);
        let forced = ignored || self.candidacy.is_loss_accepted(ctx.now);
        if got * 2 <= expected && !forced {
            return self.outputs.report_stall(self.id, Stall { got, need: expected / 2 + 1 });
        }
        let others = self.wanted.iter().filter(|peer| *peer != ctx.me && inquiry.answers.contains_key(*peer));
        let owners = std::iter::once(ctx.me).chain(others).take(ctx.config.replicas).cloned().collect();
        let attempt = inquiry.attempt.clone();
        self.drop_replica(ctx);
        self.whole = true;
        self.begin_epoch(attempt.clone(), attempt, owners, Vec::new());
    }

    /// Concludes an inquiry about an existing partition: begins the epoch, nominates a more advanced replica,
    /// or stalls.
    fn take_over(&mut self, known: &KnownConfig, ctx: Context<'_>) {
        let Some(inquiry) = &self.inquiry else { return };
        let config = &known.config;
        let sets = inquiry.required_owner_sets(known);
        let early = ctx.rules.breaks(Mutation::ServeBeforeActive);
        let required = || config.owners.iter().chain(sets.iter().flatten());
        let outranks = self.rivals.would_outrank(required(), ctx);
        let (best, missing) = match inquiry.safe_successor(known, &sets, ctx) {
            _ if early => (Some(ctx.me), None),
            Ok(best) => (Some(best), None),
            Err(_)
                if self.candidacy.is_loss_accepted(ctx.now)
                    || (ctx.members.may_continue(required()) && !outranks) =>
            {
                let missing: VecSet<&Peer> = required().filter(|peer| !inquiry.has_replica(peer)).collect();
                let best = inquiry.best_replica(config, ctx.me, |_, _| true).map(|(peer, _)| peer);
                (best, Some(missing.into_iter().cloned().collect::<Vec<_>>()))
            }
            Err(stall) => {
                if let Some(due) = self.rivals.grace_end(ctx)
                    && ctx.now < due
                {
                    self.outputs.wake_at(due);
                }
                return self.outputs.report_stall(self.id, stall);
            }
        };
        match best.cloned() {
            None => self.create_partition(ctx),
            // The nominee applies the loss policy by itself, to its own view.
            Some(best) if best != *ctx.me => self.nominate(&best, ctx),
            Some(_) => self.lead_survivors(config, if missing.is_some() { Vec::new() } else { sets }, ctx),
        }
        if let Some(missing) = missing
            && let Role::Leading(_) = self.role
        {
            self.report_loss(missing);
        }
    }

    /// Begins the inquiry's epoch with this replica, and with the former owners whose replicas are a prefix
    /// of it.
    fn lead_survivors(&mut self, config: &Config, before: Vec<Vec<Peer>>, ctx: Context<'_>) {
        let Some(inquiry) = &self.inquiry else { return };
        let lineage = self.store.lineage();
        let mine = self.end();
        let is_compatible = |peer: &&Peer| {
            let report = inquiry.answers.get(*peer);
            *peer != ctx.me
                && report.is_some_and(|report| report.whole && is_prefix(lineage, mine, report.end.as_ref()))
        };
        let mut owners = vec![ctx.me.clone()];
        for peer in config.all_owners().filter(is_compatible) {
            if !owners.contains(peer) {
                owners.push(peer.clone());
            }
        }
        let attempt = inquiry.attempt.clone();
        if ctx.rules.breaks(Mutation::ServeBeforeActive) && !self.whole {
            self.drop_replica(ctx);
            self.whole = true;
        }
        self.begin_epoch(attempt.clone(), attempt, owners, before);
    }

    /// Tells the application that the partition has continued without the `missing` owners, and may have lost writes.
    pub(super) fn report_loss(&mut self, missing: Vec<Peer>) {
        self.doubt_generation();
        self.emit(CacheEvent::DataLoss { partition: self.id, missing, records: self.store.item_count() });
    }

    /// Asks `peer` to take over, and suspends this node's own candidacy for [`NOMINEE_TIMEOUT`].
    fn nominate(&mut self, peer: &Peer, ctx: Context<'_>) {
        let seen = self.promised.clone().unwrap_or_else(|| Epoch::new(self.highest_counter, ctx.me.clone()));
        let accept_loss = self.candidacy.is_loss_accepted(ctx.now);
        let (config, effective) = self.known_config();
        let message = ReplicaMessage::Nominate { seen, config, effective, accept_loss, replace: false };
        self.send(peer, Lane::Control, message);
        self.inquiry = None;
        self.candidacy.drop_nomination();
        let retry_at = ctx.now.saturating_add(NOMINEE_TIMEOUT);
        self.candidacy.defer_until(retry_at);
        self.outputs.wake_at(retry_at);
    }
}

/// Returns true if a replica that ends at `end` can belong to the config's history: it has writes of that
/// epoch or a later one, or none after the base.
fn fits_history(end: Option<&Version>, config: &Config) -> bool {
    end.is_none_or(|end| end.epoch >= config.epoch) || end <= config.base.as_ref()
}

/// Returns true if the reported replica has every write that precedes the config.
fn has_base(report: &Report, config: &Config) -> bool {
    report.end == config.base || report.end.as_ref().is_some_and(|end| end.epoch >= config.epoch)
}
