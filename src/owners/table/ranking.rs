//! The events on this node's side of a split that determine the [branches](Branch) of its grants.
//!
//! | event | its effect |
//! |---|---|
//! | This node misses no node at its start. | The lines that it begins date from that start. |
//! | Its side takes over as a minority. | Its claims rank as a minority's until it owns its share. A [`Fork`] begins. |
//! | That side becomes the majority. | The fork ends, and its lines are promoted to a majority's rank. |
//! | This node has only been alone, and meets a cluster. | Its lines rank behind that cluster's. |

use std::time::Duration;

use super::MembershipFacts;
use super::fork::Fork;
use crate::owners::branch::Branch;
use crate::owners::wire::{Grant, Report};
use crate::types::{NodeId, Peer, VecMap};

/// The time in which the reports of a node's new members arrive.
pub(super) const MEETING_TIME: Duration = Duration::from_secs(3);

/// The moment at which this node had its first member.
#[derive(Clone, Copy, Debug)]
struct FirstMeeting {
    at: Duration,
    /// The clock reading. A later grant may continue another node's line.
    clock: u64,
}

/// See the [module documentation](self). Methods are getters, inputs (`handle_*`) and outputs.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    /// The branch of the lines that this node begins, if it missed no node at its start.
    first_branch: Option<Branch>,
    /// The clock reading at which this side began to take over as a minority, until that takeover is complete.
    forked_at: Option<u64>,
    fork: Option<Fork>,
    /// True once this node has been on a side without a fork. Until then, a member's fork counts as its own.
    has_been_unforked: bool,
    first_meeting: Option<FirstMeeting>,
}

// Getters.
impl Ranking {
    /// Returns the branch of a line that this node begins with `token`.
    pub(super) fn first_branch(&self, token: u64) -> Branch {
        self.first_branch.unwrap_or(Branch::begun_at(token))
    }

    /// Returns `true` if the grant that succeeds `latest` is part of a minority's takeover.
    pub(super) fn takes_over_as_minority(&self, latest: &Grant) -> bool {
        self.forked_at.is_some_and(|forked_at| latest.token < forked_at)
    }

    /// Returns the minority's takeover in which this node took part, until its side is the majority again.
    pub(super) fn fork(&self) -> Option<&Fork> {
        self.fork.as_ref()
    }

    /// Returns `true` if this side is a minority that has taken over, as far as the partition is concerned. `owned` is
    /// the grant under which this node owns it.
    pub(super) fn runs_as_minority(
        &self,
        partition: u32,
        owned: Option<&Grant>,
        facts: &MembershipFacts,
    ) -> bool {
        match &self.fork {
            Some(fork) => owned.is_some_and(|grant| fork.has_begun(partition, grant.branch)),
            None => facts.has_forked_member && !self.has_been_unforked,
        }
    }

    /// If the node `me` has only been alone so far, whereas the sender of `reports` knows a third owner, returns the
    /// token below which this node's states must rank behind the reported grants.
    pub(super) fn lone_tokens_end(
        &self,
        me: &Peer,
        from: &NodeId,
        reports: &[(u32, Report)],
        now: Duration,
    ) -> Option<u64> {
        let meeting = self.first_meeting?;
        let was_alone = now < meeting.at.saturating_add(MEETING_TIME);
        let mut grants = reports.iter().filter_map(|(_, report)| report.grant.as_ref());
        let meets_cluster = was_alone && grants.any(|grant| grant.owner != *me && grant.owner.node != *from);
        meets_cluster.then_some(meeting.clock)
    }
}

// Inputs and outputs.
impl Ranking {
    /// Records that the node `me` has learned of the owners, or that there are none, while it missed no node.
    pub(super) fn handle_full_start(&mut self, me: &Peer) {
        self.first_branch = Some(Branch::begun_by(me.incarnation));
    }

    /// Handles a change of the facts. `clock` is this node's clock reading.
    pub(super) fn handle_facts(
        &mut self,
        me: &Peer,
        before: &MembershipFacts,
        facts: &MembershipFacts,
        clock: u64,
        now: Duration,
    ) {
        if let Some(fork) = &mut self.fork {
            fork.handle_facts(me, before, facts, now);
        }
        if !facts.members.is_empty() {
            self.first_meeting.get_or_insert(FirstMeeting { at: now, clock });
        }
    }

    /// Records that this node may make claims, given these `facts`.
    pub(super) fn handle_eligible(&mut self, facts: &MembershipFacts) {
        self.has_been_unforked |= !facts.members.is_empty() && !facts.has_forked_member;
    }

    /// Records that this side begins to take over as a minority, at this `clock` reading.
    pub(super) fn handle_minority_takeover(&mut self, fork: Option<Fork>, clock: u64) {
        self.forked_at = Some(clock);
        self.fork = fork;
    }

    /// Records that this node owns its share, which completes a takeover. Any later one is that of a majority.
    pub(super) fn handle_share_owned(&mut self) {
        self.forked_at = None;
    }

    /// Records the branch that a new member has reported for the partition.
    pub(super) fn handle_reported(&mut self, partition: u32, branch: Branch) {
        if let Some(fork) = &mut self.fork {
            fork.handle_branch(partition, branch);
        }
    }

    /// Ends the fork once this side has been the majority for `delay`, and returns each partition's branch before it.
    pub(super) fn poll_fork_end(&mut self, delay: Duration, now: Duration) -> Option<VecMap<u32, Branch>> {
        self.fork.take_if(|fork| fork.has_ended(delay, now)).map(Fork::into_branches)
    }
}
