//! The settings of a shard, which are fixed once it has been created.

use std::sync::Arc;
use std::time::Duration;

use super::effect::Shard;
use crate::cache::config::{CacheConfig, WriteMode};
use crate::cache::error::CacheError;
use crate::cache::kind::CacheKind;
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Budget, Context, Participants, Rules};
use crate::types::Peer;

/// See the [module documentation](self).
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) me: Peer,
    pub(super) config: Arc<CacheConfig>,
    pub(super) kind: CacheKind,
    pub(super) shard: Shard,
    /// The protocol rule, if any, that a mutation test has disabled.
    pub(super) rules: Rules,
    /// The rate limiter for snapshots.
    pub(super) budget: Budget,
    /// The size limit of a forwarded operation or of its response, in bytes.
    pub(super) max_message: usize,
}

impl Settings {
    pub(super) fn is_strong(&self) -> bool {
        self.config.write_mode == WriteMode::Strong
    }

    /// Returns the shard's partitions in ascending order, which is the order of their replica indices.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.shard.partitions(self.config.partitions)
    }

    /// Returns the context for an input to a replica.
    #[inline(always)]
    pub(super) fn context<'a>(&'a self, members: &'a Participants, now: Duration) -> Context<'a> {
        Context {
            me: &self.me,
            config: &self.config,
            kind: self.kind,
            now,
            members,
            rules: self.rules,
            budget: &self.budget,
        }
    }

    /// Checks that a payload of `bytes` fits in one message. `what` describes the payload in the error.
    pub(super) fn check_size(&self, what: &str, bytes: usize) -> Result<(), CacheError> {
        let given = bytes as u64;
        let max = self.max_message as u64;
        if given <= max {
            return Ok(());
        }
        let option = "max_frame of the transport".into();
        Err(CacheError::TooLarge { what: what.into(), given, max, option })
    }
}
