//! Mutations of message history, which show that its fault tests detect a broken protocol.

use bytes::Bytes;

pub use crate::cache::legacy_log::MergeMutation;
use crate::cache::legacy_log::MergeRules;
pub use crate::history::rules::Mutation;
use crate::history::rules::Rules;
use crate::history::{History, HistoryConfig};

impl Mutation {
    /// Returns `config` with this mutation.
    #[must_use]
    pub fn apply(self, mut config: HistoryConfig) -> HistoryConfig {
        config.rules = Rules::broken(self);
        config
    }
}

impl MergeMutation {
    /// Returns `config` with this mutation.
    #[must_use]
    pub fn apply(self, mut config: HistoryConfig) -> HistoryConfig {
        config.merge_rules = MergeRules::broken(self);
        config
    }
}

/// Returns the payloads of `group` that this node stores as an owner, so that a checker knows what a crash destroys.
#[must_use]
pub fn stored_payloads(history: &History, group: &str) -> Vec<Bytes> {
    history.cache().stored_payloads(&Bytes::copy_from_slice(group.as_bytes()))
}
