//! Rule 7 of the [vote](super): the majority of an older cluster needs no majority of a younger one.
//!
//! Two clusters that have formed apart are both in the first term, so their ballots merge, and a side would need a
//! majority of each. The younger cluster's sets are therefore removed where they alone would cost the majority. If the
//! younger cluster has dropped a voter, it has the later term. The older one then moves to that term before the merge,
//! because rule 4 would otherwise replace its voters.

use super::statements::Statements;
use super::term::Term;
use super::voters::{VoterSet, Voters};
use crate::types::{Incarnation, Peer, VecSet};

/// The installed set that has the oldest node. That node's start dates the cluster.
pub(super) struct OldestSet<'a>(&'a VoterSet);

impl<'a> OldestSet<'a> {
    /// Returns `None` if none of `sets` is installed.
    pub(super) fn among(sets: impl IntoIterator<Item = &'a VoterSet>) -> Option<Self> {
        sets.into_iter().filter(|set| set.is_installed).min_by_key(|set| first_start(set)).map(Self)
    }

    /// Returns `true` if `other` belongs to a younger cluster: it has none of these nodes, and only younger ones than
    /// the oldest of them.
    pub(super) fn predates(&self, other: &VoterSet) -> bool {
        self.0.peers.is_disjoint(&other.peers) && first_start(self.0) < first_start(other)
    }

    /// Returns `true` if `other` neither succeeds this set nor belongs to an older cluster. A successor in the same
    /// term has all of this set's nodes that still run, such as the `members`.
    fn displaces(&self, other: &VoterSet, members: &VecSet<Peer>) -> bool {
        let lacks_member = self.0.peers.intersection(members).any(|peer| !other.peers.contains(peer));
        other.term == self.0.term && lacks_member && first_start(self.0) <= first_start(other)
    }
}

fn first_start(set: &VoterSet) -> Option<Incarnation> {
    set.peers.iter().map(|peer| peer.incarnation).min()
}

/// Returns `true` if `theirs` have a later term than `own`, the voters of the node `me`, only because they belong to a
/// younger cluster.
///
/// A later term of this cluster cannot exist while a majority of its voters is in the first one. Beyond that term, this
/// side could be a minority that has continued, and `theirs` the voters of its majority.
pub(super) fn is_behind_younger(own: &Voters, theirs: &Voters, me: &Peer, statements: &Statements) -> bool {
    if own.term() != Term::FIRST || theirs.term() <= own.term() {
        return false;
    }
    let Some(oldest) = OldestSet::among(own.sets()) else { return false };
    let is_younger = OldestSet::among(theirs.sets()).is_some_and(|theirs| oldest.predates(theirs.0));
    let is_in_first_term = |peer: &&Peer| *peer == me || statements.has_term(peer, Term::FIRST);
    // Sets of the younger cluster that have already been merged do not count.
    let mut own_sets = own.sets().iter().filter(|set| !oldest.predates(set));
    is_younger && own_sets.all(|set| set.shortfall(set.peers.iter().filter(is_in_first_term)).is_none())
}

/// Removes the sets that a younger cluster has installed or promised, if they lack a majority among `members` and an
/// older cluster's set has one. Also removes that cluster's own outdated promises, which lack one of its nodes among
/// `members`.
pub(super) fn remove_younger(sets: &mut Vec<VoterSet>, members: &VecSet<Peer>) {
    if sets.len() < 2 {
        return;
    }
    let has_majority = |set: &VoterSet| set.shortfall(set.peers.intersection(members)).is_none();
    let Some(OldestSet(oldest)) = OldestSet::among(sets.iter().filter(|set| has_majority(set))) else {
        return;
    };
    let oldest = oldest.clone();
    let oldest = OldestSet(&oldest);
    let must_go = |set: &VoterSet| !has_majority(set) && oldest.displaces(set, members);
    if sets.iter().any(|set| set.is_installed && must_go(set)) {
        // The drops that the younger cluster has promised end with its voters.
        sets.retain(|set| set.is_installed || !oldest.predates(set));
    }
    sets.retain(|set| !must_go(set));
}
