//! Which node should own each partition. This core does no I/O.
//!
//! Nodes that disagree about it only delay a hand-over: the claims alone decide who owns.

use std::cmp::Reverse;

use super::ServiceConfig;
use super::name::Flavor;
use crate::cache::PartitionId;
use crate::ring::{Ring, RingConfig, key_hash};
use crate::types::{Peer, VecMap, VecSet};

/// The partitions that each node [declines](super::failures). A node whose status has yet to arrive is not listed,
/// and stands in for no other.
pub(super) type Declined = VecMap<Peer, VecSet<u32>>;

/// One node's partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// The partitions for which the node is the first choice.
    pub(super) placed: VecSet<u32>,
    /// The partitions that the node should own, once each declined partition has gone to another node.
    pub(super) wanted: VecSet<u32>,
}

#[derive(Debug)]
pub(super) struct Placement {
    /// The name that is hashed: that of the cache whose primaries the service follows, or of its own cache.
    name: String,
    partitions: u32,
    /// True if all nodes get equal shares. Only actors that follow no cache can, because caches place partitions by the
    /// ring. So do the services of release 0.2.0, and all nodes must choose the same owners.
    is_balanced: bool,
    /// The nodes that get partitions.
    takers: VecSet<Peer>,
    /// The first choice for each partition.
    first: VecMap<u32, Peer>,
}

impl Placement {
    pub(super) fn new(config: &ServiceConfig) -> Self {
        Self {
            name: config.placement.clone().unwrap_or_else(|| config.name.control()),
            partitions: config.partitions,
            is_balanced: config.name.flavor == Flavor::Actors && config.placement.is_none(),
            takers: VecSet::new(),
            first: VecMap::new(),
        }
    }

    /// Recomputes the first choice for each partition, if the takers have changed.
    pub(super) fn handle_takers(&mut self, takers: VecSet<Peer>) {
        if takers != self.takers {
            self.takers = takers;
            self.first = if self.is_balanced { self.balanced() } else { self.on_ring() };
        }
    }

    /// Returns the share of `me`. A taker among the cache's `primaries` is the first choice for its partition.
    pub(super) fn share(&self, me: &Peer, primaries: &VecMap<u32, Peer>, declined: &Declined) -> Share {
        let mut share = Share::default();
        for (&partition, first) in &self.first {
            let primary = primaries.get(&partition).filter(|primary| self.takers.contains(*primary));
            let first = primary.unwrap_or(first);
            if first == me {
                share.placed.insert(partition);
            }
            let is_declined = declined.get(first).is_some_and(|all| all.contains(&partition));
            let stand_in = if is_declined { self.stand_in(partition, declined) } else { None };
            if stand_in.unwrap_or(first) == me {
                share.wanted.insert(partition);
            }
        }
        share
    }

    /// Returns the node that takes a partition which its first choice declines.
    fn stand_in(&self, partition: u32, declined: &Declined) -> Option<&Peer> {
        let accepts = |taker: &&Peer| declined.get(*taker).is_some_and(|all| !all.contains(&partition));
        self.takers.iter().filter(accepts).max_by_key(|taker| self.weight(partition, taker))
    }

    /// Places each partition on the consistent-hash ring of the takers, as a cache does.
    fn on_ring(&self) -> VecMap<u32, Peer> {
        let ring = Ring::of(self.takers.iter().map(|taker| taker.node.clone()), RingConfig::default());
        let mut first = VecMap::new();
        for id in PartitionId::all(self.partitions) {
            let node = ring.router_for(id.ring_key(&self.name));
            if let Some(taker) = self.takers.iter().find(|taker| Some(&taker.node) == node) {
                first.insert(id.get(), taker.clone());
            }
        }
        first
    }

    /// Rendezvous hashing with bounded loads: the heaviest pairs come first, and shares differ by at most one.
    fn balanced(&self) -> VecMap<u32, Peer> {
        let mut pairs = Vec::new();
        for partition in 0..self.partitions {
            pairs.extend(self.takers.iter().map(|taker| (partition, taker)));
        }
        pairs.sort_by_cached_key(|(partition, taker)| Reverse(self.weight(*partition, taker)));
        let least = self.partitions as usize / self.takers.len().max(1);
        let mut loads: VecMap<&Peer, usize> = VecMap::new();
        let mut first = VecMap::new();
        for bound in [least, least + 1] {
            for (partition, taker) in &pairs {
                let load = loads.entry(taker).or_default();
                if *load < bound && !first.contains_key(partition) {
                    first.insert(*partition, (*taker).clone());
                    *load += 1;
                }
            }
        }
        first
    }

    /// Returns the rendezvous hash of a partition and a taker. The heavier taker is preferred.
    fn weight(&self, partition: u32, taker: &Peer) -> u64 {
        key_hash(format!("{}\0{partition}\0{}", self.name, taker.node).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::golden::peer;

    fn placement_on(nodes: usize) -> Placement {
        let mut placement = Placement::new(&ServiceConfig::new("rooms").for_actors());
        placement.handle_takers((0..nodes).map(|number| peer(&format!("n{number}"))).collect());
        placement
    }

    #[test]
    fn actors_have_equal_shares_and_a_join_moves_few_partitions() {
        for nodes in 2..=20 {
            let before = placement_on(nodes - 1);
            let after = placement_on(nodes);
            for taker in &after.takers {
                let share = after.share(taker, &VecMap::new(), &Declined::new()).wanted.len();
                assert!((64 / nodes..=64_usize.div_ceil(nodes)).contains(&share), "{share} on {nodes} nodes");
            }
            let moved = (0..64).filter(|partition| before.first[partition] != after.first[partition]).count();
            assert!(moved <= 64 / nodes + 12, "{moved} moved on {nodes} nodes");
        }
    }

    #[test]
    fn a_declined_partition_goes_to_one_node_that_accepts_it_or_else_stays() {
        let placement = placement_on(4);
        let first = placement.first[&0].clone();
        let others: Vec<Peer> = placement.takers.iter().filter(|taker| **taker != first).cloned().collect();
        let wanting = |declined: &Declined| {
            let wants = |taker: &&Peer| placement.share(taker, &VecMap::new(), declined).wanted.contains(&0);
            placement.takers.iter().filter(wants).cloned().collect::<Vec<_>>()
        };
        // The third of the others has sent no status yet.
        let mut declined = Declined::from([(first.clone(), [0].into()), (others[0].clone(), [0].into())]);
        assert_eq!(wanting(&declined), [first]);
        declined.insert(others[1].clone(), [1].into());
        assert_eq!(wanting(&declined), [others[1].clone()]);
    }
}
