//! Names the nodes that a cluster-wide result may lack.
//!
//! [`Gaps::absent_peers`](crate::delivery::gaps::Gaps::absent_peers) is the only rule for the nodes without a session.
//! Broadcast receipts get that list through the relay. Requests, counts and lists get it from here, and add the nodes
//! that were asked and gave no answer.

use super::Driver;
#[cfg(feature = "presence")]
use crate::types::sort::sort;
use crate::types::{Group, NodeId, VecSet};

/// Returns the other nodes that a complete result needs an answer from: the absent ones, and the result of `lookup`.
/// If that is `None`, it stands for all connected nodes.
pub(crate) async fn nodes_to_ask(
    driver: &Driver,
    lookup: impl Future<Output = Option<Vec<NodeId>>>,
) -> VecSet<NodeId> {
    // Read before and after the lookup, which omits a node that returns or vanishes meanwhile.
    let mut absent = driver.absent_peers();
    let mut nodes = match lookup.await {
        Some(holders) => VecSet::from_iter(holders),
        None => connected_nodes(driver),
    };
    absent.extend(driver.absent_peers());
    nodes.extend(absent.into_iter().map(|peer| peer.node));
    nodes.remove(&driver.node.me().node);
    nodes
}

/// Records the start of a removal from `group`. Returns the nodes that it must ask or name, whatever the router says.
pub(crate) fn begin_removal(driver: &Driver, group: &Group) -> VecSet<NodeId> {
    // These may already have been told that no removal has left them out.
    let mut nodes = VecSet::from_iter(driver.unanswered_nodes());
    // Other results wait for a peer's report of such a node, which takes two heartbeats.
    nodes.extend(driver.majority.disputed_nodes(driver));
    let absent = driver.gaps.handle_removal(driver, !nodes.is_empty());
    nodes.extend(absent.into_iter().map(|peer| peer.node));
    // The others may have dropped this node unnoticed, so that its side's tables lack their newer members. Only
    // another node's answer rules that out, because a node that wakes from a pause suspects no peer yet.
    let published = driver.node.published();
    let is_own_table = published.router(group.as_bytes()) == driver.node.me();
    for connected in published.connected.iter() {
        if is_own_table || connected.suspect {
            nodes.insert(connected.peer.node.clone());
        }
    }
    nodes
}

/// Adds the absent nodes to a sorted list of missing nodes.
#[cfg(feature = "presence")]
pub(crate) fn add_absent_nodes(driver: &Driver, missing: &mut Vec<NodeId>) {
    missing.extend(driver.absent_peers().into_iter().map(|peer| peer.node));
    sort(missing);
    missing.dedup();
}

fn connected_nodes(driver: &Driver) -> VecSet<NodeId> {
    let published = driver.node.published();
    published.connected.iter().map(|connected| connected.peer.node.clone()).collect()
}
