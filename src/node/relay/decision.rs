//! The router's lookup of a batch's holders, and the split of a batch whose groups have different ones.
//!
//! Both happen before the relay is locked. The table then has every join that had completed when the broadcasts began, and
//! a holder whose link fails in between is left to the origin like any other.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::body::Copies;
use super::{Places, World};
use crate::node::message::Cast;
use crate::node::published::Flood;
use crate::types::Peer;
use crate::view::ViewHash;

/// The recipients of a batch that this node routes.
pub(super) struct Decision {
    /// The holders of all its groups, sorted. The origin delivers to its own members, and this node's are served from
    /// the route request, so neither is listed.
    pub(super) targets: Vec<Peer>,
    /// The share of each target. Empty if all of them get the whole batch.
    pub(super) parts: Vec<Part>,
    /// The holder counts for the response: of the first group, and of each turn if the holders differ. `None` for a
    /// flood.
    pub(super) holders: Option<(u32, Vec<u32>)>,
    pub(super) copies: Copies,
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
    pub(super) fn look_up(cast: &Cast, hash: ViewHash, me: &Peer, world: &impl World) -> Result<Self, Flood> {
        let first = world.target_peers(cast.group.as_bytes(), hash)?;
        let nodes = count(&first);
        let is_remote = |peer: &Peer| *peer != cast.id.origin && peer != me;
        // Segments usually share their holders.
        let mut last = &cast.group;
        let alike = cast.turns.iter().take_while(|turn| {
            let same_group = std::mem::replace(&mut last, &turn.group) == &turn.group;
            same_group || world.has_targets(turn.group.as_bytes(), hash, &first)
        });
        let alike = alike.count();
        let Some(differing) = cast.turns.get(alike) else {
            let mut targets = first;
            targets.retain(is_remote);
            targets.sort_unstable();
            return Ok(Self { holders: Some((nodes, Vec::new())), ..Self::flood(targets) });
        };
        let common = Places::range(0..differing.place as usize);
        let mut shares: BTreeMap<Peer, Places> = first.into_iter().map(|peer| (peer, common)).collect();
        let mut counts = Vec::with_capacity(cast.turns.len());
        counts.resize(alike, nodes);
        for (places, group) in cast.segments().skip(alike + 1) {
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
        Ok(Self { targets, parts, holders: Some((nodes, counts)), copies: Copies::default() })
    }

    /// Returns the decision to flood a batch to `targets`, which are sorted.
    pub(super) fn flood(targets: Vec<Peer>) -> Self {
        Self { targets, parts: Vec::new(), holders: None, copies: Copies::default() }
    }

    /// Copies each target's broadcasts into a frame of their own, if the groups have different holders.
    pub(super) fn split(&mut self, cast: &Cast, body: &Bytes) {
        for part in self.parts.iter_mut().filter(|part| part.places.len() < cast.lengths.len()) {
            part.frame = cast.part(body, part.places);
        }
    }
}
