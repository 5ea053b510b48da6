//! Read-only reports of a shard: partition status, readiness, drain progress and invariant checks.

use std::time::Duration;

use crate::cache::config::WriteMode;
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Config, OwnerState};
use crate::cache::store::Store;
use crate::types::Peer;
use crate::wire::capabilities::Capability;

use super::CacheNode;
use super::any_replica::Replica;
use super::effect::{PartitionStatus, Readiness};
use super::peers::Support;
use super::reply_cache::ReplyCache;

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

impl CacheNode {
    /// Returns this node's view of a partition. A partition of another shard is reported as `Absent`.
    pub fn status(&self, partition: PartitionId) -> PartitionStatus {
        let index = self.index_of(partition);
        let replica = index.and_then(|index| self.replicas.get(index));
        let known = replica.and_then(Replica::config);
        let state = replica.map_or(OwnerState::Absent, Replica::state);
        let held = replica.filter(|_| state != OwnerState::Absent).map(Replica::store);
        let serving = replica.is_some_and(|replica| replica.serving().is_some());
        let behind = replica.and_then(Replica::lagging_owners);
        PartitionStatus {
            partition,
            state,
            serving,
            epoch: known.map(|known| known.epoch.clone()),
            primary: known.map(|known| known.epoch.primary.clone()),
            owners: known.map(|known| known.owners.clone()).unwrap_or_default(),
            wanted: index.and_then(|index| self.wanted.get(index)).cloned().unwrap_or_default(),
            records: held.map_or(0, Store::len),
            bytes: held.map_or(0, Store::bytes),
            lag: behind.as_ref().map(|behind| behind.iter().map(|(_, writes)| *writes).max().unwrap_or(0)),
            behind: behind.into_iter().flatten().map(|(peer, _)| peer).collect(),
        }
    }

    /// Reports whether every partition has a primary and its full number of owners. Visits every partition of
    /// the shard.
    pub fn readiness(&self) -> Readiness {
        self.readiness_without(&[])
    }

    /// Like [`CacheNode::readiness`], but does not count the replicas on the `suspect` peers, whose links are
    /// up but silent.
    ///
    /// Suspicion affects only this report. Requests to those peers wait until the peers respond or leave the
    /// view.
    pub fn readiness_without(&self, suspect: &[Peer]) -> Readiness {
        let mut readiness = Readiness {
            unknown: self.peers.unknown().cloned().collect(),
            differs: self.peers.differing().cloned().collect(),
            suspect: suspect.iter().filter(|peer| self.peers.takes_part(peer)).cloned().collect(),
            nodes: u32::try_from(self.peers.participants().count()).unwrap_or(u32::MAX),
            ..Readiness::default()
        };
        for (index, partition) in self.shard.partitions(self.config.partitions).enumerate() {
            readiness.partitions += 1;
            let (Some(replica), Some(wanted)) = (self.replicas.get(index), self.wanted.get(index)) else {
                continue;
            };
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
        let of = |(replica, wanted): (&Replica, &Vec<Peer>)| match self
            .served_config(replica, suspect)
            .filter(|known| self.is_writable(known, suspect))
        {
            Some(known) if self.is_complete(replica, known, wanted, suspect) => Availability::Complete,
            Some(_) => Availability::Degraded,
            None => Availability::Unavailable,
        };
        self.shard
            .partitions(self.config.partitions)
            .zip(self.replicas.iter().zip(&self.wanted).map(of))
            .collect()
    }

    /// Returns the number of partitions none of whose owners is a participant on this side.
    pub(crate) fn partitions_without_owners(&self) -> usize {
        let configs = self.replicas.iter().filter_map(Replica::config);
        configs.filter(|known| !known.owners.iter().any(|owner| self.members.live.contains(owner))).count()
    }

    /// Returns `false` if a served partition has too few owners, or the cache too few nodes, to confirm a write.
    fn is_writable(&self, known: &Config, suspect: &[Peer]) -> bool {
        let (config, owners) = (&self.config, known.owners.len());
        let reachable = known.owners.iter().filter(|owner| self.is_reachable(owner, suspect)).count();
        // A write outlasts the removal of the other owners, where that is possible.
        let can_commit = match config.write_mode {
            WriteMode::Async => true,
            WriteMode::Sync => {
                2 * reachable >= owners && 2 * self.members.live.len() > config.expected_nodes.unwrap_or(0)
            }
            WriteMode::Strong => reachable == owners || self.may_change_owners(),
        };
        let is_outside = config.require_majority && self.members.outside.is_some();
        can_commit && reachable >= config.min_copies && !is_outside && self.outvoted.is_none()
    }

    fn is_reachable(&self, peer: &Peer, suspect: &[Peer]) -> bool {
        *peer == self.me || (self.members.up.contains(peer) && !suspect.contains(peer))
    }

    /// Returns the partition's config if it has a reachable primary.
    fn served_config<'a>(&self, replica: &'a Replica, suspect: &[Peer]) -> Option<&'a Config> {
        let serves = |primary: &Peer| match *primary == self.me {
            true => replica.serving().is_some(),
            false => self.members.live.contains(primary) && self.is_reachable(primary, suspect),
        };
        replica.config().filter(|known| serves(&known.epoch.primary))
    }

    /// Returns `true` if a served partition has its full number of reachable owners.
    fn is_complete(&self, replica: &Replica, known: &Config, wanted: &[Peer], suspect: &[Peer]) -> bool {
        let in_step = (replica.is_active() || !known.owners.contains(&self.me)) && !replica.is_merging();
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
        let may_take_over =
            !self.members.complete || now < self.members_changed_at.saturating_add(TAKEOVER_TIME);
        let may_change_owners = self.may_change_owners();
        let is_moving = |(replica, wanted): &(&Replica, &Vec<Peer>)| {
            let is_placed = self.served_config(replica, &[]).is_some_and(|known| {
                // The ends of a broken link place the partitions by other rings, and may have too few nodes for a copy.
                if self.side.joined_in_dispute {
                    let has_copy = replica.is_active() && known.owners.contains(&self.me);
                    return has_copy || (!wanted.contains(&self.me) && known.owners.len() >= wanted.len());
                }
                known.owners.len() == wanted.len()
                    && wanted.iter().all(|peer| known.owners.contains(peer))
                    && self.is_complete(replica, known, wanted, &[])
            });
            let has_owners = |known: &Config| known.owners.iter().all(|it| self.members.live.contains(it));
            !is_placed && (may_take_over || (may_change_owners && replica.config().is_some_and(has_owners)))
        };
        self.replicas.iter().zip(&self.wanted).filter(is_moving).count()
    }

    /// Returns `false` if a change of owners needs a majority that is not present.
    fn may_change_owners(&self) -> bool {
        #[cfg(feature = "consensus")]
        if let Some(consensus) = self.strong.as_ref().map(|strong| strong.consensus()) {
            let (present, majority) = consensus.quorum();
            return consensus.is_viable() && present >= majority;
        }
        !self.config.require_majority || self.members.outside.is_none()
    }

    /// Returns `true` if the shard is closed, or has nothing left to hand over after [`CacheNode::drain`].
    ///
    /// A node that holds records but has no peer to take them is not drained. The caller decides how long to
    /// wait for one.
    pub fn is_drained(&self) -> bool {
        let taker = self.has_taker();
        #[cfg(feature = "consensus")]
        if self.draining && !self.closed && self.is_needed_as_voter(taker) {
            return false;
        }
        let done = |replica: &Replica| {
            replica.state() == OwnerState::Absent || (!taker && replica.store().is_empty())
        };
        // A peer that has just returned is about to merge them.
        let may_merge = || !self.members.complete && self.has_unmerged_deletes();
        self.closed
            || (self.draining
                && self.replicas.iter().all(done)
                && !self.is_needed_for_majority()
                && !self.stable.delays_drain()
                && !may_merge())
    }

    /// Returns `true` if this node is the last of a minority, and has tombstones that the other side may lack.
    pub(crate) fn has_unmerged_deletes(&self) -> bool {
        let has_deletes =
            |store: &Store| store.spares_deletes() && (store.tombstones() > 0 || store.floor().is_some());
        !self.closed && !self.has_taker() && self.replicas.iter().map(Replica::store).any(has_deletes)
    }

    /// Returns `true` if this node is draining and holds records that no peer can take: every member of the
    /// view has announced its status, and all participants are draining.
    pub fn has_no_taker(&self) -> bool {
        let keeps = |replica: &Replica| replica.state() != OwnerState::Absent && !replica.store().is_empty();
        let no_peers = self.draining && self.members.complete && !self.has_taker();
        !self.closed && no_peers && self.replicas.iter().any(keeps)
    }

    /// Returns `true` if another participant is not draining.
    fn has_taker(&self) -> bool {
        let stays = |peer: &Peer| !self.members.draining.contains(peer) && *peer != self.me;
        self.members.live.iter().any(stays)
    }

    /// Returns `false` if no peer can rely on this opening of the cache, and it has not served as a cluster of
    /// its own: it has met only peers with other options, or has not started any partition.
    pub(crate) fn took_part(&self) -> bool {
        let started = self.replicas.iter().any(|replica| replica.config().is_some());
        self.peers.met_participant || (started && !self.peers.met_mismatch)
    }

    /// Returns the participants that lack a capability or have not answered.
    pub(crate) fn support(&self, capability: Capability) -> Support {
        self.peers.support(capability)
    }

    /// Returns the number of this node's operations in flight, and the number of forwarded writes being
    /// executed.
    pub fn in_flight(&self) -> (usize, usize) {
        (self.pending.len(), self.forwarded_writes.len())
    }

    /// Returns the total number of entries in the shard's queues and tables, excluding the replicas. Tests
    /// use it to detect unbounded growth.
    pub fn footprint(&self) -> usize {
        let remembered: usize = self.reply_caches.values().map(ReplyCache::len).sum();
        let calls = self.pending.len() + self.forwarded_writes.len() + self.ready.len() + remembered;
        #[cfg(feature = "consensus")]
        let calls = calls + self.strong.as_ref().map_or(0, |strong| strong.len());
        calls + self.effects.len() + self.alarms.len() + self.peers.len()
    }

    /// Checks the invariants of the shard and of all its replicas. Intended for tests, as it visits every
    /// record.
    ///
    /// # Errors
    /// Returns a description of the first violated invariant.
    pub fn check_invariants(&self) -> Result<(), String> {
        if self.closed {
            return Ok(());
        }
        for (index, partition) in self.shard.partitions(self.config.partitions).enumerate() {
            let Some(replica) = self.replicas.get(index) else {
                return Err(format!("partition {partition} has no replica"));
            };
            let sound = replica.check_invariants();
            sound.map_err(|broken| format!("partition {partition} of {}: {broken}", self.me))?;
            let alarm = self.alarm_of.get(index).copied().flatten();
            if replica.poll_timeout().is_some_and(|wanted| alarm.is_none_or(|at| at > wanted)) {
                return Err(format!("late timer for partition {partition} on {}", self.me));
            }
        }
        let executing: usize = self.reply_caches.values().map(ReplyCache::executing).sum();
        if executing != self.forwarded_writes.len() {
            return Err(format!(
                "{} forwarded writes but {executing} deduplication entries",
                self.forwarded_writes.len()
            ));
        }
        self.pending.check().map_err(|broken| format!("operations of {}: {broken}", self.me))
    }

    /// Checks the invariants in debug builds, if the shard is small enough to do so after every input.
    #[inline]
    pub(super) fn debug_check(&self) {
        #[cfg(debug_assertions)]
        let entries = |replica: &Replica| replica.store().len() + replica.store().tombstones();
        #[cfg(debug_assertions)]
        if self.replicas.len() <= 32 && self.replicas.iter().map(entries).sum::<u64>() <= 64 {
            let checked = self.check_invariants();
            debug_assert!(checked.is_ok(), "{}", checked.err().unwrap_or_default());
        }
    }
}
