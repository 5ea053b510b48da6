//! Mutations of message history, which show that its fault tests detect a broken protocol.

use bytes::Bytes;

use crate::Config;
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

/// Returns `config` for a node that its peers take for one of release 0.2.0. Its histories keep their logs as records.
#[must_use]
pub fn posing_as_older(mut config: Config) -> Config {
    config.poses_as_older = true;
    config
}

/// Returns the number of records that this node still keeps for the logs of `history`.
#[must_use]
pub fn record_count(history: &History) -> u64 {
    history.cache().log_record_count()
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
