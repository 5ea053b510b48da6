//! The parts of a shard that local calls, forwarded operations, expiry and eviction all work on, and the steps that
//! need several of these parts at once.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::any_replica::{InputContext, Replica};
use super::commands::{ForwardCommand, lane_for};
use super::first_epochs::FirstEpochs;
use super::loads::Loads;
use super::membership::{Membership, MembershipContext};
use super::outbox::Outbox;
use super::peers::Peers;
use super::quorum::ReadResponse;
use super::read_lease::ReadLease;
use super::replicas::Replicas;
use super::settings::Settings;
#[cfg(feature = "consensus")]
use super::strong::{Strong, Surroundings};
use super::tagged::Message;
use crate::cache::error::{Applied, CacheError};
use crate::cache::kind::CacheKind;
use crate::cache::operation::{ReadCommand, Reply, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Coverage, Mutation, Participants};
use crate::cache::store::Store;
use crate::cache::version::Version;
use crate::majority::Shortfall;
use crate::transport::Lane;
use crate::types::Peer;

/// See the [module documentation](self). Each visible field is a part that guards its own state.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) settings: Settings,
    pub(super) membership: Membership,
    pub(super) replicas: Replicas,
    pub(super) outbox: Outbox,
    pub(super) lease: ReadLease,
    pub(super) first_epochs: FirstEpochs,
    loads: Loads,
    /// A hash that differs between all nodes, and between the openings of the cache.
    pub(super) own_seed: u64,
    /// The last ID assigned to a local or forwarded operation.
    last_id: u64,
}

// Getters.
impl Shared {
    /// Creates the parts for [`CacheNode::new`](super::CacheNode::new). `now` becomes the opening number and the start
    /// of the operation IDs.
    pub(super) fn new(settings: Settings, seed: u64, now: Duration) -> Self {
        let opened = u64::try_from(now.as_micros()).unwrap_or(u64::MAX >> 4);
        let replicas = Replicas::new(&settings, now);
        #[cfg(feature = "consensus")]
        let replicas = replicas.with_strong(Strong::new(&settings, opened as u32, seed, now));
        let own_seed = xxh3_64_with_seed(settings.me.to_string().as_bytes(), seed ^ opened);
        Self {
            membership: Membership::new(&settings, opened as u32),
            replicas,
            outbox: Outbox::default(),
            lease: ReadLease::new(false),
            first_epochs: FirstEpochs::new(own_seed),
            loads: Loads::new(own_seed),
            own_seed,
            // IDs start at 16 times the opening time in microseconds. That counter grows faster than operations
            // arrive, so IDs never collide with those of an earlier opening.
            last_id: opened << 4,
            settings,
        }
    }

    #[inline]
    pub(super) fn peers(&self) -> &Peers {
        self.membership.peers()
    }

    #[inline]
    pub(super) fn participants(&self) -> &Participants {
        self.membership.participants()
    }

    #[inline]
    pub(super) fn context(&self, now: Duration) -> InputContext<'_> {
        self.replicas.context(self.settings.context(self.participants(), now))
    }

    /// Returns `true` if a new write gets a [`CallId`](crate::cache::replica::CallId). The commands of a history have
    /// IDs of their own, and a `Strong` cache repeats no write.
    #[inline]
    pub(super) fn tracks_calls(&self) -> bool {
        self.settings.kind == CacheKind::Records
            && !self.settings.is_strong()
            && !self.peers().has_older_release()
    }

    /// Returns `true` if the history's partition with this `store` keeps new messages in logs, and not as records.
    pub(super) fn has_own_storage(&self, store: &Store) -> bool {
        store.opening().is_some() || (self.participants().complete && self.peers().all_have_log_format())
    }

    /// Returns whether `replica` has all `writes`, which a read must reflect. The result is that of the worst case
    /// (lost, then not yet received, then present), with the write concerned. Returns `None` if `writes` is empty.
    pub(super) fn covers<'a>(
        &self,
        replica: &Replica,
        writes: &'a [Version],
    ) -> Option<(Coverage, &'a Version)> {
        if self.settings.rules.breaks(Mutation::TokenIgnored) {
            return writes.first().map(|write| (Coverage::Yes, write));
        }
        let rank = |coverage: &Coverage| match coverage {
            Coverage::Lost => 0,
            Coverage::NotYet => 1,
            Coverage::Yes => 2,
        };
        writes.iter().map(|write| (replica.covers(write), write)).min_by_key(|(coverage, _)| rank(coverage))
    }

    /// Like [`Self::covers`], but reports a missing write as lost if the replica is a `Strong` primary that
    /// is certain to have every acknowledged write.
    pub(super) fn covers_now<'a>(
        &self,
        replica: &Replica,
        writes: &'a [Version],
        now: Duration,
    ) -> Option<(Coverage, &'a Version)> {
        match self.covers(replica, writes)? {
            (Coverage::NotYet, write) if replica.can_prove_lost(write, self.context(now)) => {
                Some((Coverage::Lost, write))
            }
            known => Some(known),
        }
    }

    /// Returns `true` if the local primary may answer reads now. In a `Strong` cache, this requires valid
    /// leases.
    pub(super) fn may_read(&self, replica: &Replica, now: Duration) -> bool {
        replica.may_read(self.context(now))
    }

    /// Returns `true` while the primaries of a `Strong` cache delay all operations, because this node has just returned
    /// to its consensus group.
    #[inline]
    pub(super) fn is_holding(&self, now: Duration) -> bool {
        #[cfg(feature = "consensus")]
        if let Some(strong) = self.replicas.strong() {
            return strong.is_holding(now);
        }
        #[cfg(not(feature = "consensus"))]
        let _ = now;
        false
    }

    /// Executes a read on a replica, and stamps the result with the replica's last write.
    pub(super) fn read_replica(&self, replica: &Replica, read: &ReadCommand) -> Result<Reply, CacheError> {
        let outcome = read.read(replica.store(), &self.settings.config)?;
        Ok(Reply { outcome, version: replica.end().cloned() })
    }

    /// Builds this node's response to a quorum read.
    pub(super) fn local_response(
        &self,
        partition: PartitionId,
        read: &ReadCommand,
        at_least: &[Version],
    ) -> Option<ReadResponse> {
        let replica = self.replicas.of(partition)?;
        let known = replica.config();
        let result = match replica.is_active() {
            true => self.read_replica(replica, read),
            false => Err(CacheError::NotActive { partition }),
        };
        let covers = match self.covers(replica, at_least) {
            None | Some((Coverage::Yes, _)) => Some(true),
            Some((Coverage::Lost, _)) => Some(false),
            Some((Coverage::NotYet, _)) => None,
        };
        Some(ReadResponse {
            epoch: known.map(|known| known.epoch.clone()),
            owners: known.map(|known| known.owners.clone()).unwrap_or_default(),
            covers,
            end: replica.end().cloned(),
            result,
        })
    }
}

// Inputs to one part that borrow the others.
impl Shared {
    /// Returns the membership with the context for an input to it.
    pub(super) fn membership_mut(&mut self, now: Duration) -> (&mut Membership, MembershipContext<'_>) {
        let Self { settings, membership, replicas, outbox, .. } = self;
        (membership, MembershipContext { settings, replicas, outbox, now })
    }

    /// Returns the consensus state of a `Strong` cache, with the context for an input to it.
    #[cfg(feature = "consensus")]
    #[inline]
    pub(super) fn strong_mut(&mut self) -> Option<(&mut Strong, Surroundings<'_>)> {
        let Self { settings, membership, replicas, outbox, .. } = self;
        let (strong, replicas) = replicas.strong_mut()?;
        Some((strong, Surroundings { settings, membership, replicas, outbox }))
    }

    /// Passes an input to a replica, whose effects the shard executes before the current input returns.
    #[inline(always)]
    pub(super) fn with_replica<R>(
        &mut self,
        index: usize,
        now: Duration,
        input: impl FnOnce(&mut Replica, InputContext<'_>) -> R,
    ) -> Option<R> {
        let base = self.settings.context(self.membership.participants(), now);
        self.replicas.input(index, base, input)
    }

    /// Like [`Self::with_replica`], for every replica.
    pub(super) fn with_each_replica(
        &mut self,
        now: Duration,
        input: impl Fn(&mut Replica, InputContext<'_>),
    ) {
        for index in 0..self.replicas.len() {
            self.with_replica(index, now, &input);
        }
    }

    /// Lets every replica act on the participants.
    pub(super) fn notify_replicas(&mut self, now: Duration) {
        let base = self.settings.context(self.membership.participants(), now);
        self.replicas.handle_members(base);
    }

    /// Queues a message for `to`, adapted to that peer's clock by [`Outbox::send`].
    #[inline(always)]
    pub(super) fn send(&mut self, to: Peer, lane: Lane, message: impl Into<Message>) {
        self.outbox.send(to, lane, message);
    }
}

// Steps of an operation.
impl Shared {
    /// Returns a new ID for an operation, by which peers and local replicas refer to it.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Tells the local replica, if it is the primary, to catch up `owner`.
    pub(super) fn catch_up(&mut self, partition: PartitionId, owner: &Peer, now: Duration) {
        if let Some(index) = self.replicas.index_of(partition) {
            self.with_replica(index, now, |replica, context| replica.probe_owner(owner, context));
        }
    }

    /// Sends a command to a peer, on the lane for its size.
    pub(super) fn send_command(&mut self, to: Peer, forward: ForwardCommand) {
        let lane = lane_for(forward.command.wire_len());
        self.send(to, lane, forward.into_message());
    }

    /// Prepares a write that the local primary is about to execute: checks it against the running loads, and gives a
    /// history's log command the facts about the cluster that it needs.
    ///
    /// # Errors
    /// [`CacheError::NotActive`] for a log command while the other side of a split may still have to be
    /// merged. A read would report that side's messages as lost, and an append would discard them.
    pub(super) fn prepare_write(
        &mut self,
        index: usize,
        write: &mut WriteCommand,
        now: Duration,
    ) -> Result<(), CacheError> {
        self.fence_loads(self.replicas.partition_at(index), write);
        if !matches!(write, WriteCommand::LegacyLog(_) | WriteCommand::Log(_)) {
            return Ok(());
        }
        let Some(replica) = self.replicas.get(index) else { return Ok(()) };
        let participants = self.participants();
        // A returning owner is first unknown, then unreachable, then asked for its position, and then merged.
        let mut wanted = self.replicas.wanted_at(index).iter();
        let has_streams =
            participants.complete && wanted.all(|peer| *peer == self.settings.me || self.peers().is_up(peer));
        if !has_streams || replica.awaits_position() || replica.is_merging() {
            return Err(CacheError::NotActive { partition: self.replicas.partition_at(index) });
        }
        let is_minority = participants.side.shortfall_in_cache.is_some();
        let is_half = |shortfall: Shortfall| 2 * shortfall.present == participants.side.voters.len();
        let stands_alone =
            !self.membership.is_any_absent() || participants.side.shortfall_in_cache.is_some_and(is_half);
        let has_own_storage = self.has_own_storage(replica.store());
        if !has_own_storage && !write.convert_for_records(&self.settings.config) {
            return Err(CacheError::NotActive { partition: self.replicas.partition_at(index) });
        }
        if let WriteCommand::Log(command) = write {
            command.may_be_outdated = is_minority && !stands_alone;
        }
        let WriteCommand::LegacyLog(log) = write else { return Ok(()) };
        log.has_own_storage = has_own_storage;
        log.serving = replica.serving().cloned();
        if let Some(serving) = &log.serving {
            log.first_epoch = self.first_epochs.of(&log.log, serving, now);
        }
        log.in_minority = if is_minority { Some(self.replicas.partition_at(index)) } else { None };
        log.stands_alone = stands_alone;
        log.nodes = if self.settings.config.expected_nodes.is_some() || self.settings.config.needs_majority()
        {
            // Only one side commits, and it has the later epoch.
            0
        } else if self.membership.is_any_absent() || replica.has_replicated_epoch(&self.settings.me) {
            participants.live.len()
        } else {
            // This primary may have been paused and replaced. Its successor would not know this epoch, and so would not
            // delete the head written in it. Counting only one node makes that head lose the merge.
            1
        };
        Ok(())
    }

    /// Checks the error with which the local primary has refused a write that began at `start`. An increment that does
    /// not fit its counter reports the stored value, which no other owner has confirmed, so that needs the lease.
    pub(super) fn confirm_refusal(&mut self, index: usize, error: CacheError, start: Duration) -> CacheError {
        if matches!(error, CacheError::Term(_)) && !self.lease.admit(start) {
            return CacheError::NotActive { partition: self.replicas.partition_at(index) };
        }
        error
    }

    /// Checks the result of a write that the local primary has committed.
    ///
    /// A log command that waited through a change of owners may have waited through a split, unless the change was
    /// orderly, and would then lose in the merge. Its caller repeats it instead, which is safe.
    pub(super) fn confirm_write(
        &self,
        partition: PartitionId,
        result: Result<Reply, CacheError>,
    ) -> Result<Reply, CacheError> {
        let reply = result?;
        if self.settings.kind != CacheKind::Logs {
            return Ok(reply);
        }
        let Some(replica) = self.replicas.of(partition) else { return Ok(reply) };
        let written_in = reply.version.as_ref().map(|version| &version.epoch);
        let is_current = written_in == replica.config().map(|config| &config.epoch);
        if is_current || written_in.is_some_and(|epoch| replica.is_orderly_since(epoch)) {
            return Ok(reply);
        }
        Err(CacheError::Timeout { applied: Applied::Unknown })
    }

    /// Checks a write that the local primary is about to execute against the running loads. A `Fill` loses its record
    /// if its load has been invalidated. Any other write invalidates the loads of the keys that it may concern.
    fn fence_loads(&mut self, partition: PartitionId, write: &mut WriteCommand) {
        let WriteCommand::Fill(fill) = write else {
            if !self.settings.rules.breaks(Mutation::InvalidationIgnored) {
                self.loads.invalidate(partition, write, &self.settings.config);
            }
            return;
        };
        let epoch = self.replicas.of(partition).and_then(Replica::serving);
        if !self.loads.is_fence_valid(partition, &fill.swap.key, fill.fence, epoch) {
            fill.swap.new = None;
        }
    }

    /// Grants, renews or releases the right to load a key, if `read` asks for that and the replica at `index` is the
    /// primary. Puts the answer in `result`.
    #[inline]
    pub(super) fn apply_load_request(
        &mut self,
        index: usize,
        partition: PartitionId,
        read: &ReadCommand,
        result: &mut Result<Reply, CacheError>,
        now: Duration,
    ) {
        if let Ok(reply) = result
            && let Some(epoch) = self.replicas.get(index).and_then(Replica::serving)
        {
            self.loads.handle_read(partition, epoch, read, &mut reply.outcome, now);
        }
    }

    /// Invalidates all running loads of a partition.
    pub(super) fn invalidate_loads(&mut self, partition: PartitionId) {
        self.loads.invalidate_if(partition, |_| true);
    }
}
