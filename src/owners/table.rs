//! The decisions of one service on one node: when to claim, release and take over, with which token and which state.
//! This core does no I/O.
//!
//! ```text
//!         wanted here, and settled              every member is free and has the grant
//!   Idle ─────────────────────────▶ Claiming ─────────────────────────────────────────▶ Owning
//!    ▲ ◀─────────── refused ───────────┘                                                  │
//!    └───── released: on demand, outside the majority, for a rival, or as the last node ──┘
//! ```
//!
//! A claimant asks every member for a report, fetches the best released state, announces its grant to every member, and
//! only then acquires.
//!
//! # Invariants
//! * A member that is claiming or owning does not answer "free". Two nodes that ask each other never both succeed.
//! * A node that is not asked owns nothing. The claimant and all its members are a majority, have the same members,
//!   and have outwaited the [lease](super::lease) of every other node. That node has then released.
//! * A node that has not met the service claims nothing while its scope misses nodes, because those may be its majority.
//! * A released state is dropped only for a later grant, whose owner has it or has ruled it out.
//! * A state that has lost changes gets a new origin, so that its earlier owners can [tell](super::receipt).
//! * An owner that may not know of the actors which are still stopping on a node gets no support from that node.
//! * Tokens come from a hybrid logical clock, which every report and grant advances.
//!
//! A paused node and a minority's takeover break the second rule. Members therefore exchange reports on each new
//! connection. An owner that learns of a rival releases, and the next claim chooses between the states.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::lease::{Granted, Terms};
use super::name::Flavor;
use super::placement::Share;
use super::roster::Members;
use super::rules::Mutation;
use super::wire::{Answer, CHUNK_LEN, Grant, Kind, Receipt, Report};
use super::{Inherited, ServiceConfig};
use crate::types::{NodeId, Peer};

/// The cluster as the service's roster sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub(super) members: Members,
    pub(super) members_hash: u64,
    /// The former members that may still be running, and those among them for which nothing waits.
    pub(super) missing: BTreeSet<Peer>,
    pub(super) given_up: BTreeSet<Peer>,
    /// True if this node knows of each node in the view whether it serves, and which links it has.
    pub(super) complete: bool,
    /// True once the nodes have agreed on a view with this one.
    pub(super) has_joined: bool,
    /// True if the scope misses a node that may be running. Needed only until this node has met the service.
    pub(super) misses_nodes: bool,
    pub(super) minority: bool,
    /// True unless a majority has renewed this node's lease in time.
    pub(super) lease_expired: bool,
    /// True if nodes that this one has lost together with their relay take over instead of it.
    pub(super) outranked: bool,
    /// The members that must hand their partitions over, and may need this node as a relay for that.
    pub(super) leaving: BTreeSet<Peer>,
    /// True if one of those has actors.
    pub(super) relays_actors: bool,
    /// True if this node's options are not the cluster's, or another process has taken its name.
    pub(super) excluded: bool,
    pub(super) draining: bool,
    /// True if another member is not draining.
    pub(super) has_taker: bool,
    pub(super) share: Share,
}

impl Facts {
    fn may_own(&self) -> bool {
        !self.minority && !self.lease_expired && !self.excluded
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

/// The actors of one ownership that has ended, whose states have not reached a later owner.
#[derive(Clone, Copy, Debug, Default)]
struct Leaving {
    count: usize,
    /// Those of them that still run.
    stopping: usize,
}

/// States that another node has taken from this one, and for which no owner has given a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handed {
    /// The token of the ownership that has taken the first of them.
    pub(super) since: u64,
    origin: u64,
    states: usize,
}

impl Handed {
    /// Returns the number of these states that `receipt` shows to be lost, wholly or in part.
    pub(super) fn lost_by(&self, receipt: Receipt) -> usize {
        if receipt.origin != self.origin {
            return self.states;
        }
        let dropped = usize::try_from(receipt.dropped).unwrap_or(usize::MAX);
        self.states.min(dropped)
    }
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Claiming,
    Owning {
        grant: Grant,
        must_yield: bool,
    },
}

#[derive(Debug, Default)]
struct Slot {
    phase: Phase,
    latest: Option<Grant>,
    /// The state that this node has released, or has fetched and not yet acquired.
    parked: Option<(Grant, Kind, Bytes)>,
    /// The token of the last parked state that a claimant has fetched.
    fetched: Option<u64>,
    handed: Option<Handed>,
    /// By the token of their ownership.
    leaving: BTreeMap<u64, Leaving>,
    /// True once this node has released the partition while every member drained.
    is_closed: bool,
}

impl Slot {
    fn report(&self) -> Report {
        let kept = match &self.phase {
            Phase::Owning { grant, .. } => Some((grant.clone(), Kind::HandedOver)),
            Phase::Idle | Phase::Claiming => {
                self.parked.as_ref().map(|(grant, kind, _)| (grant.clone(), *kind))
            }
        };
        Report { latest: self.latest.clone(), kept }
    }

    /// Returns `true` if actors still run here, and the state of `grant` has lost changes since their ownership. It may then
    /// lack the list of those actors.
    fn has_unlisted_actors(&self, grant: &Grant) -> bool {
        self.leaving.range(..grant.origin).any(|(_, leaving)| leaving.stopping > 0)
    }

    /// Returns the grant of a released state that is not empty, and that no claimant has fetched.
    fn unfetched(&self) -> Option<&Grant> {
        let (grant, _, bytes) = self.parked.as_ref()?;
        let is_unfetched = !bytes.is_empty() && self.fetched != Some(grant.token);
        is_unfetched.then_some(grant)
    }

    fn add_handed(&mut self, since: u64, origin: u64) {
        self.handed.get_or_insert(Handed { since, origin, states: 0 }).states += 1;
    }

    fn learn(&mut self, grant: Option<Grant>) {
        self.latest = self.latest.take().max(grant);
    }
}

/// The result of a claim that every member has supported.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) grant: Grant,
    pub(super) kind: Kind,
    /// The grant whose owner has the bytes of the state.
    pub(super) source: Option<Grant>,
}

/// See the [module documentation](self). Methods are getters, inputs (`handle_*`) and the steps of a claim.
#[derive(Debug)]
pub(crate) struct Table {
    me: Peer,
    config: ServiceConfig,
    facts: Facts,
    cut_off_since: Option<Duration>,
    /// The end of the lease when this node last had one, if the other nodes outwait it.
    lease_end: Option<Duration>,
    granted: Granted,
    /// True while this node may make and support claims.
    settled: bool,
    /// True once this node has met an owner, or has ruled out that there is one.
    has_met: bool,
    /// The time since which missing nodes have been the only obstacle to that.
    alone_since: Option<Duration>,
    minority_since: Option<Duration>,
    /// The clock when this node last became the majority by giving nodes up.
    forked_at: u64,
    /// The clock, in microseconds, at time zero.
    clock_base: u64,
    slots: BTreeMap<u32, Slot>,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

// Getters.
impl Table {
    pub(super) fn new(me: Peer, config: ServiceConfig) -> Self {
        Self {
            // An incarnation is its start time, so tokens also rise when all nodes restart.
            clock_base: me.incarnation.get(),
            slots: (0..config.partitions).map(|partition| (partition, Slot::default())).collect(),
            granted: Granted::new(&config),
            me,
            config,
            facts: Facts::default(),
            cut_off_since: None,
            lease_end: None,
            settled: false,
            has_met: false,
            alone_since: None,
            minority_since: None,
            forked_at: 0,
        }
    }

    pub(super) fn facts(&self) -> &Facts {
        &self.facts
    }

    pub(super) fn has_met(&self) -> bool {
        self.has_met
    }

    pub(super) fn clock(&self, now: Duration) -> u64 {
        self.clock_base.saturating_add(micros(now))
    }

    fn breaks(&self, mutation: Mutation) -> bool {
        self.config.rules.breaks(mutation)
    }

    /// Returns the latest known owner, which may have released or gone.
    pub(super) fn owner(&self, partition: u32) -> Option<Peer> {
        Some(self.slots.get(&partition).filter(|_| !self.facts.excluded)?.latest.as_ref()?.owner.clone())
    }

    pub(super) fn reports(&self) -> Vec<(u32, Report)> {
        let known = self.slots.iter().filter(|(_, slot)| slot.latest.is_some());
        known.map(|(partition, slot)| (*partition, slot.report())).collect()
    }

    /// Returns the bytes of the released state with this token.
    pub(super) fn parked(&self, partition: u32, token: u64) -> Option<Bytes> {
        let (grant, _, bytes) = self.slots.get(&partition)?.parked.as_ref()?;
        (grant.token == token).then(|| bytes.clone())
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

    /// Returns `true` if stopping would lose a released state. An empty one counts only if a node can take it.
    pub(super) fn has_parked(&self) -> bool {
        let mut parked = self.slots.values().filter_map(|slot| slot.parked.as_ref());
        self.has_any_leaving() || parked.any(|(_, _, bytes)| self.facts.has_taker || !bytes.is_empty())
    }

    /// Returns the owner to ask for a receipt, once all states of the partition have left this node.
    pub(super) fn awaited_receipt(&self, partition: u32) -> Option<(Peer, Handed)> {
        let slot = self.slots.get(&partition)?;
        let handed = slot.handed?;
        let latest = slot.latest.as_ref()?;
        slot.leaving.is_empty().then(|| (latest.owner.clone(), handed))
    }

    /// Returns `true` if a drain must wait for a receipt. When all nodes drain, an owner that is still a member reports
    /// its states itself.
    pub(super) fn lacks_receipt(&self) -> bool {
        let unconfirmed = self.slots.values().filter(|slot| slot.handed.is_some());
        let mut owners = unconfirmed.filter_map(|slot| slot.latest.as_ref()).map(|grant| &grant.owner);
        let is_member = |peer: &Peer| *peer == self.me || self.facts.members.contains_key(peer);
        owners.any(|owner| self.facts.has_taker || !is_member(owner))
    }

    /// Returns the origin of the grant under which this node owns the partition.
    pub(super) fn owned_origin(&self, partition: u32) -> Option<u64> {
        match &self.slots.get(&partition)?.phase {
            Phase::Owning { grant, .. } => Some(grant.origin),
            Phase::Idle | Phase::Claiming => None,
        }
    }

    pub(super) fn has_any_leaving(&self) -> bool {
        self.slots.values().any(|slot| !slot.leaving.is_empty())
    }

    /// Returns `true` while the state of an actor of the partition has yet to reach a later owner.
    pub(super) fn has_leaving(&self, partition: u32) -> bool {
        self.slots.get(&partition).is_some_and(|slot| !slot.leaving.is_empty())
    }

    /// Returns `true` while an actor of a released partition still runs.
    pub(super) fn has_stopping(&self) -> bool {
        self.slots.values().flat_map(|slot| slot.leaving.values()).any(|leaving| leaving.stopping > 0)
    }

    /// Returns the latest known grant, if its token is above `token`.
    pub(crate) fn successor(&self, partition: u32, token: u64) -> Option<Grant> {
        let latest = self.slots.get(&partition)?.latest.as_ref()?;
        (latest.token > token).then(|| latest.clone())
    }

    pub(super) fn owned(&self) -> usize {
        self.slots.values().filter(|slot| matches!(slot.phase, Phase::Owning { .. })).count()
    }

    /// Returns `true` while this node may make and support claims.
    pub(super) fn is_settled(&self) -> bool {
        self.settled
    }

    /// Returns `true` if stopping might cut an owner off before it has handed over.
    pub(super) fn is_needed_as_relay(&self) -> bool {
        let mut grants = self.slots.values().filter_map(|slot| slot.latest.as_ref());
        let relays_owner = grants.any(|grant| self.facts.leaving.contains(&grant.owner));
        self.facts.has_taker && (relays_owner || self.facts.relays_actors)
    }

    /// While this node is cut off, returns the time from then until every ownership must have ended, because other nodes
    /// may take over soon after. A process that has replaced this one does not wait for its lease.
    pub(super) fn time_to_release(&self) -> Option<Range<Duration>> {
        let since = self.cut_off_since?;
        let lease_end = self.lease_end.filter(|_| !self.facts.excluded).unwrap_or(since);
        Some(since..lease_end.max(since).saturating_add(Terms::of(&self.config).release_time()))
    }

    /// Returns `true` if this side has been a minority for so long that it presumes the missing nodes dead.
    pub(super) fn should_take_over(&self, now: Duration) -> bool {
        !self.facts.draining && !self.facts.outranked && self.has_waited(self.minority_since, now)
    }

    fn has_waited(&self, since: Option<Duration>, now: Duration) -> bool {
        let is_over = |since: Duration| since.saturating_add(self.config.minority_grace) <= now;
        !self.config.require_majority && since.is_some_and(is_over)
    }

    /// If an owned partition must be released, returns the reason.
    pub(super) fn must_release(&self, partition: u32) -> Option<Release> {
        let Slot { phase: Phase::Owning { grant, must_yield }, latest, .. } = self.slots.get(&partition)?
        else {
            return None;
        };
        if self.is_cut_off() {
            return Some(Release::CutOff);
        }
        if latest.as_ref() != Some(grant) {
            return Some(Release::Rival);
        }
        must_yield.then_some(if self.is_last() { Release::Last } else { Release::Moving })
    }

    /// Returns `true` if another member is not draining.
    pub(crate) fn has_taker(&self) -> bool {
        self.facts.has_taker
    }

    /// Returns `true` if this node drains, and no other can take its partitions.
    pub(super) fn is_last(&self) -> bool {
        self.facts.draining && self.facts.complete && !self.facts.has_taker
    }

    pub(super) fn is_cut_off(&self) -> bool {
        let lacks_majority = self.facts.minority || self.facts.lease_expired;
        self.facts.excluded || (lacks_majority && !self.breaks(Mutation::KeepInMinority))
    }

    fn must_await_actors(&self, partition: u32, grant: &Grant) -> bool {
        self.slots.get(&partition).is_some_and(|slot| slot.has_unlisted_actors(grant))
    }

    fn may_claim(&self, partition: u32) -> bool {
        self.settled && self.is_wanted(partition)
    }

    fn is_wanted(&self, partition: u32) -> bool {
        match self.facts.draining {
            true => self.is_last() && self.awaits_taker(partition),
            false => self.facts.share.wanted.contains(&partition),
        }
    }

    /// Returns `true` while this node is the latest owner of a partition of actors, which it has released for another.
    ///
    /// If all nodes drain before one takes it, this node claims it back. Its actors are then told of the shutdown, and
    /// the other stopping actors can call them.
    fn awaits_taker(&self, partition: u32) -> bool {
        let Some(slot) = self.slots.get(&partition) else { return false };
        let is_latest_owner = slot.latest.as_ref().is_some_and(|grant| grant.owner == self.me);
        let is_released = !matches!(slot.phase, Phase::Owning { .. }) && !slot.is_closed;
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
    pub(super) fn handle_facts(&mut self, facts: Facts, now: Duration) -> bool {
        if self.facts.minority && !facts.minority && !facts.given_up.is_subset(&self.facts.given_up) {
            self.forked_at = self.clock(now);
        }
        self.minority_since = facts.minority.then(|| self.minority_since.unwrap_or(now));
        self.granted.handle_peers(facts.members.keys(), &facts.missing, now);
        let knows_view = facts.complete && facts.has_joined;
        self.alone_since = knows_view.then(|| self.alone_since.unwrap_or(now));
        self.has_met = self.has_met
            || self.slots.values().any(|slot| slot.latest.is_some())
            || (knows_view && !facts.misses_nodes)
            || self.has_waited(self.alone_since, now);
        let settled = self.has_met && facts.complete && facts.may_own() && self.granted.have_ended(now);
        if (settled, &facts) == (self.settled, &self.facts) {
            return false;
        }
        (self.settled, self.facts) = (settled, facts);
        self.cut_off_since = self.is_cut_off().then(|| self.cut_off_since.unwrap_or(now));
        // A release that has become due stays due, because the task may have closed its queue.
        let is_due = self.is_cut_off() || self.is_last();
        for slot in self.slots.values_mut() {
            if let Phase::Owning { must_yield, .. } = &mut slot.phase {
                *must_yield |= is_due;
            }
        }
        true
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

    /// Advances the clock to that of a peer.
    pub(super) fn observe(&mut self, clock: u64, now: Duration) {
        self.clock_base = self.clock_base.max(clock.saturating_sub(micros(now)));
    }

    pub(super) fn handle_claim(
        &mut self,
        partition: u32,
        members: u64,
        demand: bool,
        now: Duration,
    ) -> Answer {
        let supports =
            self.settled && (members == self.facts.members_hash || self.breaks(Mutation::IgnoreMembers));
        let (clock, is_wanted) = (self.clock(now), self.may_claim(partition));
        let Some(slot) = self.slots.get_mut(&partition).filter(|_| supports) else { return Answer::Refused };
        match &mut slot.phase {
            Phase::Idle => Answer::Free { clock, report: slot.report() },
            Phase::Claiming => Answer::Refused,
            Phase::Owning { must_yield, .. } => {
                // Two nodes that both think themselves wanted would otherwise pass the partition back and forth.
                *must_yield |= demand && !is_wanted;
                Answer::Owned
            }
        }
    }

    /// Returns a chunk of the released state with this token.
    pub(super) fn handle_fetch(&mut self, partition: u32, token: u64, offset: u64) -> Option<Bytes> {
        let bytes = self.parked(partition, token)?;
        let start = usize::try_from(offset).ok().filter(|start| *start <= bytes.len())?;
        let chunk = bytes.slice(start..bytes.len().min(start + CHUNK_LEN));
        if chunk.len() < CHUNK_LEN {
            self.slots.get_mut(&partition)?.fetched = Some(token);
        }
        Some(chunk)
    }

    pub(super) fn handle_announce(&mut self, partition: u32, grant: Grant, now: Duration) -> Answer {
        self.observe(grant.token, now);
        let must_wait = self.must_await_actors(partition, &grant);
        if let Some(slot) = self.slots.get_mut(&partition) {
            if let Some((released, _, bytes)) = slot.parked.take_if(|(parked, ..)| *parked < grant) {
                let is_taken = !bytes.is_empty() && slot.fetched == Some(released.token);
                // The state of a partition of actors only lists them. Their own states count as they arrive.
                if is_taken && self.config.name.flavor == Flavor::Partitions {
                    slot.add_handed(grant.token, released.origin);
                }
            }
            slot.learn(Some(grant));
        }
        if must_wait { Answer::Refused } else { Answer::Done }
    }

    /// Returns `false` if `from` is no member yet. A claim that is under way here might then overlook its reports.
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
        let heeds = !self.breaks(Mutation::IgnoreReports);
        for (partition, report) in reports.into_iter().filter(|_| heeds) {
            let Some(slot) = self.slots.get_mut(&partition) else { continue };
            slot.learn(report.latest);
            if let Phase::Owning { must_yield, .. } = &mut slot.phase {
                *must_yield |= report.kept.is_some();
            }
        }
        true
    }

    /// Ends a claim, or an ownership that leaves `state` to the next owner.
    pub(super) fn handle_end(&mut self, partition: u32, state: Inherited) {
        let is_last = self.is_last();
        let Some(slot) = self.slots.get_mut(&partition) else { return };
        if let Phase::Owning { grant, .. } = std::mem::take(&mut slot.phase) {
            slot.is_closed = is_last;
            let (kind, bytes) = Kind::split(state);
            slot.parked = Some((grant, kind, bytes));
        }
    }

    /// Handles an actor that runs on although the ownership with `token` is ending.
    pub(super) fn handle_actor_leaving(&mut self, partition: u32, token: u64) {
        let Some(slot) = self.slots.get_mut(&partition) else { return };
        let leaving = slot.leaving.entry(token).or_default();
        leaving.count += 1;
        leaving.stopping += 1;
    }

    pub(super) fn handle_actor_stopped(&mut self, partition: u32, token: u64) {
        if let Some(leaving) = self.slots.get_mut(&partition).and_then(|slot| slot.leaving.get_mut(&token)) {
            leaving.stopping = leaving.stopping.saturating_sub(1);
        }
    }

    /// Handles a stopped actor whose state has arrived at the owner with the grant `taker`.
    pub(super) fn handle_actor_taken(&mut self, partition: u32, taker: &Grant) {
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.add_handed(taker.token, taker.origin);
        }
    }

    /// Ends the wait for the receipt for `handed`. States that this node has handed over since then still need one.
    pub(super) fn handle_receipt(&mut self, partition: u32, handed: Handed) {
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.handed.take_if(|current| *current == handed);
        }
    }

    /// Handles a stopped actor whose state a later owner has taken or turned down.
    pub(super) fn handle_actor_gone(&mut self, partition: u32, token: u64) {
        let Some(slot) = self.slots.get_mut(&partition) else { return };
        match slot.leaving.get_mut(&token) {
            Some(leaving) if leaving.count > 1 => leaving.count -= 1,
            Some(_) | None => drop(slot.leaving.remove(&token)),
        }
    }
}

// The steps of a claim.
impl Table {
    /// Begins a claim if an idle partition is wanted here. Returns the members to ask, and their hash.
    pub(super) fn begin_claim(&mut self, partition: u32) -> Option<(Members, u64)> {
        let may = self.may_claim(partition);
        self.slots.get_mut(&partition).filter(|_| may)?.phase = Phase::Claiming;
        Some((self.facts.members.clone(), self.facts.members_hash))
    }

    /// Returns `true` while a claim that has asked these members can still succeed.
    pub(super) fn may_continue(&self, partition: u32, asked: &Members) -> bool {
        self.may_claim(partition) && self.facts.members == *asked
    }

    /// Chooses the grant and the state from the clock and the report of every member.
    pub(super) fn choose(&mut self, partition: u32, answers: Vec<(u64, Report)>, now: Duration) -> Choice {
        answers.iter().for_each(|(clock, _)| self.observe(*clock, now));
        let mine = self.slots.get(&partition).map(Slot::report);
        let reports: Vec<Report> = answers.into_iter().map(|(_, report)| report).chain(mine).collect();
        let latest = reports.iter().filter_map(|report| report.latest.as_ref()).max();
        let token = self.clock(now).max(latest.map_or(0, |grant| grant.token.saturating_add(1)));
        self.observe(token, now);

        // The oldest branch is the majority's. A minority that took over has begun most partitions empty.
        let kept = || reports.iter().filter_map(|report| report.kept.as_ref());
        let best = kept().max_by_key(|(grant, _)| (Reverse(grant.branch), grant));
        let has_rival =
            |best: &Grant| kept().any(|(it, _)| (it.branch, it.origin) != (best.branch, best.origin));
        let intact = best.filter(|(grant, _)| Some(grant) == latest && !has_rival(grant));
        let origin = match intact {
            Some((_, Kind::Lost)) | None => token,
            Some((grant, _)) => grant.origin,
        };
        let kind = match best {
            Some((_, kind)) if intact.is_some() => *kind,
            Some((_, Kind::HandedOver | Kind::Partial)) => Kind::Partial,
            None if latest.is_none() || self.breaks(Mutation::SilentLoss) => Kind::First,
            Some((_, Kind::First | Kind::Lost)) | None => Kind::Lost,
        };
        let best = best.map(|(grant, _)| grant);
        let continued = latest.filter(|latest| latest.token >= self.forked_at);
        let branch = continued.map_or(token, |latest| best.unwrap_or(latest).branch);
        let source = best.filter(|_| matches!(kind, Kind::HandedOver | Kind::Partial)).cloned();
        Choice { grant: Grant { token, branch, origin, owner: self.me.clone() }, kind, source }
    }

    /// Keeps the chosen state under the new grant. If the claim fails from here on, the next one finds it.
    pub(super) fn park(&mut self, partition: u32, choice: &Choice, bytes: Bytes) {
        if let Some(slot) = self.slots.get_mut(&partition) {
            slot.parked = Some((choice.grant.clone(), choice.kind, bytes));
            slot.learn(Some(choice.grant.clone()));
        }
    }

    /// Acquires the partition, once the `asked` members have the grant. Returns `None` if a member has come or
    /// reconnected since, or this node has lost the majority. A member that has gone had supported the claim.
    pub(super) fn acquire(&mut self, partition: u32, asked: &Members) -> Option<(u64, Inherited)> {
        let grant = self.slots.get(&partition)?.latest.as_ref()?;
        let has_asked_all = self.facts.members.iter().all(|(peer, route)| asked.get(peer) == Some(route));
        let may_own = self.is_wanted(partition) && self.facts.may_own();
        if !has_asked_all || !may_own || self.must_await_actors(partition, grant) {
            return None;
        }
        let must_yield = self.is_last();
        let slot = self.slots.get_mut(&partition)?;
        let (grant, kind, bytes) =
            slot.parked.take_if(|(grant, ..)| Some(&*grant) == slot.latest.as_ref())?;
        let token = if self.config.rules.breaks(Mutation::KeepToken) { grant.origin } else { grant.token };
        slot.phase = Phase::Owning { grant, must_yield };
        Some((token, kind.with(bytes)))
    }
}
