//! A primary's execution of a write: the checks, the log entries, and the answer to a [repeat](super::call_results).

use std::time::Duration;

use super::call_results::{CallResult, Count, Execution, Lookup, TrackedCall};
use super::primary::check_expected_nodes;
use super::split::check_majority;
use super::stream::{Phase, Stream};
use super::waiters::Waiter;
use super::{CacheEvent, Context, Mutation, Replica, Role};
use crate::cache::config::WriteMode;
use crate::cache::error::{Applied, CacheError};
use crate::cache::logs::{Operation, Tally};
use crate::cache::operation::{Reply, WriteCommand};
use crate::cache::store::{ApplyError, Step, Write};
use crate::cache::version::Version;

/// The caller of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writer {
    /// Identifies the caller in [`ReplicaEffect::Written`](super::ReplicaEffect::Written).
    pub(crate) ticket: u64,
    pub(crate) mode: WriteMode,
    pub(crate) deadline: Duration,
    pub(crate) call: Option<TrackedCall>,
}

impl Replica {
    /// Applies a write as primary, and starts to replicate it. Returns the reply at once for an `Async` write.
    /// Otherwise the result follows as [`ReplicaEffect::Written`](super::ReplicaEffect::Written), at the deadline at
    /// the latest.
    ///
    /// # Errors
    /// [`CacheError::NotActive`], [`CacheError::NoQuorum`], [`CacheError::TooLarge`], or an error of
    /// [`WriteCommand::plan`]. This attempt has changed nothing. The error is a `Timeout` with an unknown outcome for a
    /// repeat that can be neither answered nor executed safely.
    pub(crate) fn write(
        &mut self,
        op: &WriteCommand,
        writer: Writer,
        ctx: Context<'_>,
    ) -> Result<Option<Reply>, CacheError> {
        self.check_write(op, writer.mode, ctx)?;
        let import = self.prepare_logs(op, ctx)?;
        let first_seq = self.end().map_or(0, |end| end.seq).saturating_add(1);
        let repeat = writer.call.filter(|call| call.is_repeat);
        let reply = match repeat.map_or(Lookup::New, |call| self.call_results.lookup(call.id)) {
            Lookup::New => match import {
                Some((log, step)) => self.import(&log, *step, ctx)?,
                None => self.execute(op, writer.call, None, ctx)?,
            },
            Lookup::Executed(earlier) if earlier.entries_left == 0 => self.confirm(earlier, ctx)?,
            // The entries of any other command would differ from those that the former primary had planned.
            Lookup::Executed(earlier) if !op.reads_store() => {
                self.execute(op, writer.call, Some(earlier), ctx)?
            }
            Lookup::Executed(_) | Lookup::Forgotten => {
                return Err(CacheError::Timeout { applied: Applied::Unknown });
            }
        };
        self.evict_replicated(ctx);
        let at_once = writer.mode == WriteMode::Async || ctx.rules.breaks(Mutation::AckBeforeMajority);
        let reply = match (&mut self.role, self.store.applied()) {
            (Role::Leading(leading), Some(end)) if !at_once => {
                let Writer { ticket, deadline, .. } = writer;
                leading.waiters.push(Waiter { seq: end.seq, ticket, reply, deadline });
                self.unanswered_from.get_or_insert(first_seq);
                None
            }
            _ => {
                self.unanswered_from = None;
                Some(reply)
            }
        };
        self.advance_replication(ctx);
        Ok(reply)
    }

    /// Fails unless this node accepts operations as primary, and enough owners and nodes are present for a write in
    /// `mode`.
    fn check_write(&self, op: &WriteCommand, mode: WriteMode, ctx: Context<'_>) -> Result<(), CacheError> {
        check_majority(ctx)?;
        let leading = match &self.role {
            Role::Leading(leading) if leading.accepts() => leading,
            Role::Leading(_) | Role::Idle | Role::Following(_) => {
                return Err(CacheError::NotActive { partition: self.id });
            }
        };
        let lacks_backup = ctx.members.awaits_first_backup && leading.config.owners.len() == 1;
        if lacks_backup && mode == WriteMode::Sync && op.is_original() {
            return Err(CacheError::NotActive { partition: self.id });
        }
        // An owner that has yet to confirm a new epoch still has its replica. The commit waits for it.
        let count_owners = |counts: fn(&Stream) -> bool| {
            let streams = leading.config.owners.iter().filter_map(|owner| leading.streams.get(owner));
            1 + streams.filter(|stream| counts(stream)).count()
        };
        let got = count_owners(|stream| stream.whole);
        let need = ctx.config.min_copies;
        if got < need {
            // After a hand-over or a reconnection, an owner's position arrives within a round trip.
            let expected = count_owners(|stream| stream.whole || stream.phase == Phase::AwaitingPosition);
            if expected < need {
                return Err(CacheError::NoQuorum { got, need });
            }
            return Err(CacheError::NotActive { partition: self.id });
        }
        match check_expected_nodes(ctx) {
            // A minority purges no tombstones, so `max_memory` can be kept only by refusing writes.
            Err(error) if mode != WriteMode::Async || self.has_excess_tombstones(ctx) => Err(error),
            _ => Ok(()),
        }
    }

    /// Plans, applies and logs a write. If a former primary has replicated its first entries, as `earlier` says, only
    /// the others follow.
    #[inline]
    fn execute(
        &mut self,
        op: &WriteCommand,
        call: Option<TrackedCall>,
        earlier: Option<Execution>,
        ctx: Context<'_>,
    ) -> Result<Reply, CacheError> {
        if self.store.tombstones() > 0 {
            self.make_room(op.max_growth(), ctx);
        }
        op.check_capacity(&self.store, ctx.config)?;
        let plan = op.plan(&self.store, ctx.config, ctx.now)?;
        let outcome = |removed| plan.outcome.clone().unwrap_or_else(|| op.outcome(removed));
        let planned = plan.writes.len();
        let mut left = earlier.map_or(planned, |earlier| planned.min(earlier.entries_left as usize));
        let mut removed = earlier.map_or(0, |earlier| earlier.count.removed());
        for write in plan.writes.into_iter().skip(planned - left) {
            left -= 1;
            let (version, count) = self.apply_next(&write, ctx)?;
            removed += count;
            let result = call.and_then(|call| {
                let count = Count::of(&outcome(removed))?;
                Some(CallResult {
                    call: call.id,
                    count,
                    entries_left: u32::try_from(left).unwrap_or(u32::MAX),
                })
            });
            if let Some(result) = &result {
                self.call_results.record(result, version.seq, ctx.now);
            }
            self.log.push(version, write, result, ctx.config.max_log_bytes);
        }
        if let WriteCommand::LegacyLog(command) = op
            && plan.tally != Tally::default()
        {
            let Tally { reappended, lost } = plan.tally;
            self.emit(CacheEvent::LogMerged { group: command.log.clone().into(), reappended, lost });
        }
        let outcome = plan.outcome.unwrap_or_else(|| op.outcome(removed));
        Ok(Reply { outcome, version: self.end().cloned() })
    }

    /// Returns the reply to a call that the history already has. It logs an empty entry, whose commit shows that this
    /// node is still the primary, and that enough owners have the call's own entries.
    fn confirm(&mut self, earlier: Execution, ctx: Context<'_>) -> Result<Reply, CacheError> {
        let (end, _) = self.apply_next(&Write::Nothing, ctx)?;
        let version = self.store.lineage().version_at(earlier.seq).unwrap_or_else(|| end.clone());
        self.log.push(end, Write::Nothing, None, ctx.config.max_log_bytes);
        Ok(Reply { outcome: earlier.count.outcome(), version: Some(version) })
    }

    /// Applies and logs the next write of the epoch, for a merge.
    pub(super) fn append(&mut self, write: Write, ctx: Context<'_>) -> Result<(), CacheError> {
        let (version, _) = self.apply_next(&write, ctx)?;
        self.log.push(version, write, None, ctx.config.max_log_bytes);
        self.unanswered_from = None;
        self.evict_replicated(ctx);
        Ok(())
    }

    /// Applies and logs an operation that the primary makes by itself. No caller is told of it, so a merge may drop it.
    pub(super) fn append_unanswered(
        &mut self,
        operation: Operation,
        ctx: Context<'_>,
    ) -> Result<(), CacheError> {
        let write = Write::Log(Box::new(operation));
        let (version, _) = self.apply_next(&write, ctx)?;
        self.unanswered_from.get_or_insert(version.seq);
        self.log.push(version, write, None, ctx.config.max_log_bytes);
        self.evict_replicated(ctx);
        Ok(())
    }

    /// Applies the next write of the epoch, which the caller must log. Returns its version, and the number of records
    /// removed.
    #[inline]
    fn apply_next(&mut self, write: &Write, ctx: Context<'_>) -> Result<(Version, u64), CacheError> {
        let not_active = CacheError::NotActive { partition: self.id };
        let Role::Leading(leading) = &self.role else { return Err(not_active) };
        let epoch = &leading.config.epoch;
        // An epoch is opened by its first write, not earlier: see `with_epoch`.
        if self.store.epoch() != Some(epoch)
            && self.store.open_epoch(epoch, leading.config.base.as_ref()).is_err()
        {
            return Err(not_active);
        }
        let Some(version) = self.store.next_version() else { return Err(not_active) };
        match self.store.apply(write, &version, ctx.now) {
            Ok(Step::Applied { removed }) => Ok((version, removed)),
            Ok(Step::Duplicate) => Ok((version, 0)),
            Err(ApplyError::Malformed(error)) => Err(error),
            Err(_) => Err(not_active),
        }
    }
}
