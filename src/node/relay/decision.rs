//! The router's lookup of a batch's holders, and the split of a batch whose groups have different ones.
//!
//! Both happen before the relay is locked. The table then has every join that had completed when the broadcasts began, and
//! a holder whose link fails in between is left to the origin like any other.

use std::collections::BTreeSet;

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
    /// The holders of each segment of the batch. Empty if they are all the same.
    per_segment: Vec<Vec<Peer>>,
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
        let (nodes, mut per_segment) = (count(&first), Vec::new());
        let mut last = &cast.group;
        for (place, turn) in cast.turns.iter().enumerate() {
            // Segments usually share their holders. Keep separate lists only once they differ.
            let same_group = std::mem::replace(&mut last, &turn.group) == &turn.group;
            if per_segment.is_empty()
                && (same_group || world.has_targets(turn.group.as_bytes(), hash, &first))
            {
                continue;
            }
            per_segment.resize_with(place + 1, || first.clone());
            per_segment.push(world.target_peers(turn.group.as_bytes(), hash)?);
        }
        let holders = Some((nodes, per_segment.iter().skip(1).map(|targets| count(targets)).collect()));
        let mut targets = match per_segment.is_empty() {
            true => first,
            false => per_segment.iter().flatten().collect::<BTreeSet<&Peer>>().into_iter().cloned().collect(),
        };
        targets.retain(|peer| *peer != cast.id.origin && peer != me);
        targets.sort_unstable();
        Ok(Self { targets, parts: Vec::new(), holders, per_segment, copies: Copies::default() })
    }

    /// Returns the decision to flood a batch to `targets`, which are sorted.
    pub(super) fn flood(targets: Vec<Peer>) -> Self {
        Self { targets, parts: Vec::new(), holders: None, per_segment: Vec::new(), copies: Copies::default() }
    }

    /// Copies each target's broadcasts into a frame of their own, if the groups have different holders.
    pub(super) fn split(&mut self, cast: &Cast, body: &Bytes) {
        let part = |target: &Peer| {
            let held = cast.segments().zip(&self.per_segment).filter(|(_, holders)| holders.contains(target));
            let places: Places = held.flat_map(|((places, _), _)| places).collect();
            let is_whole = places.len() >= cast.lengths.len();
            Part { places, frame: if is_whole { None } else { cast.only(body, |at| places.contains(at)) } }
        };
        if !self.per_segment.is_empty() {
            self.parts = self.targets.iter().map(part).collect();
        }
    }
}
