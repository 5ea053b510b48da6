//! Write mode `Strong` (feature `consensus`): a Raft group decides the owners of each partition, and the
//! owners replicate the data by primary-backup, as in PacificA and Vertical Paxos. The state machines do no
//! I/O.
//!
//! # Terms
//! These add to the terms in `cache/mod.rs`. The voters and learners of a group are Raft's.
//!
//! * A group's *founders* are the members that must all join before it starts.
//! * A group is *established* once it has all its initial voters, *defunct* once half of its voters have ended, and
//!   *viable* while it is established and not defunct. The successor of a defunct group *inherits* its configs.
//! * A view is *complete* once discovery has settled, each of its nodes has announced whether it has the cache open,
//!   and no other is about to join.
//!
//! # What the group decides
//! The group keeps one [`Decided`] config per partition: epoch, primary and owners. Data does not pass
//! through Raft. A config changes only by a [`Change`], which is a compare-and-swap on the current epoch: of
//! several concurrent proposals at most one takes effect. Every member applies the same decisions in the same
//! order.
//!
//! # When is a write committed?
//! When **every** owner has logged it, including any node that the primary has proposed as an owner. Only
//! then is it applied, visible and answered. Each owner therefore holds every committed write, and the data
//! survives `replicas - 1` simultaneous crashes. A silent owner blocks writes until the group decides a
//! config without it.
//!
//! # When may a replica take over?
//! An owner proposes itself as primary when all of these hold:
//! 1. The primary has left this node's view.
//! 2. Its replica is complete, that is, not in the middle of a snapshot.
//! 3. The last lease that it granted to the primary has expired.
//! 4. It has waited one second for each earlier owner that is still in the view. This only avoids competing
//!    proposals.
//! 5. The group is established and has a leader.
//!
//! It becomes primary only if the group decides that proposal. It then logs an empty entry of its own epoch,
//! and serves once every owner has logged that entry. A live primary may also hand over to another owner; it
//! stops serving before it proposes that. If no owner is left, the partition stalls until one returns, or until
//! an operator or the loss policy accepts the loss, which restarts the partition.
//!
//! # Fencing and leases
//! The new primary was an owner in the old config, and logs nothing more from the old primary. The old
//! primary needs every owner, so it cannot commit again. The two sides of a network split thus never both
//! commit, and there is nothing to merge.
//!
//! Reads involve no other node, so they are fenced by leases. The primary reads only while it holds a lease
//! from every other owner: a promise not to take over for 1.5 s. The primary counts from its request, and the
//! grantor counts from its later reply and adds an eighth, so the lease expires at the primary first. Clocks
//! need not agree, and their rates may differ by a tenth. A grant carries the grantor's applied Raft index
//! and is usable only once the primary has applied that index, so it cannot hide an earlier takeover. A node
//! grants no lease to a primary that it has proposed to replace. Only an operator's `accept_loss` overrides a
//! lease. A primary that it has overridden serves until it reconnects (see `hold` and `restarts`).
//!
//! # The Raft library
//! Raft is provided by TiKV's `raft-rs` (crate `raft`). It does no I/O and reads no clock, so the simulator
//! can step it with the rest of the node. `openraft`, the other maintained library, brings its own tasks,
//! timers and runtime, so the simulated code would not be the shipped code. Election timeouts, which the
//! library would draw at random, are derived from the node's seed. The library's encoding (`protobuf` 2,
//! whose parser has a security advisory) is never used on the network: messages arrive as this crate's types,
//! and any that would make the library panic are dropped.
//!
//! # No persistent state
//! A node that restarts has lost its log and its vote, and returns as a new member with a new Raft ID: a hash of its
//! node ID, its incarnation and the number of the cache's opening. The old ID is never used again, so Raft's
//! requirement that no member forgets a vote still holds.
//!
//! There are `2 * replicas - 1` voters, so that the group tolerates as many crashes as the data. The other
//! members are learners. A voter that has left is replaced as soon as a learner is ready, in two single-node
//! changes, and a draining voter gives up its vote before it leaves. Two remaining nodes have one voter
//! (see `group::membership`). The group does not survive the loss of half of its voters. It then decides nothing
//! (`NoConsensus`) until each of its members is present or has restarted (see `defunct`). They then found a new
//! group, which continues with the surviving owners (see `recovery`). Partitions that still have all their owners
//! keep serving meanwhile.
//!
//! # Founding a group
//! Without a disk, a node cannot know by itself whether a group exists. A group is therefore founded only when the
//! complete view has **at least `expected_nodes`** members, none of them knows of a viable group, and every one of them
//! has joined the new one:
//!
//! ```text
//!  lowest member of the view           every other member
//!  Found{group, founders}   ────────▶  in an established group: Established, which ends the attempt
//!                                      has promised a higher group: Refused
//!  when all have joined:    ◀────────  otherwise promises to join no lower group: Joined
//!  the group starts with the founder as its only voter, and adds the others one at a time;
//!  with all its voters it is established, and only then decides configs
//! ```
//!
//! Two groups can arise only if `expected_nodes` nodes are cut off from the group, and each of them either knows
//! no member on the other side or has outlived all the voters that it knows.
//!
//! A failed attempt, for example one whose founder dies, is followed by a higher one, which must include
//! every founder of the earlier attempt that has not ended. A node that promises the higher group
//! freezes its part in the lower one but keeps that state, and resumes it if the lower group turns out to be
//! established.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::cache::partition::PartitionId;
use crate::cache::replica::{Mutation, Rules, Zones};
use crate::types::{NodeId, Peer, VecMap, VecSet};

mod defunct;
mod group;
mod hold;
mod lease;
mod log;
mod message;
mod recovery;
mod replication;
mod restarts;
mod state;
#[cfg(test)]
mod tests;
mod withdrawals;

pub(crate) use defunct::Defunct;
use defunct::Evidence;
use group::{Group, Progress};
pub(crate) use hold::Hold;
pub(crate) use lease::Leases;
pub(crate) use message::{ConsensusMessage, GroupId, RaftMessage};
use recovery::Recovery;
pub(crate) use replication::CopyMessage;
pub(crate) use replication::{SearchMessage, StrongContext, StrongReplica};
pub(crate) use restarts::RestartNotices;
#[cfg(test)]
pub(crate) use state::Role;
pub(crate) use state::{Change, Decided, Member};
use withdrawals::Withdrawals;

/// The interval of the Raft library's logical clock.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// The retransmission interval for `Found` messages and undecided proposals.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which a node without a working group tries again to found one. A peer may have refused
/// before it learned that its own group is defunct.
const FOUNDING_INTERVAL: Duration = Duration::from_secs(2);

/// Returns a member's Raft ID: a hash of its node ID, incarnation and opening.
fn raft_id(member: &Member) -> u64 {
    let identity = [member.peer.incarnation.get(), u64::from(member.opening)].map(u64::to_le_bytes);
    // The library reserves 0 for "no node".
    xxh3_64_with_seed(member.peer.node.as_bytes(), xxh3_64(identity.as_flattened())).max(1)
}

/// An action for the caller of [`Consensus`] to execute.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ConsensusEffect {
    /// Send a message. Messages to one peer must stay in order.
    Send {
        /// The recipient.
        to: Peer,
        /// The message to send.
        message: ConsensusMessage,
    },
    /// The decided config of this partition may have changed; see [`Consensus::config`].
    Decided(PartitionId),
}

/// An undecided proposal, and when to submit it again.
#[derive(Debug)]
struct Proposal {
    change: Change,
    retry_at: Duration,
}

/// This node's promise to join no group lower than `group`.
#[derive(Debug)]
struct Promise {
    group: GroupId,
    /// The founders of the promised group. A later attempt must include each of them that has not ended.
    founders: Vec<Member>,
}

/// An attempt by this node to found a group.
#[derive(Debug)]
struct Founding {
    group: GroupId,
    founders: Vec<Member>,
    joined: VecSet<Member>,
    retry_at: Duration,
}

/// One node's member of a cache's Raft group; see the [module](self). Methods are grouped: getters, inputs,
/// commands, outputs.
#[derive(Debug)]
pub(crate) struct Consensus {
    me: Member,
    /// The number of nodes needed to found a group.
    expected: usize,
    /// The target number of voters.
    voters: usize,
    seed: u64,
    members: VecSet<Member>,
    /// The members that are about to leave.
    draining: VecSet<Peer>,
    zones: Zones,
    /// True if the view is complete.
    complete: bool,
    /// The group that this node has promised to join. `Found` for a lower group is refused.
    promised: Option<Promise>,
    founding: Option<Founding>,
    /// The earliest time for an attempt that no change of the members has caused.
    next_founding: Duration,
    /// The highest attempt of this node or of a defunct group. A late `Joined` must not count for a later attempt.
    last_attempt: u64,
    group: Option<Group>,
    evidence: Evidence,
    recovery: Recovery,
    proposals: VecMap<PartitionId, Proposal>,
    withdrawals: Withdrawals,
    next_tick: Duration,
    effects: VecDeque<ConsensusEffect>,
    rules: Rules,
}

// Getters.
impl Consensus {
    /// Creates a member that knows no group. Founding one takes `expected` nodes. The group has
    /// `2 * replicas - 1` voters, or `expected` if that is fewer. `seed` determines the election timeouts.
    pub(crate) fn new(me: Member, expected: usize, replicas: usize, seed: u64, now: Duration) -> Self {
        let members = VecSet::from([me.clone()]);
        Self {
            me,
            expected: expected.max(1),
            voters: (2 * replicas.max(1) - 1).min(expected.max(1)),
            seed,
            members,
            draining: VecSet::new(),
            zones: Zones::default(),
            complete: false,
            promised: None,
            founding: None,
            next_founding: now,
            last_attempt: 0,
            group: None,
            evidence: Evidence::default(),
            recovery: Recovery::default(),
            proposals: VecMap::new(),
            withdrawals: Withdrawals::default(),
            next_tick: now + TICK,
            effects: VecDeque::new(),
            rules: Rules::default(),
        }
    }

    /// Sets the rules for a mutation test.
    #[cfg(feature = "testing")]
    pub(crate) fn set_rules(&mut self, rules: Rules) {
        self.rules = rules;
    }

    /// Returns the partition's latest config as applied on this node, which may lag behind the leader.
    pub(crate) fn config(&self, partition: PartitionId) -> Option<&Decided> {
        self.active()?.state().configs.get(&partition)
    }

    /// Returns the configs of all partitions as applied on this node.
    pub(crate) fn configs(&self) -> impl Iterator<Item = (PartitionId, &Decided)> {
        let configs = self.active().into_iter().flat_map(|group| &group.state().configs);
        configs.map(|(id, config)| (*id, config))
    }

    /// Returns the index of the last Raft entry applied here, or 0 without an active group. It never
    /// decreases within one group.
    pub(crate) fn heard(&self) -> u64 {
        self.active().map_or(0, Group::applied)
    }

    /// Returns true if the group is established and has a known leader, so that a proposal may be decided
    /// soon.
    pub(crate) fn can_decide(&self) -> bool {
        if self.rules.breaks(Mutation::DecideAlone) {
            return self.is_viable() && self.active().is_some();
        }
        self.is_viable() && self.active().is_some_and(Group::has_leader)
    }

    /// Returns true if the group can decide, and this node leads it or has just heard from its leader.
    pub(crate) fn is_working(&self) -> bool {
        self.can_decide() && self.active().is_some_and(Group::hears_leader)
    }

    /// Returns true if this node's log has no entry that may yet be decided.
    pub(crate) fn has_applied_all(&self) -> bool {
        self.active().is_some_and(|group| group.applied() == group.last_index())
    }

    /// Returns true if this node knows its group to be established.
    pub(crate) fn is_established(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.state().established)
    }

    /// Returns true if this node is the Raft leader.
    #[cfg(test)]
    pub(crate) fn is_leader(&self) -> bool {
        self.active().is_some_and(Group::is_leader)
    }

    /// Returns the active group's ID and this node's Raft term.
    #[cfg(test)]
    pub(crate) fn group(&self) -> Option<(&GroupId, u64)> {
        self.active().map(|group| (&group.id, group.term()))
    }

    pub(crate) fn voters(&self) -> Vec<Member> {
        self.active().into_iter().flat_map(Group::voters).cloned().collect()
    }

    /// Returns true if a proposal of this node, even a withdrawn one, may yet make it a primary in place of `primary`.
    pub(crate) fn may_depose(&self, primary: &Peer) -> bool {
        let deposes = |change: &Change| {
            let expected = change.expect.as_ref().map(|epoch| &epoch.primary);
            change.config.epoch.primary == self.me.peer && expected == Some(primary)
        };
        self.undecided().any(deposes)
    }

    /// Returns true if this node's drain (its orderly departure) must wait: the node is a voter, the group is still
    /// being established or passing through two voters, or the group may yet give the node a role. An unapplied entry,
    /// or a leader that has not confirmed the drain, may promote it. A proposal, even a withdrawn one, may make it a
    /// partition's only owner.
    ///
    /// `confirmed` has the peers that know of the drain, each with its applied index when it confirmed that.
    pub(crate) fn needs_me(&self, confirmed: &VecMap<Peer, u64>) -> bool {
        let Some(group) = self.active() else { return false };
        if !self.is_viable() {
            // The leader may already have established the group with this node's vote.
            return group.is_being_established();
        }
        let confirmed_at = group.leader().and_then(|leader| confirmed.get(&leader.peer));
        let is_confirmed = confirmed_at.is_some_and(|index| group.applied() >= *index);
        let is_voter = group.voters().any(|voter| *voter == self.me);
        let may_become_voter = !is_confirmed || !self.has_applied_all();
        let may_become_owner = self.undecided().any(|change| change.config.has(&self.me.peer));
        is_voter || group.is_pair(self.voters) || may_become_voter || may_become_owner
    }

    /// Returns true if the group is configured to tolerate the loss of a voter, and currently does not.
    pub(crate) fn lacks_spare_voter(&self) -> bool {
        let (present, majority) = self.quorum();
        self.voters > 2 && self.is_viable() && present <= majority
    }

    /// Returns `(got, need)` for a `NoQuorum` error: the voters in the view, and the size of a majority.
    /// While no voters are known, returns the members in the view and the number needed to found a group.
    pub(crate) fn quorum(&self) -> (usize, usize) {
        let voters = self.voters();
        if voters.is_empty() {
            return (self.members.len(), self.expected);
        }
        let present = voters.iter().filter(|voter| self.members.contains(*voter)).count();
        (present, voters.len() / 2 + 1)
    }

    /// Returns true if the group can decide and is as fault-tolerant as the view allows: it has all the
    /// voters it can have, they are spread over the zones, and none is being replaced. A replacement adds a voter
    /// before it removes the lost one, which raises the majority in the meantime.
    pub(crate) fn is_whole(&self) -> bool {
        if !self.can_decide() {
            return false;
        }
        let Some(group) = self.active() else { return false };
        let (present, _) = self.quorum();
        let count = group.voters().count();
        let needed = match self.members.len().saturating_sub(self.draining.len()) {
            // Two remaining nodes have one voter; see `group::membership`.
            2 if count == 1 && self.voters > 2 => 1,
            staying => staying.min(self.voters),
        };
        let staying = self.members.iter().filter(|member| !self.draining.contains(&member.peer));
        count <= self.voters
            && !group.is_pair(self.voters)
            && present >= needed
            && !group.can_spread(staying, &self.zones)
    }

    /// Returns this node's undecided proposal for the partition.
    pub(crate) fn wish(&self, partition: PartitionId) -> Option<&Change> {
        self.proposals.get(&partition).map(|proposal| &proposal.change)
    }

    /// Returns all of this node's undecided proposals.
    pub(crate) fn wishes(&self) -> impl Iterator<Item = &Change> {
        self.proposals.values().map(|proposal| &proposal.change)
    }

    /// Returns this node's proposals that may yet be decided, including withdrawn ones.
    fn undecided(&self) -> impl Iterator<Item = &Change> {
        self.wishes().chain(self.withdrawals.in_doubt())
    }

    /// Returns the number of queued effects, proposals, log entries, configs and remembered senders, for
    /// checking that memory stays bounded.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn footprint(&self) -> usize {
        self.effects.len() + self.undecided().count() + self.group.as_ref().map_or(0, Group::footprint)
    }

    /// Returns the group, unless it is frozen: not established, while this node has promised another one.
    fn active(&self) -> Option<&Group> {
        self.group.as_ref().filter(|group| !self.is_frozen(group))
    }

    /// Returns true if this node must take no part in `group`, because it does not know the group to be established and
    /// has promised to join another one.
    fn is_frozen(&self, group: &Group) -> bool {
        // A notice that the group is defunct proves that it was established.
        !group.state().established
            && self.evidence.notice_for(&group.id).is_none()
            && self.promised.as_ref().is_some_and(|promise| promise.group != group.id)
    }
}

// Inputs.
impl Consensus {
    /// Handles a membership change. `complete` is true if discovery has settled, every node in the view has
    /// announced whether it participates, and no other is about to join.
    pub(crate) fn handle_members(&mut self, members: &BTreeSet<Member>, complete: bool, now: Duration) {
        self.members = members.iter().cloned().collect();
        self.members.insert(self.me.clone());
        self.complete = complete;
        self.judge_group(now);
        self.consider_founding(now);
        self.drive(now);
    }

    /// Sets the members that are about to leave. It takes effect with the next input.
    pub(crate) fn set_draining(&mut self, draining: VecSet<Peer>) {
        self.draining = draining;
    }

    /// Sets the members' zones. It takes effect with the next input.
    pub(crate) fn set_zones(&mut self, zones: Zones) {
        self.zones = zones;
    }

    /// Handles a link that came up, by resending `Found` messages and undecided proposals.
    pub(crate) fn handle_peer_up(&mut self, peer: &Peer, now: Duration) {
        self.evidence.handle_link_change(peer);
        if let Some(founding) = &mut self.founding {
            founding.retry_at = now;
        }
        for proposal in self.proposals.values_mut() {
            proposal.retry_at = now;
        }
        self.handle_timeout(now);
    }

    /// Handles a link that went down. A leader treats its messages in flight to `peer` as lost.
    pub(crate) fn handle_peer_down(&mut self, peer: &Peer, now: Duration) {
        self.evidence.handle_link_change(peer);
        if let Some(group) = &mut self.group {
            group.report_link_down(peer);
        }
        self.drive(now);
    }

    /// Handles a message. An invalid one is ignored.
    pub(crate) fn handle_message(&mut self, from: &Peer, message: ConsensusMessage, now: Duration) {
        if !message.is_sound() {
            return;
        }
        match message {
            ConsensusMessage::Found { group, founders } => self.handle_found(from, group, founders),
            ConsensusMessage::Joined { group, opening } => {
                self.handle_joined(Member { peer: from.clone(), opening }, &group);
            }
            ConsensusMessage::Refused { promised } => {
                // This does not join the other group. It only makes the next attempt a higher one.
                let lost = self.founding.as_ref().is_some_and(|founding| founding.group < promised);
                if lost && !self.is_viable() {
                    self.founding = None;
                    self.raise_attempt(promised.attempt);
                    self.consider_founding(now);
                }
            }
            ConsensusMessage::Established { group } => self.handle_established(group),
            ConsensusMessage::Raft { group, opening, established, message } => {
                self.handle_raft(Member { peer: from.clone(), opening }, group, established, *message);
            }
        }
        self.drive(now);
    }

    /// Ticks the Raft clock and retransmits, as far as either is due at `now`.
    pub(crate) fn handle_timeout(&mut self, now: Duration) {
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            if self.active().is_some()
                && let Some(group) = &mut self.group
            {
                // The library refuses its vote to others while it knows a leader, which only a tick can time out.
                if self.evidence.covers(group) { group.step_down() } else { group.tick() }
            }
            self.tick_evidence(now);
        }
        if self.founding.is_none() && now >= self.next_founding && !self.is_viable() {
            let is_starting = !self.is_established() && self.active().is_some_and(Group::hears_leader);
            if !is_starting {
                self.consider_founding(now);
            }
        }
        if let Some(founding) = &mut self.founding
            && founding.retry_at <= now
        {
            founding.retry_at = now + RETRY_INTERVAL;
            let missing = founding.founders.iter().filter(|peer| !founding.joined.contains(*peer));
            for founder in missing {
                let message = ConsensusMessage::Found {
                    group: founding.group.clone(),
                    founders: founding.founders.clone(),
                };
                self.effects.push_back(ConsensusEffect::Send { to: founder.peer.clone(), message });
            }
        }
        self.drive(now);
    }
}

// Founding.
impl Consensus {
    fn promised_attempt(&self) -> u64 {
        self.promised.as_ref().map_or(0, |promise| promise.group.attempt)
    }

    /// Raises the promised attempt number to `attempt`, so that this node's next attempt exceeds it.
    fn raise_attempt(&mut self, attempt: u64) {
        if attempt > self.promised_attempt() {
            // A placeholder that no node is founding. From now on, only higher groups are joined.
            let group = GroupId { attempt, founder: self.me.clone() };
            let founders = self.promised.take().map(|promise| promise.founders).unwrap_or_default();
            self.promised = Some(Promise { group, founders });
        }
    }

    /// Starts an attempt if no group is viable and this node is the lowest member of a complete view of
    /// at least `expected` distinct nodes.
    fn consider_founding(&mut self, now: Duration) {
        let names: VecSet<&NodeId> = self.members.iter().map(|member| &member.peer.node).collect();
        let enough_nodes = self.complete && names.len() == self.members.len() && names.len() >= self.expected;
        let first = self.members.first() == Some(&self.me);
        let founders: Vec<_> = self.members.iter().cloned().collect();
        if self.is_viable() || !enough_nodes || !first || !self.may_found_with(&founders) {
            self.founding = None;
            return;
        }
        let under_way = self.founding.as_ref().is_some_and(|founding| founding.founders == founders);
        let begun = self.active().is_some_and(|group| group.founders == founders && group.has_leader());
        if under_way || (begun && !self.is_established()) {
            return;
        }
        self.last_attempt = self.last_attempt.max(self.promised_attempt()).saturating_add(1);
        let group = GroupId { attempt: self.last_attempt, founder: self.me.clone() };
        self.promised = Some(Promise { group: group.clone(), founders: founders.clone() });
        self.next_founding = now + FOUNDING_INTERVAL;
        let joined = VecSet::from([self.me.clone()]);
        self.founding = Some(Founding { group, founders, joined, retry_at: now });
        self.begin_if_all_joined();
    }

    /// Answers a request to join a new group. Stays silent if `founders` lacks a node that may know of an earlier
    /// group, or if this node may not replace its own group yet.
    fn handle_found(&mut self, from: &Peer, group: GroupId, founders: Vec<Member>) {
        let valid = group.founder.peer == *from
            && founders.contains(&self.me)
            && founders.contains(&group.founder)
            && founders.len() >= self.expected
            && founders.len() <= message::MAX_NODES;
        if !valid {
            return;
        }
        if self.is_viable()
            && let Some(own) = &self.group
        {
            let group = own.id.clone();
            return self.send(from, ConsensusMessage::Established { group });
        }
        if let Some(promise) = &self.promised
            && promise.group > group
        {
            let promised = promise.group.clone();
            return self.send(from, ConsensusMessage::Refused { promised });
        }
        if !self.includes_earlier_founders(&founders) || !self.may_found_with(&founders) {
            return;
        }
        self.promised = Some(Promise { group: group.clone(), founders });
        self.founding = None;
        let opening = self.me.opening;
        self.send(from, ConsensusMessage::Joined { group, opening });
    }

    /// Returns true if every founder of the earlier attempts that this node has joined is among `founders` or has
    /// ended. Any of them may know that an earlier group was established. The founders of a defunct group are exempt,
    /// because this node already knows that their group was established.
    fn includes_earlier_founders(&self, founders: &[Member]) -> bool {
        let includes_all =
            |earlier: &[Member]| earlier.iter().all(|member| self.is_accounted_for(&member.peer, founders));
        let mut defunct = None;
        if let Some(group) = &self.group {
            if group.state().established {
                defunct = Some(&group.id);
            } else if !includes_all(&group.founders) {
                return false;
            }
        }
        match &self.promised {
            Some(promise) if Some(&promise.group) != defunct => includes_all(&promise.founders),
            Some(_) | None => true,
        }
    }

    fn handle_joined(&mut self, from: Member, group: &GroupId) {
        if let Some(founding) = self.founding.as_mut().filter(|founding| founding.group == *group) {
            founding.joined.insert(from);
            self.begin_if_all_joined();
        }
    }

    /// Starts the group that this node is founding, once every founder has joined and unless a higher promise or a
    /// viable group has superseded the attempt.
    fn begin_if_all_joined(&mut self) {
        let Some(founding) = &self.founding else { return };
        let all_joined = founding.founders.iter().all(|peer| founding.joined.contains(peer));
        let is_promised = self.promised.as_ref().is_some_and(|promise| promise.group == founding.group);
        if all_joined && is_promised && !self.is_viable() {
            let group = founding.group.clone();
            let founders = founding.founders.clone();
            self.founding = None;
            let inheritance = self.recovery.take_inheritance();
            self.group = Group::found(&self.me, group, founders, self.seed, inheritance);
        }
    }

    /// Switches to a group that a peer knows to be established. Any promise to another group is void, because
    /// that group cannot have started.
    ///
    /// If this node has a notice that the group is defunct, the peer may only be late to learn that. Attempts to
    /// replace it then go on, and a node that has left it for a successor does not return, as it has forgotten its log.
    fn handle_established(&mut self, group: GroupId) {
        let is_doubted = self.evidence.notice_for(&group).is_some();
        if self.is_viable() || (is_doubted && self.group.as_ref().is_some_and(|own| own.id > group)) {
            return;
        }
        self.recovery.note_established(&group);
        if self.group.as_ref().is_none_or(|own| own.id != group) {
            self.group = Group::join(&self.me, group.clone(), Vec::new(), self.seed);
        }
        if !is_doubted {
            let founders = self.group.as_ref().map(|group| group.founders.clone()).unwrap_or_default();
            self.promised = Some(Promise { group, founders });
            self.founding = None;
        }
    }

    /// Passes a Raft message to the group `id`. First joins that group if this node has promised to, or if the sender
    /// knows it to be established while this node has no viable group.
    fn handle_raft(&mut self, from: Member, id: GroupId, established: bool, message: RaftMessage) {
        let own = self.group.as_ref().is_some_and(|group| group.id == id);
        if !own && self.is_viable() {
            // The sender is in another group and does not know of this established one yet.
            return;
        }
        if !self.is_viable() && self.has_ended(&from.peer) {
            // A late message could revive a group whose successor this node has already joined.
            return;
        }
        if established && !self.is_viable() {
            self.handle_established(id.clone());
        } else if !own {
            // A group sends Raft messages only after all its founders have joined, so every earlier attempt
            // is over.
            let Some(promise) = self.promised.as_ref().filter(|promise| promise.group == id) else {
                return;
            };
            self.group = Group::join(&self.me, id.clone(), promise.founders.clone(), self.seed);
        }
        let is_active = self.active().is_some_and(|group| group.id == id);
        if is_active && let Some(group) = &mut self.group {
            group.step(&from, message);
        }
    }

    fn send(&mut self, to: &Peer, message: ConsensusMessage) {
        self.effects.push_back(ConsensusEffect::Send { to: to.clone(), message });
    }
}

// Commands.
impl Consensus {
    /// Proposes a change, replacing this node's earlier proposal for the partition.
    ///
    /// The proposal is resubmitted until it is [withdrawn](Self::withdraw) or the partition's epoch differs
    /// from `change.expect`, whether through this proposal or another node's. A submitted proposal cannot be
    /// recalled: it may be decided even after it was replaced or withdrawn.
    pub(crate) fn propose(&mut self, change: Change, now: Duration) {
        self.proposals.insert(change.partition, Proposal { change, retry_at: now });
        self.drive(now);
    }

    /// Stops resubmitting `change`. It may still be decided.
    pub(crate) fn withdraw(&mut self, change: &Change) {
        if self.wish(change.partition) == Some(change) {
            self.proposals.remove(&change.partition);
            self.withdrawals.record(change);
        }
    }
}

// Outputs.
impl Consensus {
    /// Returns the next effect. Call it after every input until it returns `None`.
    pub(crate) fn poll_effect(&mut self) -> Option<ConsensusEffect> {
        self.effects.pop_front()
    }

    /// Returns when to call [`Consensus::handle_timeout`] next.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let tick = self.active().map(|_| self.next_tick);
        let founding = self.founding.as_ref().map(|founding| founding.retry_at);
        tick.into_iter().chain(founding).min()
    }

    /// Processes the library's output, maintains the group's membership, submits the proposals that are due,
    /// and drops the obsolete ones.
    fn drive(&mut self, now: Duration) {
        if self.active().is_none() {
            return;
        }
        let Some(group) = &mut self.group else { return };
        let mut progress = Progress::default();
        group.advance(&mut progress);
        group.manage_membership(&self.members, &self.draining, &self.zones, self.voters);
        if group.state().established && group.has_leader() {
            let mut changes = Vec::new();
            for proposal in self.proposals.values_mut().chain(self.withdrawals.marker_mut()) {
                if proposal.retry_at <= now {
                    proposal.retry_at = now + RETRY_INTERVAL;
                    changes.push(proposal.change.clone());
                }
            }
            while !changes.is_empty() {
                let rest = changes.split_off(changes.len().min(message::MAX_CHANGES));
                group.propose(changes);
                changes = rest;
            }
        } else if group.state().established && self.rules.breaks(Mutation::DecideAlone) {
            for proposal in self.proposals.values() {
                if let Some(partition) = group.decide_alone(proposal.change.clone()) {
                    progress.decided.insert(partition);
                }
            }
        }
        group.advance(&mut progress);
        let established = group.state().established;
        let id = group.id.clone();
        let opening = self.me.opening;
        for (to, message) in progress.messages {
            let message = ConsensusMessage::Raft {
                group: id.clone(),
                opening,
                established,
                message: Box::new(message),
            };
            self.effects.push_back(ConsensusEffect::Send { to, message });
        }
        let state = group.state();
        self.proposals.retain(|partition, proposal| {
            let current = state.configs.get(partition).map(|config| &config.epoch);
            current == proposal.change.expect.as_ref()
        });
        self.withdrawals.handle_refused(&progress.refused);
        if progress.restored {
            progress.decided.extend(state.configs.keys().copied());
        }
        self.effects.extend(progress.decided.into_iter().map(ConsensusEffect::Decided));
        self.judge_group(now);
        if self.is_viable() {
            self.founding = None;
            self.recovery.note_established(&id);
            self.recovery.forget_inheritance();
            self.evidence.handle_viable(&id);
        }
    }
}
