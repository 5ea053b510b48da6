//! The participants and the placement of a shard, as the owners of a partitioned service read them.

use super::CacheNode;
use crate::cache::partition::PartitionId;
use crate::cache::replica::Members;
use crate::types::Peer;

impl CacheNode {
    /// Returns the participants, and whether this node is excluded because its options are not the cluster's.
    pub(crate) fn membership(&self) -> (Members, bool) {
        (self.members.clone(), self.outvoted.is_some())
    }

    /// Returns the primary of each partition's latest known epoch.
    pub(crate) fn primaries(&self) -> impl Iterator<Item = (PartitionId, &Peer)> {
        let replicas = self.shard.partitions(self.config.partitions).zip(&self.replicas);
        replicas.filter_map(|(partition, replica)| Some((partition, &replica.config()?.epoch.primary)))
    }
}
