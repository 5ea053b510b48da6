//! Mutations of the hand-over of partitions, which show that its simulation detects a broken protocol.

use crate::owners::ServiceConfig;
pub use crate::owners::rules::Mutation;
use crate::owners::rules::Rules;

impl Mutation {
    /// Returns `config` with this mutation.
    pub fn apply(self, mut config: ServiceConfig) -> ServiceConfig {
        config.rules = Rules::broken(self);
        config
    }
}
