//! This node's latest write to each partition, which its `Local` reads must reflect.

use super::pending::Pending;
use crate::cache::error::CacheError;
use crate::cache::node::replicas::Replicas;
use crate::cache::operation::Reply;
use crate::cache::partition::PartitionId;
use crate::cache::version::Version;

/// See the [module documentation](self).
#[derive(Debug)]
pub(super) struct OwnWrites {
    /// By replica index.
    latest: Vec<Option<Version>>,
}

impl OwnWrites {
    pub(super) fn new(partitions: usize) -> Self {
        Self { latest: vec![None; partitions] }
    }

    #[inline]
    pub(super) fn latest(&self, partition: PartitionId, replicas: &Replicas) -> Option<&Version> {
        self.latest.get(replicas.index_of(partition)?)?.as_ref()
    }

    /// Advances the partition's latest write if the finished operation is a later write. If a read finds the primary
    /// behind the latest write, that write was lost, and later reads need not wait for it.
    pub(super) fn record(
        &mut self,
        pending: &Pending,
        result: &Result<Reply, CacheError>,
        replicas: &Replicas,
    ) {
        let (Ok(Reply { version, .. }) | Err(CacheError::Uncounted { version, .. })) = result else { return };
        if !pending.is_write() && pending.own_write.is_none() {
            return;
        }
        let index = replicas.index_of(pending.partition);
        let Some(last) = index.and_then(|index| self.latest.get_mut(index)) else { return };
        let replaces = match pending.is_write() {
            true => version > last,
            false => version < last && *last == pending.own_write,
        };
        if replaces {
            last.clone_from(version);
        }
    }
}
