//! A shard's use of its [`StableView`](crate::majority::StableView): which absent participants its partitions wait
//! for, and what it tells its peers of them.
//!
//! A node that joins has not seen the departures, but may have to take over a partition.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{CacheNode, Message};
use crate::cache::config::LossPolicy;
use crate::cache::replica::Mutation;
use crate::majority::{Audience, Ballot, Departures, Fate, Observation, Voting};
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

impl CacheNode {
    /// Returns `true` if a former participant may still be running, and the loss policy has not given it up.
    pub(super) fn is_any_absent(&self) -> bool {
        self.stable.absent().any(|(peer, _)| !self.members.given_up.contains(peer))
    }

    /// If a participant on this side is outside the majority, returns the number of voters in its view and the number
    /// that it needs. The writes to its partitions may lose, whichever node they come from.
    pub(crate) fn shortfall(&self) -> Option<(usize, usize)> {
        self.members.outside.or_else(|| self.briefings.shortfall())
    }

    /// Returns `true` if the cache requires a majority, and the nodes that stay would lose it without this one. That
    /// ends when the absent nodes return or lose their votes.
    pub(crate) fn is_needed_for_majority(&self) -> bool {
        self.config.require_majority && self.stable.is_needed_for_majority()
    }

    /// Returns the peers that may still be running, but without which the loss policy lets a partition continue.
    pub(super) fn given_up(&self, now: Duration) -> BTreeSet<Peer> {
        let policy = self.config.loss_policy;
        if self.config.require_majority && policy == LossPolicy::Auto {
            return BTreeSet::new();
        }
        let mut given_up: BTreeSet<Peer> = self.stable.with_fate(Fate::GivenUp).cloned().collect();
        given_up.extend(self.waivers.waived().cloned());
        if policy == LossPolicy::AnySide {
            given_up.extend(self.overdue(now).cloned());
        } else if self.side.disputed && self.stable.has_majority() {
            // The voters cannot change while a link is broken, but the partitions must not wait for that link.
            given_up.extend(self.stable.overdue().filter(|peer| self.do_all_miss(peer)).cloned());
        }
        given_up
    }

    /// Returns the peers that have been away for the grace period, and that no participant reaches.
    fn overdue(&self, now: Duration) -> impl Iterator<Item = &Peer> {
        let is_overdue = move |since: Duration| since.saturating_add(self.config.loss_grace) <= now;
        let overdue = self.stable.absent().filter(move |(_, since)| is_overdue(*since));
        overdue.map(|(peer, _)| peer).filter(|peer| self.do_all_miss(peer))
    }

    /// Returns `true` if no participant reaches the `absent` peer. Two nodes that only cannot reach each other must not
    /// give each other up.
    fn do_all_miss(&self, absent: &Peer) -> bool {
        let others = self.peers.participants().filter(|peer| **peer != self.me);
        !self.side.disputed || self.briefings.all_miss(others, absent)
    }

    /// Starts the grace period for the owners of a stalled partition that this node has never seen. No majority
    /// can be judged for them, so this applies only to `AnySide`.
    pub(super) fn await_owners(&mut self, index: usize, now: Duration) {
        let Some(known) = self.replicas.get(index).and_then(|replica| replica.config()) else { return };
        if self.config.loss_policy == LossPolicy::AnySide {
            let owners = known.owners.iter().chain(known.before.iter().flatten());
            for owner in owners.filter(|owner| !self.members.live.contains(*owner)) {
                self.stable.await_peer(owner, now);
            }
        }
    }

    /// Gives the `live` participants to the stable view and the waivers, and tells the peers of the result.
    /// `is_confirmed` is true if all participants have reported the same ones.
    pub(super) fn observe_participants(&mut self, live: &BTreeSet<Peer>, is_confirmed: bool, now: Duration) {
        let seen = Observation {
            view: self.peers.view().clone(),
            members: live.iter().map(|peer| (peer.clone(), self.voting(peer))).collect(),
            draining: live.iter().filter(|peer| self.peers.is_draining(peer)).cloned().collect(),
            is_agreed: is_confirmed && !self.side.disputed,
            joined_in_dispute: self.side.joined_in_dispute,
        };
        self.stable.handle_observation(seen, now);
        if self.rules.breaks(Mutation::PromiseForgotten) {
            self.stable.forget_promises();
        }
        if let Some(audience) = self.stable.poll_audience() {
            self.share_departures(&audience, now);
        }
        self.waivers.handle_members(&self.stable, live);
        if !self.stable.has_majority() && !self.config.require_majority {
            let all_live = |owners: &[Peer]| owners.iter().all(|owner| live.contains(owner));
            let mut configs = self.replicas.iter().map(|replica| replica.config());
            let has_continued = configs.all(|config| config.is_some_and(|known| all_live(&known.owners)));
            let overdue: Vec<Peer> = self.overdue(now).cloned().collect();
            self.waivers.handle_overdue(&self.stable, &overdue, has_continued);
        }
    }

    fn voting(&self, peer: &Peer) -> Voting {
        if !self.learns_capabilities || self.rules.breaks(Mutation::VoterDroppedAlone) {
            return Voting::Silent;
        }
        if self.rules.breaks(Mutation::VotersStandStill) {
            return Voting::Nominations;
        }
        Voting::of(self.peers.capabilities(peer))
    }

    /// Acts on a timeout of the stable view.
    pub(super) fn expire_absences(&mut self, now: Duration) {
        if self.stable.poll_timeout().is_some_and(|due| due <= now) {
            self.members_changed(now);
            // The drain may have waited for this timeout.
            self.changed |= self.draining;
        }
    }

    /// Gives up all absent participants, which makes this side the majority.
    pub(crate) fn give_up_absent(&mut self, now: Duration) {
        if !self.closed {
            self.stable.accept_loss(now);
            self.members_changed(now);
            self.settle(now);
        }
    }

    pub(super) fn handle_departures(
        &mut self,
        from: &Peer,
        departures: Departures,
        ballot: Option<Ballot>,
        now: Duration,
    ) {
        let is_later = ballot.as_ref().is_some_and(|ballot| self.stable.is_behind(ballot));
        if is_later && self.rules.breaks(Mutation::DroppedVoterCounted) {
            return;
        }
        if !self.closed && self.peers.opening_of(from).is_some() {
            self.stable.handle_message(from, departures, ballot, now);
            self.members_changed(now);
            self.settle(now);
        }
    }

    /// Sends the departures to the peers of `audience` that are up and know the message. Of the peers that are gone,
    /// they name at least the owners and the voters of the consensus group.
    pub(super) fn share_departures(&mut self, audience: &Audience, now: Duration) {
        let configs = self.replicas.iter().filter_map(|replica| replica.config());
        let owners = configs.flat_map(|known| known.owners.iter().chain(known.before.iter().flatten()));
        let mut named: BTreeSet<Peer> = self.voters().into_iter().collect();
        named.extend(owners.filter(|owner| !self.peers.takes_part(owner)).cloned());
        let receives = |peer: &&Peer| {
            audience.includes(peer) && self.peers.has(peer, Capability::CacheHeals) == Some(true)
        };
        for peer in self.peers.up().filter(receives).cloned().collect::<Vec<_>>() {
            let departures = self.stable.departures(&peer, |gone| named.contains(gone));
            self.send_departures(peer, departures, now);
        }
    }

    fn send_departures(&mut self, to: Peer, mut departures: Departures, now: Duration) {
        if self.rules.breaks(Mutation::GoodbyesWithheld) {
            departures.ended.clear();
        }
        let reads_ballots = self.voting(&to) == Voting::Ballots;
        if self.must_tell_configs(reads_ballots, &departures) {
            self.tell_configs(&to);
        }
        if reads_ballots {
            let ballot = self.stable.ballot(now);
            self.send(to, Lane::Control, Message::Ballot(Box::new((departures, ballot))));
        } else if departures != Departures::default() {
            self.send(to, Lane::Control, Message::Departures(Box::new(departures)));
        }
    }

    /// Returns `true` if a peer must hear of all configs before a message that may change its voters. A majority of the new
    /// voters may lack the witnesses of a config, and a primary that cannot reach those would then outrank it.
    fn must_tell_configs(&self, has_ballot: bool, departures: &Departures) -> bool {
        if self.config.require_majority {
            return has_ballot || !departures.given_up.is_empty();
        }
        has_ballot && self.stable.is_any_unreached() && !self.rules.breaks(Mutation::GrowthUntold)
    }

    /// Returns the voters of a `Strong` shard's consensus group, as far as this node knows them.
    pub(crate) fn voters(&self) -> Vec<Peer> {
        #[cfg(feature = "consensus")]
        if let Some(strong) = &self.strong {
            return strong.consensus().voters().into_iter().map(|voter| voter.peer).collect();
        }
        Vec::new()
    }
}
