//! Membership views, and the hash by which nodes compare them.
//!
//! A view is sorted by node and has at most one incarnation of each, so equal sets have one canonical
//! encoding. The hash covers all inputs of routing: names, incarnations, standings and ring parameters. Nodes
//! with equal hashes therefore choose the same router for every group. The encoding is part of the wire
//! format and must not change.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::ring::RingConfig;
use crate::types::{NodeId, Peer, VecMap};

/// Whether a view member takes part in routing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Standing {
    /// The member owns tokens on the ring.
    Active,
    /// The member is preparing to leave. It still has group members and sends broadcasts, but owns no tokens
    /// unless all view members are draining.
    Draining,
}

impl Standing {
    /// The byte for this standing in a view's canonical encoding.
    const fn code(self) -> u8 {
        match self {
            Standing::Active => 0,
            Standing::Draining => 1,
        }
    }
}

/// A 64-bit fingerprint of a view and its ring parameters. Nodes treat equal hashes as equal views.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ViewHash(u64);

impl ViewHash {
    /// The hash that a node sends to a group's router while the node is not `Ready`. No view has this hash, so every
    /// router rejects it.
    pub const UNSETTLED: Self = Self(0);

    /// Computes the hash of a view and its ring parameters: 64-bit xxh3, with seed 0, of
    ///
    /// ```text
    /// vnodes: u32 LE | members: u32 LE
    /// then per member, sorted by id:  len(id): u32 LE | id | incarnation: u64 LE | standing: u8
    /// ```
    ///
    /// A result of 0 is replaced by 1, because 0 is [`ViewHash::UNSETTLED`].
    ///
    /// For another scope's view, this is the hash to present to that scope's routers
    /// ([`Muster::targets`](crate::Muster::targets)). The README of `examples/regions`
    /// shows how.
    ///
    /// ```
    /// use muster_router::{Incarnation, NodeId, Peer, RingConfig, Standing, View, ViewHash};
    /// let member = |number| Peer::new(NodeId::new("a").unwrap(), Incarnation::new(number).unwrap());
    /// let hash = |incarnation| {
    ///     let view = View::new([(member(incarnation), Standing::Active)]);
    ///     ViewHash::of(&view, &RingConfig::default())
    /// };
    /// assert_eq!(hash(1), hash(1));
    /// assert_ne!(hash(1), hash(2), "a restarted node is a different member");
    /// ```
    pub fn of(view: &View, ring: &RingConfig) -> Self {
        Self::settled(xxh3_64(&view.canonical_bytes(ring)))
    }

    /// Wraps a computed hash, mapping 0 to 1 so that it never equals [`ViewHash::UNSETTLED`].
    const fn settled(hash: u64) -> Self {
        Self(if hash == 0 { 1 } else { hash })
    }

    /// Returns the raw value, for storage or transmission.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Wraps a raw value obtained from [`ViewHash::get`].
    pub const fn from_raw(hash: u64) -> Self {
        Self(hash)
    }
}

impl fmt::Display for ViewHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for ViewHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The set of peers that a node has committed to, sorted by [`NodeId`], with at most one incarnation per
/// node. Cloning is cheap.
///
/// ```
/// use muster_router::{Incarnation, NodeId, Peer, Standing, View};
/// let peer = Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN);
/// let view = View::new([(peer.clone(), Standing::Active)]);
/// assert!(view.contains(&peer));
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct View(Arc<[(Peer, Standing)]>);

impl View {
    /// Builds a view. If a node appears more than once, its highest incarnation wins. For the same
    /// incarnation, `Draining` wins, because draining is irreversible.
    pub fn new(members: impl IntoIterator<Item = (Peer, Standing)>) -> Self {
        let mut latest: VecMap<NodeId, (Peer, Standing)> = VecMap::new();
        for (peer, standing) in members {
            let rank = |peer: &Peer, standing| (peer.incarnation, standing);
            match latest.get(&peer.node) {
                Some((known, known_standing)) if rank(known, *known_standing) >= rank(&peer, standing) => {}
                Some(_) | None => {
                    latest.insert(peer.node.clone(), (peer, standing));
                }
            }
        }
        Self(latest.into_values().collect())
    }

    /// Builds a view from members that are already strictly sorted by node.
    pub(crate) fn of_sorted(members: impl ExactSizeIterator<Item = (Peer, Standing)>) -> Self {
        let view = Self(members.collect());
        debug_assert!(view.0.is_sorted_by(|a, b| a.0.node < b.0.node));
        view
    }

    /// Builds a view with `peer` as its only, active member.
    pub fn alone(peer: Peer) -> Self {
        Self(Arc::new([(peer, Standing::Active)]))
    }

    /// Returns the number of members, including draining ones.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the view has no members. A running node's view always contains the node itself.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the members and their standings, sorted by node.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Peer, Standing)> + ExactSizeIterator + Clone {
        self.0.iter().map(|(peer, standing)| (peer, *standing))
    }

    /// Iterates over the members, sorted by node.
    pub fn peers(&self) -> impl DoubleEndedIterator<Item = &Peer> + ExactSizeIterator + Clone {
        self.0.iter().map(|(peer, _)| peer)
    }

    /// Returns `true` if this exact incarnation is a member.
    pub fn contains(&self, peer: &Peer) -> bool {
        self.standing(peer).is_some()
    }

    /// Returns the incarnation of `node` that is a member, if any.
    pub fn peer_of(&self, node: &NodeId) -> Option<&Peer> {
        self.entry(node).map(|(peer, _)| peer)
    }

    /// Returns the standing of this exact incarnation, or `None` if it is not a member.
    pub fn standing(&self, peer: &Peer) -> Option<Standing> {
        self.entry(&peer.node).filter(|(member, _)| member == peer).map(|(_, standing)| *standing)
    }

    /// Returns the nodes that own tokens: the active members, or all members if none is active. Groups still
    /// need routers when every node is draining.
    pub fn ring_nodes(&self) -> Vec<NodeId> {
        let any_active = self.0.iter().any(|(_, standing)| *standing == Standing::Active);
        self.iter()
            .filter(|(_, standing)| !any_active || *standing == Standing::Active)
            .map(|(peer, _)| peer.node.clone())
            .collect()
    }

    /// Computes the view's hash; see [`ViewHash::of`].
    pub fn hash(&self, ring: &RingConfig) -> ViewHash {
        ViewHash::of(self, ring)
    }

    fn entry(&self, node: &NodeId) -> Option<&(Peer, Standing)> {
        let index = self.0.binary_search_by(|(peer, _)| peer.node.cmp(node)).ok()?;
        self.0.get(index)
    }

    /// The encoding documented at [`ViewHash::of`]. Every field has a fixed size or a length prefix, so
    /// different views have different encodings.
    fn canonical_bytes(&self, ring: &RingConfig) -> Vec<u8> {
        let names: usize = self.peers().map(|peer| peer.node.as_bytes().len()).sum();
        let mut bytes = Vec::with_capacity(8 + names + 13 * self.len());
        bytes.extend_from_slice(&ring.clamped().vnodes.to_le_bytes());
        bytes.extend_from_slice(&(self.len() as u32).to_le_bytes());
        for (peer, standing) in self.iter() {
            let id = peer.node.as_bytes();
            bytes.extend_from_slice(&(id.len() as u32).to_le_bytes());
            bytes.extend_from_slice(id);
            bytes.extend_from_slice(&peer.incarnation.get().to_le_bytes());
            bytes.push(standing.code());
        }
        bytes
    }
}

impl<'de> Deserialize<'de> for View {
    /// Rejects a view that lists a node twice, which no correct node sends.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let members = Vec::<(Peer, Standing)>::deserialize(deserializer)?;
        let given = members.len();
        let view = Self::new(members);
        if view.len() != given {
            return Err(serde::de::Error::custom(format_args!(
                "duplicate node in view: {given} members name {} nodes",
                view.len()
            )));
        }
        Ok(view)
    }
}

impl FromIterator<(Peer, Standing)> for View {
    fn from_iter<I: IntoIterator<Item = (Peer, Standing)>>(members: I) -> Self {
        Self::new(members)
    }
}

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, (peer, standing)) in self.iter().enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            let mark = match standing {
                Standing::Active => "",
                Standing::Draining => " draining",
            };
            write!(f, "{separator}{peer}{mark}")?;
        }
        f.write_str("}")
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Tests that the reserved hash is never computed.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_view_has_the_unsettled_hash() {
        assert_eq!(ViewHash::settled(0), ViewHash(1));
        assert_eq!(ViewHash::settled(u64::MAX), ViewHash(u64::MAX));
        assert_eq!(ViewHash::UNSETTLED, ViewHash(0));
    }
}
