//! The decisions of one service on one node: when to claim, release and take over, with which token and which state.
//! This core does no I/O.
//!
//! ```text
//!         wanted here, and eligible             every member is free and has the grant
//!   Idle ─────────────────────────▶ Claiming ─────────────────────────────────────────▶ Owning
//!    ▲ ◀─────────── refused ───────────┘                                                  │
//!    └───── released: on demand, outside the majority, for a rival, or as the last node ──┘
//! ```
//!
//! A claimant asks every member for a report, fetches the best released state, announces its grant to every member, and
//! only then acquires.
//!
//! # Terms
//! These add to the terms in `owners/mod.rs`.
//!
//! - A node is *cut off* while it lacks the majority or its lease, has other options than the cluster, or is
//!   superseded. It is *eligible* while it may make and support claims.
//! - A minority that takes over *forks* the lines of owners. If its side later becomes the majority, it *promotes* them
//!   to a majority's rank.
//!
//! # Invariants
//! * A member that is claiming or owning does not answer "free". Two nodes that ask each other never both succeed.
//! * A node that the claimant does not ask owns nothing. The claimant and all its members are a majority, have the same
//!   members, and have outwaited the [lease](super::lease) of every other node. That node has then released.
//! * A node that knows of no owner claims nothing while its scope misses nodes, because these may be the majority.
//! * A released state is dropped only for a later grant whose claim has asked this node, so that its owner has the
//!   state or has ruled it out by its [`Branch`]. Leaving actors go only to such an owner.
//! * A state that has lost changes gets a new root, so that a [receipt](super::receipt) shows the loss.
//! * An owner that may not know of the actors which are still stopping on a node gets no support from that node.
//! * Tokens come from a hybrid logical clock, which every report and grant advances.
//!
//! A paused node and a minority's takeover break the second rule. Members therefore exchange reports on each new
//! connection. An owner that learns of a rival's later grant releases, and the next claim chooses between the states.

mod choice;
mod clock;
mod fork;
mod leaving_actors;
mod ranking;
mod returns;
mod slot;

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::branch::Branch;
use super::lease::{Granted, Terms};
use super::name::Flavor;
use super::placement::Share;
use super::roster::MemberRoutes;
use super::rules::Mutation;
use super::wire::{Answer, Grant, Kind, REPORTS_PER_MESSAGE, Report};
use super::{Acquired, Inherited, ServiceConfig};
use crate::cache::PartitionId;
use crate::majority::Voters;
use crate::types::{NodeId, Peer, VecMap, VecSet};

use choice::{Choice, Reports};
use clock::HybridClock;
use fork::Fork;
use leaving_actors::LeavingActors;
use ranking::Ranking;
use returns::ReturningNodes;
use slot::{Handed, Recipient, Slot};

/// The table's input: the service's members and this node's standing among them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MembershipFacts {
    pub(super) members: MemberRoutes,
    pub(super) members_hash: u64,
    /// The former members that may still be running.
    pub(super) missing: VecSet<Peer>,
    /// The missing nodes that no longer count as voters, because this side has accepted their loss.
    pub(super) given_up: VecSet<Peer>,
    /// True if this node knows of each node in the view whether it serves, and which links it has.
    pub(super) complete: bool,
    /// True once the nodes have agreed on a view with this one.
    pub(super) has_joined: bool,
    /// True if the scope misses a node that may be running. Needed only until [`Table::knows_all_owners`] holds.
    pub(super) misses_nodes: bool,
    pub(super) minority: bool,
    /// The voters of which this side is a minority, if it is one.
    pub(super) outvoted_by: Option<Voters>,
    /// True if a member reports that [`Table::is_forked`] holds there.
    pub(super) has_forked_member: bool,
    /// True unless a majority has renewed this node's lease in time.
    pub(super) lease_expired: bool,
    /// True if nodes that this one has lost together with their bridge take over instead of it.
    pub(super) outranked: bool,
    /// The members that must hand their partitions over, and may need this node to forward their messages for that.
    pub(super) leaving: VecSet<Peer>,
    /// True if a node in `leaving` has actors.
    pub(super) bridges_actors: bool,
    /// True if this node's options are not the cluster's, or another process has taken its name.
    pub(super) excluded: bool,
    pub(super) draining: bool,
    /// True if another member is not draining.
    pub(super) has_taker: bool,
    pub(super) share: Share,
}

impl MembershipFacts {
    /// Returns `true` if this node is in the majority, has a lease, and is not excluded.
    fn may_own(&self) -> bool {
        !self.minority && !self.lease_expired && !self.excluded
    }

    /// Returns the missing nodes that are still awaited.
    fn absent(&self) -> impl Iterator<Item = &Peer> {
        self.missing.difference(&self.given_up)
    }
}

/// The reason why an owner must release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// Another node wants the partition, or this one must claim it again.
    Moving,
    /// Another node has a later grant.
    Rival,
    /// Other nodes may soon take over.
    CutOff,
    /// This node drains, and no other serves.
    Last,
}

/// The members that a claim asks.
pub(super) struct AskedMembers {
    pub(super) routes: MemberRoutes,
    /// A member supports the claim only if the hash of its own members is the same.
    pub(super) hash: u64,
}

/// A member's answer that it neither claims nor owns a partition.
pub(super) struct Support {
    /// The member's clock reading.
    pub(super) clock: u64,
    pub(super) report: Report,
}

/// One node's state of all partitions of a service; see the [module documentation](self). Methods are getters, inputs
/// (`handle_*`) and the steps of a claim.
#[derive(Debug)]
pub(crate) struct Table {
    me: Peer,
    config: ServiceConfig,
    facts: MembershipFacts,
    cut_off_since: Option<Duration>,
    /// The end of this node's lease, as of the last time that it was not cut off. `None` if the other nodes are not
    /// known to wait for that end.
    lease_end: Option<Duration>,
    granted: Granted,
    /// True while this node may make and support claims.
    eligible: bool,
    /// True once this node has met an owner, or has ruled out that there is one.
    knows_all_owners: bool,
    /// The time since which this node has known its view, so that only missing nodes can hide an owner from it.
    knows_view_since: Option<Duration>,
    minority_since: Option<Duration>,
    ranking: Ranking,
    returns: ReturningNodes,
    clock: HybridClock,
    slots: VecMap<u32, Slot>,
    leaving_actors: LeavingActors,
}

/// Updates the time since which a condition has held without a break.
fn track_since(since: &mut Option<Duration>, holds: bool, now: Duration) {
    if holds {
        since.get_or_insert(now);
    } else {
        *since = None;
    }
}

// Getters.
impl Table {
    pub(super) fn new(me: Peer, config: ServiceConfig) -> Self {
        Self {
            // An incarnation is its start time, so tokens also rise when all nodes restart.
            clock: HybridClock::starting_at(me.incarnation.get()),
            slots: (0..config.partitions).map(|partition| (partition, Slot::default())).collect(),
            granted: Granted::new(&config),
            me,
            config,
            facts: MembershipFacts::default(),
            cut_off_since: None,
            lease_end: None,
            eligible: false,
            knows_all_owners: false,
            knows_view_since: None,
            minority_since: None,
            ranking: Ranking::default(),
            leaving_actors: LeavingActors::default(),
            returns: ReturningNodes::default(),
        }
    }

    pub(super) fn facts(&self) -> &MembershipFacts {
        &self.facts
    }

    pub(super) fn leaving_actors(&self) -> &LeavingActors {
        &self.leaving_actors
    }

    pub(super) fn leaving_actors_mut(&mut self) -> &mut LeavingActors {
        &mut self.leaving_actors
    }

    /// Returns `true` once this node has met an owner, or has ruled out that there is one.
    pub(super) fn knows_all_owners(&self) -> bool {
        self.knows_all_owners
    }

    /// Returns `true` if this node owns the partition through a minority's takeover, and its side has not been the
    /// majority since.
    pub(super) fn runs_as_minority(&self, partition: u32) -> bool {
        let owned = self.slots.get(&partition).and_then(Slot::owned_grant);
        self.ranking.runs_as_minority(partition, owned, &self.facts)
    }

    /// Returns `true` while any partition's line stems from a fork in which this node took part.
    pub(super) fn is_forked(&self) -> bool {
        self.ranking
            .fork()
            .is_some_and(|fork| self.branches().any(|(partition, branch)| fork.has_begun(partition, branch)))
    }

    /// Returns the branch of each partition's latest grant.
    fn branches(&self) -> impl Iterator<Item = (u32, Branch)> {
        self.slots.iter().filter_map(|(partition, slot)| Some((*partition, slot.latest()?.branch)))
    }

    /// Returns the node that must promote the partition from the branch `before`, while this side is the majority.
    pub(super) fn promoter(&self, partition: u32, before: Branch) -> Option<Peer> {
        let latest = self.slots.get(&partition)?.latest()?;
        // The line that succeeds a missing owner's is not known yet.
        let may_be_outranked =
            self.facts.missing.contains(&latest.owner) || latest.branch.is_outranked_by(before);
        let is_due = may_be_outranked && !self.facts.minority;
        is_due.then(|| latest.owner.clone())
    }

    /// Returns `true` if time alone changes no decision, apart from the end of the lease.
    pub(super) fn is_idle(&self) -> bool {
        self.is_at_rest() && !self.ranking.fork().is_some_and(Fork::is_ending)
    }

    /// Returns the reading of the hybrid logical clock from which tokens are taken.
    pub(super) fn clock(&self, now: Duration) -> u64 {
        self.clock.read(now)
    }

    fn breaks(&self, mutation: Mutation) -> bool {
        self.config.rules.breaks(mutation)
    }

    /// Returns the latest known owner, which may have released or gone.
    pub(super) fn owner(&self, partition: u32) -> Option<Peer> {
        if self.facts.excluded {
            return None;
        }
        let latest = self.slots.get(&partition)?.latest()?;
        Some(latest.owner.clone())
    }

    /// Returns a report for `member` on each partition of which this node knows a grant.
    pub(super) fn reports(&self, member: &Peer) -> Vec<(u32, Report)> {
        let known = self.slots.iter().filter(|(_, slot)| slot.latest().is_some());
        let mut reports = Vec::new();
        for (partition, slot) in known {
            let mut report = slot.report(Recipient::NewMember(member));
            // Leaving actors count as a state, so that an owner who has acquired without this node claims again, and
            // then gets them.
            if report.kept.is_none() && self.leaving_actors.includes(*partition) {
                report.kept = slot.last_announced().map(|grant| (grant.clone(), Kind::HandedOver));
            }
            reports.push((*partition, report));
        }
        reports
    }

    /// Returns the bytes of the released state with this token.
    pub(super) fn parked(&self, partition: u32, token: u64) -> Option<Bytes> {
        self.slots.get(&partition)?.parked_under(token)
    }

    /// Returns `true` if `grant` will make this node drop a state that no claimant has fetched.
    pub(super) fn is_discarded_by(&self, partition: u32, grant: &Grant) -> bool {
        let unfetched = self.slots.get(&partition).and_then(Slot::unfetched);
        unfetched.is_some_and(|parked| parked < grant)
    }

    /// Returns the number of released states that are not empty, and that no claimant has fetched.
    pub(super) fn unfetched(&self) -> usize {
        self.slots.values().filter_map(Slot::unfetched).count()
    }

    /// Returns `true` if stopping would lose a released state. An empty one, or a mere list of actors, counts only if a
    /// node can take it.
    pub(super) fn has_parked(&self) -> bool {
        let mut parked = self.slots.values().filter_map(Slot::parked_bytes);
        let is_data = |bytes: &Bytes| self.config.name.flavor == Flavor::Partitions && !bytes.is_empty();
        !self.leaving_actors.is_empty() || parked.any(|bytes| self.facts.has_taker || is_data(bytes))
    }

    /// Returns the owner to ask for a receipt, and the handed-over states that it must cover. Returns `None` if none is
    /// awaited, or while states of the partition have yet to leave this node.
    pub(super) fn awaited_receipt(&self, partition: u32) -> Option<(Peer, Handed)> {
        let slot = self.slots.get(&partition)?;
        if self.leaving_actors.includes(partition) {
            return None;
        }
        let handed = slot.handed()?;
        let owner = slot.latest()?.owner.clone();
        Some((owner, handed))
    }

    /// Returns `true` if a drain must wait for a receipt. When all nodes drain, an owner that is still a member reports
    /// its states itself.
    pub(super) fn lacks_receipt(&self) -> bool {
        let unconfirmed = self.slots.values().filter(|slot| slot.handed().is_some());
        let mut owners = unconfirmed.filter_map(Slot::latest).map(|grant| &grant.owner);
        let is_member = |peer: &Peer| *peer == self.me || self.facts.members.contains_key(peer);
        owners.any(|owner| self.facts.has_taker || !is_member(owner))
    }

    /// Returns the root of the grant under which this node owns the partition.
    pub(super) fn owned_root(&self, partition: u32) -> Option<u64> {
        let grant = self.slots.get(&partition)?.owned_grant()?;
        Some(grant.root)
    }

    /// Returns `true` while this node owns a partition that should move, or an actor of a released one still runs.
    pub(super) fn is_handing_over(&self) -> bool {
        let mut owned = self.slots.iter().filter(|(_, slot)| slot.owned_grant().is_some());
        self.leaving_actors.has_stopping() || owned.any(|(partition, _)| !self.is_wanted(*partition))
    }

    /// Returns `true` if the partition's next owner must wait until its actors here have all stopped.
    pub(crate) fn blocks_successor(&self, partition: u32) -> bool {
        let Some(slot) = self.slots.get(&partition) else { return false };
        slot.announced().is_some_and(|grant| self.leaving_actors.has_unlisted(partition, grant))
    }

    /// Returns the grant whose owner gets the actors of the ownership with `token`, once there is one.
    pub(crate) fn successor(&self, partition: u32, token: u64) -> Option<Grant> {
        let announced = self.slots.get(&partition)?.announced();
        announced.filter(|grant| grant.token > token).cloned()
    }

    /// Returns `true` while this node needs a majority and must not begin, because its scope may hide the owners.
    pub(super) fn awaits_scope(&self) -> bool {
        !self.knows_all_owners && self.facts.misses_nodes && self.config.needs_majority()
    }

    /// Returns the partitions that this node must run to pass its `started` check, or `None` until it knows the
    /// members.
    ///
    /// The check waits neither for a majority nor for a takeover: these bring no state, and may need the rollout to go
    /// on.
    pub(super) fn share_to_run(&self) -> Option<Vec<u32>> {
        let facts = &self.facts;
        let lacks_majority = facts.minority && !facts.missing.is_empty();
        if facts.excluded || facts.draining || lacks_majority {
            return Some(Vec::new());
        }
        if !facts.complete {
            return None;
        }
        let may_have_state = |partition: &u32| match self.owner(*partition) {
            Some(owner) => !facts.missing.contains(&owner),
            None => !facts.members.is_empty() && !self.awaits_scope(),
        };
        Some(facts.share.placed.iter().copied().filter(may_have_state).collect())
    }

    /// Returns the number of partitions that this node owns.
    pub(super) fn owned(&self) -> usize {
        self.slots.values().filter_map(Slot::owned_grant).count()
    }

    /// Returns `true` while this node may make and support claims.
    pub(super) fn is_eligible(&self) -> bool {
        self.eligible
    }

    /// Returns `true` if this node is eligible and owns its share.
    fn is_at_rest(&self) -> bool {
        let is_owned = |partition: &u32| self.owned_root(*partition).is_some();
        self.eligible && self.facts.share.wanted.iter().all(is_owned)
    }

    /// Returns `true` if this node must keep running, because a member may need it to forward messages until that
    /// member has handed its partitions or actors over.
    pub(super) fn is_needed_as_bridge(&self) -> bool {
        let mut grants = self.slots.values().filter_map(Slot::latest);
        let bridges_owner = grants.any(|grant| self.facts.leaving.contains(&grant.owner));
        self.facts.has_taker && (bridges_owner || self.facts.bridges_actors)
    }

    /// While this node is cut off, returns the span from the moment at which it was cut off until every ownership must
    /// have ended, because other nodes may take over soon after.
    pub(super) fn time_to_release(&self) -> Option<Range<Duration>> {
        let since = self.cut_off_since?;
        // An excluded node cannot rely on its lease, because a process that has replaced it does not wait for that.
        let lease_end = match self.lease_end {
            Some(end) if !self.facts.excluded => end.max(since),
            Some(_) | None => since,
        };
        let release_time = Terms::of(&self.config).release_time();
        Some(since..lease_end.saturating_add(release_time))
    }

    /// Returns `true` if this side has been a minority for so long that it presumes the missing nodes dead.
    pub(super) fn should_take_over(&self, now: Duration) -> bool {
        !self.facts.draining && !self.facts.outranked && self.has_grace_expired(self.minority_since, now)
    }

    /// Returns `true` if `minority_grace` has passed from `since`, and the options allow continuing without a majority.
    fn has_grace_expired(&self, since: Option<Duration>, now: Duration) -> bool {
        let is_over = |since: Duration| since.saturating_add(self.config.minority_grace) <= now;
        !self.config.needs_majority() && since.is_some_and(is_over)
    }

    /// If an owned partition must be released, returns the reason.
    pub(super) fn must_release(&self, partition: u32) -> Option<Release> {
        let slot = self.slots.get(&partition)?;
        let grant = slot.owned_grant()?;
        if self.is_cut_off() {
            return Some(Release::CutOff);
        }
        if slot.latest() != Some(grant) {
            return Some(Release::Rival);
        }
        if !slot.must_yield() {
            return None;
        }
        if self.is_last() { Some(Release::Last) } else { Some(Release::Moving) }
    }

    /// Returns `true` if the partition must only move, so that its owner can go on serving until it is ready for that.
    pub(crate) fn may_defer_release(&self, partition: u32) -> bool {
        let is_contested = self.slots.get(&partition).is_some_and(Slot::is_contested);
        self.must_release(partition) == Some(Release::Moving) && !is_contested
    }

    /// Returns `true` if another member is not draining.
    pub(crate) fn has_taker(&self) -> bool {
        self.facts.has_taker
    }

    /// Returns `true` if this node drains, and no other can take its partitions.
    pub(super) fn is_last(&self) -> bool {
        self.facts.draining && self.facts.complete && !self.facts.has_taker
    }

    /// Returns `true` if this node must release everything, because other nodes may take its partitions over.
    pub(crate) fn is_cut_off(&self) -> bool {
        if self.breaks(Mutation::KeepInMinority) {
            return self.facts.excluded;
        }
        !self.facts.may_own()
    }

    fn may_claim(&self, partition: u32) -> bool {
        self.eligible && self.is_wanted(partition)
    }

    /// Returns `true` if this node should own the partition.
    fn is_wanted(&self, partition: u32) -> bool {
        if self.facts.draining {
            self.is_last() && self.awaits_taker(partition)
        } else {
            self.facts.share.wanted.contains(&partition)
        }
    }

    /// Returns `true` while this node is the latest owner of a partition of actors, which it has released and no other
    /// node has taken yet.
    ///
    /// If all nodes drain before one takes it, this node claims it back. Its actors are then told of the shutdown, and
    /// the other stopping actors can call them.
    fn awaits_taker(&self, partition: u32) -> bool {
        let Some(slot) = self.slots.get(&partition) else { return false };
        let is_latest_owner = slot.latest().is_some_and(|grant| grant.owner == self.me);
        let is_released = slot.owned_grant().is_none() && !slot.is_closed();
        self.config.name.flavor == Flavor::Actors && is_latest_owner && is_released && !self.is_cut_off()
    }

    /// Returns `true` if all nodes drain, and this one has yet to claim a partition back.
    pub(super) fn must_reclaim(&self) -> bool {
        self.is_last() && self.slots.keys().any(|partition| self.awaits_taker(*partition))
    }

    /// Returns `true` if this node will not claim the idle partition again.
    pub(super) fn is_done_with(&self, partition: u32) -> bool {
        self.facts.draining && !self.awaits_taker(partition)
    }
}

// Inputs.
impl Table {
    /// Handles the current facts, also if only the time has changed. Returns `true` if a decision may have changed.
    pub(super) fn handle_facts(&mut self, facts: MembershipFacts, now: Duration) -> bool {
        if self.is_at_rest() {
            self.ranking.handle_share_owned();
        }
        self.ranking.handle_facts(&self.me, &self.facts, &facts, self.clock.read(now), now);
        if self.facts.minority && !facts.minority {
            self.handle_majority(&facts, now);
        }
        track_since(&mut self.minority_since, facts.minority, now);
        self.granted.handle_peers(facts.members.keys(), &facts.missing, now);
        self.update_knows_all_owners(&facts, now);

        let eligible =
            self.knows_all_owners && facts.complete && facts.may_own() && self.granted.have_ended(now);
        if eligible {
            self.ranking.handle_eligible(&facts);
        }
        if eligible == self.eligible && facts == self.facts {
            return false;
        }
        self.eligible = eligible;
        self.returns.handle_facts(&self.facts, &facts);
        self.facts = facts;

        let is_cut_off = self.is_cut_off();
        track_since(&mut self.cut_off_since, is_cut_off, now);
        // A release that has become due stays due, because the partition's task may already have closed its queue.
        if is_cut_off || self.is_last() {
            for slot in self.slots.values_mut() {
                slot.request_release();
            }
        }
        true
    }

    /// Handles the end of a time in the minority. `facts` are the new ones.
    fn handle_majority(&mut self, facts: &MembershipFacts, now: Duration) {
        // After an outage the links return one by one, so the other nodes get the time to return too.
        self.granted.wait_again_for(facts.absent(), now);

        // Only a node that returns can tell whether it has taken over meanwhile.
        let has_given_up = !facts.given_up.is_subset(&self.facts.given_up);
        let has_ended = |peer: &Peer| !facts.missing.contains(peer) && !facts.members.contains_key(peer);
        let may_have_taken_over = self.time_to_release().is_some_and(|time| time.end <= now);
        if has_given_up || (may_have_taken_over && self.facts.absent().any(has_ended)) {
            for slot in self.slots.values_mut() {
                slot.fork();
            }
            let branches = self.branches().collect();
            let replaced = self.facts.missing.iter().filter(|peer| !facts.members.contains_key(peer));
            let voters = self.facts.outvoted_by.clone();
            let fork = voters.map(|voters| Fork::new(voters, branches, replaced.cloned().collect()));
            self.ranking.handle_minority_takeover(fork, self.clock.read(now));
        }
    }

    /// Returns the partitions to [promote](Slot::promote), with their former branches, once a minority's side has become
    /// the majority.
    pub(super) fn poll_promotions(&mut self, now: Duration) -> VecMap<u32, Branch> {
        let delay = Terms::of(&self.config).promise();
        match self.ranking.poll_fork_end(delay, now) {
            Some(branches) if !self.facts.missing.is_empty() => branches,
            Some(_) | None => VecMap::new(),
        }
    }

    /// See [`Slot::promote`].
    pub(super) fn handle_promotion(&mut self, partition: u32, before: Branch) -> Answer {
        self.slots.get_mut(&partition).map_or(Answer::Refused, |slot| slot.promote(before))
    }

    /// Decides whether this node knows enough to claim: it has heard of an owner, its scope misses no node that could
    /// hide one, or it has waited `minority_grace` for the missing nodes and needs no majority.
    fn update_knows_all_owners(&mut self, facts: &MembershipFacts, now: Duration) {
        let knows_view = facts.complete && facts.has_joined;
        track_since(&mut self.knows_view_since, knows_view, now);
        if self.knows_all_owners {
            return;
        }
        let knows_owner = self.slots.values().any(|slot| slot.latest().is_some());
        let sees_all_nodes = knows_view && !facts.misses_nodes;
        if (knows_owner || knows_view) && !facts.misses_nodes {
            self.ranking.handle_full_start(&self.me);
        }
        self.knows_all_owners =
            knows_owner || sees_all_nodes || self.has_grace_expired(self.knows_view_since, now);
    }

    /// Handles the current end of this node's lease. Call it after [`Table::handle_facts`].
    pub(super) fn handle_lease(&mut self, end: Option<Duration>) {
        if !self.is_cut_off() {
            self.lease_end = end;
        }
    }

    /// Records that this node is about to answer a status of `peer`, which renews that node's lease.
    pub(super) fn handle_renewal(&mut self, peer: Peer, now: Duration) {
        self.granted.handle_renewal(peer, now);
    }

    /// Advances a new table's clock by the `delay` from the choice of the incarnation until time zero.
    pub(super) fn started_after(mut self, delay: Duration) -> Self {
        self.observe(self.clock(delay), Duration::ZERO);
        self
    }

    /// Advances the clock to that of a peer.
    pub(super) fn observe(&mut self, clock: u64, now: Duration) {
        self.clock.observe(clock, now);
    }

    /// Answers a claimant whose members have `members_hash`. With `demand`, it asks this node to release.
    pub(super) fn handle_claim(
        &mut self,
        partition: u32,
        members_hash: u64,
        demand: bool,
        now: Duration,
    ) -> Answer {
        if !self.eligible {
            return Answer::Refused;
        }
        if members_hash != self.facts.members_hash && !self.breaks(Mutation::IgnoreMembers) {
            return Answer::Refused;
        }
        let is_wanted_here = self.is_wanted(partition);
        let Some(slot) = self.slots.get_mut(&partition) else { return Answer::Refused };
        // Two nodes that both think themselves wanted would otherwise pass the partition back and forth.
        if demand && !is_wanted_here {
            slot.request_release();
        }
        let mut answer = slot.answer_claim(self.clock.read(now));
        if let Some(fork) = self.ranking.fork()
            && let Answer::Free { report: Report { grant: Some(grant), .. }, .. } = &mut answer
        {
            fork.rank(grant);
        }
        answer
    }

    /// Returns a chunk of the released state with this token.
    pub(super) fn handle_fetch(&mut self, partition: u32, token: u64, offset: u64) -> Option<Bytes> {
        self.slots.get_mut(&partition)?.handle_fetch(token, offset)
    }

    /// Handles the grant of a claimant. Refuses it while actors run here that the claimant may not know of.
    pub(super) fn handle_announce(&mut self, partition: u32, grant: Grant, now: Duration) -> Answer {
        self.observe(grant.token, now);
        let Some(slot) = self.slots.get_mut(&partition) else { return Answer::Done };
        if let Some(taken) = slot.handle_announce(&grant) {
            match self.config.name.flavor {
                Flavor::Partitions => slot.add_handed(grant.token, taken.root),
                // The state only lists the actors. Their own states count as they arrive.
                Flavor::Actors => self.leaving_actors.pass_list(partition, &taken, &grant),
            }
        }
        if self.leaving_actors.has_unlisted(partition, &grant) { Answer::Refused } else { Answer::Done }
    }

    /// Handles the reports that a node sends on a new connection. Returns `false` if `from` is no member yet, so that
    /// it repeats them: a claim that is under way here might otherwise overlook them.
    pub(super) fn handle_reports(
        &mut self,
        from: &NodeId,
        clock: u64,
        reports: Vec<(u32, Report)>,
        now: Duration,
    ) -> bool {
        if !self.facts.members.keys().any(|peer| peer.node == *from) {
            return false;
        }
        self.observe(clock, now);
        if self.breaks(Mutation::IgnoreReports) {
            return true;
        }
        let has_last_partition =
            reports.last().map(|(last, _)| last) == self.slots.as_slice().last().map(|(last, _)| last);
        if has_last_partition || reports.len() < REPORTS_PER_MESSAGE {
            self.returns.handle_last_reports(from);
        }
        let lone_tokens_end = self.ranking.lone_tokens_end(&self.me, from, &reports, now);
        for (partition, report) in reports {
            let Some(slot) = self.slots.get_mut(&partition) else { continue };
            if let Some(reported) = &report.grant {
                if let Some(end) = lone_tokens_end {
                    slot.rank_behind(reported, end);
                }
                self.ranking.handle_reported(partition, reported.branch);
            }
            slot.handle_introduction(report);
        }
        true
    }

    /// Returns `true` if a node that has just returned may bring states of an owned partition. `is_reached` selects the
    /// nodes that are back although they are no members yet.
    pub(super) fn may_regain_states(
        &mut self,
        partition: u32,
        is_reached: impl Fn(&Peer) -> bool,
        now: Duration,
    ) -> bool {
        let is_back = |peer: &Peer| self.facts.members.contains_key(peer) || is_reached(peer);
        self.returns.awaits_reports(is_back, now)
            || self.slots.get(&partition).is_some_and(Slot::is_contested)
    }

    /// Ends a claim, or an ownership that leaves `state` to the next owner.
    pub(super) fn handle_end(&mut self, partition: u32, state: Inherited) {
        let is_last = self.is_last();
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.handle_end(state, is_last);
        }
    }

    /// Records that an owner has given a receipt for the states `handed`, so that a drain no longer waits for them.
    pub(super) fn handle_receipt(&mut self, partition: u32, handed: Handed) {
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.handle_receipt(handed);
        }
    }

    /// Records that a state has arrived at the owner with the grant `taker`, from which a receipt is now awaited.
    pub(super) fn handle_state_taken(&mut self, partition: u32, taker: &Grant) {
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.add_handed(taker.token, taker.root);
        }
    }
}

// The steps of a claim.
impl Table {
    /// Begins a claim if an idle partition is wanted here. Returns the members to ask.
    pub(super) fn begin_claim(&mut self, partition: u32) -> Option<AskedMembers> {
        if !self.may_claim(partition) {
            return None;
        }
        self.slots.get_mut(&partition)?.begin_claim();
        Some(AskedMembers { routes: self.facts.members.clone(), hash: self.facts.members_hash })
    }

    /// Returns `true` while a claim that has asked these members can still succeed.
    pub(super) fn may_continue(&self, partition: u32, asked: &AskedMembers) -> bool {
        self.may_claim(partition) && self.facts.members == asked.routes
    }

    /// Chooses the grant and the state from the clock and the report of every member.
    pub(super) fn choose(&mut self, partition: u32, answers: Vec<Support>, now: Duration) -> Choice {
        let mut reports = Vec::with_capacity(answers.len() + 1);
        for support in answers {
            self.observe(support.clock, now);
            reports.push(support.report);
        }
        if let Some(slot) = self.slots.get(&partition) {
            reports.push(slot.report(Recipient::Claimant));
        }
        let reports = Reports::new(reports);
        let token = self.clock(now).max(reports.next_token());
        self.observe(token, now);
        reports.choose(self.me.clone(), token, &self.ranking, &self.config)
    }

    /// Keeps the chosen state under the new grant. If the claim fails from here on, the next one finds the state.
    pub(super) fn park(&mut self, partition: u32, grant: &Grant, state: Inherited) {
        let Some(slot) = self.slots.get_mut(&partition) else { return };
        // A claim continues or merges its own node's state, unless it has found a later one of the same line.
        if let Some(own) = slot.park(grant, state) {
            self.leaving_actors.pass_list(partition, &own, grant);
        }
    }

    /// Acquires the partition, once the `asked` members have the grant. Returns `None` if a member has come or
    /// reconnected since, or this node has lost the majority. A member that has gone had supported the claim.
    pub(super) fn acquire(&mut self, partition: u32, asked: &AskedMembers) -> Option<Acquired> {
        let has_asked_all =
            self.facts.members.iter().all(|(peer, route)| asked.routes.get(peer) == Some(route));
        if !has_asked_all || !self.is_wanted(partition) || !self.facts.may_own() {
            return None;
        }
        let must_yield = self.is_last();
        let slot = self.slots.get_mut(&partition)?;
        let grant = slot.latest()?;
        if self.leaving_actors.has_unlisted(partition, grant) {
            return None;
        }
        let token = if self.config.rules.breaks(Mutation::KeepToken) { grant.root } else { grant.token };
        let state = slot.acquire(must_yield)?;
        Some(Acquired { partition: PartitionId::new(partition), token, state })
    }
}
