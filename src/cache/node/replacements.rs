//! Which absent owners new nodes have replaced, for a majority that
//! [accepts](crate::Config#structfield.accept_replacements) that as evidence of their end.
//!
//! Absent owners may be running across a split, with the only replicas. So the majority continues without them only
//! once it has stayed at its former size, by [the countdown](StableView::has_stayed_full) of a minority.
//!
//! Only a node that has seen an owner go knows that size. It passes its verdict on to the node that must take the
//! partition over, which may be a new one.

use std::time::Duration;

use crate::cache::replica::Participants;
use crate::majority::{Fate, StableView};
use crate::types::{Peer, VecSet};

/// The absent peers, while a partition may be waiting for one. Methods are getters and inputs.
#[derive(Debug, Default)]
pub(super) struct Replacements {
    /// The peers that have not been replaced yet.
    vacant: VecSet<Peer>,
    /// The number of participants before they went, without those that were leaving anyway, and with those that have
    /// since returned from an earlier fault.
    former_size: usize,
    /// The participants from before they went that were not leaving. One that shuts down while the cache has its former
    /// size lowers that size, as it lowers the number of voters: the replacements are still there.
    elders: VecSet<Peer>,
    replaced: VecSet<Peer>,
}

impl Replacements {
    pub(super) fn replaced(&self) -> &VecSet<Peer> {
        &self.replaced
    }

    /// Handles the change from the participants `before` to the `live` ones, which `stable` must have observed already.
    /// `is_owner` selects the peers that some partition's config names.
    pub(super) fn handle_members(
        &mut self,
        before: &Participants,
        live: &VecSet<Peer>,
        stable: &mut StableView,
        is_owner: impl Fn(&Peer) -> bool,
        now: Duration,
    ) {
        let absent: VecSet<&Peer> = stable.absent().map(|(peer, _)| peer).collect();
        let given_up: VecSet<&Peer> = stable.with_fate(Fate::GivenUp).collect();
        let is_missing = |peer: &Peer| absent.contains(peer) || given_up.contains(peer);
        self.adjust_size(before, live);
        let vanished: Vec<Peer> =
            before.live.difference(live).filter(|peer| is_missing(peer)).cloned().collect();
        let has_new_vacancy = !vanished.is_empty();
        if has_new_vacancy {
            self.add_vacancies(vanished, before);
        }
        // A minority that continues has weighed its evidence in the vote.
        if before.side.shortfall_in_cache.is_some() && stable.has_majority() && stable.is_provisional() {
            self.replaced.extend(given_up.iter().copied().cloned());
        }
        self.replaced.retain(|peer| is_missing(peer));
        self.vacant.retain(|peer| is_missing(peer) && !self.replaced.contains(peer));
        // A config that names an absent peer may still be on its way here.
        if !self.vacant.iter().chain(&self.replaced).any(|peer| absent.contains(peer) || is_owner(peer)) {
            *self = Self::default();
        }
        let is_full = !self.vacant.is_empty() && live.len() >= self.former_size;
        if has_new_vacancy {
            stable.has_stayed_full(false, now);
        }
        if stable.has_stayed_full(is_full, now) {
            self.replaced.extend(std::mem::take(&mut self.vacant));
        }
    }

    /// Counts the nodes that return from an earlier fault, and the elders that retire.
    fn adjust_size(&mut self, before: &Participants, live: &VecSet<Peer>) {
        if before.live.len() >= self.former_size {
            let has_retired = |peer: &&Peer| before.draining.contains(*peer) && self.elders.contains(*peer);
            let retired = before.live.difference(live).filter(has_retired).count();
            self.former_size = self.former_size.saturating_sub(retired);
        }
        let has_returned = |peer: &&Peer| {
            before.departed.missing.contains(*peer)
                && !self.vacant.contains(*peer)
                && !self.replaced.contains(*peer)
        };
        self.former_size += live.difference(&before.live).filter(has_returned).count();
    }

    fn add_vacancies(&mut self, vanished: Vec<Peer>, before: &Participants) {
        // The voters still include the nodes that have gone a moment earlier, in the same fault.
        let size = before.side.voters.len().max(before.live.len()).saturating_sub(before.draining.len());
        if self.vacant.is_empty() {
            self.former_size = 0;
            self.elders = before.live.difference(&before.draining).cloned().collect();
        }
        self.former_size = self.former_size.max(size);
        self.replaced.retain(|peer| !vanished.contains(peer));
        self.vacant.extend(vanished);
    }
}
