//! Read-only reports of a shard: partition status, readiness, drain progress, membership, memory and invariant checks.

use std::time::Duration;

use crate::cache::config::WriteMode;
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Config, OwnerState, Participants, Zones};
use crate::cache::store::{OVERHEAD, Store};
use crate::majority::Shortfall;
use crate::types::{Peer, VecSet};

use super::any_replica::Replica;
use super::effect::{PartitionStatus, Readiness};
use super::history_usage::HistoryUsage;
use super::{CacheNode, memory};

/// The time allowed for creating a partition or replacing its lost owners. The slowest case is a `Strong` cache, which
/// waits about 2 s for leases and an election.
const TAKEOVER_TIME: Duration = Duration::from_secs(5);

/// The state of a partition, as metrics report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Availability {
    /// This node cannot write to it. Reads may still work.
    Unavailable,
    Degraded,
    Complete,
}

/// The participants of a cache, for a partitioned service, which takes its members from a cache. The fields are those
/// of [`Participants`].
#[derive(Clone, Debug)]
pub(crate) struct ParticipantSummary {
    pub(crate) live: VecSet<Peer>,
    pub(crate) draining: VecSet<Peer>,
    pub(crate) ended: VecSet<Peer>,
    pub(crate) complete: bool,
    pub(crate) has_joined: bool,
}

impl CacheNode {
    /// Returns this node's view of a partition. A partition of another shard is reported as `Absent`.
    pub(crate) fn status(&self, partition: PartitionId) -> PartitionStatus {
        let replica = self.shared.replicas.of(partition);
        let known = replica.and_then(Replica::config);
        let state = replica.map_or(OwnerState::Absent, Replica::state);
        let held = if state == OwnerState::Absent { None } else { replica.map(Replica::store) };
        let serving = replica.is_some_and(|replica| replica.serving().is_some());
        let behind = replica.and_then(Replica::lagging_owners);
        PartitionStatus {
            partition,
            state,
            serving,
            epoch: known.map(|known| known.epoch.clone()),
            primary: known.map(|known| known.epoch.primary.clone()),
            owners: known.map(|known| known.owners.clone()).unwrap_or_default(),
            wanted: self.shared.replicas.wanted(partition).to_vec(),
            records: held.map_or(0, Store::item_count),
            bytes: held.map_or(0, Store::bytes),
            lag: behind.as_ref().map(|behind| behind.iter().map(|(_, writes)| *writes).max().unwrap_or(0)),
            behind: behind.into_iter().flatten().map(|(peer, _)| peer).collect(),
        }
    }

    /// Reports whether every partition has a primary and its full number of owners. Visits every partition of
    /// the shard.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn readiness(&self) -> Readiness {
        self.readiness_without(&[])
    }

    /// Like [`CacheNode::readiness`], but does not count the replicas on the `suspect` peers, whose links are
    /// up but silent.
    ///
    /// Suspicion affects only this report. Requests to those peers wait until the peers respond or leave the
    /// view.
    pub(crate) fn readiness_without(&self, suspect: &[Peer]) -> Readiness {
        let mut readiness = Readiness {
            unknown: self.shared.peers().unknown().cloned().collect(),
            differs: self.shared.peers().differing().cloned().collect(),
            suspect: suspect.iter().filter(|peer| self.shared.peers().takes_part(peer)).cloned().collect(),
            nodes: u32::try_from(self.shared.peers().participants().count()).unwrap_or(u32::MAX),
            ..Readiness::default()
        };
        for (index, partition) in self.shared.settings.partitions().enumerate() {
            readiness.partitions += 1;
            let Some(replica) = self.shared.replicas.get(index) else { continue };
            let wanted = self.shared.replicas.wanted_at(index);
            let known = self.served_config(replica, suspect);
            readiness.served += u32::from(known.is_some());
            if known.is_some_and(|known| self.is_complete(replica, known, wanted, suspect)) {
                readiness.complete += 1;
            } else if readiness.missing.len() < Readiness::NAMED {
                readiness.missing.push(partition);
            }
        }
        readiness
    }

    /// Returns the state of each partition, without counting the replicas on the `suspect` peers.
    pub(crate) fn availability(&self, suspect: &[Peer]) -> Vec<(PartitionId, Availability)> {
        let availability = |(replica, wanted): (&Replica, &[Peer])| {
            let Some(known) = self.served_config(replica, suspect) else { return Availability::Unavailable };
            if !self.is_writable(known, suspect) {
                Availability::Unavailable
            } else if self.is_complete(replica, known, wanted, suspect) {
                Availability::Complete
            } else {
                Availability::Degraded
            }
        };
        let states = self.shared.replicas.iter_with_wanted().map(availability);
        self.shared.settings.partitions().zip(states).collect()
    }

    /// Returns the number of partitions none of whose owners is a participant on this side.
    pub(crate) fn partitions_without_owners(&self) -> usize {
        let configs = self.shared.replicas.configs();
        configs
            .filter(|known| !known.owners.iter().any(|owner| self.shared.participants().live.contains(owner)))
            .count()
    }

    /// Returns the absent nodes for which a minority waits, and the owners of the partitions that have none on this
    /// side.
    pub(crate) fn awaited_nodes(&self) -> VecSet<Peer> {
        if !self.shared.settings.config.needs_majority() {
            return VecSet::new();
        }
        let live = &self.shared.participants().live;
        let orphans =
            self.shared.replicas.configs().filter(|known| !known.owners.iter().any(|it| live.contains(it)));
        let mut awaited: VecSet<Peer> = orphans.flat_map(|known| known.owners.iter().cloned()).collect();
        if self.shortfall().is_some() {
            awaited.extend(self.shared.membership.stable().absent().map(|(peer, _)| peer.clone()));
        }
        awaited
    }

    /// Returns `true` if this node refuses `Sync` writes because too few nodes are on its side.
    #[cfg(all(feature = "history", feature = "websocket"))]
    pub(crate) fn lacks_majority(&self, now: Duration) -> bool {
        crate::cache::replica::lacks_majority(self.shared.context(now).base)
    }

    /// Returns `true` once some partition has a config.
    pub(crate) fn knows_owners(&self) -> bool {
        self.shared.replicas.configs().next().is_some()
    }

    /// Counts the partitions whose remaining owners are all in one of the `zones`.
    pub(crate) fn single_zone_partitions(&self, zones: &Zones) -> usize {
        let is_in_one_zone = |known: &&Config| {
            let mut owners =
                known.owners.iter().filter(|owner| self.shared.participants().live.contains(owner));
            let Some(first) = owners.next() else { return false };
            owners.all(|owner| zones.are_together(first, owner))
        };
        self.shared.replicas.configs().filter(is_in_one_zone).count()
    }

    /// Returns the node that the sizes of the zones burden most, with its share in percent of the mean.
    pub(crate) fn heaviest_node(&self) -> Option<(Peer, usize)> {
        let participants = self.shared.participants();
        let replicas = self.shared.settings.config.replicas;
        let (peer, percent) = participants.zones.heaviest(&participants.on_ring(), replicas)?;
        Some((peer.clone(), percent))
    }

    /// Returns `false` if a served partition has too few owners, or the cache too few nodes, to confirm a write.
    fn is_writable(&self, known: &Config, suspect: &[Peer]) -> bool {
        let config = &self.shared.settings.config;
        let owners = known.owners.len();
        let reachable = known.owners.iter().filter(|owner| self.is_reachable(owner, suspect)).count();
        // A waiting write is committed once the unreachable owners have been removed, if enough remain to remove them.
        let can_commit = match config.write_mode {
            WriteMode::Async => true,
            WriteMode::Sync => {
                2 * reachable >= owners
                    && 2 * self.shared.participants().live.len() > config.expected_nodes.unwrap_or(0)
            }
            WriteMode::Strong => reachable == owners || self.may_change_owners(),
        };
        let is_outside =
            config.needs_majority() && self.shared.participants().side.shortfall_in_cache_or_scope.is_some();
        can_commit
            && reachable >= config.min_copies
            && !is_outside
            && self.shared.membership.outvoted().is_none()
    }

    fn is_reachable(&self, peer: &Peer, suspect: &[Peer]) -> bool {
        *peer == self.shared.settings.me
            || (self.shared.participants().up.contains(peer) && !suspect.contains(peer))
    }

    /// Returns the partition's config if it has a reachable primary.
    fn served_config<'a>(&self, replica: &'a Replica, suspect: &[Peer]) -> Option<&'a Config> {
        let serves = |primary: &Peer| match *primary == self.shared.settings.me {
            true => replica.serving().is_some(),
            false => self.shared.participants().live.contains(primary) && self.is_reachable(primary, suspect),
        };
        replica.config().filter(|known| serves(&known.epoch.primary))
    }

    /// Returns `true` if a served partition has its full number of reachable owners.
    fn is_complete(&self, replica: &Replica, known: &Config, wanted: &[Peer], suspect: &[Peer]) -> bool {
        let in_step = (replica.is_active() || !known.owners.contains(&self.shared.settings.me))
            && !replica.is_merging();
        let reachable = known.owners.iter().filter(|owner| self.is_reachable(owner, suspect)).count();
        in_step && !wanted.is_empty() && reachable >= wanted.len() && self.is_consensus_healthy()
    }

    /// Counts the partitions that are not yet complete on their assigned owners, and can get there without another
    /// node or an operator.
    ///
    /// A partition whose owners are all present can, however long its transfer takes. Any other may be stalled, but
    /// only the node that would take it over knows that. It counts until [`TAKEOVER_TIME`] after the last change of
    /// the participants.
    pub(crate) fn moving_partitions(&self, now: Duration) -> usize {
        let participants = self.shared.participants();
        let changed_at = self.shared.membership.changed_at();
        let may_take_over = !participants.complete || now < changed_at.saturating_add(TAKEOVER_TIME);
        let may_change_owners = self.may_change_owners();
        let has_owners = |known: &Config| known.owners.iter().all(|owner| participants.live.contains(owner));
        let is_moving = |(replica, wanted): &(&Replica, &[Peer])| {
            let may_move = may_take_over || (may_change_owners && replica.config().is_some_and(has_owners));
            may_move && !self.is_placed(replica, wanted)
        };
        self.shared.replicas.iter_with_wanted().filter(is_moving).count()
    }

    /// Returns `true` if a partition is served, and complete on the `wanted` owners.
    fn is_placed(&self, replica: &Replica, wanted: &[Peer]) -> bool {
        let Some(known) = self.served_config(replica, &[]) else { return false };
        // While a link is broken, its two ends see different rings, and may see too few nodes for all replicas. So only
        // this node's own replica is judged.
        if self.shared.membership.scope_side().joined_in_dispute {
            let has_replica = replica.is_active() && known.owners.contains(&self.shared.settings.me);
            return has_replica
                || (!wanted.contains(&self.shared.settings.me) && known.owners.len() >= wanted.len());
        }
        known.owners.len() == wanted.len()
            && wanted.iter().all(|peer| known.owners.contains(peer))
            && self.is_complete(replica, known, wanted, &[])
    }

    /// Returns `true` unless this is a `Strong` cache whose consensus group lacks a leader or its full set of
    /// voters.
    fn is_consensus_healthy(&self) -> bool {
        #[cfg(feature = "consensus")]
        return self.shared.replicas.strong().is_none_or(|strong| strong.consensus().is_whole());
        #[cfg(not(feature = "consensus"))]
        true
    }

    /// Returns `false` if a change of owners needs a majority that is not present.
    fn may_change_owners(&self) -> bool {
        #[cfg(feature = "consensus")]
        if let Some(consensus) = self.shared.replicas.strong().map(|strong| strong.consensus()) {
            let (present, majority) = consensus.quorum();
            return consensus.is_viable() && present >= majority;
        }
        !self.shared.settings.config.needs_majority()
            || self.shared.participants().side.shortfall_in_cache_or_scope.is_none()
    }

    /// Returns `true` if the shard is closed, or has nothing left to hand over after [`CacheNode::drain`].
    ///
    /// A node that holds records but has no peer to take them is not drained. The caller decides how long to
    /// wait for one. In a `Strong` cache, the drain also waits while the consensus group needs the node.
    pub(crate) fn is_drained(&self) -> bool {
        let taker = self.has_taker();
        #[cfg(feature = "consensus")]
        if self.shared.peers().has_begun_drain()
            && !self.closed
            && let Some(strong) = self.shared.replicas.strong()
            && strong.is_needed_by_group(taker, &self.shared.membership, &self.shared.settings)
        {
            return false;
        }
        let done = |replica: &Replica| {
            replica.state() == OwnerState::Absent || (!taker && replica.store().is_empty())
        };
        // While the view is incomplete, a peer may be returning that would merge this node's deletes.
        let may_merge = || !self.shared.participants().complete && self.has_unmerged_deletes();
        self.closed
            || (self.shared.peers().has_begun_drain()
                && self.shared.replicas.iter().all(done)
                && !self.is_needed_for_majority()
                && !self.shared.membership.stable().delays_drain()
                && !may_merge())
    }

    /// Returns `true` if this node is the last of a minority, and has tombstones that the other side may lack.
    pub(crate) fn has_unmerged_deletes(&self) -> bool {
        let has_deletes = |store: &Store| {
            store.retention().spares_deletes() && (store.tombstones() > 0 || store.floor().is_some())
        };
        !self.closed && !self.has_taker() && self.shared.replicas.iter().map(Replica::store).any(has_deletes)
    }

    /// Returns `true` if this node is draining and holds records that no peer can take: every member of the
    /// view has announced its status, and all participants are draining.
    pub(crate) fn has_no_taker(&self) -> bool {
        let keeps = |replica: &Replica| replica.state() != OwnerState::Absent && !replica.store().is_empty();
        let no_peers =
            self.shared.peers().has_begun_drain() && self.shared.participants().complete && !self.has_taker();
        !self.closed && no_peers && self.shared.replicas.iter().any(keeps)
    }

    /// Returns `true` if another participant is not draining.
    fn has_taker(&self) -> bool {
        let stays = |peer: &Peer| {
            !self.shared.participants().draining.contains(peer) && *peer != self.shared.settings.me
        };
        self.shared.participants().live.iter().any(stays)
    }

    /// Returns `false` if no peer can rely on this opening of the cache, and it has not served as a cluster of
    /// its own: it has met only peers with other options, or has not started any partition.
    pub(crate) fn took_part(&self) -> bool {
        let started = self.shared.replicas.iter().any(|replica| replica.config().is_some());
        self.shared.peers().has_met_participant() || (started && !self.shared.peers().has_met_mismatch())
    }

    /// If a participant on this side is outside the majority, returns the numbers of voters that it has and needs. The
    /// writes to its partitions may lose in the merge, whichever node they come from.
    pub(crate) fn shortfall(&self) -> Option<Shortfall> {
        self.shared.membership.shortfall()
    }

    /// Returns `true` if the cache requires a majority, and the nodes that stay would lose it without this one. That
    /// ends when the absent nodes return or lose their votes.
    pub(crate) fn is_needed_for_majority(&self) -> bool {
        self.shared.settings.config.needs_majority()
            && self.shared.membership.stable().is_needed_for_majority()
    }

    /// Returns `true` if this node is about to become a voter. A `Strong` cache counts its consensus group instead.
    pub(crate) fn awaits_own_vote(&self) -> bool {
        !self.closed && !self.shared.settings.is_strong() && self.shared.membership.stable().awaits_own_vote()
    }

    /// Returns the voters of a `Strong` shard's consensus group, as far as this node knows them.
    #[cfg(feature = "testing")]
    pub(crate) fn voters(&self) -> Vec<Peer> {
        self.shared.replicas.consensus_voters()
    }

    /// Returns `true` if the consensus group would lose its majority if one more voter stopped.
    #[cfg(feature = "consensus")]
    pub(crate) fn lacks_spare_voter(&self) -> bool {
        self.shared.replicas.strong().is_some_and(|strong| strong.consensus().lacks_spare_voter())
    }

    /// Returns the participants, and whether this node is excluded because its options are not the cluster's.
    pub(crate) fn membership(&self) -> (ParticipantSummary, bool) {
        let Participants { live, draining, complete, departed, side, .. } = self.shared.participants();
        let summary = ParticipantSummary {
            live: live.clone(),
            draining: draining.clone(),
            ended: departed.ended.clone(),
            complete: *complete,
            has_joined: side.has_joined,
        };
        (summary, self.shared.membership.outvoted().is_some())
    }

    /// Returns `true` if fewer than a majority of the cache's voters are in the view, or its majority is provisional.
    #[cfg(feature = "testing")]
    pub(crate) fn may_be_minority(&self) -> bool {
        let side = &self.shared.participants().side;
        side.shortfall_in_cache.is_some() || side.is_provisional
    }

    /// Returns `true` while this node's cluster and another one have met, and have yet to join.
    #[cfg(feature = "testing")]
    pub(crate) fn is_meeting(&self) -> bool {
        self.shared.membership.has_rivals()
    }

    /// Returns the local replica's data, if this node takes itself for an owner of the partition.
    #[cfg(all(feature = "testing", feature = "history"))]
    pub(crate) fn owned_store(&self, partition: PartitionId) -> Option<&crate::cache::store::Store> {
        let replica = self.shared.replicas.of(partition)?;
        replica.config()?.owners.contains(&self.shared.settings.me).then(|| replica.store())
    }

    /// Returns the primary of each partition's latest known epoch.
    pub(crate) fn primaries(&self) -> impl Iterator<Item = (PartitionId, &Peer)> {
        let replicas = self.shared.settings.partitions().zip(self.shared.replicas.iter());
        replicas.filter_map(|(partition, replica)| Some((partition, &replica.config()?.epoch.primary)))
    }

    /// Estimates the heap memory of this shard, in bytes. Visits every partition.
    pub(crate) fn heap_bytes(&self) -> u64 {
        self.shared.replicas.iter().map(Replica::heap_bytes).sum::<u64>() + self.overhead_bytes()
    }

    /// Returns the heap memory that the shard needs once its evictions in progress are complete.
    pub(crate) fn memory_demand(&self) -> u64 {
        self.memory.demand() + self.overhead_bytes()
    }

    /// Returns the memory that a history takes or may take in addition to `memory_demand`.
    pub(crate) fn history_usage(&self) -> HistoryUsage {
        self.memory.history_usage()
    }

    /// Estimates the memory that eviction cannot free: the fixed cost of the partitions, and the retained replies.
    fn overhead_bytes(&self) -> u64 {
        memory::overhead_bytes(self.server.heap_bytes(), &self.shared)
    }

    /// Returns the number of partitions of which this node has or is building a replica, and which thus share
    /// `memory_demand`.
    pub(crate) fn held_replicas(&self) -> u64 {
        self.memory.held_replicas()
    }

    /// Returns the number of keys that this shard's primaries have evicted.
    pub(crate) fn evictions(&self) -> u64 {
        self.memory.evicted() + self.log_memory.evicted()
    }

    /// Returns the number of records that have expired in this shard's replicas.
    pub(crate) fn expirations(&self) -> u64 {
        self.expiry.expired()
    }

    /// Returns the number of this node's operations in flight, and the number of forwarded writes being
    /// executed.
    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> (usize, usize) {
        (self.calls.len(), self.server.executing())
    }

    /// Returns the total number of entries in the shard's queues and tables, excluding the replicas. Tests
    /// use it to detect unbounded growth.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn footprint(&self) -> usize {
        let operations = self.calls.footprint() + self.server.footprint();
        operations + self.shared.outbox.len() + self.shared.replicas.footprint() + self.shared.peers().len()
    }

    /// Checks the invariants of the shard and of all its replicas. Intended for tests, as it visits every
    /// record.
    ///
    /// # Errors
    /// Returns a description of the first violated invariant.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        if self.closed {
            return Ok(());
        }
        self.shared.replicas.check_invariants(&self.shared.settings)?;
        self.server.check_invariants()?;
        self.calls
            .check_invariants()
            .map_err(|broken| format!("operations of {}: {broken}", self.shared.settings.me))
    }

    /// Checks the invariants in debug builds, if the shard is small enough to do so after every input.
    #[inline]
    pub(super) fn debug_check(&self) {
        let entries = |replica: &Replica| {
            let store = replica.store();
            store.len() + store.tombstones() + store.log_bytes() / OVERHEAD
        };
        let replicas = &self.shared.replicas;
        if cfg!(debug_assertions) && replicas.len() <= 32 && replicas.iter().map(entries).sum::<u64>() <= 64 {
            let checked = self.check_invariants();
            debug_assert!(checked.is_ok(), "{}", checked.err().unwrap_or_default());
        }
    }
}
