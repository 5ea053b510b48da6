//! The driver's crate-private entry points into a [`Node`], for the checkers outside this crate.

use bytes::Bytes;

use crate::node::message::Cast;
use crate::node::relay::{Begun, Features, NewCast, Wire};
use crate::node::{Effect, Node};
use crate::types::Peer;

/// Tells `node` that `peer` has every capability of this release.
pub fn negotiate<M: Clone>(node: &Node<M>, peer: &Peer, wire: &mut impl Wire) {
    node.handle_features(peer, Features::ALL, wire);
}

/// Starts a broadcast.
pub fn broadcast<M: Clone>(node: &Node<M>, cast: &NewCast, wire: &mut impl Wire) -> Begun {
    node.try_broadcast(cast, wire).begun
}

/// Takes the pending effects. Carrying them out may cause more.
pub fn effects<M: Clone>(node: &Node<M>) -> Vec<Effect> {
    node.take_actions().into_iter().map(Effect::from).collect()
}

/// Returns the headers of each broadcast of a frame, as the fan-out reads them.
pub fn headers(cast: &Cast) -> impl Iterator<Item = Vec<(String, Bytes)>> {
    let shared = if cast.annotation_table().is_some() { &[][..] } else { &cast.headers };
    cast.annotations().map(move |own| own.map_or_else(|| shared.to_vec(), |own| own.headers()))
}
