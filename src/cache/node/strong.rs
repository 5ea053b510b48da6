//! The parts of a shard that only a `Strong` cache has: its member of the consensus group, and its read
//! leases.
//!
//! This module connects the [`consensus`](crate::cache::consensus) state machines to the shard's peers,
//! replicas and timers. The Raft group decides each partition's primary and owners. A primary answers reads
//! only while it holds a lease from every other owner, and a node grants no lease to a primary that it has
//! proposed to replace.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::any_replica::Replica;
use super::codec::{self, CodecError};
use super::effect::Shard;
use super::membership::{Membership, hold_deadline};
use super::message::CacheMessage;
use super::outbox::Outbox;
use super::settings::Settings;
use super::tagged::Message;
use crate::cache::consensus::{
    Change, Consensus, ConsensusEffect, ConsensusMessage, CopyMessage, Decided, Defunct, GroupId, Hold,
    Leases, Member, RestartNotices, SearchMessage, TICK,
};
use crate::cache::error::{Applied, CacheError};
use crate::cache::partition::PartitionId;
use crate::cache::replica::Mutation;
#[cfg(feature = "testing")]
use crate::cache::replica::Rules;
use crate::runtime::timing::earliest;
use crate::transport::Lane;
use crate::types::{Peer, VecMap, VecSet};

/// The configs that a node knows, for the founder of a new group.
pub(crate) type Inheritance = Vec<(PartitionId, Decided)>;

/// A message between the shards of a `Strong` cache.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum StrongMessage {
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

/// The messages of a `Strong` cache that are no [`StrongMessage`]. Each has a tag of its own.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum GroupMessage {
    /// The partitions' owners and epochs as the sender knows them, for the node that starts a new consensus group.
    Inheritance(Inheritance),
    /// The notice that a consensus group is defunct: half of its voters have ended.
    Defunct(Box<Defunct>),
    Loss(Box<Loss>),
}

impl GroupMessage {
    const INHERITANCE: u8 = 69;
    const DEFUNCT: u8 = 75;
    const LOSS: u8 = 89;

    pub(super) fn begins_with(tag: u8) -> bool {
        matches!(tag, Self::INHERITANCE | Self::DEFUNCT | Self::LOSS)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        match self {
            Self::Inheritance(configs) => codec::write_tagged(Self::INHERITANCE, configs, out),
            Self::Defunct(notice) => codec::write_tagged(Self::DEFUNCT, notice, out),
            Self::Loss(loss) => codec::write_tagged(Self::LOSS, loss, out),
        }
    }

    /// Decodes the message after a `tag` that [it begins with](Self::begins_with), and returns the remaining bytes too.
    pub(super) fn decode(tag: u8, bytes: &[u8]) -> Result<(Self, &[u8]), CodecError> {
        match tag {
            Self::INHERITANCE => codec::read(bytes).map(|(body, rest)| (Self::Inheritance(body), rest)),
            Self::DEFUNCT => codec::read(bytes).map(|(body, rest)| (Self::Defunct(body), rest)),
            _ => codec::read(bytes).map(|(body, rest)| (Self::Loss(body), rest)),
        }
    }
}

/// A [`LossMessage`] within a session. Never reorder the fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// As in [`CacheMessage::Strong`].
    pub(super) session: u32,
    pub(super) message: LossMessage,
}

/// A message about lost owners or voters. Variants are encoded by position.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum LossMessage {
    /// A message for the receiver's replica of this partition.
    Search(PartitionId, SearchMessage),
    /// The sender's group is established, but lacks the voters to admit the receiver.
    StalledGroup(GroupId),
    /// The sender's group, and the newest config that it knows of a partition that has restarted.
    Restarted(GroupId, PartitionId, Decided),
}

/// The consensus and lease state of a shard.
#[derive(Debug)]
pub(super) struct Strong {
    consensus: Consensus,
    leases: Leases,
    hold: Hold,
    restarts: RestartNotices,
    /// Set by any input that may have changed `health`.
    touched: bool,
    /// The health as last reported.
    health: Health,
    /// When this node announced its drain.
    draining_since: Option<Duration>,
    /// The peers that have granted a lease which was requested after `draining_since`, each with its applied index. The
    /// request followed the announcement on the same lane, so they know of the drain.
    drain_confirmed: VecMap<Peer, u64>,
}

/// The state of the consensus group on which readiness and drains depend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Health {
    /// The group can decide, and has all the voters that it can have; see [`Consensus::is_whole`].
    is_whole: bool,
    /// This node's drain must wait for the group; see [`Consensus::needs_me`].
    needs_me: bool,
}

/// The other parts of the shard, which [`Strong`] borrows for an input.
#[derive(Debug)]
pub(super) struct Surroundings<'a> {
    pub(super) settings: &'a Settings,
    pub(super) membership: &'a Membership,
    pub(super) replicas: &'a [Replica],
    pub(super) outbox: &'a mut Outbox,
}

impl Surroundings<'_> {
    fn send(&mut self, to: Peer, message: Message) {
        self.outbox.send(to, Lane::Control, message);
    }

    /// Sends a message of the consensus group or about a lease, unless the handshake with `to` is incomplete.
    fn send_strong(&mut self, to: Peer, message: StrongMessage) {
        if let Some(session) = self.membership.peers().session_up(&to) {
            self.send(to, CacheMessage::Strong { session, message }.into());
        }
    }

    /// Like `send_strong`, for a message about a loss.
    pub(super) fn send_loss(&mut self, to: Peer, message: LossMessage) {
        if let Some(session) = self.membership.peers().session_up(&to) {
            self.send(to, Message::Group(GroupMessage::Loss(Box::new(Loss { session, message }))));
        }
    }

    /// Sends this node's configs to a founder, ahead of `Joined` and on the same lane.
    fn send_inheritance(&mut self, to: &Peer) {
        let peers = self.membership.peers();
        let configs: Inheritance = inheritance(self.replicas, self.settings.shard).collect();
        if peers.is_up(to) && !configs.is_empty() {
            self.send(to.clone(), Message::Group(GroupMessage::Inheritance(configs)));
        }
    }
}

/// The result of [`Strong::step`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// The group had no effect to execute.
    Idle,
    /// A message has been sent or dropped.
    Handled,
    /// A new group has replaced the former one. Every replica must be told.
    GroupReplaced,
    /// The group has decided on a config of this partition, whose replica must be told.
    Decided(PartitionId),
}

/// Returns the newest config that each replica knows. A replica can learn it from a peer before the log.
fn known_configs(replicas: &[Replica], shard: Shard) -> impl Iterator<Item = (PartitionId, &Decided)> {
    let configs = shard.partitions(u32::MAX).zip(replicas);
    configs.filter_map(|(partition, replica)| Some((partition, replica.decided()?)))
}

fn inheritance(replicas: &[Replica], shard: Shard) -> impl Iterator<Item = (PartitionId, Decided)> {
    known_configs(replicas, shard).map(|(partition, config)| (partition, config.clone()))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

// Getters.
impl Strong {
    /// Returns `None` unless the cache is `Strong`.
    pub(super) fn new(settings: &Settings, opening: u32, seed: u64, now: Duration) -> Option<Box<Self>> {
        if !settings.is_strong() {
            return None;
        }
        let me = Member { peer: settings.me.clone(), opening };
        let expected = settings.config.expected_nodes.unwrap_or(usize::MAX);
        Some(Box::new(Self {
            consensus: Consensus::new(me, expected, settings.config.replicas, seed, now),
            leases: Leases::default(),
            hold: Hold::default(),
            restarts: RestartNotices::default(),
            touched: false,
            health: Health::default(),
            draining_since: None,
            drain_confirmed: VecMap::new(),
        }))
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

    pub(super) fn is_holding(&self, now: Duration) -> bool {
        self.hold.is_active(self.consensus.heard(), now)
    }

    /// Returns `true` if the group still depends on this node, so that its drain must wait.
    fn needs_me(&self) -> bool {
        self.consensus.needs_me(&self.drain_confirmed)
    }

    /// Returns the number of entries in all tables, for the tests that detect unbounded growth.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn len(&self) -> usize {
        self.consensus.footprint() + self.leases.len() + self.drain_confirmed.len()
    }

    /// Returns the voters of the group, as far as this node knows them.
    pub(super) fn voters(&self) -> Vec<Peer> {
        self.consensus.voters().into_iter().map(|voter| voter.peer).collect()
    }

    /// Returns `true` if a drain must wait for the consensus group to do without this node. The drain does not wait if
    /// all nodes leave (`has_taker` is false), with two exceptions. A node is missing and may be one that stays, or a
    /// lost owner has yet to be removed. Or a peer lacks some of this node's log, and a successor group inherits only
    /// the decisions that its founders know.
    pub(super) fn is_needed_by_group(
        &self,
        has_taker: bool,
        membership: &Membership,
        settings: &Settings,
    ) -> bool {
        if !self.needs_me() {
            return false;
        }
        let participants = membership.participants();
        let is_missing = |peer: &Peer| !participants.live.contains(peer) && !participants.has_ended(peer);
        // The group still waits for an owner that has been given up, and has yet to remove one that has ended.
        let is_undecided = |(_, Decided { owners, .. }): (_, &Decided)| {
            let live = owners.iter().filter(|owner| participants.live.contains(owner)).count();
            let may_run = |owner: &Peer| is_missing(owner) && !membership.scope_side().dead.contains(owner);
            if owners.iter().any(may_run) && !settings.rules.breaks(Mutation::MissingOwnerAbandoned) {
                return true;
            }
            (1..owners.len()).contains(&live) && !settings.rules.breaks(Mutation::LostOwnerAbandoned)
        };
        let misses_any = self.voters().iter().any(is_missing) || self.consensus.configs().any(is_undecided);
        has_taker || membership.is_any_absent() || misses_any || self.is_ahead(membership, &settings.me)
    }

    /// Returns `true` during a drain, until every other participant has reported that it has applied as much of the log
    /// as this node.
    fn is_ahead(&self, membership: &Membership, me: &Peer) -> bool {
        let lags = |peer: &Peer| peer != me && self.leases.applied_by(peer) < Some(self.consensus.heard());
        membership.peers().has_begun_drain() && membership.participants().live.iter().any(lags)
    }

    /// Replaces the error of an operation that found no primary with the state of the consensus group, if that is
    /// the cause.
    pub(super) fn explain(&self, error: CacheError) -> CacheError {
        let found_no_primary = matches!(
            error,
            CacheError::NotActive { .. }
                | CacheError::WrongOwner { .. }
                | CacheError::Unreachable { applied: Applied::No, .. }
        );
        if found_no_primary { self.consensus.obstacle().unwrap_or(error) } else { error }
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        earliest(self.consensus.poll_timeout(), self.leases.next_renewal())
    }
}

// Inputs.
impl Strong {
    /// Passes the current participants to the consensus group.
    pub(super) fn handle_members(&mut self, now: Duration, shard: &Surroundings<'_>) {
        let peers = shard.membership.peers();
        let participants = shard.membership.participants();
        let opening = |peer: &Peer| match *peer == shard.settings.me {
            true => Some(peers.own_opening()),
            false => peers.opening_of(peer),
        };
        let member = |peer: &Peer| Some(Member { peer: peer.clone(), opening: opening(peer)? });
        let members: BTreeSet<Member> = peers.participants().filter_map(member).collect();
        let ended = if peers.has_reached_all() { Some(participants.departed.ended.clone()) } else { None };
        self.consensus.set_ended(ended);
        self.consensus.set_draining(participants.draining.iter().cloned().collect());
        self.consensus.set_zones(participants.zones.clone());
        self.hold.retain(|peer| peers.may_take_part(peer));
        self.drain_confirmed.retain(|peer, _| participants.live.contains(peer));
        if peers.has_begun_drain() && self.draining_since.is_none() {
            self.draining_since = Some(now);
            // Strictly later, to tell this request from one that preceded the announcement.
            self.leases.renew_at(now + Duration::from_millis(1));
        }
        self.consensus.inherit(inheritance(shard.replicas, shard.settings.shard));
        self.touched = true;
        self.consensus.handle_members(&members, peers.is_complete(), now);
    }

    /// Records the configs that a peer knows, in case this node founds a new group.
    pub(super) fn handle_inheritance(&mut self, configs: Inheritance) {
        self.consensus.inherit(configs);
    }

    /// Passes on a peer's notice that the group is defunct, so that this node can join in replacing it.
    pub(super) fn handle_defunct(&mut self, from: &Peer, notice: Defunct, now: Duration) {
        self.touched = true;
        self.consensus.handle_defunct(from, notice, now);
    }

    /// Returns `false` if this node knows another group.
    pub(super) fn handle_stalled_group(&mut self, group: &GroupId) -> bool {
        self.consensus.handle_stalled_group(group)
    }

    /// Returns `true` if a peer's notice of a restart is new and binds this node. The next timeout passes it on.
    pub(super) fn handle_restart(
        &mut self,
        from: &Peer,
        group: &GroupId,
        partition: PartitionId,
        config: &Decided,
        now: Duration,
        shard: &Surroundings<'_>,
    ) -> bool {
        let replica = shard.replicas.get(shard.settings.shard.index_of(partition));
        let Some(known) = replica.and_then(Replica::decided) else { return false };
        if !self.consensus.defers_to(from, group, config, known)
            || self.restarts.is_announced(partition, config)
        {
            return false;
        }
        self.leases.renew_at(now);
        true
    }

    /// Handles a new link, whose handshake has yet to complete. Begins a [`Hold`] if this node has been cut off from a
    /// majority of the voters.
    pub(super) fn handle_link_up(&mut self, peer: &Peer, now: Duration, shard: &Surroundings<'_>) {
        if !self.consensus.is_established() {
            return;
        }
        let voters = self.voters();
        let is_reached =
            |voter: &&Peer| **voter == shard.settings.me || shard.membership.peers().is_up(voter);
        if voters.iter().filter(is_reached).count() * 2 <= voters.len() {
            let deadline = hold_deadline(&shard.settings.config, now);
            self.hold.begin(deadline, self.consensus.heard(), now);
        }
        self.hold.handle_link_up(peer, now);
    }

    pub(super) fn handle_peer_up(&mut self, peer: &Peer, now: Duration) {
        self.touched = true;
        self.consensus.handle_peer_up(peer, now);
        self.leases.renew_at(now);
    }

    pub(super) fn handle_peer_down(&mut self, peer: &Peer, now: Duration) {
        self.touched = true;
        self.consensus.handle_peer_down(peer, now);
        self.restarts.handle_peer_down(peer);
    }

    /// Passes a peer's message to the group. Before a `Joined`, which may complete a new group, hands it the configs
    /// that this node's replicas know.
    pub(super) fn handle_consensus(
        &mut self,
        from: &Peer,
        message: ConsensusMessage,
        now: Duration,
        shard: &Surroundings<'_>,
    ) {
        if let ConsensusMessage::Joined { .. } = message {
            self.consensus.inherit(inheritance(shard.replicas, shard.settings.shard));
        }
        self.touched = true;
        self.consensus.handle_message(from, message, now);
    }

    /// Grants a lease, unless the requester is not a participant or this node has an undecided proposal to
    /// replace it as primary. A takeover that is already decided is covered by the log index in the grant.
    pub(super) fn handle_ask(
        &mut self,
        from: &Peer,
        asked: u64,
        now: Duration,
        shard: &mut Surroundings<'_>,
    ) {
        if !shard.membership.participants().live.contains(from)
            || self.consensus.may_depose(from)
            || self.consensus.is_between_groups()
        {
            return;
        }
        self.leases.grant(from, now);
        let heard = self.consensus.heard();
        shard.send_strong(from.clone(), StrongMessage::Grant { asked, heard });
    }

    /// Records the lease in a [`StrongMessage::Grant`]. If it was requested after this node's drain began, it also
    /// confirms that `from` knows of the drain.
    pub(super) fn handle_grant(
        &mut self,
        from: &Peer,
        asked: u64,
        mut heard: u64,
        now: Duration,
        shard: &mut Surroundings<'_>,
    ) {
        if shard.settings.rules.breaks(Mutation::LeaseUnheard) {
            heard = 0;
        }
        let asked = Duration::from_micros(asked);
        self.leases.handle_grant(from, asked, heard, now);
        self.hold.handle_grant(from, heard);
        if self.draining_since.is_some_and(|since| since < asked) {
            self.drain_confirmed.entry(from.clone()).or_insert(heard);
            self.touched = true;
            shard.outbox.mark_changed();
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Duration, shard: &mut Surroundings<'_>) {
        if self.consensus.poll_timeout().is_some_and(|at| at <= now) {
            self.touched = true;
            self.consensus.handle_timeout(now);
        }
        if self.leases.next_renewal().is_some_and(|at| at <= now) {
            self.announce_restarts(shard);
            self.ask_for_leases(now, shard);
            for (peer, group) in self.consensus.unadmitted_peers() {
                shard.send_loss(peer.clone(), LossMessage::StalledGroup(group.clone()));
            }
        }
    }
}

// Commands and outputs.
impl Strong {
    /// Requests a lease from every other owner of the partitions that this node leads or has a proposal for.
    /// A draining node asks all participants, whose grants confirm the drain and report their progress. A [`Hold`]
    /// adds the peers that it awaits.
    fn ask_for_leases(&mut self, now: Duration, shard: &mut Surroundings<'_>) {
        let me = &shard.settings.me;
        let led =
            shard.replicas.iter().filter_map(Replica::config).filter(|config| config.epoch.primary == *me);
        let mut asked: VecSet<Peer> = led.flat_map(|config| &config.owners).cloned().collect();
        for proposal in self.consensus.wishes() {
            asked.extend(proposal.config.owners.iter().cloned());
        }
        if shard.membership.peers().has_begun_drain() {
            asked.extend(shard.membership.participants().live.iter().cloned());
        }
        asked.remove(me);
        self.leases.remove_expired(now);
        self.leases.schedule_renewal(now);
        if self.is_holding(now) {
            asked.extend(self.hold.awaited().cloned());
            // A peer ignores requests until this node is in its view, and operations wait for the answer.
            self.leases.renew_at(now + TICK);
        }
        for owner in asked {
            shard.send_strong(owner, StrongMessage::Ask { asked: micros(now) });
        }
    }

    /// Sends the notices of restarts that are due.
    pub(super) fn announce_restarts(&mut self, shard: &mut Surroundings<'_>) {
        let Some(group) = self.consensus.group_of_configs().cloned() else { return };
        let peers = shard.membership.peers();
        let configs = known_configs(shard.replicas, shard.settings.shard);
        for (peer, partition, config) in self.restarts.take_due(configs, peers.up()) {
            self.send_defunct(&peer, shard);
            shard.send_loss(peer, LossMessage::Restarted(group.clone(), partition, config));
        }
    }

    /// Makes the next timeout request leases, because the set of grantors may have changed.
    pub(super) fn renew_leases(&mut self, now: Duration) {
        self.leases.renew_at(now);
    }

    /// Submits a change of a partition's config to the group, and requests leases at once from the owners that it
    /// names.
    pub(super) fn propose(&mut self, change: Change, now: Duration) {
        self.touched = true;
        self.consensus.propose(change, now);
        self.leases.renew_at(now);
    }

    /// Stops resubmitting a change that its replica no longer wants.
    pub(super) fn withdraw(&mut self, change: &Change) {
        self.touched = true;
        self.consensus.withdraw(change);
    }

    /// Executes one effect of the consensus group, as far as it does not concern a replica.
    pub(super) fn step(&mut self, now: Duration, shard: &mut Surroundings<'_>) -> Step {
        if self.consensus.take_replaced() {
            self.restarts = RestartNotices::default();
            self.leases.renew_at(now);
            return Step::GroupReplaced;
        }
        match self.consensus.poll_effect() {
            Some(ConsensusEffect::Send { to, message }) => {
                self.send_consensus(to, message, shard);
                Step::Handled
            }
            Some(ConsensusEffect::Decided(partition)) => Step::Decided(partition),
            None => {
                if std::mem::take(&mut self.touched) {
                    self.report_health(shard);
                }
                Step::Idle
            }
        }
    }

    /// Reports a change of the group's health, which no effect announces, and sends the notices that are owed.
    fn report_health(&mut self, shard: &mut Surroundings<'_>) {
        let health = Health { is_whole: self.consensus.is_whole(), needs_me: self.needs_me() };
        if health != self.health {
            self.health = health;
            shard.outbox.mark_changed();
        }
        let peers = shard.membership.peers();
        let owed: Vec<&Peer> = peers.up().filter(|peer| self.consensus.owes_notice(peer)).collect();
        for peer in owed {
            self.send_defunct(peer, shard);
        }
    }

    /// Sends a message of the group after the messages that must precede it.
    fn send_consensus(&mut self, to: Peer, message: ConsensusMessage, shard: &mut Surroundings<'_>) {
        // The notices of defunct groups must come first, because a member ignores those of other groups than its own.
        self.send_defunct(&to, shard);
        if let ConsensusMessage::Joined { .. } = message {
            shard.send_inheritance(&to);
        }
        shard.send_strong(to, StrongMessage::Consensus(message));
    }

    /// Sends the notices of defunct groups, if `to` is up and is owed them.
    fn send_defunct(&mut self, to: &Peer, shard: &mut Surroundings<'_>) {
        if !shard.membership.peers().is_up(to) {
            return;
        }
        for notice in self.consensus.take_notices(to) {
            shard.send(to.clone(), Message::Group(GroupMessage::Defunct(Box::new(notice))));
        }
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
        let (message, mut bytes) =
            (Message::Group(GroupMessage::Inheritance(vec![(PartitionId::new(3), config)])), Vec::new());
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
        let (message, mut bytes) =
            (Message::Group(GroupMessage::Defunct(serde_json::from_value(notice).unwrap())), Vec::new());
        message.encode(&mut bytes).unwrap();
        assert_eq!(bytes, [75, 3, 1, b'a', 2, 4, 5, 1, 1, b'b', 2]);
        assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
    }

    /// A change here breaks rolling upgrades.
    #[test]
    fn golden_bytes_of_the_loss_messages() {
        use serde_json::json;

        let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::new(2).unwrap());
        let ask = json!({ "Ask": { "counter": 5, "restart": true } });
        let answer = json!({ "Answer": { "counter": 5, "end": { "counter": 4, "seq": 6 } } });
        let config = Decided { epoch: Epoch::new(6, peer.clone()), owners: vec![peer.clone()], born: 5 };
        let group = json!({ "attempt": 3, "founder": Member { peer, opening: 4 } });
        for (sample, golden) in [
            (json!({ "Search": [3, ask] }), &[89, 7, 0, 3, 0, 5, 1][..]),
            (json!({ "Search": [3, answer] }), &[89, 7, 0, 3, 1, 5, 1, 4, 6]),
            (json!({ "StalledGroup": group }), &[89, 7, 1, 3, 1, b'a', 2, 4]),
            (
                json!({ "Restarted": [group, 8, config] }),
                &[89, 7, 2, 3, 1, b'a', 2, 4, 8, 6, 1, b'a', 2, 1, 1, b'a', 2, 5],
            ),
        ] {
            let loss = Loss { session: 7, message: serde_json::from_value(sample).unwrap() };
            let message = Message::Group(GroupMessage::Loss(Box::new(loss)));
            let mut bytes = Vec::new();
            message.encode(&mut bytes).unwrap();
            assert_eq!(bytes, golden);
            assert_eq!(Message::decode(&bytes), Ok((message, &[][..])));
        }
    }
}
