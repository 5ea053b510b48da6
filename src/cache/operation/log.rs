//! Runs a command on a history's [logs] as an operation of the cache.
//!
//! The outcome has one row, with [`FORMAT`] and the encoded result. That of a log in records has one column. A log
//! that must first be imported from its records has the outcome [`Outcome::Nothing`].

use std::time::Duration;

use smallvec::SmallVec;

use super::{Outcome, Plan, belongs};
use crate::cache::config::CacheConfig;
use crate::cache::error::{Applied, CacheError};
use crate::cache::legacy_log;
use crate::cache::logs::{self, BATCH_LEN, Command, Refusal};
use crate::cache::partition::PartitionId;
use crate::cache::store::{Store, Write};
use crate::cache::term::{Term, TermError};
use crate::types::Group;

/// The data format that has introduced these commands.
const FORMAT: i64 = 3;

pub(crate) fn partition_of(log: &Group, config: &CacheConfig) -> PartitionId {
    config.partition_of(&Term::Bytes(bytes::Bytes::copy_from_slice(log.as_bytes())))
}

pub(super) fn check(
    command: &Command,
    config: &CacheConfig,
    partition: PartitionId,
) -> Result<(), CacheError> {
    if !config.logs.has_own_storage {
        return Err(TermError::Custom(format!("cache {:?} holds no logs", config.name)).into());
    }
    if command.drafts().len() > BATCH_LEN {
        return Err(TermError::malformed("too many messages in one append").into());
    }
    belongs(partition_of(&command.log, config), partition)
}

pub(super) fn plan(
    command: &Command,
    store: &Store,
    config: &CacheConfig,
    now: Duration,
) -> Result<Plan, CacheError> {
    if legacy_log::has_head(store, command.log.as_bytes()) {
        return Ok(Plan::new(SmallVec::new(), Some(Outcome::Nothing)));
    }
    let planned =
        store.log_planner(config, now).map_or(Err(Refusal::Outdated), |planner| planner.plan(command));
    let (operations, result) = planned.map_err(|refusal| match refusal {
        Refusal::Outdated => CacheError::NotActive { partition: partition_of(&command.log, config) },
        Refusal::Superseded => CacheError::Timeout { applied: Applied::Unknown },
    })?;
    let writes = operations.into_iter().map(|operation| Write::Log(Box::new(operation))).collect();
    Ok(Plan::new(writes, Some(outcome_of(result))))
}

/// The result is that of [`logs::Logs::list`].
pub(super) fn list(store: &Store, after: Option<&Group>) -> Outcome {
    let page = store.logs().map(|logs| logs::Logs::list(logs, after)).unwrap_or_default();
    // Encoding names into a vector cannot fail.
    outcome_of(postcard::to_stdvec(&page).unwrap_or_default())
}

fn outcome_of(result: Vec<u8>) -> Outcome {
    Outcome::Bindings(vec![vec![Term::Int(FORMAT), Term::Bytes(result.into())]])
}

/// Decodes the result of a command or a listing. Returns `None` for any other outcome.
#[cfg(feature = "history")]
pub(crate) fn result<T: serde::de::DeserializeOwned>(outcome: &Outcome) -> Option<T> {
    let Outcome::Bindings(rows) = outcome else { return None };
    let [Term::Int(FORMAT), Term::Bytes(result)] = rows.first()?.as_slice() else { return None };
    postcard::from_bytes(result).ok()
}
