//! The receiver's side of a forwarded operation.
//!
//! The receiver validates each operation and either executes or rejects it; it never forwards it. While a primary
//! pauses for an orderly change or awaits its lease, the operation is [deferred](super::deferred) first. Epochs fence
//! stale primaries: a node that knows only an older epoch than the origin does rejects writes and primary reads. Writes
//! are deduplicated by origin and request ID (see [`reply_cache`](super::reply_cache)).

use std::time::Duration;

use super::clocks::micros;
use super::commands::{ForwardCommand, lane_for};
use super::deferred::{Deferred, Resumed};
use super::message::{CacheMessage, ForwardOptions};
use super::quorum::ReadResponse;
use super::read_lease::needs_lease;
use super::reply_cache::{Lookup, ReplyCache};
use super::shared::Shared;
use crate::cache::config::ReadMode;
use crate::cache::error::{Applied, CacheError};
use crate::cache::operation::{Command, ReadCommand, Reply, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Coverage, Mutation, TrackedCall, Writer};
use crate::cache::version::{Epoch, Version};
use crate::node::id_map::IdMap;
use crate::types::{Peer, VecMap};

/// The cap on the timeout that a peer can request. It equals the largest valid `operation_timeout`.
const MAX_TIMEOUT: Duration = Duration::from_secs(600);

/// The origin of a forwarded write that a local replica is executing.
#[derive(Debug)]
struct ForwardedWrite {
    origin: Peer,
    request: u64,
    partition: PartitionId,
}

/// The fields of a forwarded write other than the write itself.
#[derive(Clone, Copy, Debug)]
struct Envelope<'a> {
    from: &'a Peer,
    request: u64,
    options: &'a ForwardOptions,
    /// The epoch in which the origin believes this node to be primary.
    epoch: Option<&'a Epoch>,
    /// True if the write has arrived after its expiry.
    is_late: bool,
    arrived_at: Duration,
    lacks_lease: bool,
    call: Option<TrackedCall>,
}

/// The state of the operations that other nodes have forwarded to this shard.
#[derive(Debug, Default)]
pub(super) struct Server {
    /// The writes that a local replica is executing, by the local ID that the replica knows.
    forwarded_writes: IdMap<ForwardedWrite>,
    /// The deduplication state for forwarded writes, per origin.
    reply_caches: VecMap<Peer, ReplyCache>,
    deferred: Deferred,
}

impl Server {
    /// Returns the number of forwarded writes that are being executed.
    #[cfg(test)]
    pub(super) fn executing(&self) -> usize {
        self.forwarded_writes.len()
    }

    /// Returns the number of entries in all tables.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn footprint(&self) -> usize {
        let remembered: usize = self.reply_caches.values().map(ReplyCache::len).sum();
        self.forwarded_writes.len() + remembered + self.deferred.len()
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.deferred.poll_timeout()
    }

    /// Estimates the heap memory of the retained results, in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.reply_caches.values().map(ReplyCache::heap_bytes).sum()
    }

    /// Checks that each executing write is in its origin's reply cache.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let executing: usize = self.reply_caches.values().map(ReplyCache::executing).sum();
        if executing != self.forwarded_writes.len() {
            return Err(format!(
                "{} forwarded writes but {executing} deduplication entries",
                self.forwarded_writes.len()
            ));
        }
        Ok(())
    }

    /// Shrinks the retained results to about `max_bytes`, in equal shares for the origins.
    pub(super) fn shrink(&mut self, max_bytes: u64) {
        let share = max_bytes / self.reply_caches.len().max(1) as u64;
        for reply_cache in self.reply_caches.values_mut() {
            reply_cache.shrink(share);
        }
    }

    /// Executes, rejects or defers a forwarded operation.
    pub(super) fn handle_forward(
        &mut self,
        from: &Peer,
        forward: ForwardCommand,
        now: Duration,
        shared: &mut Shared,
    ) {
        if forward.options.again {
            self.deferred.forget_attempt(from, &forward);
        }
        if must_wait(&forward, now, now, shared) && !self.deferred.is_full() && shared.peers().is_up(from) {
            self.deferred.push(from, forward, now);
        } else {
            self.serve(from, forward, now, now, shared);
        }
    }

    /// Serves the deferred operations that an input to the replica at `index` has unblocked.
    #[inline]
    pub(super) fn resume(&mut self, index: usize, now: Duration, shared: &mut Shared) {
        if self.deferred.is_empty() {
            return;
        }
        let partition = shared.replicas.partition_at(index);
        let waits = |forward: &ForwardCommand, arrived_at| must_wait(forward, arrived_at, now, shared);
        for Resumed { from, forward, arrived_at } in self.deferred.take_ready(partition, now, waits) {
            self.serve(&from, forward, arrived_at, now, shared);
        }
    }

    /// Answers the deferred operations that have waited for too long.
    pub(super) fn handle_timeout(&mut self, now: Duration, shared: &mut Shared) {
        for Resumed { from, forward, arrived_at } in self.deferred.take_overdue(now) {
            self.serve(&from, forward, arrived_at, now, shared);
        }
    }

    /// Handles the loss of all messages in flight from `peer`.
    pub(super) fn handle_peer_down(&mut self, peer: &Peer) {
        self.deferred.forget_peer(peer);
    }

    /// Executes or rejects a forwarded operation. The response follows at once, or when the write is committed.
    fn serve(
        &mut self,
        from: &Peer,
        forward: ForwardCommand,
        arrived_at: Duration,
        now: Duration,
        shared: &mut Shared,
    ) {
        let lacks_lease = lacks_lease(&forward, arrived_at, now, shared);
        let ForwardCommand { request, partition, command: operation, options, epoch, expires_us, call } =
            forward;
        // Ignore a peer that has not opened the cache with matching options. The `Hello` exchange informs it
        // of a mismatch.
        if shared.peers().opening_of(from).is_none() {
            return;
        }
        let attempt = options.attempt;
        let Some(index) = shared.replicas.index_of(partition) else {
            let result = Err(CacheError::WrongOwner { partition, primary: None, epoch: None });
            return answer(from, request, attempt, result, shared);
        };
        if let Err(error) = operation.check(&shared.settings.config, partition) {
            return answer(from, request, attempt, Err(error), shared);
        }
        match operation {
            // The primary of a `Strong` cache has every committed write, so it answers alone.
            Command::Read(read) if options.read_mode == ReadMode::Quorum && !shared.settings.is_strong() => {
                answer_quorum_read(from, request, partition, &read, &options.at_least, shared);
            }
            Command::Read(_) if lacks_lease => {
                answer(from, request, attempt, Err(CacheError::NotActive { partition }), shared);
            }
            Command::Read(read) => {
                let mut result = serve_read(partition, &read, &options, epoch.as_ref(), now, shared);
                shared.apply_load_request(index, partition, &read, &mut result, now);
                answer(from, request, attempt, result, shared);
            }
            Command::Write(op) => {
                let is_late = expires_us.is_some_and(|expires| expires <= micros(now));
                let envelope = Envelope {
                    from,
                    request,
                    options: &options,
                    epoch: epoch.as_ref(),
                    is_late,
                    arrived_at,
                    lacks_lease,
                    call,
                };
                if let Some(result) = self.serve_write(envelope, index, op, now, shared) {
                    answer(from, request, attempt, result, shared);
                }
            }
        }
    }

    /// Starts a forwarded write. Returns the result if it is available immediately, or `None` if the response
    /// will be sent on completion.
    fn serve_write(
        &mut self,
        envelope: Envelope<'_>,
        index: usize,
        mut op: WriteCommand,
        now: Duration,
        shared: &mut Shared,
    ) -> Option<Result<Reply, CacheError>> {
        let Envelope { from, request, options, epoch, is_late, arrived_at, lacks_lease, call } = envelope;
        let partition = shared.replicas.partition_at(index);
        // Deduplicate before checking the role: a former primary must still report a write that it executed.
        let mut reply_cache = self.reply_caches.get_mut(from);
        if shared.settings.rules.breaks(Mutation::AnswersForgotten) {
            reply_cache = None;
        }
        let is_full = reply_cache
            .as_ref()
            .is_some_and(|replies| replies.executing() >= shared.settings.config.max_pending);
        // Another primary may have executed a repeat since this node answered it, which only the replica can tell.
        let is_resend = options.again && !call.is_some_and(|call| call.is_repeat);
        let found = reply_cache.as_mut().map(|replies| replies.lookup(request, is_resend, options.attempt));
        match found.unwrap_or(Lookup::New) {
            Lookup::New => {}
            Lookup::InFlight => return None,
            Lookup::Answered(result) => return Some(result),
            Lookup::Evicted => return Some(Err(CacheError::Timeout { applied: Applied::Unknown })),
        }
        if let Err(error) = check_serving(partition, epoch, now, shared) {
            if shared.settings.rules.breaks(Mutation::BlindExecution) {
                return Some(Ok(Reply { outcome: op.outcome(0), version: None }));
            }
            return Some(Err(error));
        }
        if is_late && !shared.settings.rules.breaks(Mutation::ExpiredWriteExecuted) {
            // The origin may have repeated the expired write at another primary. If not, this error makes it send the
            // write again.
            return Some(Err(CacheError::NotActive { partition }));
        }
        if lacks_lease {
            return Some(Err(CacheError::NotActive { partition }));
        }
        if let Err(error) = shared.prepare_write(index, &mut op, now) {
            return Some(Err(error));
        }
        if is_full {
            return Some(Err(CacheError::Busy));
        }
        let timeout = Duration::from_millis(options.patience_ms.into()).min(MAX_TIMEOUT);
        let deadline = now.saturating_add(timeout);
        let id = shared.next_id();
        let writer = Writer { ticket: id, mode: options.write_mode, deadline, call };
        // Executing the read of a log again is safe, and its result would take memory from the messages.
        let retains_result = match &op {
            WriteCommand::LegacyLog(command) => !command.is_read(),
            WriteCommand::Log(command) => !command.is_read(),
            _ => true,
        };
        let begun = shared.with_replica(index, now, |replica, context| replica.write(op, writer, context))?;
        // Keep the result beyond the origin's deadline, which is later than ours by the reserve for the
        // response.
        let until = deadline.saturating_add(timeout / 4).saturating_add(Duration::from_secs(1));
        let begun = match begun {
            Ok(begun) => begun,
            Err(error) => return Some(Err(shared.confirm_refusal(index, error, arrived_at))),
        };
        let reply_cache = match reply_cache {
            Some(reply_cache) => reply_cache,
            None => self.reply_caches.entry(from.clone()).or_default(),
        };
        match begun {
            Some(reply) => {
                let result = Ok(reply);
                if retains_result {
                    reply_cache.store(request, until, &result, now);
                }
                Some(result)
            }
            None => {
                reply_cache.begin(request, options.attempt, retains_result.then_some(until));
                self.forwarded_writes.insert(id, ForwardedWrite { origin: from.clone(), request, partition });
                None
            }
        }
    }

    /// Records the result of a forwarded write, and sends it to the origin.
    pub(super) fn finish_forwarded_write(
        &mut self,
        id: u64,
        result: Result<Reply, CacheError>,
        now: Duration,
        shared: &mut Shared,
    ) {
        let Some(ForwardedWrite { origin, request, partition }) = self.forwarded_writes.remove(id) else {
            return;
        };
        let result = shared.confirm_write(partition, result);
        let ended = self.reply_caches.get_mut(&origin).and_then(|replies| replies.end(request, &result, now));
        let attempt = ended.unwrap_or_default();
        answer(&origin, request, attempt, result, shared);
    }

    /// Drops the deduplication state of the writes that can no longer be resent.
    pub(super) fn expire_reply_caches(&mut self, now: Duration) {
        self.reply_caches.retain(|_, reply_cache| {
            reply_cache.expire(now);
            !reply_cache.is_empty()
        });
    }
}

/// Returns `true` if this node would serve an operation but for its lease, and then asks for an extension.
#[inline]
fn lacks_lease(forward: &ForwardCommand, arrived_at: Duration, now: Duration, shared: &mut Shared) -> bool {
    !shared.lease.covers(|| arrived_at)
        && needs_lease(&forward.command, forward.options.write_mode, forward.options.read_mode)
        && check_serving(forward.partition, forward.epoch.as_ref(), now, shared).is_ok()
        && !shared.lease.admit(arrived_at)
}

/// Returns `true` if an operation needs the primary, which is this node as soon as its pause has ended or its lease is
/// extended, or its successor.
#[inline]
fn must_wait(forward: &ForwardCommand, arrived_at: Duration, now: Duration, shared: &mut Shared) -> bool {
    if lacks_lease(forward, arrived_at, now, shared) {
        return true;
    }
    let Some(replica) = shared.replicas.of(forward.partition) else { return false };
    let needs_primary = forward.command.is_write() || forward.options.read_mode == ReadMode::Primary;
    needs_primary && replica.is_pausing(&forward.command, forward.epoch.as_ref(), shared.context(now).base)
}

/// Sends a response, unless the link is down or the origin has closed the cache.
fn answer(to: &Peer, request: u64, attempt: u32, result: Result<Reply, CacheError>, shared: &mut Shared) {
    if shared.peers().can_answer(to) {
        let (result, bytes) = limit_size(result, shared);
        shared.send(to.clone(), lane_for(bytes), CacheMessage::Answer { request, attempt, result });
    }
}

/// Returns the result and its approximate size, or `TooLarge` if it does not fit in one message.
fn limit_size(result: Result<Reply, CacheError>, shared: &Shared) -> (Result<Reply, CacheError>, usize) {
    let bytes = result.as_ref().map_or(0, |reply| reply.outcome.wire_len());
    match shared.settings.check_size("the answer in bytes", bytes) {
        Ok(()) => (result, bytes),
        Err(error) => (Err(error), 0),
    }
}

/// Checks that this node is the serving primary, in the epoch `known` or a newer one. Otherwise returns
/// `WrongOwner`, with a hint if another primary is known, or `NotActive` during a hold.
fn check_serving(
    partition: PartitionId,
    known: Option<&Epoch>,
    now: Duration,
    shared: &Shared,
) -> Result<(), CacheError> {
    let Some(replica) = shared.replicas.of(partition) else {
        return Err(CacheError::NotActive { partition });
    };
    match replica.serving() {
        Some(_) if shared.is_holding(now) => Err(CacheError::NotActive { partition }),
        Some(epoch) if known.is_none_or(|known| known <= epoch) => Ok(()),
        _ => {
            let epoch = replica.target_epoch().filter(|epoch| epoch.primary != shared.settings.me).cloned();
            let primary = epoch.as_ref().map(|epoch| epoch.primary.clone());
            Err(CacheError::WrongOwner { partition, primary, epoch })
        }
    }
}

/// Executes a forwarded `Primary` or `Local` read.
fn serve_read(
    partition: PartitionId,
    read: &ReadCommand,
    options: &ForwardOptions,
    known: Option<&Epoch>,
    now: Duration,
    shared: &Shared,
) -> Result<Reply, CacheError> {
    let Some(replica) = shared.replicas.of(partition) else {
        return Err(CacheError::NotActive { partition });
    };
    let any_owner = options.read_mode == ReadMode::Local && replica.is_active();
    let serving = check_serving(partition, known, now, shared);
    if !any_owner && !shared.settings.rules.breaks(Mutation::BlindExecution) {
        serving.clone()?;
        if !shared.may_read(replica, now) {
            return Err(CacheError::NotActive { partition });
        }
    }
    match shared.covers_now(replica, &options.at_least, now) {
        None | Some((Coverage::Yes, _)) => shared.read_replica(replica, read),
        Some((Coverage::Lost, write)) if serving.is_ok() => {
            Err(CacheError::WriteLost { partition, version: write.clone() })
        }
        Some((Coverage::Lost | Coverage::NotYet, write)) => {
            serving?;
            let current = replica.serving().ok_or(CacheError::NotActive { partition })?.clone();
            Err(CacheError::StaleEpoch { partition, given: write.epoch.clone(), current })
        }
    }
}

/// Responds to a quorum read from the local replica.
fn answer_quorum_read(
    to: &Peer,
    request: u64,
    partition: PartitionId,
    read: &ReadCommand,
    at_least: &[Version],
    shared: &mut Shared,
) {
    let Some(response) = shared.local_response(partition, read, at_least) else { return };
    if shared.peers().can_answer(to) {
        let ReadResponse { epoch, owners, covers, end, result } = response;
        let (result, bytes) = limit_size(result, shared);
        let message = CacheMessage::Copy { request, epoch, owners, covers, end, result };
        shared.send(to.clone(), lane_for(bytes), message);
    }
}
