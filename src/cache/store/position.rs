//! A store's position in the replication log, and the rule that the log is applied strictly in order.

use std::cmp::Ordering;

use super::{ApplyError, EpochError};
use crate::cache::version::{Epoch, Lineage, Version};

/// The epochs that a store has opened, and the last write that it has applied.
#[derive(Clone, Debug, Default)]
pub(super) struct LogPosition {
    lineage: Lineage,
    applied: Option<Version>,
}

/// The place of a write of the open epoch, relative to a [`LogPosition`].
#[derive(PartialEq, Eq)]
pub(super) enum Order {
    Next,
    AlreadyApplied,
}

impl LogPosition {
    /// Returns the position that a peer has sent, or `None` if `applied` does not fit a well-formed `lineage`.
    pub(super) fn checked(lineage: Lineage, applied: Option<Version>) -> Option<Self> {
        let is_in_opened_epoch =
            applied.as_ref().is_none_or(|applied| Some(&applied.epoch) <= lineage.epoch());
        let has_reached_base = lineage.base() <= applied.as_ref();
        if !lineage.is_sound() || !is_in_opened_epoch || !has_reached_base {
            return None;
        }
        Some(Self { lineage, applied })
    }

    pub(super) fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    pub(super) fn applied(&self) -> Option<&Version> {
        self.applied.as_ref()
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.applied.as_ref().map_or(0, |applied| applied.seq).saturating_add(1)
    }

    /// Returns `true` if the log up to this position certainly contains the write with `version`.
    pub(super) fn surely_contains(&self, version: &Version) -> bool {
        self.lineage.surely_contains(self.applied(), version)
    }

    /// Opens an epoch that continues from `base`. Returns `false` if it is already open with the same base.
    pub(super) fn open_epoch(&mut self, epoch: &Epoch, base: Option<&Version>) -> Result<bool, EpochError> {
        if let Some(current) = self.lineage.epoch() {
            if current == epoch && self.lineage.base() == base {
                return Ok(false);
            }
            if epoch <= current {
                return Err(EpochError::Stale { current: current.clone() });
            }
        }
        if let Some(base) = base.filter(|base| base.epoch >= *epoch) {
            return Err(EpochError::Unsound { base: base.clone() });
        }
        match self.applied().cmp(&base) {
            Ordering::Less => Err(EpochError::Behind),
            Ordering::Greater => Err(EpochError::Ahead),
            Ordering::Equal => {
                self.lineage.push(epoch.clone(), base.cloned());
                Ok(true)
            }
        }
    }

    /// Returns whether the write with `version` is the next one or has been applied already. Fails if it belongs to
    /// another epoch than the open one, or follows a gap.
    #[inline]
    pub(super) fn order_of(&self, version: &Version) -> Result<Order, ApplyError> {
        match self.lineage.epoch() {
            Some(current) if version.epoch < *current => {
                return Err(ApplyError::StaleEpoch {
                    given: version.epoch.clone(),
                    current: current.clone(),
                });
            }
            Some(current) if version.epoch == *current => {}
            Some(_) | None => return Err(ApplyError::UnknownEpoch { given: version.epoch.clone() }),
        }
        let expected = self.next_seq();
        if version.seq < expected {
            return Ok(Order::AlreadyApplied);
        }
        if version.seq > expected {
            return Err(ApplyError::Gap { expected, given: version.seq });
        }
        Ok(Order::Next)
    }

    /// Moves to the write with `version`, which must be the [next](Order::Next).
    #[inline]
    pub(super) fn advance(&mut self, version: &Version) {
        match &mut self.applied {
            Some(applied) => applied.clone_from(version),
            applied => *applied = Some(version.clone()),
        }
    }
}
