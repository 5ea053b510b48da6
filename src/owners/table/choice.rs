//! Chooses the state with which a claimant continues a partition, from the reports of all members.
//!
//! A *grant* is one ownership, ordered by its fencing token. A member's *report* has the latest grant that it knows of,
//! and the state that it keeps. A grant's *branch* is the token with which its line of owners began: at the first
//! start, or when the minority of a split took over. Its *origin* is the token with which the state began, or last lost
//! changes.

use std::cmp::Reverse;

use crate::owners::rules::{Mutation, Rules};
use crate::owners::wire::{Grant, Kind, Report};
use crate::types::Peer;

/// The result of a claim that every member has supported.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) grant: Grant,
    pub(crate) kind: Kind,
    /// The grant whose owner has the bytes of the state.
    pub(crate) source: Option<Grant>,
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
    ///
    /// `forked_at` is the clock reading at which the claimant's side last took over as a minority.
    pub(super) fn choose(&self, owner: Peer, token: u64, forked_at: u64, rules: Rules) -> Choice {
        let latest = self.latest();
        let best = self.best_state();
        let best_grant = best.map(|(grant, _)| grant);
        let is_intact = best_grant.is_some_and(|grant| self.is_intact(grant));

        let kind = match best {
            Some((_, kind)) if is_intact => *kind,
            Some((_, Kind::HandedOver | Kind::Partial)) => Kind::Partial,
            Some((_, Kind::First | Kind::Lost)) => Kind::Lost,
            None if latest.is_none() => Kind::First,
            None if rules.breaks(Mutation::SilentLoss) => Kind::First,
            None => Kind::Lost,
        };
        // A new origin shows the earlier owners that changes were lost.
        let origin = match best_grant {
            Some(grant) if is_intact && kind != Kind::Lost => grant.origin,
            Some(_) | None => token,
        };
        // The first grant of a partition begins a branch, and so does the first one after a minority's takeover.
        let branch = match latest {
            Some(latest) if latest.token >= forked_at => best_grant.unwrap_or(latest).branch,
            Some(_) | None => token,
        };
        let source = match kind {
            Kind::HandedOver | Kind::Partial => best_grant.cloned(),
            Kind::First | Kind::Lost => None,
        };
        Choice { grant: Grant { token, branch, origin, owner }, kind, source }
    }

    fn latest(&self) -> Option<&Grant> {
        self.0.iter().filter_map(|report| report.latest.as_ref()).max()
    }

    /// Returns the states that the nodes have, each as the grant under which it is kept and its kind.
    fn states(&self) -> impl Iterator<Item = &(Grant, Kind)> {
        self.0.iter().filter_map(|report| report.kept.as_ref())
    }

    /// Returns the latest state of the oldest branch. That branch is the majority's, whereas a minority that took over
    /// has begun most partitions empty.
    fn best_state(&self) -> Option<&(Grant, Kind)> {
        self.states().max_by_key(|(grant, _)| (Reverse(grant.branch), grant))
    }

    /// Returns `true` if the state kept under `grant` has all changes: no later owner is known, and no node has a state
    /// that has diverged from it.
    fn is_intact(&self, grant: &Grant) -> bool {
        let has_diverged = |other: &Grant| other.branch != grant.branch || other.origin != grant.origin;
        let has_rival = self.states().any(|(other, _)| has_diverged(other));
        self.latest() == Some(grant) && !has_rival
    }
}
