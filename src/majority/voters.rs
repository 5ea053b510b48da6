//! The sets of nodes among which a majority is counted.
//!
//! The voters change in two steps. Each node first promises the next set, and then needs a majority of that set too.
//! The set is installed, and replaces the earlier ones, once all its nodes have promised it. The [`Term`] orders
//! the sets.

use serde::{Deserialize, Serialize};

use super::cluster_age::{self, OldestSet};
use super::message::Proposal;
use super::term::Term;
use crate::types::{Peer, VecSet};

/// The most sets that a node keeps. Each change of the members that is never confirmed adds one.
const MAX_SETS: usize = 64;

/// The numbers of a side that lacks a majority. Caches send it to their peers, so its fields must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shortfall {
    /// The voters on this side.
    pub(crate) present: usize,
    /// The voters that a majority needs.
    pub(crate) needed: usize,
}

impl Shortfall {
    /// A node that does not know whom it misses counts as one of two.
    pub(crate) const UNKNOWN_VOTERS: Self = Self { present: 1, needed: 2 };
}

/// A set of nodes that is, or may have become, the voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VoterSet {
    pub(super) peers: VecSet<Peer>,
    /// The term in which the set is installed, or would be.
    pub(super) term: Term,
    /// False if the set is only promised: some other node may have installed it.
    pub(super) is_installed: bool,
}

/// The installed voters and their possible successors. A side is the majority if it is one in each set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Voters {
    term: Term,
    /// Oldest first.
    sets: Vec<VoterSet>,
}

// Getters.
impl Voters {
    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) fn sets(&self) -> &[VoterSet] {
        &self.sets
    }

    /// Returns the size of the largest set.
    #[cfg(feature = "cache")]
    pub(crate) fn len(&self) -> usize {
        self.sets.iter().map(|set| set.peers.len()).max().unwrap_or(0)
    }

    /// Returns the size of the largest installed set.
    pub(super) fn installed_len(&self) -> usize {
        self.sets.iter().filter(|set| set.is_installed).map(|set| set.peers.len()).max().unwrap_or(0)
    }

    /// Returns the nodes of all sets.
    pub(super) fn all(&self) -> VecSet<&Peer> {
        self.sets.iter().flat_map(|set| &set.peers).collect()
    }

    /// Returns the nodes of all sets that are not among `peers`.
    pub(super) fn outside<'a>(&'a self, peers: &'a VecSet<Peer>) -> VecSet<&'a Peer> {
        self.sets.iter().flat_map(|set| set.peers.difference(peers)).collect()
    }

    /// Returns the nodes of the installed sets.
    pub(super) fn installed(&self) -> VecSet<&Peer> {
        self.sets.iter().filter(|set| set.is_installed).flat_map(|set| &set.peers).collect()
    }

    /// Returns the hash and the term of each set.
    pub(super) fn proposals(&self) -> Vec<Proposal> {
        self.sets.iter().take(MAX_SETS).map(|set| Proposal::new(&set.peers, set.term)).collect()
    }

    #[cfg(feature = "cache")]
    pub(super) fn are_installed_together(&self, one: &Peer, other: &Peer) -> bool {
        self.sets.iter().any(|set| set.is_installed && set.peers.contains(one) && set.peers.contains(other))
    }

    pub(super) fn contains(&self, peer: &Peer) -> bool {
        self.sets.iter().any(|set| set.peers.contains(peer))
    }

    /// Returns `None` if the nodes that `is_chosen` selects are a majority of each set. Half of a set suffice if they
    /// include its lowest name.
    pub(crate) fn shortfall(&self, is_chosen: impl Fn(&Peer) -> bool) -> Option<Shortfall> {
        self.sets.iter().find_map(|set| set.shortfall(set.peers.iter().filter(|peer| is_chosen(peer))))
    }

    /// Like [`Self::shortfall`], but without a search for each voter.
    pub(super) fn shortfall_among(&self, chosen: &VecSet<Peer>) -> Option<Shortfall> {
        self.sets.iter().find_map(|set| set.shortfall(set.peers.intersection(chosen)))
    }

    /// Returns the lowest term in which `peers` would succeed all other sets.
    pub(super) fn next_term(&self, peers: &VecSet<Peer>) -> Term {
        let mut next = self.term.after_vote();
        for set in &self.sets {
            let least = if set.peers == *peers { set.term } else { set.term.after_vote() };
            next = next.max(least);
        }
        next
    }

    /// Returns the term for voters that are installed without a vote. It is above all terms known here, but below that
    /// of a majority which has voted meanwhile.
    pub(super) fn forced_term(&self) -> Term {
        let latest = self.sets.iter().map(|set| set.term).fold(self.term, Term::max);
        latest.after_force()
    }
}

// Commands.
impl Voters {
    /// Replaces all sets with `peers`.
    pub(super) fn install(&mut self, peers: VecSet<Peer>, term: Term) {
        self.term = term;
        self.sets = vec![VoterSet { peers, term, is_installed: true }];
    }

    /// Installs `peers`, which include all voters, but keeps the promises of later terms.
    pub(super) fn grow(&mut self, peers: VecSet<Peer>) {
        self.add(VoterSet { peers, term: self.term, is_installed: true });
    }

    /// Requires a majority of `peers` too, because another node may install them in `term`.
    pub(super) fn promise(&mut self, peers: &VecSet<Peer>, term: Term) {
        // Every ballot repeats the promise, which then needs no copy.
        if !self.sets.iter().any(|set| set.term == term && set.peers == *peers) {
            self.add(VoterSet { peers: peers.clone(), term, is_installed: false });
        }
    }

    /// Adds the sets of a peer whose term is at least this one's. This node is `me`.
    pub(super) fn merge(&mut self, theirs: Voters, me: &Peer) {
        if theirs.term > self.term {
            self.term = theirs.term;
            self.sets.retain(|set| set.term > theirs.term);
        }
        for set in theirs.sets.into_iter().take(MAX_SETS) {
            let is_drop = set.term > theirs.term;
            // A proposed drop that includes this node cannot be installed without this node's own vote. Adopting
            // the set without that vote would pass it on, and only block other nodes.
            let needs_own_vote = is_drop && set.peers.contains(me);
            let is_younger_drop =
                is_drop && OldestSet::among(&self.sets).is_some_and(|own| own.predates(&set));
            if !needs_own_vote && !is_younger_drop {
                self.add(set);
            }
        }
    }

    /// Moves these voters and their promises to the later `term` of another cluster, so that a merge keeps them.
    pub(super) fn move_to(&mut self, term: Term) {
        for set in &mut self.sets {
            set.term = set.term.moved(self.term, term);
        }
        self.term = self.term.max(term);
    }

    /// See [`cluster_age::remove_younger`].
    pub(super) fn remove_younger(&mut self, members: &VecSet<Peer>) {
        cluster_age::remove_younger(&mut self.sets, members);
    }

    /// Removes the nodes that `is_removed` selects from every set.
    pub(super) fn remove(&mut self, is_removed: impl Fn(&Peer) -> bool) {
        if !self.sets.iter().flat_map(|set| &set.peers).any(&is_removed) {
            return;
        }
        for mut set in std::mem::take(&mut self.sets) {
            set.peers.retain(|peer| !is_removed(peer));
            self.add(set);
        }
    }

    /// Adds a set unless another makes it redundant, and removes those that it makes redundant. At `MAX_SETS`, it
    /// evicts the oldest promise.
    fn add(&mut self, new: VoterSet) {
        if self.sets.iter().any(|set| set.covers(&new)) {
            return;
        }
        self.sets.retain(|set| !new.covers(set));
        if self.sets.len() == MAX_SETS {
            let oldest_promise = self.sets.iter().position(|set| !set.is_installed);
            self.sets.remove(oldest_promise.unwrap_or(0));
        }
        self.sets.push(new);
    }
}

impl VoterSet {
    /// Returns `None` if the nodes of this set that `chosen` yields, in order, are its majority.
    pub(super) fn shortfall<'a>(&self, chosen: impl Iterator<Item = &'a Peer>) -> Option<Shortfall> {
        let mut chosen = chosen.peekable();
        let wins_ties = chosen.peek().copied() == self.peers.first();
        let needed = if wins_ties { self.peers.len().div_ceil(2) } else { self.peers.len() / 2 + 1 };
        let present = chosen.take(needed).count();
        if present < needed { Some(Shortfall { present, needed }) } else { None }
    }

    /// Returns `true` if `other` adds no requirement to this set. Within a term the voters only grow, so an installed
    /// set has succeeded its subsets.
    fn covers(&self, other: &VoterSet) -> bool {
        if other.term > self.term {
            return false;
        }
        if self.is_installed {
            self.peers.is_superset(&other.peers)
        } else {
            !other.is_installed && self.peers == other.peers
        }
    }
}
