//! The zones of a cache's nodes, and the rule that spreads replicas and voters over them.

use crate::config::Zone;
use crate::types::sort::sort;
use crate::types::{Peer, VecMap};

/// The zone of each node that has a label. Any other node is a zone of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Zones(VecMap<Peer, Zone>);

impl FromIterator<(Peer, Zone)> for Zones {
    fn from_iter<I: IntoIterator<Item = (Peer, Zone)>>(labels: I) -> Self {
        Self(labels.into_iter().collect())
    }
}

impl Zones {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn are_together(&self, one: &Peer, other: &Peer) -> bool {
        one == other || self.0.get(one).is_some_and(|zone| self.0.get(other) == Some(zone))
    }

    /// Counts the nodes of `among` in the zone of `peer`, without `peer` itself.
    pub(crate) fn neighbours<'a>(&self, peer: &Peer, among: impl IntoIterator<Item = &'a Peer>) -> usize {
        among.into_iter().filter(|other| *other != peer && self.are_together(peer, other)).count()
    }

    /// Picks up to `count` of the `candidates`: each time the first one among the zones with the fewest picks.
    pub(crate) fn spread(&self, mut candidates: Vec<&Peer>, count: usize) -> Vec<Peer> {
        let mut picked = Vec::with_capacity(count.min(candidates.len()));
        let mut allowed = 0;
        while picked.len() < count && !candidates.is_empty() {
            match candidates.iter().position(|peer| self.neighbours(peer, &picked) <= allowed) {
                Some(index) => picked.push(candidates.remove(index).clone()),
                None => allowed += 1,
            }
        }
        picked
    }

    /// Returns a node of the smallest zone, and the least that such a node holds on average, in percent of the mean of
    /// all `nodes`. It follows from the zones' sizes alone, so the ring's own variance does not count.
    pub(crate) fn heaviest<'a>(&self, nodes: &[&'a Peer], replicas: usize) -> Option<(&'a Peer, usize)> {
        let mut by_zone: VecMap<&Zone, (usize, &Peer)> = VecMap::new();
        let mut sizes = Vec::new();
        for &peer in nodes {
            match self.0.get(peer) {
                Some(zone) => by_zone.entry(zone).or_insert((0, peer)).0 += 1,
                None => sizes.push((1, peer)),
            }
        }
        sizes.extend(by_zone.into_values());
        sort(&mut sizes);
        let ((_, heaviest), larger) = sizes.split_first()?;
        let replicas = replicas.clamp(1, nodes.len());
        // A large zone takes only one replica of a partition, and the smaller zones share the others.
        let mut replicas_left = replicas.min(sizes.len());
        let mut nodes_left = nodes.len();
        for (size, _) in larger.iter().rev() {
            if size * replicas_left > nodes_left {
                replicas_left -= 1;
                nodes_left -= size;
            }
        }
        Some((heaviest, 100 * replicas_left * nodes.len() / (nodes_left * replicas)))
    }
}
