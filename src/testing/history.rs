//! Mutations of message history, which show that its fault tests detect a broken protocol.

use bytes::Bytes;

pub use crate::cache::logs::MergeMutation;
use crate::cache::logs::MergeRules;
pub use crate::history::rules::Mutation;
use crate::history::rules::Rules;
use crate::history::{History, HistoryConfig, HistoryMessage};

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

/// Returns `true` if a history has its own storage by default, in place of records, because the environment variable
/// `MUSTER_TEST_LOGS` is set.
#[must_use]
pub fn has_own_storage() -> bool {
    HistoryConfig::default().has_own_storage
}

/// Returns `config` for a history with its own storage, or with records. All nodes must agree.
#[must_use]
pub fn with_own_storage(mut config: HistoryConfig, has_own_storage: bool) -> HistoryConfig {
    config.has_own_storage = has_own_storage;
    config
}

/// Returns the epoch under which a client of Centrifugo's protocol gets `message`.
#[must_use]
pub fn channel_epoch(message: &HistoryMessage) -> u64 {
    message.channel_epoch
}

/// Returns the payloads of `group` that this node stores as an owner, so that a checker knows what a crash destroys.
#[must_use]
pub fn stored_payloads(history: &History, group: &str) -> Vec<Bytes> {
    history.cache().stored_payloads(&group.into())
}
