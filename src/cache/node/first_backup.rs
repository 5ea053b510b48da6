//! Whether `Sync` writes wait for a partition's first backup, because the other nodes have yet to open the cache.
//!
//! An application that opens a cache at its first use would otherwise have writes acknowledged by one node of many, and
//! no other node could report their loss. A cache that is short of replicas for any other reason keeps accepting
//! writes.

use super::peers::Peers;
use crate::cache::config::CacheConfig;
use crate::majority::Side;
use crate::types::{Peer, VecSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstBackup {
    /// The node has not been ready since it opened the cache.
    Undecided,
    Awaited,
    /// The cache has one replica, has been opened on a node that was alone, or has lost a node.
    Waived,
}

impl FirstBackup {
    pub(super) fn new(config: &CacheConfig) -> Self {
        if config.replicas > 1 { Self::Undecided } else { Self::Waived }
    }

    pub(super) fn is_awaited(self, peers: &Peers) -> bool {
        self != Self::Waived && peers.view().len() > 1
    }

    /// Handles the change from the participants `before` to the `live` ones.
    pub(super) fn handle_members(
        &mut self,
        before: &VecSet<Peer>,
        live: &VecSet<Peer>,
        peers: &Peers,
        scope: &Side,
    ) {
        if *self == Self::Undecided && peers.is_complete() && !scope.disputed {
            *self = if peers.view().len() > 1 { Self::Awaited } else { Self::Waived };
        }
        let loses_node =
            before.difference(live).next().is_some() || !peers.draining_participants().is_empty();
        if (peers.has_met_participant() && loses_node) || peers.has_met_mismatch() {
            *self = Self::Waived;
        }
    }
}
