//! What each connected peer has last said about absent nodes and voters.

use super::absences::MAX_REMEMBERED;
use super::message::{Ballot, Departures, Proposal, Vote};
use super::term::Term;
use crate::types::{Peer, VecMap, VecSet};

/// A peer's last message.
#[derive(Clone, Debug)]
struct Statement {
    term: Term,
    vote: Vote,
    /// The sets of voters in its ballot.
    promised: Vec<Proposal>,
    absent: VecSet<Peer>,
}

/// The peers' statements on their current links.
#[derive(Clone, Debug, Default)]
pub(super) struct Statements {
    statements: VecMap<Peer, Statement>,
    /// The last message of each peer that is not in the view yet.
    early: VecMap<Peer, (Departures, Ballot)>,
}

// Getters.
impl Statements {
    /// Returns `true` if `peer` has listed `other` as absent.
    pub(super) fn misses(&self, peer: &Peer, other: &Peer) -> bool {
        self.statements.get(peer).is_some_and(|statement| statement.absent.contains(other))
    }

    /// Returns `true` if some peer's last message lists any node as absent.
    pub(super) fn is_any_missed(&self) -> bool {
        self.statements.values().any(|statement| !statement.absent.is_empty())
    }

    pub(super) fn has_ballot(&self, peer: &Peer) -> bool {
        self.statements.contains_key(peer)
    }

    /// Returns `true` if the last ballot of `peer` has this term.
    pub(super) fn has_term(&self, peer: &Peer, term: Term) -> bool {
        self.statements.get(peer).is_some_and(|statement| statement.term == term)
    }

    /// Returns the peers that vote for a proposal, each with that proposal.
    pub(super) fn proposals(&self) -> impl Iterator<Item = (&Peer, Proposal)> {
        self.statements.iter().filter_map(|(peer, statement)| match statement.vote {
            Vote::For(proposal) => Some((peer, proposal)),
            Vote::AnyAgreed | Vote::OnlyListed => None,
        })
    }

    /// Returns `true` if the last ballot of `peer` has the term of `proposal`, and has the proposed members as one of
    /// its sets of voters.
    pub(super) fn lists(&self, peer: &Peer, proposal: Proposal) -> bool {
        self.has_term(peer, proposal.term)
            && self.statements.get(peer).is_some_and(|statement| statement.promised.contains(&proposal))
    }

    /// Returns `true` if the agreement of `peer` on a view counts as its promise to accept those members as the voters
    /// of `term`, so that no ballot needs to list them.
    pub(super) fn accepts_agreed(&self, peer: &Peer, term: Term) -> bool {
        let Some(statement) = self.statements.get(peer) else {
            // A node without a term waits for the peer's ballot, which tells whether it is joining a minority.
            return term > Term::ALONE;
        };
        match statement.vote {
            Vote::AnyAgreed => statement.term == Term::ALONE || statement.term == term,
            Vote::OnlyListed | Vote::For(_) => false,
        }
    }

    /// Returns `true` if `peer` has promised the members of `proposal`, which drops the missing voters.
    pub(super) fn votes_for(&self, peer: &Peer, proposal: Proposal) -> bool {
        self.statements.get(peer).is_some_and(|statement| statement.vote == Vote::For(proposal))
    }
}

// Commands.
impl Statements {
    /// Records a message. Returns the peers that it newly lists as absent.
    pub(super) fn record(&mut self, from: &Peer, departures: &Departures, ballot: &Ballot) -> Vec<Peer> {
        let absent: VecSet<Peer> = departures.absent.iter().take(MAX_REMEMBERED).cloned().collect();
        let new = absent.iter().filter(|peer| !self.misses(from, peer)).cloned().collect();
        let statement = Statement {
            term: ballot.voters.term(),
            vote: ballot.vote,
            promised: ballot.voters.proposals(),
            absent,
        };
        self.statements.insert(from.clone(), statement);
        new
    }

    /// Keeps a message until its sender is in the view.
    pub(super) fn defer(&mut self, from: &Peer, departures: Departures, ballot: Ballot) {
        self.early.insert(from.clone(), (departures, ballot));
    }

    /// Removes and returns the deferred message of `peer`.
    pub(super) fn take_deferred(&mut self, peer: &Peer) -> Option<(Departures, Ballot)> {
        self.early.remove(peer)
    }

    pub(super) fn forget(&mut self, peer: &Peer) {
        self.statements.remove(peer);
        self.early.remove(peer);
    }
}
