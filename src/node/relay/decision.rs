//! The router's lookup of a batch's holders, and the split of a batch whose groups have different ones.
//!
//! Both happen before the relay is locked, which is safe for two reasons. The table already has every join that had
//! completed when the broadcasts began. And if a holder's link fails before the lock is taken, the router leaves that
//! holder to the origin, like any other that it cannot reach.

use bytes::Bytes;

use super::body::Copies;
use super::{Places, World};
use crate::node::message::Cast;
use crate::node::published::Flood;
use crate::types::{Peer, VecMap};
use crate::view::ViewHash;

/// The recipients of a batch that this node routes.
pub(super) struct Decision {
    /// The holders of all its groups, sorted. The origin delivers to its own members, and this node's are served from
    /// the route request, so neither is listed.
    pub(super) targets: Vec<Peer>,
    /// The part of the batch for each target, in the order of `targets`. Empty if all of them get the whole batch.
    pub(super) parts: Vec<Part>,
    /// The counts to report to the origin. `None` for a flood.
    pub(super) holders: Option<HolderCounts>,
    /// The bodies of the frames that had to be queued. They are copied out of the read buffer when the decision is
    /// dropped.
    pub(super) copies: Copies,
}

/// The numbers of holders that the router reports to the origin, for its receipts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HolderCounts {
    /// The count for the batch's first group.
    pub(super) nodes: u32,
    /// The count for each later segment. Empty if all groups have the same holders.
    pub(super) turns: Vec<u32>,
}

/// The broadcasts of a batch whose groups one target holds.
pub(super) struct Part {
    pub(super) places: Places,
    /// Their frame, unless they are the whole batch.
    pub(super) frame: Option<(Cast, Bytes)>,
}

fn count(peers: &[Peer]) -> u32 {
    u32::try_from(peers.len()).unwrap_or(u32::MAX)
}

impl Decision {
    /// Looks up the holders of every group in a batch. Fails if any lookup does, so the whole batch is flooded.
    pub(super) fn look_up(
        metadata: &Cast,
        hash: ViewHash,
        me: &Peer,
        world: &impl World,
    ) -> Result<Self, Flood> {
        let first = world.target_peers(metadata.group.as_bytes(), hash)?;
        let nodes = count(&first);
        let is_remote = |peer: &Peer| *peer != metadata.id.origin && peer != me;
        // Count the following segments that have the same holders, which usually all do.
        let mut alike = 0;
        let mut previous = &metadata.group;
        for turn in &metadata.turns {
            if turn.group != *previous && !world.has_targets(turn.group.as_bytes(), hash, &first) {
                break;
            }
            previous = &turn.group;
            alike += 1;
        }
        let Some(differing) = metadata.turns.get(alike) else {
            let mut targets = first;
            targets.retain(is_remote);
            targets.sort_unstable();
            let holders = Some(HolderCounts { nodes, turns: Vec::new() });
            return Ok(Self { holders, ..Self::flood(targets) });
        };
        let common = Places::range(0..differing.place as usize);
        let mut shares: VecMap<Peer, Places> = first.into_iter().map(|peer| (peer, common)).collect();
        let mut counts = Vec::with_capacity(metadata.turns.len());
        counts.resize(alike, nodes);
        for (places, group) in metadata.segments().skip(alike + 1) {
            let holders = world.target_peers(group.as_bytes(), hash)?;
            counts.push(count(&holders));
            let places = Places::range(places);
            for holder in holders {
                let share = shares.entry(holder).or_default();
                *share = *share | places;
            }
        }
        let remote = shares.into_iter().filter(|(peer, _)| is_remote(peer));
        let (targets, parts) = remote.map(|(peer, places)| (peer, Part { places, frame: None })).unzip();
        let holders = Some(HolderCounts { nodes, turns: counts });
        Ok(Self { targets, parts, holders, copies: Copies::default() })
    }

    /// Returns the decision to flood a batch to `targets`, which are sorted.
    pub(super) fn flood(targets: Vec<Peer>) -> Self {
        Self { targets, parts: Vec::new(), holders: None, copies: Copies::default() }
    }

    /// Copies each target's broadcasts into a frame of their own, if the groups have different holders.
    pub(super) fn split(&mut self, metadata: &Cast, body: &Bytes) {
        for part in self.parts.iter_mut().filter(|part| part.places.len() < metadata.lengths.len()) {
            part.frame = metadata.part(body, part.places);
        }
    }
}
