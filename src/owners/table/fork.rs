//! A minority's takeover, until its side is a majority of the former voters again.
//!
//! The takeover makes the minority its own voters. After an outage, several such sides can meet while other nodes stay
//! away. They are then the majority, so their lines must rank as if a majority had taken over.

use std::time::Duration;

use super::{MembershipFacts, track_since};
use crate::majority::Voters;
use crate::owners::branch::Branch;
use crate::owners::wire::Grant;
use crate::types::{Peer, VecMap, VecSet};

#[derive(Debug)]
pub(super) struct Fork {
    voters: Voters,
    /// The branch of each partition before the takeover, or a lower one that a new member has reported.
    branches: VecMap<u32, Branch>,
    /// The nodes that this side has taken over from, and that have not returned.
    replaced: VecSet<Peer>,
    majority_since: Option<Duration>,
    /// True once a member has vanished. A takeover from that node is no part of this one.
    has_lost_member: bool,
}

impl Fork {
    pub(super) fn new(voters: Voters, branches: VecMap<u32, Branch>, replaced: VecSet<Peer>) -> Self {
        Self { voters, branches, replaced, majority_since: None, has_lost_member: false }
    }

    /// Gives a replaced owner's grant the rank of this takeover, while this side is a minority of the former voters. A
    /// claimant from another cluster cannot know that, and would take over from that owner as the majority.
    pub(super) fn rank(&self, grant: &mut Grant) {
        if !self.is_ending() && self.replaced.contains(&grant.owner) {
            grant.branch = grant.branch.after_empty_minority();
        }
    }

    /// Returns `true` if the partition's line with `branch` stems from this takeover, or from another minority's.
    pub(super) fn has_begun(&self, partition: u32, branch: Branch) -> bool {
        !self.has_lost_member && self.branches.get(&partition).is_none_or(|before| *before < branch)
    }

    pub(super) fn is_ending(&self) -> bool {
        self.majority_since.is_some()
    }

    pub(super) fn into_branches(self) -> VecMap<u32, Branch> {
        self.branches
    }

    /// Returns `true` once this side has been the majority for `delay`, in which the other nodes could return too.
    pub(super) fn has_ended(&self, delay: Duration, now: Duration) -> bool {
        self.majority_since.is_some_and(|since| since.saturating_add(delay) <= now)
    }

    pub(super) fn handle_branch(&mut self, partition: u32, branch: Branch) {
        if let Some(lowest) = self.branches.get_mut(&partition) {
            *lowest = branch.min(*lowest);
        }
    }

    pub(super) fn handle_facts(
        &mut self,
        me: &Peer,
        before: &MembershipFacts,
        facts: &MembershipFacts,
        now: Duration,
    ) {
        self.has_lost_member |= before.members.keys().any(|peer| facts.missing.contains(peer));
        self.replaced.retain(|peer| !facts.members.contains_key(peer));
        let is_present = |voter: &Peer| voter == me || facts.members.contains_key(voter);
        let is_majority = facts.missing.is_empty() || self.voters.shortfall(is_present).is_none();
        track_since(&mut self.majority_since, is_majority && facts.may_own(), now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::majority::{Observation, StableView};
    use crate::owners::ServiceConfig;
    use crate::owners::roster::{OwnState, Roster};
    use crate::owners::wire::Link;
    use crate::tests::golden::peer;

    const BRANCH: Branch = Branch::begun_at(1_000_000);
    const OTHERS: [&str; 4] = ["b", "c", "d", "e"];

    /// Returns the fork of `a`, which has taken over alone from the other four voters.
    fn fork() -> Fork {
        let replaced = VecSet::from(OTHERS.map(peer));
        let mut view = replaced.clone();
        view.insert(peer("a"));
        let members = view.clone();
        let seen = Observation { view, members, is_agreed: true, ..Observation::default() };
        let mut stable = StableView::new(peer("a"), Duration::MAX, false);
        stable.handle_observation(seen, Duration::ZERO);
        Fork::new(stable.voters().clone(), VecMap::new(), replaced)
    }

    /// Tells the fork that these nodes are the members, and that the other voters are missing.
    fn meet(fork: &mut Fork, names: &[&str]) {
        let links = names.iter().map(|name| Link { peer: peer(name), slot: 0, draining: false }).collect();
        let mut roster = Roster::new(peer("a"), &ServiceConfig::new("service"));
        roster.handle_links(links, |_| false, OwnState::default(), Duration::ZERO);
        let missing = OTHERS.into_iter().filter(|name| !names.contains(name)).map(peer).collect();
        let facts = MembershipFacts { members: roster.routes(), missing, ..MembershipFacts::default() };
        fork.handle_facts(&peer("a"), &MembershipFacts::default(), &facts, Duration::ZERO);
    }

    fn reported_branch(fork: &Fork, owner: &str) -> Branch {
        let mut grant = Grant { token: 2_000_000, branch: BRANCH, root: 1_000_000, owner: peer(owner) };
        fork.rank(&mut grant);
        grant.branch
    }

    // Catches: a minority's rank on the grant of an owner that this side has not replaced, or that has returned.
    #[test]
    fn a_minority_ranks_only_the_grants_of_the_owners_that_it_still_replaces() {
        let mut fork = fork();
        meet(&mut fork, &["b", "x", "y"]);
        assert_eq!(reported_branch(&fork, "e"), BRANCH.after_empty_minority());
        assert_eq!(reported_branch(&fork, "b"), BRANCH);
        assert_eq!(reported_branch(&fork, "x"), BRANCH);
    }

    // Catches: a side that has regained its majority, and still takes over as a minority.
    #[test]
    fn a_side_ranks_no_grant_while_it_is_the_majority_again() {
        let mut fork = fork();
        meet(&mut fork, &["b", "c"]);
        assert_eq!(reported_branch(&fork, "e"), BRANCH);
        meet(&mut fork, &["b"]);
        assert_eq!(reported_branch(&fork, "e"), BRANCH.after_empty_minority());
    }
}
