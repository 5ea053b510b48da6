//! What each connected peer has last said about absent nodes and voters.
//!
//! A peer votes in its ballot, or by nominations if it runs release 0.1.2.

use super::absences::MAX_REMEMBERED;
use super::message::{Ballot, Departures, Proposal, Vote, Voting};
use super::term::Term;
use crate::types::{Peer, VecMap, VecSet};

/// The fields of a peer's last ballot that do not list voters.
#[derive(Clone, Copy, Debug)]
struct LastBallot {
    term: Term,
    vote: Vote,
}

#[derive(Clone, Debug, Default)]
struct Statement {
    ballot: Option<LastBallot>,
    /// The sets of voters in that ballot.
    promised: Vec<Proposal>,
    absent: VecSet<Peer>,
    nominated: VecSet<Peer>,
}

/// The peers' statements on their current links.
#[derive(Clone, Debug, Default)]
pub(super) struct Statements {
    statements: VecMap<Peer, Statement>,
    /// The last message of each peer that is not in the view yet.
    early: VecMap<Peer, (Departures, Option<Ballot>)>,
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

    /// Returns `true` if `peer`, of release 0.1.2, has nominated each of `absent`.
    pub(super) fn has_nominated(&self, peer: &Peer, absent: &[Peer]) -> bool {
        let nominated = self.statements.get(peer).map(|statement| &statement.nominated);
        absent.iter().all(|other| nominated.is_some_and(|nominated| nominated.contains(other)))
    }

    pub(super) fn has_ballot(&self, peer: &Peer) -> bool {
        self.ballot(peer).is_some()
    }

    /// Returns `true` if the last ballot of `peer` has this term.
    pub(super) fn has_term(&self, peer: &Peer, term: Term) -> bool {
        self.ballot(peer).is_some_and(|ballot| ballot.term == term)
    }

    fn ballot(&self, peer: &Peer) -> Option<LastBallot> {
        self.statements.get(peer)?.ballot
    }

    /// Returns the peers that vote for a proposal, each with that proposal.
    pub(super) fn proposals(&self) -> impl Iterator<Item = (&Peer, Proposal)> {
        self.statements.iter().filter_map(|(peer, statement)| match statement.ballot?.vote {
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
    pub(super) fn accepts_agreed(&self, peer: &Peer, voting: Voting, term: Term) -> bool {
        let Some(ballot) = self.ballot(peer) else {
            // A node without a term waits for the peer's ballot, which tells whether it is joining a minority.
            return term > Term::ALONE || voting.is_older();
        };
        match ballot.vote {
            Vote::AnyAgreed => ballot.term == Term::ALONE || ballot.term == term,
            Vote::OnlyListed | Vote::For(_) => false,
        }
    }

    /// Returns `true` if `peer` has promised the members of `proposal`, which drops the `absent` voters.
    pub(super) fn accepts_drop(
        &self,
        peer: &Peer,
        voting: Voting,
        proposal: Proposal,
        absent: &[Peer],
    ) -> bool {
        match voting {
            Voting::Unknown => false,
            Voting::Silent => true,
            Voting::Nominations => self.has_nominated(peer, absent),
            Voting::Ballots => self.ballot(peer).is_some_and(|ballot| ballot.vote == Vote::For(proposal)),
        }
    }
}

// Commands.
impl Statements {
    /// Records a message. Returns the peers that it newly lists as absent or nominates.
    pub(super) fn record(
        &mut self,
        from: &Peer,
        departures: &Departures,
        ballot: Option<&Ballot>,
    ) -> Vec<Peer> {
        let absent: VecSet<Peer> = departures.absent.iter().take(MAX_REMEMBERED).cloned().collect();
        let statement = self.statements.entry(from.clone()).or_default();
        let mut new: Vec<Peer> = absent.difference(&statement.absent).cloned().collect();
        // Release 0.1.2 sends an empty list of absent peers when it answers a message. That withdraws no nomination.
        if !absent.is_empty() {
            statement.nominated.retain(|peer| absent.contains(peer));
        }
        for nominee in departures.given_up.iter().filter(|peer| absent.contains(*peer)) {
            if statement.nominated.insert(nominee.clone()) {
                new.push(nominee.clone());
            }
        }
        statement.absent = absent;
        statement.promised = ballot.map(|ballot| ballot.voters.proposals()).unwrap_or_default();
        statement.ballot = ballot.map(|ballot| LastBallot { term: ballot.voters.term(), vote: ballot.vote });
        new
    }

    /// Keeps a message until its sender is in the view.
    pub(super) fn defer(&mut self, from: &Peer, departures: Departures, ballot: Option<Ballot>) {
        self.early.insert(from.clone(), (departures, ballot));
    }

    /// Removes and returns the deferred message of `peer`.
    pub(super) fn take_deferred(&mut self, peer: &Peer) -> Option<(Departures, Option<Ballot>)> {
        self.early.remove(peer)
    }

    pub(super) fn forget(&mut self, peer: &Peer) {
        self.statements.remove(peer);
        self.early.remove(peer);
    }
}
