//! The driver's crate-private entry points into a [`Node`], for the checkers outside this crate.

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
