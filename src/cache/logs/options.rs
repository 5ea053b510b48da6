//! The options of a history that its cache needs.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::MergeRules;

/// What each log retains. Never reorder the fields, because the commands of release 0.2.0 carry them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retention {
    pub(crate) max_messages: u64,
    pub(crate) max_bytes: u64,
    pub(crate) max_age: Duration,
    pub(crate) key_ttl: Duration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogOptions {
    /// It applies to the partitions that this node serves.
    pub(crate) retention: Retention,
    /// A random number, from which this node derives the IDs that its primaries draw.
    pub(crate) seed: u64,
    /// False for a cache that is no history, and on a test's node that poses as release 0.2.0 and so keeps records.
    pub(crate) has_own_storage: bool,
    /// Only tests change them, to disable one rule and check that the fault is detected.
    pub(crate) rules: MergeRules,
}
