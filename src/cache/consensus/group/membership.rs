//! The Raft leader's management of the group's voters and learners.
//!
//! `members` are the nodes in the leader's view, and `wanted` is the target number of voters.
//!
//! Membership changes one node at a time. A new member starts as a learner and is promoted only when it has
//! caught up. A lost voter is removed after its replacement has been added, if there can be one. A draining
//! voter becomes a learner once it owns no partition, and a draining learner is never promoted.
//!
//! The leader promotes from the zone with the fewest voters, and demotes from the one with the most. If exchanging a
//! voter spreads them better, it promotes first.
//!
//! # Invariants
//! * **The new voters are alive.** The view may still list a node that has crashed. Before it changes the
//!   voters, the leader therefore appends an empty entry, the [`Probe`], and waits until a majority of the new
//!   voters has logged it.
//! * **The group only passes through two voters.** The crash of either would stop the group until that node has
//!   restarted. Two remaining nodes therefore have one voter. With one voter and one learner, the learner may crash,
//!   and the group is replaced without an operator once a crashed voter has restarted. No election falls into the
//!   passage from three voters to one: a draining leader resigns before it.

use raft::eraftpb::ConfChange;

use super::{Group, MAX_ELECTION_TICKS};
use crate::cache::consensus::message::{self, change_type};
use crate::cache::consensus::raft_id;
use crate::cache::consensus::state::{EntryPayload, Member, Role};
use crate::cache::replica::Zones;
use crate::types::sort::sort_by_key;
use crate::types::{Peer, VecSet};

/// A learner is promoted only if it is at most this many entries behind the commit index.
const MAX_PROMOTION_LAG: u64 = 64;
/// The ticks after which the acknowledgements of a probe are too old to count.
const PROBE_TICKS: usize = 50;
/// The ticks for which a leader that has resigned leaves the election to the other voters.
const ABSTAIN_TICKS: usize = 2 * MAX_ELECTION_TICKS;

/// A change of one member's role, as intended by the leader of one term.
#[derive(Clone, Copy, PartialEq)]
struct RoleChange {
    raft_id: u64,
    role: Role,
    term: u64,
}

/// An empty log entry that shows which members are alive, appended for one change of the voters.
pub(super) struct Probe {
    change: RoleChange,
    index: u64,
    age_ticks: usize,
}

impl Probe {
    /// Ages the probe by one tick. Returns true if it has expired.
    pub(super) fn tick(&mut self) -> bool {
        self.age_ticks += 1;
        self.age_ticks > PROBE_TICKS
    }
}

impl Group {
    /// Returns true if the group has two voters on its way to another number.
    pub(in crate::cache::consensus) fn is_pair(&self, wanted: usize) -> bool {
        self.state().established && self.voters().count() == 2 && wanted != 2
    }

    /// Returns true if exchanging a voter for one of the `candidates` would spread the voters better over the zones.
    pub(in crate::cache::consensus) fn can_spread<'a>(
        &self,
        candidates: impl IntoIterator<Item = &'a Member>,
        zones: &Zones,
    ) -> bool {
        if zones.is_empty() {
            return false;
        }
        let neighbours =
            |member: &Member| zones.neighbours(&member.peer, self.voters().map(|voter| &voter.peer));
        let most = self.voters().map(neighbours).max().unwrap_or(0);
        let is_voter = |member: &Member| self.voters().any(|voter| voter == member);
        most > 0 && candidates.into_iter().any(|member| !is_voter(member) && neighbours(member) < most)
    }

    /// Takes the next membership step, if this node is the leader and no membership change is pending.
    pub(in crate::cache::consensus) fn manage_membership(
        &mut self,
        members: &VecSet<Member>,
        draining: &VecSet<Peer>,
        zones: &Zones,
        wanted: usize,
    ) {
        if !self.is_leader() || self.raw.raft.has_pending_conf() {
            return;
        }
        let Some(step) = self.next_membership_step(members, draining, zones, wanted) else { return };
        let entry = message::to_entry(&step);
        let EntryPayload::Member(member, role) = step else {
            let _ = self.raw.propose(Vec::new(), entry.data.to_vec());
            return;
        };
        if !self.confirm_voters(raft_id(&member), role) {
            return;
        }
        let has_successor = self.voters().any(|voter| !draining.contains(&voter.peer));
        if member == self.me && self.voters().count() == 3 && has_successor {
            self.abstain_ticks = ABSTAIN_TICKS;
            return self.step_down();
        }
        let mut change = ConfChange::default();
        change.set_change_type(change_type(role));
        change.node_id = raft_id(&member);
        let _ = self.raw.propose_conf_change(entry.context.to_vec(), change);
    }

    /// Returns true if the member `id` may get `role` now. Otherwise ensures that a probe for that is under way.
    fn confirm_voters(&mut self, id: u64, role: Role) -> bool {
        let before = &self.raw.store().conf().voters;
        let keeps_voters = before.contains(&id) == (role == Role::Voter);
        // Two voters must both log the change itself, so a probe would only prolong the time with two voters.
        if !self.state().established || keeps_voters || before.len() == 2 {
            return true;
        }
        let mut after: Vec<u64> = before.iter().copied().filter(|voter| *voter != id).collect();
        if role == Role::Voter {
            after.push(id);
        }
        let change = RoleChange { raft_id: id, role, term: self.term() };
        let Some(probe) = self.probe.as_ref().filter(|probe| probe.change == change) else {
            let appended = self.raw.propose(Vec::new(), Vec::new()).is_ok();
            let index = self.raw.raft.raft_log.last_index();
            self.probe = if appended { Some(Probe { change, index, age_ticks: 0 }) } else { None };
            return false;
        };
        let has_logged =
            |id: &&u64| self.raw.raft.prs().get(**id).is_some_and(|progress| progress.matched >= probe.index);
        let confirmed = after.iter().filter(has_logged).count() * 2 > after.len();
        if confirmed {
            self.probe = None;
        }
        confirmed
    }

    /// Picks the first step that applies: add a new member as a learner, promote a learner, mark the group
    /// established, remove or demote a surplus or draining voter, or remove a learner that has left.
    fn next_membership_step(
        &self,
        members: &VecSet<Member>,
        draining: &VecSet<Peer>,
        zones: &Zones,
        wanted: usize,
    ) -> Option<EntryPayload> {
        let log = self.raw.store();
        let established = self.state().established;
        let step = |member: &Member, role| Some(EntryPayload::Member(member.clone(), role));
        let admissible = |peer: &&Member| established || self.founders.contains(peer);
        let known = |peer: &Member| log.state.members.contains_key(&raft_id(peer));
        // If two members hash to the same Raft ID, the second waits until the first is removed.
        if let Some(new) = members.iter().filter(admissible).find(|peer| !known(peer)) {
            return step(new, Role::Learner);
        }
        let mut voters: Vec<&Member> = self.voters().collect();
        sort_by_key(&mut voters, |voter| raft_id(voter));
        let learners = || log.conf().learners.iter().filter_map(|id| log.state.members.get(id));
        let live = |member: &&Member| members.contains(*member);
        let drains = |member: &Member| established && draining.contains(&member.peer);
        let candidates = || learners().filter(live).filter(|learner| !drains(learner));
        let spares: Vec<&Member> = candidates().filter(|learner| self.has_caught_up(learner)).collect();
        // A draining voter keeps its vote until it has handed over its partitions. If it is the leader, its step down
        // would delay those decisions by an election.
        let owns_nothing =
            |member: &Member| !log.state.configs.values().any(|config| config.has(&member.peer));
        let some_stay = !members.iter().all(drains);
        let ready_to_leave = self.voters().filter(|voter| some_stay && drains(voter) && owns_nothing(voter));
        // The leader goes last.
        let leaving = ready_to_leave.min_by_key(|voter| **voter == self.me);
        let gone = voters.iter().copied().find(|voter| !live(voter));
        let count = voters.len();
        let alive = voters.iter().copied().filter(live).count();

        // Add the replacement before removing a lost voter. The other way round, a voter that only seemed
        // lost would be missing from the majority if another one died in between.
        let replaces = gone.or(leaving).is_some() && count == wanted && alive + 1 > count.div_ceil(2);
        let ends_as_pair = established && wanted > 2 && count == 1 && leaving.is_none() && spares.len() < 2;
        let staying = || self.voters().filter(|voter| live(voter) && !drains(voter));
        let neighbours = |member: &Member| zones.neighbours(&member.peer, staying().map(|voter| &voter.peer));
        let spreads = established
            && count == wanted
            && self.can_spread(spares.iter().copied(), zones)
            && staying().count() == count;
        let needs_voter = (count < wanted || replaces || spreads) && !ends_as_pair;
        if needs_voter && let Some(spare) = spares.iter().min_by_key(|spare| neighbours(spare)) {
            return step(spare, Role::Voter);
        }
        if count >= wanted && !established {
            // Propose this only once: an entry that is not yet applied may be that proposal.
            let is_all_applied = self.raw.raft.raft_log.last_index() == log.applied.index;
            return if is_all_applied { Some(EntryPayload::Established) } else { None };
        }
        // A lost voter goes before a draining one, whose vote the removal may need. Without a replacement,
        // it also goes if three voters remain: they tolerate a crash, and three of five do not.
        let shrinks = alive >= 3 && established && !learners().any(|learner| live(&learner));
        let may_remove = count > wanted || leaving.is_some() || shrinks;
        if may_remove && let Some(gone) = gone {
            return step(gone, Role::Gone);
        }
        if count > 1
            && let Some(leaving) = leaving
        {
            return step(leaving, Role::Learner);
        }
        if count > wanted || (self.is_pair(wanted) && candidates().next().is_none()) {
            let surplus =
                voters.into_iter().max_by_key(|voter| (drains(voter), neighbours(voter), **voter != self.me));
            return step(surplus?, Role::Learner);
        }
        let departed = learners().find(|learner| !live(learner))?;
        step(departed, Role::Gone)
    }

    fn has_caught_up(&self, member: &Member) -> bool {
        let Some(progress) = self.raw.raft.prs().get(raft_id(member)) else { return false };
        progress.recent_active && progress.matched + MAX_PROMOTION_LAG >= self.raw.raft.raft_log.committed
    }
}
