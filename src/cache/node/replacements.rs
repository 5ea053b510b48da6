//! When a cache that needs a majority stops waiting for the absent owners of a partition, without an operator.
//!
//! Absent owners may be running across a split, with the only replicas. So the majority continues without them on the
//! same evidence as a minority does: new nodes have kept the cache at its former size for [`REPLACED_AFTER`].
//!
//! Only a node that has seen an owner go knows that size. It passes its verdict on to the node that must take the
//! partition over, which may be a new one.

use std::time::Duration;

use crate::cache::replica::Participants;
use crate::majority::{Fate, REPLACED_AFTER, StableView};
use crate::types::{Peer, VecMap, VecSet};

#[derive(Debug)]
struct Vacancy {
    /// The number of participants before the peer went, without those that were leaving anyway, and with those that
    /// have since returned from an earlier fault.
    former_size: usize,
    /// The participants from before the peer went that were not leaving. One that shuts down while the cache has its
    /// former size lowers that size, as it lowers the number of voters: the peer's replacement is still there.
    elders: VecSet<Peer>,
    /// When the peer counts as replaced. It is set while the cache has its former size.
    filled_at: Option<Duration>,
}

/// The absent peers, while a partition may be waiting for one. Methods are getters and inputs.
#[derive(Debug, Default)]
pub(super) struct Replacements {
    vacancies: VecMap<Peer, Vacancy>,
    /// The time of the last input.
    now: Duration,
}

impl Replacements {
    pub(super) fn replaced(&self) -> impl Iterator<Item = &Peer> {
        let is_filled = |vacancy: &Vacancy| vacancy.filled_at.is_some_and(|at| at <= self.now);
        self.vacancies.iter().filter(move |(_, vacancy)| is_filled(vacancy)).map(|(peer, _)| peer)
    }

    /// Returns the time at which to call [`Replacements::handle_members`] again.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.vacancies.values().filter_map(|vacancy| vacancy.filled_at).filter(|at| *at > self.now).min()
    }

    /// Handles the change from the participants `before` to the `live` ones, which `stable` must have observed already.
    /// `is_owner` selects the peers that some partition's config names.
    pub(super) fn handle_members(
        &mut self,
        before: &Participants,
        live: &VecSet<Peer>,
        stable: &StableView,
        is_owner: impl Fn(&Peer) -> bool,
        now: Duration,
    ) {
        self.now = now;
        // The voters still include the nodes that have gone a moment earlier, in the same fault.
        let former_size =
            before.side.voters.len().max(before.live.len()).saturating_sub(before.draining.len());
        let has_returned =
            |peer: &&Peer| before.departed.missing.contains(*peer) && !self.vacancies.contains_key(*peer);
        let returned = live.difference(&before.live).filter(has_returned).count();
        for vacancy in self.vacancies.values_mut() {
            vacancy.former_size += returned;
            let has_retired =
                |peer: &&Peer| before.draining.contains(*peer) && vacancy.elders.contains(*peer);
            if vacancy.filled_at.is_some() {
                let retired = before.live.difference(live).filter(has_retired).count();
                vacancy.former_size = vacancy.former_size.saturating_sub(retired);
            }
        }
        for peer in before.live.difference(live) {
            let elders = before.live.difference(&before.draining).cloned().collect();
            self.vacancies.insert(peer.clone(), Vacancy { former_size, elders, filled_at: None });
        }
        // A minority that continues has weighed its evidence in the vote.
        if before.side.shortfall_in_cache.is_some() && stable.has_majority() && stable.is_provisional() {
            for peer in stable.with_fate(Fate::GivenUp) {
                self.vacancies.insert(
                    peer.clone(),
                    Vacancy { former_size: 0, elders: VecSet::new(), filled_at: Some(now) },
                );
            }
        }
        if self.vacancies.is_empty() {
            return;
        }
        let absent: VecSet<&Peer> = stable.absent().map(|(peer, _)| peer).collect();
        let given_up: VecSet<&Peer> = stable.with_fate(Fate::GivenUp).collect();
        self.vacancies.retain(|peer, _| absent.contains(peer) || given_up.contains(peer));
        // A config that names an absent peer may still be on its way here.
        if !self.vacancies.keys().any(|peer| absent.contains(peer) || is_owner(peer)) {
            self.vacancies.clear();
        }
        for vacancy in self.vacancies.values_mut() {
            if live.len() < vacancy.former_size {
                vacancy.filled_at = None;
            } else if stable.is_agreed() {
                vacancy.filled_at.get_or_insert(now.saturating_add(REPLACED_AFTER));
            }
        }
    }
}
