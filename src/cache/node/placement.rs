//! The wanted owners of a shard's partitions. They depend only on the participants and their zones, so all nodes
//! derive the same ones without a message.

use super::settings::Settings;
use crate::cache::replica::{Participants, Zones};
use crate::ring::{distances, key_hash};
use crate::types::{NodeId, Peer, VecMap};

/// Each `Vec` has one item for each partition of the shard.
#[derive(Debug)]
pub(super) struct Placement {
    replicas: usize,
    key_hashes: Vec<u64>,
    /// The nodes on the ring, with their [`distances`]. These are kept, so that a change hashes only the new nodes.
    nodes: VecMap<Peer, Vec<u64>>,
    zones: Zones,
    wanted: Vec<Vec<Peer>>,
}

impl Placement {
    pub(super) fn new(settings: &Settings) -> Self {
        let keys = settings.partitions().map(|partition| partition.ring_key(&settings.config.name));
        let key_hashes: Vec<u64> = keys.map(|key| key_hash(&key)).collect();
        Self {
            replicas: settings.config.replicas,
            wanted: vec![Vec::new(); key_hashes.len()],
            key_hashes,
            nodes: VecMap::new(),
            zones: Zones::default(),
        }
    }

    /// Returns the wanted owners of each partition, the preferred primary first.
    pub(super) fn wanted(&self) -> &[Vec<Peer>] {
        &self.wanted
    }

    /// Returns `true` if the ring has changed.
    pub(super) fn handle_participants(&mut self, participants: &Participants) -> bool {
        // Of two incarnations of one node, the later one stays.
        let on_ring: VecMap<&NodeId, &Peer> =
            participants.on_ring().into_iter().map(|peer| (&peer.node, peer)).collect();
        if self.nodes.keys().eq(on_ring.values().copied()) && self.zones == participants.zones {
            return false;
        }
        self.zones.clone_from(&participants.zones);
        self.nodes.retain(|peer, _| on_ring.get(&peer.node) == Some(&peer));
        for peer in on_ring.into_values() {
            self.nodes.entry(peer.clone()).or_insert_with(|| distances(&peer.node, &self.key_hashes));
        }
        for (index, wanted) in self.wanted.iter_mut().enumerate() {
            let mut by_distance: Vec<_> =
                self.nodes.iter().map(|(peer, distances)| (distances.get(index), peer)).collect();
            by_distance.sort_unstable();
            let in_ring_order = by_distance.into_iter().map(|(_, peer)| peer).collect();
            *wanted = self.zones.spread(in_ring_order, self.replicas);
        }
        true
    }
}
