//! Mutations of message history, which show that its fault tests detect a broken protocol.

use crate::history::{HistoryConfig, Rule};

/// A rule of the history protocol to disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutation {
    /// An append is acknowledged before a backup has it.
    AsyncAppend,
    /// A repeated append is not recognized.
    RetryAsNew,
    /// Broadcasts are delivered in their order of arrival.
    ArrivalOrder,
    /// Only a later broadcast reveals a missing one.
    NoCheck,
    /// Trimmed messages are skipped without a reset.
    SilentTrim,
    /// A subscriber leaves a lost epoch without a reset.
    SilentLoss,
}

impl Mutation {
    /// Returns `config` with this mutation.
    #[must_use]
    pub fn apply(self, mut config: HistoryConfig) -> HistoryConfig {
        config.broken.0 = Some(match self {
            Self::AsyncAppend => Rule::SyncWrites,
            Self::RetryAsNew => Rule::RetryUnderSameNumber,
            Self::ArrivalOrder => Rule::NoticesInOrder,
            Self::NoCheck => Rule::CheckWithoutNotice,
            Self::SilentTrim => Rule::ResetWhenTrimmed,
            Self::SilentLoss => Rule::ResetWhenLost,
        });
        config
    }
}
