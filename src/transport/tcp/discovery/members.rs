//! The public description of the nodes that discovery knows.

use std::net::SocketAddr;

use crate::types::NodeId;

/// The state of another node, as seen from this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// This node has a link to it.
    Linked,
    /// This node has no link to it, but other nodes report it as alive, so the path between the two is
    /// broken.
    Unreachable,
    /// This node has no link to it, and it has failed recent gossip probes. Occurs only with gossip.
    Suspect,
    /// This node has no link to it, and no other node reports it as alive.
    Down,
}

/// A node that discovery knows of. See
/// [`TcpTransport::members`](crate::transport::tcp::TcpTransport::members).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The node's name.
    pub node: NodeId,
    /// The address that the node advertises if it is linked, and otherwise the last known one. `None` if the
    /// advertised address cannot be dialled, or the transport comes from
    /// [`TcpBuilder::build_with`](crate::transport::tcp::TcpBuilder::build_with).
    pub address: Option<SocketAddr>,
    /// The node's state, as seen from this node.
    pub state: MemberState,
}
