//! A replica's part in a history's [logs](crate::cache::logs): the primary opens them in each epoch, and trims them.
//!
//! Each [`Opening`] has the partition's generation. **Of two sides of a split, at most one keeps that**, so that an
//! offset under one channel epoch names one message. A primary therefore draws a new one if
//!
//! * it has created the partition, or has continued it without a quorum of the owners;
//! * it has taken over from a config whose opening its store lacks, because that may have had a new one; or
//! * its node has been outside the majority since the store's last opening.
//!
//! The opening is written before the epoch's first command, and again before its first commit if the generation has come
//! into doubt in between. An unused partition has none, so that it needs no merge.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::split::check_majority;
use super::{Context, Replica, Role};
use crate::cache::error::CacheError;
use crate::cache::legacy_log::ImportStep;
use crate::cache::logs::{Merge, MergeMutation, Opening, Operation, Planner};
use crate::cache::operation::{Reply, WriteCommand};
use crate::cache::store::Write;
use crate::types::Group;

/// What a replica knows about its logs beside their contents.
#[derive(Debug, Default)]
pub(super) struct LogState {
    /// The seed of an opening whose generation this node must not keep.
    doubted: Option<u64>,
    /// True if the node was outside the majority at the last input.
    was_outside: bool,
    /// The logs that merges have changed, and whose followers have not been told.
    merged: BTreeSet<Group>,
}

impl LogState {
    pub(super) fn note_merged(&mut self, operation: &Operation) {
        self.merged.extend(operation.changed_log().cloned());
    }
}

// Generations.
impl Replica {
    /// Records that another side may be continuing the store's generation.
    pub(super) fn doubt_generation(&mut self) {
        self.log_state.doubted = self.store.opening().map(|opening| opening.seed);
    }

    /// Call it before this node takes over from its newest config.
    pub(super) fn check_predecessor(&mut self) {
        if self.store.opening().map(|opening| &opening.epoch) != self.config().map(|config| &config.epoch) {
            self.doubt_generation();
        }
    }

    /// Doubts the generation while this node is outside the majority. A primary that may commit there replaces it at once.
    pub(super) fn follow_majority(&mut self, ctx: Context<'_>) {
        let is_outside = ctx.members.side.shortfall_in_cache_or_scope.is_some();
        let was_outside = std::mem::replace(&mut self.log_state.was_outside, is_outside);
        if is_outside {
            self.doubt_generation();
            if !was_outside && check_majority(ctx).is_ok() {
                self.reopen_logs(ctx);
            }
        }
    }

    /// Writes an opening, unless the current epoch has one.
    pub(super) fn open_logs(&mut self, ctx: Context<'_>) -> Result<(), CacheError> {
        if self.has_opened_logs() { Ok(()) } else { self.write_opening(ctx) }
    }

    /// Writes an opening if this node serves logs whose last one is of another epoch, or in doubt.
    pub(super) fn reopen_logs(&mut self, ctx: Context<'_>) {
        let is_serving = matches!(&self.role, Role::Leading(leading) if leading.serving && !leading.hand_over.is_running());
        let is_due = self.store.opening().is_some()
            && (!self.has_opened_logs() || self.kept_generation(ctx).is_none());
        if is_serving && is_due && self.write_opening(ctx).is_err() {
            self.step_down(ctx);
        }
    }

    fn has_opened_logs(&self) -> bool {
        self.store.opening().zip(self.config()).is_some_and(|(opening, config)| opening.epoch == config.epoch)
    }

    fn kept_generation(&self, ctx: Context<'_>) -> Option<u64> {
        let opening = self.store.opening()?;
        let is_doubted = self.log_state.doubted == Some(opening.seed);
        (!is_doubted || ctx.config.logs.rules.breaks(MergeMutation::KeepGeneration))
            .then_some(opening.generation)
    }

    fn write_opening(&mut self, ctx: Context<'_>) -> Result<(), CacheError> {
        let Role::Leading(leading) = &self.role else {
            return Err(CacheError::NotActive { partition: self.id });
        };
        let epoch = leading.config.epoch.clone();
        let unique = postcard::to_stdvec(&(self.id, &epoch, self.end())).unwrap_or_default();
        let seed = xxh3_64_with_seed(&unique, ctx.config.logs.seed);
        let kept = self.kept_generation(ctx);
        if kept.is_none() {
            // Their results have the former channel epochs. The retries get the new ones.
            self.fail_waiters(ctx);
        }
        self.append_unanswered(
            Operation::Open(Opening { epoch, seed, generation: kept.unwrap_or(seed) }),
            ctx,
        )
    }
}

// Commands, and the import of records.
impl Replica {
    /// Opens the logs if `op` needs them. Returns the step of an import, with its log, if `op` asks for one.
    #[inline]
    pub(super) fn prepare_logs(
        &mut self,
        op: &WriteCommand,
        ctx: Context<'_>,
    ) -> Result<Option<(Group, Box<ImportStep>)>, CacheError> {
        match op {
            WriteCommand::Log(_) => self.open_logs(ctx).map(|()| None),
            WriteCommand::LegacyLog(command) if command.has_own_storage => {
                self.open_logs(ctx)?;
                let step = command.plan_import(&self.store, ctx.config, ctx.now);
                Ok(step.map(|step| (command.log.clone().into(), Box::new(step))))
            }
            _ => Ok(None),
        }
    }

    /// Applies and logs one step of the import of `log`.
    pub(super) fn import(
        &mut self,
        log: &Group,
        step: ImportStep,
        ctx: Context<'_>,
    ) -> Result<Reply, CacheError> {
        let outcome = step.outcome();
        let mut merge = Merge::of_import();
        for piece in step.pieces {
            self.merge_piece(&mut merge, piece, ctx)?;
        }
        // The caller of the import tells the followers.
        self.log_state.merged.remove(log);
        for receipt in step.receipts {
            let planner = self.store.log_planner(ctx.config, ctx.now);
            if let Some(operation) = planner.and_then(|planner| planner.adopt_receipt(log, receipt)) {
                self.append(Write::Log(Box::new(operation)), ctx)?;
            }
        }
        for delete in step.deletes {
            self.append(delete, ctx)?;
        }
        Ok(Reply { outcome, version: self.end().cloned() })
    }
}

// Upkeep.
impl Replica {
    /// Returns `true` if this node applies its primary's writes to a complete replica, so that an eviction reaches it.
    pub(crate) fn applies_stream(&self) -> bool {
        matches!(&self.role, Role::Following(following) if self.whole && following.incoming.is_none())
            && !self.is_merging()
    }

    /// Writes the operation that `plan` returns, if this node may write as primary. Returns `true` if it has.
    pub(crate) fn trim_logs(
        &mut self,
        plan: impl FnOnce(&Planner<'_>) -> Option<Operation>,
        ctx: Context<'_>,
    ) -> bool {
        if self.serving().is_none() || check_majority(ctx).is_err() {
            return false;
        }
        let Some(operation) = self.store.log_planner(ctx.config, ctx.now).as_ref().and_then(plan) else {
            return false;
        };
        let is_written = self.append_unanswered(operation, ctx).is_ok();
        self.advance_replication(ctx);
        is_written
    }

    /// Drops the replica if a snapshot is replacing it, and no takeover counts on it. Returns `true` if it has.
    pub(crate) fn drop_outdated(&mut self, ctx: Context<'_>) -> bool {
        let is_spare =
            self.known.as_ref().is_some_and(|known| known.effective && !known.config.owners.contains(ctx.me));
        let is_outdated = self.whole && self.incoming_store().is_some() && is_spare;
        if is_outdated {
            self.drop_replica(ctx);
        }
        is_outdated
    }

    /// Returns the logs that merges have changed since the last call, once no merge is running.
    #[cfg(feature = "history")]
    pub(crate) fn take_merged_logs(&mut self) -> BTreeSet<Group> {
        if self.is_merging() { BTreeSet::new() } else { std::mem::take(&mut self.log_state.merged) }
    }
}
