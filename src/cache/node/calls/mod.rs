//! The origin's side of an operation: routing, retries with backoff, and the final result.
//!
//! The origin follows redirects to the primary, and otherwise retries with jittered exponential backoff until
//! the deadline. [`pending`] has the state diagram.
//!
//! # Invariants
//! * A write that may have been executed is never reported as [`Applied::No`].
//! * A rejection counts only for the send attempt that it answers.
//!
//! # Reads from other replicas
//! `Local` and `Quorum` reads fall back to the primary if the replica that was read lacks one of the session's writes.
//! A quorum read also triggers read repair. The repair always goes through the primary's log; the reader never writes
//! to a replica.
//!
//! A `Local` read also defers to the primary if the replica is behind this node's last write to the partition.
//! Unlike with a session, the primary's answer is then final, even if that write was lost.

use std::collections::BTreeSet;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::any_replica::Replica;
use super::commands::ForwardCommand;
use super::effect::CacheEffect;
use super::message::CacheMessage;
use super::quorum::{Quorum, ReadResponse, Verdict};
use super::read_lease::needs_lease;
use super::shared::Shared;
use crate::cache::config::ReadMode;
use crate::cache::error::{Applied, CacheError};
use crate::cache::operation::{Command, Options, Reply};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Coverage, Mutation, Writer, check_majority};
use crate::cache::version::{Epoch, Version};
use crate::transport::Lane;
use crate::types::Peer;

mod doubts;
mod open_calls;
mod own_writes;
mod pending;

use doubts::{AttemptExpiry, Clearance, InDoubtWrite};
use open_calls::OpenCalls;
use own_writes::OwnWrites;
use pending::{LastSend, Pending, PendingTable, State};

/// The base of the exponential backoff. A state change of the partition usually ends the wait earlier.
const BASE_BACKOFF: Duration = Duration::from_millis(2);
/// The upper bound of the backoff.
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Returns `true` if the node did not execute the operation, but another node or a later attempt might.
fn is_misdirected(error: &CacheError) -> bool {
    matches!(
        error,
        CacheError::WrongOwner { .. }
            | CacheError::NotActive { .. }
            | CacheError::StaleEpoch { .. }
            | CacheError::Draining
            | CacheError::Stopped
    )
}

/// The operations that have started on this node, and have not finished.
#[derive(Debug)]
pub(super) struct Calls {
    pending: PendingTable,
    /// The pending operations to attempt before the current input returns.
    ready: BTreeSet<u64>,
    own_writes: OwnWrites,
    open_calls: OpenCalls,
    /// Determines the jitter of the backoff.
    seed: u64,
}

// Getters.
impl Calls {
    pub(super) fn new(shared: &Shared, seed: u64) -> Self {
        let partitions = shared.replicas.len();
        Self {
            pending: PendingTable::default(),
            ready: BTreeSet::new(),
            own_writes: OwnWrites::new(partitions),
            open_calls: OpenCalls::new(partitions, shared.own_seed),
            seed,
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Returns the number of entries in all tables.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn footprint(&self) -> usize {
        self.pending.len() + self.ready.len()
    }

    /// Returns the partition of an operation, or `None` if `id` is not a pending operation of this node.
    #[inline]
    pub(super) fn partition_of(&self, id: u64) -> Option<PartitionId> {
        self.pending.get(id).map(|pending| pending.partition)
    }

    /// Returns this node's last write to a partition.
    #[inline]
    pub(super) fn own_write(&self, partition: PartitionId, shared: &Shared) -> Option<&Version> {
        self.own_writes.latest(partition, &shared.replicas)
    }

    /// Returns the request ID and the send count of an operation, if it awaits the response of a peer.
    #[cfg(test)]
    pub(super) fn forwarded(&self, ticket: u64) -> Option<(u64, u32)> {
        let request = self.pending.id_of(ticket)?;
        let pending = self.pending.get(request)?;
        matches!(pending.state, State::Sent { .. }).then_some((request, pending.send_count))
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.pending.next_wake()
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let tracked = self.pending.tracked().len();
        if tracked != self.open_calls.len() {
            return Err(format!(
                "{tracked} calls are tracked, but {} are listed as open",
                self.open_calls.len()
            ));
        }
        self.pending.check()
    }
}

// Starting and finishing.
impl Calls {
    /// Starts an operation, or fails it at once if it is invalid or the shard has too many.
    pub(super) fn begin(
        &mut self,
        ticket: u64,
        partition: PartitionId,
        mut operation: Command,
        options: Options,
        now: Duration,
        shared: &mut Shared,
    ) {
        if let Command::Write(write) = &mut operation
            && !shared.peers().has_log_format()
            && !write.convert_for_records(&shared.settings.config)
        {
            let error = shared.peers().lack_of_log_format(partition);
            shared.outbox.push(CacheEffect::Done { ticket, result: Err(error) });
            return;
        }
        if let Err(error) = self.admit(partition, &operation, &options, now, shared) {
            shared.outbox.push(CacheEffect::Done { ticket, result: Err(error) });
            return;
        }
        let id = shared.next_id();
        let mut pending = Box::new(Pending::new(ticket, partition, operation, options, now));
        if !pending.is_write() && pending.options.read_mode == ReadMode::Local {
            pending.own_write = self.own_write(partition, shared).cloned();
        }
        if pending.is_write()
            && shared.tracks_calls()
            && let Some(index) = shared.replicas.index_of(partition)
        {
            pending.call_number = Some(id);
            self.open_calls.open(index, id);
        }
        self.pending.insert(id, pending);
        self.attempt(id, now, shared);
        self.pending.wait(id);
    }

    /// Checks whether a new operation may start.
    fn admit(
        &self,
        partition: PartitionId,
        operation: &Command,
        options: &Options,
        now: Duration,
        shared: &Shared,
    ) -> Result<(), CacheError> {
        if shared.replicas.index_of(partition).is_none() {
            return Err(CacheError::WrongOwner { partition, primary: None, epoch: None });
        }
        operation.check(&shared.settings.config, partition)?;
        // Check the size even for a local operation, so that its validity does not depend on where it starts.
        shared.settings.check_size("the operation in bytes", operation.wire_len())?;
        if options.deadline <= now {
            return Err(CacheError::Timeout { applied: Applied::No });
        }
        // Each shard allows the full limit, since all operations may address one key. The driver enforces the
        // limit across shards.
        if self.pending.len() >= shared.settings.config.max_pending {
            return Err(CacheError::Busy);
        }
        Ok(())
    }

    /// Removes an operation and reports `result` to the caller unchanged. See [`Self::finish_reconciled`].
    fn finish(&mut self, id: u64, result: Result<Reply, CacheError>, shared: &mut Shared) {
        if let Some(mut pending) = self.pending.remove(id) {
            self.ready.remove(&id);
            pending.stop_tracking(&mut self.open_calls, shared);
            self.own_writes.record(&pending, &result, &shared.replicas);
            shared.outbox.push(CacheEffect::Done { ticket: pending.ticket, result });
        }
    }

    /// Removes an operation without reporting a result.
    pub(super) fn abandon(&mut self, ticket: u64, shared: &mut Shared) {
        let Some(id) = self.pending.id_of(ticket) else { return };
        let Some(mut pending) = self.pending.remove(id) else { return };
        self.ready.remove(&id);
        pending.stop_tracking(&mut self.open_calls, shared);
        if matches!(pending.state, State::AtReplica) {
            shared.replicas.forget_write(pending.partition, id);
        }
    }

    /// Fails all pending operations because the cache is closing.
    pub(super) fn fail_all(&mut self, shared: &mut Shared) {
        self.ready.clear();
        for id in self.pending.ids() {
            let is_unknown = self.pending.get(id).is_some_and(Pending::may_have_written);
            let error = if is_unknown { CacheError::Interrupted } else { CacheError::Stopped };
            self.finish(id, Err(error), shared);
        }
    }

    /// Stops tracking the pending calls, because a node of release 0.2.0 has connected. It may get a replica, and would
    /// not pass their results on. A call that needs its ID for the current attempt fails.
    pub(super) fn stop_tracking(&mut self, shared: &mut Shared) {
        for id in self.pending.tracked() {
            let Some(pending) = self.pending.get_mut(id) else { continue };
            pending.stop_tracking(&mut self.open_calls, shared);
            if pending.doubts.is_repeated() && !pending.is_repeatable(shared) {
                if matches!(pending.state, State::AtReplica) {
                    shared.replicas.forget_write(pending.partition, id);
                }
                self.finish(id, Err(CacheError::Timeout { applied: Applied::Unknown }), shared);
            }
        }
    }

    /// Handles the operations' expired timers.
    pub(super) fn handle_timeout(&mut self, now: Duration, shared: &mut Shared) {
        for id in self.pending.due(now) {
            self.handle_wake(id, now, shared);
        }
    }

    /// Handles an operation's timer: retries it after its backoff, or fails it at its deadline.
    fn handle_wake(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        if now < pending.options.deadline {
            self.ready.insert(id);
            return;
        }
        let error = match pending.deadline_error() {
            CacheError::NotActive { .. } if pending.is_write() && shared.membership.is_sole_opener() => {
                CacheError::NoReplica
            }
            error => error,
        };
        #[cfg(feature = "consensus")]
        let error = match shared.replicas.strong() {
            Some(strong) => strong.explain(error),
            None => error,
        };
        if matches!(pending.state, State::AtReplica) {
            shared.replicas.forget_write(pending.partition, id);
        }
        self.finish(id, Err(error), shared);
    }

    /// Finishes an operation with a result that accounts for its earlier attempts; see [`Pending::reconcile`].
    fn finish_reconciled(&mut self, id: u64, result: Result<Reply, CacheError>, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let result = pending.reconcile(result, &shared.settings);
        self.finish(id, result, shared);
    }
}

// Routing and retrying.
impl Calls {
    /// Makes all waiting operations ready, because a change may have unblocked them.
    pub(super) fn retry_all(&mut self) {
        self.ready.extend(self.pending.waiting());
    }

    /// Like [`Self::retry_all`], for one partition.
    pub(super) fn retry_partition(&mut self, partition: PartitionId) {
        self.ready.extend(self.pending.waiting_for(partition));
    }

    /// Returns the next operation to [attempt](Self::attempt).
    #[inline]
    pub(super) fn pop_ready(&mut self) -> Option<u64> {
        self.ready.pop_first()
    }

    /// Attempts an operation, if it is in the `Waiting` state.
    pub(super) fn attempt(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        if !matches!(pending.state, State::Waiting) {
            return;
        }
        pending.attempts = pending.attempts.saturating_add(1);
        // This node's options disagree with the majority's, so it does not share their data. An empty result
        // would be misleading.
        if let Some(error) = shared.membership.outvoted() {
            let error = error.clone();
            self.finish_reconciled(id, Err(error), shared);
            return;
        }
        let is_write = pending.is_write();
        let read_mode = pending.options.read_mode;
        let promises_latest = is_write || (read_mode != ReadMode::Local && !shared.settings.is_strong());
        if promises_latest && let Err(error) = check_majority(shared.context(now).base) {
            self.finish_reconciled(id, Err(error), shared);
            return;
        }
        match read_mode {
            _ if is_write => self.attempt_primary(id, now, shared),
            // The primary of a `Strong` cache has every committed write, so no quorum is needed.
            ReadMode::Quorum if shared.settings.is_strong() => self.attempt_primary(id, now, shared),
            ReadMode::Quorum => self.attempt_quorum(id, now, shared),
            ReadMode::Local => self.attempt_local(id, now, shared),
            ReadMode::Primary => self.attempt_primary(id, now, shared),
        }
    }

    /// Returns an operation to `Waiting` until its partition changes or its backoff expires. `why` is
    /// reported if the deadline expires first.
    fn back_off(&mut self, id: u64, why: CacheError, now: Duration) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        let longest = (BASE_BACKOFF * (1 << pending.attempts.min(10))).min(MAX_BACKOFF);
        // Jitter between 50% and 100%, so that operations rejected together do not retry together.
        let jitter = xxh3_64_with_seed(&id.to_le_bytes(), self.seed ^ u64::from(pending.attempts)) % 1024;
        let delay = longest / 2 + longest * u32::try_from(jitter).unwrap_or(0) / 2048;
        pending.last_error = Some(why);
        let mut wake = now.saturating_add(delay);
        // A retry that is still in flight at the deadline would hide `why`, and leave a write's outcome unknown.
        if pending.send_count > 0 && wake.saturating_add(delay / 4) > pending.options.deadline {
            wake = wake.max(pending.options.deadline);
        }
        self.pending.enter(id, State::Waiting, Some(wake));
    }

    /// Executes an operation locally if this node is the primary, and otherwise forwards it.
    fn attempt_primary(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let partition = pending.partition;
        let Some(replica) = shared.replicas.of(partition) else { return };
        if replica.serving().is_some() {
            let Options { write_mode, read_mode, .. } = pending.options;
            let lacks_lease = needs_lease(&pending.operation, write_mode, read_mode)
                && !shared.lease.admit(pending.started_at);
            if lacks_lease || shared.is_holding(now) {
                self.back_off(id, CacheError::NotActive { partition }, now);
            } else {
                self.execute(id, now, shared);
            }
            return;
        }
        if replica.is_pausing(&pending.operation, None, shared.context(now).base) {
            // Any other node would only redirect it to this one.
            self.back_off(id, CacheError::NotActive { partition }, now);
            return;
        }
        if pending.last_error.is_some() && now >= pending.options.deadline {
            // No response could arrive, and the timeout would hide the known cause.
            return;
        }
        let Some(target) = choose_target(pending, replica, shared) else {
            let why = no_target_error(partition, replica, shared);
            self.back_off(id, why, now);
            return;
        };
        let Some(opening) = shared.peers().opening_of(&target) else { return };
        match pending.may_send(Some((&target, opening)), replica, now, shared) {
            Clearance::Denied => self.wait_in_doubt(id, now, shared),
            clearance => self.forward(id, target, opening, clearance == Clearance::Resend, now, shared),
        }
    }

    /// Sends an operation to a peer. `again` marks it as a resend that the peer must deduplicate.
    fn forward(&mut self, id: u64, to: Peer, opening: u32, again: bool, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        let partition = pending.partition;
        let AttemptExpiry { repeatable_from, expires_us } = pending.expiry_of(&to, now, shared);
        pending.begin_attempt(again);
        pending.send_count = pending.send_count.saturating_add(1);
        let command = pending.operation.clone();
        let options = pending.forward_options(now, again);
        let call = pending.tracked_call(&self.open_calls, shared);
        let remote_deadline = now.saturating_add(Duration::from_millis(options.patience_ms.into()));
        pending.last_send = LastSend { at: now, expires: repeatable_from, remote_deadline };
        let epoch = match pending.redirects.take_hint() {
            Some(hint) if hint.peer == to => hint.epoch,
            _ => known_epoch(partition, &to, shared),
        };
        pending.redirects.record_try(epoch.as_ref());
        self.pending.enter(id, State::Sent { to: to.clone(), opening, epoch: epoch.clone() }, None);
        // A guess or a hint may lead to a primary that does not know of its successor, as when a split heals.
        let latest = shared.replicas.of(partition).and_then(Replica::config).map(|config| &config.epoch);
        let epoch = if epoch.as_ref() < latest { latest.cloned() } else { epoch };
        let forward = ForwardCommand { request: id, partition, command, options, epoch, expires_us, call };
        shared.send_command(to, forward);
    }

    /// Executes an operation on the local replica, which is the serving primary.
    fn execute(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(index) = shared.replicas.index_of(pending.partition) else { return };
        let Some(replica) = shared.replicas.get(index) else { return };
        if let Command::Read(read) = &pending.operation {
            if !shared.may_read(replica, now) {
                let partition = pending.partition;
                self.back_off(id, CacheError::NotActive { partition }, now);
                return;
            }
            match shared.covers_now(replica, &pending.options.at_least, now) {
                None | Some((Coverage::Yes, _)) => {
                    let mut result = shared.read_replica(replica, read);
                    shared.apply_load_request(index, pending.partition, read, &mut result, now);
                    self.finish(id, result, shared);
                }
                Some((Coverage::Lost, version)) => {
                    let partition = pending.partition;
                    let version = version.clone();
                    self.finish(id, Err(CacheError::WriteLost { partition, version }), shared);
                }
                // This primary lacks the session's write, so it may have been superseded. Retry, and report
                // the write as lost if that persists until the deadline.
                Some((Coverage::NotYet, version)) => {
                    let partition = pending.partition;
                    let version = version.clone();
                    self.back_off(id, CacheError::WriteLost { partition, version }, now);
                }
            }
            return;
        }
        if pending.may_send(None, replica, now, shared) == Clearance::Denied {
            self.wait_in_doubt(id, now, shared);
            return;
        }
        self.write_locally(id, index, now, shared);
    }

    /// Starts a write on the local primary, the replica at `index`.
    fn write_locally(&mut self, id: u64, index: usize, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        pending.begin_attempt(false);
        let Command::Write(mut op) = pending.operation.clone() else { return };
        let Options { write_mode: mode, deadline, .. } = pending.options;
        let writer =
            Writer { ticket: id, mode, deadline, call: pending.tracked_call(&self.open_calls, shared) };
        let started_at = pending.started_at;
        if let Err(error) = shared.prepare_write(index, &mut op, now) {
            return self.handle_refusal(id, error, now, shared);
        }
        let begun = shared.with_replica(index, now, |replica, context| replica.write(op, writer, context));
        let Some(begun) = begun else { return };
        match begun {
            Ok(Some(reply)) => self.finish_reconciled(id, Ok(reply), shared),
            Ok(None) => self.pending.enter(id, State::AtReplica, None),
            Err(error) => {
                let error = shared.confirm_refusal(index, error, started_at);
                self.handle_refusal(id, error, now, shared);
            }
        }
    }

    /// Handles a write in doubt that cannot be sent now: waits until the doubted peer is reachable or the lost attempt
    /// has expired, or fails the write if that is pointless.
    fn wait_in_doubt(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(replica) = shared.replicas.of(pending.partition) else { return };
        let Some(doubt) = pending.doubts.current() else { return };
        let partition = pending.partition;
        let node = doubt.peer.node.clone();
        let error = CacheError::Unreachable { partition, node, applied: Applied::Unknown };
        if doubt.is_unresolvable(replica, shared) && !pending.is_repeatable(shared) {
            self.finish(id, Err(error), shared);
        } else {
            self.back_off(id, error, now);
        }
    }
}

// Responses.
impl Calls {
    /// Handles a peer's response to the send attempt `attempt` of a forwarded operation.
    pub(super) fn handle_answer(
        &mut self,
        from: &Peer,
        request: u64,
        attempt: u32,
        result: Result<Reply, CacheError>,
        now: Duration,
        shared: &mut Shared,
    ) {
        let Some(pending) = self.pending.get(request) else { return };
        let current = attempt == pending.send_count;
        match &pending.state {
            State::Sent { to, .. } if to == from => {}
            State::Sent { .. } | State::Waiting | State::AtReplica | State::Quorum(_) => return,
        }
        match result {
            // This rejects an earlier attempt. The current attempt may still be executed and gets its own
            // response.
            Err(error) if error.applied() == Applied::No && !current => {}
            Err(error) if error.applied() == Applied::No => self.handle_refusal(request, error, now, shared),
            Err(error) if self.may_repeat(request, &error, now, shared) => {
                self.repeat(request, error, now, shared)
            }
            Ok(reply)
                if pending.options.read_mode == ReadMode::Local && reply.version < pending.own_write =>
            {
                self.retry_at_primary(request, now);
            }
            other => self.finish_reconciled(request, other, shared),
        }
    }

    /// Handles a `Forward` that the driver dropped because the send queue was full.
    pub(super) fn not_sent(&mut self, to: &Peer, request: u64, now: Duration, shared: &mut Shared) {
        let sent = |pending: &Pending| matches!(&pending.state, State::Sent { to: peer, .. } if peer == to);
        if self.pending.get(request).is_some_and(sent) {
            // An earlier attempt may have arrived, so `finish_reconciled` must preserve any doubt.
            self.finish_reconciled(request, Err(CacheError::Busy), shared);
        }
        // In a quorum read, count the owner as having responded with an error.
        let result = Err(CacheError::Busy);
        let response = ReadResponse { epoch: None, owners: Vec::new(), covers: None, end: None, result };
        self.handle_read_response(to, request, response, now, shared);
    }

    /// Handles a local replica's completion of a write that has started on this node.
    pub(super) fn handle_written(
        &mut self,
        id: u64,
        partition: PartitionId,
        result: Result<Reply, CacheError>,
        now: Duration,
        shared: &mut Shared,
    ) {
        match shared.confirm_write(partition, result) {
            Err(error) if error.applied() == Applied::No => self.handle_refusal(id, error, now, shared),
            Err(error) if self.may_repeat(id, &error, now, shared) => self.repeat(id, error, now, shared),
            other => self.finish_reconciled(id, other, shared),
        }
    }

    /// Handles an attempt that was rejected without effect: retries if it was misdirected, and otherwise
    /// fails the operation.
    fn handle_refusal(&mut self, id: u64, error: CacheError, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        let mut from = None;
        if let State::Sent { to, opening, epoch } = &pending.state {
            from = Some(to.clone());
            let LastSend { at: sent_at, expires, .. } = pending.last_send;
            if sent_at < expires && expires <= now {
                // The attempt may only have expired, and a detour over another owner would take as long again.
                pending.redirects.set_hint(to, epoch.as_ref());
            }
            pending.slowest_refusal = pending.slowest_refusal.max(now.saturating_sub(sent_at));
            pending.doubts.handle_refusal(to, *opening, pending.call_number.is_some());
        }
        if !is_misdirected(&error) {
            self.finish_reconciled(id, Err(error), shared);
            return;
        }
        if let CacheError::WrongOwner { primary: Some(primary), epoch, .. } = &error
            && Some(primary) != from.as_ref()
            && *primary != shared.settings.me
        {
            pending.redirects.set_hint(primary, epoch.as_ref());
        }
        // Follow a hint without backoff only while the hinted epochs increase. Otherwise two nodes that
        // redirect to each other would cause a busy loop.
        let follow = pending.redirects.advance();
        let partition = pending.partition;
        let why = match (&error, pending.options.at_least.last()) {
            // The remote primary lacks the session's write. Treat it as `execute` does for a local one.
            (CacheError::StaleEpoch { .. }, Some(version)) => {
                CacheError::WriteLost { partition, version: version.clone() }
            }
            _ => CacheError::NotActive { partition },
        };
        self.back_off(id, why, now);
        if follow {
            self.ready.insert(id);
        }
    }

    /// Returns `true` if a write that failed with `NotEnoughAcks` should be retried at the next primary.
    ///
    /// It must be repeatable, and within its deadline. It must also have failed
    /// before the primary's own deadline, which means that the primary stepped down. If the owners were
    /// merely slow, a retry would only add to their load.
    fn may_repeat(&self, id: u64, error: &CacheError, now: Duration, shared: &Shared) -> bool {
        let Some(pending) = self.pending.get(id) else { return false };
        let expired = matches!(pending.state, State::Sent { .. }) && pending.last_send.remote_deadline <= now;
        matches!(error, CacheError::NotEnoughAcks { .. })
            && !expired
            && now < pending.options.deadline
            && pending.is_repeatable(shared)
    }

    /// Retries a write under a new request ID, so that the reply cache does not replay the failure.
    fn repeat(&mut self, id: u64, error: CacheError, now: Duration, shared: &mut Shared) {
        let Some(mut pending) = self.pending.remove(id) else { return };
        self.ready.remove(&id);
        pending.state = State::Waiting;
        pending.doubts.handle_step_down(error.clone());
        let id = shared.next_id();
        self.pending.insert(id, pending);
        self.back_off(id, error, now);
    }

    /// Handles the loss of the requests in flight to the peers that are no longer participants.
    pub(super) fn lose_departed_peers(&mut self, now: Duration, shared: &mut Shared) {
        for peer in self.pending.departed_targets(&shared.participants().live) {
            self.lose_peer(&peer, now, shared);
        }
    }

    /// Handles the loss of all requests in flight to `peer`. Reads are retried, and writes become in doubt.
    pub(super) fn lose_peer(&mut self, peer: &Peer, now: Duration, shared: &mut Shared) {
        for id in self.pending.sent_to(peer) {
            let Some(pending) = self.pending.get_mut(id) else { continue };
            match &mut pending.state {
                State::Sent { to, opening, epoch } => {
                    let doubt = InDoubtWrite {
                        peer: to.clone(),
                        opening: *opening,
                        epoch: epoch.clone(),
                        expires: pending.last_send.expires,
                    };
                    let partition = pending.partition;
                    let node = doubt.peer.node.clone();
                    let mut applied = Applied::No;
                    if pending.is_write() {
                        pending.doubts.handle_lost_response(doubt);
                        applied = Applied::Unknown;
                    }
                    self.back_off(id, CacheError::Unreachable { partition, node, applied }, now);
                }
                State::Quorum(_) => {
                    self.pending.change_quorum(id, |quorum| {
                        quorum.lose(peer);
                    });
                    self.advance_quorum(id, now, shared);
                }
                State::Waiting | State::AtReplica => {}
            }
        }
    }
}

// `Local` and `Quorum` reads.
impl Calls {
    /// Repeats a read at the primary, without a backoff.
    fn retry_at_primary(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        pending.options.read_mode = ReadMode::Primary;
        // The first attempt goes to the known primary; later ones rotate through the owners.
        pending.attempts = 0;
        let partition = pending.partition;
        self.back_off(id, CacheError::NotActive { partition }, now);
        self.ready.insert(id);
    }

    /// Attempts a `Local` read: from the local replica, else from another owner, else from the primary.
    fn attempt_local(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(replica) = shared.replicas.of(pending.partition) else { return };
        let covered =
            matches!(shared.covers(replica, &pending.options.at_least), None | Some((Coverage::Yes, _)));
        if replica.is_active() && replica.serving().is_none() && replica.end() < pending.own_write.as_ref() {
            self.retry_at_primary(id, now);
            return;
        }
        if let Command::Read(read) = &pending.operation
            && (replica.is_active() || replica.serving().is_some())
            && covered
        {
            let result = shared.read_replica(replica, read);
            self.finish(id, result, shared);
            return;
        }
        // Try another owner only on the first attempt, and only without session writes. The primary is the
        // most likely to have those writes, and to succeed after a rejection.
        if pending.attempts == 1
            && pending.options.at_least.is_empty()
            && let Some(owner) = owner_to_ask(replica, shared)
            && let Some(opening) = shared.peers().opening_of(&owner)
        {
            self.forward(id, owner, opening, false, now, shared);
        } else {
            self.attempt_primary(id, now, shared);
        }
    }

    /// Starts a round of a quorum read.
    fn attempt_quorum(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(replica) = shared.replicas.of(pending.partition) else { return };
        let mut quorum = Quorum::default();
        if shared.settings.rules.breaks(Mutation::OneCopyIsQuorum) {
            quorum.accept_single_response();
        }
        let known = replica.config();
        if let Some(known) = known {
            quorum.learn(&known.epoch, &known.owners);
        }
        // Without a known epoch, ask the ring's owners. Their responses name the actual owners.
        let wanted = shared.replicas.wanted(pending.partition);
        let ask: Vec<Peer> = match known {
            Some(_) => Vec::new(),
            None => wanted.iter().filter(|peer| shared.peers().is_up(peer)).cloned().collect(),
        };
        self.pending.enter(id, State::Quorum(Box::new(quorum)), None);
        self.ask_owners(id, ask, now, shared);
        self.advance_quorum(id, now, shared);
    }

    /// Queries the reachable owners that have not been asked yet, and finishes the read once it has a quorum.
    fn advance_quorum(&mut self, id: u64, now: Duration, shared: &mut Shared) {
        loop {
            let Some(pending) = self.pending.get(id) else { return };
            let State::Quorum(quorum) = &pending.state else { return };
            match quorum.verdict() {
                Verdict::Decided { reply, covers, behind, primary } => {
                    repair(pending.partition, &primary, behind, now, shared);
                    self.finish_quorum_read(id, reply, covers, now, shared);
                    return;
                }
                Verdict::Refused(error) => {
                    self.finish(id, Err(error), shared);
                    return;
                }
                Verdict::Open { ask, got, need, waiting } => {
                    let ask: Vec<Peer> = ask
                        .into_iter()
                        .filter(|owner| *owner == shared.settings.me || shared.peers().is_up(owner))
                        .collect();
                    if ask.is_empty() && !waiting {
                        self.back_off(id, CacheError::NoQuorum { got, need }, now);
                        return;
                    }
                    if ask.is_empty() {
                        return;
                    }
                    self.ask_owners(id, ask, now, shared);
                }
            }
        }
    }

    /// Sends a quorum read to `owners`. This node answers directly if it is one of them.
    fn ask_owners(&mut self, id: u64, owners: Vec<Peer>, now: Duration, shared: &mut Shared) {
        let Some(pending) = self.pending.get(id) else { return };
        let partition = pending.partition;
        let options = pending.forward_options(now, false);
        let operation = pending.operation.clone();
        for owner in owners {
            self.pending.change_quorum(id, |quorum| quorum.ask(&owner));
            if owner == shared.settings.me {
                let Command::Read(read) = &operation else { continue };
                if let Some(response) = shared.local_response(partition, read, &options.at_least) {
                    self.pending.change_quorum(id, |quorum| {
                        quorum.record_response(&owner, response);
                    });
                }
            } else {
                let forward = ForwardCommand {
                    request: id,
                    partition,
                    command: operation.clone(),
                    options: options.clone(),
                    epoch: None,
                    expires_us: None,
                    call: None,
                };
                shared.send_command(owner, forward);
            }
        }
    }

    /// Finishes a quorum read, unless the result does not reflect the session's writes.
    fn finish_quorum_read(
        &mut self,
        id: u64,
        reply: Reply,
        covers: Option<bool>,
        now: Duration,
        shared: &mut Shared,
    ) {
        let Some(pending) = self.pending.get(id) else { return };
        let version = pending.options.at_least.last().cloned();
        match (version, covers) {
            (Some(version), Some(false)) => {
                let partition = pending.partition;
                self.finish(id, Err(CacheError::WriteLost { partition, version }), shared);
            }
            // The session's `Async` write has not reached this majority yet. Retry at the primary.
            (Some(_), None) => self.retry_at_primary(id, now),
            (None, _) | (Some(_), Some(true)) => self.finish(id, Ok(reply), shared),
        }
    }

    /// Handles an owner's response to a quorum read.
    pub(super) fn handle_read_response(
        &mut self,
        from: &Peer,
        request: u64,
        response: ReadResponse,
        now: Duration,
        shared: &mut Shared,
    ) {
        let Some(pending) = self.pending.get_mut(request) else { return };
        let State::Quorum(quorum) = &mut pending.state else { return };
        if quorum.record_response(from, response) {
            self.advance_quorum(request, now, shared);
        }
    }
}

/// Chooses the peer to forward to. In order of preference: the peer that may already have the write, the
/// last redirect's hint, and the known primary. Once that has refused, retries rotate through it, the ring's owners
/// and the known owners, any of which may know a newer primary.
fn choose_target(pending: &Pending, replica: &Replica, shared: &Shared) -> Option<Peer> {
    let up = |peer: &&Peer| shared.peers().is_up(peer);
    if let Some(doubt) = pending.doubts.current()
        && !doubt.is_unresolvable(replica, shared)
    {
        return Some(&doubt.peer).filter(up).cloned();
    }
    let epoch = replica.target_epoch();
    if let Some(hint) = pending.redirects.hinted_peer(epoch).filter(up) {
        return Some(hint.clone());
    }
    let known = replica.config();
    let primary = epoch.map(|epoch| &epoch.primary).filter(up);
    let turn = pending.attempts.saturating_sub(1) as usize;
    if (turn == 0 || !pending.redirects.has_tried(epoch))
        && let Some(primary) = primary
    {
        return Some(primary.clone());
    }
    let wanted = shared.replicas.wanted(pending.partition);
    let mut candidates: Vec<&Peer> = Vec::new();
    let owners = known.iter().flat_map(|known| &known.owners);
    for peer in primary.into_iter().chain(wanted).chain(owners).filter(up) {
        if !candidates.contains(&peer) {
            candidates.push(peer);
        }
    }
    candidates.get(turn % candidates.len().max(1)).map(|peer| (*peer).clone())
}

/// Returns the error for an operation that has no peer to be forwarded to.
fn no_target_error(partition: PartitionId, replica: &Replica, shared: &Shared) -> CacheError {
    match replica.config().map(|known| &known.epoch.primary) {
        Some(primary) if *primary != shared.settings.me && shared.participants().live.contains(primary) => {
            let node = primary.node.clone();
            CacheError::Unreachable { partition, node, applied: Applied::No }
        }
        _ => CacheError::NotActive { partition },
    }
}

/// Returns the latest known epoch of the partition, if `peer` is its primary.
fn known_epoch(partition: PartitionId, peer: &Peer, shared: &Shared) -> Option<Epoch> {
    shared.replicas.of(partition)?.target_epoch().filter(|epoch| epoch.primary == *peer).cloned()
}

/// Chooses a reachable owner by rendezvous hashing. One node always chooses the same owner, while
/// different nodes spread their reads over the owners.
fn owner_to_ask(replica: &Replica, shared: &Shared) -> Option<Peer> {
    let owners = replica.config()?.owners.iter();
    let rank = |owner: &&Peer| {
        let both = [shared.settings.me.node.as_bytes(), &[0], owner.node.as_bytes()].concat();
        xxh3_64_with_seed(&both, 0)
    };
    owners.filter(|owner| shared.peers().is_up(owner)).min_by_key(rank).cloned()
}

/// Asks the primary to catch up the lagging owners. The reader does not repair them itself, because a
/// write installed outside the log could survive a takeover that discards it.
fn repair(partition: PartitionId, primary: &Peer, behind: Vec<Peer>, now: Duration, shared: &mut Shared) {
    for owner in behind {
        if *primary == shared.settings.me {
            shared.catch_up(partition, &owner, now);
        } else if shared.peers().is_up(primary) {
            shared.send(primary.clone(), Lane::Control, CacheMessage::Nudge { partition, owner });
        }
    }
}
