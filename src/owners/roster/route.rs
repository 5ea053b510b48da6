//! The graph of links between serving nodes: the route to each member, and the graph's connected components.

use crate::owners::wire::Link;
use crate::types::{NodeId, Peer, VecMap, VecSet};

/// The connections over which a member is reached. A reconnection on the way gives a route that compares unequal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The number of this node's connection to the member, or to its bridge.
    slot: u32,
    via: Option<Via>,
}

/// The second hop of a bridged route.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Via {
    bridge: Peer,
    /// The number of the bridge's connection to the member.
    slot: u32,
}

impl Route {
    /// Returns the node that forwards messages, or `None` if this node has a link to the member.
    pub(crate) fn bridge(&self) -> Option<&Peer> {
        self.via.as_ref().map(|via| &via.bridge)
    }

    pub(crate) fn is_bridged(&self) -> bool {
        self.via.is_some()
    }
}

/// The route to each other node that serves or is draining.
pub(crate) type MemberRoutes = VecMap<Peer, Route>;

/// A node that is at most two links away.
pub(super) struct Reachable {
    pub(super) route: Route,
    pub(super) draining: bool,
}

/// Collects the latest incarnation of each node from a series of links. Of two routes to it, the first one added wins.
pub(super) struct RouteFinder<'a> {
    me: &'a NodeId,
    /// The peers that have shut down. Outdated lists of links may still name them.
    ended: VecSet<&'a Peer>,
    /// The last link of each route, and the route.
    found: VecMap<&'a NodeId, (&'a Link, Route)>,
}

impl<'a> RouteFinder<'a> {
    pub(super) fn new(me: &'a NodeId, ended: VecSet<&'a Peer>) -> Self {
        Self { me, ended, found: VecMap::new() }
    }

    /// Adds one of this node's own links.
    pub(super) fn add_direct(&mut self, link: &'a Link) {
        if self.is_new(&link.peer) {
            let route = Route { slot: link.slot, via: None };
            self.found.insert(&link.peer.node, (link, route));
        }
    }

    /// Adds a two-hop route: over this node's link `to_bridge`, and then over the bridge's own `link`.
    pub(super) fn add_bridged(&mut self, to_bridge: &Link, link: &'a Link) {
        if self.is_new(&link.peer) && !self.ended.contains(&to_bridge.peer) {
            let via = Via { bridge: to_bridge.peer.clone(), slot: link.slot };
            let route = Route { slot: to_bridge.slot, via: Some(via) };
            self.found.insert(&link.peer.node, (link, route));
        }
    }

    pub(super) fn finish(self) -> VecMap<Peer, Reachable> {
        let mut reachable = VecMap::new();
        for (link, route) in self.found.into_values() {
            reachable.insert(link.peer.clone(), Reachable { route, draining: link.draining });
        }
        reachable
    }

    /// Returns `true` if `peer` is another running node, and neither it nor a later incarnation has a route yet.
    fn is_new(&self, peer: &Peer) -> bool {
        let known = self.found.get(&peer.node);
        let is_latest = known.is_none_or(|(link, _)| link.peer.incarnation < peer.incarnation);
        is_latest && peer.node != *self.me && !self.ended.contains(peer)
    }
}

/// Returns the largest connected component of `nodes`, and in a tie the one with the lowest name.
pub(super) fn largest_component(
    mut nodes: VecSet<&Peer>,
    are_linked: impl Fn(&Peer, &Peer) -> bool,
) -> VecSet<Peer> {
    let mut largest = VecSet::new();
    while let Some(lowest) = nodes.pop_first() {
        let mut component = VecSet::new();
        let mut to_visit = vec![lowest];
        while let Some(from) = to_visit.pop() {
            let neighbours: Vec<&Peer> = nodes.iter().copied().filter(|to| are_linked(from, to)).collect();
            nodes.retain(|node| !neighbours.contains(node));
            to_visit.extend(neighbours);
            component.insert(from.clone());
        }
        if component.len() > largest.len() {
            largest = component;
        }
    }
    largest
}
