//! The commands of `get_or_load`: the lease under which a caller loads a key, and the write of its result.
//!
//! The primary grants a key's *lease* to one caller at a time, so that the others wait for that load instead of
//! repeating it. With the lease comes a *fence*: a number that becomes invalid when the key is written. The primary
//! stores the loaded record only under a valid fence, so a slow load cannot undo a later write or delete.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::command::Plan;
use super::scope::{self, Key};
use super::{CompareAndSet, Outcome};
use crate::cache::config::CacheConfig;
use crate::cache::store::Store;
use crate::cache::term::{Marks, Term};

/// A request about the lease to load `key`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    pub(crate) key: Key,
    pub(crate) holder: u64,
    pub(crate) action: LeaseAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseAction {
    /// Returns the key's `Records`, or a [`LeaseStatus`] if it has none.
    Acquire,
    /// Extends the lease, unless the holder has lost it.
    Renew,
    Release(LoadEnd),
}

/// The end of a load, as far as it concerns the waiting callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LoadEnd {
    /// The record is stored, or the next load can store it.
    Ordinary,
    /// The loader returned an error or panicked.
    Failed,
    /// The cache did not accept the record, so waiting for another node's load is of no use.
    Unstorable,
}

/// The response to an `Acquire` for a key without a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseStatus {
    pub(crate) granted: bool,
    /// The proof for a [`Fill`] that the key has not been invalidated since.
    pub(crate) fence: Option<u64>,
    /// The time since a load last ended as [`LoadEnd::Failed`].
    pub(crate) failed_ago: Option<Duration>,
    /// The time since a load last ended as [`LoadEnd::Unstorable`].
    pub(crate) unstorable_ago: Option<Duration>,
    /// The number of loads that have failed in close succession.
    pub(crate) failures: u8,
}

impl LeaseStatus {
    /// Encodes the status as one row of `Bindings`, so that the response needs no new wire type.
    pub(crate) fn to_outcome(self) -> Outcome {
        let nanos = |ago: Option<Duration>| ago.and_then(|ago| i64::try_from(ago.as_nanos()).ok());
        let fence = self.fence.map(u64::cast_signed);
        let failures = Some(self.failures.into());
        let numbers = [fence, nanos(self.failed_ago), nanos(self.unstorable_ago), failures];
        let numbers = numbers.map(|number| number.map_or(Term::Nil, Term::Int));
        Outcome::Bindings(vec![std::iter::once(Term::Bool(self.granted)).chain(numbers).collect()])
    }

    /// Reads the result of [`Self::to_outcome`]. Returns `None` for any other outcome.
    pub(crate) fn from_outcome(outcome: &Outcome) -> Option<Self> {
        let Outcome::Bindings(rows) = outcome else { return None };
        let row = rows.first()?;
        let [Term::Bool(granted), fence, failed, unstorable, failures] = row.as_slice() else { return None };
        let ago = |term: &Term| Some(Duration::from_nanos(term.as_int()?.try_into().ok()?));
        let fence = fence.as_int().map(i64::cast_unsigned);
        let failures = failures.as_int()?.try_into().ok()?;
        Some(Self {
            granted: *granted,
            fence,
            failed_ago: ago(failed),
            unstorable_ago: ago(unstorable),
            failures,
        })
    }
}

/// Stores a loaded record if its key has none and `fence` is still valid. The outcome is `Written`, or else the key's
/// current `Records`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Fill {
    /// A comparison that expects no record. The primary clears `swap.new` before planning if the fence is not valid.
    pub(crate) swap: CompareAndSet,
    pub(crate) fence: Option<u64>,
}

impl Fill {
    /// Plans the put, with the record marked as loaded. If the primary has rejected the fence, only reports the key's
    /// current records.
    pub(super) fn plan(&self, store: &Store, config: &CacheConfig, now: Duration) -> Plan {
        if self.swap.new.is_some() {
            let mut plan = self.swap.plan(store, config, now);
            for write in &mut plan.writes {
                write.for_each_record(&mut |record| record.set_marks(Marks::LOADED));
            }
            return plan;
        }
        let stored = self.swap.key.find(store, config);
        let current = stored.into_iter().map(|record| scope::user_form(record, config)).collect();
        Plan::new(SmallVec::new(), Some(Outcome::Records(current)))
    }
}
