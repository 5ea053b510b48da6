//! The command that changes a key's time to live.
//!
//! It logs the key's records again instead of only their deadline. A backup may have expired them a moment
//! before the primary, and an entry must not depend on the state to which it is applied.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Outcome;
use super::command::Plan;
use super::scope::Key;
use crate::cache::config::{CacheConfig, Table};
use crate::cache::error::CacheError;
use crate::cache::partition::PartitionId;
use crate::cache::store::{Store, Write};
use crate::config::ConfigError;

/// Sets or clears the time to live of a key's records. The outcome is `Written`, with their number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Touch {
    pub(crate) key: Key,
    pub(crate) ttl: Option<Duration>,
}

impl Touch {
    pub(super) fn check(&self, config: &CacheConfig, partition: PartitionId) -> Result<(), CacheError> {
        if config.table == Table::DuplicateBag {
            let given = config.table.to_string();
            let allowed = "set, ordered_set, bag (for touch)".into();
            return Err(CacheError::Config(ConfigError::OutOfRange { option: "table", given, allowed }));
        }
        self.key.check(config, partition)
    }

    /// Plans a put of each of the key's records with the new deadline. The records keep their marks: the flags that
    /// tell a merge about loaded records and counters.
    pub(super) fn plan(&self, store: &Store, config: &CacheConfig, now: Duration) -> Plan {
        let records = self.key.find(store, config);
        let deadline = self.ttl.map(|ttl| now.saturating_add(ttl));
        let outcome = Outcome::Written(records.len() as u64);
        let writes = records.into_iter().map(|mut record| {
            record.set_marks(store.marks_of(&record));
            Write::Put(record.with_deadline(deadline))
        });
        Plan::new(writes.collect(), Some(outcome))
    }
}
