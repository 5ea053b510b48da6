//! The parts of a shard that only a `Strong` cache has: its member of the consensus group, and its read
//! leases.
//!
//! This module connects the [`consensus`](crate::cache::consensus) state machines to the shard's peers,
//! replicas and timers. The Raft group decides each partition's primary and owners. A primary answers reads
//! only while it holds a lease from every other owner, and a node grants no lease to a primary that it has
//! proposed to replace.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::any_replica::Replica;
use super::{CacheMessage, CacheNode, Message, Shard};
use crate::cache::consensus::{
    Change, Consensus, ConsensusEffect, ConsensusMessage, CopyMessage, Decided, Defunct, Leases, Member,
};
use crate::cache::error::{Applied, CacheError};
use crate::cache::partition::PartitionId;
#[cfg(feature = "testing")]
use crate::cache::replica::Rules;
use crate::cache::replica::{Config, Mutation};
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

/// The configs that a node knows, for the founder of a new group.
pub(crate) type Inheritance = Vec<(PartitionId, Decided)>;

/// A message between the shards of a `Strong` cache.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StrongMessage {
    /// A message of the consensus group, about its membership or its log.
    Consensus(ConsensusMessage),
    /// A lease request from a primary, or from a node that has proposed a configuration.
    Ask {
        /// The time of the request on the sender's clock, in microseconds. The lease runs from this time.
        asked: u64,
    },
    /// Grants a lease.
    Grant {
        /// The `asked` value of the request.
        asked: u64,
        /// The index up to which the sender has applied the consensus log. The holder may use the lease only
        /// once it has applied as much, so that it knows of any earlier takeover by the sender.
        heard: u64,
    },
    /// A replication message between two replicas of a partition.
    Copy {
        /// The partition being replicated.
        partition: PartitionId,
        /// The payload for the receiving replica.
        message: CopyMessage,
    },
}

/// The consensus and lease state of a shard.
#[derive(Debug)]
pub(super) struct Strong {
    consensus: Consensus,
    leases: Leases,
    /// Set by any input that may have changed `health`.
    touched: bool,
    /// The last observed values of [`Consensus::is_whole`] and [`Consensus::needs_me`].
    health: (bool, bool),
    /// When this node announced its drain.
    draining_since: Option<Duration>,
    /// The peers that have granted a lease which was requested after that, each with its applied index. The
    /// request followed the announcement on the same lane, so they know of the drain.
    drain_confirmed: BTreeMap<Peer, u64>,
}

impl Strong {
    pub(super) fn new(me: Member, expected: usize, replicas: usize, seed: u64, now: Duration) -> Self {
        let consensus = Consensus::new(me, expected, replicas, seed, now);
        Self {
            consensus,
            leases: Leases::default(),
            touched: false,
            health: (false, false),
            draining_since: None,
            drain_confirmed: BTreeMap::new(),
        }
    }

    #[cfg(feature = "testing")]
    pub(super) fn set_rules(&mut self, rules: Rules) {
        self.consensus.set_rules(rules);
    }

    pub(super) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    pub(super) fn leases(&self) -> &Leases {
        &self.leases
    }

    fn needs_me(&self) -> bool {
        self.consensus.needs_me(&self.drain_confirmed)
    }

    pub(super) fn len(&self) -> usize {
        self.consensus.footprint() + self.leases.len() + self.drain_confirmed.len()
    }
}

/// Returns the newest config that each replica knows. A replica can learn it from its primary before the log.
fn inheritance(replicas: &[Replica], shard: Shard) -> impl Iterator<Item = (PartitionId, Decided)> {
    let configs = shard.partitions(u32::MAX).zip(replicas);
    configs.filter_map(|(partition, replica)| Some((partition, replica.decided()?.clone())))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl CacheNode {
    /// Passes the current participants to the consensus group.
    pub(super) fn update_consensus_members(&mut self, now: Duration) {
        let Some(strong) = &mut self.strong else { return };
        let opening = |peer: &Peer| match *peer == self.me {
            true => Some(self.peers.own_opening()),
            false => self.peers.opening_of(peer),
        };
        let member = |peer: &Peer| Some(Member { peer: peer.clone(), opening: opening(peer)? });
        let members: BTreeSet<Member> = self.peers.participants().filter_map(member).collect();
        let all_upgraded = self.peers.support(Capability::CacheHeals).is_unanimous();
        let support = self.peers.support(Capability::CacheSplits);
        let outdated = support.lacking.into_iter().map(|peer| peer.node).collect();
        let (ended, outdated) = (
            all_upgraded.then(|| self.members.ended.clone()),
            support.unknown.is_empty().then_some(outdated),
        );
        strong.consensus.set_evidence(ended, outdated);
        strong.consensus.set_draining(self.members.draining.iter().cloned().collect());
        strong.drain_confirmed.retain(|peer, _| self.members.live.contains(peer));
        if self.draining && strong.draining_since.is_none() {
            strong.draining_since = Some(now);
            // Strictly later, to tell this request from one that preceded the announcement.
            strong.leases.renew_now(now + Duration::from_millis(1));
        }
        strong.consensus.inherit(inheritance(&self.replicas, self.shard));
        strong.touched = true;
        strong.consensus.handle_members(&members, self.peers.is_complete(), now);
    }

    /// Returns `true` if a drain must wait for the consensus group to do without this node. A leader of release
    /// 0.1.0 never arranges that. Nor is it needed if all nodes leave, but a missing node may be one that stays, and a
    /// successor group inherits only the decisions that its founders know.
    pub(super) fn is_needed_as_voter(&self, has_taker: bool) -> bool {
        let Some(strong) = self.strong.as_ref().filter(|strong| strong.needs_me()) else { return false };
        let is_missing = |peer: &Peer| !self.members.live.contains(peer) && !self.members.has_ended(peer);
        // The group still waits for an owner that has been given up, and has yet to remove one that has ended.
        let is_undecided = |(_, Decided { owners, .. }): (_, &Decided)| {
            let live = owners.iter().filter(|owner| self.members.live.contains(owner)).count();
            let may_run = owners.iter().any(|it| is_missing(it) && !self.side.dead.contains(it));
            (may_run && !self.rules.breaks(Mutation::MissingOwnerAbandoned))
                || ((1..owners.len()).contains(&live) && !self.rules.breaks(Mutation::LostOwnerAbandoned))
        };
        let misses_any = self.voters().iter().any(is_missing) || strong.consensus.configs().any(is_undecided);
        (has_taker || self.is_any_absent() || misses_any || self.is_ahead())
            && self
                .peers
                .participants()
                .all(|peer| self.peers.has(peer, Capability::CacheHeals) != Some(false))
    }

    /// Returns `true` until every other participant has reported that it has applied as much as this node.
    fn is_ahead(&self) -> bool {
        let Some(Strong { consensus, leases, .. }) = self.strong.as_deref() else {
            return false;
        };
        let lags = |peer: &Peer| *peer != self.me && leases.applied_by(peer) < Some(consensus.heard());
        self.draining && self.members.live.iter().any(lags)
    }

    /// Returns `true` if the consensus group would lose its majority if one more voter stopped.
    pub(crate) fn lacks_spare_voter(&self) -> bool {
        self.strong.as_ref().is_some_and(|strong| strong.consensus.lacks_spare_voter())
    }

    pub(super) fn handle_inheritance(&mut self, mut configs: Inheritance) {
        configs.retain(|(partition, _)| self.index_of(*partition).is_some());
        if let Some(strong) = &mut self.strong {
            strong.consensus.inherit(configs);
        }
    }

    pub(super) fn handle_defunct(&mut self, from: &Peer, notice: Defunct, now: Duration) {
        let is_open = !self.closed && self.peers.opening_of(from).is_some();
        if let Some(strong) = self.strong.as_mut().filter(|_| is_open) {
            strong.touched = true;
            strong.consensus.handle_defunct(notice, now);
            self.settle(now);
        }
    }

    /// Sends the notice of a defunct group, if `to` is owed one and can read it.
    fn send_notice(&mut self, to: &Peer) {
        let is_known = self.peers.has(to, Capability::CacheSplits) == Some(true) && self.peers.is_up(to);
        let strong = self.strong.as_mut().filter(|_| is_known);
        if let Some(notice) = strong.and_then(|strong| strong.consensus.take_notice(to)) {
            self.send(to.clone(), Lane::Control, Message::Defunct(Box::new(notice)));
        }
    }

    /// Replaces the error of an operation that found no primary with the state of the consensus group, if that is
    /// the cause.
    pub(super) fn blame_consensus(&self, error: CacheError) -> CacheError {
        let found_no_primary = matches!(
            error,
            CacheError::NotActive { .. }
                | CacheError::WrongOwner { .. }
                | CacheError::Unreachable { applied: Applied::No, .. }
        );
        let strong = self.strong.as_ref().filter(|_| found_no_primary);
        strong.and_then(|strong| strong.consensus.obstacle()).unwrap_or(error)
    }

    /// Sends this node's configs to a founder, ahead of `Joined` and on the same lane.
    fn send_inheritance(&mut self, to: &Peer) {
        let configs: Inheritance = inheritance(&self.replicas, self.shard).collect();
        let is_known = self.peers.has(to, Capability::CacheHeals) == Some(true);
        if is_known && self.peers.is_up(to) && !configs.is_empty() {
            self.send(to.clone(), Lane::Control, Message::Inheritance(configs));
        }
    }

    pub(super) fn strong_peer_up(&mut self, peer: &Peer, now: Duration) {
        if let Some(strong) = &mut self.strong {
            strong.touched = true;
            strong.consensus.handle_peer_up(peer, now);
            strong.leases.renew_now(now);
        }
    }

    pub(super) fn strong_peer_down(&mut self, peer: &Peer, now: Duration) {
        if let Some(strong) = &mut self.strong {
            strong.touched = true;
            strong.consensus.handle_peer_down(peer, now);
        }
    }

    pub(super) fn handle_strong(&mut self, from: &Peer, message: StrongMessage, now: Duration) {
        let Some(strong) = &mut self.strong else { return };
        match message {
            StrongMessage::Consensus(message) => {
                if let ConsensusMessage::Joined { .. } = message {
                    strong.consensus.inherit(inheritance(&self.replicas, self.shard));
                }
                strong.touched = true;
                strong.consensus.handle_message(from, message, now);
            }
            StrongMessage::Ask { asked } => self.handle_ask(from, asked, now),
            StrongMessage::Grant { asked, heard } => {
                let heard = if self.rules.breaks(Mutation::LeaseUnheard) { 0 } else { heard };
                let asked = Duration::from_micros(asked);
                strong.leases.handle_grant(from, asked, heard, now);
                if strong.draining_since.is_some_and(|since| since < asked) {
                    strong.drain_confirmed.entry(from.clone()).or_insert(heard);
                    strong.touched = true;
                    self.changed = true;
                }
                // The lease may unblock waiting reads.
                self.ready.extend(self.pending.waiting());
            }
            StrongMessage::Copy { partition, message } => {
                if let Some(index) = self.index_of(partition) {
                    self.with_replica(index, now, |replica, context| {
                        replica.handle_message(from, super::any_replica::AnyMessage::Strong(message), context)
                    });
                }
            }
        }
    }

    /// Grants a lease, unless the requester is not a participant or this node has an undecided proposal to
    /// replace it as primary. A takeover that is already decided is covered by the log index in the grant.
    fn handle_ask(&mut self, from: &Peer, asked: u64, now: Duration) {
        let Some(strong) = &mut self.strong else { return };
        let against = |change: &Change| {
            let primary = change.expect.as_ref().map(|epoch| &epoch.primary);
            change.config.epoch.primary == self.me && primary == Some(from)
        };
        let consensus = &strong.consensus;
        if !self.members.live.contains(from)
            || consensus.wishes().any(against)
            || consensus.is_between_groups()
        {
            return;
        }
        strong.leases.grant(from, now);
        let heard = strong.consensus.heard();
        self.send_strong(from.clone(), Lane::Control, StrongMessage::Grant { asked, heard });
    }

    pub(super) fn send_strong(&mut self, to: Peer, lane: Lane, message: StrongMessage) {
        if let Some(session) = self.peers.session(&to).filter(|_| self.peers.is_up(&to)) {
            self.send(to, lane, CacheMessage::Strong { session, message });
        }
    }

    pub(super) fn strong_timeout(&mut self, now: Duration) {
        let Some(strong) = &mut self.strong else { return };
        if strong.consensus.poll_timeout().is_some_and(|at| at <= now) {
            strong.touched = true;
            strong.consensus.handle_timeout(now);
        }
        if strong.leases.next_renewal().is_some_and(|at| at <= now) {
            self.ask_for_leases(now);
        }
    }

    /// Requests a lease from every other owner of the partitions that this node leads or has a proposal for.
    /// A draining node asks all participants, whose grants confirm the drain and report their progress.
    fn ask_for_leases(&mut self, now: Duration) {
        let leads =
            |replica: &&Replica| replica.config().is_some_and(|config| config.epoch.primary == self.me);
        let owners =
            self.replicas.iter().filter(leads).filter_map(Replica::config).flat_map(|c: &Config| &c.owners);
        let proposed = self
            .strong
            .iter()
            .flat_map(|strong| strong.consensus.wishes())
            .flat_map(|proposal| &proposal.config.owners);
        let all = self.members.live.iter().filter(|_| self.draining);
        let asked: BTreeSet<Peer> =
            owners.chain(proposed).chain(all).filter(|owner| **owner != self.me).cloned().collect();
        let Some(strong) = &mut self.strong else { return };
        strong.leases.remove_expired(now);
        strong.leases.schedule_renewal(now);
        for owner in asked {
            self.send_strong(owner, Lane::Control, StrongMessage::Ask { asked: micros(now) });
        }
    }

    pub(super) fn propose(&mut self, change: Change, now: Duration) {
        if let Some(strong) = &mut self.strong {
            strong.consensus.propose(change, now);
            strong.leases.renew_now(now);
        }
    }

    pub(super) fn withdraw(&mut self, change: &Change) {
        if let Some(strong) = &mut self.strong {
            strong.consensus.withdraw(change);
        }
    }

    /// Executes one consensus effect. Returns `false` if there was none.
    pub(super) fn process_consensus_effect(&mut self, now: Duration) -> bool {
        let Some(strong) = &mut self.strong else { return false };
        if strong.consensus.take_replaced() {
            strong.leases.renew_now(now);
            for index in 0..self.replicas.len() {
                self.with_replica(index, now, |replica, context| replica.handle_new_group(context));
            }
            return true;
        }
        let Some(effect) = strong.consensus.poll_effect() else {
            // Readiness and drains depend on the group's health, and no effect announces a change of it.
            if std::mem::take(&mut strong.touched) {
                let health = (strong.consensus.is_whole(), strong.needs_me());
                self.changed |= std::mem::replace(&mut strong.health, health) != health;
                let owed: Vec<Peer> =
                    self.peers.up().filter(|peer| strong.consensus.owes_notice(peer)).cloned().collect();
                owed.iter().for_each(|peer| self.send_notice(peer));
            }
            return false;
        };
        match effect {
            ConsensusEffect::Send { to, message } => {
                // The notice must come first, and has to wait for the peer's capabilities. All senders retry.
                let is_owed = strong.consensus.owes_notice(&to) && !strong.consensus.is_viable();
                if is_owed && self.peers.has(&to, Capability::CacheSplits).is_none() {
                    return true;
                }
                self.send_notice(&to);
                if let ConsensusMessage::Joined { .. } = message {
                    // Until the founder's capabilities are known, this node cannot send the configs that the
                    // founder needs. The founder repeats its request.
                    let knows_configs = self.replicas.iter().any(|replica| replica.decided().is_some());
                    if knows_configs && self.peers.has(&to, Capability::CacheHeals).is_none() {
                        return true;
                    }
                    self.send_inheritance(&to);
                }
                self.send_strong(to, Lane::Control, StrongMessage::Consensus(message));
            }
            ConsensusEffect::Decided(partition) => {
                if let Some(index) = self.index_of(partition) {
                    self.with_replica(index, now, |replica, context| replica.handle_decided(context));
                }
                if let Some(strong) = &mut self.strong {
                    strong.leases.renew_now(now);
                }
            }
        }
        true
    }

    pub(super) fn strong_wake(&self) -> Option<Duration> {
        let strong = self.strong.as_ref()?;
        strong.consensus.poll_timeout().into_iter().chain(strong.leases.next_renewal()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::version::Epoch;
    use crate::types::{Incarnation, NodeId};

    /// A change here breaks rolling upgrades.
    #[test]
    fn golden_bytes_of_an_inheritance() {
        let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::new(2).unwrap());
        let config = Decided { epoch: Epoch::new(5, peer.clone()), owners: vec![peer], born: 4 };
        let (message, mut bytes) = (Message::Inheritance(vec![(PartitionId::new(3), config)]), Vec::new());
        message.encode(&mut bytes).unwrap();
        assert_eq!(bytes, [69, 1, 3, 5, 1, b'a', 2, 1, 1, b'a', 2, 4]);
        assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
    }

    /// A change here breaks rolling upgrades.
    #[test]
    fn golden_bytes_of_a_notice() {
        let peer = |name| Peer::new(NodeId::new(name).unwrap(), Incarnation::new(2).unwrap());
        let group = serde_json::json!({ "attempt": 3, "founder": Member { peer: peer("a"), opening: 4 } });
        let notice = serde_json::json!({ "group": group, "index": 5, "members": [peer("b")] });
        let (message, mut bytes) = (Message::Defunct(serde_json::from_value(notice).unwrap()), Vec::new());
        message.encode(&mut bytes).unwrap();
        assert_eq!(bytes, [75, 3, 1, b'a', 2, 4, 5, 1, 1, b'b', 2]);
        assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
    }
}
