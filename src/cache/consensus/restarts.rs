//! Tells each connected peer once of each restart of a partition, beside the Raft log.
//!
//! A restart is the only change of a config in which no former owner takes part, so nothing else fences those owners.
//! The log reaches them only from the leader, and only once they are in its view, which one silent node can delay.
//! Every member therefore passes on the restarts that it knows to each peer.
//!
//! A node ignores a sender in another group, unless that sender has reported a successor of the node's own group. So
//! the notices of [`defunct`](super::defunct) groups go first.

use super::Decided;
use crate::cache::partition::PartitionId;
use crate::types::{Peer, VecMap, VecSet};

#[derive(Debug, Default)]
pub(crate) struct RestartNotices {
    /// The last announced [`Decided::born`] of each restarted partition.
    announced: VecMap<PartitionId, u64>,
    /// The peers that have been sent all of `announced` on their current link.
    notified: VecSet<Peer>,
}

impl RestartNotices {
    pub(crate) fn is_announced(&self, partition: PartitionId, config: &Decided) -> bool {
        self.announced.get(&partition) == Some(&config.born)
    }

    /// Makes all notices due for `peer` again, because they may have been lost with the link.
    pub(crate) fn handle_peer_down(&mut self, peer: &Peer) {
        self.notified.remove(peer);
    }

    /// Returns the configs that must be sent, each with its receiver, and counts them as sent.
    pub(crate) fn take_due<'a>(
        &mut self,
        configs: impl Iterator<Item = (PartitionId, &'a Decided)>,
        peers: impl Iterator<Item = &'a Peer>,
    ) -> Vec<(Peer, PartitionId, Decided)> {
        let mut restarted = configs.filter(|(_, config)| config.born > 1).peekable();
        let mut due = Vec::new();
        if restarted.peek().is_none() {
            return due;
        }
        let peers: VecSet<Peer> = peers.cloned().collect();
        let new_peers: VecSet<Peer> = peers.difference(&self.notified).cloned().collect();
        for (partition, config) in restarted {
            let receivers = if self.is_announced(partition, config) { &new_peers } else { &peers };
            self.announced.insert(partition, config.born);
            due.extend(receivers.iter().map(|peer| (peer.clone(), partition, config.clone())));
        }
        self.notified = peers;
        due
    }
}
