//! Consistent hashing with virtual nodes: maps each key to a node.
//!
//! A ring is immutable and depends only on the set of node names and the [`RingConfig`]. It is the same in
//! every process, on every platform and in every release, whatever the order of the names. Nodes rely on this
//! to agree on routers without communicating, and golden vectors in the tests pin it.
//!
//! ```text
//! token = xxh3_64( vnode: u32 LE | id )      vnode = 0 .. vnodes
//! key   = xxh3_64( bytes )
//! owner = the node of the first token at or after the key, wrapping around to the lowest token
//! ```

use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;

use hashring::HashRing;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::types::NodeId;
use crate::types::sort::sort;

/// The parameters of a [`Ring`]. Nodes whose parameters differ never agree on a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RingConfig {
    /// Tokens per node, from [`RingConfig::MIN_VNODES`] to [`RingConfig::MAX_VNODES`]. A ring clamps other
    /// values to this range.
    #[serde(deserialize_with = "crate::config::input::number")]
    pub vnodes: u32,
}

impl RingConfig {
    /// The minimum number of tokens per node.
    pub const MIN_VNODES: u32 = 1;
    /// The maximum number of tokens per node. A token takes about 45 bytes, so a ring of 1000 nodes at this
    /// limit takes about 180 MB.
    pub const MAX_VNODES: u32 = 4096;

    /// Clamps `vnodes` to the allowed range.
    pub(crate) fn clamped(self) -> Self {
        Self { vnodes: self.vnodes.clamp(Self::MIN_VNODES, Self::MAX_VNODES) }
    }
}

impl Default for RingConfig {
    /// Uses 128 tokens per node. The busiest of 50 nodes then gets about 1.2 times the mean share, and rarely
    /// more than 1.3 times.
    fn default() -> Self {
        Self { vnodes: 128 }
    }
}

/// A consistent-hash ring of nodes. Cloning is cheap.
///
/// [`Muster::ring`](crate::Muster::ring) returns that of a running cluster, and the [guide](crate::guide::ring) places
/// a cache on it.
///
/// ```
/// use muster_router::{NodeId, Ring, RingConfig};
/// let nodes = ["a", "b", "c"].map(|name| NodeId::new(name).unwrap());
/// let ring = Ring::of(nodes, RingConfig::default());
/// let owners = ring.owners("room:42", 2);
/// assert_eq!(owners.len(), 2);
/// assert_eq!(ring.router_for("room:42"), Some(owners[0]));
/// ```
#[derive(Clone)]
pub struct Ring {
    config: RingConfig,
    /// Sorted and deduplicated.
    nodes: Arc<[NodeId]>,
    /// The lookup index over the distinct tokens.
    segments: Arc<Segments>,
    /// The node index of every token, sorted by `(token, node)`, for [`Ring::owners`]. Colliding tokens are
    /// all kept here, so a full circuit meets every node.
    order: Arc<[u32]>,
    /// The fraction of the hash space that each node owns.
    shares: Arc<[f64]>,
}

/// A position on the ring. Refers to its node by index, because storing the name doubles the lookup time.
#[derive(Clone, Copy)]
struct Token {
    at: u64,
    /// Index into [`Ring::nodes`].
    node: u32,
    /// Index into [`Ring::order`].
    position: u32,
}

impl Hash for Token {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.at);
    }
}

/// A key already hashed by [`key_hash`].
struct HashedKey(u64);

impl Hash for HashedKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0);
    }
}

/// An identity hasher that passes our precomputed hashes to `hashring`. The byte stream of `std::hash::Hash`
/// is not stable across platforms and releases, so it must not influence placement.
#[derive(Clone, Copy, Default)]
struct PrecomputedState;

/// The hasher that [`PrecomputedState`] builds. It returns the `u64` that was written to it, unchanged.
struct Precomputed(u64);

impl BuildHasher for PrecomputedState {
    type Hasher = Precomputed;
    fn build_hasher(&self) -> Precomputed {
        Precomputed(0)
    }
}

impl Hasher for Precomputed {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
    /// Unused: [`Token`] and [`HashedKey`] each write a single `u64`.
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }
}

/// Returns the stable hash of a key: 64-bit xxh3 of its bytes, with seed 0.
pub fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// The ring position of virtual node `vnode` of `node`.
fn token_hash(node: &NodeId, vnode: u32) -> u64 {
    let mut bytes = SmallVec::<[u8; 64]>::new();
    bytes.extend_from_slice(&vnode.to_le_bytes());
    bytes.extend_from_slice(node.as_bytes());
    xxh3_64(&bytes)
}

/// Returns how far the next token of `node` lies after each key hash, on a ring with the default parameters. Sorting
/// nodes by this distance and then by name gives the order of [`Ring::owners`], without the cost of building a ring.
#[cfg(feature = "cache")]
pub(crate) fn distances(node: &NodeId, key_hashes: &[u64]) -> Vec<u64> {
    let mut tokens: Vec<u64> =
        (0..RingConfig::default().vnodes).map(|vnode| token_hash(node, vnode)).collect();
    tokens.sort_unstable();
    let distance = |hash: &u64| {
        let next = tokens.get(tokens.partition_point(|token| token < hash)).or(tokens.first());
        next.map_or(u64::MAX, |token| token.wrapping_sub(*hash))
    };
    key_hashes.iter().map(distance).collect()
}

impl Ring {
    /// Builds the ring of `nodes`, ignoring duplicates.
    ///
    /// To reproduce the ring of a view, including another scope's, pass
    /// [`View::ring_nodes`](crate::View::ring_nodes) and that scope's `vnodes`. The
    /// README of `examples/regions` shows how.
    ///
    /// ```
    /// use muster_router::{Incarnation, NodeId, Peer, Ring, RingConfig, Standing, View};
    /// let member = |name| Peer::new(NodeId::new(name).unwrap(), Incarnation::MIN);
    /// let view = View::new([(member("a"), Standing::Active), (member("b"), Standing::Draining)]);
    /// let ring = Ring::of(view.ring_nodes(), RingConfig { vnodes: 64 });
    /// assert_eq!(ring.router_for("room:42").map(NodeId::as_str), Some("a"), "b is draining");
    /// ```
    pub fn of(nodes: impl IntoIterator<Item = NodeId>, config: RingConfig) -> Self {
        Self::with_tokens(nodes, config, token_hash)
    }

    /// Builds a ring with a custom token function, so that tests can force collisions.
    fn with_tokens(
        nodes: impl IntoIterator<Item = NodeId>,
        config: RingConfig,
        token: impl Fn(&NodeId, u32) -> u64,
    ) -> Self {
        let config = config.clamped();
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        sort(&mut nodes);
        nodes.dedup();
        let mut placed = Vec::with_capacity(nodes.len() * config.vnodes as usize);
        for (node, id) in (0u32..).zip(&nodes) {
            placed.extend((0..config.vnodes).map(|vnode| (token(id, vnode), node)));
        }
        placed.sort_unstable();
        let distinct = distinct_tokens(&placed);
        let shares = shares(&distinct, nodes.len());
        let segments = Arc::new(Segments::of(&distinct));
        let order = placed.into_iter().map(|(_, node)| node).collect();
        Self { config, nodes: nodes.into(), segments, order, shares }
    }

    /// Returns the node responsible for `key`, or `None` if the ring is empty. This is always the first of
    /// [`Ring::owners`].
    pub fn router_for(&self, key: impl AsRef<[u8]>) -> Option<&NodeId> {
        self.nodes.get(self.router_index(key)?)
    }

    /// Like [`Ring::router_for`], but returns an index into [`Ring::nodes`].
    pub fn router_index(&self, key: impl AsRef<[u8]>) -> Option<usize> {
        self.token_of(key.as_ref()).map(|token| token.node as usize)
    }

    /// Returns the first `n` distinct nodes at or after `key`: the router, followed by its replicas. Returns
    /// fewer only if the ring has fewer nodes.
    pub fn owners(&self, key: impl AsRef<[u8]>, n: usize) -> Vec<&NodeId> {
        let wanted = n.min(self.nodes.len());
        let mut owners = Vec::with_capacity(wanted);
        let Some(first) = self.token_of(key.as_ref()) else { return owners };
        let (before, from) = self.order.split_at(first.position as usize);
        let mut seen = vec![false; self.nodes.len()];
        for &index in from.iter().chain(before) {
            if owners.len() == wanted {
                break;
            }
            let Some(seen) = seen.get_mut(index as usize) else { continue };
            let Some(node) = self.nodes.get(index as usize) else { continue };
            if !std::mem::replace(seen, true) {
                owners.push(node);
            }
        }
        owners
    }

    /// Returns the fraction of the hash space that `node` routes, from 0.0 to 1.0. Returns 0.0 for a node
    /// that is not on the ring.
    pub fn share(&self, node: &NodeId) -> f64 {
        let index = self.nodes.binary_search(node).ok();
        index.and_then(|index| self.shares.get(index)).copied().unwrap_or(0.0)
    }

    /// Returns the nodes, sorted and without duplicates.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns `true` if the ring has no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the effective parameters, with `vnodes` clamped to its range.
    pub fn config(&self) -> RingConfig {
        self.config
    }

    fn token_of(&self, key: &[u8]) -> Option<&Token> {
        self.segments.token_at_or_after(key_hash(key))
    }
}

/// Approximate upper bound on the mean number of tokens per segment, not counting the successor token.
const TOKENS_PER_SEGMENT: usize = 8;

/// The hash space divided into equal segments, each with its own `hashring` of its tokens and the next token
/// after it. A lookup searches only a few adjacent tokens regardless of cluster size, which avoids the cache
/// misses of a binary search over one large table.
struct Segments {
    rings: Box<[HashRing<Token, PrecomputedState>]>,
    /// `hash >> shift` is the index of the hash's segment.
    shift: u32,
}

impl Segments {
    /// Divides the hash space into segments and indexes each one's tokens. `tokens` must be sorted and have distinct
    /// positions.
    fn of(tokens: &[Token]) -> Self {
        // At least two segments, so that the shift is less than 64.
        let bits = (tokens.len() / TOKENS_PER_SEGMENT).max(2).next_power_of_two().trailing_zeros();
        let shift = u64::BITS - bits;
        let mut rest = tokens;
        let rings = (0..1u64 << bits).map(|segment| {
            let (own, behind) = rest.split_at(rest.partition_point(|token| token.at >> shift == segment));
            rest = behind;
            // Wrap around to the lowest token. `hashring` also wraps to its lowest token when it finds none
            // at or after a hash.
            let next = behind.first().or(tokens.first());
            let mut ring = HashRing::with_hasher(PrecomputedState);
            ring.batch_add(own.iter().chain(next).copied().collect());
            ring
        });
        Self { rings: rings.collect(), shift }
    }

    fn token_at_or_after(&self, hash: u64) -> Option<&Token> {
        self.rings.get(usize::try_from(hash >> self.shift).ok()?)?.get(&HashedKey(hash))
    }
}

/// Resolves collisions in favour of the lowest node. `hashring` would pick any of the equal tokens, and
/// possibly a different one after a rebuild.
fn distinct_tokens(placed: &[(u64, u32)]) -> Vec<Token> {
    let mut distinct: Vec<Token> = Vec::with_capacity(placed.len());
    for (position, &(at, node)) in (0u32..).zip(placed) {
        if distinct.last().is_none_or(|last| last.at != at) {
            distinct.push(Token { at, node, position });
        }
    }
    distinct
}

/// Computes each node's share. A token owns the arc from its predecessor (exclusive) to itself (inclusive).
fn shares(distinct: &[Token], nodes: usize) -> Arc<[f64]> {
    const SPACE: u128 = 1 << 64;
    let mut owned = vec![0u128; nodes];
    let mut before = distinct.last().map_or(0, |last| last.at);
    for token in distinct {
        let arc = match token.at.wrapping_sub(before) {
            0 => SPACE,
            arc => u128::from(arc),
        };
        before = token.at;
        if let Some(owned) = owned.get_mut(token.node as usize) {
            *owned += arc;
        }
    }
    owned.into_iter().map(|owned| owned as f64 / SPACE as f64).collect()
}

impl PartialEq for Ring {
    fn eq(&self, other: &Self) -> bool {
        self.config == other.config && self.nodes == other.nodes
    }
}

impl Eq for Ring {}

impl Hash for Ring {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.config.hash(state);
        self.nodes.hash(state);
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ring({:?} x {})", self.nodes, self.config.vnodes)
    }
}

/// Tests of token collisions, shares and the segmented lookup.
#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn nodes(names: &[&str]) -> Vec<NodeId> {
        names.iter().map(|name| NodeId::new(name).unwrap()).collect()
    }

    fn keys() -> impl Iterator<Item = Vec<u8>> {
        (0..500u32).map(|index| index.to_le_bytes().to_vec())
    }

    /// A token function with only seven positions, to force collisions.
    fn colliding_token(node: &NodeId, vnode: u32) -> u64 {
        (token_hash(node, vnode) % 7).wrapping_mul(0x2492_4924_9249_2492)
    }

    fn ring(nodes: Vec<NodeId>, vnodes: u32, token: impl Fn(&NodeId, u32) -> u64) -> Ring {
        Ring::with_tokens(nodes, RingConfig { vnodes }, token)
    }

    fn permutations(nodes: &[NodeId]) -> Vec<Vec<NodeId>> {
        let Some((last, rest)) = nodes.split_last() else { return vec![vec![]] };
        let insert = |shorter: Vec<NodeId>| {
            (0..=shorter.len()).map(move |place| {
                let mut longer = shorter.clone();
                longer.insert(place, last.clone());
                longer
            })
        };
        permutations(rest).into_iter().flat_map(insert).collect()
    }

    #[test]
    fn the_lowest_node_wins_a_token_collision_in_any_order() {
        let all = nodes(&["a", "b", "c", "d"]);
        let mut lowest = BTreeMap::new();
        for node in all.iter().rev() {
            lowest.extend((0..5).map(|vnode| (colliding_token(node, vnode), node.clone())));
        }
        assert!(lowest.len() < 20, "the test needs colliding tokens");
        for order in permutations(&all) {
            let ring = ring(order, 5, colliding_token);
            for key in keys() {
                let expected = lowest.range(key_hash(&key)..).next().or_else(|| lowest.first_key_value());
                assert_eq!(ring.router_for(&key), expected.map(|(_, node)| node));
            }
        }
    }

    #[test]
    fn ring_02_remove_with_collision() {
        for order in permutations(&nodes(&["a", "b", "c"])) {
            for token in [colliding_token, |_: &NodeId, _: u32| 42] {
                let mut left = order.clone();
                while let Some(gone) = left.pop() {
                    let before = ring([left.clone(), vec![gone.clone()]].concat(), 8, token);
                    let after = ring(left.clone(), 8, token);
                    assert_eq!(after.nodes().len(), left.len());
                    for key in keys() {
                        let (was, is) = (before.router_for(&key), after.router_for(&key));
                        assert!(is == was || was == Some(&gone), "{key:?} moved from {was:?} to {is:?}");
                        assert_eq!(is.is_none(), left.is_empty());
                    }
                }
                let back = ring(order.iter().take(1).cloned().collect(), 8, token);
                assert!(keys().all(|key| back.router_for(key) == order.first()));
            }
        }
    }

    #[test]
    fn a_node_that_lost_every_token_is_still_an_owner() {
        let ring = ring(nodes(&["b", "c", "a"]), 4, |_, _| 42);
        assert_eq!(ring.owners("key", 9), ring.nodes().iter().collect::<Vec<_>>());
        assert_eq!(ring.share(&ring.nodes()[0]), 1.0);
        assert_eq!(ring.share(&ring.nodes()[1]), 0.0);
    }

    #[test]
    fn owners_keep_their_order_when_a_node_with_equal_tokens_goes() {
        let all = nodes(&["a", "b", "c", "d"]);
        let before = ring(all.clone(), 5, colliding_token);
        for gone in &all {
            let after = ring(all.iter().filter(|node| *node != gone).cloned().collect(), 5, colliding_token);
            for key in keys() {
                let mut owners = before.owners(&key, 4);
                owners.retain(|owner| *owner != gone);
                assert_eq!(owners, after.owners(&key, 4));
            }
        }
    }

    #[test]
    fn shares_are_the_arcs_up_to_each_token() {
        // With tokens at 1/4 and 1/2, the first also owns the arc that wraps around.
        let ring =
            ring(nodes(&["a", "b"]), 1, |node, _| if node.as_str() == "a" { 1 << 62 } else { 1 << 63 });
        assert_eq!(ring.share(&ring.nodes()[0]), 0.75);
        assert_eq!(ring.share(&ring.nodes()[1]), 0.25);
    }

    #[test]
    fn a_key_at_a_token_belongs_to_it() {
        let key = b"key";
        let at = |node: &NodeId, _| key_hash(key).wrapping_add(u64::from(node.as_str() == "b"));
        let ring = ring(nodes(&["a", "b"]), 1, at);
        assert_eq!(ring.router_for(key).map(NodeId::as_str), Some("a"));
        assert_eq!(ring.owners(key, 2), ring.nodes().iter().collect::<Vec<_>>());
    }

    /// Asserts that the segmented lookup matches a single `hashring` of all tokens.
    fn same_as_one_ring(ring: &Ring, tokens: &[u64], hashes: impl IntoIterator<Item = u64>) {
        let mut whole = HashRing::with_hasher(PrecomputedState);
        whole.batch_add(tokens.iter().map(|&at| HashedKey(at)).collect());
        let shift = ring.segments.shift;
        let ends = (0..1u64 << (u64::BITS - shift)).flat_map(|n| [n << shift, (n << shift).wrapping_sub(1)]);
        let near = tokens.iter().flat_map(|at| [at.wrapping_sub(1), *at, at.wrapping_add(1)]);
        for hash in near.chain(ends).chain([0, u64::MAX]).chain(hashes) {
            let found = ring.segments.token_at_or_after(hash).map(|token| token.at);
            assert_eq!(found, whole.get(&HashedKey(hash)).map(|place| place.0), "{hash:#x}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_segmented_lookup_matches_a_single_ring(
            count in 0usize..40, vnodes in 1u32..40, squeeze in 0u32..64,
            up in proptest::prelude::any::<bool>(),
            hashes in proptest::collection::vec(proptest::prelude::any::<u64>(), 50),
        ) {
            let names: Vec<NodeId> = (0..count).map(|n| NodeId::new(format!("n{n}")).unwrap()).collect();
            // A large `squeeze` moves all tokens to one end of the hash space and leaves most segments empty.
            let place = |node: &NodeId, vnode| {
                let at = token_hash(node, vnode) >> squeeze;
                if up { !at } else { at }
            };
            let tokens: std::collections::BTreeSet<u64> =
                names.iter().flat_map(|node| (0..vnodes).map(move |vnode| place(node, vnode))).collect();
            let tokens: Vec<u64> = tokens.into_iter().collect();
            same_as_one_ring(&ring(names, vnodes, place), &tokens, hashes);
        }
    }

    #[test]
    fn the_hasher_passes_precomputed_hashes_through() {
        for hash in [0, 1, u64::MAX] {
            assert_eq!(PrecomputedState.hash_one(HashedKey(hash)), hash);
            assert_eq!(PrecomputedState.hash_one(Token { at: hash, node: 3, position: 9 }), hash);
        }
    }
}
