//! The sans-IO routing node and its messages, for simulators and model checkers.
//!
//! These items are internals, and may change in any release.

use bytes::Bytes;

pub use crate::node::message::{Cast, DataKind, DataMessage, Message, RoutedOutcome, SelectiveProgress};
pub use crate::node::relay::{Audience, Begun, FrameId, NewCast, Places, Received, Sent, Wire};
pub use crate::node::{
    Effect, JoinRefused, JoinStart, Mutation, Node, NodeEvent, Outbound, Published, Rules, Settings, Ticket,
};

/// Starts a broadcast.
pub fn broadcast<M: Clone>(node: &Node<M>, cast: &NewCast, wire: &mut impl Wire) -> Begun {
    node.try_broadcast(cast, wire).begun
}

/// Takes the pending effects. Carrying them out may cause more.
pub fn effects<M: Clone>(node: &Node<M>) -> impl Iterator<Item = Effect> + use<M> {
    node.take_actions().into_iter().map(Effect::from)
}

/// Returns the headers of each broadcast of a frame, as the fan-out reads them.
pub fn headers(cast: &Cast) -> impl Iterator<Item = Vec<(String, Bytes)>> {
    let shared = if cast.annotation_table().is_some() { &[][..] } else { &cast.headers };
    cast.annotations().map(move |own| own.map_or_else(|| shared.to_vec(), |own| own.headers()))
}
