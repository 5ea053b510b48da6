//! Chooses the state with which a claimant continues a partition, from the reports of all members.
//!
//! A grant's [branch](crate::owners::branch) ranks its line of owners.

use std::cmp::Reverse;

use super::ranking::Ranking;
use crate::owners::ServiceConfig;
use crate::owners::branch::Branch;
use crate::owners::name::Flavor;
use crate::owners::rules::Mutation;
use crate::owners::wire::{Grant, Kind, Report};
use crate::types::Peer;
use crate::types::sort::sort_by_key;

/// The result of a claim that every member has supported.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) grant: Grant,
    pub(crate) kind: Kind,
    /// The grant whose owner has the bytes of the state.
    pub(crate) source: Option<Grant>,
    /// The grants of the states that have lost, the best first.
    pub(crate) rivals: Vec<Grant>,
}

/// The reports on one partition from the claimant and all its members.
pub(super) struct Reports(Vec<Report>);

impl Reports {
    pub(super) fn new(reports: Vec<Report>) -> Self {
        Self(reports)
    }

    /// Returns the lowest token that is above all reported grants.
    pub(super) fn next_token(&self) -> u64 {
        self.latest().map_or(0, |grant| grant.token.saturating_add(1))
    }

    /// Returns the grant with `token` for the claimant `owner`, and the state that the claimant inherits.
    pub(super) fn choose(
        &self,
        owner: Peer,
        token: u64,
        ranking: &Ranking,
        config: &ServiceConfig,
    ) -> Choice {
        let latest = self.latest();
        let best = best_of(self.states());
        let best_grant = best.map(|(grant, _)| grant);
        let is_intact = best_grant.is_some_and(|grant| self.is_intact(grant));
        // A line without bytes keeps its rank, but has nothing that conflicts with a rival's state. For actors, the
        // claim's merge has the same effect.
        let continued = match config.name.flavor {
            Flavor::Partitions if !is_intact => best_of(self.states_with_bytes()).or(best),
            Flavor::Partitions | Flavor::Actors => best,
        };

        let kind = match continued {
            Some((_, kind)) if is_intact => *kind,
            Some((_, Kind::HandedOver | Kind::Partial)) => Kind::Partial,
            Some((_, Kind::First | Kind::Lost)) => Kind::Lost,
            None if latest.is_none() => Kind::First,
            None if config.rules.breaks(Mutation::SilentLoss) => Kind::First,
            None => Kind::Lost,
        };
        // A new root shows the earlier owners that changes were lost.
        let root = match best_grant {
            Some(grant) if is_intact && kind != Kind::Lost => grant.root,
            Some(_) | None => token,
        };
        let branch = self.next_branch(best_grant, token, ranking);
        let source = match kind {
            Kind::HandedOver | Kind::Partial => continued.map(|(grant, _)| grant.clone()),
            Kind::First | Kind::Lost => None,
        };
        let mut rivals: Vec<Grant> =
            best_grant.into_iter().flat_map(|best| self.rivals_of(best)).cloned().collect();
        sort_by_key(&mut rivals, |rival| (rival.branch, Reverse(rival.token)));
        Choice { grant: Grant { token, branch, root, owner }, kind, source, rivals }
    }

    /// Returns the branch of the grant with `token`. `best` is the grant of the best state that a node has.
    fn next_branch(&self, best: Option<&Grant>, token: u64, ranking: &Ranking) -> Branch {
        let latest = self.latest();
        let is_minority = latest.is_some_and(|latest| ranking.takes_over_as_minority(latest));
        match (best, latest) {
            (Some(best), _) if is_minority => best.branch.after_minority(),
            (Some(best), _) => match self.taken_over(best) {
                Some(missing) => missing.branch.after_empty_majority(),
                None => best.branch,
            },
            (None, Some(latest)) if is_minority => {
                // Some members report the grant with this takeover's rank already, which must count only once.
                let before_fork = self.reports_of(latest).min().unwrap_or(latest);
                before_fork.branch.after_empty_minority()
            }
            (None, Some(latest)) => latest.branch.after_empty_majority(),
            (None, None) => ranking.first_branch(token),
        }
    }

    fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.0.iter().filter_map(|report| report.grant.as_ref())
    }

    /// Returns `grant` as each node has reported it. A minority that has replaced its owner gives it a worse rank.
    fn reports_of(&self, grant: &Grant) -> impl Iterator<Item = &Grant> {
        self.grants().filter(|other| other.token == grant.token && other.owner == grant.owner)
    }

    fn latest(&self) -> Option<&Grant> {
        self.grants().max()
    }

    /// Returns the states that the nodes have, each as the grant under which it is kept and its kind.
    fn states(&self) -> impl Iterator<Item = &(Grant, Kind)> {
        self.0.iter().filter_map(|report| report.kept.as_ref())
    }

    fn states_with_bytes(&self) -> impl Iterator<Item = &(Grant, Kind)> {
        self.states().filter(|(_, kind)| matches!(kind, Kind::HandedOver | Kind::Partial))
    }

    /// Returns `true` if the state kept under `grant` has all changes: no later or better-ranked owner is known, and no
    /// node has a state that has diverged from it.
    fn is_intact(&self, grant: &Grant) -> bool {
        self.latest() == Some(grant)
            && self.taken_over(grant).is_none()
            && self.rivals_of(grant).next().is_none()
    }

    /// Returns the grant whose state is out of reach, and would win over `best` when it returns. That is the latest
    /// grant, or one of another cluster, which the latest does not succeed. Its worst reported rank counts.
    fn taken_over(&self, best: &Grant) -> Option<&Grant> {
        let latest = self.latest()?;
        let missing = self
            .grants()
            .filter(|grant| *grant == latest || grant.branch.is_unrelated_to(latest.branch))
            .filter(|grant| best.branch.is_outranked_by(grant.branch))
            .filter(|grant| self.states().all(|(kept, _)| kept.token != grant.token))
            .min_by_key(|grant| grant.branch)?;
        self.reports_of(missing).max()
    }

    fn rivals_of(&self, grant: &Grant) -> impl Iterator<Item = &Grant> {
        let has_diverged = |other: &&Grant| other.branch != grant.branch || other.root != grant.root;
        self.states().map(|(other, _)| other).filter(has_diverged)
    }
}

/// Returns the latest state of the lowest branch.
fn best_of<'a>(states: impl Iterator<Item = &'a (Grant, Kind)>) -> Option<&'a (Grant, Kind)> {
    states.max_by_key(|(grant, _)| (Reverse(grant.branch), grant))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    const BRANCH: Branch = Branch::begun_at(1_000_000);

    fn peer(name: &str) -> Peer {
        Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN)
    }

    // Catches: a minority of several nodes that ranks behind one of a single node.
    #[test]
    fn a_minoritys_takeover_counts_once_whichever_node_claims() {
        let forked = BRANCH.after_empty_minority();
        let report = |branch| {
            let grant = Grant { token: 2_000_000, branch, root: 1_000_000, owner: peer("missing") };
            Report { grant: Some(grant), kept: None }
        };
        let reports = Reports::new(vec![report(forked), report(BRANCH)]);
        let branch_after = |ranking: &Ranking| {
            reports.choose(peer("claimant"), 4_000_000, ranking, &ServiceConfig::new("service")).grant.branch
        };
        let mut ranking = Ranking::default();
        assert!(branch_after(&ranking).is_outranked_by(BRANCH));
        ranking.handle_minority_takeover(None, 3_000_000);
        assert_eq!(branch_after(&ranking), forked);
    }
}
