//! Mutations of message history, which show that its fault tests detect a broken protocol.

use crate::history::HistoryConfig;
pub use crate::history::rules::Mutation;
use crate::history::rules::Rules;

impl Mutation {
    /// Returns `config` with this mutation.
    #[must_use]
    pub fn apply(self, mut config: HistoryConfig) -> HistoryConfig {
        config.rules = Rules::broken(self);
        config
    }
}
