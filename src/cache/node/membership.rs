//! The consequences of a change among the peers: the participants, the placement of the partitions on the ring,
//! and the notification of replicas and pending operations.

use std::collections::BTreeMap;
use std::time::Duration;

use super::peers::PeerUpdate;
use super::{CacheEffect, CacheNode};
use crate::cache::replica::{Arrival, CacheEvent, Members, Mutation};
use crate::majority::{Audience, Fate};
use crate::ring::{Ring, RingConfig};
use crate::transport::Lane;
use crate::types::{NodeId, Peer};
use crate::wire::capabilities::Capability;

/// How long after a hold a missing peer renews it. The transports detect a crash sooner.
const RENEW_HOLDS_FOR: Duration = Duration::from_secs(15);

impl CacheNode {
    /// Acts on a change of a peer's handshake state.
    pub(super) fn apply_peer_update(&mut self, peer: &Peer, outcome: PeerUpdate, now: Duration) {
        if let Some(reply) = outcome.reply {
            self.send(peer.clone(), Lane::Control, reply);
        }
        if let Some(error) = outcome.mismatch {
            self.effects.push_back(CacheEffect::Event(CacheEvent::Disagrees { error }));
        }
        if outcome.ended {
            self.stable.handle_goodbye(peer, now);
        }
        if outcome.down {
            self.on_peer_down(peer, now);
        }
        if (outcome.changed || outcome.up) && self.peers.can_answer(peer) {
            self.await_replicas(peer, now);
        }
        if outcome.changed || outcome.down || outcome.up {
            self.members_changed(now);
        }
        // A node that has never met the peer may have to take over one of its partitions.
        if outcome.ended {
            self.share_departures(&Audience::All, now);
        }
        if outcome.up {
            self.on_peer_up(peer, now);
        }
    }

    /// Lets the primaries hold their operations until they know whether `peer` has writes of another side.
    pub(super) fn await_replicas(&mut self, peer: &Peer, now: Duration) {
        let until = self.hold_deadline(now);
        let Members { returning, missing, .. } = &mut self.members;
        let is_returning = returning.get(peer).is_some_and(|it| it.was_missing && now < it.until);
        let was_missing = missing.contains(peer) || is_returning;
        returning.insert(peer.clone(), Arrival { until, was_missing });
    }

    fn hold_deadline(&self, now: Duration) -> Duration {
        now.saturating_add(self.config.operation_timeout / 2)
    }

    /// Notifies the replicas that the handshake with `peer` is complete, and retries the waiting operations.
    pub(super) fn on_peer_up(&mut self, peer: &Peer, now: Duration) {
        self.members.up.insert(peer.clone());
        self.briefings.is_due = true;
        self.prepare_clock(peer, now);
        self.share_departures(&Audience::only(peer), now);
        #[cfg(feature = "consensus")]
        self.strong_peer_up(peer, now);
        for index in 0..self.replicas.len() {
            self.with_replica(index, now, |replica, context| replica.handle_peer_up(peer, context));
        }
        self.ready.extend(self.pending.waiting());
        self.changed = true;
    }

    /// Notifies the replicas and the pending operations that all messages in flight to or from `peer` are
    /// lost.
    pub(super) fn on_peer_down(&mut self, peer: &Peer, now: Duration) {
        self.members.up.remove(peer);
        self.stable.handle_link_down(peer);
        self.briefings.forget(peer);
        self.clocks.remove(peer);
        self.uses.forget_peer(peer);
        #[cfg(feature = "consensus")]
        self.strong_peer_down(peer, now);
        for index in 0..self.replicas.len() {
            self.with_replica(index, now, |replica, context| replica.handle_peer_down(peer, context));
        }
        self.lose_peer(peer, now);
        self.changed = true;
    }

    /// Recomputes the participants. If they changed, recomputes the placement and notifies every replica.
    pub(super) fn members_changed(&mut self, now: Duration) {
        let live = self.peers.participants().cloned().collect();
        let is_confirmed = self.compare_briefings();
        self.observe_participants(&live, is_confirmed, now);
        let absent = self.stable.absent().map(|(peer, _)| peer);
        let mut returning = self.members.returning.clone();
        returning.retain(|peer, _| self.peers.may_take_part(peer));
        if self.stable.absence_count() != self.members.absence_count {
            // The missing peer may have been a primary that had yet to merge them.
            let is_recent =
                |it: &&mut Arrival| it.was_missing && now < it.until.saturating_add(RENEW_HOLDS_FOR);
            returning.values_mut().filter(is_recent).for_each(|it| it.until = self.hold_deadline(now));
        }
        let reports_losses = self.support(Capability::CacheHeals).is_unanimous();
        let members = Members {
            live,
            up: self.peers.up().cloned().collect(),
            draining: self
                .peers
                .participants()
                .filter(|peer| self.peers.is_draining(peer))
                .cloned()
                .collect(),
            complete: self.peers.is_complete(),
            confirmed: is_confirmed,
            ended: self.stable.with_fate(Fate::Ended).cloned().collect(),
            given_up: self.given_up(now),
            heals: self.config.continues_after_loss() && reports_losses,
            rescues: self.config.continues_for_a_drain() && reports_losses,
            missing: absent.chain(self.stable.with_fate(Fate::GivenUp)).cloned().collect(),
            has_absent: self.stable.absent().next().is_some(),
            absence_count: self.stable.absence_count(),
            returning,
            voters: self.stable.voters().clone(),
            minority: self.stable.minority(),
            outside: self.stable.minority().or_else(|| self.stable.minority_of_scope(&self.side)),
            is_provisional: self.stable.is_provisional() && !self.rules.breaks(Mutation::ReplacedOutranks),
            has_joined: self.stable.was_agreed(),
            all_rank_sides: self.support(Capability::CacheSplits).lacking.is_empty(),
            all_take_long_strides: self.support(Capability::VoterTerms).lacking.is_empty(),
        };
        let outvoted = self.peers.outvoted();
        if outvoted != self.outvoted {
            self.outvoted = outvoted;
            self.ready.extend(self.pending.waiting());
            self.changed = true;
        }
        // The replicas learn of links from `on_peer_up` and `on_peer_down`.
        self.members.up.clone_from(&members.up);
        let same = members == self.members;
        self.members = members;
        #[cfg(feature = "consensus")]
        self.update_consensus_members(now);
        if same {
            return;
        }
        self.members_changed_at = now;
        self.place_on_ring();
        self.notify_replicas(now);
        for peer in self.pending.departed_targets(&self.members.live) {
            self.lose_peer(&peer, now);
        }
        self.expire_reply_caches(now);
        self.ready.extend(self.pending.waiting());
        self.changed = true;
    }

    /// Lets every replica act on the members.
    pub(super) fn notify_replicas(&mut self, now: Duration) {
        for index in 0..self.replicas.len() {
            let Some(wanted) = self.wanted.get(index).cloned() else { continue };
            self.with_replica(index, now, |replica, context| replica.handle_members(&wanted, context));
        }
    }

    /// Recomputes `wanted` from a ring of the participants that are not draining, or of all participants if
    /// all are draining.
    fn place_on_ring(&mut self) {
        let stays = |peer: &&Peer| !self.members.draining.contains(*peer);
        let mut on_ring: Vec<&Peer> = self.members.live.iter().filter(stays).collect();
        if on_ring.is_empty() {
            on_ring = self.members.live.iter().collect();
        }
        let peers: BTreeMap<NodeId, Peer> =
            on_ring.into_iter().map(|peer| (peer.node.clone(), peer.clone())).collect();
        let same = self.ring.len() == peers.len() && self.ring.iter().eq(peers.keys());
        let placed = self.wanted.iter().flatten().all(|owner| peers.get(&owner.node) == Some(owner));
        if same && placed {
            return;
        }
        self.ring = peers.keys().cloned().collect();
        let ring = Ring::of(self.ring.iter().cloned(), RingConfig::default());
        for (partition, wanted) in self.shard.partitions(self.config.partitions).zip(&mut self.wanted) {
            let owners = ring.owners(partition.ring_key(&self.config.name), self.config.replicas);
            *wanted = owners.into_iter().filter_map(|node| peers.get(node).cloned()).collect();
        }
    }
}
