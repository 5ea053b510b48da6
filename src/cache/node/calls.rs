//! The origin's side of an operation: routing, retries with backoff, and the final result.
//!
//! The origin follows redirects to the primary, and otherwise retries with jittered exponential backoff until
//! the deadline. [`pending`](super::pending) has the state diagram.
//!
//! # Invariants
//! * A write that may have been executed is never reported as [`Applied::No`].
//! * A rejection counts only for the send attempt that it answers.

use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cache::config::ReadMode;
use crate::cache::error::{Applied, CacheError};
use crate::cache::id_map::IdMap;
use crate::cache::operation::{Command, Options, Outcome, Reply, WriteCommand, WriteOp};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Coverage, check_majority};
use crate::cache::version::Epoch;
use crate::transport::Lane;
use crate::types::Peer;

use super::any_replica::Replica;
use super::commands::ForwardCommand;
use super::message::ForwardOptions;
use super::pending::{InDoubtWrite, Pending, State};
use super::quorum::{self, Verdict};
use super::{CacheEffect, CacheNode};

/// The base of the exponential backoff. A state change of the partition usually ends the wait earlier.
const BASE_BACKOFF: Duration = Duration::from_millis(2);
/// The upper bound of the backoff.
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// The most time that is reserved for a response to travel back before the origin's deadline. The reserve is
/// an eighth of the remaining time, up to this limit.
const RESPONSE_RESERVE: Duration = Duration::from_millis(500);
/// Messages above this size, in bytes, use the bulk lane.
const BULK_THRESHOLD: usize = 32 << 10;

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

/// Returns the lane for a message of the given approximate size.
pub(super) fn lane_for(bytes: usize) -> Lane {
    if bytes > BULK_THRESHOLD { Lane::Bulk } else { Lane::Control }
}

// Starting and finishing.
impl CacheNode {
    pub(super) fn begin(
        &mut self,
        ticket: u64,
        partition: PartitionId,
        operation: Command,
        options: Options,
        now: Duration,
    ) {
        if let Err(error) = self.admit(partition, &operation, &options, now) {
            self.effects.push_back(CacheEffect::Done { ticket, result: Err(error) });
            return;
        }
        let id = self.next_id();
        let mut pending = Box::new(Pending::new(ticket, partition, operation, options));
        if !pending.is_write() && pending.options.read_mode == ReadMode::Local {
            pending.own_write = self.own_write(partition).cloned();
        }
        self.pending.insert(id, pending);
        self.attempt(id, now);
        self.pending.wait(id);
    }

    /// Checks whether a new operation may start.
    fn admit(
        &self,
        partition: PartitionId,
        operation: &Command,
        options: &Options,
        now: Duration,
    ) -> Result<(), CacheError> {
        if self.closed {
            return Err(CacheError::Stopped);
        }
        if self.index_of(partition).is_none() {
            return Err(CacheError::WrongOwner { partition, primary: None, epoch: None });
        }
        operation.check(&self.config, partition)?;
        // Check the size even for a local operation, so that its validity does not depend on where it starts.
        self.check_size("the operation in bytes", operation.wire_len())?;
        if options.deadline <= now {
            return Err(CacheError::Timeout { applied: Applied::No });
        }
        // Each shard allows the full limit, since all operations may address one key. The driver enforces the
        // limit across shards.
        if self.pending.len() >= self.config.max_pending {
            return Err(CacheError::Busy);
        }
        Ok(())
    }

    /// Checks that a payload of `bytes` fits in one message. `what` describes the payload in the error.
    pub(super) fn check_size(&self, what: &str, bytes: usize) -> Result<(), CacheError> {
        let (given, max) = (bytes as u64, self.max_message as u64);
        if given <= max {
            return Ok(());
        }
        let option = "max_frame of the transport".into();
        Err(CacheError::TooLarge { what: what.into(), given, max, option })
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Removes an operation and reports `result` to the caller unchanged. See [`Self::finish_reconciled`].
    pub(super) fn finish(&mut self, id: u64, result: Result<Reply, CacheError>) {
        if let Some(pending) = self.pending.remove(id) {
            self.ready.remove(&id);
            self.track_own_writes(&pending, &result);
            self.effects.push_back(CacheEffect::Done { ticket: pending.ticket, result });
        }
    }

    /// Removes an operation without reporting a result.
    pub(super) fn abandon(&mut self, ticket: u64) {
        let Some(id) = self.pending.id_of(ticket) else { return };
        let Some(pending) = self.pending.remove(id) else { return };
        self.ready.remove(&id);
        let at_replica = matches!(pending.state, State::AtReplica);
        if let Some(index) = self.index_of(pending.partition).filter(|_| at_replica) {
            self.forget_write(index, id);
        }
    }

    /// Tells the replica that no caller waits for this write any more.
    fn forget_write(&mut self, index: usize, id: u64) {
        if let Some(replica) = self.replicas.get_mut(index) {
            replica.forget(id);
        }
        self.set_alarm(index);
    }

    /// Fails all pending operations because the cache is closing.
    pub(super) fn fail_all(&mut self) {
        self.ready.clear();
        self.forwarded_writes = IdMap::default();
        self.reply_caches.clear();
        for id in self.pending.ids() {
            let unknown = self.pending.get(id).is_some_and(|pending| {
                let begun = pending.is_in_doubt() || pending.unconfirmed.is_some();
                pending.is_write() && (begun || !matches!(pending.state, State::Waiting))
            });
            let error = if unknown { CacheError::Interrupted } else { CacheError::Stopped };
            self.finish(id, Err(error));
        }
    }

    /// Handles an operation's timer: retries it after its backoff, or fails it at its deadline.
    pub(super) fn handle_wake(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        if now < pending.options.deadline {
            self.ready.insert(id);
            return;
        }
        let error = pending.deadline_error();
        #[cfg(feature = "consensus")]
        let error = self.blame_consensus(error);
        let at_replica = matches!(pending.state, State::AtReplica);
        if let Some(index) = self.index_of(pending.partition).filter(|_| at_replica) {
            self.forget_write(index, id);
        }
        self.finish(id, Err(error));
    }
}

impl Pending {
    /// Returns `true` if some node may have executed the write without the origin learning the result.
    fn is_in_doubt(&self) -> bool {
        self.doubt.is_some() || self.earlier_doubt
    }

    /// Returns the most specific error to report when the deadline expires.
    fn deadline_error(&self) -> CacheError {
        let sent = match &self.state {
            State::AtReplica | State::Sent { .. } => true,
            State::Waiting | State::Quorum(_) => false,
        };
        if let Some(unconfirmed) = &self.unconfirmed {
            return unconfirmed.clone();
        }
        if self.is_write() && (sent || self.is_in_doubt()) {
            return CacheError::Timeout { applied: Applied::Unknown };
        }
        if let State::Quorum(quorum) = &self.state
            && let Verdict::Open { got, need, .. } = quorum.verdict()
        {
            return CacheError::NoQuorum { got, need };
        }
        match (&self.last_error, sent) {
            (Some(why), false) => why.clone(),
            (None, false) => CacheError::NotActive { partition: self.partition },
            (_, true) => CacheError::Timeout { applied: Applied::No },
        }
    }
}

// Routing and retrying.
impl CacheNode {
    /// Attempts an operation, if it is in the `Waiting` state.
    pub(super) fn attempt(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        if !matches!(pending.state, State::Waiting) {
            return;
        }
        pending.attempts = pending.attempts.saturating_add(1);
        // This node's options disagree with the majority's, so it does not share their data. An empty result
        // would be misleading.
        if let Some(error) = &self.outvoted {
            let error = error.clone();
            self.finish_reconciled(id, Err(error));
            return;
        }
        let (is_write, read_mode) = (pending.is_write(), pending.options.read_mode);
        let new_feature = pending.operation.new_feature();
        let promises_latest = is_write || (read_mode != ReadMode::Local && !self.is_strong());
        if promises_latest && let Err(error) = check_majority(self.context(now).base) {
            self.finish_reconciled(id, Err(error));
            return;
        }
        if let Some(Err(error)) = new_feature.map(|feature| self.is_upgraded(feature)) {
            self.finish_reconciled(id, Err(error));
            return;
        }
        match read_mode {
            _ if is_write => self.attempt_primary(id, now),
            // The primary of a `Strong` cache has every committed write, so no quorum is needed.
            ReadMode::Quorum if self.is_strong() => self.attempt_primary(id, now),
            ReadMode::Quorum => self.attempt_quorum(id, now),
            ReadMode::Local => self.attempt_local(id, now),
            ReadMode::Primary => self.attempt_primary(id, now),
        }
    }

    /// Returns an operation to `Waiting` until its partition changes or its backoff expires. `why` is
    /// reported if the deadline expires first.
    pub(super) fn back_off(&mut self, id: u64, why: CacheError, now: Duration) {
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
    pub(super) fn attempt_primary(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let partition = pending.partition;
        let Some(replica) = self.replica(partition) else { return };
        if replica.serving().is_some() {
            self.execute(id, now);
            return;
        }
        if pending.last_error.is_some() && now >= pending.options.deadline {
            // No response could arrive, and the timeout would hide the known cause.
            return;
        }
        let Some(target) = self.target(pending, replica) else {
            let why = self.no_target_error(partition, replica);
            self.back_off(id, why, now);
            return;
        };
        let Some(opening) = self.peers.opening_of(&target) else { return };
        let Some(again) = self.may_send(pending, Some((&target, opening)), replica, now) else {
            self.wait_in_doubt(id, now);
            return;
        };
        self.forward(id, target, opening, again, now);
    }

    /// Chooses the peer to forward to. In order of preference: the peer that may already have the write, the
    /// last redirect's hint, and the known primary. Retries rotate through the primary, the ring's owners and
    /// the known owners, any of which may know a newer primary.
    fn target(&self, pending: &Pending, replica: &Replica) -> Option<Peer> {
        let up = |peer: &&Peer| self.peers.is_up(peer);
        if let Some(doubt) = &pending.doubt
            && !self.is_doubt_unresolvable(doubt, replica)
        {
            return Some(doubt.peer.clone()).filter(|peer| self.peers.is_up(peer));
        }
        if let Some((hint, _)) = pending.hint.as_ref().filter(|(hint, _)| self.peers.is_up(hint)) {
            return Some(hint.clone());
        }
        let known = replica.config();
        let primary = known.map(|known| &known.epoch.primary).filter(up);
        let turn = pending.attempts.saturating_sub(1) as usize;
        // Fast path for the first attempt.
        if let Some(primary) = primary.filter(|_| turn == 0) {
            return Some(primary.clone());
        }
        let wanted = self.index_of(pending.partition).and_then(|index| self.wanted.get(index));
        let mut candidates: Vec<&Peer> = Vec::new();
        let owners = known.iter().flat_map(|known| &known.owners);
        for peer in primary.into_iter().chain(wanted.into_iter().flatten()).chain(owners).filter(up) {
            if !candidates.contains(&peer) {
                candidates.push(peer);
            }
        }
        candidates.get(turn % candidates.len().max(1)).map(|peer| (*peer).clone())
    }

    /// Returns the error for an operation that has no peer to be forwarded to.
    fn no_target_error(&self, partition: PartitionId, replica: &Replica) -> CacheError {
        match replica.config().map(|known| &known.epoch.primary) {
            Some(primary) if *primary != self.me && self.members.live.contains(primary) => {
                let node = primary.node.clone();
                CacheError::Unreachable { partition, node, applied: Applied::No }
            }
            _ => CacheError::NotActive { partition },
        }
    }

    /// Sends an operation to a peer. `again` marks it as a resend that the peer must deduplicate.
    pub(super) fn forward(&mut self, id: u64, to: Peer, opening: u32, again: bool, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        if !self.understands(&to, &pending.operation) {
            let partition = pending.partition;
            self.back_off(id, CacheError::NotActive { partition }, now);
            return;
        }
        let (expires, expires_us) = self.expiry_of(pending, &to, now);
        let Some(pending) = self.pending.get_mut(id) else { return };
        (pending.sent_at, pending.expires) = (now, expires);
        let hint = pending.hint.take();
        pending.repeated |= pending.earlier_doubt || (pending.doubt.is_some() && !again);
        let partition = pending.partition;
        let command = pending.operation.clone();
        pending.send_count = pending.send_count.saturating_add(1);
        let options = pending.forward_options(now, again);
        pending.remote_deadline = now.saturating_add(Duration::from_millis(options.patience_ms.into()));
        let epoch = match hint {
            Some((peer, epoch)) if peer == to => epoch,
            _ => self.known_epoch(partition, &to),
        };
        self.pending.enter(id, State::Sent { to: to.clone(), opening, epoch: epoch.clone() }, None);
        self.send_command(to, ForwardCommand { request: id, partition, command, options, epoch, expires_us });
    }

    /// Returns the latest known epoch of the partition, if `peer` is its primary.
    fn known_epoch(&self, partition: PartitionId, peer: &Peer) -> Option<Epoch> {
        let known = self.replica(partition)?.config()?;
        (known.epoch.primary == *peer).then(|| known.epoch.clone())
    }

    /// Executes an operation on the local replica, which is the serving primary.
    fn execute(&mut self, id: u64, now: Duration) {
        let Some(pending) = self.pending.get(id) else { return };
        let Some(index) = self.index_of(pending.partition) else { return };
        let Some(replica) = self.replicas.get(index) else { return };
        if let Command::Read(read) = &pending.operation {
            if !self.may_read(replica, now) {
                let partition = pending.partition;
                self.back_off(id, CacheError::NotActive { partition }, now);
                return;
            }
            match self.covers_now(replica, &pending.options.at_least, now) {
                None | Some((Coverage::Yes, _)) => {
                    let mut result = self.read_replica(replica, read);
                    if let (Ok(reply), Some(epoch)) = (&mut result, replica.serving()) {
                        self.loads.handle_read(pending.partition, epoch, read, &mut reply.outcome, now);
                    }
                    self.finish(id, result);
                }
                Some((Coverage::Lost, version)) => {
                    let (partition, version) = (pending.partition, version.clone());
                    self.finish(id, Err(CacheError::WriteLost { partition, version }));
                }
                // This primary lacks the session's write, so it may have been superseded. Retry, and report
                // the write as lost if that persists until the deadline.
                Some((Coverage::NotYet, version)) => {
                    let (partition, version) = (pending.partition, version.clone());
                    self.back_off(id, CacheError::WriteLost { partition, version }, now);
                }
            }
            return;
        }
        if self.may_send(pending, None, replica, now).is_none() {
            self.wait_in_doubt(id, now);
            return;
        }
        self.write_locally(id, index, now);
    }

    fn write_locally(&mut self, id: u64, index: usize, now: Duration) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        pending.repeated |= pending.is_in_doubt();
        let Command::Write(mut op) = pending.operation.clone() else { return };
        let (mode, deadline) = (pending.options.write_mode, pending.options.deadline);
        if let Err(error) = self.prepare_write(index, &mut op) {
            return self.refused(id, error, now);
        }
        let begun =
            self.with_replica(index, now, |replica, context| replica.write(id, op, mode, deadline, context));
        let Some(begun) = begun else { return };
        match begun {
            Ok(Some(reply)) => self.finish_reconciled(id, Ok(reply)),
            Ok(None) => self.pending.enter(id, State::AtReplica, None),
            Err(error) => self.refused(id, error, now),
        }
    }

    /// Handles an attempt that was rejected without effect: retries if it was misdirected, and otherwise
    /// fails the operation.
    fn refused(&mut self, id: u64, error: CacheError, now: Duration) {
        let Some(pending) = self.pending.get_mut(id) else { return };
        let mut from = None;
        if let State::Sent { to, opening, epoch } = &pending.state {
            from = Some(to.clone());
            if pending.sent_at < pending.expires && pending.expires <= now {
                // The attempt may only have expired, and a detour over another owner would take as long again.
                pending.hint = Some((to.clone(), epoch.clone()));
            }
            pending.slowest_refusal = pending.slowest_refusal.max(now.saturating_sub(pending.sent_at));
            // The peer deduplicates writes. Had it executed an earlier attempt, it would have returned that
            // result, so the doubt is resolved.
            if pending.doubt.as_ref().is_some_and(|doubt| (&doubt.peer, doubt.opening) == (to, *opening)) {
                pending.doubt = None;
            }
        }
        if !is_misdirected(&error) {
            self.finish_reconciled(id, Err(error));
            return;
        }
        if let CacheError::WrongOwner { primary: Some(primary), epoch, .. } = &error
            && Some(primary) != from.as_ref()
            && *primary != self.me
        {
            pending.hint = Some((primary.clone(), epoch.clone()));
        }
        // Follow a hint without backoff only while the hinted epochs increase. Otherwise two nodes that
        // redirect to each other would cause a busy loop.
        let named = pending.hint.as_ref().and_then(|(_, epoch)| epoch.clone());
        let follow = pending.hint.is_some() && named > pending.highest_hint;
        pending.highest_hint = pending.highest_hint.take().max(named);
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

    /// Finishes an operation, correcting the result for earlier attempts that may have taken effect: a
    /// repeated delete's count becomes `Uncounted`, and an error never claims that nothing changed.
    fn finish_reconciled(&mut self, id: u64, result: Result<Reply, CacheError>) {
        let Some(pending) = self.pending.get(id) else { return };
        let result = match result {
            Ok(reply)
                if pending.repeated && !pending.is_exact(&reply.outcome, self.config.table.is_set()) =>
            {
                // The delete succeeded. Keep its version, so that a session can record it.
                let at_least = match reply.outcome {
                    Outcome::Removed(removed) => removed,
                    Outcome::Written(_) | Outcome::Records(_) | Outcome::Bindings(_) | Outcome::Nothing => 0,
                };
                Err(CacheError::Uncounted { at_least, version: reply.version })
            }
            Err(error) if pending.unconfirmed.is_some() && error.applied() == Applied::No => {
                Err(pending.unconfirmed.clone().unwrap_or(error))
            }
            Err(error) if pending.is_in_doubt() && error.applied() == Applied::No => {
                let node = pending.doubt.as_ref().map_or(&self.me, |doubt| &doubt.peer).node.clone();
                Err(CacheError::Unreachable { partition: pending.partition, node, applied: Applied::Unknown })
            }
            other => other,
        };
        self.finish(id, result);
    }
}

impl Pending {
    /// Builds the options of a `Forward`, reserving part of the remaining time for the response.
    pub(super) fn forward_options(&self, now: Duration, again: bool) -> ForwardOptions {
        let left = self.options.deadline.saturating_sub(now);
        let left = left.saturating_sub((left / 8).min(RESPONSE_RESERVE));
        ForwardOptions {
            write_mode: self.options.write_mode,
            read_mode: self.options.read_mode,
            at_least: self.options.at_least.clone(),
            patience_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
            again,
            attempt: self.send_count,
        }
    }

    /// Returns `true` if a repeated operation's outcome is certain to be complete. For a delete, that is
    /// known only in a set, and only if it removed a record for every key.
    fn is_exact(&self, outcome: &Outcome, is_set: bool) -> bool {
        match (&self.operation, outcome) {
            (Command::Write(WriteCommand::Basic(WriteOp::DeleteKeys(keys))), Outcome::Removed(removed)) => {
                is_set && *removed == keys.len() as u64
            }
            (Command::Write(WriteCommand::Delete(keys)), Outcome::Removed(removed)) => {
                is_set && *removed == keys.len() as u64
            }
            (_, Outcome::Removed(_)) => false,
            (_, Outcome::Written(_) | Outcome::Records(_) | Outcome::Bindings(_) | Outcome::Nothing) => true,
        }
    }
}

// Responses.
impl CacheNode {
    pub(super) fn handle_answer(
        &mut self,
        from: &Peer,
        request: u64,
        attempt: u32,
        result: Result<Reply, CacheError>,
        now: Duration,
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
            Err(error) if error.applied() == Applied::No => self.refused(request, error, now),
            Err(error) if self.may_repeat(request, &error, now) => self.repeat(request, error, now),
            Ok(reply)
                if pending.options.read_mode == ReadMode::Local && reply.version < pending.own_write =>
            {
                self.retry_at_primary(request, now);
            }
            other => self.finish_reconciled(request, other),
        }
    }

    /// Handles a `Forward` that the driver dropped because the send queue to `to` was full.
    pub fn not_sent(&mut self, to: &Peer, request: u64, now: Duration) {
        let sent = |pending: &Pending| matches!(&pending.state, State::Sent { to: peer, .. } if peer == to);
        if self.pending.get(request).is_some_and(sent) {
            // An earlier attempt may have arrived, so `finish_reconciled` must preserve any doubt.
            self.finish_reconciled(request, Err(CacheError::Busy));
        }
        // In a quorum read, count the owner as having responded with an error.
        let (result, no_peers) = (Err(CacheError::Busy), Vec::new());
        let response =
            quorum::ReadResponse { epoch: None, owners: no_peers, covers: None, end: None, result };
        self.handle_read_response(to, request, response, now);
        self.settle(now);
    }

    /// Handles a replica's completion of a write, whether it originated here or was forwarded.
    pub(super) fn handle_written(&mut self, id: u64, result: Result<Reply, CacheError>, now: Duration) {
        let Some(pending) = self.pending.get(id) else {
            self.finish_forwarded_write(id, result, now);
            return;
        };
        match self.confirm_write(pending.partition, result) {
            Err(error) if error.applied() == Applied::No => self.refused(id, error, now),
            Err(error) if self.may_repeat(id, &error, now) => self.repeat(id, error, now),
            other => self.finish_reconciled(id, other),
        }
    }

    /// Returns `true` if a write that failed with `NotEnoughAcks` should be retried at the next primary.
    ///
    /// It must be idempotent, outside a `Strong` cache, and within its deadline. It must also have failed
    /// before the primary's own deadline, which means that the primary stepped down. If the owners were
    /// merely slow, a retry would only add to their load.
    fn may_repeat(&self, id: u64, error: &CacheError, now: Duration) -> bool {
        let Some(pending) = self.pending.get(id) else { return false };
        let expired = matches!(pending.state, State::Sent { .. }) && pending.remote_deadline <= now;
        matches!(error, CacheError::NotEnoughAcks { .. })
            && !expired
            && now < pending.options.deadline
            && self.is_repeatable(pending)
    }

    /// Retries a write under a new request ID, so that deduplication does not replay the first result.
    fn repeat(&mut self, id: u64, error: CacheError, now: Duration) {
        let Some(mut pending) = self.pending.remove(id) else { return };
        self.ready.remove(&id);
        pending.state = State::Waiting;
        pending.repeated = true;
        pending.doubt = None;
        pending.unconfirmed = Some(error.clone());
        let id = self.next_id();
        self.pending.insert(id, pending);
        self.back_off(id, error, now);
    }

    /// Handles the loss of all requests in flight to `peer`. Reads are retried, and writes become in doubt.
    pub(super) fn lose_peer(&mut self, peer: &Peer, now: Duration) {
        for id in self.pending.sent_to(peer) {
            let Some(pending) = self.pending.get_mut(id) else { continue };
            match &mut pending.state {
                State::Sent { to, opening, epoch } => {
                    let doubt = InDoubtWrite {
                        peer: to.clone(),
                        opening: *opening,
                        epoch: epoch.clone(),
                        expires: pending.expires,
                    };
                    let partition = pending.partition;
                    let node = doubt.peer.node.clone();
                    let mut applied = Applied::No;
                    if pending.is_write() {
                        let same = |before: &InDoubtWrite| {
                            (&before.peer, before.opening) == (&doubt.peer, doubt.opening)
                        };
                        pending.earlier_doubt |= pending.doubt.as_ref().is_some_and(|before| !same(before));
                        pending.doubt = Some(doubt);
                        applied = Applied::Unknown;
                    }
                    self.back_off(id, CacheError::Unreachable { partition, node, applied }, now);
                }
                State::Quorum(_) => {
                    self.pending.change_quorum(id, |quorum| {
                        quorum.lose(peer);
                    });
                    self.advance_quorum(id, now);
                }
                State::Waiting | State::AtReplica => {}
            }
        }
    }
}
