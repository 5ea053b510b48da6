//! A shard's use of its [`StableView`](crate::majority::StableView): when it gives absent participants up, and what it
//! tells its peers of them.
//!
//! A node that joins has not seen the departures, but may have to take over a partition.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{CacheNode, Message};
use crate::cache::config::LossPolicy;
use crate::cache::replica::Mutation;
use crate::majority::{Departures, Fate};
use crate::transport::Lane;
use crate::types::{NodeId, Peer};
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
    /// ends when the absent nodes return or are given up.
    pub(crate) fn is_needed_for_majority(&self) -> bool {
        let leaves =
            |name: &NodeId| *name == self.me.node || self.members.draining.iter().any(|it| it.node == *name);
        self.config.require_majority
            && self.members.minority.is_none()
            && self.members.live.iter().any(|peer| !leaves(&peer.node))
            && self.stable.minority_without(leaves).is_some()
    }

    /// Returns the peers that may still be running, but without which the loss policy lets a partition continue.
    pub(super) fn given_up(&self, now: Duration) -> BTreeSet<Peer> {
        let policy = self.config.loss_policy;
        if self.config.require_majority && policy == LossPolicy::Auto {
            return BTreeSet::new();
        }
        let overdue = (policy == LossPolicy::AnySide).then(|| self.overdue(now)).into_iter().flatten();
        self.stable.with_fate(Fate::GivenUp).chain(self.waivers.waived()).chain(overdue).cloned().collect()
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
        self.stable.is_agreed() || self.briefings.all_miss(others, absent)
    }

    /// Starts the grace period for the owners of a stalled partition that this node has never seen. No majority
    /// can be judged for them, so this applies only to `AnySide`.
    pub(super) fn await_owners(&mut self, index: usize, now: Duration) {
        let Some(known) = self.replicas.get(index).and_then(|replica| replica.config()) else { return };
        if self.config.loss_policy == LossPolicy::AnySide {
            let owners = known.owners.iter().chain(known.before.iter().flatten());
            for owner in owners.filter(|owner| !self.members.live.contains(*owner)) {
                self.stable.add_absent(owner, now);
            }
        }
    }

    /// Gives up the peers whose grace period is over, if this side is the majority. A minority does so once they have
    /// been replaced and all its partitions have continued without them.
    pub(super) fn expire_absences(&mut self, now: Duration) {
        if self.stable.next_wake().is_none_or(|due| due > now) {
            return;
        }
        let all_live = |owners: &[Peer]| owners.iter().all(|owner| self.members.live.contains(owner));
        let has_continued =
            self.replicas.iter().all(|replica| replica.config().is_some_and(|known| all_live(&known.owners)));
        let recovered = has_continued && self.stable.is_replaced(now);
        let has_majority = self.stable.has_majority();
        if !has_majority && !self.config.require_majority {
            let overdue: Vec<Peer> = self.overdue(now).cloned().collect();
            self.waivers.handle_overdue(&self.stable, &overdue, has_continued);
        }
        let absent = self.stable.absent().map(|(peer, _)| peer);
        let missed: BTreeSet<Peer> = absent.filter(|peer| self.do_all_miss(peer)).cloned().collect();
        let may = |peer: &Peer| has_majority && missed.contains(peer);
        let nominates = self.config.require_majority || (has_majority && self.members.all_rank_sides);
        if nominates && !self.rules.breaks(Mutation::VoterDroppedAlone) {
            let has_nominated = self.stable.nominate_overdue(&self.me, may, now);
            self.follow_nominations(has_nominated);
        } else {
            let given_up = self.stable.handle_timeout(|peer| may(peer) || (recovered && !has_majority), now);
            if !given_up.is_empty() {
                self.share_departures(None, &given_up);
            }
        }
        self.members_changed(now);
    }

    /// Gives up the peers that all participants have nominated, and tells them of that and of new nominations.
    fn follow_nominations(&mut self, has_nominated: bool) {
        let given_up = self.stable.give_up_nominated(&self.me);
        if has_nominated || !given_up.is_empty() {
            self.share_departures(None, &given_up);
        }
    }

    /// Gives up all absent participants, which makes this side the majority.
    pub(crate) fn give_up_absent(&mut self, now: Duration) {
        let given_up = self.stable.give_up_absent();
        if !self.closed && !given_up.is_empty() {
            self.share_departures(None, &given_up);
            self.members_changed(now);
            self.settle(now);
        }
    }

    pub(super) fn handle_departures(&mut self, from: &Peer, departures: Departures, now: Duration) {
        if !self.closed && self.peers.opening_of(from).is_some() {
            if let Some(answer) = self.stable.answer(from, &departures) {
                self.send_departures(from.clone(), answer);
            }
            if self.rules.breaks(Mutation::DroppedVoterCounted) {
                // A confirmed view ignores the sender's voters. `members_changed` restores the true value.
                self.stable.handle_confirmation(true);
            }
            let has_nominated = self.stable.handle_departures(&self.me, from, departures, now);
            self.follow_nominations(has_nominated);
            self.members_changed(now);
            self.settle(now);
        }
    }

    /// Sends the departures to one peer or to all, as far as they are up and know the message. Of the peers that are
    /// gone, it names the owners, the voters and those that have just been `given_up`.
    pub(super) fn share_departures(&mut self, only: Option<&Peer>, given_up: &[Peer]) {
        let configs = || self.replicas.iter().filter_map(|replica| replica.config());
        let is_owner = |peer: &Peer| {
            configs().any(|known| known.owners.iter().chain(known.before.iter().flatten()).any(|o| o == peer))
        };
        let gone = self.stable.with_fate(Fate::Ended).chain(self.stable.with_fate(Fate::GivenUp));
        let named: BTreeSet<&Peer> = gone
            .filter(|peer| given_up.contains(peer) || is_owner(peer) || self.voters().contains(peer))
            .collect();
        let matters = |peer: &Peer| named.contains(peer);
        let receives = |peer: &&Peer| {
            only.is_none_or(|only| only == *peer)
                && self.peers.has(peer, Capability::CacheHeals) == Some(true)
        };
        let tell = |peer: &Peer| Some((peer.clone(), self.stable.departures(peer, matters)?));
        for (peer, departures) in self.peers.up().filter(receives).filter_map(tell).collect::<Vec<_>>() {
            self.send_departures(peer, departures);
        }
    }

    fn send_departures(&mut self, to: Peer, mut departures: Departures) {
        if self.rules.breaks(Mutation::GoodbyesWithheld) {
            departures.ended.clear();
        }
        if !departures.given_up.is_empty() && !self.rules.breaks(Mutation::VoterDroppedUntold) {
            self.tell_configs(&to);
        }
        self.send(to, Lane::Control, Message::Departures(Box::new(departures)));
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
