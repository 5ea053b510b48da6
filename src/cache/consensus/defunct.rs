//! Agreeing that a cache's Raft group is defunct, so that its members may found a successor (see `recovery`).
//!
//! A group is defunct once half of its voters have ended, because no majority is left. Each member judges by the
//! voters that it has applied, and those may be outdated. The members therefore exchange a [`Defunct`] notice,
//! which names a log index, and keep the highest one.
//!
//! ```text
//!            half of its voters have ended, or it gets a notice with at least its applied index
//!  viable ─────────────────────────────────────────────────────────────────────────────────────▶ defunct
//!         ◀─────────────────────────────────────────────────────────────────────────────────────    │
//!                       it applies a later entry, and a majority of the voters has not ended        │
//!  member of the successor ◀────────────────────────────────────────────────────────────────────────┘
//!                             every member of the group is a founder or has ended, and all have joined
//! ```
//!
//! # Invariants
//! Together they ensure that the old group decides nothing once its successor has started.
//! * A defunct member neither leads nor campaigns, and ignores the messages of ended peers. It still votes and
//!   follows, so that a member that knows later voters can revive the group.
//! * A member joins a successor only if every member of the old group is a founder or has ended. That includes
//!   the learners: the ended voters may have promoted them without this member's knowledge.
//! * A notice precedes every other consensus message to a peer, and a founder starts a new attempt when it learns
//!   of a higher one. All founders thus join under one index, beyond which none has applied an entry.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::group::Group;
use super::message::{GroupId, MAX_NODES, MAX_NUMBER};
use super::{Consensus, Member, Promise};
use crate::cache::error::CacheError;
use crate::cache::replica::Mutation;
use crate::types::{NodeId, Peer, VecMap, VecSet};

/// The ticks without a leader after which a viable member accepts its peers' notice that the group is defunct. That is
/// enough time for two elections.
const LEADERLESS_TICKS: usize = 50;
/// The interval at which a defunct member repeats its notice. A peer forgets a notice while it hears from a leader.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The number of earlier groups whose notices a node keeps.
const MAX_EARLIER: usize = 16;

/// The notice that a group is defunct for every member that has applied no more than `index`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Defunct {
    pub(super) group: GroupId,
    pub(super) index: u64,
    /// The members that a successor must include unless they have ended. Empty once there is a successor.
    pub(super) members: Vec<Peer>,
}

/// One member's knowledge of ended peers and of a defunct group.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The peers known to have ended, or `None` while this node has had no link to some member of the view. No group is
    /// replaced then.
    ended: Option<VecSet<Peer>>,
    /// The notice with the highest index. It outlasts its group, for the members that were cut off during the
    /// replacement.
    notice: Option<Defunct>,
    /// The index of the last notice for each earlier group, for the members that were cut off during several
    /// replacements.
    earlier: VecMap<GroupId, u64>,
    /// The peers that have been sent the notices on their current link.
    notified: VecSet<Peer>,
    /// The peers that have reported a successor of this node's defunct group on their current link.
    reporters: VecSet<Peer>,
    repeat_at: Duration,
    /// The consecutive ticks without a leader, during which a successor could have been founded.
    leaderless_ticks: usize,
}

impl Evidence {
    pub(super) fn notice_for(&self, group: &GroupId) -> Option<&Defunct> {
        self.notice.as_ref().filter(|notice| notice.group == *group)
    }

    /// Returns true if a notice says that `group` is defunct for this member.
    pub(super) fn covers(&self, group: &Group) -> bool {
        self.notice_for(&group.id).is_some_and(|notice| group.applied() <= notice.index)
    }

    pub(super) fn has_reported_successor(&self, peer: &Peer) -> bool {
        self.reporters.contains(peer)
    }

    /// Makes the notices due for `peer` again, because they may have been lost with the previous link.
    pub(super) fn handle_link_change(&mut self, peer: &Peer) {
        self.notified.remove(peer);
        self.reporters.remove(peer);
    }

    /// Notes that `group` is viable. If it has replaced the group of the notice, founding no longer has to wait for the
    /// old group's members.
    pub(super) fn handle_viable(&mut self, group: &GroupId) {
        self.reporters.clear();
        if let Some(notice) = self.notice.as_mut().filter(|notice| notice.group != *group) {
            notice.members.clear();
        }
    }

    /// Makes `notice` the current one, and due for every peer.
    fn set_notice(&mut self, notice: Defunct) {
        self.earlier.retain(|group, _| *group < notice.group);
        if let Some(previous) = self.notice.replace(notice) {
            self.keep_earlier(previous);
        }
        self.notified.clear();
    }

    /// Keeps a notice that awaits no members, if its group is lower than that of the current notice. A higher one
    /// would displace the current notice on a peer that has no group.
    fn keep_earlier(&mut self, notice: Defunct) {
        let is_lower = self.notice.as_ref().is_some_and(|current| notice.group < current.group);
        if !is_lower || !notice.members.is_empty() {
            return;
        }
        let index = self.earlier.entry(notice.group).or_default();
        *index = notice.index.max(*index);
        if self.earlier.len() > MAX_EARLIER {
            self.earlier.pop_first();
        }
    }
}

// Getters.
impl Consensus {
    /// Returns true if this node's group is established and not defunct.
    pub(crate) fn is_viable(&self) -> bool {
        self.established().is_some_and(|group| !self.evidence.covers(group) && !self.has_no_voter(group))
    }

    pub(super) fn established(&self) -> Option<&Group> {
        self.group.as_ref().filter(|group| group.state().established)
    }

    pub(super) fn has_ended(&self, peer: &Peer) -> bool {
        let is_reported = self.evidence.ended.as_ref().is_some_and(|ended| ended.contains(peer));
        let is_later_incarnation =
            |member: &Member| member.peer.node == peer.node && member.peer.incarnation > peer.incarnation;
        is_reported || self.members.iter().any(is_later_incarnation)
    }

    /// Returns true if all voters have ended.
    fn has_no_voter(&self, group: &Group) -> bool {
        self.evidence.ended.is_some() && group.voters().all(|voter| self.has_ended(&voter.peer))
    }

    fn has_lost_majority(&self, group: &Group) -> bool {
        let ended = group.voters().filter(|voter| self.has_ended(&voter.peer)).count();
        ended * 2 >= group.voters().count()
    }

    /// Returns the members that may still take part in `group`, as far as this node's log shows.
    fn remaining_members(&self, group: &Group) -> Vec<Peer> {
        let mut members = if self.has_no_voter(group) { Vec::new() } else { group.logged_members() };
        members.retain(|peer| !self.has_ended(peer));
        members
    }

    /// Returns the members of this node's established group that are not among `founders` and have not ended.
    fn missing_members(&self, founders: &[Member]) -> VecSet<NodeId> {
        let Some(group) = self.established() else { return VecSet::new() };
        let notice = if self.evidence.covers(group) { self.evidence.notice_for(&group.id) } else { None };
        if self.has_no_voter(group) && notice.is_none_or(|notice| notice.index == group.applied()) {
            return VecSet::new();
        }
        // A log that ends before the notice may list members that were removed long ago.
        let is_log_stale =
            notice.is_some_and(|notice| group.last_index() < notice.index && !notice.members.is_empty());
        let mut members = if is_log_stale { Vec::new() } else { self.remaining_members(group) };
        if let Some(notice) = notice {
            members.extend_from_slice(&notice.members);
        }
        members.retain(|peer| !self.is_accounted_for(peer, founders));
        members.into_iter().map(|peer| peer.node).collect()
    }

    /// Returns true if `peer` is one of `founders`, or has ended.
    pub(super) fn is_accounted_for(&self, peer: &Peer, founders: &[Member]) -> bool {
        let is_same_or_later =
            |founder: &Member| founder.peer.node == peer.node && founder.peer.incarnation >= peer.incarnation;
        founders.iter().any(is_same_or_later) || self.has_ended(peer)
    }

    /// Returns true if this node, whose group is not viable, may take part in founding one with `founders`.
    pub(super) fn may_found_with(&self, founders: &[Member]) -> bool {
        let is_complete =
            self.missing_members(founders).is_empty() || self.rules.breaks(Mutation::AbsentMemberIgnored);
        is_complete && (self.established().is_none() || self.evidence.ended.is_some())
    }

    /// Returns the error for a request that needs a decision, while the group cannot decide.
    pub(crate) fn refusal(&self) -> CacheError {
        match (self.obstacle(), self.quorum()) {
            (Some(error), _) => error,
            (None, (got, need)) if got < need => CacheError::NoQuorum { got, need },
            (None, _) => {
                let reason =
                    if self.is_established() { "it has no leader" } else { "it has not admitted this node" };
                CacheError::NoConsensus { reason: reason.into(), nodes: Vec::new() }
            }
        }
    }

    /// Returns the reason why the group cannot decide, if voters have ended. Returns `None` during an
    /// election, a plain network split and the first start.
    pub(crate) fn obstacle(&self) -> Option<CacheError> {
        let (present, majority) = self.quorum();
        let is_lost = match self.established() {
            Some(group) => {
                let any_ended = group.voters().any(|voter| self.has_ended(&voter.peer));
                !self.is_viable() || (present < majority && any_ended)
            }
            None => self.evidence.notice.as_ref().is_some_and(|notice| !notice.members.is_empty()),
        };
        if !is_lost {
            return None;
        }
        let (next, nodes) = self.describe_wait();
        let reason = format!("it has lost the majority of its voters, and {next}");
        Some(CacheError::NoConsensus { reason, nodes })
    }

    /// Describes what a group without a majority waits for, and returns the nodes concerned.
    fn describe_wait(&self) -> (String, Vec<NodeId>) {
        let own = self.established();
        let founders = Vec::from_iter(self.members.iter().cloned());
        // A successor also waits for the members of the groups whose log this node does not have.
        let mut others: Vec<&Peer> = Vec::new();
        if own.is_none()
            && let Some(notice) = &self.evidence.notice
        {
            others.extend(&notice.members);
        }
        if let Some(promise) = &self.promised
            && own.is_none_or(|own| own.id != promise.group)
        {
            others.extend(promise.founders.iter().map(|founder| &founder.peer));
        }
        let mut missing = self.missing_members(&founders);
        for peer in others {
            if !self.is_accounted_for(peer, &founders) {
                missing.insert(peer.node.clone());
            }
        }
        let got = founders.len();
        let need = self.expected;
        if !missing.is_empty() {
            ("waits for these nodes to return or restart".into(), missing.into_iter().collect())
        } else if got < need {
            (format!("only {got} of the {need} expected nodes are connected to replace it"), Vec::new())
        } else {
            ("is being replaced".into(), Vec::new())
        }
    }
}

// Inputs.
impl Consensus {
    /// Sets the peers that are known to have ended. `None` keeps any group from being replaced. It takes effect with
    /// the next input.
    pub(crate) fn set_ended(&mut self, ended: Option<VecSet<Peer>>) {
        self.evidence.ended = ended;
    }

    /// Handles a peer's notice. An invalid one is ignored.
    pub(crate) fn handle_defunct(&mut self, from: &Peer, notice: Defunct, now: Duration) {
        let is_sound =
            notice.group.is_sound() && notice.index <= MAX_NUMBER && notice.members.len() <= MAX_NODES;
        if !is_sound || self.rules.breaks(Mutation::NoticeIgnored) {
            return;
        }
        match self.established() {
            Some(own) if own.id == notice.group && notice.members.is_empty() => {
                self.evidence.reporters.insert(from.clone());
            }
            Some(_) => {}
            None => self.evidence.keep_earlier(notice.clone()),
        }
        self.adopt_notice(notice, now);
        self.drive(now);
    }

    /// Keeps `notice` if it is higher than the known one. This node then stops leading a group that the notice
    /// covers, and starts any founding attempt anew.
    fn adopt_notice(&mut self, notice: Defunct, now: Duration) {
        let is_news = match (self.established(), &self.evidence.notice) {
            (Some(own), _) if own.id != notice.group => false,
            (Some(_), Some(known)) => known.group != notice.group || known.index < notice.index,
            (None, Some(known)) => (&known.group, known.index) < (&notice.group, notice.index),
            (_, None) => true,
        };
        if !is_news {
            return;
        }
        self.last_attempt = self.last_attempt.max(notice.group.attempt);
        self.evidence.set_notice(notice);
        if let Some(group) = self.group.as_mut().filter(|group| self.evidence.covers(group)) {
            group.step_down();
        }
        self.founding = None;
        self.consider_founding(now);
    }

    /// Issues a notice if the group has lost its majority. Forgets the notice if the group works after all.
    pub(super) fn judge_group(&mut self, now: Duration) {
        let Some(group) = self.established().filter(|group| !self.evidence.covers(group)) else { return };
        let is_lost = self.has_lost_majority(group) && !self.rules.breaks(Mutation::LostMajorityIgnored);
        // The peers' notice may be right although this node knows of later voters: if no other member has that part of
        // the log, those voters never elect a leader.
        let is_stuck = self.evidence.leaderless_ticks >= LEADERLESS_TICKS
            && !self.rules.breaks(Mutation::LeaderAwaitedForever);
        if (is_lost || is_stuck) && self.evidence.ended.is_some() {
            let index = group.applied();
            let members = self.remaining_members(group);
            self.adopt_notice(Defunct { group: group.id.clone(), index, members }, now);
        } else if self.evidence.notice_for(&group.id).is_some() && group.hears_leader() && self.is_viable() {
            // No successor that this node has promised can start any more.
            self.promised = Some(Promise { group: group.id.clone(), founders: group.founders.clone() });
            self.evidence.notice = None;
        }
    }

    /// Advances the timers of this module by one tick.
    pub(super) fn tick_evidence(&mut self, now: Duration) {
        let is_leaderless = self.established().is_some_and(|group| {
            let founders = || Vec::from_iter(self.members.iter().cloned());
            self.evidence.notice_for(&group.id).is_some()
                && self.is_viable()
                && !group.hears_leader()
                && self.members.len() >= self.expected
                && self.missing_members(&founders()).is_empty()
        });
        self.evidence.leaderless_ticks = if is_leaderless { self.evidence.leaderless_ticks + 1 } else { 0 };
        if now >= self.evidence.repeat_at && self.established().is_some_and(|own| self.evidence.covers(own)) {
            self.evidence.repeat_at = now + REPEAT_INTERVAL;
            self.evidence.notified.clear();
        }
    }
}

// Outputs.
impl Consensus {
    /// Returns true if `peer` must be sent a notice before any other consensus message.
    pub(crate) fn owes_notice(&self, peer: &Peer) -> bool {
        let Evidence { notice, earlier, notified, .. } = &self.evidence;
        (notice.is_some() || !earlier.is_empty()) && !notified.contains(peer)
    }

    /// Returns the notices that `peer` is owed, from the earliest group on, and counts them as sent.
    pub(crate) fn take_notices(&mut self, peer: &Peer) -> Vec<Defunct> {
        if !self.owes_notice(peer) {
            return Vec::new();
        }
        self.evidence.notified.insert(peer.clone());
        let earlier = self.evidence.earlier.clone().into_iter();
        let notices = earlier.map(|(group, index)| Defunct { group, index, members: Vec::new() });
        notices.chain(self.evidence.notice.clone()).collect()
    }
}
