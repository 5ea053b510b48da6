//! The receiver's side of a forwarded operation.
//!
//! The receiver validates each operation and either executes or rejects it; it never forwards it. Epochs
//! fence stale primaries: a node that knows only an older epoch than the origin does rejects writes and
//! primary reads. Writes are deduplicated by origin and request ID (see [`reply_cache`](super::reply_cache)).

use std::time::Duration;

use crate::cache::config::ReadMode;
use crate::cache::error::{Applied, CacheError};
use crate::cache::operation::{Command, ReadCommand, Reply, WriteCommand};
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Coverage, Mutation};
use crate::cache::version::{Epoch, Version};
use crate::types::Peer;

use super::CacheNode;
use super::calls::lane_for;
use super::clocks::micros;
use super::commands::ForwardCommand;
use super::message::{CacheMessage, ForwardOptions};
use super::quorum::ReadResponse;
use super::reply_cache::Lookup;

/// The cap on the timeout that a peer can request. It equals the largest valid `operation_timeout`.
const MAX_TIMEOUT: Duration = Duration::from_secs(600);

/// The origin of a forwarded write that a local replica is executing.
#[derive(Debug)]
pub(super) struct ForwardedWrite {
    origin: Peer,
    request: u64,
    partition: PartitionId,
}

impl CacheNode {
    pub(super) fn handle_forward(&mut self, from: &Peer, forward: ForwardCommand, now: Duration) {
        let ForwardCommand { request, partition, command: operation, options, epoch, expires_us } = forward;
        // Ignore a peer that has not opened the cache with matching options. The `Hello` exchange informs it
        // of a mismatch.
        if self.peers.opening_of(from).is_none() {
            return;
        }
        let attempt = options.attempt;
        let Some(index) = self.index_of(partition) else {
            let result = Err(CacheError::WrongOwner { partition, primary: None, epoch: None });
            return self.answer(from, request, attempt, result);
        };
        if let Err(error) = operation.check(&self.config, partition) {
            return self.answer(from, request, attempt, Err(error));
        }
        match operation {
            // The primary of a `Strong` cache has every committed write, so it answers alone.
            Command::Read(read) if options.read_mode == ReadMode::Quorum && !self.is_strong() => {
                self.answer_quorum_read(from, request, partition, &read, &options.at_least);
            }
            Command::Read(read) => {
                let mut result = self.serve_read(partition, &read, &options, epoch.as_ref(), now);
                let serving = self.replicas.get(index).and_then(|replica| replica.serving());
                if let (Ok(reply), Some(epoch)) = (&mut result, serving) {
                    self.loads.handle_read(partition, epoch, &read, &mut reply.outcome, now);
                }
                self.answer(from, request, attempt, result);
            }
            Command::Write(op) => {
                let is_late = expires_us.is_some_and(|expires| expires <= micros(now));
                let result =
                    self.serve_write(from, request, index, op, &options, epoch.as_ref(), is_late, now);
                if let Some(result) = result {
                    self.answer(from, request, attempt, result);
                }
            }
        }
    }

    /// Sends a response, unless the link is down or the origin has closed the cache.
    fn answer(&mut self, to: &Peer, request: u64, attempt: u32, result: Result<Reply, CacheError>) {
        if self.peers.can_answer(to) {
            let (result, bytes) = self.limit_size(result);
            self.send(to.clone(), lane_for(bytes), CacheMessage::Answer { request, attempt, result });
        }
    }

    /// Returns the result and its approximate size, or `TooLarge` if it does not fit in one message.
    fn limit_size(&self, result: Result<Reply, CacheError>) -> (Result<Reply, CacheError>, usize) {
        let bytes = result.as_ref().map_or(0, |reply| reply.outcome.wire_len());
        match self.check_size("the answer in bytes", bytes) {
            Ok(()) => (result, bytes),
            Err(error) => (Err(error), 0),
        }
    }

    /// Checks that this node is the serving primary, in the epoch `known` or a newer one. Otherwise returns
    /// `WrongOwner`, with a hint if another primary is known.
    fn check_serving(&self, partition: PartitionId, known: Option<&Epoch>) -> Result<(), CacheError> {
        let Some(replica) = self.replica(partition) else { return Err(CacheError::NotActive { partition }) };
        match replica.serving() {
            Some(epoch) if known.is_none_or(|known| known <= epoch) => Ok(()),
            _ => {
                let config = replica.config().filter(|config| config.epoch.primary != self.me);
                let primary = config.map(|config| config.epoch.primary.clone());
                let epoch = config.map(|config| config.epoch.clone());
                Err(CacheError::WrongOwner { partition, primary, epoch })
            }
        }
    }

    /// Executes a forwarded `Primary` or `Local` read.
    fn serve_read(
        &self,
        partition: PartitionId,
        read: &ReadCommand,
        options: &ForwardOptions,
        known: Option<&Epoch>,
        now: Duration,
    ) -> Result<Reply, CacheError> {
        let Some(replica) = self.replica(partition) else { return Err(CacheError::NotActive { partition }) };
        let any_owner = options.read_mode == ReadMode::Local && replica.is_active();
        let serving = self.check_serving(partition, known);
        if !any_owner && !self.rules.breaks(Mutation::BlindExecution) {
            serving.clone()?;
            if !self.may_read(replica, now) {
                return Err(CacheError::NotActive { partition });
            }
        }
        match self.covers_now(replica, &options.at_least, now) {
            None | Some((Coverage::Yes, _)) => self.read_replica(replica, read),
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

    /// Starts a forwarded write. Returns the result if it is available immediately, or `None` if the response
    /// will be sent on completion.
    #[allow(clippy::too_many_arguments, reason = "the fields of the message")]
    fn serve_write(
        &mut self,
        from: &Peer,
        request: u64,
        index: usize,
        mut op: WriteCommand,
        options: &ForwardOptions,
        known: Option<&Epoch>,
        is_late: bool,
        now: Duration,
    ) -> Option<Result<Reply, CacheError>> {
        let partition = self.partition_at(index);
        // Deduplicate before checking the role: a former primary must still report a write that it executed.
        let reply_cache =
            self.reply_caches.get_mut(from).filter(|_| !self.rules.breaks(Mutation::AnswersForgotten));
        let is_full =
            reply_cache.as_ref().is_some_and(|replies| replies.executing() >= self.config.max_pending);
        let found = reply_cache.map(|replies| replies.lookup(request, options.again, options.attempt));
        match found.unwrap_or(Lookup::New) {
            Lookup::New => {}
            Lookup::InFlight => return None,
            Lookup::Answered(result) => return Some(result),
            Lookup::Evicted => return Some(Err(CacheError::Timeout { applied: Applied::Unknown })),
        }
        if let Err(error) = self.check_serving(partition, known) {
            if self.rules.breaks(Mutation::BlindExecution) {
                return Some(Ok(Reply { outcome: op.outcome(0), version: None }));
            }
            return Some(Err(error));
        }
        if is_late && !self.rules.breaks(Mutation::ExpiredWriteExecuted) {
            // The origin may have repeated it at another primary. If not, it sends it again.
            return Some(Err(CacheError::NotActive { partition }));
        }
        if let Err(error) = self.prepare_write(index, &mut op) {
            return Some(Err(error));
        }
        if is_full {
            return Some(Err(CacheError::Busy));
        }
        let timeout = Duration::from_millis(options.patience_ms.into()).min(MAX_TIMEOUT);
        let deadline = now.saturating_add(timeout);
        let id = self.next_id();
        let mode = options.write_mode;
        let begun =
            self.with_replica(index, now, |replica, context| replica.write(id, op, mode, deadline, context))?;
        // Keep the result beyond the origin's deadline, which is later than ours by the reserve for the
        // response.
        let until = deadline.saturating_add(timeout / 4).saturating_add(Duration::from_secs(1));
        match begun {
            Err(error) => Some(Err(error)),
            Ok(Some(reply)) => {
                let result = Ok(reply);
                self.reply_caches.entry(from.clone()).or_default().store(request, until, &result, now);
                Some(result)
            }
            Ok(None) => {
                self.reply_caches.entry(from.clone()).or_default().begin(request, options.attempt, until);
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
    ) {
        let Some(ForwardedWrite { origin, request, partition }) = self.forwarded_writes.remove(id) else {
            return;
        };
        let result = self.confirm_write(partition, result);
        let ended = self.reply_caches.get_mut(&origin).and_then(|replies| replies.end(request, &result, now));
        let attempt = ended.unwrap_or_default();
        self.answer(&origin, request, attempt, result);
    }

    /// Drops the deduplication state of the writes that can no longer be resent.
    pub(super) fn expire_reply_caches(&mut self, now: Duration) {
        self.reply_caches.retain(|_, reply_cache| {
            reply_cache.expire(now);
            !reply_cache.is_empty()
        });
    }

    /// Responds to a quorum read from the local replica.
    fn answer_quorum_read(
        &mut self,
        to: &Peer,
        request: u64,
        partition: PartitionId,
        read: &ReadCommand,
        at_least: &[Version],
    ) {
        let Some(response) = self.local_response(partition, read, at_least) else { return };
        if self.peers.can_answer(to) {
            let ReadResponse { epoch, owners, covers, end, result } = response;
            let (result, bytes) = self.limit_size(result);
            let message = CacheMessage::Copy { request, epoch, owners, covers, end, result };
            self.send(to.clone(), lane_for(bytes), message);
        }
    }

    /// Builds this node's response to a quorum read.
    pub(super) fn local_response(
        &self,
        partition: PartitionId,
        read: &ReadCommand,
        at_least: &[Version],
    ) -> Option<ReadResponse> {
        let replica = self.replica(partition)?;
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
