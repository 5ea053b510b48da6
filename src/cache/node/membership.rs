//! A shard's knowledge of the other nodes: which of them participate, which have departed, and whether this side of a
//! split is the majority.
//!
//! [`Membership`] combines the handshakes ([`Peers`]), the voters ([`StableView`]), the peers' [`Briefings`] and the
//! loss policy's [`Waivers`] and [`Replacements`] into the [`Participants`] that the replicas see. It also tells the
//! peers of departures, because a node that joins has not seen them but may have to take over a partition.
//!
//! `replica::split` explains why a primary holds its operations when a peer connects.

use std::time::Duration;

use super::any_replica::Replica;
use super::briefings::{Briefing, Briefings};
use super::first_backup::FirstBackup;
use super::foundings::{Founding, Foundings, Ranks};
use super::message::CacheMessage;
use super::outbox::Outbox;
use super::peers::{Hello, PeerUpdate, Peers};
use super::replacements::Replacements;
use super::replicas::Replicas;
use super::settings::Settings;
use super::tagged::{BallotMessage, Message};
use super::told_configs::{ConfigDigest, ToldConfigs};
use super::waivers::Waivers;
use crate::cache::config::{CacheConfig, LossPolicy};
use crate::cache::error::CacheError;
use crate::cache::replica::{
    Arrival, CacheSide, Config, Departed, EpochRank, Mutation, Participants, ReplicaMessage,
};
use crate::majority::{
    Audience, Ballot, Departures, Fate, Mandate, Observation, Shortfall, Side, StableView,
};
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::{Peer, VecMap, VecSet};

/// If a participant goes missing within this time after the hold for a returning peer has ended, the hold starts again:
/// the missing node may have been a primary that had yet to merge that peer's writes. The transports detect a crash
/// within this time.
const RENEW_HOLDS_FOR: Duration = Duration::from_secs(15);
/// The most missing nodes of which a new participant is told although it does not wait for them.
const MAX_NAMED_MISSING: usize = 16;

/// Returns the time until which the primaries may hold their operations for a peer that connects now.
pub(super) fn hold_deadline(config: &CacheConfig, now: Duration) -> Duration {
    now.saturating_add(config.operation_timeout / 2)
}

/// Returns the value for [`Ranks::lowest`].
fn lowest_rank(replicas: &Replicas) -> EpochRank {
    replicas.iter().map(|replica| replica.effective_rank().unwrap_or_default()).min().unwrap_or_default()
}

/// The other parts of the shard, which [`Membership`] borrows for an input that may send messages.
#[derive(Debug)]
pub(super) struct MembershipContext<'a> {
    pub(super) settings: &'a Settings,
    pub(super) replicas: &'a Replicas,
    pub(super) outbox: &'a mut Outbox,
    pub(super) now: Duration,
}

impl MembershipContext<'_> {
    fn send(&mut self, to: &Peer, message: Message) {
        self.outbox.send(to.clone(), Lane::Control, message);
    }
}

/// The values that [`Membership::refresh`] has changed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Changes {
    pub(super) participants: bool,
    pub(super) outvoted: bool,
}

/// See the [module documentation](self). Most inputs only record a fact, and take effect at the next
/// [`refresh`](Self::refresh).
#[derive(Debug)]
pub(super) struct Membership {
    peers: Peers,
    stable: StableView,
    /// Whether this node is in the majority of the scope, and which of the scope's nodes are absent.
    scope_side: Side,
    briefings: Briefings,
    foundings: Foundings,
    waivers: Waivers,
    replacements: Replacements,
    first_backup: FirstBackup,
    told_configs: ToldConfigs,
    /// Set while an input awaits its refresh.
    refresh_due: Option<Duration>,
    participants: Participants,
    /// The time at which `participants` last changed.
    changed_at: Duration,
    /// The cached result of [`Peers::outvoted`], which every operation checks.
    outvoted: Option<CacheError>,
}

// Getters.
impl Membership {
    pub(super) fn new(settings: &Settings, opening: u32) -> Self {
        let Settings { me, config, shard, .. } = settings;
        Self {
            peers: Peers::new(me.clone(), shard.of, opening),
            stable: StableView::new(me.clone(), config.loss_grace, config.accepts_replacements()),
            scope_side: Side::default(),
            briefings: Briefings::default(),
            foundings: Foundings::default(),
            waivers: Waivers::default(),
            replacements: Replacements::default(),
            first_backup: FirstBackup::new(config),
            told_configs: ToldConfigs::default(),
            refresh_due: None,
            participants: Participants::default(),
            changed_at: Duration::ZERO,
            outvoted: None,
        }
    }

    #[inline]
    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    #[inline]
    pub(super) fn participants(&self) -> &Participants {
        &self.participants
    }

    pub(super) fn stable(&self) -> &StableView {
        &self.stable
    }

    /// Returns `true` while a linked peer belongs to another cluster.
    #[cfg(feature = "testing")]
    pub(super) fn has_rivals(&self) -> bool {
        !self.foundings.rivals(&self.peers).is_empty()
    }

    pub(super) fn scope_side(&self) -> &Side {
        &self.scope_side
    }

    /// Returns the time at which the participants last changed.
    pub(super) fn changed_at(&self) -> Duration {
        self.changed_at
    }

    /// Returns the error with which this node must fail its operations, if most nodes have other options.
    #[inline]
    pub(super) fn outvoted(&self) -> Option<&CacheError> {
        self.outvoted.as_ref()
    }

    /// Returns `true` if `Sync` writes wait because no other node has the cache open.
    pub(super) fn is_sole_opener(&self) -> bool {
        self.participants.awaits_first_backup
            && self.participants.complete
            && self.participants.live.len() == 1
    }

    /// Returns `true` if a former participant may still be running, and the loss policy has not given it up.
    pub(super) fn is_any_absent(&self) -> bool {
        self.stable.absent().any(|(peer, _)| !self.participants.departed.given_up.contains(peer))
    }

    /// Returns the numbers of voters present and needed, if this node or a peer with the same participants is in a
    /// minority.
    pub(super) fn shortfall(&self) -> Option<Shortfall> {
        self.participants.side.shortfall_in_cache_or_scope.or_else(|| self.briefings.shortfall())
    }

    /// Returns `true` if some peer may lack the current briefing; see [`Self::send_briefings`].
    #[inline]
    pub(super) fn owes_briefings(&self) -> bool {
        self.briefings.is_due() && !self.is_stale()
    }

    /// Returns `true` if an input has yet to take effect; see [`Self::refresh_soon`].
    #[inline]
    pub(super) fn is_stale(&self) -> bool {
        self.refresh_due.is_some()
    }

    /// Returns the earliest timer of the handshakes and of the voters.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        let handshakes = earliest(self.peers.next_wake(), self.foundings.poll_timeout());
        let delays = earliest(self.refresh_due, self.told_configs.poll_timeout());
        earliest(earliest(handshakes, delays), self.stable.poll_timeout())
    }

    /// Returns `true` if all partitions have got ahead of a younger cluster since the last refresh.
    #[inline]
    pub(super) fn has_just_overtaken(&self, replicas: &Replicas) -> bool {
        self.foundings.open_target().is_some_and(|target| lowest_rank(replicas) > target)
    }

    /// Returns the peers that may still be running, but without which the loss policy lets a partition continue.
    fn given_up(&self, now: Duration, settings: &Settings) -> VecSet<Peer> {
        let policy = settings.config.loss_policy;
        if settings.config.awaits_absent_owners() {
            return self.replacements.replaced().clone();
        }
        let mut given_up: VecSet<Peer> = self.stable.with_fate(Fate::GivenUp).cloned().collect();
        given_up.extend(self.waivers.waived().cloned());
        if policy == LossPolicy::AnySide {
            given_up.extend(self.overdue(now, settings));
        } else if self.scope_side.disputed && self.stable.has_majority() {
            // The voters cannot change while a link is broken, but the partitions must not wait for that link.
            given_up.extend(self.stable.overdue().filter(|peer| self.do_all_miss(peer, settings)).cloned());
        }
        given_up
    }

    /// Returns the peers that have been away for the grace period, and that no participant reaches.
    fn overdue(&self, now: Duration, settings: &Settings) -> Vec<Peer> {
        let is_overdue = |since: Duration| since.saturating_add(settings.config.loss_grace) <= now;
        let overdue = self
            .stable
            .absent()
            .filter(|(peer, since)| is_overdue(*since) && self.do_all_miss(peer, settings));
        overdue.map(|(peer, _)| peer.clone()).collect()
    }

    /// Returns `true` if no participant reaches the `absent` peer. Two nodes that only cannot reach each other must not
    /// give each other up.
    fn do_all_miss(&self, absent: &Peer, settings: &Settings) -> bool {
        let others = self.peers.participants().filter(|peer| **peer != settings.me);
        !self.scope_side.disputed || self.briefings.all_miss(others, absent)
    }
}

// Inputs.
impl Membership {
    /// Returns the handshake state, for an input to it.
    #[inline]
    pub(super) fn peers_mut(&mut self) -> &mut Peers {
        &mut self.peers
    }

    /// Leaves the refresh to a timer that is due now, so that the messages which are already waiting share it. A refresh
    /// visits all peers, and each of them answers a change of the view.
    ///
    /// An input that may change a partition's owners needs that refresh first.
    pub(super) fn refresh_soon(&mut self, now: Duration) {
        self.refresh_due.get_or_insert(now);
    }

    /// Notes that a replica's config may have changed.
    pub(super) fn handle_replica_change(&mut self, now: Duration) {
        self.told_configs.handle_change(now);
    }

    pub(super) fn handle_digest(&mut self, from: &Peer, digest: ConfigDigest) {
        if self.peers.is_up(from) {
            self.told_configs.handle_digest(from, digest);
        }
    }

    /// Records the scope's view and side. Returns `true` if either has changed.
    pub(super) fn handle_view(&mut self, members: &[Peer], settled: bool, side: Side) -> bool {
        let has_new_view = self.peers.handle_view(members, settled);
        let has_changed = has_new_view || side != self.scope_side;
        self.scope_side = side;
        has_changed
    }

    /// Holds `hello` back until its sender is known to belong to no other cluster. Returns `false` if it need not wait.
    pub(super) fn hold_hello(&mut self, from: &Peer, hello: &Hello, settings: &Settings) -> bool {
        let can_merge =
            !settings.is_strong() && !hello.terms.is_strong() && hello.shards == settings.shard.of;
        if !can_merge || !self.peers.is_linked(from) {
            return false;
        }
        self.foundings.handle_hello(from, hello)
    }

    #[inline]
    pub(super) fn has_released_hellos(&self) -> bool {
        self.foundings.has_released()
    }

    /// Returns the next `Hello` that is no longer held back.
    #[inline]
    pub(super) fn poll_hello(&mut self) -> Option<(Peer, Hello)> {
        self.foundings.poll_hello()
    }

    pub(super) fn handle_founding(&mut self, from: &Peer, report: Founding) {
        if self.peers.is_linked(from) {
            self.foundings.handle_report(from, report);
        }
    }

    /// Handles `NotOpen` or `Bye`.
    pub(super) fn handle_not_open(&mut self, from: &Peer) -> PeerUpdate {
        self.foundings.handle_peer_gone(from);
        self.peers.handle_not_open(from)
    }

    /// Returns `true` if a timer of the handshakes has expired.
    pub(super) fn handle_timeout(&mut self, now: Duration) -> bool {
        self.peers.handle_timeout(now) || self.foundings.poll_timeout().is_some_and(|due| due <= now)
    }

    /// Records that a link is down. Returns `true` if the handshake with the peer was complete.
    pub(super) fn handle_link_down(&mut self, peer: &Peer, now: Duration) -> bool {
        self.stable.handle_link_down(peer);
        self.foundings.handle_peer_gone(peer);
        self.peers.handle_down(peer, now)
    }

    /// Records that the handshake with `peer` is complete.
    pub(super) fn handle_peer_up(&mut self, peer: &Peer, now: Duration) {
        self.told_configs.handle_change(now);
        self.participants.up.insert(peer.clone());
        self.briefings.mark_due();
    }

    /// Records that the handshake with `peer` is no longer valid.
    pub(super) fn handle_peer_down(&mut self, peer: &Peer) {
        self.participants.up.remove(peer);
        self.stable.handle_link_down(peer);
        self.briefings.forget(peer);
        self.told_configs.handle_peer_down(peer);
    }

    /// Records that `peer` has closed the cache for good. Returns the peers that may not learn of it otherwise.
    pub(super) fn handle_goodbye(&mut self, peer: &Peer, now: Duration) -> Audience {
        let unaware = self.peers.up().filter(|other| !self.stable.will_notice_end(other, peer));
        let audience = Audience::Only(unaware.cloned().collect());
        self.stable.handle_goodbye(peer, now);
        audience
    }

    /// Records a peer's briefing. Returns `true` if it ends the agreement on the participants. That needs a refresh at
    /// once, or the peer's next ballot would count for the former ones.
    pub(super) fn handle_briefing(&mut self, from: &Peer, briefing: Briefing, now: Duration) -> bool {
        if !self.peers.can_answer(from) {
            return false;
        }
        let ends_agreement = self.participants.confirmed && self.briefings.is_disputed_by(&briefing);
        if self.briefings.record(from, briefing, &self.participants.live) {
            self.refresh_soon(now);
        }
        ends_agreement
    }

    /// Records a peer's knowledge of departures and voters. Returns `false` if it is ignored.
    pub(super) fn handle_ballot(
        &mut self,
        from: &Peer,
        departures: Departures,
        ballot: Ballot,
        settings: &Settings,
        now: Duration,
    ) -> bool {
        if self.stable.is_behind(&ballot) && settings.rules.breaks(Mutation::DroppedVoterCounted) {
            return false;
        }
        if self.peers.opening_of(from).is_none() {
            return false;
        }
        self.stable.handle_ballot(from, departures, ballot, now);
        true
    }

    /// Lets the primaries hold their operations until they know whether `peer` has writes of another side.
    pub(super) fn await_replicas(&mut self, peer: &Peer, config: &CacheConfig, now: Duration) {
        let until = hold_deadline(config, now);
        let Departed { returning, missing, .. } = &mut self.participants.departed;
        let is_returning =
            returning.get(peer).is_some_and(|arrival| arrival.was_missing && now < arrival.until);
        let was_missing = missing.contains(peer) || is_returning || self.foundings.is_meeting();
        returning.insert(peer.clone(), Arrival { until, was_missing });
    }

    /// Starts the grace period for the owners of a stalled partition that this node has never seen. This node cannot
    /// tell whether they form a majority, so this applies only to the loss policy `AnySide`.
    pub(super) fn await_owners(&mut self, stalled: &Config, policy: LossPolicy, now: Duration) {
        if policy != LossPolicy::AnySide {
            return;
        }
        for owner in stalled.all_owners() {
            if !self.participants.live.contains(owner) {
                self.stable.await_peer(owner, now);
            }
        }
    }

    /// Gives up all absent participants, which makes this side the majority.
    pub(super) fn give_up_absent(&mut self, now: Duration) {
        self.stable.accept_loss(now);
    }
}

// Computing the participants.
impl Membership {
    /// Recomputes the participants from all inputs so far, and tells the peers of new departures and voters.
    pub(super) fn refresh(&mut self, ctx: &mut MembershipContext<'_>) -> Changes {
        self.refresh_due = None;
        let ranks = self.ranks(ctx);
        self.compare_foundings(ranks, ctx.now);
        let live = self.peers.participants().cloned().collect();
        let mut is_confirmed = self.briefings.compare(&live, &self.peers, &ctx.settings.me);
        if ctx.settings.rules.breaks(Mutation::UnbriefedVoters) {
            is_confirmed = true;
        }
        self.observe_participants(&live, is_confirmed, ctx);
        self.peers.prune_older_release(|peer| self.stable.absent().any(|(absent, _)| absent == peer));
        let participants = self.compute_participants(live, is_confirmed, ctx.settings, ctx.now);
        let outvoted = self.peers.outvoted();
        // A link alone is no change here, because the replicas learn of links through separate inputs.
        if self.participants.up != participants.up {
            self.participants.up.clone_from(&participants.up);
        }
        let changes =
            Changes { participants: participants != self.participants, outvoted: outvoted != self.outvoted };
        self.participants = participants;
        self.outvoted = outvoted;
        if changes.participants {
            self.changed_at = ctx.now;
        }
        self.share_founding(ranks, ctx);
        changes
    }

    fn ranks(&self, ctx: &MembershipContext<'_>) -> Ranks {
        let base = ctx.settings.context(&self.participants, ctx.now);
        let highest = ctx.replicas.iter().map(|replica| replica.rank_ceiling(base)).max();
        Ranks { lowest: lowest_rank(ctx.replicas), highest: highest.unwrap_or_default() }
    }

    /// Decides to which cluster this node belongs, and which peers belong to another.
    fn compare_foundings(&mut self, ranks: Ranks, now: Duration) {
        let has_majority = self.stable.voters().shortfall(|voter| self.peers.takes_part(voter)).is_none();
        self.foundings.handle_state(&self.peers, ranks, has_majority, now);
        let rivals = self.foundings.rivals(&self.peers);
        self.peers.handle_rivals(&rivals);
    }

    /// Founds a cluster if that is due, tells the peers of this node's cluster, and admits those that belong to no other.
    fn share_founding(&mut self, ranks: Ranks, ctx: &mut MembershipContext<'_>) {
        if self.stable.is_agreed() && self.participants.side.shortfall_in_cache_or_scope.is_none() {
            self.foundings.handle_agreement(&self.participants.live);
        }
        for (peer, report) in self.foundings.poll_reports(ranks) {
            ctx.send(&peer, Message::Founding(Box::new(report)));
        }
        self.foundings.admit();
    }

    /// Gives the `live` participants to the stable view and the loss policy, and tells the peers of the result.
    /// `is_confirmed` is true if all participants have reported the same ones.
    fn observe_participants(
        &mut self,
        live: &VecSet<Peer>,
        is_confirmed: bool,
        ctx: &mut MembershipContext<'_>,
    ) {
        let settings = ctx.settings;
        let seen = Observation {
            view: self.peers.view().clone(),
            members: live.clone(),
            draining: self.peers.draining_participants(),
            is_agreed: is_confirmed && !self.scope_side.disputed,
            joined_in_dispute: self.scope_side.joined_in_dispute,
        };
        self.stable.set_rules(settings.rules.of_vote());
        self.stable.handle_observation(seen, ctx.now);
        if settings.rules.breaks(Mutation::PromiseForgotten) {
            self.stable.forget_promises();
        }
        if let Some(audience) = self.stable.poll_audience() {
            self.share_departures(&audience, ctx);
        }
        if settings.config.accepts_replaced_owners() {
            let is_owner =
                |peer: &Peer| ctx.replicas.configs().flat_map(Config::all_owners).any(|owner| owner == peer);
            self.replacements.handle_members(&self.participants, live, &mut self.stable, is_owner, ctx.now);
        }
        self.first_backup.handle_members(&self.participants.live, live, &self.peers, &self.scope_side);
        self.waivers.handle_members(&self.stable, live);
        // A node counts for a waiver as soon as it is in the view, but is asked whom it misses only after its `Hello`.
        // A waiver in between would last, even if that node reaches the absent peers.
        let has_asked_all = !self.scope_side.disputed || self.peers.is_complete();
        if !self.stable.has_majority() && !settings.config.needs_majority() && has_asked_all {
            let all_live = |known: &Config| known.owners.iter().all(|owner| live.contains(owner));
            let has_continued = ctx.replicas.iter().all(|replica| replica.config().is_some_and(all_live));
            let overdue = self.overdue(ctx.now, settings);
            self.waivers.handle_overdue(&self.stable, &overdue, has_continued);
        }
    }

    /// Builds the membership that the replicas see. `confirmed` is true if all participants have reported the same
    /// `live` ones.
    fn compute_participants(
        &self,
        live: VecSet<Peer>,
        confirmed: bool,
        settings: &Settings,
        now: Duration,
    ) -> Participants {
        let peers = &self.peers;
        // A member that has had no link may hold a replica.
        let has_reached_all = peers.has_reached_all();
        let zones = peers.zones(&live);
        Participants {
            up: peers.up().cloned().collect(),
            draining: peers.draining_participants(),
            live,
            zones,
            complete: peers.is_complete(),
            confirmed,
            awaits_first_backup: self.first_backup.is_awaited(peers),
            continues_after_loss: settings.config.continues_after_loss() && has_reached_all,
            continues_on_drain: settings.config.continues_on_drain() && has_reached_all,
            departed: self.compute_departed(settings, now),
            side: self.compute_side(settings),
        }
    }

    /// Sorts the former participants into ended, missing and given up, and lists the peers that have just connected.
    fn compute_departed(&self, settings: &Settings, now: Duration) -> Departed {
        let absent = self.stable.absent().map(|(peer, _)| peer);
        Departed {
            ended: self.stable.with_fate(Fate::Ended).cloned().collect(),
            given_up: self.given_up(now, settings),
            missing: absent.chain(self.stable.with_fate(Fate::GivenUp)).cloned().collect(),
            has_absent: self.stable.absent().next().is_some(),
            absence_count: self.stable.absence_count(),
            returning: self.compute_returning(&settings.config, now),
        }
    }

    /// Returns the peers that have recently connected. If a participant has gone missing, renews the holds for the
    /// returned ones, because the missing node may have been a primary that had yet to merge their writes.
    fn compute_returning(&self, config: &CacheConfig, now: Duration) -> VecMap<Peer, Arrival> {
        let departed = &self.participants.departed;
        let mut returning = departed.returning.clone();
        returning.retain(|peer, _| self.peers.may_take_part(peer));
        if self.stable.absence_count() != departed.absence_count {
            for arrival in returning.values_mut() {
                if arrival.was_missing && now < arrival.until.saturating_add(RENEW_HOLDS_FOR) {
                    arrival.until = hold_deadline(config, now);
                }
            }
        }
        returning
    }

    /// Returns the voters, and whether this node is among a majority of them.
    fn compute_side(&self, settings: &Settings) -> CacheSide {
        let shortfall_in_cache = self.stable.minority();
        let scope = &self.scope_side;
        let mandate = if settings.config.accepts_replacements() { Mandate::Voted } else { scope.mandate };
        CacheSide {
            voters: self.stable.voters().clone(),
            shortfall_in_cache,
            shortfall_in_cache_or_scope: shortfall_in_cache
                .or_else(|| self.stable.shortfall_of_scope(scope.minority, &scope.absent))
                .or_else(|| self.stable.shortfall_of_scope(mandate.shortfall(), &scope.replaced)),
            is_provisional: self.stable.is_provisional()
                && !settings.rules.breaks(Mutation::ReplacedOutranks),
            has_joined: self.stable.was_agreed() && mandate != Mandate::Unknown,
            misses_founder: self.foundings.misses_founder(&self.peers),
            overtaking: self.foundings.overtaking(),
        }
    }
}

// Messages to the peers.
impl Membership {
    /// Sends the departures to the peers of `audience` that are up. Of the peers that are gone,
    /// the message names at least the owners of partitions and the voters of the consensus group.
    pub(super) fn share_departures(&mut self, audience: &Audience, ctx: &mut MembershipContext<'_>) {
        let receivers: Vec<Peer> = match audience {
            Audience::All => self.peers.up().cloned().collect(),
            Audience::Only(peers) => peers.iter().filter(|peer| self.peers.is_up(peer)).cloned().collect(),
        };
        if receivers.is_empty() {
            return;
        }
        let owners = ctx.replicas.configs().flat_map(Config::all_owners);
        let mut named: VecSet<Peer> = ctx.replicas.consensus_voters().into_iter().collect();
        named.extend(owners.filter(|owner| !self.peers.takes_part(owner)).cloned());
        // A node that joins during a split must remember its purges too, because it may be the one that merges.
        if ctx.settings.config.may_have_rivals() {
            let given_up: Vec<&Peer> = self.stable.with_fate(Fate::GivenUp).collect();
            named.extend(given_up.into_iter().rev().take(MAX_NAMED_MISSING).cloned());
        }
        for peer in &receivers {
            let departures = self.stable.departures(peer, |gone| named.contains(gone));
            self.send_departures(peer, departures, ctx);
        }
    }

    /// Sends `to` the list of departed nodes, with this node's ballot. The configs go first if the message may change
    /// its voters.
    fn send_departures(&mut self, to: &Peer, mut departures: Departures, ctx: &mut MembershipContext<'_>) {
        if ctx.settings.rules.breaks(Mutation::GoodbyesWithheld) {
            departures.ended.clear();
        }
        if self.must_tell_configs(ctx.settings) {
            self.tell_configs(to, ctx);
        }
        let ballot = self.stable.ballot(ctx.now);
        ctx.send(to, Message::Ballot(Box::new(BallotMessage { departures, ballot })));
    }

    /// Returns `true` if a peer must hear of all configs before a message that may change its voters. A majority of the
    /// new voters may include none of the nodes that have adopted a config. A primary that cannot reach those nodes
    /// would then begin a later epoch than that config's.
    fn must_tell_configs(&self, settings: &Settings) -> bool {
        settings.config.needs_majority()
            || (self.stable.is_any_unreached() && !settings.rules.breaks(Mutation::GrowthUntold))
    }

    /// Sends `peer` the configs that it may lack. If the cache needs a majority, this precedes every message that
    /// can change the peer's voters, so that a majority of the new voters knows the configs that the former majority
    /// has decided.
    fn tell_configs(&mut self, peer: &Peer, ctx: &mut MembershipContext<'_>) {
        if ctx.settings.config.needs_majority() && ctx.settings.rules.breaks(Mutation::VoterDroppedUntold) {
            return;
        }
        let Some(session) = self.peers.session_up(peer) else { return };
        for index in self.told_configs.take_untold(peer, ctx.replicas) {
            if let Some((config, effective)) = ctx.replicas.get(index).and_then(Replica::decided_config) {
                let partition = ctx.replicas.partition_at(index);
                let message = ReplicaMessage::Known { config: config.clone(), effective };
                ctx.send(peer, CacheMessage::Replica { partition, session, message }.into());
            }
        }
    }

    pub(super) fn send_digests(&mut self, ctx: &mut MembershipContext<'_>) {
        for (peer, digest) in self.told_configs.poll_digests(&self.peers, ctx.replicas, ctx.now) {
            ctx.send(&peer, Message::ConfigDigest(digest));
        }
    }

    /// Briefs the participants that lack the current briefing. The replicas' messages must have been sent.
    pub(super) fn send_briefings(&mut self, ctx: &mut MembershipContext<'_>) {
        let absent = self.stable.absent().map(|(peer, _)| peer.clone()).collect();
        let shortfall = self.participants.side.shortfall_in_cache;
        if !self.briefings.update_own(absent, shortfall, self.scope_side.disputed) {
            return;
        }
        // If the cache needs a majority, the first briefing on a link must follow all configs. A primary tells of its
        // config only once that is effective, that is, once it may commit writes.
        let needs_majority = ctx.settings.config.needs_majority();
        let may_begin = !(needs_majority && ctx.replicas.iter().any(Replica::awaits_effect));
        let lacks_briefing =
            |peer: &&Peer| !self.briefings.has_sent_current(peer) && self.participants.live.contains(*peer);
        let receivers: Vec<Peer> = self.peers.up().filter(lacks_briefing).cloned().collect();
        for peer in &receivers {
            let is_first = !self.briefings.has_sent_any(peer);
            if is_first && !may_begin {
                self.briefings.mark_due();
                continue;
            }
            if is_first && needs_majority {
                self.tell_configs(peer, ctx);
            }
            let briefing = self.briefings.issue(peer);
            ctx.send(peer, Message::Briefing(Box::new(briefing)));
        }
    }
}
